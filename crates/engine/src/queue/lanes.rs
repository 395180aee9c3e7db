//! The lanes of a queue: an index of its waiting messages, resident or paged, in delivery order.
//!
//! Key lanes are served round-robin. To bound memory, only the first [`OWN_LANES_MAX`] fairness keys with ready
//! messages get their *own* lane. Delayed messages have separate limits, so work that is due later never takes a lane
//! from work that is due sooner. Further keys share a fixed number of *hashed* lanes if they are frequent (see
//! [`HeavyKeys`]), and otherwise stay in the common lane.
//!
//! When a key that must wait blocks a shared lane, its messages are *set aside* into an own lane. A key waits for
//! `max_in_flight_per_key`, a rate or a pause. The number of these lanes is bounded, and does not grow with the
//! backlog. The messages of a kind that must wait are set aside too, into the kind's lanes. A lane that waits for a
//! time *sleeps*.
//!
//! Invariants:
//! - [`Lanes`] is derived from the tracked messages and the pages. Only the order of turns and the sleeps are not;
//!   they guide the dispatcher, and no command's result depends on them.
//! - A key lane waits for a turn if and only if it has ready messages, is awake, and its key is below its limit.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use bbq_types::{
    ClusterVersion, DeliveryState, DeliveryStatus, FairnessKey, HeavyKeys, Lane, LaneKind, Millis,
    PageRecord, Position, Priority, Sequence, Timestamp,
};

use super::lane_index::{Counts, KeyLimit, LaneEntry, LaneIndex, Lanes};
use super::state::Queue;

/// The most lanes that keys get to themselves for ready messages.
pub const OWN_LANES_MAX: usize = 128;
/// A message is *distant* if it waits at least this much longer than its queue's `delay`.
const DISTANT_WAIT: Millis = Millis::seconds(60);
/// A distant message gets an own lane only while at most this many have delayed messages. It may keep that lane for
/// weeks.
const DISTANT_LANES_MAX: usize = OWN_LANES_MAX;
/// The same limit for any other delayed message.
const DELAYED_LANES_MAX: usize = DISTANT_LANES_MAX + OWN_LANES_MAX;
/// The limit on all own lanes. Without it, they would pile up as delayed messages become ready.
const ALL_LANES_MAX: usize = DELAYED_LANES_MAX + OWN_LANES_MAX;
/// The first version in which the choice of a lane depends on when the message is due.
const LANES_BY_DUE_TIME_SINCE: ClusterVersion = ClusterVersion(20);
/// No key is set aside into a new lane while this many own lanes can deliver: they suffice to keep consumers
/// busy. Hashed lanes do not count, because the key of their next message may be at its limit.
const TURNS_MAX: usize = 512;
/// Once own lanes outnumber the keys with leases by this much, further keys are set aside into
/// [`OVERFLOW_LANE`]. This bounds memory: a key can need a lane per priority, each several times the size of
/// a lease.
const SPARE_LANES_MAX: usize = 4096;
/// One of the hashed lanes.
const OVERFLOW_LANE: FairnessKey = FairnessKey::MAX;

/// A message with a fairness key that begins to wait.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival {
    pub(crate) priority: Priority,
    pub(crate) key: FairnessKey,
    /// The time until it is due. Zero if it is ready.
    pub(crate) wait: Millis,
}

/// The own lanes that are about to get their first ready or delayed message, from messages not in the index yet.
#[derive(Default)]
pub(crate) struct OpenedLanes {
    ready: BTreeSet<Lane>,
    delayed: BTreeSet<Lane>,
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

    /// The number of own and shared lanes.
    pub(crate) fn key_lane_count(&self) -> usize {
        let counts = self.lane_counts();
        counts.own_lanes + counts.shared_lanes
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
    /// So the order is approximate: a resident message waits for a page only if all of that page's ready
    /// messages precede it.
    pub fn next_in(&self, lane: Lane) -> impl Iterator<Item = Position> {
        let last = self.ready_pages(lane).next().map_or(Position::MAX, |page| page.summary.last_ready);
        let mut tracked = self.resident_in(lane).take_while(move |&position| position <= last).peekable();
        // Merge in the blocked messages that have become the head of their ordering key. They are not in the
        // lane index, and belong to the common lane of the default priority.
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

    /// Whether a suspect (a message whose consumers crashed twice) is next. Deliveries alternate between
    /// suspects and all other messages.
    #[must_use]
    pub fn is_turn_of_suspects(&self) -> bool {
        !self.suspects_had_last_turn
    }

    /// How many more messages of `key` may be leased.
    #[must_use]
    pub fn key_credit(&self, key: FairnessKey) -> u32 {
        let limit = self.settings().max_in_flight_per_key;
        let full_credit = limit.map_or(u32::MAX, NonZeroU32::get);
        self.lanes.as_ref().map_or(full_credit, |lanes| lanes.credit(key, limit))
    }

    /// Whether messages wait in key lanes, and all of those sleep or are at `max_in_flight_per_key`.
    #[must_use]
    pub fn are_all_keys_at_limit(&self) -> bool {
        let is_waiting =
            |(lane, index): (&Lane, &LaneIndex)| matches!(lane.kind, LaneKind::Key(_)) && index.has_ready();
        self.lanes.as_ref().is_some_and(|lanes| lanes.turns.is_empty() && lanes.lanes.iter().any(is_waiting))
    }

    /// When the next lane's sleep ends. `None` if no lane sleeps.
    #[must_use]
    pub fn next_lane_wake(&self) -> Option<Timestamp> {
        self.lanes.as_ref()?.asleep.first().map(|&(until, _)| until)
    }

    pub(crate) fn put_lane_to_sleep(&mut self, lane: Lane, until: Timestamp) {
        if let Some(lanes) = &mut self.lanes {
            lanes.put_to_sleep(lane, until);
        }
    }

    pub(crate) fn wake_lanes(&mut self, now: Timestamp) {
        if let Some(lanes) = &mut self.lanes {
            lanes.wake(now, self.record.settings.max_in_flight_per_key);
        }
    }

    /// The lanes of the group with this name, in all priorities.
    fn lanes_of_group(&self, name: FairnessKey) -> impl Iterator<Item = &LaneIndex> {
        let (first, last) = name.lanes_of_group().into_inner();
        let lane = |priority, key| Lane { priority, kind: LaneKind::Key(key) };
        let ranges = Priority::descending().map(move |priority| lane(priority, first)..=lane(priority, last));
        ranges
            .filter_map(|range| Some(self.lanes.as_ref()?.lanes.range(range)))
            .flatten()
            .map(|(_, index)| index)
    }

    pub(super) fn has_lanes_of_group(&self, name: FairnessKey) -> bool {
        self.lanes_of_group(name).next().is_some()
    }

    /// The ready messages in the lanes of the group with this name. Further ones may be in other lanes.
    #[must_use]
    pub fn ready_count_of_group(&self, name: FairnessKey) -> u64 {
        self.lanes_of_group(name).map(|index| index.resident.len() as u64 + index.paged_ready).sum()
    }

    /// One of the messages that wait to be dead-lettered, resident or not.
    #[must_use]
    pub fn any_dead(&self) -> Option<Sequence> {
        let lane = self.lanes().find(|lane| lane.kind == LaneKind::Dead)?;
        self.resident_in(lane).next().or_else(|| self.next_on_disk(lane)).map(|position| position.sequence)
    }

    /// The [`DeliveryState::lane_key`] that takes a message of `key`, which must wait, out of the way of the
    /// other messages in `from`. `None` if it has to stay there.
    #[must_use]
    pub fn lane_to_set_aside(&self, from: Lane, key: FairnessKey) -> Option<FairnessKey> {
        let Some(lanes) = self.lanes.as_deref() else { return Some(key) };
        if lanes.lanes.contains_key(&Lane { kind: LaneKind::Key(key), ..from }) {
            return Some(key);
        }
        if lanes.turns.len() >= TURNS_MAX + lanes.counts.ready_shared_lanes {
            return None;
        }
        if lanes.counts.own_lanes < lanes.in_flight.len() + SPARE_LANES_MAX {
            return Some(key);
        }
        // There are too many own lanes. Use the overflow lane, unless the message is already in it.
        Some(OVERFLOW_LANE).filter(|&overflow| from.kind != LaneKind::Key(overflow))
    }

    /// Chooses the [`DeliveryState::lane_key`] for `arrival`. `None` means the common lane. May update
    /// `record.heavy_keys`, so the caller must mark the queue dirty.
    pub(crate) fn choose_lane(
        &mut self,
        version: ClusterVersion,
        arrival: Arrival,
        opened: &mut OpenedLanes,
    ) -> Option<FairnessKey> {
        if version < LANES_BY_DUE_TIME_SINCE {
            return self.choose_lane_whenever_due(arrival, &mut opened.ready);
        }
        let Arrival { priority, key, wait } = arrival;
        let lane = Lane { priority, kind: LaneKind::Key(key) };
        let index = self.lane(lane);
        let counts = self.lane_counts();
        let is_new = index.is_none() && !opened.ready.contains(&lane) && !opened.delayed.contains(&lane);
        let all_lanes = counts.own_lanes + opened.ready.len() + opened.delayed.len() + usize::from(is_new);
        if all_lanes > ALL_LANES_MAX {
            return self.shared_lane(key);
        }

        if wait == Millis(0) {
            if is_new && counts.ready_own_lanes + opened.ready.len() >= OWN_LANES_MAX {
                return self.shared_lane(key);
            }
            if !index.is_some_and(LaneIndex::has_ready) {
                opened.ready.insert(lane);
            }
            return Some(key);
        }

        let is_first = index.is_none_or(|index| index.delayed == 0) && !opened.delayed.contains(&lane);
        let delayed_lanes = counts.delayed_own_lanes + opened.delayed.len() + usize::from(is_first);
        let is_distant = wait.0 >= self.settings().delay.0.saturating_add(DISTANT_WAIT.0);
        let limit = if is_distant { DISTANT_LANES_MAX } else { DELAYED_LANES_MAX };
        if delayed_lanes > limit {
            return self.shared_lane(key);
        }
        if is_first {
            opened.delayed.insert(lane);
        }
        Some(key)
    }

    /// Counts a message that gets no own lane. Returns a hashed lane if its key is frequent.
    fn shared_lane(&mut self, key: FairnessKey) -> Option<FairnessKey> {
        let is_heavy = self.record.heavy_keys.count(key);
        is_heavy.then(|| key.hashed_lane())
    }

    /// [`Self::choose_lane`] below [`LANES_BY_DUE_TIME_SINCE`]: all messages share one limit, so reminders for next
    /// month can take every own lane.
    fn choose_lane_whenever_due(
        &mut self,
        Arrival { priority, key, .. }: Arrival,
        opened: &mut BTreeSet<Lane>,
    ) -> Option<FairnessKey> {
        let lane = Lane { priority, kind: LaneKind::Key(key) };
        let is_new = self.lane(lane).is_none() && !opened.contains(&lane);
        let own_lanes = self.own_lane_count() + opened.len() + usize::from(is_new);
        if own_lanes > OWN_LANES_MAX {
            return self.shared_lane(key);
        }
        if own_lanes < OWN_LANES_MAX / 2 {
            // Well below the limit, every key gets its own lane, so the counters are not needed.
            self.record.heavy_keys = HeavyKeys::default();
        }
        if is_new {
            opened.insert(lane);
        }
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
                if let Some(entry) = new {
                    lanes.insert(entry, limit);
                }
                if let Some(entry) = old {
                    lanes.remove(entry, limit);
                }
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
            if (!state.is_ready() || self.is_head(sequence, state.key))
                && let Some(entry) = self.lane_entry(sequence, state)
            {
                expected.insert(entry, limit);
            }
            let may_have_key = !self.is_ordered() && state.lease().is_none();
            assert!(state.lane_key.is_none() || may_have_key, "{sequence} cannot be in a key lane");
        }
        for page in self.pages() {
            expected.replace_page(None, page, limit);
        }
        let is_needed = !expected.lanes.is_empty() || !expected.in_flight.is_empty();
        assert_eq!(self.lanes.is_some(), is_needed, "the index of lanes is stray or missing");
        let Some(lanes) = &self.lanes else { return };
        assert_eq!(lanes.in_flight, expected.in_flight, "wrong numbers of leases per key");
        assert_eq!(lanes.counts, expected.counts, "wrong counts of lanes or their messages");
        let contents = |lanes: &Lanes| -> Vec<_> {
            lanes
                .lanes
                .iter()
                .map(|(&id, it)| (id, it.resident.clone(), it.pages.clone(), it.delayed, it.paged_ready))
                .collect()
        };
        assert_eq!(contents(lanes), contents(&expected), "a lane is out of date");
        assert_eq!(lanes.turns, lanes.compute_turns(limit), "the turns are out of date");
        let asleep = lanes.lanes.iter().filter_map(|(&lane, index)| Some((index.asleep_until?, lane)));
        assert_eq!(lanes.asleep, asleep.collect(), "the index of sleeping lanes is out of date");
    }
}
