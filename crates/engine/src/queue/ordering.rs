//! Ordering rules: which consumer may lease which message of a `FIFO` or `BY_KEY` queue.
//!
//! An *ordering group* is a whole `FIFO` queue, or the messages of one key. A queue reads its backlog in
//! sequence order with a *cursor*. When the cursor of a `BY_KEY` queue reaches a message that must wait for
//! earlier messages of its key, the message is set aside as *blocked*, so that other keys can proceed.
//!
//! Invariants:
//! - The leased messages of a group have a single lease owner (the stream or call that holds them). Those of
//!   a stream are a prefix of the group.
//! - The *head* of a key is its first message, if that message is ready and no message of the key is leased.
//!   Only a head can be leased to an owner that holds no other message of the key.
//! - Nothing of a group is leased behind a message that is suspected of crashing its consumers.

use std::collections::BTreeSet;

use bbq_types::{
    DeliveryState, Epoch, Lane, LaneKind, Lease, LeaseOwner, LeaseOwnerId, Ordering, OrderingKey, Priority,
    Sequence,
};

use super::indexes::{KeyGroup, OrderingKeys};
use super::state::{Queue, TrackedSet};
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

impl Eligibility {
    fn allows(self, lease: &Lease) -> bool {
        match self {
            Self::Anyone => true,
            Self::Only(epoch, lease_owner) => (epoch, lease_owner) == owner_key(lease),
            Self::Nobody => false,
        }
    }
}

impl Queue {
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        match self.record.settings.ordering {
            Ordering::Unordered | Ordering::ByKey => false,
            Ordering::Fifo => true,
        }
    }

    /// Whether messages can have a delay of their own. In an ordered queue they cannot, because such a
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
        self.leased.last().map_or(Eligibility::Anyone, |&last| self.eligibility_after(last))
    }

    /// Which consumers may lease the message that follows `previous` in its ordering group.
    fn eligibility_after(&self, previous: Sequence) -> Eligibility {
        let previous = self.delivery_state(previous).filter(|state| !state.is_suspect());
        match previous.and_then(|state| state.lease()).map(owner_key) {
            Some((epoch, lease_owner)) => Eligibility::Only(epoch, lease_owner),
            None => Eligibility::Nobody,
        }
    }

    /// The first delayed message of a `FIFO` queue. Later messages must wait for it.
    #[must_use]
    pub fn fifo_barrier(&self) -> Option<Sequence> {
        if !self.is_fifo() {
            return None;
        }
        self.delayed.first().map(|&(_, sequence)| sequence)
    }

    /// The next message that a `FIFO` queue can deliver.
    #[must_use]
    pub fn fifo_head(&self) -> Option<Sequence> {
        let sub_queue = self.sub_queue(Priority::default());
        let lane = Lane { priority: Priority::default(), kind: LaneKind::Common };
        let requeued = self.resident_in(lane).next().map(|position| position.sequence);
        let first_untracked = (sub_queue.messages > self.tombstones.len() as u64)
            .then(|| self.first_not_deleted(sub_queue.cursor))
            .filter(|&first| !self.is_held_back(first));
        let first = requeued.or(first_untracked)?;
        self.fifo_barrier().is_none_or(|barrier| first < barrier).then_some(first)
    }

    /// Whether `lease` may be granted on the message. `key` is only used if the message is untracked.
    pub(crate) fn may_lease(&self, sequence: Sequence, key: Option<OrderingKey>, lease: &Lease) -> bool {
        if self.settings().paused {
            return false;
        }
        match self.settings().ordering {
            Ordering::Unordered => self.has_key_credit(lease),
            Ordering::Fifo => self.fifo_head() == Some(sequence) && self.eligibility().allows(lease),
            Ordering::ByKey => self
                .key_of(sequence)
                .or(key)
                .is_none_or(|key| self.key_eligibility(key, sequence).allows(lease)),
        }
    }

    fn has_key_credit(&self, lease: &Lease) -> bool {
        lease.fairness_key.is_none_or(|key| self.key_credit(key) > 0)
    }

    /// Whether a tracked message can get its lapsed lease back. Nobody else may hold its ordering group, and
    /// a stream must also hold the message before it, if there is one.
    pub(crate) fn may_restore(&self, sequence: Sequence, lease: &Lease) -> bool {
        let Some(key) = self.ordering_group(sequence) else { return self.has_key_credit(lease) };
        let group = key.and_then(|key| self.keys.groups.get(&key));
        if matches!(lease.lease_owner, LeaseOwner::Stream(_)) {
            let previous = if let Some(group) = group {
                group.tracked_before(sequence).last()
            } else {
                let mut earlier = self.tracked.range(..sequence).rev();
                earlier.find(|(_, state)| !state.is_dead()).map(|(previous, _)| previous)
            };
            if let Some(&previous) = previous {
                return self.eligibility_after(previous).allows(lease);
            }
        }
        let lease_of = |sequence: &Sequence| self.delivery_state(*sequence)?.lease();
        let held = match group {
            Some(group) => group.tracked.iter().find_map(lease_of),
            None => self.leased.first().and_then(lease_of),
        };
        held.is_none_or(|held| owner_key(held) == owner_key(lease))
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

    /// The first leased message after `sequence` in its ordering group. Only a lease from `Receive` outlasts
    /// that of an earlier message, and the group delivers nothing until it has ended.
    #[must_use]
    pub fn first_leased_after(&self, sequence: Sequence) -> Option<Sequence> {
        let Some(key) = self.ordering_group(sequence)? else {
            return self.leased_from(sequence.next()).next();
        };
        let is_leased = |other| self.delivery_state(other).is_some_and(|state| state.lease().is_some());
        let group = self.keys.groups.get(&key)?;
        group.tracked.iter().copied().find(|&other| other > sequence && is_leased(other))
    }

    pub(crate) fn verify_order(&self) {
        if self.is_fifo() {
            verify_group(self.tracked.values().filter(|state| !state.is_dead()));
        }
    }
}

/// Checks the leases of one ordering group, given its tracked messages in sequence order.
fn verify_group<'a>(states: impl Iterator<Item = &'a DeliveryState>) {
    let mut first_owner = None;
    let mut has_gap = false;
    for state in states {
        let Some(lease) = state.lease() else {
            has_gap = true;
            continue;
        };
        assert_eq!(
            *first_owner.get_or_insert(owner_key(lease)),
            owner_key(lease),
            "a group has two lease owners"
        );
        assert!(!has_gap || matches!(lease.lease_owner, LeaseOwner::Receive(_)), "a lease is out of order");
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
    /// whether the key has further tracked or blocked messages. Without `with_requeued`, there are none while
    /// the key has other tracked messages.
    #[must_use]
    pub fn followers(&self, head: Sequence, max: usize, with_requeued: bool) -> (Vec<Sequence>, bool) {
        let group = self.key_of(head).and_then(|key| self.keys.groups.get(&key));
        let Some(group) = group else { return (Vec::new(), false) };
        let can_follow = |other: &Sequence| {
            with_requeued
                && group.blocked.front().is_none_or(|blocked| other < blocked)
                && self.delivery_state(*other).is_some_and(|state| state.is_ready() && !state.is_suspect())
        };
        let tracked = group.tracked.strip_prefix(&[head]).unwrap_or(&group.tracked);
        let mut followers: Vec<_> = tracked.iter().copied().take(max).take_while(can_follow).collect();
        if followers.len() < tracked.len() {
            return (followers, true);
        }
        let mut blocked = group.blocked.iter().copied().skip_while(|&other| other == head);
        followers.extend(blocked.by_ref().take(max - followers.len()));
        (followers, blocked.next().is_some())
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
            None if group.leased == 0 => Eligibility::Anyone,
            // A `Receive` call still holds a later message.
            None => Eligibility::Nobody,
            Some(&previous) => self.eligibility_after(previous),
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

    /// Removes a blocked message at any position, and returns its size if it existed.
    pub(crate) fn remove_blocked(&mut self, sequence: Sequence) -> Option<u32> {
        let (key, size) = self.keys.blocked.remove(&sequence)?;
        if let Some(group) = self.keys.groups.get_mut(&key)
            && let Ok(index) = group.blocked.binary_search(&sequence)
        {
            group.blocked.remove(index);
        }
        self.keys.blocked_bytes -= u64::from(size);
        self.update_head(key);
        Some(size)
    }

    /// Records that a message's status changed from `previous` to `set`. `None` means that it is not tracked.
    pub(super) fn update_key_group(
        &mut self,
        key: OrderingKey,
        sequence: Sequence,
        previous: Option<TrackedSet>,
        set: Option<TrackedSet>,
    ) {
        let group = self.keys.groups.entry(key).or_default();
        group.leased += u32::from(set == Some(TrackedSet::Leased));
        group.leased -= u32::from(previous == Some(TrackedSet::Leased));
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
        let entry_of = |queue: &Self, sequence| {
            let state = queue.tracked.get(&sequence).filter(|state| state.is_ready())?;
            queue.lane_entry(sequence, state)
        };
        // A head that is no longer ready has left its lane already.
        if let Some(previous) = previous.filter(|&previous| head != Some(previous)) {
            self.keys.blocked_heads.remove(&previous);
            self.replace_lane_entry(entry_of(self, previous), None);
        }
        match head {
            Some(head) if self.tracked.contains_key(&head) => {
                self.replace_lane_entry(None, entry_of(self, head));
            }
            Some(head) => _ = self.keys.blocked_heads.insert(head),
            None => {}
        }
    }

    /// The first message of a key, if it is ready and no message of the key is leased.
    fn compute_head(&self, group: &KeyGroup) -> Option<Sequence> {
        if group.leased > 0 {
            return None;
        }
        let first_tracked = group.tracked.first().copied();
        let first_blocked = group.blocked.front().copied();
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
            let states = || group.tracked.iter().filter_map(|&sequence| self.delivery_state(sequence));
            verify_group(states());
            let leased = states().filter(|state| state.lease().is_some()).count();
            assert_eq!(group.leased as usize, leased, "wrong number of leases of a key");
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
            let live_group = if state.is_dead() { None } else { state.key.and_then(|key| groups.get(&key)) };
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
