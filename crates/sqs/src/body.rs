//! Bounds the memory of request and response bodies.
//!
//! A signature covers the body, so a request must be read whole before its sender is known to be genuine.
//!
//! Invariants:
//! - A large body is read or built only after its memory has been reserved, by fair share between callers.
//! - No sender holds more than half of a pool, and unverified senders have a pool of their own.
//! - A small body needs no reservation. The limit on connections bounds their total.

use std::fmt;
use std::time::Duration;

use bbq_limits::{FairSemaphore, MemoryPressure, Permit, ShareExhausted};
use bbq_types::{FairShare, Owner};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tonic::body::Body;

use super::error::{Error, ErrorKind};

/// The largest request. Escaping can triple the size of a message, which has at most 1 MiB.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// The largest body that needs no reservation.
const SMALL_BYTES: usize = 16 << 10;
/// How many copies of a body exist at once: as received, decoded, and encoded again.
const COPIES: u64 = 3;
/// How long a body waits for memory.
const RESERVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How much of a refused request is read, and for how long.
const DISCARD_BYTES_MAX: usize = 32 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Whose share of the memory a body uses.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Sender {
    Verified(Owner),
    /// A connection that has shown a key ID, but no valid signature yet. Key IDs appear in clients' logs, so
    /// one alone must use up neither its token's share nor that of an address, which may be a proxy's.
    Claimed {
        token: Owner,
        address: Owner,
    },
}

impl fmt::Display for Sender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Verified(token) => token.fmt(f),
            Self::Claimed { token, address } => write!(f, "{token} at {address}"),
        }
    }
}

/// The memory for the endpoint's large bodies.
#[derive(Debug)]
pub struct Buffers {
    verified: FairSemaphore<Sender>,
    claimed: FairSemaphore<Sender>,
    pressure: MemoryPressure,
    /// How long an upload may stall.
    idle: Duration,
}

impl Buffers {
    /// Shares `bytes`. Large requests are refused while `pressure` says that memory is low.
    #[must_use]
    pub fn new(bytes: u64, pressure: MemoryPressure, idle: Duration) -> Self {
        let pool = |bytes| FairSemaphore::new(FairShare::new(bytes));
        Self { verified: pool(bytes - bytes / 4), claimed: pool(bytes / 4), pressure, idle }
    }

    /// Waits until there is memory for a body of `length` bytes.
    pub(super) async fn reserve(
        &self,
        sender: &Sender,
        length: usize,
    ) -> Result<Option<Permit<Sender>>, Error> {
        if length <= SMALL_BYTES {
            return Ok(None);
        }
        let pool = if matches!(sender, Sender::Verified(_)) { &self.verified } else { &self.claimed };
        // With a small `memory`, the largest body exceeds the pool. It must still leave room for another sender.
        let bytes = (COPIES * length as u64).min(pool.usage(sender).limit / 2);
        let permit = timeout(RESERVE_TIMEOUT, pool.acquire(sender, bytes)).await;
        permit.ok().and_then(Result::ok).map(Some).ok_or_else(|| {
            let ShareExhausted { held, limit } = pool.usage(sender);
            ErrorKind::RequestThrottled.with(format!(
                "The memory for large SQS requests and responses is in use; {sender} holds {held} of {limit} \
                 bytes. Retry, make fewer at a time, or raise `memory`."
            ))
        })
    }

    /// Reads a request's body. The permit covers it and its copies.
    pub(super) async fn read(
        &self,
        sender: &Sender,
        headers: &HeaderMap,
        mut body: Body,
    ) -> Result<(Vec<u8>, Option<Permit<Sender>>), Error> {
        let result = self.read_within_limit(sender, declared_length(headers), &mut body).await;
        if result.as_ref().is_err_and(|error| error.kind != ErrorKind::RequestTimeout) {
            discard(headers, &mut body).await;
        }
        result
    }

    async fn read_within_limit(
        &self,
        sender: &Sender,
        declared: Option<usize>,
        body: &mut Body,
    ) -> Result<(Vec<u8>, Option<Permit<Sender>>), Error> {
        let mut permit = self.admit(sender, declared.unwrap_or(0)).await?;
        let mut bytes = Vec::with_capacity(declared.unwrap_or(0));
        let stalled = |_| {
            let message = format!("No request data arrived for {:?} (limits.upload_idle_ms).", self.idle);
            ErrorKind::RequestTimeout.with(message)
        };
        while let Some(frame) = timeout(self.idle, body.frame()).await.map_err(stalled)? {
            let frame = frame.map_err(|status| ErrorKind::RequestTimeout.with(status.message()))?;
            let data = frame.into_data().unwrap_or_default();
            let length = bytes.len() + data.len();
            // A chunked body may turn out to be of any size.
            if length > REQUEST_BYTES_MAX || permit.is_none() && length > SMALL_BYTES {
                permit = self.admit(sender, length.max(REQUEST_BYTES_MAX)).await?;
            }
            bytes.extend_from_slice(&data);
        }
        Ok((bytes, permit))
    }

    async fn admit(&self, sender: &Sender, length: usize) -> Result<Option<Permit<Sender>>, Error> {
        if length > REQUEST_BYTES_MAX {
            return Err(ErrorKind::RequestEntityTooLarge.with(format!(
                "The request is longer than {REQUEST_BYTES_MAX} bytes. A message or batch can have 1048576 bytes."
            )));
        }
        if length > SMALL_BYTES && self.pressure.check().is_err() {
            return Err(
                ErrorKind::RequestThrottled.with("The server is low on memory; retry, or raise `memory`.")
            );
        }
        self.reserve(sender, length).await
    }
}

fn declared_length(headers: &HeaderMap) -> Option<usize> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Reads and drops the rest of a refused request. Most clients read the response only after they have sent
/// the whole request, and would otherwise report a broken pipe instead of the error.
pub(super) async fn discard(headers: &HeaderMap, body: &mut Body) {
    let mut length = 0;
    let read = async {
        while length <= DISCARD_BYTES_MAX
            && let Some(Ok(frame)) = body.frame().await
        {
            length += frame.data_ref().map_or(0, bytes::Bytes::len);
        }
    };
    if declared_length(headers).is_none_or(|declared| declared <= DISCARD_BYTES_MAX) {
        _ = timeout(DISCARD_TIMEOUT, read).await;
    }
}
