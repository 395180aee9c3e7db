//! Decides, for one pass, whether the kind and the fairness key of a message allow a lease now.
//!
//! A *group* is the messages of one kind or of one key. A pause, a rate and `max_in_flight_per_key` are three reasons
//! for which a group can have to wait. The pass handles them alike: it sets the group's messages aside into the group's
//! lanes, which take no turns while the group waits.
//!
//! Invariant: a message never moves back and forth between two lanes. While its kind has a rate, only a pause of its
//! key takes it out of the kind's lanes.

use std::collections::HashMap;

use bbq_engine::Queue;
use bbq_types::{ArrivalTime, Content, FairnessKey, Lane, LaneKind, Timestamp};

use super::blocked::Blocked;

/// Why a group allows no lease now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// Until this time.
    Paused(Timestamp),
    /// Until this time.
    Rate(Timestamp),
    /// Until one of the key's leases ends.
    KeyLimit,
}

impl Wait {
    /// When the wait ends by itself.
    pub(super) fn end(self) -> Option<Timestamp> {
        match self {
            Self::Paused(until) | Self::Rate(until) => Some(until),
            Self::KeyLimit => None,
        }
    }

    pub(super) fn reason(self) -> Blocked {
        match self {
            Self::Paused(_) | Self::Rate(_) => Blocked::Held,
            Self::KeyLimit => Blocked::KeyLimit,
        }
    }
}

/// The names of a message's groups. A kind has a name only while it has a hold.
#[derive(Clone, Copy, Default)]
pub(super) struct Membership {
    pub(super) kind: Option<FairnessKey>,
    pub(super) key: Option<FairnessKey>,
}

/// The decision of a pass about one message.
#[derive(Clone, Copy)]
pub(super) enum Verdict {
    Lease,
    /// Move the message to the lane with this name.
    SetAside(FairnessKey),
    /// The message stays where it is, and holds up its lane.
    Stay(Wait),
    /// There is no memory for the rate of one more key.
    NoMemory,
}

/// The limits of a queue's groups, less what the pass has leased so far.
pub(super) struct Groups<'a> {
    queue: &'a Queue,
    now: Timestamp,
    /// Whether any group has a limit. Otherwise no message is looked at.
    has_limits: bool,
    /// The leases of each key, if the queue limits them.
    leases: HashMap<FairnessKey, u32>,
    /// The state of each rate that the pass has charged.
    arrivals: HashMap<FairnessKey, ArrivalTime>,
    /// How many groups have got a state of their rate in this pass, and how many may.
    new_rates: usize,
    new_rates_max: usize,
}

impl<'a> Groups<'a> {
    pub(super) fn new(queue: &'a Queue, now: Timestamp, new_rates_max: u64) -> Self {
        let has_limits = queue.has_holds() || queue.settings().max_in_flight_per_key.is_some();
        Self {
            queue,
            now,
            has_limits: has_limits && !queue.is_ordered(),
            leases: HashMap::new(),
            arrivals: HashMap::new(),
            new_rates: 0,
            new_rates_max: usize::try_from(new_rates_max).unwrap_or(usize::MAX),
        }
    }

    pub(super) fn of(&self, content: &Content) -> Membership {
        if self.queue.is_ordered() {
            return Membership::default();
        }
        let kind =
            if self.queue.held_kind_count() > 0 { self.queue.kind_group(&content.kind()) } else { None };
        Membership { kind, key: content.fairness_key() }
    }

    /// Why no message of `lane` may be leased, as far as the lane's name tells.
    pub(super) fn wait_of_lane(&self, lane: Lane) -> Option<Wait> {
        match lane.kind {
            LaneKind::Key(name) if self.has_limits => self.wait_of(name.group_of_lane()?),
            _ => None,
        }
    }

    fn wait_of(&self, group: FairnessKey) -> Option<Wait> {
        if let Some(pause) = self.queue.hold(group).and_then(|hold| hold.pause_at(self.now)) {
            return Some(Wait::Paused(pause.end()));
        }
        if let Some((rate, arrival)) = self.queue.rate_of(group).zip(self.arrival_of(group))
            && rate.allowance(arrival, self.now) == 0
        {
            return Some(Wait::Rate(rate.next_allowed_at(arrival)));
        }
        let is_at_limit = self.queue.settings().max_in_flight_per_key.is_some()
            && self.queue.key_credit(group) <= self.leases.get(&group).copied().unwrap_or(0);
        is_at_limit.then_some(Wait::KeyLimit)
    }

    fn arrival_of(&self, group: FairnessKey) -> Option<ArrivalTime> {
        self.arrivals.get(&group).copied().or_else(|| self.queue.arrival_time_of(group))
    }

    /// Judges the next message of `lane`, for which [`Self::wait_of_lane`] is `None`.
    pub(super) fn judge(&self, lane: Lane, Membership { kind, key }: Membership) -> Verdict {
        if !self.has_limits {
            return Verdict::Lease;
        }
        if let Some(kind) = kind.filter(|&kind| self.wait_of(kind).is_some()) {
            return Verdict::SetAside(kind.lane_of_kind(key, lane.kind));
        }
        let Some(key) = key else { return Verdict::Lease };
        let is_in_lane_of_rated_kind = kind.is_some_and(|kind| {
            matches!(lane.kind, LaneKind::Key(name) if name.group_of_lane() == Some(kind))
                && self.queue.rate_of(kind).is_some()
        });
        match self.wait_of(key) {
            // The number of paused keys is bounded, so each gets its own lane.
            Some(Wait::Paused(_)) => Verdict::SetAside(key),
            // In the key's lane, the kind's rate would send the message back.
            Some(wait) if is_in_lane_of_rated_kind => Verdict::Stay(wait),
            Some(wait) => {
                self.queue.lane_to_set_aside(lane, key).map_or(Verdict::Stay(wait), Verdict::SetAside)
            }
            None if self.lacks_memory_for(key) => Verdict::NoMemory,
            None => Verdict::Lease,
        }
    }

    fn lacks_memory_for(&self, key: FairnessKey) -> bool {
        let is_new = self.queue.rate_of(key).is_some() && self.arrival_of(key).is_none();
        is_new && self.new_rates >= self.new_rates_max.min(self.queue.room_for_rate_of(key))
    }

    /// Counts a lease, and calls `on_charge` for each of the message's groups that has a rate.
    pub(super) fn count_lease(
        &mut self,
        Membership { kind, key }: Membership,
        mut on_charge: impl FnMut(FairnessKey),
    ) {
        if !self.has_limits {
            return;
        }
        if self.queue.settings().max_in_flight_per_key.is_some()
            && let Some(key) = key
        {
            *self.leases.entry(key).or_default() += 1;
        }
        for group in kind.into_iter().chain(key) {
            let Some(rate) = self.queue.rate_of(group) else { continue };
            let arrival = self.arrival_of(group);
            self.new_rates += usize::from(arrival.is_none());
            self.arrivals.insert(group, rate.after(arrival.unwrap_or_default(), self.now, 1));
            on_charge(group);
        }
    }
}
