//! Fairness between the keys of an unordered queue.
//!
//! As in a `BY_KEY` queue, a message that has to wait for its key is set aside, so that it holds up no other
//! key. It joins the *backlog* of its key and priority, usually when it is published. The backlogs take
//! turns, one message each. Their messages are ordinary ready messages of class
//! [`ReadyClass::Keyed`](bbq_types::ReadyClass::Keyed), so the pager moves a long backlog to pages of its own.
//!
//! Invariants:
//! - [`Fairness`] is derived from the tracked messages and the pages. Only the order of turns is not; it
//!   guides the dispatcher, and no command's result depends on it.
//! - A backlog waits for a turn if and only if its key is below `max_in_flight_per_key`.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use bbq_types::{DeliveryState, FairnessKey, PageId, PageRecord, Priority, Sequence};

use super::Queue;

/// Identifies a backlog within its queue.
type BacklogId = (Priority, FairnessKey);

/// The index of the messages that have a fairness key.
#[derive(Debug, Default)]
pub(super) struct Fairness {
    /// The number of leases of each key that has any.
    in_flight: BTreeMap<FairnessKey, u32>,
    backlogs: BTreeMap<BacklogId, Backlog>,
    /// The backlogs that wait for a turn, next first.
    turns: BTreeSet<(Priority, u64, FairnessKey)>,
    last_turn: u64,
}

/// The ready messages of one key and priority that have been set aside.
#[derive(Debug, Default)]
pub struct Backlog {
    /// The backlog's place in `Fairness::turns`.
    turn: u64,
    resident: BTreeSet<Sequence>,
    /// The pages, by their lowest live sequence.
    pages: BTreeSet<(Sequence, PageId)>,
}

impl Backlog {
    /// The resident messages, oldest first.
    pub fn resident(&self) -> impl ExactSizeIterator<Item = Sequence> {
        self.resident.iter().copied()
    }

    /// The resident messages that are older than every paged one.
    pub fn deliverable(&self) -> impl Iterator<Item = Sequence> {
        let first_paged = self.pages.first().map_or(Sequence(u64::MAX), |&(first, _)| first);
        self.resident.range(..first_paged).copied()
    }

    /// The page with the oldest paged message.
    #[must_use]
    pub fn first_page(&self) -> Option<PageId> {
        self.pages.first().map(|&(_, page)| page)
    }
}

/// A tracked message's entry in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyEntry {
    Waiting(BacklogId),
    Leased(FairnessKey),
}

impl KeyEntry {
    pub(super) fn of(state: &DeliveryState) -> Option<Self> {
        match state.lease() {
            Some(lease) => lease.fairness_key.map(Self::Leased),
            None => Some(Self::Waiting((
                state.sub_queue.priority(),
                state.backlog_key.filter(|_| state.is_ready())?,
            ))),
        }
    }
}

impl Fairness {
    fn credit(&self, key: FairnessKey, limit: Option<NonZeroU32>) -> u32 {
        limit.map_or(u32::MAX, |limit| {
            limit.get().saturating_sub(self.in_flight.get(&key).copied().unwrap_or(0))
        })
    }

    /// Changes a backlog. One that is new waits behind all others, and one that is empty is removed.
    fn update(
        &mut self,
        id @ (priority, key): BacklogId,
        limit: Option<NonZeroU32>,
        change: impl FnOnce(&mut Backlog),
    ) {
        let has_credit = self.credit(key, limit) > 0;
        let backlog = self.backlogs.entry(id).or_insert_with(|| {
            self.last_turn += 1;
            self.turns.extend(has_credit.then_some((priority, self.last_turn, key)));
            Backlog { turn: self.last_turn, ..Backlog::default() }
        });
        change(backlog);
        if backlog.resident.is_empty() && backlog.pages.is_empty() {
            self.turns.remove(&(priority, backlog.turn, key));
            self.backlogs.remove(&id);
        }
    }

    /// Adds `change` to the number of a key's leases.
    fn count_lease(&mut self, key: FairnessKey, limit: Option<NonZeroU32>, change: i32) {
        let had_credit = self.credit(key, limit) > 0;
        let count = self.in_flight.entry(key).or_default();
        *count = count.saturating_add_signed(change);
        if *count == 0 {
            self.in_flight.remove(&key);
        }
        let has_credit = self.credit(key, limit) > 0;
        for priority in Priority::descending().take_while(|_| has_credit != had_credit) {
            let Some(backlog) = self.backlogs.get(&(priority, key)) else { continue };
            let turn = (priority, backlog.turn, key);
            if has_credit {
                self.turns.insert(turn);
            } else {
                self.turns.remove(&turn);
            }
        }
    }

    fn compute_turns(&self, limit: Option<NonZeroU32>) -> BTreeSet<(Priority, u64, FairnessKey)> {
        let waiting = self.backlogs.iter().filter(|&(&(_, key), _)| self.credit(key, limit) > 0);
        waiting.map(|(&(priority, key), backlog)| (priority, backlog.turn, key)).collect()
    }
}

impl Queue {
    /// Whether any message with a fairness key is leased or in a backlog.
    #[must_use]
    pub fn has_fairness_keys(&self) -> bool {
        self.fairness.is_some()
    }

    /// The number of backlogs. A key has one for each priority that it uses.
    #[must_use]
    pub fn backlog_count(&self) -> usize {
        self.fairness.as_ref().map_or(0, |fairness| fairness.backlogs.len())
    }

    #[must_use]
    pub fn has_backlog(&self, priority: Priority, key: FairnessKey) -> bool {
        self.fairness.as_ref().is_some_and(|fairness| fairness.backlogs.contains_key(&(priority, key)))
    }

    /// How many more messages of `key` may be leased.
    #[must_use]
    pub fn key_credit(&self, key: FairnessKey) -> u32 {
        let limit = self.settings().max_in_flight_per_key;
        let unused = limit.map_or(u32::MAX, NonZeroU32::get);
        self.fairness.as_ref().map_or(unused, |fairness| fairness.credit(key, limit))
    }

    /// All backlogs of `priority`.
    pub fn backlogs(&self, priority: Priority) -> impl Iterator<Item = (FairnessKey, &Backlog)> {
        let range = (priority, FairnessKey::MIN)..=(priority, FairnessKey::MAX);
        let backlogs = self.fairness.iter().flat_map(move |fairness| fairness.backlogs.range(range.clone()));
        backlogs.map(|(&(_, key), backlog)| (key, backlog))
    }

    /// The backlogs of `priority` whose key has credit, in the order of their turns.
    pub fn backlogs_in_turn(&self, priority: Priority) -> impl Iterator<Item = (FairnessKey, &Backlog)> {
        self.fairness.iter().flat_map(move |fairness| {
            let turns = fairness
                .turns
                .range((priority, 0, FairnessKey::MIN)..=(priority, u64::MAX, FairnessKey::MAX));
            turns.filter_map(move |&(.., key)| Some((key, fairness.backlogs.get(&(priority, key))?)))
        })
    }

    /// Moves a backlog behind all others, because it has had its turn.
    pub(crate) fn end_turn_of(&mut self, priority: Priority, key: FairnessKey) {
        let Some(Fairness { backlogs, turns, last_turn, .. }) = self.fairness.as_deref_mut() else { return };
        let Some(backlog) = backlogs.get_mut(&(priority, key)) else { return };
        *last_turn += 1;
        if turns.remove(&(priority, std::mem::replace(&mut backlog.turn, *last_turn), key)) {
            turns.insert((priority, *last_turn, key));
        }
    }

    /// Changes the index, which exists only while it is not empty.
    fn update_fairness(&mut self, change: impl FnOnce(&mut Fairness, Option<NonZeroU32>)) {
        let fairness = self.fairness.get_or_insert_default();
        change(fairness, self.record.settings.max_in_flight_per_key);
        if fairness.backlogs.is_empty() && fairness.in_flight.is_empty() {
            self.fairness = None;
        }
    }

    /// Records that a message's entry has changed.
    pub(super) fn replace_key_entry(
        &mut self,
        sequence: Sequence,
        old: Option<KeyEntry>,
        new: Option<KeyEntry>,
    ) {
        if old == new {
            return;
        }
        self.update_fairness(|fairness, limit| {
            match old {
                Some(KeyEntry::Waiting(id)) => {
                    fairness.update(id, limit, |it| _ = it.resident.remove(&sequence));
                }
                Some(KeyEntry::Leased(key)) => fairness.count_lease(key, limit, -1),
                None => {}
            }
            match new {
                Some(KeyEntry::Waiting(id)) => {
                    fairness.update(id, limit, |it| _ = it.resident.insert(sequence));
                }
                Some(KeyEntry::Leased(key)) => fairness.count_lease(key, limit, 1),
                None => {}
            }
        });
    }

    /// Records that `page` replaces `old`, its previous record.
    pub(super) fn replace_backlog_page(&mut self, old: Option<&PageRecord>, page: &PageRecord) {
        let Some(key) = page.backlog_key else { return };
        self.update_fairness(|fairness, limit| {
            fairness.update((page.sub_queue.priority(), key), limit, |Backlog { pages, .. }| {
                if let Some(old) = old {
                    pages.remove(&(old.summary.first, old.id));
                }
                pages.extend((!page.live.is_empty()).then_some((page.summary.first, page.id)));
            });
        });
    }

    /// Applies a changed `max_in_flight_per_key`.
    pub(super) fn apply_new_key_limit(&mut self) {
        self.update_fairness(|fairness, limit| fairness.turns = fairness.compute_turns(limit));
    }

    pub(super) fn verify_fairness(&self) {
        let mut expected = Fairness::default();
        let limit = self.settings().max_in_flight_per_key;
        for (&sequence, state) in self.tracked() {
            match KeyEntry::of(state) {
                Some(KeyEntry::Waiting(id)) => {
                    expected.update(id, limit, |it| _ = it.resident.insert(sequence));
                }
                Some(KeyEntry::Leased(key)) => expected.count_lease(key, limit, 1),
                None => {}
            }
            let may_have_backlog = state.is_ready() || state.is_dead();
            assert!(
                state.backlog_key.is_none() || may_have_backlog,
                "{sequence} is in a backlog, but not ready"
            );
        }
        for (page, key) in self.pages().filter_map(|page| Some((page, page.backlog_key?))) {
            let entry = (page.summary.first, page.id);
            expected.update((page.sub_queue.priority(), key), limit, |it| _ = it.pages.insert(entry));
        }
        let is_needed = !expected.backlogs.is_empty() || !expected.in_flight.is_empty();
        assert_eq!(self.fairness.is_some(), is_needed, "the index of fairness keys is stray or missing");
        let Some(fairness) = &self.fairness else { return };
        assert!(!self.is_ordered(), "an ordered queue has fairness keys");
        assert_eq!(fairness.in_flight, expected.in_flight, "wrong numbers of leases per key");
        let contents = |fairness: &Fairness| -> Vec<_> {
            fairness.backlogs.iter().map(|(&id, it)| (id, it.resident.clone(), it.pages.clone())).collect()
        };
        assert_eq!(contents(fairness), contents(&expected), "a backlog is out of date");
        assert_eq!(fairness.turns, fairness.compute_turns(limit), "the turns are out of date");
    }
}
