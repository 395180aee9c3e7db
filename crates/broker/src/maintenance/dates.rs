//! Keeps `deliver_at` a date when the wall clock is stepped.
//!
//! The engine knows only when a message is due on its own clock, which ignores steps. The date is in the stored
//! message. So after a step, the leader reads the scheduled messages, one [`Window`] at a time, and gives those with a
//! date a new due time.
//!
//! Invariant: the engine's `has_stale_dates` stays set until one sweep has covered all queues at one offset. After a
//! restart, a change of leader or another step, the sweep starts again.

use std::collections::BTreeMap;

use bbq_engine::Queue;
use bbq_store::Pressure;
use bbq_types::{Command, DeliveryState, DeliveryStatus, QueueId, Sequence, StoredMessage, Timestamp};

use super::expiry::Window;
use crate::batch::Batch;
use crate::clock::is_clock_set;
use crate::error::Stopped;
use crate::paging::{Among, Fetch, Fetched, Selection};
use crate::reads::Pending;
use crate::state::State;

/// The maximum number of queues without scheduled messages that one step of the event loop passes.
const QUEUES_PASSED_MAX: usize = 4096;

/// The new due times of the dated messages in one window.
type DueTimes = BTreeMap<Sequence, Timestamp>;

/// The leader's progress through the scheduled messages of all queues.
#[derive(Default)]
pub(crate) struct DateSweep {
    /// The sweep is done with the queues before `queue`, and with the messages before `from` in `queue`.
    queue: QueueId,
    from: Sequence,
    stage: Stage,
    /// Until this time the wall clock is unsettled, and the step may yet be undone.
    rests_until: Timestamp,
}

#[derive(Default)]
enum Stage {
    #[default]
    BetweenWindows,
    Reading(Pending<Window>),
    /// The messages are paged, or have left the queue.
    Fetching(Fetch, DueTimes),
}

impl DateSweep {
    /// Starts again with the first queue, as soon as the clock has settled.
    pub(crate) fn on_clock_step(&mut self, settles_at: Timestamp) {
        *self = Self { rests_until: settles_at, ..Self::default() };
    }

    /// When [`Self::run`] next has work. `None` while it waits for a read or a checkpoint.
    pub(crate) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        if !state.engine().record().has_stale_dates || !is_clock_set(&state.engine().record()) {
            return None;
        }
        let is_waiting = match &self.stage {
            Stage::BetweenWindows => false,
            Stage::Reading(pending) => !pending.is_finished(),
            Stage::Fetching(fetch, _) => fetch.is_waiting(),
        };
        (!is_waiting && !matches!(state.store().pressure(), Pressure::Leases)).then_some(self.rests_until)
    }

    /// Reschedules the messages of one window or one page, or starts the next read.
    ///
    /// # Errors
    /// If a page is missing from the disk.
    pub(crate) fn run(&mut self, state: &mut State, batch: &mut Batch) -> Result<(), Stopped> {
        if self.next_deadline(state).is_none_or(|at| batch.now < at) {
            return Ok(());
        }
        match std::mem::take(&mut self.stage) {
            Stage::BetweenWindows => self.read_next_window(state, batch),
            Stage::Reading(pending) => {
                if let Some(window) = pending.take() {
                    self.examine(state, batch, &window);
                }
            }
            Stage::Fetching(mut fetch, mut due_times) => {
                let fetched = fetch.step(state, batch)?;
                // This also finds the messages that another feature has paged in meanwhile.
                reschedule_resident(state, batch, self.queue, &mut due_times);
                if !matches!(fetched, Fetched::Done) {
                    self.stage = Stage::Fetching(fetch, due_times);
                }
            }
        }
        Ok(())
    }

    fn read_next_window(&mut self, state: &mut State, batch: &mut Batch) {
        for _ in 0..QUEUES_PASSED_MAX {
            if self.queue >= state.engine().record().next_queue {
                state.apply(batch, Command::ConfirmDates);
                return;
            }
            if let Some(queue) = state.engine().queue(self.queue)
                && let Some(first) = first_scheduled(queue, self.from)
            {
                let bytes_max = state.settings().read_ahead_bytes;
                let window = Window::plan(state.store(), queue, first..queue.next_sequence(), bytes_max);
                self.stage = Stage::Reading(batch.read(move |reader| window.read(reader)));
                return;
            }
            self.queue.0 += 1;
            self.from = Sequence(0);
        }
    }

    fn examine(&mut self, state: &mut State, batch: &mut Batch, window: &Window) {
        self.from = window.end();
        let Some(queue) = state.engine().queue(self.queue) else { return };
        let offset = state.engine().record().clock_offset;
        let due_time = |message: &StoredMessage| {
            let date = offset.engine_time(message.content.deliver_at()?);
            Some((message.sequence, date.max(message.published_at.after(queue.settings().delay))))
        };
        let mut due_times: DueTimes = window.messages().filter_map(due_time).collect();
        let sequences: Vec<_> = due_times.keys().copied().collect();
        let paged = Selection::if_paged(state.store(), queue, &sequences, Among::NotDead);
        reschedule_resident(state, batch, self.queue, &mut due_times);
        if let Some(selection) = paged {
            self.stage = Stage::Fetching(Fetch::new(self.queue, selection), due_times);
        }
    }
}

/// A sequence from `from` on, before which `queue` has no message that waits for its own delay.
fn first_scheduled(queue: &Queue, from: Sequence) -> Option<Sequence> {
    let mut tracked = queue.tracked_from(from);
    let resident =
        tracked.find(|(_, state)| state.is_awaiting_first_attempt()).map(|(&sequence, _)| sequence);
    let pages = queue.pages_overlapping(from..Sequence(u64::MAX));
    let pages = pages.filter(|page| !page.is_retry && page.delayed_count() > 0);
    pages.map(|page| page.summary.first.max(from)).chain(resident).min()
}

/// Takes the resident messages out of `due_times`, and reschedules those that are due at another time.
fn reschedule_resident(state: &mut State, batch: &mut Batch, id: QueueId, due_times: &mut DueTimes) {
    let Some(queue) = state.engine().queue(id) else { return };
    let resident = due_times.extract_if(.., |&sequence, _| queue.delivery_state(sequence).is_some());
    let has_moved = |&(sequence, until): &(Sequence, Timestamp)| {
        let is_outdated = |state: &DeliveryState| {
            state.is_awaiting_first_attempt() && state.status != DeliveryStatus::Delayed { until }
        };
        queue.delivery_state(sequence).is_some_and(is_outdated)
    };
    let due_times: Vec<_> = resident.filter(has_moved).collect();
    if !due_times.is_empty() {
        state.apply(batch, Command::Reschedule { queue: id, due_times });
    }
}
