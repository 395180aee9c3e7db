//! Consumers that come back: if the server ended their stream, their messages wait for them for a while.
//!
//! A stream that its client ended, or whose connection broke, waits for nobody: its messages go back at once.

use std::collections::{BTreeSet, HashSet};

use bbq_engine::{Outcome, Queue, Resumed};
use bbq_types::{
    Attempt, Command, Consumer, Credit, LeaseOwner, LeaseOwnerId, LeaseTerms, QueueId, Sequence, Timestamp,
};

use crate::leader::batch::Batch;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::receipts::Sorted;
use crate::leader::calls::request::{RefusedReceipt, Terms};
use crate::leader::core::Core;

/// Streams that the server ended, and until when their messages wait.
#[derive(Debug, Default)]
pub(crate) struct Absent {
    until: BTreeSet<(Timestamp, LeaseOwnerId)>,
    holders: HashSet<LeaseOwnerId>,
}

impl Absent {
    /// Whether the messages of a stream that has ended wait for its consumer.
    pub(crate) fn contains(&self, lease_owner: LeaseOwnerId) -> bool {
        self.holders.contains(&lease_owner)
    }

    /// The server ended a stream whose consumer may come back until then.
    pub(crate) fn wait_for(&mut self, lease_owner: LeaseOwnerId, until: Timestamp) {
        if self.holders.insert(lease_owner) {
            self.until.insert((until, lease_owner));
        }
    }

    /// When the next consumer is waited for no longer.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.until.first().map(|&(at, _)| at)
    }

    /// A consumer that did not come back in time.
    pub(crate) fn next_late(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        let (at, lease_owner) = *self.until.first().filter(|&&(at, _)| at <= now)?;
        self.until.remove(&(at, lease_owner));
        self.holders.remove(&lease_owner);
        Some(lease_owner)
    }
}

/// The leases of a consumer that resumed its session.
#[derive(Debug, Default)]
pub(crate) struct ResumedLeases {
    pub(crate) held: Credit,
    pub(crate) messages: Vec<(Sequence, Attempt)>,
    pub(crate) refused: Vec<RefusedReceipt>,
}

/// A stream begins. If it is that of a session, it takes over the messages that its consumer still has.
pub(crate) fn resume(
    core: &mut Core,
    batch: &mut Batch,
    queue: QueueId,
    lease_owner: LeaseOwnerId,
    terms: &Terms,
) -> ResumedLeases {
    let Some(session) = terms.consumer.session else { return ResumedLeases::default() };
    if let Some(old) = core.consumers.of_session(queue, session) {
        core.end_consumer(batch, old, BrokerError::SessionTaken);
    }
    let sorted = Sorted::new(queue, &terms.receipts);
    let Some(settings) = core.replica.engine.queue(queue).map(Queue::settings) else {
        return ResumedLeases::default();
    };
    if sorted.lease_refs.is_empty() && !core.replica.engine.has_session(queue, session) {
        return ResumedLeases { refused: sorted.refused(Vec::new()), ..ResumedLeases::default() };
    }
    let duration = terms.lease_duration.unwrap_or(settings.lease_duration);
    let offer = LeaseTerms {
        lease_owner: LeaseOwner::Stream(lease_owner),
        duration,
        consumer: terms.consumer.clone(),
    };
    let command = Command::Resume { queue, terms: offer, lease_refs: sorted.lease_refs.clone() };
    let Outcome::Resumed(Resumed { held, kept, failures }) = core.act(batch, command) else {
        return ResumedLeases::default();
    };
    let kept = kept.into_iter().filter_map(|at| sorted.lease_refs.get(at));
    let messages = kept.map(|lease_ref| (lease_ref.sequence, lease_ref.attempt)).collect();
    ResumedLeases { held, messages, refused: sorted.refused(failures) }
}

/// Whether messages wait for a consumer whose stream the server ends.
pub(crate) fn may_return(core: &Core, who: &Consumer) -> bool {
    who.session.is_some() && core.settings.session_grace_ms > 0
}
