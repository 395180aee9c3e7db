//! A server that fails every Publish with the error reason that the queue name selects.
//!
//! The clients' `errors` scenario uses it to check that each reason reaches the application unchanged.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bbq_api::proto::publish_request::Target;
use bbq_api::proto::queue_service_server::{QueueService, QueueServiceServer};
use bbq_api::proto::{
    AckRequest, AckResponse, ExtendRequest, ExtendResponse, NackRequest, NackResponse, PublishRequest,
    PublishResponse, ReceiveRequest, ReceiveResponse, SubscribeRequest, SubscribeResponse, TransactRequest,
    TransactResponse,
};
use bbq_api::reason::{Reason, code_name};
use bbq_client::Profile;
use bbq_transport::h2::{self, H2Settings};
use bbq_transport::h3::{self, H3Settings};
use bbq_transport::quic::{self, QuicSettings};
use bbq_transport::tls::{ServerIdentity, generate_if_absent};
use bbq_transport::{ConnectionSlot, Drain, ListenerEnv, NoopObserver, bind_pair};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

/// The RetryInfo delay. It exceeds the calls' deadline, so that no client retries.
const RETRY: Duration = Duration::from_secs(30);

/// Dropping it stops the server.
pub struct ErrorServer {
    directory: TempDir,
    _serving: JoinSet<()>,
}

/// A row of the error table.
#[derive(Clone)]
struct Row {
    code: Code,
    code_name: String,
    reason: Option<String>,
    retry: Option<Duration>,
}

impl ErrorServer {
    /// Listens on a free port with both transports.
    pub fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let files = generate_if_absent(directory.path(), &[]).expect("certificates").server_files();
        let identity = ServerIdentity::load(&files).expect("valid certificates");
        let pair = bind_pair("127.0.0.1:0".parse().expect("an address")).expect("a free port");
        let address = pair.address().expect("the socket is bound");
        let endpoint =
            quic::endpoint(pair.udp, &identity, &QuicSettings::default(), &quic::ResetKey::random())
                .expect("an endpoint");
        let routes = Routes::new(QueueServiceServer::new(Rows(by_queue()))).prepare();
        let routes = tower::util::MapRequest::new(routes, |request: http::Request<tonic::body::Body>| {
            if let Some(slot) = request.extensions().get::<Arc<ConnectionSlot>>() {
                slot.authenticate(&bbq_types::Owner::UnixSocket);
            }
            request
        });
        let env = ListenerEnv::new(Drain::new(), Arc::new(NoopObserver));
        let over_h2 = h2::serve_tls(
            pair.tcp,
            (&identity, None),
            routes.clone(),
            H2Settings::default(),
            Some(address.port()),
            env.clone(),
        )
        .expect("the HTTP/2 listener starts");
        let mut serving = JoinSet::new();
        serving.spawn(h3::serve(endpoint, identity.clone(), routes, H3Settings::default(), env));
        serving.spawn(over_h2);
        let mut profile = Profile::new(format!("https://{address}"));
        profile.ca = Some(directory.path().join("ca.pem").into());
        let server = Self { directory, _serving: serving };
        profile.save(server.profile_path()).expect("the directory can be written");
        server
    }

    pub fn profile_path(&self) -> PathBuf {
        self.directory.path().join("client.toml")
    }

    /// The cases for a runner to try.
    pub fn cases(&self) -> Value {
        let case = |row: Row| {
            json!({
                "queue": row.queue(),
                "code": row.code_name,
                "reason": row.reason,
                "retry_ms": row.retry.map(|retry| u64::try_from(retry.as_millis()).expect("the value fits")),
            })
        };
        rows().into_iter().map(case).collect()
    }
}

impl Row {
    fn queue(&self) -> String {
        format!("{}.{}", self.code_name, self.reason.as_deref().unwrap_or("none"))
    }

    fn status(&self) -> Status {
        let message = format!("refused as {}", self.queue());
        let Some(reason) = &self.reason else { return Status::new(self.code, message) };
        let mut details = ErrorDetails::with_error_info(reason, "bbq.v1", HashMap::new());
        if self.retry.is_some() {
            details.set_retry_info(self.retry);
        }
        Status::with_error_details(self.code, message, details)
    }
}

fn by_queue() -> HashMap<String, Row> {
    rows().into_iter().map(|row| (row.queue(), row)).collect()
}

/// One row per reason, plus the two codes that the gRPC layer sends without a reason.
fn rows() -> Vec<Row> {
    let row = |code, reason: Option<&str>, has_retry_info: bool| Row {
        code,
        code_name: code_name(code).to_owned(),
        reason: reason.map(str::to_owned),
        retry: has_retry_info.then_some(RETRY),
    };
    // Clients retry UNAVAILABLE until their deadline unless RetryInfo asks for a longer wait, so every such
    // row gets one. The real server omits it only when it ends a stream.
    let specs = Reason::ALL.iter().map(|reason| reason.spec());
    let rows = specs.map(|spec| {
        row(spec.code, Some(spec.name), spec.retry_ms.is_some() || spec.code == Code::Unavailable)
    });
    let rows: Vec<Row> =
        rows.chain([Code::Unimplemented, Code::Internal].map(|code| row(code, None, false))).collect();
    let codes: std::collections::BTreeSet<&str> = rows.iter().map(|row| row.code_name.as_str()).collect();
    assert_eq!(codes.len(), 12, "update the number of codes in scenarios.md: {codes:?}");
    rows
}

struct Rows(HashMap<String, Row>);

#[tonic::async_trait]
impl QueueService for Rows {
    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        let Some(Target::Queue(queue)) = request.into_inner().target else {
            return Err(Status::internal("no queue"));
        };
        let row = self.0.get(&*queue);
        Err(row.map_or_else(|| Status::internal(format!("no case {queue}")), Row::status))
    }

    type SubscribeStream = tokio_stream::Empty<Result<SubscribeResponse, Status>>;

    async fn subscribe(
        &self,
        _: Request<SubscribeRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }

    async fn receive(&self, _: Request<ReceiveRequest>) -> Result<Response<ReceiveResponse>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }

    async fn ack(&self, _: Request<AckRequest>) -> Result<Response<AckResponse>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }

    async fn nack(&self, _: Request<NackRequest>) -> Result<Response<NackResponse>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }

    async fn extend(&self, _: Request<ExtendRequest>) -> Result<Response<ExtendResponse>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }

    async fn transact(&self, _: Request<TransactRequest>) -> Result<Response<TransactResponse>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }
}
