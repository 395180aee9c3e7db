//! Restores a backup file into a new data directory, or stages it as a Raft snapshot.
//!
//! The directory is built under a temporary name, fsynced and then renamed, so the target is either complete
//! or untouched. A target that exists may be a mount point, which no rename can replace. It is filled from a
//! subdirectory instead, `FORMAT` last. No server opens it before that, and a restore can be repeated.
//! A restore locks its temporary directory, so that another does not remove it as a leftover.
//!
//! A restore leaves out the access tokens unless it is asked to keep them, because those that were revoked
//! after the backup would be valid again. It marks the directory, so that the server does not mistake it for a
//! new installation and import its first tokens again.

use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::{ClusterVersion, Epoch, LogId, RowKind, UnsupportedVersion, WallTime};
use sled::transaction::TransactionError;

use super::file::{BackupHeader, Block, DecodeError, Decoder};
use crate::directory::{self, Directory};
use crate::encoding::opaque_row;
use crate::encoding::rows::{self, ChunkKey, PageKey};
use crate::env::disk::{Disk, OsEnv};
use crate::env::{Env, tree};
use crate::error::{Context as _, OpenError, ReadError, catch_panic_message};
use crate::format::FormatFile;
use crate::journal::raft_state::init_raft_state;
use crate::options::StoreOptions;
use crate::state::blob_writer::BlobWriter;
use crate::state::checksums::Checksums;
use crate::state::{BYTES_PER_FLUSH, StateDb};
use crate::{blobs, journal};

/// A restore advances the epoch (the counter of restarts and leader changes) by this much. Lease receipts
/// contain the epoch, so the receipts that the original server issued after the backup are not valid on the
/// restored server.
const EPOCH_SKIP: u32 = 1 << 16;

/// How many epochs a new history skips. The random part tells apart two histories that begin at the same state.
#[must_use]
pub fn epochs_to_skip() -> u32 {
    EPOCH_SKIP + (rand::random::<u32>() >> 12)
}

/// The subdirectory in which a restore into an existing directory is built.
const RESTORING: &str = ".restoring";

/// In [`RESTORING`], a directory with an empty file for each name that the restore moves out.
const MOVING: &str = "moving";

/// The empty file that marks a data directory as made by a restore.
const RESTORED: &str = "RESTORED";

/// Whether the data directory `root` was made by a restore. Blocking.
///
/// # Errors
/// If the directory cannot be read.
pub fn is_restored(root: &Path) -> Result<bool, OpenError> {
    let marker = root.join(RESTORED);
    marker.try_exists().context("stat", &marker)
}

/// Keeps a server from starting with a new CA and no data where a restore was to put its data. Blocking.
///
/// # Errors
/// [`RestoreError::Unfinished`] if a restore to `root` is running or was interrupted.
pub fn check_no_unfinished_restore(root: &Path) -> Result<(), RestoreError> {
    match [root.join(RESTORING), temporary_path(root)].into_iter().find(|path| path.is_dir()) {
        Some(temporary) if !root.join("FORMAT").exists() => {
            Err(RestoreError::Unfinished { directory: root.to_owned(), temporary })
        }
        _ => Ok(()),
    }
}

/// The choices of [`restore_with`].
pub struct RestorePolicy<'a> {
    /// Whether to keep the access tokens, including those that were revoked after the backup.
    pub keeps_tokens: bool,
    /// Examines the complete directory before it is moved into place, and may add files that are not the store's.
    /// An error or a panic refuses the backup.
    pub verify: &'a dyn Fn(&Path) -> Result<(), String>,
}

/// The purpose of loading a backup file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// An exact copy of the state, for another node.
    Snapshot,
    Restore,
    RestoreKeepingTokens,
}

/// A summary of a backup's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BackupInfo {
    /// The cluster version of the state in the backup.
    pub version: ClusterVersion,
    /// The last entry applied to the state in the backup.
    pub applied: LogId,
    pub created_at: WallTime,
    /// The number of rows in all trees.
    pub rows: u64,
    /// The size of the file.
    pub bytes: u64,
}

/// The disk space that must stay free while a snapshot is staged. An empty state database needs this much.
const STATE_BYTES_MIN: u64 = 32 << 20;

/// Why a backup cannot be restored. The target directory is unchanged in every case.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{} is not a bbq backup; pass a file written by `bbq backup`", .file.display())]
    NotABackup { file: PathBuf },
    #[error("{} is a backup in format {found}; {}", .file.display(), UnsupportedVersion(*.found))]
    UnsupportedFormat { file: PathBuf, found: ClusterVersion },
    #[error(
        "{} is damaged at byte {offset}: {reason}. Nothing was restored; use another backup",
        .file.display()
    )]
    Damaged { file: PathBuf, offset: u64, reason: String },
    #[error(
        "a server cannot start from {}: {reason}. Nothing was restored; unless this machine lacks memory or \
            disk space, use another backup",
        .file.display()
    )]
    CannotStart { file: PathBuf, reason: String },
    #[error(
        "{} is not empty (it contains {found:?}); restore into a new or empty directory",
        .directory.display()
    )]
    NotEmpty {
        directory: PathBuf,
        /// One of the files in the directory.
        found: String,
    },
    #[error(
        "another restore is writing to {}; wait for it, or restore into another directory",
        .temporary.display()
    )]
    InProgress { temporary: PathBuf },
    #[error(
        "a restore to {} has not finished; wait for it, or repeat it if it was interrupted. To start without the \
            backup, remove {} and any files that the restore has moved out of it",
        .directory.display(),
        .temporary.display()
    )]
    Unfinished { directory: PathBuf, temporary: PathBuf },
    #[error(
        "the disk has {} MiB free, but {} MiB are needed; free some disk space",
        .free >> 20,
        .needed.div_ceil(1 << 20)
    )]
    NoSpace { free: u64, needed: u64 },
    /// A file or directory operation failed.
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("cannot restore to {}: {error}", .directory.display())]
    Write {
        /// The directory under construction.
        directory: PathBuf,
        error: ReadError,
    },
}

/// Creates the data directory `directory` from a backup file, without its access tokens. Calls `progress`
/// with the bytes read and the file size. Blocking.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore(
    file: &Path,
    directory: &Path,
    options: &StoreOptions,
    mut progress: impl FnMut(u64, u64),
) -> Result<BackupInfo, RestoreError> {
    let policy = RestorePolicy { keeps_tokens: false, verify: &|_| Ok(()) };
    restore_with(&policy, file, directory, options, &mut progress)
}

/// Like [`restore`], which verifies only checksums, but follows `policy`.
///
/// # Errors
/// See [`RestoreError`].
pub fn restore_with(
    policy: &RestorePolicy<'_>,
    file: &Path,
    directory: &Path,
    options: &StoreOptions,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BackupInfo, RestoreError> {
    // Refuse an unsupported format before anything is created or removed.
    read_header(file)?;
    let purpose = if policy.keeps_tokens { Purpose::RestoreKeepingTokens } else { Purpose::Restore };
    let build = |temporary: &Path| build_directory(purpose, file, temporary, options, progress);
    restore_by(build, policy.verify, file, directory)
}

/// Creates the data directory `directory` from `file`, completely or not at all. `build` fills an empty directory,
/// which [`RestorePolicy::verify`] then examines. `build` may add files that are not the store's. Blocking.
///
/// # Errors
/// Those of `build`, and see [`RestoreError`].
pub fn restore_by<T, E: From<RestoreError> + From<OpenError>>(
    build: impl FnOnce(&Path) -> Result<T, E>,
    verify: &dyn Fn(&Path) -> Result<(), String>,
    file: &Path,
    directory: &Path,
) -> Result<T, E> {
    let is_in_place = directory.is_dir();
    let temporary = if is_in_place { directory.join(RESTORING) } else { temporary_path(directory) };
    if temporary.is_dir() {
        // Left over from an interrupted restore, unless it is locked.
        let _lock = lock_temporary(&temporary)?;
        remove_moved_contents(directory)?;
        fs::remove_dir_all(&temporary).context("remove", &temporary)?;
    }
    ensure_empty(directory)?;
    // The name is predictable. Fail if somebody else has put a directory or a link there meanwhile.
    directory::create(&OsEnv, parent(&temporary))?;
    fs::DirBuilder::new().mode(0o700).create(&temporary).context("create directory", &temporary)?;
    let _lock = lock_temporary(&temporary)?;
    let build_result = build_and_verify(build, verify, file, &temporary);
    let result = build_result.and_then(|info| {
        if is_in_place {
            move_contents(&temporary, directory)?;
        } else {
            directory::rename(&OsEnv, parent(directory), &temporary, directory)?;
        }
        Ok(info)
    });
    // Best effort: the next restore removes whatever is left.
    if result.is_ok() || !is_in_place || remove_moved_contents(directory).is_ok() {
        let _ = fs::remove_dir_all(&temporary);
    }
    result
}

/// Locks the directory itself until the result is dropped. Its `LOCK` file would not do, because that is
/// held only while the state is built.
fn lock_temporary(path: &Path) -> Result<File, RestoreError> {
    let in_progress = || RestoreError::InProgress { temporary: path.to_owned() };
    let lock = File::open(path).context("open", path)?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(in_progress()),
        Err(TryLockError::Error(error)) => Err(error).context("lock", path)?,
    }
    // Another restore may have replaced the directory since it was opened.
    let locked = lock.metadata().context("stat", path)?.ino();
    if fs::metadata(path).is_ok_and(|current| current.ino() == locked) {
        Ok(lock)
    } else {
        Err(in_progress())
    }
}

/// Moves a complete data directory's contents from `temporary` to `directory`.
fn move_contents(temporary: &Path, directory: &Path) -> Result<(), OpenError> {
    // Another process may have put something there meanwhile.
    if directory.join("FORMAT").exists() {
        return Err(io::Error::from(io::ErrorKind::AlreadyExists)).context("restore to", directory);
    }
    let mut names = Vec::new();
    for entry in fs::read_dir(temporary).context("list", temporary)? {
        names.push(entry.context("list", temporary)?.file_name());
    }
    names.retain(|name| name != "LOCK");
    names.sort_by_key(|name| (name == "FORMAT", name.clone()));
    let moving = temporary.join(MOVING);
    directory::create(&OsEnv, &moving)?;
    for name in &names {
        File::create(moving.join(name)).context("create a file in", &moving)?;
    }
    directory::sync(&OsEnv, &moving)?;
    for name in names {
        directory::rename(&OsEnv, directory, &temporary.join(&name), &directory.join(&name))?;
    }
    Ok(())
}

/// Undoes a `move_contents` that did not get as far as `FORMAT`.
fn remove_moved_contents(directory: &Path) -> Result<(), OpenError> {
    let temporary = directory.join(RESTORING);
    let moving = temporary.join(MOVING);
    if !moving.is_dir() || !temporary.join("FORMAT").exists() || directory.join("FORMAT").exists() {
        return Ok(());
    }
    for entry in fs::read_dir(&moving).context("list", &moving)? {
        let name = entry.context("list", &moving)?.file_name();
        let path = directory.join(&name);
        // If the restore has not moved this name yet, the file in `directory` is somebody else's.
        if temporary.join(&name).exists() {
            continue;
        }
        if path.is_dir() {
            fs::remove_dir_all(&path).context("remove", &path)?;
        } else if path.exists() {
            fs::remove_file(&path).context("remove", &path)?;
        }
    }
    Ok(())
}

/// Builds a journal, state database and blob files in the staging directories under `root`, from a Raft snapshot
/// (a backup) that is read as it arrives. The live store may stay open, because its files are not touched until
/// [`install_snapshot`]. Blocking.
///
/// # Errors
/// [`RestoreError::NoSpace`] if the snapshot does not fit. After any error, nothing remains staged.
pub fn stage_snapshot(
    root: &Path,
    snapshot: impl Read,
    options: &StoreOptions,
) -> Result<BackupInfo, RestoreError> {
    let disk: Arc<dyn Disk> = Arc::new(OsEnv);
    let directory = Directory::without_lock(Arc::clone(&disk), root, options.sled_segment_bytes)?;
    directory::clear_staged(&*disk, root)?;
    // Stop in time: after a write fails with ENOSPC, sled holds on to its disk space until the process exits.
    let mut check_space = |_| match disk.free_bytes(root) {
        Ok(free) if free < STATE_BYTES_MIN => Err(RestoreError::NoSpace { free, needed: STATE_BYTES_MIN }),
        Ok(_) | Err(_) => Ok(()),
    };
    check_space(0)?;
    let stage = || {
        let [journal, state, blobs] = directory::staging_paths(root);
        for path in [&journal, &state, &blobs] {
            directory::create(&*disk, path)?;
        }
        let staged_db = StateDb::open_with_blobs(directory, (&state, blobs), options)?;
        let source = Source { reader: snapshot, name: Path::new("the snapshot"), on_block: &mut check_space };
        let info = load_backup(&staged_db, &state, source, Purpose::Snapshot, options)?;
        drop(staged_db);
        journal::recovery::create_after(&*disk, &journal, info.applied, options.segment_bytes)?;
        Ok(info)
    };
    // The next attempt removes what this one cannot.
    stage().inspect_err(|_| _ = directory::clear_staged(&*disk, root))
}

/// Replaces the journal and state of a closed store with the snapshot staged by [`stage_snapshot`], and saves
/// `cluster_config`. The node's vote is preserved if it can be read, so that it cannot vote twice in a term.
/// Its term is at least the snapshot's. `version` is the snapshot's [`BackupInfo::version`]. Blocking.
///
/// # Errors
/// See [`OpenError`]. The next open either completes or discards an interrupted installation.
pub fn install_snapshot(
    root: &Path,
    version: ClusterVersion,
    cluster_config: &[u8],
) -> Result<(), OpenError> {
    let disk: Arc<dyn Disk> = Arc::new(OsEnv);
    let _lock = directory::lock(&*disk, root)?;
    let [journal, ..] = directory::staging_paths(root);
    init_raft_state(&disk, (&root.join("journal"), &journal), cluster_config)?;
    // Up to here an older binary may open the directory: it discards what is staged.
    let format = FormatFile::read(root)?.ok_or_else(|| directory::missing(root.join("FORMAT")))?;
    format.raise(&*disk, version)?;
    directory::install_staged(&*disk, root)
}

/// Verifies all checksums of a backup file and returns its summary, even if it is too new to restore. Blocking.
pub fn verify(file: &Path, mut progress: impl FnMut(u64, u64)) -> Result<BackupInfo, RestoreError> {
    with_file(file, &mut progress, |source| source.read_blocks_with(Decoder::for_verification, |_| Ok(())))
}

/// The id of the cluster that a backup was taken from, or `None` for a standalone server. Reads only the
/// header. Blocking.
///
/// # Errors
/// If the header cannot be read, or is not that of a supported backup.
pub fn backup_cluster_id(path: &Path) -> Result<Option<u64>, RestoreError> {
    Ok(Some(read_header(path)?.cluster_id).filter(|&id| id != 0))
}

fn read_header(path: &Path) -> Result<BackupHeader, RestoreError> {
    let file = File::open(path).context("open", path)?;
    let decoder = Decoder::new(file).map_err(|error| restore_error(path, error))?;
    Ok(decoder.header)
}

/// A backup that is being read.
struct Source<'a, R> {
    reader: R,
    /// Its name in errors.
    name: &'a Path,
    /// Is called before each block with the number of bytes read, and can end the reading.
    on_block: &'a mut dyn FnMut(u64) -> Result<(), RestoreError>,
}

impl<R: Read> Source<'_, R> {
    /// Passes each block to `take`. The blocks are only known to be valid if this returns `Ok`.
    fn read_blocks(
        self,
        take: impl FnMut(Block) -> Result<(), RestoreError>,
    ) -> Result<BackupInfo, RestoreError> {
        self.read_blocks_with(Decoder::new, take)
    }

    fn read_blocks_with(
        self,
        open: impl FnOnce(BufReader<R>) -> Result<Decoder<BufReader<R>>, DecodeError>,
        mut take: impl FnMut(Block) -> Result<(), RestoreError>,
    ) -> Result<BackupInfo, RestoreError> {
        let to_error = |error| restore_error(self.name, error);
        let mut decoder = open(BufReader::with_capacity(1 << 20, self.reader)).map_err(to_error)?;
        while let Some(block) = decoder.next().map_err(to_error)? {
            (self.on_block)(decoder.offset())?;
            take(block)?;
        }
        let header = decoder.header;
        let rows = decoder.row_count;
        Ok(BackupInfo {
            version: header.version,
            applied: header.applied,
            created_at: header.created_at,
            rows,
            bytes: decoder.offset(),
        })
    }
}

/// Opens a backup file for `read`, and reports the bytes read and the file's size to `progress`.
fn with_file(
    path: &Path,
    progress: &mut dyn FnMut(u64, u64),
    read: impl FnOnce(Source<'_, File>) -> Result<BackupInfo, RestoreError>,
) -> Result<BackupInfo, RestoreError> {
    let file = File::open(path).context("open", path)?;
    let total = file.metadata().context("stat", path)?.len();
    let mut on_block = |offset| {
        progress(offset, total);
        Ok(())
    };
    let info = read(Source { reader: file, name: path, on_block: &mut on_block })?;
    progress(info.bytes, total);
    Ok(info)
}

pub(super) fn restore_error(path: &Path, error: DecodeError) -> RestoreError {
    let file = path.to_owned();
    match error {
        DecodeError::NotABackup => RestoreError::NotABackup { file },
        DecodeError::UnsupportedFormat(found) => RestoreError::UnsupportedFormat { file, found },
        DecodeError::Damaged { offset, reason } => {
            RestoreError::Damaged { file, offset, reason: reason.to_owned() }
        }
        DecodeError::Io(error) => OpenError::Io { action: "read", path: file, error }.into(),
    }
}

/// The rows of a backup may hold anything, so a panic refuses the backup like any other error.
fn build_and_verify<T, E: From<RestoreError> + From<OpenError>>(
    build: impl FnOnce(&Path) -> Result<T, E>,
    verify: &dyn Fn(&Path) -> Result<(), String>,
    file: &Path,
    temporary: &Path,
) -> Result<T, E> {
    let cannot_start = |reason: String| RestoreError::CannotStart { file: file.to_owned(), reason };
    let inconsistent = |panic: String| {
        cannot_start(format!("its state is inconsistent ({})", panic.trim_start_matches("panicked ")))
    };
    let built = catch_panic_message(|| build(temporary));
    let info = built.map_err(inconsistent)??;
    catch_panic_message(|| verify(temporary)).map_err(inconsistent)?.map_err(cannot_start)?;
    let marker = temporary.join(RESTORED);
    File::create(&marker).and_then(|file| file.sync_all()).context("create", &marker)?;
    directory::sync(&OsEnv, temporary)?;
    Ok(info)
}

fn build_directory(
    purpose: Purpose,
    file: &Path,
    temporary: &Path,
    options: &StoreOptions,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<BackupInfo, RestoreError> {
    let directory = Directory::open(Arc::new(OsEnv), temporary, options.sled_segment_bytes)?;
    let journal = directory.journal();
    let format = directory.format.clone();
    let state = StateDb::open(directory, options)?;
    let info = with_file(file, progress, |source| load_backup(&state, temporary, source, purpose, options))?;
    let skipped = advance_epoch(&state, epochs_to_skip() - EPOCH_SKIP).and_then(|_| state.persist());
    skipped.map_err(|error| RestoreError::Write { directory: temporary.to_owned(), error })?;
    format.raise(&OsEnv, info.version)?;
    journal::recovery::create_after(&OsEnv, &journal, info.applied, options.segment_bytes)?;
    Ok(info)
}

/// Restores a backup file into an empty custom [`Env`]. Blocking.
///
/// # Errors
/// See [`RestoreError`]. The contents of `env` are unusable after an error.
pub fn restore_with_env(env: &Env, file: &Path, options: &StoreOptions) -> Result<BackupInfo, RestoreError> {
    let state = StateDb::with_env(env)?;
    let info = with_file(file, &mut |_, _| {}, |source| {
        load_backup(&state, &env.journal, source, Purpose::Restore, options)
    })?;
    journal::recovery::create_after(&*env.disk, &env.journal, info.applied, options.segment_bytes)?;
    Ok(info)
}

/// Loads a backup file into an empty state database.
fn load_backup(
    state: &StateDb,
    path: &Path,
    source: Source<'_, impl Read>,
    purpose: Purpose,
    options: &StoreOptions,
) -> Result<BackupInfo, RestoreError> {
    let file = source.name;
    let write_error = |error| RestoreError::Write { directory: path.to_owned(), error };
    let mut writer = BlobWriter::new(state, options);
    let mut unflushed_bytes = 0;
    let mut left_out = Checksums::default();
    let info = source.read_blocks(|mut block| {
        if purpose == Purpose::Restore && block.tree == "opaque_rows" {
            // Restoring tokens would revive those revoked since the backup. The stored checksums still
            // include their rows, and are adjusted below.
            let is_token =
                |key: &[u8]| opaque_row::decode_key(key).is_ok_and(|key| key.kind == RowKind::Token);
            for (key, value) in block.rows.extract_if(.., |(key, _)| is_token(key)) {
                left_out.record_row_change(&block.tree, &key, Some(&value), None);
            }
        }
        unflushed_bytes += insert_block(state, &mut writer, block).map_err(write_error)?;
        if unflushed_bytes >= BYTES_PER_FLUSH {
            unflushed_bytes = 0;
            state.flush().map_err(write_error)?;
        }
        Ok(())
    })?;
    writer.flush().map_err(write_error)?;
    adjust_checksums(state, &left_out).map_err(write_error)?;
    if purpose != Purpose::Snapshot {
        // The restored server belongs to no cluster.
        state.meta.remove(rows::CONFIG_INDEX_KEY).map_err(|error| write_error(error.into()))?;
    }
    // Receipts stay valid within a cluster, but must not on a restored server.
    let epoch_increment = if purpose == Purpose::Snapshot { 0 } else { EPOCH_SKIP };
    let applied = advance_epoch(state, epoch_increment).map_err(write_error)?;
    if applied != info.applied {
        return Err(RestoreError::Damaged {
            file: file.to_owned(),
            offset: 0,
            reason: format!(
                "the header says that the backup ends at entry {}, but its rows end at entry {applied}",
                info.applied
            ),
        });
    }
    let (_, engine) = state.applied().map_err(write_error)?;
    // The directory gets the header's version as its format, which must cover the state.
    if let Some(version) = engine.version.filter(|version| !version.is_supported() || *version > info.version)
    {
        let reason = format!("the header has version {}, but the rows have version {version}", info.version);
        return Err(RestoreError::Damaged { file: file.to_owned(), offset: 0, reason });
    }
    state.persist().map_err(write_error)?;
    Ok(info)
}

/// Adds `deltas` to the checksums that came with the backup.
fn adjust_checksums(state: &StateDb, deltas: &Checksums) -> Result<(), ReadError> {
    tree::transaction([&state.meta], |[meta]| deltas.write(&meta)).map_err(|error| match error {
        TransactionError::Abort(()) => ReadError::State("the sled transaction was aborted".to_owned()),
        TransactionError::Storage(error) => error.into(),
    })
}

/// Writes the rows of a block. Returns the bytes written directly to sled, bypassing `writer`.
pub(super) fn insert_block(
    state: &StateDb,
    writer: &mut BlobWriter<'_>,
    block: Block,
) -> Result<usize, ReadError> {
    let named_tree = state.trees()?.into_iter().find(|(name, _)| *name == block.tree);
    let Some((_, tree)) = named_tree else {
        return Err(ReadError::State(format!("the backup has an unknown tree {:?}", block.tree)));
    };
    let mut written_bytes = 0;
    for (key, value) in block.rows {
        match (block.tree.as_str(), key.len()) {
            ("chunks", ChunkKey::BYTES) | ("parts", ChunkKey::PART_BYTES) | ("pages", PageKey::BYTES) => {
                writer.put(&key, value)?;
            }
            ("meta", _) if key.starts_with(blobs::LAST_FILE_KEY) => {}
            _ => {
                written_bytes += key.len() + value.len();
                tree.insert(key, value)?;
            }
        }
    }
    Ok(written_bytes)
}

/// Advances the stored epoch by `epoch_increment` and returns the last applied entry.
pub(super) fn advance_epoch(state: &StateDb, epoch_increment: u32) -> Result<LogId, ReadError> {
    let (applied, mut engine) = state.applied()?;
    engine.epoch = Epoch(engine.epoch.0.saturating_add(epoch_increment));
    state.meta.insert(rows::STATE_KEY, rows::encode_state(applied, engine))?;
    Ok(applied)
}

/// Fails unless `directory` is absent or empty.
fn ensure_empty(directory: &Path) -> Result<(), RestoreError> {
    if fs::symlink_metadata(directory).is_err() {
        return Ok(());
    }
    for entry in fs::read_dir(directory).context("list", directory)? {
        let found = entry.context("list", directory)?.file_name().to_string_lossy().into_owned();
        if ![directory::LOST_AND_FOUND, RESTORING].contains(&found.as_str()) {
            return Err(RestoreError::NotEmpty { directory: directory.to_owned(), found });
        }
    }
    Ok(())
}

fn parent(directory: &Path) -> &Path {
    match directory.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// A sibling of `directory`, so that the final rename stays on one file system.
fn temporary_path(directory: &Path) -> PathBuf {
    let name = directory.file_name().map_or_default(|name| name.to_string_lossy().into_owned());
    parent(directory).join(format!(".{name}.restoring"))
}
