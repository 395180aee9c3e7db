//! Page faults: a call that names messages waits until those that are paged have been paged in.
//!
//! So acks, deletions, moves and the like need to know nothing of pages. A *pass* serves several waiting
//! calls of one caller. It pins their messages, reads every page that may hold one, and then lets the calls
//! run.
//!
//! Invariants:
//! - A pinned message is not paged out, so the pages that a pass must read are known at its start.
//! - Callers take turns. At most one read is in flight, and at most [`PASSES_MAX`] passes hold pins.
//! - A waiting call keeps its place in the inbox, which bounds the number of waiting calls.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use bbq_engine::Queue;
use bbq_store::{Lookup, Store};
use bbq_types::{PageId, PageRecord, QueueId, QueueName, Receipt, ReceiptFailure, Sequence, SubQueueId};

use super::read::{Operation, PageContents};
use crate::admin::explain::example_of;
use crate::batch::Batch;
use crate::events::DiskRead;
use crate::inbox::Request;
use crate::limits::{CallerName, Permit};
use crate::state::State;
use crate::types::PublishCall;

/// The most passes that are in progress at once.
const PASSES_MAX: usize = 4;
/// A pass takes no further calls once it has this many messages.
const PASS_MESSAGES: usize = 1024;
/// The most pages in one read.
const READ_PAGES_MAX: usize = 32;

/// A call from the inbox.
pub(crate) enum Call {
    Request(Permit<CallerName>, Request),
    Publish(PublishCall),
}

/// The messages that must not be paged out, each with the number of passes that need it.
#[derive(Debug, Default)]
pub(crate) struct Pins(BTreeMap<(QueueId, Sequence), usize>);

impl Pins {
    pub(crate) fn contains(&self, queue: QueueId, sequence: Sequence) -> bool {
        self.0.contains_key(&(queue, sequence))
    }

    fn pin(&mut self, message: (QueueId, Sequence)) {
        *self.0.entry(message).or_default() += 1;
    }

    fn unpin(&mut self, message: (QueueId, Sequence)) {
        if let Some(count) = self.0.remove(&message).filter(|&count| count > 1) {
            self.0.insert(message, count - 1);
        }
    }
}

/// How messages are named, from the narrowest to the widest choice of pages.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum NamedBy {
    /// Only a message that has been leased has a receipt.
    #[default]
    Receipt,
    Sequence,
}

/// The messages of one queue that calls name.
#[derive(Default)]
struct Named {
    sequences: Vec<Sequence>,
    by: NamedBy,
}

impl Named {
    fn pages<'a>(&self, queue: &'a Queue, sequences: &'a [Sequence]) -> impl Iterator<Item = &'a PageRecord> {
        let by = self.by;
        queue.pages_spanning(sequences).filter(move |page| by == NamedBy::Sequence || page.has_receipts)
    }

    /// The messages that may be paged, in ascending order. The memtable rules out those that have just been
    /// acked, which consumers often name once more.
    fn maybe_paged(&self, store: &Store, queue: &Queue) -> Vec<Sequence> {
        let mut absent = self.sequences.clone();
        absent.retain(|&sequence| queue.delivery_state(sequence).is_none());
        absent.sort_unstable();
        absent.dedup();
        let sub_queues: BTreeSet<_> = self.pages(queue, &absent).map(|page| page.sub_queue).collect();
        absent.retain(|&sequence| {
            sub_queues.iter().any(|&sub_queue| {
                let id = SubQueueId::new(queue.record().id, sub_queue);
                !queue.is_untracked(sub_queue, sequence) && store.lookup(id, sequence) != Lookup::Gone
            })
        });
        absent
    }
}

/// The messages that calls name, by queue.
#[derive(Default)]
struct Names(BTreeMap<QueueId, Named>);

impl Names {
    fn add(
        &mut self,
        state: &State,
        name: &QueueName,
        by: NamedBy,
        sequences: impl Iterator<Item = Sequence>,
    ) {
        if let Some(queue) = state.engine().queue_by_name(name) {
            let named = self.0.entry(queue.record().id).or_default();
            named.sequences.extend(sequences);
            named.by = named.by.max(by);
        }
    }

    fn add_receipts(
        &mut self,
        state: &State,
        name: &QueueName,
        receipts: &[Result<Receipt, ReceiptFailure>],
    ) {
        self.add(state, name, NamedBy::Receipt, receipts.iter().flatten().map(|receipt| receipt.sequence));
    }

    fn add_call(&mut self, state: &State, call: &Call) {
        match call {
            Call::Request(_, request) => self.add_request(state, request),
            Call::Publish(call) => {
                call.acks.iter().for_each(|(queue, receipts)| self.add_receipts(state, queue, receipts));
            }
        }
    }

    fn add_request(&mut self, state: &State, request: &Request) {
        let by = NamedBy::Sequence;
        match request {
            Request::Conditional(_, request) => self.add_request(state, request),
            Request::Settle { queue, receipts, .. } => self.add_receipts(state, queue, receipts),
            Request::Subscribe { queue, options, .. } => self.add_receipts(state, queue, &options.receipts),
            Request::MoveMessages { queue, messages, .. } => {
                self.add(state, queue, by, messages.iter().map(|moved| moved.message.sequence));
            }
            Request::DeleteMessages { queue, messages, .. } => {
                self.add(state, queue, by, messages.iter().map(|selected| selected.sequence));
            }
            Request::PromoteMessages { queue, sequences, .. } => {
                self.add(state, queue, by, sequences.iter().copied());
            }
            Request::Explain { queue, message, .. } => {
                let example = || example_of(state.engine().queue_by_name(queue)?);
                self.add(
                    state,
                    queue,
                    by,
                    message.map(|target| target.sequence).or_else(example).into_iter(),
                );
            }
            _ => {}
        }
    }

    fn len(&self) -> usize {
        self.0.values().map(|named| named.sequences.len()).sum()
    }

    fn messages(&self) -> impl Iterator<Item = (QueueId, Sequence)> {
        self.0.iter().flat_map(|(&id, named)| named.sequences.iter().map(move |&sequence| (id, sequence)))
    }

    /// The queues that have pages, with their named messages.
    fn in_paged_queues<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a Queue, &'a Named)> {
        let queues = self.0.iter().filter_map(|(&id, named)| Some((state.engine().queue(id)?, named)));
        queues.filter(|(queue, _)| queue.page_count() > 0)
    }
}

/// The search for the paged messages of one queue.
struct Search {
    queue: QueueId,
    /// The messages that have not been found yet.
    missing: BTreeSet<Sequence>,
    /// The pages that remain to be read, from the end: a late receipt most often belongs to a new page.
    pages: Vec<PageId>,
}

/// Calls whose messages are pinned.
struct Pass {
    calls: VecDeque<Call>,
    names: Names,
    /// The last one is in progress.
    searches: Vec<Search>,
}

impl Pass {
    /// Takes the first calls of `waiting`.
    fn start(state: &mut State, waiting: &mut VecDeque<Call>) -> Self {
        let mut calls = VecDeque::new();
        let mut names = Names::default();
        while names.len() < PASS_MESSAGES
            && let Some(call) = waiting.pop_front()
        {
            names.add_call(state, &call);
            calls.push_back(call);
        }
        names.messages().for_each(|message| state.pins_mut().pin(message));
        let searches = names.in_paged_queues(state).map(|(queue, named)| {
            let missing = named.maybe_paged(state.store(), queue);
            let pages = named.pages(queue, &missing).map(|page| page.id).collect();
            Search { queue: queue.record().id, missing: missing.into_iter().collect(), pages }
        });
        let searches = searches.collect();
        Self { calls, names, searches }
    }

    /// `None` once all messages are resident or gone.
    fn next_read(&mut self) -> Option<DiskRead> {
        self.searches.retain(|search| !search.missing.is_empty() && !search.pages.is_empty());
        let Search { queue, pages, .. } = self.searches.last_mut()?;
        let pages = pages.split_off(pages.len().saturating_sub(READ_PAGES_MAX));
        Some(DiskRead::OperationPages { operation: Operation::Fault, queue: *queue, pages })
    }
}

/// The calls of one caller that wait for pages.
#[derive(Default)]
struct CallerFaults {
    pass: Option<Pass>,
    waiting: VecDeque<Call>,
}

/// The calls that wait for pages.
#[derive(Default)]
pub(crate) struct PageFaults {
    callers: HashMap<CallerName, CallerFaults>,
    /// The keys of `callers`, next first. Only the first [`PASSES_MAX`] can have a pass.
    turns: VecDeque<CallerName>,
    /// Whether a read for the first caller is in flight.
    is_reading: bool,
}

impl PageFaults {
    pub(crate) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Whether [`Self::next_call`] has work.
    pub(crate) fn has_work(&self) -> bool {
        !self.is_reading && !self.is_empty()
    }

    /// Returns `call` if it can run at once. Otherwise [`Self::next_call`] returns it later.
    pub(crate) fn admit(&mut self, state: &State, caller: &CallerName, call: Call) -> Option<Call> {
        if state.engine().memory().queues.pages == 0 {
            return Some(call);
        }
        let mut names = Names::default();
        names.add_call(state, &call);
        if names
            .in_paged_queues(state)
            .all(|(queue, named)| named.maybe_paged(state.store(), queue).is_empty())
        {
            return Some(call);
        }
        if !self.callers.contains_key(caller) {
            self.turns.push_back(caller.clone());
        }
        self.callers.entry(caller.clone()).or_default().waiting.push_back(call);
        None
    }

    /// Returns a call whose messages are resident, which must run at once, or else starts the next read.
    pub(crate) fn next_call(&mut self, state: &mut State, batch: &mut Batch) -> Option<Call> {
        let caller = self.turns.front().filter(|_| !self.is_reading)?.clone();
        let faults = self.callers.get_mut(&caller)?;
        let pass = faults.pass.get_or_insert_with(|| Pass::start(state, &mut faults.waiting));
        if let Some(read) = pass.next_read() {
            self.is_reading = true;
            batch.start_read(read);
            return None;
        }
        let call = pass.calls.pop_front();
        if let Some(pass) = faults.pass.take_if(|pass| pass.calls.is_empty()) {
            pass.names.messages().for_each(|message| state.pins_mut().unpin(message));
            self.turns.pop_front();
            if faults.waiting.is_empty() {
                self.callers.remove(&caller);
            } else {
                self.turns.push_back(caller);
            }
        }
        call
    }

    /// Pages in the messages that a read has found, and gives the next caller a turn.
    pub(crate) fn on_read(&mut self, state: &mut State, batch: &mut Batch, pages: &[PageContents]) {
        self.is_reading = false;
        let Some(caller) = self.turns.pop_front() else { return };
        let pass = self.callers.get_mut(&caller).and_then(|faults| faults.pass.as_mut());
        if let Some(Search { missing, .. }) = pass.and_then(|pass| pass.searches.last_mut()) {
            for page in pages {
                page.page_in(state, batch, |entry| missing.remove(&entry.sequence));
            }
        }
        self.turns.insert(self.turns.len().min(PASSES_MAX - 1), caller);
    }
}
