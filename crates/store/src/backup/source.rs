//! A backup that is being read.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::sync::Arc;

use bbq_types::{LogId, QueueId, Sequence, WallTime};
use bytes::Bytes;

use super::PinGuard;
use super::file::{BackupHeader, BlockRows, Encoder, PAYLOAD_BYTES};
use crate::codec::length;
use crate::env::Spool;
use crate::guard::guarded;
use crate::rows::Tree;
use crate::state::{State, chunk_key};
use crate::{ReadError, bodies};

/// A backup at one entry, to be read piece by piece. Until it is dropped, what it needs stays.
pub struct Backup {
    state: Arc<State>,
    /// The part that was copied when the backup began: the header, and blocks of all trees that are rewritten in place.
    spool: Box<dyn Spool>,
    spooled: u64,
    encoder: Encoder,
    /// Each queue's next sequence when the backup began. Chunks from there on are newer than the backup.
    next: BTreeMap<QueueId, Sequence>,
    stage: BackupStage,
    total_bytes: u64,
    _hold: PinGuard,
}

/// How far it has been read.
#[derive(Clone, Debug)]
enum BackupStage {
    Spool,
    /// From a key on.
    Chunks(Vec<u8>),
    Parts(Vec<u8>),
    Trailer,
    Done,
}

/// A block of rows, if there are any, and the key to go on at, if there are more.
struct NextBlock {
    block: Option<Vec<u8>>,
    next: Option<Vec<u8>>,
}

impl Backup {
    /// Begins a backup of the checkpoint that has just been made. Nothing may be written to the state meanwhile.
    pub(crate) fn begin(
        state: Arc<State>,
        applied: LogId,
        made_at: WallTime,
        messages_bytes: u64,
        hold: PinGuard,
    ) -> Result<Self, ReadError> {
        let failed = |error: io::Error| ReadError::State(format!("copying for a backup: {error}"));
        let mut spool = state.spool().map_err(failed)?;
        let mut encoder = Encoder::default();
        spool.write_all(&encoder.header(BackupHeader { made_at, applied })).map_err(failed)?;
        for (name, tree) in state.trees()? {
            if name == "chunks" || name == "parts" {
                continue;
            }
            let mut rows = BlockRows::of(&name);
            for row in &tree {
                let (key, value) = row?;
                // A backup holds the values themselves, and knows no body files.
                if name == "meta" && key.starts_with(bodies::NEWEST) {
                    continue;
                }
                rows.push(&key, &value);
                if rows.is_full() {
                    spool.write_all(&encoder.block(&rows)).map_err(failed)?;
                    rows.clear();
                }
            }
            if !rows.is_empty() {
                spool.write_all(&encoder.block(&rows)).map_err(failed)?;
            }
        }
        let spooled = spool.stream_position().map_err(failed)?;
        spool.seek(SeekFrom::Start(0)).map_err(failed)?;
        let next =
            state.queue_records()?.into_iter().map(|record| (record.id, record.next_sequence)).collect();
        let total_bytes = spooled + messages_bytes;
        Ok(Self { state, spool, spooled, encoder, next, stage: BackupStage::Spool, total_bytes, _hold: hold })
    }

    /// How many bytes there will be, about.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// The next bytes of the file; none at its end. Blocking.
    ///
    /// # Errors
    /// The state files can't be read, or are damaged.
    pub fn next_bytes(&mut self) -> Result<Option<Bytes>, ReadError> {
        guarded(|| self.read_piece())
    }

    fn read_piece(&mut self) -> Result<Option<Bytes>, ReadError> {
        loop {
            let piece = match self.stage.clone() {
                BackupStage::Spool => self.spooled_piece()?,
                BackupStage::Chunks(from) => {
                    let NextBlock { block, next } = self.rows("chunks", &self.state.chunks.clone(), from)?;
                    self.stage = next.map_or(BackupStage::Parts(Vec::new()), BackupStage::Chunks);
                    block
                }
                BackupStage::Parts(from) => {
                    let NextBlock { block, next } = self.rows("parts", &self.state.parts.clone(), from)?;
                    self.stage = next.map_or(BackupStage::Trailer, BackupStage::Parts);
                    block
                }
                BackupStage::Trailer => {
                    self.stage = BackupStage::Done;
                    Some(self.encoder.trailer())
                }
                BackupStage::Done => return Ok(None),
            };
            if let Some(piece) = piece {
                return Ok(Some(piece.into()));
            }
        }
    }

    fn spooled_piece(&mut self) -> Result<Option<Vec<u8>>, ReadError> {
        let mut piece = Vec::new();
        let read = (&mut self.spool).take(length(PAYLOAD_BYTES)).read_to_end(&mut piece);
        read.map_err(|error| ReadError::State(format!("reading the copy of a backup: {error}")))?;
        if piece.is_empty() {
            self.stage = BackupStage::Chunks(Vec::new());
            return Ok(None);
        }
        Ok(Some(piece))
    }

    /// A block of rows of a tree from a key on, and where to go on; no block if there are no more rows.
    fn rows(&mut self, name: &str, tree: &Tree, from: Vec<u8>) -> Result<NextBlock, ReadError> {
        let mut rows = BlockRows::of(name);
        let mut from = Some(from);
        while let Some(begin) = from.take() {
            for row in tree.range(begin..) {
                let (key, value) = row?;
                let chunk = chunk_key(&key)?;
                if self.next.get(&chunk.sub_queue.queue).is_none_or(|&next| chunk.first >= next) {
                    // The rest of this queue's lane came later, or the queue is gone.
                    from = behind(&key);
                    break;
                }
                if rows.is_full() {
                    return Ok(NextBlock {
                        block: Some(self.encoder.block(&rows)),
                        next: Some(key.to_vec()),
                    });
                }
                if let Some(value) = self.state.value(&key, value)? {
                    rows.push(&key, &value);
                }
            }
        }
        Ok(NextBlock { block: (!rows.is_empty()).then(|| self.encoder.block(&rows)), next: None })
    }
}

/// The first key behind those with the same queue and priority; none if there can be no such key.
fn behind(key: &[u8]) -> Option<Vec<u8>> {
    let mut sub_queue = key.get(..5)?.to_vec();
    while let Some(last) = sub_queue.pop() {
        if let Some(more) = last.checked_add(1) {
            sub_queue.push(more);
            return Some(sub_queue);
        }
    }
    None
}

impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Backup").field("spooled", &self.spooled).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::ChunkKey;

    #[test]
    fn a_lane_is_skipped_to_what_follows_it() {
        let key = ChunkKey::new(QueueId(0x0102_03ff), Sequence(9)).encode();
        assert_eq!(behind(&key), Some(vec![1, 2, 3, 0xff, 1]));
        assert_eq!(behind(&[1, 2, 0xff, 0xff, 0xff, 7]), Some(vec![1, 3]));
        assert_eq!(behind(&[0xff; 13]), None);
    }
}
