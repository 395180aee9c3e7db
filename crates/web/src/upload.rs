//! Converts a JSON request body to a gRPC request body.
//!
//! Invariants: the JSON is read lazily, when the service polls the body, so a caller that fails
//! authentication cannot make the server buffer it.

use std::sync::{Arc, OnceLock};

use bbq_api::local::PREFIX_LEN;
use bbq_api::status::{InvalidField, oversize, too_many_fields};
use bbq_limits::Permit;
use bbq_types::Owner;
use bytes::Bytes;
use futures_util::stream::try_unfold;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost_reflect::MessageDescriptor;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;

use super::buffers::{CallBuffers, SMALL_BYTES};
use super::schema::json_to_grpc_message;

/// The maximum number of JSON values in a request. An empty object takes 3 bytes as JSON, but over 100 bytes
/// in memory.
const VALUES_MAX: usize = 100_000;
/// The size of the largest request that is converted directly on the async runtime, in bytes. Converting a
/// larger request there would delay other tasks, including Raft heartbeats.
const INLINE_CONVERSION_BYTES_MAX: usize = 16 << 10;

/// Ensures that only one large request at a time is converted on the blocking thread pool.
static CONVERSION_LOCK: Semaphore = Semaphore::const_new(1);

/// Records a conversion error, so that this node can put it in the response. The leader cannot report the
/// error for a forwarded call, because it sees only an aborted upload.
pub(super) type ErrorSlot = Arc<OnceLock<Status>>;

/// How the JSON is framed in the request body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// Plain JSON, for unary calls.
    None,
    /// One Connect envelope, for streaming calls.
    Envelope,
}

/// The expected form and size of a JSON request.
pub(super) struct JsonRequest {
    pub(super) framing: Framing,
    pub(super) descriptor: MessageDescriptor,
    /// Its `content-length`.
    pub(super) declared_bytes: Option<usize>,
    /// Its maximum size, in bytes.
    pub(super) limit: usize,
}

struct JsonBodyReader {
    /// `None` once the message has been handed on.
    body: Option<Body>,
    request: JsonRequest,
    buffer: Vec<u8>,
    buffers: Arc<CallBuffers>,
    /// Covers `buffer`, and then the converted message until the upload layer has admitted it.
    permit: Option<Permit<Owner>>,
    reserved_bytes: usize,
}

/// Wraps a JSON request body in a body that yields the equivalent gRPC message.
pub(super) fn json_to_grpc_body(
    body: Body,
    request: JsonRequest,
    buffers: Arc<CallBuffers>,
    error_slot: ErrorSlot,
) -> Body {
    let reader = JsonBodyReader {
        body: Some(body),
        request,
        buffer: Vec::new(),
        buffers,
        permit: None,
        reserved_bytes: SMALL_BYTES,
    };
    let frames = try_unfold(Box::new(reader), move |reader| {
        let error_slot = Arc::clone(&error_slot);
        async move { reader.next_frame().await.inspect_err(|status| _ = error_slot.set(status.clone())) }
    });
    Body::new(StreamBody::new(frames))
}

impl JsonBodyReader {
    /// Reads one chunk of the JSON, and returns a frame and the reader for the rest. The frame is empty until
    /// the JSON is complete, and then holds the whole gRPC message. Empty frames reset the upload idle timer.
    async fn next_frame(mut self: Box<Self>) -> Result<Option<(Frame<Bytes>, Box<Self>)>, Status> {
        let Some(body) = &mut self.body else { return Ok(None) };
        let Some(frame) = body.frame().await else {
            self.body = None;
            return self.into_grpc_message().await.map(Some);
        };
        if let Ok(data) = frame?.into_data() {
            self.reserve(self.buffer.len() + data.len()).await?;
            self.buffer.extend_from_slice(&data);
        }
        Ok(Some((Frame::data(Bytes::new()), self)))
    }

    /// Makes sure that the buffer may grow to `length`.
    async fn reserve(&mut self, length: usize) -> Result<(), Status> {
        let JsonRequest { declared_bytes, limit, .. } = self.request;
        if length > limit {
            return Err(oversize(limit));
        }
        if length > self.reserved_bytes {
            // A known length is reserved at once, so that concurrent uploads do not all fail halfway.
            self.reserved_bytes = declared_bytes.unwrap_or(length.next_power_of_two()).clamp(length, limit);
            self.permit = None;
            self.permit = Some(self.buffers.reserve_request(self.reserved_bytes).await?);
            self.buffer.reserve_exact(self.reserved_bytes - self.buffer.len());
        }
        Ok(())
    }

    async fn into_grpc_message(self: Box<Self>) -> Result<(Frame<Bytes>, Box<Self>), Status> {
        if self.buffer.len() <= INLINE_CONVERSION_BYTES_MAX {
            return self.convert();
        }
        let permit = CONVERSION_LOCK.acquire().await;
        let conversion = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            self.convert()
        });
        conversion.await.unwrap_or_else(|error| Err(Status::from_error(error.into())))
    }

    fn convert(mut self: Box<Self>) -> Result<(Frame<Bytes>, Box<Self>), Status> {
        let buffer = std::mem::take(&mut self.buffer);
        let json = match self.request.framing {
            Framing::None => &buffer[..],
            Framing::Envelope => strip_envelope(&buffer)?,
        };
        if estimate_value_count(json) > VALUES_MAX {
            return Err(too_many_fields(VALUES_MAX));
        }
        Ok((Frame::data(json_to_grpc_message(self.request.descriptor.clone(), json)?), self))
    }
}

/// Estimates the number of values by counting commas and opening brackets outside strings.
fn estimate_value_count(json: &[u8]) -> usize {
    let mut count = 0;
    let mut in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Extracts the JSON from a body that must consist of exactly one envelope.
fn strip_envelope(buffer: &[u8]) -> Result<&[u8], Status> {
    let invalid_request = |problem: &str| Err(InvalidField::new("request", problem).into());
    let Some((&[flags, ref length @ ..], json)) = buffer.split_first_chunk::<PREFIX_LEN>() else {
        return invalid_request("must be an envelope: a byte of flags, 4 bytes of length, JSON");
    };
    if flags != 0 {
        return invalid_request("the envelope flags must be 0; compression is not supported");
    }
    if usize::try_from(u32::from_be_bytes(*length)) != Ok(json.len()) {
        return invalid_request("must be exactly one envelope of the declared length");
    }
    Ok(json)
}
