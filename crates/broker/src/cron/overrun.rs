//! Overruns: a schedule's run is still unfinished at the schedule's later times, which are therefore skipped.
//!
//! The metrics report how long each overrun has lasted, so that an alert can tell a run that hangs from a run that
//! is slow once.
//!
//! Invariant: overruns are not replicated. A new leader finds them again by looking up the schedules' ids.

use std::collections::BTreeMap;

use bbq_types::{FoundIds, Location, Millis, ScheduleName, WallTime};

use super::row::CronSchedule;
use super::status::OverrunRow;
use super::timetable::Timetable;
use crate::state::State;

/// The schedules whose run has overrun, as of their last visit. The run may have finished since.
#[derive(Debug, Default)]
pub(super) struct Overruns(BTreeMap<ScheduleName, Overrun>);

#[derive(Debug)]
struct Overrun {
    run: Location,
    /// The first time that came while the run was unfinished.
    since: WallTime,
    /// The number of such times, and the first time that is not counted yet.
    times: u64,
    uncounted: Option<WallTime>,
}

impl Overruns {
    /// Updates a schedule's overrun. `found` has the record of the schedule's id, if there is one.
    pub(super) fn observe(
        &mut self,
        state: &State,
        name: &ScheduleName,
        schedule: &CronSchedule,
        found: &FoundIds,
        now: WallTime,
    ) {
        let previous = self.0.remove(name);
        let Some((key, record)) = found.first_key_value() else { return };
        let run = Location { queue: key.queue, holder: record.holder };
        if schedule.spec.paused || record.outcome.is_some() || !is_unfinished(state, run) {
            return;
        }
        let Ok(timetable) = Timetable::parse(&schedule.spec.cron, &schedule.spec.time_zone) else { return };
        let mut overrun = match previous {
            Some(previous) if previous.run == run => previous,
            _ => {
                let stored_at = state.engine().record().clock_offset.wall(run.holder.stored_at);
                let Some(since) = timetable.next_after(stored_at) else { return };
                Overrun { run, since, times: 0, uncounted: Some(since) }
            }
        };
        if let Some(due) = overrun.uncounted
            && due <= now
        {
            let (next, passed) = timetable.advance(due, WallTime(now.0 + 1));
            overrun.times += passed;
            overrun.uncounted = next;
        }
        if overrun.times > 0 {
            self.0.insert(name.clone(), overrun);
        }
    }

    pub(super) fn remove(&mut self, name: &ScheduleName) {
        self.0.remove(name);
    }

    /// The overruns that last at `now`, in name order.
    pub(super) fn rows(&self, state: &State, now: WallTime) -> impl Iterator<Item = OverrunRow> {
        let lasting = self.0.iter().filter(|(_, overrun)| is_unfinished(state, overrun.run));
        lasting.filter_map(move |(name, overrun)| {
            Some(OverrunRow {
                schedule: name.clone(),
                queue: state.engine().queue(overrun.run.queue)?.record().name.clone(),
                times: overrun.times,
                duration: Millis(now.0.saturating_sub(overrun.since.0)),
            })
        })
    }
}

fn is_unfinished(state: &State, run: Location) -> bool {
    state.engine().queue(run.queue).is_some_and(|queue| queue.is_unfinished(run.holder))
}
