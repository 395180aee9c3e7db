//! The data directory: its creation, its lock, and crash-safe replacement of its subdirectories.
//!
//! Invariant: after a power loss at any point, the directory either counts as empty or can be opened. Every
//! file and directory is fsynced before the next is created. Existing directories are fsynced too, because
//! the process that created them may have crashed before doing so.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FlockOperation;

use crate::env::disk::{Disk, OsEnv};
use crate::error::{Context, OpenError};
use crate::format::FormatFile;
use crate::options::StoreOptions;
use crate::space;

/// The files that an interrupted first start can leave behind.
const FIRST_START_FILES: [&str; 2] = ["LOCK", "FORMAT.new"];
/// The directory that a new ext4 volume has at its root. A directory that holds nothing else is empty.
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// An open data directory. Holds the lock until dropped, unless it came from `without_lock`.
#[derive(Debug)]
pub(crate) struct Directory {
    root: PathBuf,
    /// `FORMAT`, as it was when the directory was opened.
    pub(crate) format: FormatFile,
    pub(crate) disk: Arc<dyn Disk>,
    _lock: Option<DirectoryLock>,
}

/// The exclusive lock on a data directory, held until dropped.
#[derive(Debug)]
pub struct DirectoryLock(File);

impl Drop for DirectoryLock {
    /// Releases the lock. Closing the file is not enough, because a child process shares the descriptor
    /// between fork and exec.
    fn drop(&mut self) {
        _ = rustix::fs::flock(&self.0, FlockOperation::Unlock);
    }
}

impl Directory {
    /// Opens and locks a data directory, initializing it if it is absent or empty.
    pub(crate) fn open(
        disk: Arc<dyn Disk>,
        root: &Path,
        sled_segment_bytes: u64,
    ) -> Result<Arc<Self>, OpenError> {
        create(&*disk, root)?;
        // Check before creating LOCK, so that an unrelated directory is left untouched.
        if FormatFile::read(root)?.is_none() {
            ensure_empty(root)?;
        }
        let lock = lock(&*disk, root)?;
        let format = match FormatFile::read(root)? {
            Some(format) => format,
            None => {
                ensure_empty(root)?;
                let format = FormatFile::new(root, sled_segment_bytes);
                format.write(&*disk)?;
                format
            }
        };
        let directory = Self { root: root.to_owned(), format, disk, _lock: Some(lock) };
        finish_interrupted_swaps(&*directory.disk, root)?;
        ensure_no_gap(root)?;
        create(&*directory.disk, &directory.journal())?;
        create(&*directory.disk, &directory.state())?;
        create(&*directory.disk, &directory.blobs())?;
        Ok(Arc::new(directory))
    }

    /// A handle for staging a snapshot in a directory that this process may already have open. The caller
    /// must not touch the files in use.
    pub(crate) fn without_lock(
        disk: Arc<dyn Disk>,
        root: &Path,
        sled_segment_bytes: u64,
    ) -> Result<Arc<Self>, OpenError> {
        let format = FormatFile::read(root)?.unwrap_or_else(|| FormatFile::new(root, sled_segment_bytes));
        Ok(Arc::new(Self { root: root.to_owned(), format, disk, _lock: None }))
    }

    pub(crate) fn root(&self) -> &Path {
        &self.root
    }

    /// Free bytes on the file system, or `None` if that query fails.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes(&self.root).ok()
    }

    pub(crate) fn journal(&self) -> PathBuf {
        self.root.join("journal")
    }

    pub(crate) fn blobs(&self) -> PathBuf {
        self.root.join("bodies")
    }

    pub(crate) fn state(&self) -> PathBuf {
        self.root.join("state")
    }
}

/// Fsyncs a directory, which makes its entries durable.
pub(crate) fn sync(disk: &dyn Disk, directory: &Path) -> Result<(), OpenError> {
    disk.sync_directory(directory).context("fsync directory", directory)
}

/// Creates a directory and its missing ancestors, and fsyncs it and its parent.
pub(crate) fn create(disk: &dyn Disk, directory: &Path) -> Result<(), OpenError> {
    let parent = match directory.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    let already_exists = directory.is_dir();
    if !already_exists {
        create(disk, parent)?;
        // Only the owning user may read the directory: it holds messages, keys and tokens.
        let mut builder = fs::DirBuilder::new();
        builder.mode(0o700).create(directory).context("create directory", directory)?;
    }
    sync(disk, directory)?;
    match sync(disk, parent) {
        // Ignore this error: the directory may have been provisioned inside a parent that we cannot read.
        Err(OpenError::Io { error, .. }) if already_exists && error.kind() == ErrorKind::PermissionDenied => {
            Ok(())
        }
        result => result,
    }
}

/// Takes the exclusive lock on a data directory and records our pid in `LOCK`.
pub(crate) fn lock(disk: &dyn Disk, root: &Path) -> Result<DirectoryLock, OpenError> {
    let path = root.join("LOCK");
    let mut options = OpenOptions::new().read(true).write(true).create(true).truncate(false).clone();
    // `bbq check` may run as root, and must not truncate the target of a link.
    let no_follow = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
    let mut file = options.custom_flags(no_follow).open(&path).context("open", &path)?;
    match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            let mut pid = String::new();
            let read_result = file.take(32).read_to_string(&mut pid);
            let has_pid = read_result.is_ok() && !pid.trim().is_empty();
            let pid = if has_pid { pid.trim().to_owned() } else { "unknown".to_owned() };
            return Err(OpenError::Locked { directory: root.to_owned(), pid });
        }
        Err(error) => return Err(error).context("lock", &path),
    }
    space::release_spare_if_needed(disk, root, space::spare_bytes(root));
    let write = |file: &mut File| {
        file.set_len(0)?;
        file.seek(SeekFrom::Start(0))?;
        writeln!(file, "{}", std::process::id())
    };
    write(&mut file).context("write", &path)?;
    Ok(DirectoryLock(file))
}

pub(crate) fn missing(file: PathBuf) -> OpenError {
    OpenError::Corrupt { file, offset: 0, reason: "it is missing".to_owned() }
}

/// Whether a directory without `FORMAT` is nevertheless a data directory. One matching name could be chance.
pub(crate) fn has_lost_format(root: &Path) -> bool {
    let has_file = |name: &&&str| root.join(name).exists();
    !root.join("FORMAT").exists()
        && ["LOCK", "journal", "state", "bodies"].iter().filter(has_file).count() > 1
}

/// Fails if a subdirectory is missing although one that is created after it exists.
fn ensure_no_gap(root: &Path) -> Result<(), OpenError> {
    let paths = STAGED_DIRECTORIES.map(|name| root.join(name));
    let gap = paths.windows(2).find(|pair| !pair[0].is_dir() && pair[1].is_dir());
    gap.map_or(Ok(()), |pair| Err(missing(pair[0].clone())))
}

/// Fails if the directory contains anything except `lost+found` and the leftovers of an interrupted first
/// start.
fn ensure_empty(root: &Path) -> Result<(), OpenError> {
    if has_lost_format(root) {
        return Err(missing(root.join("FORMAT")));
    }
    for entry in fs::read_dir(root).context("list", root)? {
        let found = entry.context("list", root)?.file_name().to_string_lossy().into_owned();
        if found != LOST_AND_FOUND && !FIRST_START_FILES.contains(&found.as_str()) {
            return Err(OpenError::ForeignDirectory { directory: root.to_owned(), found });
        }
    }
    Ok(())
}

/// The current, new and old database directories of a compaction.
pub(crate) fn compaction_paths(root: &Path) -> [PathBuf; 3] {
    ["state", "state.next", "state.old"].map(|name| root.join(name))
}

/// Whether a compaction was interrupted between its two renames, so that `state/` does not exist.
pub(crate) fn is_mid_swap(root: &Path) -> bool {
    let [state, _, old] = compaction_paths(root);
    !state.is_dir() && old.is_dir()
}

/// The name of a marker file. If the file exists, the staged snapshot is complete and must replace the live
/// directories.
const INSTALL_MARKER: &str = "install";
pub(crate) const STAGED_DIRECTORIES: [&str; 3] = ["journal", "state", "bodies"];

/// The directories in which a snapshot is staged.
pub(crate) fn staging_paths(root: &Path) -> [PathBuf; 3] {
    STAGED_DIRECTORIES.map(|name| root.join(format!("{name}.{INSTALL_MARKER}")))
}

/// The directory that will be `root/name` once the store is opened. It is the staged one if a crash has
/// interrupted the installation of a snapshot, which may have deleted the live one.
pub(crate) fn effective_path(root: &Path, name: &str) -> PathBuf {
    let staged = root.join(format!("{name}.{INSTALL_MARKER}"));
    if root.join(INSTALL_MARKER).exists() && staged.is_dir() { staged } else { root.join(name) }
}

/// Replaces the live directories with the staged ones. If the process crashes after the marker file is
/// durable, the next startup completes the replacement.
pub(crate) fn install_staged(disk: &dyn Disk, root: &Path) -> Result<(), OpenError> {
    let marker = root.join(INSTALL_MARKER);
    fs::File::create(&marker).and_then(|file| file.sync_all()).context("create", &marker)?;
    disk.sync_directory(root).context("fsync directory", root)?;
    finish_install(disk, root)
}

/// Takes the exclusive lock on a data directory without opening it. Blocking.
///
/// # Errors
/// [`OpenError::Locked`], or an I/O error.
pub fn lock_directory(root: &Path) -> Result<DirectoryLock, OpenError> {
    lock(&OsEnv, root)
}

/// The directories that hold the store's data.
const DATA_DIRECTORIES: [&str; 5] = ["journal", "state", "state.next", "state.old", "bodies"];

/// Whether the store in `root` has any journal, state or blob file, valid or not. Blocking.
#[must_use]
pub fn has_data(root: &Path) -> bool {
    let has_files = |name| fs::read_dir(root.join(name)).is_ok_and(|mut files| files.next().is_some());
    DATA_DIRECTORIES.into_iter().any(has_files)
}

/// Empties the store in `root` without reading it, so that a snapshot can be installed. The caller holds the
/// lock. Blocking.
///
/// The old files move to the existing directory `target`. They are deleted if there is no `target`, or if an
/// earlier, interrupted attempt has already put their predecessors there.
///
/// # Errors
/// An I/O error.
pub fn set_aside(root: &Path, target: Option<&Path>, options: &StoreOptions) -> Result<(), OpenError> {
    let mut format = FormatFile::new(root, options.sled_segment_bytes);
    // The version stays if it can be read. An interrupted attempt may have moved `FORMAT` already.
    if let Some(old) = [root].into_iter().chain(target).find_map(|path| FormatFile::read(path).ok().flatten())
    {
        format.version = old.version;
    }
    finish_install(&OsEnv, root)?;
    for name in DATA_DIRECTORIES.into_iter().chain(["FORMAT"]) {
        let path = root.join(name);
        match target.map(|target| target.join(name)).filter(|moved| !moved.exists()) {
            _ if !path.exists() => {}
            Some(moved) => fs::rename(&path, moved).context("set aside", &path)?,
            None if path.is_dir() => fs::remove_dir_all(&path).context("remove", &path)?,
            // `FORMAT` is replaced below.
            None => {}
        }
    }
    target.map_or(Ok(()), |target| sync(&OsEnv, target))?;
    format.write(&OsEnv)?;
    STAGED_DIRECTORIES.iter().try_for_each(|name| create(&OsEnv, &root.join(name)))
}

/// Removes the staging directories of an earlier attempt.
pub(crate) fn clear_staged(disk: &dyn Disk, root: &Path) -> Result<(), OpenError> {
    for path in staging_paths(root).iter().filter(|path| path.is_dir()) {
        fs::remove_dir_all(path).context("remove", path)?;
    }
    disk.sync_directory(root).context("fsync directory", root)
}

/// Moves the staged directories into place if the marker file exists, and deletes them otherwise.
fn finish_install(disk: &dyn Disk, root: &Path) -> Result<(), OpenError> {
    let marker = root.join(INSTALL_MARKER);
    let is_complete = marker.exists();
    for (name, staged) in
        STAGED_DIRECTORIES.iter().zip(staging_paths(root)).filter(|(_, staged)| staged.is_dir())
    {
        let target = if is_complete { root.join(name) } else { staged.clone() };
        if target.is_dir() {
            fs::remove_dir_all(&target).context("remove", &target)?;
        }
        if is_complete {
            rename(disk, root, &staged, &target)?;
        }
    }
    if is_complete {
        fs::remove_file(&marker).context("remove", &marker)?;
        disk.sync_directory(root).context("fsync directory", root)?;
    }
    Ok(())
}

/// Completes or undoes a snapshot installation or compaction that a crash interrupted.
pub(crate) fn finish_interrupted_swaps(disk: &dyn Disk, root: &Path) -> Result<(), OpenError> {
    finish_install(disk, root)?;
    let [state, next, old] = compaction_paths(root);
    if is_mid_swap(root) {
        rename(disk, root, if next.is_dir() { &next } else { &old }, &state)?;
    }
    if state.is_dir() {
        for leftover in [next, old] {
            if leftover.is_dir() {
                fs::remove_dir_all(&leftover).context("remove", &leftover)?;
            }
        }
    }
    Ok(())
}

pub(crate) fn rename(disk: &dyn Disk, root: &Path, from: &Path, to: &Path) -> Result<(), OpenError> {
    fs::rename(from, to).context("rename", from)?;
    disk.sync_directory(root).context("fsync directory", root)
}
