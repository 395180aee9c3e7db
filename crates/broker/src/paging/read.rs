//! Page reads for the operations that change paged messages: page faults, purges, expiry and trimming.
//!
//! The engine takes a paged message for gone. So each of these operations reads the pages that may hold its
//! messages, pages those in, and then treats them like any other resident message.

use std::sync::Arc;

use bbq_types::{Command, MessageRef, PageEntry, PageId, QueueId};

use crate::batch::Batch;
use crate::error::Stopped;
use crate::state::State;

/// The operation that a read is for. Each has at most one in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Fault,
    Purge,
    Expiry,
    Trim,
}

/// The result of a [`DiskRead::OperationPages`](crate::events::DiskRead::OperationPages).
pub(crate) struct OperationRead {
    pub(crate) operation: Operation,
    pub(crate) queue: QueueId,
    pub(crate) ids: Vec<PageId>,
    /// The entries of each page in `ids`. `None` if the page no longer exists.
    pub(crate) pages: Result<Vec<Option<Arc<[PageEntry]>>>, Stopped>,
}

impl OperationRead {
    /// The pages that still have live entries, in the order of the request.
    ///
    /// # Errors
    /// If the read failed, or such a page is missing or incomplete.
    pub(crate) fn into_pages(self, state: &State) -> Result<Vec<PageContents>, Stopped> {
        let Self { queue, ids, pages, .. } = self;
        let pages = ids.into_iter().zip(pages?).filter_map(|(id, entries)| {
            let len = usize::from(state.engine().queue(queue)?.page(id)?.len);
            let entries = entries.filter(|entries| entries.len() == len);
            let contents = entries.map(|entries| PageContents { queue, id, entries });
            Some(contents.ok_or_else(|| Stopped::missing_page(queue, id)))
        });
        pages.collect()
    }
}

/// A page that has been read. It never becomes stale, because its record says which entries are live.
pub(crate) struct PageContents {
    queue: QueueId,
    pub(crate) id: PageId,
    entries: Arc<[PageEntry]>,
}

impl PageContents {
    /// Pages in the live entries that `select` accepts, and returns their messages.
    pub(crate) fn page_in(
        &self,
        state: &mut State,
        batch: &mut Batch,
        select: impl FnMut(&PageEntry) -> bool,
    ) -> Vec<MessageRef> {
        let Some(page) = state.engine().queue(self.queue).and_then(|queue| queue.page(self.id)) else {
            return Vec::new();
        };
        let command = page.page_in(self.queue, &self.entries, batch.now, select);
        let messages = command.entries.iter().map(|(_, PageEntry { sequence, state })| MessageRef {
            sequence: *sequence,
            size: state.size,
            priority: state.sub_queue.priority(),
        });
        let messages: Vec<_> = messages.collect();
        if !messages.is_empty() {
            state.apply(batch, Command::PageIn(command));
        }
        messages
    }
}
