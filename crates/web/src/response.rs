//! Converts gRPC responses to the Connect protocol: messages, stream envelopes and errors.
//!
//! An envelope is one byte of flags, a 4-byte big-endian length, and a message. Recent large envelopes are cached,
//! because all browser tabs that watch the same queues receive identical `WatchStats` reports.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bbq_api::local::PREFIX_LEN;
use bbq_api::reason::Reason;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use prost::Message as _;
use prost_reflect::MessageDescriptor;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::escape;
use super::schema::{Schema, protobuf_to_json};

const END_OF_STREAM_FLAG: u8 = 2;
/// The maximum number of cached envelopes.
const CACHE_ENTRIES_MAX: usize = 8;
/// Envelopes are cached only for protobuf messages whose size in bytes is in this range.
const CACHEABLE_SIZES: std::ops::Range<usize> = 4 << 10..1 << 20;

/// Builds envelopes, and caches the most recent large ones.
#[derive(Default)]
pub(super) struct EnvelopeCache {
    /// The message type, the protobuf bytes and the envelope, newest first.
    cache: Mutex<VecDeque<(MessageDescriptor, Bytes, Bytes)>>,
}

impl EnvelopeCache {
    /// Returns the envelope for a message, or `None` if the message cannot be decoded.
    pub(super) fn get_or_build(&self, descriptor: &MessageDescriptor, bytes: Bytes) -> Option<Bytes> {
        if !CACHEABLE_SIZES.contains(&bytes.len()) {
            return protobuf_to_json(descriptor.clone(), &bytes, PREFIX_LEN).map(json_envelope);
        }
        let is_match = |(cached_descriptor, cached_bytes, _): &&(_, Bytes, _)| {
            cached_descriptor == descriptor && *cached_bytes == bytes
        };
        let lock_cache = || self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let cached_envelope = lock_cache().iter().find(is_match).map(|(.., envelope)| envelope.clone());
        if cached_envelope.is_some() {
            return cached_envelope;
        }
        let envelope = json_envelope(protobuf_to_json(descriptor.clone(), &bytes, PREFIX_LEN)?);
        let mut cache = lock_cache();
        cache.truncate(CACHE_ENTRIES_MAX - 1);
        cache.push_front((descriptor.clone(), bytes, envelope.clone()));
        Some(envelope)
    }
}

/// Builds the end-of-stream envelope.
pub(super) fn end_of_stream_envelope(json: &serde_json::Value) -> Bytes {
    envelope(END_OF_STREAM_FLAG, json.to_string().as_bytes())
}

/// Copies `message` into an envelope. With `flags` 0, that is also a gRPC message.
pub(super) fn envelope(flags: u8, message: &[u8]) -> Bytes {
    finish_envelope(flags, message.len(), [&[0; PREFIX_LEN], message].concat())
}

/// Makes an envelope of the result of [`protobuf_to_json`]. Its length is the one that the client will see.
fn json_envelope(json: Vec<u8>) -> Bytes {
    finish_envelope(0, escape::finished_len(&json[PREFIX_LEN..]), json)
}

/// Fills in the prefix that was reserved at the start of `envelope`.
fn finish_envelope(flags: u8, length: usize, mut envelope: Vec<u8>) -> Bytes {
    let length = u32::try_from(length).unwrap_or(u32::MAX);
    envelope[0] = flags;
    envelope[1..PREFIX_LEN].copy_from_slice(&length.to_be_bytes());
    envelope.into()
}

/// Builds the response for a failed unary call.
pub(super) fn error_response(status: &Status, schema: &Schema) -> Response<Body> {
    let error = error_json(status, schema);
    // serde_json sorts keys, which would put the message behind the long details.
    let text = format!(
        r#"{{"code":{},"message":{},"details":{}}}"#,
        error["code"], error["message"], error["details"]
    );
    let mut response = Response::new(Body::new(Full::new(Bytes::from(text))));
    *response.status_mut() = match Reason::from_status(status) {
        // Their code would give 429, which HTTP libraries retry. Connect clients read the code from the body.
        Some(Reason::RequestTooLarge | Reason::LimitExceeded) => StatusCode::PAYLOAD_TOO_LARGE,
        Some(_) | None => connect_code(status.code()).1,
    };
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    // Status 429 alone does not tell a busy server from a full queue.
    if let Some(delay) = status.get_details_retry_info().and_then(|info| info.retry_delay) {
        response.headers_mut().insert(RETRY_AFTER, delay.as_secs().max(1).into());
    }
    response
}

/// Converts a status to a Connect error. Each detail is included as base64 and as JSON.
pub(super) fn error_json(status: &Status, schema: &Schema) -> Value {
    let details = tonic_types::pb::Status::decode(status.details()).unwrap_or_default().details;
    let details = details.iter().map(|detail| {
        let name = detail.type_url.rsplit('/').next().unwrap_or_default();
        let value = STANDARD_NO_PAD.encode(&detail.value);
        json!({ "type": name, "value": value, "debug": schema.error_detail_to_json(name, &detail.value) })
    });
    let details: Vec<_> = details.collect();
    json!({ "code": connect_code(status.code()).0, "message": status.message(), "details": details })
}

/// The Connect name and the HTTP status of a gRPC code.
fn connect_code(code: Code) -> (&'static str, StatusCode) {
    match code {
        Code::Ok | Code::Unknown => ("unknown", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Cancelled => ("canceled", StatusCode::REQUEST_TIMEOUT),
        Code::InvalidArgument => ("invalid_argument", StatusCode::BAD_REQUEST),
        Code::DeadlineExceeded => ("deadline_exceeded", StatusCode::GATEWAY_TIMEOUT),
        Code::NotFound => ("not_found", StatusCode::NOT_FOUND),
        Code::AlreadyExists => ("already_exists", StatusCode::CONFLICT),
        Code::PermissionDenied => ("permission_denied", StatusCode::FORBIDDEN),
        Code::ResourceExhausted => ("resource_exhausted", StatusCode::TOO_MANY_REQUESTS),
        Code::FailedPrecondition => ("failed_precondition", StatusCode::BAD_REQUEST),
        Code::Aborted => ("aborted", StatusCode::CONFLICT),
        Code::OutOfRange => ("out_of_range", StatusCode::BAD_REQUEST),
        Code::Unimplemented => ("unimplemented", StatusCode::NOT_IMPLEMENTED),
        Code::Internal => ("internal", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unavailable => ("unavailable", StatusCode::SERVICE_UNAVAILABLE),
        Code::DataLoss => ("data_loss", StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unauthenticated => ("unauthenticated", StatusCode::UNAUTHORIZED),
    }
}

#[cfg(test)]
mod tests {
    use bbq_api::proto;

    use super::super::schema::Schema;
    use super::*;

    #[test]
    fn only_an_error_that_will_pass_has_retry_after() {
        let response = |status| error_response(&status, &Schema::new().unwrap());
        assert_eq!(response(bbq_api::status::no_leader("electing")).headers()[RETRY_AFTER], "1");
        assert!(!response(bbq_api::status::oversize(1)).headers().contains_key(RETRY_AFTER));
    }

    #[test]
    fn control_characters_grow_only_when_they_are_sent() {
        let report = Schema::new().unwrap().method("/bbq.v1.AdminService/WatchStats").unwrap().output();
        let name = ('\0'..='"').collect::<String>().repeat(100);
        let queues = vec![proto::QueueReport { queue: name.clone(), ..Default::default() }];
        let bytes = proto::WatchStatsResponse { queues, ..Default::default() }.encode_to_vec();
        let held = EnvelopeCache::default().get_or_build(&report, bytes.into()).unwrap();
        assert!(held.len() < 2 * name.len());
        let expected = json!({ "queues": [{ "queue": name }] }).to_string();
        assert_eq!(escape::finish(held, PREFIX_LEN), envelope(0, expected.as_bytes()));
    }

    #[test]
    fn the_same_report_is_translated_once() {
        let schema = Schema::new().unwrap();
        let report = schema.method("/bbq.v1.AdminService/WatchStats").unwrap().output();
        let queue = |name: &str| proto::QueueReport { queue: name.to_owned(), ..Default::default() };
        let bytes = |name: &str| {
            let queues = vec![queue(name); 1000];
            Bytes::from(proto::WatchStatsResponse { queues, ..Default::default() }.encode_to_vec())
        };
        let envelopes = EnvelopeCache::default();
        let first = envelopes.get_or_build(&report, bytes("a")).unwrap();
        assert_eq!(envelopes.get_or_build(&report, bytes("a")).unwrap().as_ptr(), first.as_ptr());
        assert_ne!(envelopes.get_or_build(&report, bytes("b")).unwrap(), first);
        for n in 0..100 {
            envelopes.get_or_build(&report, bytes(&n.to_string())).unwrap();
        }
        assert_eq!(envelopes.cache.lock().unwrap().len(), CACHE_ENTRIES_MAX);
    }
}
