//! The in-process gRPC client, with which the SQS endpoint and the web page call the API.
//!
//! A call enters the node's service like one from the network, so it is authenticated, limited, counted and
//! forwarded to the leader in the same way. Messages stay encoded until the caller asks for them, so it can
//! reserve memory first, or convert them without knowing their type.
//!
//! Invariants: a response that ends without a status is an error. Dropping a call's future or its
//! [`ResponseReader`] cancels the call.

use std::convert::Infallible;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use http::header::{CONTENT_TYPE, TE};
use http::{Extensions, HeaderValue, Method, Request, Response, Version};
use http_body_util::BodyExt as _;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};

use crate::status::leader_lost;

/// The length of a gRPC message's prefix: a byte of flags, and the message's length.
pub const PREFIX_LEN: usize = 5;

/// Makes gRPC calls on a service of this process. Cheap to clone.
#[derive(Clone)]
pub struct LocalClient(BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>);

impl LocalClient {
    /// `service` handles calls on this node, or forwards them to the leader.
    pub fn new<S>(service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send + 'static>,
        S: Clone + Send + Sync + 'static,
    {
        Self(BoxCloneSyncService::new(service))
    }

    /// Starts a call, and returns once its response has begun.
    ///
    /// `request` supplies the RPC's path, the metadata, the extensions that describe the peer, and a body of
    /// messages in the form of [`encode`]. The method, the version and gRPC's own headers are set here.
    ///
    /// # Errors
    /// If the call fails before its first message.
    pub async fn call(&self, mut request: Request<Body>) -> Result<ResponseReader, Status> {
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        let Ok(response) = self.0.clone().oneshot(request).await;
        // A call that fails before its first message has its status in the headers.
        match Status::from_header_map(response.headers()) {
            Some(status) if status.code() != Code::Ok => Err(status),
            Some(_) | None => {
                let (head, body) = response.into_parts();
                Ok(ResponseReader { extensions: head.extensions, body, buffer: BytesMut::new() })
            }
        }
    }
}

/// Encodes a message with its gRPC prefix, uncompressed.
pub fn encode(message: &impl prost::Message) -> Bytes {
    let length = message.encoded_len();
    let mut encoded = Vec::with_capacity(PREFIX_LEN + length);
    encoded.put_u8(0);
    encoded.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // Encoding into a vector cannot fail.
    _ = message.encode(&mut encoded);
    encoded.into()
}

/// Decodes a protobuf message, for [`ResponseReader::next`] and [`ResponseReader::unary`].
pub fn decode<M: prost::Message + Default>(bytes: Bytes) -> Option<M> {
    M::decode(bytes).ok()
}

/// Reads the messages and the final status of a gRPC response.
pub struct ResponseReader {
    /// The response's extensions, which the layers set for the transport.
    pub extensions: Extensions,
    body: Body,
    buffer: BytesMut,
}

impl ResponseReader {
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

    /// Returns the next message as `decode` converts it, or `None` after an OK status. Cancel safe.
    ///
    /// # Errors
    /// If the response ends with another status or without one, or if `decode` returns `None`.
    pub async fn next<T>(&mut self, decode: impl FnOnce(Bytes) -> Option<T>) -> Result<Option<T>, Status> {
        let Some(length) = self.peek_length().await? else { return Ok(None) };
        self.fill(PREFIX_LEN + length).await?;
        if self.buffer.len() < PREFIX_LEN + length {
            return Err(undecodable());
        }
        self.buffer.advance(PREFIX_LEN);
        let message = self.buffer.split_to(length).freeze();
        if self.buffer.len() < length {
            // Otherwise a stream would keep the allocation of its largest message.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        decode(message).map(Some).ok_or_else(undecodable)
    }

    /// Returns the only message of a unary response, as `decode` converts it.
    ///
    /// # Errors
    /// Those of [`Self::next`], and if there is no message.
    pub async fn unary<T>(mut self, decode: impl FnOnce(Bytes) -> Option<T>) -> Result<T, Status> {
        let message = self.next(decode).await?.ok_or_else(undecodable)?;
        // The status follows the message and can still be an error. Reading it also makes the leases of a
        // Receive final.
        self.peek_length().await?;
        Ok(message)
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

fn undecodable() -> Status {
    leader_lost("cannot decode the response; the leader may run a different version".to_owned())
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use http_body_util::Full;
    use tower::service_fn;

    use super::*;
    use crate::proto::GetQueueRequest;

    /// Makes a unary call on a service that responds with `data`, and then with `status` in its trailers.
    async fn unary(data: Bytes, status: Option<Code>) -> Result<GetQueueRequest, Status> {
        let client = LocalClient::new(service_fn(move |_| {
            let trailers =
                status.map(|code| Ok(HeaderMap::from_iter([(Status::GRPC_STATUS, (code as i32).into())])));
            let body = Full::new(data.clone()).with_trailers(std::future::ready(trailers));
            std::future::ready(Ok(Response::new(Body::new(body))))
        }));
        client.call(Request::new(Body::empty())).await?.unary(decode).await
    }

    #[tokio::test]
    async fn a_unary_call_succeeds_only_with_a_whole_message_and_an_ok_status() {
        let message = GetQueueRequest { name: "jobs".to_owned() };
        let whole = encode(&message);
        assert_eq!(unary(whole.clone(), Some(Code::Ok)).await.unwrap(), message);
        for (data, status, expected) in [
            (whole.clone(), Some(Code::NotFound), Code::NotFound),
            (whole.clone(), None, Code::Unavailable),
            (whole.slice(..whole.len() - 1), Some(Code::Ok), Code::Unavailable),
            (Bytes::new(), Some(Code::Ok), Code::Unavailable),
        ] {
            assert_eq!(
                unary(data.clone(), status).await.unwrap_err().code(),
                expected,
                "{data:?} {status:?}"
            );
        }
    }
}
