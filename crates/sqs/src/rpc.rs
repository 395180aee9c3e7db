//! Makes the gRPC calls behind an action, on behalf of the request's signer.
//!
//! SQS clients know one address, and some give up after three quick attempts. So a call waits out an election
//! here, as BBQ's own clients would.
//!
//! Invariant: a call that may have been applied is repeated only if that is harmless.

use std::marker::PhantomData;
use std::time::Duration;

use bbq_api::local::{LocalClient, ResponseReader, decode, encode};
use bbq_api::proto;
use bbq_api::reason::{Applied, Reason};
use bytes::Bytes;
use http::{Extensions, Request, Uri};
use http_body_util::Full;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::body::Body;

use crate::call::Call;
use crate::error::{Error, ErrorKind};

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
    DELETE_MESSAGES = AdminService/DeleteMessages(DeleteMessagesRequest) -> DeleteMessagesResponse, false;
    REDRIVE_MESSAGES = AdminService/RedriveMessages(RedriveMessagesRequest) -> RedriveMessagesResponse, false;
}

impl Call {
    /// Makes a unary call with a small response.
    pub(super) async fn unary<Q: Message, R: Message + Default>(
        &self,
        rpc: Rpc<Q, R>,
        request: Q,
    ) -> Result<R, Error> {
        Ok(self.open(rpc, request).await?.unary(decode).await?)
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
        let reserved = self.endpoint.buffers.reserve_response(&self.identity.owner, length).await?;
        self.replace_response_permit(reserved);
        Ok(reader.unary(decode).await?)
    }

    /// Starts a call, and returns once its response has begun.
    async fn open<Q: Message, R>(&self, rpc: Rpc<Q, R>, request: Q) -> Result<ResponseReader, Error> {
        let encoded = encode(&request);
        let started = Instant::now();
        drop(request);
        loop {
            let mut request = grpc_request(rpc.path, encoded.clone(), self.extensions.clone());
            for name in ["traceparent", "tracestate"] {
                self.headers.get(name).map(|value| request.headers_mut().insert(name, value.clone()));
            }
            let status = match self.endpoint.client.call(request).await {
                Ok(reader) => return Ok(reader),
                Err(status) => status,
            };
            let is_safe = rpc.is_idempotent || Applied::from_status(&status) == Applied::No;
            let error = Error::from(status);
            // Other conditions are left to the retries of the SDK.
            let is_failover =
                matches!(error.reason, Some(Reason::NoLeader | Reason::Draining | Reason::LeaderChanged));
            let may_repeat = is_safe && is_failover;
            if !may_repeat || started.elapsed() >= RETRY_WINDOW || self.endpoint.drain.has_begun() {
                return Err(error);
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Makes a call that must fail for lack of credentials. Returns the error if it did not reach the leader.
pub(super) async fn call_without_credentials(client: &LocalClient, extensions: Extensions) -> Option<Error> {
    let request = grpc_request(GET_SERVER.path, encode(&proto::GetServerRequest {}), extensions);
    let error = Error::from(client.call(request).await.err()?);
    (error.kind == ErrorKind::ServiceUnavailable).then_some(error)
}

fn grpc_request(path: &'static str, encoded: Bytes, extensions: Extensions) -> Request<Body> {
    let mut request = Request::new(Body::new(Full::new(encoded)));
    *request.uri_mut() = Uri::from_static(path);
    *request.extensions_mut() = extensions;
    request
}
