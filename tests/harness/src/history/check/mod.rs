//! The checker: replays a history event by event and collects violations.
//!
//! This file tracks each message and checks publishes and settlements; the submodules check the rest. `index`
//! is always the position of an event in the history. Times are in milliseconds.

mod calls;
mod completeness;
mod features;
mod leases;
mod ordering;
mod priorities;
mod purges;

use std::collections::{BTreeMap, HashMap, HashSet};

use bbq_types::DeadLetterLog;
use calls::Calls;
use completeness::Completeness;
use features::Features;
use leases::{ConfirmedAck, ObservedLease, Response};
use ordering::Groups;
use priorities::Priorities;
use purges::Purges;

use super::{
    Anomaly, CLOCK_SLACK, Delivered, Durability, Event, Id, Lease, MessageOptions, Mode, Outcome, Publish,
    Queue, QueueModel, Verdict, Violation, has_downstream_queue, sources,
};

#[derive(Default)]
pub(super) struct Checker {
    models: BTreeMap<Queue, QueueModel>,
    sent: HashMap<(Queue, Id), Sent>,
    failed_publishes: HashSet<Id>,
    sequences: HashMap<(Queue, Id), u64>,
    messages: BTreeMap<(Queue, u64), Message>,
    calls: Calls,
    ordering: Groups,
    purges: Purges,
    /// The index of the last event that mentions each message.
    last: HashMap<(Queue, u64), usize>,
    /// Messages that were dead-lettered or redriven, by source queue, with the first event that shows it.
    moved: HashMap<(Queue, Id), usize>,
    atomic_operations: Vec<Atomic>,
    /// Publishes confirmed before this event are durable: all queues share one journal, and a later publish
    /// to a synced queue was confirmed.
    durable_before: usize,
    /// See [`Event::TrackingLimited`].
    is_tracking_limited: bool,
    /// The index of the last [`Event::ClockStepped`].
    last_clock_step: Option<usize>,
    completeness: Completeness,
    features: Features,
    priorities: Priorities,
    violations: Vec<Violation>,
}

/// The publishes and acks of one atomic operation.
type Atomic = (Vec<Publish>, Vec<Lease>);

#[derive(Clone, Copy)]
struct Sent {
    index: usize,
    content: u64,
    options: MessageOptions,
}

#[derive(Default)]
struct Message {
    id: Option<Id>,
    confirmed: Option<usize>,
    observed: Vec<ObservedLease>,
    /// The acks that were invoked, by attempt. The value is true if the ack certainly failed.
    acks: HashMap<u32, bool>,
    /// The attempts whose ack succeeded.
    acked: HashSet<u32>,
    first_ack: Option<ConfirmedAck>,
    /// Attempts whose receipt was already superseded when their settlement was invoked.
    stale: HashSet<u32>,
}

impl Checker {
    pub(super) fn run(models: &BTreeMap<Queue, QueueModel>, events: &[Event]) -> Vec<Violation> {
        let mut check = Self { models: models.clone(), ..Self::default() };
        check.scan(events);
        for (index, event) in events.iter().enumerate() {
            check.event(index, event);
        }
        check.finish(events.len());
        check.violations
    }

    /// A first pass, which finds failed publishes, moved messages and each message's last event.
    fn scan(&mut self, events: &[Event]) {
        for (index, event) in events.iter().enumerate() {
            let (queue, sequence) = match event {
                Event::PublishFailed { id } => {
                    self.failed_publishes.insert(*id);
                    continue;
                }
                Event::Confirmed { queue, sequence, .. } => (*queue, *sequence),
                Event::Delivered(Delivered { lease, id, .. }) => {
                    for (source, id) in sources(&self.models, lease.queue).into_iter().zip(id.iter().cycle())
                    {
                        self.moved.entry((source, *id)).or_insert(index);
                    }
                    (lease.queue, lease.sequence)
                }
                Event::Settling { lease, .. }
                | Event::Settled { lease, .. }
                | Event::Extending { lease, .. }
                | Event::Extended { lease, .. } => (lease.queue, lease.sequence),
                _ => continue,
            };
            self.last.insert((queue, sequence), index);
        }
    }

    fn event(&mut self, index: usize, event: &Event) {
        match event {
            Event::Publishing { queue, id, content, options } => {
                self.sent.insert((queue, *id), Sent { index, content: *content, options: *options });
                if !self.failed_publishes.contains(id) {
                    self.completeness.sent(index, queue, self.models[queue].drop_oldest_at);
                }
            }
            Event::Atomic { publishes, acks } => {
                self.atomic_operations.push((publishes.clone(), acks.clone()));
            }
            Event::Confirmed { queue, id, sequence } => self.confirmed(index, queue, *id, *sequence),
            Event::PublishFailed { .. } => {}
            Event::Opened { call, queue, kind, lease } => {
                self.calls.opened(index, *call, queue, *kind, *lease);
            }
            Event::Ended { call } => self.calls.ended(index, *call),
            Event::Returned { call } => self.calls.finished(index, *call),
            Event::Delivered(delivered) => self.delivered(index, delivered),
            Event::Settling { lease, verdict } => self.settling(index, *lease, *verdict),
            Event::Settled { lease, verdict, outcome, at: when } => {
                self.completeness.observe_time(*when);
                self.settled(index, *lease, *verdict, *outcome, *when);
            }
            Event::Extending { lease, until } => {
                self.update_lease(*lease, |observed| observed.extending(*until));
            }
            Event::Extended { lease, until, at } => {
                self.update_lease(*lease, |observed| observed.extended(*until, *at));
            }
            Event::Draining { queue, depth } => {
                if self.models[queue].reject_at.is_some_and(|limit| *depth > limit) {
                    self.report(Anomaly::CapacityExceeded, queue, 0, index);
                }
                self.completeness.draining(queue, *depth, index);
            }
            Event::Drained { queue, at: when } => self.completeness.drained(queue, *when),
            Event::Purging { queue } => self.purges.started(queue, index),
            Event::Purged { queue, at: when } => {
                self.completeness.observe_time(*when);
                self.purges.done(queue, index, *when);
            }
            Event::Paused { queue, at: when } => self.features.paused(queue, *when),
            Event::Resuming { queue, at: when } => self.features.resuming(queue, *when),
            Event::BackingUp { .. } | Event::BackedUp { .. } => {}
            Event::Killing { process } => self.calls.end_all_of(index, *process),
            Event::LeaderChanged => self.calls.end_all(index),
            Event::AtMostOnceLeased => self.completeness.messages_may_return = true,
            Event::GraceOutlastsLeases => self.calls.have_grace = true,
            Event::TrackingLimited => self.is_tracking_limited = true,
            Event::ClockStepped => self.last_clock_step = Some(index),
            Event::Down => self.down(index),
            Event::PowerCut => {
                self.down(index);
                self.power_cut();
            }
        }
    }

    fn down(&mut self, index: usize) {
        self.calls.finish_all(index);
        self.purges.down(index);
        self.is_tracking_limited = false;
    }

    fn report(&mut self, anomaly: Anomaly, queue: Queue, sequence: u64, index: usize) {
        self.violations.push(Violation { anomaly, queue, sequence, index });
    }

    fn message(&mut self, lease: Lease) -> &mut Message {
        self.messages.entry((lease.queue, lease.sequence)).or_default()
    }

    fn update_lease(&mut self, lease: Lease, change: impl FnMut(&mut ObservedLease)) {
        // The lease is missing only if its delivery was already reported as unexpected.
        let observed =
            self.message(lease).observed.iter_mut().find(|observed| observed.attempt == lease.attempt);
        observed.into_iter().for_each(change);
    }

    fn confirmed(&mut self, index: usize, queue: Queue, id: Id, sequence: u64) {
        self.identify(index, queue, id, sequence);
        self.messages.entry((queue, sequence)).or_default().confirmed.get_or_insert(index);
        if self.models[queue].durability == Durability::Synced
            && let Some(sent) = self.sent.get(&(queue, id))
        {
            self.durable_before = self.durable_before.max(sent.index);
        }
    }

    /// A buffered queue may lose confirmed but undelivered messages and reuse their sequences, unless a later
    /// publish is known to be durable.
    fn power_cut(&mut self) {
        let models = &self.models;
        let sequences = &mut self.sequences;
        let durable_before = self.durable_before;
        self.messages.retain(|(queue, _), message| {
            let certain = models[queue].durability == Durability::Synced
                || !message.observed.is_empty()
                || message.confirmed.is_some_and(|index| index < durable_before);
            if let Some(id) = message.id.filter(|_| !certain) {
                sequences.remove(&(*queue, id));
            }
            certain
        });
    }

    /// Links a message id to its sequence, and checks that the mapping is one-to-one within the queue.
    fn identify(&mut self, index: usize, queue: Queue, id: Id, sequence: u64) {
        // The server forgets the deduplication id of a message that it deletes unprocessed.
        let may_be_forgotten = self.sent.get(&(queue, id)).is_some_and(|sent| {
            let may_expire = sent.options.expires.is_some() && !self.has_downstream_queue(queue);
            may_expire || self.purges.any_between(queue, sent.index, index)
        });
        if *self.sequences.entry((queue, id)).or_insert(sequence) != sequence && !may_be_forgotten {
            self.report(Anomaly::DuplicatePublish, queue, sequence, index);
        }
        let message = self.messages.entry((queue, sequence)).or_default();
        let known = *message.id.get_or_insert(id);
        if message.acks.is_empty()
            && let Some(group) = self.group(queue, id)
        {
            self.ordering.insert(group, sequence);
        }
        if self.message(Lease { queue, sequence, attempt: 0 }).acks.is_empty() {
            self.check_capacity(index, queue, sequence);
        }
        if known != id {
            self.report(Anomaly::SequenceReused, queue, sequence, index);
        }
    }

    fn delivered(&mut self, index: usize, delivered: &Delivered) {
        let Lease { queue, sequence, .. } = delivered.lease;
        self.completeness.observe_time(delivered.at);
        let sources = sources(&self.models, queue);
        let sent_to = sources.last().copied().unwrap_or(queue);
        let Some((id, sent)) = delivered.id.and_then(|id| Some((id, *self.sent.get(&(sent_to, id))?))) else {
            return self.report(Anomaly::Unexpected, queue, sequence, index);
        };
        if sent.content != delivered.content {
            self.report(Anomaly::Corrupted, queue, sequence, index);
        } else if self.failed_publishes.contains(&id) {
            self.report(Anomaly::FailedPublishDelivered, queue, sequence, index);
        } else {
            self.identify(index, queue, id, sequence);
        }
        let opened = self.calls.get(delivered.call).index;
        if self.moved.get(&(queue, id)).is_some_and(|shown| *shown < opened) {
            self.report(Anomaly::DeliveredAfterMove, queue, sequence, index);
        }
        let observed = ObservedLease::new(index, delivered, self.calls.get(delivered.call));
        if let Some(group) = self.group(queue, id) {
            self.record_group_delivery(group, sequence, &observed);
        }
        if self.survived_purge(delivered.lease, &observed) {
            self.report(Anomaly::DeliveredAfterPurge, queue, sequence, index);
        }
        if self.is_premature_dead_letter(delivered, &observed, &sent.options) {
            self.report(Anomaly::PrematureDeadLetter, queue, sequence, index);
        }
        self.check_features(index, delivered.lease, &observed, &sent.options);
        match self.models[queue].mode {
            Mode::AtLeastOnce => self.check_lease(index, delivered.lease, &observed, sent.index),
            Mode::AtMostOnce => {
                if !self.message(delivered.lease).observed.is_empty() {
                    self.report(Anomaly::DuplicateDelivery, queue, sequence, index);
                }
            }
        }
        self.completeness.delivered(queue, sequence);
        self.message(delivered.lease).observed.push(observed);
    }

    fn settling(&mut self, index: usize, lease: Lease, verdict: Verdict) {
        let message = self.message(lease);
        if message.observed.iter().any(|observed| observed.attempt > lease.attempt) {
            message.stale.insert(lease.attempt);
        }
        match verdict {
            Verdict::Ack => {
                message.acks.insert(lease.attempt, false);
                self.features.forget(lease.queue, lease.sequence);
                self.leave_group(lease);
            }
            Verdict::Nack => {
                self.update_lease(lease, |observed| observed.nacked = Some(index));
                self.record_group_nack(index, lease);
            }
        }
    }

    fn settled(&mut self, index: usize, lease: Lease, verdict: Verdict, outcome: Outcome, when: u64) {
        let message = self.message(lease);
        let stale = message.stale.contains(&lease.attempt);
        // Acking a removed message succeeds, so the ack of a later attempt excuses a stale one.
        let later_ack = message.acks.keys().any(|attempt| *attempt > lease.attempt);
        match (verdict, outcome) {
            (Verdict::Ack, Outcome::Ok) => {
                let last_attempt = message.acks.keys().copied().fold(lease.attempt, u32::max);
                message.acked.insert(lease.attempt);
                let response = Response { index, at: when };
                if message.first_ack.is_none() {
                    message.first_ack = Some(ConfirmedAck { response, last_attempt });
                    self.completeness.acked(lease.queue);
                }
                self.update_lease(lease, |observed| observed.acked_by = Some(when));
                if self.is_known_dead_letter(lease) {
                    self.report(Anomaly::AckedDeadLetter, lease.queue, lease.sequence, index);
                } else if stale && !later_ack && !self.may_accept_any_receipt(lease, None, response) {
                    self.report(Anomaly::StaleReceiptAccepted, lease.queue, lease.sequence, index);
                }
            }
            (Verdict::Ack, Outcome::Fail) => {
                message.acks.insert(lease.attempt, true);
                if message.acks.values().all(|failed| *failed) {
                    self.rejoin_group(lease);
                    self.check_capacity(index, lease.queue, lease.sequence);
                }
                if self.had_valid_receipt(index, lease, when) {
                    self.report(Anomaly::ValidReceiptRejected, lease.queue, lease.sequence, index);
                }
            }
            (Verdict::Nack, Outcome::Ok) => {
                self.update_lease(lease, |observed| {
                    (observed.nacked_by, observed.requeued) = (Some(when), Some(index));
                });
                if stale {
                    self.report(Anomaly::StaleReceiptAccepted, lease.queue, lease.sequence, index);
                }
            }
            (Verdict::Nack, Outcome::Fail) => {
                self.update_lease(lease, |observed| observed.nacked = None);
                let acked = !self.message(lease).acks.is_empty();
                if !acked && self.had_valid_receipt(index, lease, when) {
                    self.report(Anomaly::ValidReceiptRejected, lease.queue, lease.sequence, index);
                }
            }
        }
    }

    fn has_downstream_queue(&self, queue: Queue) -> bool {
        has_downstream_queue(&self.models, queue)
    }

    /// Whether a message becomes a dead letter at any time, and is recent enough for the server to know that.
    fn is_known_dead_letter(&self, Lease { queue, sequence, .. }: Lease) -> bool {
        let id = self.messages.get(&(queue, sequence)).and_then(|message| message.id);
        let later = self.messages.range((queue, sequence)..=(queue, u64::MAX));
        self.models.values().any(|model| model.dead_letters_of == Some(queue))
            && id.is_some_and(|id| self.moved.contains_key(&(queue, id)))
            && later.count() < DeadLetterLog::RANGES_MAX
    }
}
