//! The protobuf services: wire to broker and back, and nothing else.
//!
//! Every field is checked here, once; what is passed on is valid. A setting that does not work yet is refused, never
//! ignored.

mod access;
mod admin;
mod autoscaler;
mod backup;
mod check;
mod cluster;
mod cluster_server;
mod codec;
mod consume;
mod explain;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod handover;
mod heartbeat;
mod producer;
pub mod proto;
mod publish;
mod queue_service;
mod queue_settings;
mod redrive;
mod retry;
mod selection;
mod settings;
pub mod status;
mod time;
mod token_calls;
mod tokens;
mod topics;
mod transact;
mod unnamed;
mod update;
mod visible;
mod watch;
mod wire;

use std::sync::Arc;

pub use access::{About, Caller};
pub use backup::pieces;
use bbq_types::FairShare;
pub use cluster::{ClusterControl, ClusterError, ClusterReply};
pub use cluster_server::ClusterServer;
pub use handover::hand_over;
use proto::admin_service_server::AdminServiceServer;
use proto::queue_service_server::QueueServiceServer;
pub use settings::RequestLimits;
pub use tokens::{Authority, NewToken, TokenError, TokenGrant, TokenRecord, Tokens};
use tonic::{Request, Response, Status};

use self::handover::AnswerShare;
use crate::broker::Handle;
use crate::limits::FairSemaphore;

/// Large answers under way at once, for all callers: of some 16 MiB each while they are made.
const READS_MAX: u64 = 32;

/// Both services over one broker.
#[derive(Clone)]
pub struct Services {
    pub(crate) broker: Handle,
    pub(crate) limits: Arc<RequestLimits>,
    pub(crate) tokens: Arc<dyn Tokens>,
    reads: FairSemaphore<Arc<str>>,
}

impl Services {
    /// Services that ask `broker`, within `limits`, and keep tokens in `tokens`.
    #[must_use]
    pub fn new(broker: Handle, limits: RequestLimits, tokens: Arc<dyn Tokens>) -> Self {
        Self {
            broker,
            limits: Arc::new(limits),
            tokens,
            reads: FairSemaphore::new(FairShare::new(READS_MAX)),
        }
    }

    /// Returns the caller, and services that use the broker in the caller's name.
    fn enter<T>(&self, request: &Request<T>) -> Result<(Self, Caller), Status> {
        let caller = Caller::of(request)?;
        let broker = self.broker.by(caller.authority.name());
        Ok((Self { broker, ..self.clone() }, caller))
    }

    /// Makes an answer that may be large, and keeps its room until it has left.
    async fn read<T>(
        &self,
        caller: &Caller,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<Response<T>, Status> {
        let name: Arc<str> = caller.authority.name().into();
        let room = self.reads.try_acquire(&name, 1).map_err(|_| status::too_many_reads(&name))?;
        let mut response = Response::new(answer.await?);
        response.extensions_mut().insert::<AnswerShare>(Arc::new(room));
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
