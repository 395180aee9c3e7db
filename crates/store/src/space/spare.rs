//! The spare file: room that nobody else can take, for a start on a full disk.
//!
//! Nothing is in it. A start that finds less room than it takes deletes it, and so does a server that is about to run out, or that needs
//! the room to compact its state files; it is made again once there is room. Where files can't be allocated ahead it is empty, and frees
//! nothing.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use rustix::fs::FallocateFlags;

use crate::env::Disk;

/// Its name in the data directory.
pub(crate) const NAME: &str = "spare";

/// Deletes it if fewer bytes are free than are needed. What fails here is met again by who needs the room.
pub(crate) fn make_way(disk: &dyn Disk, root: &Path, needed: u64) {
    if disk.free_bytes(root).is_ok_and(|free| free < needed) {
        _ = remove(&root.join(NAME));
    }
}

/// How many bytes it takes.
pub(crate) fn size(root: &Path) -> u64 {
    fs::metadata(root.join(NAME)).map_or(0, |file| file.len())
}

pub(super) fn remove(spare: &Path) -> io::Result<()> {
    fs::remove_file(spare)?;
    // Some file systems give the room back only then.
    let directory = spare.parent().unwrap_or(Path::new("."));
    File::open(directory)?.sync_all()
}

/// Makes it, or gives it this size.
pub(super) fn make(spare: &Path, bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(true).open(spare)?;
    let allocated = rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes);
    match allocated {
        Ok(()) | Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
        Err(error) => {
            _ = fs::remove_file(spare);
            Err(error.into())
        }
    }
}

/// Whether it is there with this size, or as large as it can be.
pub(super) fn is_there(spare: &Path, bytes: u64) -> bool {
    fs::metadata(spare).is_ok_and(|file| file.len() == bytes || file.len() == 0)
}
