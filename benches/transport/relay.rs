//! The relay: BBQ's transport and generated services without a queue behind them.
//!
//! It distributes published messages round-robin to the subscribers, confirms a publish as soon as they are
//! buffered for sending, and accepts every ack.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::path::Path;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::task::{Context, Poll};
use std::time::SystemTime;

use bbq::service::stubs::queue_service_server::{QueueService, QueueServiceServer};
use bbq_api::proto;
use bbq_transport::h2::{self, H2Settings};
use bbq_transport::h3::{self, H3Settings};
use bbq_transport::quic::{self, QuicSettings};
use bbq_transport::tls::{ServerIdentity, generate_if_absent};
use bbq_transport::{ConnectionSlot, Drain, ListenerEnv, NoopObserver, bind_pair};
use bytes::{BufMut as _, Bytes, BytesMut};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::{Response as GrpcResponse, Status};

/// The responses buffered per subscriber before publishers have to wait.
const RESPONSE_BUFFER: usize = 64;

type Sent = Result<proto::SubscribeResponse, Status>;

/// Forwards published messages to the subscribers.
#[derive(Clone, Default)]
struct Relay {
    subscribers: Arc<RwLock<Vec<mpsc::Sender<Sent>>>>,
    next: Arc<AtomicUsize>,
    sequence: Arc<AtomicU64>,
}

impl Relay {
    /// Splits the messages among `subscribers` subscribers, and adds the delivery fields that a queue would.
    fn distribute(&self, messages: Vec<Bytes>, first: u64, subscribers: usize) -> Vec<Vec<proto::Delivery>> {
        let mut batches = vec![Vec::new(); subscribers];
        let since = SystemTime::UNIX_EPOCH.elapsed().unwrap();
        let now = prost_types::Timestamp {
            seconds: since.as_secs().try_into().unwrap(),
            nanos: since.subsec_nanos().try_into().unwrap(),
        };
        for (sequence, message) in (first..).zip(messages) {
            let index = self.next.fetch_add(1, Ordering::Relaxed) % subscribers;
            batches[index].push(proto::Delivery {
                lease_remaining: None,
                lease_duration: None,
                last_attempt: false,
                ack_first: false,
                receipt: format!("1.{sequence:x}.1.1"),
                sequence,
                attempt: 1,
                published_at: Some(now),
                lease_expires_at: Some(now),
                message,
            });
        }
        batches
    }
}

#[tonic::async_trait]
impl QueueService for Relay {
    type SubscribeStream = ReceiverStream<Sent>;

    async fn publish(
        &self,
        request: tonic::Request<proto::PublishRequest>,
    ) -> Result<GrpcResponse<proto::PublishResponse>, Status> {
        let messages = request.into_inner().messages;
        let count = messages.len() as u64;
        let first = self.sequence.fetch_add(count, Ordering::Relaxed) + 1;
        let subscribers = self.subscribers.read().unwrap().clone();
        let batches = self.distribute(messages, first, subscribers.len());
        for (subscriber, deliveries) in subscribers.into_iter().zip(batches) {
            if !deliveries.is_empty() {
                // At the end of a run some subscribers have disconnected.
                let _ =
                    subscriber.send(Ok(proto::SubscribeResponse { deliveries, ..Default::default() })).await;
            }
        }
        let result = |sequence| proto::PublishResult { sequence, ..Default::default() };
        Ok(GrpcResponse::new(proto::PublishResponse {
            results: (first..first + count).map(result).collect(),
        }))
    }

    async fn subscribe(
        &self,
        _: tonic::Request<proto::SubscribeRequest>,
    ) -> Result<GrpcResponse<Self::SubscribeStream>, Status> {
        let (sender, receiver) = mpsc::channel(RESPONSE_BUFFER);
        self.subscribers.write().unwrap().push(sender);
        Ok(GrpcResponse::new(ReceiverStream::new(receiver)))
    }

    async fn ack(
        &self,
        _: tonic::Request<proto::AckRequest>,
    ) -> Result<GrpcResponse<proto::AckResponse>, Status> {
        Ok(GrpcResponse::new(proto::AckResponse::default()))
    }

    async fn receive(
        &self,
        _: tonic::Request<proto::ReceiveRequest>,
    ) -> Result<GrpcResponse<proto::ReceiveResponse>, Status> {
        Ok(GrpcResponse::new(proto::ReceiveResponse::default()))
    }

    async fn nack(
        &self,
        _: tonic::Request<proto::NackRequest>,
    ) -> Result<GrpcResponse<proto::NackResponse>, Status> {
        Ok(GrpcResponse::new(proto::NackResponse::default()))
    }

    async fn heartbeat(
        &self,
        _: tonic::Request<proto::HeartbeatRequest>,
    ) -> Result<GrpcResponse<proto::HeartbeatResponse>, Status> {
        Err(Status::unimplemented("the relay has no sessions"))
    }

    async fn extend(
        &self,
        _: tonic::Request<proto::ExtendRequest>,
    ) -> Result<GrpcResponse<proto::ExtendResponse>, Status> {
        Ok(GrpcResponse::new(proto::ExtendResponse::default()))
    }

    async fn get_message(
        &self,
        _: tonic::Request<proto::GetMessageRequest>,
    ) -> Result<GrpcResponse<proto::GetMessageResponse>, Status> {
        Err(Status::unimplemented("the relay keeps no ids"))
    }

    async fn cancel_message(
        &self,
        _: tonic::Request<proto::CancelMessageRequest>,
    ) -> Result<GrpcResponse<proto::CancelMessageResponse>, Status> {
        Err(Status::unimplemented("the relay keeps no ids"))
    }

    async fn transact(
        &self,
        _: tonic::Request<proto::TransactRequest>,
    ) -> Result<GrpcResponse<proto::TransactResponse>, Status> {
        Ok(GrpcResponse::new(proto::TransactResponse::default()))
    }
}

/// Reports every queue as existing and empty, which is all that `bbq bench` needs from the admin service.
#[derive(Clone)]
struct StubAdmin;

impl NamedService for StubAdmin {
    const NAME: &'static str = "bbq.v1.AdminService";
}

impl tower_service::Service<Request<Body>> for StubAdmin {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<Body>) -> Self::Future {
        let message = proto::GetQueueResponse { queue: Some(proto::Queue::default()) };
        let mut frame = BytesMut::new();
        frame.put_u8(0);
        frame.put_u32(message.encoded_len().try_into().unwrap());
        message.encode(&mut frame).unwrap();
        let mut trailers = http::HeaderMap::new();
        trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
        let body = Full::new(frame.freeze()).with_trailers(ready(Some(Ok(trailers))));
        let response = Response::builder().header("content-type", "application/grpc");
        ready(Ok(response.body(Body::new(body)).unwrap()))
    }
}

/// Lifts the limits on strangers for every caller.
fn authenticate(request: Request<Body>) -> Request<Body> {
    if let Some(slot) = request.extensions().get::<Arc<ConnectionSlot>>() {
        slot.authenticate(&bbq_types::Owner::UnixSocket);
    }
    request
}

/// Writes `client.toml`, prints "ready", and serves with the server's default settings until killed.
pub fn serve(directory: &Path) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let files = generate_if_absent(directory, &[]).unwrap().server_files();
        let identity = ServerIdentity::load(&files).unwrap();
        let pair = bind_pair("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = pair.address().unwrap();
        let endpoint =
            quic::endpoint(pair.udp, &identity, &QuicSettings::default(), &quic::ResetKey::random()).unwrap();
        let queues = QueueServiceServer::new(Relay::default()).max_decoding_message_size(usize::MAX);
        let routes =
            Routes::new(queues.max_encoding_message_size(usize::MAX)).add_service(StubAdmin).prepare();
        let routes = tower::util::MapRequest::new(routes, authenticate);
        let env = ListenerEnv::new(Drain::new(), Arc::new(NoopObserver));
        let over_h3 =
            h3::serve(endpoint, identity.clone(), routes.clone(), H3Settings::default(), env.clone());
        let port = Some(address.port());
        let over_h2 =
            h2::serve_tls(pair.tcp, (&identity, None), routes, H2Settings::default(), port, env).unwrap();
        let profile = format!("url = \"https://{address}\"\nca = \"ca.pem\"\ntoken = \"none\"\n");
        std::fs::write(directory.join("client.toml"), profile).unwrap();
        println!("ready");
        tokio::join!(over_h3, over_h2);
    });
}
