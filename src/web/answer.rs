//! An answer on its way out: the messages of a gRPC response, one by one, and how it ended.

use bytes::{Buf as _, Bytes, BytesMut};
use http::Response;
use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::{Code, Status};

use super::schema::HEAD;
use crate::service::status::leader_lost;

pub(super) struct WebResponse {
    body: Body,
    read: BytesMut,
}

impl WebResponse {
    /// The answer that begins with this response, unless it is a refusal.
    pub(super) fn new(response: Response<Body>) -> Result<Self, Status> {
        if let Some(status) = Status::from_header_map(response.headers())
            && status.code() != Code::Ok
        {
            return Err(status);
        }
        Ok(Self { body: response.into_body(), read: BytesMut::new() })
    }

    /// The next message; none at the end. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(message) = self.message() {
                return Ok(Some(message));
            }
            let Some(frame) = self.body.frame().await else {
                return Err(leader_lost(
                    "the answer broke off; the call may have been carried out".to_owned(),
                ));
            };
            match frame?.into_data() {
                Ok(data) => self.read.extend_from_slice(&data),
                Err(last) => {
                    let status = last.trailers_ref().and_then(Status::from_header_map);
                    return match status {
                        Some(status) if status.code() != Code::Ok => Err(status),
                        Some(_) | None => Ok(None),
                    };
                }
            }
        }
    }

    fn message(&mut self) -> Option<Bytes> {
        let (&[_, ref length @ ..], rest) = self.read.split_first_chunk::<HEAD>()?;
        let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
        if rest.len() < length {
            return None;
        }
        self.read.advance(HEAD);
        Some(self.read.split_to(length).freeze())
    }
}
