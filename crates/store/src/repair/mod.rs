//! Replaces a damaged value in a blob file while the store stays open: with its correction by parity, with what
//! peers have of it or, as a last resort, with markers for the messages that are lost. A file whose index is damaged
//! is replaced by a new one with the same values.
//!
//! Parts and pages are the same on every node. Chunks are not, because each node checkpoints at its own times and
//! leaves out the messages that are settled by then. So a peer rebuilds a chunk from the messages that are still
//! live on the damaged node.
//!
//! Invariant: a marker is never offered to a peer as a copy.

pub(crate) mod replacement;

use std::collections::BTreeSet;
use std::sync::Weak;

use tokio::sync::mpsc::WeakUnboundedSender;
use tokio::sync::{oneshot, watch};

use self::replacement::{
    IfMissing, Replaced, Replacement, ValueCopy, ValueRequest, has_bad_index, messages_of, request_for,
};
use crate::blobs;
use crate::checkpoint::request::CheckpointRequest;
use crate::encoding::chunk::{self, ChunkBuilder};
use crate::encoding::derived;
use crate::encoding::rows::ChunkKey;
use crate::error::{ReadError, catch_panic};
use crate::state::shared::SharedStateDb;
use crate::state::{SubQueueBounds, chunk_info, chunk_key};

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
        let result = result.await.ok()?;
        self.forget(&request.key);
        Some(result)
    }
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
