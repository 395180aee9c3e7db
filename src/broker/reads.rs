//! Starts the reads that the leader asked for, on threads that may block.
//!
//! Each read ends in one notice, also if it fails: the leader waits for it.

use bbq_store::{ReadError, Reader, Store};
use bbq_types::{QueueId, StoredMessage, SubQueueId};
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
                    let (sub_queue, first, kind) = wanted.start();
                    let read = move |reader: &Reader| messages(reader, queue, wanted);
                    self.spawn(store, read, move |messages| {
                        notice(Loaded { queue, sub_queue, first, kind, messages })
                    });
                }
                DiskRead::Sizes { sub_queue, from, count } => {
                    let until = store.cold_until(sub_queue);
                    let read = move |reader: &Reader| reader.sizes(sub_queue, (from, until), count);
                    self.spawn(store, read, move |sizes| Notice::Sized(SizesRead { sub_queue, from, sizes }));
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
        Wanted::Returned { sub_queue, sequences } => Ok(reader
            .messages(SubQueueId::new(queue, sub_queue), &sequences)?
            .into_iter()
            .flatten()
            .collect()),
        Wanted::Untracked { sub_queue, from, until, messages, bytes } => {
            reader.untracked(SubQueueId::new(queue, sub_queue), (from, until), messages, bytes)
        }
    }
}
