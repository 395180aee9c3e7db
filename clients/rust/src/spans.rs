//! OpenTelemetry spans, the histogram of attempts, and trace context propagation in message attributes. See
//! "Tracing" in docs/reference/protocol.md.
//!
//! Background work such as extending leases has no span. Without the `opentelemetry` feature, `no_spans.rs`
//! replaces this module with no-ops.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{collections::HashMap, fmt::Display};

use opentelemetry::{
    Context, KeyValue,
    context::{FutureExt as _, WithContext},
    global::{self, BoxedTracer},
    metrics::{Histogram, MeterProvider},
    propagation::{Injector, TextMapPropagator},
    trace::{
        Link, Span as _, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt as _, Tracer,
        TracerProvider,
    },
};
use tonic::metadata::{Ascii, MetadataKey, MetadataMap};

use crate::{Error, Message, proto, warnings};

/// The server's limit on the number of attributes in a message.
const ATTRIBUTES_MAX: usize = 64;
/// The server's limit on the total size of a message's attributes.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;
const TRACER_NAME: &str = "bbq_client";
/// The upper bounds of the histogram's buckets, in seconds.
const BUCKETS: [f64; 15] =
    [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0];

/// Whether a global tracer provider has been seen. The API has no way to ask.
static HAS_PROVIDER: AtomicBool = AtomicBool::new(false);
/// Whether the missing propagator has been logged.
static HAS_WARNED: AtomicBool = AtomicBool::new(false);

/// A client's tracer and propagator. `None` stands for the global one, which is looked up at each use.
#[derive(Clone)]
pub(crate) struct Tracing {
    tracer: Option<Arc<BoxedTracer>>,
    propagator: Option<Arc<dyn TextMapPropagator + Send + Sync>>,
    /// `None` until a provider is set, or a worker has looked up the global one.
    durations: Option<Arc<Histogram<f64>>>,
}

/// The trace span of one operation. Dropping it also ends it.
#[derive(Clone, Debug)]
pub(crate) struct Span(Context);

/// A delivered message's sequence number and kind, and the trace context that it was published with.
#[derive(Debug)]
pub(crate) struct MessageTrace {
    sequence: u64,
    kind: String,
    context: Context,
}

impl MessageTrace {
    pub(crate) fn new(tracing: &Tracing, sequence: u64, message: &Message) -> Self {
        Self { sequence, kind: message.kind.clone(), context: tracing.extract_context(&message.attributes) }
    }
}

impl Span {
    /// Makes this span current whenever `work` is polled.
    pub(crate) fn instrument<F: Future>(&self, work: F) -> WithContext<F> {
        work.with_context(self.0.clone())
    }

    /// Makes this span current while `work` runs.
    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _current = self.0.clone().attach();
        work()
    }

    /// Records the number of deliveries, and links to the trace of each.
    pub(crate) fn record_deliveries<'a>(&self, deliveries: impl ExactSizeIterator<Item = &'a MessageTrace>) {
        self.0.span().set_attribute(batch_size_attribute(deliveries.len()));
        for MessageTrace { context, .. } in deliveries {
            if context.span().span_context().is_valid() {
                self.0.span().add_link(context.span().span_context().clone(), Vec::new());
            }
        }
    }

    /// Marks the span as failed, with `kind` as its `error.type`.
    pub(crate) fn fail(&self, kind: &str, error: &dyn Display) {
        self.0.span().set_attribute(KeyValue::new("error.type", kind.to_owned()));
        self.0.span().set_status(Status::error(error.to_string()));
    }

    /// Ends the span.
    pub(crate) fn finish(&self) {
        self.0.span().end();
    }

    /// Ends the span, as failed if `result` is an error.
    pub(crate) fn end<T>(&self, result: &Result<T, Error>) {
        if let Err(error) = result {
            self.fail(error.reason().unwrap_or("bbq_client::Error"), error);
        }
        self.finish();
    }

    /// Ends the span of a single publish, and records the message's sequence number.
    pub(crate) fn end_publish(&self, result: Result<u64, &Error>) {
        if let Ok(sequence) = result
            && self.0.span().is_recording()
        {
            self.0.span().set_attribute(message_id_attribute(sequence));
        }
        self.end(&result.map_err(Error::clone));
    }
}

impl Tracing {
    pub(crate) const GLOBAL: Self = Self { tracer: None, propagator: None, durations: None };

    pub(crate) fn set_meter_provider(&mut self, provider: &(impl MeterProvider + ?Sized)) {
        let meter = provider.meter(TRACER_NAME);
        let histogram = meter
            .f64_histogram("messaging.process.duration")
            .with_unit("s")
            .with_description("Duration of an attempt.")
            .with_boundaries(BUCKETS.into());
        self.durations = Some(Arc::new(histogram.build()));
    }

    /// Falls back on the global meter provider.
    pub(crate) fn find_meter_provider(&mut self) {
        if self.durations.is_none() {
            self.set_meter_provider(&*global::meter_provider());
        }
    }

    /// Adds an attempt to the histogram.
    pub(crate) fn measure(&self, queue: &str, kind: &str, outcome: &'static str, duration: Duration) {
        let Some(durations) = &self.durations else { return };
        let mut attributes = vec![
            KeyValue::new("messaging.system", "bbq"),
            KeyValue::new("messaging.operation.name", "process"),
            KeyValue::new("messaging.destination.name", queue.to_owned()),
            KeyValue::new("messaging.bbq.outcome", outcome),
        ];
        attributes.extend(kind_attribute(kind));
        durations.record(duration.as_secs_f64(), &attributes);
    }

    pub(crate) fn set_provider<P>(&mut self, provider: &P)
    where
        P: TracerProvider<Tracer: Tracer<Span: Send + Sync + 'static> + Send + Sync + 'static>,
    {
        self.tracer = Some(Arc::new(BoxedTracer::new(Box::new(provider.tracer(TRACER_NAME)))));
    }

    pub(crate) fn set_propagator(&mut self, propagator: impl TextMapPropagator + Send + Sync + 'static) {
        self.propagator = Some(Arc::new(propagator));
    }

    fn with_propagator<T>(&self, mut work: impl FnMut(&dyn TextMapPropagator) -> T) -> T {
        match &self.propagator {
            Some(propagator) => work(&**propagator),
            None => global::get_text_map_propagator(work),
        }
    }

    /// Starts a `send` span, and injects its context into each message that does not already carry one.
    pub(crate) fn start_send(
        &self,
        destination: &str,
        messages: &mut [proto::Message],
        is_batch: bool,
    ) -> Span {
        let existing_contexts: Vec<Option<SpanContext>> = messages
            .iter()
            .map(|message| valid_span_context(&self.extract_context(&message.attributes)))
            .collect();
        let all_have_context = !existing_contexts.is_empty() && existing_contexts.iter().all(Option::is_some);
        let kind = if all_have_context { SpanKind::Client } else { SpanKind::Producer };
        let attributes = || match &*messages {
            [message] if !is_batch => kind_attribute(&message.kind),
            batch => is_batch.then(|| batch_size_attribute(batch.len())),
        };
        let links = existing_contexts.iter().flatten().cloned();
        let span =
            self.start_span(kind, ["send", "send", destination], attributes, links, &Context::current());
        let mut injected = Carrier(HashMap::new());
        self.with_propagator(|propagator| propagator.inject_context(&span.0, &mut injected));
        if injected.0.is_empty() && span.0.span().is_recording() && !HAS_WARNED.swap(true, Ordering::Relaxed)
        {
            warnings::warn(
                "traces end at the queue, because no propagator writes their context into messages; set one \
                 with `Client::with_propagator` or `opentelemetry::global::set_text_map_propagator`",
            );
        }
        for (message, _) in
            messages.iter_mut().zip(existing_contexts).filter(|(_, context)| context.is_none())
        {
            add_attributes(&mut message.attributes, &injected.0);
        }
        span
    }

    /// Starts the span of a long poll.
    pub(crate) fn start_receive(&self, queue: &str) -> Span {
        self.start_span(SpanKind::Client, ["receive", "receive", queue], || None, [], &Context::current())
    }

    /// Starts the span of an ack or nack by receipts.
    pub(crate) fn start_settle_batch(&self, operation_name: &str, queue: &str, receipts: usize) -> Span {
        self.start_span(
            SpanKind::Client,
            ["settle", operation_name, queue],
            || Some(batch_size_attribute(receipts)),
            [],
            &Context::current(),
        )
    }

    /// Records that a subscription returned a message to the application.
    pub(crate) fn record_receive(&self, queue: &str, trace: &MessageTrace) {
        self.start_for_message(SpanKind::Client, ["receive", "receive", queue], trace).0.span().end();
    }

    /// Starts the span in which a worker's handler runs.
    pub(crate) fn start_process(&self, queue: &str, trace: &MessageTrace) -> Span {
        self.start_for_message(SpanKind::Consumer, ["process", "process", queue], trace)
    }

    /// Starts the span of an ack or nack of one delivery.
    pub(crate) fn start_settle(&self, operation_name: &str, queue: &str, trace: &MessageTrace) -> Span {
        self.start_for_message(SpanKind::Client, ["settle", operation_name, queue], trace)
    }

    /// The trace context that `message` carries, without starting a span.
    pub(crate) fn context_of_message(&self, message: &proto::Message) -> Span {
        Span(self.extract_context(&message.attributes))
    }

    /// Injects the current context into the headers of a call.
    pub(crate) fn inject_context(&self, headers: &mut MetadataMap) {
        self.with_propagator(|propagator| propagator.inject(&mut Headers(headers)));
    }

    /// Starts a span for one message, linked to its `send` span. The parent is the current span, if there is one,
    /// and otherwise the `send` span.
    fn start_for_message(&self, kind: SpanKind, names: [&str; 3], trace: &MessageTrace) -> Span {
        let current = Context::current();
        let parent = if valid_span_context(&current).is_some() { current } else { trace.context.clone() };
        self.start_span(
            kind,
            names,
            || std::iter::once(message_id_attribute(trace.sequence)).chain(kind_attribute(&trace.kind)),
            valid_span_context(&trace.context),
            &parent,
        )
    }

    /// Without a provider, a span costs no name and no attributes. The first span of a provider gets them just
    /// after its start, and all others before, so that samplers see them.
    fn start_span<A: IntoIterator<Item = KeyValue>>(
        &self,
        kind: SpanKind,
        [operation, name, destination]: [&str; 3],
        own_attributes: impl FnOnce() -> A,
        links: impl IntoIterator<Item = SpanContext>,
        parent: &Context,
    ) -> Span {
        let attributes = || {
            own_attributes().into_iter().chain([
                KeyValue::new("messaging.system", "bbq"),
                KeyValue::new("messaging.operation.type", operation.to_owned()),
                KeyValue::new("messaging.operation.name", name.to_owned()),
                KeyValue::new("messaging.destination.name", destination.to_owned()),
            ])
        };
        let tracer = match &self.tracer {
            Some(tracer) => &**tracer,
            None => &global::tracer(TRACER_NAME),
        };
        let full_name = || format!("{name} {destination}");
        if self.tracer.is_some() || HAS_PROVIDER.load(Ordering::Relaxed) {
            let builder = SpanBuilder::from_name(full_name())
                .with_kind(kind)
                .with_attributes(attributes())
                .with_links(links.into_iter().map(|context| Link::new(context, Vec::new(), 0)).collect());
            return Span(parent.with_span(tracer.build_with_context(builder, parent)));
        }
        let mut span = tracer.build_with_context(SpanBuilder::from_name("bbq").with_kind(kind), parent);
        // The tracer that stands in for a missing provider repeats the parent's context.
        if span.span_context() != parent.span().span_context() {
            HAS_PROVIDER.store(true, Ordering::Relaxed);
            span.update_name(full_name());
            span.set_attributes(attributes());
            links.into_iter().for_each(|context| span.add_link(context, Vec::new()));
        }
        Span(parent.with_span(span))
    }

    /// The context that a message was sent with.
    fn extract_context(&self, attributes: &HashMap<String, String>) -> Context {
        if attributes.is_empty() {
            return Context::new();
        }
        self.with_propagator(|propagator| propagator.extract_with_context(&Context::new(), attributes))
    }
}

fn message_id_attribute(sequence: u64) -> KeyValue {
    KeyValue::new("messaging.message.id", sequence.to_string())
}

fn kind_attribute(kind: &str) -> Option<KeyValue> {
    (!kind.is_empty()).then(|| KeyValue::new("messaging.bbq.message.kind", kind.to_owned()))
}

fn batch_size_attribute(messages: usize) -> KeyValue {
    KeyValue::new("messaging.batch.message_count", i64::try_from(messages).unwrap_or(i64::MAX))
}

fn valid_span_context(context: &Context) -> Option<SpanContext> {
    Some(context.span().span_context().clone()).filter(SpanContext::is_valid)
}

/// Adds the trace attributes, unless they would push the message over the server's limits.
fn add_attributes(attributes: &mut HashMap<String, String>, injected: &HashMap<String, String>) {
    let size =
        |map: &HashMap<String, String>| map.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
    if attributes.len() + injected.len() <= ATTRIBUTES_MAX
        && size(attributes) + size(injected) <= ATTRIBUTE_BYTES_MAX
    {
        for (key, value) in injected {
            attributes.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
}

/// Collects the propagator's keys unchanged. The `Injector` for `HashMap` would lowercase them.
struct Carrier(HashMap<String, String>);

impl Injector for Carrier {
    fn set(&mut self, key: &str, value: String) {
        self.0.insert(key.to_owned(), value);
    }
}

struct Headers<'a>(&'a mut MetadataMap);

impl Injector for Headers<'_> {
    fn set(&mut self, key: &str, value: String) {
        // Skip an entry that is not a valid header.
        if let (Ok(key), Ok(value)) = (MetadataKey::<Ascii>::from_bytes(key.as_bytes()), value.parse()) {
            self.0.insert(key, value);
        }
    }
}
