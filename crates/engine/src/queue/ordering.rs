//! Ordering rules: which consumer may lease which message of a `FIFO` or `BY_KEY` queue.
//!
//! An *ordering group* is a whole `FIFO` queue, or the messages of one key. A queue reads its backlog in
//! sequence order with a *cursor*. When the cursor of a `BY_KEY` queue reaches a message that must wait for
//! earlier messages of its key, the message is set aside as *blocked*, so that other keys can proceed.
//!
//! Invariants:
//! - The leased messages of a group are a prefix of the group, and have a single lease owner (the stream or
//!   call that holds them).
//! - The *head* of a key is its first message, if that message is ready. Only a head can be leased to an
//!   owner that holds no other message of the key.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{Hash, Hasher};

use bbq_types::{DeliveryState, Epoch, Lease, LeaseOwnerId, Ordering, OrderingKey, Priority, Sequence};

use super::{Queue, TrackedSet};
use crate::index::owner_key;

/// The consumers that may get the next message of a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eligibility {
    /// Any consumer with credit.
    Anyone,
    /// Only this lease owner, which holds the preceding messages.
    Only(Epoch, LeaseOwnerId),
    /// No consumer, until the state changes.
    Nobody,
}

impl Queue {
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered | Ordering::ByKey => false,
            Ordering::Fifo => true,
        }
    }

    /// Whether messages can be published with a delay. In an ordered queue they cannot, because a delayed
    /// message would hold up all later ones.
    #[must_use]
    pub fn supports_delays(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered => true,
            Ordering::Fifo | Ordering::ByKey => false,
        }
    }

    #[must_use]
    pub fn is_by_key(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered | Ordering::Fifo => false,
            Ordering::ByKey => true,
        }
    }

    /// Whether the queue is `FIFO` or `BY_KEY`. Such a queue keeps all messages at priority 0.
    #[must_use]
    pub fn is_ordered(&self) -> bool {
        self.is_fifo() || self.is_by_key()
    }

    /// Which consumers may lease the next message. `BY_KEY` queues also need [`Self::key_eligibility`].
    #[must_use]
    pub fn eligibility(&self) -> Eligibility {
        if self.settings().paused {
            return Eligibility::Nobody;
        }
        if !self.is_fifo() {
            return Eligibility::Anyone;
        }
        match self.fifo_owner() {
            Some((epoch, lease_owner)) => Eligibility::Only(epoch, lease_owner),
            None => Eligibility::Anyone,
        }
    }

    /// The first delayed message of a `FIFO` queue. Later messages must wait for it.
    #[must_use]
    pub fn fifo_barrier(&self) -> Option<Sequence> {
        self.delayed().next().filter(|_| self.is_fifo())
    }

    /// The next message that a `FIFO` queue can deliver.
    #[must_use]
    pub fn fifo_head(&self) -> Option<Sequence> {
        let sub_queue = self.sub_queue(Priority::default());
        let requeued = self.requeued().map(|(_, sequence)| sequence).next();
        let first_untracked = (sub_queue.messages > self.tombstones.len() as u64)
            .then(|| self.first_not_deleted(sub_queue.cursor));
        let first = requeued.or(first_untracked)?;
        self.fifo_barrier().is_none_or(|barrier| first < barrier).then_some(first)
    }

    /// Whether `lease` may be granted on the message. `key` is only used if the message is untracked.
    pub(crate) fn may_lease(&self, sequence: Sequence, key: Option<OrderingKey>, lease: &Lease) -> bool {
        if self.settings().paused {
            return false;
        }
        match self.settings().ordering {
            Ordering::Unordered => true,
            Ordering::Fifo => {
                self.fifo_head() == Some(sequence)
                    && self.fifo_owner().is_none_or(|lease_owner| lease_owner == owner_key(lease))
            }
            Ordering::ByKey => {
                let key = self.key_of(sequence).or(key);
                match key.map_or(Eligibility::Anyone, |key| self.key_eligibility(key, sequence)) {
                    Eligibility::Anyone => true,
                    Eligibility::Only(epoch, lease_owner) => (epoch, lease_owner) == owner_key(lease),
                    Eligibility::Nobody => false,
                }
            }
        }
    }

    /// The message's ordering group: `Some(None)` in a `FIFO` queue, which is a single group, and
    /// `Some(Some(key))` in a `BY_KEY` queue. `None` if the message is not ordered.
    pub(crate) fn ordering_group(&self, sequence: Sequence) -> Option<Option<OrderingKey>> {
        match self.settings().ordering {
            Ordering::Unordered => None,
            Ordering::Fifo => Some(None),
            Ordering::ByKey => self.key_of(sequence).map(Some),
        }
    }

    /// The leased messages after `sequence` in its ordering group.
    pub(crate) fn leased_after(&self, sequence: Sequence) -> Vec<Sequence> {
        match self.settings().ordering {
            Ordering::Unordered => Vec::new(),
            Ordering::Fifo => self.leased_from(sequence.next()).collect(),
            Ordering::ByKey => {
                self.key_of(sequence).map_or_else(Vec::new, |key| self.leased_after_in_key(key, sequence))
            }
        }
    }

    /// The earlier message that `sequence` is waiting for. `key` is only used if `sequence` is untracked.
    #[must_use]
    pub fn blocked_by(&self, sequence: Sequence, key: Option<OrderingKey>) -> Option<Sequence> {
        let first = match self.settings().ordering {
            Ordering::Unordered => None,
            Ordering::Fifo => {
                self.leased_from(Sequence(0)).next().into_iter().chain(self.fifo_barrier()).min()
            }
            Ordering::ByKey => self.first_of_key(self.key_of(sequence).or(key)?),
        };
        first.filter(|&first| first < sequence)
    }

    /// The owner of all leases of a `FIFO` queue.
    fn fifo_owner(&self) -> Option<(Epoch, LeaseOwnerId)> {
        let first = self.leased_from(Sequence(0)).next()?;
        self.delivery_state(first)?.lease().map(owner_key)
    }

    pub(crate) fn verify_order(&self) {
        if !self.is_fifo() {
            return;
        }
        let mut live = self.tracked().filter(|(_, state)| !state.is_dead()).peekable();
        let lease_owner = live.peek().and_then(|(_, state)| state.lease().map(owner_key));
        let mut leased = live.by_ref().map_while(|(_, state)| state.lease().map(owner_key));
        assert!(leased.all(|other| Some(other) == lease_owner), "a FIFO queue has two lease owners");
        assert!(live.all(|(_, state)| state.lease().is_none()), "a lease is out of order");
    }
}

/// The index of a `BY_KEY` queue. Takes about 100 bytes per blocked message and 200 per key.
#[derive(Debug, Default)]
pub(super) struct OrderingKeys {
    groups: BTreeMap<OrderingKey, KeyGroup>,
    /// The key and size of each blocked message.
    blocked: BTreeMap<Sequence, (OrderingKey, u32)>,
    blocked_bytes: u64,
    /// The blocked messages that have become the head of their key, and can be delivered.
    blocked_heads: BTreeSet<Sequence>,
}

/// The tracked and blocked messages of one key, excluding dead ones.
#[derive(Debug, Default)]
struct KeyGroup {
    /// Leased, ready or delayed messages, sorted. Usually only a few.
    tracked: Vec<Sequence>,
    blocked: VecDeque<Sequence>,
    head: Option<Sequence>,
}

impl KeyGroup {
    fn is_empty(&self) -> bool {
        self.tracked.is_empty() && self.blocked.is_empty()
    }

    fn tracked_before(&self, sequence: Sequence) -> &[Sequence] {
        &self.tracked[..self.tracked.partition_point(|&other| other < sequence)]
    }
}

impl OrderingKeys {
    pub(crate) fn blocked_bytes(&self) -> u64 {
        self.blocked_bytes
    }

    pub(crate) fn blocked_count(&self) -> u64 {
        self.blocked.len() as u64
    }

    pub(crate) fn blocked_head_count(&self) -> u64 {
        self.blocked_heads.len() as u64
    }
}

impl Hash for OrderingKeys {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // The other fields are derived from this one and the tracked messages.
        self.blocked.hash(state);
    }
}

impl Queue {
    /// The blocked messages starting at `first`, each with its size and whether it is the head of its key.
    pub fn blocked_from(&self, first: Sequence) -> impl Iterator<Item = (Sequence, u32, bool)> {
        let blocked = self.keys.blocked.range(first..);
        blocked.map(|(&sequence, &(_, size))| (sequence, size, self.keys.blocked_heads.contains(&sequence)))
    }

    /// The blocked messages that have become the head of their key, each with its size.
    pub fn blocked_heads(&self) -> impl Iterator<Item = (Sequence, u32)> {
        let size = |sequence| self.keys.blocked.get(&sequence).map_or(0, |&(_, size)| size);
        self.keys.blocked_heads.iter().map(move |&sequence| (sequence, size(sequence)))
    }

    /// The number of blocked messages, including [`Self::blocked_heads`].
    #[must_use]
    pub fn blocked_count(&self) -> u64 {
        self.keys.blocked_count()
    }

    #[must_use]
    pub fn is_blocked(&self, sequence: Sequence) -> bool {
        self.keys.blocked.contains_key(&sequence)
    }

    /// Returns up to `max` messages that can be leased to the same owner right after `head`. The flag says
    /// whether the key has further tracked or blocked messages.
    #[must_use]
    pub fn followers(&self, head: Sequence, max: usize) -> (Vec<Sequence>, bool) {
        let group = self.key_of(head).and_then(|key| self.keys.groups.get(&key));
        let Some(group) = group else { return (Vec::new(), false) };
        if group.tracked.iter().any(|&other| other != head) {
            return (Vec::new(), true);
        }
        let head_entries = usize::from(group.blocked.front() == Some(&head));
        let followers = group.blocked.iter().skip(head_entries).take(max).copied().collect();
        (followers, group.blocked.len() > head_entries + max)
    }

    /// The deliverable tracked and blocked messages of a `BY_KEY` queue, in sequence order: the head of each
    /// key, and ready messages without a key.
    pub fn heads(&self) -> impl Iterator<Item = Sequence> {
        let mut requeued = self.requeued_of(Priority::default()).peekable();
        let mut blocked_heads = self.keys.blocked_heads.iter().copied().peekable();
        std::iter::from_fn(move || match (requeued.peek(), blocked_heads.peek()) {
            (Some(requeued_head), Some(blocked_head)) if blocked_head < requeued_head => blocked_heads.next(),
            (Some(_), _) => requeued.next(),
            (None, _) => blocked_heads.next(),
        })
    }

    /// The ready messages of `priority` that are delivered before its untracked ones.
    pub fn tracked_ready_of(&self, priority: Priority) -> impl Iterator<Item = Sequence> {
        let heads = self.heads().filter(move |_| self.is_by_key() && priority == Priority::default());
        heads.chain(self.requeued_of(priority).filter(|_| !self.is_by_key()))
    }

    /// The ordering key of a message that is tracked or blocked.
    #[must_use]
    pub fn key_of(&self, sequence: Sequence) -> Option<OrderingKey> {
        let blocked = || self.keys.blocked.get(&sequence).map(|&(key, _)| key);
        self.delivery_state(sequence).map_or_else(blocked, |state| state.key)
    }

    /// The first message of a key that is tracked or blocked.
    pub(super) fn first_of_key(&self, key: OrderingKey) -> Option<Sequence> {
        let group = self.keys.groups.get(&key)?;
        group.tracked.first().into_iter().chain(group.blocked.front()).min().copied()
    }

    /// Whether a ready message must wait for earlier messages with the same key.
    #[must_use]
    pub fn waits_for_key(&self, sequence: Sequence) -> bool {
        let group = self.key_of(sequence).and_then(|key| self.keys.groups.get(&key));
        group.is_some_and(|group| group.head != Some(sequence))
    }

    /// Which consumers may lease message `sequence` of `key`, given the key's earlier messages.
    #[must_use]
    pub fn key_eligibility(&self, key: OrderingKey, sequence: Sequence) -> Eligibility {
        let Some(group) = self.keys.groups.get(&key) else { return Eligibility::Anyone };
        if group.blocked.front().is_some_and(|&first| first < sequence) {
            return Eligibility::Nobody;
        }
        match group.tracked_before(sequence).last() {
            None => Eligibility::Anyone,
            Some(&last) => match self.delivery_state(last).and_then(|state| state.lease()).map(owner_key) {
                Some((epoch, lease_owner)) => Eligibility::Only(epoch, lease_owner),
                None => Eligibility::Nobody,
            },
        }
    }

    /// The leased messages of `key` that come after `sequence`.
    pub(crate) fn leased_after_in_key(&self, key: OrderingKey, sequence: Sequence) -> Vec<Sequence> {
        let Some(group) = self.keys.groups.get(&key) else { return Vec::new() };
        let later = &group.tracked[group.tracked_before(sequence.next()).len()..];
        let is_leased =
            |sequence: &Sequence| self.delivery_state(*sequence).is_some_and(|state| state.lease().is_some());
        later.iter().copied().take_while(is_leased).collect()
    }

    /// Records that the cursor skipped a message because its key is busy.
    pub(crate) fn block(&mut self, sequence: Sequence, size: u32, key: OrderingKey) {
        self.keys.blocked.insert(sequence, (key, size));
        self.keys.blocked_bytes += u64::from(size);
        self.keys.groups.entry(key).or_default().blocked.push_back(sequence);
        self.update_head(key);
    }

    /// Removes a blocked message if it is the first of its key, and returns its key and size.
    pub(crate) fn unblock(&mut self, sequence: Sequence) -> Option<(OrderingKey, u32)> {
        let &(key, size) = self.keys.blocked.get(&sequence)?;
        let group = self.keys.groups.get_mut(&key)?;
        if group.blocked.front() != Some(&sequence) {
            return None;
        }
        group.blocked.pop_front();
        if group.blocked.capacity() > 64 && group.blocked.len() < group.blocked.capacity() / 4 {
            group.blocked.shrink_to(group.blocked.len() * 2);
        }
        self.keys.blocked.remove(&sequence);
        self.keys.blocked_bytes -= u64::from(size);
        self.update_head(key);
        Some((key, size))
    }

    /// Removes a blocked message at any position, and returns whether it existed.
    pub(crate) fn remove_blocked(&mut self, sequence: Sequence) -> bool {
        let Some((key, size)) = self.keys.blocked.remove(&sequence) else { return false };
        if let Some(group) = self.keys.groups.get_mut(&key)
            && let Ok(index) = group.blocked.binary_search(&sequence)
        {
            group.blocked.remove(index);
        }
        self.keys.blocked_bytes -= u64::from(size);
        self.update_head(key);
        true
    }

    /// Records a tracked message's new status. `None` means that it was removed.
    pub(crate) fn update_key_group(&mut self, key: OrderingKey, sequence: Sequence, set: Option<TrackedSet>) {
        let group = self.keys.groups.entry(key).or_default();
        let index = group.tracked.binary_search(&sequence);
        match (index, set) {
            (Ok(index), None | Some(TrackedSet::Dead)) => _ = group.tracked.remove(index),
            (Err(index), Some(TrackedSet::Requeued | TrackedSet::Delayed | TrackedSet::Leased)) => {
                group.tracked.insert(index, sequence);
            }
            (Ok(_), Some(_)) | (Err(_), None | Some(TrackedSet::Dead)) => {}
        }
        self.update_head(key);
    }

    /// Recomputes the head of `key` and updates the sets of deliverable messages.
    fn update_head(&mut self, key: OrderingKey) {
        let Some(group) = self.keys.groups.get(&key) else { return };
        let head = self.compute_head(group);
        let is_empty = group.is_empty();
        let previous =
            self.keys.groups.get_mut(&key).and_then(|group| std::mem::replace(&mut group.head, head));
        if is_empty {
            self.keys.groups.remove(&key);
        }
        if let Some(previous) = previous.filter(|&previous| head != Some(previous)) {
            self.requeued.remove(&(Reverse(Priority::default()), 0, previous));
            self.keys.blocked_heads.remove(&previous);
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
    fn compute_head(&self, group: &KeyGroup) -> Option<Sequence> {
        let (first_tracked, first_blocked) = (group.tracked.first().copied(), group.blocked.front().copied());
        match (first_tracked, first_blocked) {
            (Some(first_tracked), Some(first_blocked)) if first_blocked < first_tracked => {
                Some(first_blocked)
            }
            (Some(first_tracked), _) => self
                .delivery_state(first_tracked)
                .is_some_and(DeliveryState::is_ready)
                .then_some(first_tracked),
            (None, first_blocked) => first_blocked,
        }
    }

    pub(crate) fn verify_keys(&self) {
        let OrderingKeys { groups, blocked, blocked_bytes, blocked_heads } = &self.keys;
        let mut blocked_in_groups = 0;
        for (key, group) in groups {
            assert!(!group.is_empty(), "an empty key group is retained");
            assert!(group.tracked.is_sorted_by(|a, b| a < b), "tracked messages are out of order");
            assert!(group.blocked.iter().is_sorted_by(|a, b| a < b), "blocked messages are out of order");
            assert_eq!(group.head, self.compute_head(group), "the head of a key is out of date");
            let lease_owner = |sequence: &Sequence| self.delivery_state(*sequence)?.lease().map(owner_key);
            let first_owner = group.tracked.first().and_then(lease_owner);
            let mut rest = group.tracked.iter().skip_while(|sequence| lease_owner(sequence).is_some());
            assert!(rest.all(|sequence| lease_owner(sequence).is_none()), "a lease is out of order");
            let mut owners = group.tracked.iter().filter_map(lease_owner);
            assert!(owners.all(|other| Some(other) == first_owner), "a key has two lease owners");
            let has_key = |sequence: &Sequence| blocked.get(sequence).is_some_and(|(other, _)| other == key);
            assert!(group.blocked.iter().all(has_key), "a blocked message is in the wrong key group");
            blocked_in_groups += group.blocked.len();
        }
        assert_eq!(blocked_in_groups, blocked.len(), "a blocked message is in no key group");
        let bytes = blocked.values().map(|&(_, size)| u64::from(size)).sum::<u64>();
        assert_eq!(*blocked_bytes, bytes, "wrong size total of blocked messages");
        let heads: BTreeSet<_> = groups.values().filter_map(|group| group.head).collect();
        assert!(
            blocked_heads.iter().all(|head| heads.contains(head) && blocked.contains_key(head)),
            "`blocked_heads` has a message that is not a blocked head: {blocked_heads:?}"
        );
        assert_eq!(heads.iter().filter(|head| blocked.contains_key(head)).count(), blocked_heads.len());
        for (sequence, state) in self.tracked() {
            let live_group = state.key.filter(|_| !state.is_dead()).and_then(|key| groups.get(&key));
            let is_member = live_group.is_some_and(|group| group.tracked.binary_search(sequence).is_ok());
            assert_eq!(is_member, state.key.is_some() && !state.is_dead(), "wrong key group for {sequence}");
            assert!(!blocked.contains_key(sequence), "{sequence} is tracked and blocked");
        }
    }

    /// Whether a ready message is the head of its key, or has no key.
    pub(crate) fn is_head(&self, sequence: Sequence, key: Option<OrderingKey>) -> bool {
        key.is_none_or(|key| self.keys.groups.get(&key).is_some_and(|group| group.head == Some(sequence)))
    }
}
