//! Reading pages. A page never changes, so a read cannot become stale: the page's record says which of its
//! entries are still live.

use std::ops::Range;
use std::sync::Arc;

use bbq_engine::Queue;
use bbq_store::Reader;
use bbq_types::{PageEntry, PageId, PageRecord, QueueId, StoredMessage, Timestamp};

use crate::batch::Batch;
use crate::error::Stopped;
use crate::reads::Pending;
use crate::state::State;

/// A read of pages fetches no further bodies beyond this size.
const BODIES_BYTES_MAX: usize = 1 << 20;

/// A page to read.
#[derive(Clone)]
pub(super) struct PageRequest {
    pub(super) queue: QueueId,
    pub(super) page: PageId,
    /// How many messages are expected to be paged in.
    pub(super) messages: u64,
    /// The messages to read with the page, if the store has copied their bodies beside it.
    pub(super) bodies: Option<BodyRange>,
}

#[derive(Clone)]
pub(super) enum BodyRange {
    /// By their indexes in the page.
    Indexes(Range<u16>),
    /// By their due times, both inclusive.
    Due(Timestamp, Timestamp),
}

/// A page that has been read.
#[derive(Clone)]
pub(super) struct PageRead {
    pub(super) request: PageRequest,
    /// `None` if the page was not found.
    entries: Option<Arc<[PageEntry]>>,
    pub(super) bodies: Vec<StoredMessage>,
}

pub(super) fn find_page(state: &State, id: QueueId, page: PageId) -> Option<(&Queue, PageRecord)> {
    let queue = state.engine().queue(id)?;
    Some((queue, *queue.page(page)?))
}

impl PageRead {
    /// The page's current record and its entries. `None` if none of them is live any more.
    ///
    /// # Errors
    /// If a page with live entries is missing or incomplete.
    pub(super) fn current(&self, state: &State) -> Result<Option<(PageRecord, &[PageEntry])>, Stopped> {
        let PageRequest { queue, page, .. } = self.request;
        let Some((_, record)) = find_page(state, queue, page) else { return Ok(None) };
        let entries = self.entries.as_deref().filter(|entries| entries.len() == usize::from(record.len));
        Ok(Some((record, entries.ok_or_else(|| Stopped::missing_page(queue, page))?)))
    }
}

/// Starts a read of pages. Those that no checkpoint has written yet are taken from the memtable at once.
pub(super) fn read_pages(
    state: &State,
    batch: &mut Batch,
    requests: Vec<PageRequest>,
) -> Pending<Vec<PageRead>> {
    let in_memtable = |request: PageRequest| {
        let entries = state.store().hot_page(request.queue, request.page);
        PageRead { request, entries, bodies: Vec::new() }
    };
    let mut pages: Vec<_> = requests.into_iter().map(in_memtable).collect();
    batch.read(move |reader| {
        let cold = pages.iter().filter(|page| page.entries.is_none());
        for page in cold.skip(1) {
            reader.prefetch_page(page.request.queue, page.request.page);
        }
        let mut body_bytes = 0;
        for page in pages.iter_mut().filter(|page| page.entries.is_none()) {
            page.entries = reader.read_page(page.request.queue, page.request.page)?;
            if body_bytes < BODIES_BYTES_MAX {
                page.bodies = read_bodies(reader, page).unwrap_or_default();
                body_bytes += page.bodies.iter().map(|message| message.content.0.len()).sum::<usize>();
            }
        }
        Ok(pages)
    })
}

fn read_bodies(reader: &Reader, page: &PageRead) -> Option<Vec<StoredMessage>> {
    let entries = page.entries.as_ref()?;
    let indexes = match page.request.bodies.clone()? {
        BodyRange::Indexes(indexes) => indexes,
        BodyRange::Due(from, to) => {
            let start = entries.partition_point(|entry| entry.due() < from);
            let end = entries.partition_point(|entry| entry.due() <= to);
            u16::try_from(start).ok()?..u16::try_from(end).ok()?
        }
    };
    // The reader reports damage by itself, and the chunks still have these messages.
    reader.read_page_bodies((page.request.queue, page.request.page), entries, indexes).ok()
}
