//! Starts the reads that the leader asked for, on threads that may block.
//!
//! Each read ends in one notice, also if it fails: the leader waits for it.

use bbq_store::{ReadError, Reader, Store};
use bbq_types::{LaneId, QueueId, StoredMessage};
use tokio::sync::mpsc::UnboundedSender;

use crate::leader::batch::Batch;
use crate::leader::calls::notice::Notice;
use crate::leader::calls::read::DiskRead;
use crate::leader::prefetch::read_ahead::{Loaded, Wanted};
use crate::leader::prefetch::sizes::SizesRead;

pub(super) struct Reads {
    notices: UnboundedSender<Notice>,
}

impl Reads {
    pub(super) fn new(notices: UnboundedSender<Notice>) -> Self {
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
                    let (lane, first, kind) = wanted.start();
                    let read = move |reader: &Reader| messages(reader, queue, wanted);
                    self.spawn(store, read, move |messages| {
                        notice(Loaded { queue, lane, first, kind, messages })
                    });
                }
                DiskRead::Sizes { lane, from, count } => {
                    let until = store.cold_until(lane);
                    let read = move |reader: &Reader| reader.sizes(lane, (from, until), count);
                    self.spawn(store, read, move |sizes| Notice::Sized(SizesRead { lane, from, sizes }));
                }
            }
        }
    }

    fn spawn<T: Send + 'static>(
        &self,
        store: &Store,
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Send + 'static,
        notice: impl FnOnce(Result<T, String>) -> Notice + Send + 'static,
    ) {
        let (read, notices) = (store.reader().blocking(read), self.notices.clone());
        tokio::spawn(async move {
            let result = read.await.and_then(|result| result.map_err(|error| error.to_string()));
            // The broker may have ended.
            _ = notices.send(notice(result));
        });
    }
}

fn messages(reader: &Reader, queue: QueueId, wanted: Wanted) -> Result<Vec<StoredMessage>, ReadError> {
    match wanted {
        Wanted::Returned { lane, sequences } => {
            Ok(reader.messages(LaneId::new(queue, lane), &sequences)?.into_iter().flatten().collect())
        }
        Wanted::Untracked { lane, from, until, messages, bytes } => {
            reader.untracked(LaneId::new(queue, lane), (from, until), messages, bytes)
        }
    }
}
