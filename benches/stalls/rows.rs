//! The scenarios: large operations that run while the probe client publishes.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, QueueSettings};
use bbq_harness::raw::Raw;
use futures_util::future::{FutureExt as _, LocalBoxFuture};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::bulk::{all, fill, message, stats, until};
use crate::fixture::{Fixture, Size, numbered};
use crate::publisher::Measurements;

pub struct Row {
    pub name: &'static str,
    pub run: fn(Size) -> LocalBoxFuture<'static, Measurements>,
}

pub const ROWS: [Row; 9] = [
    Row { name: "connection", run: |size| dead_connection(size).boxed_local() },
    Row { name: "purge", run: |size| purge(size).boxed_local() },
    Row { name: "create", run: |size| create(size).boxed_local() },
    Row { name: "gauges", run: |size| gauges(size).boxed_local() },
    Row { name: "watch", run: |size| watch(size).boxed_local() },
    Row { name: "topic", run: |size| topic(size).boxed_local() },
    Row { name: "dead", run: |size| dead_letters(size).boxed_local() },
    Row { name: "delays", run: |size| delays(size).boxed_local() },
    Row { name: "start", run: |size| start(size).boxed_local() },
];

async fn dead_connection(size: Size) -> Measurements {
    let fixture = Fixture::start().await;
    let count = size.of(1_000_000);
    let holder = fixture.create_held("held", count).await;
    let operation = async {
        drop(holder);
        until(&fixture.raw_client, "held", |stats| stats.leased == 0).await;
        format!("a connection dies that held {count} messages")
    };
    fixture.publisher.during(operation).await
}

async fn purge(size: Size) -> Measurements {
    let fixture = Fixture::start().await;
    let count = size.of(1_000_000);
    drop(fixture.create_held("purged", count).await);
    until(&fixture.raw_client, "purged", |stats| stats.leased == 0).await;
    let operation = async {
        let request = proto::PurgeQueueRequest { name: "purged".to_owned() };
        let purged = fixture.raw_client.admin.clone().purge_queue(request).await.unwrap().into_inner().purged;
        until(&fixture.raw_client, "purged", |stats| stats.ready + stats.scheduled + stats.retrying == 0)
            .await;
        format!("a purge of {purged} messages that were leased once")
    };
    fixture.publisher.during(operation).await
}

async fn create(size: Size) -> Measurements {
    let fixture = Fixture::start().await;
    let existing = size.of(86_000);
    let more = size.of(1000);
    fixture.create_all(0..existing, &QueueSettings::default(), 64).await;
    let operation = async {
        fixture.create_all(existing..existing + more, &QueueSettings::default(), more).await;
        format!("{more} queues are created at once, with {existing} there")
    };
    fixture.publisher.during(operation).await
}

async fn gauges(size: Size) -> Measurements {
    let fixture = Fixture::start().await;
    let existing = size.of(86_000);
    fixture.create_all(0..existing, &QueueSettings::default(), 64).await;
    let operation = async {
        for _ in 0..10 {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(fixture.server.get("/metrics").await.0, 200);
        }
        format!("metrics with {existing} queues, for 10 s")
    };
    fixture.publisher.during(operation).await
}

async fn watch(size: Size) -> Measurements {
    const GRANTS: usize = 100;
    let fixture = Fixture::start().await;
    let existing = size.of(20_000);
    let streams = size.of(200);
    fixture.create_all(0..existing, &QueueSettings::default(), 64).await;
    let grant = |number| proto::Grant {
        permission: proto::Permission::Manage.into(),
        queue_pattern: format!("queue-{number:04}*"),
    };
    let request = proto::CreateTokenRequest {
        sqs: None,
        certificate_name: String::new(),
        jwt_subject: String::new(),
        name: "watcher".to_owned(),
        grants: (0..GRANTS).map(grant).collect(),
        time_to_live: None,
    };
    let secret = fixture.raw_client.admin.clone().create_token(request).await.unwrap().into_inner().secret;
    let watcher = Raw::with_token(&fixture.server, &secret).await;
    let operation = async {
        let interval = Some(prost_types::Duration { seconds: 1, nanos: 0 });
        let ended = Instant::now() + Duration::from_secs(10);
        let watches = (0..streams).map(async |_| {
            let request = proto::WatchStatsRequest { interval, ..proto::WatchStatsRequest::default() };
            let mut reports = watcher.admin.clone().watch_stats(request).await.unwrap().into_inner();
            while let Ok(report) = timeout_at(ended, reports.message()).await {
                assert!(report.unwrap().is_some(), "the stream ended early");
            }
        });
        all(streams, watches).await;
        format!("{streams} WatchStats streams of a token with {GRANTS} grants, {existing} queues, for 10 s")
    };
    fixture.publisher.during(operation).await
}

async fn topic(size: Size) -> Measurements {
    let fixture = Fixture::start().await;
    let existing = size.of(10_000);
    let publishes = size.of(200);
    fixture.create_all(0..existing, &QueueSettings::default(), 64).await;
    let topic = || "news".to_owned();
    fixture.raw_client.admin.clone().create_topic(proto::CreateTopicRequest { name: topic() }).await.unwrap();
    let bindings = (0..existing).map(async |number| {
        let queue = numbered(number);
        let pattern = "#".to_owned();
        let binding = Some(proto::Binding { queue, pattern, ..proto::Binding::default() });
        let request = proto::CreateBindingRequest { topic: topic(), binding };
        fixture.raw_client.admin.clone().create_binding(request).await.unwrap();
    });
    all(64, bindings).await;
    let errors = RefCell::new(Vec::new());
    let operation = async {
        let calls = (0..publishes).map(async |_| {
            let target = Some(Target::Topic(topic()));
            let routing_key = topic();
            let messages = vec![message("x")];
            let request = proto::PublishRequest { target, routing_key, messages, ..Default::default() };
            if let Err(status) = fixture.raw_client.queues.clone().publish(request).await {
                errors.borrow_mut().push(status.message().to_owned());
            }
        });
        all(publishes, calls).await;
        let errors = errors.take();
        let error = errors.first().map(|error| format!(", {} refused: {error}", errors.len()));
        format!("{publishes} publishes to a topic with {existing} queues{}", error.unwrap_or_default())
    };
    fixture.publisher.during(operation).await
}

/// Dead letters wait on disk until their dead-letter queue is created, and then all move at once.
async fn dead_letters(size: Size) -> Measurements {
    const EACH: usize = 100;
    const TIMEOUT: Duration = Duration::from_secs(20);
    let fixture = Fixture::start().await;
    let existing = size.of(2000);
    let settings = QueueSettings { dead_letter_queue: "dead".to_owned(), ..QueueSettings::default() };
    fixture.create_all(0..existing, &settings, 64).await;
    let dead = Cell::new(0);
    let dead_lettering = (0..existing).map(async |number| {
        let queue = numbered(number);
        let mut queues = fixture.raw_client.queues.clone();
        fill(&fixture.raw_client, &queue, EACH, || message("x")).await;
        let max_messages = u32::try_from(EACH).unwrap();
        let request = proto::ReceiveRequest { queue: queue.clone(), max_messages, ..Default::default() };
        let deliveries = queues.receive(request).await.unwrap().into_inner().deliveries;
        dead.set(dead.get() + u64::try_from(deliveries.len()).unwrap());
        let receipts = deliveries.into_iter().map(|delivery| delivery.receipt).collect();
        let action = proto::NackAction::DeadLetter.into();
        let request = proto::NackRequest { queue, receipts, action, ..Default::default() };
        queues.nack(request).await.unwrap();
    });
    all(16, dead_lettering).await;
    // Wait for a checkpoint; they run every second.
    sleep(Duration::from_secs(3)).await;
    let operation = async {
        let started = Instant::now();
        fixture.create("dead", QueueSettings::default()).await;
        let moved = loop {
            let moved = stats(&fixture.raw_client, "dead").await.ready;
            if moved == dead.get() || started.elapsed() > TIMEOUT {
                break moved;
            }
            sleep(Duration::from_millis(20)).await;
        };
        let of = dead.get();
        let took = started.elapsed().as_secs_f64();
        format!("{moved} of {of} dead letters on disk move out of {existing} queues, in {took:.1} s")
    };
    fixture.publisher.during(operation).await
}

async fn delays(size: Size) -> Measurements {
    let fixture = Fixture::start().await;
    let count = size.of(900_000);
    fixture.create("delayed", QueueSettings::default()).await;
    // Enough time to publish them at 17,000 messages per second.
    let filling = Duration::from_secs(5) + Duration::from_micros(60) * u32::try_from(count).unwrap();
    let ready_at = Instant::now() + filling;
    let delayed = || {
        let delay = ready_at.checked_duration_since(Instant::now()).expect("published before it is ready");
        proto::Message { delay: Some(delay.try_into().unwrap()), ..message("x") }
    };
    fill(&fixture.raw_client, "delayed", count, delayed).await;
    sleep_until(ready_at - Duration::from_secs(1)).await;
    let operation = async {
        until(&fixture.raw_client, "delayed", |stats| stats.scheduled == 0).await;
        format!("{count} delays end at once")
    };
    fixture.publisher.during(operation).await
}

async fn start(size: Size) -> Measurements {
    const QUEUES: usize = 8;
    // A limit, of which the server uses a few GiB: one token's leases may take a tenth of it.
    let fixture = Fixture::with_memory("24GiB").await;
    let each = size.of(3_900_000 / QUEUES);
    let mut holders = Vec::new();
    for number in 0..QUEUES {
        holders.push(fixture.create_held(&numbered(number), each).await);
    }
    let Fixture { mut server, publisher, raw_client } = fixture;
    drop((publisher, raw_client));
    server.kill().await;
    drop(holders);
    let started = Instant::now();
    let fixture = Fixture::with(server.restart().await).await;
    let started = started.elapsed().as_secs_f64();
    let operation = async {
        for number in 0..QUEUES {
            until(&fixture.raw_client, &numbered(number), |stats| stats.leased == 0).await;
        }
        sleep(Duration::from_secs(2)).await;
        format!("after a start of {started:.1} s with {} stream leases", QUEUES * each)
    };
    fixture.publisher.during(operation).await
}
