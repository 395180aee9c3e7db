//! Why a conversion stops.

use std::path::PathBuf;
use std::time::SystemTime;

use bbq_store::{OpenError, RestoreError};

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// Nothing has been restored in every case.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The file's checksums are right, so the server that wrote it had this damage.
    #[error("the backup is damaged: {0}. Nothing was restored; use another backup")]
    Malformed(String),
    #[error(
        "cannot convert {thing}: {problem}. Nothing was restored; change that on the old server, and take a new \
         backup"
    )]
    Untranslatable { thing: String, problem: String },
    #[error(
        "cannot convert {count} deduplication ID(s) of queue {queue}: their messages are gone, and the backup has \
         only hashes of another kind. Nothing was restored; restore after {}, when the queue's \
         deduplication_window has passed",
        humantime::format_rfc3339_seconds(*.until)
    )]
    UnknownIds { queue: String, count: u64, until: SystemTime },
    #[error("cannot use {}: {problem}. Nothing was restored", .file.display())]
    OldFile { file: PathBuf, problem: String },
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Self {
        Self::Restore(error.into())
    }
}

pub(crate) fn malformed(problem: &str) -> Error {
    Error::Malformed(problem.to_owned())
}

pub(crate) fn untranslatable(thing: impl Into<String>, problem: impl std::fmt::Display) -> Error {
    Error::Untranslatable { thing: thing.into(), problem: problem.to_string() }
}
