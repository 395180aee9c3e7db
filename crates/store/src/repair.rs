//! Replaces a damaged value in a blob file with a peer's copy, while the store stays open.
//!
//! Parts and pages are the same on every node. Chunks are not, because each node checkpoints at its own times and
//! leaves out the messages that are settled by then. So a peer rebuilds a chunk from the messages that are still
//! live on the damaged node.
//!
//! Invariants:
//! - A rebuilt chunk replaces the damaged one only if it has every message that is live in the last checkpoint.
//! - That never happens during a backup, whose older state may need more of them.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use bbq_types::Sequence;
use tokio::sync::mpsc::WeakUnboundedSender;
use tokio::sync::{oneshot, watch};

use crate::blobs::Pointer;
use crate::checkpoint::{CheckpointRequest, SubQueueBounds};
use crate::encoding::chunk::{self, ChunkBuilder, MESSAGES_MAX, VALUE_BYTES_MAX};
use crate::encoding::rows::{ChunkKey, PageKey};
use crate::error::catch_panic;
use crate::state::blob_writer::BlobWriter;
use crate::state::{SharedStateDb, StateDb, chunk_info, chunk_key};
use crate::{ReadError, Reader, StoreOptions};

/// Asks a peer for its copy of a damaged value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValueRequest {
    /// The key of the value's row.
    pub key: Vec<u8>,
    /// For a chunk: its live messages before the cursor, in ascending order.
    pub tracked: Vec<u64>,
    /// For a chunk: the start of its sequences from the cursor on.
    pub untracked_from: u64,
    /// For a chunk: one past its last sequence.
    pub end: u64,
}

/// A peer's answer to a [`ValueRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ValueCopy {
    /// Encoded as in a blob file. At most 32 KiB.
    pub value: Vec<u8>,
    /// For a chunk: the peer's cursor. It may have dropped messages before that.
    pub cursor: u64,
}

/// A copy on its way to the checkpoint thread.
#[derive(Debug)]
pub(crate) struct Replacement {
    key: Vec<u8>,
    /// `None` removes the row.
    copy: Option<ValueCopy>,
    reply: oneshot::Sender<bool>,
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

impl ValueRepair {
    /// Waits until a value has been found damaged.
    pub async fn until_needed(&self) {
        _ = self.bad_keys.subscribe().wait_for(|keys| !keys.is_empty()).await;
    }

    /// The values that are still damaged. Blocking.
    ///
    /// # Errors
    /// If the state database cannot be read.
    pub fn requests(&self) -> Result<Vec<ValueRequest>, ReadError> {
        let Some(shared) = self.shared.upgrade() else { return Ok(Vec::new()) };
        let keys = self.bad_keys.borrow().clone();
        let mut requests = Vec::new();
        for key in keys {
            match catch_panic(|| request_for(&*shared.get()?, &key))? {
                None => self.bad_keys.send_modify(|keys| _ = keys.remove(&key)),
                // The bodies beside a page are only copies of what the chunks have.
                Some(_) if key.len() == PageKey::BODIES_BYTES => _ = self.send(key, None),
                Some(request) => requests.push(request),
            }
        }
        Ok(requests)
    }

    /// Answers a peer. `None` if this store's last checkpoint doesn't have the value. Blocking.
    ///
    /// # Errors
    /// If the value cannot be read here either.
    pub fn copy(&self, request: &ValueRequest) -> Result<Option<ValueCopy>, ReadError> {
        let Some(shared) = self.shared.upgrade() else { return Ok(None) };
        if request.key.len() == ChunkKey::BYTES {
            return catch_panic(|| rebuild_chunk(&shared, request));
        }
        let read = || {
            let state = shared.get()?;
            let Some(row) = state.tree_for_key(&request.key).get(&request.key)? else { return Ok(None) };
            Ok(state
                .resolve_value(&request.key, row)?
                .map(|value| ValueCopy { value: value.to_vec(), cursor: 0 }))
        };
        catch_panic(read).inspect_err(|error| shared.damage.report(error))
    }

    /// Durably replaces the value of `request`. Returns false if `copy` doesn't suffice, or cannot be used now.
    pub async fn replace(&self, request: &ValueRequest, copy: ValueCopy) -> bool {
        self.send(request.key.clone(), Some(copy)).await.unwrap_or(false)
    }

    fn send(&self, key: Vec<u8>, copy: Option<ValueCopy>) -> oneshot::Receiver<bool> {
        let (reply, result) = oneshot::channel();
        if let Some(checkpointer) = self.checkpointer.upgrade() {
            _ = checkpointer.send(CheckpointRequest::Replace(Replacement { key, copy, reply }));
        }
        result
    }
}

/// What the last checkpoint needs of the value at `key`. `None` if that is intact or gone.
fn request_for(state: &StateDb, key: &[u8]) -> Result<Option<ValueRequest>, ReadError> {
    let Some(row) = state.tree_for_key(key).get(key)? else { return Ok(None) };
    if Pointer::decode(key, &row).is_none_or(|pointer| state.blobs.read(key, &pointer).is_ok()) {
        return Ok(None);
    }
    let request = ValueRequest { key: key.to_vec(), ..ValueRequest::default() };
    if key.len() != ChunkKey::BYTES {
        return Ok(Some(request));
    }
    let chunk = chunk_info(chunk_key(key)?, &row)?;
    let ChunkKey { sub_queue, first } = chunk.key;
    let bounds = state.queue(sub_queue.queue)?.map(|queue| SubQueueBounds::of(&queue, sub_queue.sub_queue));
    // Otherwise its queue is deleted, or a running checkpoint has written it ahead. A read will report it again.
    let Some(bounds) = bounds.filter(|bounds| chunk.last < bounds.next) else { return Ok(None) };
    let untracked_from = bounds.cursor.max(first);
    let paged = state.bitmaps(sub_queue, &chunk.sequences())?;
    let (states, _) = state.delivery_record(chunk.key)?;
    let live: BTreeSet<_> = states.into_keys().chain(paged.marked(chunk.sequences())).collect();
    Ok(Some(ValueRequest {
        tracked: live.range(..untracked_from).map(|sequence| sequence.0).collect(),
        untracked_from: untracked_from.0,
        end: chunk.last.next().0,
        ..request
    }))
}

fn rebuild_chunk(
    shared: &Arc<SharedStateDb>,
    request: &ValueRequest,
) -> Result<Option<ValueCopy>, ReadError> {
    let ChunkKey { sub_queue, first } = chunk_key(&request.key)?;
    let bounds = || {
        let queue = shared.get()?.queue(sub_queue.queue)?;
        Ok::<_, ReadError>(queue.map(|queue| SubQueueBounds::of(&queue, sub_queue.sub_queue)))
    };
    if bounds()?.is_none_or(|bounds| bounds.next.0 < request.end) {
        return Ok(None);
    }
    let reader = Reader::new(Arc::clone(shared));
    let tracked: Vec<_> = request.tracked.iter().take(MESSAGES_MAX).copied().map(Sequence).collect();
    let untracked = (Sequence(request.untracked_from), Sequence(request.end));
    let mut messages: Vec<_> = reader.get_many(sub_queue, &tracked)?.into_iter().flatten().collect();
    // One more than fits, so that a scan that was cut short cannot pass for a complete one.
    messages.extend(reader.scan(sub_queue, untracked, MESSAGES_MAX + 1, 3 * VALUE_BYTES_MAX)?);
    // Read this last, because a checkpoint may have dropped messages meanwhile.
    let Some(SubQueueBounds { cursor, .. }) = bounds()? else { return Ok(None) };
    Ok(ChunkBuilder::build(first, &messages).map(|value| ValueCopy { value, cursor: cursor.0 }))
}

impl Replacement {
    /// Runs on the checkpoint thread.
    pub(crate) fn apply(
        self,
        state: &StateDb,
        options: &StoreOptions,
        has_backup: bool,
    ) -> Result<(), ReadError> {
        let Self { key, copy, reply } = self;
        let tree = state.tree_for_key(&key);
        let (Some(needed), Some(row)) = (request_for(state, &key)?, tree.get(&key)?) else { return Ok(()) };
        let is_same = |copy: &ValueCopy| {
            Pointer::decode(&key, &row).is_some_and(|pointer| pointer.verify(&key, &copy.value).is_ok())
        };
        match copy {
            None => state.remove(tree, &key)?,
            Some(copy) if is_same(&copy) || !has_backup && has_all_messages(&copy, &needed) => {
                let mut writer = BlobWriter::new(state, options);
                writer.put(&key, copy.value)?;
                writer.flush()?;
                state.blobs.record_garbage(&key, Some(row));
            }
            Some(_) => return Ok(()),
        }
        state.persist()?;
        _ = reply.send(true);
        Ok(())
    }
}

/// Whether `copy` is a chunk with all that is `needed`.
fn has_all_messages(copy: &ValueCopy, needed: &ValueRequest) -> bool {
    let key = ChunkKey::decode(&needed.key).ok().filter(|_| needed.key.len() == ChunkKey::BYTES);
    let Some(decoded) = key.and_then(|key| chunk::decode(&copy.value, key.first).ok()) else { return false };
    let sequences: BTreeSet<_> = decoded.slots.iter().map(|slot| slot.sequence.0).collect();
    let has_untracked = needed.untracked_from >= needed.end
        || copy.cursor <= needed.untracked_from && sequences.contains(&(needed.end - 1));
    has_untracked
        && sequences.last().is_some_and(|&last| last < needed.end)
        && needed.tracked.iter().all(|sequence| sequences.contains(sequence))
}
