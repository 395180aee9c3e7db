//! The OpenTelemetry histogram of a worker's attempts.

use std::future::pending;
use std::sync::Arc;

use bbq_client::{Kind, Permanent, Router, Transport, proto};
use opentelemetry::metrics::{
    Histogram, HistogramBuilder, InstrumentProvider, Meter, MeterProvider, SyncInstrument,
};
use opentelemetry::{InstrumentationScope, KeyValue};
use tokio::sync::mpsc;

use crate::fake::{Fake, delivery};
use crate::within;

/// A provider that sends the attributes of each sample. The SDK's would add its metrics to the server's build.
#[derive(Clone)]
struct Samples(mpsc::UnboundedSender<Vec<String>>);

impl MeterProvider for Samples {
    fn meter_with_scope(&self, _: InstrumentationScope) -> Meter {
        Meter::new(Arc::new(self.clone()))
    }
}

impl InstrumentProvider for Samples {
    fn f64_histogram(&self, builder: HistogramBuilder<'_, Histogram<f64>>) -> Histogram<f64> {
        assert_eq!(builder.name, "messaging.process.duration");
        Histogram::new(Arc::new(self.clone()))
    }
}

impl SyncInstrument<f64> for Samples {
    fn measure(&self, _: f64, attributes: &[KeyValue]) {
        self.0.send(attributes.iter().map(|each| format!("{}={}", each.key, each.value)).collect()).unwrap();
    }
}

#[tokio::test]
async fn an_attempt_is_measured_by_its_kind_and_outcome() {
    let mut fake = Fake::start().await;
    let (sender, mut samples) = mpsc::unbounded_channel();
    let client = fake.client(Transport::Auto).await.with_meter_provider(&Samples(sender));
    let kind = Kind::<()>::new("greet");
    let handler = Router::new().handle(kind, async |_, ()| Ok::<_, Permanent>(())).into_handler();
    let worker = tokio::spawn(client.work("q", handler).until(pending()).into_future());
    let stream = fake.stream().await;
    stream
        .send(vec![proto::Delivery { message: Some(kind.message(&()).unwrap().into()), ..delivery(1) }])
        .await;
    let expected = [
        "messaging.system=bbq",
        "messaging.operation.name=process",
        "messaging.destination.name=q",
        "messaging.bbq.outcome=succeeded",
        "messaging.bbq.message.kind=greet",
    ];
    assert_eq!(within(samples.recv()).await.unwrap(), expected);
    worker.abort();
}
