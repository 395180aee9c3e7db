//! Picks the consumer for the next message of one queue: round-robin among those with credit.
//!
//! Only the leader decides this: it becomes state through the grant that follows. A consumer without credit is not in the ring.
//! So ten thousand waiting consumers cost nothing, and one message wakes one of them. A message for one specific consumer skips the ring.
//!
//! Credit limits the messages that a consumer holds, and also those that its transport has not taken. A lease may end before that.
//!
//! A consumer may hold several messages of one order. A consumer that works on several at once would mix them up.
//! So it gets the next only after it has settled the one before.
//!
//! A consumer that let a lease run out may be dead. It gets nothing until its transport would have noticed.
//! Then it gets one message at a time until it settles one. So a dead or hanging consumer uses up few attempts.
//! A late ack shows that the consumer is alive, and delivery resumes at once.
//!
//! Some messages go alone: to a consumer that holds nothing, and that gets nothing more until it has settled them.
//! If all consumers are busy, one of them gets nothing new for a while. Otherwise such a message could wait for ever.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bbq_engine::{Eligibility, Queue};
use bbq_types::{Credit, Duration, Epoch, LeaseOwnerId, Sequence, Timestamp};

use super::delivery::Unsent;

/// Consumers that are looked at to find one that holds nothing.
const LOOKS: usize = 64;

/// The consumers that may take a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Candidates {
    /// Everyone in turn.
    All,
    /// The one that has been there longest, over all streams of its session.
    Oldest,
    /// This one, which has what comes before it.
    Holder(LeaseOwnerId),
}

/// The consumers of one queue.
#[derive(Debug, Default)]
pub struct ConsumerRing {
    takers: HashMap<LeaseOwnerId, ConsumerSlot>,
    /// The same in the order in which they came.
    arrivals: BTreeMap<u64, LeaseOwnerId>,
    arrived: u64,
    /// Takers that may have credit, next first. May name some that have left.
    ring: VecDeque<LeaseOwnerId>,
    /// Takers that had no room for the bytes of a message, and how many bytes they have left for smaller ones.
    tight: BTreeSet<(u64, LeaseOwnerId)>,
    kept_free: Reserved,
    silence: Probation,
    /// The single active consumer, which may have come back later than others.
    active: Option<LeaseOwnerId>,
    /// It still has messages, and is not back yet.
    awaits_active: bool,
}

impl ConsumerRing {
    /// A consumer comes. It holds something already if it has come back. With a limit of no messages it gets nothing.
    pub fn join(&mut self, lease_owner: LeaseOwnerId, limit: Credit, held: Credit, unsent: Arc<Unsent>) {
        let arrival = self.arrived;
        self.arrived += 1;
        self.arrivals.insert(arrival, lease_owner);
        let (signs, place) = (Liveness::Works, SlotPosition::Out);
        let (alone, works_at_once) = (false, false);
        self.takers.insert(
            lease_owner,
            ConsumerSlot { limit, held, unsent, signs, alone, works_at_once, place, arrival },
        );
        self.again(lease_owner);
    }

    /// A consumer works on several messages at once.
    pub fn works_at_once(&mut self, lease_owner: LeaseOwnerId) {
        if let Some(taker) = self.takers.get_mut(&lease_owner) {
            taker.works_at_once = true;
        }
    }

    /// A consumer goes.
    pub fn leave(&mut self, lease_owner: LeaseOwnerId) {
        if let Some(gone) = self.takers.remove(&lease_owner) {
            self.arrivals.remove(&gone.arrival);
            self.tight.remove(&(gone.free_bytes(), lease_owner));
        }
        if self.kept_free.lease_owner() == Some(lease_owner) {
            self.kept_free.end();
        }
        if self.ring.len() > 64 && self.ring.len() > 2 * self.takers.len() {
            self.ring.retain(|lease_owner| self.takers.contains_key(lease_owner));
        }
    }

    /// A consumer no longer holds a message of `size` bytes.
    pub fn freed(&mut self, lease_owner: LeaseOwnerId, size: u32) {
        self.again(lease_owner);
        let Some(taker) = self.takers.get_mut(&lease_owner) else { return };
        taker.held.messages = taker.held.messages.saturating_sub(1);
        taker.held.bytes = taker.held.bytes.saturating_sub(u64::from(size));
        taker.alone &= taker.held.messages > 0;
    }

    /// The same, because the lease of message `sequence` ran out.
    pub fn ran_out(&mut self, lease_owner: LeaseOwnerId, (sequence, size): (Sequence, u32), now: Timestamp) {
        self.freed(lease_owner, size);
        let Some(taker) = self.takers.get_mut(&lease_owner) else { return };
        if taker.signs == Liveness::Works {
            taker.signs = Liveness::Silent;
            self.silence.begins(lease_owner, now);
        }
        self.silence.loses(lease_owner, sequence);
    }

    /// The same, because the consumer settled it. Returns whether a lease of it had run out before.
    pub fn settled(&mut self, lease_owner: LeaseOwnerId, size: u32) -> bool {
        let taker = self.takers.get_mut(&lease_owner);
        let before = taker.map(|taker| std::mem::replace(&mut taker.signs, Liveness::Works));
        self.freed(lease_owner, size);
        before.is_some_and(|signs| signs != Liveness::Works)
    }

    /// A message was acked. If its lease had run out, its consumer is slow, not dead. Returns that consumer.
    pub fn acked(&mut self, sequence: Sequence) -> Option<LeaseOwnerId> {
        let lease_owner = self.silence.acked(sequence)?;
        self.takers.get_mut(&lease_owner)?.signs = Liveness::Works;
        self.again(lease_owner);
        Some(lease_owner)
    }

    /// A consumer does not get a message of `size` bytes that it was to take.
    pub fn untaken(&mut self, lease_owner: LeaseOwnerId, size: u32) {
        self.freed(lease_owner, size);
        if let Some(taker) = self.takers.get(&lease_owner) {
            // It is in the ring again.
            let _ = taker.unsent.sent(Credit { messages: 1, bytes: u64::from(size) });
        }
    }

    /// A consumer may have room that it did not have before.
    pub fn again(&mut self, lease_owner: LeaseOwnerId) {
        let Some(taker) = self.takers.get_mut(&lease_owner).filter(|taker| taker.limit.messages > 0) else {
            return;
        };
        match taker.place {
            SlotPosition::Ring => return,
            SlotPosition::Tight => _ = self.tight.remove(&(taker.free_bytes(), lease_owner)),
            SlotPosition::Out => {}
        }
        taker.place = SlotPosition::Ring;
        self.ring.push_back(lease_owner);
    }

    /// Picks the consumer for the next message, of `size` bytes. The message counts as held from now on.
    /// Consumers with too little credit leave the ring until credit comes back or a smaller message comes.
    pub fn take(&mut self, size: u32) -> Option<LeaseOwnerId> {
        // One for each message: so a large one puts no more out of the ring than came into it.
        if let Some(&(free, lease_owner)) = self.tight.last()
            && free >= u64::from(size)
        {
            self.again(lease_owner);
        }
        while let Some(lease_owner) = self.ring.pop_front() {
            let Some(taker) = self.takers.get_mut(&lease_owner) else { continue };
            if self.kept_free.lease_owner() == Some(lease_owner) {
                taker.place = SlotPosition::Out;
                continue;
            }
            if taker.fits(size) {
                taker.take(size);
                taker.place = if taker.has_messages_left() { SlotPosition::Ring } else { SlotPosition::Out };
                if taker.place == SlotPosition::Ring {
                    self.ring.push_back(lease_owner);
                }
                return Some(lease_owner);
            }
            taker.place = SlotPosition::Out;
            if taker.has_messages_left() && !taker.has_bytes_left(size) {
                taker.place = SlotPosition::Tight;
                self.tight.insert((taker.free_bytes(), lease_owner));
            }
        }
        None
    }

    /// Picks a consumer from `among` for the next message, of `size` bytes. The message counts as held from now on.
    pub fn take_among(&mut self, among: Candidates, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = match among {
            Candidates::All => return self.take(size),
            Candidates::Oldest => self.oldest()?,
            Candidates::Holder(lease_owner) => {
                Some(lease_owner).filter(|&lease_owner| self.may_have_more(lease_owner))?
            }
        };
        if self.kept_free.lease_owner() == Some(lease_owner) || !self.takers.get(&lease_owner)?.fits(size) {
            return None;
        }
        // Its free bytes change, and so does its position in `tight`.
        self.again(lease_owner);
        self.takers.get_mut(&lease_owner)?.take(size);
        Some(lease_owner)
    }

    /// Whether one of `among` can take a message that goes alone. If not, one is kept free for it from now on.
    pub fn has_idle(&mut self, among: Candidates, now: Timestamp) -> bool {
        if self.idle(among).is_some() {
            return true;
        }
        if self.kept_free.may_begin(now) {
            let first = match among {
                Candidates::All => {
                    self.ring.iter().copied().find(|lease_owner| self.takers.contains_key(lease_owner))
                }
                Candidates::Oldest => self.oldest(),
                Candidates::Holder(lease_owner) => Some(lease_owner),
            };
            if let Some(lease_owner) = first {
                self.kept_free.begin(lease_owner, now);
            }
        }
        false
    }

    /// Consumers that got nothing for long enough get messages again.
    pub fn pass_time(&mut self, now: Timestamp) {
        while let Some(lease_owner) = self.silence.next_over(now) {
            if let Some(taker) = self.takers.get_mut(&lease_owner)
                && taker.signs == Liveness::Silent
            {
                taker.signs = Liveness::Hangs;
                self.again(lease_owner);
            }
        }
        if let Some(lease_owner) = self.kept_free.gives_up(now) {
            self.again(lease_owner);
        }
    }

    /// Whether a consumer holds nothing.
    #[must_use]
    pub fn is_one_idle(&self) -> bool {
        self.idle(Candidates::All).is_some()
    }

    /// Whether a consumer gets nothing for some time.
    #[must_use]
    pub fn waits_for_time(&self) -> bool {
        self.kept_free.lease_owner().is_some() || !self.silence.is_over()
    }

    /// Picks a consumer from `among` for a message that goes alone.
    pub fn take_alone(&mut self, among: Candidates, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = self.idle(among)?;
        if let Some(kept_free) = self.kept_free.end() {
            self.again(kept_free);
        }
        self.again(lease_owner);
        let taker = self.takers.get_mut(&lease_owner)?;
        taker.take(size);
        taker.alone = true;
        Some(lease_owner)
    }

    /// A consumer that holds nothing, and to which nothing is on its way.
    fn idle(&self, among: Candidates) -> Option<LeaseOwnerId> {
        let is_idle =
            |lease_owner: &LeaseOwnerId| self.takers.get(lease_owner).is_some_and(ConsumerSlot::is_idle);
        match among {
            Candidates::All => {
                let kept_free = self.kept_free.lease_owner().filter(is_idle);
                kept_free.or_else(|| self.ring.iter().take(LOOKS).copied().find(is_idle))
            }
            Candidates::Oldest => self.oldest().filter(is_idle),
            Candidates::Holder(lease_owner) => Some(lease_owner).filter(is_idle),
        }
    }

    /// Whether any of `among` may take a message.
    #[must_use]
    pub fn hungry(&self, among: Candidates) -> bool {
        let lease_owner = match among {
            Candidates::All => return !self.ring.is_empty() || !self.tight.is_empty(),
            Candidates::Oldest => self.oldest(),
            Candidates::Holder(lease_owner) => {
                Some(lease_owner).filter(|&lease_owner| self.may_have_more(lease_owner))
            }
        };
        let taker = lease_owner.and_then(|lease_owner| self.takers.get(&lease_owner));
        taker.is_some_and(|taker| taker.has_messages_left() && taker.unsent.fits(taker.limit, 0))
    }

    /// Whether a consumer may hold several messages of one order.
    fn may_have_more(&self, lease_owner: LeaseOwnerId) -> bool {
        self.takers.get(&lease_owner).is_some_and(|taker| !taker.works_at_once)
    }

    /// A session that still has messages stays the single active consumer, whoever reconnects first.
    pub fn keep_active(&mut self, at_work: Option<(Epoch, LeaseOwnerId)>, now: Epoch) {
        let here =
            at_work.filter(|(epoch, lease_owner)| *epoch == now && self.takers.contains_key(lease_owner));
        self.awaits_active = here != at_work;
        self.active = here.map(|(_, lease_owner)| lease_owner).or(self.active);
    }

    fn oldest(&self) -> Option<LeaseOwnerId> {
        let active = self.active.filter(|lease_owner| self.takers.contains_key(lease_owner));
        active.or_else(|| self.arrivals.values().next().copied()).filter(|_| !self.awaits_active)
    }

    /// How many messages its consumers could take now, all together. O(n) in the consumers.
    #[must_use]
    pub fn free_messages(&self) -> usize {
        let free = |taker: &ConsumerSlot| {
            usize::try_from(taker.limit.messages.saturating_sub(taker.held.messages)).unwrap_or(0)
        };
        self.takers.values().map(free).sum()
    }

    /// How many consumers there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.takers.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.takers.is_empty()
    }

    /// All consumers.
    pub fn holders(&self) -> impl Iterator<Item = LeaseOwnerId> {
        self.takers.keys().copied()
    }
}

#[derive(Debug)]
struct ConsumerSlot {
    limit: Credit,
    held: Credit,
    unsent: Arc<Unsent>,
    signs: Liveness,
    /// It has a message that goes alone.
    alone: bool,
    /// It works on several messages at once.
    works_at_once: bool,
    place: SlotPosition,
    arrival: u64,
}

/// Whether a taker shows signs of life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Liveness {
    Works,
    /// A lease of it ran out just now.
    Silent,
    /// It is connected, and has settled nothing since.
    Hangs,
}

/// Where a taker waits for its next message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SlotPosition {
    Ring,
    Tight,
    /// Nowhere, until it settles something or its transport takes something.
    Out,
}

impl ConsumerSlot {
    fn has_messages_left(&self) -> bool {
        let limit = match self.signs {
            Liveness::Works => self.limit.messages,
            Liveness::Silent => 0,
            Liveness::Hangs => self.limit.messages.min(1),
        };
        !self.alone && self.held.messages < limit
    }

    /// Whether it can take a message that goes alone.
    fn is_idle(&self) -> bool {
        self.has_messages_left() && self.held.messages == 0 && self.unsent.is_empty()
    }

    fn has_bytes_left(&self, size: u32) -> bool {
        self.held.messages == 0 || u64::from(size) <= self.free_bytes()
    }

    fn free_bytes(&self) -> u64 {
        self.limit.bytes.saturating_sub(self.held.bytes)
    }

    fn fits(&self, size: u32) -> bool {
        self.has_messages_left() && self.has_bytes_left(size) && self.unsent.fits(self.limit, size)
    }

    fn take(&mut self, size: u32) {
        self.held.messages += 1;
        self.held.bytes += u64::from(size);
        self.unsent.add(size);
    }
}

/// How long such a consumer gets nothing. By then both transports have given up a peer that is dead.
const SILENT: Duration = Duration::seconds(11);
/// Messages of silent consumers that are remembered, because an ack may still come.
const LOST_MAX: usize = 4096;

#[derive(Debug, Default)]
struct Probation {
    /// Until when each gets nothing.
    until: BTreeSet<(Timestamp, LeaseOwnerId)>,
    /// The messages whose leases ran out on them.
    lost: BTreeMap<Sequence, LeaseOwnerId>,
}

impl Probation {
    fn begins(&mut self, lease_owner: LeaseOwnerId, now: Timestamp) {
        self.until.insert((now.after(SILENT), lease_owner));
    }

    fn loses(&mut self, lease_owner: LeaseOwnerId, sequence: Sequence) {
        if self.lost.len() < LOST_MAX {
            self.lost.insert(sequence, lease_owner);
        }
    }

    /// Returns the consumer whose lease ran out on this message, which was acked after all.
    fn acked(&mut self, sequence: Sequence) -> Option<LeaseOwnerId> {
        self.lost.remove(&sequence)
    }

    /// The next one that was silent for long enough. Once nobody is silent, late acks tell nothing new.
    fn next_over(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        if self.until.is_empty() {
            self.lost.clear();
        }
        let over = self.until.first().is_some_and(|&(until, _)| until <= now);
        let (_, lease_owner) = over.then(|| self.until.pop_first())??;
        Some(lease_owner)
    }

    fn is_over(&self) -> bool {
        self.until.is_empty()
    }
}

/// How long it is kept free.
const KEPT_FREE: Duration = Duration::seconds(30);
/// How long none is kept free after that, if it was in vain.
const PAUSE: Duration = Duration::seconds(270);

#[derive(Debug, Default)]
struct Reserved {
    /// Who, and until when.
    lease_owner: Option<(LeaseOwnerId, Timestamp)>,
    /// None is kept free before this time.
    not_before: Timestamp,
}

impl Reserved {
    fn lease_owner(&self) -> Option<LeaseOwnerId> {
        self.lease_owner.map(|(lease_owner, _)| lease_owner)
    }

    /// Whether one may be kept free now.
    fn may_begin(&self, now: Timestamp) -> bool {
        self.lease_owner.is_none() && now >= self.not_before
    }

    fn begin(&mut self, lease_owner: LeaseOwnerId, now: Timestamp) {
        self.lease_owner = Some((lease_owner, now.after(KEPT_FREE)));
    }

    /// The message that waited goes to somebody.
    fn end(&mut self) -> Option<LeaseOwnerId> {
        self.lease_owner.take().map(|(lease_owner, _)| lease_owner)
    }

    /// Stops keeping a consumer free once its time is up, and returns that consumer.
    fn gives_up(&mut self, now: Timestamp) -> Option<LeaseOwnerId> {
        let (lease_owner, _) = self.lease_owner.take_if(|(_, until)| *until <= now)?;
        self.not_before = now.after(PAUSE);
        Some(lease_owner)
    }
}

/// Deals the messages of one pass over a queue, one after the other.
#[derive(Clone, Copy, Debug)]
pub struct Selector {
    among: Option<Candidates>,
    /// The consumer that got a message gets the next one, too.
    in_order: bool,
    /// Dealt messages are gone at once, so no consumer holds them. Credit then limits only unsent messages.
    gone: bool,
}

impl Selector {
    /// For a pass over `queue` in `epoch`.
    #[must_use]
    pub fn new(queue: &Queue, epoch: Epoch) -> Self {
        let among = match queue.eligibility() {
            Eligibility::Anyone if queue.settings().single_active_consumer => Some(Candidates::Oldest),
            Eligibility::Anyone => Some(Candidates::All),
            Eligibility::Only(of, lease_owner) if of == epoch => Some(Candidates::Holder(lease_owner)),
            Eligibility::Only(..) | Eligibility::Nobody => None,
        };
        let gone = queue.at_most_once();
        Self { among, in_order: queue.is_fifo() && !gone, gone }
    }

    /// Whether there is anyone to deal to.
    #[must_use]
    pub fn hungry(&self, dispatch: &ConsumerRing) -> bool {
        self.among.is_some_and(|among| dispatch.hungry(among))
    }

    /// Whether this holder gets a message of `size` bytes that nobody else may get; then it counts as held from now on.
    #[must_use]
    pub fn deal_to(self, dispatch: &mut ConsumerRing, lease_owner: LeaseOwnerId, size: u32) -> bool {
        self.among.is_some() && self.take(dispatch, Candidates::Holder(lease_owner), size).is_some()
    }

    /// Whether there is anyone who can take a message that goes alone.
    pub fn has_idle(&self, dispatch: &mut ConsumerRing, now: Timestamp) -> bool {
        self.among.is_some_and(|among| dispatch.has_idle(among, now))
    }

    /// Picks the consumer for a message of `size` bytes that goes alone.
    pub fn deal_alone(&self, dispatch: &mut ConsumerRing, size: u32) -> Option<LeaseOwnerId> {
        dispatch.take_alone(self.among?, size)
    }

    /// Picks the consumer for the next message, of `size` bytes. The message counts as held from now on.
    pub fn deal(&mut self, dispatch: &mut ConsumerRing, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = self.take(dispatch, self.among?, size)?;
        if self.in_order {
            self.among = Some(Candidates::Holder(lease_owner));
        }
        Some(lease_owner)
    }

    fn take(self, dispatch: &mut ConsumerRing, among: Candidates, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = dispatch.take_among(among, size)?;
        if self.gone {
            dispatch.freed(lease_owner, size);
        }
        Some(lease_owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credit(messages: u32, bytes: u64) -> Credit {
        Credit { messages, bytes }
    }

    fn join(dispatch: &mut ConsumerRing, id: u64, credit: Credit) -> Arc<Unsent> {
        let unsent = Arc::new(Unsent::default());
        dispatch.join(LeaseOwnerId(id), credit, Credit::default(), Arc::clone(&unsent));
        unsent
    }

    fn takes(dispatch: &mut ConsumerRing, size: u32) -> Option<u64> {
        dispatch.take(size).map(|lease_owner| lease_owner.0)
    }

    #[test]
    fn messages_go_round_robin() {
        let mut dispatch = ConsumerRing::default();
        for id in 1..=3 {
            join(&mut dispatch, id, credit(2, 100));
        }
        let order: Vec<_> =
            std::iter::from_fn(|| dispatch.take(1)).map(|lease_owner| lease_owner.0).collect();
        assert_eq!(order, [1, 2, 3, 1, 2, 3]);
        assert!(!dispatch.hungry(Candidates::All));
        dispatch.untaken(LeaseOwnerId(2), 1);
        assert_eq!(dispatch.take(1), Some(LeaseOwnerId(2)));
    }

    #[test]
    fn one_message_always_fits_and_a_full_consumer_blocks_nobody() {
        let mut dispatch = ConsumerRing::default();
        join(&mut dispatch, 1, credit(10, 5));
        join(&mut dispatch, 2, credit(10, 100));
        assert_eq!(dispatch.take(50), Some(LeaseOwnerId(1)));
        assert_eq!(dispatch.take(50), Some(LeaseOwnerId(2)));
        assert_eq!(dispatch.take(50), Some(LeaseOwnerId(2)));
        assert_eq!(dispatch.take(50), None);
        dispatch.untaken(LeaseOwnerId(1), 50);
        assert_eq!(dispatch.take(50), Some(LeaseOwnerId(1)));
    }

    #[test]
    fn one_that_let_a_lease_run_out_gets_nothing_and_then_one_at_a_time_until_it_settles_one() {
        let mut dispatch = ConsumerRing::default();
        let unsent = join(&mut dispatch, 1, credit(3, 100));
        while dispatch.take(1).is_some() {}
        let _ = unsent.sent(credit(3, 3));
        (0..3).for_each(|at| dispatch.ran_out(LeaseOwnerId(1), (Sequence(at), 1), Timestamp(0)));
        dispatch.pass_time(Timestamp(SILENT.0 - 1));
        assert_eq!(dispatch.take(1), None, "it may be dead");
        assert!(dispatch.waits_for_time() && !dispatch.has_idle(Candidates::All, Timestamp(0)));
        dispatch.pass_time(Timestamp(SILENT.0));
        assert_eq!((dispatch.take(1), dispatch.take(1)), (Some(LeaseOwnerId(1)), None));
        let _ = unsent.sent(credit(1, 1));
        dispatch.settled(LeaseOwnerId(1), 1);
        let order: Vec<_> = std::iter::from_fn(|| dispatch.take(1)).collect();
        assert_eq!(order.len(), 3);
    }

    #[test]
    fn a_consumer_that_closes_gets_nothing_however_much_it_settles() {
        let mut dispatch = ConsumerRing::default();
        dispatch.join(LeaseOwnerId(1), credit(0, 0), credit(2, 2), Arc::default());
        dispatch.settled(LeaseOwnerId(1), 1);
        dispatch.ran_out(LeaseOwnerId(1), (Sequence(9), 1), Timestamp(0));
        dispatch.pass_time(Timestamp(SILENT.0));
        for among in [Candidates::All, Candidates::Oldest, Candidates::Holder(LeaseOwnerId(1))] {
            assert!(!dispatch.hungry(among) && !dispatch.has_idle(among, Timestamp(0)));
            assert_eq!(dispatch.take_among(among, 1), None);
            assert_eq!(dispatch.take_alone(among, 1), None);
        }
        assert_eq!(dispatch.free_messages(), 0);
    }

    #[test]
    fn one_that_left_gets_nothing() {
        let mut dispatch = ConsumerRing::default();
        join(&mut dispatch, 1, credit(1, 1));
        dispatch.leave(LeaseOwnerId(1));
        assert_eq!(dispatch.take(1), None);
        assert!(dispatch.is_empty());
    }

    #[test]
    fn the_oldest_takes_all_and_the_next_takes_over() {
        let mut dispatch = ConsumerRing::default();
        for id in [7, 3, 5] {
            join(&mut dispatch, id, credit(2, 100));
        }
        let take = |dispatch: &mut ConsumerRing| {
            dispatch.take_among(Candidates::Oldest, 1).map(|lease_owner| lease_owner.0)
        };
        assert_eq!([take(&mut dispatch), take(&mut dispatch), take(&mut dispatch)], [Some(7), Some(7), None]);
        assert!(!dispatch.hungry(Candidates::Oldest) && dispatch.hungry(Candidates::Holder(LeaseOwnerId(5))));
        dispatch.untaken(LeaseOwnerId(7), 1);
        assert_eq!(take(&mut dispatch), Some(7));
        dispatch.leave(LeaseOwnerId(7));
        assert_eq!(take(&mut dispatch), Some(3));
        assert_eq!(dispatch.take_among(Candidates::Holder(LeaseOwnerId(7)), 1), None);
    }

    #[test]
    fn coming_and_going_leaves_nothing_behind() {
        let mut dispatch = ConsumerRing::default();
        for id in 0..10_000 {
            join(&mut dispatch, id, credit(1, 1));
            dispatch.leave(LeaseOwnerId(id));
        }
        assert!(dispatch.ring.len() <= 65, "{}", dispatch.ring.len());
        assert!(dispatch.arrivals.is_empty());
    }

    /// The large message goes to another; the small ones behind it come to whoever has room for them, in turn.
    #[test]
    fn who_had_no_room_for_a_large_message_gets_a_smaller_one() {
        let mut dispatch = ConsumerRing::default();
        join(&mut dispatch, 1, credit(10, 10));
        assert_eq!(takes(&mut dispatch, 6), Some(1));
        assert_eq!(takes(&mut dispatch, 5), None);
        assert!(dispatch.hungry(Candidates::All));
        assert_eq!(takes(&mut dispatch, 1), Some(1));
        join(&mut dispatch, 2, credit(10, 100));
        assert_eq!(takes(&mut dispatch, 50), Some(2));
        let turns: Vec<_> = std::iter::from_fn(|| takes(&mut dispatch, 1)).take(5).collect();
        assert_eq!(turns, [2, 1, 2, 1, 2]);
    }

    /// Counted in steps, not in time: the ring and the tight ones are all that `take` walks through.
    #[test]
    fn ten_thousand_with_little_room_do_not_make_each_message_slow() {
        let mut dispatch = ConsumerRing::default();
        for id in 0..10_000 {
            join(&mut dispatch, id, credit(10, 10));
        }
        for _ in 0..10_000 {
            assert!(dispatch.take(5).is_some());
        }
        assert_eq!(dispatch.take(6), None);
        assert_eq!((dispatch.ring.len(), dispatch.tight.len()), (0, 10_000));
        for _ in 0..100 {
            assert!(dispatch.take(1).is_some());
            assert!(dispatch.ring.len() <= 1, "one came back for one message");
            assert_eq!(dispatch.take(6), None);
        }
    }

    #[test]
    fn who_gets_a_message_alone_holds_nothing_else_until_it_is_settled() {
        let mut dispatch = ConsumerRing::default();
        let unsent = join(&mut dispatch, 1, credit(3, 100));
        join(&mut dispatch, 2, credit(3, 100));
        assert_eq!([takes(&mut dispatch, 1), takes(&mut dispatch, 1)], [Some(1), Some(2)]);
        assert!(
            !dispatch.has_idle(Candidates::All, Timestamp(0)),
            "both are busy, and the first is kept free"
        );
        let others: Vec<_> = std::iter::from_fn(|| takes(&mut dispatch, 1)).collect();
        assert_eq!(others, [2, 2]);
        let _ = unsent.sent(credit(1, 1));
        dispatch.settled(LeaseOwnerId(1), 1);
        assert_eq!(takes(&mut dispatch, 1), None, "it is kept free");
        assert!(dispatch.has_idle(Candidates::All, Timestamp(0)));
        assert_eq!(dispatch.take_alone(Candidates::All, 1), Some(LeaseOwnerId(1)));
        assert_eq!(takes(&mut dispatch, 1), None, "it has one that goes alone");
        let _ = unsent.sent(credit(1, 1));
        dispatch.settled(LeaseOwnerId(1), 1);
        assert_eq!(takes(&mut dispatch, 1), Some(1));
    }

    #[test]
    fn one_that_does_not_become_free_in_time_gets_messages_again() {
        let mut dispatch = ConsumerRing::default();
        join(&mut dispatch, 1, credit(3, 100));
        assert_eq!(takes(&mut dispatch, 1), Some(1));
        assert!(!dispatch.has_idle(Candidates::All, Timestamp(0)));
        dispatch.pass_time(Timestamp(KEPT_FREE.0 - 1));
        assert_eq!(takes(&mut dispatch, 1), None);
        dispatch.pass_time(Timestamp(KEPT_FREE.0));
        assert!(!dispatch.has_idle(Candidates::All, Timestamp(KEPT_FREE.0)), "and is left alone for a while");
        assert_eq!(takes(&mut dispatch, 1), Some(1));
    }

    #[test]
    fn one_that_acks_too_late_is_not_dead() {
        let mut dispatch = ConsumerRing::default();
        let unsent = join(&mut dispatch, 1, credit(3, 100));
        while dispatch.take(1).is_some() {}
        let _ = unsent.sent(credit(3, 3));
        (0..3).for_each(|at| dispatch.ran_out(LeaseOwnerId(1), (Sequence(at), 1), Timestamp(0)));
        assert_eq!(dispatch.acked(Sequence(7)), None);
        assert_eq!(dispatch.take(1), None);
        assert_eq!(dispatch.acked(Sequence(1)), Some(LeaseOwnerId(1)));
        assert_eq!(dispatch.take(1), Some(LeaseOwnerId(1)));
    }

    #[test]
    fn one_that_works_on_several_at_once_gets_one_of_each_order() {
        let mut dispatch = ConsumerRing::default();
        for (id, at_once) in [(1, false), (2, true)] {
            join(&mut dispatch, id, credit(3, 100));
            if at_once {
                dispatch.works_at_once(LeaseOwnerId(id));
            }
            let lease_owner = Candidates::Holder(LeaseOwnerId(id));
            assert_eq!(dispatch.hungry(lease_owner), !at_once);
            assert_eq!(dispatch.take_among(lease_owner, 1).is_some(), !at_once);
        }
        assert_eq!([takes(&mut dispatch, 1), takes(&mut dispatch, 1)], [Some(1), Some(2)], "others go on");
    }

    #[test]
    fn what_the_transport_has_not_taken_counts_as_well_as_what_is_held() {
        let mut dispatch = ConsumerRing::default();
        let unsent = join(&mut dispatch, 1, credit(2, 100));
        assert_eq!([takes(&mut dispatch, 1), takes(&mut dispatch, 1)], [Some(1); 2]);
        dispatch.freed(LeaseOwnerId(1), 1);
        dispatch.freed(LeaseOwnerId(1), 1);
        assert_eq!(takes(&mut dispatch, 1), None, "both wait in memory");
        assert!(!dispatch.hungry(Candidates::Oldest));
        assert!(unsent.sent(credit(1, 1)), "the broker waits for that");
        assert!(!unsent.sent(credit(1, 1)), "it was told");
        dispatch.again(LeaseOwnerId(1));
        assert_eq!(takes(&mut dispatch, 1), Some(1));
    }
}
