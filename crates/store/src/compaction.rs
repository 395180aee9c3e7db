//! Compaction: what lives moves into state files of its own size.
//!
//! sled uses room again, but what a large backlog once took it seldom gives back to the disk. So where there is much more on
//! disk than lives, all rows are copied into new files: at a start, and between two checkpoints. Each step is on disk before the next:
//!
//! 1. `state.next/` is made, filled, closed, and read again from the disk: it must hold the rows of `state/`;
//! 2. `state/` becomes `state.old/`;
//! 3. `state.next/` becomes `state/`;
//! 4. `state.old/` is removed.
//!
//! Always true: where there is a `state/`, it is whole, and of what else there is nothing counts; where there is none, a stop came
//! between steps 2 and 3, and `state.next/` is whole. `exchange::resume` puts that in order before anything else looks.
//!
//! If step 1 fails, the store goes on with the files that it has. Any later failure ends it.
//!
//! A copy takes time, while a start waits, or the next checkpoint. So its rows are bounded as its bytes are, and one that takes nearly as
//! much room as the files in use is given up: small rows cost sled more than any estimate says.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3;

use super::codec::length;
use super::current::Current;
use super::database;
use super::directory::{self, Directory};
use super::error::Context;
use super::exchange::{places, rename};
use super::guard::guarded;
use super::state::{DRAIN_BYTES, State};
use super::{Compacted, OpenError, ReadError, StoreOptions, recovery, space};

/// Files may take this many times as much room as the rows in them.
const RATIO: u64 = 4;
/// More is never copied: a start should not take much longer for it.
const LIVE_BYTES_MAX: u64 = 256 << 20;
/// Nor while the server runs: no checkpoint begins meanwhile, and memory holds what they would store.
const LIVE_BYTES_MAX_RUNNING: u64 = 64 << 20;

/// The same for rows: however small they are, each takes some time.
const ROWS_MAX: u64 = 200_000;
const ROWS_MAX_RUNNING: u64 = 50_000;

/// The minimum overhead of a row in a copy, in bytes.
const ROW_COST: u64 = 100;

/// Large rows take sled up to so many times their bytes while a copy is filled. Where that isn't free, the copy fails halfway, and what
/// it needed is gone.
const ROOM_RATIO: u64 = 3;
/// So little is copied whatever is free, and however often that failed: once all is consumed, nothing else gives the room back.
const NEARLY_NOTHING: u64 = 256 << 10;

/// How much is copied at most.
#[derive(Clone, Copy)]
struct Most {
    bytes: u64,
    rows: u64,
}

/// A copy that was given up. The next is worth a try only if less than half of it lives, or the files take twice as much room.
#[derive(Clone, Copy, Debug)]
pub(super) struct Useless {
    living: u64,
    room: u64,
}

/// Files that hold the same in less room, closed, beside those in use. If nobody takes them, they go with this.
struct Copied {
    directory: Arc<Directory>,
    next: PathBuf,
    /// The size on disk of the state files in use.
    before: u64,
    /// Set before step 2: from then on they may be all that there is.
    taken: bool,
}

impl Drop for Copied {
    fn drop(&mut self) {
        if !self.taken {
            _ = fs::remove_dir_all(&self.next);
        }
    }
}

/// Compacts the state files before anybody reads them, if that is worth it.
pub(super) fn at_start(
    state: State,
    options: &StoreOptions,
) -> Result<(State, Option<Compacted>), OpenError> {
    let most = Most { bytes: LIVE_BYTES_MAX, rows: ROWS_MAX };
    match copied(&state, options, most, &mut None)? {
        Some(copied) => take_over(state, copied, options),
        None => Ok((state, None)),
    }
}

/// Compacts them while the server runs, if that is worth it. The caller writes to them, and nobody else does; who reads them
/// waits while they are exchanged.
pub(super) fn while_running(
    current: &Current,
    state: Arc<State>,
    options: &StoreOptions,
    useless: &mut Option<Useless>,
) -> Result<(Arc<State>, Option<Compacted>), OpenError> {
    let most = Most { bytes: LIVE_BYTES_MAX_RUNNING, rows: ROWS_MAX_RUNNING };
    let Some(copied) = copied(&state, options, most, useless)? else { return Ok((state, None)) };
    let mut compacted = None;
    let state = current.exchange(state, |state| {
        let (state, done) = take_over(state, copied, options)?;
        compacted = done;
        Ok(state)
    })?;
    Ok((state, compacted))
}

/// Step 1, if it is worth it. What can't be read, or written, is no reason to stop: whoever needs it will meet it.
fn copied(
    state: &State,
    options: &StoreOptions,
    most: Most,
    useless: &mut Option<Useless>,
) -> Result<Option<Copied>, OpenError> {
    let Some(directory) = state.directory() else { return Ok(None) };
    let before = room(state)?;
    // Unknown free space counts as zero.
    let free = directory.free().unwrap_or(0);
    let segments = 2 * directory.sled_segment_bytes;
    // Nothing else may give room back to a disk that is nearly full, so the copy may have that of the spare file.
    let (least, spare) = if is_low(free, options) {
        (2 * segments, space::spare_bytes(directory.root()))
    } else {
        (options.compaction_bytes, 0)
    };
    if before <= least.min(options.compaction_bytes) {
        return Ok(None);
    }
    let [_, next, _] = places(directory.root());
    let tried = useless.filter(|useless| before < 2 * useless.room).map_or(u64::MAX, |it| it.living / 2);
    let affordable = (free + spare).saturating_sub(segments) / ROOM_RATIO;
    let bytes = (before / RATIO).min(most.bytes).min(affordable.min(tried).max(NEARLY_NOTHING));
    let most = Most { bytes, ..most };
    let wanted = || Ok::<_, ReadError>(living(state, &most)?.filter(|_| recovery::snapshot(state).is_ok()));
    let Some(living) = guarded(wanted).unwrap_or(None) else { return Ok(None) };
    tracing::info!(before, living, "the state files are much larger than what is in them: compacting them");
    space::make_way(&*directory.disk, directory.root(), segments + ROOM_RATIO * living);
    let copied = Copied { directory, next, before, taken: false };
    let failed = |error: OpenError| ReadError::State(error.to_string());
    let done = guarded(|| copy(state, &copied, options).map_err(failed));
    if let Err(error) = &done {
        tracing::info!(%error, "the state files stay as they are");
        *useless = Some(Useless { living, room: before });
    }
    Ok(done.is_ok().then_some(copied))
}

/// Closes the files in use and goes on with the copy, or with what there was if either is still open.
fn take_over(
    state: State,
    mut copied: Copied,
    options: &StoreOptions,
) -> Result<(State, Option<Compacted>), OpenError> {
    let path = state.path().to_owned();
    state.close()?;
    if database::is_closed(&path) && database::is_closed(&copied.next) {
        copied.taken = true;
        switch(&copied.directory)?;
    }
    let state = State::open(Arc::clone(&copied.directory), options)?;
    let after = room(&state)?;
    Ok((state, copied.taken.then_some(Compacted { before: copied.before, after })))
}

/// Whether publishes are refused, or nearly so: then smaller files are worth it, too, and sooner.
pub(super) fn is_low(free: u64, options: &StoreOptions) -> bool {
    free < options.reserve_bytes.saturating_mul(2)
}

/// The size of the state files on disk.
fn room(state: &State) -> Result<u64, OpenError> {
    let db = state.path().join("db");
    Ok(fs::metadata(&db).context("look at", &db)?.blocks() * 512)
}

/// How many bytes live, if these are no more than `most`. Reads no more than that.
fn living(state: &State, most: &Most) -> Result<Option<u64>, ReadError> {
    let waiting: u64 = state.queue_records()?.iter().map(|queue| queue.sub_queues.bytes()).sum();
    if waiting > most.bytes {
        return Ok(None);
    }
    let (mut living, mut rows) = (0, 0);
    for (_, tree) in state.trees()? {
        for row in &tree {
            let (key, value) = row?;
            living += length(key.len() + value.len()) + ROW_COST;
            rows += 1;
            if living > most.bytes || rows > most.rows {
                return Ok(None);
            }
        }
    }
    Ok(Some(living))
}

/// Step 1.
fn copy(state: &State, copied: &Copied, options: &StoreOptions) -> Result<(), OpenError> {
    let Copied { directory, next, before, .. } = copied;
    // Less than a quarter is no gain that is worth the time.
    let most = before / 4 * 3;
    let failed =
        |error: ReadError| OpenError::State { directory: next.to_owned(), reason: error.to_string() };
    directory::create(&*directory.disk, next)?;
    let copy = State::open_at(Arc::clone(directory), next, options)?;
    fill(state, &copy, most).map_err(failed)?;
    copy.close()?;
    // Not what is in memory, but what is found when it is opened.
    let copy = State::open_at(Arc::clone(directory), next, options)?;
    if !are_equal(state, &copy).map_err(failed)? {
        return Err(failed(ReadError::State("the copy differs".to_owned())));
    }
    copy.close()
}

/// Writes all rows of one state into another, which has none, unless its files come to take more than `most`.
pub(super) fn fill(state: &State, copy: &State, most: u64) -> Result<(), ReadError> {
    let row_cost = usize::try_from(ROW_COST).unwrap_or(usize::MAX);
    let is_small = || match room(copy) {
        Ok(now) if now > most => Err(ReadError::State(format!("a copy takes more than {most} bytes"))),
        Ok(_) => Ok(()),
        Err(error) => Err(ReadError::State(error.to_string())),
    };
    let mut written = 0;
    for (name, tree) in state.trees()? {
        let to = copy.tree(&name)?;
        for row in &tree {
            let (key, value) = row?;
            written += key.len() + value.len() + row_cost;
            to.insert(key, value)?;
            if written >= DRAIN_BYTES {
                written = 0;
                copy.drain()?;
                is_small()?;
            }
        }
    }
    copy.persist()?;
    is_small()
}

/// Whether two states hold the same rows.
pub(super) fn are_equal(state: &State, copy: &State) -> Result<bool, ReadError> {
    Ok(hash(state)? == hash(copy)?)
}

fn hash(state: &State) -> Result<u64, ReadError> {
    let mut hash = Xxh3::new();
    for (name, tree) in state.trees()? {
        for row in &tree {
            let (key, value) = row?;
            for part in [name.as_bytes(), &key, &value] {
                hash.update(&length(part.len()).to_be_bytes());
                hash.update(part);
            }
        }
    }
    Ok(hash.digest())
}

/// Steps 2 to 4. Whatever fails here, the next start goes on with.
fn switch(directory: &Directory) -> Result<(), OpenError> {
    let root = directory.root();
    let [state, next, old] = places(root);
    rename(&*directory.disk, root, &state, &old)?;
    rename(&*directory.disk, root, &next, &state)?;
    fs::remove_dir_all(&old).context("remove", &old)
}
