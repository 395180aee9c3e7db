//! Enforces the `grpc-timeout` header on unary calls and streams.
//!
//! When the deadline passes, the call fails with DEADLINE_EXCEEDED: in the headers if the response has not
//! started, and otherwise in the trailers. The handler is cancelled by dropping its future or body. A call
//! without the header has no deadline.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_api::rejection::{MaybeRejected, Rejection};
use http::{HeaderMap, Request, Response};
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep_until, timeout_at};
use tonic::body::Body;
use tower::{Layer, Service};

use super::abort::abortable_body;

const TIMEOUT_HEADER: &str = "grpc-timeout";

/// Ends calls at their deadline.
#[derive(Clone, Copy, Debug)]
pub struct DeadlineLayer(());

#[derive(Clone, Debug)]
pub struct Deadline<S> {
    inner: S,
}

#[must_use]
pub fn layer() -> DeadlineLayer {
    DeadlineLayer(())
}

impl<S> Layer<S> for DeadlineLayer {
    type Service = Deadline<S>;

    fn layer(&self, inner: S) -> Deadline<S> {
        Deadline { inner }
    }
}

impl<S> Service<Request<Body>> for Deadline<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MaybeRejected<DeadlineFuture<S::Future>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        match parse_timeout(request.headers()) {
            Ok(timeout) => {
                let deadline = timeout.and_then(CallDeadline::after);
                MaybeRejected::forwarded(DeadlineFuture {
                    deadline,
                    sleep: deadline.map(|deadline| sleep_until(deadline.at)),
                    inner: Some(self.inner.call(request)),
                })
            }
            Err(rejection) => MaybeRejected::rejected(rejection),
        }
    }
}

/// Runs `wait`, which holds a call back before it reaches this layer, and takes its duration off the call's timeout.
///
/// # Errors
/// If the timeout is malformed, or ends first.
pub async fn wait_within<T>(headers: &mut HeaderMap, wait: impl Future<Output = T>) -> Result<T, Rejection> {
    let Some(deadline) = parse_timeout(headers)?.and_then(CallDeadline::after) else { return Ok(wait.await) };
    let output = timeout_at(deadline.at, wait).await.map_err(|_| deadline.rejection())?;
    let remaining_ms = (deadline.at - Instant::now()).as_millis();
    // The header has at most eight digits. In a longer timeout, the wait makes no difference.
    if remaining_ms < 100_000_000
        && let Ok(remaining) = format!("{remaining_ms}m").parse()
    {
        headers.insert(TIMEOUT_HEADER, remaining);
    }
    Ok(output)
}

/// The longest wait after which a refusal still reaches the caller before the call's deadline: nine tenths of the
/// timeout. Unlike a timeout, a refusal tells the caller that the call was not applied.
#[must_use]
pub fn time_to_refuse(headers: &HeaderMap) -> Duration {
    parse_timeout(headers).ok().flatten().map_or(Duration::MAX, |timeout| timeout / 10 * 9)
}

#[derive(Clone, Copy)]
struct CallDeadline {
    at: Instant,
    timeout: Duration,
}

impl CallDeadline {
    /// Returns `None` if the deadline overflows `Instant`, which is treated as no deadline.
    fn after(timeout: Duration) -> Option<Self> {
        Instant::now().checked_add(timeout).map(|at| Self { at, timeout })
    }

    fn rejection(self) -> Rejection {
        Rejection::DeadlineExceeded { timeout: self.timeout }
    }
}

/// Parses the header: 1 to 8 digits and a unit, as in gRPC's PROTOCOL-HTTP2.md. Zero is accepted too,
/// because some clients send it for a deadline that has just passed.
fn parse_timeout(headers: &HeaderMap) -> Result<Option<Duration>, Rejection> {
    let Some(value) = headers.get(TIMEOUT_HEADER) else { return Ok(None) };
    let malformed = || Rejection::BadTimeout {
        value: String::from_utf8_lossy(value.as_bytes()).chars().take(32).collect(),
    };
    let (&unit, digits) = value.as_bytes().split_last().ok_or_else(malformed)?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return Err(malformed());
    }
    let count = digits.iter().fold(0_u64, |count, digit| count * 10 + u64::from(digit - b'0'));
    match unit {
        b'H' => Ok(Some(Duration::from_secs(count * 3600))),
        b'M' => Ok(Some(Duration::from_secs(count * 60))),
        b'S' => Ok(Some(Duration::from_secs(count))),
        b'm' => Ok(Some(Duration::from_millis(count))),
        b'u' => Ok(Some(Duration::from_micros(count))),
        b'n' => Ok(Some(Duration::from_nanos(count))),
        _ => Err(malformed()),
    }
}

pin_project! {
    /// A call that ends at its deadline.
    pub struct DeadlineFuture<F> {
        deadline: Option<CallDeadline>,
        #[pin]
        sleep: Option<Sleep>,
        #[pin]
        inner: Option<F>,
    }
}

impl<F, E> Future for DeadlineFuture<F>
where
    F: Future<Output = Result<Response<Body>, E>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let mut this = self.project();
        if let Some(inner) = this.inner.as_mut().as_pin_mut()
            && let Poll::Ready(response) = inner.poll(context)
        {
            let deadline = *this.deadline;
            return Poll::Ready(response.map(|response| match deadline {
                Some(deadline) => response.map(|body| abort_at_deadline(body, deadline)),
                None => response,
            }));
        }
        let (Some(sleep), Some(deadline)) = (this.sleep.as_pin_mut(), *this.deadline) else {
            return Poll::Pending;
        };
        ready!(sleep.poll(context));
        this.inner.set(None);
        Poll::Ready(Ok(deadline.rejection().response()))
    }
}

fn abort_at_deadline(inner: Body, deadline: CallDeadline) -> Body {
    let check_abort = move || (Instant::now() >= deadline.at).then(|| deadline.rejection().trailers());
    abortable_body(inner, check_abort, move || sleep_until(deadline.at))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::{Arc, Mutex};

    use bytes::Bytes;
    use http_body::{Body as _, Frame};
    use tokio::sync::oneshot::error::TryRecvError;
    use tonic::{Code, Status};
    use tower::{ServiceExt as _, service_fn};

    use super::super::testing::{Alive, DropDetectingBody, call, endless, ok, read, responding};
    use super::*;

    fn timeout_of(value: &str) -> Result<Option<Duration>, Rejection> {
        let mut headers = HeaderMap::new();
        headers.insert(TIMEOUT_HEADER, value.parse().unwrap());
        parse_timeout(&headers)
    }

    fn request(timeout: &str) -> Request<Body> {
        call("/a/B").header(TIMEOUT_HEADER, timeout).body(Body::empty()).unwrap()
    }

    #[test]
    fn every_unit_is_parsed() {
        for (text, expected) in [
            ("2H", Duration::from_secs(7200)),
            ("3M", Duration::from_secs(180)),
            ("4S", Duration::from_secs(4)),
            ("5m", Duration::from_millis(5)),
            ("6u", Duration::from_micros(6)),
            ("7n", Duration::from_nanos(7)),
            ("0n", Duration::ZERO),
            ("99999999H", Duration::from_secs(99_999_999 * 3600)),
        ] {
            assert_eq!(timeout_of(text), Ok(Some(expected)), "{text}");
        }
        assert_eq!(parse_timeout(&HeaderMap::new()), Ok(None));
    }

    #[test]
    fn malformed_timeouts_are_rejected() {
        for bad in ["", "S", "1", "1s", "-1S", "+1S", "1.5S", "123456789S", " 1S", "1 S", "1SS"] {
            assert!(matches!(timeout_of(bad), Err(Rejection::BadTimeout { .. })), "{bad:?} was accepted");
        }
    }

    #[tokio::test]
    async fn a_bad_timeout_is_an_invalid_argument() {
        let service = layer().layer(responding(|_| ok()));
        let (_, status) = read(service.oneshot(request("soon")).await.unwrap()).await;
        assert_eq!(status.unwrap().code(), Code::InvalidArgument);
    }

    #[tokio::test]
    async fn a_pending_call_ends_at_its_deadline() {
        let (alive, mut dropped) = tokio::sync::oneshot::channel();
        let guard: Arc<Mutex<Option<Alive>>> = Arc::new(Mutex::new(Some(alive)));
        let service = layer().layer(service_fn(move |_: Request<Body>| {
            let guard = guard.lock().unwrap().take();
            async move {
                std::future::pending::<()>().await;
                drop(guard);
                Ok::<_, Infallible>(Response::new(Body::empty()))
            }
        }));
        let (_, status) = read(service.oneshot(request("1m")).await.unwrap()).await;
        assert_eq!(status.unwrap().code(), Code::DeadlineExceeded);
        assert_eq!(dropped.try_recv(), Err(TryRecvError::Closed), "the handler was not dropped");
    }

    /// The body of a real stream holds leases, so it must be dropped as soon as the trailers are sent.
    #[tokio::test]
    async fn a_stream_ends_at_its_deadline_with_trailers() {
        let (alive, mut dropped) = tokio::sync::oneshot::channel();
        let body = Arc::new(Mutex::new(Some(DropDetectingBody { _alive: alive })));
        let service = layer().layer(responding(move |_| {
            Response::new(Body::new(body.lock().unwrap().take().expect("called once")))
        }));
        let response = service.oneshot(request("5m")).await.unwrap();
        assert!(!response.headers().contains_key("grpc-status"), "the response had begun");
        let mut body = response.into_body();
        let frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.unwrap().unwrap();
        let status = Status::from_header_map(frame.trailers_ref().unwrap()).unwrap();
        assert_eq!(status.code(), Code::DeadlineExceeded);
        assert!(body.is_end_stream());
        assert_eq!(dropped.try_recv(), Err(TryRecvError::Closed), "the inner body was not dropped");
    }

    #[tokio::test]
    async fn a_busy_stream_ends_at_its_deadline_too() {
        let service = layer().layer(responding(|_| {
            let frames =
                futures_util::stream::repeat_with(|| Ok::<_, Status>(Frame::data(Bytes::from_static(b"x"))));
            Response::new(Body::new(http_body_util::StreamBody::new(frames)))
        }));
        let mut body = service.oneshot(request("5m")).await.unwrap().into_body();
        let trailers = loop {
            let frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await.unwrap().unwrap();
            if let Ok(trailers) = frame.into_trailers() {
                break trailers;
            }
        };
        assert_eq!(Status::from_header_map(&trailers).unwrap().code(), Code::DeadlineExceeded);
        assert!(body.is_end_stream());
    }

    #[tokio::test]
    async fn a_call_within_its_deadline_succeeds() {
        let service = layer().layer(responding(|_| ok()));
        for timeout in ["1H", "99999999H"] {
            let (bytes, status) = read(service.clone().oneshot(request(timeout)).await.unwrap()).await;
            assert_eq!((&bytes[..], status.unwrap().code()), (&b"hello"[..], Code::Ok));
        }
    }

    #[tokio::test]
    async fn without_a_timeout_there_is_no_deadline() {
        let service = layer().layer(responding(|_| endless()));
        let response = service.oneshot(call("/a/B").body(Body::empty()).unwrap()).await.unwrap();
        let mut body = response.into_body();
        let polled = futures_util::poll!(std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)));
        assert!(polled.is_pending());
    }
}
