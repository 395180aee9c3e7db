//! The *payloads* of outcomes: results and error texts. They are packed into chunks in the order in which their
//! messages ended, under [`SubQueue::PAYLOADS`]. So they are compressed, kept in blob files, backed up, scrubbed and
//! repaired like bodies, and the index holds only their positions.
//!
//! In a chunk, a payload is a message whose sequence is its position, and whose content is [`TAG`] and its bytes.
//!
//! Invariant: chunks are removed from the front, and only once all their outcomes have expired or been evicted.

use bbq_types::{
    AckResult, Content, MessageOutcome, PayloadPosition, QueueId, Sequence, StoredMessage, SubQueue,
    SubQueueId, Timestamp,
};
use bytes::Bytes;

use crate::encoding::chunk::{self, ChunkBuilder, ContentLocation};
use crate::encoding::rows::ChunkKey;
use crate::error::ReadError;
use crate::event::DamageReporter;
use crate::state::blob_writer::BlobWriter;
use crate::state::{REMOVALS_PER_FLUSH, StateDb, chunk_info, corrupt};

/// Tells any payload from the marker that a failed repair leaves; see [`Content::lost`].
const TAG: u8 = 0;

pub(super) type Payload<'a> = (PayloadPosition, &'a [u8]);

fn sub_queue_of(queue: QueueId) -> SubQueueId {
    SubQueueId::new(queue, SubQueue::PAYLOADS)
}

/// The payloads of an outcome in a memtable.
pub(super) fn of(outcome: &MessageOutcome) -> impl Iterator<Item = Payload<'_>> {
    let error = outcome.error.as_deref().map(str::as_bytes);
    let result = if let AckResult::Kept(result) = &outcome.result { Some(&result[..]) } else { None };
    outcome.error_position.zip(error).into_iter().chain(outcome.result_position.zip(result))
}

/// An outcome as the index holds it.
pub(super) fn strip(outcome: &MessageOutcome) -> MessageOutcome {
    let result = if outcome.result == AckResult::Dropped { AckResult::Dropped } else { AckResult::None };
    MessageOutcome { error: None, result, dead_letter: outcome.dead_letter.clone(), ..*outcome }
}

/// Appends payloads, which may be in any order.
pub(super) fn write(
    writer: &mut BlobWriter<'_>,
    queue: QueueId,
    mut payloads: Vec<Payload<'_>>,
) -> Result<(), ReadError> {
    payloads.sort_unstable_by_key(|&(position, _)| position);
    let to_message = |(position, bytes): Payload<'_>| StoredMessage {
        sequence: Sequence(position.0),
        published_at: Timestamp(0),
        content: Content([&[TAG], bytes].concat().into()),
    };
    let mut messages = payloads.into_iter().map(to_message).peekable();
    while let Some(first) = messages.next() {
        let mut chunk = ChunkBuilder::new(&first);
        while let Some(message) = messages.next_if(|message| chunk.has_capacity_for(message)) {
            chunk.push(&message);
        }
        writer.put(&ChunkKey::new(sub_queue_of(queue), first.sequence).encode(), chunk.finish())?;
    }
    Ok(())
}

/// Adds their payloads to outcomes from the index. A payload that awaits its repair is left out: to wait for it would
/// hold up every call that is looked up together with this one.
#[derive(Clone, Copy)]
pub(super) struct PayloadReader<'a> {
    pub(super) state: &'a StateDb,
    pub(super) damage: &'a DamageReporter,
    pub(super) queue: QueueId,
}

impl PayloadReader<'_> {
    /// `Dropped` if the payload has been removed or destroyed, and `None` if it awaits its repair.
    fn read(self, position: PayloadPosition) -> Result<AckResult, ReadError> {
        let sequence = Sequence(position.0);
        let Some((key, row)) = self.state.chunk_at_or_before(sub_queue_of(self.queue), sequence)? else {
            return Ok(AckResult::Dropped);
        };
        let value = match self.state.resolve_or_correct(&key.encode(), row, self.damage) {
            Ok(Some(value)) => value,
            Ok(None) => return Ok(AckResult::Dropped),
            Err(error) if error.bad_value().is_some() => return Ok(AckResult::None),
            Err(error) => return Err(error),
        };
        let decoded =
            chunk::decode(&value, key.first).map_err(|malformed| corrupt("chunks", key, malformed))?;
        let Some(ContentLocation::Inline(range)) = decoded.slot(sequence).map(|slot| &slot.location) else {
            return Ok(AckResult::Dropped);
        };
        let payload = decoded.data(&value)[range.clone()].strip_prefix(&[TAG]);
        Ok(payload.map_or(AckResult::Dropped, |bytes| AckResult::Kept(Bytes::copy_from_slice(bytes))))
    }

    pub(super) fn load_error(self, outcome: &mut MessageOutcome) -> Result<(), ReadError> {
        if let Some(AckResult::Kept(text)) = outcome.error_position.map(|it| self.read(it)).transpose()? {
            outcome.error = Some(String::from_utf8_lossy(&text).into());
        }
        Ok(())
    }

    pub(super) fn load_result(self, outcome: &mut MessageOutcome) -> Result<(), ReadError> {
        if let Some(position) = outcome.result_position {
            outcome.result = self.read(position)?;
        }
        Ok(())
    }
}

/// Removes the chunks whose messages all ended before `before`, and counts them off `budget`. Returns whether that was enough.
pub(super) fn remove_expired(
    state: &StateDb,
    queue: QueueId,
    before: Timestamp,
    budget: &mut usize,
) -> Result<bool, ReadError> {
    for row in state.chunks_between(sub_queue_of(queue), Sequence(0), Sequence(u64::MAX)) {
        let (key, row) = row?;
        let last = PayloadPosition(chunk_info(key, &row)?.last.0);
        if last.time() >= before {
            break;
        }
        if *budget == 0 {
            return Ok(false);
        }
        state.remove(&state.chunks, &key.encode())?;
        *budget -= 1;
        if budget.is_multiple_of(REMOVALS_PER_FLUSH) {
            state.flush()?;
        }
    }
    Ok(true)
}
