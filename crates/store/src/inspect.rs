//! Offline inspection of a data directory, for tests.
//!
//! Takes the directory lock and opens sled, which may rewrite its own files. Torn journal tails and orphaned
//! chunks are left in place.

use std::path::Path;
use std::sync::Arc;

use bbq_types::QueueId;

use crate::directory::Directory;
use crate::encoding::{chunk, to_u64};
use crate::env::disk::OsEnv;
use crate::error::{OpenError, ReadError};
use crate::journal;
use crate::journal::inspect::JournalSummary;
use crate::journal::replay::Replay;
use crate::options::StoreOptions;
use crate::state::snapshot::Snapshot;
use crate::state::sweep::load_sweeps;
use crate::state::{StateDb, chunk_info, chunk_key, recovery};

/// The contents of a data directory.
#[derive(Debug)]
pub struct Inspection {
    /// The state in the last checkpoint.
    pub snapshot: Snapshot,
    /// Chunk statistics for each queue id that has chunks, including deleted queues.
    pub queues: Vec<QueueChunks>,
    /// The number of pending sweeps.
    pub sweeps: usize,
    /// The number of rows in the `parts` tree.
    pub parts: u64,
    pub journal: JournalSummary,
    /// The entries after the checkpoint.
    pub replay: Replay,
}

/// The chunks of one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueChunks {
    pub queue: QueueId,
    pub chunks: u64,
    /// The number of chunks that have a delivery record.
    pub records: u64,
    /// The number of messages in the chunks, including settled ones.
    pub messages: u64,
}

/// Inspects a data directory that no server has open. Reads and verifies every chunk.
///
/// # Errors
/// As for [`open`](crate::open), and also if a chunk is corrupt.
pub fn inspect(path: &Path) -> Result<Inspection, OpenError> {
    if !path.join("FORMAT").is_file() {
        return Err(OpenError::ForeignDirectory {
            directory: path.to_owned(),
            found: "no bbq data".to_owned(),
        });
    }
    let options = StoreOptions::default();
    let directory = Directory::open(Arc::new(OsEnv), path, options.sled_segment_bytes)?;
    let journal_path = directory.journal();
    let state = StateDb::open(directory, &options)?;
    let open_error = |error: ReadError| state.open_error(&error);
    let snapshot = recovery::load_snapshot(&state).map_err(open_error)?;
    let (journal, replay) = journal::inspect::summarize(&journal_path, snapshot.applied)?;
    Ok(Inspection {
        queues: count_chunks(&state).map_err(open_error)?,
        sweeps: load_sweeps(&state).map_err(open_error)?.len(),
        parts: to_u64(state.parts.len()),
        snapshot,
        journal,
        replay,
    })
}

fn count_chunks(state: &StateDb) -> Result<Vec<QueueChunks>, ReadError> {
    let mut queues: Vec<QueueChunks> = Vec::new();
    for row in &state.chunks {
        let (key, value) = row?;
        let Some(value) = state.resolve_value(&key, value)? else { continue };
        let key = chunk_key(&key)?;
        chunk_info(key, &value)?;
        let decoded = chunk::decode(&value, key.first)
            .map_err(|malformed| crate::state::corrupt("chunks", key, malformed))?;
        if queues.last().is_none_or(|last| last.queue != key.sub_queue.queue) {
            queues.push(QueueChunks { queue: key.sub_queue.queue, chunks: 0, records: 0, messages: 0 });
        }
        if let Some(last) = queues.last_mut() {
            last.chunks += 1;
            last.records += u64::from(state.records.contains_key(key.encode())?);
            last.messages += to_u64(decoded.slots.len());
        }
    }
    Ok(queues)
}
