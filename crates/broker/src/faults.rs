//! Page faults: a call that names messages waits until those that are paged have been paged in.
//!
//! So acks, deletions, moves and the like need to know nothing of pages. A *round* serves several waiting
//! calls of one caller. It pins their messages, fetches them, and then lets the calls run.
//!
//! Invariants:
//! - Callers take turns, and at most [`ROUNDS_MAX`] rounds hold pins.
//! - A waiting call keeps its place in the inbox, which bounds the number of waiting calls.

use std::collections::{BTreeMap, VecDeque};

use bbq_types::{QueueId, QueueName, Receipt, ReceiptFailure, Sequence};

use crate::admin::explain::example_of;
use crate::batch::Batch;
use crate::error::Stopped;
use crate::inbox::Request;
use crate::limits::{CallerName, Permit};
use crate::paging::{Among, Fetch, Fetched, Pins, Selection};
use crate::state::State;
use crate::types::PublishCall;

/// The most rounds that are in progress at once.
const ROUNDS_MAX: usize = 4;
/// A round takes no further calls once it has this many messages.
const ROUND_MESSAGES: usize = 1024;

/// A call from the inbox.
pub(crate) enum Call {
    Request(Permit<CallerName>, Request),
    Publish(PublishCall),
}

/// The messages of one queue that calls name.
#[derive(Default)]
struct Named {
    sequences: Vec<Sequence>,
    among: Among,
}

/// The messages that calls name, by queue.
#[derive(Default)]
struct Names(BTreeMap<QueueId, Named>);

impl Names {
    fn add(
        &mut self,
        state: &State,
        name: &QueueName,
        among: Among,
        sequences: impl Iterator<Item = Sequence>,
    ) {
        if let Some(queue) = state.engine().queue_by_name(name) {
            let named = self.0.entry(queue.record().id).or_default();
            named.sequences.extend(sequences);
            if among != Among::Delivered {
                named.among = among;
            }
        }
    }

    fn add_receipts(
        &mut self,
        state: &State,
        name: &QueueName,
        receipts: &[Result<Receipt, ReceiptFailure>],
    ) {
        self.add(state, name, Among::Delivered, receipts.iter().flatten().map(|receipt| receipt.sequence));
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
        let among = Among::All;
        match request {
            Request::Conditional(_, request) => self.add_request(state, request),
            Request::Settle { queue, receipts, .. } => self.add_receipts(state, queue, receipts),
            Request::Heartbeat { queue, heartbeat, .. } => {
                heartbeat
                    .settlements
                    .iter()
                    .for_each(|(_, receipts)| self.add_receipts(state, queue, receipts));
            }
            Request::Subscribe { queue, options, .. } => self.add_receipts(state, queue, &options.receipts),
            Request::MoveMessages { queue, messages, .. } => {
                self.add(state, queue, among, messages.iter().map(|moved| moved.message.sequence));
            }
            Request::DeleteMessages { queue, messages, .. } => {
                self.add(state, queue, among, messages.iter().map(|selected| selected.sequence));
            }
            Request::PromoteMessages { queue, sequences, .. } => {
                self.add(state, queue, among, sequences.iter().copied());
            }
            Request::Explain { queue, message, .. } => {
                let example = || example_of(state.engine().queue_by_name(queue)?);
                self.add(
                    state,
                    queue,
                    among,
                    message.map(|target| target.sequence).or_else(example).into_iter(),
                );
            }
            _ => {}
        }
    }

    fn len(&self) -> usize {
        self.0.values().map(|named| named.sequences.len()).sum()
    }

    /// A fetch for each queue in which a named message may be paged.
    fn fetches<'a>(&'a self, state: &'a State) -> impl Iterator<Item = Fetch> {
        self.0.iter().filter_map(|(&id, Named { sequences, among })| {
            let selection = Selection::if_paged(state.store(), state.engine().queue(id)?, sequences, *among)?;
            Some(Fetch::new(id, selection))
        })
    }
}

/// Calls whose messages are pinned.
struct Round {
    calls: VecDeque<Call>,
    names: Names,
    /// The last one is in progress.
    fetches: Vec<Fetch>,
}

impl Round {
    /// Takes the first calls of `waiting`.
    fn start(state: &State, pins: &mut Pins, waiting: &mut VecDeque<Call>) -> Self {
        let mut calls = VecDeque::new();
        let mut names = Names::default();
        while names.len() < ROUND_MESSAGES
            && let Some(call) = waiting.pop_front()
        {
            names.add_call(state, &call);
            calls.push_back(call);
        }
        names.0.iter().for_each(|(&queue, named)| pins.pin(queue, &named.sequences));
        let fetches = names.fetches(state).collect();
        Self { calls, names, fetches }
    }
}

/// The calls of one caller that wait for pages.
struct CallerFaults {
    caller: CallerName,
    round: Option<Round>,
    waiting: VecDeque<Call>,
}

/// The calls that wait for pages, by caller, next first. Only the first [`ROUNDS_MAX`] can have a round.
#[derive(Default)]
pub(crate) struct PageFaults(VecDeque<CallerFaults>);

impl PageFaults {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The first caller that does not wait for a read.
    fn next_caller(&self) -> Option<usize> {
        let is_waiting = |round: &Round| round.fetches.last().is_some_and(Fetch::is_waiting);
        self.0.iter().take(ROUNDS_MAX).position(|faults| !faults.round.as_ref().is_some_and(is_waiting))
    }

    /// Whether [`Self::next_call`] has work.
    pub(crate) fn has_work(&self) -> bool {
        self.next_caller().is_some()
    }

    /// Returns `call` if it can run at once. Otherwise [`Self::next_call`] returns it later.
    pub(crate) fn admit(&mut self, state: &State, caller: &CallerName, call: Call) -> Option<Call> {
        if state.engine().memory().queues.pages == 0 {
            return Some(call);
        }
        let mut names = Names::default();
        names.add_call(state, &call);
        if names.fetches(state).next().is_none() {
            return Some(call);
        }
        match self.0.iter_mut().find(|faults| faults.caller == *caller) {
            Some(faults) => faults.waiting.push_back(call),
            None => {
                self.0.push_back(CallerFaults {
                    caller: caller.clone(),
                    round: None,
                    waiting: [call].into(),
                });
            }
        }
        None
    }

    /// Returns a call whose messages are resident, which must run at once, or else starts the next read.
    ///
    /// # Errors
    /// If a page is missing from the disk.
    pub(crate) fn next_call(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &mut Pins,
    ) -> Result<Option<Call>, Stopped> {
        let Some(index) = self.next_caller() else { return Ok(None) };
        let faults = &mut self.0[index];
        let round = faults.round.get_or_insert_with(|| Round::start(state, pins, &mut faults.waiting));
        while let Some(fetch) = round.fetches.last_mut() {
            match fetch.step(state, batch)? {
                Fetched::Messages(_) => {}
                Fetched::Waiting => return Ok(None),
                Fetched::Done => _ = round.fetches.pop(),
            }
        }
        let call = round.calls.pop_front();
        if let Some(round) = faults.round.take_if(|round| round.calls.is_empty()) {
            round.names.0.iter().for_each(|(&queue, named)| pins.unpin(queue, &named.sequences));
            let faults = self.0.remove(index).filter(|faults| !faults.waiting.is_empty());
            self.0.extend(faults);
        }
        Ok(call)
    }
}
