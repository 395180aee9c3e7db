//! Converts the body of a Connect request, or of a compressed gRPC request, to a plain gRPC request body.
//!
//! Invariants: the body is read lazily, when the service polls the body, so a caller that fails
//! authentication cannot make the server buffer it.

use std::io;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use bbq_api::buffers::{Reservation, SMALL_REQUEST_BYTES};
use bbq_api::local::PREFIX_LEN;
use bbq_api::reason::Reason;
use bbq_api::status::{InvalidField, oversize};
use bbq_limits::FairSemaphore;
use bbq_types::{FairShare, Owner};
use bytes::Bytes;
use futures_util::stream::try_unfold;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost_reflect::MessageDescriptor;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

use super::bounds::{self, RequestBounds};
use super::buffers::{CallBuffers, UNRESERVED_BYTES_MAX};
use super::gzip;
use super::response::envelope;
use super::schema::json_to_grpc_message;

/// The size of the largest request that is converted directly on the async runtime, in bytes. Converting a
/// larger request there would delay other tasks, including Raft heartbeats.
const INLINE_CONVERSION_BYTES_MAX: usize = 16 << 10;

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// The flags of an envelope whose message is compressed.
const COMPRESSED_FLAG: u8 = 1;

/// Converts all large requests on its one blocking thread, so that each reuses the memory of the last. The allocator
/// keeps freed memory for the thread's arena, so the threads of a pool would each add a conversion's peak.
static CONVERTER: LazyLock<io::Result<Runtime>> =
    LazyLock::new(|| Builder::new_current_thread().max_blocking_threads(1).thread_name("bbq-json").build());
/// One large request at a time is given to [`CONVERTER`]. The token names take turns.
static CONVERSION_LOCK: LazyLock<FairSemaphore<Owner>> =
    LazyLock::new(|| FairSemaphore::new(FairShare::new(1)));
/// How long a request waits for its turn. The upload layer would take a much longer wait for a pause of the client.
const CONVERSION_WAIT_MAX: Duration = Duration::from_secs(10);

/// Records a conversion error, so that this node can put it in the response. The leader cannot report the
/// error for a forwarded call, because it sees only an aborted upload.
pub(super) type ErrorSlot = Arc<OnceLock<Status>>;

/// How the messages of a call are encoded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Codec {
    Json,
    Proto,
}

/// How the messages of a call are framed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// The body is the message, for unary calls.
    None,
    /// Connect envelopes, for streaming calls.
    Envelope,
}

/// The expected form and size of a request.
pub(super) struct ConnectRequest {
    pub(super) codec: Codec,
    pub(super) framing: Framing,
    /// Whether the request's message may be compressed.
    pub(super) is_gzip: bool,
    pub(super) descriptor: MessageDescriptor,
    /// Its `content-length`.
    pub(super) declared_bytes: Option<usize>,
    pub(super) bounds: RequestBounds,
    /// Covers the request, and then the converted message.
    pub(super) reservation: Reservation,
}

struct BodyReader {
    /// `None` once the message has been handed on.
    body: Option<Body>,
    request: ConnectRequest,
    buffer: Vec<u8>,
    buffers: Arc<CallBuffers>,
    reserved_bytes: usize,
}

/// Wraps a request body in a body that yields the equivalent gRPC message.
pub(super) fn to_grpc_body(
    body: Body,
    request: ConnectRequest,
    buffers: Arc<CallBuffers>,
    error_slot: ErrorSlot,
) -> Body {
    if request.codec == Codec::Proto && request.framing == Framing::Envelope && !request.is_gzip {
        // These envelopes are gRPC's messages.
        return body;
    }
    let reader = BodyReader {
        body: Some(body),
        request,
        buffer: Vec::new(),
        buffers,
        reserved_bytes: UNRESERVED_BYTES_MAX,
    };
    let frames = try_unfold(Box::new(reader), move |reader| {
        let error_slot = Arc::clone(&error_slot);
        async move { reader.next_frame().await.inspect_err(|status| _ = error_slot.set(status.clone())) }
    });
    Body::new(StreamBody::new(frames))
}

impl BodyReader {
    /// Reads one chunk of the body, and returns a frame and the reader for the rest. The frame is empty until
    /// the body is complete, and then holds the whole gRPC message. Empty frames reset the upload idle timer.
    async fn next_frame(mut self: Box<Self>) -> Result<Option<(Frame<Bytes>, Box<Self>)>, Status> {
        let Some(body) = &mut self.body else { return Ok(None) };
        // Before the first read, which would tell a client with `expect: 100-continue` to send the body.
        if self.request.declared_bytes > Some(self.request.bounds.bytes) {
            return Err(oversize(self.request.bounds.bytes));
        }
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
        let ConnectRequest { declared_bytes, bounds: RequestBounds { bytes: limit, .. }, .. } = self.request;
        if length > limit {
            return Err(oversize(limit));
        }
        if length > self.reserved_bytes {
            let bytes = declared_bytes.unwrap_or(length.next_power_of_two()).clamp(length, limit);
            // Nothing accounts for the buffer while it waits for more. A large request of unknown length therefore
            // waits only once, for all that it can need.
            let is_bounded = declared_bytes.is_some() || bytes as u64 <= SMALL_REQUEST_BYTES;
            let bytes_after_wait = if is_bounded { bytes } else { limit };
            let reserved = self.buffers.reserve_request(&self.request.reservation, bytes, bytes_after_wait);
            // Boxed to keep the future of every call small.
            self.reserved_bytes = Box::pin(reserved).await.map_err(|rejection| rejection.status())?;
            self.buffer.reserve_exact(self.reserved_bytes - self.buffer.len());
        }
        Ok(())
    }

    async fn into_grpc_message(mut self: Box<Self>) -> Result<(Frame<Bytes>, Box<Self>), Status> {
        let inflated_bytes = if self.is_compressed() { gzip::declared_length(&self.buffer)? } else { 0 };
        let length = self.buffer.len().max(inflated_bytes);
        if length > self.request.bounds.bytes {
            return Err(oversize(self.request.bounds.bytes));
        }
        if length > self.reserved_bytes {
            self.buffer.shrink_to_fit();
            let reserved = self.buffers.reserve_request(&self.request.reservation, length, length);
            Box::pin(reserved).await.map_err(|rejection| rejection.status())?;
        }
        if length <= INLINE_CONVERSION_BYTES_MAX {
            return self.convert();
        }
        self.buffer.shrink_to_fit();
        self.request.reservation.shrink_to(length as u64);
        let owner = self.buffers.owner().await.map_err(|rejection| rejection.status())?;
        let permit = timeout(CONVERSION_WAIT_MAX, CONVERSION_LOCK.acquire(&owner, 1)).await.map_err(|_| {
            Reason::TooManyUploads.status(format!(
                "the request has waited {CONVERSION_WAIT_MAX:?} for the conversion of others; send fewer large \
                 requests at a time, or use gRPC"
            ))
        })?;
        let converter = CONVERTER.as_ref().map_err(|error| Status::internal(error.to_string()))?;
        let conversion = converter.spawn_blocking(move || {
            let _permit = permit;
            self.convert()
        });
        conversion.await.unwrap_or_else(|error| Err(Status::from_error(error.into())))
    }

    /// An envelope says so itself, and an empty body is never compressed.
    fn is_compressed(&self) -> bool {
        let first = self.buffer.first();
        self.request.is_gzip
            && first.is_some_and(|&flags| self.request.framing == Framing::None || flags == COMPRESSED_FLAG)
    }

    fn convert(mut self: Box<Self>) -> Result<(Frame<Bytes>, Box<Self>), Status> {
        let is_compressed = self.is_compressed();
        let buffer = Bytes::from(std::mem::take(&mut self.buffer));
        let ConnectRequest { codec, framing, descriptor, .. } = &self.request;
        let mut message = match framing {
            Framing::None => buffer,
            Framing::Envelope => strip_envelope(buffer, is_compressed)?,
        };
        if is_compressed {
            message = gzip::inflate(&message)?.into();
        }
        let converted = match codec {
            Codec::Proto => envelope(0, &message),
            Codec::Json => {
                // `curl -d @FILE` sends the mark that some editors write (RFC 8259, section 8.1).
                if message.starts_with(BYTE_ORDER_MARK) {
                    message = message.slice(BYTE_ORDER_MARK.len()..);
                }
                bounds::check(descriptor, &message, self.request.bounds)?;
                json_to_grpc_message(descriptor, message)?
            }
        };
        Ok((Frame::data(converted), self))
    }
}

/// Extracts the message from a body that must consist of exactly one envelope.
fn strip_envelope(mut buffer: Bytes, is_compressed: bool) -> Result<Bytes, Status> {
    let invalid_request = |problem: &str| Err(InvalidField::new("request", problem).into());
    let Some((&[flags, ref length @ ..], json)) = buffer.split_first_chunk::<PREFIX_LEN>() else {
        return invalid_request("must be an envelope: a byte of flags, 4 bytes of length, JSON");
    };
    if flags != 0 && !is_compressed {
        return invalid_request("the envelope flags must be 0, or 1 with `connect-content-encoding: gzip`");
    }
    if usize::try_from(u32::from_be_bytes(*length)) != Ok(json.len()) {
        return invalid_request("must be exactly one envelope of the declared length");
    }
    Ok(buffer.split_off(PREFIX_LEN))
}
