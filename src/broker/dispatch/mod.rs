//! Leases ready messages to consumers, in the entry that made that possible. `deal` lists the messages, and `dispatch` says whose turn it is.

pub(super) mod consumers;
pub(super) mod delivery;
mod keyed;
pub(super) mod read_ahead;
pub(super) mod ring;
pub(super) mod streams;

use std::collections::{BTreeSet, HashMap};

use bbq_engine::{GrantedLease, Outcome, Queue};
use bbq_store::{Lookup, Pressure, Store};
use bbq_types::{
    Attempt, Command, DeliveryState, Epoch, LeaseCandidate, LeaseOwnerId, LeaseTerms, MessageRef,
    OrderingKey, Priority, QueueId, Receipt, Sequence, StoredMessage, SubQueue, SubQueueId, Timestamp,
};

use self::consumers::{ConnectedConsumer, DeliveryChannel, QueueConsumers};
use self::delivery::{Delivery, StreamEvent};
use self::read_ahead::{ReadAhead, wanted};
use self::ring::Selector;
use super::batch::{Batch, Outgoing};
use super::error::Stopped;
use super::events::{BrokerEvent, DiskRead, ReadResult};
use super::gauges;
use super::maintenance::expiry::{Expiry, expire, is_over};
use super::state::State;
use super::usage::{QueueRoom, may_wake, room_for, stop_blocking, stop_tracking, wake_those_with_room};

/// Reads after which a Receive call that has waited long enough is answered, whatever else there is to read.
const LAST_READS: u64 = 16;
/// The most grants of a queue in one entry, with what has expired between them.
const ROUNDS_MAX: usize = 1024;

/// The state of a queue after one grant.
struct Round {
    /// The next message is on disk.
    cold: bool,
    /// There is more, behind an expired message.
    again: bool,
    /// Messages were stepped over.
    blocked: bool,
}

/// Receive calls that want an answer now, even an empty one.
#[derive(Default)]
pub(crate) struct Dispatcher {
    /// The queues where they wait.
    last_calls: BTreeSet<QueueId>,
}

impl Dispatcher {
    /// Hands out what can be handed out.
    pub(crate) fn dispatch(&mut self, core: &mut State, expiry: &mut Expiry, batch: &mut Batch) {
        if matches!(core.replica.store.pressure(), Pressure::Leases) {
            // A caller that doesn't want to wait is told that there is nothing now.
            for id in std::mem::take(&mut self.last_calls) {
                self.answer_last_calls(core, batch, id);
            }
            return;
        }
        wake_those_with_room(core);
        for _ in 0..core.to_dispatch.len() {
            if !batch.has_room() {
                break;
            }
            let Some(id) = core.to_dispatch.next() else { break };
            if core.replica.store.may_lease(id) {
                self.dispatch_queue(core, batch, id);
            } else {
                core.to_dispatch.wait_for_checkpoint(id);
                self.answer_last_calls(core, batch, id);
            }
            expiry.watch(core, batch, id, None);
        }
    }

    fn dispatch_queue(&mut self, core: &mut State, batch: &mut Batch, id: QueueId) {
        let (mut cold, mut blocked, mut rounds) = (false, false, 0);
        while let Some(round) = deal_round(core, batch, id) {
            cold = round.cold;
            blocked |= round.blocked;
            rounds += 1;
            if !round.again {
                break;
            }
            if rounds == ROUNDS_MAX || batch.bytes() >= core.settings.entry_bytes || !batch.has_room() {
                core.to_dispatch.insert(id);
                break;
            }
        }
        if rounds > 0 {
            if core.consumers.of_queue(id).is_some_and(|group| group.dispatch.waits_for_time()) {
                core.to_dispatch.wait_for_time(id);
            }
            read_ahead(core, batch, id, cold, blocked);
            self.answer_last_calls(core, batch, id);
        }
    }

    /// Answers Receive calls that have waited long enough, once nothing that is being read could still be theirs, or enough was
    /// read that was not.
    fn answer_last_calls(&mut self, core: &mut State, batch: &mut Batch, id: QueueId) {
        let Some(group) = core.consumers.of_queue_mut(id) else { return };
        let (loading, reads) = (group.ahead.is_loading(), group.ahead.reads());
        let due = |&mut (_, begun): &mut (LeaseOwnerId, u64)| !loading || reads > begun + LAST_READS;
        let due: Vec<_> = group.last_calls.extract_if(.., due).collect();
        if group.last_calls.is_empty() {
            self.last_calls.remove(&id);
        } else {
            self.last_calls.insert(id);
        }
        for (lease_owner, _) in due {
            hand_over(core, batch, lease_owner, Vec::new());
        }
    }

    /// A Receive call has waited long enough.
    pub(crate) fn last_call(&mut self, core: &mut State, lease_owner: LeaseOwnerId) {
        let Some(queue) = core.consumers.consumer(lease_owner).map(|consumer| consumer.queue) else { return };
        if let Some(group) = core.consumers.of_queue_mut(queue) {
            group.last_calls.push((lease_owner, group.ahead.reads()));
            core.to_dispatch.insert(queue);
            self.last_calls.insert(queue);
        }
    }
}

/// Whether queues wait to be dispatched, and may be.
pub(crate) fn has_to_dispatch(core: &State) -> bool {
    let more = !core.to_dispatch.is_empty() || may_wake(core);
    more && !matches!(core.replica.store.pressure(), Pressure::Leases)
}

/// Deals as far as one grant goes; nothing if there is nobody to deal to.
fn deal_round(core: &mut State, batch: &mut Batch, id: QueueId) -> Option<Round> {
    let (epoch, now) = (core.replica.engine.record().epoch, batch.now);
    let QueueRoom { known, blocked } = room_for(core, id);
    let limits = PassLimits { tracked: usize::try_from(known).unwrap_or(usize::MAX), blocked };
    let queue = core.replica.engine.queue(id)?;
    let group = core.consumers.of_queue_mut(id)?;
    group.dispatch.pass_time(now);
    if queue.settings().single_active_consumer {
        group.dispatch.keep_active(core.replica.engine.any_session_owner(id), epoch);
    }
    let mut deal = plan_pass(&core.replica.store, queue, (epoch, now), limits, group);
    let (no_room_to_track, no_room_to_block) = (deal.no_room_to_track, deal.no_room_to_block);
    if deal.candidates.len() >= PICKS_MAX {
        core.to_dispatch.insert(id);
    }
    let blocked = deal.candidates.iter().any(|pick| pick.terms_index.is_none());
    let round = Round { cold: deal.cold, again: deal.again, blocked };
    if !deal.over.is_empty() {
        expire(core, batch, id, std::mem::take(&mut deal.over));
    }
    if !deal.candidates.is_empty() {
        grant(core, batch, id, deal);
        core.took_turns(id);
    }
    if no_room_to_track {
        stop_tracking(core, id, now);
    }
    if no_room_to_block {
        stop_blocking(core, id, now);
    }
    Some(round)
}

fn grant(core: &mut State, batch: &mut Batch, id: QueueId, deal: DispatchPass) {
    let DispatchPass { takers, candidates, messages, .. } = deal;
    let Some(queue) = core.replica.engine.queue(id) else { return };
    let (standard, leases) = (queue.record().settings.lease_duration, !queue.at_most_once());
    let attempts_max = queue.settings().max_attempts;
    let offers: Vec<LeaseTerms> =
        takers.iter().filter_map(|&taker| core.consumers.offer(taker, standard)).collect();
    debug_assert_eq!(offers.len(), takers.len(), "whoever was dealt to is there");
    let ends: Vec<_> = offers.iter().map(|offer| leases.then(|| batch.now.after(offer.duration))).collect();
    let outcome =
        core.act(batch, Command::Lease { queue: id, terms: offers, candidates: candidates.clone() });
    let mut granted = match outcome {
        Outcome::Leased(granted) => granted.into_iter().peekable(),
        _ => Vec::new().into_iter().peekable(),
    };
    let epoch = core.replica.engine.record().epoch;
    let (mut delivered, mut again) = (0, 0);
    let mut hands: Vec<Vec<Delivery>> = takers.iter().map(|_| Vec::new()).collect();
    for (pick, message) in candidates.into_iter().zip(messages) {
        let Some(place) = pick.terms_index else { continue };
        let place = usize::try_from(place).unwrap_or(usize::MAX);
        let (Some(&taker), Some(hand)) = (takers.get(place), hands.get_mut(place)) else { continue };
        let Some(GrantedLease { attempt, sequence, counted }) =
            granted.next_if(|granted| granted.sequence == pick.sequence)
        else {
            if let Some(group) = core.consumers.of_queue_mut(id) {
                group.dispatch.untaken(taker, pick.size);
            }
            continue;
        };
        delivered += 1;
        again += u64::from(attempt > Attempt(1));
        let receipt = Receipt { queue: id, sequence, attempt, epoch };
        hand.push(Delivery {
            receipt,
            attempt: counted,
            is_last_attempt: attempts_max > 0 && counted >= attempts_max,
            lease_expires_at: ends.get(place).copied().flatten(),
            message,
        });
    }
    gauges::delivered(delivered, again);
    let activity = core.stats.of(id);
    activity.delivered += delivered;
    activity.redelivered += again;
    for (taker, hand) in takers.into_iter().zip(hands) {
        if !hand.is_empty() {
            hand_over(core, batch, taker, hand);
        }
    }
}

fn hand_over(core: &mut State, batch: &mut Batch, lease_owner: LeaseOwnerId, deliveries: Vec<Delivery>) {
    let Some(ConnectedConsumer { line, unsent, unsettled, queue, .. }) =
        core.consumers.consumer_mut(lease_owner)
    else {
        return;
    };
    let sent = deliveries.iter().map(|delivery| (delivery.receipt.sequence, delivery.receipt.attempt));
    unsettled.add(core.replica.engine.queue(*queue), lease_owner, sent);
    match line {
        DeliveryChannel::Stream(line) => {
            let parcels = core.parcels.pack(lease_owner, unsent, deliveries);
            batch
                .outgoing
                .extend(parcels.map(|it| Outgoing::ToStream(line.clone(), StreamEvent::DeliveryBatch(it))));
        }
        DeliveryChannel::Receive { .. } => {
            let parcel = core.parcels.pack_one(lease_owner, unsent, deliveries);
            if let Some(DeliveryChannel::Receive { reply }) =
                core.consumers.leave(lease_owner).map(|gone| gone.line)
            {
                batch.outgoing.push(Outgoing::answer(reply, Ok(parcel)));
            }
        }
    }
}

/// Asks for a read of what the queue needs next, unless one is running or enough is there.
fn read_ahead(core: &mut State, batch: &mut Batch, id: QueueId, cold: bool, blocked: bool) {
    let Some(queue) = core.replica.engine.queue(id) else { return };
    let Some(group) = core.consumers.of_queue_mut(id) else { return };
    if group.ahead.bytes() > 0 {
        let within = group.ahead.bytes() <= core.settings.read_ahead_bytes;
        let first = |sub_queue: SubQueue| match sub_queue.is_delayed() {
            true => Sequence(u64::MAX),
            false => queue.sub_queue(sub_queue.priority()).cursor,
        };
        group.ahead.forget(first, |sequence| {
            queue.delivery_state(sequence).is_some_and(DeliveryState::is_ready)
                || (within && queue.is_blocked(sequence))
        });
    }
    if group.ahead.is_loading() || (!cold && group.ahead.bytes() == 0) {
        return;
    }
    let window = core.settings.read_ahead_bytes;
    if !cold && group.ahead.bytes() > window / 2 {
        return;
    }
    let total = core.consumers.read_ahead_bytes();
    let bytes = if total < core.settings.read_ahead_total_bytes { window } else { 1 };
    let Some(group) = core.consumers.of_queue_mut(id) else { return };
    let Some(wanted) = wanted(&core.replica.store, queue, group, bytes, blocked) else { return };
    group.ahead.started(bytes);
    batch.reads.push(DiskRead::Messages { queue: id, wanted, notice: BrokerEvent::ReadResult });
}

/// Takes what was read. What is ready and in no overlay is on disk; if it is not, something confirmed is lost, and to
/// go on would hide it.
pub(crate) fn on_loaded(core: &mut State, loaded: ReadResult) -> Result<(), Stopped> {
    core.check_found(&loaded)?;
    let ReadResult { queue: id, sub_queue, first, kind, messages } = loaded;
    let messages = messages.map_err(|error| Stopped::Store(error.into()))?;
    if let Some(group) = core.consumers.of_queue_mut(id) {
        group.ahead.finished(sub_queue, first, kind, messages);
        core.to_dispatch.insert(id);
    }
    Ok(())
}

/// The most messages that one pass hands out, so that an entry stays small.
pub(crate) const PICKS_MAX: usize = 2048;

/// The result of one pass over a queue.
#[derive(Default)]
pub struct DispatchPass {
    /// The consumers that get messages.
    pub takers: Vec<LeaseOwnerId>,
    places: HashMap<LeaseOwnerId, u32>,
    /// The messages in order, each with the index of its consumer in `takers`.
    pub candidates: Vec<LeaseCandidate>,
    pub(crate) messages: Vec<StoredMessage>,
    /// Expired messages that were found before the first pick.
    pub over: Vec<MessageRef>,
    /// An expired message was found behind others, which have to go first.
    pub again: bool,
    /// How many deleted messages were met behind others.
    deleted: usize,
    /// Something ready was met that is on disk.
    pub(crate) cold: bool,
    /// Messages among these that become known one by one, and whether there was no room for one more.
    pub(crate) fresh: usize,
    pub(crate) no_room_to_track: bool,
    /// There was no room for one more blocked message.
    pub(crate) no_room_to_block: bool,
}

impl DispatchPass {
    pub(crate) fn len(&self) -> usize {
        self.candidates.len()
    }

    /// Whether there is no room for one more message that is known one by one.
    pub(crate) fn has_no_room(&mut self, most: usize) -> bool {
        self.no_room_to_track = self.fresh >= most;
        self.no_room_to_track
    }

    /// A message is not handed out, because its time is over. It can go only once those before it have.
    pub(crate) fn expire(&mut self, pick: MessageRef) -> Flow {
        if !self.candidates.is_empty() || self.over.len() >= PICKS_MAX {
            self.again = true;
            return Flow::Stop;
        }
        self.over.push(pick);
        Flow::On
    }

    /// A deleted message is not handed out. It goes by itself if it is in front, or else with the next one that is handed out.
    pub(crate) fn pass(&mut self, pick: MessageRef) -> Flow {
        if self.candidates.is_empty() {
            return self.expire(pick);
        }
        self.deleted += 1;
        self.again = self.deleted >= PICKS_MAX;
        if self.again { Flow::Stop } else { Flow::On }
    }

    /// To a holder, or to nobody: then it is blocked.
    pub(crate) fn give(
        &mut self,
        lease_owner: Option<LeaseOwnerId>,
        sub_queue: SubQueue,
        key: Option<OrderingKey>,
        message: StoredMessage,
    ) {
        let offer = lease_owner.map(|lease_owner| {
            let next = u32::try_from(self.takers.len()).expect("no more takers than picks");
            let offer = *self.places.entry(lease_owner).or_insert(next);
            if offer == next {
                self.takers.push(lease_owner);
            }
            offer
        });
        let (sequence, size, priority) = (message.sequence, message.content.size(), sub_queue.priority());
        self.candidates.push(LeaseCandidate { sequence, size, terms_index: offer, priority, key });
        self.messages.push(message);
    }
}

/// The in-memory messages that a dispatch pass can read. The engine's scripts implement it without a store.
pub trait MessageSource {
    /// See [`Store::lookup`].
    fn lookup(&self, sub_queue: SubQueueId, sequence: Sequence) -> Lookup;
    /// See [`Store::cold_end`].
    fn cold_end(&self, sub_queue: SubQueueId) -> Sequence;
    /// See [`Store::hot_from`].
    fn hot_from(&self, sub_queue: SubQueueId, from: Sequence) -> impl Iterator<Item = StoredMessage>;
}

impl MessageSource for Store {
    fn lookup(&self, sub_queue: SubQueueId, sequence: Sequence) -> Lookup {
        Self::lookup(self, sub_queue, sequence)
    }

    fn cold_end(&self, sub_queue: SubQueueId) -> Sequence {
        Self::cold_end(self, sub_queue)
    }

    fn hot_from(&self, sub_queue: SubQueueId, from: Sequence) -> impl Iterator<Item = StoredMessage> {
        Self::hot_from(self, sub_queue, from)
    }
}

/// How many more messages a pass may make the engine keep in memory.
#[derive(Clone, Copy, Debug)]
pub struct PassLimits {
    pub tracked: usize,
    pub blocked: u64,
}

/// Decides which messages of `queue` to expire, lease and block next, and charges the consumers' credit.
/// The caller applies the result as an `Expire` command followed by a `Lease` command.
pub fn plan_pass(
    store: &impl MessageSource,
    queue: &Queue,
    (epoch, now): (Epoch, Timestamp),
    limits: PassLimits,
    group: &mut QueueConsumers,
) -> DispatchPass {
    if queue.is_by_key() {
        keyed::deal(store, queue, (epoch, now), (limits.blocked, limits.tracked), group)
    } else {
        plan_unkeyed_pass(store, queue, (epoch, now), limits.tracked, group)
    }
}

/// One pass over a queue, after which at most `most` more messages are known one by one.
fn plan_unkeyed_pass(
    store: &impl MessageSource,
    queue: &Queue,
    (epoch, now): (Epoch, Timestamp),
    most: usize,
    group: &mut QueueConsumers,
) -> DispatchPass {
    let mut deal = DispatchPass::default();
    let lasts = !queue.at_most_once();
    let QueueConsumers { dispatch, ahead, .. } = group;
    let mut dealer = Selector::new(queue, epoch);
    let (barrier, expires) = (queue.fifo_barrier(), queue.may_expire());
    for priority in queue.ready_priorities() {
        let go = walk_ready((store, queue, priority), ahead, |step| {
            if deal.candidates.len() >= PICKS_MAX || !dealer.hungry(dispatch) {
                return Flow::Stop;
            }
            let (sub_queue, message) = match step {
                Step::Ready(sub_queue, message) => (sub_queue, message),
                Step::Alone if dealer.has_idle(dispatch, now) => return Flow::On,
                Step::Alone => return Flow::Past,
                Step::Cold => {
                    deal.cold = true;
                    return Flow::Stop;
                }
            };
            if barrier.is_some_and(|barrier| message.sequence >= barrier) {
                return Flow::Stop;
            }
            let size = message.content.size();
            if queue.is_deleted(priority, message.sequence) {
                return deal.pass(MessageRef { sequence: message.sequence, size, priority });
            }
            let fresh = lasts && queue.is_untracked(sub_queue, message.sequence);
            if fresh && deal.has_no_room(most) {
                return Flow::Stop;
            }
            if expires && is_over(queue, &message, now) {
                deal.fresh += usize::from(fresh);
                return deal.expire(MessageRef { sequence: message.sequence, size, priority });
            }
            let lease_owner = if queue.needs_isolation(message.sequence) {
                dealer.deal_alone(dispatch, size)
            } else {
                dealer.deal(dispatch, size)
            };
            let Some(lease_owner) = lease_owner else { return Flow::Stop };
            deal.fresh += usize::from(fresh);
            deal.give(Some(lease_owner), sub_queue, None, message);
            Flow::On
        });
        if go == Flow::Stop {
            break;
        }
    }
    deal
}

/// One step of a walk over a queue.
pub(crate) enum Step {
    /// A message that is ready.
    Ready(SubQueue, StoredMessage),
    /// A message that was not read yet.
    Cold,
    /// The next message goes alone.
    Alone,
}

/// Tells a walk how to continue after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    On,
    Stop,
    /// The message that goes alone waits, and the walk continues with the others.
    Past,
}

/// Walks through what is ready of one priority, in the order of delivery, until it is told to stop, or told so by what it met.
pub(crate) fn walk_ready(
    (store, queue, priority): (&impl MessageSource, &Queue, Priority),
    ahead: &mut ReadAhead,
    mut step: impl FnMut(Step) -> Flow,
) -> Flow {
    let id = queue.record().id;
    for sequence in queue.requeued_of(priority) {
        if queue.needs_isolation(sequence) {
            match step(Step::Alone) {
                Flow::On => {}
                Flow::Stop => return Flow::Stop,
                // They are the last of what came back.
                Flow::Past => break,
            }
        }
        let sub_queue = queue
            .delivery_state(sequence)
            .map_or(SubQueue::of(priority), |delivery_state| delivery_state.sub_queue);
        let found = match store.lookup(SubQueueId::new(id, sub_queue), sequence) {
            Lookup::Hot(message) => Some(message),
            Lookup::Cold => ahead.get(sub_queue, sequence).cloned(),
            Lookup::Gone => unreachable!("a ready message is in the store"),
        };
        let Some(message) = found else { return step(Step::Cold) };
        if step(Step::Ready(sub_queue, message)) == Flow::Stop {
            return Flow::Stop;
        }
        ahead.take(sub_queue, sequence);
    }
    walk_untracked((store, queue, priority), ahead, step)
}

/// Walks through what is untracked of one priority.
pub(crate) fn walk_untracked(
    (store, queue, priority): (&impl MessageSource, &Queue, Priority),
    ahead: &mut ReadAhead,
    mut step: impl FnMut(Step) -> Flow,
) -> Flow {
    let record = queue.sub_queue(priority);
    let (sub_queue, mut left, mut from) = (SubQueue::of(priority), record.messages, record.cursor);
    let id = SubQueueId::new(queue.record().id, sub_queue);
    let cold_end = store.cold_end(id);
    while left > 0 && from < cold_end {
        let Some(message) = ahead.next(sub_queue, from).cloned() else { return step(Step::Cold) };
        let sequence = message.sequence;
        if step(Step::Ready(sub_queue, message)) == Flow::Stop {
            return Flow::Stop;
        }
        ahead.take(sub_queue, sequence);
        from = sequence.next();
        left -= 1;
    }
    if left == 0 {
        return Flow::On;
    }
    for message in store.hot_from(id, from) {
        if step(Step::Ready(sub_queue, message)) == Flow::Stop {
            return Flow::Stop;
        }
        left -= 1;
    }
    assert!(left == 0, "{left} messages of {id:?} are neither in memory nor in a state file");
    Flow::On
}
