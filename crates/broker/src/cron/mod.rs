//! Cron schedules: publishes a schedule's message at each of its times.
//!
//! The replicated state holds each schedule with its next time. The leader only keeps an index of when to
//! look at each, and builds it again when it starts.
//!
//! Invariants:
//! - A message and the schedule's progress are logged in the same entry, so no time fires twice or is lost.
//! - A time that does not fire is counted and logged.
//! - A change of the message reaches the unfinished run with its id, but never repeats a run that succeeds.
//! - A clock that was wrong and is corrected makes no time fire that was not due by the right clock.

mod clock_steps;
mod overrun;
pub(super) mod requests;
pub(super) mod row;
pub(super) mod status;
mod timetable;

use std::collections::{BTreeMap, BTreeSet};

use bbq_store::Pressure;
use bbq_types::{
    Attributes, Command, Content, EngineRecord, FoundIds, IdClaim, IdKey, Millis, QueueName, RowChange,
    RowKey, RowKind, ScheduleName, Timestamp, WallTime,
};
use bytes::Bytes;
use prost::Message as _;

use self::clock_steps::Course;
use self::overrun::Overruns;
pub use self::row::{CronSchedule, MissedPolicy, NamedSchedule, ScheduleSpec};
use self::status::ScheduleMetrics;
pub use self::timetable::{Timetable, TimetableError};
use super::batch::Batch;
use super::error::BrokerError;
use super::maintenance::attributes::AttributesOnly;
use super::publish;
use super::state::State;
use super::stats::removals::WarningLimiter;
use crate::accounts::Pool;
use crate::call::{Page, PageRequest, RunMode};
use crate::clock::{EARLIEST_PLAUSIBLE_MS, is_clock_set};

/// The most times that one step handles, whether they fire or are counted as missed.
const STEP_TIMES_MAX: u64 = 256;
/// The bounds of the pause before a schedule tries again to publish. It grows with the time's lateness.
const RETRY_PAUSE_MIN: u64 = 500;
const RETRY_PAUSE_MAX: u64 = 10_000;
/// Milliseconds between checks of a leased run that has an older message than its schedule.
const OUTDATED_RUN_POLL: u64 = 250;

/// The leader's index of the schedules.
#[derive(Debug, Default)]
pub(crate) struct CronIndex {
    entries: BTreeMap<ScheduleName, IndexEntry>,
    due: BTreeSet<(WallTime, ScheduleName)>,
    /// The schedules that are due, and whose id is yet to be looked up.
    awaiting_lookup: Vec<ScheduleName>,
    /// The schedules whose latest time could not publish, or that wait for the clock.
    blocked: BTreeSet<ScheduleName>,
    overruns: Overruns,
    warnings: WarningLimiter,
    /// The wall time at which the schedules were last checked against the clock.
    latest: WallTime,
    /// Until this time the wall clock is unsettled, so no schedule fires or changes.
    rests_until: Timestamp,
}

#[derive(Debug)]
struct IndexEntry {
    queue: QueueName,
    /// The schedule's key in `CronIndex::due`.
    visit_at: Option<WallTime>,
}

impl CronIndex {
    pub(crate) fn rest_until(&mut self, at: Timestamp) {
        self.rests_until = at;
    }

    fn remove(&mut self, name: &ScheduleName) {
        let Some(entry) = self.entries.remove(name) else { return };
        self.blocked.remove(name);
        if let Some(at) = entry.visit_at {
            self.due.remove(&(at, name.clone()));
        }
    }

    fn insert(&mut self, name: &ScheduleName, schedule: &CronSchedule, visit_at: Option<WallTime>) {
        self.remove(name);
        if !schedule.problem.is_empty() {
            self.blocked.insert(name.clone());
        }
        self.due.extend(visit_at.map(|at| (at, name.clone())));
        self.entries.insert(name.clone(), IndexEntry { queue: schedule.spec.queue.clone(), visit_at });
    }

    /// After a correction of the clock, and at the start, has the schedules visited that may be ahead of it.
    fn follow_clock(&mut self, now: WallTime) {
        if std::mem::replace(&mut self.latest, now) <= now {
            return;
        }
        for (name, entry) in &mut self.entries {
            if let Some(at) = entry.visit_at.filter(|&at| at > now) {
                self.due.remove(&(at, name.clone()));
                self.due.insert((now, name.clone()));
                entry.visit_at = Some(now);
            }
        }
    }

    /// Takes the schedules whose id must be looked up, after which [`resume`] continues with them.
    pub(crate) fn take_awaiting_lookup(&mut self) -> Vec<ScheduleName> {
        std::mem::take(&mut self.awaiting_lookup)
    }

    pub(crate) fn metrics(&self, state: &State) -> ScheduleMetrics {
        let limit = state.settings().queues_in_metrics;
        let EngineRecord { now, clock_offset, .. } = state.engine().record();
        let with_queue = |name: &ScheduleName| Some((name.clone(), self.entries.get(name)?.queue.clone()));
        let blocked = if is_clock_set(&state.engine().record()) {
            self.blocked.iter().filter_map(with_queue).take(limit).collect()
        } else {
            self.due.iter().filter_map(|(_, name)| with_queue(name)).take(limit).collect()
        };
        ScheduleMetrics {
            count: self.entries.len() as u64,
            blocked,
            overruns: self.overruns.rows(state, clock_offset.wall(now)).take(limit).collect(),
        }
    }
}

/// Indexes the schedules that exist when the broker starts.
pub(crate) fn start(index: &mut CronIndex, state: &mut State) {
    for outcome in ["fired", "skipped"] {
        count_times(outcome, 0);
    }
    // The clock may have been corrected while no leader ran.
    index.latest = WallTime(u64::MAX);
    let rows = state.engine().rows(RowKind::Schedule).clone();
    for (name, row) in rows.iter() {
        let Some((name, schedule)) = name.parse::<ScheduleName>().ok().zip(CronSchedule::decode(row)) else {
            tracing::error!(schedule = %name, "cannot decode a schedule, so it does not fire; create it again");
            continue;
        };
        let may_overrun = schedule.last_skipped_at > schedule.last_fired_at;
        let needs_lookup = may_overrun || schedule.outdated_before.is_some();
        let visit_at = if needs_lookup { Some(WallTime(0)) } else { schedule.next_run };
        index.insert(&name, &schedule, visit_at);
    }
}

fn count_times(outcome: &'static str, times: u64) {
    metrics::counter!("bbq_schedule_times_total", "outcome" => outcome).increment(times);
}

fn wall_now(state: &State, batch: &Batch) -> WallTime {
    state.engine().record().clock_offset.wall(batch.now)
}

fn stored_row<'a>(state: &'a State, name: &ScheduleName) -> Option<&'a Bytes> {
    state.engine().rows(RowKind::Schedule).get(name.as_str())
}

/// Logs a schedule's new row. `None` deletes the schedule.
fn write_row(state: &mut State, batch: &mut Batch, name: &ScheduleName, value: Option<Bytes>) {
    state.apply(batch, Command::ChangeRows(vec![RowChange { key: RowKey::schedule(name), value }]));
}

fn find(state: &State, name: &ScheduleName) -> Option<CronSchedule> {
    CronSchedule::decode(stored_row(state, name)?)
}

/// Logs a schedule, and has it looked at again at `visit_at`, or sooner while it may have an outdated run.
fn save(
    index: &mut CronIndex,
    state: &mut State,
    batch: &mut Batch,
    name: &ScheduleName,
    schedule: &CronSchedule,
    mut visit_at: Option<WallTime>,
) {
    if schedule.outdated_before.is_some() {
        let poll_at = WallTime(wall_now(state, batch).0 + OUTDATED_RUN_POLL);
        visit_at = Some(visit_at.map_or(poll_at, |at| at.min(poll_at)));
    }
    let row = schedule.encode();
    if stored_row(state, name) != Some(&row) {
        write_row(state, batch, name, Some(row));
    }
    index.insert(name, schedule, visit_at);
}

/// When [`fire_due`] next has work. `None` while the store accepts no publishes, or the clock is not set.
pub(crate) fn next_deadline(index: &CronIndex, state: &State) -> Option<Timestamp> {
    let (at, _) = index.due.first()?;
    let record = state.engine().record();
    let at = record.clock_offset.engine_time(*at);
    (is_clock_set(&record) && matches!(state.store().pressure(), Pressure::None))
        .then_some(at.max(index.rests_until))
}

/// Handles some of the schedules that are due, earliest first.
pub(crate) fn fire_due(index: &mut CronIndex, state: &mut State, batch: &mut Batch) {
    if batch.now < index.rests_until {
        return;
    }
    let now = wall_now(state, batch);
    index.follow_clock(now);
    let mut times = 0;
    while times < STEP_TIMES_MAX
        && next_deadline(index, state).is_some_and(|at| at <= batch.now)
        && batch.bytes() < state.settings().entry_bytes
        && let Some((_, name)) = index.due.pop_first()
    {
        times += 1;
        if id_key(state, &name).is_some() {
            index.awaiting_lookup.push(name);
        } else {
            times += resume(index, state, batch, &name, &FoundIds::new());
        }
    }
}

/// The id of a schedule's message, if it has one.
pub(crate) fn id_key(state: &State, name: &ScheduleName) -> Option<IdKey> {
    let spec = find(state, name)?.spec;
    let (kind, hash) = spec.message.envelope()?.ids().next()?;
    Some(IdKey { queue: state.engine().queue_by_name(&spec.queue)?.record().id, kind, hash })
}

/// Handles a schedule that was due, given the record of its id. Returns how many times it has skipped.
pub(crate) fn resume(
    index: &mut CronIndex,
    state: &mut State,
    batch: &mut Batch,
    name: &ScheduleName,
    found: &FoundIds,
) -> u64 {
    let Some(mut schedule) = find(state, name) else { return 0 };
    if batch.now < index.rests_until {
        // The clock was stepped during the lookup. The schedule is visited as soon as it has settled.
        index.insert(name, &schedule, Some(WallTime(0)));
        return 0;
    }
    index.overruns.observe(state, name, &schedule, found, wall_now(state, batch));
    if replace_outdated_run(state, batch, name, &mut schedule, found) {
        // `found` describes the old run, so a time that is due needs another lookup.
        save(index, state, batch, name, &schedule, schedule.next_run);
        return 0;
    }
    visit(index, state, batch, name, schedule, found)
}

/// Replaces a waiting run that has an older message than its schedule. Returns whether it has done so.
fn replace_outdated_run(
    state: &mut State,
    batch: &mut Batch,
    name: &ScheduleName,
    schedule: &mut CronSchedule,
    found: &FoundIds,
) -> bool {
    let Some(outdated_before) = schedule.outdated_before.take() else { return false };
    let Some(key) = id_key(state, name) else { return false };
    let (Some(queue), Some(record)) = (state.engine().queue(key.queue), found.get(&key)) else {
        return false;
    };
    let run = record.holder;
    if run.sequence >= outdated_before || record.outcome.is_some() || !queue.is_unfinished(run) {
        return false;
    }
    if !queue.is_waiting(run) {
        // Its attempt may still succeed, and a replacement would then do the work twice.
        schedule.outdated_before = Some(outdated_before);
        return false;
    }
    let stored_at = state.engine().record().clock_offset.wall(run.stored_at);
    let was_run_by_hand = schedule.last_fired_at.is_none_or(|at| at < stored_at);
    let due = if was_run_by_hand { stored_at } else { schedule.last_fired_for.unwrap_or(stored_at) };
    let message = message_for(name, &schedule.spec.message, due);
    let mut envelope = message.envelope().unwrap_or_default();
    if let Some(id) = &mut envelope.id {
        id.claim = IdClaim::ReplaceAny;
    }
    let message = Content::new(&envelope, &message.message());
    if publish::publish_for(state, batch, &schedule.spec.queue, message, found).is_err() {
        // There is no room for it, so the next visit tries again.
        schedule.outdated_before = Some(outdated_before);
        return false;
    }
    schedule.last_fired_at = Some(wall_now(state, batch));
    schedule.last_fired_for = Some(due);
    tracing::info!(schedule = %name, "a schedule's unfinished run was replaced, because its message has changed");
    true
}

/// The message that a schedule would publish now, if it still publishes to `queue`.
pub(crate) fn message_for_now(
    state: &State,
    batch: &Batch,
    name: ScheduleName,
    queue: &QueueName,
) -> Result<Content, BrokerError> {
    let schedule = find(state, &name).filter(|schedule| schedule.spec.queue == *queue);
    let message = schedule.map(|schedule| message_for(&name, &schedule.spec.message, wall_now(state, batch)));
    message.ok_or(BrokerError::NoSchedule(name))
}

/// Fires or skips a schedule's next time, or tries again later. Returns how many times it has skipped.
fn visit(
    index: &mut CronIndex,
    state: &mut State,
    batch: &mut Batch,
    name: &ScheduleName,
    mut schedule: CronSchedule,
    found: &FoundIds,
) -> u64 {
    let Some(due) = schedule.next_run else {
        // The schedule is paused.
        save(index, state, batch, name, &schedule, None);
        return 0;
    };
    let now = wall_now(state, batch);
    let timetable = match Timetable::parse(&schedule.spec.cron, &schedule.spec.time_zone) {
        Ok(timetable) => timetable,
        Err(error) => {
            // Only a server with another zone database or parser can have accepted the schedule.
            schedule.problem = format!("{error}; update the schedule");
            save(index, state, batch, name, &schedule, None);
            return 0;
        }
    };
    if due > now {
        // Nothing is due yet, perhaps because the clock was set back.
        let course = clock_steps::follow_step_back(&mut schedule, &timetable, due, now);
        let was_waiting = !std::mem::take(&mut schedule.problem).is_empty();
        let mut visit_at = schedule.next_run;
        match course {
            Course::Usual => {}
            Course::Wait(passed_over) => {
                schedule.problem = format!(
                    "the clock was set back, so the schedule waits until {}, and no time fires twice; to repeat the \
                     earlier times instead, pause and resume the schedule",
                    timetable.format_local(due)
                );
                if !was_waiting && index.warnings.allows(batch.now, "clock", name.as_str()) {
                    tracing::warn!(schedule = %name, "{}", schedule.problem);
                }
                visit_at = Some(passed_over);
            }
            Course::Continue => {
                if index.warnings.allows(batch.now, "clock", name.as_str()) {
                    let was = timetable.format_local(due);
                    tracing::warn!(schedule = %name, was, "the clock was set back, so a schedule goes on from the new time");
                }
            }
        }
        save(index, state, batch, name, &schedule, visit_at);
        return 0;
    }
    let replaced_run = clock_steps::follow_step_forward(&mut schedule, &timetable, due, now);
    if replaced_run.is_some() || due.0 < EARLIEST_PLAUSIBLE_MS {
        schedule.next_run = replaced_run.or_else(|| timetable.next_after(now));
        save(index, state, batch, name, &schedule, Some(now));
        return 0;
    }
    // The times before this one are missed.
    let cutoff = WallTime(now.0.saturating_sub(schedule.spec.missed_after.0));
    let mut fires = due >= cutoff || schedule.spec.missed == MissedPolicy::FireOnce;
    let mut why_skipped = "were later than its missed_after";
    if fires {
        let message = message_for(name, &schedule.spec.message, due);
        let published = publish::publish_for(state, batch, &schedule.spec.queue, message, found);
        if let Err(error) = &published {
            // The queue is full or missing, for example. The time stays due, and retries slow down as it
            // ages.
            if index.warnings.allows(batch.now, "blocked", name.as_str()) {
                tracing::warn!(schedule = %name, "a schedule cannot publish, and keeps trying: {error}");
            }
            // An error's numbers change, and each change of the row would be logged.
            if schedule.problem.is_empty() {
                schedule.problem = format!("could not publish for {}: {error}", timetable.format_local(due));
            }
            let pause = (now.0.saturating_sub(due.0) / 10).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
            save(index, state, batch, name, &schedule, Some(WallTime(now.0 + pause)));
            return 0;
        }
        schedule.problem.clear();
        fires = published == Ok(true);
        if fires {
            schedule.fired += 1;
            schedule.last_fired_at = Some(now);
            if tracks_runs(&schedule.spec) {
                schedule.last_fired_for = Some(due);
            }
            count_times("fired", 1);
        } else {
            // The publish was a duplicate: the previous run still holds the message's id.
            why_skipped = "came while its last run was unfinished";
            end_backoff(state, batch, found);
        }
    }
    let (next_run, passed) = timetable.advance(due, cutoff);
    let skipped = passed - u64::from(fires);
    record_skipped(index, state, batch, (name, &mut schedule), &timetable, skipped, why_skipped);
    schedule.next_run = next_run.map(|next| clock_steps::keep_shift(&mut schedule, due, next));
    save(index, state, batch, name, &schedule, schedule.next_run);
    skipped
}

/// Whether the schedule's unfinished run can be found and replaced.
fn tracks_runs(spec: &ScheduleSpec) -> bool {
    spec.message.envelope().is_some_and(|envelope| envelope.id.is_some())
}

/// Whether the message has the id `schedule:NAME`, which the clients give it. The name may lack its namespace.
fn has_default_id(name: &ScheduleName, spec: &ScheduleSpec) -> bool {
    let id = bbq_api::proto::Message::decode(spec.message.message()).unwrap_or_default().id;
    let Some(named) = id.strip_prefix("schedule:") else { return false };
    named == name.as_str() || name.as_str().split_once('/').is_some_and(|(_, short)| named == short)
}

/// Makes the unfinished run ready if it waits for the queue's backoff, which can grow far beyond the schedule's period.
/// A delay that the consumer has named holds, as when a service has asked it to stay away.
fn end_backoff(state: &mut State, batch: &mut Batch, found: &FoundIds) {
    for (&IdKey { queue, .. }, record) in found {
        let sequence = record.holder.sequence;
        if state.engine().waits_for_backoff(queue, sequence) {
            state.apply(batch, Command::Promote { queue, sequences: vec![sequence] });
        }
    }
}

/// Counts and logs `skipped` times from the schedule's `next_run` on, for the reason `why`.
fn record_skipped(
    index: &mut CronIndex,
    state: &mut State,
    batch: &Batch,
    (name, schedule): (&ScheduleName, &mut CronSchedule),
    timetable: &Timetable,
    skipped: u64,
    why: &str,
) {
    if skipped == 0 {
        return;
    }
    let Some(due) = schedule.next_run else { return };
    (schedule.skipped, schedule.last_skipped_at) = (schedule.skipped + skipped, Some(wall_now(state, batch)));
    count_times("skipped", skipped);
    if index.warnings.allows(batch.now, "skipped", name.as_str()) {
        let from = timetable.format_local(due);
        tracing::warn!(schedule = %name, skipped, from, "a schedule skipped times that {why}");
    }
}

/// Skips the times that are overdue, because a pause or a new cron expression is about to drop them.
fn skip_overdue(
    index: &mut CronIndex,
    state: &mut State,
    batch: &Batch,
    name: &ScheduleName,
    schedule: &mut CronSchedule,
) {
    let now = wall_now(state, batch);
    if let Some(due) = schedule.next_run.filter(|&due| due <= now)
        && let Ok(timetable) = Timetable::parse(&schedule.spec.cron, &schedule.spec.time_zone)
    {
        let (_, skipped) = timetable.advance(due, WallTime(now.0 + 1));
        record_skipped(
            index,
            state,
            batch,
            (name, schedule),
            &timetable,
            skipped,
            "were overdue when it was changed",
        );
    }
}

/// Adds the server's attributes to a schedule's message. In protobuf, appending to a message merges.
fn message_for(name: &ScheduleName, template: &Content, due: WallTime) -> Content {
    let at = prost_types::Timestamp::from(std::time::UNIX_EPOCH + std::time::Duration::from(Millis(due.0)));
    let attributes = Attributes::from([
        ("bbq-schedule".to_owned(), name.to_string()),
        ("bbq-scheduled-at".to_owned(), at.to_string()),
    ]);
    Content([&template.0[..], &AttributesOnly { attributes }.encode_to_vec()].concat().into())
}

/// Returns a schedule. Its `problem` also says if its next time will find no queue, or the clock is not set.
pub(crate) fn show(state: &State, name: &ScheduleName) -> Result<CronSchedule, BrokerError> {
    let mut schedule = find(state, name).ok_or_else(|| BrokerError::NoSchedule(name.clone()))?;
    let queue = &schedule.spec.queue;
    if state.engine().queue_by_name(queue).is_none() {
        schedule.problem =
            format!("queue {queue} does not exist; create it, or update or delete the schedule");
    } else if schedule.next_run.is_some() && !is_clock_set(&state.engine().record()) {
        "the server's clock shows a year before 2020, so no time fires; set the clock"
            .clone_into(&mut schedule.problem);
    }
    Ok(schedule)
}

/// Lists schedules in name order, optionally only those of one queue.
pub(crate) fn list(
    index: &CronIndex,
    state: &State,
    page_request: &PageRequest<String>,
    queue: Option<&QueueName>,
) -> Page<NamedSchedule, ScheduleName> {
    let from = (std::ops::Bound::Included(page_request.from.as_str()), std::ops::Bound::Unbounded);
    let entries = index.entries.range::<str, _>(from);
    let mut names =
        entries.filter(|(_, entry)| queue.is_none_or(|queue| *queue == entry.queue)).map(|(name, _)| name);
    let page = names.by_ref().take(page_request.count);
    let items = page.filter_map(|name| Some((name.clone(), show(state, name).ok()?))).collect();
    Page { items, next: names.next().cloned() }
}

/// Creates a schedule or, if its configuration is still `replaces`, changes it. Succeeds without a change if
/// it already has `spec`. A creation also succeeds if the schedule differs only by having been paused.
pub(crate) fn put(
    index: &mut CronIndex,
    state: &mut State,
    batch: &mut Batch,
    (name, spec): (ScheduleName, ScheduleSpec),
    author: String,
    replaces: Option<&ScheduleSpec>,
    mode: RunMode,
) -> Result<CronSchedule, BrokerError> {
    let mut old = find(state, &name);
    match (old.as_ref().map(|old| &old.spec), replaces) {
        // A retry of a call that has succeeded, or a call that changes nothing.
        (Some(current), _) if *current == spec => return show(state, &name),
        // A program repeats its creation after an operator has paused the schedule.
        (Some(current), None) if *current == (ScheduleSpec { paused: true, ..spec.clone() }) => {
            return show(state, &name);
        }
        // The schedule was deleted after the caller had read it.
        (None, Some(_)) => return Err(BrokerError::NoSchedule(name)),
        // A creation finds the name taken, or an update has lost a race with another one.
        (current, replaces) if current != replaces => return Err(BrokerError::ScheduleExists(name)),
        // The clock was stepped while the call waited in the inbox.
        _ if batch.now < index.rests_until => return Err(BrokerError::StoreBehind),
        _ => {}
    }
    let current = state.engine().version();
    if current < name.required_version() {
        let required = name.required_version();
        return Err(BrokerError::VersionTooLow { feature: "a ':' in a schedule's name", required, current });
    }
    // A schedule whose queue is gone can still be paused.
    if replaces.is_none_or(|old| (&old.queue, &old.message) != (&spec.queue, &spec.message)) {
        publish::check_envelopes(state.queue_by_name(&spec.queue)?, std::slice::from_ref(&spec.message))?;
        state.check_disk_space()?;
    }
    let now = wall_now(state, batch);
    let has_same_times =
        |old: &&CronSchedule| (&old.spec.cron, &old.spec.time_zone) == (&spec.cron, &spec.time_zone);
    // An edit that leaves the timetable alone keeps the pending time, even an overdue one.
    let next_run = old.as_ref().filter(has_same_times).and_then(|old| old.next_run);
    let next_run = next_run.or_else(|| Timetable::parse(&spec.cron, &spec.time_zone).ok()?.next_after(now));
    let next_run = if spec.paused { None } else { next_run };
    let problem = String::new();
    let mut schedule = match old.clone() {
        Some(old) => {
            let replaced_run = if next_run == old.next_run { old.replaced_run } else { None };
            CronSchedule { spec, author, next_run, replaced_run, problem, ..old }
        }
        None => CronSchedule {
            spec,
            author,
            created_at: now,
            replaced_run: None,
            next_run,
            last_fired_at: None,
            last_fired_for: None,
            outdated_before: None,
            fired: 0,
            skipped: 0,
            last_skipped_at: None,
            problem,
        },
    };
    let may_have_outdated_run = match replaces {
        Some(old) => old.message.message() != schedule.spec.message.message(),
        // A deleted schedule of this name may have left a run. A job with any other id may be an application's.
        None => has_default_id(&name, &schedule.spec),
    };
    if may_have_outdated_run && tracks_runs(&schedule.spec) {
        schedule.outdated_before = Some(state.queue_by_name(&schedule.spec.queue)?.record().next_sequence);
    }
    let memory_bytes = |row: &Bytes| RowKind::Schedule.memory_bytes(name.as_str(), row);
    let old_bytes = stored_row(state, &name).map_or(0, memory_bytes);
    let growth = memory_bytes(&schedule.encode()).saturating_sub(old_bytes);
    state.check_memory(name.namespace(), Pool::Stored, growth).map_err(BrokerError::TooManySchedules)?;
    if mode == RunMode::Dry {
        return Ok(schedule);
    }
    if let Some(old) = old.as_mut().filter(|old| old.next_run != next_run) {
        // The schedule is being paused or resumed, or has a new timetable.
        index.overruns.remove(&name);
        skip_overdue(index, state, batch, &name, old);
        (schedule.skipped, schedule.last_skipped_at) = (old.skipped, old.last_skipped_at);
    }
    // The visit finds out whether the problem remains.
    let had_problem = old.is_some_and(|old| !old.problem.is_empty());
    let visit_at = next_run.map(|at| if had_problem { at.min(now) } else { at });
    save(index, state, batch, &name, &schedule, visit_at);
    show(state, &name)
}

/// Deletes a schedule if it still publishes to `queue`, for which the caller was authorized.
pub(crate) fn delete(
    index: &mut CronIndex,
    state: &mut State,
    batch: &mut Batch,
    name: ScheduleName,
    queue: &QueueName,
) -> Result<(), BrokerError> {
    if find(state, &name).is_none_or(|schedule| schedule.spec.queue != *queue) {
        return Err(BrokerError::NoSchedule(name));
    }
    write_row(state, batch, &name, None);
    index.remove(&name);
    index.overruns.remove(&name);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advancing_passes_every_missed_time_and_no_other() {
        let timetable = Timetable::parse("* * * * * *", "UTC").unwrap();
        let advance = |cutoff| timetable.advance(WallTime(1000), WallTime(cutoff));
        assert_eq!(advance(0), (Some(WallTime(2000)), 1));
        assert_eq!(advance(4000), (Some(WallTime(4000)), 3));
        assert_eq!(advance(4001), (Some(WallTime(5000)), 4));
        assert_eq!(advance(86_400_000), (Some(WallTime(86_400_000)), timetable::MISSED_COUNT_MAX));
    }
}
