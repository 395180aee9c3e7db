//! Notices: consumers and the broker's own readers send them to the broker.

use bbq_store::{ReadError, Reader, Store};
use bbq_types::{LeaseOwnerId, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::batch::Batch;

/// It can't be refused, so it has a channel of its own. Each holder sends one `Left`, and one `Taken` for each time that it got nothing
/// more, at most. A notice may overtake a request, so a request whose asker is gone is skipped.
pub(crate) enum BrokerEvent {
    /// A consumer is gone.
    Left(LeaseOwnerId),
    /// The server ended a stream whose consumer may come back.
    Ended(LeaseOwnerId),
    /// A consumer that got nothing more, because too much of it was unsent, has sent something.
    Taken(LeaseOwnerId),
    /// Messages were read from disk.
    ReadResult(ReadResult),
    /// The messages at the front of a queue were read from disk.
    FrontRead(ReadResult),
    /// Dead messages were read from disk.
    DeadRead(ReadResult),
    /// Sizes were read from disk.
    Sized(SizesRead),
    /// A queue holds less than before, for those that wait for room.
    Trimmed(QueueId),
    /// End all streams and refuse what comes.
    Drain(oneshot::Sender<()>),
    /// Finish: nothing more will be asked.
    Stop,
}

pub(crate) enum DiskRead {
    /// `notice` says which part of the leader gets the messages.
    Messages { queue: QueueId, wanted: ReadRequest, notice: fn(ReadResult) -> BrokerEvent },
    /// The sizes of the oldest messages, to drop enough of them from a full queue.
    Sizes { sub_queue: SubQueueId, from: Sequence, count: usize },
}

/// The messages to read from disk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadRequest {
    /// These messages of a lane, which were leased before; at least one.
    Returned { sub_queue: SubQueue, sequences: Vec<Sequence> },
    /// Messages of a lane that were never leased, from here on, as far as checkpoints have stored them.
    Untracked { sub_queue: SubQueue, from: Sequence, until: Sequence, messages: usize, bytes: usize },
}

/// The result of a read.
#[derive(Debug)]
pub(crate) struct ReadResult {
    pub(crate) queue: QueueId,
    pub(crate) sub_queue: SubQueue,
    /// The first message that was wanted.
    pub(crate) first: Sequence,
    pub(crate) kind: ReadKind,
    pub(crate) messages: Result<Vec<StoredMessage>, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReadKind {
    Returned,
    Untracked,
}

impl ReadRequest {
    /// Where the read starts.
    pub(crate) fn start(&self) -> (SubQueue, Sequence, ReadKind) {
        match self {
            Self::Returned { sub_queue, sequences } => {
                (*sub_queue, sequences.first().copied().unwrap_or_default(), ReadKind::Returned)
            }
            Self::Untracked { sub_queue, from, .. } => (*sub_queue, *from, ReadKind::Untracked),
        }
    }
}

/// Sizes that were read.
pub(crate) struct SizesRead {
    pub(crate) sub_queue: SubQueueId,
    pub(crate) from: Sequence,
    pub(crate) sizes: Result<Vec<(Sequence, u32)>, String>,
}

pub(super) struct Reads {
    notices: UnboundedSender<BrokerEvent>,
}

impl Reads {
    pub(super) fn new(notices: UnboundedSender<BrokerEvent>) -> Self {
        Self { notices }
    }

    /// Starts the reads of a batch, and sends its notices.
    pub(super) fn start(&self, batch: &mut Batch, store: &Store) {
        for notice in batch.notices.drain(..) {
            _ = self.notices.send(notice);
        }
        for read in batch.reads.drain(..) {
            match read {
                DiskRead::Messages { queue, wanted, notice } => {
                    let (sub_queue, first, kind) = wanted.start();
                    let read = move |reader: &Reader| messages(reader, queue, wanted);
                    self.spawn(store, read, move |messages| {
                        notice(ReadResult { queue, sub_queue, first, kind, messages })
                    });
                }
                DiskRead::Sizes { sub_queue, from, count } => {
                    let until = store.cold_end(sub_queue);
                    let read = move |reader: &Reader| reader.scan_sizes(sub_queue, (from, until), count);
                    self.spawn(store, read, move |sizes| {
                        BrokerEvent::Sized(SizesRead { sub_queue, from, sizes })
                    });
                }
            }
        }
    }

    fn spawn<T: Send + 'static>(
        &self,
        store: &Store,
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Send + 'static,
        notice: impl FnOnce(Result<T, String>) -> BrokerEvent + Send + 'static,
    ) {
        let (read, notices) = (store.reader().spawn_blocking(read), self.notices.clone());
        tokio::spawn(async move {
            let result = read.await.and_then(|result| result.map_err(|error| error.to_string()));
            // The broker may have ended.
            _ = notices.send(notice(result));
        });
    }
}

fn messages(reader: &Reader, queue: QueueId, wanted: ReadRequest) -> Result<Vec<StoredMessage>, ReadError> {
    match wanted {
        ReadRequest::Returned { sub_queue, sequences } => Ok(reader
            .get_many(SubQueueId::new(queue, sub_queue), &sequences)?
            .into_iter()
            .flatten()
            .collect()),
        ReadRequest::Untracked { sub_queue, from, until, messages, bytes } => {
            reader.scan(SubQueueId::new(queue, sub_queue), (from, until), messages, bytes)
        }
    }
}
