//! Fuzz targets for gRPC message framing and request validation.
//!
//! Requests run through the real service into a stub broker, which asserts that everything it receives is
//! within the documented limits.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use bbq_api::codec::BoundedCodec;
use bbq_broker::fuzzing::{ConfiguredBounds, listen};
use bbq_types::{Duration, Permission, QueueName, WallTime};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use prost::Message;
use tokio::runtime::Runtime;
use tonic::body::Body;
use tonic::codec::Codec as _;
use tonic::{Code, Status, Streaming};
use tower_service::Service as _;

use super::proto::{self, PublishRequest};
use super::{
    Caller, NewToken, Principal, RequestLimits, Services, TokenError, TokenGrant, TokenRecord, TokenReply,
    TokenStore,
};

/// The fuzzed RPCs. The first byte of an input indexes this list, so appending keeps the corpus valid.
const CALLS: [&str; 47] = [
    "QueueService/Publish",
    "QueueService/Ack",
    "QueueService/Nack",
    "QueueService/Extend",
    "QueueService/Subscribe",
    "QueueService/Transact",
    "AdminService/CreateQueue",
    "AdminService/UpdateQueue",
    "QueueService/Receive",
    "AdminService/GetQueue",
    "AdminService/ListQueues",
    "AdminService/DeleteQueue",
    "AdminService/PurgeQueue",
    "AdminService/PeekMessages",
    "AdminService/ListLeases",
    "AdminService/RedriveMessages",
    "AdminService/CreateTopic",
    "AdminService/ListTopics",
    "AdminService/DeleteTopic",
    "AdminService/CreateBinding",
    "AdminService/DeleteBinding",
    "AdminService/WatchStats",
    "AdminService/CreateToken",
    "AdminService/ListTokens",
    "AdminService/RevokeToken",
    "AdminService/Backup",
    "AdminService/GetServer",
    "AdminService/ExplainDelivery",
    "AdminService/DeleteMessages",
    "AdminService/PromoteMessages",
    "AdminService/RotateToken",
    "AdminService/ListConsumers",
    "AdminService/ListFailures",
    "AdminService/RetryFailures",
    "AdminService/DeleteFailures",
    "AdminService/CreateSchedule",
    "AdminService/GetSchedule",
    "AdminService/ListSchedules",
    "AdminService/UpdateSchedule",
    "AdminService/DeleteSchedule",
    "AdminService/GetStatsHistory",
    "AdminService/CreateWebLogin",
    "QueueService/Heartbeat",
    "QueueService/GetMessage",
    "QueueService/CancelMessage",
    "AdminService/ListOutcomes",
    "AdminService/RunSchedule",
];

/// The prefix of the names on which the test caller has no permission.
const FORBIDDEN: &str = "no";

/// The runtime for all fuzz inputs. It is never dropped, so any thread can use it.
static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("cannot build the runtime")
});

/// Checks that decoding a request body does not depend on how it is split into frames.
///
/// The first byte of the input is the frame size, and the rest is the body.
pub fn messages(bytes: &[u8]) {
    let Some((&frame_size, body)) = bytes.split_first() else { return };
    let body = Bytes::copy_from_slice(body);
    let decode_in_frames_of = |length: usize| {
        let pieces: Vec<_> = body.chunks(length.max(1)).map(|piece| body.slice_ref(piece)).collect();
        let frames = pieces.into_iter().map(|piece| Ok::<_, Infallible>(Frame::data(piece)));
        let frames = StreamBody::new(futures_util::stream::iter(frames));
        let decoder = BoundedCodec::<PublishRequest, PublishRequest>::default().decoder();
        let mut stream = Streaming::new_request(decoder, frames, None, Some(1 << 20));
        let mut results = Vec::new();
        // The whole body is available, so the stream is always ready.
        while let Some(next) = stream.message().now_or_never() {
            match next {
                Ok(Some(message)) => results.push(Ok(message)),
                Ok(None) => return results,
                Err(status) => {
                    results.push(Err(status.code()));
                    return results;
                }
            }
        }
        panic!("the decoder is waiting for more than the complete body");
    };
    assert_eq!(decode_in_frames_of(body.len()), decode_in_frames_of(usize::from(frame_size)));
}

/// Sends one request through the service to the stub broker.
///
/// The first byte of the input selects the RPC, and the rest is the encoded request.
pub fn requests(bytes: &[u8]) {
    let Some((&selector, request)) = bytes.split_first() else { return };
    let call = CALLS[usize::from(selector) % CALLS.len()];
    // Use small limits, so that short inputs can exceed them.
    let limits = RequestLimits {
        message_bytes: 64,
        batch_items: 8,
        in_flight_messages: 50,
        in_flight_bytes: 8 << 20,
        ..RequestLimits::default()
    };
    let (handle, mut listener) = listen(ConfiguredBounds {
        message_bytes: limits.message_bytes + (68 << 10),
        items: limits.batch_items,
        in_flight_messages: limits.in_flight_messages,
        in_flight_bytes: limits.in_flight_bytes,
    });
    let tokens = Arc::new(CountingTokenStore::default());
    let services = Services::new(handle, limits, tokens.clone());
    let code = RUNTIME.block_on(async {
        tokio::select! {
            biased;
            code = call_service(services, call, request) => code,
            never = listener.listen() => match never {},
        }
    });
    assert_eq!(tokens.violations.load(Ordering::Relaxed), 0, "{call}: an invalid token was stored");
    let token_calls = tokens.calls.load(Ordering::Relaxed);
    match (listener.request_count, token_calls) {
        // These calls use neither the broker nor the token store.
        (0, 0) if ["AdminService/GetServer", "AdminService/CreateWebLogin"].contains(&call) => {
            assert!(matches!(code, Code::Ok | Code::InvalidArgument), "{code:?}");
        }
        (0, 0) => assert!(
            matches!(code, Code::InvalidArgument | Code::ResourceExhausted | Code::PermissionDenied),
            "{call}: unexpected code for a rejected request: {code:?}"
        ),
        (0, _) => assert!(matches!(code, Code::Ok | Code::NotFound), "{call}: {code:?}"),
        // The stub broker fails every request with UNAVAILABLE.
        _ => assert_eq!(code, Code::Unavailable, "{call}"),
    }
    let forbidden = listener.names.iter().find(|name| name.starts_with(FORBIDDEN));
    assert_eq!(forbidden, None, "{call}: the broker was called for a forbidden name");
    if listener.request_count > 0 {
        check_accepted(call, request);
    }
}

/// Checks the fields of an accepted request that never reach the broker.
fn check_accepted(call: &str, request: &[u8]) {
    let to_nanoseconds = |duration: &prost_types::Duration| {
        i128::from(duration.seconds) * 1_000_000_000 + i128::from(duration.nanos)
    };
    match call {
        "QueueService/Receive" => {
            let request = proto::ReceiveRequest::decode(request).expect("the service accepted it");
            request
                .wait
                .iter()
                .for_each(|wait| assert!((0..=60_000_000_000).contains(&to_nanoseconds(wait))));
        }
        "AdminService/WatchStats" => {
            let proto::WatchStatsRequest { queue, interval, prefix } =
                proto::WatchStatsRequest::decode(request).expect("the service accepted it");
            // Rounded up to whole milliseconds.
            let interval = interval.as_ref().map_or(1_000_000_000, to_nanoseconds);
            assert!((99_000_001..=3_600_000_000_000).contains(&interval));
            assert!(queue.is_empty() || prefix.is_empty());
        }
        "AdminService/RedriveMessages" => {
            let request = proto::RedriveMessagesRequest::decode(request).expect("the service accepted it");
            let name = |name: &str| name.parse::<QueueName>().expect("the service accepted it");
            let queue = name(&request.queue);
            if !request.source_queue.is_empty() {
                name(&request.source_queue);
            }
            if !request.target_queue.is_empty() {
                let target = name(&request.target_queue);
                assert!(target != queue && target.namespace() == queue.namespace());
            }
        }
        _ => {}
    }
}

/// Calls the service as a transport would, and returns the status code.
async fn call_service(services: Services, call: &str, request: &[u8]) -> Code {
    let mut body = BytesMut::with_capacity(5 + request.len());
    body.put_u8(0);
    body.put_u32(u32::try_from(request.len()).expect("inputs are small"));
    body.put_slice(request);
    let caller = Caller {
        namespace: None,
        attempts: super::Attempts::default(),
        principal: Arc::new(TestPrincipal),
        peer: "peer".to_owned(),
        transport: "h3",
        stream_ends_at: None,
        disconnect: bbq_types::DisconnectCause::default(),
        audit: super::AuditContext::default(),
    };
    let request = http::Request::post(format!("http://test/bbq.v1.{call}"))
        .header("content-type", "application/grpc")
        .extension(caller)
        .body(Body::new(Full::new(body.freeze())))
        .expect("the URI is valid");
    let response = if call.starts_with("Queue") {
        services.queue_service().call(request).await
    } else {
        services.admin_service().call(request).await
    };
    let Ok(response) = response;
    if let Some(status) = Status::from_header_map(response.headers()) {
        return status.code();
    }
    let collected = response.into_body().collect().await.expect("cannot read the response");
    collected.trailers().and_then(Status::from_header_map).expect("the response has no status").code()
}

/// Has every permission, except on names that start with [`FORBIDDEN`].
struct TestPrincipal;

impl Principal for TestPrincipal {
    fn allows(&self, _: Permission, queue: Option<&str>) -> bool {
        queue.is_none_or(|name| !name.starts_with(FORBIDDEN))
    }

    fn grants(&self) -> Vec<TokenGrant> {
        vec![TokenGrant { permission: Permission::Admin, queues: String::new() }]
    }

    fn id(&self) -> &str {
        self.name()
    }

    fn name(&self) -> &str {
        "anybody"
    }

    fn has_expired(&self) -> bool {
        false
    }
}

/// A token store that only counts calls.
#[derive(Default)]
struct CountingTokenStore {
    calls: AtomicUsize,
    violations: AtomicUsize,
}

impl CountingTokenStore {
    fn token(&self) -> TokenRecord {
        self.calls.fetch_add(1, Ordering::Relaxed);
        TokenRecord {
            id: "id".to_owned(),
            name: "name".to_owned(),
            grants: Vec::new(),
            created_at: WallTime(0),
            expires_at: None,
            certificate: None,
            last_used_at: None,
            sqs_namespace: None,
        }
    }
}

impl TokenStore for CountingTokenStore {
    fn create<'a>(
        &'a self,
        name: &'a str,
        grants: &'a [TokenGrant],
        _: Option<Duration>,
        _: super::TokenKind,
    ) -> TokenReply<'a, NewToken> {
        if !(1..=128).contains(&name.len()) || !(1..=100).contains(&grants.len()) {
            self.violations.fetch_add(1, Ordering::Relaxed);
        }
        let token = TokenRecord { grants: grants.to_vec(), ..self.token() };
        Box::pin(async { Ok(NewToken { token, secret: "secret".to_owned(), access_key_id: String::new() }) })
    }

    fn rotate<'a>(&'a self, _: &'a str, _: Duration) -> TokenReply<'a, NewToken> {
        Box::pin(async { Err(TokenError::NotFound(self.token().id)) })
    }

    fn authenticate<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Option<Arc<dyn Principal>>> {
        Box::pin(async { None })
    }

    fn list(&self) -> Vec<TokenRecord> {
        vec![self.token(), self.token()]
    }

    fn revoke<'a>(&'a self, _: &'a str) -> TokenReply<'a, ()> {
        Box::pin(async { Err(TokenError::NotFound(self.token().id)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rpc_is_fuzzed() {
        let descriptors = prost_types::FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap();
        let services = descriptors.file.iter().flat_map(|file| &file.service);
        // ClusterService has only scalar fields, and only admins can call it.
        let services = services.filter(|service| service.name() != "ClusterService");
        let mut declared: Vec<_> = services
            .flat_map(|service| {
                service.method.iter().map(|call| format!("{}/{}", service.name(), call.name()))
            })
            .collect();
        declared.sort();
        let mut fuzzed = CALLS;
        fuzzed.sort_unstable();
        assert_eq!(declared, fuzzed);
    }
}
