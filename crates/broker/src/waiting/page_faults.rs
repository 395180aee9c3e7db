//! Page faults: a call waits until the ids that it names have been looked up, and its paged messages paged in.
//!
//! So acks, deletions, moves and the like need to know nothing of pages, and publishes nothing of the index on disk.
//! A *round* serves several waiting calls of one caller. It reads their ids, pins their messages, fetches those,
//! expires the ones that are overdue, and then lets the calls run.
//!
//! Invariants:
//! - Callers take turns, and at most [`ROUNDS_MAX`] rounds hold pins.
//! - A waiting call keeps its place in the inbox, which bounds the number of waiting calls.
//! - A publish never overtakes a waiting one of the same caller.

use std::collections::{BTreeSet, VecDeque};

use bbq_store::{IdDetail, IdLookup, IdLookups, IdQuery};
use bbq_types::{FoundIds, IdRecord, Location, ScheduleName};

use super::names::{Names, Pinned, id_queries};
use crate::batch::Batch;
use crate::error::Stopped;
use crate::limits::{CallerName, Permit};
use crate::maintenance::expiry::holders::{HolderExpiry, possibly_expired};
use crate::paging::{Among, Fetch, Fetched, Pins};
use crate::publish::types::PublishCall;
use crate::reads::Pending;
use crate::request::Request;
use crate::state::State;
use crate::{cron, jobs, publish};

/// Ids with their records on disk.
type ReadIds = Vec<(IdQuery, Option<IdRecord>)>;

/// The most rounds that are in progress at once.
const ROUNDS_MAX: usize = 4;
/// A round takes no further calls once it has this many messages or ids.
const ROUND_MESSAGES: usize = 1024;

/// A call from the inbox, or a schedule that is due.
#[expect(clippy::large_enum_variant, reason = "a box would cost every publish an allocation")]
pub(crate) enum Call {
    Request(Permit<CallerName>, Request),
    Publish(PublishCall),
    Schedule(ScheduleName),
}

/// A call that must run at once, with the records of its ids.
pub(crate) type ReadyCall = (Call, FoundIds);

impl Call {
    fn id_queries(&self, state: &State) -> Vec<IdQuery> {
        match self {
            Self::Request(_, request) => request.body.id_queries(state),
            Self::Publish(call) => id_queries(publish::id_keys(state, call), IdDetail::Summary),
            Self::Schedule(name) => id_queries(cron::id_key(state, name), IdDetail::Summary),
        }
    }

    fn name_messages(&self, state: &State, names: &mut Names) {
        match self {
            Self::Request(_, request) => request.body.name_messages(state, names),
            Self::Publish(call) => {
                for (queue, receipts) in &call.acks {
                    names.add_receipts(state, queue, receipts);
                }
            }
            Self::Schedule(_) => {}
        }
    }

    /// Whether the call stores messages, which the holders of their ids could turn into duplicates.
    fn is_storing(&self) -> bool {
        matches!(self, Self::Publish(_) | Self::Schedule(_))
    }

    /// The number of messages that a publish has, and otherwise 0.
    fn published_count(&self) -> usize {
        if let Self::Publish(call) = self { call.messages.len().max(1) } else { 0 }
    }
}

/// The ids and messages that a call needs in memory.
#[derive(Default)]
struct Needs {
    /// The ids that only the disk knows.
    cold_ids: BTreeSet<IdQuery>,
    /// Complete only while no message of `names` is paged.
    found: FoundIds,
    names: Names,
}

impl Needs {
    fn add(&mut self, state: &State, batch: &Batch, lookups: &IdLookups, call: &Call) {
        let has_pages = state.engine().memory().queues.pages > 0;
        for query @ IdQuery { key, .. } in call.id_queries(state) {
            match state.store().lookup_id(lookups, query) {
                IdLookup::Found(record) => {
                    if has_pages
                        && let Some(Location { queue, holder }) = record.location(key.queue)
                        && let Some(queue) = state.engine().queue(queue)
                    {
                        self.names.add(
                            state,
                            &queue.record().name,
                            Among::All,
                            std::iter::once(holder.sequence),
                        );
                    }
                    self.found.extend(jobs::retained(state, batch, key, *record).map(|record| (key, record)));
                }
                IdLookup::Missing => {}
                IdLookup::Cold(query) => _ = self.cold_ids.insert(query),
            }
        }
        if has_pages {
            call.name_messages(state, &mut self.names);
        }
    }

    fn of(state: &State, batch: &Batch, lookups: &IdLookups, call: &Call) -> Self {
        let mut needs = Self::default();
        needs.add(state, batch, lookups, call);
        needs
    }

    fn len(&self) -> usize {
        self.cold_ids.len() + self.found.len() + self.names.len()
    }
}

/// Calls that are prepared together.
struct Round {
    calls: VecDeque<Call>,
    lookups: IdLookups,
    /// A read of the index.
    id_read: Option<Pending<ReadIds>>,
    /// The messages that are resident once `fetches` are done.
    pinned: Pinned,
    /// The last one is in progress.
    fetches: Vec<Fetch>,
    expiry: HolderExpiry,
}

impl Round {
    /// Takes the first calls of `waiting`.
    fn start(state: &State, batch: &mut Batch, pins: &mut Pins, waiting: &mut VecDeque<Call>) -> Self {
        let lookups = state.store().id_lookups();
        let mut calls = VecDeque::new();
        let mut needs = Needs::default();
        while needs.len().max(calls.len()) < ROUND_MESSAGES
            && let Some(call) = waiting.pop_front()
        {
            needs.add(state, batch, &lookups, &call);
            calls.push_back(call);
        }
        let mut round = Self {
            calls,
            lookups,
            id_read: None,
            pinned: Pinned::new(),
            fetches: Vec::new(),
            expiry: HolderExpiry::default(),
        };
        round.load(state, batch, pins, needs);
        round
    }

    /// Starts to read the cold ids of `needs`, and pins and fetches its messages that are not pinned yet.
    fn load(&mut self, state: &State, batch: &mut Batch, pins: &mut Pins, mut needs: Needs) {
        if !needs.cold_ids.is_empty() {
            let queries = Vec::from_iter(needs.cold_ids);
            self.id_read = Some(batch.read(move |reader| reader.find_ids(queries)));
        }
        needs.names.pin_new(&mut self.pinned, pins);
        self.fetches.extend(needs.names.fetches(state));
    }

    fn is_waiting(&self) -> bool {
        match (&self.id_read, self.fetches.last()) {
            (Some(read), _) => !read.is_finished(),
            (None, Some(fetch)) => fetch.is_waiting(),
            (None, None) => self.expiry.is_waiting(),
        }
    }

    /// Returns the first call, or `None` if a read must finish first.
    fn next_call(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &mut Pins,
    ) -> Result<Option<ReadyCall>, Stopped> {
        loop {
            if let Some(read) = &self.id_read {
                let Some(records) = read.take() else { return Ok(None) };
                self.lookups.extend(records);
                self.id_read = None;
                // The records name further messages.
                let mut needs = Needs::default();
                for call in &self.calls {
                    needs.add(state, batch, &self.lookups, call);
                }
                self.load(state, batch, pins, needs);
                continue;
            }
            while let Some(fetch) = self.fetches.last_mut() {
                match fetch.step(state, batch)? {
                    Fetched::Messages(_) => {}
                    Fetched::Waiting => return Ok(None),
                    Fetched::Done => _ = self.fetches.pop(),
                }
            }
            let Some(call) = self.calls.front() else { return Ok(None) };
            // Since the round began, an id may have passed to another message, or a topic have gained a queue.
            let mut needs = Needs::of(state, batch, &self.lookups, call);
            let found = std::mem::take(&mut needs.found);
            let is_storing = call.is_storing();
            self.load(state, batch, pins, needs);
            if self.id_read.is_none() && self.fetches.is_empty() {
                let found = if is_storing { self.expiry.step(state, batch, found) } else { Some(found) };
                return Ok(found.and_then(|found| Some((self.calls.pop_front()?, found))));
            }
        }
    }
}

/// The calls of one caller that wait for the disk.
struct CallerFaults {
    caller: CallerName,
    round: Option<Round>,
    waiting: VecDeque<Call>,
    /// The number of messages in the publishes of `round` and `waiting`.
    published_count: usize,
}

/// The calls that wait for the disk, by caller, next first. Only the first [`ROUNDS_MAX`] can have a round.
#[derive(Default)]
pub(crate) struct PageFaults(VecDeque<CallerFaults>);

impl PageFaults {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The first caller that does not wait for a read.
    fn next_caller(&self) -> Option<usize> {
        self.0
            .iter()
            .take(ROUNDS_MAX)
            .position(|faults| !faults.round.as_ref().is_some_and(Round::is_waiting))
    }

    /// Whether [`Self::next_call`] has work.
    pub(crate) fn has_work(&self) -> bool {
        self.next_caller().is_some()
    }

    /// Whether `caller` has enough waiting publishes for the next round. Further ones stay in the inbox, where they
    /// still wait for room in the memtable.
    pub(crate) fn is_holding_up(&self, caller: &CallerName) -> bool {
        self.0.iter().any(|faults| faults.published_count >= 2 * ROUND_MESSAGES && faults.caller == *caller)
    }

    /// Returns `call` if it can run at once. Otherwise [`Self::next_call`] returns it later.
    pub(crate) fn admit(
        &mut self,
        state: &State,
        batch: &Batch,
        caller: &CallerName,
        call: Call,
    ) -> Option<ReadyCall> {
        let index = self.0.iter().position(|faults| faults.caller == *caller);
        let published_count = call.published_count();
        if published_count == 0 || index.is_none_or(|index| self.0[index].published_count == 0) {
            let needs = Needs::of(state, batch, &state.store().id_lookups(), &call);
            if needs.cold_ids.is_empty()
                && needs.names.fetches(state).next().is_none()
                && (!call.is_storing() || possibly_expired(state, batch.now, &needs.found).is_empty())
            {
                return Some((call, needs.found));
            }
        }
        match index {
            Some(index) => {
                self.0[index].published_count += published_count;
                self.0[index].waiting.push_back(call);
            }
            None => {
                let waiting = [call].into();
                self.0.push_back(CallerFaults {
                    caller: caller.clone(),
                    round: None,
                    waiting,
                    published_count,
                });
            }
        }
        None
    }

    /// Returns a call that has all it needs in memory, or else starts the next read.
    ///
    /// # Errors
    /// If a page is missing from the disk.
    pub(crate) fn next_call(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &mut Pins,
    ) -> Result<Option<ReadyCall>, Stopped> {
        let Some(index) = self.next_caller() else { return Ok(None) };
        let faults = &mut self.0[index];
        let round = faults.round.get_or_insert_with(|| Round::start(state, batch, pins, &mut faults.waiting));
        let Some((call, found)) = round.next_call(state, batch, pins)? else { return Ok(None) };
        faults.published_count -= call.published_count();
        if let Some(round) = faults.round.take_if(|round| round.calls.is_empty()) {
            for (queue, pinned) in round.pinned {
                for (sequence, _) in pinned {
                    pins.unpin(queue, &[sequence]);
                }
            }
            let faults = self.0.remove(index).filter(|faults| !faults.waiting.is_empty());
            self.0.extend(faults);
        }
        Ok(Some((call, found)))
    }
}
