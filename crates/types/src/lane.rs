//! Lanes: where the tracked messages of a queue wait, and in which order.
//!
//! Within a lane, the message that became ready first is delivered first. A message leaves the common lane
//! only if it must not hold up the messages behind it: because of its fairness key, a hold on its kind or a
//! redrive, because it is suspected of crashing consumers, or because it is dead.

use std::num::NonZeroU64;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::id::Sequence;
use crate::lease::{DeliveryState, DeliveryStatus};
use crate::message::FairnessKey;
use crate::sub_queue::Priority;
use crate::time::Timestamp;

/// One of a queue's lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Lane {
    pub priority: Priority,
    pub kind: LaneKind,
}

/// The lanes of one priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LaneKind {
    /// Messages that wait for a consumer that holds no other suspect; see [`DeliveryState::is_suspect`].
    Suspects,
    /// All messages that are in no other lane, including the untracked ones.
    Common,
    /// The messages of one fairness key, or of several keys; see [`FairnessKey::is_shared_lane`].
    Key(FairnessKey),
    /// Messages that wait to be moved to the dead-letter queue.
    Dead,
}

impl Lane {
    /// The lane of a message that is ready, delayed or dead.
    #[must_use]
    pub fn of(state: &DeliveryState) -> Self {
        let kind = match state.lane_key {
            _ if state.is_dead() => LaneKind::Dead,
            Some(key) => LaneKind::Key(key),
            None if state.is_suspect() => LaneKind::Suspects,
            None => LaneKind::Common,
        };
        Self { priority: state.sub_queue.priority(), kind }
    }
}

/// A message's place in its [`Lane`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// See [`DeliveryState::ready_at`].
    pub ready_at: Timestamp,
    /// Orders the messages that became ready in the same millisecond. It is the sequence, unless the message has
    /// taken the place of another.
    pub rank: Sequence,
    pub sequence: Sequence,
}

impl Position {
    /// Behind every message.
    pub const MAX: Self = Self::new(Timestamp(u64::MAX), Sequence(u64::MAX));

    #[must_use]
    pub const fn new(ready_at: Timestamp, sequence: Sequence) -> Self {
        Self { ready_at, rank: sequence, sequence }
    }

    /// The position that a message has, or will have once its delay has ended.
    #[must_use]
    pub fn of(sequence: Sequence, state: &DeliveryState) -> Self {
        match state.status {
            DeliveryStatus::Ready => {
                let inherited = state.history.as_ref().and_then(|history| history.inherited_rank);
                Self { ready_at: state.ready_at, rank: inherited.unwrap_or(sequence), sequence }
            }
            DeliveryStatus::Delayed { until } => Self::new(until, sequence),
            _ => Self::at_front(sequence),
        }
    }

    /// The position of a message that goes before all those that have a time.
    #[must_use]
    pub fn at_front(sequence: Sequence) -> Self {
        Self::new(Timestamp(0), sequence)
    }
}

/// The number of lanes that the heavy keys without a lane of their own are hashed into.
const HASHED_LANES: u64 = 128;
/// The names from here on are for lanes that several fairness keys share. A real key has such a hash with a chance of
/// 2^-48, and would merely share the lane.
const FIRST_SHARED_LANE: u64 = u64::MAX - 0xffff;
/// The number of lanes that the keys of a held kind are hashed into, so that one key's flood delays few other keys.
const LANES_PER_HALF: u64 = 32;
/// The second half of a group's lanes is for redriven messages.
const LANES_PER_GROUP: u64 = 2 * LANES_PER_HALF;
/// The first group is for the redriven messages of all kinds without a hold. This many groups for kinds follow.
const KIND_GROUPS: u64 = 1000;

impl FairnessKey {
    fn shared(offset: u64) -> Self {
        NonZeroU64::new(FIRST_SHARED_LANE + offset).map_or(Self::MAX, Self)
    }

    /// The lane that this key shares with others, as in stochastic fairness queueing (McKenney, 1990).
    #[must_use]
    pub fn hashed_lane(self) -> Self {
        NonZeroU64::new(u64::MAX - self.0.get() % HASHED_LANES).map_or(Self::MAX, Self)
    }

    /// Whether this names a hashed lane, a lane of a kind or a lane for redriven messages, and no fairness key.
    #[must_use]
    pub fn is_shared_lane(self) -> bool {
        self.0.get() >= FIRST_SHARED_LANE
    }

    /// The lane for a redriven message of `key`.
    #[must_use]
    pub fn redrive_lane(key: Option<Self>) -> Self {
        Self::shared(LANES_PER_HALF).spread(key)
    }

    /// The names that the [`Hold`](crate::Hold) of a kind can have. Each is also the first of the kind's lanes.
    pub fn kind_groups() -> impl Iterator<Item = Self> {
        (1..=KIND_GROUPS).map(|number| Self::shared(number * LANES_PER_GROUP))
    }

    /// The lane for a message of `key` that leaves the lane `from`, among those of the kind with this name.
    #[must_use]
    pub fn lane_of_kind(self, key: Option<Self>, from: LaneKind) -> Self {
        let is_redriven = matches!(from, LaneKind::Key(name) if name.is_redrive_lane());
        let first = if is_redriven { Self(self.0.saturating_add(LANES_PER_HALF)) } else { self };
        first.spread(key)
    }

    /// The lane of `key` in the half of a group that begins with this lane.
    fn spread(self, key: Option<Self>) -> Self {
        Self(self.0.saturating_add(key.map_or(0, |key| key.0.get() % LANES_PER_HALF)))
    }

    fn is_redrive_lane(self) -> bool {
        let offset = self.0.get().checked_sub(FIRST_SHARED_LANE);
        offset.is_some_and(|it| it / LANES_PER_GROUP <= KIND_GROUPS && it % LANES_PER_GROUP >= LANES_PER_HALF)
    }

    /// Whether this names one of the lanes of a held kind.
    #[must_use]
    pub fn is_lane_of_kind(self) -> bool {
        self.is_shared_lane() && self.group_of_lane().is_some()
    }

    /// The lanes that belong to the group with this name.
    #[must_use]
    pub fn lanes_of_group(self) -> RangeInclusive<Self> {
        let last = if self.is_shared_lane() { self.0.saturating_add(LANES_PER_GROUP - 1) } else { self.0 };
        self..=Self(last)
    }

    /// The group to which all messages in this lane belong. `None` for a hashed lane, or one for redriven messages.
    #[must_use]
    pub fn group_of_lane(self) -> Option<Self> {
        let Some(offset) = self.0.get().checked_sub(FIRST_SHARED_LANE) else { return Some(self) };
        let number = offset / LANES_PER_GROUP;
        (1..=KIND_GROUPS).contains(&number).then(|| Self::shared(number * LANES_PER_GROUP))
    }
}

/// Finds the heavy keys in a stream of messages in constant memory, with the frequent items algorithm of
/// Misra and Gries (1982). A key is found if it has a burst of messages, or more than one in 65 for a while.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HeavyKeys(Vec<(FairnessKey, u8)>);

impl HeavyKeys {
    const COUNTERS: usize = 64;
    /// The count from which a key is heavy.
    const HEAVY: u8 = 8;

    /// Counts a message, and returns whether its key is heavy.
    pub fn count(&mut self, key: FairnessKey) -> bool {
        if let Some((_, count)) = self.0.iter_mut().find(|(other, _)| *other == key) {
            // The cap lets a key that was heavy long ago make room quickly.
            *count = count.saturating_add(1).min(2 * Self::HEAVY);
            return *count >= Self::HEAVY;
        }
        if self.0.len() < Self::COUNTERS {
            self.0.push((key, 1));
        } else {
            for (_, count) in &mut self.0 {
                *count = count.saturating_sub(1);
            }
            self.0.retain(|&(_, count)| count > 0);
        }
        false
    }

    /// The memory of the counters, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.len() * size_of::<(FairnessKey, u8)>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u128) -> FairnessKey {
        FairnessKey::from(1000 + number)
    }

    #[test]
    fn a_key_with_one_message_in_twenty_is_heavy_among_keys_that_are_not() {
        let mut keys = HeavyKeys::default();
        let mut missed = 0;
        for number in 1..100_000 {
            assert!(!keys.count(key(1 + number % 5000)));
            missed += u32::from(number % 20 == 0 && !keys.count(key(0)));
        }
        assert!(missed < 20, "{missed}");
    }

    #[test]
    fn a_burst_is_found_after_any_number_of_earlier_bursts() {
        let mut keys = HeavyKeys::default();
        for number in 0..1000 {
            let missed = (0..100).filter(|_| !keys.count(key(number))).count();
            assert!(missed < 24, "{missed} messages of key {number}");
        }
    }
}
