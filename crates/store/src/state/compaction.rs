//! Compaction of the state database. sled reuses free space but rarely shrinks its file, so when most of the
//! file is garbage the live rows are copied to a new database, at startup or between two checkpoints.
//!
//! Each step is durable before the next starts:
//! 1. Fill `state.next/`, close it, reopen it and compare it with `state/`.
//! 2. Rename `state/` to `state.old/`.
//! 3. Rename `state.next/` to `state/`.
//! 4. Delete `state.old/`.
//!
//! Invariant: if `state/` exists, it is complete and authoritative. If not, a crash hit between steps 2 and 3
//! and `state.next/` is complete; `directory::finish_interrupted_swaps` repairs that at startup.
//!
//! A failure in step 1 is harmless and the store keeps its current files. Any later failure is fatal.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::shared::SharedStateDb;
use super::{BYTES_PER_FLUSH, StateDb, database, recovery};
use crate::directory::{self, Directory, compaction_paths, rename};
use crate::encoding::{chunk, to_u64};
use crate::error::{Context, OpenError, ReadError, catch_panic};
use crate::event::Compacted;
use crate::ids::tables::load_usages;
use crate::options::StoreOptions;
use crate::space;

/// How many times larger than its live rows the file must be before it is compacted.
const GARBAGE_RATIO: u64 = 4;
/// Maximum live data to copy at startup, which bounds the delay.
const STARTUP_LIVE_BYTES_MAX: u64 = 256 << 20;
/// Maximum live data to copy at runtime. It is lower than at startup, because the memtable grows while
/// checkpoints are blocked.
const RUNTIME_LIVE_BYTES_MAX: u64 = 64 << 20;

/// Maximum number of rows to copy at startup, because copying also has a cost per row.
const STARTUP_ROWS_MAX: u64 = 200_000;
/// Maximum number of rows to copy at runtime.
const RUNTIME_ROWS_MAX: u64 = 50_000;

/// The minimum overhead of a row in a copy, in bytes.
const ROW_OVERHEAD_BYTES: u64 = 100;

/// Peak disk usage of the copy as a multiple of the live data. With less free space, the copy would fail
/// halfway.
const COPY_SPACE_RATIO: u64 = 3;
/// Up to this much live data is copied regardless of free space and earlier failures, because once all queues
/// are drained, compaction is the only way to release the disk space.
const ALWAYS_COPY_BYTES: u64 = 256 << 10;

/// How many bytes are copied between two checks of the copy's size.
const BYTES_PER_SIZE_CHECK: usize = BYTES_PER_FLUSH / 4;

/// The maximum amount of live data to copy.
#[derive(Clone, Copy)]
pub(crate) struct CopyLimits {
    pub(crate) bytes: u64,
    pub(crate) rows: u64,
}

/// The sizes at the last failed attempt. The next attempt waits until the live data has halved or the file
/// has doubled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedCopy {
    live_size: u64,
    file_size: u64,
}

/// A complete, closed copy in `state.next/`. Deleted on drop unless it was installed.
struct CompactedCopy {
    directory: Arc<Directory>,
    next_path: PathBuf,
    /// The size on disk of the database that it replaces.
    size_before: u64,
    /// This is set just before step 2. From then on the copy may be the only complete database, so it must
    /// not be deleted.
    swap_started: bool,
}

impl Drop for CompactedCopy {
    fn drop(&mut self) {
        if !self.swap_started {
            _ = fs::remove_dir_all(&self.next_path);
        }
    }
}

/// Compacts the database at startup, if it is worthwhile.
pub(crate) fn compact_at_startup(
    state: StateDb,
    options: &StoreOptions,
) -> Result<(StateDb, Option<Compacted>), OpenError> {
    let limits = CopyLimits { bytes: STARTUP_LIVE_BYTES_MAX, rows: STARTUP_ROWS_MAX };
    match try_copy(&state, options, limits, &mut None)? {
        Some(compacted_copy) => swap_in(state, compacted_copy, options),
        None => Ok((state, None)),
    }
}

/// Compacts the database at runtime, if it is worthwhile. The caller must be the only writer. Readers block
/// during the swap.
pub(crate) fn compact_at_runtime(
    shared: &SharedStateDb,
    state: Arc<StateDb>,
    options: &StoreOptions,
    failed_copy: &mut Option<FailedCopy>,
) -> Result<(Arc<StateDb>, Option<Compacted>), OpenError> {
    let limits = CopyLimits { bytes: RUNTIME_LIVE_BYTES_MAX, rows: RUNTIME_ROWS_MAX };
    let Some(compacted_copy) = try_copy(&state, options, limits, failed_copy)? else {
        return Ok((state, None));
    };
    let mut compacted = None;
    let state = shared.replace(state, |state| {
        let (state, sizes) = swap_in(state, compacted_copy, options)?;
        compacted = sizes;
        Ok(state)
    })?;
    Ok((state, compacted))
}

/// Runs step 1 if compaction is worthwhile. Read and write errors only skip the compaction.
fn try_copy(
    state: &StateDb,
    options: &StoreOptions,
    limits: CopyLimits,
    failed_copy: &mut Option<FailedCopy>,
) -> Result<Option<CompactedCopy>, OpenError> {
    // A database in a custom environment has no directory to swap.
    let Some(directory) = state.directory() else { return Ok(None) };
    let size_before = disk_usage(state)?;
    // Unknown free space counts as zero.
    let free = directory.free_bytes().unwrap_or(0);
    let two_segments = 2 * directory.format.sled_segment_bytes;
    // On a nearly full disk, compaction may be the only way to free space, so it may delete the spare file
    // and use that space.
    let (threshold, spare) = if is_disk_low(free, options) {
        (2 * two_segments, space::spare_bytes(directory.root()))
    } else {
        (options.compaction_bytes, 0)
    };
    if size_before <= threshold.min(options.compaction_bytes) {
        return Ok(None);
    }
    let [_, next_path, _] = compaction_paths(directory.root());
    let retry_limit = failed_copy
        .filter(|failed_copy| size_before < 2 * failed_copy.file_size)
        .map_or(u64::MAX, |failed_copy| failed_copy.live_size / 2);
    let affordable_bytes = (free + spare).saturating_sub(two_segments) / COPY_SPACE_RATIO;
    // Copy only if the live data is a small part of the file, and the disk has room for it.
    let bytes = (size_before / GARBAGE_RATIO)
        .min(limits.bytes)
        .min(affordable_bytes.min(retry_limit).max(ALWAYS_COPY_BYTES));
    let limits = CopyLimits { bytes, ..limits };
    let estimate = || -> Result<_, ReadError> {
        match estimate_live_bytes(state, &limits)? {
            Some(bytes) if recovery::load_snapshot(state).is_ok() => Ok(Some(bytes)),
            Some(_) | None => Ok(None),
        }
    };
    // Give up if there is more live data than that, or if the checkpoint does not verify.
    let Some(live_size) = catch_panic(estimate).unwrap_or(None) else { return Ok(None) };
    tracing::info!(before = size_before, live_size, "compacting the state database");
    space::release_spare_if_needed(
        &*directory.disk,
        directory.root(),
        two_segments + COPY_SPACE_RATIO * live_size,
    );
    let compacted_copy = CompactedCopy { directory, next_path, size_before, swap_started: false };
    let convert_error = |error: OpenError| ReadError::State(error.to_string());
    let result = catch_panic(|| copy_and_verify(state, &compacted_copy, options).map_err(convert_error));
    if let Err(error) = &result {
        tracing::info!(%error, "compaction failed; keeping the current state database");
        *failed_copy = Some(FailedCopy { live_size, file_size: size_before });
    }
    Ok(result.is_ok().then_some(compacted_copy))
}

/// Closes the database and reopens it from the copy. If sled does not release its lock on the original or on
/// the copy in time, reopens the original instead.
fn swap_in(
    state: StateDb,
    mut compacted_copy: CompactedCopy,
    options: &StoreOptions,
) -> Result<(StateDb, Option<Compacted>), OpenError> {
    let path = state.path().to_owned();
    state.close()?;
    if database::wait_until_closed(&path) && database::wait_until_closed(&compacted_copy.next_path) {
        compacted_copy.swap_started = true;
        swap_directories(&compacted_copy.directory)?;
    }
    let state = StateDb::open(Arc::clone(&compacted_copy.directory), options)?;
    let after = disk_usage(&state)?;
    Ok((
        state,
        compacted_copy.swap_started.then_some(Compacted { before: compacted_copy.size_before, after }),
    ))
}

/// Whether disk space is so low that publishes are, or soon will be, rejected.
pub(crate) fn is_disk_low(free: u64, options: &StoreOptions) -> bool {
    free < options.reserve_bytes.saturating_mul(2)
}

/// The disk space allocated to sled's `db` file.
fn disk_usage(state: &StateDb) -> Result<u64, OpenError> {
    let db = state.path().join("db");
    Ok(fs::metadata(&db).context("stat", &db)?.blocks() * 512)
}

/// Estimates the size of the live rows. Stops early and returns `None` if they exceed `limits`.
pub(crate) fn estimate_live_bytes(state: &StateDb, limits: &CopyLimits) -> Result<Option<u64>, ReadError> {
    // The totals of the queues and ids can rule a copy out without a scan. Bodies are in blob files, which are not
    // copied, so a backlog counts only with the rows of its chunks.
    let backlog_bytes: u64 = state.queue_records()?.iter().map(|queue| queue.sub_queues.bytes()).sum();
    let id_bytes: u64 = load_usages(state)?.values().map(|usage| usage.bytes).sum();
    if id_bytes > limits.bytes || backlog_bytes / to_u64(chunk::VALUE_BYTES_MAX) > limits.rows {
        return Ok(None);
    }
    let mut live_size = 0;
    let mut rows = 0;
    for (_, tree) in state.trees()? {
        for row in &tree {
            let (key, value) = row?;
            live_size += to_u64(key.len() + value.len()) + ROW_OVERHEAD_BYTES;
            rows += 1;
            if live_size > limits.bytes || rows > limits.rows {
                return Ok(None);
            }
        }
    }
    Ok(Some(live_size))
}

/// Step 1: copies the database and verifies the copy.
fn copy_and_verify(
    state: &StateDb,
    compacted_copy: &CompactedCopy,
    options: &StoreOptions,
) -> Result<(), OpenError> {
    let CompactedCopy { directory, next_path, size_before, .. } = compacted_copy;
    // Give up if the copy saves less than a quarter. Small rows can cost sled more than estimated.
    // Large ones can too, so the copy also leaves half of the reserve to the journal.
    let affordable_bytes = directory.free_bytes().unwrap_or(0).saturating_sub(options.reserve_bytes / 2);
    let max_bytes = (size_before / 4 * 3).min(affordable_bytes.max(2 * directory.format.sled_segment_bytes));
    let convert_error =
        |error: ReadError| OpenError::State { directory: next_path.to_owned(), reason: error.to_string() };
    directory::create(&*directory.disk, next_path)?;
    let copy = StateDb::open_at(Arc::clone(directory), next_path, options)?;
    copy_rows(state, &copy, max_bytes).map_err(convert_error)?;
    copy.close()?;
    // Reopen, so that the comparison reads from disk and not from sled's cache.
    let copy = StateDb::open_at(Arc::clone(directory), next_path, options)?;
    if !are_equal(state, &copy).map_err(convert_error)? {
        return Err(convert_error(ReadError::State(
            "the compacted copy differs from the original".to_owned(),
        )));
    }
    copy.close()
}

/// Copies all rows into the empty database `copy`. Fails once its file exceeds `max_bytes`.
pub(crate) fn copy_rows(state: &StateDb, copy: &StateDb, max_bytes: u64) -> Result<(), ReadError> {
    let row_cost = usize::try_from(ROW_OVERHEAD_BYTES).unwrap_or(usize::MAX);
    let check_size = || match disk_usage(copy) {
        Ok(size) if size > max_bytes => {
            Err(ReadError::State(format!("the compacted copy exceeds {max_bytes} bytes")))
        }
        Ok(_) => Ok(()),
        Err(error) => Err(ReadError::State(error.to_string())),
    };
    let mut unflushed_bytes = 0;
    for (name, tree) in state.trees()? {
        let target_tree = copy.tree(&name)?;
        for row in &tree {
            let (key, value) = row?;
            unflushed_bytes += key.len() + value.len() + row_cost;
            target_tree.insert(key, value)?;
            if unflushed_bytes >= BYTES_PER_SIZE_CHECK {
                unflushed_bytes = 0;
                copy.flush()?;
                check_size()?;
            }
        }
    }
    copy.persist()?;
    check_size()
}

/// Whether two databases hold the same rows, compared by hash.
pub(crate) fn are_equal(state: &StateDb, copy: &StateDb) -> Result<bool, ReadError> {
    Ok(hash_rows(state)? == hash_rows(copy)?)
}

fn hash_rows(state: &StateDb) -> Result<u64, ReadError> {
    let mut hash = Xxh3::new();
    for (name, tree) in state.trees()? {
        for row in &tree {
            let (key, value) = row?;
            for part in [name.as_bytes(), &key, &value] {
                hash.update(&to_u64(part.len()).to_be_bytes());
                hash.update(part);
            }
        }
    }
    Ok(hash.digest())
}

/// Steps 2 to 4. If one fails, the next startup finishes the swap.
fn swap_directories(directory: &Directory) -> Result<(), OpenError> {
    let root = directory.root();
    let [state, next, old] = compaction_paths(root);
    rename(&*directory.disk, root, &state, &old)?;
    rename(&*directory.disk, root, &next, &state)?;
    fs::remove_dir_all(&old).context("remove", &old)
}
