//! A service that reports what happens to each call as an [`Event`].
//!
//! | path | does |
//! |---|---|
//! | /t/Echo | sends the upload back |
//! | /t/Idle | sends response headers, then nothing |
//! | /t/Disconnect | like /t/Idle, and reports why it is dropped |
//! | /t/Hang | never responds |
//! | /t/Wait | responds once the test adds a permit to `Probe::gate` |
//! | /t/WaitLong | like /t/Wait, with `LONG_RESPONSE` bytes |
//! | /t/Reader | reads the upload in another task, never responds |
//! | /t/Early | refuses without reading the upload |
//! | /t/Fail | an error with message and details |
//! | /t/Panic, /t/PanicBody | panics before the response, or in its body |
//! | /t/BreakBody | one message, then the body fails |
//! | /t/BreakAtOnce | the body fails before the first message |
//! | /t/Flood | messages for ever, 16 KiB each |
//! | /t/Peer | returns the `PeerInfo` in response headers |
//! | /t/Metadata | returns the decoded length of `key-bin` |

use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_transport::{ConnectionSlot, PeerInfo};
use bbq_types::Owner;
use bbq_types::{Disconnect, DisconnectCause};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt as _;
use tokio::sync::{Semaphore, mpsc};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

/// Fits the client's receive window, so the server finishes writing long before the client has read it.
pub const LONG_RESPONSE: usize = 1_000_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The service was called.
    Called(String),
    /// Its future was dropped before it answered.
    FutureDropped(String),
    /// Its response body was dropped.
    BodyDropped(String),
    /// The response body of /t/Disconnect was dropped.
    Disconnected(Disconnect),
    /// The request body ended cleanly; holds its length.
    Uploaded(usize),
    /// The upload ended with an error.
    UploadFailed(Code),
    /// A chunk of the request body arrived; holds its length.
    Chunk(usize),
}

pub type Events = mpsc::UnboundedReceiver<Event>;

/// The next event. Panics on a timeout.
pub async fn next(events: &mut Events) -> Event {
    super::within("another event", events.recv()).await.unwrap()
}

/// Skips events until `wanted` arrives.
pub async fn until(events: &mut Events, wanted: &Event) {
    super::within(&format!("{wanted:?}"), async { while events.recv().await.as_ref() != Some(wanted) {} })
        .await;
}

/// Skips events until a call to /t/Disconnect ends, and returns why it did.
pub async fn disconnect(events: &mut Events) -> Disconnect {
    loop {
        if let Event::Disconnected(disconnect) = next(events).await {
            return disconnect;
        }
    }
}

/// A body that never has a frame, and reports its call's cause when it is dropped.
struct DisconnectBody(mpsc::UnboundedSender<Event>, DisconnectCause);

impl http_body::Body for DisconnectBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Pending
    }
}

impl Drop for DisconnectBody {
    fn drop(&mut self) {
        let _ = self.0.send(Event::Disconnected(self.1.get()));
    }
}

/// The header of a call that does not authenticate its connection.
pub const UNAUTHENTICATED: &str = "unauthenticated";

#[derive(Clone)]
pub struct Probe {
    events: mpsc::UnboundedSender<Event>,
    pub gate: Arc<Semaphore>,
}

/// Reports when it is dropped.
struct Guard(mpsc::UnboundedSender<Event>, Option<Event>);

impl Drop for Guard {
    fn drop(&mut self) {
        if let Some(event) = self.1.take() {
            let _ = self.0.send(event);
        }
    }
}

impl Probe {
    pub fn new() -> (Self, Events) {
        let (events, received) = mpsc::unbounded_channel();
        (Self { events, gate: Arc::new(Semaphore::new(0)) }, received)
    }

    fn emit(&self, event: Event) {
        let _ = self.events.send(event);
    }

    async fn response(self, request: Request<Body>) -> Response<Body> {
        let path = request.uri().path().to_owned();
        self.emit(Event::Called(path.clone()));
        let mut guard = Guard(self.events.clone(), Some(Event::FutureDropped(path.clone())));
        let response = match path.as_str() {
            "/t/Echo" => self.echo(request).await,
            "/t/Idle" => grpc(self.body(&path, Vec::new(), End::Never)),
            "/t/Disconnect" => {
                let cause = request.extensions().get::<PeerInfo>().unwrap().disconnect.clone();
                grpc(Body::new(DisconnectBody(self.events.clone(), cause)))
            }
            "/t/Hang" => pending().await,
            "/t/Wait" => {
                self.gate.acquire().await.unwrap().forget();
                grpc(self.body(&path, vec![b"done".to_vec().into()], End::Ok))
            }
            "/t/WaitLong" => {
                self.gate.acquire().await.unwrap().forget();
                grpc(self.body(&path, vec![vec![1; LONG_RESPONSE].into()], End::Ok))
            }
            "/t/Reader" => {
                let probe = self.clone();
                tokio::spawn(async move { probe.read(request.into_body()).await });
                pending().await
            }
            "/t/Peek" => {
                let mut body = request.into_body();
                let _first = body.frame().await;
                pending().await
            }
            "/t/Early" => Status::unauthenticated("who are you?").into_http(),
            "/t/Fail" => {
                Status::with_details(Code::NotFound, "no such queue", Bytes::from_static(b"why")).into_http()
            }
            "/t/Panic" => panic!("on purpose"),
            "/t/PanicBody" => grpc(self.body(&path, vec![vec![1].into()], End::Panic)),
            "/t/BreakBody" => grpc(self.body(&path, vec![vec![1].into()], End::Error)),
            "/t/BreakAtOnce" => grpc(self.body(&path, Vec::new(), End::ErrorAtOnce)),
            "/t/Flood" => grpc(self.body(&path, Vec::new(), End::Flood)),
            "/t/Peer" => peer(&request),
            "/t/Metadata" => metadata(&request),
            _ => Status::unimplemented("no such method").into_http(),
        };
        guard.1 = None;
        response
    }

    async fn echo(&self, request: Request<Body>) -> Response<Body> {
        match request.into_body().collect().await {
            Ok(body) => {
                let data = body.to_bytes();
                self.emit(Event::Uploaded(data.len()));
                grpc(self.body("/t/Echo", vec![data], End::Ok))
            }
            Err(status) => {
                self.emit(Event::UploadFailed(status.code()));
                status.into_http()
            }
        }
    }

    async fn read(&self, mut body: Body) {
        let mut total = 0;
        loop {
            match body.frame().await {
                None => return self.emit(Event::Uploaded(total)),
                Some(Err(status)) => return self.emit(Event::UploadFailed(status.code())),
                Some(Ok(frame)) => {
                    let length = frame.into_data().unwrap().len();
                    total += length;
                    self.emit(Event::Chunk(length));
                }
            }
        }
    }

    fn body(&self, path: &str, data: Vec<Bytes>, end: End) -> Body {
        let event = Event::BodyDropped(path.to_owned());
        Body::new(ProbeBody {
            data: data.into_iter(),
            end,
            steps: 0,
            _guard: Guard(self.events.clone(), Some(event)),
        })
    }
}

impl tower_service::Service<Request<Body>> for Probe {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        // Every call counts as authenticated, unless it says that it is not.
        if let Some(slot) = request.extensions().get::<Arc<ConnectionSlot>>()
            && !request.headers().contains_key(UNAUTHENTICATED)
        {
            slot.authenticate(&Owner::Token("probe".into()));
        }
        let probe = self.clone();
        Box::pin(async move { Ok(probe.response(request).await) })
    }
}

enum End {
    /// `grpc-status: 0`
    Ok,
    Never,
    Panic,
    Error,
    ErrorAtOnce,
    Flood,
    Ended,
}

struct ProbeBody {
    data: std::vec::IntoIter<Bytes>,
    end: End,
    steps: u32,
    _guard: Guard,
}

impl http_body::Body for ProbeBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if let Some(data) = self.data.next() {
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        self.steps += 1;
        // Return `Pending` first, so that the transport flushes the data before the failure.
        if matches!(self.end, End::Panic | End::Error) && self.steps < 3 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        match std::mem::replace(&mut self.end, End::Ended) {
            End::Ok => {
                let trailers = HeaderMap::from_iter([(
                    http::HeaderName::from_static("grpc-status"),
                    HeaderValue::from_static("0"),
                )]);
                Poll::Ready(Some(Ok(Frame::trailers(trailers))))
            }
            End::Never => {
                self.end = End::Never;
                Poll::Pending
            }
            End::Panic => panic!("on purpose"),
            End::Error | End::ErrorAtOnce => Poll::Ready(Some(Err(Status::deadline_exceeded("too late")))),
            End::Flood => {
                self.end = End::Flood;
                Poll::Ready(Some(Ok(Frame::data(Bytes::from(vec![7; 16 * 1024])))))
            }
            End::Ended => Poll::Ready(None),
        }
    }
}

fn grpc(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    response
}

fn ok() -> Response<Body> {
    let mut response = grpc(Body::empty());
    response.headers_mut().insert("grpc-status", HeaderValue::from_static("0"));
    response
}

fn peer(request: &Request<Body>) -> Response<Body> {
    let peer = request.extensions().get::<PeerInfo>().unwrap();
    let mut response = ok();
    let mut set_header = |name: &'static str, value: String| {
        response.headers_mut().insert(name, HeaderValue::try_from(value).unwrap());
    };
    set_header("transport", peer.transport.as_str().to_owned());
    set_header("address", peer.address.map_or_else(|| "none".to_owned(), |address| address.to_string()));
    if let Some(certificate) = &peer.certificate {
        set_header("names", certificate.to_string());
    }
    response
}

fn metadata(request: &Request<Body>) -> Response<Body> {
    let metadata = MetadataMap::from_headers(request.headers().clone());
    let value = metadata.get_bin("key-bin").unwrap().to_bytes().unwrap();
    let mut response = ok();
    response.headers_mut().insert("length", HeaderValue::from(value.len()));
    response
}
