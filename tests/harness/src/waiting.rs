//! Waiting with a timeout.

use std::time::Duration;

use tokio::time::Instant;

/// Only a broken test reaches this, however busy the machine is.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Awaits `future`. Panics with `what` after [`TIMEOUT`].
pub async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(outcome) => outcome,
        Err(_) => panic!("{what}: timed out after {TIMEOUT:?}"),
    }
}

/// Calls `poll` until it returns `Some`. Panics with `what` after [`TIMEOUT`].
pub async fn eventually<T>(what: &str, poll: impl AsyncFnMut() -> Option<T>) -> T {
    within(what, poll_until_some(poll)).await
}

/// Calls `poll` until it returns `Some`, without a timeout.
///
/// A poll is often a call or a whole process, so the interval grows with the time already waited.
pub async fn poll_until_some<T>(mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = poll().await {
            return value;
        }
        tokio::time::sleep((started.elapsed() / 4).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

/// Like [`within`], for work whose duration depends on the machine. Panics only if `progress` has not changed
/// for a whole [`TIMEOUT`], or after ten of them.
pub async fn while_progressing<T, P: PartialEq>(
    what: &str,
    progress: impl Fn() -> P,
    future: impl Future<Output = T>,
) -> T {
    let mut future = std::pin::pin!(future);
    for _ in 0..10 {
        let before = progress();
        match tokio::time::timeout(TIMEOUT, &mut future).await {
            Ok(outcome) => return outcome,
            Err(_) => assert!(progress() != before, "{what}: no progress for {TIMEOUT:?}"),
        }
    }
    panic!("{what}: it progresses, but does not end");
}
