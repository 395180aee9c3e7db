//! Holds: an operator's pause or rate for one kind, or for one fairness key, of a queue.
//!
//! A hold applies to a *group* of messages, and a [`FairnessKey`] names the group. The name of a fairness key's group
//! is the key's hash. A kind gets a name from [`FairnessKey::kind_groups`] for as long as the kind has a hold.
//!
//! Holds and the state of rates are stored as opaque rows; see [`HoldRow`].

use serde::{Deserialize, Serialize};

use crate::flow_control::{ArrivalTime, RateLimit};
use crate::message::FairnessKey;
use crate::time::Timestamp;
use crate::version::ClusterVersion;

/// The first version with holds, `rate_limit_per_key` and lanes for redriven messages.
pub const HOLDS_SINCE: ClusterVersion = ClusterVersion(24);

/// The most kinds of a queue that have a hold.
pub const HELD_KINDS_MAX: usize = 100;
/// The most fairness keys of a queue that have a hold.
pub const HELD_KEYS_MAX: usize = 1000;

/// The messages that a hold applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Group {
    Kind(String),
    Key { text: String, hash: FairnessKey },
}

/// Formats as, for example, `kind "mail"`.
impl std::fmt::Display for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Kind(kind) => write!(f, "kind {kind:?}"),
            Self::Key { text, .. } => write!(f, "fairness key {text:?}"),
        }
    }
}

/// A time in which no message of a group is leased.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Pause {
    pub since: Timestamp,
    /// `None` lasts until the group is resumed.
    pub until: Option<Timestamp>,
}

impl Pause {
    /// The first time after the pause.
    #[must_use]
    pub fn end(self) -> Timestamp {
        self.until.unwrap_or(Timestamp(u64::MAX))
    }
}

/// The pause and the rate of one group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Hold {
    pub group: Group,
    pub pause: Option<Pause>,
    /// For a fairness key, this takes the place of the queue's `rate_limit_per_key`.
    pub rate: Option<RateLimit>,
}

impl Hold {
    /// The pause, unless it has ended by `now`.
    #[must_use]
    pub fn pause_at(&self, now: Timestamp) -> Option<Pause> {
        self.pause.filter(|pause| now < pause.end())
    }

    /// Whether the hold can keep a message from being leased at `now` or later.
    #[must_use]
    pub fn is_in_force(&self, now: Timestamp) -> bool {
        self.rate.is_some() || self.pause_at(now).is_some()
    }

    /// The value of the hold's row: a record with field numbers.
    #[must_use]
    pub fn to_row(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("a hold can be encoded")
    }

    /// The inverse of [`Self::to_row`]. `None` if `row` is malformed.
    #[must_use]
    pub fn from_row(row: &[u8]) -> Option<Self> {
        let (hold, rest) = postcard::take_from_bytes(row).ok()?;
        rest.is_empty().then_some(hold)
    }
}

/// One of a queue's rows for holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HoldRow {
    /// The [`Hold`] of a group.
    Hold(FairnessKey),
    /// The [`RateBucket`] with this number.
    Rates(u16),
}

/// The state of the rates of some groups, in the order of the groups' names. The groups of a queue are spread over
/// many buckets, so that a checkpoint rewrites only small rows.
///
/// The row has 16 bytes for each group: the group's name and the arrival time, as big-endian numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RateBucket(Vec<(FairnessKey, ArrivalTime)>);

impl RateBucket {
    const BUCKETS: u64 = 1024;
    /// The leader adds no fairness key to a bucket of this size, which keeps the row below 32 KiB.
    pub const KEYS_MAX: usize = 1536;

    /// The number of the bucket for `group`.
    #[must_use]
    pub fn number_of(group: FairnessKey) -> u16 {
        u16::try_from(group.0.get() % Self::BUCKETS).unwrap_or_default()
    }

    #[must_use]
    pub fn entries(&self) -> &[(FairnessKey, ArrivalTime)] {
        &self.0
    }

    #[must_use]
    pub fn get(&self, group: FairnessKey) -> Option<ArrivalTime> {
        self.search(group).ok().map(|index| self.0[index].1)
    }

    pub fn set(&mut self, group: FairnessKey, arrival: ArrivalTime) {
        match self.search(group) {
            Ok(index) => self.0[index].1 = arrival,
            Err(index) => self.0.insert(index, (group, arrival)),
        }
    }

    /// Replaces each arrival time by the result of `update`. `None` forgets the group. Returns whether anything
    /// has changed.
    pub fn update(
        &mut self,
        mut update: impl FnMut(FairnessKey, ArrivalTime) -> Option<ArrivalTime>,
    ) -> bool {
        let mut has_changed = false;
        self.0.retain_mut(|(group, arrival)| {
            let new = update(*group, *arrival);
            has_changed |= new != Some(*arrival);
            *arrival = new.unwrap_or_default();
            new.is_some()
        });
        self.0.shrink_to(2 * self.0.len());
        has_changed
    }

    fn search(&self, group: FairnessKey) -> Result<usize, usize> {
        self.0.binary_search_by_key(&group, |&(group, _)| group)
    }

    #[must_use]
    pub fn to_row(&self) -> Vec<u8> {
        self.0
            .iter()
            .flat_map(|(group, arrival)| [group.0.get(), arrival.0])
            .flat_map(u64::to_be_bytes)
            .collect()
    }

    /// The inverse of [`Self::to_row`]. `None` if `row` is malformed or empty.
    #[must_use]
    pub fn from_row(row: &[u8]) -> Option<Self> {
        let (numbers, []) = row.as_chunks::<8>() else { return None };
        let (pairs @ [_, ..], []) = numbers.as_chunks::<2>() else { return None };
        let mut entries = Vec::with_capacity(pairs.len());
        for pair in pairs {
            let [group, arrival] = pair.map(u64::from_be_bytes);
            entries.push((FairnessKey(group.try_into().ok()?), ArrivalTime(arrival)));
        }
        entries.is_sorted_by(|a, b| a.0 < b.0).then_some(Self(entries))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Millis;

    #[test]
    fn a_hold_matches_golden_bytes_and_round_trips() {
        let hold = Hold {
            group: Group::Key { text: "k".to_owned(), hash: FairnessKey::from(5) },
            pause: Some(Pause { since: Timestamp(6), until: Some(Timestamp(7)) }),
            rate: Some(RateLimit { messages: 8, period: Millis(9), burst: 10 }),
        };
        let golden = [
            &[25][..],
            &[10, 4, 1, 1, b'k', 5],
            &[18, 4, 1, 6, 1, 7],
            &[26, 11, 1, 9, 10, 1, 8, 18, 1, 9, 26, 1, 10],
        ]
        .concat();
        assert_eq!(hold.to_row(), golden);
        assert_eq!(Hold::from_row(&golden), Some(hold));
        assert_eq!(Hold::from_row(&[&golden[..], &[0]].concat()), None);
    }

    #[test]
    fn a_bucket_matches_golden_bytes_and_a_malformed_row_is_refused() {
        let mut bucket = RateBucket::default();
        bucket.set(FairnessKey::from(1025), ArrivalTime(3));
        bucket.set(FairnessKey::from(1), ArrivalTime(2));
        let row = |numbers: &[u64]| numbers.iter().flat_map(|it| it.to_be_bytes()).collect::<Vec<_>>();
        assert_eq!(bucket.to_row(), row(&[1, 2, 1025, 3]));
        assert_eq!(RateBucket::from_row(&bucket.to_row()), Some(bucket));
        for malformed in [row(&[]), row(&[1]), row(&[0, 1]), row(&[2, 1, 1, 1]), vec![0; 17]] {
            assert_eq!(RateBucket::from_row(&malformed), None, "{malformed:?}");
        }
    }
}
