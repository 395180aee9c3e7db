//! Bounds the memory of JSON requests and responses, by fair share between callers.
//!
//! The gRPC layers count only the protobuf form of a call, and only on the leader. Its JSON is on the node
//! that the client is connected to.
//!
//! Invariants:
//! - Only a caller with a valid token can make the server buffer more than [`SMALL_BYTES`] of a request.
//! - A request never waits for memory, because its unread bytes would block its connection's window.
//! - A response is never refused, because its call has taken effect. It waits, and stalled responses give way.

use std::sync::Arc;
use std::time::Duration;

use bbq_api::rejection::{Rejection, SharedLimit};
use bbq_auth::Authenticator;
use bbq_limits::{FairSemaphore, Permit};
use bbq_types::{FairShare, Owner};
use bytes::Bytes;
use http::HeaderMap;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

/// The largest message that needs no reservation. The limit on calls bounds their total.
pub(super) const SMALL_BYTES: usize = 4 << 10;
/// The size of the pieces in which a transport gets a large response.
const CHUNK_BYTES: usize = 32 << 10;
/// The memory that each token name gets for requests, and for responses, whatever the others hold.
const GUARANTEED_BYTES: u64 = 256 << 10;
/// While other responses wait for memory, a client may pause for `STALL_TIMEOUT`, and must on average read a chunk
/// in `CHUNK_TIME`. That is 64 KiB a second.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
const CHUNK_TIME: Duration = Duration::from_millis(500);
/// The calls that end or renew leases. They have a pool of their own, so that publishes cannot hold them up.
const SETTLING_METHODS: [&str; 4] = ["Ack", "Nack", "Extend", "Heartbeat"];

/// The memory for the JSON of all listeners.
pub(super) struct Buffers {
    authenticator: Arc<Authenticator>,
    requests: FairSemaphore<Owner>,
    settlements: FairSemaphore<Owner>,
    responses: FairSemaphore<Owner>,
    /// Counts the responses that wait for memory.
    waiters: FairSemaphore<()>,
}

impl Buffers {
    /// The pools are sized in multiples of `unit_bytes`, which must hold the largest request.
    pub(super) fn new(authenticator: Arc<Authenticator>, unit_bytes: usize) -> Self {
        let pool =
            |bytes: usize| FairSemaphore::new(FairShare::new(bytes as u64).with_minimum(GUARANTEED_BYTES));
        Self {
            authenticator,
            requests: pool(unit_bytes + unit_bytes / 2),
            settlements: pool(unit_bytes / 4),
            responses: pool(unit_bytes),
            waiters: FairSemaphore::new(FairShare::default()),
        }
    }
}

/// One call's access to the [`Buffers`].
pub(super) struct CallBuffers {
    buffers: Arc<Buffers>,
    /// The call's `authorization`. Most calls are small, and never need to know whose it is.
    credentials: HeaderMap,
    address: Owner,
    is_settling: bool,
}

impl CallBuffers {
    pub(super) fn new(buffers: Arc<Buffers>, method: &str, credentials: HeaderMap, address: Owner) -> Self {
        Self { buffers, credentials, address, is_settling: SETTLING_METHODS.contains(&method) }
    }

    /// Whose share the call uses. This is not authorization: the leader checks the token again.
    async fn owner(&self) -> Result<Owner, Rejection> {
        let authenticator = &self.buffers.authenticator;
        let credentials = authenticator.identify_caller(&self.credentials, None, None)?;
        // Boxed to keep the future of every call small.
        Ok(Box::pin(authenticator.verify(credentials, &self.address)).await?.owner.clone())
    }

    /// Reserves memory for `bytes` of JSON. Fails without a valid token, or beyond the caller's share.
    pub(super) async fn reserve_request(&self, bytes: usize) -> Result<Permit<Owner>, Status> {
        let owner = self.owner().await.map_err(|rejection| rejection.status())?;
        let Buffers { requests, settlements, .. } = &*self.buffers;
        let reserved = self.is_settling.then(|| settlements.try_acquire(&owner, bytes as u64).ok()).flatten();
        reserved.or_else(|| requests.try_acquire_in_turn(&owner, bytes as u64)).ok_or_else(|| {
            let usage = requests.usage(&owner);
            Rejection::ShareExceeded { limit: SharedLimit::JSON_UPLOADS, owner, usage }.status()
        })
    }

    /// Waits for the memory to convert a protobuf message of `bytes`. `None` if the message is small.
    pub(super) async fn reserve_response(&self, bytes: usize) -> Option<Permit<Owner>> {
        if bytes <= SMALL_BYTES {
            return None;
        }
        // The token may have expired since the call began.
        let owner = self.owner().await.unwrap_or_else(|_| self.address.clone());
        let Buffers { responses, waiters, .. } = &*self.buffers;
        // JSON takes about twice the space. Even the largest response must leave room for other callers.
        let bytes = (2 * bytes as u64).min(responses.usage(&owner).limit / 4);
        let _waiter = waiters.try_acquire(&(), 1);
        responses.acquire(&owner, bytes).await.ok()
    }

    /// Hands out `json` in small copies, and frees it with `permit` after the last one. The channel closes early
    /// if the client stalls. That needs a task, because nothing polls a body that flow control has blocked.
    pub(super) fn send_in_chunks(&self, json: Bytes, permit: Permit<Owner>) -> mpsc::Receiver<Bytes> {
        let (sender, receiver) = mpsc::channel(1);
        let waiters = self.buffers.waiters.clone();
        tokio::spawn(async move {
            let _permit = permit;
            let mut chunks = json.chunks(CHUNK_BYTES);
            let mut deadline = Instant::now() + STALL_TIMEOUT;
            loop {
                match timeout_at(deadline, sender.reserve()).await {
                    Ok(Ok(slot)) => {
                        let Some(chunk) = chunks.next() else { return };
                        slot.send(Bytes::copy_from_slice(chunk));
                        deadline = (deadline + CHUNK_TIME).min(Instant::now() + STALL_TIMEOUT);
                    }
                    // The client is slow, but nobody needs its memory.
                    Err(_) if waiters.usage(&()).held == 0 => deadline = Instant::now() + CHUNK_TIME,
                    // It has stalled, or cancelled the call.
                    Err(_) | Ok(Err(_)) => return,
                }
            }
        });
        receiver
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use bbq_auth::identity::{Grant, Permission, QueuePattern};
    use futures_util::FutureExt as _;
    use http::header::AUTHORIZATION;
    use tokio::time::timeout;
    use tonic::Code;

    use super::*;

    const MIB: usize = 1 << 20;

    fn buffers() -> Arc<Buffers> {
        let authenticator =
            Authenticator { table: Arc::default(), jwts: None, clock: || SystemTime::UNIX_EPOCH };
        Arc::new(Buffers::new(Arc::new(authenticator), 16 * MIB))
    }

    fn call(buffers: &Arc<Buffers>, token_name: &str, method: &str) -> CallBuffers {
        let table = &buffers.authenticator.table;
        let grants = vec![Grant { permission: Permission::Manage, queues: QueuePattern::All }];
        let (_, secret) =
            table.commit(table.plan_create(token_name, grants, None, SystemTime::UNIX_EPOCH).unwrap());
        let header = (AUTHORIZATION, format!("Bearer {}", secret.expose()).parse().unwrap());
        CallBuffers::new(Arc::clone(buffers), method, HeaderMap::from_iter([header]), Owner::UnixSocket)
    }

    #[tokio::test]
    async fn the_largest_upload_leaves_room_for_other_callers_and_for_acks_but_not_for_unauthenticated_callers()
     {
        let buffers = buffers();
        let _largest = call(&buffers, "a", "Publish").reserve_request(16 * MIB).await.unwrap();
        let refusal = call(&buffers, "a", "Publish").reserve_request(MIB).await.unwrap_err();
        assert_eq!(refusal.code(), Code::ResourceExhausted);
        assert!(call(&buffers, "a", "Ack").reserve_request(MIB).await.is_ok());
        assert!(call(&buffers, "b", "Publish").reserve_request(MIB).await.is_ok());
        let unauthenticated = CallBuffers::new(buffers, "Publish", HeaderMap::new(), Owner::UnixSocket);
        assert_eq!(unauthenticated.reserve_request(MIB).await.unwrap_err().code(), Code::Unauthenticated);
    }

    #[tokio::test]
    async fn an_ordinary_job_passes_while_other_callers_hold_everything() {
        let buffers = buffers();
        let mut held = Vec::new();
        for name in ["a", "b", "c", "d"] {
            let call = call(&buffers, name, "Publish");
            held.push((call.reserve_request(6 * MIB).await.unwrap(), call.reserve_response(4 * MIB).await));
        }
        let call = call(&buffers, "e", "Publish");
        assert!(call.reserve_request(100_000).await.is_ok());
        assert!(call.reserve_response(100_000).now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_response_is_dropped_only_when_another_needs_its_memory() {
        let buffers = buffers();
        let reader = call(&buffers, "a", "Receive");
        let permit = reader.reserve_response(4 * MIB).await.unwrap();
        let _other = reader.reserve_response(4 * MIB).await;
        let unread = reader.send_in_chunks(vec![0; 5 * MIB].into(), permit);
        assert!(call(&buffers, "b", "Receive").reserve_response(4 * MIB).now_or_never().is_some());
        tokio::time::sleep(10 * STALL_TIMEOUT).await;
        assert!(!unread.is_closed());
        assert!(timeout(2 * STALL_TIMEOUT, reader.reserve_response(MIB)).await.is_ok());
        assert!(unread.is_closed());
    }
}
