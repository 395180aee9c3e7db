//! Errors from opening and reading the store. Each message names the file and the way out.

use std::io;
use std::path::{Path, PathBuf};

/// Why a data directory can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "data directory {} is in use by process {pid}; stop it, or name another directory",
        .directory.display()
    )]
    Locked {
        directory: PathBuf,
        /// The process id in the lock file, or `unknown` if there is none.
        pid: String,
    },
    #[error(
        "{} is not a data directory of bbq: it holds {found:?} and no file FORMAT; name an empty or new directory",
        .directory.display()
    )]
    ForeignDirectory {
        directory: PathBuf,
        /// One of the files found.
        found: String,
    },
    /// It is to be looked at, and is none.
    #[error("{} {problem}; name the data directory of a server that does not run", .path.display())]
    NotADataDirectory {
        path: PathBuf,
        /// The reason why it is not a data directory.
        problem: &'static str,
    },
    #[error(
        "data directory {} has format {found}, this program knows formats {} to {}; use the version of bbq that wrote it, or name a \
         new directory",
        .directory.display(), super::FORMAT_MIN, super::FORMAT
    )]
    UnsupportedFormat { directory: PathBuf, found: u32 },
    #[error(
        "{} is damaged at byte {offset}: {reason}. The server does not start, because confirmed messages may be lost. \
         Restore a backup, or a copy of the file from before the damage",
        .file.display()
    )]
    Corrupt {
        file: PathBuf,
        offset: u64,
        /// How that is known.
        reason: String,
    },
    #[error("state in {}: {reason}{}", .directory.display(), state_advice(.reason))]
    State {
        /// The directory of the state files.
        directory: PathBuf,
        reason: String,
    },
    #[error("could not {action} {}: {error}{}", .path.display(), advice(&.error.to_string()).unwrap_or_default())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// On what.
        path: PathBuf,
        /// Why not; not as the source, which whoever prints the whole chain would print a second time.
        error: io::Error,
    },
    #[error("store.{field} is {value}, it must be {bound}")]
    Options { field: &'static str, value: u64, bound: String },
}

/// Why stored messages can't be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    /// The state files fail; the store must be given up.
    #[error("state files: {0}")]
    State(String),
    #[error("{tree} of queue {queue} at message {first} is damaged: {reason}; restore a backup")]
    Corrupt {
        tree: &'static str,
        queue: u32,
        /// The first message of the value.
        first: u64,
        /// How that is known.
        reason: &'static str,
    },
    /// A body file is not as it was written.
    #[error("{} is damaged at byte {offset}: {reason}; restore a backup", .file.display())]
    BlobFile { file: PathBuf, offset: u64, reason: &'static str },
}

impl From<sled::Error> for ReadError {
    fn from(error: sled::Error) -> Self {
        Self::State(match &error {
            sled::Error::Corruption { at: Some(at), .. } => format!("db is damaged at byte {}", at.lid()),
            sled::Error::Corruption { at: None, .. } => "db is damaged, or not what it was".to_owned(),
            _ => error.to_string(),
        })
    }
}

/// The advice for a full disk.
const DISK_FULL: &str = ". The disk is full; nothing is damaged, and nothing that was confirmed is lost. Delete or move other files \
    on it, or move the data directory to a larger one, and start again";
const STATE_DAMAGED: &str = ". Restore a backup, or a copy of the directory from before the damage";

/// Returns advice if the error text says that the disk is full. sled reports this only as text, also in its panics.
fn advice(said: &str) -> Option<&'static str> {
    // As an error shows itself, and as it is shown by `{:?}`.
    let full = ["No space left on device", "os error 28)", "code: 28,", "Disk quota exceeded", "StorageFull"];
    full.iter().any(|words| said.contains(words)).then_some(DISK_FULL)
}

fn state_advice(reason: &str) -> &'static str {
    if reason.contains(DISK_FULL) { "" } else { advice(reason).unwrap_or(STATE_DAMAGED) }
}

/// Appends advice to an error text, if there is any for it.
pub(super) fn with_advice(said: String) -> String {
    match advice(&said) {
        Some(advice) if !said.contains(advice) => said + advice,
        Some(_) | None => said,
    }
}

/// Names what was tried, and on what, when the operating system refuses.
pub(super) trait Context<T> {
    fn context(self, action: &'static str, path: &Path) -> Result<T, OpenError>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, action: &'static str, path: &Path) -> Result<T, OpenError> {
        self.map_err(|error| OpenError::Io { action, path: path.to_owned(), error: error.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// sled tells it in words, or panics with them.
    #[test]
    fn state_files_on_a_full_disk_are_not_called_damaged() {
        let state = |reason: &str| OpenError::State { directory: "state".into(), reason: reason.to_owned() };
        let full = io::Error::from(rustix::io::Errno::NOSPC);
        for reason in [full.to_string(), format!("called `Result::unwrap()` on an `Err` value: {full:?}")] {
            let said = state(&reason).to_string();
            assert!(said.contains("The disk is full") && !said.contains("Restore a backup"), "{said}");
            assert_eq!(state(&with_advice(reason)).to_string(), said);
        }
        assert!(state("db is damaged at byte 7").to_string().contains("Restore a backup"));
    }
}
