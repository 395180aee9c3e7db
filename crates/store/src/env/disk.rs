//! The file system as the store sees it, and its implementation by the OS.
//!
//! The journal and the blob files use [`Disk`], so that tests and the simulation can fail an operation, or lose
//! what was not synced. sled opens its own files.

use std::fmt::Debug;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use bbq_os::platform;

/// File system operations. On a power loss, unsynced changes may be lost partially and in any order.
pub trait Disk: Debug + Send + Sync {
    /// Lists the entries of a directory, in any order.
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>>;
    /// Reads a whole file.
    fn read(&self, file: &Path) -> io::Result<Vec<u8>>;
    /// Opens a file for reading at the offset `from`.
    fn reader(&self, file: &Path, from: u64) -> io::Result<Box<dyn Read + Send>>;
    /// A hint that `bytes` bytes at the offset `from` will be read soon.
    fn prefetch(&self, _file: &Path, _from: u64, _bytes: u64) {}
    /// Creates or replaces a file with `bytes`. Does not fsync.
    fn write(&self, file: &Path, bytes: &[u8]) -> io::Result<()>;
    /// Creates or truncates a file and opens it for writing.
    fn create(&self, file: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Like `create`, but a new file is readable only by its owner.
    fn create_private(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        self.create(file)
    }
    /// Opens an existing file for writing.
    fn open(&self, file: &Path) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file within its directory.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    /// Removes a file.
    fn remove(&self, file: &Path) -> io::Result<()>;
    /// Fsyncs a directory, which makes creations, renames and removals in it durable.
    fn sync_directory(&self, directory: &Path) -> io::Result<()>;
    /// The free bytes on the file system that holds `directory`.
    fn free_bytes(&self, directory: &Path) -> io::Result<u64>;
    /// The size of the file system, if it is known.
    fn total_bytes(&self, _directory: &Path) -> Option<u64> {
        None
    }
    /// An unpredictable salt for a new journal segment.
    fn salt(&self) -> u64 {
        rand::random()
    }
}

/// A file that is open for writing.
pub trait DiskFile: Debug + Send {
    /// Writes all of `bytes` at the offset `at`.
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()>;
    /// Like `fdatasync`.
    fn sync_data(&self) -> io::Result<()>;
    /// Like `fsync`.
    fn sync_all(&self) -> io::Result<()>;
    /// Truncates the file or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;
    /// The file size in bytes.
    fn length(&self) -> io::Result<u64>;
    /// Preallocates the first `bytes` bytes, if the file system supports it.
    fn allocate(&self, bytes: u64) -> io::Result<()>;
}

/// How many bytes a long sequential writer leaves unsynced. Dirty pages count towards a cgroup's memory
/// limit, and cannot be reclaimed before they are written.
pub const UNSYNCED_BYTES_MAX: usize = 8 << 20;

/// Writes a file from its start, and syncs it after every [`UNSYNCED_BYTES_MAX`]. The caller syncs the rest.
#[derive(Debug)]
pub(crate) struct SequentialWriter<'a> {
    file: &'a dyn DiskFile,
    offset: u64,
    unsynced_bytes: usize,
}

impl<'a> SequentialWriter<'a> {
    pub(crate) fn new(file: &'a dyn DiskFile) -> Self {
        Self { file, offset: 0, unsynced_bytes: 0 }
    }

    pub(crate) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, self.offset)?;
        self.offset += crate::encoding::to_u64(bytes.len());
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            self.unsynced_bytes = 0;
            self.file.sync_data()?;
        }
        Ok(())
    }
}

/// The production `Disk` and `Threads`: the OS file system, and one OS thread per task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OsEnv;

impl Disk for OsEnv {
    fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path())).collect()
    }

    fn read(&self, file: &Path) -> io::Result<Vec<u8>> {
        fs::read(file)
    }

    fn reader(&self, file: &Path, from: u64) -> io::Result<Box<dyn Read + Send>> {
        let mut file = File::open(file)?;
        file.seek(SeekFrom::Start(from))?;
        Ok(Box::new(file))
    }

    fn prefetch(&self, file: &Path, from: u64, bytes: u64) {
        // The read that follows reports any error.
        if let Ok(file) = File::open(file) {
            platform::prefetch(&file, from, bytes);
        }
    }

    fn write(&self, file: &Path, bytes: &[u8]) -> io::Result<()> {
        fs::write(file, bytes)
    }

    fn create(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        let file = OpenOptions::new().write(true).create(true).truncate(true).open(file)?;
        Ok(Box::new(file))
    }

    fn create_private(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(file)?))
    }

    fn open(&self, file: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(OpenOptions::new().write(true).open(file)?))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        fs::remove_file(file)
    }

    fn sync_directory(&self, directory: &Path) -> io::Result<()> {
        File::open(directory)?.sync_all()
    }

    fn free_bytes(&self, directory: &Path) -> io::Result<u64> {
        let stats = rustix::fs::statvfs(directory)?;
        // Some file systems report a size of 0. Treat those as unlimited.
        Ok(if stats.f_blocks == 0 { u64::MAX } else { stats.f_bavail.saturating_mul(stats.f_frsize) })
    }

    fn total_bytes(&self, directory: &Path) -> Option<u64> {
        let stats = rustix::fs::statvfs(directory).ok().filter(|stats| stats.f_blocks > 0)?;
        Some(stats.f_blocks.saturating_mul(stats.f_frsize))
    }
}

impl DiskFile for File {
    fn write_all_at(&self, bytes: &[u8], at: u64) -> io::Result<()> {
        FileExt::write_all_at(self, bytes, at)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn sync_all(&self) -> io::Result<()> {
        File::sync_all(self)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        File::set_len(self, bytes)
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        // Where no space can be reserved, the file grows as it is written.
        platform::allocate(self, bytes)
    }
}
