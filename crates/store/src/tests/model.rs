//! A small model of the engine, a seeded workload, and a harness that runs both against a store.
//!
//! Entry `n` depends only on the seed, `n` and the preceding state, so the expected state after any entry can
//! be recomputed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bbq_types::{
    Attempt, Change, Command, Consumer, Content, DeliveryState, DeliveryStatus, EngineRecord, Epoch, Lease,
    LeaseCandidate, LeaseOwner, LeaseOwnerId, LeaseRef, LeaseTerms, LogId, Millis, Priority, Publication,
    QueueId, QueueRecord, QueueSettings, Retry, Sequence, StoredMessage, SubQueue, SubQueueRecord, Timestamp,
};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::page_model::Pages;
use crate::{
    EntryBuilder, Journal, Lookup, NotifyOn, OpenError, Opened, Store, StoreEvent, StoreOptions, open,
};

/// Small files, so that tests cross segment boundaries.
pub(super) fn options() -> StoreOptions {
    StoreOptions {
        segment_bytes: 64 << 10,
        sled_segment_bytes: 4 << 20,
        reserve_bytes: 1 << 20,
        scrub_bytes_per_second: 0,
        ..StoreOptions::default()
    }
}

/// A pseudo-random number below `bound` that depends only on the arguments.
pub(super) fn random_below(seed: u64, index: u64, what: u64, bound: u64) -> u64 {
    xxh3_64_with_seed(&[index.to_be_bytes(), what.to_be_bytes()].concat(), seed) % bound
}

/// The content of message `sequence` of a queue: mostly small, sometimes empty, sometimes several parts.
pub(super) fn content(queue: QueueId, sequence: Sequence) -> Content {
    let kind = random_below(u64::from(queue.0), sequence.0, 0, 40);
    let size = match kind {
        0 => 0,
        1 => 30_000 + random_below(u64::from(queue.0), sequence.0, 1, 60_000),
        _ => random_below(u64::from(queue.0), sequence.0, 1, 300),
    };
    let byte = sequence.0.to_le_bytes()[0];
    Content(Bytes::from(vec![byte; usize::try_from(size).unwrap()]))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Queue {
    pub(super) record: QueueRecord,
    pub(super) tracked: BTreeMap<Sequence, DeliveryState>,
}

/// The engine state after the entries applied so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Model {
    pub(super) engine: EngineRecord,
    pub(super) queues: BTreeMap<QueueId, Queue>,
    /// The messages of their live entries stay in `Queue::tracked` too.
    pub(super) pages: Pages,
}

impl Model {
    pub(super) fn apply(&mut self, now: Timestamp, command: &Command) -> Vec<Change> {
        self.engine.now = now;
        match command {
            Command::SkipEpochs(count) => self.engine.epoch.0 += count,
            Command::StartEpoch { .. } => self.engine.epoch.0 += 1,
            Command::CreateQueue { name, settings } => {
                let id = self.engine.next_queue;
                self.engine.next_queue.0 += 1;
                let record = QueueRecord::new(id, name.clone(), settings.clone(), now);
                self.queues.insert(id, Queue { record, tracked: BTreeMap::new() });
            }
            Command::DeleteQueue { queue } => {
                self.queues.remove(queue);
                self.pages.retain(|(id, _), _| id != queue);
                return vec![Change::Deleted { queue: *queue }];
            }
            Command::PurgeQueue { queue } => return self.purge(*queue),
            Command::Publish(Publication { messages, fanouts: copies, .. }) => {
                let queue = copies[0].queue;
                let record = &mut self.queues.get_mut(&queue).unwrap().record;
                let first = record.next_sequence;
                record.next_sequence = first.plus(messages.len().try_into().unwrap());
                let bytes = messages.iter().map(|message| u64::from(message.size())).sum();
                let sub_queue = record.sub_queues.get_mut(Priority::default());
                sub_queue.add(first, messages.len().try_into().unwrap(), bytes);
                return vec![Change::Stored {
                    queue,
                    first,
                    published_at: now,
                    messages: messages.clone(),
                    sub_queues: Vec::new(),
                }];
            }
            Command::Lease { queue, terms, candidates } => {
                let lease = |terms: &LeaseTerms| Lease {
                    lease_owner: terms.lease_owner,
                    epoch: self.engine.epoch,
                    granted_at: now,
                    deadline: now.after(terms.duration),
                    duration: terms.duration,
                    consumer: terms.consumer.clone(),
                    on_expiry: bbq_types::OnExpiry::Count,
                    is_final: false,
                    fairness_key: None,
                };
                let leases: Vec<Lease> = terms.iter().map(lease).collect();
                let lease_message = |pick: &LeaseCandidate| {
                    let index = usize::try_from(pick.terms_index.unwrap()).unwrap();
                    self.lease_message(*queue, *pick, &leases[index])
                };
                return candidates.iter().map(lease_message).collect();
            }
            Command::Ack { queue, lease_refs } => return self.ack(*queue, lease_refs),
            Command::Nack { queue, lease_refs, .. } => return self.nack(*queue, lease_refs),
            Command::PageOut { queue, sequences } => return self.page_out(*queue, sequences),
            Command::PageIn(command) => return self.page_in(command),
            Command::Extend { .. }
            | Command::Start { .. }
            | Command::Reschedule { .. }
            | Command::ConfirmDates
            | Command::Release { .. }
            | Command::Detach { .. }
            | Command::CreateDeadLetterQueue { .. }
            | Command::ReleaseOldStreams { .. }
            | Command::Resume { .. }
            | Command::PurgeUntracked { .. }
            | Command::PurgeTracked { .. }
            | Command::FireTimers { .. }
            | Command::UpdateQueue { .. }
            | Command::Move { .. }
            | Command::SetQuotaNamespace { .. }
            | Command::Drop { .. }
            | Command::DeleteMessages { .. }
            | Command::Promote { .. }
            | Command::Expire { .. }
            | Command::DeadLetterLost { .. }
            | Command::DeleteExpired { .. }
            | Command::Cancel { .. }
            | Command::AddResults { .. }
            | Command::EvictOutcomes { .. }
            | Command::LimitOutcomes { .. }
            | Command::Prune { .. }
            | Command::LimitRetainedResults { .. }
            | Command::SetHold { .. }
            | Command::ChargeRates { .. }
            | Command::SetClock { .. }
            | Command::RaiseVersion(_)
            | Command::ChangeRows(_)
            | Command::Topic(_) => {}
        }
        Vec::new()
    }

    fn purge(&mut self, id: QueueId) -> Vec<Change> {
        let queue = self.queues.get_mut(&id).unwrap();
        let from = cursor(&queue.record);
        let until = queue.record.next_sequence;
        *queue.record.sub_queues.get_mut(Priority::default()) =
            SubQueueRecord { cursor: until, ..SubQueueRecord::default() };
        let free = queue.tracked.iter().filter(|(_, delivery_state)| delivery_state.is_ready());
        let free: Vec<Sequence> = free.map(|(sequence, _)| *sequence).collect();
        let mut changes = vec![Change::Purged { queue: id, sub_queue: SubQueue::default(), from, until }];
        for sequence in free {
            queue.tracked.remove(&sequence);
            changes.push(Change::Settled { queue: id, sub_queue: SubQueue::default(), sequence });
        }
        changes
    }

    fn lease_message(
        &mut self,
        id: QueueId,
        LeaseCandidate { sequence, .. }: LeaseCandidate,
        lease: &Lease,
    ) -> Change {
        let queue = self.queues.get_mut(&id).unwrap();
        let size = content(id, sequence).size();
        if sequence == cursor(&queue.record) {
            queue.record.sub_queues.get_mut(Priority::default()).advance_cursor(sequence, size);
        }
        let attempt =
            Attempt(queue.tracked.get(&sequence).map_or(1, |delivery_state| delivery_state.attempt.0 + 1));
        let delivery_state = DeliveryState {
            epoch: lease.epoch,
            size,
            status: DeliveryStatus::Leased(lease.clone()),
            ..delivery_state(attempt.0)
        };
        queue.tracked.insert(sequence, delivery_state.clone());
        Change::Tracked { queue: id, sequence, delivery_state }
    }

    fn ack(&mut self, id: QueueId, lease_refs: &[LeaseRef]) -> Vec<Change> {
        let queue = self.queues.get_mut(&id).unwrap();
        let settled =
            lease_refs.iter().filter(|lease_ref| queue.tracked.remove(&lease_ref.sequence).is_some());
        settled
            .map(|lease_ref| Change::Settled {
                queue: id,
                sub_queue: SubQueue::default(),
                sequence: lease_ref.sequence,
            })
            .collect()
    }

    fn nack(&mut self, id: QueueId, lease_refs: &[LeaseRef]) -> Vec<Change> {
        let queue = self.queues.get_mut(&id).unwrap();
        let mut changes = Vec::new();
        for lease_ref in lease_refs {
            let delivery_state = queue.tracked.get_mut(&lease_ref.sequence).unwrap();
            delivery_state.status = DeliveryStatus::Ready;
            changes.push(Change::Tracked {
                queue: id,
                sequence: lease_ref.sequence,
                delivery_state: delivery_state.clone(),
            });
        }
        changes
    }

    /// The commands of entry `index`.
    pub(super) fn commands(&self, seed: u64, index: u64) -> Vec<Command> {
        let command = self.command(seed, index);
        let mut commands = self.page_in_for(&command);
        let paging = self.paging_command(seed, index, &command);
        commands.push(command);
        commands.extend(paging);
        commands
    }

    fn command(&self, seed: u64, index: u64) -> Command {
        let pick = |what, bound| random_below(seed, index, what, bound);
        let name = || format!("q{index}").parse().unwrap();
        let create = || Command::CreateQueue { name: name(), settings: QueueSettings::default() };
        let Some((&queue, state)) = self.queues.iter().nth(usize::try_from(pick(0, 3)).unwrap()) else {
            return create();
        };
        let first = state.record.next_sequence;
        let some = |count: u64| -> Vec<LeaseRef> {
            let skip = usize::try_from(pick(3, 1 + u64::try_from(state.tracked.len()).unwrap())).unwrap();
            let lease_ref = |(&sequence, delivery_state): (&Sequence, &DeliveryState)| LeaseRef {
                sequence,
                attempt: delivery_state.attempt,
                epoch: delivery_state.epoch,
            };
            state.tracked.iter().skip(skip).take(usize::try_from(count).unwrap()).map(lease_ref).collect()
        };
        match pick(1, 200) {
            0..70 => {
                let count = [1, 1, 3, 40][usize::try_from(pick(2, 4)).unwrap()];
                let messages = (0..count).map(|n| content(queue, first.plus(n))).collect();
                Command::Publish(Publication::to(queue, messages))
            }
            70..130 => self.lease_command(queue, pick(2, 60), index),
            130..180 => Command::Ack { queue, lease_refs: some(pick(2, 50)) },
            180..194 => Command::Nack {
                queue,
                lease_refs: some(pick(2, 20)),
                retry: Retry::Backoff,
                reason: "".into(),
            },
            194..197 => Command::PurgeQueue { queue },
            197 => Command::DeleteQueue { queue },
            _ => create(),
        }
    }

    pub(super) fn lease_command(&self, queue: QueueId, count: u64, index: u64) -> Command {
        let state = &self.queues[&queue];
        let free = state
            .tracked
            .iter()
            .filter(|(_, delivery_state)| delivery_state.is_ready())
            .map(|(sequence, _)| *sequence);
        let untracked = (cursor(&state.record).0..state.record.next_sequence.0).map(Sequence);
        let pick = |sequence: Sequence| {
            let terms_index = u32::try_from(sequence.0 % 2).ok();
            let size = content(queue, sequence).size();
            LeaseCandidate {
                sequence,
                size,
                terms_index,
                priority: Priority::default(),
                key: None,
                fairness_key: None,
            }
        };
        let terms_of = |n| LeaseTerms {
            is_final: false,
            lease_owner: LeaseOwner::Receive(LeaseOwnerId(index + n)),
            duration: Millis::seconds(30),
            consumer: Arc::new(Consumer { name: format!("c{}", index % 3), ..Consumer::default() }),
        };
        Command::Lease {
            queue,
            terms: vec![terms_of(0), terms_of(1)],
            candidates: free.chain(untracked).take(usize::try_from(count).unwrap()).map(pick).collect(),
        }
    }
}

/// The state after `last` entries of a seed.
pub(super) fn expected(seed: u64, last: u64) -> Model {
    let mut model = Model::default();
    for index in 1..=last {
        for command in model.commands(seed, index) {
            model.apply(Timestamp(index), &command);
        }
    }
    model
}

/// An open store, and the model that it should match.
pub(super) struct Harness {
    pub(super) journal: Journal,
    pub(super) store: Store,
    pub(super) events: tokio::sync::mpsc::UnboundedReceiver<StoreEvent>,
    pub(super) model: Model,
    pub(super) seed: u64,
    dirty: BTreeMap<QueueId, ()>,
    /// The number of `StoreEvent::Compacted` events seen.
    pub(super) compacted: usize,
    pub(super) last: LogId,
    published: BTreeMap<(QueueId, Sequence), Timestamp>,
}

impl Harness {
    /// Opens a directory and rebuilds the model from its checkpoint and journal.
    pub(super) fn open(path: &Path, seed: u64) -> Self {
        Self::new(open(path, &options()).unwrap(), seed)
    }

    /// Like `open`, for a store that is already open.
    pub(super) fn new(opened: Opened, seed: u64) -> Self {
        Self::try_new(opened, seed).unwrap()
    }

    /// Like `new`, but returns the errors of reading pages and of the replay.
    #[expect(clippy::panic_in_result_fn, reason = "test code")]
    pub(super) fn try_new(opened: Opened, seed: u64) -> Result<Self, OpenError> {
        let Opened { journal, store, snapshot, replay, events } = opened;
        let mut model = Model { engine: snapshot.engine, ..Model::default() };
        for record in snapshot.queues {
            model.queues.insert(record.id, Queue { record, tracked: BTreeMap::new() });
        }
        for (queue, sequence, delivery_state) in snapshot.tracked {
            let before = model.queues.get_mut(&queue).unwrap().tracked.insert(sequence, delivery_state);
            assert_eq!(before, None);
        }
        for (queue, record) in snapshot.pages {
            let entries = store.reader().read_page(queue, record.id);
            let entries = entries.map_err(|error| store.shared.get().unwrap().open_error(&error))?;
            model.restore_page(queue, record, entries.unwrap());
        }
        let dirty = BTreeMap::new();
        let published = BTreeMap::new();
        let last = snapshot.applied;
        let mut harness = Self { journal, store, events, model, seed, dirty, compacted: 0, last, published };
        for entry in replay {
            let entry = entry?;
            assert_eq!(entry.id.index, harness.last.index + 1);
            harness.last = entry.id;
            entry.commands.iter().for_each(|command| harness.apply(entry.now, command));
        }
        assert_eq!(harness.journal.last_id().index, harness.last.index);
        Ok(harness)
    }

    fn apply(&mut self, now: Timestamp, command: &Command) {
        let changes = self.model.apply(now, command);
        for change in &changes {
            match change {
                Change::Stored { queue, first, messages, .. } => {
                    for n in 0..messages.len().try_into().unwrap() {
                        self.published.insert((*queue, first.plus(n)), now);
                    }
                }
                Change::Tracked { .. }
                | Change::Settled { .. }
                | Change::Purged { .. }
                | Change::PagedOut { .. }
                | Change::PageUpdated { .. }
                | Change::Ids { .. }
                | Change::Deleted { .. } => {}
            }
        }
        // These commands do not change a queue's record, and a checkpoint must not depend on one for them.
        for (id, queue) in &self.model.queues {
            if queue.record.created_at == now
                || !matches!(
                    command,
                    Command::Ack { .. } | Command::Nack { .. } | Command::PageOut { .. } | Command::PageIn(_)
                )
            {
                self.dirty.insert(*id, ());
            }
        }
        self.store.apply(changes);
    }

    /// Appends one entry with these commands.
    pub(super) fn push(&mut self, commands: &[Command]) {
        let now = Timestamp(self.last.index + 1);
        let mut entry = EntryBuilder::new(now);
        commands.iter().for_each(|command| entry.push(command));
        self.last = self.last.next();
        let bytes = self.journal.append(self.last, entry, NotifyOn::Durable);
        self.store.record_append(bytes);
        commands.iter().for_each(|command| self.apply(now, command));
    }

    /// Appends the next entry of the seed.
    pub(super) fn step(&mut self) {
        let commands = self.model.commands(self.seed, self.last.index + 1);
        self.push(&commands);
    }

    pub(super) fn begin_checkpoint(&mut self) {
        let dirty = std::mem::take(&mut self.dirty).into_keys();
        let dirty =
            dirty.filter_map(|id| self.model.queues.get(&id)).map(|queue| queue.record.clone()).collect();
        self.store.begin_checkpoint(self.last, self.model.engine, dirty);
    }

    /// Marks every queue's record as changed.
    pub(super) fn dirty_all(&mut self) {
        self.dirty = self.model.queues.keys().map(|id| (*id, ())).collect();
    }

    /// Handles events until `done` returns true.
    pub(super) fn until(&mut self, done: impl Fn(&Store) -> bool) {
        while !done(&self.store) {
            self.wait();
        }
    }

    fn wait(&mut self) {
        let event = self.events.blocking_recv().unwrap();
        if let StoreEvent::Failed { error: what }
        | StoreEvent::Damaged { error: what }
        | StoreEvent::BadValue { error: what } = &event
        {
            panic!("{what}");
        }
        self.handle(&event);
    }

    pub(super) fn handle(&mut self, event: &StoreEvent) {
        self.compacted += usize::from(matches!(event, StoreEvent::Compacted(_)));
        self.journal.handle(event);
        self.store.handle(event);
    }

    pub(super) fn checkpoint(&mut self) {
        self.begin_checkpoint();
        self.until(|store| !store.checkpoint_running());
    }

    pub(super) fn synced(&mut self) {
        while self.journal.durable_index() < self.last.index {
            self.wait();
        }
    }

    /// Reads a message from whichever layer holds it.
    pub(super) fn read(&self, queue: QueueId, sequence: Sequence) -> Option<StoredMessage> {
        match self.store.lookup(queue, sequence) {
            Lookup::Hot(message) => Some(message),
            Lookup::Gone => None,
            Lookup::Cold => self.store.reader().get_many(queue, &[sequence]).unwrap().remove(0),
        }
    }

    /// Asserts that every live message and page is readable with the right content, and that no settled
    /// message is in a memtable.
    pub(super) fn check(&self) {
        for (&(queue, id), (_, entries)) in &self.model.pages {
            let read =
                self.store.hot_page(queue, id).or_else(|| self.store.reader().read_page(queue, id).unwrap());
            assert_eq!(read.as_ref(), Some(entries), "{id:?}");
        }
        for (&id, queue) in &self.model.queues {
            let Queue { record, tracked } = queue;
            let untracked = (cursor(record).0..record.next_sequence.0).map(Sequence);
            for sequence in tracked.keys().copied().chain(untracked) {
                let message = self.read(id, sequence);
                let message = message.unwrap_or_else(|| panic!("message {sequence} of {id:?} is lost"));
                assert_eq!((message.sequence, &message.content), (sequence, &content(id, sequence)));
                let published = self.published.get(&(id, sequence));
                assert!(published.is_none_or(|at| *at == message.published_at));
            }
            for sequence in
                (1..cursor(record).0).map(Sequence).filter(|sequence| !tracked.contains_key(sequence))
            {
                let found = self.store.lookup(id, sequence);
                assert!(!matches!(found, Lookup::Hot(_)), "message {sequence} of {id:?} came back");
            }
            self.check_untracked(id, record);
        }
    }

    /// Walks the queue as a dispatcher does.
    fn check_untracked(&self, id: QueueId, record: &QueueRecord) {
        let mut next = cursor(record);
        while next < record.next_sequence {
            match self.store.lookup(id, next) {
                Lookup::Hot(_) => next = next.next(),
                Lookup::Gone => panic!("message {next} of {id:?} is gone"),
                Lookup::Cold => {
                    let until = self.store.cold_end(id.into());
                    let found = self.store.reader().scan(id, (next, until), 37, 50_000).unwrap();
                    assert!((1..=37).contains(&found.len()));
                    for message in found {
                        assert_eq!((message.sequence, &message.content), (next, &content(id, next)));
                        next = next.next();
                    }
                }
            }
        }
    }
}

/// A delivery state without a lease.
pub(super) fn delivery_state(attempt: u32) -> DeliveryState {
    DeliveryState {
        attempt: Attempt(attempt),
        uncounted: 0,
        history: None,
        epoch: Epoch(1),
        size: 4,
        sub_queue: SubQueue::default(),
        key: None,
        status: DeliveryStatus::Ready,
        lane_key: None,
        ready_at: Timestamp(0),
    }
}

pub(super) fn cursor(record: &QueueRecord) -> Sequence {
    record.sub_queues.get(Priority::default()).cursor
}

pub(super) fn set_frontier(record: &mut QueueRecord, cursor: Sequence) {
    record.sub_queues.get_mut(Priority::default()).cursor = cursor;
}
