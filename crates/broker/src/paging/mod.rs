//! The pager: keeps the delivery states of waiting messages on disk until they are needed.
//!
//! [`page_out`] bounds the memory of the *pageable* messages, which are the resident ready and delayed ones
//! of unordered queues. [`page_in`] brings messages back shortly before they are due, or when consumers are
//! about to reach them, and merges small pages. All of this is local to the leader; only the commands are
//! replicated. Other operations reach paged messages through [`faults`] and [`read`].
//!
//! Invariants:
//! - Each step pages a bounded number of messages.
//! - Above [`Limits::ceiling`], only consumers can cause a page-in, and publishers of delayed messages wait.
//! - A message that consumers are about to reach is not paged out, so paging always makes progress.

mod faults;
mod page_in;
mod page_out;
mod read;

use std::collections::BTreeSet;

use bbq_engine::{Queue, TRACKED_BYTES};
use bbq_types::{Duration, QueueId, Timestamp};

pub(crate) use self::faults::{Call, PageFaults, Pins};
use self::page_in::Loader;
pub(crate) use self::page_in::{PagesRead, Purpose};
use self::page_out::Evictor;
pub(crate) use self::read::{Operation, OperationRead, PageContents};
use super::batch::Batch;
use super::error::Stopped;
use super::state::State;

/// A page is read this long before its next message is due.
const LEAD: Duration = Duration::seconds(1);
/// A read pages in the messages that are due within this time.
pub(crate) const LOOKAHEAD: Duration = Duration::seconds(2);
/// Messages that are due within this time, or whose lease lapsed this recently, are paged out last.
const HORIZON: Duration = Duration::seconds(3);
/// The fewest messages that are paged in for consumers. The dispatcher waits for as many.
pub(crate) const SLICE_MIN: usize = 8;
const SLICE_MAX: usize = 1024;

/// Bounds on the memory of pageable messages, in bytes.
#[derive(Clone, Copy, Debug)]
struct Limits {
    /// Above this, messages are paged out.
    threshold: u64,
    /// Below this, messages are paged in before they are due.
    target: u64,
    /// Above this, even messages that are due soon are paged out.
    ceiling: u64,
}

impl Limits {
    fn of(state: &State) -> Self {
        let threshold = state.settings().paging_threshold_bytes;
        let target = threshold.max(state.settings().paging_target_bytes_min);
        Self { threshold, target, ceiling: target.saturating_add(target / 2) }
    }
}

/// The memory of all pageable messages, in bytes.
pub(crate) fn pageable_bytes(state: &State) -> u64 {
    state.engine().memory().queues.pageable
}

/// Whether pageable messages take more memory than they may.
pub(crate) fn is_over_ceiling(state: &State) -> bool {
    pageable_bytes(state) > Limits::of(state).ceiling
}

/// How many more messages may become pageable before the pager must catch up.
pub(crate) fn room_in_messages(state: &State) -> u64 {
    Limits::of(state).ceiling.saturating_sub(pageable_bytes(state)) / TRACKED_BYTES
}

/// The queues that have lately kept ready messages resident for their consumers. They share that memory.
#[derive(Debug, Default)]
struct ConsumedQueues {
    /// Since the latest checkpoint tick.
    current: BTreeSet<QueueId>,
    /// In the interval before.
    previous: BTreeSet<QueueId>,
}

impl ConsumedQueues {
    /// Whether the queue has consumers, or had some a moment ago, as between two Receive calls.
    fn contains(&self, state: &State, queue: &Queue) -> bool {
        let id = queue.record().id;
        !queue.settings().paused
            && (state.consumers().count(id) > 0 || self.current.contains(&id) || self.previous.contains(&id))
    }

    /// How many messages of a lane are paged in at a time, once fewer than that are resident. So a lane holds
    /// at most two slices, and all lanes together about half of the target.
    fn slice(&self, state: &State) -> usize {
        self.messages_per_queue(state).clamp(SLICE_MIN, SLICE_MAX)
    }

    /// Like [`Self::slice`], for each backlog of a fairness key.
    fn backlog_slice(&self, state: &State, queue: &Queue) -> usize {
        (self.messages_per_queue(state) / queue.backlog_count().max(1)).clamp(1, SLICE_MAX)
    }

    fn messages_per_queue(&self, state: &State) -> usize {
        let queues = self.current.len().max(self.previous.len()).max(1) as u64;
        usize::try_from(Limits::of(state).target / (4 * TRACKED_BYTES) / queues).unwrap_or(usize::MAX)
    }
}

/// Pages waiting messages out and in.
#[derive(Default)]
pub(crate) struct Pager {
    evictor: Evictor,
    loader: Loader,
    consumed: ConsumedQueues,
}

impl Pager {
    /// Takes over the pages and the pageable messages that exist when the broker starts.
    pub(crate) fn start(&mut self, state: &State) {
        for queue in state.engine().queues() {
            self.loader.add_pages(queue, queue.pages());
            self.evictor.update_candidate(queue.record().id, queue.footprint().pageable);
        }
    }

    /// When [`Self::fire_timers`] next has work.
    pub(crate) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        self.loader.next_deadline(state)
    }

    /// Attends to the pages whose messages fall due.
    pub(crate) fn fire_timers(&mut self, state: &mut State, batch: &mut Batch) {
        self.loader.visit_due_pages(state, batch, &self.consumed);
    }

    /// Pages out, and starts the reads for consumers and merges. Runs after the dispatcher, so that messages
    /// which can be delivered at once are never paged.
    pub(crate) fn run(&mut self, state: &mut State, batch: &mut Batch) {
        let first_new_page = state.engine().record().next_page;
        for id in self.evictor.run(state, batch, &mut self.consumed) {
            if let Some(queue) = state.engine().queue(id) {
                self.loader.add_pages(queue, queue.pages_from(first_new_page));
            }
        }
        self.loader.read_for_consumers(state, batch, &mut self.consumed);
        self.loader.read_for_merge(state, batch);
    }

    /// Whether [`Self::run`] has work left.
    pub(crate) fn has_work(&self, state: &State) -> bool {
        self.evictor.has_work(state) || self.loader.has_work(state)
    }

    /// Whether publishers of delayed messages must wait. They never wait for a pager that has nothing to do.
    pub(crate) fn is_behind(&self, state: &State) -> bool {
        is_over_ceiling(state) && self.evictor.has_backlog(state)
    }

    pub(crate) fn on_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        read: PagesRead,
    ) -> Result<(), Stopped> {
        self.loader.on_read(state, batch, read, &self.consumed)
    }

    pub(crate) fn on_checkpoint_tick(&mut self, state: &mut State) {
        self.consumed.previous = std::mem::take(&mut self.consumed.current);
        self.evictor.reconsider(state);
        self.loader.forget_removed_pages(state);
    }
}
