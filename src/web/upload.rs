//! A request on its way in: JSON until its end, then one message as gRPC frames it.
//!
//! It is read only when whoever answers the call asks for it. So nobody fills memory who may not call.

use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use futures_util::stream::try_unfold;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost_reflect::MessageDescriptor;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;

use super::schema::{HEAD, framed};
use crate::service::status::{Invalid, oversize, too_many_parts};

/// The most values in a request. An empty object is 3 bytes of JSON, and over 100 in memory.
const VALUES_MAX: usize = 100_000;
/// A larger request takes long enough to hold up others, the cluster's heartbeats among them.
const SMALL_MAX: usize = 16 << 10;

/// Large requests are translated one at a time, on another thread.
static TURN: Semaphore = Semaphore::const_new(1);

/// The request's error, once it is known. Another node only sees that the upload broke off.
pub(super) type Wrong = Arc<OnceLock<Status>>;

/// How the JSON comes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wrapping {
    /// As it is.
    None,
    /// Behind a byte of flags and its length.
    Envelope,
}

struct UploadReader {
    body: Body,
    read: BytesMut,
    limit: usize,
    wrapping: Wrapping,
    message: MessageDescriptor,
}

/// The request as it goes on.
pub(super) fn upload(
    body: Body,
    (wrapping, message): (Wrapping, MessageDescriptor),
    limit: usize,
    wrong: Wrong,
) -> Body {
    let reading = UploadReader { body, read: BytesMut::new(), limit, wrapping, message };
    let frames = try_unfold(Some(reading), move |reading| {
        let wrong = Arc::clone(&wrong);
        async move {
            let Some(reading) = reading else { return Ok(None) };
            let next = reading.next().await;
            next.map(Some).inspect_err(|status| _ = wrong.set(status.clone()))
        }
    });
    Body::new(StreamBody::new(frames))
}

impl UploadReader {
    /// An empty frame for each part that comes, which shows that something does. The last one has the message.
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
        let turn = TURN.acquire().await;
        let translated = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            self.message()
        });
        translated.await.unwrap_or_else(|error| Err(Status::from_error(error.into())))
    }

    fn message(&self) -> Result<Bytes, Status> {
        let json = match self.wrapping {
            Wrapping::None => &self.read[..],
            Wrapping::Envelope => unwrap(&self.read)?,
        };
        if values(json) > VALUES_MAX {
            return Err(too_many_parts(VALUES_MAX));
        }
        framed(self.message.clone(), json)
    }
}

/// About how many values there are: the commas and opening brackets outside of strings.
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

/// The JSON of the one envelope that a request is.
fn unwrap(read: &[u8]) -> Result<&[u8], Status> {
    let wrong = |problem: &str| {
        Err(Invalid { field: "request".to_owned(), problem: problem.to_owned(), over_limit: false }.into())
    };
    let Some((&[flags, ref length @ ..], json)) = read.split_first_chunk::<HEAD>() else {
        return wrong("it must be an envelope: a byte of flags, 4 bytes of length, JSON");
    };
    if flags != 0 {
        return wrong("the flags of its envelope must be 0: it can't be compressed");
    }
    if usize::try_from(u32::from_be_bytes(*length)) != Ok(json.len()) {
        return wrong("it must be one envelope, as long as that says");
    }
    Ok(json)
}
