//! Publishing: whatever adds messages goes in at once, or waits until room is made for it.
//!
//! A publish to a queue that others wait for waits behind them.

use std::collections::{HashMap, VecDeque};

use bbq_engine::{Outcome, PriorResult};
use bbq_types::{Command, Durability, Fanout, IdempotencyKey, Publication, Published, QueueId, SmallList};

use super::making_room::{Unready, make_room};
use super::outcomes::{durability, not_again, refusal, results, stale_receipt};
use super::routes::{copies, lease_refs};
use crate::leader::batch::Batch;
use crate::leader::calls::error::{BrokerError, Stopped};
use crate::leader::calls::publish_call::{PartResult, PublishCall};
use crate::leader::core::Core;
use crate::leader::outbox::Outgoing;
use crate::leader::prefetch::sizes::{Sizes, SizesRead};

/// Publishes that wait for room, by the queue that has none.
#[derive(Default)]
pub(crate) struct Publishing {
    waiting: HashMap<QueueId, VecDeque<PublishCall>>,
    count: usize,
    sizes: Sizes,
}

impl Publishing {
    /// How many publishes wait.
    pub(crate) fn waiting(&self) -> usize {
        self.count
    }

    /// Carries out what adds messages, or lets it wait.
    pub(crate) fn arrive(&mut self, core: &mut Core, batch: &mut Batch, call: PublishCall) {
        let Some(call) = unless_repeated(core, batch, call) else { return };
        // Behind those that came before it.
        let waits = match self.behind(core, &call) {
            Some(queue) => Some((queue, call)),
            None => attempt(core, &self.sizes, batch, call),
        };
        if let Some((queue, call)) = waits {
            self.waiting.entry(queue).or_default().push_back(call);
            self.count += 1;
        }
    }

    /// A queue that it goes to, and that others wait for.
    fn behind(&self, core: &Core, call: &PublishCall) -> Option<QueueId> {
        if self.count == 0 {
            return None;
        }
        let queues = copies(core, call).ok()?;
        queues.iter().map(|copies| copies.queue).find(|queue| self.waiting.contains_key(queue))
    }

    /// Takes sizes that were read, and goes on with what waited for them.
    pub(crate) fn sized(
        &mut self,
        core: &mut Core,
        batch: &mut Batch,
        read: SizesRead,
    ) -> Result<(), Stopped> {
        let SizesRead { sub_queue, from, sizes } = read;
        let sizes = sizes.map_err(|error| Stopped::Store(error.into()))?;
        let queue = core.replica.engine.queue(sub_queue.queue);
        if sizes.is_empty() && queue.is_some_and(|queue| queue.is_untracked(sub_queue.sub_queue, from)) {
            return Err(Stopped::Store(
                format!("message {from} of queue {} is in no state file", sub_queue.queue.0).into(),
            ));
        }
        if queue.is_some() {
            self.sizes.learn(sub_queue, from, sizes);
        }
        self.try_waiting(core, batch, sub_queue.queue);
        self.sizes.tidy(&core.replica.engine);
        Ok(())
    }

    /// Tries what waits for room in a queue, until one has to wait on.
    pub(crate) fn try_waiting(&mut self, core: &mut Core, batch: &mut Batch, id: QueueId) {
        while let Some(call) = self.waiting.get_mut(&id).and_then(VecDeque::pop_front) {
            // The first one may have waited in front of it.
            let call = unless_repeated(core, batch, call);
            match call.and_then(|call| attempt(core, &self.sizes, batch, call)) {
                Some((still, call)) if still == id => {
                    return self.waiting.entry(id).or_default().push_front(call);
                }
                // It waits for another queue now.
                Some((other, call)) => self.waiting.entry(other).or_default().push_back(call),
                None => self.count -= 1,
            }
        }
        self.waiting.remove(&id);
    }
}

/// Answers a call that was carried out before, and one of which that can't be known; gives back any other.
///
/// That is looked at before anything else: the queue, or the disk, may be full by now, or the queue gone. The answer follows the entry of the
/// first one, which was appended before, so it promises as much.
fn unless_repeated(core: &Core, batch: &mut Batch, call: PublishCall) -> Option<PublishCall> {
    let Some(id) = &call.id else { return Some(call) };
    let Some(recalled) = core.replica.engine.prior_result(id, batch.now) else { return Some(call) };
    let (result, durability) = match recalled {
        PriorResult::Completed(stored) => {
            let (copies, published) = stored.unpack();
            let results = results(core, &copies, published, &call.addresses);
            (Ok(results), durability(core, &call, &copies))
        }
        refused => (Err(not_again(id, &refused)), Durability::Synced),
    };
    answer(batch, call, result, durability);
    None
}

/// Carries it out, unless it has to wait for room in a queue: then it gives it back.
fn attempt(
    core: &mut Core,
    sizes: &Sizes,
    batch: &mut Batch,
    mut call: PublishCall,
) -> Option<(QueueId, PublishCall)> {
    let (result, durability) = match publish(core, sizes, batch, &mut call) {
        Ok((copies, published)) => {
            let results = results(core, &copies, published, &call.addresses);
            (Ok(results), durability(core, &call, &copies))
        }
        Err(Unready::Refused(error)) => (Err(error), Durability::Synced),
        Err(Unready::Later(queue)) => return Some((queue, call)),
    };
    answer(batch, call, result, durability);
    None
}

fn answer(
    batch: &mut Batch,
    call: PublishCall,
    result: Result<SmallList<PartResult>, BrokerError>,
    durability: Durability,
) {
    let answer = Outgoing::answer(call.reply, result);
    match durability {
        Durability::Synced => batch.outgoing.push(answer),
        Durability::Buffered => batch.early.push(answer),
    }
}

/// Everything is looked at before anything is done, so that a call that is refused leaves nothing in the journal. It takes the messages
/// only if it stores them.
fn publish(
    core: &mut Core,
    sizes: &Sizes,
    batch: &mut Batch,
    call: &mut PublishCall,
) -> Result<(SmallList<Fanout>, SmallList<Published>), Unready> {
    let acks = lease_refs(core, call)?;
    let copies = copies(core, call)?;
    if let Some(stale) = core.replica.engine.find_stale_ack(&acks) {
        return Err(stale_receipt(&call.acks, stale).into());
    }
    let is_transaction = matches!(call.id, Some(IdempotencyKey::Transaction(_)));
    if copies.is_empty() && acks.is_empty() && !is_transaction {
        return Ok((copies, SmallList::new()));
    }
    let messages = std::mem::take(&mut call.messages);
    let publication = Publication { id: call.id.clone(), acks, messages, fanouts: copies.clone() };
    if let Err(unready) = make_room(core, sizes, batch, call.room.owner(), &publication) {
        call.messages = publication.messages;
        return Err(unready);
    }
    let settled: Vec<_> =
        publication.acks.iter().map(|(queue, lease_refs)| (*queue, lease_refs.len() as u64)).collect();
    match core.act_for(batch, call.room.owner(), Command::Publish(publication)) {
        Outcome::Published(published) => {
            for (queue, count) in settled {
                metrics::counter!("bbq_messages_settled_total", "outcome" => "ack").increment(count);
                core.stats.of(queue).acked += count;
            }
            let stored = copies.iter().zip(&published);
            let stored = stored.map(|(copies, one)| u64::from(copies.count) - one.duplicates.len() as u64);
            metrics::counter!("bbq_messages_published_total").increment(stored.sum());
            Ok((copies, published))
        }
        Outcome::PublishFailed(why) => Err(refusal(core, call, why).into()),
        other => unreachable!("a publication has an outcome of its own: {other:?}"),
    }
}
