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

mod kept_free;
mod silence;
mod taker;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use bbq_types::{Credit, Epoch, LeaseOwnerId, Sequence, Timestamp};
use kept_free::KeptFree;
use silence::Silence;
use taker::{Signs, Taker, TakerPosition};

use super::Unsent;

/// Consumers that are looked at to find one that holds nothing.
const LOOKS: usize = 64;

/// The consumers that may take a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Among {
    /// Everyone in turn.
    All,
    /// The one that has been there longest, over all streams of its session.
    Oldest,
    /// This one, which has what comes before it.
    Holder(LeaseOwnerId),
}

/// The consumers of one queue.
#[derive(Debug, Default)]
pub struct Dispatch {
    takers: HashMap<LeaseOwnerId, Taker>,
    /// The same in the order in which they came.
    arrivals: BTreeMap<u64, LeaseOwnerId>,
    arrived: u64,
    /// Takers that may have credit, next first. May name some that have left.
    ring: VecDeque<LeaseOwnerId>,
    /// Takers that had no room for the bytes of a message, and how many bytes they have left for smaller ones.
    tight: BTreeSet<(u64, LeaseOwnerId)>,
    kept_free: KeptFree,
    silence: Silence,
    /// The single active consumer, which may have come back later than others.
    active: Option<LeaseOwnerId>,
    /// It still has messages, and is not back yet.
    awaits_active: bool,
}

impl Dispatch {
    /// A consumer comes. It holds something already if it has come back. With a limit of no messages it gets nothing.
    pub fn join(&mut self, lease_owner: LeaseOwnerId, limit: Credit, held: Credit, unsent: Arc<Unsent>) {
        let arrival = self.arrived;
        self.arrived += 1;
        self.arrivals.insert(arrival, lease_owner);
        let (signs, place) = (Signs::Works, TakerPosition::Out);
        let (alone, works_at_once) = (false, false);
        self.takers
            .insert(lease_owner, Taker { limit, held, unsent, signs, alone, works_at_once, place, arrival });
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
        if taker.signs == Signs::Works {
            taker.signs = Signs::Silent;
            self.silence.begins(lease_owner, now);
        }
        self.silence.loses(lease_owner, sequence);
    }

    /// The same, because the consumer settled it. Returns whether a lease of it had run out before.
    pub fn settled(&mut self, lease_owner: LeaseOwnerId, size: u32) -> bool {
        let taker = self.takers.get_mut(&lease_owner);
        let before = taker.map(|taker| std::mem::replace(&mut taker.signs, Signs::Works));
        self.freed(lease_owner, size);
        before.is_some_and(|signs| signs != Signs::Works)
    }

    /// A message was acked. If its lease had run out, its consumer is slow, not dead. Returns that consumer.
    pub fn acked(&mut self, sequence: Sequence) -> Option<LeaseOwnerId> {
        let lease_owner = self.silence.acked(sequence)?;
        self.takers.get_mut(&lease_owner)?.signs = Signs::Works;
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
            TakerPosition::Ring => return,
            TakerPosition::Tight => _ = self.tight.remove(&(taker.free_bytes(), lease_owner)),
            TakerPosition::Out => {}
        }
        taker.place = TakerPosition::Ring;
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
                taker.place = TakerPosition::Out;
                continue;
            }
            if taker.fits(size) {
                taker.take(size);
                taker.place =
                    if taker.has_messages_left() { TakerPosition::Ring } else { TakerPosition::Out };
                if taker.place == TakerPosition::Ring {
                    self.ring.push_back(lease_owner);
                }
                return Some(lease_owner);
            }
            taker.place = TakerPosition::Out;
            if taker.has_messages_left() && !taker.has_bytes_left(size) {
                taker.place = TakerPosition::Tight;
                self.tight.insert((taker.free_bytes(), lease_owner));
            }
        }
        None
    }

    /// Picks a consumer from `among` for the next message, of `size` bytes. The message counts as held from now on.
    pub fn take_among(&mut self, among: Among, size: u32) -> Option<LeaseOwnerId> {
        let lease_owner = match among {
            Among::All => return self.take(size),
            Among::Oldest => self.oldest()?,
            Among::Holder(lease_owner) => {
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
    pub fn has_idle(&mut self, among: Among, now: Timestamp) -> bool {
        if self.idle(among).is_some() {
            return true;
        }
        if self.kept_free.may_begin(now) {
            let first = match among {
                Among::All => {
                    self.ring.iter().copied().find(|lease_owner| self.takers.contains_key(lease_owner))
                }
                Among::Oldest => self.oldest(),
                Among::Holder(lease_owner) => Some(lease_owner),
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
                && taker.signs == Signs::Silent
            {
                taker.signs = Signs::Hangs;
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
        self.idle(Among::All).is_some()
    }

    /// Whether a consumer gets nothing for some time.
    #[must_use]
    pub fn waits_for_time(&self) -> bool {
        self.kept_free.lease_owner().is_some() || !self.silence.is_over()
    }

    /// Picks a consumer from `among` for a message that goes alone.
    pub fn take_alone(&mut self, among: Among, size: u32) -> Option<LeaseOwnerId> {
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
    fn idle(&self, among: Among) -> Option<LeaseOwnerId> {
        let is_idle = |lease_owner: &LeaseOwnerId| self.takers.get(lease_owner).is_some_and(Taker::is_idle);
        match among {
            Among::All => {
                let kept_free = self.kept_free.lease_owner().filter(is_idle);
                kept_free.or_else(|| self.ring.iter().take(LOOKS).copied().find(is_idle))
            }
            Among::Oldest => self.oldest().filter(is_idle),
            Among::Holder(lease_owner) => Some(lease_owner).filter(is_idle),
        }
    }

    /// Whether any of `among` may take a message.
    #[must_use]
    pub fn hungry(&self, among: Among) -> bool {
        let lease_owner = match among {
            Among::All => return !self.ring.is_empty() || !self.tight.is_empty(),
            Among::Oldest => self.oldest(),
            Among::Holder(lease_owner) => {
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
        let free = |taker: &Taker| {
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

#[cfg(test)]
mod tests;
