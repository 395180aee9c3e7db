//! The records of one queue's pages.
//!
//! Invariant: the totals and indexes of [`Pages`] are derived from its records.

use std::collections::BTreeSet;
use std::ops::Range;

use bbq_types::{
    DeliveryState, DeliveryStatus, LaneKind, PageId, PageKind, PageRecord, Sequence, SubQueue, Timestamp,
};

use super::indexes::{PagedTotals, Pages};
use super::state::Queue;
use crate::fingerprint::page_fingerprint;

impl Queue {
    /// Whether a message in `state` can be paged out: it is dead, or it waits in an unordered queue.
    #[must_use]
    pub fn is_pageable(&self, state: &DeliveryState) -> bool {
        state.is_dead()
            || matches!(state.status, DeliveryStatus::Ready | DeliveryStatus::Delayed { .. })
                && !self.is_ordered()
    }

    #[must_use]
    pub fn page(&self, id: PageId) -> Option<&PageRecord> {
        self.pages.as_ref()?.records.get(&id)
    }

    #[must_use]
    pub fn page_count(&self) -> usize {
        self.pages.as_ref().map_or(0, |pages| pages.records.len())
    }

    /// Whether any message is paged.
    #[must_use]
    pub fn has_paged(&self) -> bool {
        self.pages.is_some()
    }

    /// The sub-queues that may have paged messages in `range` that are not dead.
    #[must_use]
    pub fn paged_sub_queues(&self, range: Range<Sequence>) -> BTreeSet<SubQueue> {
        let pages = self.pages_overlapping(range).filter(|page| page.lane != LaneKind::Dead);
        pages.map(|page| page.sub_queue).collect()
    }

    /// Where a scan from `from` can resume: the queue has no message in `from..result`. `None` if it has none
    /// from `from` on.
    #[must_use]
    pub fn first_message_from(&self, from: Sequence) -> Option<Sequence> {
        let tracked = self.tracked_from(from).next().map(|(&sequence, _)| sequence);
        let blocked = self.blocked_from(from).next().map(|(sequence, ..)| sequence);
        let untracked = self.record.sub_queues.min_cursor().map(|cursor| cursor.max(from));
        let paged = self.pages_overlapping(from..Sequence(u64::MAX)).map(|page| page.summary.first.max(from));
        [tracked, blocked, untracked].into_iter().flatten().chain(paged).min()
    }

    /// The number and size of the paged messages. [`Self::depth`] includes them.
    #[must_use]
    pub fn paged(&self) -> PagedTotals {
        self.pages.as_ref().map_or_else(PagedTotals::default, |pages| pages.totals)
    }

    /// All pages, oldest first.
    pub fn pages(&self) -> impl Iterator<Item = &PageRecord> {
        self.pages_from(PageId(0))
    }

    /// The pages whose id is at least `first`, oldest first. A message that is paged out again gets a page
    /// with a higher id than all others.
    pub fn pages_from(&self, first: PageId) -> impl Iterator<Item = &PageRecord> {
        self.pages.iter().flat_map(move |pages| pages.records.range(first..).map(|(_, page)| page))
    }

    /// The pages that may hold a message in `range`, oldest first. Takes about 10 ns for each page of the
    /// queue. With due times in random order, some dozens of pages span each sequence.
    pub fn pages_overlapping(&self, range: Range<Sequence>) -> impl Iterator<Item = &PageRecord> {
        self.pages().filter(move |page| page.overlaps(&range))
    }

    /// The pages that may hold any of `sequences`, which must be sorted. Like [`Self::pages_overlapping`], it
    /// looks at each page once.
    pub fn pages_spanning<'a>(&'a self, sequences: &'a [Sequence]) -> impl Iterator<Item = &'a PageRecord> {
        self.pages().take_while(|_| !sequences.is_empty()).filter(|page| {
            let next = sequences.get(sequences.partition_point(|&sequence| sequence < page.summary.first));
            next.is_some_and(|&sequence| sequence <= page.summary.last)
        })
    }

    /// The small pages of one kind, oldest first.
    pub fn small_pages(&self, kind: PageKind) -> impl Iterator<Item = &PageRecord> {
        let range = (kind, PageId(0))..=(kind, PageId(u64::MAX));
        self.pages.iter().flat_map(move |pages| {
            pages.small.range(range.clone()).filter_map(|(.., id)| pages.records.get(id))
        })
    }

    /// Adds or replaces the record of a page, or removes it if it has no live entries.
    pub(crate) fn set_page(&mut self, page: PageRecord) {
        let pages = self.pages.get_or_insert_default();
        let old = pages.remove(page.id);
        if let Some(old) = &old {
            self.fingerprint_sum = self.fingerprint_sum.wrapping_sub(page_fingerprint(old));
        }
        if !page.live.is_empty() {
            self.fingerprint_sum = self.fingerprint_sum.wrapping_add(page_fingerprint(&page));
            pages.insert(page);
        } else if pages.records.is_empty() {
            self.pages = None;
        }
        self.replace_lane_page(old.as_ref(), &page);
    }

    pub(super) fn verify_pages(&self) {
        let Some(pages) = &self.pages else { return };
        assert!(!pages.records.is_empty(), "a queue has a stray list of pages");
        let mut expected = Pages::default();
        for page in self.pages() {
            let PageRecord { id, len, live, summary, .. } = *page;
            assert!(live.count() > 0 && live.count() == live.count_below(len), "{id:?} has wrong entries");
            assert!(summary.ready_end <= len, "{id:?} is malformed");
            assert!(
                !self.is_ordered() || page.lane == LaneKind::Dead,
                "{id:?} cannot be in an ordered queue"
            );
            assert!(
                Sequence(0) < summary.first && summary.last < self.record.sub_queues.high_water_mark,
                "{id:?} has a message that was never tracked"
            );
            assert!(
                !self.tracked.contains_key(&summary.first) && !self.tracked.contains_key(&summary.last),
                "{id:?} has a resident message"
            );
            assert_eq!(page.ready_count() > 0, summary.first_ready > Sequence(0), "{id:?} is out of date");
            assert_eq!(page.delayed_count() > 0, summary.next_due > Timestamp(0), "{id:?} is out of date");
            expected.insert(*page);
        }
        assert_eq!(pages.totals, expected.totals, "wrong totals of paged messages");
        assert!(
            pages.by_age == expected.by_age && pages.small == expected.small,
            "an index of pages is out of date"
        );
    }
}
