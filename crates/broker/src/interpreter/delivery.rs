//! The lines that deliver messages. Except for `grant`, they run the broker's [`plan_pass`].
//!
//! The harness only applies the commands that a pass asks for. All messages are in memory, there is no
//! memory limit, and a lease that ends returns its credit without throttling the consumer.

use std::sync::Arc;

use bbq_engine::{EndedLease, GrantedLease, LeaseEnd, Outcome};
use bbq_types::{
    Command, Credit, Duration, LeaseCandidate, LeaseOwner, LeaseOwnerId, LeaseTerms, Priority, QueueId,
    Sequence,
};

use super::store::ScriptStore;
use super::syntax::{list, parse_duration};
use super::{Reply, Script, consumer, optional, required};
use crate::{NewConsumer, PassInput, QueueConsumers, RemainingCapacity, UnsentCounters, plan_pass};

/// How a line's consumers hold their leases.
#[derive(Clone, Copy)]
struct LeaseOptions {
    kind: fn(LeaseOwnerId) -> LeaseOwner,
    /// `None` uses the queue's lease duration.
    duration: Option<Duration>,
}

const STREAM: LeaseOptions = LeaseOptions { kind: LeaseOwner::Stream, duration: None };

/// The decision of a dispatch pass about one message.
enum Action {
    Expired(Sequence),
    Blocked(Sequence),
    Leased(LeaseOwnerId, GrantedLease),
}

impl<S: ScriptStore> Script<S> {
    /// Dispatches to a temporary consumer until one pass delivers something, as for a `Receive` call.
    pub(super) fn lease(
        &mut self,
        queue: &str,
        kind: fn(LeaseOwnerId) -> LeaseOwner,
        words: &[&str],
    ) -> Reply {
        let mut name = "s";
        let mut messages = 1;
        let mut duration = None;
        let mut words = words.iter();
        while let Some(&word) = words.next() {
            match (word, word.parse()) {
                ("by", _) => name = words.next().expect("a consumer name"),
                (_, Ok(count)) => messages = count,
                (_, Err(_)) => duration = Some(parse_duration(word)),
            }
        }
        let id = self.names.queue(queue);
        let owner = self.names.lease_owner(name);
        self.effects = Default::default();
        if self.engine.queue(id).is_none() {
            return required("no-queue");
        }
        let mut group = QueueConsumers::default();
        let is_polling = matches!(kind(owner), LeaseOwner::Receive(_));
        let consumer = NewConsumer { is_polling, ..NewConsumer::new(Credit { messages, bytes: 1 << 40 }, 0) };
        group.ring.join(owner, consumer, Arc::default());
        let mut receipts = Vec::new();
        let mut has_more = true;
        while has_more && receipts.is_empty() {
            let mut actions = Vec::new();
            has_more = self.run_pass(id, &mut group, LeaseOptions { kind, duration }, &mut actions);
            receipts.extend(actions.into_iter().filter_map(|action| match action {
                Action::Leased(_, lease) => Some(self.names.receipt(id, lease)),
                Action::Expired(_) | Action::Blocked(_) => None,
            }));
        }
        required(list(receipts))
    }

    pub(super) fn join(&mut self, queue: &str, name: &str, words: &[&str]) -> Reply {
        let mut slot = NewConsumer::new(Credit { messages: 100, bytes: 16 << 20 }, 0);
        for pair in words.chunks(2) {
            match pair {
                [messages, "messages"] => slot.limit.messages = messages.parse().expect("how many"),
                [bytes, "bytes"] => slot.limit.bytes = bytes.parse().expect("how many"),
                [concurrency, "concurrent"] => slot.concurrency = concurrency.parse().expect("how many"),
                _ => panic!("not a credit: {pair:?}"),
            }
        }
        let queue = self.names.queue(queue);
        let lease_owner = self.names.lease_owner(name);
        let unsent = Arc::new(UnsentCounters::default());
        self.unsent.insert(lease_owner, Arc::clone(&unsent));
        self.consumers.entry(queue).or_default().ring.join(lease_owner, slot, unsent);
        optional("ok")
    }

    /// Dispatches to the joined streams, and lists every action of the dispatcher.
    pub(super) fn dispatch(&mut self, queue: &str) -> Reply {
        let id = self.names.queue(queue);
        let mut group = self.consumers.remove(&id).expect("a stream has joined");
        let mut actions = Vec::new();
        let mut has_more = true;
        while has_more {
            if self.engine.queue(id).is_some_and(|queue| queue.settings().single_active_consumer) {
                group.ring.update_active(self.engine.any_stream_owner(id), self.engine.record().epoch);
            }
            has_more = self.run_pass(id, &mut group, STREAM, &mut actions);
        }
        self.consumers.insert(id, group);
        // Deliveries count as sent immediately, except at-most-once ones, which need a `sent` line.
        let is_sent = self.engine.queue(id).is_some_and(|queue| !queue.at_most_once());
        required(list(actions.into_iter().map(|action| match action {
            Action::Expired(sequence) => format!("expired:{}", self.names.label(id, sequence)),
            Action::Blocked(sequence) => format!("blocked:{}", self.names.label(id, sequence)),
            Action::Leased(owner, lease) => {
                if is_sent {
                    mark_sent(&self.unsent[&owner], self.names.size(id, lease.sequence));
                }
                format!("{}:{}", self.names.owner_name(owner), self.names.receipt(id, lease))
            }
        })))
    }

    pub(super) fn sent(&mut self, queue: &str, name: &str, message: &str) -> Reply {
        let id = self.names.queue(queue);
        let owner = self.names.lease_owner(name);
        mark_sent(&self.unsent[&owner], self.names.size(id, self.names.message(message).1));
        self.consumers.get_mut(&id).expect("a stream has joined").ring.readmit(owner);
        optional("ok")
    }

    /// Submits a `Lease` command for the named messages, whether or not they are available.
    pub(super) fn grant(&mut self, queue: &str, name: &str, words: &[&str]) -> Reply {
        let id = self.names.queue(queue);
        let owner = self.names.lease_owner(name);
        let candidate = |word: &&str| {
            let (_, sequence) = self.names.message(word);
            let message = self.names.published_as(id, sequence);
            LeaseCandidate {
                sequence,
                size: message.map_or(1, |message| message.content.size()),
                terms_index: Some(0),
                priority: message.map_or(Priority::default(), |message| message.sub_queue.priority()),
                key: message.and_then(|message| message.content.envelope()?.key),
                fairness_key: None,
            }
        };
        let candidates = words.iter().map(candidate).collect();
        match self.apply_lease(id, &[owner], STREAM, candidates) {
            Some(leases) => required(list(leases.into_iter().map(|lease| self.names.receipt(id, lease)))),
            None => required("no-queue"),
        }
    }

    /// Reports the leases that the last command restored or ended to the joined streams.
    pub(super) fn update_credit(&mut self) {
        for restored in &self.effects.restored_leases {
            if let Some(group) = self.consumers.get_mut(&restored.queue) {
                group.ring.on_lease_restored(restored);
            }
        }
        for &ended in &self.effects.ended_leases {
            // The ring treats these alike, except in whom it throttles.
            let end = match ended.end {
                LeaseEnd::Expired => LeaseEnd::TimedOut,
                LeaseEnd::Failed => LeaseEnd::Settled,
                end => end,
            };
            if let Some(group) = self.consumers.get_mut(&ended.receipt.queue) {
                group.ring.on_lease_ended(&EndedLease { end, ..ended }, self.now);
            }
        }
    }

    /// Plans one pass, applies it and appends what it did to `actions`. Returns whether another pass is due.
    fn run_pass(
        &mut self,
        id: QueueId,
        group: &mut QueueConsumers,
        options: LeaseOptions,
        actions: &mut Vec<Action>,
    ) -> bool {
        let Some(queue) = self.engine.queue(id) else { return false };
        let capacity = RemainingCapacity {
            tracked_messages: u64::MAX,
            blocked_messages: u64::MAX,
            backlog_messages: 1 << 20,
        };
        let store = self.store.messages();
        let epoch = self.engine.record().epoch;
        let pass = plan_pass(&PassInput { store, queue, epoch, now: self.now, capacity }, group);
        if !pass.expired.is_empty() {
            // The list also has the tombstones at the front, which the command only cleans up.
            let expired =
                pass.expired.iter().filter(|message| !queue.is_deleted(message.priority, message.sequence));
            let expired: Vec<_> = expired.map(|message| Action::Expired(message.sequence)).collect();
            let outcome = self.apply(Command::Expire { queue: id, candidates: pass.expired });
            assert_eq!(outcome, Outcome::Expired { messages: expired.len() as u64 });
            actions.extend(expired);
        }
        if !pass.candidates.is_empty() {
            let leases = self.apply_lease(id, &pass.owners, options, pass.candidates.clone());
            let mut leases = leases.expect("the queue exists").into_iter();
            for LeaseCandidate { sequence, terms_index, .. } in pass.candidates {
                let Some(index) = terms_index else {
                    actions.push(Action::Blocked(sequence));
                    continue;
                };
                let lease = leases.next().filter(|lease| lease.sequence == sequence);
                let lease = lease.unwrap_or_else(|| panic!("the engine rejected candidate {sequence}"));
                actions.push(Action::Leased(pass.owners[index as usize], lease));
            }
        }
        pass.needs_another_pass
    }

    /// Applies a `Lease` command. `None` if the queue does not exist.
    fn apply_lease(
        &mut self,
        id: QueueId,
        owners: &[LeaseOwnerId],
        options: LeaseOptions,
        candidates: Vec<LeaseCandidate>,
    ) -> Option<Vec<GrantedLease>> {
        let default = self.engine.queue(id).map(|queue| queue.settings().lease_duration);
        let terms = owners.iter().map(|&owner| LeaseTerms {
            lease_owner: (options.kind)(owner),
            duration: options.duration.or(default).unwrap_or_default(),
            consumer: consumer(self.names.owner_name(owner)),
        });
        let terms = terms.collect();
        candidates.iter().for_each(|candidate| self.check_stored(id, candidate.sequence));
        match self.apply(Command::Lease { queue: id, terms, candidates }) {
            Outcome::NoQueue => None,
            Outcome::Leased(leases) => {
                let epoch = self.engine.record().epoch;
                leases.iter().for_each(|&lease| self.names.granted(id, lease, epoch));
                Some(leases)
            }
            other => panic!("a lease gave {other:?}"),
        }
    }
}

fn mark_sent(unsent: &UnsentCounters, size: u32) {
    let _ = unsent.subtract_sent(Credit { messages: 1, bytes: u64::from(size) });
}
