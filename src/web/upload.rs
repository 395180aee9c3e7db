//! Converts a JSON request body to a gRPC request body.
//!
//! Invariants: the JSON is read lazily, when the service polls the body, so a caller that fails
//! authentication cannot make the server buffer it.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use futures_util::stream::try_unfold;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost_reflect::MessageDescriptor;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;

use super::schema::{PREFIX_LEN, framed};
use crate::service::status::{InvalidField, oversize, too_many_fields};

/// The maximum number of JSON values in a request. An empty object takes 3 bytes, but over 100 in memory.
const VALUES_MAX: usize = 100_000;
/// Converting a larger request on the async runtime would delay other tasks, including Raft heartbeats.
const SMALL_MAX: usize = 16 << 10;

/// Large requests are converted one at a time, on the blocking thread pool.
static CONVERSION: Semaphore = Semaphore::const_new(1);

/// Records a conversion error, because a leader that the call is forwarded to only sees an aborted upload.
pub(super) type ErrorSlot = Arc<OnceLock<Status>>;

/// How the JSON is framed in the request body.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Framing {
    /// Plain JSON, for unary calls.
    None,
    /// One Connect envelope, for streaming calls.
    Envelope,
}

struct UploadReader {
    body: Body,
    read: BytesMut,
    limit: usize,
    framing: Framing,
    message: MessageDescriptor,
}

/// Wraps `body` so that it yields one gRPC message.
pub(super) fn upload(
    body: Body,
    (framing, message): (Framing, MessageDescriptor),
    limit: usize,
    error_slot: ErrorSlot,
) -> Body {
    let reading = UploadReader { body, read: BytesMut::new(), limit, framing, message };
    let frames = try_unfold(Some(reading), move |reading| {
        let error_slot = Arc::clone(&error_slot);
        async move {
            let Some(reading) = reading else { return Ok(None) };
            let next = reading.next().await;
            next.map(Some).inspect_err(|status| _ = error_slot.set(status.clone()))
        }
    });
    Body::new(StreamBody::new(frames))
}

impl UploadReader {
    /// Yields an empty frame per chunk, which resets the upload idle timer, and finally the whole message.
    async fn next(mut self) -> Result<(Frame<Bytes>, Option<Self>), Status> {
        let Some(frame) = self.body.frame().await else {
            return Ok((Frame::data(self.finish().await?), None));
        };
        if let Ok(data) = frame?.into_data() {
            if self.read.len() + data.len() > self.limit {
                return Err(oversize(self.limit));
            }
            self.read.extend_from_slice(&data);
        }
        Ok((Frame::data(Bytes::new()), Some(self)))
    }

    async fn finish(self) -> Result<Bytes, Status> {
        if self.read.len() <= SMALL_MAX {
            return self.message();
        }
        let permit = CONVERSION.acquire().await;
        let translated = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            self.message()
        });
        translated.await.unwrap_or_else(|error| Err(Status::from_error(error.into())))
    }

    fn message(&self) -> Result<Bytes, Status> {
        let json = match self.framing {
            Framing::None => &self.read[..],
            Framing::Envelope => unwrap(&self.read)?,
        };
        if values(json) > VALUES_MAX {
            return Err(too_many_fields(VALUES_MAX));
        }
        framed(self.message.clone(), json)
    }
}

/// Estimates the number of values by counting commas and opening brackets outside strings.
fn values(json: &[u8]) -> usize {
    let (mut count, mut is_string, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_string = !is_string,
            b',' | b'[' | b'{' if !is_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Extracts the JSON from a body that must consist of exactly one envelope.
fn unwrap(read: &[u8]) -> Result<&[u8], Status> {
    let error_slot = |problem: &str| Err(InvalidField::new("request", problem).into());
    let Some((&[flags, ref length @ ..], json)) = read.split_first_chunk::<PREFIX_LEN>() else {
        return error_slot("must be an envelope: a byte of flags, 4 bytes of length, JSON");
    };
    if flags != 0 {
        return error_slot("the envelope flags must be 0; compression is not supported");
    }
    if usize::try_from(u32::from_be_bytes(*length)) != Ok(json.len()) {
        return error_slot("must be exactly one envelope of the declared length");
    }
    Ok(json)
}
