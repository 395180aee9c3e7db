//! Reading the bodies of messages that are only on disk.

use std::ops::Range;

use bbq_engine::Queue;
use bbq_store::{Lookup, ReadError, Reader, Store};
use bbq_types::{QueueId, Sequence, StoredMessage, SubQueue, SubQueueId};

use crate::error::Stopped;

/// The messages of one sub-queue to read.
#[derive(Clone, Debug)]
pub(crate) struct BodyRequest {
    pub(crate) sub_queue: SubQueue,
    pub(crate) wanted: WantedBodies,
}

#[derive(Clone, Debug)]
pub(crate) enum WantedBodies {
    /// Tracked or blocked messages, in ascending order.
    Listed(Vec<Sequence>),
    /// The first untracked messages in `range`, limited to `messages` and about `bytes`.
    Untracked { range: Range<Sequence>, messages: usize, bytes: usize },
}

/// The result of a [`BodyRequest`].
#[derive(Debug)]
pub(crate) struct Bodies {
    pub(crate) request: BodyRequest,
    /// In ascending order, without those that have been removed.
    pub(crate) messages: Vec<StoredMessage>,
}

impl BodyRequest {
    /// Blocks.
    pub(crate) fn read(self, reader: &Reader, queue: QueueId) -> Result<Bodies, ReadError> {
        let id = SubQueueId::new(queue, self.sub_queue);
        let messages = match &self.wanted {
            WantedBodies::Listed(sequences) => {
                reader.get_many(id, sequences)?.into_iter().flatten().collect()
            }
            WantedBodies::Untracked { range, messages, bytes } => {
                reader.scan(id, (range.start, range.end), *messages, *bytes)?
            }
        };
        Ok(Bodies { request: self, messages })
    }
}

impl Bodies {
    /// Fails if a message that `queue` still has is neither on disk nor in memory. Its publish was confirmed, so
    /// continuing would hide a loss.
    pub(crate) fn verify(&self, store: &Store, queue: &Queue) -> Result<(), Stopped> {
        let sub_queue = self.request.sub_queue;
        let missing = match &self.request.wanted {
            WantedBodies::Listed(sequences) if sequences.len() == self.messages.len() => None,
            WantedBodies::Listed(sequences) => sequences.iter().copied().find(|&sequence| {
                (queue.delivery_state(sequence).is_some() || queue.is_blocked(sequence))
                    && self.messages.binary_search_by_key(&sequence, |message| message.sequence).is_err()
            }),
            WantedBodies::Untracked { range, .. } => Some(range.start)
                .filter(|&first| self.messages.is_empty() && queue.is_untracked(sub_queue, first)),
        };
        let id = queue.record().id;
        match missing.filter(|&sequence| is_on_disk(store, SubQueueId::new(id, sub_queue), sequence)) {
            Some(sequence) => Err(Stopped::missing_message(id, sequence)),
            None => Ok(()),
        }
    }
}

/// Whether a message is not in the memtable.
pub(crate) fn is_on_disk(store: &Store, sub_queue: SubQueueId, sequence: Sequence) -> bool {
    matches!(store.lookup(sub_queue, sequence), Lookup::Cold)
}
