//! Divides the process's file descriptor limit between connections and everything else.
//!
//! Each TCP connection uses a descriptor, and the store fails if it cannot open its next file. So clients
//! must never be able to exhaust the limit: all connections plus [`RESERVED_DESCRIPTORS`] stay within it.

use bbq_os::platform;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for the store, the listeners and the runtime. About 20 are normally open; a backup,
/// a checkpoint and a new journal file need a few more.
const RESERVED_DESCRIPTORS: usize = 64;

/// The minimum number of connections. If the limit allows fewer, the server refuses to start.
const CONNECTIONS_MIN: usize = 16;

/// The file descriptor limit is too low to serve clients.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the open file limit is {limit} files, but the server needs {needed}; raise the limit (`ulimit -n`, or \
     LimitNOFILE= in systemd)"
)]
pub struct FdLimitTooLow {
    pub limit: usize,
    /// The lowest limit that would work.
    pub needed: usize,
}

/// Raises the soft `RLIMIT_NOFILE` as far as the system allows, and returns the limit now in effect.
#[must_use]
pub fn raise_limit() -> usize {
    let original = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: platform::open_files_max(original), ..original };
    // Some systems report a hard limit that they do not grant. In that case, the old soft limit remains.
    let granted = if setrlimit(Resource::Nofile, raised).is_ok() { raised.current } else { original.current };
    granted.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// How many connections the applications may have under the descriptor `limit`, after also reserving
/// `other_descriptors` for the other listeners.
///
/// # Errors
/// If that would be fewer than 16 connections.
pub fn connections_within(limit: usize, other_descriptors: usize) -> Result<usize, FdLimitTooLow> {
    let reserved = RESERVED_DESCRIPTORS.saturating_add(other_descriptors);
    let connections = limit.saturating_sub(reserved);
    if connections < CONNECTIONS_MIN {
        return Err(FdLimitTooLow { limit, needed: reserved.saturating_add(CONNECTIONS_MIN) });
    }
    Ok(connections)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_and_the_reserve_are_within_the_limit() {
        for limit in [200, 1024, usize::MAX] {
            assert_eq!(connections_within(limit, 32).unwrap() + 32 + RESERVED_DESCRIPTORS, limit);
        }
    }

    #[test]
    fn a_low_limit_is_rejected_with_the_required_one() {
        let error = connections_within(100, 32).unwrap_err();
        assert_eq!(error, FdLimitTooLow { limit: 100, needed: 112 });
        assert_eq!(connections_within(error.needed, 32), Ok(CONNECTIONS_MIN));
    }
}
