//! Consumers come and go: Subscribe streams, and Receive calls that wait.
//!
//! A consumer that is gone gives back what it held: the first part at once, the rest with the next entries.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use bbq_engine::{Outcome, Queue, Resumed};
use bbq_types::{
    Attempt, Command, Consumer, CountedAttempts, Credit, Duration, LeaseOwner, LeaseOwnerId, LeaseTerms,
    QueueId, QueueName, Retry, Sequence, Timestamp,
};
use tokio::sync::{mpsc, oneshot};

use super::consumers::{ConnectedConsumer, DeliveryChannel, Unsettled, Withdrawn};
use super::delivery::{DeliveryBatch, OpenedStream, UnsentShares};
use crate::broker::batch::{Batch, Outgoing, PART};
use crate::broker::error::BrokerError;
use crate::broker::leases::Sorted;
use crate::broker::state::State;
use crate::broker::types::{ConsumerOptions, FailedReceipt, Reply};
use crate::limits::CallerName;

/// The most streams that are looked at in one step: most of them have sent everything.
const LOOKS_MAX: usize = 8192;

/// Consumers that come and go.
pub(crate) struct Streams {
    /// The unsent bytes of each caller.
    unsent: UnsentShares,
    absent: DetachedSessions,
    /// The unsettled deliveries of streams that have ended. They stay here until their messages have gone back.
    departed: HashMap<LeaseOwnerId, Unsettled>,
    /// Holders that are gone and still have messages.
    leaving: VecDeque<GoneHolder>,
    /// Nobody may come any more.
    draining: bool,
    /// Callers that wait until all consumers have left.
    drained: Vec<oneshot::Sender<()>>,
}

/// A holder that is gone.
struct GoneHolder {
    queue: QueueId,
    lease_owner: LeaseOwnerId,
    charged: CountedAttempts,
}

impl Streams {
    pub(crate) fn new(unsent_bytes_max: u64) -> Self {
        Self {
            unsent: UnsentShares::new(unsent_bytes_max),
            absent: DetachedSessions::default(),
            departed: HashMap::new(),
            leaving: VecDeque::new(),
            draining: false,
            drained: Vec::new(),
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining
    }

    /// Whether everybody who has left has given back everything, and nobody waits for that.
    pub(crate) fn is_idle(&self) -> bool {
        self.leaving.is_empty() && self.drained.is_empty()
    }

    pub(crate) fn open(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        name: &QueueName,
        caller: &CallerName,
        lease_owner: LeaseOwnerId,
        terms: ConsumerOptions,
    ) -> Result<OpenedStream, BrokerError> {
        if self.draining {
            return Err(BrokerError::Draining);
        }
        let mut kept = resume(core, batch, core.id(name)?, lease_owner, &terms);
        let refused = std::mem::take(&mut kept.refused);
        let (line, feed) = mpsc::unbounded_channel();
        self.join(core, name, (caller, lease_owner), terms, DeliveryChannel::Stream(line), kept)
            .map_err(|(error, _)| error)?;
        Ok(OpenedStream { feed, refused })
    }

    /// A Receive call waits for messages. If it can't, that is its answer.
    pub(crate) fn wait(
        &mut self,
        core: &mut State,
        name: &QueueName,
        caller: &CallerName,
        lease_owner: LeaseOwnerId,
        terms: ConsumerOptions,
        reply: Reply<DeliveryBatch>,
    ) -> Option<Outgoing> {
        match self.join(
            core,
            name,
            (caller, lease_owner),
            terms,
            DeliveryChannel::Receive { reply },
            ResumedLeases::default(),
        ) {
            Err((error, DeliveryChannel::Receive { reply })) => Some(Outgoing::answer(reply, Err(error))),
            Err((_, DeliveryChannel::Stream(_))) | Ok(()) => None,
        }
    }

    fn join(
        &mut self,
        core: &mut State,
        name: &QueueName,
        (caller, lease_owner): (&CallerName, LeaseOwnerId),
        terms: ConsumerOptions,
        line: DeliveryChannel,
        kept: ResumedLeases,
    ) -> Result<(), (BrokerError, DeliveryChannel)> {
        if self.draining {
            return Err((BrokerError::Draining, line));
        }
        let queue = match core.id(name) {
            Ok(queue) => queue,
            Err(error) => return Err((error, line)),
        };
        let ConsumerOptions { credit, lease_duration, consumer: who, concurrency, receipts: _ } = terms;
        let (unsent, caller) = (self.unsent.join(caller), Arc::clone(caller));
        let mut unsettled = Unsettled::new(concurrency);
        unsettled.add(core.replica.engine.queue(queue), lease_owner, kept.messages);
        let consumer = ConnectedConsumer { queue, caller, lease_duration, who, unsent, unsettled, line };
        core.consumers.join(lease_owner, credit, kept.held, consumer);
        core.to_dispatch.insert(queue);
        Ok(())
    }

    /// A stream or call is gone.
    pub(crate) fn left(&mut self, core: &mut State, batch: &mut Batch, lease_owner: LeaseOwnerId) {
        if self.absent.contains(lease_owner) {
            // It did not leave: the server ended its stream.
            return;
        }
        if let Some(gone) = core.consumers.leave(lease_owner) {
            core.took_turns(gone.queue);
            self.departed.insert(lease_owner, gone.unsettled);
        }
        if core.parcels.leave(lease_owner) {
            self.take_back_unsent(core, batch);
        } else {
            self.release(core, batch, lease_owner, true);
        }
    }

    /// The server ended a stream.
    pub(crate) fn ended(&mut self, core: &mut State, batch: &mut Batch, lease_owner: LeaseOwnerId) {
        let Some(gone) = core.consumers.leave(lease_owner) else { return };
        core.took_turns(gone.queue);
        core.parcels.end(lease_owner);
        self.release_unless_back(core, batch, lease_owner, may_return(core, &gone.who));
    }

    /// Gives back what the consumer of a stream had that the server ended, at once or if it does not come back.
    fn release_unless_back(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        lease_owner: LeaseOwnerId,
        may_return: bool,
    ) {
        if may_return {
            self.absent.wait_for(lease_owner, batch.now.after(Duration(core.settings.session_grace_ms)));
        } else {
            self.release(core, batch, lease_owner, false);
        }
    }

    /// Ends all streams and refuses what comes. `done` hears when everything has gone back.
    pub(crate) fn drain(&mut self, core: &mut State, batch: &mut Batch, done: oneshot::Sender<()>) {
        self.draining = true;
        for lease_owner in core.consumers.ids() {
            let who = core.consumers.consumer(lease_owner).map(|consumer| &consumer.who);
            let back = who.is_some_and(|who| may_return(core, who));
            core.end_consumer(batch, lease_owner, BrokerError::Draining);
            self.release_unless_back(core, batch, lease_owner, back);
        }
        self.drained.push(done);
    }

    /// Gives back what a holder that is gone holds. Attempts of streams count, unless the server ended them; those of
    /// Receive never do, because only calls whose answer was not handed over give anything back.
    fn release(&mut self, core: &mut State, batch: &mut Batch, lease_owner: LeaseOwnerId, counted: bool) {
        let unsettled = self.departed.remove(&lease_owner).unwrap_or_default();
        let Some((queue, kind)) = core.replica.engine.find_lease_owner(lease_owner) else { return };
        let charged = match kind {
            LeaseOwner::Stream(_) if counted => unsettled.charged(&core.replica.engine, queue, lease_owner),
            LeaseOwner::Stream(_) | LeaseOwner::Receive(_) => CountedAttempts::None,
        };
        self.give_back(core, batch, queue, lease_owner, charged);
    }

    /// Gives back what a holder has that is gone: the first part at once, the rest with the next entries.
    fn give_back(
        &mut self,
        core: &mut State,
        batch: &mut Batch,
        queue: QueueId,
        lease_owner: LeaseOwnerId,
        charged: CountedAttempts,
    ) {
        if batch.has_room() {
            self.give_back_part(core, batch, GoneHolder { queue, lease_owner, charged });
        } else {
            self.leaving.push_back(GoneHolder { queue, lease_owner, charged });
        }
    }

    fn give_back_part(&mut self, core: &mut State, batch: &mut Batch, leaving: GoneHolder) {
        let GoneHolder { queue, lease_owner, charged } = &leaving;
        let (queue, lease_owner, charged) = (*queue, *lease_owner, charged.clone());
        core.act(batch, Command::Release { queue, lease_owner, counted: charged, limit: PART });
        if core.replica.engine.find_lease_owner(lease_owner).is_some() {
            self.leaving.push_back(leaving);
        }
    }

    /// Gives back the next part of what somebody had who is gone. Whether there was any.
    pub(crate) fn go_on(&mut self, core: &mut State, batch: &mut Batch) -> bool {
        let Some(leaving) = self.leaving.pop_front() else { return false };
        self.give_back_part(core, batch, leaving);
        true
    }

    /// Tells those who wait until everybody has left.
    pub(crate) fn all_left(&mut self, batch: &mut Batch) {
        batch.outgoing.extend(self.drained.drain(..).map(Outgoing::Drained));
    }

    /// Takes back what was not sent in time or before its stream ended, and lets go what else such streams held; whether that
    /// was all.
    pub(crate) fn take_back_unsent(&mut self, core: &mut State, batch: &mut Batch) -> bool {
        for _ in 0..LOOKS_MAX {
            if !batch.has_room() {
                break;
            }
            let engine = &core.replica.engine;
            let is_ordered = |queue| engine.queue(queue).is_some_and(Queue::is_ordered);
            let Some(withdrawn) = core.parcels.withdraw(batch.now, PART, is_ordered) else {
                return true;
            };
            let Withdrawn { queue, lease_refs, left } = withdrawn;
            if !lease_refs.is_empty() {
                let (retry, reason) = (Retry::Unstarted, "".into());
                core.act(batch, Command::Nack { queue, lease_refs, retry, reason });
            }
            if let Some(lease_owner) = left {
                self.release(core, batch, lease_owner, true);
            }
        }
        core.parcels.next().is_none_or(|at| at > batch.now)
    }

    /// When the next consumer is waited for no longer.
    pub(crate) fn next_absent(&self, core: &State) -> Option<Timestamp> {
        let engine = &core.replica.engine;
        let old = engine.has_old_sessions().then(|| engine.record().sessions_until);
        self.absent.next().into_iter().chain(old).min()
    }

    /// Gives back the messages of those that did not come back in time.
    pub(crate) fn give_up_absent(&mut self, core: &mut State, batch: &mut Batch) {
        while batch.has_room()
            && let Some(lease_owner) = self.absent.next_late(batch.now)
        {
            self.release(core, batch, lease_owner, false);
        }
        let over = core.replica.engine.record().sessions_until <= batch.now;
        if over && batch.has_room() && core.replica.engine.has_old_sessions() {
            core.act(batch, Command::ReleaseOldStreams { limit: PART, sessions: true });
        }
    }
}

/// Streams that the server ended, and until when their messages wait.
#[derive(Debug, Default)]
pub(crate) struct DetachedSessions {
    until: BTreeSet<(Timestamp, LeaseOwnerId)>,
    holders: HashSet<LeaseOwnerId>,
}

impl DetachedSessions {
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
    pub(crate) refused: Vec<FailedReceipt>,
}

/// A stream begins. If it is that of a session, it takes over the messages that its consumer still has.
pub(crate) fn resume(
    core: &mut State,
    batch: &mut Batch,
    queue: QueueId,
    lease_owner: LeaseOwnerId,
    terms: &ConsumerOptions,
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
pub(crate) fn may_return(core: &State, who: &Consumer) -> bool {
    who.session.is_some() && core.settings.session_grace_ms > 0
}
