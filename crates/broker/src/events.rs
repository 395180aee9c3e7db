//! Internal events that wake the broker task, and the background disk reads that complete as such events.
//!
//! Invariant: every read posts exactly one event, even if the read fails. The component that requested it
//! starts no other read until that event arrives, so a lost event would stall the component.

use std::sync::Arc;

use bbq_store::{ReadError, Reader, Store};
use bbq_types::{
    LeaseOwnerId, PageEntry, PageId, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId, Timestamp,
};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::error::Stopped;
use super::maintenance::expiry::Window;
use super::paging::{Operation, OperationRead, PagesRead, Purpose};
use super::types::Disconnect;

/// An event for the broker task.
///
/// Events are sent from `Drop` and cannot be refused, so their channel is unbounded; each consumer and each
/// read has only a few outstanding. An event can overtake a request that was sent before it.
pub(crate) enum BrokerEvent {
    /// A stream ended, or a Receive call ended before its response was sent.
    Disconnected(LeaseOwnerId, Disconnect),
    /// A consumer that had reached its limit of unsent deliveries has sent some.
    Sent(LeaseOwnerId),
    /// A read for a queue's read-ahead buffer completed.
    ReadAhead(ReadResult),
    /// A read for the expiry scan completed.
    ExpiryRead(Result<Window, Stopped>),
    /// A read of dead messages completed.
    DeadLettersRead(ReadResult),
    /// A read of message sizes completed.
    SizesRead(SizesRead),
    /// A read of the pager completed.
    PagesRead(PagesRead),
    /// A read of pages for another operation completed.
    OperationPagesRead(OperationRead),
    /// Close all consumers and refuse new ones.
    Drain(oneshot::Sender<()>),
    /// Finish pending work, take a last checkpoint, and exit.
    Stop,
}

/// A disk read that the task starts on behalf of the coordinator.
pub(crate) enum DiskRead {
    /// Reads messages. `event` wraps the result in the event that routes it back to the requester.
    Messages { queue: QueueId, request: ReadRequest, event: fn(ReadResult) -> BrokerEvent },
    /// Reads the sizes of the oldest messages, to decide how many to drop from a full queue.
    Sizes { sub_queue: SubQueueId, from: Sequence, count: usize },
    /// Completes a window of the expiry scan.
    Expiry(Window),
    /// Reads pages for the pager.
    Pages { purpose: Purpose, pages: Vec<PageRead> },
    /// Reads pages of one queue for an operation that changes their messages.
    OperationPages { operation: Operation, queue: QueueId, pages: Vec<PageId> },
}

/// A read of pages fetches no further messages beyond this size.
const PAGE_BODIES_BYTES_MAX: usize = 1 << 20;

/// A page to read.
#[derive(Clone, Copy)]
pub(crate) struct PageRead {
    pub(crate) queue: QueueId,
    pub(crate) page: PageId,
    /// The first and last due time of the messages to read with it, if the store has copies of them.
    pub(crate) bodies_due: Option<(Timestamp, Timestamp)>,
}

/// The result of a [`PageRead`].
pub(crate) struct PageResult {
    /// `None` if the page no longer exists.
    pub(crate) entries: Option<Arc<[PageEntry]>>,
    pub(crate) bodies: Vec<StoredMessage>,
}

/// The messages to read from disk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadRequest {
    /// Specific tracked or blocked messages of one sub-queue. Never empty.
    Tracked { sub_queue: SubQueue, sequences: Vec<Sequence> },
    /// Untracked messages in `from..until`, limited to `messages` and `bytes`.
    Untracked { sub_queue: SubQueue, from: Sequence, until: Sequence, messages: usize, bytes: usize },
}

/// The result of a [`DiskRead::Messages`].
#[derive(Debug)]
pub(crate) struct ReadResult {
    pub(crate) queue: QueueId,
    pub(crate) sub_queue: SubQueue,
    /// Where the read started.
    pub(crate) first: Sequence,
    pub(crate) kind: ReadKind,
    pub(crate) messages: Result<Vec<StoredMessage>, Stopped>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadKind {
    Tracked,
    Untracked,
}

impl ReadRequest {
    /// The sub-queue, first sequence number and kind of the read.
    pub(crate) fn position_and_kind(&self) -> (SubQueue, Sequence, ReadKind) {
        match self {
            Self::Tracked { sub_queue, sequences } => {
                (*sub_queue, sequences.first().copied().unwrap_or_default(), ReadKind::Tracked)
            }
            Self::Untracked { sub_queue, from, .. } => (*sub_queue, *from, ReadKind::Untracked),
        }
    }
}

/// The result of a [`DiskRead::Sizes`].
pub(crate) struct SizesRead {
    pub(crate) sub_queue: SubQueueId,
    pub(crate) from: Sequence,
    pub(crate) sizes: Result<Vec<(Sequence, u32)>, Stopped>,
}

/// Runs disk reads on blocking threads.
pub(super) struct BackgroundReader {
    events: UnboundedSender<BrokerEvent>,
}

impl BackgroundReader {
    pub(super) fn new(events: UnboundedSender<BrokerEvent>) -> Self {
        Self { events }
    }

    /// Starts a batch's reads.
    pub(super) fn start(&self, reads: Vec<DiskRead>, store: &Store) {
        for read in reads {
            match read {
                DiskRead::Messages { queue, request, event } => {
                    let (sub_queue, first, kind) = request.position_and_kind();
                    let read = move |reader: &Reader| read_messages(reader, queue, request);
                    self.spawn(store, read, move |messages| {
                        event(ReadResult { queue, sub_queue, first, kind, messages })
                    });
                }
                DiskRead::Expiry(window) => {
                    self.spawn(store, move |reader| window.read(reader), BrokerEvent::ExpiryRead);
                }
                DiskRead::Pages { purpose, pages } => {
                    let read = read_pages(store, pages);
                    self.spawn(store, read, move |pages| {
                        BrokerEvent::PagesRead(PagesRead { purpose, pages })
                    });
                }
                DiskRead::OperationPages { operation, queue, pages: ids } => {
                    let requests = ids.iter().map(|&page| PageRead { queue, page, bodies_due: None });
                    self.spawn(store, read_pages(store, requests.collect()), move |pages| {
                        let pages = pages.map(|pages| pages.into_iter().map(|page| page.entries).collect());
                        BrokerEvent::OperationPagesRead(OperationRead { operation, queue, ids, pages })
                    });
                }
                DiskRead::Sizes { sub_queue, from, count } => {
                    let until = store.cold_end(sub_queue);
                    let read = move |reader: &Reader| reader.scan_sizes(sub_queue, (from, until), count);
                    self.spawn(store, read, move |sizes| {
                        BrokerEvent::SizesRead(SizesRead { sub_queue, from, sizes })
                    });
                }
            }
        }
    }

    fn spawn<T: Send + 'static>(
        &self,
        store: &Store,
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Send + 'static,
        to_event: impl FnOnce(Result<T, Stopped>) -> BrokerEvent + Send + 'static,
    ) {
        let read = store.reader().spawn_blocking(read);
        let events = self.events.clone();
        tokio::spawn(async move {
            let result = read.await.map_err(|error| Stopped::Store(error.into()));
            let result = result.and_then(|result| result.map_err(Stopped::from));
            // The broker may have stopped in the meantime.
            _ = events.send(to_event(result));
        });
    }
}

/// Prepares a read of pages. Those that no checkpoint has written yet are taken from the memtable at once.
fn read_pages(
    store: &Store,
    requests: Vec<PageRead>,
) -> impl FnOnce(&Reader) -> Result<Vec<PageResult>, ReadError> + use<> {
    let hot: Vec<_> = requests.iter().map(|request| store.hot_page(request.queue, request.page)).collect();
    move |reader| {
        let cold = requests.iter().zip(&hot).filter(|(_, hot)| hot.is_none());
        cold.skip(1).for_each(|(request, _)| reader.prefetch_page(request.queue, request.page));
        let mut body_bytes = 0;
        let read = |(PageRead { queue, page, bodies_due }, hot): (_, Option<_>)| {
            if hot.is_some() {
                return Ok(PageResult { entries: hot, bodies: Vec::new() });
            }
            let entries = reader.read_page(queue, page)?;
            let mut bodies = Vec::new();
            if let Some((entries, (from, to))) = entries.as_ref().zip(bodies_due)
                && body_bytes < PAGE_BODIES_BYTES_MAX
            {
                let start = entries.partition_point(|entry| entry.due() < from);
                let end = entries.partition_point(|entry| entry.due() <= to);
                let [start, end] = [start, end].map(|index| u16::try_from(index).unwrap_or(u16::MAX));
                // The reader reports damage by itself, and the chunks still have these messages.
                bodies = reader.read_page_bodies((queue, page), entries, start..end).unwrap_or_default();
                body_bytes += bodies.iter().map(|message| message.content.0.len()).sum::<usize>();
            }
            Ok(PageResult { entries, bodies })
        };
        requests.into_iter().zip(hot).map(read).collect()
    }
}

fn read_messages(
    reader: &Reader,
    queue: QueueId,
    request: ReadRequest,
) -> Result<Vec<StoredMessage>, ReadError> {
    match request {
        ReadRequest::Tracked { sub_queue, sequences } => Ok(reader
            .get_many(SubQueueId::new(queue, sub_queue), &sequences)?
            .into_iter()
            .flatten()
            .collect()),
        ReadRequest::Untracked { sub_queue, from, until, messages, bytes } => {
            reader.scan(SubQueueId::new(queue, sub_queue), (from, until), messages, bytes)
        }
    }
}
