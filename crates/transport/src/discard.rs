//! Reads and drops the rest of a refused request, for every version of HTTP.
//!
//! Most clients of HTTP/1.1 read the response only after they have sent everything, and would report a broken pipe
//! instead of the error. Some clients of HTTP/2 and HTTP/3 drop a response if their upload is stopped first.

use std::pin::pin;
use std::time::Duration;

use bytes::Buf;
use futures_util::{Stream, StreamExt as _};
use tokio::time::{Instant, timeout_at};

/// A client that pauses for this long is waiting for its response.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// How much of a request is discarded at most.
#[derive(Clone, Copy)]
pub(crate) struct Allowance {
    bytes: usize,
    time: Duration,
}

impl Allowance {
    /// For a client that reads while it writes, and only needs the response to arrive first.
    pub(crate) const BRIEF: Self = Self { bytes: 64 << 10, time: Duration::from_millis(500) };
    /// For a client that must finish, even with a request that is several times too large.
    pub(crate) const WHOLE_REQUEST: Self = Self { bytes: 128 << 20, time: Duration::from_secs(10) };
}

/// Returns whether `rest` has ended within the `allowance`, and without an error.
pub(crate) async fn discard<B: Buf, E>(rest: impl Stream<Item = Result<B, E>>, allowance: Allowance) -> bool {
    let mut rest = pin!(rest);
    let deadline = Instant::now() + allowance.time;
    let mut discarded = 0;
    while discarded < allowance.bytes && Instant::now() < deadline {
        match timeout_at(deadline.min(Instant::now() + PAUSE_MAX), rest.next()).await {
            Ok(Some(Ok(data))) => discarded += data.remaining(),
            Ok(None) => return true,
            Ok(Some(Err(_))) | Err(_) => return false,
        }
    }
    false
}
