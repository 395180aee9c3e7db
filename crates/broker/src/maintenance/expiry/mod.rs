//! Removes the messages whose time to live (TTL) has ended, wherever they stand in their queue, and the
//! *tombstones* (deleted messages that are still stored) that have reached its front.
//!
//! The engine knows no publish times, so a paced [`ExpirySweep`] reads them, one [`Window`] at a time.
//!
//! Invariants:
//! - An expired message is never leased, because the dispatcher checks every message as well.
//! - A leased message does not expire until its lease has ended.
//! - At most one read is in flight.

pub(crate) mod holders;
mod sweep;
mod window;

use std::collections::{BTreeSet, HashMap};

use bbq_engine::{Outcome, Queue};
use bbq_store::Pressure;
use bbq_types::{Command, IdHolder, MessageRef, MoveKind, QueueId, Sequence, StoredMessage, Timestamp};

use self::sweep::ExpirySweep;
use self::window::{Findings, RETRY_AFTER};
pub(crate) use self::window::{Window, is_expired};
use super::dead_letters::move_expired;
use super::stalled::StallReason;
use crate::batch::Batch;
use crate::error::Stopped;
use crate::paging::{Among, Fetch, Fetched, Selection};
use crate::reads::{Pending, QueueRead, ReadSlot, ReadStatus};
use crate::state::State;
use crate::stats::removals::{RemovalReason, WarningLimiter};
use crate::waits::{Wake, Work};

/// The maximum number of messages that are examined in one step of the event loop.
const EXAMINED_MAX: usize = 4096;
/// The cost of a window apart from its messages, in examined messages.
const WINDOW_COST: usize = 8;
/// The number of overdue messages that may be paged at which they are fetched before the end of the round.
const OVERDUE_MAX: usize = 4096;

/// The sweeps of all queues in which messages can expire.
#[derive(Default)]
pub(crate) struct Expiry {
    queues: HashMap<QueueId, QueueExpiry>,
    read: ReadSlot<Read>,
    warnings: WarningLimiter,
}

struct QueueExpiry {
    sweep: ExpirySweep,
    /// The messages that have expired, and are paged or gone. Collecting them lets one read of a page find many.
    overdue: BTreeSet<Sequence>,
}

enum Read {
    Window(Pending<Window>),
    Overdue(Fetch),
}

impl QueueRead for Read {
    fn status(&self) -> ReadStatus {
        match self {
            Self::Overdue(fetch) => fetch.status(),
            Self::Window(pending) => pending.status(),
        }
    }
}

impl Expiry {
    /// Whether [`Self::run`] has work, and the memtable has room for the resulting writes.
    pub(crate) fn has_work(&self, state: &State) -> bool {
        (self.read.has_work(state.waits(), Work::Expire) || state.waits().runnable_count(Work::Expire) > 0)
            && !matches!(state.store().pressure(), Pressure::Leases)
    }

    /// Continues the sweeps that have work, one window at a time.
    ///
    /// # Errors
    /// If a page is missing from the disk.
    pub(crate) fn run(&mut self, state: &mut State, batch: &mut Batch) -> Result<(), Stopped> {
        if !self.has_work(state) {
            return Ok(());
        }
        self.continue_read(state, batch)?;
        if self.read.is_free() {
            state.waits_mut().wake_one(Work::Expire, Wake::ReadSlot);
        }
        let mut examined = 0;
        while examined < EXAMINED_MAX
            && batch.has_budget()
            && batch.bytes() < state.settings().entry_bytes
            && let Some(id) = state.waits_mut().next_runnable(Work::Expire)
        {
            examined += WINDOW_COST + self.sweep(state, batch, id);
        }
        Ok(())
    }

    /// Examines a queue's next window, or starts a read. Returns the number of messages that it looked at.
    fn sweep(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) -> usize {
        if self.read.has_read_of(id) {
            return 0;
        }
        let Some(queue) = state.engine().queue(id).filter(|queue| queue.may_expire()) else {
            self.queues.remove(&id);
            state.waits_mut().set_timer(Work::Expire, id, None);
            return 0;
        };
        let new = || QueueExpiry { sweep: ExpirySweep::new(queue), overdue: BTreeSet::new() };
        let entry = self.queues.entry(id).or_insert_with(new);
        if entry.sweep.is_outdated(queue) {
            *entry = new();
        }
        let range =
            (entry.overdue.len() < OVERDUE_MAX).then(|| entry.sweep.next_range(queue, batch.now)).flatten();
        let window =
            range.map(|range| Window::plan(state.store(), queue, range, state.settings().read_ahead_bytes));
        let examined = window.as_ref().map_or(0, Window::message_count);
        match window {
            Some(window) if !window.needs_read() => self.examine(state, batch, &window),
            None if entry.overdue.is_empty() => {
                let next_round = entry.sweep.next_round(queue);
                state.waits_mut().set_timer(Work::Expire, id, next_round);
            }
            _ if !self.read.is_free() => state.waits_mut().block(Work::Expire, id, Wake::ReadSlot),
            Some(window) => {
                self.read.insert(id, Read::Window(batch.read(move |reader| window.read(reader))));
            }
            None => {
                let selection = Selection::Listed { sequences: entry.overdue.clone(), among: Among::NotDead };
                self.read.insert(id, Read::Overdue(Fetch::new(id, selection)));
            }
        }
        examined
    }

    /// Removes what the read in flight has found so far.
    fn continue_read(&mut self, state: &mut State, batch: &mut Batch) -> Result<(), Stopped> {
        while batch.has_budget()
            && let Some((id, mut read)) = self.read.take_finished()
        {
            let entry = self.queues.get_mut(&id).zip(state.engine().queue(id));
            let entry =
                entry.filter(|(entry, queue)| !entry.sweep.is_outdated(queue)).map(|(entry, _)| entry);
            match (&mut read, entry) {
                // The queue is gone, or has another TTL.
                (_, None) => {}
                (Read::Window(pending), Some(_)) => {
                    if let Some(window) = pending.take() {
                        self.examine(state, batch, &window);
                    }
                }
                // An earlier window found expired messages that may be paged. They must be paged in to be
                // removed.
                (Read::Overdue(fetch), Some(entry)) => match fetch.step(state, batch)? {
                    Fetched::Waiting => {
                        self.read.insert(id, read);
                        break;
                    }
                    Fetched::Messages(messages) => {
                        // The fetch hands them over in pieces, so it keeps the read slot until it is done.
                        expire(state, batch, id, messages);
                        self.read.insert(id, read);
                    }
                    Fetched::Done => {
                        // Something else may have paged some of them in. The next round finds those.
                        let queue = state.engine().queue(id);
                        let resident = |&sequence: &Sequence| queue?.delivery_state(sequence);
                        if std::mem::take(&mut entry.overdue)
                            .iter()
                            .filter_map(resident)
                            .any(|it| !it.is_dead())
                        {
                            entry.sweep.expect_expiry(batch.now);
                        }
                    }
                },
            }
            state.waits_mut().make_runnable(Work::Expire, id);
        }
        Ok(())
    }

    /// Removes what has expired in a window, and remembers when the rest will.
    fn examine(&mut self, state: &mut State, batch: &mut Batch, window: &Window) {
        let id = window.queue();
        let Some((entry, queue)) = self.queues.get_mut(&id).zip(state.engine().queue(id)) else { return };
        let Some(cutoff) = entry.sweep.cutoff() else { return };
        let tombstones_max =
            usize::try_from(state.accounts().tombstone_capacity(queue)).unwrap_or(usize::MAX);
        let Findings { expired, expired_behind, passed, passed_tombstones, summary } =
            window.examine(queue, cutoff, tombstones_max);
        expire(state, batch, id, expired);
        if !expired_behind.is_empty() {
            let (removed, stall_reason) = expire_behind(state, batch, id, &expired_behind);
            if let Some((queue, stall_reason)) = state.engine().queue(id).zip(stall_reason) {
                warn_stalled(&mut self.warnings, batch.now, queue, &stall_reason);
            }
            if removed < expired_behind.len() {
                entry.sweep.expect_expiry(if removed == 0 {
                    batch.now.after(RETRY_AFTER)
                } else {
                    batch.now
                });
            }
        }
        if !passed.is_empty() {
            state.apply(batch, Command::Move { queue: id, kind: MoveKind::Ready, messages: passed });
        }
        expire(state, batch, id, passed_tombstones);
        if let Some(queue) = state.engine().queue(id) {
            entry.sweep.record(queue, &summary, batch.now);
        }
        entry.overdue.extend(summary.overdue_paged);
        state.waits_mut().make_runnable(Work::Expire, id);
    }
}

/// Removes or dead-letters expired messages. The untracked ones must be at the front of their sub-queue.
pub(crate) fn expire(state: &mut State, batch: &mut Batch, queue: QueueId, candidates: Vec<MessageRef>) {
    if !candidates.is_empty()
        && let Outcome::Expired { messages } = state.apply(batch, Command::Expire { queue, candidates })
    {
        count_expired(state, batch.now, queue, messages);
    }
}

/// Removes or dead-letters expired messages of a queue ahead of the sweep, wherever they stand. Some may stay, if
/// there is no room for their tombstones or their dead letters.
pub(crate) fn expire_now(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    messages: &[(IdHolder, StoredMessage)],
) {
    let Some(queue) = state.engine().queue(id) else { return };
    let tombstones_max = usize::try_from(state.accounts().tombstone_capacity(queue)).unwrap_or(usize::MAX);
    let mut tracked = Vec::new();
    let mut untracked = Vec::new();
    for &(holder, ref message) in messages {
        if !queue.is_untracked(holder.sub_queue, holder.sequence) {
            tracked.push(holder.into());
        } else if untracked.len() < tombstones_max {
            untracked.push((holder.into(), message));
        }
    }
    expire(state, batch, id, tracked);
    if !untracked.is_empty() {
        expire_behind(state, batch, id, &untracked);
    }
}

/// Removes or dead-letters expired untracked messages that stand behind a live one. Each leaves a tombstone.
/// Returns how many of the first ones were dealt with, and what keeps the next one from becoming a dead
/// letter.
fn expire_behind(
    state: &mut State,
    batch: &mut Batch,
    queue: QueueId,
    messages: &[(MessageRef, &StoredMessage)],
) -> (usize, Option<StallReason>) {
    let keeps_expired = state.engine().queue(queue).is_some_and(|queue| queue.settings().dead_letter_expired);
    let (removed, stall_reason) = if keeps_expired {
        move_expired(state, batch, queue, messages)
    } else {
        let candidates = messages.iter().map(|&(candidate, _)| candidate).collect();
        state.apply(batch, Command::DeleteExpired { queue, candidates });
        (messages.len(), None)
    };
    count_expired(state, batch.now, queue, removed as u64);
    (removed, stall_reason)
}

/// Logs why expired messages stay in `queue`. They count as ready, so nothing else shows it.
fn warn_stalled(warnings: &mut WarningLimiter, now: Timestamp, queue: &Queue, stall_reason: &StallReason) {
    let name = &queue.record().name;
    if warnings.allows(now, "stalled", name.as_str()) {
        let cause = stall_reason.cause();
        let remedy = stall_reason.remedy(name);
        tracing::warn!(queue = %name, "expired messages cannot become dead letters: {cause}. {remedy}");
    }
}

fn count_expired(state: &mut State, now: Timestamp, queue: QueueId, messages: u64) {
    metrics::counter!("bbq_messages_expired_total").increment(messages);
    if state.engine().queue(queue).is_some_and(|queue| !queue.settings().dead_letter_expired) {
        state.record_removal(now, queue, RemovalReason::Expired, messages);
    }
}
