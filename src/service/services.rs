//! The state that the handlers share, and the limits on calls that read messages or build large responses.

use std::sync::Arc;

use bbq_api::status;
use bbq_broker::Handle;
use bbq_limits::{FairSemaphore, Permit};
use bbq_transport::body;
use bbq_types::FairShare;
use tonic::{Request, Response, Status};

use super::caller::Caller;
use super::response::with_body;
use super::sending;
use super::settings::RequestLimits;
use super::stubs::admin_service_server::AdminServiceServer;
use super::stubs::queue_service_server::QueueServiceServer;
use super::tokens::Tokens;
use super::waiting_calls::WaitingCalls;

/// The maximum number of calls in progress that read topics or messages, across all callers.
const READS_MAX: u64 = 32;

/// The memory to reserve for a page of messages or topics, and for a page of queues or leases.
const LARGE_PAGE_BYTES: u32 = 4 << 20;
pub(super) const LIST_PAGE_BYTES: u32 = 256 << 10;

/// Implements `QueueService`, `AdminService` and the KEDA scaler on top of one broker.
#[derive(Clone)]
pub struct Services {
    pub(crate) broker: Handle,
    pub(crate) limits: Arc<RequestLimits>,
    pub(crate) tokens: Arc<Tokens>,
    read_permits: FairSemaphore<Arc<str>>,
    pub(super) waiting_calls: WaitingCalls,
}

impl Services {
    #[must_use]
    pub fn new(broker: Handle, limits: RequestLimits, tokens: Tokens) -> Self {
        Self {
            broker,
            waiting_calls: WaitingCalls::new(limits.calls),
            limits: Arc::new(limits),
            tokens: Arc::new(tokens),
            read_permits: FairSemaphore::new(FairShare::new(READS_MAX)),
        }
    }

    /// Returns the caller, and a copy of `self` whose broker requests count against the caller's fair share.
    pub(super) fn for_caller<T>(&self, request: &Request<T>) -> Result<(Self, Caller), Status> {
        let caller = Caller::from_request(request)?;
        let reservation = request.extensions().get().cloned().unwrap_or_default();
        let broker = self.broker.for_caller(&caller.identity.name).with_reservation(reservation);
        Ok((Self { broker, ..self.clone() }, caller))
    }

    pub(super) fn read_permit(&self, caller: &Caller) -> Result<Permit<Arc<str>>, Status> {
        let name: Arc<str> = caller.identity.name.as_str().into();
        self.read_permits.try_acquire(&name, 1).map_err(|_| status::too_many_reads(&name))
    }

    /// Runs a call that reads messages, but has a small response.
    pub(super) async fn with_read_permit<T>(
        &self,
        caller: &Caller,
        build: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let _permit = self.read_permit(caller)?;
        build.await.map(Response::new)
    }

    /// Builds a page of messages or topics.
    pub(super) async fn large_page<T: prost::Message>(
        &self,
        caller: &Caller,
        build: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let _permit = self.read_permit(caller)?;
        self.page(caller, LARGE_PAGE_BYTES, build).await
    }

    /// Builds a response once `reserved_bytes` of memory are free. Its real size counts until it is sent.
    pub(super) async fn page<T: prost::Message>(
        &self,
        caller: &Caller,
        reserved_bytes: u32,
        build: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let permit = self.broker.reserve_response(reserved_bytes).await;
        let permit = permit.ok_or_else(|| status::too_many_reads(&caller.identity.name))?;
        let page = build.await?;
        let permit = permit.resized(u32::try_from(page.encoded_len()).unwrap_or(u32::MAX));
        Ok(with_body(page, |encoded| {
            let unsent = Arc::clone(permit.counters());
            sending::evictable(body::guard_until_end(sending::in_chunks(encoded), permit), unsent)
        }))
    }

    /// The data plane.
    #[must_use]
    pub fn queue_service(&self) -> QueueServiceServer<Self> {
        QueueServiceServer::new(self.clone())
            .max_decoding_message_size(self.limits.request_bytes)
            .max_encoding_message_size(usize::MAX)
    }

    /// The control plane.
    #[must_use]
    pub fn admin_service(&self) -> AdminServiceServer<Self> {
        AdminServiceServer::new(self.clone())
            .max_decoding_message_size(self.limits.request_bytes)
            .max_encoding_message_size(usize::MAX)
    }
}
