//! Decides what a schedule does after the wall clock was set back, and shows times again that have fired.
//!
//! Invariants:
//! - While the clock repeats a span, a cron schedule waits, and an interval fires shortly after its usual times. So
//!   `bbq-scheduled-at` never has the same value twice.
//! - A usual time is a whole second. The milliseconds of `next_run` are therefore the *shift* of an interval in a
//!   repeated span, and `replaced_run` is then the end of that span.

use bbq_types::WallTime;

use super::row::CronSchedule;
use super::timetable::Timetable;

/// A schedule always waits for the clock after a step back of up to this many milliseconds. Vixie cron has the same
/// limit.
const STEP_BACK_MAX: u64 = 3 * 60 * 60 * 1000;

/// How a schedule goes on whose next time is in the future.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Course {
    /// The schedule's next time is also the timetable's.
    Usual,
    /// The schedule passes over this time, and all others before its next one.
    Wait(WallTime),
    /// The schedule has a new next time.
    Continue,
}

fn shift_of(run: WallTime) -> u64 {
    run.0 % 1000
}

/// Whether `run` was chosen by a clock that was more than [`STEP_BACK_MAX`] ahead of `now`.
fn is_too_far_ahead(timetable: &Timetable, run: WallTime, now: WallTime) -> bool {
    let horizon = WallTime(now.0.saturating_add(STEP_BACK_MAX));
    timetable.next_after(horizon).is_some_and(|latest| run > latest)
}

/// Adapts a schedule whose next time, `due`, is after `now`.
pub(super) fn follow_step_back(
    schedule: &mut CronSchedule,
    timetable: &Timetable,
    due: WallTime,
    now: WallTime,
) -> Course {
    let Some(next) = timetable.next_after(now).filter(|next| next.0 < due.0 - shift_of(due)) else {
        return Course::Usual;
    };
    let has_fired_every_time = schedule.last_fired_at > Some(now)
        && schedule.created_at <= now
        && schedule.last_skipped_at <= Some(now);
    if !has_fired_every_time && is_too_far_ahead(timetable, due, now) {
        // The clock had jumped ahead, or was wrong from the start. Waiting could take years.
        schedule.next_run = Some(next);
        schedule.replaced_run.get_or_insert(due);
        return Course::Continue;
    }
    if !Timetable::is_interval(&schedule.spec.cron) {
        return Course::Wait(next);
    }
    if shift_of(due) == 0 {
        schedule.replaced_run = Some(due);
    }
    // The count has grown since any earlier step, so a span that is repeated twice gets two shifts.
    schedule.next_run = Some(WallTime(next.0 + 1 + schedule.fired % 999));
    Course::Continue
}

/// If the clock was behind when `due` was chosen, and has been corrected, returns the time that `due` has replaced.
pub(super) fn follow_step_forward(
    schedule: &mut CronSchedule,
    timetable: &Timetable,
    due: WallTime,
    now: WallTime,
) -> Option<WallTime> {
    let has_jumped = now.0 - due.0 > STEP_BACK_MAX;
    // If the replaced time is still far ahead, it came from a wrong clock itself, and this is an ordinary outage.
    let restored = schedule.replaced_run.filter(|&run| has_jumped && !is_too_far_ahead(timetable, run, now));
    if restored.is_some() || shift_of(due) == 0 {
        schedule.replaced_run = None;
    }
    restored
}

/// The time that follows `due`, given the timetable's `next`. It has the shift of `due` until the repeated span ends.
pub(super) fn keep_shift(schedule: &mut CronSchedule, due: WallTime, next: WallTime) -> WallTime {
    schedule.replaced_run = schedule.replaced_run.filter(|&end| next < end);
    if schedule.replaced_run.is_some() { WallTime(next.0 + shift_of(due)) } else { next }
}
