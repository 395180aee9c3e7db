//! Reads requests and admits responses within the node's [`BufferPool`].
//!
//! A signature covers the body, so a request must be read whole before its sender is known to be genuine.
//!
//! Invariants:
//! - A large body is read or built only after its memory has been reserved.
//! - A small body needs no reservation. The limit on connections bounds their total.

use std::sync::Arc;
use std::time::Duration;

use bbq_api::buffers::{BufferPool, RequestKind, Reservation, Upload};
use bbq_auth::identity::Identity;
use bbq_limits::Permit;
use bbq_transport::{ConnectionSlot, PeerInfo};
use bbq_types::Owner;
use http::Extensions;
use http::header::CONTENT_LENGTH;
use http::request::Parts;
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tonic::body::Body;

use super::error::{Error, ErrorKind};

/// The largest request. A message has at most 1 MiB. JSON can spell each byte with six, as Go's does for `<`, and base64
/// adds a third to a binary attribute.
const REQUEST_BYTES_MAX: usize = 9 << 20;
/// The largest body that needs no reservation.
const SMALL_BYTES: usize = 16 << 10;
/// How many copies of a body exist at once: as received, decoded, and encoded again.
const COPIES: u64 = 3;
/// How long a response waits for memory.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(5);

/// The endpoint's access to the memory for large bodies.
#[derive(Debug)]
pub struct Buffers {
    pool: Arc<BufferPool>,
    idle: Duration,
}

impl Buffers {
    /// An upload is aborted when it stalls for `idle`.
    #[must_use]
    pub fn new(pool: Arc<BufferPool>, idle: Duration) -> Self {
        Self { pool, idle }
    }

    /// Waits until there is memory for a response of `length` bytes.
    pub(super) async fn reserve_response(
        &self,
        owner: &Owner,
        length: usize,
    ) -> Result<Option<Permit<Owner>>, Error> {
        if length <= SMALL_BYTES {
            return Ok(None);
        }
        timeout(RESPONSE_WAIT_MAX, self.pool.reserve_response(owner, self.cost(length))).await.map_err(|_| {
            ErrorKind::RequestThrottled.with(format!(
                "Unread responses fill the share of memory of {owner}. Retry, receive less at a time, or raise \
                 `memory`."
            ))
        })
    }

    /// Reads the body of a request that claims to be from `signer`. The reservation covers it and its copies.
    pub(super) async fn read(
        &self,
        signer: &Identity,
        head: &Parts,
        mut body: Body,
    ) -> Result<(Vec<u8>, Reservation), Error> {
        let upload = upload_of(signer, &head.extensions);
        let declared = head.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        self.admit(&upload, declared.unwrap_or(0)).await?;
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
            if length > REQUEST_BYTES_MAX || length > SMALL_BYTES && upload.reservation.is_empty() {
                self.admit(&upload, length.max(REQUEST_BYTES_MAX)).await?;
            }
            bytes.extend_from_slice(&data);
        }
        Ok((bytes, upload.reservation))
    }

    async fn admit(&self, upload: &Upload, length: usize) -> Result<(), Error> {
        if length > REQUEST_BYTES_MAX {
            return Err(ErrorKind::RequestEntityTooLarge.with(format!(
                "The request is longer than {REQUEST_BYTES_MAX} bytes. A message or batch can have 1048576 bytes."
            )));
        }
        if length <= SMALL_BYTES {
            return Ok(());
        }
        let reserved = self.pool.reserve(upload, self.cost(length)).await;
        reserved.map_err(|rejection| ErrorKind::RequestThrottled.with(rejection.status().message()))
    }

    /// With a small `memory`, the copies of the largest body must still leave room for another caller.
    fn cost(&self, length: usize) -> u64 {
        (COPIES * length as u64).min(self.pool.shared_bytes() / 3)
    }
}

fn upload_of(signer: &Identity, extensions: &Extensions) -> Upload {
    let connection = extensions.get::<PeerInfo>().and_then(|peer| peer.address);
    let is_verified = extensions.get::<Arc<ConnectionSlot>>().is_none_or(|slot| slot.is_authenticated());
    let (owner, kind) = if is_verified {
        // Only the actions that send messages are large enough to need a reservation.
        (signer.owner.clone(), RequestKind::Publish)
    } else {
        // Key IDs appear in clients' logs, so one alone must use up neither its token's share nor that of an address,
        // which may be a proxy's.
        let name = format!("{} at {}", signer.name, Owner::from_address(connection));
        (Owner::Token(name.into()), RequestKind::Unverified)
    };
    Upload { owner, kind, connection, window: None, reservation: Reservation::default() }
}
