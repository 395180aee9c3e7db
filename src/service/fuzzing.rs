//! Fuzz targets for gRPC message framing and request validation.
//!
//! Requests run through the real service into a stub broker, which asserts that everything it receives is
//! within the documented limits.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bbq_api::codec::BoundedCodec;
use bbq_auth::Authenticator;
use bbq_auth::identity::{Grant, Identity, QueuePattern};
use bbq_broker::fuzzing::{ConfiguredBounds, Listener, listen};
use bbq_transport::{PeerInfo, Transport};
use bbq_types::{Permission, QueueName};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures_util::FutureExt as _;
use http_body::Frame;
use http_body_util::{BodyExt as _, Full, StreamBody};
use prost::Message;
use tokio::runtime::Runtime;
use tonic::body::Body;
use tonic::codec::Codec as _;
use tonic::{Code, Status, Streaming};
use tower_service::Service as _;

use super::proto::{self, PublishRequest};
use super::tokens::{Tokens, now};
use super::{Caller, RequestLimits, Services};

/// The fuzzed RPCs. The first byte of an input indexes this list, so appending keeps the corpus valid.
const CALLS: [&str; 50] = [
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
    "AdminService/ListOutcomes",
    "AdminService/RunSchedule",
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
    "AdminService/UpdateTopic",
    "AdminService/UpdateHold",
    "AdminService/ListHolds",
    "AdminService/ListBacklogs",
    "AdminService/CountMessages",
];

/// The prefix of the names on which the restricted caller has no permission.
const FORBIDDEN: char = 'n';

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
    let (code, listener) =
        run(vec![Grant { permission: Permission::Admin, queues: QueuePattern::All }], call, request);
    let is_rejected = matches!(code, Code::InvalidArgument | Code::ResourceExhausted);
    if listener.request_count > 0 {
        // The stub broker fails every request with UNAVAILABLE.
        assert_eq!(code, Code::Unavailable, "{call}");
        check_accepted(call, request);
    } else {
        let without_broker = match call {
            "AdminService/GetServer" | "AdminService/CreateWebLogin" | "AdminService/ListTokens" => {
                Some(Code::Ok)
            }
            "AdminService/RevokeToken" | "AdminService/RotateToken" => Some(Code::NotFound),
            _ => None,
        };
        assert!(is_rejected || Some(code) == without_broker, "{call}: {code:?}");
    }

    let grant =
        |letter: char| Grant { permission: Permission::Manage, queues: QueuePattern::Prefix(letter.into()) };
    let (_, listener) =
        run(('a'..='z').filter(|&letter| letter != FORBIDDEN).map(grant).collect(), call, request);
    let forbidden = listener.names.iter().find(|name| name.starts_with(FORBIDDEN));
    assert_eq!(forbidden, None, "{call}: the broker was called for a forbidden name");
}

/// Makes one call with `grants`. Returns its status code, and the stub broker with what it has received.
fn run(grants: Vec<Grant>, call: &str, request: &[u8]) -> (Code, Listener) {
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
    let authenticator = Arc::new(Authenticator { table: Arc::default(), jwts: None, clock: now });
    let services = Services::new(handle.clone(), limits, Tokens::new(authenticator, handle, Duration::ZERO));
    let identity = Identity::new("id".to_owned(), "anybody".to_owned(), grants);
    let code = RUNTIME.block_on(async {
        tokio::select! {
            biased;
            code = call_service(services, identity, call, request) => code,
            never = listener.listen() => match never {},
        }
    });
    (code, listener)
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
            if let Some(selector) = request.selector.filter(|it| !it.source_queue.is_empty()) {
                name(&selector.source_queue);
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
async fn call_service(services: Services, identity: Identity, call: &str, request: &[u8]) -> Code {
    let mut body = BytesMut::with_capacity(5 + request.len());
    body.put_u8(0);
    body.put_u32(u32::try_from(request.len()).expect("inputs are small"));
    body.put_slice(request);
    let caller = Caller {
        namespace: None,
        finish: bbq_transport::FinishSignal::default(),
        attempts: super::Attempts::default(),
        identity: Arc::new(identity),
        peer: PeerInfo::new(None, Transport::H3),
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
