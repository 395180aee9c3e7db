//! Disk faults other than power loss: injected I/O errors, and deliberately broken syncs.
//!
//! A fault selects its victims by system call and by the kind of file, which is recognized by name.

use std::ffi::OsStr;

use fuser::Errno;

/// The type of a file system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Call {
    Write,
    /// `fallocate` or `ftruncate`.
    Resize,
    Sync,
    Create,
    Rename,
    Remove,
}

/// The kinds of file in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// The journal's segments.
    Journal,
    /// sled's log.
    State,
    Bodies,
    /// sled's snapshot files, which speed up its recovery.
    Snapshot,
    Directory,
    Other,
}

impl FileKind {
    pub fn of(name: &OsStr) -> Self {
        match name.to_str() {
            Some("db") => Self::State,
            Some(name) if name.ends_with(".seg") || name.ends_with(".free") => Self::Journal,
            Some(name) if name.ends_with(".bodies") => Self::Bodies,
            Some(name) if name.starts_with("snap.") => Self::Snapshot,
            Some(_) | None => Self::Other,
        }
    }
}

/// Makes matching calls fail, after letting some succeed.
#[derive(Clone, Copy, Debug)]
pub struct Fault {
    pub calls: &'static [Call],
    pub file_kind: FileKind,
    /// The number of matching calls that still succeed.
    pub after: u64,
    pub error: Errno,
}

impl Fault {
    pub fn triggers(&mut self, call: Call, file_kind: FileKind) -> Option<Errno> {
        if !self.calls.contains(&call) || self.file_kind != file_kind {
            return None;
        }
        let triggers = self.after == 0;
        self.after = self.after.saturating_sub(1);
        triggers.then_some(self.error)
    }
}

/// A deliberate bug, equivalent to a missing fsync in the server, to show that the tests catch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    None,
    /// Segments are never synced.
    JournalNotSynced,
    /// sled's log is flushed but never synced.
    StateNotSynced,
    /// Segments are deleted before the checkpoint that replaces them is durable.
    PurgedTooEarly,
}
