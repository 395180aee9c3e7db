//! The gRPC services, which translate between protobuf and the broker.
//!
//! `queue_service` is the data plane, and `admin_service` the control plane. A handler authorizes the
//! caller (`caller`), validates the request (`validate`) and then calls the broker.
//!
//! Invariants: every field is validated once, here. An unsupported value is rejected, never ignored.

mod admin_service;
mod audit;
mod autoscaler;
mod backup;
mod caller;
mod cluster;
mod explain;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod queue_service;
mod queue_settings;
mod redrive;
mod response;
mod selection;
mod settings;
pub mod status;
mod tokens;
mod topics;
mod transact;
mod validate;
mod watch;
mod wire;

/// The code generated from `proto/`.
#[allow(clippy::all, clippy::pedantic, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("bbq.v1");

    /// The encoded descriptor set of all services, for reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/bbq.bin"));
}

use std::sync::Arc;

pub use audit::{AuditContext, AuditFields};
pub use backup::backup_chunks;
use bbq_types::FairShare;
pub use caller::{Caller, Principal, TokenGrant};
pub use cluster::{ClusterControl, ClusterError, ClusterReply, ClusterServer, RotationStep};
use proto::admin_service_server::AdminServiceServer;
use proto::queue_service_server::QueueServiceServer;
pub use response::attach_guards;
pub use settings::RequestLimits;
pub use tokens::{NewToken, TokenError, TokenRecord, TokenReply, TokenStore};
use tonic::{Request, Response, Status};

use self::response::ReadPermit;
use crate::broker::Handle;
use crate::limits::FairSemaphore;

/// The maximum number of large responses in progress, across all callers. Each needs up to about 16 MiB.
const READS_MAX: u64 = 32;

/// Implements `QueueService`, `AdminService` and the KEDA scaler on top of one broker.
#[derive(Clone)]
pub struct Services {
    pub(crate) broker: Handle,
    pub(crate) limits: Arc<RequestLimits>,
    pub(crate) tokens: Arc<dyn TokenStore>,
    read_permits: FairSemaphore<Arc<str>>,
}

impl Services {
    #[must_use]
    pub fn new(broker: Handle, limits: RequestLimits, tokens: Arc<dyn TokenStore>) -> Self {
        Self {
            broker,
            limits: Arc::new(limits),
            tokens,
            read_permits: FairSemaphore::new(FairShare::new(READS_MAX)),
        }
    }

    /// Returns the caller, and a copy of `self` whose broker requests count against the caller's fair share.
    fn for_caller<T>(&self, request: &Request<T>) -> Result<(Self, Caller), Status> {
        let caller = Caller::from_request(request)?;
        let broker = self.broker.for_caller(caller.principal.name());
        Ok((Self { broker, ..self.clone() }, caller))
    }

    /// Builds a potentially large response under a permit, which is held until the response has been sent.
    async fn with_read_permit<T>(
        &self,
        caller: &Caller,
        build: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let name: Arc<str> = caller.principal.name().into();
        let permit = self.read_permits.try_acquire(&name, 1).map_err(|_| status::too_many_reads(&name))?;
        let mut response = Response::new(build.await?);
        response.extensions_mut().insert::<ReadPermit>(Arc::new(permit));
        Ok(response)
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
