//! The store's error types, and the conversion of sled's panics into errors.
//!
//! Operators read these messages, so each names the affected file and, except for damage, a remedy. The
//! server adds the remedy for damage, because it depends on whether other nodes have the data. A full disk
//! must not be mistaken for damage.

use std::cell::{Cell, RefCell};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};
use std::path::{Path, PathBuf};
use std::sync::Once;

use bbq_types::{ClusterVersion, MemoryBudget, UnsupportedVersion};

/// Why a data directory can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "data directory {} is in use by process {pid}; stop it, or use another directory",
        .directory.display()
    )]
    Locked {
        directory: PathBuf,
        /// The process id in the lock file, or `unknown` if there is none.
        pid: String,
    },
    #[error(
        "{} is not a data directory (it contains {found:?} but no FORMAT file); use an empty or \
            new directory",
        .directory.display()
    )]
    ForeignDirectory {
        directory: PathBuf,
        /// One of the files found.
        found: String,
    },
    /// An offline tool was given a path that is not a data directory.
    #[error("{} {problem}; pass the data directory of a stopped server", .path.display())]
    NotADataDirectory {
        path: PathBuf,
        /// The reason why it is not a data directory.
        problem: &'static str,
    },
    #[error("data directory {} has format {found}; {}", .directory.display(), UnsupportedVersion(*.found))]
    UnsupportedFormat { directory: PathBuf, found: ClusterVersion },
    #[error("{} is damaged at byte {offset}: {reason}", .file.display())]
    Corrupt { file: PathBuf, offset: u64, reason: String },
    #[error("state in {}: {reason}{}", .directory.display(), state_advice(.reason))]
    State {
        /// The directory of the state database.
        directory: PathBuf,
        reason: String,
    },
    #[error(
        "could not {action} {}: {error}{}",
        .path.display(), disk_full_advice(&.error.to_string()).unwrap_or_default()
    )]
    Io {
        /// The operation that failed.
        action: &'static str,
        path: PathBuf,
        /// The cause. It is part of the message and not the `source`, so that error chains do not print it
        /// twice.
        error: io::Error,
    },
    /// The state is too large for the memory budget. Nothing was lost.
    #[error(
        "the queues and leases in the data directory take at least {} MiB of memory, \
         which does not fit into `memory` ({} MiB); start the server with memory={}MiB or more, and raise \
         its container's limit to match",
        .state_bytes >> 20, .budget.total() >> 20, .needed.total().div_ceil(1 << 20)
    )]
    Memory { state_bytes: u64, budget: MemoryBudget, needed: MemoryBudget },
    #[error("store.{field} is {value}, it must be {bound}")]
    Options { field: &'static str, value: u64, bound: String },
}

impl OpenError {
    /// Whether files of a data directory that was being opened are corrupt, missing, unreadable or disagree
    /// with each other. False for a failed write or fsync, a full disk, a lock, a permission, and a format of
    /// another version.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Corrupt { .. } => true,
            Self::State { reason, .. } => !is_failed_operation(reason),
            Self::Io { action, error, .. } => {
                use io::ErrorKind::{IsADirectory, NotADirectory, NotFound, UnexpectedEof};
                matches!(error.kind(), IsADirectory | NotADirectory)
                    || matches!(*action, "read" | "list" | "open")
                        && (is_media_error(error) || matches!(error.kind(), NotFound | UnexpectedEof))
            }
            Self::Locked { .. }
            | Self::ForeignDirectory { .. }
            | Self::NotADataDirectory { .. }
            | Self::UnsupportedFormat { .. }
            | Self::Memory { .. }
            | Self::Options { .. } => false,
        }
    }
}

/// Whether an error of the state database says that an operation failed, and nothing about the data. It has
/// to match text, because sled reports some errors of the OS only in the messages of its panics.
fn is_failed_operation(reason: &str) -> bool {
    use rustix::io::Errno;
    let is_code = |errno: Errno| {
        let code = errno.raw_os_error();
        reason.contains(&format!("os error {code})")) || reason.contains(&format!("code: {code},"))
    };
    let is_os_error = reason.contains("os error ") || reason.contains("Os {");
    let failures = ["write failed", "fsync failed", "closing failed", "could not write", "acquire lock"];
    failures.iter().any(|failure| reason.contains(failure))
        || disk_full_advice(reason).is_some()
        || is_os_error && ![Errno::NOENT, Errno::IO, Errno::BADMSG].into_iter().any(is_code)
}

/// Why stored messages can't be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// An operation failed, such as a write or an fsync. It says nothing about the data on disk.
    #[error("state database: {0}")]
    State(String),
    /// The state database, or one of its rows, does not verify.
    #[error("state database: {0}")]
    Damaged(String),
    #[error("the `{tree}` row of queue {queue} at message {first} is damaged: {reason}")]
    Corrupt {
        tree: &'static str,
        queue: u32,
        /// The sequence in the row's key.
        first: u64,
        reason: &'static str,
    },
    /// A blob file is missing, truncated, unreadable or corrupt.
    #[error("{} is damaged at byte {offset}: {reason}", .file.display())]
    BlobFile {
        file: PathBuf,
        offset: u64,
        reason: &'static str,
        /// The key of the value or index that was read, if it was one.
        key: Option<Vec<u8>>,
    },
}

impl ReadError {
    /// Whether data on disk does not verify, as opposed to a failed operation.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        !matches!(self, Self::State(_))
    }

    /// The key of the damaged value, if that is all that is damaged. See [`ValueRepair`](crate::ValueRepair).
    #[must_use]
    pub fn bad_value(&self) -> Option<&[u8]> {
        if let Self::BlobFile { key, .. } = self { key.as_deref() } else { None }
    }
}

impl From<sled::Error> for ReadError {
    fn from(error: sled::Error) -> Self {
        match &error {
            sled::Error::Corruption { at: Some(at), .. } => {
                Self::Damaged(format!("db is damaged at byte {}", at.lid()))
            }
            sled::Error::Corruption { at: None, .. } => Self::Damaged("db is damaged".to_owned()),
            sled::Error::Io(cause) if cause.kind() == io::ErrorKind::UnexpectedEof => {
                Self::Damaged("db is damaged: the file is truncated".to_owned())
            }
            _ => Self::State(error.to_string()),
        }
    }
}

/// Whether a read failed because the device cannot return the data, as for a bad sector, or because the file
/// system's own checksum does not match.
#[must_use]
pub fn is_media_error(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
}

const DISK_FULL_ADVICE: &str = ". The disk is full; nothing is damaged. Free some disk space, or move the data directory to a larger disk";

/// Returns advice if the error text says that the disk is full. It has to match text, because sled reports a
/// full disk only in the messages of its errors and panics.
fn disk_full_advice(message: &str) -> Option<&'static str> {
    // Covers both the `Display` and the `Debug` form of an `io::Error`.
    let patterns =
        ["No space left on device", "os error 28)", "code: 28,", "Disk quota exceeded", "StorageFull"];
    patterns.iter().any(|pattern| message.contains(pattern)).then_some(DISK_FULL_ADVICE)
}

fn state_advice(reason: &str) -> &'static str {
    if reason.contains(DISK_FULL_ADVICE) { "" } else { disk_full_advice(reason).unwrap_or_default() }
}

/// Appends advice to an error text, if there is any for it.
pub(crate) fn with_advice(message: String) -> String {
    match disk_full_advice(&message) {
        Some(advice) if !message.contains(advice) => message + advice,
        Some(_) | None => message,
    }
}

/// Adds the failed operation and its path to an I/O error.
pub(crate) trait Context<T> {
    fn context(self, action: &'static str, path: &Path) -> Result<T, OpenError>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, action: &'static str, path: &Path) -> Result<T, OpenError> {
        self.map_err(|error| OpenError::Io { action, path: path.to_owned(), error: error.into() })
    }
}

thread_local! {
    static IS_CATCHING_PANICS: Cell<bool> = const { Cell::new(false) };
    static PANIC_MESSAGE: RefCell<String> = const { RefCell::new(String::new()) };
}

static INSTALL_PANIC_HOOK: Once = Once::new();

/// Runs `work`, whose data must not be used after a panic.
///
/// # Errors
/// The location and message of a panic, on one line. The panic is not printed.
pub fn catch_panic_message<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    INSTALL_PANIC_HOOK.call_once(|| {
        let previous_hook = take_hook();
        set_hook(Box::new(move |panic| {
            if IS_CATCHING_PANICS.get() {
                PANIC_MESSAGE.set(panic.to_string());
            } else {
                previous_hook(panic);
            }
        }));
    });
    let was_catching = IS_CATCHING_PANICS.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    IS_CATCHING_PANICS.set(was_catching);
    outcome.map_err(|_| PANIC_MESSAGE.take().split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Runs `work` and converts a panic into an error without printing it, because sled panics on some kinds of
/// corruption. The state database must not be used after such an error.
pub(crate) fn catch_panic<T, E: From<ReadError>>(work: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    catch_panic_message(work).unwrap_or_else(|message| {
        let message = format!("panic in the state database: {message}");
        // sled also panics when a system call fails.
        let is_os_error = message.contains("Os {") || message.contains("os error");
        let is_failure = is_os_error || disk_full_advice(&message).is_some();
        Err(if is_failure { ReadError::State(message) } else { ReadError::Damaged(message) }.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// sled reports ENOSPC only as text, in an error or in a panic message.
    #[test]
    fn full_disk_is_not_reported_as_corruption() {
        let state = |reason: &str| OpenError::State { directory: "state".into(), reason: reason.to_owned() };
        let full = io::Error::from(rustix::io::Errno::NOSPC);
        for reason in [full.to_string(), format!("called `Result::unwrap()` on an `Err` value: {full:?}")] {
            let message = state(&reason).to_string();
            assert!(message.contains("The disk is full"), "{message}");
            assert_eq!(state(&with_advice(reason)).to_string(), message);
        }
        assert!(state("db is damaged at byte 7").to_string().ends_with("at byte 7"));
    }

    #[test]
    fn only_bad_data_counts_as_damage() {
        use rustix::io::Errno;
        let state = |reason: String| OpenError::State { directory: "state".into(), reason };
        let io = |action, errno: Errno| OpenError::Io { action, path: "file".into(), error: errno.into() };
        for (errno, is_damage) in [
            (Errno::IO, true),
            (Errno::NOENT, true),
            (Errno::NOSPC, false),
            (Errno::ACCESS, false),
            (Errno::MFILE, false),
        ] {
            let error = io::Error::from(errno);
            assert_eq!(io("read", errno).is_damage(), is_damage, "{error}");
            assert_eq!(state(error.to_string()).is_damage(), is_damage, "{error}");
            assert_eq!(state(format!("panic: {error:?}")).is_damage(), is_damage, "{error}");
            assert!(!io("fsync", errno).is_damage() && !state(format!("write failed: {error}")).is_damage());
        }
        assert!(state("db is damaged at byte 7".to_owned()).is_damage());
    }

    #[test]
    fn panic_becomes_an_error_with_its_location() {
        let outcome: Result<(), ReadError> = catch_panic(|| panic!("page\n7 is torn"));
        let message = outcome.unwrap_err().to_string();
        assert!(message.contains("page 7 is torn") && message.contains("error.rs"), "{message}");
        catch_panic(|| Ok::<_, ReadError>(())).unwrap();
    }
}
