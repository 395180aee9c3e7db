//! The ledger of a queue and its dead-letter queue: which messages came in, and where each of them went.
//!
//! An *audit* compares them with the server. A message that is missing there must be in the dead-letter
//! queue, or have been removed for a reason that a setting asked for and that the server's counters show.

use std::collections::{BTreeMap, BTreeSet};

use bbq_broker::{
    BrokerError, BrokerSettings, Handle, IfReplaced, MessageMove, MessageState, PageRequest, PeekedMessage,
    QueueView, SelectedMessage,
};
use bbq_engine::{Footprint, TOMBSTONE_BYTES};
use bbq_harness::workload::queues::name;
use bbq_types::{CircuitState, Content, Ordering, OutcomeKind, Overflow, QueueSettings, Sequence, Timestamp};

use super::model::{Entry, Model};
use super::plan::{DELAY_MAX_MS, Job, QueuePlan, STATE_BYTES_MIN, decode};
use super::{Log, START_MS};
use crate::paging;

/// A queue's delay may end a thousandth late.
const DELAY_SLACK_MS: u64 = DELAY_MAX_MS / 1000;
/// The longest delay before an expired message is removed: the server pauses between two scans.
const EXPIRY_SLACK_MS: u64 = 200;
/// Retry delay for expired messages that are leased, or whose dead-letter queue is full.
const EXPIRY_RETRY_MS: u64 = 1000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub messages: u64,
    pub bytes: u64,
}

impl Amount {
    pub fn of(sizes: impl IntoIterator<Item = u64>) -> Self {
        sizes.into_iter().fold(Self::default(), |sum, bytes| sum.plus(Self { messages: 1, bytes }))
    }

    fn plus(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }

    fn exceeds(self, settings: &QueueSettings) -> bool {
        (1..self.messages).contains(&settings.max_messages) || (1..self.bytes).contains(&settings.max_bytes)
    }
}

pub struct Ledger {
    pub queue: Model,
    /// The memory of the queue at the last audit.
    pub footprint: Footprint,
    /// The memory of the tombstones that redrives have left in the dead-letter queue, in bytes.
    pub dead_letter_tombstones: u64,
    /// The state of its circuit at the last audit.
    pub circuit: Option<CircuitState>,
    dead_letters: Model,
    /// A redrive has changed the dead-letter queue since the last audit.
    was_redriven: bool,
    /// Until then, expired messages may stay because the dead-letter queue had no room for them.
    expiry_due: u64,
    /// Until then, those that were never leased may stay because there was no memory for their tombstones.
    tombstones_due: u64,
}

impl Ledger {
    pub fn new(plan: &QueuePlan, broker: &BrokerSettings) -> Self {
        let dead_letters = match &plan.settings.dead_letter_queue {
            Some(named) => Model::new(named.clone(), plan.dead_letter_settings.clone()),
            None => Model::new(name(&format!("{}.dead", plan.name)), QueueSettings::default()),
        };
        let mut queue = Model::new(plan.name.clone(), plan.settings.clone());
        if plan.settings.ordering == Ordering::Unordered {
            queue.lateness = paging::lateness_ms(broker);
        }
        queue.cancel_grace = broker.cancel_grace_ms;
        queue.is_short_of_memory = broker.state_bytes == STATE_BYTES_MIN
            || broker.tracked_bytes_max < BrokerSettings::default().tracked_bytes_max;
        Self {
            queue,
            footprint: Footprint::default(),
            dead_letter_tombstones: 0,
            circuit: None,
            dead_letters,
            was_redriven: false,
            expiry_due: 0,
            tombstones_due: 0,
        }
    }

    pub fn restart(&mut self, grace: u64, log: &mut Log) {
        if self.queue.has_pages {
            log.count("restarts with pages");
        }
        self.queue.restart(grace, log);
        self.dead_letters.restart(grace, log);
    }

    /// Enters a message that was stored under `sequence` at `now`.
    pub fn publish(&mut self, job: Job, content: &Content, sequence: u64, now: u64, log: &mut Log) {
        let queue = &mut self.queue;
        let envelope = content.envelope().unwrap_or_default();
        let name = queue.name.clone();
        if envelope.id.is_some() && queue.has_pages {
            log.count("ids beside pages");
        }
        if let Some(original) = queue.original_of(&envelope, now) {
            assert_eq!(sequence, original, "the original of the duplicate {job:?} in {name}");
            let what = if envelope.deduplication.is_some() { "duplicates" } else { "kept" };
            return log.note(what, format_args!("{name} {sequence}"));
        }
        assert_eq!(sequence, queue.next_sequence, "{name} has not stored {job:?} with {envelope:?}");
        queue.deduplication_ids.extend(envelope.deduplication.map(|id| (id, (sequence, now))));
        if let Some(id) = envelope.id {
            queue.take_id(id.hash, now, log);
        }
        queue.incoming = queue.incoming.plus(Amount::of([content.size().into()]));
        let is_ordered = queue.settings.ordering != Ordering::Unordered;
        let ready_at = now + queue.settings.delay.0.max(if is_ordered { 0 } else { envelope.delay.0 });
        let slack = DELAY_SLACK_MS + if envelope.delay.0 > 0 { queue.lateness } else { 0 };
        let entry = queue.append(job, content, envelope.priority.number(), now);
        entry.ready = (ready_at, if ready_at > now { ready_at + slack } else { now });
        entry.expires = entry.expires.into_iter().chain(envelope.time_to_live.map(|it| now + it.0)).min();
        log.note("published", format_args!("{name} {sequence}: {job:?}, {envelope:?}"));
        queue.inherit_place(sequence, log);
    }

    /// Whether the queue has reason to refuse a publish of `amount`.
    pub fn refuses(&self, amount: Amount) -> bool {
        let settings = &self.queue.settings;
        settings.overflow == Overflow::Reject && self.queue.amount().plus(amount).exceeds(settings)
    }

    pub async fn purge(&mut self, handle: &Handle, log: &mut Log) {
        let queue = &mut self.queue;
        let purged = handle.purge(queue.name.clone()).await.unwrap();
        log.note("purges", format_args!("{}: {purged} messages", queue.name));
        if queue.has_pages {
            log.count("purges of pages");
        }
        let unleased = queue.entries.iter().filter(|(_, entry)| entry.lease.is_none());
        let unleased: Vec<_> = unleased.map(|(&sequence, _)| sequence).collect();
        assert_eq!(purged, unleased.len() as u64, "the messages that were purged from {}", queue.name);
        for sequence in unleased {
            queue.remove(sequence, OutcomeKind::Purged, (log.now, log.now));
        }
    }

    /// The waiting messages that an operator may pick. Only those of a queue without an order and a `delay`
    /// can be deleted or promoted without an effect on others.
    pub fn selectable(&self) -> Vec<u64> {
        let Model { settings, entries, .. } = &self.queue;
        let is_independent = settings.ordering == Ordering::Unordered && settings.delay.0 == 0;
        entries.iter().filter(|(_, entry)| is_independent && entry.is_waiting()).map(|(&it, _)| it).collect()
    }

    pub async fn delete(&mut self, handle: &Handle, sequence: u64, log: &mut Log) {
        let name = self.queue.name.clone();
        let queue = &mut self.queue;
        log.note("deleted", format_args!("{name} {sequence}"));
        let found = handle.find(name.clone(), vec![Sequence(sequence)], 1 << 20).await.unwrap().items;
        let [PeekedMessage { message, sub_queue, .. }] = &found[..] else {
            panic!("looking for {name} {sequence} found {found:?}")
        };
        assert!(queue.entry(sequence).job.is_in(&message.content), "{name} {sequence} has another body");
        let selected = SelectedMessage {
            sequence: message.sequence,
            size: message.content.size(),
            sub_queue: *sub_queue,
        };
        match handle.delete_messages(name, vec![selected]).await {
            // Earlier deletions, cancels and replacements have used up the share for tombstones.
            Err(bbq_broker::BrokerError::TooManyDeleted { deleted: 1.., .. }) if queue.is_short_of_memory => {
                return log.count("refused for memory");
            }
            deleted => assert_eq!(deleted, Ok(1)),
        }
        queue.remove(sequence, OutcomeKind::Deleted, (log.now, log.now));
    }

    pub async fn promote(&mut self, handle: &Handle, sequence: u64, log: &mut Log) {
        let name = self.queue.name.clone();
        let now = log.now;
        log.note("promoted", format_args!("{name} {sequence}"));
        let promoted = handle.promote_messages(name.clone(), vec![Sequence(sequence)]).await.unwrap();
        let entry = self.queue.entry(sequence);
        let ready = entry.ready;
        let expected = u64::from(now < ready.0)..=u64::from(now < ready.1);
        assert!(expected.contains(&promoted), "{promoted} of {name} {sequence} promoted, ready at {ready:?}");
        entry.promote(now);
    }

    /// Moves the dead letters back, as far as they fit and their ids still refer to them.
    pub async fn redrive(&mut self, handle: &Handle, log: &mut Log) {
        if self.dead_letters.entries.is_empty() {
            return;
        }
        let dead_letters = peek(handle, &self.dead_letters).await;
        let name = self.queue.name.clone();
        let moves = dead_letters.values().map(|PeekedMessage { message, sub_queue, .. }| MessageMove {
            body: None,
            message: message.clone(),
            sub_queue: *sub_queue,
            to: name.clone(),
            if_replaced: IfReplaced::Skip,
        });
        let moved = match handle.move_messages(self.dead_letters.name.clone(), moves.collect()).await {
            // An earlier redrive has left tombstones behind a dead letter that stayed, and their share is used up.
            Err(bbq_broker::BrokerError::TooManyDeleted { deleted: 1.., .. })
                if self.queue.is_short_of_memory =>
            {
                return log.count("refused for memory");
            }
            moved => moved.unwrap(),
        };
        log.note("redrives", format_args!("{name}: {moved:?}"));
        let stayed = peek(handle, &self.dead_letters).await;
        let gone = dead_letters.keys().filter(|sequence| !stayed.contains_key(sequence));
        assert_eq!(moved.messages, gone.count() as u64, "the moves to {name}");
        let handled = usize::try_from(moved.messages + moved.superseded).unwrap();
        assert_eq!(moved.full.is_some(), handled < dead_letters.len(), "a redrive says whether it stopped");
        for (&sequence, PeekedMessage { message, sub_queue, .. }) in dead_letters.iter().take(handled) {
            let Entry { job, size, .. } = self.dead_letters.entries[&sequence];
            let id = message.content.envelope().and_then(|envelope| envelope.id).map(|id| id.hash);
            let owner = id.map(|id| self.queue.owners[&id]);
            let location = Some((self.dead_letters.name.clone(), Sequence(sequence)));
            let is_superseded = owner.is_some_and(|owner| self.queue.location(owner) != location);
            assert_eq!(
                stayed.contains_key(&sequence),
                is_superseded,
                "whether {job:?} stays, whose id refers to {name} {owner:?}"
            );
            if owner.is_some_and(|owner| self.queue.is_past_retention(owner, log.now)) {
                log.count(if is_superseded {
                    "superseded after the retention"
                } else {
                    "redriven after the retention"
                });
            }
            if is_superseded {
                log.count("superseded");
                continue;
            }
            self.dead_letters.remove(sequence, OutcomeKind::Moved, (log.now, log.now));
            if let Some((id, owner)) = id.zip(owner) {
                log.count("redriven with an id");
                let published_at = self.queue.named[&owner].published_at;
                self.queue.take_id(id, published_at, log);
            }
            let ready = (log.now, log.now + self.queue.settings.delay.0 + DELAY_SLACK_MS);
            let entry = self.queue.append(job, &message.content, sub_queue.priority().number(), log.now);
            // The audit reads the size, which has lost the attributes of a dead letter.
            (entry.ready, entry.size, entry.is_redriven) = (ready, size, true);
            log.count("redriven");
        }
        self.was_redriven = true;
        self.expiry_due = log.now + EXPIRY_RETRY_MS;
    }

    /// Enters that `all` queues have had this footprint until `now`. Expiry needs memory for tombstones, which in
    /// an ordered queue also counts against half of the look-ahead's share.
    pub fn record_memory(&mut self, all: Footprint, broker: &BrokerSettings, now: u64) {
        let share = |limit: u64| limit.min(broker.tracked_bytes_max) / 4 * 3;
        let is_ordered = self.queue.settings.ordering != Ordering::Unordered;
        let expired = self.queue.entries.values().filter(|it| !it.was_leased() && it.has_expired(now));
        let needed = expired.count().max(1) as u64 * TOMBSTONE_BYTES;
        let look_ahead = 2 * (all.look_ahead + needed) + self.footprint.tombstones;
        if all.tombstones + needed > share(broker.state_bytes / 64)
            || is_ordered && look_ahead > share(broker.state_bytes)
        {
            self.tombstones_due = now + EXPIRY_RETRY_MS;
        }
    }

    /// Compares the ledger with the server. `delivered` are the messages whose deliveries are not entered yet.
    /// Returns how many messages the server has leased.
    pub async fn audit(&mut self, handle: &Handle, delivered: &BTreeSet<u64>, log: &mut Log) -> u64 {
        let view = handle.show(self.queue.name.clone()).await.unwrap();
        self.footprint = view.footprint;
        self.circuit = view
            .record
            .settings
            .circuit_breaker
            .map(|breaker| view.record.circuit.state(breaker, Timestamp(START_MS + log.now)));
        if view.waiting_keys > 1 && view.footprint.pages > 0 {
            log.count("keys beside pages");
        }
        let departed = self.queue.audit(handle, &view, delivered, log).await;
        if std::mem::take(&mut self.was_redriven) || !departed.is_empty() {
            self.audit_dead_letters(handle, departed, log).await;
        }
        let Model { name, settings, .. } = &self.dead_letters;
        let is_full = self.dead_letters.amount().plus(Amount::of([1])).exceeds(settings);
        let refuses_dead_letters = is_full && settings.overflow == Overflow::Reject;
        if view.depth.dead > 0 {
            assert!(refuses_dead_letters, "dead letters wait although {name} has room");
            log.count("dead letters waiting");
        }
        if refuses_dead_letters && self.queue.settings.dead_letter_expired {
            self.expiry_due = log.now + EXPIRY_RETRY_MS;
        }
        view.depth.leased
    }

    /// Checks that the sweep has found the messages that have expired, as far as it had memory for them.
    pub fn check_expiry(&self, now: u64) {
        let is_overdue = |entry: &&Entry| {
            let after_lease =
                |at| if at <= entry.waits_since { entry.waits_since + EXPIRY_RETRY_MS } else { at };
            let due = entry.expires.map(|at| after_lease(at).max(self.expiry_due));
            let due = due.map(|due| if entry.was_leased() { due } else { due.max(self.tombstones_due) });
            entry.is_waiting() && due.is_some_and(|due| due + EXPIRY_SLACK_MS < now)
        };
        let overdue = self.queue.entries.values().find(is_overdue);
        assert!(
            overdue.is_none(),
            "{} still counts a message that has expired: {overdue:?}, with {:?}",
            self.queue.name,
            self.footprint
        );
    }

    /// Finds the dead letters that have `departed` from the queue, by their sequences there.
    async fn audit_dead_letters(
        &mut self,
        handle: &Handle,
        mut departed: BTreeMap<u64, Entry>,
        log: &mut Log,
    ) {
        let target = &mut self.dead_letters;
        let view = match handle.show(target.name.clone()).await {
            Err(BrokerError::NoQueue(name)) => panic!("{name} is missing, and with it {departed:?}"),
            view => view.unwrap(),
        };
        self.dead_letter_tombstones = view.footprint.tombstones;
        let name = target.name.clone();
        let arrived = view.record.next_sequence.0 - target.next_sequence;
        assert_eq!(arrived, departed.len() as u64, "the dead letters that {name} got of {departed:?}");
        let stored = peek(handle, target).await;
        let new = target.next_sequence..view.record.next_sequence.0;
        for (&sequence, PeekedMessage { message, sub_queue, .. }) in stored.range(new.clone()) {
            let number = |what| dead_letter_number(&message.content, what);
            let Some(entry) = departed.remove(&number("sequence")) else {
                panic!("{name} has a message that did not die: {:?}", decode(&message.content).attributes)
            };
            assert!(entry.job.is_in(&message.content), "{name} {sequence} has another job's body");
            assert_eq!(number("attempts"), u64::from(entry.attempts), "the attempts of {name} {sequence}");
            let ending = self.queue.endings.get_mut(&number("sequence")).expect("the message has left");
            ending.dead_letter = Some((name.clone(), Sequence(sequence)));
            let mut entry = Entry::new(entry.job, message.content.size());
            entry.priority = sub_queue.priority().number();
            target.entries.insert(sequence, entry);
        }
        // The others must have been dropped already, which the audit checks.
        let missing = new.clone().filter(|sequence| !stored.contains_key(sequence));
        for (sequence, entry) in missing.zip(departed.into_values()) {
            target.entries.insert(sequence, Entry::new(entry.job, 0));
        }
        target.incoming = Amount::of(new.clone().map(|sequence| target.entries[&sequence].size));
        target.next_sequence = new.end;
        let departed = target.audit(handle, &view, &BTreeSet::new(), log).await;
        assert!(departed.is_empty(), "dead letters have died in {name}");
        for ending in self.queue.endings.values_mut() {
            ending.dead_letter.take_if(|(_, sequence)| !target.entries.contains_key(&sequence.0));
        }
    }
}

impl Model {
    fn amount(&self) -> Amount {
        Amount::of(self.entries.values().map(|entry| entry.size))
    }

    /// Enters a message under the next sequence.
    fn append(&mut self, job: Job, content: &Content, priority: u8, now: u64) -> &mut Entry {
        let mut entry = Entry::new(job, content.size());
        entry.id = content.envelope().and_then(|envelope| envelope.id).map(|id| id.hash);
        entry.predecessor = entry.id.and_then(|id| self.running(id));
        entry.group = self.group_of(content.envelope().and_then(|envelope| envelope.key).map(|key| key.0[1]));
        if self.settings.ordering == Ordering::Unordered {
            (entry.priority, entry.fairness_key) = (priority, content.fairness_key().map(|key| key.0.get()));
        }
        entry.expires = Some(self.settings.time_to_live.0).filter(|&it| it > 0).map(|it| now + it);
        self.next_sequence += 1;
        self.entries.entry(self.next_sequence - 1).or_insert(entry)
    }

    /// Explains every difference between the model and the server. Returns the dead letters that have left.
    async fn audit(
        &mut self,
        handle: &Handle,
        view: &QueueView,
        delivered: &BTreeSet<u64>,
        log: &mut Log,
    ) -> BTreeMap<u64, Entry> {
        let name = self.name.clone();
        let now = log.now;
        let depth = view.depth;
        let since_audit = (std::mem::replace(&mut self.audited_at, now), now);
        assert_eq!(view.record.next_sequence.0, self.next_sequence, "the next sequence of {name}");
        let mut departed = BTreeMap::new();
        let mut dropped = Vec::new();
        // The server has to read these first, for example after a restart, and may trim before it notices.
        let is_overdue = |entry: &Entry| entry.is_waiting() && entry.has_expired(now.saturating_sub(1));
        let mut overdue: BTreeMap<_, _> =
            self.entries.iter().filter(|(_, it)| is_overdue(it)).map(|(&at, it)| (at, it.clone())).collect();
        let dead = self.entries.values().filter(|entry| entry.is_dead).count() as u64;
        let amount = Amount { messages: depth.messages(), bytes: depth.bytes };
        if amount != self.amount() || depth.dead != dead {
            let stored = peek(handle, self).await;
            let unknown = stored.keys().find(|sequence| !self.entries.contains_key(sequence));
            assert_eq!(unknown, None, "{name} has a message that was acked or removed");
            // A message that has only just expired may be dropped instead. The counter says how many were.
            let is_dropped = |(sequence, entry): &(&u64, &Entry)| {
                let is_missing = !stored.contains_key(*sequence) && !delivered.contains(*sequence);
                is_missing && !entry.is_dead && !entry.has_expired(now)
            };
            let overflow = self.dropped.overflow + self.entries.iter().filter(is_dropped).count() as u64;
            let mut dropped_expired = view.activity.dropped.overflow.saturating_sub(overflow);
            for sequence in self.entries.keys().copied().collect::<Vec<_>>() {
                let entry = self.entries.get_mut(&sequence).unwrap();
                let mut has_expired = entry.is_waiting() && entry.has_expired(now);
                let state = stored.get(&sequence).map(|peeked| peeked.state);
                if has_expired && state.is_none() && dropped_expired > 0 {
                    (has_expired, dropped_expired) = (false, dropped_expired - 1);
                }
                if has_expired && self.settings.dead_letter_expired {
                    entry.is_dead = state.is_none_or(|state| state == MessageState::Dead);
                }
                if let Some(peeked) = stored.get(&sequence) {
                    assert_eq!(
                        state == Some(MessageState::Dead),
                        entry.is_dead,
                        "whether {name} {sequence} is dead"
                    );
                    entry.size = peeked.message.content.size().into();
                } else if entry.is_dead {
                    log.note("dead letters", format_args!("{name} {sequence}"));
                    departed.insert(sequence, self.remove(sequence, OutcomeKind::DeadLettered, since_audit));
                } else if delivered.contains(&sequence) {
                    // An at-most-once queue has delivered it.
                } else if has_expired {
                    log.note("expired", format_args!("{name} {sequence}"));
                    if self.has_pages {
                        log.count("expired beside pages");
                    }
                    self.dropped.expired += 1;
                    let gone = self.remove(sequence, OutcomeKind::Expired, since_audit);
                    self.resolve_owner(handle, sequence, &gone, now).await;
                } else {
                    let may_drop = entry.lease.is_none() && self.settings.overflow == Overflow::DropOldest;
                    assert!(may_drop, "{name} {sequence} is lost: {entry:?}");
                    log.note("dropped", format_args!("{name} {sequence}"));
                    if self.has_pages {
                        log.count("dropped beside pages");
                    }
                    self.dropped.overflow += 1;
                    overdue.remove(&sequence);
                    let gone = self.remove(sequence, OutcomeKind::Overflow, since_audit);
                    self.resolve_owner(handle, sequence, &gone, now).await;
                    dropped.push(gone);
                }
            }
        }
        assert_eq!(view.activity.dropped, self.dropped, "the counters of {name}");
        overdue.retain(|sequence, _| !self.entries.contains_key(sequence));
        self.check_limits(amount, &dropped, &departed, &overdue, delivered, now);
        self.entries.values_mut().for_each(|entry| entry.is_new = false);
        self.waited_before.clear();
        (self.incoming, self.has_pages) = (Amount::default(), view.footprint.pages > 0);
        departed
    }

    /// Checks that the queue, which holds `amount`, is within its limits, or has dropped what it could and no
    /// more.
    fn check_limits(
        &self,
        amount: Amount,
        dropped: &[Entry],
        departed: &BTreeMap<u64, Entry>,
        overdue: &BTreeMap<u64, Entry>,
        delivered: &BTreeSet<u64>,
        now: u64,
    ) {
        let Self { name, settings, incoming, .. } = self;
        let has_grown = self.entries.values().any(|entry| entry.is_new);
        if settings.overflow == Overflow::Reject || has_grown && incoming.messages == 0 {
            assert!(!amount.exceeds(settings), "{name} holds {amount:?}, which exceeds its limit");
        }
        let sum = Amount::of(dropped.iter().map(|entry| entry.size));
        // Deliveries go on while the server reads the pages or the sizes of the messages that it has to drop.
        let ready = || self.ready(now).filter(|(sequence, _)| !delivered.contains(sequence));
        let was_blocked = |entry: &Entry| {
            settings.ordering != Ordering::Unordered && overdue.values().any(|it| it.group == entry.group)
        };
        let kept = || ready().map(|(_, entry)| entry).filter(|entry| !entry.is_new && !was_blocked(entry));
        // The only ready message is never dropped.
        let may_drop = sum.messages < incoming.messages && sum.bytes < incoming.bytes && ready().count() > 1;
        if amount.exceeds(settings) && may_drop {
            assert!(
                kept().next().is_none(),
                "{name} exceeds its limit, but dropped only {sum:?} for {incoming:?}"
            );
        }
        let Some(largest) = dropped.iter().map(|entry| entry.size).max() else { return };
        let is_justified = sum.messages <= incoming.messages
            || settings.max_bytes > 0 && sum.bytes - largest < incoming.bytes;
        assert!(is_justified, "{name} dropped {sum:?}, but only {incoming:?} came in");
        let gone: BTreeMap<_, _> = departed.iter().chain(overdue).collect();
        let with_one_more = self.amount().plus(Amount::of(gone.values().map(|it| it.size).chain([largest])));
        assert!(with_one_more.exceeds(settings), "{name} dropped {sum:?} although it had room");
        let highest = dropped.iter().map(|entry| entry.priority).max();
        let spared = kept().find(|entry| Some(entry.priority) < highest);
        assert!(spared.is_none(), "{name} dropped a message of priority {highest:?} before {spared:?}");
    }
}

fn dead_letter_number(content: &Content, what: &str) -> u64 {
    decode(content).attributes[&format!("bbq-dead-letter-{what}")].parse().unwrap()
}

/// All messages of a queue, by sequence.
async fn peek(handle: &Handle, queue: &Model) -> BTreeMap<u64, PeekedMessage> {
    let mut found = BTreeMap::new();
    let mut next = Some(Sequence(0));
    while let Some(from) = next {
        let page = handle.peek(queue.name.clone(), PageRequest { from, count: 1000 }, None, 1 << 20).await;
        let page = page.unwrap();
        found.extend(page.items.into_iter().map(|peeked| (peeked.message.sequence.0, peeked)));
        next = page.next;
    }
    found
}
