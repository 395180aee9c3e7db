//! One call: from JSON over HTTP to gRPC, and its answer back.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::unfold;
use http::header::{AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, TE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use prost_reflect::{DescriptorError, MessageDescriptor, MethodDescriptor};
use serde_json::json;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;
use tower_service::Service;

use super::answer::WebResponse;
use super::envelope::{Envelopes, end};
use super::error::{self, shown};
use super::schema::{self, Schema};
use super::upload::{Wrapping, Wrong, upload};
use crate::service::status::{Invalid, leader_lost, no_method};

const UNARY: &str = "application/json";
const STREAM: &str = "application/connect+json";
const TIMEOUT: &str = "connect-timeout-ms";

/// Translates calls.
pub(super) struct Translator {
    pub(super) schema: Schema,
    envelopes: Envelopes,
    request_bytes: usize,
}

impl Translator {
    /// For requests of at most so many bytes.
    pub(super) fn new(request_bytes: usize) -> Result<Self, DescriptorError> {
        Ok(Self { schema: Schema::new()?, envelopes: Envelopes::default(), request_bytes })
    }

    /// Hands a call on, and its answer back.
    pub(super) async fn answer<S>(self: &Arc<Self>, calls: S, request: Request<Body>) -> Response<Body>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    {
        let Some(method) = self.schema.method(request.uri().path()) else {
            let message = format!("there is no method {:?}", request.uri().path());
            return error::response(&no_method(message), &self.schema);
        };
        if method.is_client_streaming() {
            let message = format!("{} takes a stream, which browsers can't send", method.full_name());
            return error::response(&no_method(message), &self.schema);
        }
        let (wrapping, expected) = match method.is_server_streaming() {
            true => (Wrapping::Envelope, STREAM),
            false => (Wrapping::None, UNARY),
        };
        if !is_type(request.headers(), expected) {
            return other_type(expected);
        }
        let wrong = Wrong::default();
        let answer = match translated(request, (wrapping, &method), self.request_bytes, &wrong) {
            Ok(request) => {
                let response = calls.oneshot(request).await.unwrap_or_else(|never| match never {});
                // Another node only hears that the request broke off.
                WebResponse::new(response).map_err(|status| wrong.get().cloned().unwrap_or(status))
            }
            Err(status) => Err(status),
        };
        let mut response = match wrapping {
            Wrapping::None => match whole(answer, method.output()).await {
                Ok(json) => Response::new(Body::new(Full::new(Bytes::from(json)))),
                Err(status) => error::response(&status, &self.schema),
            },
            Wrapping::Envelope => Response::new(stream(answer, method.output(), Arc::clone(self))),
        };
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(expected));
        response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        response
    }
}

/// Other sites' pages can't send these types without asking first, and they are never allowed to.
fn is_type(headers: &HeaderMap, expected: &str) -> bool {
    let given = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    given.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(expected)
}

fn other_type(expected: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response.headers_mut().insert("accept-post", HeaderValue::from_static(expected));
    response
}

/// The call as a client would send it over HTTP/2, with what the transport knows of the caller.
fn translated(
    request: Request<Body>,
    (wrapping, method): (Wrapping, &MethodDescriptor),
    limit: usize,
    wrong: &Wrong,
) -> Result<Request<Body>, Status> {
    let (mut head, body) = request.into_parts();
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    for name in [AUTHORIZATION, USER_AGENT] {
        if let Some(value) = head.headers.remove(&name) {
            headers.insert(name, value);
        }
    }
    if let Some(value) = head.headers.get(TIMEOUT) {
        headers.insert("grpc-timeout", timeout(value)?);
    }
    head.headers = headers;
    head.version = Version::HTTP_2;
    Ok(Request::from_parts(head, upload(body, (wrapping, method.input()), limit, Arc::clone(wrong))))
}

/// A deadline in gRPC's words, which have 8 digits at most.
fn timeout(value: &HeaderValue) -> Result<HeaderValue, Status> {
    let digits = value.to_str().ok().filter(|digits| digits.len() <= 10);
    let ms = digits.and_then(|digits| digits.parse::<u64>().ok());
    let text = ms.map(|ms| if ms < 100_000_000 { format!("{ms}m") } else { format!("{}S", ms / 1000) });
    text.and_then(|text| HeaderValue::try_from(text).ok()).ok_or_else(|| {
        let problem = format!("{value:?} is not a number of milliseconds, 10 digits at most");
        Invalid { field: TIMEOUT.to_owned(), problem, over_limit: false }.into()
    })
}

/// The JSON of an answer that is one message.
async fn whole(answer: Result<WebResponse, Status>, message: MessageDescriptor) -> Result<Vec<u8>, Status> {
    let mut answer = answer?;
    let first = answer.next().await?;
    let json = first.and_then(|first| schema::json(message, &first, 0)).ok_or_else(unreadable)?;
    // How the call ended comes behind the message.
    answer.next().await?;
    Ok(json)
}

fn unreadable() -> Status {
    leader_lost("the answer can't be read: another version of the server may have given it".to_owned())
}

/// The messages of a stream as they come, each in an envelope, and one that says how it ended.
fn stream(
    answer: Result<WebResponse, Status>,
    message: MessageDescriptor,
    translator: Arc<Translator>,
) -> Body {
    let envelopes = unfold(Some(answer), move |answer| {
        let (message, translator) = (message.clone(), Arc::clone(&translator));
        async move {
            let (envelope, rest) = match next(answer?, &message, &translator.envelopes).await {
                Ok(Some((envelope, answer))) => (envelope, Some(Ok(answer))),
                Ok(None) => (end(&json!({})), None),
                Err(status) => (end(&json!({ "error": shown(&status, &translator.schema) })), None),
            };
            Some((Ok::<_, Infallible>(Frame::data(envelope)), rest))
        }
    });
    Body::new(StreamBody::new(envelopes))
}

/// The next message of an answer, and what is left of it; none if it has ended.
async fn next(
    answer: Result<WebResponse, Status>,
    message: &MessageDescriptor,
    envelopes: &Envelopes,
) -> Result<Option<(Bytes, WebResponse)>, Status> {
    let mut answer = answer?;
    let Some(bytes) = answer.next().await? else { return Ok(None) };
    let envelope = envelopes.of(message, bytes).ok_or_else(unreadable)?;
    Ok(Some((envelope, answer)))
}
