//! Counts events by kind, so that a test can assert that its run exercised each feature.

use std::collections::BTreeMap;
use std::fmt;

use super::queues::{REDRIVEN, model};
use crate::history::{Event, Outcome, Verdict};

#[derive(Default)]
pub struct Tally(BTreeMap<&'static str, u64>);

impl Tally {
    pub fn add(&mut self, what: &'static str, count: u64) {
        *self.0.entry(what).or_default() += count;
    }

    pub fn add_events(&mut self, events: &[Event]) {
        events.iter().filter_map(name).for_each(|what| self.add(what, 1));
    }

    pub fn count(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or(0)
    }

    /// The first of `wanted` that never happened.
    pub fn missing<'a>(&self, wanted: &[&'a str]) -> Option<&'a str> {
        wanted.iter().copied().find(|what| self.count(what) == 0)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts: Vec<_> = self.0.iter().map(|(what, count)| format!("{what} {count}")).collect();
        f.write_str(&counts.join(", "))
    }
}

fn name(event: &Event) -> Option<&'static str> {
    Some(match event {
        Event::Publishing { .. } => "sent",
        Event::Confirmed { .. } => "confirmed",
        Event::Delivered(it) if it.lease.attempt > 1 => "redelivered",
        Event::Delivered(it) if it.lease.queue == REDRIVEN => "redriven",
        Event::Delivered(it) if model(it.lease.queue).dead_letters_of.is_some() => "dead letters",
        Event::Delivered(_) => "delivered",
        Event::Settled { verdict: Verdict::Ack, outcome: Outcome::Ok, .. } => "acked",
        Event::Settled { verdict: Verdict::Nack, outcome: Outcome::Ok, .. } => "nacked",
        Event::Extended { .. } => "extended",
        Event::Ended { .. } => "streams",
        Event::Atomic { acks, .. } if acks.is_empty() => "sent to a topic",
        Event::Atomic { .. } => "transactions",
        Event::Purged { .. } => "purges",
        Event::Paused { .. } => "pauses",
        Event::BackedUp { .. } => "backups",
        Event::Killing { .. } => "clients killed",
        _ => return None,
    })
}
