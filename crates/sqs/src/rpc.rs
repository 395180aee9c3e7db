//! Makes the gRPC calls behind an action, on behalf of the request's signer.
//!
//! SQS clients know one address, and some give up after three quick attempts. So a call waits out an election
//! here, as BBQ's own clients would.
//!
//! Invariant: a call that may have been applied is repeated only if that is harmless.

use std::marker::PhantomData;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use http::header::{CONTENT_TYPE, TE};
use http::{Extensions, HeaderValue, Method, Request, Uri, Version};
use http_body_util::Full;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::body::Body;
use tower::ServiceExt as _;

use super::body::Sender;
use super::error::{Error, ErrorKind};
use super::{Call, GrpcService};
use bbq_api::reason::Reason;
use bbq_api::{ResponseReader, proto};

/// For how long a call is repeated while there is no leader. An election takes about a second.
const RETRY_WINDOW: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A method of the gRPC API, with its request and response types.
pub(super) struct Rpc<Q, R> {
    path: &'static str,
    /// Whether repeating a call that may have been applied is harmless.
    is_idempotent: bool,
    types: PhantomData<fn(Q) -> R>,
}

macro_rules! rpcs {
    ($($name:ident = $service:ident / $method:ident ($request:ident) -> $response:ident, $is_idempotent:literal;)+) => {
        $(pub(super) const $name: Rpc<proto::$request, proto::$response> = Rpc {
            path: concat!("/bbq.v1.", stringify!($service), "/", stringify!($method)),
            is_idempotent: $is_idempotent,
            types: PhantomData,
        };)+
    };
}

rpcs! {
    PUBLISH = QueueService/Publish(PublishRequest) -> PublishResponse, false;
    PUBLISH_DEDUPLICATED = QueueService/Publish(PublishRequest) -> PublishResponse, true;
    RECEIVE = QueueService/Receive(ReceiveRequest) -> ReceiveResponse, false;
    ACK = QueueService/Ack(AckRequest) -> AckResponse, true;
    NACK = QueueService/Nack(NackRequest) -> NackResponse, true;
    EXTEND = QueueService/Extend(ExtendRequest) -> ExtendResponse, true;
    GET_SERVER = AdminService/GetServer(GetServerRequest) -> GetServerResponse, true;
    CREATE_QUEUE = AdminService/CreateQueue(CreateQueueRequest) -> CreateQueueResponse, true;
    GET_QUEUE = AdminService/GetQueue(GetQueueRequest) -> GetQueueResponse, true;
    LIST_QUEUES = AdminService/ListQueues(ListQueuesRequest) -> ListQueuesResponse, true;
    UPDATE_QUEUE = AdminService/UpdateQueue(UpdateQueueRequest) -> UpdateQueueResponse, true;
    DELETE_QUEUE = AdminService/DeleteQueue(DeleteQueueRequest) -> DeleteQueueResponse, false;
    PURGE_QUEUE = AdminService/PurgeQueue(PurgeQueueRequest) -> PurgeQueueResponse, false;
    DELETE_MESSAGES = AdminService/DeleteMessages(DeleteMessagesRequest) -> DeleteMessagesResponse, true;
    REDRIVE_MESSAGES = AdminService/RedriveMessages(RedriveMessagesRequest) -> RedriveMessagesResponse, false;
}

impl Call {
    /// Makes a unary call with a small response.
    pub(super) async fn unary<Q: Message, R: Message + Default>(
        &self,
        rpc: Rpc<Q, R>,
        request: Q,
    ) -> Result<R, Error> {
        read_unary(self.open(rpc, request).await?).await
    }

    /// Makes a unary call whose response becomes that of the action, and can be large. If there is no memory
    /// for it, the response is dropped unread, which requeues the messages of a Receive.
    pub(super) async fn unary_large<Q: Message, R: Message + Default>(
        &self,
        rpc: Rpc<Q, R>,
        request: Q,
    ) -> Result<R, Error> {
        self.replace_response_permit(None);
        let mut reader = self.open(rpc, request).await?;
        let length = reader.peek_length().await?.unwrap_or(0);
        let sender = Sender::Verified(self.identity.owner.clone());
        let reserved = self.endpoint.buffers.reserve(&sender, length).await?;
        self.replace_response_permit(reserved);
        read_unary(reader).await
    }

    /// Starts a call, and returns once its response has begun.
    pub(super) async fn open<Q: Message, R>(
        &self,
        rpc: Rpc<Q, R>,
        request: Q,
    ) -> Result<ResponseReader, Error> {
        let (frame, started) = (frame(&request), Instant::now());
        drop(request);
        loop {
            let mut request = grpc_request(rpc.path, frame.clone(), self.extensions.clone());
            for name in ["traceparent", "tracestate"] {
                self.headers.get(name).map(|value| request.headers_mut().insert(name, value.clone()));
            }
            let error = match send(self.endpoint.grpc.clone(), request).await {
                Ok(reader) => return Ok(reader),
                Err(error) => error,
            };
            let may_repeat = match error.reason {
                Some(Reason::NoLeader | Reason::Draining) => true,
                Some(Reason::LeaderChanged) => rpc.is_idempotent,
                _ => false,
            };
            if !may_repeat || started.elapsed() >= RETRY_WINDOW || self.endpoint.drain.has_begun() {
                return Err(error);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Makes a call that must fail for lack of credentials. Returns the error if it did not reach the leader.
pub(super) async fn call_without_credentials(grpc: GrpcService, extensions: Extensions) -> Option<Error> {
    let request = grpc_request(GET_SERVER.path, frame(&proto::GetServerRequest {}), extensions);
    send(grpc, request).await.err().filter(|error| error.kind == ErrorKind::ServiceUnavailable)
}

async fn send(grpc: GrpcService, request: Request<Body>) -> Result<ResponseReader, Error> {
    let response = grpc.oneshot(request).await.unwrap_or_else(|never| match never {});
    Ok(ResponseReader::new(response)?)
}

/// Reads the next message of a response; `None` at its end.
pub(super) async fn next<R: Message + Default>(reader: &mut ResponseReader) -> Result<Option<R>, Error> {
    reader.next().await?.map(|bytes| R::decode(bytes).map_err(|_| undecodable())).transpose()
}

async fn read_unary<R: Message + Default>(mut reader: ResponseReader) -> Result<R, Error> {
    let response = next(&mut reader).await?.ok_or_else(undecodable)?;
    // The status follows the message. Reading it also makes the leases of a Receive final.
    reader.next().await?;
    Ok(response)
}

fn undecodable() -> Error {
    ErrorKind::InternalFailure.with("cannot decode the leader's response; it may run a different version")
}

/// Encodes a gRPC message with its prefix.
fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame = Vec::with_capacity(5 + length);
    frame.put_u8(0);
    frame.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // Encoding into a vector cannot fail.
    _ = message.encode(&mut frame);
    frame.into()
}

fn grpc_request(path: &'static str, frame: Bytes, extensions: Extensions) -> Request<Body> {
    let mut request = Request::new(Body::new(Full::new(frame)));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(path);
    *request.version_mut() = Version::HTTP_2;
    *request.extensions_mut() = extensions;
    request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    request
}
