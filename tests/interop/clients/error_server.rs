//! A server that fails every Publish in the way that the queue name selects.
//!
//! The clients' `errors` scenario uses it to check that each reason reaches the application unchanged, and
//! that a call is repeated after exactly the right answers.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_api::proto::publish_request::Target;
use bbq_api::proto::{
    AckRequest, AckResponse, ExtendRequest, ExtendResponse, HeartbeatRequest, HeartbeatResponse, NackRequest,
    NackResponse, PublishRequest, PublishResponse, ReceiveRequest, ReceiveResponse, SubscribeRequest,
    SubscribeResponse, TransactRequest, TransactResponse,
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

use stubs::queue_service_server::{QueueService, QueueServiceServer};

mod stubs {
    #![allow(clippy::all, clippy::pedantic, reason = "generated code")]

    tonic::include_proto!("bbq.v1");
}

/// A delay in `RetryInfo` that exceeds the calls' deadline, so that no client repeats the call.
const LONG_WAIT: Duration = Duration::from_secs(30);
const SHORT_WAIT: Duration = Duration::from_millis(10);
/// A reason that is in no client's list.
const NEW_REASON: &str = "NEW_REASON";

/// Dropping it stops the server.
pub struct ErrorServer {
    directory: TempDir,
    _serving: JoinSet<()>,
}

/// An error of BBQ.
#[derive(Clone, Copy)]
struct Refusal {
    code: Code,
    reason: &'static str,
    retry: Option<Duration>,
}

/// The answers to the publishes to one queue.
struct Case {
    queue: String,
    /// An answer that the client must repeat its call after.
    first: Option<Status>,
    /// The answer that the application must get.
    last: Refusal,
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
        let routes = Routes::new(QueueServiceServer::new(Answers::new())).prepare();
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
        let describe = |Case { queue, last, .. }| {
            json!({
                "queue": queue,
                "code": code_name(last.code),
                "reason": last.reason,
                "retry_ms": last.retry.map(|retry| u64::try_from(retry.as_millis()).expect("the value fits")),
            })
        };
        cases().into_iter().map(describe).collect()
    }
}

impl Refusal {
    fn new(code: Code, reason: &'static str) -> Self {
        Self { code, reason, retry: None }
    }

    fn status(self) -> Status {
        self.status_from("bbq.v1")
    }

    fn status_from(self, domain: &str) -> Status {
        let metadata = HashMap::from([("applied".to_owned(), "no".to_owned())]);
        let mut details = ErrorDetails::with_error_info(self.reason, domain, metadata);
        if self.retry.is_some() {
            details.set_retry_info(self.retry);
        }
        Status::with_error_details(self.code, format!("refused as {}", self.reason), details)
    }
}

fn cases() -> Vec<Case> {
    let known = Reason::ALL.iter().map(|reason| reason.spec());
    let known = known.map(|spec| Refusal {
        retry: spec.retry_ms.map(|_| LONG_WAIT),
        ..Refusal::new(spec.code, spec.name)
    });
    let new =
        [Code::Unavailable, Code::Unimplemented, Code::Internal].map(|code| Refusal::new(code, NEW_REASON));
    let not_repeated = |last: Refusal| Case {
        queue: format!("{}.{}", code_name(last.code), last.reason),
        first: None,
        last,
    };
    let mut cases: Vec<Case> = known.chain(new).map(not_repeated).collect();

    let not_yet = Refusal { retry: Some(SHORT_WAIT), ..Refusal::new(Code::FailedPrecondition, NEW_REASON) };
    let repeated = [
        ("short-retry-info", not_yet.status()),
        ("bare-not-found", Status::not_found("no route")),
        ("bare-unimplemented", Status::unimplemented("no route")),
        ("bare-internal", Status::internal("the proxy has failed")),
        ("other-domain", Refusal::new(Code::InvalidArgument, "BAD_ROUTE").status_from("proxy.example.com")),
    ];
    for (queue, first) in repeated {
        let last = Refusal::new(Code::NotFound, "QUEUE_NOT_FOUND");
        cases.push(Case { queue: queue.to_owned(), first: Some(first), last });
    }
    let codes: BTreeSet<&str> = cases.iter().map(|case| code_name(case.last.code)).collect();
    assert_eq!(codes.len(), 12, "update the number of codes in scenarios.md: {codes:?}");
    cases
}

/// The answers that each queue has yet to give.
struct Answers(Mutex<HashMap<String, VecDeque<Status>>>);

impl Answers {
    fn new() -> Self {
        let answers = |case: Case| (case.queue, case.first.into_iter().chain([case.last.status()]).collect());
        Self(Mutex::new(cases().into_iter().map(answers).collect()))
    }
}

#[tonic::async_trait]
impl QueueService for Answers {
    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        let Some(Target::Queue(queue)) = request.into_inner().target else {
            return Err(Status::internal("no queue"));
        };
        let answer = self.0.lock().unwrap().get_mut(&*queue).and_then(VecDeque::pop_front);
        Err(answer.unwrap_or_else(|| Refusal::new(Code::Internal, "REPEATED_IN_ERROR").status()))
    }

    type SubscribeStream = tokio_stream::Empty<Result<SubscribeResponse, Status>>;

    async fn subscribe(
        &self,
        _: Request<SubscribeRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }

    async fn get_message(
        &self,
        _: Request<bbq_api::proto::GetMessageRequest>,
    ) -> Result<Response<bbq_api::proto::GetMessageResponse>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }

    async fn cancel_message(
        &self,
        _: Request<bbq_api::proto::CancelMessageRequest>,
    ) -> Result<Response<bbq_api::proto::CancelMessageResponse>, Status> {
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

    async fn heartbeat(&self, _: Request<HeartbeatRequest>) -> Result<Response<HeartbeatResponse>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }

    async fn transact(&self, _: Request<TransactRequest>) -> Result<Response<TransactResponse>, Status> {
        Err(Status::unimplemented("this server refuses publishes"))
    }
}
