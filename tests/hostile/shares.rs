//! Tokens that use many queues or connections to get more than one share of what others need.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, Binding, QueueSettings};
use tokio::task::JoinSet;
use tonic::Code;

use super::{attack, scale, stranger};
use crate::support::bulk::{fill, message};
use crate::support::raw::{Raw, refusal};
use crate::support::{Server, within};

const HOUR: prost_types::Duration = prost_types::Duration { seconds: 3600, nanos: 0 };

/// More than halves of anything that is bounded here.
const QUEUES: usize = 25;

/// Takes as many at once as it can get, and then fewer, until it gets none.
async fn take_all(take: impl AsyncFn(usize) -> bool) {
    let mut count = 256;
    while count > 0 {
        if !take(count).await {
            count /= 2;
        }
    }
}

async fn create_queue(wire: &Raw, name: &str) {
    let settings = QueueSettings { deduplication_window: Some(HOUR), ..QueueSettings::default() };
    let request = proto::CreateQueueRequest {
        name: name.to_owned(),
        settings: Some(settings),
        ..proto::CreateQueueRequest::default()
    };
    wire.admin.clone().create_queue(request).await.unwrap();
}

async fn create_topic(wire: &Raw) {
    let topic = proto::CreateTopicRequest { name: "greedy".to_owned() };
    wire.admin.clone().create_topic(topic).await.unwrap();
}

async fn bind(wire: &Raw, binding: Binding) {
    let request = proto::CreateBindingRequest { topic: "greedy".to_owned(), binding: Some(binding) };
    wire.admin.clone().create_binding(request).await.unwrap();
}

/// Publishes messages that stay in the server's memory: whether it took them.
async fn publish(wire: &Raw, queue: &str, messages: Vec<proto::Message>) -> bool {
    let target = Some(Target::Queue(queue.to_owned()));
    let request = proto::PublishRequest { target, messages, ..proto::PublishRequest::default() };
    match wire.queues.clone().publish(request).await {
        Ok(_) => true,
        Err(status) => {
            let (code, reason, _, message) = refusal::<()>(Err(status));
            assert_eq!(code, Code::ResourceExhausted, "{message}");
            assert!(reason.starts_with("TOO_MANY_") && message.contains("(broker."), "{reason}: {message}");
            false
        }
    }
}

fn delayed(_: usize) -> proto::Message {
    proto::Message { delay: Some(HOUR), ..message("x") }
}

/// Each with an id of its own.
fn identified(_: usize) -> proto::Message {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let id = NEXT.fetch_add(1, Ordering::Relaxed);
    proto::Message { deduplication_id: id.to_string(), ..message("x") }
}

/// Leases messages and settles none: whether it got any.
async fn lease(wire: &Raw, queue: &str) -> bool {
    let request = proto::ReceiveRequest {
        queue: queue.to_owned(),
        max_messages: 1000,
        lease_duration: Some(HOUR),
        ..proto::ReceiveRequest::default()
    };
    !wire.queues.clone().receive(request).await.unwrap().into_inner().deliveries.is_empty()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_token_with_many_queues_gets_one_share_of_what_is_tracked() {
    let few = [
        "--set",
        "broker.tracked_messages_max=600",
        "--set",
        "broker.delayed_messages_max=300",
        "--set",
        "broker.deduplication_ids_max=300",
    ];
    attack("one token with 25 queues", &few, async |server: &Server| {
        let (greedy, _) = stranger(server, "greedy").await;
        for queue in (0..QUEUES).map(|number| format!("greedy-{number}")) {
            create_queue(&greedy, &queue).await;
            take_all(async |count| publish(&greedy, &queue, (0..count).map(delayed).collect()).await).await;
            take_all(async |count| publish(&greedy, &queue, (0..count).map(identified).collect()).await)
                .await;
            fill(&greedy, &queue, 600, || message("x")).await;
            while lease(&greedy, &queue).await {}
        }
        let (other, _) = stranger(server, "other").await;
        create_queue(&other, "other-1").await;
        assert!(
            publish(&other, "other-1", (0..20).map(delayed).collect()).await,
            "others can delay messages"
        );
        assert!(publish(&other, "other-1", (0..20).map(identified).collect()).await, "and give them ids");
        assert!(lease(&other, "other-1").await, "and get them");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_tokens_with_many_connections_keep_no_other_out() {
    const TOKENS: usize = 14;
    attack("connections of 14 tokens", &["--set", "http2.connections_max=100"], async |server: &Server| {
        let mut held = Vec::new();
        for token in 0..TOKENS {
            let (_, secret) = stranger(server, &format!("greedy-{token}")).await;
            loop {
                let mut raw = Raw::with_token(server, &secret).await;
                if raw.admin.list_queues(proto::ListQueuesRequest::default()).await.is_err() {
                    break;
                }
                held.push(raw);
            }
        }
        let (mut newcomer, _) = stranger(server, "newcomer").await;
        for _ in 0..10 {
            let listed = newcomer.admin.list_queues(proto::ListQueuesRequest::default()).await;
            assert_eq!(listed.expect("it is served, and stays").into_inner().queues.len(), 1);
        }
        held
    })
    .await;
}

/// Whoever publishes one message meanwhile waits for a few of them, not for all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_to_a_topic_with_many_queues_take_turns_with_others() {
    const PUBLISHES: usize = 200;
    attack("200 publishes to a topic with many queues", &[], async |server: &Server| {
        let (greedy, _) = stranger(server, "greedy").await;
        create_topic(&greedy).await;
        for queue in (0..200 * scale()).map(|number| format!("greedy-{number}")) {
            create_queue(&greedy, &queue).await;
            bind(&greedy, Binding { queue, pattern: "#".to_owned(), ..Binding::default() }).await;
        }
        let (other, _) = stranger(server, "other").await;
        let mut publishes = JoinSet::new();
        for _ in 0..PUBLISHES {
            let mut queues = greedy.queues.clone();
            let request = proto::PublishRequest {
                target: Some(Target::Topic("greedy".to_owned())),
                messages: vec![message("x")],
                ..proto::PublishRequest::default()
            };
            publishes.spawn(async move { queues.publish(request).await.unwrap() });
        }
        within("the first publish", publishes.join_next()).await.unwrap().unwrap();
        assert!(publish(&other, "other", vec![message("x")]).await);
        while publishes.try_join_next().is_some() {}
        assert!(!publishes.is_empty(), "it had to wait for all of them");
        tokio::time::timeout(Duration::from_secs(120), publishes.join_all()).await.expect("all are done");
    })
    .await;
}

/// Fifteen attributes that all messages have, and one that none has.
fn nearly(last: usize) -> HashMap<String, String> {
    let common = (0..15).map(|number| (format!("attribute-{number}"), "the same everywhere".to_owned()));
    common.chain([("which".to_owned(), last.to_string())]).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_topic_with_large_bindings_delays_nobody_and_takes_no_memory() {
    attack("a topic whose bindings nearly match", &[], async |server: &Server| {
        let (greedy, _) = stranger(server, "greedy").await;
        create_topic(&greedy).await;
        for number in 1..=300 * scale() {
            let binding =
                Binding { queue: "greedy".to_owned(), attributes: nearly(number), ..Binding::default() };
            bind(&greedy, binding).await;
        }
        let message = proto::Message { attributes: nearly(0), ..message("x") };
        for _ in 0..5 {
            let request = proto::PublishRequest {
                target: Some(Target::Topic("greedy".to_owned())),
                messages: vec![message.clone(); 10_000],
                ..proto::PublishRequest::default()
            };
            let (code, reason, ..) = refusal(greedy.queues.clone().publish(request).await);
            assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "LIMIT_EXCEEDED"));
        }
        let mut shown = JoinSet::new();
        for _ in 0..500 {
            let mut admin = greedy.admin.clone();
            shown.spawn(async move { admin.list_topics(proto::ListTopicsRequest::default()).await });
        }
        let refused = shown.join_all().await.into_iter().filter(Result::is_err);
        let reasons: HashSet<String> = refused.map(|refused| refusal(refused).1).collect();
        assert_eq!(reasons, HashSet::from(["TOO_MANY_READS".to_owned()]));
    })
    .await;
}

/// A key that leads to nearly all words of all patterns.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patterns_full_of_wildcards_delay_nobody() {
    attack("patterns full of wildcards", &[], async |server: &Server| {
        let (greedy, _) = stranger(server, "greedy").await;
        create_topic(&greedy).await;
        for number in 1..=300 * scale() {
            // No two begin alike for long.
            let bits = (0..40).map(|bit| if number >> (bit % 16) & 1 == 1 { "#.a." } else { "#.*." });
            let pattern = format!("{}{number}", bits.collect::<String>());
            bind(&greedy, Binding { queue: "greedy".to_owned(), pattern, ..Binding::default() }).await;
        }
        for _ in 0..20 {
            let request = proto::PublishRequest {
                target: Some(Target::Topic("greedy".to_owned())),
                routing_key: ["a"; 126].join("."),
                messages: vec![message("x")],
                ..proto::PublishRequest::default()
            };
            let (code, reason, ..) = refusal(greedy.queues.clone().publish(request).await);
            assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "LIMIT_EXCEEDED"));
        }
    })
    .await;
}
