//! Formats violations for a failing test.
//!
//! A history is too long to print, so a report shows only the events that concern the first five violations,
//! and then a count for each anomaly.

use std::collections::{BTreeMap, HashSet};
use std::fmt;

use super::{Anomaly, Delivered, Event, Id, Lease, Queue, VIOLATIONS, Violation};

pub fn assert_no_violations(found: &[Violation], events: &[Event]) {
    assert!(found.is_empty(), "{}", format_report(found, events));
}

pub fn format_report(found: &[Violation], events: &[Event]) -> String {
    let shown: String = found.iter().take(5).map(|violation| explain(violation, events)).collect();
    let mut anomalies: BTreeMap<Anomaly, usize> = BTreeMap::new();
    for violation in found {
        *anomalies.entry(violation.anomaly).or_default() += 1;
    }
    format!("{}{VIOLATIONS}\n{shown}all: {anomalies:?}", found.len())
}

fn explain(violation: &Violation, events: &[Event]) -> String {
    let concerned: HashSet<Id> =
        events.iter().filter_map(|event| message_id(event, violation.queue, violation.sequence)).collect();
    let mut text = format!("{violation}\n");
    for (at, event) in events.iter().enumerate() {
        if concerns(event, violation, &concerned) || concerns_predecessor(event, violation) {
            text += &format!("  {at}: {event:?}\n");
        }
    }
    text
}

/// An ordering violation involves two messages but names only the later one, so its predecessors are shown
/// too.
fn concerns_predecessor(event: &Event, violation: &Violation) -> bool {
    const NEIGHBOURS: u64 = 20;
    let (Event::Delivered(Delivered { lease, .. }) | Event::Settled { lease, .. }) = event else {
        return false;
    };
    let before = violation.sequence.saturating_sub(NEIGHBOURS)..violation.sequence;
    violation.anomaly == Anomaly::OutOfOrder
        && lease.queue == violation.queue
        && before.contains(&lease.sequence)
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { anomaly, queue, sequence, index } = self;
        write!(f, "{anomaly:?}: message {sequence} of {queue}, see event {index}")
    }
}

/// The message id that `event` links to the given queue and sequence, if any.
fn message_id(event: &Event, in_queue: Queue, number: u64) -> Option<Id> {
    match event {
        Event::Confirmed { queue, id, sequence } => {
            (*queue == in_queue && *sequence == number).then_some(*id)
        }
        Event::Delivered(delivered) => {
            let Lease { queue, sequence, .. } = delivered.lease;
            delivered.id.filter(|_| queue == in_queue && sequence == number)
        }
        _ => None,
    }
}

fn concerns(event: &Event, violation: &Violation, ids: &HashSet<Id>) -> bool {
    match event {
        Event::Publishing { id, .. } | Event::Confirmed { id, .. } | Event::PublishFailed { id } => {
            ids.contains(id)
        }
        Event::Delivered(Delivered { lease, .. })
        | Event::Settling { lease, .. }
        | Event::Settled { lease, .. }
        | Event::Extending { lease, .. }
        | Event::Extended { lease, .. } => {
            lease.queue == violation.queue && lease.sequence == violation.sequence
        }
        Event::PowerCut
        | Event::Down
        | Event::LeaderChanged
        | Event::TrackingLimited
        | Event::ClockStepped
        | Event::AtMostOnceLeased
        | Event::GraceOutlastsLeases
        | Event::BackingUp { .. }
        | Event::BackedUp { .. }
        | Event::Killing { .. } => true,
        Event::Atomic { publishes, acks } => {
            publishes.iter().any(|publish| ids.contains(&publish.id))
                || acks
                    .iter()
                    .any(|lease| (lease.queue, lease.sequence) == (violation.queue, violation.sequence))
        }
        Event::Draining { queue, .. }
        | Event::Drained { queue, .. }
        | Event::Purging { queue }
        | Event::Purged { queue, .. }
        | Event::Paused { queue, .. }
        | Event::Resuming { queue, .. } => *queue == violation.queue,
        Event::Opened { .. } | Event::Ended { .. } | Event::Returned { .. } => false,
    }
}
