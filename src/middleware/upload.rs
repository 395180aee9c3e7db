//! Limits the request bytes in memory. A caller may hold at most as many bytes as remain free, so a lone
//! caller gets half of the limit.
//!
//! Bytes count from their arrival until the response starts, because a request that waits for the broker
//! still uses memory. A stalled upload is aborted, because its bytes would otherwise count forever.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_types::{FairShare, Owner};
use bytes::Bytes;
use http::{Request, Response};
use http_body::Body as HttpBody;
use pin_project_lite::pin_project;
use tokio::time::sleep;
use tonic::body::Body;
use tower::{Layer, Service};

use super::identity::Identity;
use super::peer::Peer;
use super::rejection::{Rejection, SharedLimit};
use crate::body;
use crate::limits::{FairSemaphore, Permit, ShareExhausted};

/// Limits the buffered request bytes across all services and connections.
#[derive(Clone, Debug)]
pub struct UploadLayer {
    bytes: FairSemaphore<Owner>,
    idle: Duration,
}

#[derive(Clone, Debug)]
pub struct Upload<S> {
    inner: S,
    layer: UploadLayer,
}

/// Shares `limit` bytes between callers, and aborts an upload that stalls for `idle`.
#[must_use]
pub fn layer(limit: usize, idle: Duration) -> UploadLayer {
    UploadLayer { bytes: FairSemaphore::new(FairShare::new(u64::try_from(limit).unwrap_or(u64::MAX))), idle }
}

impl<S> Layer<S> for UploadLayer {
    type Service = Upload<S>;

    fn layer(&self, inner: S) -> Upload<S> {
        Upload { inner, layer: self.clone() }
    }
}

impl<S> Service<Request<Body>> for Upload<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = UploadFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.body().is_end_stream() {
            return UploadFuture { call: self.inner.call(request), received_bytes: None };
        }
        let received_bytes = ReceivedBytes::new(&self.layer.bytes, request_owner(&request));
        let request = request.map(|inner| meter_upload(inner, received_bytes.clone(), self.layer.idle));
        UploadFuture { call: self.inner.call(request), received_bytes: Some(received_bytes) }
    }
}

pin_project! {
    /// A response future that releases the request's bytes when it completes.
    pub struct UploadFuture<F> {
        #[pin]
        call: F,
        received_bytes: Option<ReceivedBytes>,
    }
}

impl<F: Future> Future for UploadFuture<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let response = ready!(this.call.poll(context));
        *this.received_bytes = None;
        Poll::Ready(response)
    }
}

fn request_owner(request: &Request<Body>) -> Owner {
    let extensions = request.extensions();
    let token_owner = extensions.get::<Arc<Identity>>().map(|identity| &identity.owner);
    token_owner
        .or_else(|| extensions.get::<Peer>().map(|peer| &peer.owner))
        .cloned()
        .unwrap_or(Owner::UnixSocket)
}

/// Counts the bytes of a request that have been received so far. Clones share the count.
#[derive(Clone, Debug)]
pub struct ReceivedBytes(Arc<Mutex<Permit<Owner>>>);

impl ReceivedBytes {
    fn new(bytes: &FairSemaphore<Owner>, owner: Owner) -> Self {
        Self(Arc::new(Mutex::new(bytes.empty_permit(owner))))
    }

    fn add(&self, bytes: usize) -> Result<(), Rejection> {
        let mut permit = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let result = permit.grow(u64::try_from(bytes).unwrap_or(u64::MAX));
        result.map_err(|usage: ShareExhausted| Rejection::ShareExceeded {
            limit: SharedLimit::UPLOADS,
            owner: permit.owner().clone(),
            usage,
        })
    }
}

/// Wraps a request body to count its bytes and enforce the idle timeout.
fn meter_upload(request: Body, received_bytes: ReceivedBytes, idle: Duration) -> Body {
    // Created lazily, because most requests arrive in one piece.
    let mut idle_timer = None;
    body::wrap(request, move |request, context| {
        let Poll::Ready(frame) = body::poll(request, context) else {
            ready!(idle_timer.get_or_insert_with(|| Box::pin(sleep(idle))).as_mut().poll(context));
            return Poll::Ready(Some(Err(Rejection::UploadStalled { idle }.status())));
        };
        idle_timer = None;
        Poll::Ready(frame.map(|frame| {
            let frame = frame?;
            received_bytes
                .add(frame.data_ref().map_or(0, Bytes::len))
                .map_err(|rejection| rejection.status())?;
            Ok(frame)
        }))
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{FutureExt as _, StreamExt as _};
    use http_body::Frame;
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::time::Instant;
    use tonic::Code;
    use tonic::Status;
    use tower::{ServiceExt as _, service_fn};

    use super::super::identity::Permission::Publish;
    use super::super::testing::{bearer, call, read};
    use super::*;

    /// Reads the whole request and then stays pending, or responds with the read error.
    async fn read_then_hang(request: Request<Body>) -> Result<Response<Body>, Infallible> {
        match request.into_body().collect().await {
            Ok(_) => std::future::pending().await,
            Err(status) => Ok(status.into_http()),
        }
    }

    /// A request that sends `bytes`, and then stalls unless it `is_complete`.
    fn upload(name: &str, bytes: usize, is_complete: bool) -> Request<Body> {
        let frame = Ok::<_, Status>(Frame::data(Bytes::from(vec![0; bytes])));
        let rest = futures_util::stream::pending().take(usize::from(!is_complete));
        let body = StreamBody::new(futures_util::stream::iter([frame]).chain(rest));
        call("/a/B").extension(bearer(name, Publish)).body(Body::new(body)).unwrap()
    }

    #[tokio::test]
    async fn request_bytes_count_against_the_caller_until_the_response() {
        let service = layer(100, Duration::from_secs(30)).layer(service_fn(read_then_hang));
        let send = |name, bytes| Box::pin(service.clone().oneshot(upload(name, bytes, true)));
        let mut first = send("one", 40);
        assert!((&mut first).now_or_never().is_none(), "the call is pending");
        let status = read(send("one", 20).await.unwrap()).await.1.unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(
            status.message().contains("token one") && status.message().contains("limits.upload_bytes"),
            "{status}"
        );
        assert!(send("other", 20).now_or_never().is_none(), "other callers are not affected");
        drop(first);
        assert!(send("one", 20).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_upload_is_aborted() {
        let service = layer(100, Duration::from_secs(30)).layer(service_fn(read_then_hang));
        let start = Instant::now();
        let status = read(service.oneshot(upload("one", 5, false)).await.unwrap()).await.1.unwrap();
        assert_eq!((status.code(), start.elapsed().as_secs()), (Code::Aborted, 30));
        assert!(status.message().contains("limits.upload_idle_ms"), "{status}");
    }
}
