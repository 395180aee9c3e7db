//! OpenTelemetry spans: their names, attributes, parents and links.

use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use bbq_client::{
    CancellationToken, Client, Delivery, HandlerError, Message, Transport,
    proto::{HeartbeatResponse, PublishResponse, TransactResponse},
};
use opentelemetry::context::FutureExt as _;
use opentelemetry::{
    Context, global,
    propagation::TextMapCompositePropagator,
    trace::{SpanKind, Status, TraceContextExt as _, Tracer as _},
};
use opentelemetry_sdk::{
    error::OTelSdkResult,
    propagation::TraceContextPropagator,
    trace::{SdkTracerProvider, SpanData, SpanExporter},
};
use tonic::metadata::MetadataMap;

use crate::{
    fake::{Fake, delivery, published},
    within,
};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const SPAN: &str = "b7ad6b7169203331";

/// A provider is set once in a process, so tests tell their spans apart by the names of their queues.
static FINISHED: Mutex<Vec<SpanData>> = Mutex::new(Vec::new());

/// Appends to [`FINISHED`]. The SDK's own in-memory exporter would add its logs and metrics to the build.
#[derive(Debug)]
struct Exporter;

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        FINISHED.lock().unwrap().extend(batch);
        Ok(())
    }
}

async fn traced() -> (Fake, Client) {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        global::set_tracer_provider(SdkTracerProvider::builder().with_simple_exporter(Exporter).build());
        global::set_text_map_propagator(TraceContextPropagator::new());
    });
    let fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    (fake, client)
}

/// The span with this name, once it has ended.
async fn span(name: &str) -> SpanData {
    within(async {
        loop {
            let spans = FINISHED.lock().unwrap().clone();
            if let Some(span) = spans.into_iter().find(|span| span.name == name) {
                return span;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    })
    .await
}

/// The span's W3C `traceparent` header.
fn header(span: &SpanData) -> String {
    let context = &span.span_context;
    format!("00-{}-{}-{:02x}", context.trace_id(), context.span_id(), context.trace_flags().to_u8())
}

/// The span's attributes as sorted `key=value` strings, without the `messaging.` prefix and `system`.
fn attributes_of(span: &SpanData) -> Vec<String> {
    let attribute = |one: &opentelemetry::KeyValue| {
        format!("{}={}", one.key.as_str().trim_start_matches("messaging."), one.value)
    };
    let mut attributes_of: Vec<_> =
        span.attributes.iter().map(attribute).filter(|one| one != "system=bbq").collect();
    attributes_of.sort();
    attributes_of
}

fn trace_of(headers: &MetadataMap) -> &str {
    headers.get("traceparent").unwrap().to_str().unwrap()
}

#[tokio::test]
async fn a_message_carries_the_span_that_sent_it() {
    let (mut fake, client) = traced().await;
    let order = Context::current_with_span(global::tracer("application").start("order"));
    let publisher = client.publisher("many");
    let publishing = async move {
        client.publish("one", Message::new("x").attribute("color", "red")).await.unwrap();
        publisher.publish("y").await.unwrap().await.unwrap();
    };
    let publishing = tokio::spawn(publishing.with_context(order.clone()));
    for queue in ["one", "many"] {
        let call = fake.publish().await;
        let request = call.request.clone();
        let headers = call.metadata.clone();
        call.respond(published(1, 1));
        let send = span(&format!("send {queue}")).await;
        assert_eq!(
            (send.span_kind.clone(), send.parent_span_id),
            (SpanKind::Producer, order.span().span_context().span_id())
        );
        let destination = format!("destination.name={queue}");
        assert_eq!(
            attributes_of(&send),
            [destination.as_str(), "message.id=1", "operation.name=send", "operation.type=send"]
        );
        assert_eq!(request.messages[0].attributes["traceparent"], header(&send));
        assert_eq!(trace_of(&headers), header(&send));
    }
    publishing.await.unwrap();
}

#[tokio::test]
async fn a_context_of_the_application_is_kept_and_linked() {
    let (mut fake, client) = traced().await;
    let own = format!("00-{TRACE}-{SPAN}-01");
    let full = (0..64).fold(Message::new("z"), |message, at| message.attribute(at.to_string(), ""));
    let messages = vec![Message::new("x").attribute("traceparent", own.as_str()), "y".into(), full];
    let publishing = tokio::spawn(async move { client.publish_all("linked", messages).await });
    let call = fake.publish().await;
    let carried: Vec<_> =
        call.request.messages.iter().map(|message| message.attributes.get("traceparent").cloned()).collect();
    call.respond(published(1, 3));
    publishing.await.unwrap().unwrap();
    let send = span("send linked").await;
    assert_eq!(carried, [Some(own), Some(header(&send)), None]);
    let links: Vec<_> = send.links.iter().map(|link| link.span_context.span_id().to_string()).collect();
    assert_eq!(links, [SPAN]);
    assert!(attributes_of(&send).contains(&"batch.message_count=3".to_owned()));
}

#[tokio::test]
async fn a_handler_works_within_the_trace_of_its_message() {
    let (mut fake, client) = traced().await;
    let stop = CancellationToken::new();
    let handler = async |job: Delivery| -> Result<(), HandlerError> {
        match job.sequence() {
            1 => Ok(job.ack_and_publish("next", "y").await.map(drop)?),
            _ => Err("no such picture".into()),
        }
    };
    let worker =
        tokio::spawn(client.work("worked", handler).until(stop.clone().cancelled_owned()).into_future());
    let stream = fake.stream().await;
    let sent = |sequence| {
        let mut sent = delivery(sequence);
        let attributes = &mut sent.message.as_mut().unwrap().attributes;
        attributes.insert("traceparent".to_owned(), format!("00-{TRACE}-{SPAN}-01"));
        sent
    };
    stream.send(vec![sent(1)]).await;
    let call = fake.transaction().await;
    let request = call.request.clone();
    let headers = call.metadata.clone();
    call.respond(Ok(TransactResponse { publishes: vec![PublishResponse::default()] }));
    let process = span("process worked").await;
    let ack = span("ack worked").await;
    let send = span("send next").await;
    assert_eq!(
        (process.span_kind.clone(), process.parent_span_id.to_string()),
        (SpanKind::Consumer, SPAN.to_owned())
    );
    assert_eq!(process.links[0].span_context.span_id(), process.parent_span_id);
    assert_eq!([ack.parent_span_id, send.parent_span_id], [process.span_context.span_id(); 2]);
    assert_eq!(
        attributes_of(&ack),
        ["destination.name=worked", "message.id=1", "operation.name=ack", "operation.type=settle"]
    );
    assert_eq!(request.publishes[0].messages[0].attributes["traceparent"], header(&send));
    assert_eq!(trace_of(&headers), header(&send));

    stream.send(vec![sent(2)]).await;
    let call = fake.settling_heartbeat().await;
    let headers = call.metadata.clone();
    call.respond(Ok(HeartbeatResponse::default()));
    let nack = span("nack worked").await;
    assert_eq!(trace_of(&headers), header(&nack));
    let spans = FINISHED.lock().unwrap().clone();
    let failed = spans.iter().find(|span| span.span_context.span_id() == nack.parent_span_id).unwrap();
    assert_eq!((failed.name.as_ref(), &failed.status), ("process worked", &Status::error("no such picture")));
    stop.cancel();
    drop(stream);
    within(worker).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_subscription_creates_receive_and_ack_spans() {
    let (mut fake, client) = traced().await;
    let mut subscription = client.subscribe("taken").start().await.unwrap();
    let mut sent = delivery(1);
    let attributes = &mut sent.message.as_mut().unwrap().attributes;
    attributes.insert("traceparent".to_owned(), format!("00-{TRACE}-{SPAN}-01"));
    let stream = fake.stream().await;
    stream.send(vec![sent]).await;
    let acked = within(subscription.next()).await.unwrap().unwrap().ack();
    fake.settling_heartbeat().await.respond(Ok(HeartbeatResponse::default()));
    acked.await.unwrap();
    for name in ["receive taken", "ack taken"] {
        let span = span(name).await;
        assert_eq!((span.span_kind.clone(), span.links.len()), (SpanKind::Client, 1));
        assert_eq!(span.span_context.trace_id().to_string(), TRACE);
    }
}

/// Collects the spans of a provider that is not the global one.
#[derive(Clone, Debug, Default)]
struct OwnExporter(Arc<Mutex<Vec<SpanData>>>);

impl SpanExporter for OwnExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.0.lock().unwrap().extend(batch);
        Ok(())
    }
}

#[tokio::test]
async fn a_clients_own_provider_gets_the_trace_from_the_publish_to_the_handler() {
    let mut fake = Fake::start().await;
    let exporter = OwnExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let client = fake.client(Transport::Http2).await.with_tracer_provider(&provider);
    let client = client.with_propagator(TraceContextPropagator::new());
    let _confirmation = client.publisher("own").publish("x").await.unwrap();
    let call = fake.publish().await;
    let message = call.request.messages.first().cloned();
    call.respond(published(1, 1));

    let work = client.work("own", async |_| Ok::<_, HandlerError>(())).until(std::future::pending());
    let _work = tokio::spawn(work.into_future());
    let stream = fake.stream().await;
    stream.send(vec![bbq_client::proto::Delivery { message, ..delivery(1) }]).await;
    fake.settling_heartbeat().await.respond(Ok(HeartbeatResponse::default()));
    within(client.close()).await;
    let spans = exporter.0.lock().unwrap();
    let span = |name| spans.iter().find(|span| span.name == name).unwrap();
    assert_eq!(span("process own").parent_span_id, span("send own").span_context.span_id());
}

#[tokio::test]
async fn a_missing_propagator_is_logged_once() {
    let fake = Fake::start().await;
    let client = fake.client(Transport::Http2).await;
    let client = client.with_tracer_provider(&SdkTracerProvider::builder().build());
    let publisher = client.with_propagator(TextMapCompositePropagator::new(Vec::new())).publisher("q");
    let log = crate::records::log_of(async {
        let _first = publisher.publish("a").await.unwrap();
        let _second = publisher.publish("b").await.unwrap();
    });
    assert_eq!(log.await.matches("traces end at the queue").count(), 1);
}
