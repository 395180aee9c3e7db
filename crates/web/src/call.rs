//! Translates one call between the Connect protocol with JSON (<https://connectrpc.com/docs/protocol>) and
//! gRPC.
//!
//! Unary and server-streaming calls are supported. The main port and the web listener share one translator.
//!
//! Invariants:
//! - Only a bearer token authorizes a call. A browser presents its certificate on behalf of any site, to the
//!   server and to a proxy alike.
//! - The gRPC call lasts until the transport has taken the JSON, so its permits and leases do too.

use std::sync::Arc;

use bbq_api::local::{LocalClient, ResponseReader};
use bbq_api::reason::Reason;
use bbq_api::status::{self, InvalidField};
use bbq_auth::Authenticator;
use bbq_transport::PeerInfo;
use bbq_transport::body::text_response;
use bbq_types::Owner;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _, try_unfold};
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use prost_reflect::{DescriptorError, MessageDescriptor, MethodDescriptor};
use serde_json::json;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;

use super::buffers::{Buffers, CallBuffers};
use super::response::{EnvelopeCache, end_of_stream_envelope, error_json, error_response};
use super::schema::{Schema, protobuf_to_json};
use super::upload::{ErrorSlot, Framing, JsonRequest, json_to_grpc_body};

const UNARY_CONTENT_TYPE: &str = "application/json";
const STREAM_CONTENT_TYPE: &str = "application/connect+json";
const TIMEOUT_HEADER: &str = "connect-timeout-ms";
/// The headers that reach the gRPC call, besides the timeout. A proxy's `x-forwarded-client-cert` must not.
const FORWARDED_HEADERS: [&str; 6] =
    ["authorization", "user-agent", "bbq-attempt", "bbq-namespace", "traceparent", "tracestate"];

/// The package of the services that need a token.
const API_PACKAGE: &str = "bbq.v1";
/// The maximum size of the JSON for any other service, such as a health check.
const PUBLIC_REQUEST_BYTES: usize = 4 << 10;

/// The state shared by all translated calls.
pub struct Translator {
    buffers: Arc<Buffers>,
    client: LocalClient,
    pub(super) schema: Schema,
    envelopes: EnvelopeCache,
    request_bytes: usize,
}

impl Translator {
    /// Makes its calls through `client`. `request_bytes` limits the size of a JSON request. `buffer_bytes`
    /// sizes the memory for those in flight and for their responses, if it is more than that.
    ///
    /// # Errors
    /// If the built-in protobuf descriptors cannot be decoded.
    pub fn new(
        client: LocalClient,
        authenticator: Arc<Authenticator>,
        request_bytes: usize,
        buffer_bytes: usize,
    ) -> Result<Self, DescriptorError> {
        let buffers = Arc::new(Buffers::new(authenticator, buffer_bytes.max(request_bytes)));
        Ok(Self {
            buffers,
            client,
            schema: Schema::new()?,
            envelopes: EnvelopeCache::default(),
            request_bytes,
        })
    }

    /// Whether the content type is one of the Connect protocol with JSON.
    #[must_use]
    pub fn accepts(headers: &HeaderMap) -> bool {
        has_content_type(headers, UNARY_CONTENT_TYPE) || has_content_type(headers, STREAM_CONTENT_TYPE)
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
        if method.is_client_streaming() {
            let message = format!("{} is client-streaming, which is not supported", method.full_name());
            return error_response(&Reason::MethodNotFound.status(message), &self.schema);
        }
        let (framing, expected_type) = match method.is_server_streaming() {
            true => (Framing::Envelope, STREAM_CONTENT_TYPE),
            false => (Framing::None, UNARY_CONTENT_TYPE),
        };
        if !has_content_type(request.headers(), expected_type) {
            return unsupported_media_type(&method, expected_type);
        }
        let mut response =
            self.call(request, &method, framing).await.unwrap_or_else(|status| match framing {
                Framing::None => error_response(&status, &self.schema),
                Framing::Envelope => Response::new(Body::new(Full::new(self.error_envelope(&status)))),
            });
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(expected_type));
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }

    async fn call(
        self: &Arc<Self>,
        request: Request<Body>,
        method: &MethodDescriptor,
        framing: Framing,
    ) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        let is_public = method.parent_service().package_name() != API_PACKAGE;
        let json = JsonRequest {
            framing,
            descriptor: method.input(),
            declared_bytes: head
                .headers
                .get(CONTENT_LENGTH)
                .and_then(|value| value.to_str().ok()?.parse().ok()),
            limit: if is_public { PUBLIC_REQUEST_BYTES } else { self.request_bytes },
        };
        head.headers = grpc_metadata(&head.headers)?;
        if let Some(peer) = head.extensions.get_mut::<PeerInfo>() {
            peer.certificate = None;
        }
        let address = head.extensions.get().map_or(Owner::UnixSocket, PeerInfo::owner);
        let buffers = Arc::new(CallBuffers::new(
            Arc::clone(&self.buffers),
            method.name(),
            head.headers.clone(),
            address,
        ));
        let error_slot = ErrorSlot::default();
        let body = json_to_grpc_body(body, json, Arc::clone(&buffers), Arc::clone(&error_slot));
        let reader = self.client.call(Request::from_parts(head, body)).await;
        // Prefer the local conversion error. If the call was forwarded, the leader only reports that the upload
        // was aborted.
        let reader = reader.map_err(|status| error_slot.get().cloned().unwrap_or(status))?;
        let translator = Arc::clone(self);
        let response =
            JsonResponse { translator, buffers, reader, descriptor: method.output(), framing, unsent: None };
        Box::new(response).begin().await
    }

    fn error_envelope(&self, status: &Status) -> Bytes {
        end_of_stream_envelope(&json!({ "error": error_json(status, &self.schema) }))
    }
}

/// Checks the content type. A page from another site cannot send the accepted types, because they require a
/// CORS preflight, which this server never grants.
fn has_content_type(headers: &HeaderMap, expected_type: &str) -> bool {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    content_type.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(expected_type)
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
struct JsonResponse {
    translator: Arc<Translator>,
    buffers: Arc<CallBuffers>,
    reader: ResponseReader,
    descriptor: MessageDescriptor,
    framing: Framing,
    /// The remaining chunks of a large message, and their total length.
    unsent: Option<(mpsc::Receiver<Bytes>, usize)>,
}

impl JsonResponse {
    async fn begin(mut self: Box<Self>) -> Result<Response<Body>, Status> {
        // The HTTP status of a unary call depends on whether it has a message. A stream's is always 200.
        let first = if self.framing == Framing::None { self.next_message().await? } else { None };
        let extensions = std::mem::take(&mut self.reader.extensions);
        let rest = try_unfold(Some(self), |response| async move {
            let Some(response) = response else { return Ok(None) };
            response.next_chunk().await
        });
        let chunks = stream::iter(first.map(Ok)).chain(rest);
        let mut response = Response::new(Body::new(StreamBody::new(chunks.map_ok(Frame::data))));
        *response.extensions_mut() = extensions;
        Ok(response)
    }

    /// Returns the next piece of the body, with `self` unless it is the last. An error resets the call.
    async fn next_chunk(mut self: Box<Self>) -> Result<Option<(Bytes, Option<Box<Self>>)>, Status> {
        if let Some(chunk) = self.next_unsent().await? {
            return Ok(Some((chunk, Some(self))));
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
        let permit = self.buffers.reserve_response(length).await;
        let convert = |bytes: Bytes| match self.framing {
            Framing::None => protobuf_to_json(self.descriptor.clone(), &bytes, 0).map(Bytes::from),
            Framing::Envelope => self.translator.envelopes.get_or_build(&self.descriptor, bytes),
        };
        match (self.reader.next(convert).await?, permit) {
            (Some(json), Some(permit)) => {
                let length = json.len();
                self.unsent = Some((self.buffers.send_in_chunks(json, permit), length));
                self.next_unsent().await
            }
            (json, _) => Ok(json),
        }
    }

    async fn next_unsent(&mut self) -> Result<Option<Bytes>, Status> {
        let Some((mut chunks, length)) = self.unsent.take() else { return Ok(None) };
        let chunk = chunks.recv().await.ok_or_else(status::evicted)?;
        self.unsent = (chunk.len() < length).then(|| (chunks, length - chunk.len()));
        Ok(Some(chunk))
    }
}
