//! The index of a queue's lanes: their messages, the leases of each fairness key, and the order of turns.
//!
//! `lanes` decides which lane a message waits in, and states the invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use bbq_types::{FairnessKey, Lane, LaneKind, PageId, PageRecord, Position, Priority, Timestamp};

/// A queue's `max_in_flight_per_key`.
pub(super) type KeyLimit = Option<NonZeroU32>;

#[derive(Debug, Default)]
pub(super) struct Lanes {
    pub(super) lanes: BTreeMap<Lane, LaneIndex>,
    /// The number of leases of each key that has any.
    pub(super) in_flight: BTreeMap<FairnessKey, u32>,
    /// The key lanes that wait for a turn, next first.
    pub(super) turns: BTreeSet<(Priority, u64, FairnessKey)>,
    pub(super) last_turn: u64,
    /// The key lanes that take no turns for now, by the end of their sleep.
    pub(super) asleep: BTreeSet<(Timestamp, Lane)>,
    pub(super) counts: Counts,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    /// The resident messages that are ready.
    pub(super) ready: usize,
    /// The resident messages that are dead.
    pub(super) dead: usize,
    /// The key lanes that are not shared.
    pub(super) own_lanes: usize,
    /// The own lanes with ready messages.
    pub(super) ready_own_lanes: usize,
    /// The own lanes with delayed messages.
    pub(super) delayed_own_lanes: usize,
    pub(super) shared_lanes: usize,
    /// The shared lanes with ready messages.
    pub(super) ready_shared_lanes: usize,
    /// The lanes with ready messages, by priority.
    pub(super) ready_lanes: [usize; Priority::COUNT],
}

#[derive(Debug, Default)]
pub(super) struct LaneIndex {
    /// The resident messages that are ready, or dead in the lane of those.
    pub(super) resident: BTreeSet<Position>,
    /// The pages with such messages, by the position of the last one.
    pub(super) pages: BTreeSet<(Position, PageId)>,
    /// The number of delayed messages, resident or paged.
    pub(super) delayed: u64,
    /// The lane's place in `Lanes::turns`.
    pub(super) turn: u64,
    /// The number of ready messages in `pages`.
    pub(super) paged_ready: u64,
    /// The lane's place in `Lanes::asleep`. Only a lane with ready messages sleeps.
    pub(super) asleep_until: Option<Timestamp>,
}

impl LaneIndex {
    pub(super) fn has_ready(&self) -> bool {
        !self.resident.is_empty() || !self.pages.is_empty()
    }

    /// Whether the lane takes turns, unless its key is at `max_in_flight_per_key`.
    fn is_awake(&self) -> bool {
        self.has_ready() && self.asleep_until.is_none()
    }
}

/// How a resident message appears in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LaneEntry {
    Ready(Lane, Position),
    Delayed(Lane),
    Leased(FairnessKey),
}

impl Lanes {
    pub(super) fn credit(&self, key: FairnessKey, limit: KeyLimit) -> u32 {
        limit.map_or(u32::MAX, |limit| {
            limit.get().saturating_sub(self.in_flight.get(&key).copied().unwrap_or(0))
        })
    }

    /// Changes a lane, which exists only while it has messages.
    fn update(&mut self, lane: Lane, limit: KeyLimit, change: impl FnOnce(&mut LaneIndex)) {
        let lanes_before = self.lanes.len();
        let index = self.lanes.entry(lane).or_default();
        let had_ready = index.has_ready();
        let had_delayed = index.delayed > 0;
        let resident_before = index.resident.len();
        change(index);
        let has_delayed = index.delayed > 0;
        let has_ready = index.has_ready();
        let resident =
            if lane.kind == LaneKind::Dead { &mut self.counts.dead } else { &mut self.counts.ready };
        *resident = *resident + index.resident.len() - resident_before;
        if has_ready && !had_ready {
            // A lane that was idle waits behind all others.
            self.last_turn += 1;
            index.turn = self.last_turn;
        }
        let turn = index.turn;
        if !has_ready && let Some(until) = index.asleep_until.take() {
            self.asleep.remove(&(until, lane));
        }
        if !has_ready && !has_delayed {
            self.lanes.remove(&lane);
        }

        if lane.kind != LaneKind::Dead {
            let ready_lanes = &mut self.counts.ready_lanes[usize::from(lane.priority.number())];
            *ready_lanes = *ready_lanes + usize::from(has_ready) - usize::from(had_ready);
        }
        let LaneKind::Key(key) = lane.kind else { return };
        let (all, ready) = if key.is_shared_lane() {
            (&mut self.counts.shared_lanes, &mut self.counts.ready_shared_lanes)
        } else {
            self.counts.delayed_own_lanes += usize::from(has_delayed);
            self.counts.delayed_own_lanes -= usize::from(had_delayed);
            (&mut self.counts.own_lanes, &mut self.counts.ready_own_lanes)
        };
        *all = *all + self.lanes.len() - lanes_before;
        *ready = *ready + usize::from(has_ready) - usize::from(had_ready);
        if had_ready && !has_ready {
            self.turns.remove(&(lane.priority, turn, key));
        } else if has_ready && !had_ready && self.credit(key, limit) > 0 {
            self.turns.insert((lane.priority, turn, key));
        }
    }

    /// Adds `change` to the number of a key's leases.
    fn count_lease(&mut self, key: FairnessKey, limit: KeyLimit, change: i32) {
        let had_credit = self.credit(key, limit) > 0;
        let count = self.in_flight.entry(key).or_default();
        *count = count.saturating_add_signed(change);
        if *count == 0 {
            self.in_flight.remove(&key);
        }
        let has_credit = self.credit(key, limit) > 0;
        if has_credit == had_credit {
            return;
        }
        let ready_lanes = self.counts.ready_lanes;
        for priority in Priority::descending().filter(|it| ready_lanes[usize::from(it.number())] > 0) {
            let lane = self.lanes.get(&Lane { priority, kind: LaneKind::Key(key) });
            let Some(index) = lane.filter(|index| index.is_awake()) else { continue };
            if has_credit {
                self.turns.insert((priority, index.turn, key));
            } else {
                self.turns.remove(&(priority, index.turn, key));
            }
        }
    }

    pub(super) fn put_to_sleep(&mut self, lane: Lane, until: Timestamp) {
        let LaneKind::Key(key) = lane.kind else { return };
        let Some(index) = self.lanes.get_mut(&lane).filter(|index| index.is_awake()) else { return };
        index.asleep_until = Some(until);
        self.turns.remove(&(lane.priority, index.turn, key));
        self.asleep.insert((until, lane));
    }

    /// Gives the lanes whose sleep is over at `now` their old place in the turns.
    pub(super) fn wake(&mut self, now: Timestamp, limit: KeyLimit) {
        while let Some(&(until, lane)) = self.asleep.first()
            && until <= now
        {
            self.asleep.pop_first();
            let (Some(index), LaneKind::Key(key)) = (self.lanes.get_mut(&lane), lane.kind) else { continue };
            index.asleep_until = None;
            let turn = index.turn;
            if self.credit(key, limit) > 0 {
                self.turns.insert((lane.priority, turn, key));
            }
        }
    }

    pub(super) fn insert(&mut self, entry: LaneEntry, limit: KeyLimit) {
        match entry {
            LaneEntry::Ready(lane, position) => {
                self.update(lane, limit, |it| _ = it.resident.insert(position));
            }
            LaneEntry::Delayed(lane) => self.update(lane, limit, |it| it.delayed += 1),
            LaneEntry::Leased(key) => self.count_lease(key, limit, 1),
        }
    }

    pub(super) fn remove(&mut self, entry: LaneEntry, limit: KeyLimit) {
        match entry {
            LaneEntry::Ready(lane, position) => {
                self.update(lane, limit, |it| _ = it.resident.remove(&position));
            }
            LaneEntry::Delayed(lane) => self.update(lane, limit, |it| it.delayed -= 1),
            LaneEntry::Leased(key) => self.count_lease(key, limit, -1),
        }
    }

    pub(super) fn replace_page(&mut self, old: Option<&PageRecord>, page: &PageRecord, limit: KeyLimit) {
        self.update(page.lane(), limit, |index| {
            if let Some(old) = old {
                index.pages.remove(&(old.summary.last_ready, old.id));
                index.delayed -= old.delayed_count();
                index.paged_ready -= old.ready_count();
            }
            if page.ready_count() > 0 {
                index.pages.insert((page.summary.last_ready, page.id));
            }
            index.delayed += page.delayed_count();
            index.paged_ready += page.ready_count();
        });
    }

    pub(super) fn compute_turns(&self, limit: KeyLimit) -> BTreeSet<(Priority, u64, FairnessKey)> {
        let turn = |(lane, index): (&Lane, &LaneIndex)| match lane.kind {
            LaneKind::Key(key) if index.is_awake() && self.credit(key, limit) > 0 => {
                Some((lane.priority, index.turn, key))
            }
            _ => None,
        };
        self.lanes.iter().filter_map(turn).collect()
    }
}
