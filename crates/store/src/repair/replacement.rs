//! Describes what is needed of a damaged value, and builds and writes its replacement from the copies.
//!
//! Invariants:
//! - A rebuilt chunk replaces the damaged one only if it has every message that is live in the last checkpoint,
//!   or a marker of the same size. The replicated state therefore does not change.
//! - During a backup, whose older state may need more of them, it keeps a marker for every other message too.

use std::collections::{BTreeMap, BTreeSet};

use bbq_types::{Content, PayloadPosition, QueueId, Sequence, StoredMessage, SubQueue};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::blobs;
use crate::blobs::format::Pointer;
use crate::encoding::chunk::{self, ChunkBuilder, ContentLocation};
use crate::encoding::rows::{ChunkKey, PageKey};
use crate::encoding::{Input, derived};
use crate::error::ReadError;
use crate::event::DamageReporter;
use crate::options::StoreOptions;
use crate::state::blob_writer::BlobWriter;
use crate::state::{StateDb, SubQueueBounds, chunk_info, chunk_key};

/// Asks a peer for its copy of a damaged value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueRequest {
    /// The key of the value's row.
    pub(super) key: Vec<u8>,
    /// For a chunk: its live messages before the cursor, in ascending order.
    pub(super) tracked: Vec<Sequence>,
    /// For a chunk: the start of its sequences from the cursor on.
    pub(super) untracked_from: Sequence,
    /// For a chunk: one past its last sequence.
    pub(super) end: Sequence,
    /// The name of the value's queue, for the log. Empty for an index.
    #[serde(skip)]
    pub queue: String,
}

/// A peer's answer to a [`ValueRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueCopy {
    /// Encoded as in a blob file. At most 32 KiB, and empty if nothing of it is left.
    pub(super) value: Vec<u8>,
    /// For a chunk: the peer's cursor. It may have dropped messages before that.
    pub(super) cursor: Sequence,
    /// Whether the peer's own data is damaged beyond correction. `value` then has only the intact messages.
    pub is_damaged: bool,
}

/// How [`ValueRepair::replace`](crate::ValueRepair::replace) treats the messages that none of the copies has.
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
    pub(super) key: Vec<u8>,
    pub(super) copies: Vec<ValueCopy>,
    pub(super) if_missing: IfMissing,
    pub(super) reply: oneshot::Sender<Replaced>,
}

impl ValueRequest {
    /// The postcard encoding, for [`ValueRepair::answer`](crate::ValueRepair::answer) on a peer.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        derived::encode(self)
    }

    /// Identifies the value.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Whether the value holds results and error texts, rather than messages.
    #[must_use]
    pub fn is_for_payloads(&self) -> bool {
        self.key.len() == ChunkKey::BYTES
            && ChunkKey::decode(&self.key).is_ok_and(|key| key.sub_queue.sub_queue == SubQueue::PAYLOADS)
    }

    pub(super) fn wants(&self, sequence: Sequence) -> bool {
        (self.untracked_from..self.end).contains(&sequence) || self.tracked.binary_search(&sequence).is_ok()
    }
}

impl ValueCopy {
    /// Decodes the result of [`ValueRepair::answer`](crate::ValueRepair::answer). `None` if the peer has
    /// nothing to say yet.
    #[must_use]
    pub fn decode(answer: &[u8]) -> Option<Self> {
        derived::decode(answer).ok().flatten()
    }
}

/// Describes the part of the value at `key` that the last checkpoint needs. `None` if the value is intact or gone.
pub(super) fn request_for(state: &StateDb, key: &[u8]) -> Result<Option<(ValueRequest, Pointer)>, ReadError> {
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
    let mut untracked_from = bounds.cursor.max(first);
    if request.is_for_payloads() {
        // Peers may have removed the expired ones.
        let kept_from = PayloadPosition::first_at(queue.outcomes_kept_since(state.applied()?.1.now).at);
        untracked_from = first.max(Sequence(kept_from.0));
    }
    let paged = state.bitmaps(sub_queue, &chunk.sequences())?;
    let (states, _) = state.delivery_record(chunk.key)?;
    let live: BTreeSet<_> = states.into_keys().chain(paged.marked(chunk.sequences())).collect();
    let tracked = live.range(..untracked_from).copied().collect();
    Ok(Some((ValueRequest { tracked, untracked_from, end: chunk.last.next(), ..request }, pointer)))
}

pub(super) fn has_bad_index(state: &StateDb, file: u64) -> Result<bool, ReadError> {
    Ok(state.meta.contains_key(blobs::file_key(file))? && is_damage(state.blobs.read_index(file)))
}

/// Transient errors such as EMFILE are not corruption.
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

/// The messages that a chunk holds inline. `None` if it is malformed.
pub(super) fn messages_of(value: &[u8], first: Sequence) -> Option<Vec<StoredMessage>> {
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
            // The damage is in a blob file's index rather than in one of its values.
            if has_bad_index(state, file)? && replace_file(state, options, damage, file)? {
                _ = self.reply.send(Replaced::default());
            }
            return Ok(());
        }
        let tree = state.tree_for_key(key);
        // The value may have been repaired or removed since the damage was reported.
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
                    // No peer has sent the same bytes. Nodes checkpoint independently, so their chunks can
                    // differ.
                    let Some((value, lost)) = self.rebuild(state, &needed, &pointer, has_backup) else {
                        // The value stays damaged. The requester sees that `reply` was dropped.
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
            // The value is a part of one large message, which only an exact copy can replace.
            return may_lose.then(|| (chunk::lost_part(first), vec![first]));
        }
        // This works without the layout, which the same damage may have hit.
        if let Some(copy) =
            self.copies.iter().find(|copy| !has_backup && has_all_messages(copy, needed, first))
        {
            return Some((copy.value.clone(), Vec::new()));
        }

        // Otherwise, put the chunk together message by message.
        let copied = self.copies.iter().filter_map(|copy| messages_of(&copy.value, first)).flatten();
        let mut copied: BTreeMap<_, _> = copied.map(|message| (message.sequence, message)).collect();
        let row = state.chunks.get(&needed.key).ok()??;
        let mut messages = state.blobs.lost_messages(first, pointer, &row)?;
        let mut lost = Vec::new();
        for message in &mut messages {
            match copied.remove(&message.sequence) {
                Some(copy) => *message = copy,
                None if needed.wants(message.sequence) && message.content.is_lost() => {
                    // The message is live, and neither this node nor any copy has its body.
                    lost.push(message.sequence);
                }
                // The message is no longer needed, or its body has survived the damage.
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
