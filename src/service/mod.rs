//! The gRPC services, which translate between protobuf and the broker.
//!
//! Each service has a folder: `queue` with Publish, Subscribe, Ack and Nack, `admin`, `cluster`, and `autoscaler`
//! for KEDA. The files beside them are shared. A handler authorizes the caller (`authorize`), validates the request
//! (`validate`) and then calls the broker.
//!
//! Invariants: every field is validated once, here. An unsupported value is rejected, never ignored.

mod admin;
mod attempts;
mod audit;
mod authorize;
mod autoscaler;
mod caller;
mod cluster;
pub(crate) mod digest;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;
mod queue;
mod response;
mod sending;
mod services;
mod settings;
pub mod stubs;
pub mod tokens;
mod validate;
mod waiting_calls;
mod wire;

pub use admin::backup::backup_chunks;
pub use attempts::Attempts;
pub use audit::{AuditContext, AuditFields};
use bbq_api::{proto, status};
pub use caller::{Caller, NAMESPACE_HEADER};
pub use cluster::{ClusterControl, ClusterError, ClusterReply, ClusterServer, RotationStep};
pub use response::attach_guards;
pub use services::Services;
pub use settings::RequestLimits;
#[cfg(test)]
pub(crate) use waiting_calls::WaitingCalls;
