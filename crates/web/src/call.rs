//! Translates one call between the Connect protocol (<https://connectrpc.com/docs/protocol>) and gRPC.
//!
//! Messages are JSON or protobuf; a stream of requests must be protobuf. The main port and the web listener share one
//! translator.
//!
//! Invariants:
//! - Only a bearer token authorizes a call. A browser presents its certificate on behalf of any site, to the
//!   server and to a proxy alike.
//! - The gRPC call lasts until the transport has taken the response, so its permits and leases do too.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bbq_api::buffers::{BufferPool, Reservation};
use bbq_api::local::{LocalClient, PREFIX_LEN, ResponseReader};
use bbq_api::reason::Reason;
use bbq_api::status::{self, InvalidField};
use bbq_auth::Authenticator;
use bbq_transport::PeerInfo;
use bbq_transport::body::{FramePoll, text_response};
use bytes::Bytes;
use futures_util::future::{self, BoxFuture, FutureExt as _};
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::Full;
use prost_reflect::{DescriptorError, MessageDescriptor, MethodDescriptor};
use serde_json::json;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;

use super::bounds::RequestBounds;
use super::buffers::CallBuffers;
use super::response::{EnvelopeCache, end_of_stream_envelope, envelope, error_json, error_response};
use super::schema::{Schema, protobuf_to_json};
use super::upload::{Codec, ConnectRequest, ErrorSlot, Framing, to_grpc_body};
use super::{escape, gzip};

const GRPC_ENCODING_HEADER: &str = "grpc-encoding";
const TIMEOUT_HEADER: &str = "connect-timeout-ms";
/// The headers that reach the gRPC call, besides the timeout. A proxy's `x-forwarded-client-cert` must not.
const FORWARDED_HEADERS: [&str; 6] =
    ["authorization", "user-agent", "bbq-attempt", "bbq-namespace", "traceparent", "tracestate"];

/// The package of the services that need a token.
const API_PACKAGE: &str = "bbq.v1";
/// The maximum size of a request for any other service, such as a health check.
const PUBLIC_REQUEST_BYTES: usize = 4 << 10;

/// The state shared by all translated calls.
pub struct Translator {
    pool: Arc<BufferPool>,
    authenticator: Arc<Authenticator>,
    client: LocalClient,
    pub(super) schema: Schema,
    envelopes: EnvelopeCache,
    bounds: RequestBounds,
}

impl Translator {
    /// Makes its calls through `client`.
    ///
    /// # Errors
    /// If the built-in protobuf descriptors cannot be decoded.
    pub fn new(
        client: LocalClient,
        authenticator: Arc<Authenticator>,
        bounds: RequestBounds,
        pool: Arc<BufferPool>,
    ) -> Result<Self, DescriptorError> {
        Ok(Self {
            pool,
            authenticator,
            client,
            schema: Schema::new()?,
            envelopes: EnvelopeCache::default(),
            bounds,
        })
    }

    /// Whether the content type is one of the Connect protocol.
    #[must_use]
    pub fn accepts(headers: &HeaderMap) -> bool {
        parse_content_type(headers).is_some()
    }

    /// Translates `request`, makes the call, and translates the response.
    pub async fn handle(self: &Arc<Self>, request: Request<Body>) -> Response<Body> {
        let Some(method) = self.schema.method(request.uri().path()) else {
            let message = format!(
                "there is no method {:?}; a path looks like /bbq.v1.QueueService/Publish",
                request.uri().path()
            );
            return error_response(&Reason::MethodNotFound.status(message), &self.schema);
        };
        let framing = if method.is_server_streaming() { Framing::Envelope } else { Framing::None };
        let codec = match parse_content_type(request.headers()) {
            Some((Codec::Json, _)) | None if method.is_client_streaming() => {
                return unsupported_media_type(&method, content_type(Codec::Proto, framing));
            }
            Some((codec, given)) if given == framing => codec,
            Some((codec, _)) => return unsupported_media_type(&method, content_type(codec, framing)),
            None => return unsupported_media_type(&method, content_type(Codec::Json, framing)),
        };
        let mut response =
            self.call(request, &method, codec, framing).await.unwrap_or_else(|status| match framing {
                Framing::None => error_response(&status, &self.schema),
                Framing::Envelope => Response::new(Body::new(Full::new(self.error_envelope(&status)))),
            });
        // The error of a unary call is always JSON.
        response
            .headers_mut()
            .entry(CONTENT_TYPE)
            .or_insert(HeaderValue::from_static(content_type(codec, framing)));
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    async fn call(
        self: &Arc<Self>,
        request: Request<Body>,
        method: &MethodDescriptor,
        codec: Codec,
        framing: Framing,
    ) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        // An outer compression of envelopes is not part of the protocol, so it fails as a malformed envelope.
        let encoding_header =
            if framing == Framing::None { "content-encoding" } else { "connect-content-encoding" };
        let is_gzip = gzip::is_named_in(&head.headers, encoding_header)? && !method.is_client_streaming();
        let expected = self.expect(&mut head, method, codec, framing, is_gzip);
        // It lasts until the response begins, also on a follower.
        let reservation = expected.reservation.clone();
        head.headers = grpc_metadata(&head.headers)?;
        if let Some(peer) = head.extensions.get_mut::<PeerInfo>() {
            peer.certificate = None;
        }
        let buffers =
            Arc::new(CallBuffers::new(Arc::clone(&self.pool), Arc::clone(&self.authenticator), &head));
        let error_slot = ErrorSlot::default();
        let body = to_grpc_body(body, expected, Arc::clone(&buffers), Arc::clone(&error_slot));
        let reader = self.client.call(Request::from_parts(head, body)).await;
        drop(reservation);
        // Prefer the local conversion error. If the call was forwarded, the leader only reports that the upload
        // was aborted.
        let reader = reader.map_err(|status| error_slot.get().cloned().unwrap_or(status))?;
        let translator = Arc::clone(self);
        let response = ConnectResponse {
            translator,
            buffers,
            reader,
            descriptor: method.output(),
            codec,
            framing,
            is_public: is_public(method),
            unsent: None,
        };
        Box::new(response).begin().await
    }

    /// Whether a gRPC request asks for a compression, and so must go through [`Self::inflate`].
    #[must_use]
    pub fn is_compressed_grpc(headers: &HeaderMap) -> bool {
        headers.get(GRPC_ENCODING_HEADER).is_some_and(|encoding| encoding != "identity")
    }

    /// Makes a gRPC call with `call`, and inflates its request within the same limits as a Connect request.
    ///
    /// # Errors
    /// Those of `call`.
    pub async fn inflate<E, F: Future<Output = Result<Response<Body>, E>>>(
        &self,
        request: Request<Body>,
        call: impl FnOnce(Request<Body>) -> F,
    ) -> Result<Response<Body>, E> {
        let is_gzip = gzip::is_named_in(request.headers(), GRPC_ENCODING_HEADER).unwrap_or_default();
        let method = self.schema.method(request.uri().path());
        // The service refuses any other compression as gRPC prescribes.
        let Some(method) = method.filter(|method| is_gzip && !method.is_client_streaming()) else {
            return call(request).await;
        };
        let (mut head, body) = request.into_parts();
        let expected = self.expect(&mut head, &method, Codec::Proto, Framing::Envelope, is_gzip);
        let _reservation = expected.reservation.clone();
        head.headers.remove(GRPC_ENCODING_HEADER);
        head.headers.remove(CONTENT_LENGTH);
        let buffers = CallBuffers::new(Arc::clone(&self.pool), Arc::clone(&self.authenticator), &head);
        let error_slot = ErrorSlot::default();
        let body = to_grpc_body(body, expected, Arc::new(buffers), Arc::clone(&error_slot));
        let response = call(Request::from_parts(head, body)).await?;
        Ok(error_slot.get().map_or(response, |status| status.clone().into_http()))
    }

    /// Describes the body of a request, and gives the request a reservation.
    fn expect(
        &self,
        head: &mut Parts,
        method: &MethodDescriptor,
        codec: Codec,
        framing: Framing,
        is_gzip: bool,
    ) -> ConnectRequest {
        let reservation = Reservation::default();
        head.extensions.insert(reservation.clone());
        let bytes = if is_public(method) { PUBLIC_REQUEST_BYTES } else { self.bounds.bytes };
        ConnectRequest {
            reservation,
            codec,
            framing,
            is_gzip,
            descriptor: method.input(),
            declared_bytes: head
                .headers
                .get(CONTENT_LENGTH)
                .and_then(|value| value.to_str().ok()?.parse().ok()),
            bounds: RequestBounds { bytes, ..self.bounds },
        }
    }

    fn error_envelope(&self, status: &Status) -> Bytes {
        end_of_stream_envelope(&json!({ "error": error_json(status, &self.schema) }))
    }
}

fn is_public(method: &MethodDescriptor) -> bool {
    method.parent_service().package_name() != API_PACKAGE
}

/// A page from another site can send none of these, because they require a CORS preflight, which this server never
/// grants.
fn content_type(codec: Codec, framing: Framing) -> &'static str {
    match (codec, framing) {
        (Codec::Json, Framing::None) => "application/json",
        (Codec::Proto, Framing::None) => "application/proto",
        (Codec::Json, Framing::Envelope) => "application/connect+json",
        (Codec::Proto, Framing::Envelope) => "application/connect+proto",
    }
}

fn parse_content_type(headers: &HeaderMap) -> Option<(Codec, Framing)> {
    let given = headers.get(CONTENT_TYPE)?.to_str().ok()?.split(';').next()?.trim();
    for codec in [Codec::Json, Codec::Proto] {
        for framing in [Framing::None, Framing::Envelope] {
            if given.eq_ignore_ascii_case(content_type(codec, framing)) {
                return Some((codec, framing));
            }
        }
    }
    None
}

fn unsupported_media_type(method: &MethodDescriptor, expected_type: &'static str) -> Response<Body> {
    let advice = match method.name() {
        "Subscribe" => ", with the envelopes of the Connect protocol. For plain JSON, call Receive",
        _ if method.is_server_streaming() => ", with the envelopes of the Connect protocol",
        _ => "",
    };
    let text = format!("Send {} as `content-type: {expected_type}`{advice}.", method.name());
    let mut response = text_response(StatusCode::UNSUPPORTED_MEDIA_TYPE, &text);
    response.headers_mut().insert("accept-post", HeaderValue::from_static(expected_type));
    response
}

fn grpc_metadata(headers: &HeaderMap) -> Result<HeaderMap, Status> {
    let forwarded = headers.iter().filter(|(name, _)| FORWARDED_HEADERS.contains(&name.as_str()));
    let mut metadata: HeaderMap = forwarded.map(|(name, value)| (name.clone(), value.clone())).collect();
    if let Some(value) = headers.get(TIMEOUT_HEADER) {
        metadata.insert("grpc-timeout", to_grpc_timeout(value)?);
    }
    Ok(metadata)
}

/// Converts `connect-timeout-ms` to `grpc-timeout`, which allows at most 8 digits.
fn to_grpc_timeout(value: &HeaderValue) -> Result<HeaderValue, Status> {
    let digits = value.to_str().ok().filter(|digits| digits.len() <= 10);
    let ms = digits.and_then(|digits| digits.parse::<u64>().ok());
    let text = ms.map(|ms| if ms < 100_000_000 { format!("{ms}m") } else { format!("{}S", ms / 1000) });
    text.and_then(|text| HeaderValue::try_from(text).ok()).ok_or_else(|| {
        let problem = format!("must be a number of milliseconds with at most 10 digits, got {value:?}");
        InvalidField::new(TIMEOUT_HEADER, problem).into()
    })
}

/// Converts the messages of a gRPC response as the transport asks for them.
struct ConnectResponse {
    translator: Arc<Translator>,
    buffers: Arc<CallBuffers>,
    reader: ResponseReader,
    descriptor: MessageDescriptor,
    codec: Codec,
    framing: Framing,
    /// Whether the call needs no token. It then gets nothing of the pool; the limit on such calls bounds their memory.
    is_public: bool,
    /// The remaining chunks of a large message, and their total length.
    unsent: Option<(mpsc::Receiver<Bytes>, usize)>,
}

type NextChunk = Result<Option<(Bytes, Option<Box<ConnectResponse>>)>, Status>;

/// The body of a [`ConnectResponse`]. It reports its end with its last chunk, because the call holds no permit from
/// then on, and the transport must limit how long that chunk may stay unread.
struct ResponseBody(Option<BoxFuture<'static, NextChunk>>);

impl http_body::Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll {
        let Some(next) = &mut self.0 else { return Poll::Ready(None) };
        let next = ready!(next.poll_unpin(context));
        self.0 = None;
        let Some((chunk, rest)) = next? else { return Poll::Ready(None) };
        self.0 = rest.map(|rest| rest.next_chunk().boxed());
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }
}

impl ConnectResponse {
    async fn begin(mut self: Box<Self>) -> Result<Response<Body>, Status> {
        // The HTTP status of a unary call depends on whether it has a message. A stream's is always 200.
        let first = if self.framing == Framing::None { self.next_message().await? } else { None };
        let extensions = std::mem::take(&mut self.reader.extensions);
        let chunks = match first {
            Some(chunk) => future::ok(Some((chunk, Some(self)))).boxed(),
            None => self.next_chunk().boxed(),
        };
        let mut response = Response::new(Body::new(ResponseBody(Some(chunks))));
        *response.extensions_mut() = extensions;
        Ok(response)
    }

    /// Returns the next piece of the body, with `self` unless it is the last. An error resets the call.
    async fn next_chunk(mut self: Box<Self>) -> NextChunk {
        if let Some(chunk) = self.next_unsent().await? {
            return Ok(Some((self.finish(chunk, 0), Some(self))));
        }
        match (self.next_message().await, self.framing) {
            (Ok(Some(chunk)), _) => Ok(Some((chunk, Some(self)))),
            // This has read the status, which makes the leases of a Receive final.
            (end, Framing::None) => end.map(|_| None),
            (Ok(None), Framing::Envelope) => Ok(Some((end_of_stream_envelope(&json!({})), None))),
            (Err(status), Framing::Envelope) => Ok(Some((self.translator.error_envelope(&status), None))),
        }
    }

    /// Converts the next message, and returns its first chunk. `None` after an OK status.
    async fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(length) = self.reader.peek_length().await? else { return Ok(None) };
        let permit = if self.is_public { None } else { self.buffers.reserve_response(length).await };
        let convert = |bytes: Bytes| match (self.codec, self.framing) {
            (Codec::Json, Framing::None) => {
                protobuf_to_json(self.descriptor.clone(), &bytes, 0).map(Bytes::from)
            }
            (Codec::Json, Framing::Envelope) => {
                self.translator.envelopes.get_or_build(&self.descriptor, bytes)
            }
            (Codec::Proto, Framing::None) => Some(bytes),
            (Codec::Proto, Framing::Envelope) => Some(envelope(0, &bytes)),
        };
        let first = match (self.reader.next(convert).await?, permit) {
            (Some(message), Some(permit)) => {
                let length = message.len();
                self.unsent = Some((self.buffers.send_in_chunks(message, permit), length));
                self.next_unsent().await?
            }
            (message, _) => message,
        };
        let start = if self.framing == Framing::Envelope { PREFIX_LEN } else { 0 };
        Ok(first.map(|chunk| self.finish(chunk, start)))
    }

    /// Makes a chunk ready to send. Its part of the message begins at `start`.
    fn finish(&self, chunk: Bytes, start: usize) -> Bytes {
        match self.codec {
            Codec::Json => escape::finish(chunk, start),
            Codec::Proto => chunk,
        }
    }

    async fn next_unsent(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((mut chunks, length)) = self.unsent.take() else { return Ok(None) };
        let chunk = chunks.recv().await.ok_or_else(status::evicted)?;
        self.unsent = (chunk.len() < length).then(|| (chunks, length - chunk.len()));
        Ok(Some(chunk))
    }
}
