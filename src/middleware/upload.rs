//! Uploads: how much of their requests each caller may have in memory at once.
//!
//! A request counts as it comes, until its call is answered: what waits to be carried out is in memory too. Beyond its share the
//! caller's call is refused. So is one of whose request nothing comes for a while, because it would hold its place for ever.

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
use super::refusal::{Refusal, SharedLimit};
use crate::body;
use crate::limits::{FairSemaphore, Permit, ShareExhausted};

/// Bounds the bytes of requests over all services and connections made through it.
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

/// At most `limit` bytes of requests, of which each caller may have a share; one of which nothing comes for `idle` is refused.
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
    type Future = Uploading<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.body().is_end_stream() {
            return Uploading { call: self.inner.call(request), received: None };
        }
        let received = Received::new(&self.layer.bytes, owner(&request));
        let request = request.map(|inner| counted(inner, received.clone(), self.layer.idle));
        Uploading { call: self.inner.call(request), received: Some(received) }
    }
}

pin_project! {
    /// A call whose request counts until it is answered.
    pub struct Uploading<F> {
        #[pin]
        call: F,
        received: Option<Received>,
    }
}

impl<F: Future> Future for Uploading<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let answer = ready!(this.call.poll(context));
        *this.received = None;
        Poll::Ready(answer)
    }
}

fn owner(request: &Request<Body>) -> Owner {
    let extensions = request.extensions();
    let bearer = extensions.get::<Arc<Identity>>().map(|identity| &identity.owner);
    bearer.or_else(|| extensions.get::<Peer>().map(|peer| &peer.owner)).cloned().unwrap_or(Owner::UnixSocket)
}

/// Counts the bytes received of a request. Clones share the count.
#[derive(Clone, Debug)]
pub struct Received(Arc<Mutex<Permit<Owner>>>);

impl Received {
    fn new(bytes: &FairSemaphore<Owner>, owner: Owner) -> Self {
        Self(Arc::new(Mutex::new(bytes.empty_permit(owner))))
    }

    fn count(&self, bytes: usize) -> Result<(), Refusal> {
        let mut share = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let grown = share.grow(u64::try_from(bytes).unwrap_or(u64::MAX));
        grown.map_err(|room: ShareExhausted| Refusal::NoShare {
            of: SharedLimit::UPLOADS,
            owner: share.owner().clone(),
            room,
        })
    }
}

/// Counts what comes, and how long nothing does.
fn counted(request: Body, received: Received, idle: Duration) -> Body {
    // Most requests are never waited for, and need none.
    let mut timer = None;
    body::wrap(request, move |request, context| {
        let Poll::Ready(frame) = body::poll(request, context) else {
            ready!(timer.get_or_insert_with(|| Box::pin(sleep(idle))).as_mut().poll(context));
            return Poll::Ready(Some(Err(Refusal::UploadStalled { idle }.status())));
        };
        timer = None;
        Poll::Ready(frame.map(|frame| {
            let frame = frame?;
            received.count(frame.data_ref().map_or(0, Bytes::len)).map_err(|refusal| refusal.status())?;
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

    /// Reads the request to its end, and then works on it for ever, or answers with what was wrong with it.
    async fn reading(request: Request<Body>) -> Result<Response<Body>, Infallible> {
        match request.into_body().collect().await {
            Ok(_) => std::future::pending().await,
            Err(status) => Ok(status.into_http()),
        }
    }

    /// A request of `bytes` and perhaps more later.
    fn upload(name: &str, bytes: usize, is_whole: bool) -> Request<Body> {
        let frame = Ok::<_, Status>(Frame::data(Bytes::from(vec![0; bytes])));
        let rest = futures_util::stream::pending().take(usize::from(!is_whole));
        let body = StreamBody::new(futures_util::stream::iter([frame]).chain(rest));
        call("/a/B").extension(bearer(name, Publish)).body(Body::new(body)).unwrap()
    }

    #[tokio::test]
    async fn a_caller_has_a_share_of_the_bytes_until_its_calls_are_answered() {
        let service = layer(100, Duration::from_secs(30)).layer(service_fn(reading));
        let send = |name, bytes| Box::pin(service.clone().oneshot(upload(name, bytes, true)));
        let mut first = send("one", 40);
        assert!((&mut first).now_or_never().is_none(), "it is worked on");
        let status = read(send("one", 20).await.unwrap()).await.1.unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert!(
            status.message().contains("token one") && status.message().contains("limits.upload_bytes"),
            "{status}"
        );
        assert!(send("other", 20).now_or_never().is_none(), "the others have room");
        drop(first);
        assert!(send("one", 20).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_of_which_nothing_comes_is_refused() {
        let service = layer(100, Duration::from_secs(30)).layer(service_fn(reading));
        let begun = Instant::now();
        let status = read(service.oneshot(upload("one", 5, false)).await.unwrap()).await.1.unwrap();
        assert_eq!((status.code(), begun.elapsed().as_secs()), (Code::Aborted, 30));
        assert!(status.message().contains("limits.upload_idle_ms"), "{status}");
    }
}
