//! Checks of purges: a purge removes all messages that are not leased, and no others.
//!
//! It also removes their deduplication ids. A purge without a response may take effect at any time until the
//! server goes down.

use std::collections::HashMap;

use super::super::{Lease, Queue};
use super::leases::{ObservedLease, Response};
use super::{CLOCK_SLACK, Checker};

#[derive(Default)]
pub(super) struct Purges(HashMap<Queue, Vec<Purge>>);

struct Purge {
    started: usize,
    /// From this event on the purge removes nothing more.
    finished: Option<usize>,
    /// The client time at which it was confirmed.
    done_by: Option<u64>,
}

impl Purges {
    pub(super) fn started(&mut self, queue: Queue, index: usize) {
        self.0.entry(queue).or_default().push(Purge { started: index, finished: None, done_by: None });
    }

    /// Completes the latest purge. An earlier one without a response may still take effect.
    pub(super) fn done(&mut self, queue: Queue, index: usize, when: u64) {
        if let Some(purge) = self.0.entry(queue).or_default().last_mut() {
            (purge.finished, purge.done_by) = (Some(index), Some(when));
        }
    }

    /// The server is down, so a purge without a response has either happened or never will.
    pub(super) fn down(&mut self, index: usize) {
        for purge in self.0.values_mut().flatten() {
            purge.finished.get_or_insert(index);
        }
    }

    fn for_queue(&self, queue: Queue) -> &[Purge] {
        self.0.get(queue).map_or(&[], Vec::as_slice)
    }

    /// Whether a purge may have taken effect between the events `from` and `until`.
    pub(super) fn any_between(&self, queue: Queue, from: usize, until: usize) -> bool {
        self.for_queue(queue).iter().any(|purge| purge.may_be_between(from, until))
    }
}

impl Purge {
    fn response(&self) -> Option<Response> {
        Some(Response { index: self.finished?, at: self.done_by? })
    }

    fn may_be_between(&self, from: usize, until: usize) -> bool {
        self.started < until && self.finished.is_none_or(|finished| from < finished)
    }
}

impl Checker {
    /// Whether a message published at event `sent` may have been purged before event `before`.
    pub(super) fn may_be_purged(&self, queue: Queue, sequence: u64, sent: usize, before: usize) -> bool {
        let mut purges = self.purges.for_queue(queue).iter();
        purges.any(|purge| {
            purge.may_be_between(sent, before) && !self.is_held_throughout(queue, sequence, purge)
        })
    }

    /// Whether a message was certainly leased for the whole duration of `purge`.
    fn is_held_throughout(&self, queue: Queue, sequence: u64, purge: &Purge) -> bool {
        let Some(Response { index: finished, at: done_by }) = purge.response() else { return false };
        let Some(message) = self.messages.get(&(queue, sequence)) else { return false };
        message.observed.iter().any(|observed| {
            let later = |other: &ObservedLease| other.attempt > observed.attempt && other.index < finished;
            observed.index < purge.started
                && !message.observed.iter().any(later)
                && !self.may_have_ended((queue, sequence), observed, finished, done_by + CLOCK_SLACK)
        })
    }

    /// Whether `new` delivers a message that a purge must have removed, because the message was stored and
    /// not leased for the purge's whole duration.
    pub(super) fn survived_purge(&self, lease: Lease, new: &ObservedLease) -> bool {
        let Some(message) = self.messages.get(&(lease.queue, lease.sequence)) else { return false };
        let waited_since = if lease.attempt == 1 {
            message.confirmed
        } else {
            let before = message.observed.iter().find(|observed| observed.attempt + 1 == lease.attempt);
            before.and_then(|before| before.requeued)
        };
        self.purges.for_queue(lease.queue).iter().any(|purge| {
            waited_since.is_some_and(|since| since < purge.started)
                && purge.response().is_some_and(|response| self.began_after(new, response))
        })
    }
}
