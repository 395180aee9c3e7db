//! Why tokens can't be read or changed.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use super::{GRANTS_MAX, NAME_BYTES_MAX, TOKENS_MAX};

/// Why the tokens can't be read.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error("tokens can't be read from {}: {error}", path.display())]
    Read { path: PathBuf, error: io::Error },
    #[error("{} is not as it was written: {reason}; {}", path.display(), Self::ADVICE)]
    Corrupt { path: PathBuf, reason: String },
}

impl TokenFileError {
    /// Tells the operator how to recover.
    pub const ADVICE: &str = "only `bbq token` may change that file: put a copy of it back, or move it and client.toml away, \
        which ends every token, then the next start makes both, with a new admin token";
}

/// Why no token was made.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error("name is {length} bytes, it must be 1 to {NAME_BYTES_MAX}")]
    Name {
        /// Its length in bytes.
        length: usize,
    },
    /// A token without grants allows nothing; one with too many slows every call.
    #[error("{count} grants, there must be 1 to {GRANTS_MAX}")]
    Grants {
        /// How many were given.
        count: usize,
    },
    /// It would have ended before it began, or after the end of time.
    #[error("time_to_live is {time_to_live:?}, it must be above 0 and end before the year 10000")]
    TimeToLive {
        /// The requested lifetime.
        time_to_live: Duration,
    },
    #[error("there are {TOKENS_MAX} tokens, which is the limit; revoke some with `bbq token revoke`")]
    TooMany,
    #[error("tokens can't be written to {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
}

/// Why a token was not revoked.
#[derive(Debug, thiserror::Error)]
pub enum RevokeError {
    #[error("no token {id:?}; `bbq token list` shows them")]
    NotFound {
        /// The requested token id.
        id: String,
    },
    /// Without it nobody could make a token any more.
    #[error(
        "token {id} is the last one that grants ADMIN and has no end; create another such token first, then revoke this one"
    )]
    LastAdmin { id: String },
    #[error("tokens can't be written to {}: {error}", path.display())]
    Write { path: PathBuf, error: io::Error },
}

/// Why a token was not rotated.
#[derive(Debug, thiserror::Error)]
pub enum RotateError {
    #[error("there is no such token; `bbq token list` shows them")]
    NotFound,
    #[error("this token is for client certificates and has no secret; renew the certificates instead")]
    NoSecret,
    #[error("token {0} has replaced this one; rotate that one")]
    Replaced(String),
    /// The new one can't be made.
    #[error(transparent)]
    Create(#[from] CreateError),
}
