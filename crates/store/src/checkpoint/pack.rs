//! Packing: new messages that are still alive become chunks, which go ahead of the transaction.
//!
//! Neighbours share a chunk, however they were published. A chunk is written after its parts, so that a reader which finds it
//! finds them. Each is written by itself: nobody counts on them before the transaction, and single writes don't make readers
//! wait, as sled's batches do.

use bbq_types::{Sequence, StoredMessage, SubQueueId};

use super::Stop;
use super::plan::Plan;
use crate::body_writer::BodyWriter;
use crate::chunk::{self, ChunkBuilder};
use crate::keys::ChunkKey;
use crate::overlay::{Delta, LaneOverlay};
use crate::record::{self, Tracks};

/// How much was packed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Packed {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) chunks: u64,
}

/// Writes chunks.
pub(super) struct Packer<'a> {
    writer: BodyWriter<'a>,
    packed: Packed,
}

impl<'a> Packer<'a> {
    pub(super) fn new(writer: BodyWriter<'a>) -> Self {
        Self { writer, packed: Packed::default() }
    }

    pub(super) fn finish(mut self) -> Result<Packed, Stop> {
        self.writer.flush()?;
        Ok(self.packed)
    }

    fn chunk(&mut self, key: ChunkKey, value: Vec<u8>) -> Result<(), Stop> {
        self.packed.chunks += 1;
        Ok(self.writer.put(&key.encode(), value)?)
    }

    fn large(&mut self, sub_queue: SubQueueId, message: &StoredMessage) -> Result<(), Stop> {
        let key = ChunkKey::new(sub_queue, message.sequence);
        let (value, parts) = chunk::encode_large(message);
        for (part, value) in (0_u16..).zip(parts) {
            self.writer.put(&key.part(part), value)?;
        }
        self.chunk(key, value)
    }
}

/// Packs what was stored in a lane, whose messages from `next` on are new, and plans the records of the new chunks.
pub(super) fn sub_queue(
    packer: &mut Packer<'_>,
    plan: &mut Plan,
    id: SubQueueId,
    changes: &LaneOverlay,
    next: Sequence,
) -> Result<(), Stop> {
    let mut tracks = Tracked { changes, id, from: next };
    let mut open: Option<ChunkBuilder> = None;
    for message in changes.messages() {
        packer.packed.messages += 1;
        packer.packed.bytes += u64::from(message.content.size());
        if let Some(chunk) = open.as_mut().filter(|chunk| chunk.takes(&message)) {
            chunk.push(&message);
            continue;
        }
        tracks.record_before(message.sequence, open.as_ref().map(ChunkBuilder::first), plan)?;
        if let Some(full) = open.take() {
            packer.chunk(ChunkKey::new(id, full.first()), full.finish())?;
        }
        if ChunkBuilder::is_small(&message) {
            open = Some(ChunkBuilder::new(&message));
        } else {
            tracks.record_before(message.sequence.next(), Some(message.sequence), plan)?;
            packer.large(id, &message)?;
        }
    }
    tracks.record_before(Sequence(u64::MAX), open.as_ref().map(ChunkBuilder::first), plan)?;
    if let Some(last) = open {
        packer.chunk(ChunkKey::new(id, last.first()), last.finish())?;
    }
    Ok(())
}

/// The tracked messages among the new ones, handed out chunk by chunk.
struct Tracked<'a> {
    changes: &'a LaneOverlay,
    id: SubQueueId,
    from: Sequence,
}

impl Tracked<'_> {
    /// Plans the record of the chunk that begins with `first` and ends before `until`.
    fn record_before(
        &mut self,
        until: Sequence,
        first: Option<Sequence>,
        plan: &mut Plan,
    ) -> Result<(), Stop> {
        if until <= self.from {
            return Ok(());
        }
        let mut tracks = Tracks::new();
        for (&sequence, delta) in self.changes.deltas.range(self.from..until) {
            if let Delta::Tracked(delivery_state) = delta {
                tracks.insert(sequence, delivery_state.clone());
            }
        }
        self.from = until;
        let Some((&least, _)) = tracks.first_key_value() else { return Ok(()) };
        match first {
            Some(first) if first <= least => {
                plan.put_record(ChunkKey::new(self.id, first), record::encode(first, &tracks), 0);
                Ok(())
            }
            _ => Err(Stop::Failed(format!(
                "message {least} of queue {} was leased but never stored",
                self.id.queue.0
            ))),
        }
    }
}

impl Plan {
    /// Plans a record, which had `before` pieces and now has these; none removes it.
    pub(super) fn put_record(&mut self, key: ChunkKey, pieces: Vec<Vec<u8>>, before: u16) {
        let name = |piece: u16| if piece == 0 { key.encode().to_vec() } else { key.part(piece).to_vec() };
        let count = u16::try_from(pieces.len()).expect("a chunk has few messages");
        self.records.extend((0..).map(name).zip(pieces.into_iter().map(Some)));
        self.records.extend((count..before).map(|piece| (name(piece), None)));
    }
}
