//! A queue's [`Hold`]s, and the state of the rates of its kinds and fairness keys.
//!
//! The engine only keeps this state. The dispatcher enforces it, because only the dispatcher reads the messages.
//!
//! Invariants:
//! - A group has an arrival time only while it has a rate. The time is forgotten once it has passed.
//! - A kind keeps its hold, and so its name, while messages wait in its lanes. A name that is free therefore has
//!   no lanes, and a second pause of a kind moves no message again.

use bbq_types::{ArrivalTime, FairnessKey, Group, Hold, HoldRow, RateBucket, RateLimit, Timestamp};

use super::hold_index::Holds;
use super::state::Queue;
use crate::memory::{HOLD_BYTES, RATE_BUCKET_BYTES, RATE_KEY_BYTES};

impl Queue {
    /// The holds with their names. Some may no longer be [in force](Hold::is_in_force).
    pub fn holds(&self) -> impl Iterator<Item = (FairnessKey, &Hold)> {
        self.holds.iter().flat_map(|holds| &holds.by_name).map(|(&name, hold)| (name, hold))
    }

    #[must_use]
    pub fn hold(&self, name: FairnessKey) -> Option<&Hold> {
        self.holds.as_ref()?.by_name.get(&name)
    }

    /// Whether any kind or key has a hold or a rate.
    #[must_use]
    pub fn has_holds(&self) -> bool {
        self.holds.is_some() || self.settings().rate_limit_per_key.is_some()
    }

    #[must_use]
    pub fn held_kind_count(&self) -> usize {
        self.holds.as_ref().map_or(0, |holds| holds.kinds.len())
    }

    #[must_use]
    pub fn held_key_count(&self) -> usize {
        self.holds.as_ref().map_or(0, |holds| holds.by_name.len() - holds.kinds.len())
    }

    /// The name of the hold on `kind`.
    #[must_use]
    pub fn kind_group(&self, kind: &str) -> Option<FairnessKey> {
        self.holds.as_ref()?.kinds.get(kind).copied()
    }

    /// Whether any kind or key has a rate.
    #[must_use]
    pub fn has_group_rates(&self) -> bool {
        self.settings().rate_limit_per_key.is_some()
            || self.holds.as_ref().is_some_and(|holds| holds.rates > 0)
    }

    /// The rate of the group with this name.
    #[must_use]
    pub fn rate_of(&self, name: FairnessKey) -> Option<RateLimit> {
        rate_of(self.hold(name), name, self.settings().rate_limit_per_key)
    }

    /// The state of a group's rate. `None` if the group has been idle.
    #[must_use]
    pub fn arrival_time_of(&self, name: FairnessKey) -> Option<ArrivalTime> {
        self.bucket_of(name)?.get(name)
    }

    /// How many more keys fit into the bucket that the rate of `key` belongs in.
    #[must_use]
    pub fn room_for_rate_of(&self, key: FairnessKey) -> usize {
        RateBucket::KEYS_MAX.saturating_sub(self.bucket_of(key).map_or(0, |bucket| bucket.entries().len()))
    }

    fn bucket_of(&self, name: FairnessKey) -> Option<&RateBucket> {
        self.holds.as_ref()?.buckets.get(&RateBucket::number_of(name))
    }

    /// The ready messages that the dispatcher has set aside, or that were published into a lane, for a paused group.
    #[must_use]
    pub fn paused_count(&self, now: Timestamp) -> u64 {
        let paused = self.holds().filter(|(_, hold)| hold.pause_at(now).is_some());
        paused.map(|(name, _)| self.ready_count_of_group(name)).sum()
    }

    /// The number of groups that have an arrival time.
    pub(crate) fn arrival_count(&self) -> usize {
        self.holds.as_ref().map_or(0, |holds| holds.arrivals)
    }

    /// The memory of the holds, in bytes.
    pub(crate) fn holds_bytes(&self) -> u64 {
        self.holds.as_ref().map_or(0, |holds| holds.by_name.len() as u64 * HOLD_BYTES)
    }

    /// The memory of the arrival times, in bytes.
    pub(crate) fn rates_bytes(&self) -> u64 {
        self.holds.as_ref().map_or(0, |holds| {
            holds.buckets.len() as u64 * RATE_BUCKET_BYTES + holds.arrivals as u64 * RATE_KEY_BYTES
        })
    }

    /// Changes the holds, which exist only while they are not empty.
    fn update_holds<T>(&mut self, update: impl FnOnce(&mut Holds) -> T) -> T {
        let holds = self.holds.get_or_insert_default();
        let result = update(holds);
        if holds.by_name.is_empty() && holds.buckets.is_empty() {
            self.holds = None;
        }
        result
    }

    /// Adds or replaces a hold, and returns the rows that have changed.
    pub(crate) fn set_hold(&mut self, name: FairnessKey, hold: Hold, now: Timestamp) -> Vec<HoldRow> {
        let is_needed = self.needs_hold(name, &hold, now);
        self.update_holds(|holds| holds.set_hold(name, is_needed.then_some(hold)));
        let mut rows = self.adapt_arrivals([RateBucket::number_of(name)], now);
        rows.push(HoldRow::Hold(name));
        self.wake_lanes(Timestamp(u64::MAX));
        rows
    }

    fn needs_hold(&self, name: FairnessKey, hold: &Hold, now: Timestamp) -> bool {
        hold.is_in_force(now) || matches!(hold.group, Group::Kind(_)) && self.has_lanes_of_group(name)
    }

    /// Counts one lease against the rate of a group, and returns the row that has changed.
    pub(crate) fn charge_rate(&mut self, name: FairnessKey, now: Timestamp) -> Option<HoldRow> {
        let arrival = self.rate_of(name)?.after(self.arrival_time_of(name).unwrap_or_default(), now, 1);
        let number = RateBucket::number_of(name);
        self.update_holds(|holds| {
            holds.update_bucket(number, |bucket| {
                // Between two `Prune` commands, a fast queue could otherwise collect many keys.
                bucket.update(|_, arrival| (!arrival.has_passed(now)).then_some(arrival));
                bucket.set(name, arrival);
            });
        });
        Some(HoldRow::Rates(number))
    }

    /// Forgets the arrival times in `buckets` that no longer matter, and carries the others over to their group's
    /// present rate. Returns the rows that have changed.
    fn adapt_arrivals(&mut self, buckets: impl IntoIterator<Item = u16>, now: Timestamp) -> Vec<HoldRow> {
        let per_key = self.settings().rate_limit_per_key;
        self.update_holds(|holds| {
            let by_name = std::mem::take(&mut holds.by_name);
            let adapt = |name, arrival: ArrivalTime| {
                let rate = rate_of(by_name.get(&name), name, per_key)?;
                (!arrival.has_passed(now)).then(|| rate.adopt(arrival, now))
            };
            let mut changed = Vec::new();
            for number in buckets {
                if holds.update_bucket(number, |bucket| bucket.update(adapt)) {
                    changed.push(HoldRow::Rates(number));
                }
            }
            holds.by_name = by_name;
            changed
        })
    }

    /// Whether [`Self::prune_holds`] would remove anything at `now`.
    pub(crate) fn has_stale_holds(&self, now: Timestamp) -> bool {
        let mut arrivals =
            self.holds.iter().flat_map(|holds| holds.buckets.values()).flat_map(RateBucket::entries);
        self.holds().any(|(name, hold)| self.is_stale(name, hold, now))
            || arrivals.any(|(_, arrival)| arrival.has_passed(now))
    }

    fn is_stale(&self, name: FairnessKey, hold: &Hold, now: Timestamp) -> bool {
        hold.pause != hold.pause_at(now) || !self.needs_hold(name, hold, now)
    }

    /// Removes the pauses that have ended and the holds without a purpose, and adapts all arrival times to `now` and
    /// to the settings. Returns the rows that have changed.
    pub(crate) fn prune_holds(&mut self, now: Timestamp) -> Vec<HoldRow> {
        let Some(holds) = &self.holds else { return Vec::new() };
        let buckets: Vec<_> = holds.buckets.keys().copied().collect();
        let stale = self.holds().filter(|&(name, hold)| self.is_stale(name, hold, now));
        let stale: Vec<_> = stale.map(|(name, hold)| (name, Hold { pause: None, ..hold.clone() })).collect();
        let mut rows = self.adapt_arrivals(buckets, now);
        for (name, hold) in stale {
            rows.extend(self.set_hold(name, hold, now));
        }
        rows
    }

    /// The rows that have a value.
    pub(crate) fn hold_rows(&self) -> impl Iterator<Item = HoldRow> {
        let buckets = self.holds.iter().flat_map(|holds| holds.buckets.keys()).copied();
        self.holds().map(|(name, _)| HoldRow::Hold(name)).chain(buckets.map(HoldRow::Rates))
    }

    /// The value of a row for the store.
    pub(crate) fn hold_row(&self, row: HoldRow) -> Option<Vec<u8>> {
        match row {
            HoldRow::Hold(name) => self.hold(name).map(Hold::to_row),
            HoldRow::Rates(number) => self.holds.as_ref()?.buckets.get(&number).map(RateBucket::to_row),
        }
    }

    /// The inverse of [`Self::hold_row`].
    pub(crate) fn restore_hold_row(&mut self, row: HoldRow, value: Option<&[u8]>) {
        self.update_holds(|holds| match row {
            HoldRow::Hold(name) => holds.set_hold(name, value.and_then(Hold::from_row)),
            HoldRow::Rates(number) => holds.update_bucket(number, |bucket| {
                *bucket = value.and_then(RateBucket::from_row).unwrap_or_default();
            }),
        });
    }
}

/// A group's own rate, or else `per_key` if the group is a fairness key.
fn rate_of(hold: Option<&Hold>, name: FairnessKey, per_key: Option<RateLimit>) -> Option<RateLimit> {
    hold.and_then(|hold| hold.rate).or(per_key.filter(|_| !name.is_shared_lane()))
}
