//! Replaces a damaged value in a blob file while the store stays open: with its correction by parity, with what
//! peers have of it or, as a last resort, with markers for the messages that are lost. A file whose index is damaged
//! is replaced by a new one with the same values.
//!
//! Parts and pages are the same on every node. Chunks are not, because each node checkpoints at its own times and
//! leaves out the messages that are settled by then. So a peer rebuilds a chunk from the messages that are still
//! live on the damaged node.
//!
//! Invariants:
//! - A rebuilt chunk replaces the damaged one only if it has every message that is live in the last checkpoint,
//!   or a marker of the same size. The replicated state therefore does not change.
//! - During a backup, whose older state may need more of them, it keeps a marker for every other message too.
//! - A marker is never offered to a peer as a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;

use bbq_types::{Content, QueueId, Sequence, StoredMessage};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::WeakUnboundedSender;
use tokio::sync::{oneshot, watch};

use crate::blobs::{self, Pointer};
use crate::checkpoint::{CheckpointRequest, SubQueueBounds};
use crate::encoding::chunk::{self, ChunkBuilder, ContentLocation};
use crate::encoding::rows::{ChunkKey, PageKey};
use crate::encoding::{Input, derived};
use crate::error::catch_panic;
use crate::event::DamageReporter;
use crate::state::blob_writer::BlobWriter;
use crate::state::{SharedStateDb, StateDb, chunk_info, chunk_key};
use crate::{ReadError, StoreOptions};

/// Asks a peer for its copy of a damaged value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueRequest {
    /// The key of the value's row.
    key: Vec<u8>,
    /// For a chunk: its live messages before the cursor, in ascending order.
    tracked: Vec<Sequence>,
    /// For a chunk: the start of its sequences from the cursor on.
    untracked_from: Sequence,
    /// For a chunk: one past its last sequence.
    end: Sequence,
    /// The name of the value's queue, for the log. Empty for an index.
    #[serde(skip)]
    pub queue: String,
}

/// A peer's answer to a [`ValueRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueCopy {
    /// Encoded as in a blob file. At most 32 KiB, and empty if nothing of it is left.
    value: Vec<u8>,
    /// For a chunk: the peer's cursor. It may have dropped messages before that.
    cursor: Sequence,
    /// Whether the peer's own data is damaged beyond correction. `value` then has only the intact messages.
    pub is_damaged: bool,
}

/// How [`ValueRepair::replace`] treats the messages that none of the copies has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IfMissing {
    /// It keeps the damaged value.
    Wait,
    /// It stores [`Content::lost`] for them.
    MarkLost,
}

/// The result of a replacement.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replaced {
    /// The messages that were live at the last checkpoint, and are now marked as lost. In ascending order.
    pub lost: Vec<Sequence>,
}

/// Copies on their way to the checkpoint thread.
#[derive(Debug)]
pub(crate) struct Replacement {
    key: Vec<u8>,
    copies: Vec<ValueCopy>,
    if_missing: IfMissing,
    reply: oneshot::Sender<Replaced>,
}

/// Both ends of the repair of values. Cheap to clone. It doesn't keep the store open, and does nothing once that
/// is closed.
#[derive(Clone, Debug)]
pub struct ValueRepair {
    pub(crate) shared: Weak<SharedStateDb>,
    pub(crate) checkpointer: WeakUnboundedSender<CheckpointRequest>,
    /// The keys of the values that were found damaged.
    pub(crate) bad_keys: watch::Sender<BTreeSet<Vec<u8>>>,
}

impl ValueRequest {
    /// The postcard encoding, for [`ValueRepair::answer`] on a peer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        derived::encode(self)
    }

    /// Identifies the value.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    fn wants(&self, sequence: Sequence) -> bool {
        (self.untracked_from..self.end).contains(&sequence) || self.tracked.binary_search(&sequence).is_ok()
    }
}

impl ValueCopy {
    /// Decodes the result of [`ValueRepair::answer`]. `None` if the peer has nothing to say yet.
    #[must_use]
    pub fn decode(answer: &[u8]) -> Option<Self> {
        derived::decode(answer).ok().flatten()
    }
}

impl ValueRepair {
    /// Waits until a value has been found damaged that is not among `known`.
    pub async fn until_found(&self, known: &BTreeSet<Vec<u8>>) {
        _ = self.bad_keys.subscribe().wait_for(|keys| !keys.is_subset(known)).await;
    }

    /// The values that are still damaged. Blocking.
    ///
    /// # Errors
    /// If the store is closed, or the state database cannot be read.
    pub fn requests(&self) -> Result<Vec<ValueRequest>, ReadError> {
        let shared = self.shared.upgrade().ok_or_else(|| ReadError::State("it is closed".to_owned()))?;
        let keys = self.bad_keys.borrow().clone();
        let mut requests = Vec::new();
        for key in keys {
            let request = catch_panic(|| {
                let state = shared.get()?;
                let Some(file) = blobs::file_of_index_key(&key) else {
                    return Ok(request_for(&state, &key)?.map(|(request, _)| request));
                };
                Ok::<_, ReadError>(
                    has_bad_index(&state, file)?
                        .then(|| ValueRequest { key: key.clone(), ..ValueRequest::default() }),
                )
            });
            match request? {
                None => self.forget(&key),
                Some(request) => requests.push(request),
            }
        }
        Ok(requests)
    }

    /// Lets the reads that wait for the value try again.
    fn forget(&self, key: &[u8]) {
        self.bad_keys.send_if_modified(|keys| keys.remove(key));
    }

    /// The value of `request` as corrected by its parity, if that is possible. Blocking.
    #[must_use]
    pub fn correct(&self, request: &ValueRequest) -> Option<ValueCopy> {
        let state = self.shared.upgrade()?.get().ok()?;
        let (_, pointer) = catch_panic(|| request_for(&state, &request.key)).ok()??;
        let value = state.blobs.correct(&request.key, &pointer)?;
        Some(ValueCopy { value, ..ValueCopy::default() })
    }

    /// Answers a peer's encoded [`ValueRequest`] from the last checkpoint. Blocking.
    #[must_use]
    pub fn answer(&self, request: &[u8]) -> Vec<u8> {
        let copy = || {
            let request: ValueRequest = derived::decode(request).ok()?;
            let shared = self.shared.upgrade()?;
            let copy = if request.key.len() == ChunkKey::BYTES { copy_chunk } else { copy_value };
            catch_panic(|| copy(&shared, &request)).inspect_err(|error| shared.damage.report(error)).ok()?
        };
        derived::encode(&copy())
    }

    /// Durably replaces the value of `request` with what `copies` have. Returns `None` if they don't suffice, or
    /// cannot be used now.
    pub async fn replace(
        &self,
        request: &ValueRequest,
        copies: Vec<ValueCopy>,
        if_missing: IfMissing,
    ) -> Option<Replaced> {
        let (reply, result) = oneshot::channel();
        let replacement = Replacement { key: request.key.clone(), copies, if_missing, reply };
        self.checkpointer.upgrade()?.send(CheckpointRequest::Replace(replacement)).ok()?;
        result.await.ok().inspect(|_| self.forget(&request.key))
    }
}

/// Describes the part of the value at `key` that the last checkpoint needs. `None` if the value is intact or gone.
fn request_for(state: &StateDb, key: &[u8]) -> Result<Option<(ValueRequest, Pointer)>, ReadError> {
    let Some(row) = state.tree_for_key(key).get(key)? else { return Ok(None) };
    let pointer = Pointer::decode(key, &row).filter(|pointer| is_damage(state.blobs.read(key, pointer)));
    // All keys of values begin with the queue's id.
    let queue = state.queue(QueueId(Input::new(key).u32().unwrap_or(0)))?;
    let (Some(pointer), Some(queue)) = (pointer, queue) else { return Ok(None) };
    let request =
        ValueRequest { key: key.to_vec(), queue: queue.name.to_string(), ..ValueRequest::default() };
    if key.len() != ChunkKey::BYTES {
        return Ok(Some((request, pointer)));
    }
    let chunk = chunk_info(chunk_key(key)?, &row)?;
    let ChunkKey { sub_queue, first } = chunk.key;
    let bounds = SubQueueBounds::of(&queue, sub_queue.sub_queue);
    if chunk.last >= bounds.next {
        // A running checkpoint has written it ahead. A read will report it again.
        return Ok(None);
    }
    let untracked_from = bounds.cursor.max(first);
    let paged = state.bitmaps(sub_queue, &chunk.sequences())?;
    let (states, _) = state.delivery_record(chunk.key)?;
    let live: BTreeSet<_> = states.into_keys().chain(paged.marked(chunk.sequences())).collect();
    let tracked = live.range(..untracked_from).copied().collect();
    Ok(Some((ValueRequest { tracked, untracked_from, end: chunk.last.next(), ..request }, pointer)))
}

fn has_bad_index(state: &StateDb, file: u64) -> Result<bool, ReadError> {
    Ok(state.meta.contains_key(blobs::file_key(file))? && is_damage(state.blobs.read_index(file)))
}

/// A read can also fail for a passing reason, such as a lack of file descriptors. Nothing is given up for that.
fn is_damage<T>(read: Result<T, ReadError>) -> bool {
    read.is_err_and(|error| error.is_damage())
}

/// Moves the live values of `file` to a new file, and deletes it. Returns false if the disk has no room for that,
/// or if values have to be repaired first; those are reported to `damage`.
fn replace_file(
    state: &StateDb,
    options: &StoreOptions,
    damage: &DamageReporter,
    file: u64,
) -> Result<bool, ReadError> {
    let pointers = state.search_pointers_into(file)?;
    let bytes: u64 = pointers.iter().map(|(_, pointer)| u64::from(pointer.bytes)).sum();
    if state.blobs.free_bytes() < bytes + options.reserve_bytes / 2 {
        return Ok(false);
    }
    let mut writer = BlobWriter::new(state, options);
    let mut is_empty = true;
    for (key, pointer) in pointers {
        match state.blobs.read(&key, &pointer) {
            Err(error) if error.bad_value().is_some() => {
                damage.report(&error);
                is_empty = false;
            }
            value => writer.put(&key, value?)?,
        }
    }
    writer.flush()?;
    if is_empty {
        state.meta.remove(blobs::file_key(file))?;
        // Persist first, or a power loss could resurrect pointers into the deleted file.
        state.persist()?;
        state.blobs.remove(file)?;
    }
    Ok(is_empty)
}

/// Copies a part or a page. `None` if the last checkpoint doesn't have it.
fn copy_value(shared: &SharedStateDb, request: &ValueRequest) -> Result<Option<ValueCopy>, ReadError> {
    let state = shared.get()?;
    let Some(row) = state.tree_for_key(&request.key).get(&request.key)? else { return Ok(None) };
    let damaged = ValueCopy { is_damaged: true, ..ValueCopy::default() };
    match state.resolve_or_correct(&request.key, row, &shared.damage) {
        Err(error) if error.bad_value().is_some() => Ok(Some(damaged)),
        Ok(Some(value)) if chunk::is_lost_part(&value) => Ok(Some(damaged)),
        value => Ok(value?.map(|value| ValueCopy { value: value.to_vec(), ..ValueCopy::default() })),
    }
}

/// Builds a chunk of the requested messages. `None` if the last checkpoint doesn't reach them yet.
fn copy_chunk(shared: &SharedStateDb, request: &ValueRequest) -> Result<Option<ValueCopy>, ReadError> {
    let state = shared.get()?;
    let ChunkKey { sub_queue, first } = chunk_key(&request.key)?;
    let bounds = || {
        let queue = state.queue(sub_queue.queue)?;
        Ok::<_, ReadError>(queue.map(|queue| SubQueueBounds::of(&queue, sub_queue.sub_queue)))
    };
    if bounds()?.is_none_or(|bounds| bounds.next < request.end) {
        return Ok(None);
    }
    let from = state.chunk_at_or_before(sub_queue, first)?.map_or(first, |(key, _)| key.first);
    let mut messages = Vec::new();
    let mut is_damaged = false;
    for row in state.chunks_between(sub_queue, from, request.end) {
        let (key, row) = row?;
        if chunk_info(key, &row)?.last < first {
            continue;
        }
        match state.resolve_or_correct(&key.encode(), row, &shared.damage) {
            Err(error) if error.bad_value().is_some() => is_damaged = true,
            value => {
                let Some(value) = value? else { continue };
                // An inline value that does not decode is left for the scrub to report.
                let Some(stored) = messages_of(&value, key.first) else { return Ok(None) };
                messages.extend(stored.into_iter().filter(|message| request.wants(message.sequence)));
            }
        }
        if messages.len() > chunk::MESSAGES_MAX {
            return Ok(None);
        }
    }
    is_damaged |= messages.extract_if(.., |message| message.content.is_lost()).count() > 0;
    // Read this last, because a checkpoint may have dropped messages meanwhile.
    let Some(SubQueueBounds { cursor, .. }) = bounds()? else { return Ok(None) };
    let value = ChunkBuilder::build(first, &messages).unwrap_or_default();
    Ok(Some(ValueCopy { value, cursor, is_damaged }))
}

/// The messages that a chunk holds inline. `None` if it is malformed.
fn messages_of(value: &[u8], first: Sequence) -> Option<Vec<StoredMessage>> {
    let decoded = chunk::decode(value, first).ok()?;
    let messages = decoded.slots.iter().filter_map(|slot| {
        let ContentLocation::Inline(range) = &slot.location else { return None };
        let content = Content(Bytes::copy_from_slice(&decoded.data(value)[range.clone()]));
        Some(StoredMessage { sequence: slot.sequence, published_at: slot.published_at, content })
    });
    Some(messages.collect())
}

impl Replacement {
    /// Runs on the checkpoint thread.
    pub(crate) fn apply(
        self,
        state: &StateDb,
        options: &StoreOptions,
        damage: &DamageReporter,
        has_backup: bool,
    ) -> Result<(), ReadError> {
        let key = &self.key;
        if let Some(file) = blobs::file_of_index_key(key) {
            if has_bad_index(state, file)? && replace_file(state, options, damage, file)? {
                _ = self.reply.send(Replaced::default());
            }
            return Ok(());
        }
        let tree = state.tree_for_key(key);
        let Some((needed, pointer)) = request_for(state, key)? else { return Ok(()) };
        let mut replaced = Replaced::default();
        if key.len() == PageKey::BODIES_BYTES {
            // The bodies beside a page are only copies of what the chunks have.
            state.remove(tree, key)?;
        } else {
            let original = self.copies.iter().find(|copy| pointer.verify(key, &copy.value).is_ok());
            let value = match original {
                Some(copy) => copy.value.clone(),
                None => {
                    let Some((value, lost)) = self.rebuild(state, &needed, &pointer, has_backup) else {
                        return Ok(());
                    };
                    replaced.lost = lost;
                    value
                }
            };
            if !replaced.lost.is_empty() {
                state.blobs.keep_damaged(&pointer);
            }
            let row = tree.get(key)?;
            let mut writer = BlobWriter::new(state, options);
            writer.put(key, value)?;
            writer.flush()?;
            state.blobs.record_garbage(key, row);
        }
        state.persist()?;
        _ = self.reply.send(replaced);
        Ok(())
    }

    /// Builds a value that differs from the original, and lists the live messages that it marks as lost.
    fn rebuild(
        &self,
        state: &StateDb,
        needed: &ValueRequest,
        pointer: &Pointer,
        has_backup: bool,
    ) -> Option<(Vec<u8>, Vec<Sequence>)> {
        // An operator may be able to bring a missing file back.
        let may_lose = self.if_missing == IfMissing::MarkLost && state.blobs.exists(pointer.file);
        if needed.key.len() == PageKey::BYTES {
            // Nothing else says which messages a page holds.
            return None;
        }
        let first = ChunkKey::decode(&needed.key).ok()?.first;
        if needed.key.len() != ChunkKey::BYTES {
            return may_lose.then(|| (chunk::lost_part(first), vec![first]));
        }
        // This works without the layout, which the same damage may have hit.
        if let Some(copy) =
            self.copies.iter().find(|copy| !has_backup && has_all_messages(copy, needed, first))
        {
            return Some((copy.value.clone(), Vec::new()));
        }

        let copied = self.copies.iter().filter_map(|copy| messages_of(&copy.value, first)).flatten();
        let mut copied: BTreeMap<_, _> = copied.map(|message| (message.sequence, message)).collect();
        let row = state.chunks.get(&needed.key).ok()??;
        let mut messages = state.blobs.lost_messages(first, pointer, &row)?;
        let mut lost = Vec::new();
        for message in &mut messages {
            match copied.remove(&message.sequence) {
                Some(copy) => *message = copy,
                None if needed.wants(message.sequence) && message.content.is_lost() => {
                    lost.push(message.sequence);
                }
                None => {}
            }
        }
        Some((ChunkBuilder::build(first, &messages)?, lost)).filter(|(_, lost)| lost.is_empty() || may_lose)
    }
}

/// Whether `copy` is a chunk with all that is `needed`.
fn has_all_messages(copy: &ValueCopy, needed: &ValueRequest, first: Sequence) -> bool {
    let Ok(decoded) = chunk::decode(&copy.value, first) else { return false };
    let sequences: BTreeSet<_> = decoded.slots.iter().map(|slot| slot.sequence).collect();
    let last = sequences.last().copied().unwrap_or(needed.end);
    let has_untracked = needed.untracked_from >= needed.end
        || !copy.is_damaged && copy.cursor <= needed.untracked_from && last.next() == needed.end;
    has_untracked && last < needed.end && needed.tracked.iter().all(|sequence| sequences.contains(sequence))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_and_answer_match_golden_bytes() {
        let request = ValueRequest {
            key: vec![1, 2],
            tracked: vec![Sequence(3)],
            untracked_from: Sequence(4),
            end: Sequence(300),
            queue: "jobs".to_owned(),
        };
        assert_eq!(request.encode(), [2, 1, 2, 1, 3, 4, 0xac, 2]);
        let copy = ValueCopy { value: vec![9], cursor: Sequence(5), is_damaged: true };
        assert_eq!(ValueCopy::decode(&[1, 1, 9, 5, 1]), Some(copy));
        assert_eq!(ValueCopy::decode(&[0]), None);
    }
}
