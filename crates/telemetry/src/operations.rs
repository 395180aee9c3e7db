//! The operations listener: `/healthz`, `/readyz` and `/metrics` over plain HTTP.
//!
//! `/healthz` succeeds while the process responds. `/readyz` succeeds while the server accepts calls, and its
//! body gives the [`Phase`]. There is no authentication, and the metrics include queue names, so only
//! operators should be able to reach this listener.
//!
//! Invariant: a web page cannot read a response by pointing its own name at this machine (DNS rebinding),
//! because a request for a name that an attacker could register is refused.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// Domains in which nobody can register a name: the reserved ones, and those of Kubernetes.
const PRIVATE_DOMAINS: [&str; 4] = [".localhost", ".internal", ".svc", ".cluster.local"];

/// The server's life cycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Recovering its data.
    Starting,
    /// Waiting for the nodes in `cluster.peers`, to found a cluster or to be admitted.
    Forming,
    /// A cluster member that cannot reach a leader.
    Leaderless,
    /// A cluster member that is getting its data from the other nodes.
    Repairing,
    /// A cluster member that has not caught up with the leader since it started. It already forwards calls.
    CatchingUp,
    /// A learner that has caught up, and that the cluster still lacks as a voter. It already forwards calls.
    AwaitingPromotion,
    /// A cluster member that cannot catch up, because its disk is nearly full.
    OutOfSpace,
    /// The disk has stopped completing writes.
    DiskStalled,
    /// Accepting calls.
    Ready,
    /// Finishing calls in flight and rejecting new ones.
    Draining,
    /// The store has failed, and the process is about to exit.
    Failed,
}

impl Phase {
    /// Whether the process is about to exit.
    #[must_use]
    pub fn is_stopping(self) -> bool {
        matches!(self, Self::Draining | Self::Failed)
    }

    /// The body of the `/readyz` response.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Forming => "waiting for its peers",
            Self::Leaderless => "no leader",
            Self::Repairing => "waiting for a snapshot",
            Self::CatchingUp => "catching up",
            Self::AwaitingPromotion => "waiting to become a voter",
            Self::OutOfSpace => "out of disk space",
            Self::DiskStalled => "disk stalled",
            Self::Ready => "ready",
            Self::Draining => "draining",
            Self::Failed => "failed",
        }
    }
}

/// The phase that `/readyz` reports. Clones share their state.
#[derive(Clone, Debug)]
pub struct Readiness(watch::Sender<Phase>);

impl Readiness {
    /// Starts in [`Phase::Starting`].
    #[must_use]
    pub fn new() -> Self {
        Self(watch::Sender::new(Phase::Starting))
    }

    /// The response of `/readyz`.
    #[must_use]
    pub fn response(&self) -> http::Response<String> {
        let phase = self.phase();
        let mut response = http::Response::new(format!("{}\n", phase.as_str()));
        if phase != Phase::Ready {
            *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        }
        response
    }

    /// Sets the phase. `Failed` is final.
    pub fn set(&self, phase: Phase) {
        self.0.send_if_modified(|current| {
            let is_change = *current != Phase::Failed && *current != phase;
            if is_change {
                *current = phase;
            }
            is_change
        });
    }

    /// Sets the phase, unless the server is draining or has failed.
    pub fn set_unless_stopping(&self, phase: Phase) {
        self.0.send_if_modified(|current| {
            let is_change = !current.is_stopping() && *current != phase;
            if is_change {
                *current = phase;
            }
            is_change
        });
    }

    /// Subscribes to changes of the phase.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Phase> {
        self.0.subscribe()
    }

    #[must_use]
    pub fn phase(&self) -> Phase {
        *self.0.borrow()
    }
}

impl Default for Readiness {
    fn default() -> Self {
        Self::new()
    }
}

/// An error binding the operations listener.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on {address} for health and metrics: {error}; set operations_listen \
     (BBQ_OPERATIONS_LISTEN, --operations-listen) to a free address, or to an empty string to disable it"
)]
pub struct ListenError {
    pub address: SocketAddr,
    pub error: io::Error,
}

/// The sources of `/metrics`.
#[derive(Clone)]
pub struct MetricsSources {
    pub recorded: PrometheusHandle,
    /// Renders the per-queue metrics. They bypass the recorder, which would keep deleted queues forever.
    pub per_queue: Arc<dyn Fn() -> String + Send + Sync>,
}

/// The listener, bound but not yet served.
#[derive(Debug)]
pub struct OperationsListener {
    listener: TcpListener,
    address: SocketAddr,
}

impl OperationsListener {
    pub fn bind(address: SocketAddr) -> Result<Self, ListenError> {
        let listen_error = |error| ListenError { address, error };
        let listener = bbq_transport::socket::bind_tcp(address).map_err(io::Error::other);
        let listener = listener.and_then(TcpListener::from_std).map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;
        Ok(Self { listener, address })
    }

    /// The bound address, with the actual port if 0 was requested.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the socket on which to serve [`router`].
    #[must_use]
    pub fn into_listener(self) -> TcpListener {
        self.listener
    }
}

/// The routes. `names` are the public DNS names of this server.
pub fn router(readiness: Readiness, metrics: MetricsSources, names: Arc<[String]>) -> Router {
    Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(serve_readiness).with_state(readiness))
        .route("/metrics", get(serve_metrics).with_state(Arc::new(MetricsPages::new(metrics))))
        .layer(from_fn_with_state(names, check_host))
}

/// A request without `Host` passes: some health checkers send none, but a browser always does.
async fn check_host(State(names): State<Arc<[String]>>, request: Request, next: Next) -> Response {
    let is_allowed = |value: &[u8]| Authority::try_from(value).is_ok_and(|it| is_own_host(it.host(), &names));
    if request.headers().get_all(header::HOST).iter().all(|value| is_allowed(value.as_bytes())) {
        return next.run(request).await;
    }
    let refusal =
        "the name in the Host header is not allowed; use an IP address, or add the name to tls.names\n";
    (StatusCode::FORBIDDEN, refusal).into_response()
}

fn is_own_host(host: &str, names: &[String]) -> bool {
    let is_address = host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok();
    // Such as `localhost`, or a service of Docker Compose or Kubernetes.
    let is_single_label = !host.contains('.');
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let matches = |name: &String| match name.to_ascii_lowercase().strip_prefix('*') {
        Some(domain) => host.ends_with(domain),
        None => name.eq_ignore_ascii_case(&host),
    };
    is_address
        || is_single_label
        || PRIVATE_DOMAINS.iter().any(|domain| host.ends_with(domain))
        || names.iter().any(matches)
}

async fn serve_readiness(State(readiness): State<Readiness>) -> impl IntoResponse {
    let (head, text) = readiness.response().into_parts();
    (head.status, text)
}

/// How many renderings of `/metrics` may be in memory. With many queues, one takes megabytes.
const PAGES_MAX: usize = 2;

/// Renders `/metrics`. While [`PAGES_MAX`] renderings are still being sent, requests share the latest.
struct MetricsPages {
    sources: MetricsSources,
    in_use: Mutex<Vec<Weak<String>>>,
}

/// A rendering, as the owner of a response's bytes.
struct Page(Arc<String>);

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl MetricsPages {
    fn new(sources: MetricsSources) -> Self {
        Self { sources, in_use: Mutex::default() }
    }

    fn get(&self) -> Bytes {
        let mut in_use = self.in_use.lock().unwrap_or_else(PoisonError::into_inner);
        in_use.retain(|page| page.strong_count() > 0);
        let page = in_use.get(PAGES_MAX - 1).and_then(Weak::upgrade).unwrap_or_else(|| {
            let page = Arc::new(self.sources.recorded.render() + &(self.sources.per_queue)());
            in_use.push(Arc::downgrade(&page));
            page
        });
        Bytes::from_owner(Page(page))
    }
}

async fn serve_metrics(State(pages): State<Arc<MetricsPages>>) -> impl IntoResponse {
    let text = pages.get();
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use http_body_util::BodyExt as _;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tower::ServiceExt as _;

    use super::*;

    async fn fetch(router: &Router, path: &str) -> (u16, String) {
        let request = http::Request::get(path).body(Body::empty()).unwrap();
        let response = router.clone().oneshot(request).await.unwrap();
        let status = response.status().as_u16();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        (status, String::from_utf8(body.to_vec()).unwrap())
    }

    #[tokio::test]
    async fn an_operator_sees_health_readiness_and_metrics() {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || metrics::counter!("things_total").increment(3));
        let readiness = Readiness::new();
        let per_queue = Arc::new(|| "other_things 4\n".to_owned());
        let exported = MetricsSources { recorded: recorder.handle(), per_queue };
        let router = router(readiness.clone(), exported, Arc::default());

        assert_eq!(fetch(&router, "/healthz").await, (200, "ok\n".into()));
        for (phase, expected) in [
            (Phase::Starting, (503, "starting\n".to_owned())),
            (Phase::Ready, (200, "ready\n".to_owned())),
            (Phase::Draining, (503, "draining\n".to_owned())),
            (Phase::Failed, (503, "failed\n".to_owned())),
            (Phase::Ready, (503, "failed\n".to_owned())),
        ] {
            readiness.set(phase);
            assert_eq!(fetch(&router, "/readyz").await, expected);
        }
        let (code, text) = fetch(&router, "/metrics").await;
        assert_eq!(code, 200);
        for expected in ["things_total 3", "other_things 4"] {
            assert!(text.lines().any(|line| line == expected), "{text}");
        }
        assert_eq!(fetch(&router, "/other").await.0, 404);
    }

    #[test]
    fn unread_metrics_responses_share_their_memory() {
        let recorded = PrometheusBuilder::new().build_recorder().handle();
        let pages =
            MetricsPages::new(MetricsSources { recorded, per_queue: Arc::new(|| "a 1\n".to_owned()) });
        let unread: Vec<_> = (0..10).map(|_| pages.get()).collect();
        let distinct: std::collections::HashSet<_> = unread.iter().map(|page| page.as_ptr()).collect();
        assert_eq!(distinct.len(), PAGES_MAX);
    }

    #[tokio::test]
    async fn a_name_that_an_attacker_could_register_is_refused() {
        let recorded = PrometheusBuilder::new().build_recorder().handle();
        let names = ["Queue.example.com", "*.nodes.example.com"].map(str::to_owned).into();
        let router =
            router(Readiness::new(), MetricsSources { recorded, per_queue: Arc::new(String::new) }, names);
        let status = async |path: &str, host: &str| {
            let request = http::Request::get(path).header("host", host).body(Body::empty()).unwrap();
            router.clone().oneshot(request).await.unwrap().status()
        };
        let own = "localhost:6790 10.1.2.3:6790 [fd00::1]:6790 shop_bbq_1:6790 bbq-0.bbq-nodes.prod.svc \
            bbq.prod.svc.cluster.local. host.docker.internal:6790 queue.EXAMPLE.com:6790 a.nodes.example.com";
        let foreign = "evil.example:6790 evil. localhost.evil.example 127.0.0.1.evil.example evilsvc.example \
            a.queue.example.com evil.local evil.example/x";
        for path in ["/healthz", "/metrics"] {
            for host in own.split(' ') {
                assert_eq!(status(path, host).await, 200, "{host}");
            }
            for host in foreign.split(' ') {
                assert_eq!(status(path, host).await, 403, "{host}");
            }
        }
    }

    #[tokio::test]
    async fn a_bind_error_names_the_address_and_the_setting() {
        let taken = OperationsListener::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let error = OperationsListener::bind(taken.address()).unwrap_err().to_string();
        assert!(error.contains(&taken.address().to_string()), "{error}");
        assert!(error.contains("operations_listen"), "{error}");
    }
}
