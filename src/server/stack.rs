//! Builds the leader's tower stack, which every call but health and reflection passes through.
//!
//! The layers are in `middleware`. This file orders them, and adds the observers for tracing and the audit log.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bbq_api::buffers::BufferPool;
use bbq_api::reason::Reason;
use bbq_api::status;
use bbq_auth::Authenticator;
use bbq_auth::identity::Identity;
use bbq_telemetry::audit::AuditLog;
use bbq_telemetry::traces::Spans;
use bbq_transport::{FinishSignal, PeerInfo};
use http::{Request, Response};
use tonic::body::Body;
use tonic::service::Routes;
use tonic::{Code, Status};
use tower::util::BoxCloneSyncService;
use tower::{ServiceBuilder, ServiceExt as _};

use super::audit;
use super::methods::{METHODS, STREAMING};
use crate::cluster::Stack;
use crate::config::Config;
use crate::middleware::admission::AdmissionSettings;
use crate::middleware::metrics::CallObserver;
use crate::middleware::{admission, auth, deadline, metrics, revocation, span, upload};
use crate::service::{Attempts, Caller, ClusterServer, NAMESPACE_HEADER, Services, attach_guards};

/// The services that bypass the authentication layer. The KEDA scaler authenticates a token in the request.
const PUBLIC_PREFIXES: [&str; 1] = ["/externalscaler.ExternalScaler/"];

/// The number of concurrent calls that each caller is guaranteed under any load.
const CALLS_GUARANTEED: u64 = 16;

/// Builds the stack. Layers are listed outermost first.
pub(super) fn build(
    config: &Config,
    (services, cluster): (&Services, ClusterServer),
    authenticator: Arc<Authenticator>,
    observers: Vec<CallObserver>,
    uploads: upload::UploadLayer,
) -> Stack {
    let request_bytes = config.limits.request_bytes;
    let attempts = Attempts::default();
    let stack = ServiceBuilder::new()
        // First, so that all other layers log within the span.
        .layer(span::layer())
        // Outside the layers that reject calls, so that rejections are counted.
        .layer(metrics::layer(&METHODS.map(|(path, _)| path)).with_observers(observers))
        // Outside everything that can wait.
        .layer(deadline::layer())
        // Inside this layer, every call has an identity unless its path is public.
        .layer(auth::layer(authenticator, &PUBLIC_PREFIXES))
        // Outside the layers that hold permits, so that aborting a stream releases them.
        .layer(revocation::layer(&STREAMING))
        // Before admission, so that the audit line of a rejected call names its caller.
        .map_request(audit::record_identity)
        // Before the request body is read.
        .layer(admission::layer(admission_settings(config, uploads.pressure().clone())))
        .layer(uploads)
        .map_response(attach_guards)
        .map_request(move |request| attach_caller(request, &attempts))
        .map_response(move |response| translate_tonic_errors(response, request_bytes))
        .service(build_routes(services, cluster));
    BoxCloneSyncService::new(stack.map_err(|never: Infallible| never))
}

/// Returns the rules and limits by which calls are admitted.
pub(super) fn admission_settings(config: &Config, pressure: upload::MemoryPressure) -> AdmissionSettings {
    AdmissionSettings {
        permissions: &METHODS,
        streaming_paths: &STREAMING,
        quotas: config.live_quotas.tokens.clone(),
        calls: config.limits.calls,
        calls_guaranteed: CALLS_GUARANTEED,
        admin_calls: config.limits.admin_calls,
        unauthenticated_calls: config.limits.unauthenticated_calls,
        pressure,
    }
}

/// Returns the layer that limits the requests in memory. It outlives the stacks, because the requests to a
/// former leader's stack may still be in flight.
pub(super) fn upload_layer(config: &Config, pressure: upload::MemoryPressure) -> upload::UploadLayer {
    let limits = upload::UploadLimits {
        request_bytes: config.limits.request_bytes,
        idle: Duration::from_millis(config.limits.upload_idle_ms),
    };
    upload::layer(limits, Arc::new(BufferPool::new(config.budget.requests(), pressure)))
}

/// Returns the enabled call observers: tracing and the audit log.
pub(super) fn call_observers(spans: Option<Spans>, audit_log: Option<Arc<AuditLog>>) -> Vec<CallObserver> {
    let span_observer = |spans: Spans| -> CallObserver {
        Arc::new(move |method, request| {
            let span = spans.begin(method, request.headers())?;
            Some(Box::new(move |outcome| span.end(outcome.name())))
        })
    };
    let audit_log_observer = audit_log.map(audit::observer);
    spans.map(span_observer).into_iter().chain(audit_log_observer).collect()
}

/// Routes to the three BBQ services and the KEDA scaler.
fn build_routes(services: &Services, cluster: ClusterServer) -> Routes {
    Routes::new(services.queue_service())
        .add_service(services.admin_service())
        .add_service(cluster.service())
        .add_service(services.autoscaler())
        .prepare()
}

/// Gives tonic's own errors a reason. Without one, clients take them for a proxy's answer, and repeat the call.
fn translate_tonic_errors(response: Response<Body>, limit: usize) -> Response<Body> {
    // tonic reports them in a trailers-only response, so the status is in the headers.
    match Status::from_header_map(response.headers()) {
        Some(rejection) if status::is_oversize(rejection.code(), rejection.message(), limit) => {
            status::oversize(limit).into_http()
        }
        Some(rejection) if rejection.code() == Code::Unimplemented && rejection.message().is_empty() => {
            let message = "this server has no such method; if the method is new, upgrade all nodes first";
            Reason::MethodNotFound.status(message).into_http()
        }
        Some(_) | None => response,
    }
}

/// Adds the service's [`Caller`] to an authenticated request.
fn attach_caller(mut request: Request<Body>, attempts: &Attempts) -> Request<Body> {
    let namespace = request.headers().get(NAMESPACE_HEADER).cloned();
    let extensions = request.extensions_mut();
    if let (Some(identity), Some(peer)) = (extensions.get::<Arc<Identity>>(), extensions.get::<PeerInfo>()) {
        let caller = Caller {
            identity: Arc::clone(identity),
            peer: peer.clone(),
            audit: audit::enter_handler(extensions),
            namespace,
            attempts: attempts.clone(),
            finish: FinishSignal::of(extensions),
        };
        extensions.insert(caller);
    }
    request
}
