//! The trees `chunks` and `parts`, which hold the messages. All early formats have the same layout.
//!
//! ```text
//! key     | queue u32 | sub-queue u8 | first sequence u64 | and in `parts`: number u16 |
//! chunk   | checksum u64 | kind u8 | last sequence u64 | count u16 | body |
//! kind 0  | for each message: sequence minus the previous one | published at | content |
//! kind 1  | 0 | published at | length | checksum u64 | parts u16 |          one message, which is in `parts`
//! kind 2  | length u32 | the body of kind 0, as an LZ4 block |
//! part    | checksum u64 | bytes |
//! ```

use bbq_types::{Content, QueueId, Sequence, StoredMessage, SubQueue, Timestamp};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::archive::Archive;
use crate::error::{Result, malformed};
use crate::input::Input;

const BODY_BYTES_MAX: usize = 32 << 10;

/// The key of a chunk, and of the rows that describe its messages.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkKey {
    pub(crate) queue: QueueId,
    pub(crate) sub_queue: SubQueue,
    pub(crate) first: Sequence,
}

impl ChunkKey {
    pub(crate) fn decode(key: &[u8]) -> Result<Self> {
        let mut input = Input(key);
        Ok(Self { queue: QueueId(input.u32()?), sub_queue: input.take()?, first: Sequence(input.u64()?) })
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        [&self.queue.0.to_be_bytes()[..], &[self.sub_queue.number()], &self.first.0.to_be_bytes()].concat()
    }

    /// The sequence `offset` after the first.
    pub(crate) fn sequence_at(self, offset: u64) -> Result<Sequence> {
        self.first.0.checked_add(offset).map(Sequence).ok_or_else(|| malformed("a sequence is too large"))
    }
}

/// All messages of a chunk, including those that have been removed from their queue.
pub(crate) fn decode(archive: &Archive, key: ChunkKey, value: &[u8]) -> Result<Vec<StoredMessage>> {
    let mut input = Input::verified(value, key.first.0)?;
    let (kind, _last, count) = (input.take::<u8>()?, input.u64()?, input.u16()?);
    match kind {
        0 => decode_body(key, input, count),
        1 => Ok(Vec::from_iter(join_parts(archive, key, input)?)),
        2 => {
            let length = usize::try_from(input.u32()?).unwrap_or(usize::MAX).min(BODY_BYTES_MAX);
            let body = lz4_flex::block::decompress(input.0, length);
            decode_body(key, Input(&body.map_err(|_| malformed("a chunk cannot be decompressed"))?), count)
        }
        _ => Err(malformed("a chunk has an unknown kind")),
    }
}

fn decode_body(key: ChunkKey, mut input: Input<'_>, count: u16) -> Result<Vec<StoredMessage>> {
    let mut offset = 0_u64;
    let messages = (0..count).map(|_| {
        let (gap, published_at, content): (u64, Timestamp, &[u8]) = input.take()?;
        offset = offset.saturating_add(gap);
        let content = Content(Bytes::copy_from_slice(content));
        Ok(StoredMessage { sequence: key.sequence_at(offset)?, published_at, content })
    });
    let messages = messages.collect::<Result<_>>()?;
    input.finish().map(|()| messages)
}

/// `None` if parts are missing, as they are while a removed message is swept. The counts of the queue show whether
/// the message is needed.
fn join_parts(archive: &Archive, key: ChunkKey, mut input: Input<'_>) -> Result<Option<StoredMessage>> {
    let (_gap, published_at, _length): (u64, Timestamp, u64) = input.take()?;
    let (checksum, count) = (input.u64()?, input.u16()?);
    let mut content = Vec::new();
    for row in archive.rows("parts", &key.encode()).take(count.into()) {
        content.extend_from_slice(Input::verified(&row?.1, key.first.0)?.0);
    }
    let is_whole = xxh3_64_with_seed(&content, key.first.0) == checksum;
    Ok(is_whole.then(|| StoredMessage {
        sequence: key.first,
        published_at,
        content: Content(content.into()),
    }))
}
