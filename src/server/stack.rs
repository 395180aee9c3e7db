//! The tower stack: what every call passes through, whichever listener it came in by.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http::Response;
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tonic_health::pb::health_server::{Health, HealthServer};
use tower::util::BoxCloneSyncService;
use tower::{ServiceBuilder, ServiceExt as _};

use super::methods::{LASTING, METHODS};
use super::{audit, caller};
use crate::cluster::Stack;
use crate::config::Config;
use crate::middleware::authenticator::Authenticator;
use crate::middleware::metrics::Follow;
use crate::middleware::{
    auth, connection, deadline, metrics, peer, permission, quota, revocation, shed, unauthenticated_calls,
    upload,
};
use crate::service::{ClusterServer, Services, hand_over, proto, status};
use crate::telemetry::audit::AuditLog;
use crate::telemetry::traces::Spans;

/// The services that need no token in the headers: health, reflection and the autoscaler.
const OPEN: [&str; 4] = [
    // It has its token in the request.
    "/externalscaler.ExternalScaler/",
    "/grpc.health.v1.Health/",
    "/grpc.reflection.v1.ServerReflection/",
    "/grpc.reflection.v1alpha.ServerReflection/",
];

/// Health and reflection requests hold only a name, so a small limit is enough.
const OPEN_REQUEST_BYTES: usize = 4 << 10;

/// Where admins find out what takes the room of others, and end it.
const ADMIN: &str = "/bbq.v1.AdminService/";

/// Calls that each token may have in flight however many others there are.
const CALLS_LEAST: u64 = 16;

/// The whole stack, outermost layer first.
pub(super) fn build(
    config: &Config,
    (services, cluster): (&Services, ClusterServer),
    health: HealthServer<impl Health>,
    authenticator: Arc<Authenticator>,
    follow: Vec<Follow>,
) -> anyhow::Result<Stack> {
    let limits = &config.limits;
    let request_bytes = limits.request_bytes;
    let stack = ServiceBuilder::new()
        // First, so that every later layer can say who called.
        .layer(peer::layer(caller::peer))
        // Before anything refuses, so that refusals count too.
        .layer(metrics::layer(&METHODS.map(|(path, _)| path)).followed_by(follow))
        // Over all that can take time, and over the stream that follows.
        .layer(deadline::layer())
        // Nothing below sees a call without an identity, but for the open paths. It costs a hash, so floods of bad tokens do too.
        .layer(auth::layer(authenticator, &OPEN))
        // Above all that a stream holds, which goes when its token does.
        .layer(revocation::layer(&LASTING))
        // The connection counts for the token from here on.
        .layer(connection::layer(caller::keep_connection))
        // Before anything is read of the request.
        .layer(permission::layer(&METHODS))
        // Below authentication, because callers share by the names of their tokens.
        .layer(quota::layer(config.quotas.tokens.clone(), &LASTING))
        .layer(unauthenticated_calls::layer(limits.unauthenticated_calls))
        .layer(shed::layer(limits.calls, CALLS_LEAST).admin_lane(ADMIN, limits.admin_calls))
        // Over all that reads requests.
        .layer(upload::layer(limits.upload_bytes, Duration::from_millis(limits.upload_idle_ms)))
        // The caller of a Receive owns its messages only once the answer has passed all layers above.
        .map_response(hand_over)
        // The identity in the service's own words.
        .map_request(caller::name)
        // tonic's own refusal of large requests in the words of this API.
        .map_response(move |response| refuse_oversize(response, request_bytes))
        .service(routes(services, cluster, health)?);
    Ok(BoxCloneSyncService::new(stack.map_err(|never: Infallible| never)))
}

/// The observers of each call: traces, and the audit log.
pub(super) fn follow(spans: Option<Spans>, audit: Option<AuditLog>) -> Vec<Follow> {
    let traced = |spans: Spans| -> Follow {
        Arc::new(move |method, request| {
            let span = spans.begin(method, request.headers())?;
            Some(Box::new(move |outcome| span.end(outcome.name())))
        })
    };
    let audited = audit.map(|log| audit::follow(Arc::new(log)));
    spans.map(traced).into_iter().chain(audited).collect()
}

/// All services of the server: the three of its own, that for KEDA, health, and reflection in both versions.
fn routes(
    services: &Services,
    cluster: ClusterServer,
    health: HealthServer<impl Health>,
) -> anyhow::Result<Routes> {
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // The details of errors, so that generic clients can show them.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let routes = Routes::new(services.queue_service())
        .add_service(services.admin_service())
        .add_service(cluster.service())
        .add_service(services.autoscaler())
        .add_service(health.max_decoding_message_size(OPEN_REQUEST_BYTES))
        .add_service(reflection().build_v1()?.max_decoding_message_size(OPEN_REQUEST_BYTES))
        .add_service(reflection().build_v1alpha()?.max_decoding_message_size(OPEN_REQUEST_BYTES));
    Ok(routes.prepare())
}

fn refuse_oversize(response: Response<Body>, limit: usize) -> Response<Body> {
    // Only an answer that is a status and nothing else has it in its headers, with the message percent-encoded.
    match Status::from_header_map(response.headers()) {
        Some(refusal) if status::is_oversize(refusal.code(), refusal.message(), limit) => {
            status::oversize(limit).into_http()
        }
        Some(_) | None => response,
    }
}
