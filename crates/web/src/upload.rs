//! Converts a JSON request body to a gRPC request body.
//!
//! Invariants: the JSON is read lazily, when the service polls the body, so a caller that fails
//! authentication cannot make the server buffer it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bbq_api::local::PREFIX_LEN;
use bbq_api::reason::Reason;
use bbq_api::status::{InvalidField, oversize, too_many_fields};
use bytes::{Bytes, BytesMut};
use futures_util::stream::try_unfold;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost_reflect::MessageDescriptor;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;

use super::schema::json_to_grpc_message;

/// The maximum number of JSON values in a request. An empty object takes 3 bytes as JSON, but over 100 bytes
/// in memory.
const VALUES_MAX: usize = 100_000;
/// The size of the largest request that is converted directly on the async runtime, in bytes. Converting a
/// larger request there would delay other tasks, including Raft heartbeats.
const INLINE_CONVERSION_BYTES_MAX: usize = 16 << 10;

/// Ensures that only one large request at a time is converted on the blocking thread pool.
static CONVERSION_LOCK: Semaphore = Semaphore::const_new(1);

/// The size of all large JSON bodies in memory, in bytes. The upload layer sees a request only after its
/// conversion, and on a follower not at all.
static BUFFERED_BYTES: AtomicUsize = AtomicUsize::new(0);

/// One request's part of [`BUFFERED_BYTES`].
#[derive(Default)]
struct BufferedBytes(usize);

impl BufferedBytes {
    /// Raises the part to `len`, unless all parts would then exceed one and a half requests of `limit` bytes.
    fn grow_to(&mut self, len: usize, limit: usize) -> Result<(), Status> {
        let added = len - std::mem::replace(&mut self.0, len);
        let total_max = limit + limit / 2;
        if BUFFERED_BYTES.fetch_add(added, Ordering::Relaxed) + added <= total_max {
            return Ok(());
        }
        Err(Reason::TooManyUploads.status(format!(
            "the JSON requests in flight exceed {total_max} bytes; send fewer large requests at a time, or \
             use gRPC"
        )))
    }
}

impl Drop for BufferedBytes {
    fn drop(&mut self) {
        BUFFERED_BYTES.fetch_sub(self.0, Ordering::Relaxed);
    }
}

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

struct JsonBodyReader {
    body: Body,
    buffer: BytesMut,
    counted: BufferedBytes,
    limit: usize,
    framing: Framing,
    descriptor: MessageDescriptor,
}

/// Wraps a JSON request body in a body that yields the equivalent gRPC message.
pub(super) fn json_to_grpc_body(
    body: Body,
    (framing, descriptor): (Framing, MessageDescriptor),
    limit: usize,
    error_slot: ErrorSlot,
) -> Body {
    let reader = JsonBodyReader {
        body,
        buffer: BytesMut::new(),
        counted: BufferedBytes::default(),
        limit,
        framing,
        descriptor,
    };
    let frames = try_unfold(Some(reader), move |reader| {
        let error_slot = Arc::clone(&error_slot);
        async move {
            let Some(reader) = reader else { return Ok(None) };
            let next = reader.next_frame().await;
            next.map(Some).inspect_err(|status| _ = error_slot.set(status.clone()))
        }
    });
    Body::new(StreamBody::new(frames))
}

impl JsonBodyReader {
    /// Reads one chunk of the JSON, and returns a frame and the reader for the rest. The frame is empty until
    /// the JSON is complete, and then holds the whole gRPC message. Empty frames reset the upload idle timer.
    async fn next_frame(mut self) -> Result<(Frame<Bytes>, Option<Self>), Status> {
        let Some(frame) = self.body.frame().await else {
            return Ok((Frame::data(self.into_grpc_message().await?), None));
        };
        if let Ok(data) = frame?.into_data() {
            let len = self.buffer.len() + data.len();
            if len > self.limit {
                return Err(oversize(self.limit));
            }
            if len > INLINE_CONVERSION_BYTES_MAX {
                self.counted.grow_to(len, self.limit)?;
            }
            self.buffer.extend_from_slice(&data);
        }
        Ok((Frame::data(Bytes::new()), Some(self)))
    }

    async fn into_grpc_message(self) -> Result<Bytes, Status> {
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

    fn convert(&self) -> Result<Bytes, Status> {
        let json = match self.framing {
            Framing::None => &self.buffer[..],
            Framing::Envelope => strip_envelope(&self.buffer)?,
        };
        if estimate_value_count(json) > VALUES_MAX {
            return Err(too_many_fields(VALUES_MAX));
        }
        json_to_grpc_message(self.descriptor.clone(), json)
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
