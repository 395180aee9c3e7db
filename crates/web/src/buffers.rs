//! Reserves the memory of a translated call in the [`BufferPool`] of the node that the client is connected to.
//!
//! Invariants:
//! - Only a caller with a valid token can make the server buffer more than [`UNRESERVED_BYTES_MAX`] of a request.
//! - A response is never refused, because its call has taken effect. It waits, and stalled responses give way.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bbq_api::buffers::{BufferPool, RequestKind, Reservation, Upload};
use bbq_api::rejection::Rejection;
use bbq_auth::Authenticator;
use bbq_limits::{Permit, ReceiveWindow};
use bbq_transport::PeerInfo;
use bbq_transport::origin::ForwardedCertificate;
use bbq_types::{CertificateNames, Owner};
use bytes::Bytes;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use http::request::Parts;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// The largest request or response that needs no reservation, in bytes.
pub(super) const UNRESERVED_BYTES_MAX: usize = 4 << 10;
/// The size of the pieces in which a transport gets a large response.
const CHUNK_BYTES: usize = 32 << 10;
/// While other calls wait for memory, a client may pause for `STALL_TIMEOUT`, and must on average read a chunk
/// in `CHUNK_TIME`. That is 64 KiB a second.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
const CHUNK_TIME: Duration = Duration::from_millis(500);

/// One call's access to the pool.
pub(super) struct CallBuffers {
    pool: Arc<BufferPool>,
    authenticator: Arc<Authenticator>,
    /// The call's `authorization`. Most calls are small, and never need to know whose it is.
    credentials: HeaderMap,
    /// Only a gRPC call can have one.
    certificate: Option<CertificateNames>,
    kind: RequestKind,
    address: Option<SocketAddr>,
    window: Option<Arc<ReceiveWindow>>,
}

impl CallBuffers {
    pub(super) fn new(pool: Arc<BufferPool>, authenticator: Arc<Authenticator>, head: &Parts) -> Self {
        let authorization = head.headers.get_all(AUTHORIZATION).iter();
        let forwarded = head.extensions.get::<ForwardedCertificate>().map(|names| names.0.clone());
        Self {
            certificate: forwarded.or_else(|| head.extensions.get::<PeerInfo>()?.certificate.clone()),
            pool,
            authenticator,
            credentials: HeaderMap::from_iter(authorization.map(|value| (AUTHORIZATION, value.clone()))),
            kind: RequestKind::of(head.uri.path()),
            address: head.extensions.get::<PeerInfo>().and_then(|peer| peer.address),
            window: head.extensions.get().cloned(),
        }
    }

    /// Whose share the call uses. This is not authorization: the leader checks the token again.
    pub(super) async fn owner(&self) -> Result<Owner, Rejection> {
        let credentials =
            self.authenticator.identify_caller(&self.credentials, None, self.certificate.as_ref())?;
        Ok(self.authenticator.verify(credentials, &Owner::from_address(self.address)).await?.owner.clone())
    }

    /// Makes `reservation` cover a request of `bytes`. If that takes a wait, it covers `bytes_after_wait` instead.
    /// Returns the size that is covered. Fails without a valid token, or if the wait is too long.
    pub(super) async fn reserve_request(
        &self,
        reservation: &Reservation,
        bytes: usize,
        bytes_after_wait: usize,
    ) -> Result<usize, Rejection> {
        let upload = Upload {
            owner: self.owner().await?,
            kind: self.kind,
            connection: self.address,
            window: self.window.clone(),
            reservation: reservation.clone(),
        };
        // A request without a length may have outgrown its reservation. If it kept that while it waits, several such
        // requests could wait for each other.
        reservation.clear();
        if self.pool.try_reserve(&upload, bytes as u64)? {
            return Ok(bytes);
        }
        let _room = self.window.as_ref().map(ReceiveWindow::make_room_for_upload);
        self.pool.reserve(&upload, bytes_after_wait as u64).await?;
        Ok(bytes_after_wait)
    }

    /// Waits for the memory to convert a protobuf message of `bytes`. `None` if the message is small.
    pub(super) async fn reserve_response(&self, bytes: usize) -> Option<Permit<Owner>> {
        if bytes <= UNRESERVED_BYTES_MAX {
            return None;
        }
        // Boxed to keep the future of every call small.
        Box::pin(async {
            // The token may have expired since the call began.
            let owner = self.owner().await.unwrap_or_else(|_| Owner::from_address(self.address));
            // JSON takes about twice the space.
            self.pool.reserve_response(&owner, 2 * bytes as u64).await
        })
        .await
    }

    /// Hands out `message` in small copies, and frees it with `permit` after the last one. The channel closes early
    /// if the client stalls. That needs a task, because nothing polls a body that flow control has blocked.
    pub(super) fn send_in_chunks(&self, message: Bytes, permit: Permit<Owner>) -> mpsc::Receiver<Bytes> {
        let (sender, receiver) = mpsc::channel(1);
        let pool = Arc::clone(&self.pool);
        tokio::spawn(async move {
            let _permit = permit;
            let mut chunks = message.chunks(CHUNK_BYTES);
            let mut deadline = Instant::now() + STALL_TIMEOUT;
            loop {
                match timeout_at(deadline, sender.reserve()).await {
                    Ok(Ok(slot)) => {
                        let Some(chunk) = chunks.next() else { return };
                        slot.send(Bytes::copy_from_slice(chunk));
                        deadline = (deadline + CHUNK_TIME).min(Instant::now() + STALL_TIMEOUT);
                    }
                    // The client is slow, but nobody needs its memory.
                    Err(_) if !pool.has_waiters() => deadline = Instant::now() + CHUNK_TIME,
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
    use bbq_limits::MemoryPressure;
    use bbq_types::MemoryBudget;
    use http::Request;
    use http::header::AUTHORIZATION;

    use super::*;

    const MIB: usize = 1 << 20;

    /// A call whose token can have 12 MiB.
    fn publish() -> CallBuffers {
        let authenticator =
            Authenticator { table: Arc::default(), jwts: None, clock: || SystemTime::UNIX_EPOCH };
        let table = &authenticator.table;
        let grants = vec![Grant { permission: Permission::Manage, queues: QueuePattern::All }];
        let (_, secret) = table.commit(table.plan_create("a", grants, None, SystemTime::UNIX_EPOCH).unwrap());
        let request = Request::post("/bbq.v1.QueueService/Publish")
            .header(AUTHORIZATION, format!("Bearer {}", secret.expose()));
        let pool = BufferPool::new(32 << 20, MemoryPressure::new(MemoryBudget::MIN));
        CallBuffers::new(pool.into(), authenticator.into(), &request.body(()).unwrap().into_parts().0)
    }

    #[tokio::test]
    async fn a_caller_without_a_token_gets_no_memory() {
        let call = CallBuffers { credentials: HeaderMap::new(), ..publish() };
        assert_eq!(call.reserve_request(&Reservation::default(), MIB, MIB).await, Err(Rejection::NoToken));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_without_a_length_grows_within_its_share_and_then_waits_for_its_limit() {
        let call = publish();
        let [other, growing] = <[Reservation; 2]>::default();
        for (reservation, bytes) in [(&other, 6 * MIB), (&growing, 2 * MIB), (&growing, 4 * MIB)] {
            assert_eq!(call.reserve_request(reservation, bytes, 10 * MIB).await, Ok(bytes));
        }
        let finish_other = async { other.clear() };
        let (reserved, ()) =
            tokio::join!(biased; call.reserve_request(&growing, 8 * MIB, 10 * MIB), finish_other);
        assert_eq!(reserved, Ok(10 * MIB));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unread_response_is_dropped_only_when_another_call_needs_its_memory() {
        let call = publish();
        let permit = call.reserve_response(4 * MIB).await.unwrap();
        let unread = call.send_in_chunks(vec![0; 5 * MIB].into(), permit);
        tokio::time::sleep(10 * STALL_TIMEOUT).await;
        assert!(!unread.is_closed());
        call.reserve_request(&Reservation::default(), 8 * MIB, 8 * MIB).await.unwrap();
        assert!(unread.is_closed());
    }
}
