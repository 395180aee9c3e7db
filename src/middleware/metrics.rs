//! Per-call metrics. The layer also notifies observers, which provide tracing and the audit log.
//!
//! A stream is in flight until its body ends. The recorder must be installed before [`layer`] is called.
//!
//! Invariants: label values come from fixed lists, so callers cannot create new time series. Every unknown
//! path gets the `method` label `other`.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bbq_transport::PeerInfo;
use bbq_transport::body;
use http::{HeaderMap, Request, Response};
use http_body::Body as HttpBody;
use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use pin_project_lite::pin_project;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};

/// The name of the call duration histogram, for configuring its buckets.
pub const DURATION_METRIC: &str = "bbq_call_duration_seconds";

const OTHER: &str = "other";
const TRANSPORTS: [&str; 8] = ["h3", "h2", "h2c", "h1", "web", "sqs", "node", OTHER];

/// Called with the method and request when a call starts. It may return a callback for the call's outcome.
pub type CallObserver = Arc<dyn Fn(&'static str, &mut Request<Body>) -> Option<OnEnd> + Send + Sync>;
/// Called once, when the call ends.
pub type OnEnd = Box<dyn FnOnce(CallOutcome) + Send>;

/// Records the call metrics.
#[derive(Clone)]
pub struct MetricsLayer {
    methods: Arc<SeriesByMethod>,
    observers: Arc<[CallObserver]>,
}

#[derive(Clone)]
pub struct Metrics<S> {
    inner: S,
    methods: Arc<SeriesByMethod>,
    observers: Arc<[CallObserver]>,
}

/// Creates the layer. Each of `known_paths` gets its own `method` label.
#[must_use]
pub fn layer(known_paths: &[&'static str]) -> MetricsLayer {
    let known = known_paths.iter().map(|&path| (path, SeriesByTransport::new(path))).collect();
    MetricsLayer {
        methods: Arc::new(SeriesByMethod { known, other: SeriesByTransport::new(OTHER) }),
        observers: Arc::default(),
    }
}

impl MetricsLayer {
    /// Sets the observers to notify of every call.
    #[must_use]
    pub fn with_observers(self, observers: Vec<CallObserver>) -> Self {
        Self { observers: observers.into(), ..self }
    }
}

struct SeriesByMethod {
    known: HashMap<&'static str, SeriesByTransport>,
    other: SeriesByTransport,
}

struct SeriesByTransport([Arc<Series>; TRANSPORTS.len()]);

/// The metrics of one method on one transport. They are registered lazily, because most pairs never occur.
struct Series {
    method: &'static str,
    transport: &'static str,
    instruments: OnceLock<(Gauge, Histogram)>,
    outcome_counters: [OnceLock<Counter>; CallOutcome::COUNT],
}

impl SeriesByMethod {
    fn series(&self, request: &Request<Body>) -> &Arc<Series> {
        let transport = request.extensions().get::<PeerInfo>().map_or(OTHER, |peer| peer.transport.as_str());
        let SeriesByTransport(series) = self.known.get(request.uri().path()).unwrap_or(&self.other);
        let [.., other] = series;
        series.iter().find(|series| series.transport == transport).unwrap_or(other)
    }
}

impl SeriesByTransport {
    fn new(method: &'static str) -> Self {
        Self(TRANSPORTS.map(|transport| {
            let outcome_counters = [const { OnceLock::new() }; CallOutcome::COUNT];
            Arc::new(Series { method, transport, instruments: OnceLock::new(), outcome_counters })
        }))
    }
}

impl Series {
    fn instruments(&self) -> &(Gauge, Histogram) {
        let Self { method, transport, .. } = *self;
        self.instruments.get_or_init(|| {
            let labels = [("method", method), ("transport", transport)];
            (gauge!("bbq_calls_in_flight", &labels), histogram!(DURATION_METRIC, &labels))
        })
    }

    fn outcome_counter(&self, outcome: CallOutcome) -> Option<&Counter> {
        let Self { method, transport, .. } = *self;
        let counter = self.outcome_counters.get(outcome.index())?;
        Some(counter.get_or_init(|| {
            let labels = [("method", method), ("transport", transport), ("code", outcome.name())];
            counter!("bbq_calls_total", &labels)
        }))
    }
}

/// A call in flight. Dropping it records the outcome, so every way of ending is counted.
struct OpenCall {
    series: Arc<Series>,
    start: Instant,
    outcome: CallOutcome,
    on_end_callbacks: Vec<OnEnd>,
}

impl OpenCall {
    fn new(series: &Arc<Series>, on_end_callbacks: Vec<OnEnd>) -> Self {
        series.instruments().0.increment(1.0);
        // A call that is dropped before its end counts as cancelled.
        Self {
            series: Arc::clone(series),
            start: Instant::now(),
            outcome: CallOutcome::CANCELLED,
            on_end_callbacks,
        }
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let (in_flight, duration) = self.series.instruments();
        in_flight.decrement(1.0);
        let elapsed = self.start.elapsed();
        duration.record(elapsed.as_secs_f64());
        let Series { method, transport, .. } = *self.series;
        tracing::debug!(method, transport, code = self.outcome.name(), ?elapsed, "call ended");
        if let Some(counter) = self.series.outcome_counter(self.outcome) {
            counter.increment(1);
        }
        for on_end in self.on_end_callbacks.drain(..) {
            on_end(self.outcome);
        }
    }
}

impl<S> Layer<S> for MetricsLayer {
    type Service = Metrics<S>;

    fn layer(&self, inner: S) -> Metrics<S> {
        Metrics { inner, methods: Arc::clone(&self.methods), observers: Arc::clone(&self.observers) }
    }
}

impl<S> Service<Request<Body>> for Metrics<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = MetricsFuture<S::Future>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let series = self.methods.series(&request);
        let on_end_callbacks =
            self.observers.iter().filter_map(|observer| observer(series.method, &mut request)).collect();
        let open_call = OpenCall::new(series, on_end_callbacks);
        MetricsFuture { future: self.inner.call(request), open_call: Some(open_call) }
    }
}

pin_project! {
    /// A response future that records the call's outcome.
    pub struct MetricsFuture<F> {
        #[pin]
        future: F,
        open_call: Option<OpenCall>,
    }
}

impl<F, E> Future for MetricsFuture<F>
where
    F: Future<Output = Result<Response<Body>, E>>,
{
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.future.poll(context).map(|response| {
            let mut open_call = this.open_call.take();
            let response = response.inspect_err(|_| record_outcome(&mut open_call, CallOutcome::UNKNOWN))?;
            let outcome = CallOutcome::of_headers(response.headers());
            if response.body().is_end_stream() || outcome.is_some() {
                record_outcome(&mut open_call, outcome.unwrap_or(CallOutcome::UNKNOWN));
                return Ok(response);
            }
            Ok(response.map(|inner| record_at_end(inner, open_call)))
        })
    }
}

/// Records `outcome`, unless the call has already been recorded.
fn record_outcome(open_call: &mut Option<OpenCall>, outcome: CallOutcome) {
    if let Some(mut call) = open_call.take() {
        call.outcome = outcome;
    }
}

fn record_at_end(response: Body, mut open_call: Option<OpenCall>) -> Body {
    body::wrap(response, move |response, context| {
        let frame = std::task::ready!(body::poll(response, context));
        match &frame {
            Some(Ok(frame)) => {
                if let Some(trailers) = frame.trailers_ref() {
                    record_outcome(
                        &mut open_call,
                        CallOutcome::of_headers(trailers).unwrap_or(CallOutcome::UNKNOWN),
                    );
                }
            }
            Some(Err(error)) => record_outcome(&mut open_call, CallOutcome::of_error(error)),
            None => record_outcome(&mut open_call, CallOutcome::UNKNOWN),
        }
        Poll::Ready(frame)
    })
}

/// The gRPC status code that a call ended with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallOutcome(Code);

impl CallOutcome {
    /// The caller disconnected or cancelled before the response ended.
    pub const CANCELLED: Self = Self(Code::Cancelled);
    /// The response ended without a status.
    pub const UNKNOWN: Self = Self(Code::Unknown);
    /// The number of gRPC status codes.
    pub const COUNT: usize = 17;

    /// Reads the outcome from headers or trailers. `None` if they hold no status.
    #[must_use]
    pub fn of_headers(headers: &HeaderMap) -> Option<Self> {
        headers.get(Status::GRPC_STATUS).map(|code| Self(Code::from_bytes(code.as_bytes())))
    }

    /// The outcome of a body that failed.
    #[must_use]
    pub fn of_error(error: &Status) -> Self {
        Self(error.code())
    }

    /// The numeric code, which is below [`Self::COUNT`].
    #[must_use]
    pub fn index(self) -> usize {
        usize::try_from(i32::from(self.0)).unwrap_or_default()
    }

    /// The code's name in the gRPC specification.
    #[must_use]
    pub fn name(self) -> &'static str {
        bbq_api::reason::code_name(self.0)
    }
}

#[cfg(test)]
mod tests {
    use bbq_api::rejection::Rejection;
    use metrics_exporter_prometheus::PrometheusBuilder;
    use tower::ServiceExt as _;

    use super::super::testing::{call, endless, ok, peer_at, read, responding};
    use super::*;

    const KNOWN: &str = "/bbq.v1.QueueService/Ack";

    fn request(path: &str) -> Request<Body> {
        call(path).extension(peer_at("192.0.2.1:5")).body(Body::empty()).unwrap()
    }

    /// The exported lines that contain `part`, without comments and quantiles.
    fn lines(exported: &str, part: &str) -> Vec<String> {
        let wanted =
            |line: &&str| line.contains(part) && !line.starts_with('#') && !line.contains("quantile");
        exported.lines().filter(wanted).map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn calls_are_counted_by_status_code() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _guard = ::metrics::set_default_local_recorder(&recorder);
        let service = layer(&[KNOWN]).layer(responding(|request| match request.uri().query() {
            None => ok(),
            Some("refused") => Rejection::NoToken.response(),
            Some(_) => endless(),
        }));
        read(service.clone().oneshot(request(KNOWN)).await.unwrap()).await;
        read(service.clone().oneshot(request(&format!("{KNOWN}?refused"))).await.unwrap()).await;
        drop(service.clone().oneshot(request(&format!("{KNOWN}?endless"))).await.unwrap());
        for path in ["/made/up", "/made/up2"] {
            read(service.clone().oneshot(request(path)).await.unwrap()).await;
        }
        let mut found = lines(&recorder.handle().render(), "bbq_calls_total");
        found.sort();
        let label =
            |method, code| format!("bbq_calls_total{{method=\"{method}\",transport=\"h3\",code=\"{code}\"}}");
        let expected = [
            format!("{} 1", label(KNOWN, "CANCELLED")),
            format!("{} 1", label(KNOWN, "OK")),
            format!("{} 1", label(KNOWN, "UNAUTHENTICATED")),
            format!("{} 2", label("other", "OK")),
        ];
        assert_eq!(found, expected);
    }

    #[tokio::test]
    async fn a_stream_is_in_flight_until_it_ends() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let _guard = ::metrics::set_default_local_recorder(&recorder);
        let service = layer(&[KNOWN]).layer(responding(|_| endless()));
        let in_flight = || lines(&recorder.handle().render(), "bbq_calls_in_flight").concat();
        let stream = service.oneshot(request(KNOWN)).await.unwrap();
        assert!(in_flight().ends_with(" 1"), "{}", in_flight());
        drop(stream);
        assert!(in_flight().ends_with(" 0"), "{}", in_flight());
        let counted = lines(&recorder.handle().render(), &format!("{DURATION_METRIC}_count")).concat();
        assert!(counted.ends_with(" 1"), "{counted}");
    }

    #[test]
    fn every_code_has_a_distinct_index() {
        let indices = (0..=16).map(|code| CallOutcome(Code::from(code)).index()).collect::<Vec<_>>();
        assert_eq!(indices, (0..CallOutcome::COUNT).collect::<Vec<_>>());
        assert_eq!(CallOutcome(Code::Unauthenticated).name(), "UNAUTHENTICATED");
    }
}
