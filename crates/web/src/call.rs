//! Translates one call between the Connect protocol with JSON (<https://connectrpc.com/docs/protocol>) and
//! gRPC.
//!
//! Unary and server-streaming calls are supported. Only the `authorization` and `user-agent` headers and the
//! timeout are forwarded.

use std::convert::Infallible;
use std::sync::Arc;

use bbq_api::local::{LocalClient, ResponseReader};
use bbq_api::reason::Reason;
use bbq_api::status::InvalidField;
use bytes::Bytes;
use futures_util::stream::unfold;
use http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use prost_reflect::{DescriptorError, MessageDescriptor, MethodDescriptor};
use serde_json::json;
use tonic::Status;
use tonic::body::Body;

use super::response::{EnvelopeCache, end_of_stream_envelope, error_json, error_response};
use super::schema;
use super::schema::Schema;
use super::upload::{ErrorSlot, Framing, json_to_grpc_body};

const UNARY_CONTENT_TYPE: &str = "application/json";
const STREAM_CONTENT_TYPE: &str = "application/connect+json";
const TIMEOUT_HEADER: &str = "connect-timeout-ms";

/// The package of the services that need a token.
const API_PACKAGE: &str = "bbq.v1";
/// The maximum size of the JSON for any other service, such as a health check.
const PUBLIC_REQUEST_BYTES: usize = 4 << 10;

/// The state shared by all translated calls.
pub(super) struct Translator {
    client: LocalClient,
    pub(super) schema: Schema,
    envelopes: EnvelopeCache,
    request_bytes: usize,
}

impl Translator {
    /// `request_bytes` limits the size of a JSON request.
    pub(super) fn new(client: LocalClient, request_bytes: usize) -> Result<Self, DescriptorError> {
        Ok(Self { client, schema: Schema::new()?, envelopes: EnvelopeCache::default(), request_bytes })
    }

    /// Translates `request`, makes the call, and translates the response.
    pub(super) async fn handle(self: &Arc<Self>, request: Request<Body>) -> Response<Body> {
        let Some(method) = self.schema.method(request.uri().path()) else {
            let message = format!("there is no method {:?}", request.uri().path());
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
            return unsupported_media_type(expected_type);
        }
        let error_slot = ErrorSlot::default();
        let is_public = method.parent_service().package_name() != API_PACKAGE;
        let limit = if is_public { PUBLIC_REQUEST_BYTES } else { self.request_bytes };
        let reply = match to_grpc_request(request, (framing, &method), limit, &error_slot) {
            Ok(request) => {
                // Prefer the local conversion error. If the call was forwarded, the leader only reports that
                // the upload was aborted.
                self.client.call(request).await.map_err(|status| error_slot.get().cloned().unwrap_or(status))
            }
            Err(status) => Err(status),
        };
        let mut response = match framing {
            Framing::None => match unary_json(reply, method.output()).await {
                Ok(json) => Response::new(Body::new(Full::new(Bytes::from(json)))),
                Err(status) => error_response(&status, &self.schema),
            },
            Framing::Envelope => Response::new(stream_envelopes(reply, method.output(), Arc::clone(self))),
        };
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(expected_type));
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

/// Checks the content type. A page from another site cannot send the accepted types, because they require a
/// CORS preflight, which this server never grants.
fn has_content_type(headers: &HeaderMap, expected_type: &str) -> bool {
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    content_type.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(expected_type)
}

fn unsupported_media_type(expected_type: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response.headers_mut().insert("accept-post", HeaderValue::from_static(expected_type));
    response
}

/// Builds the gRPC request, keeping the transport's extensions.
fn to_grpc_request(
    request: Request<Body>,
    (framing, method): (Framing, &MethodDescriptor),
    limit: usize,
    error_slot: &ErrorSlot,
) -> Result<Request<Body>, Status> {
    let (mut head, body) = request.into_parts();
    let mut headers = HeaderMap::new();
    for name in [AUTHORIZATION, USER_AGENT, HeaderName::from_static("bbq-attempt")] {
        if let Some(value) = head.headers.remove(&name) {
            headers.insert(name, value);
        }
    }
    if let Some(value) = head.headers.get(TIMEOUT_HEADER) {
        headers.insert("grpc-timeout", to_grpc_timeout(value)?);
    }
    head.headers = headers;
    Ok(Request::from_parts(
        head,
        json_to_grpc_body(body, (framing, method.input()), limit, Arc::clone(error_slot)),
    ))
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

/// Reads a unary response and converts it to JSON.
async fn unary_json(
    reply: Result<ResponseReader, Status>,
    descriptor: MessageDescriptor,
) -> Result<Vec<u8>, Status> {
    reply?.unary(|bytes| schema::protobuf_to_json(descriptor, &bytes, 0)).await
}

/// Converts a streaming response to one envelope per message, followed by the end-of-stream envelope.
fn stream_envelopes(
    reply: Result<ResponseReader, Status>,
    descriptor: MessageDescriptor,
    translator: Arc<Translator>,
) -> Body {
    let envelopes = unfold(Some(reply), move |reply| {
        let descriptor = descriptor.clone();
        let translator = Arc::clone(&translator);
        async move {
            let (envelope, rest) = match next_envelope(reply?, &descriptor, &translator.envelopes).await {
                Ok(Some((envelope, reply))) => (envelope, Some(Ok(reply))),
                Ok(None) => (end_of_stream_envelope(&json!({})), None),
                Err(status) => (
                    end_of_stream_envelope(&json!({ "error": error_json(&status, &translator.schema) })),
                    None,
                ),
            };
            Some((Ok::<_, Infallible>(Frame::data(envelope)), rest))
        }
    });
    Body::new(StreamBody::new(envelopes))
}

/// Returns the next envelope and the rest of the response, or `None` at the end.
async fn next_envelope(
    reply: Result<ResponseReader, Status>,
    descriptor: &MessageDescriptor,
    envelopes: &EnvelopeCache,
) -> Result<Option<(Bytes, ResponseReader)>, Status> {
    let mut reply = reply?;
    let envelope = reply.next(|bytes| envelopes.get_or_build(descriptor, bytes)).await?;
    Ok(envelope.map(|envelope| (envelope, reply)))
}
