//! Compares the contents of a restored backup with the history.
//!
//! A backup must contain every message that was confirmed before it started and not removed before it
//! completed. It must not contain messages that were never published, or were acked before it started.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::{
    Anomaly, Durability, Event, Id, Lease, Mode, Outcome, Queue, QueueModel, Verdict, Violation,
    has_downstream_queue, sources,
};

/// A message on a server that was restored from a backup.
#[derive(Clone, Copy, Debug)]
pub struct RestoredMessage {
    pub queue: Queue,
    pub sequence: u64,
    pub id: Option<Id>,
    /// See [`super::content`].
    pub content: u64,
}

/// The history up to the end of the backup.
#[derive(Default)]
struct Expected {
    sent: HashMap<(Queue, Id), u64>,
    /// Durably stored when the backup started.
    required: BTreeMap<(Queue, u64), Id>,
    /// Certainly removed before the backup started.
    removed: HashSet<(Queue, u64)>,
    /// Possibly removed before the backup completed.
    maybe_removed: HashSet<(Queue, u64)>,
    moved: HashSet<(Queue, Id)>,
}

pub fn compare(
    models: &BTreeMap<Queue, QueueModel>,
    events: &[Event],
    backup_id: u64,
    restored: &[RestoredMessage],
) -> Vec<Violation> {
    let index_of = |predicate: fn(&Event) -> Option<u64>| {
        events.iter().position(|event| predicate(event) == Some(backup_id)).expect("the backup was recorded")
    };
    let started = index_of(|event| match event {
        Event::BackingUp { backup_id } => Some(*backup_id),
        _ => None,
    });
    let end = index_of(|event| match event {
        Event::BackedUp { backup_id } => Some(*backup_id),
        _ => None,
    });
    let expected = Expected::new(models, events, started, end);
    let mut violations = Vec::new();
    let mut present = HashSet::new();
    for message in restored {
        let sent_to = sources(models, message.queue).last().copied().unwrap_or(message.queue);
        let sent = message.id.and_then(|id| Some((id, expected.sent.get(&(sent_to, id))?)));
        let anomaly = match sent {
            None => Some(Anomaly::Unexpected),
            Some((_, content)) if *content != message.content => Some(Anomaly::Corrupted),
            Some(_) if expected.removed.contains(&(message.queue, message.sequence)) => {
                Some(Anomaly::DeliveredAfterAck)
            }
            Some(_) if !present.insert((message.queue, message.sequence)) => Some(Anomaly::SequenceReused),
            Some(_) => None,
        };
        violations.extend(anomaly.map(|anomaly| (anomaly, message.queue, message.sequence)));
    }
    let moved: HashSet<_> = restored
        .iter()
        .flat_map(|message| sources(models, message.queue).into_iter().zip(message.id.into_iter().cycle()))
        .chain(expected.moved.iter().copied())
        .collect();
    for (&(queue, sequence), &id) in &expected.required {
        let removed = expected.maybe_removed.contains(&(queue, sequence)) || moved.contains(&(queue, id));
        if !removed && !present.contains(&(queue, sequence)) {
            violations.push((Anomaly::Lost, queue, sequence));
        }
    }
    let violation = |(anomaly, queue, sequence)| Violation { anomaly, queue, sequence, index: end };
    violations.into_iter().map(violation).collect()
}

impl Expected {
    fn new(models: &BTreeMap<Queue, QueueModel>, events: &[Event], started: usize, end: usize) -> Self {
        let mut expected = Self::default();
        let mut expiring = HashSet::new();
        // A queue that may remove messages without an ack need not contain any.
        let keeps = |queue: Queue| {
            let model = models[queue];
            let purged = events[..end]
                .iter()
                .any(|event| matches!(event, Event::Purging { queue: purged, .. } if *purged == queue));
            model.mode == Mode::AtLeastOnce && model.drop_oldest_at.is_none() && !purged
        };
        let keeping: HashSet<Queue> = models.keys().copied().filter(|queue| keeps(queue)).collect();
        for (at, event) in events[..end].iter().enumerate() {
            match event {
                Event::Publishing { queue, id, content, options } => {
                    expected.sent.insert((queue, *id), *content);
                    // With a dead-letter queue, an expired message must show up there.
                    if options.expires.is_some() && !has_downstream_queue(models, queue) {
                        expiring.insert((*queue, *id));
                    }
                }
                Event::Confirmed { queue, id, sequence }
                    if at < started && keeping.contains(queue) && !expiring.contains(&(*queue, *id)) =>
                {
                    expected.required.insert((queue, *sequence), *id);
                }
                Event::Settling { lease, verdict: Verdict::Ack } => {
                    expected.maybe_removed.insert((lease.queue, lease.sequence));
                }
                Event::Settled { lease, verdict: Verdict::Ack, outcome: Outcome::Ok, .. } if at < started => {
                    expected.removed.insert((lease.queue, lease.sequence));
                }
                Event::Delivered(delivered) => {
                    let Lease { queue, sequence, .. } = delivered.lease;
                    if at < started && models[queue].mode == Mode::AtMostOnce {
                        expected.removed.insert((queue, sequence));
                    }
                    let id = delivered.id.into_iter().cycle();
                    expected.moved.extend(sources(models, queue).into_iter().zip(id));
                }
                Event::PowerCut => {
                    let kept = |queue: Queue| models[queue].durability == Durability::Synced;
                    expected.required.retain(|(queue, _), _| kept(queue));
                }
                _ => {}
            }
        }
        expected
    }
}
