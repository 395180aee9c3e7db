//! Reads the messages of one sub-queue in order, and tells which of them exist.
//!
//! A message exists if it is at or after the sub-queue's cursor, has a state, or is marked in a bitmap. The chunks
//! also hold removed messages.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bbq_types::{DeliveryStatus, QueueRecord, Sequence, StoredMessage, SubQueue};

use crate::archive::{Archive, Rows};
use crate::chunks::{self, ChunkKey};
use crate::error::Result;
use crate::pages;
use crate::states::{self, State};

/// How the old server knew a message that exists.
pub(crate) enum Tracking {
    Untracked,
    Paged,
    Resident(State),
}

/// A message in a chunk.
pub(crate) struct Found {
    pub(crate) sub_queue: SubQueue,
    pub(crate) message: StoredMessage,
    /// `None` if the message has been removed.
    pub(crate) tracking: Option<Tracking>,
}

/// The rows about [`pages::SPAN`] sequences.
#[derive(Default)]
struct Span {
    key: Option<ChunkKey>,
    paged: BTreeSet<Sequence>,
    paged_in: BTreeMap<Sequence, State>,
}

pub(crate) struct SubQueueReader<'a> {
    archive: &'a Archive,
    chunks: Rows<'a>,
    /// `None` if there are no untracked messages.
    cursor: Option<Sequence>,
    /// Messages from here on are from a checkpoint that was never completed.
    next_sequence: Sequence,
    span: Span,
    /// The rest of the current chunk. Empty only at the end.
    unread: VecDeque<Found>,
}

impl<'a> SubQueueReader<'a> {
    pub(crate) fn new(archive: &'a Archive, queue: &QueueRecord, sub_queue: SubQueue) -> Result<Self> {
        let untracked = queue.sub_queues.get(sub_queue.priority());
        let mut reader = Self {
            archive,
            chunks: archive.rows("chunks", &[&queue.id.0.to_be_bytes()[..], &[sub_queue.number()]].concat()),
            cursor: (!sub_queue.is_delayed() && untracked.messages > 0).then_some(untracked.cursor),
            next_sequence: queue.next_sequence,
            span: Span::default(),
            unread: VecDeque::new(),
        };
        reader.fill().map(|()| reader)
    }

    /// The sequence of the next message.
    pub(crate) fn peek(&self) -> Option<Sequence> {
        self.unread.front().map(|found| found.message.sequence)
    }

    pub(crate) fn take(&mut self) -> Result<Option<Found>> {
        let found = self.unread.pop_front();
        self.fill().map(|()| found)
    }

    fn fill(&mut self) -> Result<()> {
        while self.unread.is_empty()
            && let Some((key, value)) = self.chunks.next().transpose()?
        {
            let key = ChunkKey::decode(&key)?;
            let mut states = self.read_states("records", key)?;
            for message in chunks::decode(self.archive, key, &value)? {
                if message.sequence < self.next_sequence {
                    let tracking =
                        self.tracking_of(key, message.sequence, states.remove(&message.sequence))?;
                    self.unread.push_back(Found { sub_queue: key.sub_queue, message, tracking });
                }
            }
        }
        Ok(())
    }

    fn read_states(&self, tree: &str, key: ChunkKey) -> Result<BTreeMap<Sequence, State>> {
        let mut states = BTreeMap::new();
        for row in self.archive.rows(tree, &key.encode()) {
            for (offset, state) in
                states::read_record(self.archive.header.format, &row?.1, (key.sub_queue, key.first))?
            {
                states.insert(key.sequence_at(offset)?, state);
            }
        }
        Ok(states)
    }

    /// `state` is from the record of the message's chunk.
    fn tracking_of(
        &mut self,
        chunk: ChunkKey,
        sequence: Sequence,
        state: Option<State>,
    ) -> Result<Option<Tracking>> {
        let key = ChunkKey { first: Sequence(sequence.0 - sequence.0 % pages::SPAN), ..chunk };
        if self.span.key != Some(key) {
            let paged = pages::paged_sequences(self.archive, key)?;
            self.span = Span { key: Some(key), paged, paged_in: self.read_states("paged_in", key)? };
        }
        let is_ahead = self.cursor.is_some_and(|cursor| sequence >= cursor);
        Ok(match state.or_else(|| self.span.paged_in.remove(&sequence)) {
            // A tombstone means nothing once the cursor has passed it.
            Some(state) if state.delivery.status == DeliveryStatus::Deleted && !is_ahead => None,
            Some(state) => Some(Tracking::Resident(state)),
            None if self.span.paged.contains(&sequence) => Some(Tracking::Paged),
            None => is_ahead.then_some(Tracking::Untracked),
        })
    }
}
