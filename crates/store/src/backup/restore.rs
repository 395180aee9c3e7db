//! Making a data directory from a backup.
//!
//! The directory is built beside the one that is wanted, fsynced, and given its name last: what there is under that name is
//! whole, or nothing.

use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::{Epoch, LogId, WallTime};

use super::file::{Block, Decoder, Flaw, VERSION};
use crate::body_writer::BodyWriter;
use crate::directory::{self, Directory};
use crate::env::{Disk, Env, OsEnv};
use crate::error::Context as _;
use crate::keys::ChunkKey;
use crate::state::{DRAIN_BYTES, State};
use crate::{OpenError, ReadError, StoreOptions, bodies, exchange, journal, meta};

/// A restored server must not take a receipt that the first one gave after the backup for one of its own.
const EPOCHS: u32 = 1 << 16;

/// A summary of a backup's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    /// The entry whose state it is.
    pub applied: LogId,
    pub created_at: WallTime,
    /// Rows of all trees.
    pub rows: u64,
    /// Bytes of the file.
    pub bytes: u64,
}

/// By how much state files may be larger than the backup from which they are made.
const GROWS: u64 = 2;
/// Room that empty state files take.
const STATE_BYTES_MIN: u64 = 32 << 20;

/// Why a backup can't be restored. Whatever it is, the wanted directory was not touched.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{} is no backup of bbq; name a file that `bbq backup` wrote", .file.display())]
    NotABackup { file: PathBuf },
    #[error(
        "{} is a backup of version {found}, this program knows version {VERSION} alone; use the version of bbq that made it",
        .file.display()
    )]
    UnsupportedVersion { file: PathBuf, found: u32 },
    #[error(
        "{} is damaged at byte {offset}: {reason}. Nothing was restored; use another backup",
        .file.display()
    )]
    Damaged { file: PathBuf, offset: u64, reason: String },
    #[error(
        "{} is not empty: it holds {found:?}; name a new or empty directory for what is restored",
        .directory.display()
    )]
    NotEmpty {
        directory: PathBuf,
        /// One of the files in it.
        found: String,
    },
    /// The disk has too little room for what is in it.
    #[error(
        "there are {} MiB left on the disk, and {} are needed; make room on it",
        .free >> 20,
        .needed.div_ceil(1 << 20)
    )]
    NoSpace {
        /// Bytes that are left.
        free: u64,
        /// Bytes that are needed.
        needed: u64,
    },
    /// The new directory can't be made.
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("restoring to {}: {error}", .directory.display())]
    Write {
        /// Where it was built.
        directory: PathBuf,
        error: ReadError,
    },
}

/// Makes `directory` from a backup, and tells `progress` how many of how many bytes are read. Blocking.
///
/// # Errors
/// See `RestoreError`. Then `directory` is as it was.
pub fn restore(
    file: &Path,
    directory: &Path,
    options: &StoreOptions,
    mut progress: impl FnMut(u64, u64),
) -> Result<BackupInfo, RestoreError> {
    vacant(directory)?;
    let beside = beside(directory);
    if beside.is_dir() {
        // An earlier try that was killed.
        fs::remove_dir_all(&beside).context("remove", &beside)?;
    }
    let built = build(file, &beside, options, &mut progress);
    let named = built.and_then(|restored| {
        fs::rename(&beside, directory).context("rename", &beside)?;
        directory::sync(&OsEnv, parent(directory))?;
        Ok(restored)
    });
    if named.is_err() {
        // It is of no use; what can't be removed the next try removes.
        let _ = fs::remove_dir_all(&beside);
    }
    named
}

/// Builds journal and state from a backup of another node of the cluster, beside those that this node has and may be using. They count
/// once they [take over](take_over). Blocking.
pub fn stage_snapshot(root: &Path, file: &Path, options: &StoreOptions) -> Result<BackupInfo, RestoreError> {
    let disk: Arc<dyn Disk> = Arc::new(OsEnv);
    let directory = Directory::beside(Arc::clone(&disk), root, options.sled_segment_bytes)?;
    exchange::clear_install(&*disk, root)?;
    // After a write that failed for lack of room, sled keeps the room that it had until the process ends.
    let free = disk.free_bytes(root).unwrap_or(u64::MAX);
    let needed = fs::metadata(file).context("look at", file)?.len().saturating_mul(GROWS) + STATE_BYTES_MIN;
    if free < needed {
        return Err(RestoreError::NoSpace { free, needed });
    }
    let [journal, state, bodies] = exchange::install_places(root);
    for place in [&journal, &state, &bodies] {
        directory::create(&*disk, place)?;
    }
    let built = State::open_with_bodies(directory, (&state, bodies), options)?;
    let restored = fill(&built, &state, file, (0, options), &mut |_, _| {})?;
    drop(built);
    journal::begin(&*disk, &journal, restored.applied, options.segment_bytes)?;
    Ok(restored)
}

/// Puts what was built beside a stopped node, and the charter, in the place of what it has. Its votes stay: it must not vote twice.
/// Blocking.
///
/// # Errors
/// See `OpenError`. Then the node is as it was.
pub fn install_snapshot(root: &Path, charter: &[u8]) -> Result<(), OpenError> {
    let disk: Arc<dyn Disk> = Arc::new(OsEnv);
    let _lock = directory::lock(&*disk, root)?;
    directory::upgrade(&*disk, root)?;
    let [journal, ..] = exchange::install_places(root);
    journal::found(&disk, (&root.join("journal"), &journal), charter).context("write", &journal)?;
    exchange::install(&*disk, root)
}

/// Reads a backup and says what it holds, if it is whole. Blocking.
pub fn verify(file: &Path, mut progress: impl FnMut(u64, u64)) -> Result<BackupInfo, RestoreError> {
    read(file, &mut progress, |_| Ok(()))
}

/// Hands every block to `take`, and what it took counts only if this succeeds.
fn read(
    path: &Path,
    progress: &mut dyn FnMut(u64, u64),
    mut take: impl FnMut(Block) -> Result<(), RestoreError>,
) -> Result<BackupInfo, RestoreError> {
    let refused = |flaw| refusal(path, flaw);
    let file = File::open(path).context("open", path)?;
    let total = file.metadata().context("look at", path)?.len();
    let mut decoder = Decoder::new(BufReader::with_capacity(1 << 20, file)).map_err(refused)?;
    while let Some(block) = decoder.next().map_err(refused)? {
        progress(decoder.offset(), total);
        take(block)?;
    }
    let (header, rows, bytes) = (decoder.header, decoder.rows, decoder.offset());
    progress(bytes, total);
    Ok(BackupInfo { applied: header.applied, created_at: header.made_at, rows, bytes })
}

fn refusal(path: &Path, flaw: Flaw) -> RestoreError {
    let file = path.to_owned();
    match flaw {
        Flaw::Foreign => RestoreError::NotABackup { file },
        Flaw::OtherVersion(found) => RestoreError::UnsupportedVersion { file, found },
        Flaw::Damaged { offset, reason } => RestoreError::Damaged { file, offset, reason: reason.to_owned() },
        Flaw::Io(error) => OpenError::Io { action: "read", path: file, error }.into(),
    }
}

fn build(
    file: &Path,
    beside: &Path,
    options: &StoreOptions,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BackupInfo, RestoreError> {
    let directory = Directory::open(Arc::new(OsEnv), beside, options.sled_segment_bytes)?;
    let journal = directory.journal();
    let state = State::open(directory, options)?;
    let restored = fill(&state, beside, file, (EPOCHS, options), progress)?;
    journal::begin(&OsEnv, &journal, restored.applied, options.segment_bytes)?;
    drop(state);
    directory::sync(&OsEnv, beside)?;
    Ok(restored)
}

/// Makes the rows and the journal of another host, on which there is nothing yet, from a backup. Blocking as far as that blocks.
///
/// # Errors
/// See `RestoreError`. Then what there is on the host is of no use.
pub fn restore_with_env(host: &Env, file: &Path, options: &StoreOptions) -> Result<BackupInfo, RestoreError> {
    let state = State::on(host)?;
    let restored = fill(&state, &host.journal, file, (EPOCHS, options), &mut |_, _| {})?;
    journal::begin(&*host.disk, &host.journal, restored.applied, options.segment_bytes)?;
    Ok(restored)
}

/// Fills state files that are empty.
fn fill(
    state: &State,
    place: &Path,
    file: &Path,
    (epochs, options): (u32, &StoreOptions),
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BackupInfo, RestoreError> {
    let failed = |error| RestoreError::Write { directory: place.to_owned(), error };
    let mut writer = BodyWriter::new(state, options.body_file_bytes());
    let mut written = 0;
    let restored = read(file, progress, |block| {
        written += insert(state, &mut writer, block).map_err(failed)?;
        if written >= DRAIN_BYTES {
            written = 0;
            state.drain().map_err(failed)?;
        }
        Ok(())
    })?;
    writer.flush().map_err(failed)?;
    let applied = adopt(state, epochs).map_err(failed)?;
    if applied != restored.applied {
        return Err(RestoreError::Damaged {
            file: file.to_owned(),
            offset: 0,
            reason: format!("it should hold the state at entry {}, but that is {applied}", restored.applied),
        });
    }
    state.persist().map_err(failed)?;
    Ok(restored)
}

/// Writes the rows of a block. Says how many bytes went to sled and not through the writer.
pub(super) fn insert(state: &State, writer: &mut BodyWriter<'_>, block: Block) -> Result<usize, ReadError> {
    let known = state.trees()?.into_iter().find(|(name, _)| *name == block.tree);
    let Some((_, tree)) = known else {
        return Err(ReadError::State(format!("it has a tree {:?}, of a newer program", block.tree)));
    };
    let mut written = 0;
    for (key, value) in block.rows {
        match (block.tree.as_str(), key.len()) {
            ("chunks", ChunkKey::BYTES) | ("parts", ChunkKey::PART_BYTES) => writer.put(&key, value)?,
            ("meta", _) if key.starts_with(bodies::NEWEST) => {}
            _ => {
                written += key.len() + value.len();
                tree.insert(key, value)?;
            }
        }
    }
    Ok(written)
}

/// Skips epochs, for a state that is another server's; the entry whose state it is.
pub(super) fn adopt(state: &State, epochs: u32) -> Result<LogId, ReadError> {
    let (applied, mut engine) = state.applied()?;
    engine.epoch = Epoch(engine.epoch.0.saturating_add(epochs));
    state.meta.insert(meta::STATE, meta::encode_state(applied, engine))?;
    Ok(applied)
}

/// Refuses a directory with something in it.
fn vacant(directory: &Path) -> Result<(), RestoreError> {
    if fs::symlink_metadata(directory).is_err() {
        return Ok(());
    }
    match fs::read_dir(directory).context("list", directory)?.next() {
        None => Ok(()),
        Some(entry) => {
            let found = entry.context("list", directory)?.file_name().to_string_lossy().into_owned();
            Err(RestoreError::NotEmpty { directory: directory.to_owned(), found })
        }
    }
}

fn parent(directory: &Path) -> &Path {
    match directory.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Where a directory is built: on the same file system.
fn beside(directory: &Path) -> PathBuf {
    let name = directory.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    parent(directory).join(format!(".{name}.restoring"))
}
