//! The records of one queue's pages, and the views of its resident messages that the pager needs.
//!
//! Invariant: the totals and indexes of [`Pages`] are derived from its records.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::ops::Range;

use bbq_types::{
    DeliveryState, DeliveryStatus, Lane, PageId, PageKind, PageRecord, Position, Priority, ReadyClass,
    Sequence, SubQueue, Timestamp,
};

use super::{Queue, WaitingClass, ready_rank};
use crate::boxed_map::BoxedMap;

/// The pages of a queue.
#[derive(Debug, Default)]
pub(super) struct Pages {
    records: BoxedMap<PageId, PageRecord>,
    /// The pages with ready entries, by the position of the last one.
    ready: BTreeSet<(Lane, Position, PageId)>,
    /// The lowest sequence of each page, among its ready entries and among those that wait for a retry.
    waiting: BTreeSet<(WaitingClass, Sequence, SubQueue)>,
    /// See [`PageRecord::is_small`].
    small: BTreeSet<(PageKind, PageId)>,
    totals: PagedTotals,
}

/// The paged messages of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PagedTotals {
    pub ready: u64,
    pub delayed: u64,
    /// The total size of the messages.
    pub bytes: u64,
    /// The number of pages with [`PageRecord::has_receipts`].
    pub pages_with_receipts: u64,
}

fn waiting_keys(page: &PageRecord) -> impl Iterator<Item = (WaitingClass, Sequence, SubQueue)> {
    let key = |is_ready, sequence| {
        (WaitingClass { is_ready, is_scheduled: page.sub_queue.is_delayed() }, sequence, page.sub_queue)
    };
    let ready = (page.ready_count() > 0).then(|| key(true, page.summary.first_ready));
    // A message that is delayed in class `Requeued` has never been ready.
    let awaits_retry = page.class != ReadyClass::Requeued && page.summary.first != page.summary.first_ready;
    ready.into_iter().chain(awaits_retry.then(|| key(false, page.summary.first)))
}

impl Pages {
    fn insert(&mut self, page: PageRecord) {
        if page.ready_count() > 0 {
            self.ready.insert((page.lane(), page.summary.last_ready, page.id));
        }
        self.waiting.extend(waiting_keys(&page));
        self.small.extend(page.is_small.then_some((page.kind(), page.id)));
        self.totals.ready += page.ready_count();
        self.totals.delayed += page.delayed_count();
        self.totals.bytes += page.bytes;
        self.totals.pages_with_receipts += u64::from(page.has_receipts);
        self.records.insert(page.id, page);
    }

    fn remove(&mut self, id: PageId) -> Option<PageRecord> {
        let page = self.records.remove(&id)?;
        self.ready.remove(&(page.lane(), page.summary.last_ready, id));
        waiting_keys(&page).for_each(|key| _ = self.waiting.remove(&key));
        self.small.remove(&(page.kind(), id));
        self.totals.ready -= page.ready_count();
        self.totals.delayed -= page.delayed_count();
        self.totals.bytes -= page.bytes;
        self.totals.pages_with_receipts -= u64::from(page.has_receipts);
        Some(page)
    }

    /// The first message of each [`WaitingClass`].
    pub(super) fn oldest_waiting(&self) -> impl Iterator<Item = &(WaitingClass, Sequence, SubQueue)> {
        std::iter::successors(self.waiting.first(), |&&(class, ..)| {
            self.waiting.range((class, Sequence(u64::MAX), SubQueue::default())..).next()
        })
    }
}

impl Hash for Pages {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.records.hash(state);
    }
}

impl Queue {
    /// Whether a message in `state` can be paged out: it is ready or delayed, and the queue is unordered.
    #[must_use]
    pub fn is_pageable(&self, state: &DeliveryState) -> bool {
        matches!(state.status, DeliveryStatus::Ready | DeliveryStatus::Delayed { .. }) && !self.is_ordered()
    }

    #[must_use]
    pub fn page(&self, id: PageId) -> Option<&PageRecord> {
        self.pages.as_ref()?.records.get(&id)
    }

    #[must_use]
    pub fn page_count(&self) -> usize {
        self.pages.as_ref().map_or(0, |pages| pages.records.len())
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

    /// The pages with ready entries in `lane`, by the position of their last ready entry.
    pub fn ready_pages(&self, lane: Lane) -> impl DoubleEndedIterator<Item = &PageRecord> {
        let last = Position { ready_at: Timestamp(u64::MAX), sequence: Sequence(u64::MAX) };
        let range = (lane, Position::default(), PageId(0))..=(lane, last, PageId(u64::MAX));
        self.pages.iter().flat_map(move |pages| {
            pages.ready.range(range.clone()).filter_map(|(.., id)| pages.records.get(id))
        })
    }

    /// The position up to which the resident messages of `lane` may be delivered before its next page is
    /// read. `None` if the lane has no paged messages that are ready.
    #[must_use]
    pub fn page_barrier(&self, lane: Lane) -> Option<Position> {
        self.pages.as_ref()?;
        self.ready_pages(lane).next().map(|page| page.summary.last_ready)
    }

    /// The resident messages of `lane` up to and including position `last`.
    pub fn ready_through(&self, lane: Lane, last: Position) -> impl Iterator<Item = Sequence> {
        let [first_rank, last_rank] = [Timestamp(0), last.ready_at].map(|at| ready_rank(lane.class, at));
        let priority = Reverse(lane.priority);
        let range = (priority, first_rank, Sequence(0))..=(priority, last_rank, last.sequence);
        self.requeued.range(range).map(|&(.., sequence)| sequence)
    }

    /// Whether any paged message of `priority` is ready.
    #[must_use]
    pub fn has_paged_ready(&self, priority: Priority) -> bool {
        let start = (Lane { priority, class: ReadyClass::Requeued }, Position::default(), PageId(0));
        let next = self.pages.as_ref().and_then(|pages| pages.ready.range(start..).next());
        next.is_some_and(|(lane, ..)| lane.priority == priority)
    }

    /// The small pages of one kind, oldest first.
    pub fn small_pages(&self, kind: PageKind) -> impl Iterator<Item = &PageRecord> {
        let range = (kind, PageId(0))..=(kind, PageId(u64::MAX));
        self.pages.iter().flat_map(move |pages| {
            pages.small.range(range.clone()).filter_map(|(.., id)| pages.records.get(id))
        })
    }

    /// The resident messages of `priority` that are delayed until `first` or later, earliest first. Only
    /// valid in an unordered queue.
    pub fn delayed_from(
        &self,
        priority: Priority,
        first: Timestamp,
    ) -> impl DoubleEndedIterator<Item = (Timestamp, Sequence)> {
        let priority = Reverse(priority);
        let range = (priority, first.0, Sequence(0))..=(priority, u64::MAX, Sequence(u64::MAX));
        self.delayed.range(range).map(|&(_, until, sequence)| (Timestamp(until), sequence))
    }

    /// Adds or replaces the record of a page, or removes it if it has no live entries.
    pub(crate) fn set_page(&mut self, page: PageRecord) {
        let pages = self.pages.get_or_insert_default();
        let old = pages.remove(page.id);
        if !page.live.is_empty() {
            pages.insert(page);
        } else if pages.records.is_empty() {
            self.pages = None;
        }
        self.replace_backlog_page(old.as_ref(), &page);
    }

    pub(super) fn verify_pages(&self) {
        let Some(pages) = &self.pages else { return };
        assert!(!self.is_ordered() && !pages.records.is_empty(), "a queue has a stray list of pages");
        let mut expected = Pages::default();
        for page in self.pages() {
            let PageRecord { id, len, live, summary, .. } = *page;
            assert!(live.count() > 0 && live.count() == live.count_below(len), "{id:?} has wrong entries");
            assert!(summary.ready_end <= len && page.class != ReadyClass::New, "{id:?} is malformed");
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
            (&pages.ready, &pages.waiting, &pages.small)
                == (&expected.ready, &expected.waiting, &expected.small),
            "an index of pages is out of date"
        );
    }
}
