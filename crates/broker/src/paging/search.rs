//! Finds paged messages for a peek, without paging them in.
//!
//! The broker task plans a [`Search`] from the records of the pages, and searches the pages that are in a
//! memtable. A blocking thread reads the others, one at a time. The bodies of their messages are on disk too,
//! because a message is stored before its page.
//!
//! Invariant: the search finds every wanted message before [`Search::until`] that was paged when it was
//! planned, with the state that it had then.

use std::collections::BTreeMap;

use bbq_engine::Queue;
use bbq_store::{ReadError, Reader, Store};
use bbq_types::{DeliveryState, LaneKind, PageEntry, PageRecord, QueueId, Sequence};

use crate::admin::peek::types::MessageState;

/// The messages that a search is for.
#[derive(Clone)]
pub(crate) enum Wanted {
    /// The first `count` messages at or after `from`, optionally only those in `state`.
    Range { from: Sequence, state: Option<MessageState>, count: usize },
    /// The first `count` messages at or after `from` that have failed.
    Failed { from: Sequence, count: usize },
    /// These messages, in ascending order.
    Listed(Vec<Sequence>),
}

impl Wanted {
    fn first(&self) -> Sequence {
        match self {
            Self::Range { from, .. } | Self::Failed { from, .. } => *from,
            Self::Listed(sequences) => sequences.first().copied().unwrap_or_default(),
        }
    }

    fn count(&self) -> usize {
        match self {
            Self::Range { count, .. } | Self::Failed { count, .. } => *count,
            Self::Listed(sequences) => sequences.len(),
        }
    }

    fn includes(&self, sequence: Sequence, actual: MessageState, stored: &DeliveryState) -> bool {
        match self {
            Self::Failed { from, .. } => sequence >= *from && stored.has_failed(),
            Self::Range { from, state, .. } => sequence >= *from && state.is_none_or(|state| state == actual),
            Self::Listed(sequences) => sequences.binary_search(&sequence).is_ok(),
        }
    }
}

/// The messages found, with their states.
pub(crate) type Found = BTreeMap<Sequence, DeliveryState>;

#[derive(Clone)]
pub(crate) struct Search {
    queue: QueueId,
    wanted: Wanted,
    /// The pages that remain to be read, by their lowest sequence.
    cold: Vec<PageRecord>,
    until: Sequence,
}

impl Search {
    /// Plans a search for messages before `until`. Also returns those whose pages are in memory.
    pub(crate) fn plan(store: &Store, queue: &Queue, wanted: Wanted, mut until: Sequence) -> (Self, Found) {
        let mut pages: Vec<_> = match &wanted {
            Wanted::Listed(sequences) => queue.pages_spanning(sequences).copied().collect(),
            &(Wanted::Range { from, count, .. } | Wanted::Failed { from, count }) => {
                let (state, needs_receipts) =
                    if let Wanted::Range { state, .. } = wanted { (state, false) } else { (None, true) };
                let pages = queue.pages_overlapping(from..until).filter(|page| {
                    matches_in(page, state) > 0
                        && (page.has_receipts || page.lane == LaneKind::Dead || !needs_receipts)
                });
                let mut pages: Vec<_> = pages.collect();
                until = end_of_enough(&mut pages, from, state, count).map_or(until, |end| end.min(until));
                pages.into_iter().filter(|page| page.summary.first < until).copied().collect()
            }
        };
        pages.sort_unstable_by_key(|page| page.summary.first);
        let mut search = Self { queue: queue.record().id, wanted, cold: Vec::new(), until };
        let mut found = Found::new();
        pages.retain(|page| {
            let hot = store.hot_page(search.queue, page.id);
            hot.map(|entries| search.collect(page, &entries, &mut found)).is_none()
        });
        (Self { cold: pages, ..search }, found)
    }

    /// The first sequence that has not been searched completely.
    pub(crate) fn until(&self) -> Sequence {
        self.until
    }

    /// Searches the pages that are only on disk. Blocks.
    pub(crate) fn read(&mut self, reader: &Reader) -> Result<Found, ReadError> {
        let mut found = Found::new();
        for page in std::mem::take(&mut self.cold) {
            if page.summary.first >= self.until {
                break;
            }
            match reader.read_page(self.queue, page.id)? {
                Some(entries) => self.collect(&page, &entries, &mut found),
                // Its messages have been paged in since the plan, and only the next call can find them.
                None => self.until = page.summary.first.max(self.wanted.first()),
            }
        }
        Ok(found)
    }

    /// Adds the wanted messages of a page to `found`, which keeps only as many as are wanted.
    fn collect(&mut self, page: &PageRecord, entries: &[PageEntry], found: &mut Found) {
        for (_, PageEntry { sequence, state }) in page.live_entries(entries) {
            if sequence < self.until && self.wanted.includes(sequence, MessageState::of(&state), &state) {
                found.insert(sequence, state);
                if found.len() > self.wanted.count()
                    && let Some((surplus, _)) = found.pop_last()
                {
                    self.until = surplus;
                }
            }
        }
    }
}

/// The number of a page's messages that are in `state`.
fn matches_in(page: &PageRecord, state: Option<MessageState>) -> u64 {
    let is_dead = page.lane == LaneKind::Dead;
    match state {
        None => page.live.count(),
        Some(MessageState::Ready) if !is_dead => page.ready_count(),
        Some(MessageState::Dead) if is_dead => page.ready_count(),
        Some(MessageState::Scheduled) if !page.is_retry => page.delayed_count(),
        Some(MessageState::Retrying) if page.is_retry => page.delayed_count(),
        Some(_) => 0,
    }
}

/// A sequence before which `pages` hold more than `count` possible matches at or after `from`.
fn end_of_enough(
    pages: &mut [&PageRecord],
    from: Sequence,
    state: Option<MessageState>,
    count: usize,
) -> Option<Sequence> {
    pages.sort_unstable_by_key(|page| page.summary.last);
    let mut matches = 0;
    let last = pages.iter().filter(|page| page.summary.first >= from).find(|page| {
        matches += matches_in(page, state);
        matches > count as u64
    });
    last.map(|page| page.summary.last.next())
}
