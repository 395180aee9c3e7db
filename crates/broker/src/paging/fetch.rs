//! The one way for a feature to reach messages that may be paged: a [`Fetch`] makes them resident.
//!
//! The engine takes a paged message for gone, so every command that changes a message needs this first.
//!
//! Invariant: a fetch visits pages in the order of their ids, and a message that is paged out again gets a page
//! with a higher id. So in the step in which a fetch is done, none of its messages is paged.

use std::collections::{BTreeSet, VecDeque};

use bbq_engine::Queue;
use bbq_store::{Lookup, Store};
use bbq_types::{
    Command, Lane, LaneKind, MessageRef, PageEntry, PageId, PageRecord, QueueId, Sequence, SubQueueId,
};

use super::read::{PageRead, PageRequest, read_pages};
use crate::batch::Batch;
use crate::error::Stopped;
use crate::reads::{Pending, ReadStatus};
use crate::state::State;

/// The most pages in one read.
const READ_PAGES_MAX: usize = 16;

/// The messages of one queue to make resident.
pub(crate) enum Selection {
    /// Those of these messages that are `among` a kind. The set shrinks as they are found.
    Listed { sequences: BTreeSet<Sequence>, among: Among },
    /// All messages before this one.
    Before(Sequence),
    /// Up to this many of the messages that are next in a lane.
    Next(Lane, usize),
}

/// Narrows a [`Selection::Listed`], which spares reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Among {
    /// Messages that have been leased, and so may have a receipt.
    #[default]
    Delivered,
    NotDead,
    All,
}

/// The result of [`Fetch::step`].
pub(crate) enum Fetched {
    /// These messages have become resident, possibly none. They can be paged out again after this step.
    Messages(Vec<MessageRef>),
    /// A read is in flight.
    Waiting,
    /// No selected message is paged.
    Done,
}

pub(crate) struct Fetch {
    queue: QueueId,
    selection: Selection,
    /// The pages before this one have been read, or have no selected message.
    next_page: PageId,
    pending: Option<Pending<Vec<PageRead>>>,
    pages: VecDeque<PageRead>,
}

impl Selection {
    /// Selects those of `sequences` that may be paged. `None` if that is certain for none, which is cheap to
    /// find out for messages that are resident or have just been acked.
    pub(crate) fn if_paged(
        store: &Store,
        queue: &Queue,
        sequences: &[Sequence],
        among: Among,
    ) -> Option<Self> {
        if queue.page_count() == 0 {
            return None;
        }
        let mut sequences: BTreeSet<_> =
            sequences.iter().copied().filter(|&sequence| queue.delivery_state(sequence).is_none()).collect();
        let pages = queue.pages().take_while(|_| !sequences.is_empty());
        let pages = pages.filter(|page| may_hold(page, &sequences, among));
        let sub_queues: BTreeSet<_> = pages.map(|page| page.sub_queue).collect();
        sequences.retain(|&sequence| {
            sub_queues.iter().any(|&sub_queue| {
                let id = SubQueueId::new(queue.record().id, sub_queue);
                !queue.is_untracked(sub_queue, sequence) && store.lookup(id, sequence) != Lookup::Gone
            })
        });
        (!sequences.is_empty()).then_some(Self::Listed { sequences, among })
    }

    /// The next pages that may hold selected messages.
    fn pages(&self, queue: &Queue, first: PageId) -> Vec<PageId> {
        let later = queue.pages_from(first);
        let pages: Box<dyn Iterator<Item = _>> = match self {
            Self::Listed { sequences, .. } if sequences.is_empty() => return Vec::new(),
            Self::Listed { sequences, among } => {
                Box::new(later.filter(|page| may_hold(page, sequences, *among)))
            }
            Self::Before(end) => Box::new(later.filter(|page| page.summary.first < *end)),
            Self::Next(lane, count) => Box::new(queue.ready_pages(*lane).take((*count).min(1))),
        };
        pages.take(READ_PAGES_MAX).map(|page| page.id).collect()
    }

    fn take(&mut self, entry: &PageEntry) -> bool {
        match self {
            Self::Listed { sequences, .. } => sequences.remove(&entry.sequence),
            Self::Before(end) => entry.sequence < *end,
            // The ready entries come first in their page.
            Self::Next(_, count) => std::mem::replace(count, count.saturating_sub(1)) > 0,
        }
    }
}

fn may_hold(page: &PageRecord, sequences: &BTreeSet<Sequence>, among: Among) -> bool {
    let is_among = match among {
        Among::Delivered => page.has_receipts,
        Among::NotDead => page.lane != LaneKind::Dead,
        Among::All => true,
    };
    is_among && sequences.range(page.summary.first..).next().is_some_and(|&first| first <= page.summary.last)
}

impl Fetch {
    pub(crate) fn new(queue: QueueId, selection: Selection) -> Self {
        Self { queue, selection, next_page: PageId(0), pending: None, pages: VecDeque::new() }
    }

    pub(crate) fn status(&self) -> ReadStatus {
        self.pending.as_ref().map_or(ReadStatus::Finished, Pending::status)
    }

    /// Whether [`Self::step`] would only return [`Fetched::Waiting`].
    pub(crate) fn is_waiting(&self) -> bool {
        self.status() != ReadStatus::Finished
    }

    /// Pages in the selected messages of one page, or starts the next read.
    ///
    /// # Errors
    /// If a page is missing from the disk.
    pub(crate) fn step(&mut self, state: &mut State, batch: &mut Batch) -> Result<Fetched, Stopped> {
        if let Some(pending) = &self.pending {
            let Some(pages) = pending.take() else { return Ok(Fetched::Waiting) };
            self.pages = pages.into();
            self.pending = None;
        }
        let queue = self.queue;
        if let Some(read) = self.pages.pop_front() {
            let Some((page, entries)) = read.current(state)? else {
                return Ok(Fetched::Messages(Vec::new()));
            };
            let command = page.page_in(queue, entries, batch.now, |entry| self.selection.take(entry));
            let messages = command.entries.iter().map(|(_, PageEntry { sequence, state })| MessageRef {
                sequence: *sequence,
                size: state.size,
                priority: state.sub_queue.priority(),
            });
            let messages: Vec<_> = messages.collect();
            if !messages.is_empty() {
                state.apply(batch, Command::PageIn(command));
            }
            return Ok(Fetched::Messages(messages));
        }

        let pages = state.engine().queue(queue).map(|it| self.selection.pages(it, self.next_page));
        let pages = pages.unwrap_or_default();
        let Some(last) = pages.last() else {
            self.next_page = state.engine().record().next_page;
            return Ok(Fetched::Done);
        };
        self.next_page = PageId(last.0 + 1);
        let requests = pages.into_iter().map(|page| PageRequest { queue, page, messages: 0, bodies: None });
        self.pending = Some(read_pages(state, batch, requests.collect()));
        Ok(Fetched::Waiting)
    }
}
