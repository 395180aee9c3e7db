//! Ordering keys: what of each key is in flight in a BY_KEY queue, and what waits behind it.
//!
//! The messages of a key go one after the other, or together to one holder. One whose turn has not come when it is met in
//! its lane is blocked: stepped over, so that other keys don't wait for it. Of what is blocked only the number, the size and the
//! key are known here: about 100 bytes a message, and some 200 a key.
//!
//! Always true, of each key:
//! - what is leased comes before everything else of it, and one holder has all of it;
//! - its first message is a head if and only if it is ready: nothing else that waits is granted to whom does not hold what
//!   comes before;
//! - what is blocked is in the order of its sequences.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};

use bbq_types::{DeliveryState, OrderingKey, Priority, Sequence};

use super::order::Eligibility;
use super::{Queue, TrackedSet};
use crate::holders::owner_key;

/// All keys of one queue of which something is in flight or blocked.
#[derive(Debug, Default)]
pub(super) struct OrderingKeys {
    groups: BTreeMap<OrderingKey, KeyMessages>,
    /// The key and size of each blocked message.
    blocked: BTreeMap<Sequence, (OrderingKey, u32)>,
    blocked_bytes: u64,
    /// Blocked messages that are the head of their key.
    blocked_heads: BTreeSet<Sequence>,
}

/// The messages of one key that are alive and not untracked.
#[derive(Debug, Default)]
struct KeyMessages {
    /// Those that are leased, ready or delayed, in order; seldom more than a few.
    tracked: Vec<Sequence>,
    blocked: VecDeque<Sequence>,
    head: Option<Sequence>,
}

impl KeyMessages {
    fn is_empty(&self) -> bool {
        self.tracked.is_empty() && self.blocked.is_empty()
    }

    fn tracked_before(&self, sequence: Sequence) -> &[Sequence] {
        &self.tracked[..self.tracked.partition_point(|&other| other < sequence)]
    }
}

impl OrderingKeys {
    pub(crate) fn bytes(&self) -> u64 {
        self.blocked_bytes
    }

    pub(crate) fn count(&self) -> u64 {
        self.blocked.len() as u64
    }

    /// How many of what is blocked may go.
    pub(crate) fn head_count(&self) -> u64 {
        self.blocked_heads.len() as u64
    }
}

impl Hash for OrderingKeys {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // The rest follows from it and from what is tracked.
        self.blocked.hash(state);
    }
}

impl Queue {
    /// The blocked messages from `first` on, each with its size and whether its turn has come.
    pub fn blocked_from(&self, first: Sequence) -> impl Iterator<Item = (Sequence, u32, bool)> {
        let blocked = self.keys.blocked.range(first..);
        blocked.map(|(&sequence, &(_, size))| (sequence, size, self.keys.blocked_heads.contains(&sequence)))
    }

    /// The blocked messages whose turn has come, each with its size.
    pub fn blocked_heads(&self) -> impl Iterator<Item = (Sequence, u32)> {
        let size = |sequence| self.keys.blocked.get(&sequence).map_or(0, |&(_, size)| size);
        self.keys.blocked_heads.iter().map(move |&sequence| (sequence, size(sequence)))
    }

    /// How many messages are blocked, those whose turn has come among them.
    #[must_use]
    pub fn blocked_count(&self) -> u64 {
        self.keys.count()
    }

    /// Whether a message is blocked.
    #[must_use]
    pub fn is_blocked(&self, sequence: Sequence) -> bool {
        self.keys.blocked.contains_key(&sequence)
    }

    /// Up to `max` messages that may follow the head of a key to the same holder.
    /// The flag says whether the key has more messages after those.
    #[must_use]
    pub fn followers(&self, head: Sequence, max: usize) -> (Vec<Sequence>, bool) {
        let line = self.key_of(head).and_then(|key| self.keys.groups.get(&key));
        let Some(line) = line else { return (Vec::new(), false) };
        if line.tracked.iter().any(|&other| other != head) {
            return (Vec::new(), true);
        }
        let skipped = usize::from(line.blocked.front() == Some(&head));
        let run = line.blocked.iter().skip(skipped).take(max).copied().collect();
        (run, line.blocked.len() > skipped + max)
    }

    /// In a BY_KEY queue, the first of each key whose turn has come, and what is ready without a key; by sequence.
    pub fn heads(&self) -> impl Iterator<Item = Sequence> {
        let mut returned = self.requeued_of(Priority::default()).peekable();
        let mut open = self.keys.blocked_heads.iter().copied().peekable();
        std::iter::from_fn(move || match (returned.peek(), open.peek()) {
            (Some(first), Some(other)) if other < first => open.next(),
            (Some(_), _) => returned.next(),
            (None, _) => open.next(),
        })
    }

    /// The ready messages of a priority that come before its untracked ones.
    pub fn tracked_ready_of(&self, priority: Priority) -> impl Iterator<Item = Sequence> {
        let heads = self.heads().filter(move |_| self.is_by_key() && priority == Priority::default());
        heads.chain(self.requeued_of(priority).filter(|_| !self.is_by_key()))
    }

    /// The ordering key of a message that is tracked or blocked.
    #[must_use]
    pub fn key_of(&self, sequence: Sequence) -> Option<OrderingKey> {
        let blocked = || self.keys.blocked.get(&sequence).map(|&(key, _)| key);
        self.delivery_state(sequence).map_or_else(blocked, |delivery_state| delivery_state.key)
    }

    /// The first message of a key that is tracked or blocked.
    pub(super) fn first_of_key(&self, key: OrderingKey) -> Option<Sequence> {
        let line = self.keys.groups.get(&key)?;
        line.tracked.first().into_iter().chain(line.blocked.front()).min().copied()
    }

    /// Whether a message that is ready has to wait for others of its key.
    #[must_use]
    pub fn waits_for_key(&self, sequence: Sequence) -> bool {
        let line = self.key_of(sequence).and_then(|key| self.keys.groups.get(&key));
        line.is_some_and(|line| line.head != Some(sequence))
    }

    /// Decides who may get a message of a key. An untracked message comes after all others.
    #[must_use]
    pub fn key_eligibility(&self, key: OrderingKey, sequence: Sequence) -> Eligibility {
        let Some(line) = self.keys.groups.get(&key) else { return Eligibility::Anyone };
        if line.blocked.front().is_some_and(|&first| first < sequence) {
            return Eligibility::Nobody;
        }
        match line.tracked_before(sequence).last() {
            None => Eligibility::Anyone,
            Some(&last) => match self
                .delivery_state(last)
                .and_then(|delivery_state| delivery_state.lease())
                .map(owner_key)
            {
                Some((epoch, lease_owner)) => Eligibility::Only(epoch, lease_owner),
                None => Eligibility::Nobody,
            },
        }
    }

    /// The messages of `key` that were leased after `sequence`.
    pub(crate) fn leased_after_in_key(&self, key: OrderingKey, sequence: Sequence) -> Vec<Sequence> {
        let Some(line) = self.keys.groups.get(&key) else { return Vec::new() };
        let behind = &line.tracked[line.tracked_before(sequence.next()).len()..];
        let leased = |sequence: &Sequence| {
            self.delivery_state(*sequence).is_some_and(|delivery_state| delivery_state.lease().is_some())
        };
        behind.iter().copied().take_while(leased).collect()
    }

    /// Steps over a message of a key.
    pub(crate) fn block(&mut self, sequence: Sequence, size: u32, key: OrderingKey) {
        self.keys.blocked.insert(sequence, (key, size));
        self.keys.blocked_bytes += u64::from(size);
        self.keys.groups.entry(key).or_default().blocked.push_back(sequence);
        self.update_head(key);
    }

    /// Takes a blocked message, the first of its key; its key and its size.
    pub(crate) fn unblock(&mut self, sequence: Sequence) -> Option<(OrderingKey, u32)> {
        let &(key, size) = self.keys.blocked.get(&sequence)?;
        let line = self.keys.groups.get_mut(&key)?;
        if line.blocked.front() != Some(&sequence) {
            return None;
        }
        line.blocked.pop_front();
        if line.blocked.capacity() > 64 && line.blocked.len() < line.blocked.capacity() / 4 {
            line.blocked.shrink_to(line.blocked.len() * 2);
        }
        self.keys.blocked.remove(&sequence);
        self.keys.blocked_bytes -= u64::from(size);
        self.update_head(key);
        Some((key, size))
    }

    /// Takes a blocked message, wherever it is among those of its key. Whether it was there.
    pub(crate) fn remove_blocked(&mut self, sequence: Sequence) -> bool {
        let Some((key, size)) = self.keys.blocked.remove(&sequence) else { return false };
        if let Some(line) = self.keys.groups.get_mut(&key)
            && let Ok(at) = line.blocked.binary_search(&sequence)
        {
            line.blocked.remove(at);
        }
        self.keys.blocked_bytes -= u64::from(size);
        self.update_head(key);
        true
    }

    /// A message of a key is now in another place; nowhere, if it is settled.
    pub(crate) fn update_key_group(
        &mut self,
        key: OrderingKey,
        sequence: Sequence,
        place: Option<TrackedSet>,
    ) {
        let line = self.keys.groups.entry(key).or_default();
        let at = line.tracked.binary_search(&sequence);
        match (at, place) {
            (Ok(at), None | Some(TrackedSet::Dead)) => _ = line.tracked.remove(at),
            (Err(at), Some(TrackedSet::Requeued | TrackedSet::Delayed | TrackedSet::Leased)) => {
                line.tracked.insert(at, sequence);
            }
            (Ok(_), Some(_)) | (Err(_), None | Some(TrackedSet::Dead)) => {}
        }
        self.update_head(key);
    }

    /// The first of a key may be another one, or be ready or not.
    fn update_head(&mut self, key: OrderingKey) {
        let Some(line) = self.keys.groups.get(&key) else { return };
        let head = self.head(line);
        let is_empty = line.is_empty();
        let was = self.keys.groups.get_mut(&key).and_then(|line| std::mem::replace(&mut line.head, head));
        if is_empty {
            self.keys.groups.remove(&key);
        }
        if let Some(was) = was.filter(|&was| head != Some(was)) {
            self.requeued.remove(&(Reverse(Priority::default()), 0, was));
            self.keys.blocked_heads.remove(&was);
        }
        if let Some(head) = head {
            if self.keys.blocked.contains_key(&head) {
                self.keys.blocked_heads.insert(head);
            } else {
                self.requeued.insert((Reverse(Priority::default()), 0, head));
            }
        }
    }

    /// The first message of a key, if it is ready.
    fn head(&self, line: &KeyMessages) -> Option<Sequence> {
        let (first, blocked) = (line.tracked.first().copied(), line.blocked.front().copied());
        match (first, blocked) {
            (Some(first), Some(blocked)) if blocked < first => Some(blocked),
            (Some(first), _) => {
                self.delivery_state(first).is_some_and(DeliveryState::is_ready).then_some(first)
            }
            (None, blocked) => blocked,
        }
    }

    /// Checks what must always be true of ordering keys.
    pub(crate) fn verify_keys(&self) {
        let OrderingKeys { groups: lines, blocked, blocked_bytes, blocked_heads: open } = &self.keys;
        let mut waiting = 0;
        for (key, line) in lines {
            assert!(!line.is_empty(), "a key is known, but nothing of it");
            assert!(line.tracked.is_sorted_by(|a, b| a < b), "what is tracked of a key is in order");
            assert!(line.blocked.iter().is_sorted_by(|a, b| a < b), "what is blocked of a key is in order");
            assert_eq!(line.head, self.head(line), "the head of a key is the first of it, if that is ready");
            let lease_owner = |sequence: &Sequence| self.delivery_state(*sequence)?.lease().map(owner_key);
            let first = line.tracked.first().and_then(lease_owner);
            let mut rest = line.tracked.iter().skip_while(|sequence| lease_owner(sequence).is_some());
            assert!(
                rest.all(|sequence| lease_owner(sequence).is_none()),
                "a message is leased before its turn"
            );
            let mut holders = line.tracked.iter().filter_map(lease_owner);
            assert!(holders.all(|other| Some(other) == first), "two hold messages of one key");
            let known = |sequence: &Sequence| blocked.get(sequence).is_some_and(|(other, _)| other == key);
            assert!(line.blocked.iter().all(known), "what is blocked is known by its key");
            waiting += line.blocked.len();
        }
        assert_eq!(waiting, blocked.len(), "what is blocked is in the line of its key");
        let bytes = blocked.values().map(|&(_, size)| u64::from(size)).sum::<u64>();
        assert_eq!(*blocked_bytes, bytes, "bytes of what is blocked are the sum of sizes");
        let heads: BTreeSet<_> = lines.values().filter_map(|line| line.head).collect();
        assert!(open.iter().all(|head| heads.contains(head) && blocked.contains_key(head)), "{open:?}");
        assert_eq!(heads.iter().filter(|head| blocked.contains_key(head)).count(), open.len());
        for (sequence, delivery_state) in self.tracked() {
            let alive =
                delivery_state.key.filter(|_| !delivery_state.is_dead()).and_then(|key| lines.get(&key));
            let within = alive.is_some_and(|line| line.tracked.binary_search(sequence).is_ok());
            assert_eq!(
                within,
                delivery_state.key.is_some() && !delivery_state.is_dead(),
                "{sequence} is in its key's line"
            );
            assert!(!blocked.contains_key(sequence), "{sequence} is tracked and blocked");
        }
    }

    /// Whether a tracked message that is ready is the next of its key, or has none.
    pub(crate) fn is_head(&self, sequence: Sequence, key: Option<OrderingKey>) -> bool {
        key.is_none_or(|key| self.keys.groups.get(&key).is_some_and(|line| line.head == Some(sequence)))
    }
}
