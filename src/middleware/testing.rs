//! Test helpers for the layers: request builders, canned responses and a stub service.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_auth::identity::{Grant, Identity, Permission, QueuePattern};
use bbq_limits::MemoryPressure;
use bbq_transport::{PeerInfo, Transport};
use bbq_types::{MemoryBudget, Reloadable, TokenQuotas};
use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tonic::Status;
use tonic::body::Body;
use tower::{Service, service_fn};

use super::admission::AdmissionSettings;

pub(super) fn call(path: &str) -> http::request::Builder {
    Request::post(format!("http://test{path}"))
}

pub(super) fn peer_at(address: &str) -> PeerInfo {
    PeerInfo::new(address.parse().ok(), Transport::H3)
}

/// An identity with `permission` on all queues.
pub(super) fn bearer(name: &str, permission: Permission) -> Arc<Identity> {
    let grant = Grant { permission, queues: QueuePattern::All };
    Arc::new(Identity::new("1".into(), name.into(), vec![grant]))
}

/// Settings under which a test's calls are all admitted.
pub(super) fn generous_admission() -> AdmissionSettings {
    AdmissionSettings {
        permissions: &[],
        streaming_paths: &[],
        quotas: Reloadable::new(TokenQuotas::default()),
        calls: 1000,
        calls_guaranteed: 0,
        admin_calls: 1000,
        unauthenticated_calls: 1000,
        pressure: MemoryPressure::new(MemoryBudget::MIN),
    }
}

/// A service that responds with the result of `respond`.
pub(super) fn responding(
    respond: impl Fn(Request<Body>) -> Response<Body> + Clone + Send + 'static,
) -> impl Service<
    Request<Body>,
    Response = Response<Body>,
    Error = Infallible,
    Future = impl Future<Output = Result<Response<Body>, Infallible>> + Send,
> + Clone
+ Send {
    service_fn(move |request| std::future::ready(Ok::<_, Infallible>(respond(request))))
}

/// One data frame, then trailers with the status OK.
pub(super) fn ok() -> Response<Body> {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", "0".parse().unwrap());
    let frames = [Ok::<_, Status>(Frame::data(Bytes::from_static(b"hello"))), Ok(Frame::trailers(trailers))];
    Response::new(Body::new(StreamBody::new(futures_util::stream::iter(frames))))
}

/// A response whose body stays pending forever.
pub(super) fn endless() -> Response<Body> {
    Response::new(Body::new(StreamBody::new(futures_util::stream::pending::<Result<Frame<Bytes>, Status>>())))
}

/// Reads a response to its end: the bytes, and the status from headers or trailers.
pub(super) async fn read(response: Response<Body>) -> (Bytes, Option<Status>) {
    let in_headers = Status::from_header_map(response.headers());
    let collected = response.into_body().collect().await.expect("the body failed");
    let in_trailers = collected.trailers().and_then(Status::from_header_map);
    (collected.to_bytes(), in_headers.or(in_trailers))
}

/// Lets a test detect a drop: the receiver closes when this sender is dropped.
pub(super) type Alive = tokio::sync::oneshot::Sender<std::convert::Infallible>;

/// A body that never yields.
pub(super) struct DropDetectingBody {
    pub _alive: Alive,
}

impl http_body::Body for DropDetectingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Pending
    }
}
