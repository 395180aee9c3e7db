//! Removes the messages whose time to live (TTL) has ended, wherever they stand in their queue, and the
//! *tombstones* (deleted messages that are still stored) that have reached its front.
//!
//! The engine knows no publish times, so a background scan reads them. For each queue, a [`Scan`] remembers
//! when which part must be read again, and a [`Window`] is one bounded piece of that work. Paged messages
//! need a second step; see `paged`.
//!
//! Invariants:
//! - An expired message is never leased, because the dispatcher checks every message as well.
//! - A leased message does not expire until its lease has ended.
//! - A queue without TTLs and tombstones has no state here. At most one read is in flight.

mod paged;
mod scan;
mod window;

use std::collections::{BTreeSet, HashMap, VecDeque};

use bbq_engine::{Outcome, Queue};
use bbq_store::Pressure;
use bbq_types::{Command, MessageRef, MoveKind, QueueId, StoredMessage, Timestamp};

use self::scan::Scan;
pub(crate) use self::window::Window;
use self::window::{Findings, Limits, RETRY_AFTER};
use super::dead_letters::move_expired;
use super::stalled::StallReason;
use crate::batch::Batch;
use crate::error::Stopped;
use crate::events::DiskRead;
use crate::paging::{Operation, PageContents};
use crate::removals::{RemovalReason, WarningLimiter};
use crate::state::State;

/// The maximum number of messages that are examined in one step of the event loop.
const EXAMINED_MAX: usize = 4096;
/// The cost of a window apart from its messages, in examined messages.
const WINDOW_COST: usize = 8;
/// A window looks at the records of all pages of its queue. This many cost as much as a message.
const PAGES_PER_MESSAGE: usize = 32;
/// The number of dead messages in a queue at which background expiry pauses. With `dead_letter_expired`,
/// expired messages become dead ones, which use memory and would pile up if they cannot move.
const DEAD_MAX: u64 = 4096;

/// The scans of all queues in which messages can expire.
#[derive(Debug, Default)]
pub(crate) struct Expiry {
    /// For each queue, when its scan next has work.
    timers: BTreeSet<(Timestamp, QueueId)>,
    queues: HashMap<QueueId, QueueExpiry>,
    /// The queue whose read is in flight.
    reading: Option<QueueId>,
    /// The queues that need a read of their own once that one has completed.
    awaiting_read: VecDeque<QueueId>,
    warnings: WarningLimiter,
}

#[derive(Debug)]
struct QueueExpiry {
    scan: Scan,
    timer: Option<Timestamp>,
    is_awaiting_read: bool,
}

impl Expiry {
    /// When a scan next has work. `None` while the memtable is too full for the resulting writes.
    pub(crate) fn next_expiry(&self, state: &State) -> Option<Timestamp> {
        let can_read = self.reading.is_none() && !self.awaiting_read.is_empty();
        let next = if can_read { Some(Timestamp(0)) } else { self.timers.first().map(|&(at, _)| at) };
        next.filter(|_| !matches!(state.store().pressure(), Pressure::Leases))
    }

    /// Catches up with a queue after any change that scheduled it for dispatch. Reads no messages.
    pub(crate) fn on_queue_changed(&mut self, state: &State, now: Timestamp, id: QueueId) {
        if let Some(queue) = state.engine().queue(id).filter(|queue| queue.may_expire()) {
            let new = || QueueExpiry { scan: Scan::new(queue, now), timer: None, is_awaiting_read: false };
            self.queues.entry(id).or_insert_with(new).scan.on_queue_changed(queue, now);
        }
        self.update_timer(state, id);
    }

    /// Sets a queue's timer, or drops its state if nothing in it can expire.
    fn update_timer(&mut self, state: &State, id: QueueId) {
        let Some(entry) = self.queues.get_mut(&id) else { return };
        let queue = state.engine().queue(id).filter(|queue| queue.may_expire());
        // A queue that is paused at `DEAD_MAX` is scheduled again once some of its dead messages are gone.
        let can_scan = |queue: &&Queue| expiry_limit(queue) > 0 && self.reading != Some(id);
        let next = queue.filter(can_scan).and_then(|queue| entry.scan.next_work(queue));
        let next = next.filter(|_| !entry.is_awaiting_read);
        let previous = std::mem::replace(&mut entry.timer, next);
        if previous != next {
            previous.map(|at| self.timers.remove(&(at, id)));
            self.timers.extend(next.map(|at| (at, id)));
        }
        if queue.is_none() {
            self.queues.remove(&id);
        }
    }

    /// Continues the scans that have work, one window at a time.
    pub(crate) fn expire_due(&mut self, state: &mut State, batch: &mut Batch) {
        let mut examined = 0;
        while self.next_expiry(state).is_some_and(|at| at <= batch.now)
            && examined < EXAMINED_MAX
            && batch.has_budget()
            && batch.bytes() < state.settings().entry_bytes
        {
            let awaiting = if self.reading.is_none() { self.awaiting_read.pop_front() } else { None };
            let Some(id) = awaiting.or_else(|| self.timers.first().map(|&(_, id)| id)) else { break };
            examined += WINDOW_COST + self.scan_next_window(state, batch, id);
            self.update_timer(state, id);
        }
    }

    /// Examines a queue's next window, or requests its read. Returns the number of messages that it looked
    /// at.
    fn scan_next_window(&mut self, state: &mut State, batch: &mut Batch, id: QueueId) -> usize {
        let Some((entry, queue)) = self.queues.get_mut(&id).zip(state.engine().queue(id)) else { return 0 };
        entry.is_awaiting_read = false;
        let mut examined = queue.page_count() / PAGES_PER_MESSAGE;
        let read = if let Some(sweep) = entry.scan.sweep() {
            let pages = sweep.next_pages(queue);
            if pages.is_empty() {
                entry.scan.finish_sweep(queue, batch.now);
                return examined;
            }
            DiskRead::OperationPages { operation: Operation::Expiry, queue: id, pages }
        } else {
            let Some(range) = entry.scan.next_range(queue, batch.now) else { return examined };
            let window = Window::plan(state.store(), queue, range, state.settings().read_ahead_bytes);
            examined += window.message_count();
            if !window.needs_read() {
                self.examine(state, batch, &window);
                return examined;
            }
            DiskRead::Expiry(window)
        };
        if self.reading.is_some() {
            entry.is_awaiting_read = true;
            self.awaiting_read.push_back(id);
        } else {
            entry.scan.on_read_started();
            self.reading = Some(id);
            batch.start_read(read);
        }
        examined
    }

    /// Removes the overdue messages of the pages that were read for a queue's sweep.
    pub(crate) fn on_pages_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        id: QueueId,
        pages: &[PageContents],
    ) {
        self.reading = None;
        // A changed TTL ends the sweep.
        self.on_queue_changed(state, batch.now, id);
        for page in pages {
            let Some((entry, queue)) = self.queues.get_mut(&id).zip(state.engine().queue(id)) else { break };
            let Some(sweep) = entry.scan.sweep() else { break };
            let limit = expiry_limit(queue);
            let mut overdue = 0;
            let expired = page.page_in(state, batch, |paged| {
                let is_overdue = sweep.contains(paged.sequence);
                overdue += usize::from(is_overdue);
                is_overdue && overdue <= limit
            });
            if !expired.is_empty() {
                expire(state, batch, id, expired);
            }
            if overdue > limit {
                break;
            }
            sweep.on_page_swept(page.id);
            if overdue == 0 {
                entry.scan.on_page_read_in_vain(batch.now);
            }
        }
        self.update_timer(state, id);
    }

    /// Continues the scan that requested this read.
    pub(crate) fn on_expiry_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        read: Result<Window, Stopped>,
    ) -> Result<(), Stopped> {
        self.reading = None;
        let window = read?;
        self.examine(state, batch, &window);
        self.update_timer(state, window.queue());
        Ok(())
    }

    /// Removes what has expired in a window, and remembers when the rest will.
    fn examine(&mut self, state: &mut State, batch: &mut Batch, window: &Window) {
        let id = window.queue();
        let Some((entry, queue)) = self.queues.get_mut(&id).zip(state.engine().queue(id)) else { return };
        // A scan that started over during the read has no use for it.
        let Some(cutoff) = entry.scan.cutoff() else { return };
        let tombstones = usize::try_from(state.accounts().tombstone_capacity(queue)).unwrap_or(usize::MAX);
        let findings = window.examine(queue, cutoff, Limits { expired: expiry_limit(queue), tombstones });
        let Findings { expired, expired_behind, passed, passed_tombstones, mut progress } = findings;
        if !expired.is_empty() {
            expire(state, batch, id, expired);
        }
        if !expired_behind.is_empty() {
            let (removed, stall_reason) = expire_behind(state, batch, id, &expired_behind);
            if let Some((queue, stall_reason)) = state.engine().queue(id).zip(stall_reason) {
                warn_stalled(&mut self.warnings, batch.now, queue, &stall_reason);
            }
            let retry_at = if removed == 0 { batch.now.after(RETRY_AFTER) } else { batch.now };
            progress.expiries.extend(expired_behind.get(removed).map(|(next, _)| (next.sequence, retry_at)));
        }
        if !passed.is_empty() {
            state.apply(batch, Command::Move { queue: id, kind: MoveKind::Ready, messages: passed });
        }
        if !passed_tombstones.is_empty() {
            expire(state, batch, id, passed_tombstones);
        }
        if let Some(queue) = state.engine().queue(id) {
            entry.scan.record(queue, progress, batch.now);
        }
    }
}

/// How many of a queue's messages may expire in the background right now.
fn expiry_limit(queue: &Queue) -> usize {
    if !queue.settings().dead_letter_expired {
        return usize::MAX;
    }
    usize::try_from(DEAD_MAX.saturating_sub(queue.depth().dead)).unwrap_or(usize::MAX)
}

/// Removes or dead-letters expired messages. The untracked ones must be at the front of their sub-queue.
pub(crate) fn expire(state: &mut State, batch: &mut Batch, queue: QueueId, candidates: Vec<MessageRef>) {
    if let Outcome::Expired { messages } = state.apply(batch, Command::Expire { queue, candidates }) {
        count_expired(state, batch.now, queue, messages);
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
        state.apply(batch, Command::DeleteMessages { queue, candidates });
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

/// When a message's TTL ends. `None` if it has none.
fn expires_at(queue: &Queue, message: &StoredMessage) -> Option<Timestamp> {
    let may_have_ttl = message.sequence < queue.record().message_ttl_end;
    let own_ttl = may_have_ttl.then(|| message.content.envelope()?.time_to_live).flatten();
    queue.settings().expires_at(message.published_at, own_ttl)
}

/// Whether a message's TTL has ended.
pub(crate) fn is_expired(queue: &Queue, message: &StoredMessage, now: Timestamp) -> bool {
    expires_at(queue, message).is_some_and(|at| at <= now)
}
