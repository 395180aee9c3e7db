//! Reads a gRPC response inside the server, for the gateways that translate other protocols into calls.

use bytes::{Buf as _, Bytes, BytesMut};
use http::Response;
use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::{Code, Status};

use super::status::leader_lost;

/// The length of a gRPC message's prefix: a byte of flags, and the message's length.
const PREFIX_LEN: usize = 5;

/// Reads the messages and the final status of a gRPC response.
pub struct ResponseReader {
    body: Body,
    buffer: BytesMut,
}

impl ResponseReader {
    /// # Errors
    /// If the response is trailers-only with an error status.
    pub fn new(response: Response<Body>) -> Result<Self, Status> {
        if let Some(status) = Status::from_header_map(response.headers())
            && status.code() != Code::Ok
        {
            return Err(status);
        }
        Ok(Self { body: response.into_body(), buffer: BytesMut::new() })
    }

    /// Returns the length of the next message without reading all of it, or `None` after an OK status.
    /// Cancel safe.
    ///
    /// # Errors
    /// If the response ends with another status, or without one.
    pub async fn peek_length(&mut self) -> Result<Option<usize>, Status> {
        self.fill(PREFIX_LEN).await?;
        let prefix = self.buffer.first_chunk::<PREFIX_LEN>();
        Ok(prefix.map(|&[_flags, length @ ..]| u32::from_be_bytes(length) as usize))
    }

    /// Returns the next message, or `None` after an OK status. Cancel safe.
    ///
    /// # Errors
    /// If the response ends with another status, or without one.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(length) = self.peek_length().await? else { return Ok(None) };
        self.fill(PREFIX_LEN + length).await?;
        Ok((self.buffer.len() >= PREFIX_LEN + length).then(|| {
            self.buffer.advance(PREFIX_LEN);
            self.buffer.split_to(length).freeze()
        }))
    }

    /// Reads until the buffer has `length` bytes, or the response has ended.
    async fn fill(&mut self, length: usize) -> Result<(), Status> {
        while self.buffer.len() < length {
            let Some(frame) = self.body.frame().await else {
                return Err(leader_lost(
                    "the response ended without a status; the call may have been applied".to_owned(),
                ));
            };
            match frame?.into_data() {
                Ok(data) => self.buffer.extend_from_slice(&data),
                Err(trailers) => {
                    let status = trailers.trailers_ref().and_then(Status::from_header_map);
                    return status.filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err);
                }
            }
        }
        Ok(())
    }
}
