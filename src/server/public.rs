//! Health and reflection, which need no token.
//!
//! Every node answers them itself, so they work without a leader, and their callers cannot use up a
//! connection between nodes. The health status is that of `/readyz`.

use std::convert::Infallible;
use std::sync::Arc;

use bbq_api::proto;
use bbq_telemetry::operations::{Phase, Readiness};
use bbq_transport::ConnectionSlot;
use futures_util::StreamExt as _;
use futures_util::stream::{BoxStream, unfold};
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};
use tower::util::BoxCloneSyncService;
use tower::{Layer as _, ServiceBuilder, ServiceExt as _, service_fn};

use super::methods::METHODS;
use super::stack::admission_settings;
use crate::cluster::Stack;
use crate::config::Config;
use crate::middleware::admission::AdmissionSettings;
use crate::middleware::metrics::CallObserver;
use crate::middleware::upload::UploadLayer;
use crate::middleware::{admission, deadline, metrics, span};

const HEALTH_PREFIX: &str = "/grpc.health.v1.Health/";

/// The maximum size of a request. It is small because these requests hold only a name.
const REQUEST_BYTES_MAX: usize = 4 << 10;

/// How many health calls cost as much memory as a reflection stream, which holds a few whole `.proto` files
/// while its client does not read.
const REFLECTION_COST: usize = 16;

/// Builds the stack for the paths that start with `/grpc.`. Layers are listed outermost first.
pub(super) fn build(
    config: &Config,
    readiness: &Readiness,
    observers: Vec<CallObserver>,
    uploads: UploadLayer,
) -> anyhow::Result<Stack> {
    let health = HealthServer::new(NodeHealth(readiness.subscribe()));
    let health = Routes::new(health.max_decoding_message_size(REQUEST_BYTES_MAX)).prepare();
    // Separate limits, so that reflection cannot evict a health check.
    let for_health = admission_settings(config, uploads.pressure().clone());
    let for_reflection = AdmissionSettings {
        unauthenticated_calls: for_health.unauthenticated_calls.div_ceil(REFLECTION_COST),
        ..for_health.clone()
    };
    let health = admission::layer(for_health).layer(health);
    let reflection = admission::layer(for_reflection).layer(reflection()?);
    let stack = ServiceBuilder::new()
        .layer(span::layer())
        .layer(metrics::layer(&METHODS.map(|(path, _)| path)).with_observers(observers))
        .layer(deadline::layer())
        .layer(uploads)
        .service(service_fn(move |request: http::Request<tonic::body::Body>| {
            let service = if request.uri().path().starts_with(HEALTH_PREFIX) { &health } else { &reflection };
            service.clone().oneshot(request)
        }));
    Ok(BoxCloneSyncService::new(stack.map_err(|never: Infallible| never)))
}

/// Both versions of reflection.
fn reflection() -> anyhow::Result<Routes> {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Include the `google.rpc` types, so that generic clients can decode error details.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let routes = Routes::new(builder().build_v1()?.max_decoding_message_size(REQUEST_BYTES_MAX))
        .add_service(builder().build_v1alpha()?.max_decoding_message_size(REQUEST_BYTES_MAX));
    Ok(routes.prepare())
}

/// `grpc.health.v1.Health` for the node, which has the empty name. Each of its services has the same status.
struct NodeHealth(watch::Receiver<Phase>);

fn health_in(phase: Phase) -> HealthCheckResponse {
    let status = if phase == Phase::Ready { ServingStatus::Serving } else { ServingStatus::NotServing };
    HealthCheckResponse { status: status.into() }
}

fn check_service_name(request: &HealthCheckRequest) -> Result<(), Status> {
    let is_served = |(path, _): &(&str, _)| path.split('/').nth(1) == Some(request.service.as_str());
    if request.service.is_empty() || METHODS.iter().any(is_served) {
        return Ok(());
    }
    Err(Status::not_found("there is no such service; leave `service` empty, or name bbq.v1.QueueService"))
}

#[tonic::async_trait]
impl Health for NodeHealth {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        check_service_name(request.get_ref())?;
        Ok(Response::new(health_in(*self.0.borrow())))
    }

    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    /// Sends every change of the status. Ends when the server stops, so that it does not delay the drain.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        // Unlike Check, Watch stays open for an unknown service.
        let unknown = HealthCheckResponse { status: ServingStatus::ServiceUnknown.into() };
        let is_known = check_service_name(request.get_ref()).is_ok();
        let health_in = move |phase| if is_known { health_in(phase) } else { unknown };
        let guard = request.extensions().get::<Arc<ConnectionSlot>>().map(ConnectionSlot::watch);
        let changes =
            unfold((self.0.clone(), None, guard), move |(mut phases, last_sent, guard)| async move {
                let is_news = |phase: Phase| Some(health_in(phase)) != last_sent;
                let phase = *phases.wait_for(|phase| is_news(*phase) || phase.is_stopping()).await.ok()?;
                is_news(phase).then(|| (Ok(health_in(phase)), (phases, Some(health_in(phase)), guard)))
            });
        Ok(Response::new(changes.boxed()))
    }
}
