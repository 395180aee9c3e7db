//! Expires paged messages.
//!
//! A window of the scan finds stored messages that are overdue and not resident, but cannot tell whether they
//! are paged or gone. They are collected over a round, so that each page is then read only once for all of
//! them.
//!
//! Invariant: a message that is paged out again gets a page with a higher id, so the sweep cannot miss it.

use bbq_engine::Queue;
use bbq_types::{PageId, PageRecord, Sequence, SequenceSet};

/// The number of ranges of sequences at which a sweep starts before the end of the round.
const RANGES_MAX: usize = 1024;
/// The most pages in one read.
const READ_PAGES_MAX: usize = 4;

/// The overdue messages that may be paged, and the sweep over the pages that looks for them.
#[derive(Debug, Default)]
pub(super) struct PageSweep {
    overdue: SequenceSet,
    /// The pages before this one have none of them.
    next_page: PageId,
}

impl PageSweep {
    /// Must not be called during a sweep.
    pub(super) fn insert(&mut self, sequence: Sequence) {
        self.overdue.insert(sequence..sequence.next());
    }

    pub(super) fn contains(&self, sequence: Sequence) -> bool {
        self.overdue.contains(sequence)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.overdue.ranges().len() == 0
    }

    pub(super) fn is_full(&self) -> bool {
        self.overdue.ranges().len() >= RANGES_MAX
    }

    /// The pages to read next. Empty at the end of the sweep.
    pub(super) fn next_pages(&mut self, queue: &Queue) -> Vec<PageId> {
        let may_have_overdue =
            |page: &&PageRecord| self.overdue.touches(&(page.summary.first..page.summary.last));
        let pages = queue.pages_from(self.next_page).filter(may_have_overdue).take(READ_PAGES_MAX);
        let pages: Vec<_> = pages.map(|page| page.id).collect();
        self.next_page = pages.first().copied().unwrap_or(self.next_page);
        pages
    }

    pub(super) fn on_page_swept(&mut self, page: PageId) {
        self.next_page = PageId(page.0 + 1);
    }

    /// Ends the sweep. Returns the overdue messages that something else has paged in meanwhile.
    pub(super) fn finish(&mut self, queue: &Queue) -> Vec<Sequence> {
        let Self { overdue, .. } = std::mem::take(self);
        let resident = overdue.ranges().flat_map(|(start, end)| {
            queue.tracked_from(start).take_while(move |&(&sequence, _)| sequence < end)
        });
        resident.filter(|(_, state)| !state.is_dead()).map(|(&sequence, _)| sequence).collect()
    }
}
