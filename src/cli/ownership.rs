//! Keeps a data directory usable by its server after root has run an offline command in it.
//!
//! Asking for `sudo -u` instead would not do: systemd's dynamic user exists only while the server runs.
//!
//! Invariant: no link is followed, so the directory's owner cannot get a file from outside the directory.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, openat, statat};

use super::output::print_stderr;
use crate::files::shell_quote;

/// More levels than a data directory has.
const DEPTH_MAX: u32 = 8;

/// When dropped, gives root's files in a data directory to the user who owned the directory at first.
#[must_use]
pub(super) struct OwnershipGuard {
    path: PathBuf,
    directory: File,
    owner: Metadata,
}

impl OwnershipGuard {
    /// Returns `None` unless this process is root's and `path` belongs to another user. Blocks.
    pub(super) fn new(path: &Path) -> Option<Self> {
        if !rustix::process::geteuid().is_root() || !fs::metadata(path).ok()?.is_dir() {
            return None;
        }
        let directory = File::open(path).ok()?;
        let owner = directory.metadata().ok().filter(|metadata| metadata.uid() != 0)?;
        Some(Self { path: path.to_owned(), directory, owner })
    }

    fn chown_entries(&self, directory: &File, depth: u32) -> io::Result<()> {
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            // A running server may delete files meanwhile.
            let Ok(stat) = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) else { continue };
            let kind = FileType::from_raw_mode(stat.st_mode);
            let is_candidate =
                kind == FileType::Directory || (kind == FileType::RegularFile && stat.st_uid == 0);
            if !is_candidate || [c".", c"..", c"lost+found"].contains(&name) {
                continue;
            }
            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let file = File::from(openat(directory, name, flags, Mode::empty())?);
            let metadata = file.metadata()?;
            if metadata.is_dir() && depth < DEPTH_MAX {
                self.chown_entries(&file, depth + 1)?;
            }
            if metadata.uid() == 0 && (metadata.is_dir() || metadata.nlink() == 1) {
                fchown(&file, Some(self.owner.uid()), Some(self.owner.gid()))?;
            }
        }
        Ok(())
    }
}

impl Drop for OwnershipGuard {
    fn drop(&mut self) {
        let is_data_directory = statat(&self.directory, "FORMAT", AtFlags::SYMLINK_NOFOLLOW).is_ok();
        if is_data_directory && let Err(error) = self.chown_entries(&self.directory, 0) {
            print_stderr(format_args!(
                "warning: some files may now belong to root ({error}); run `chown -R {}:{} {}`",
                self.owner.uid(),
                self.owner.gid(),
                shell_quote(&self.path)
            ));
        }
    }
}
