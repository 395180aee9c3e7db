//! Spans of OpenTelemetry, and the context that travels with messages: see "Tracing" in docs/protocol.md.
//!
//! `spans/off.rs` is the same without the feature `opentelemetry`: it does nothing. What the client does by itself, such as extending
//! leases, has no span.

use std::{collections::HashMap, fmt::Display};

use opentelemetry::{
    Context, KeyValue,
    context::{FutureExt as _, WithContext},
    global,
    propagation::Injector,
    trace::{Link, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt as _, Tracer as _},
};
use tonic::metadata::{Ascii, MetadataKey, MetadataMap};

use crate::{Delivery, Error, Published, proto};

/// The server's limits on the attributes of a message.
const ATTRIBUTES_MAX: usize = 64;
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1024;

/// The trace span of one operation. Dropping it also ends it.
#[derive(Debug)]
pub(crate) struct Span(Context);

/// A delivered message's number, and the trace context that it was published with.
#[derive(Debug)]
pub(crate) struct Sent {
    sequence: u64,
    context: Context,
}

impl Sent {
    pub(crate) fn new(sequence: u64, attributes: &HashMap<String, String>) -> Self {
        Self { sequence, context: context_of(attributes) }
    }
}

impl Span {
    /// Works with this span as the current one.
    pub(crate) fn around<F: Future>(&self, work: F) -> WithContext<F> {
        work.with_context(self.0.clone())
    }

    /// The same for a function.
    pub(crate) fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let _current = self.0.clone().attach();
        work()
    }

    /// Records the number of deliveries, and links to the trace of each.
    pub(crate) fn has(&self, deliveries: &[Delivery]) {
        self.0.span().set_attribute(count(deliveries.len()));
        for delivery in deliveries {
            let context = &delivery.claim().sent.context;
            if context.span().span_context().is_valid() {
                self.0.span().add_link(context.span().span_context().clone(), Vec::new());
            }
        }
    }

    /// The operation has failed.
    pub(crate) fn fail(&self, kind: &str, error: &dyn Display) {
        self.0.span().set_attribute(KeyValue::new("error.type", kind.to_owned()));
        self.0.span().set_status(Status::error(error.to_string()));
    }

    /// The operation is over, however that was.
    pub(crate) fn finish(&self) {
        self.0.span().end();
    }

    /// The operation has ended so.
    pub(crate) fn end<T>(&self, result: &Result<T, Error>) {
        if let Err(error) = result {
            self.fail(error.reason().unwrap_or("bbq_client::Error"), error);
        }
        self.finish();
    }

    /// The same for one message that was published.
    pub(crate) fn confirm(&self, result: &Result<Published, Error>) {
        if let Ok(Published { sequence, .. }) = result {
            self.0.span().set_attribute(id(*sequence));
        }
        self.end(result);
    }
}

/// Publishing messages. They get the span's context, unless the application gave them one.
pub(crate) fn send(destination: &str, messages: &mut [proto::Message], is_batch: bool) -> Span {
    let own: Vec<Option<SpanContext>> =
        messages.iter().map(|sent| creation(&context_of(&sent.attributes))).collect();
    let is_all_own = !own.is_empty() && own.iter().all(Option::is_some);
    let kind = if is_all_own { SpanKind::Client } else { SpanKind::Producer };
    let more = if is_batch { vec![count(messages.len())] } else { Vec::new() };
    let links = own.iter().flatten().cloned();
    let span = start(kind, ["send", "send", destination], more, links, &Context::current());
    let mut carried = Carrier(HashMap::new());
    global::get_text_map_propagator(|propagator| propagator.inject_context(&span.0, &mut carried));
    for (message, _) in messages.iter_mut().zip(own).filter(|(_, own)| own.is_none()) {
        carry(&mut message.attributes, &carried.0);
    }
    span
}

/// Asking for messages.
pub(crate) fn receive(queue: &str) -> Span {
    start(SpanKind::Client, ["receive", "receive", queue], Vec::new(), [], &Context::current())
}

/// Settling messages by their receipts.
pub(crate) fn settle_all(how: &str, queue: &str, receipts: usize) -> Span {
    start(SpanKind::Client, ["settle", how, queue], vec![count(receipts)], [], &Context::current())
}

/// A subscription gave a message to the application.
pub(crate) fn handed_over(delivery: &Delivery) {
    about(SpanKind::Client, ["receive", "receive", delivery.queue()], &delivery.claim().sent).0.span().end();
}

/// A worker's handler at work.
pub(crate) fn process(queue: &str, sent: &Sent) -> Span {
    about(SpanKind::Consumer, ["process", "process", queue], sent)
}

/// Settling a message.
pub(crate) fn settle(how: &str, queue: &str, sent: &Sent) -> Span {
    about(SpanKind::Client, ["settle", how, queue], sent)
}

/// Uses the message's trace context and no other. A call that several messages share belongs to the first one's trace.
pub(crate) fn of(message: &proto::Message) -> Span {
    Span(context_of(&message.attributes))
}

/// Adds the current context to the headers of a call.
pub(crate) fn sign(headers: &mut MetadataMap) {
    global::get_text_map_propagator(|propagator| propagator.inject(&mut Headers(headers)));
}

/// A span about one message, linked to the one that sent it. It is a child of the current span, or else of that one.
fn about(kind: SpanKind, names: [&str; 3], sent: &Sent) -> Span {
    let current = Context::current();
    let parent = if creation(&current).is_some() { current } else { sent.context.clone() };
    start(kind, names, vec![id(sent.sequence)], creation(&sent.context), &parent)
}

fn start(
    kind: SpanKind,
    [operation, name, destination]: [&str; 3],
    mut attributes: Vec<KeyValue>,
    links: impl IntoIterator<Item = SpanContext>,
    parent: &Context,
) -> Span {
    attributes.extend([
        KeyValue::new("messaging.system", "bbq"),
        KeyValue::new("messaging.operation.type", operation.to_owned()),
        KeyValue::new("messaging.operation.name", name.to_owned()),
        KeyValue::new("messaging.destination.name", destination.to_owned()),
    ]);
    let builder = SpanBuilder::from_name(format!("{name} {destination}"))
        .with_kind(kind)
        .with_attributes(attributes)
        .with_links(links.into_iter().map(|context| Link::new(context, Vec::new(), 0)).collect());
    let span = global::tracer("bbq_client").build_with_context(builder, parent);
    Span(parent.with_span(span))
}

fn id(sequence: u64) -> KeyValue {
    KeyValue::new("messaging.message.id", sequence.to_string())
}

fn count(messages: usize) -> KeyValue {
    KeyValue::new("messaging.batch.message_count", i64::try_from(messages).unwrap_or(i64::MAX))
}

/// The context that a message was sent with.
fn context_of(attributes: &HashMap<String, String>) -> Context {
    if attributes.is_empty() {
        return Context::new();
    }
    global::get_text_map_propagator(|propagator| propagator.extract_with_context(&Context::new(), attributes))
}

fn creation(context: &Context) -> Option<SpanContext> {
    Some(context.span().span_context().clone()).filter(SpanContext::is_valid)
}

/// Adds a context where there is room for it: a message is worth more than its trace.
fn carry(attributes: &mut HashMap<String, String>, carried: &HashMap<String, String>) {
    let size =
        |map: &HashMap<String, String>| map.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
    if attributes.len() + carried.len() <= ATTRIBUTES_MAX
        && size(attributes) + size(carried) <= ATTRIBUTE_BYTES_MAX
    {
        for (key, value) in carried {
            attributes.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
}

/// Keys as the propagator writes them.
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
