//! The lanes of a queue: an index of its waiting messages, resident or paged, in delivery order.
//!
//! Fairness takes bounded memory. The first [`OWN_LANES_MAX`] keys with waiting messages get a lane each.
//! Of further keys, the heavy ones are hashed into a fixed number of lanes, and the light ones stay in the
//! common lane. Apart from that, a key gets a lane only while it is at `max_in_flight_per_key` and in the way
//! of other keys. Such a key holds a lease, so these lanes follow the work in progress.
//!
//! Invariants:
//! - [`Lanes`] is derived from the tracked messages and the pages. Only the order of turns is not; it guides
//!   the dispatcher, and no command's result depends on it.
//! - A key lane waits for a turn if and only if it has ready messages and its key is below its limit.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use bbq_types::{
    DeliveryState, DeliveryStatus, FairnessKey, HeavyKeys, Lane, LaneKind, PageId, PageRecord, Position,
    Priority, Sequence,
};

use super::Queue;

/// The most lanes that keys get to themselves when their messages begin to wait.
pub const OWN_LANES_MAX: usize = 128;
/// No key is set aside into a new lane while this many own lanes wait for a turn. They can use the free slots, which
/// a hashed lane cannot if the key of its next message is at its limit.
const TURNS_MAX: usize = 512;
/// With this many lanes more than keys in flight, further keys are set aside into [`OVERFLOW_LANE`]. A key can need a
/// lane for each priority, and a lane takes several times the memory of a lease.
const SPARE_LANES_MAX: usize = 4096;
/// One of the hashed lanes.
const OVERFLOW_LANE: FairnessKey = FairnessKey::MAX;

/// A queue's `max_in_flight_per_key`.
type KeyLimit = Option<NonZeroU32>;

#[derive(Debug, Default)]
pub(super) struct Lanes {
    lanes: BTreeMap<Lane, LaneIndex>,
    /// The number of leases of each key that has any.
    in_flight: BTreeMap<FairnessKey, u32>,
    /// The key lanes that wait for a turn, next first.
    turns: BTreeSet<(Priority, u64, FairnessKey)>,
    last_turn: u64,
    counts: Counts,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    /// The resident messages that are ready.
    ready: usize,
    /// The resident messages that are dead.
    dead: usize,
    /// The key lanes that are not hashed.
    own_lanes: usize,
    /// The hashed lanes with ready messages.
    ready_hashed_lanes: usize,
    /// The lanes with ready messages, by priority.
    ready_lanes: [usize; Priority::COUNT],
}

#[derive(Debug, Default)]
struct LaneIndex {
    /// The resident messages that are ready, or dead in the lane of those.
    resident: BTreeSet<Position>,
    /// The pages with such messages, by the position of the last one.
    pages: BTreeSet<(Position, PageId)>,
    /// The number of delayed messages, resident or paged.
    delayed: u64,
    /// The lane's place in `Lanes::turns`.
    turn: u64,
}

impl LaneIndex {
    fn has_ready(&self) -> bool {
        !self.resident.is_empty() || !self.pages.is_empty()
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
    fn credit(&self, key: FairnessKey, limit: KeyLimit) -> u32 {
        limit.map_or(u32::MAX, |limit| {
            limit.get().saturating_sub(self.in_flight.get(&key).copied().unwrap_or(0))
        })
    }

    /// Changes a lane, which exists only while it has messages.
    fn update(&mut self, lane: Lane, limit: KeyLimit, change: impl FnOnce(&mut LaneIndex)) {
        let lanes_before = self.lanes.len();
        let index = self.lanes.entry(lane).or_default();
        let had_ready = index.has_ready();
        let resident_before = index.resident.len();
        change(index);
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
        if !has_ready && index.delayed == 0 {
            self.lanes.remove(&lane);
        }

        if lane.kind != LaneKind::Dead {
            let ready_lanes = &mut self.counts.ready_lanes[usize::from(lane.priority.number())];
            *ready_lanes = *ready_lanes + usize::from(has_ready) - usize::from(had_ready);
        }
        let LaneKind::Key(key) = lane.kind else { return };
        if key.is_hashed_lane() {
            self.counts.ready_hashed_lanes += usize::from(has_ready);
            self.counts.ready_hashed_lanes -= usize::from(had_ready);
        } else {
            self.counts.own_lanes = self.counts.own_lanes + self.lanes.len() - lanes_before;
        }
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
            let Some(index) = lane.filter(|index| index.has_ready()) else { continue };
            if has_credit {
                self.turns.insert((priority, index.turn, key));
            } else {
                self.turns.remove(&(priority, index.turn, key));
            }
        }
    }

    fn insert(&mut self, entry: LaneEntry, limit: KeyLimit) {
        match entry {
            LaneEntry::Ready(lane, position) => {
                self.update(lane, limit, |it| _ = it.resident.insert(position));
            }
            LaneEntry::Delayed(lane) => self.update(lane, limit, |it| it.delayed += 1),
            LaneEntry::Leased(key) => self.count_lease(key, limit, 1),
        }
    }

    fn remove(&mut self, entry: LaneEntry, limit: KeyLimit) {
        match entry {
            LaneEntry::Ready(lane, position) => {
                self.update(lane, limit, |it| _ = it.resident.remove(&position));
            }
            LaneEntry::Delayed(lane) => self.update(lane, limit, |it| it.delayed -= 1),
            LaneEntry::Leased(key) => self.count_lease(key, limit, -1),
        }
    }

    fn replace_page(&mut self, old: Option<&PageRecord>, page: &PageRecord, limit: KeyLimit) {
        self.update(page.lane(), limit, |index| {
            if let Some(old) = old {
                index.pages.remove(&(old.summary.last_ready, old.id));
                index.delayed -= old.delayed_count();
            }
            index.pages.extend((page.ready_count() > 0).then_some((page.summary.last_ready, page.id)));
            index.delayed += page.delayed_count();
        });
    }

    fn compute_turns(&self, limit: KeyLimit) -> BTreeSet<(Priority, u64, FairnessKey)> {
        let turn = |(lane, index): (&Lane, &LaneIndex)| match lane.kind {
            LaneKind::Key(key) if index.has_ready() && self.credit(key, limit) > 0 => {
                Some((lane.priority, index.turn, key))
            }
            _ => None,
        };
        self.lanes.iter().filter_map(turn).collect()
    }
}

impl Queue {
    fn lane(&self, lane: Lane) -> Option<&LaneIndex> {
        self.lanes.as_ref()?.lanes.get(&lane)
    }

    fn lane_counts(&self) -> Counts {
        self.lanes.as_ref().map_or_else(Counts::default, |lanes| lanes.counts)
    }

    /// The lanes that have tracked messages, by ascending priority.
    pub fn lanes(&self) -> impl Iterator<Item = Lane> {
        self.lanes.iter().flat_map(|lanes| lanes.lanes.keys()).copied()
    }

    /// The length of [`Self::lanes`].
    #[must_use]
    pub fn lane_count(&self) -> usize {
        self.lanes.as_ref().map_or(0, |lanes| lanes.lanes.len())
    }

    /// The number of lanes with ready messages.
    #[must_use]
    pub fn ready_lane_count(&self) -> usize {
        self.lane_counts().ready_lanes.iter().sum()
    }

    /// The number of lanes that belong to one fairness key each.
    #[must_use]
    pub fn own_lane_count(&self) -> usize {
        self.lane_counts().own_lanes
    }

    pub(super) fn resident_ready_count(&self) -> usize {
        self.lane_counts().ready
    }

    pub(super) fn resident_dead_count(&self) -> usize {
        self.lane_counts().dead
    }

    /// Whether any tracked message of `priority` is ready, resident or not.
    #[must_use]
    pub fn has_tracked_ready(&self, priority: Priority) -> bool {
        self.lanes.as_ref().is_some_and(|lanes| lanes.counts.ready_lanes[usize::from(priority.number())] > 0)
    }

    /// The resident messages of `lane` that are ready or dead, in delivery order.
    pub fn resident_in(&self, lane: Lane) -> impl Iterator<Item = Position> {
        self.lane(lane).into_iter().flat_map(|index| &index.resident).copied()
    }

    /// The next messages of `lane`, as far as they are known without reading a page. In a `BY_KEY` queue, these
    /// are the heads of the keys and the messages without a key. Untracked messages are not included.
    ///
    /// The pages of a lane can overlap, and an exact merge would read each page again for every few messages.
    /// So a resident message can overtake the messages of the pages that end behind it.
    pub fn next_in(&self, lane: Lane) -> impl Iterator<Item = Position> {
        let last = self.ready_pages(lane).next().map_or(Position::MAX, |page| page.summary.last_ready);
        let mut tracked = self.resident_in(lane).take_while(move |&position| position <= last).peekable();
        // A blocked message is older than every untracked one, and than the retries that the cursor has not passed.
        let has_blocked = lane == Lane { priority: Priority::default(), kind: LaneKind::Common };
        let blocked = self.blocked_heads().take_while(move |_| has_blocked);
        let mut blocked = blocked.map(|(sequence, _)| Position::at_front(sequence)).peekable();
        std::iter::from_fn(move || match (tracked.peek(), blocked.peek()) {
            (Some(next_tracked), Some(next_blocked)) if next_blocked < next_tracked => blocked.next(),
            (Some(_), _) => tracked.next(),
            (None, _) => blocked.next(),
        })
    }

    /// The position of the message that [`Self::next_in`] would add once a page has been read. `None` if the
    /// lane has no further messages.
    #[must_use]
    pub fn next_on_disk(&self, lane: Lane) -> Option<Position> {
        self.ready_pages(lane).next().map(|page| page.summary.first_position)
    }

    /// The pages with ready or dead entries in `lane`, by the position of the last such entry.
    pub fn ready_pages(&self, lane: Lane) -> impl Iterator<Item = &PageRecord> {
        self.lane(lane).into_iter().flat_map(|index| &index.pages).filter_map(|&(_, id)| self.page(id))
    }

    /// The key lanes of `priority` that have ready messages and credit, in the order of their turns.
    pub fn key_lanes_in_turn(&self, priority: Priority) -> impl Iterator<Item = Lane> {
        let range = (priority, 0, FairnessKey::MIN)..=(priority, u64::MAX, FairnessKey::MAX);
        let turns = self.lanes.iter().flat_map(move |lanes| lanes.turns.range(range.clone()));
        turns.map(move |&(.., key)| Lane { priority, kind: LaneKind::Key(key) })
    }

    /// The common lane and the key lanes together take turns. Returns whether the key lanes are next.
    #[must_use]
    pub fn is_turn_of_key_lanes(&self) -> bool {
        !self.key_lane_had_last_turn
    }

    /// The suspects take turns with all other lanes together. Returns whether they are next.
    #[must_use]
    pub fn is_turn_of_suspects(&self) -> bool {
        !self.suspects_had_last_turn
    }

    /// How many more messages of `key` may be leased.
    #[must_use]
    pub fn key_credit(&self, key: FairnessKey) -> u32 {
        let limit = self.settings().max_in_flight_per_key;
        let unused = limit.map_or(u32::MAX, NonZeroU32::get);
        self.lanes.as_ref().map_or(unused, |lanes| lanes.credit(key, limit))
    }

    /// Whether messages wait in key lanes, and all their keys are at `max_in_flight_per_key`.
    #[must_use]
    pub fn are_all_keys_at_limit(&self) -> bool {
        let is_waiting =
            |(lane, index): (&Lane, &LaneIndex)| matches!(lane.kind, LaneKind::Key(_)) && index.has_ready();
        self.lanes.as_ref().is_some_and(|lanes| lanes.turns.is_empty() && lanes.lanes.iter().any(is_waiting))
    }

    /// One of the messages that wait to be dead-lettered, resident or not.
    #[must_use]
    pub fn any_dead(&self) -> Option<Sequence> {
        let lane = self.lanes().find(|lane| lane.kind == LaneKind::Dead)?;
        self.resident_in(lane).next().or_else(|| self.next_on_disk(lane)).map(|position| position.sequence)
    }

    /// The [`DeliveryState::lane_key`] that takes a message of `key`, which is at its limit, out of the way of the
    /// other messages in `from`. `None` if it has to stay there.
    #[must_use]
    pub fn lane_to_set_aside(&self, from: Lane, key: FairnessKey) -> Option<FairnessKey> {
        let Some(lanes) = self.lanes.as_deref() else { return Some(key) };
        if lanes.lanes.contains_key(&Lane { kind: LaneKind::Key(key), ..from }) {
            return Some(key);
        }
        if lanes.turns.len() >= TURNS_MAX + lanes.counts.ready_hashed_lanes {
            return None;
        }
        if lanes.counts.own_lanes < lanes.in_flight.len() + SPARE_LANES_MAX {
            return Some(key);
        }
        Some(OVERFLOW_LANE).filter(|&overflow| from.kind != LaneKind::Key(overflow))
    }

    /// Chooses the [`DeliveryState::lane_key`] for a message of `key` that begins to wait. `opened` collects the
    /// lanes of messages that are not in the index yet. Changes the queue's record.
    pub(crate) fn choose_lane(
        &mut self,
        priority: Priority,
        key: FairnessKey,
        opened: &mut BTreeSet<Lane>,
    ) -> Option<FairnessKey> {
        let lane = Lane { priority, kind: LaneKind::Key(key) };
        let is_new = self.lane(lane).is_none() && !opened.contains(&lane);
        let own_lanes = self.own_lane_count() + opened.len() + usize::from(is_new);
        if own_lanes > OWN_LANES_MAX {
            return self.record.heavy_keys.count(key).then(|| key.hashed_lane());
        }
        if own_lanes < OWN_LANES_MAX / 2 {
            self.record.heavy_keys = HeavyKeys::default();
        }
        opened.extend(is_new.then_some(lane));
        Some(key)
    }

    /// Records that a message from `lane` is leased, which moves a key lane behind all others.
    pub(crate) fn end_turn_of(&mut self, Lane { priority, kind }: Lane) {
        self.suspects_had_last_turn = kind == LaneKind::Suspects;
        if kind != LaneKind::Suspects {
            self.key_lane_had_last_turn = kind != LaneKind::Common;
        }
        let LaneKind::Key(key) = kind else { return };
        let Some(Lanes { lanes, turns, last_turn, .. }) = self.lanes.as_deref_mut() else { return };
        let Some(index) = lanes.get_mut(&Lane { priority, kind }) else { return };
        *last_turn += 1;
        if turns.remove(&(priority, std::mem::replace(&mut index.turn, *last_turn), key)) {
            turns.insert((priority, *last_turn, key));
        }
    }

    /// The entry of a message in `state`, regardless of its ordering key.
    pub(super) fn lane_entry(&self, sequence: Sequence, state: &DeliveryState) -> Option<LaneEntry> {
        match &state.status {
            DeliveryStatus::Leased(lease) => lease.fairness_key.map(LaneEntry::Leased),
            DeliveryStatus::Delayed { .. } | DeliveryStatus::Successor => {
                Some(LaneEntry::Delayed(Lane::of(state)))
            }
            // A FIFO queue has one order, whatever has happened to its messages.
            DeliveryStatus::Ready if self.is_fifo() => {
                let lane = Lane { priority: Priority::default(), kind: LaneKind::Common };
                Some(LaneEntry::Ready(lane, Position::at_front(sequence)))
            }
            _ => Some(LaneEntry::Ready(Lane::of(state), Position::of(sequence, state))),
        }
    }

    /// Changes the index, which exists only while it is not empty.
    fn update_lanes(&mut self, change: impl FnOnce(&mut Lanes, KeyLimit)) {
        let lanes = self.lanes.get_or_insert_default();
        change(lanes, self.record.settings.max_in_flight_per_key);
        if lanes.lanes.is_empty() && lanes.in_flight.is_empty() {
            self.lanes = None;
        }
    }

    pub(super) fn replace_lane_entry(&mut self, old: Option<LaneEntry>, new: Option<LaneEntry>) {
        if old != new {
            // The new entry comes first, so that a lane that keeps the message also keeps its turn.
            self.update_lanes(|lanes, limit| {
                new.into_iter().for_each(|entry| lanes.insert(entry, limit));
                old.into_iter().for_each(|entry| lanes.remove(entry, limit));
            });
        }
    }

    /// Records that `page` replaces `old`, its previous record.
    pub(super) fn replace_lane_page(&mut self, old: Option<&PageRecord>, page: &PageRecord) {
        self.update_lanes(|lanes, limit| lanes.replace_page(old, page, limit));
    }

    /// Applies a changed `max_in_flight_per_key`.
    pub(super) fn apply_new_key_limit(&mut self) {
        self.update_lanes(|lanes, limit| lanes.turns = lanes.compute_turns(limit));
    }

    pub(super) fn verify_lanes(&self) {
        let mut expected = Lanes::default();
        let limit = self.settings().max_in_flight_per_key;
        for (&sequence, state) in self.tracked() {
            if !state.is_ready() || self.is_head(sequence, state.key) {
                self.lane_entry(sequence, state).into_iter().for_each(|entry| expected.insert(entry, limit));
            }
            let may_have_key = !self.is_ordered() && state.lease().is_none();
            assert!(state.lane_key.is_none() || may_have_key, "{sequence} cannot be in a key lane");
        }
        self.pages().for_each(|page| expected.replace_page(None, page, limit));
        let is_needed = !expected.lanes.is_empty() || !expected.in_flight.is_empty();
        assert_eq!(self.lanes.is_some(), is_needed, "the index of lanes is stray or missing");
        let Some(lanes) = &self.lanes else { return };
        assert_eq!(lanes.in_flight, expected.in_flight, "wrong numbers of leases per key");
        assert_eq!(lanes.counts, expected.counts, "wrong counts of lanes or their messages");
        let contents = |lanes: &Lanes| -> Vec<_> {
            lanes
                .lanes
                .iter()
                .map(|(&id, it)| (id, it.resident.clone(), it.pages.clone(), it.delayed))
                .collect()
        };
        assert_eq!(contents(lanes), contents(&expected), "a lane is out of date");
        assert_eq!(lanes.turns, lanes.compute_turns(limit), "the turns are out of date");
    }
}
