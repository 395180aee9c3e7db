//! A schedule, and the row in which the replicated state holds it.
//!
//! A row is the protobuf encoding of [`Row`]. Times are in milliseconds since the Unix epoch.
//!
//! Setting a new field needs a new [`ClusterVersion`](bbq_types::ClusterVersion), because an older leader would ignore
//! the field, and drop it when the schedule fires.

use bbq_types::{Content, Millis, QueueName, Sequence, WallTime};
use bytes::Bytes;
use prost::Message as _;

/// The policy for a schedule's missed times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissedPolicy {
    /// Publishes one message for all of them.
    FireOnce,
    Skip,
}

/// The configuration of a schedule; see `bbq.v1.ScheduleSpec`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduleSpec {
    pub cron: String,
    pub time_zone: String,
    pub queue: QueueName,
    pub message: Content,
    pub missed: MissedPolicy,
    /// How late a time may fire before it is missed.
    pub missed_after: Millis,
    pub paused: bool,
}

/// A schedule and its name.
pub type NamedSchedule = (bbq_types::ScheduleName, CronSchedule);

/// A schedule with its progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CronSchedule {
    pub spec: ScheduleSpec,
    /// The ID of the token that last created or changed it.
    pub author: String,
    pub created_at: WallTime,
    /// The first time that has neither fired nor been skipped. `None` while the schedule is paused.
    pub next_run: Option<WallTime>,
    /// The value of `next_run` before the clock was set back. See [`clock_steps`](super::clock_steps).
    pub replaced_run: Option<WallTime>,
    pub last_fired_at: Option<WallTime>,
    /// The time that it last fired for, if its message has an id.
    pub last_fired_for: Option<WallTime>,
    /// A run below this sequence has an older message. `None` once there is no such run.
    pub outdated_before: Option<Sequence>,
    pub fired: u64,
    pub skipped: u64,
    pub last_skipped_at: Option<WallTime>,
    /// Why the latest time could not fire, with the remedy. Empty if it has fired.
    pub problem: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Row {
    #[prost(string, tag = "1")]
    cron: String,
    #[prost(string, tag = "2")]
    time_zone: String,
    #[prost(string, tag = "3")]
    queue: String,
    #[prost(bytes = "bytes", tag = "4")]
    message: Bytes,
    #[prost(bool, tag = "5")]
    skips_missed: bool,
    #[prost(uint64, tag = "6")]
    missed_after_ms: u64,
    #[prost(bool, tag = "7")]
    paused: bool,
    #[prost(uint64, tag = "9")]
    created_at: u64,
    #[prost(uint64, optional, tag = "10")]
    next_run: Option<u64>,
    #[prost(uint64, optional, tag = "11")]
    last_fired_at: Option<u64>,
    #[prost(uint64, tag = "12")]
    fired: u64,
    #[prost(uint64, tag = "13")]
    skipped: u64,
    #[prost(uint64, optional, tag = "14")]
    last_skipped_at: Option<u64>,
    #[prost(string, tag = "15")]
    problem: String,
    #[prost(string, tag = "16")]
    author: String,
    #[prost(uint64, optional, tag = "17")]
    replaced_run: Option<u64>,
    #[prost(uint64, optional, tag = "18")]
    last_fired_for: Option<u64>,
    #[prost(uint64, optional, tag = "19")]
    outdated_before: Option<u64>,
}

impl CronSchedule {
    pub(super) fn encode(&self) -> Bytes {
        let ScheduleSpec { cron, time_zone, queue, message, missed, missed_after, paused } =
            self.spec.clone();
        let row = Row {
            cron,
            time_zone,
            queue: queue.to_string(),
            message: message.0,
            skips_missed: missed == MissedPolicy::Skip,
            missed_after_ms: missed_after.0,
            paused,
            created_at: self.created_at.0,
            next_run: self.next_run.map(|at| at.0),
            last_fired_at: self.last_fired_at.map(|at| at.0),
            fired: self.fired,
            skipped: self.skipped,
            last_skipped_at: self.last_skipped_at.map(|at| at.0),
            problem: self.problem.clone(),
            author: self.author.clone(),
            replaced_run: self.replaced_run.map(|at| at.0),
            last_fired_for: self.last_fired_for.map(|at| at.0),
            outdated_before: self.outdated_before.map(|sequence| sequence.0),
        };
        row.encode_to_vec().into()
    }

    /// `None` if the row is malformed.
    pub(super) fn decode(row: &Bytes) -> Option<Self> {
        let row = Row::decode(row.clone()).ok()?;
        let spec = ScheduleSpec {
            cron: row.cron,
            time_zone: row.time_zone,
            queue: row.queue.parse().ok()?,
            message: Content(row.message),
            missed: if row.skips_missed { MissedPolicy::Skip } else { MissedPolicy::FireOnce },
            missed_after: Millis(row.missed_after_ms),
            paused: row.paused,
        };
        Some(Self {
            spec,
            created_at: WallTime(row.created_at),
            next_run: row.next_run.map(WallTime),
            last_fired_at: row.last_fired_at.map(WallTime),
            fired: row.fired,
            skipped: row.skipped,
            last_skipped_at: row.last_skipped_at.map(WallTime),
            problem: row.problem,
            author: row.author,
            replaced_run: row.replaced_run.map(WallTime),
            last_fired_for: row.last_fired_for.map(WallTime),
            outdated_before: row.outdated_before.map(Sequence),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_matches_golden_bytes_and_round_trips() {
        let golden = Bytes::from_static(
            b"\x0a\x01c\x12\x01z\x1a\x01q\x22\x01m\x28\x01\x30\x02\x38\x01\
              \x48\x03\x50\x04\x58\x05\x60\x06\x68\x07\x70\x08\x7a\x01p\x82\x01\x01a\x88\x01\x09",
        );
        let schedule = CronSchedule::decode(&golden).unwrap();
        assert_eq!((schedule.spec.missed, schedule.next_run), (MissedPolicy::Skip, Some(WallTime(4))));
        assert_eq!((schedule.fired, schedule.skipped, schedule.problem.as_str()), (6, 7, "p"));
        assert_eq!(schedule.encode(), golden);

        let newer = CronSchedule {
            last_fired_for: Some(WallTime(1)),
            outdated_before: Some(Sequence(2)),
            ..schedule
        };
        assert_eq!(newer.encode(), [&golden[..], b"\x90\x01\x01\x98\x01\x02"].concat());
        assert_eq!(CronSchedule::decode(&newer.encode()), Some(newer));
    }
}
