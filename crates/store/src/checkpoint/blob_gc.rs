//! Garbage collection of blob files, in small steps on the checkpoint thread.
//!
//! A file is deleted once at least half of it is garbage; its live values are first copied to a new file. The
//! in-memory garbage counters only decide which files are examined. Whether a value is live is decided by
//! looking up its key in the state database.

use std::collections::{BTreeMap, BTreeSet};

use crate::blobs;
use crate::blobs::format::Pointer;
use crate::encoding::to_u64;
use crate::error::ReadError;
use crate::event::DamageReporter;
use crate::options::StoreOptions;
use crate::state::StateDb;
use crate::state::blob_writer::BlobWriter;

/// The maximum number of files that one step examines. This bounds how long garbage collection can delay a
/// checkpoint.
const FILES_PER_STEP: usize = 64;
/// The number of row lookups after which a step ends, even if it has examined fewer files.
const ROWS_PER_STEP: usize = 20_000;

#[derive(Debug)]
pub(super) struct BlobGc {
    /// Files to examine next.
    candidates: BTreeSet<u64>,
    /// For files that were examined and kept: how many more bytes must become garbage before a retry.
    garbage_needed: BTreeMap<u64, u64>,
    /// Files skipped for lack of disk space, with the free bytes that each needs.
    waiting_for_space: BTreeMap<u64, u64>,
}

/// A blob file's live values: those still referenced by a row in the state database.
struct LiveValues {
    rows: Vec<(Vec<u8>, Pointer)>,
    bytes: u64,
}

impl BlobGc {
    /// Deletes the files that were written just before a crash and never recorded in `meta`. All other files
    /// become candidates, because the garbage counters are not persisted.
    pub(super) fn start(state: &StateDb) -> Result<Self, ReadError> {
        let last_file = state.last_blob_file()?;
        let (candidates, unfinished): (BTreeSet<_>, _) =
            state.blobs.list()?.into_iter().partition(|&file| file <= last_file);
        unfinished.into_iter().try_for_each(|file| state.blobs.remove(file))?;
        Ok(Self { candidates, garbage_needed: BTreeMap::new(), waiting_for_space: BTreeMap::new() })
    }

    /// Adds files that have accumulated enough garbage, or for which there is now enough disk space.
    pub(super) fn update_candidates(&mut self, state: &StateDb) {
        if self.is_waiting_for_space() {
            let free = state.blobs.free_bytes();
            self.candidates.extend(
                self.waiting_for_space.extract_if(.., |_, needed| *needed <= free).map(|(file, _)| file),
            );
        }
        for (file, bytes) in state.blobs.take_new_garbage() {
            match self.garbage_needed.remove(&file).filter(|&garbage_needed| garbage_needed > bytes) {
                Some(garbage_needed) => _ = self.garbage_needed.insert(file, garbage_needed - bytes),
                None => _ = self.candidates.insert(file),
            }
        }
    }

    pub(super) fn is_waiting_for_space(&self) -> bool {
        !self.waiting_for_space.is_empty()
    }

    pub(super) fn is_due(&self) -> bool {
        !self.candidates.is_empty()
    }

    pub(super) fn step(
        &mut self,
        state: &StateDb,
        options: &StoreOptions,
        damage: &DamageReporter,
    ) -> Result<(), ReadError> {
        self.update_candidates(state);
        let mut writer = BlobWriter::new(state, options);
        let mut emptied_files = Vec::new();
        let mut rows_examined = 0;
        let mut moved_bytes = 0;
        for _ in 0..FILES_PER_STEP {
            let Some(file) = self.candidates.pop_first() else { break };
            self.waiting_for_space.remove(&file);
            let index = state.blobs.read_index(file);
            // A candidate may have been deleted already.
            if index.is_err() && !state.meta.contains_key(blobs::file_key(file))? {
                continue;
            }
            let Some((keys, total_bytes)) = skip_if_corrupt(index, damage)? else { continue };
            rows_examined += keys.len();
            let live = find_live_values(state, file, keys)?;
            // Leave half of the disk space reserve free, so that acks and purges can still write.
            let free_bytes_needed = live.bytes + options.reserve_bytes / 2;
            if live.bytes > total_bytes / 2 {
                // Most of the file is live, so copying would write more than it frees.
                self.garbage_needed.insert(file, live.bytes - total_bytes / 2);
            } else if live.bytes == 0 || state.blobs.free_bytes() >= moved_bytes + free_bytes_needed {
                // At least half is garbage, and there is room to copy the rest. If a live value turns out to
                // be damaged, the file stays.
                moved_bytes += live.bytes;
                let copy =
                    |(key, pointer): &(Vec<u8>, Pointer)| writer.put(key, state.blobs.read(key, pointer)?);
                emptied_files
                    .extend(skip_if_corrupt(live.rows.iter().try_for_each(copy), damage)?.map(|()| file));
            } else {
                // The file is worth collecting, but the disk has no room for the copy.
                self.waiting_for_space.insert(file, free_bytes_needed);
            }
            if rows_examined >= ROWS_PER_STEP || moved_bytes >= to_u64(options.blob_file_bytes()) {
                break;
            }
        }
        writer.flush()?;
        for &file in &emptied_files {
            state.meta.remove(blobs::file_key(file))?;
        }
        if !emptied_files.is_empty() {
            // Persist first, or a power loss could resurrect pointers into the deleted files.
            state.persist()?;
        }
        emptied_files.into_iter().try_for_each(|file| state.blobs.remove(file))
    }
}

fn find_live_values(state: &StateDb, file: u64, keys: Vec<Vec<u8>>) -> Result<LiveValues, ReadError> {
    let mut live = LiveValues { rows: Vec::new(), bytes: 0 };
    for key in keys {
        let pointer = state.tree_for_key(&key).get(&key)?.and_then(|row| Pointer::decode(&key, &row));
        if let Some(pointer) = pointer.filter(|pointer| pointer.file == file) {
            live.bytes += u64::from(pointer.bytes);
            live.rows.push((key, pointer));
        }
    }
    Ok(live)
}

/// Reports a damaged blob file and returns `None`. The file is kept: its other values may be readable.
fn skip_if_corrupt<T>(result: Result<T, ReadError>, damage: &DamageReporter) -> Result<Option<T>, ReadError> {
    if let Err(error @ ReadError::BlobFile { .. }) = &result {
        damage.report(error);
        return Ok(None);
    }
    result.map(Some)
}
