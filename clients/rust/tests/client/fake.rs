//! A fake server that hands every call to the test, which supplies the response.
//!
//! It serves HTTP/3 and HTTP/2 with TLS on one loopback port.

use std::{
    net::{SocketAddr, UdpSocket},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use bbq_client::{
    Client, Pem, Profile, Transport,
    proto::{
        AckRequest, AckResponse, CancelMessageRequest, CancelMessageResponse, Delivery, ExtendRequest,
        ExtendResponse, GetMessageRequest, GetMessageResponse, HeartbeatRequest, HeartbeatResponse, Message,
        NackRequest, NackResponse, PublishRequest, PublishResponse, PublishResult, ReceiveRequest,
        ReceiveResponse, SubscribeRequest, SubscribeResponse, TransactRequest, TransactResponse,
    },
};
use futures_util::Stream;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::{
    net::{TcpListener, UnixListener},
    runtime::Runtime,
    sync::{mpsc, oneshot},
};
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream, UnixListenerStream};
use tonic::{
    Code, Request, Response, Status,
    metadata::MetadataMap,
    service::Routes,
    transport::{Identity, Server, ServerTlsConfig},
};
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::{http3, ports::non_ephemeral_address, within};

#[allow(clippy::all, clippy::pedantic, missing_docs, unused, reason = "generated code")]
mod stubs {
    include!(concat!(env!("OUT_DIR"), "/server/bbq.v1.rs"));
}
use stubs::queue_service_server::{QueueService, QueueServiceServer};

/// A call that is waiting for the test to respond.
pub struct Call<Q, A> {
    pub request: Q,
    pub metadata: MetadataMap,
    respond: oneshot::Sender<Result<A, Status>>,
}

impl<Q, A> Call<Q, A> {
    pub fn respond(self, respond: Result<A, Status>) {
        let _ = self.respond.send(respond);
    }

    /// Resolves once the server's side of the call was dropped.
    pub async fn cancelled(mut self) {
        within(self.respond.closed()).await;
    }
}

/// The server's end of a subscription.
pub struct SubscribeCall {
    pub request: SubscribeRequest,
    responses: mpsc::Sender<Result<SubscribeResponse, Status>>,
}

impl SubscribeCall {
    /// Sends messages with these sequences, `r<sequence>` for a receipt.
    pub async fn deliver(&self, sequences: impl IntoIterator<Item = u64>) {
        self.send(sequences.into_iter().map(delivery).collect()).await;
    }

    /// Sends these in one response.
    pub async fn send(&self, deliveries: Vec<Delivery>) {
        self.respond(SubscribeResponse { deliveries, ..Default::default() }).await;
    }

    pub async fn respond(&self, response: SubscribeResponse) {
        within(self.responses.send(Ok(response))).await.unwrap();
    }

    pub async fn end(self, status: Status) {
        within(self.responses.send(Err(status))).await.unwrap();
    }

    /// Resolves once the server's side of the stream was dropped.
    pub async fn cancelled(self) {
        within(self.responses.closed()).await;
    }
}

pub fn delivery(sequence: u64) -> Delivery {
    Delivery {
        receipt: format!("r{sequence}"),
        sequence,
        attempt: 1,
        message: Some(Message { body: format!("m{sequence}").into(), ..Message::default() }),
        ..Delivery::default()
    }
}

/// An error of BBQ's own, for a call that it has not applied.
pub fn refusal(code: Code, reason: &str, retry_after: Option<Duration>) -> Status {
    let mut details =
        ErrorDetails::with_error_info(reason, "bbq.v1", [("applied".to_owned(), "no".to_owned())]);
    if retry_after.is_some() {
        details.set_retry_info(retry_after);
    }
    Status::with_error_details(code, "two\nlines", details)
}

/// The test's handle to the server, with one queue of incoming calls per RPC.
pub struct Fake {
    pub address: SocketAddr,
    pub publishes: mpsc::UnboundedReceiver<Call<PublishRequest, PublishResponse>>,
    pub receives: mpsc::UnboundedReceiver<Call<ReceiveRequest, ReceiveResponse>>,
    pub acks: mpsc::UnboundedReceiver<Call<AckRequest, AckResponse>>,
    pub transactions: mpsc::UnboundedReceiver<Call<TransactRequest, TransactResponse>>,
    cancellations: mpsc::UnboundedReceiver<Call<CancelMessageRequest, CancelMessageResponse>>,
    pub subscribes: mpsc::UnboundedReceiver<SubscribeCall>,
    /// The heartbeats with an ack or nack. The server answers the others by itself.
    heartbeats: mpsc::UnboundedReceiver<Call<HeartbeatRequest, HeartbeatResponse>>,
    certificate: Certificate,
    endpoint: Option<quinn::Endpoint>,
    routes: Routes,
    /// The server has its own runtime, so that all its tasks can be stopped at once.
    runtime: Option<Runtime>,
}

#[derive(Clone)]
pub struct Certificate {
    pub pem: String,
    pub key: String,
    pub chain: Vec<CertificateDer<'static>>,
    pub key_der: Arc<PrivateKeyDer<'static>>,
}

impl Certificate {
    pub fn new() -> Self {
        let made =
            rcgen::generate_simple_self_signed(["127.0.0.1".to_owned(), "localhost".to_owned()]).unwrap();
        Self {
            pem: made.cert.pem(),
            key: made.signing_key.serialize_pem(),
            chain: vec![made.cert.der().clone()],
            key_der: Arc::new(PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap()),
        }
    }

    pub fn quic(&self) -> quinn::ServerConfig {
        let mut tls = rustls::ServerConfig::builder_with_provider(bbq_http3::crypto_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(self.chain.clone(), self.key_der.clone_key())
            .unwrap();
        tls.alpn_protocols = vec![b"h3".to_vec()];
        quinn::ServerConfig::with_crypto(Arc::new(
            quinn::crypto::rustls::QuicServerConfig::try_from(tls).unwrap(),
        ))
    }

    pub fn profile(&self, address: SocketAddr, transport: Transport) -> Profile {
        Profile {
            ca: Some(Pem::Inline(self.pem.clone())),
            token: Some("secret".into()),
            transport,
            ..Profile::new(format!("https://{address}"))
        }
    }
}

impl Fake {
    pub async fn start() -> Self {
        Self::start_at(None, Certificate::new()).await
    }

    /// Restarts the server on the same port. Calls in flight fail.
    pub async fn restart(mut self) -> Self {
        self.stop().await;
        Self::start_at(Some(self.address), self.certificate.clone()).await
    }

    /// Drops all connections and frees the port. Idempotent.
    pub async fn stop(&mut self) {
        self.close_udp().await;
        if let Some(runtime) = self.runtime.take() {
            let down = move || runtime.shutdown_timeout(Duration::from_secs(10));
            tokio::task::spawn_blocking(down).await.unwrap();
        }
    }

    /// Frees only the UDP port. Idempotent.
    pub async fn close_udp(&mut self) {
        let Some(endpoint) = self.endpoint.take() else { return };
        endpoint.close(0x100_u32.into(), b"");
        within(endpoint.wait_idle()).await;
        drop(endpoint);
        // The port is free when the last task that knows the endpoint is gone.
        within(async {
            while UdpSocket::bind(self.address).is_err() {
                // An unclaimed subscription keeps its connection alive, and with it the endpoint.
                let _untaken = self.subscribes.try_recv();
                tokio::task::yield_now().await;
            }
        })
        .await;
    }

    /// Starts on `address`, or on a non-ephemeral port, which stays free during a restart.
    async fn start_at(address: Option<SocketAddr>, certificate: Certificate) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let started = runtime.spawn(Self::start_here(address, certificate));
        let mut fake = within(started).await.unwrap();
        fake.runtime = Some(runtime);
        fake
    }

    async fn start_here(address: Option<SocketAddr>, certificate: Certificate) -> Self {
        let (endpoint, listener) = loop {
            let chosen = address.unwrap_or_else(non_ephemeral_address);
            match (quinn::Endpoint::server(certificate.quic(), chosen), TcpListener::bind(chosen).await) {
                (Ok(endpoint), Ok(listener)) => break (endpoint, listener),
                // Another process took the port first. Try another, unless the address was given.
                (Err(error), _) | (_, Err(error)) => assert!(address.is_none(), "{chosen}: {error}"),
            }
        };
        let address = listener.local_addr().unwrap();
        let (publish, publishes) = mpsc::unbounded_channel();
        let (receive, receives) = mpsc::unbounded_channel();
        let (ack, acks) = mpsc::unbounded_channel();
        let (transact, transactions) = mpsc::unbounded_channel();
        let (cancel, cancellations) = mpsc::unbounded_channel();
        let (subscribe, subscribes) = mpsc::unbounded_channel();
        let (heartbeat, heartbeats) = mpsc::unbounded_channel();
        let service = Service { publish, receive, ack, transact, cancel, subscribe, heartbeat };
        let routes = Routes::new(QueueServiceServer::new(service)).prepare();
        tokio::spawn(http3::serve(endpoint.clone(), routes.clone()));
        let identity = Identity::from_pem(&certificate.pem, &certificate.key);
        let server = Server::builder()
            .tls_config(ServerTlsConfig::new().identity(identity))
            .unwrap()
            .add_routes(routes.clone())
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        Self {
            address,
            publishes,
            receives,
            acks,
            transactions,
            cancellations,
            subscribes,
            heartbeats,
            certificate,
            endpoint: Some(endpoint),
            routes,
            runtime: None,
        }
    }

    /// Also serves plaintext HTTP/2, on the Unix socket `path` and on a new port, whose address is returned.
    pub async fn serve_plain(&mut self, path: &std::path::Path) -> SocketAddr {
        let unix = UnixListenerStream::new(UnixListener::bind(path).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let over_unix = Server::builder().add_routes(self.routes.clone()).serve_with_incoming(unix);
        let over_tcp = Server::builder()
            .add_routes(self.routes.clone())
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(over_unix);
        tokio::spawn(over_tcp);
        address
    }

    pub fn profile(&self, transport: Transport) -> Profile {
        self.certificate.profile(self.address, transport)
    }

    pub async fn client(&self, transport: Transport) -> Client {
        within(Client::connect(self.profile(transport))).await.unwrap()
    }

    pub async fn publish(&mut self) -> Call<PublishRequest, PublishResponse> {
        within(self.publishes.recv()).await.unwrap()
    }

    pub async fn receive(&mut self) -> Call<ReceiveRequest, ReceiveResponse> {
        within(self.receives.recv()).await.unwrap()
    }

    pub async fn ack(&mut self) -> Call<AckRequest, AckResponse> {
        within(self.acks.recv()).await.unwrap()
    }

    pub async fn transaction(&mut self) -> Call<TransactRequest, TransactResponse> {
        within(self.transactions.recv()).await.unwrap()
    }

    pub async fn cancellation(&mut self) -> Call<CancelMessageRequest, CancelMessageResponse> {
        within(self.cancellations.recv()).await.unwrap()
    }

    pub async fn settling_heartbeat(&mut self) -> Call<HeartbeatRequest, HeartbeatResponse> {
        within(self.heartbeats.recv()).await.unwrap()
    }

    pub async fn stream(&mut self) -> SubscribeCall {
        within(self.subscribes.recv()).await.unwrap()
    }
}

/// Dropping a runtime blocks, which tokio forbids inside an async test.
impl Drop for Fake {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A successful response to a publish of `count` messages, with sequences starting at `first`.
pub fn published(first: u64, count: usize) -> Result<PublishResponse, Status> {
    let result = |sequence| PublishResult { sequence, ..PublishResult::default() };
    Ok(PublishResponse { results: (first..).take(count).map(result).collect() })
}

type Inbox<Q, A> = mpsc::UnboundedSender<Call<Q, A>>;

struct Service {
    publish: Inbox<PublishRequest, PublishResponse>,
    receive: Inbox<ReceiveRequest, ReceiveResponse>,
    ack: Inbox<AckRequest, AckResponse>,
    transact: Inbox<TransactRequest, TransactResponse>,
    cancel: Inbox<CancelMessageRequest, CancelMessageResponse>,
    subscribe: mpsc::UnboundedSender<SubscribeCall>,
    heartbeat: Inbox<HeartbeatRequest, HeartbeatResponse>,
}

async fn forward<Q, A>(inbox: &Inbox<Q, A>, request: Request<Q>) -> Result<Response<A>, Status> {
    let (metadata, _, request) = request.into_parts();
    let (respond, responded) = oneshot::channel();
    let _ = inbox.send(Call { request, metadata, respond });
    responded.await.map_err(|_| Status::internal("the test did not respond"))?.map(Response::new)
}

#[tonic::async_trait]
impl QueueService for Service {
    type SubscribeStream = Pin<Box<dyn Stream<Item = Result<SubscribeResponse, Status>> + Send>>;

    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        forward(&self.publish, request).await
    }

    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let request = request.into_inner();
        if request.queue == "unrouted" {
            return Err(Status::unimplemented("no route"));
        }
        let (responses, stream) = mpsc::channel(16);
        responses.try_send(Ok(SubscribeResponse::default())).unwrap();
        let _ = self.subscribe.send(SubscribeCall { request, responses });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn receive(&self, request: Request<ReceiveRequest>) -> Result<Response<ReceiveResponse>, Status> {
        forward(&self.receive, request).await
    }

    async fn ack(&self, request: Request<AckRequest>) -> Result<Response<AckResponse>, Status> {
        forward(&self.ack, request).await
    }

    async fn nack(&self, _: Request<NackRequest>) -> Result<Response<NackResponse>, Status> {
        Ok(Response::new(NackResponse::default()))
    }

    async fn extend(&self, _: Request<ExtendRequest>) -> Result<Response<ExtendResponse>, Status> {
        Ok(Response::new(ExtendResponse::default()))
    }

    async fn heartbeat(
        &self,
        request: Request<HeartbeatRequest>,
    ) -> Result<Response<HeartbeatResponse>, Status> {
        if !request.get_ref().acks.is_empty() || !request.get_ref().nacks.is_empty() {
            forward(&self.heartbeat, request).await?;
        }
        let lease_duration = Duration::from_secs(600).try_into().ok();
        Ok(Response::new(HeartbeatResponse {
            lease_duration,
            renew_after: lease_duration,
            ..Default::default()
        }))
    }

    async fn transact(
        &self,
        request: Request<TransactRequest>,
    ) -> Result<Response<TransactResponse>, Status> {
        forward(&self.transact, request).await
    }

    async fn get_message(
        &self,
        _: Request<GetMessageRequest>,
    ) -> Result<Response<GetMessageResponse>, Status> {
        Err(Status::unimplemented("GetMessage"))
    }

    async fn cancel_message(
        &self,
        request: Request<CancelMessageRequest>,
    ) -> Result<Response<CancelMessageResponse>, Status> {
        forward(&self.cancel, request).await
    }
}
