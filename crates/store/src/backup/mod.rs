//! Online backups: a consistent copy of the state at one journal entry, taken while the server runs.
//!
//! sled has no snapshots, so a backup starts on the checkpoint thread, between two checkpoints. The trees
//! that are updated in place are copied to a temporary file (the spool) right away. The large trees,
//! `chunks`, `parts` and `pages`, are streamed afterwards. Meanwhile the backup pins them, which means that
//! none of their rows is removed, and it skips the rows added since it started. A slow reader therefore
//! blocks neither checkpoints nor publishers.

pub(crate) mod block_file;
pub(crate) mod file;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzzing;
pub(crate) mod import;
pub(crate) mod restore;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::sync::{Arc, Weak};

use bbq_types::{QueueId, Sequence, SubQueue, WallTime};
use bytes::Bytes;
use tokio::sync::oneshot;

use self::file::{BackupHeader, BlockBuilder, Encoder, PAYLOAD_BYTES_TARGET};
use crate::blobs;
use crate::encoding::rows::PageKey;
use crate::encoding::{Malformed, chunk, to_u64};
use crate::env::Spool;
use crate::env::tree::Tree;
use crate::error::{ReadError, catch_panic};
use crate::event::DamageReporter;
use crate::state::{StateDb, chunk_key, corrupt, invalid_key, pages};

/// Pins data against removal until the last clone is dropped.
pub type PinGuard = Arc<()>;

/// A request for a backup, handled by the checkpoint thread.
#[derive(Debug)]
pub struct BackupRequest {
    /// Keeps the rows of `chunks`, `parts` and `pages` from being removed. The `Backup` takes over this
    /// guard.
    pub data_pin: PinGuard,
    /// Pins the journal after the last entry in the backup, for a follower that catches up from there.
    pub journal_pin: Option<PinGuard>,
    /// The creation time to record in the file header.
    pub created_at: WallTime,
    /// The cluster id to record in the file header; 0 on a standalone server.
    pub cluster_id: u64,
    /// The total size of all messages. Only used to estimate `Backup::total_bytes`.
    pub messages_bytes: u64,
    pub reply: oneshot::Sender<Result<Backup, ReadError>>,
}

/// A backup in progress, read with [`Backup::next_bytes`]. Pins the messages that it needs until dropped.
pub struct Backup {
    /// Weak, so that a slow reader cannot keep the data directory locked after the store has closed.
    state: Weak<StateDb>,
    damage: DamageReporter,
    /// A temporary file with the backup's header and the blocks of all trees that are updated in place. The
    /// trees were copied when the backup started.
    spool: Box<dyn Spool>,
    spooled_bytes: u64,
    encoder: Encoder,
    /// Each queue's next sequence and payload position when the backup started. Chunks from there on are newer and are skipped.
    next_sequences: BTreeMap<QueueId, [Sequence; 2]>,
    /// The pages that had a record when the backup started, and are not copied yet.
    pages: VecDeque<PageKey>,
    stage: BackupStage,
    total_bytes: u64,
    _pin: PinGuard,
}

/// The part of the file that is produced next.
#[derive(Clone, Debug)]
enum BackupStage {
    Spool,
    /// The `chunks` tree, from this key on.
    Chunks(Vec<u8>),
    /// The `parts` tree, from this key on.
    Parts(Vec<u8>),
    Pages,
    Trailer,
    Done,
}

/// The result of `Backup::next_block`.
struct NextBlock {
    /// The encoded block, or `None` if there were no rows.
    block: Option<Vec<u8>>,
    /// The key at which the next block starts, or `None` at the end of the tree.
    resume_key: Option<Vec<u8>>,
}

impl Backup {
    /// Starts a backup of the last checkpoint. Nothing may write to `state` during this call.
    pub(crate) fn begin(
        state: &Arc<StateDb>,
        damage: DamageReporter,
        header: BackupHeader,
        chunk_bytes: u64,
        pin: PinGuard,
    ) -> Result<Self, ReadError> {
        let spool_error =
            |error: io::Error| ReadError::State(format!("cannot write the backup's spool file: {error}"));
        let mut spool = state.spool().map_err(spool_error)?;
        let mut encoder = Encoder::default();
        spool.write_all(&encoder.header(header)).map_err(spool_error)?;
        for (name, tree) in state.trees()? {
            if ["chunks", "parts", "pages", "page_bodies"].contains(&name.as_str()) {
                // The first three are streamed later. `page_bodies` holds only copies of what the chunks
                // have.
                continue;
            }
            let mut rows = BlockBuilder::new(&name);
            for row in &tree {
                let (key, value) = row?;
                // A backup inlines all values, so it omits the rows that describe blob files.
                if name == "meta" && key.starts_with(blobs::LAST_FILE_KEY) {
                    continue;
                }
                rows.push(&key, &value);
                if rows.is_full() {
                    spool.write_all(&encoder.block(&rows)).map_err(spool_error)?;
                    rows.clear();
                }
            }
            if !rows.is_empty() {
                spool.write_all(&encoder.block(&rows)).map_err(spool_error)?;
            }
        }
        let spooled_bytes = spool.stream_position().map_err(spool_error)?;
        spool.seek(SeekFrom::Start(0)).map_err(spool_error)?;
        // Chunks from these sequences on are written after the backup has begun, and are not part of it.
        let next_sequences: BTreeMap<_, _> = state
            .queue_records()?
            .into_iter()
            .map(|record| (record.id, [record.next_sequence, record.end_of(SubQueue::PAYLOADS)]))
            .collect();
        let mut pages = VecDeque::new();
        for key in state.page_records.iter().keys() {
            let key = PageKey::decode(&key?).map_err(invalid_key)?;
            // The pages of a deleted queue stay in the tree until they are swept.
            if next_sequences.contains_key(&key.queue) {
                pages.push_back(key);
            }
        }
        let total_bytes = spooled_bytes + chunk_bytes;
        Ok(Self {
            state: Arc::downgrade(state),
            damage,
            spool,
            spooled_bytes,
            encoder,
            next_sequences,
            pages,
            stage: BackupStage::Spool,
            total_bytes,
            _pin: pin,
        })
    }

    /// An estimate of the file size, for progress reporting.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Waits until [`Self::next_bytes`] is worth repeating, after it has failed with [`ReadError::bad_value`] `key`.
    pub fn until_repaired(&self, key: &[u8]) -> impl Future<Output = ()> + Send + use<> {
        self.damage.until_repaired(key)
    }

    /// Returns the next bytes of the backup file, or `None` at its end. Blocking.
    ///
    /// # Errors
    /// Fails if the store was closed, or if the state database or a blob file is unreadable or corrupt.
    /// Damage is also sent to the store's owner as a `StoreEvent::Damaged`.
    pub fn next_bytes(&mut self) -> Result<Option<Bytes>, ReadError> {
        let state = self.state.upgrade();
        let state = state.ok_or_else(|| ReadError::State("it was closed during the backup".to_owned()))?;
        catch_panic(|| self.read_next(&state)).inspect_err(|error| self.damage.report(error))
    }

    fn read_next(&mut self, state: &StateDb) -> Result<Option<Bytes>, ReadError> {
        loop {
            let bytes = match self.stage.clone() {
                BackupStage::Spool => self.read_spool()?,
                BackupStage::Chunks(from) => {
                    let NextBlock { block, resume_key } =
                        self.next_block(state, "chunks", &state.chunks, from)?;
                    self.stage = resume_key.map_or(BackupStage::Parts(Vec::new()), BackupStage::Chunks);
                    block
                }
                BackupStage::Parts(from) => {
                    let NextBlock { block, resume_key } =
                        self.next_block(state, "parts", &state.parts, from)?;
                    self.stage = resume_key.map_or(BackupStage::Pages, BackupStage::Parts);
                    block
                }
                BackupStage::Pages => self.next_block_of_pages(state)?,
                BackupStage::Trailer => {
                    self.stage = BackupStage::Done;
                    Some(self.encoder.trailer())
                }
                BackupStage::Done => return Ok(None),
            };
            if let Some(bytes) = bytes {
                return Ok(Some(bytes.into()));
            }
        }
    }

    fn read_spool(&mut self) -> Result<Option<Vec<u8>>, ReadError> {
        let mut bytes = Vec::new();
        let result = (&mut self.spool).take(to_u64(PAYLOAD_BYTES_TARGET)).read_to_end(&mut bytes);
        result.map_err(|error| ReadError::State(format!("cannot read the backup's spool file: {error}")))?;
        if bytes.is_empty() {
            self.stage = BackupStage::Chunks(Vec::new());
            return Ok(None);
        }
        Ok(Some(bytes))
    }

    fn next_block_of_pages(&mut self, state: &StateDb) -> Result<Option<Vec<u8>>, ReadError> {
        let mut rows = BlockBuilder::new("pages");
        let mut copied = 0;
        while !rows.is_full()
            && let Some(&key) = self.pages.get(copied)
        {
            let damaged = |malformed| pages::damaged(key, malformed);
            let value = state.page_value(key)?.ok_or_else(|| damaged(Malformed("it is missing")))?;
            chunk::verify_checksum(&value, key.id).map_err(damaged)?;
            rows.push(&key.encode(), &value);
            copied += 1;
        }
        // Only now, so that the call can be repeated after an error.
        self.pages.drain(..copied);
        if self.pages.is_empty() {
            self.stage = BackupStage::Trailer;
        }
        Ok((!rows.is_empty()).then(|| self.encoder.block(&rows)))
    }

    /// Encodes the next block of `tree`, starting at the key `from`.
    fn next_block(
        &mut self,
        state: &StateDb,
        name: &'static str,
        tree: &Tree,
        from: Vec<u8>,
    ) -> Result<NextBlock, ReadError> {
        let mut rows = BlockBuilder::new(name);
        let mut from = Some(from);
        while let Some(begin) = from.take() {
            for row in tree.range(begin..) {
                let (key, value) = row?;
                let chunk = chunk_key(&key)?;
                let is_newer = |&[message, payload]: &[Sequence; 2]| {
                    chunk.first
                        >= if chunk.sub_queue.sub_queue == SubQueue::PAYLOADS { payload } else { message }
                };
                if self.next_sequences.get(&chunk.sub_queue.queue).is_none_or(is_newer) {
                    // The rest of this sub-queue is newer than the backup, or its queue was deleted.
                    from = next_sub_queue_key(&key);
                    break;
                }
                if rows.is_full() {
                    return Ok(NextBlock {
                        block: Some(self.encoder.block(&rows)),
                        resume_key: Some(key.to_vec()),
                    });
                }
                if let Some(value) = state.resolve_or_correct(&key, value, &self.damage)? {
                    // Otherwise a damaged inline value would be copied under a valid block checksum.
                    chunk::verify_checksum(&value, chunk.first)
                        .map_err(|malformed| corrupt(name, chunk, malformed))?;
                    rows.push(&key, &value);
                }
            }
        }
        Ok(NextBlock { block: (!rows.is_empty()).then(|| self.encoder.block(&rows)), resume_key: None })
    }
}

/// The smallest key after all keys of the same sub-queue, or `None` if there is none.
fn next_sub_queue_key(key: &[u8]) -> Option<Vec<u8>> {
    let mut prefix = key.get(..5)?.to_vec();
    while let Some(last_byte) = prefix.pop() {
        if let Some(incremented) = last_byte.checked_add(1) {
            prefix.push(incremented);
            return Some(prefix);
        }
    }
    None
}

impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backup").field("spooled_bytes", &self.spooled_bytes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::rows::ChunkKey;

    #[test]
    fn next_prefix_skips_to_the_following_sub_queue() {
        let key = ChunkKey::new(QueueId(0x0102_03ff), Sequence(9)).encode();
        assert_eq!(next_sub_queue_key(&key), Some(vec![1, 2, 3, 0xff, 1]));
        assert_eq!(next_sub_queue_key(&[1, 2, 0xff, 0xff, 0xff, 7]), Some(vec![1, 3]));
        assert_eq!(next_sub_queue_key(&[0xff; 13]), None);
    }
}
