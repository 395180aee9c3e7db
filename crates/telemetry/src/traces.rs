//! Exports a server span over OTLP for each call with a sampled `traceparent` header.
//!
//! Calls that fail authentication get no span, so that anonymous callers cannot fill the buffer.
//!
//! Invariants: a slow or unreachable collector never delays a call. The buffer is bounded, and spans that do
//! not fit or cannot be sent are dropped and counted.

use std::env;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, bail, ensure};
use http::{HeaderMap, Uri};
use metrics::Counter;
use opentelemetry::propagation::{Extractor, TextMapPropagator as _};
use opentelemetry::trace::{SpanContext, SpanKind, Status, TraceContextExt as _};
use opentelemetry::{Context, InstrumentationScope, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{
    IdGenerator as _, RandomIdGenerator, SpanData, SpanEvents, SpanExporter as _, SpanLinks,
};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

/// The `[tracing]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TraceSettings {
    /// The collector's OTLP/gRPC URL, such as `http://localhost:4317`. Empty, the default, disables tracing.
    pub otlp_endpoint: String,
    /// The number of spans buffered for export, about 500 bytes each. Default: 10,000.
    #[serde(skip)]
    pub buffer_spans: usize,
}

/// The maximum number of spans per export request.
const BATCH_SPANS_MAX: usize = 512;
/// The pause after a partial batch, which lets more spans accumulate.
const BATCH_DELAY: Duration = Duration::from_millis(200);
/// How long shutdown waits for the remaining spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum length of a `tracestate` header that is kept, in bytes. W3C Trace Context asks vendors to
/// propagate at least this much.
const TRACESTATE_BYTES_MAX: usize = 512;
/// The codes that OpenTelemetry's RPC conventions treat as server errors.
const SERVER_ERRORS: [&str; 6] =
    ["UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"];

impl Default for TraceSettings {
    fn default() -> Self {
        Self { otlp_endpoint: String::new(), buffer_spans: 10_000 }
    }
}

impl TraceSettings {
    /// Lowers the buffer's size to fit `budget`.
    pub fn fit(&mut self, budget: bbq_types::MemoryBudget) {
        bbq_types::cap(&mut self.buffer_spans, budget.total() / 100 / 500);
    }
}

impl TraceSettings {
    /// Checks that `otlp_endpoint` is empty or an HTTP or HTTPS address.
    pub fn check(&self) -> Result<(), String> {
        let endpoint = &self.otlp_endpoint;
        let is_address = |uri: Uri| matches!(uri.scheme_str(), Some("http" | "https"));
        if endpoint.is_empty() || endpoint.parse().is_ok_and(is_address) {
            return Ok(());
        }
        Err(format!("is {endpoint:?}; use the URL of an OTLP/gRPC collector, such as http://localhost:4317"))
    }
}

/// Starts call spans. Clones share one export buffer.
#[derive(Clone, Debug)]
pub struct Spans {
    buffer: mpsc::Sender<SpanData>,
    dropped: Counter,
}

/// The span of a call in flight.
#[derive(Debug)]
pub struct CallSpan {
    parent: SpanContext,
    method: &'static str,
    start: SystemTime,
    spans: Spans,
}

/// The handle of the export task.
#[derive(Debug)]
pub struct Exporter {
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

/// Starts the export task. Returns `None` if no endpoint is configured, or `OTEL_SDK_DISABLED` is true.
pub fn start(settings: &TraceSettings) -> anyhow::Result<Option<(Spans, Exporter)>> {
    let endpoint = &settings.otlp_endpoint;
    let is_disabled =
        env::var("OTEL_SDK_DISABLED").is_ok_and(|value| value.trim().eq_ignore_ascii_case("true"));
    if endpoint.is_empty() || is_disabled {
        return Ok(None);
    }
    let mut builder = SpanExporter::builder().with_tonic().with_endpoint(endpoint);
    if endpoint.starts_with("https:") {
        builder = builder.with_tls_config(tls_config()?);
    }
    let mut collector = builder.build()?;
    collector.set_resource(&resource());
    let dropped = metrics::counter!("bbq_spans_dropped_total");
    let (buffer, receiver) = mpsc::channel(settings.buffer_spans);
    let shutdown = CancellationToken::new();
    let task = tokio::spawn(export_batches(receiver, collector, dropped.clone(), shutdown.clone()));
    Ok(Some((Spans { buffer, dropped }, Exporter { shutdown, task })))
}

/// Reads the certificates that OpenTelemetry's variables name, which its exporter does not do.
fn tls_config() -> anyhow::Result<ClientTlsConfig> {
    let config = match read_pem_variable("CERTIFICATE")? {
        Some(roots) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(roots)),
        None => ClientTlsConfig::new().with_enabled_roots(),
    };
    match (read_pem_variable("CLIENT_CERTIFICATE")?, read_pem_variable("CLIENT_KEY")?) {
        (Some(certificate), Some(key)) => Ok(config.identity(Identity::from_pem(certificate, key))),
        (None, None) => Ok(config),
        _ => bail!(
            "set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY, or neither"
        ),
    }
}

/// Reads the file in the exporter's variable that ends with `suffix`. The one for traces wins over the general one.
fn read_pem_variable(suffix: &str) -> anyhow::Result<Option<String>> {
    for name in [format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"), format!("OTEL_EXPORTER_OTLP_{suffix}")] {
        let Some(path) = env::var_os(&name).filter(|path| !path.is_empty()) else { continue };
        let source = || format!("{} ({name})", path.display());
        let text = bbq_os::text_file::read_pem(Path::new(&path)).with_context(source)?;
        ensure!(text.contains("-----BEGIN "), "{} is not a PEM file", source());
        return Ok(Some(text));
    }
    Ok(None)
}

/// Describes this process, from `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES`.
fn resource() -> Resource {
    let detected = Resource::builder().build();
    let name = detected.get(&"service.name".into()).map(|name| name.to_string());
    let is_named = name.is_some_and(|name| !name.starts_with("unknown_service"));
    let builder =
        Resource::builder().with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
    if is_named { builder.build() } else { builder.with_service_name("bbq").build() }
}

impl Spans {
    /// Starts a span if the request has a sampled `traceparent`.
    #[must_use]
    pub fn begin(&self, method: &'static str, headers: &HeaderMap) -> Option<CallSpan> {
        if !headers.contains_key("traceparent") {
            return None;
        }
        let context = TraceContextPropagator::new().extract_with_context(&Context::new(), &Headers(headers));
        let parent = context.span().span_context().clone();
        let start = now();
        parent.is_sampled().then(|| CallSpan { parent, method, start, spans: self.clone() })
    }
}

impl CallSpan {
    /// Ends the span. `code` is the name of the gRPC status code.
    pub fn end(self, code: &'static str) {
        if code == "UNAUTHENTICATED" {
            return;
        }
        let Self { parent, method, start, spans } = self;
        let method = method.trim_start_matches('/');
        let mut attributes = vec![
            KeyValue::new("rpc.system.name", "grpc"),
            KeyValue::new("rpc.method", method),
            KeyValue::new("rpc.response.status_code", code),
        ];
        let is_server_error = SERVER_ERRORS.contains(&code);
        if is_server_error {
            attributes.push(KeyValue::new("error.type", code));
        }
        let id = RandomIdGenerator::default().new_span_id();
        let trace = parent.trace_id();
        let flags = parent.trace_flags();
        let state = parent.trace_state().clone();
        let span = SpanData {
            span_context: SpanContext::new(trace, id, flags, false, state),
            parent_span_id: parent.span_id(),
            parent_span_is_remote: true,
            span_kind: SpanKind::Server,
            name: method.into(),
            start_time: start,
            end_time: now(),
            attributes,
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: if is_server_error { Status::error("") } else { Status::Unset },
            instrumentation_scope: InstrumentationScope::builder("bbq").build(),
        };
        if spans.buffer.try_send(span).is_err() {
            spans.dropped.increment(1);
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "spans of many machines are compared by their wall clocks")]
fn now() -> SystemTime {
    SystemTime::now()
}

struct Headers<'a>(&'a HeaderMap);

impl Extractor for Headers<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        let Self(headers) = self;
        let value = headers.get(key)?.to_str().ok()?;
        (value.len() <= TRACESTATE_BYTES_MAX).then_some(value)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(http::HeaderName::as_str).collect()
    }
}

impl Exporter {
    /// Flushes the buffered spans, waiting at most [`FLUSH_TIMEOUT`].
    pub async fn finish(self) {
        self.shutdown.cancel();
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, self.task).await;
    }
}

/// The export task. The next batch accumulates while one is being sent.
async fn export_batches(
    mut receiver: mpsc::Receiver<SpanData>,
    collector: SpanExporter,
    dropped: Counter,
    shutdown: CancellationToken,
) {
    let mut is_healthy = true;
    loop {
        let mut batch = Vec::new();
        if shutdown.run_until_cancelled(receiver.recv_many(&mut batch, BATCH_SPANS_MAX)).await.is_none() {
            receiver.close();
            receiver.recv_many(&mut batch, BATCH_SPANS_MAX).await;
        }
        let count = batch.len();
        if count == 0 {
            return;
        }
        let result = collector.export(batch).await;
        if let Err(error) = &result {
            dropped.increment(count as u64);
            if is_healthy {
                tracing::warn!(%error, "cannot export spans, so they are dropped; check tracing.otlp_endpoint. With https, the collector's \
                     certificate must be no CA itself, and OTEL_EXPORTER_OTLP_CERTIFICATE must name a private CA");
            }
        } else if !is_healthy {
            tracing::info!("exporting spans succeeded again");
        }
        is_healthy = result.is_ok();
        if count < BATCH_SPANS_MAX {
            shutdown.run_until_cancelled(tokio::time::sleep(BATCH_DELAY)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    const PUBLISH: &str = "/bbq.v1.QueueService/Publish";
    const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331";

    fn spans(capacity: usize) -> (Spans, mpsc::Receiver<SpanData>) {
        let (buffer, receiver) = mpsc::channel(capacity);
        (Spans { buffer, dropped: metrics::counter!("bbq_spans_dropped_total") }, receiver)
    }

    fn headers(traceparent: &str) -> HeaderMap {
        HeaderMap::from_iter([(http::HeaderName::from_static("traceparent"), traceparent.parse().unwrap())])
    }

    #[test]
    fn a_call_has_a_span_if_its_caller_is_traced() {
        let (spans, mut receiver) = spans(10);
        let traced = headers(&format!("{TRACE}-01"));
        for headers in [HeaderMap::new(), headers("nonsense"), headers(&format!("{TRACE}-00"))] {
            assert!(spans.begin(PUBLISH, &headers).is_none(), "{headers:?}");
        }
        // Unauthenticated calls get no span.
        spans.begin(PUBLISH, &traced).unwrap().end("UNAUTHENTICATED");
        for (code, status) in
            [("OK", Status::Unset), ("NOT_FOUND", Status::Unset), ("UNAVAILABLE", Status::error(""))]
        {
            spans.begin(PUBLISH, &traced).unwrap().end(code);
            let span = receiver.try_recv().unwrap();
            assert_eq!(span.name, "bbq.v1.QueueService/Publish");
            assert_eq!(span.parent_span_id.to_string(), "b7ad6b7169203331");
            assert_eq!(span.span_context.trace_id().to_string(), "0af7651916cd43dd8448eb211c80319c");
            assert_ne!(span.span_context.span_id(), span.parent_span_id);
            assert_eq!(span.status, status);
            assert!(span.attributes.contains(&KeyValue::new("rpc.response.status_code", code)));
        }
    }

    #[test]
    fn spans_beyond_the_buffer_are_dropped_and_counted() {
        let recorder = PrometheusBuilder::new().build_recorder();
        metrics::with_local_recorder(&recorder, || {
            let (spans, _receiver) = spans(2);
            for _ in 0..5 {
                spans.begin(PUBLISH, &headers(&format!("{TRACE}-01"))).unwrap().end("OK");
            }
        });
        let text = recorder.handle().render();
        assert!(text.contains("bbq_spans_dropped_total 3"), "{text}");
    }

    #[test]
    fn an_invalid_endpoint_is_named_in_the_error() {
        let with_endpoint =
            |endpoint: &str| TraceSettings { otlp_endpoint: endpoint.to_owned(), ..TraceSettings::default() };
        for good in ["", "http://localhost:4317", "https://collector.example.com"] {
            assert_eq!(with_endpoint(good).check(), Ok(()));
        }
        for bad in ["localhost:4317", "yes", "grpc://localhost:4317"] {
            assert!(with_endpoint(bad).check().unwrap_err().contains(bad));
        }
    }
}
