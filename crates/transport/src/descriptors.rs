//! Divides the process's file descriptor limit between connections and everything else.
//!
//! Each TCP connection uses a descriptor, and the store fails if it cannot open its next file. So clients
//! must never be able to exhaust the limit: all connections plus [`RESERVED_DESCRIPTORS`] stay within it.

use bbq_os::platform;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors reserved for the store, the listeners and the runtime. About 20 are normally open; a backup,
/// a checkpoint and a new journal file need a few more.
const RESERVED_DESCRIPTORS: usize = 64;

/// The minimum number of connections per listener. If the limit allows fewer, the server refuses to start.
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

/// How many connections each of `listeners` may have under the descriptor `limit`, after also reserving
/// `other_descriptors`.
///
/// # Errors
/// If each listener would get fewer than 16 connections.
pub fn connections_per_listener(
    limit: usize,
    other_descriptors: usize,
    listeners: usize,
) -> Result<usize, FdLimitTooLow> {
    let reserved = RESERVED_DESCRIPTORS.saturating_add(other_descriptors);
    let per_listener = limit.saturating_sub(reserved) / listeners.max(1);
    if per_listener < CONNECTIONS_MIN {
        let needed = reserved.saturating_add(CONNECTIONS_MIN.saturating_mul(listeners.max(1)));
        return Err(FdLimitTooLow { limit, needed });
    }
    Ok(per_listener)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_and_the_reserve_are_within_the_limit() {
        for (limit, other_descriptors, listeners) in
            [(1024, 32, 1), (1024, 32, 2), (200, 32, 1), (usize::MAX, 32, 2)]
        {
            let per_listener = connections_per_listener(limit, other_descriptors, listeners).unwrap();
            assert!(
                per_listener.checked_mul(listeners).unwrap() + other_descriptors + RESERVED_DESCRIPTORS
                    <= limit,
                "{limit}: {per_listener}"
            );
        }
    }

    #[test]
    fn a_low_limit_is_rejected_with_the_required_one() {
        let error = connections_per_listener(100, 32, 1).unwrap_err();
        assert_eq!(error, FdLimitTooLow { limit: 100, needed: 112 });
        assert_eq!(connections_per_listener(error.needed, 32, 1), Ok(CONNECTIONS_MIN));
    }
}
