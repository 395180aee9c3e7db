//! Tokens that use many queues, connections or bindings to get more than their fair share.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, Binding, QueueSettings};
use bbq_harness::bulk::{fill, message, stats};
use bbq_harness::raw::{Raw, expect_status};
use bbq_harness::{Server, within};
use tokio::task::JoinSet;
use tonic::Code;

use super::{attack, scale, tenant};

const HOUR: prost_types::Duration = prost_types::Duration { seconds: 3600, nanos: 0 };

/// Enough queues to exhaust any limit here, if each could take half of what remains.
const QUEUES: usize = 25;

async fn create_queue(raw_client: &Raw, name: &str) {
    let settings = QueueSettings { deduplication_window: Some(HOUR), ..QueueSettings::default() };
    let request = proto::CreateQueueRequest {
        name: name.to_owned(),
        settings: Some(settings),
        ..proto::CreateQueueRequest::default()
    };
    raw_client.admin.clone().create_queue(request).await.unwrap();
}

async fn create_topic(raw_client: &Raw) {
    let topic = proto::CreateTopicRequest { name: "greedy".to_owned() };
    raw_client.admin.clone().create_topic(topic).await.unwrap();
}

async fn bind(raw_client: &Raw, binding: Binding) -> Result<(), tonic::Status> {
    let request = proto::CreateBindingRequest { topic: "greedy".to_owned(), binding: Some(binding) };
    raw_client.admin.clone().create_binding(request).await.map(drop)
}

/// Creates `300 * scale()` bindings, or as many as the token's share of memory holds.
async fn bind_many(raw_client: &Raw, binding: impl Fn(usize) -> Binding) {
    for number in 1..=300 * scale() {
        if let Err(status) = bind(raw_client, binding(number)).await {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
            assert!(number > 300, "binding {number} was refused: {status}");
            return;
        }
    }
}

/// Publishes `messages`. Returns false if a broker limit rejected them.
async fn publish(raw_client: &Raw, queue: &str, messages: Vec<proto::Message>) -> bool {
    let target = Some(Target::Queue(queue.to_owned()));
    let request = proto::PublishRequest { target, messages, ..proto::PublishRequest::default() };
    match raw_client.queues.clone().publish(request).await {
        Ok(_) => true,
        Err(status) => {
            let (code, reason, _, message) = expect_status::<()>(Err(status));
            assert_eq!(code, Code::ResourceExhausted, "{message}");
            assert!(reason.starts_with("TOO_MANY_") && message.contains("`memory`"), "{reason}: {message}");
            false
        }
    }
}

fn delayed(_: usize) -> proto::Message {
    proto::Message { delay: Some(HOUR), ..message("x") }
}

/// A message with a unique deduplication id.
fn deduplicated(_: usize) -> proto::Message {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let id = NEXT.fetch_add(1, Ordering::Relaxed);
    proto::Message { deduplication_id: id.to_string(), ..message("x") }
}

/// Leases messages without settling them. Returns whether it got any.
async fn lease(raw_client: &Raw, queue: &str) -> bool {
    let request = proto::ReceiveRequest {
        queue: queue.to_owned(),
        max_messages: 1000,
        lease_duration: Some(HOUR),
        ..proto::ReceiveRequest::default()
    };
    !raw_client.queues.clone().receive(request).await.unwrap().into_inner().deliveries.is_empty()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_token_with_many_namespaces_gets_only_one_share() {
    let low_limits = ["--set", "memory=128MiB"];
    attack("one token with 25 namespaces", &low_limits, async |server: &Server| {
        let (greedy, _) = tenant(server, "greedy").await;
        let queues: Vec<_> = (0..QUEUES).map(|number| format!("greedy-{number}/q")).collect();
        for queue in &queues {
            create_queue(&greedy, queue).await;
        }
        for queue in queues {
            assert!(
                publish(&greedy, &queue, (0..2048).map(deduplicated).collect()).await,
                "ids take no memory"
            );
            fill(&greedy, &queue, 600, || message("x")).await;
            while lease(&greedy, &queue).await {}
        }
        assert!(stats(&greedy, "greedy-24/q").await.leased > 0, "its own consumers go on");
        let (other, _) = tenant(server, "other").await;
        create_queue(&other, "other/q").await;
        assert!(
            publish(&other, "other/q", (0..20).map(delayed).collect()).await,
            "others can delay messages"
        );
        assert!(
            publish(&other, "other/q", (0..20).map(deduplicated).collect()).await,
            "others can deduplicate"
        );
        assert!(lease(&other, "other/q").await, "others can lease messages");
    })
    .await;
}

/// Fifteen common attributes, and one whose value is `last`.
fn attributes_ending_in(last: usize) -> HashMap<String, String> {
    let common = (0..15).map(|number| (format!("attribute-{number}"), "the same everywhere".to_owned()));
    common.chain([("which".to_owned(), last.to_string())]).collect()
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn many_tokens_with_many_connections_do_not_lock_out_a_new_one() {
        const TOKENS: usize = 14;
        attack("connections of 14 tokens", &["--set", "memory=128MiB"], async |server: &Server| {
            let mut held = Vec::new();
            for token in 0..TOKENS {
                let (_, secret) = tenant(server, &format!("greedy-{token}")).await;
                loop {
                    let mut raw = Raw::with_token(server, &secret).await;
                    if raw.admin.list_queues(proto::ListQueuesRequest::default()).await.is_err() {
                        break;
                    }
                    held.push(raw);
                }
            }
            let (mut newcomer, _) = tenant(server, "newcomer").await;
            for _ in 0..10 {
                let listed = newcomer.admin.list_queues(proto::ListQueuesRequest::default()).await;
                assert_eq!(listed.expect("the new token keeps its connection").into_inner().queues.len(), 1);
            }
            held
        })
        .await;
    }

    /// Another caller's publish waits for a few of the fan-outs, not for all of them.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn publishes_to_a_topic_with_many_queues_take_turns_with_others() {
        const PUBLISHES: usize = 200;
        attack("200 publishes to a topic with many queues", &[], async |server: &Server| {
            let (greedy, _) = tenant(server, "greedy").await;
            create_topic(&greedy).await;
            for queue in (0..200 * scale()).map(|number| format!("greedy-{number}")) {
                create_queue(&greedy, &queue).await;
                bind(&greedy, Binding { queue, pattern: "#".to_owned(), ..Binding::default() })
                    .await
                    .unwrap();
            }
            let (other, _) = tenant(server, "other").await;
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
            assert!(!publishes.is_empty(), "the other caller waited for all fan-outs");
            tokio::time::timeout(Duration::from_secs(120), publishes.join_all()).await.expect("all are done");
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn topic_with_large_bindings_has_bounded_time_and_memory() {
        attack("a topic whose bindings nearly match", &[], async |server: &Server| {
            let (greedy, _) = tenant(server, "greedy").await;
            create_topic(&greedy).await;
            bind_many(&greedy, |number| Binding {
                queue: "greedy".to_owned(),
                attributes: attributes_ending_in(number),
                ..Binding::default()
            })
            .await;
            let message = proto::Message { attributes: attributes_ending_in(0), ..message("x") };
            for _ in 0..5 {
                let request = proto::PublishRequest {
                    target: Some(Target::Topic("greedy".to_owned())),
                    messages: vec![message.clone(); 10_000],
                    ..proto::PublishRequest::default()
                };
                let (code, reason, ..) = expect_status(greedy.queues.clone().publish(request).await);
                assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "LIMIT_EXCEEDED"));
            }
            let mut listings = JoinSet::new();
            for _ in 0..500 {
                let mut admin = greedy.admin.clone();
                listings.spawn(async move { admin.list_topics(proto::ListTopicsRequest::default()).await });
            }
            let refused = listings.join_all().await.into_iter().filter(Result::is_err);
            let reasons: HashSet<String> = refused.map(|refused| expect_status(refused).1).collect();
            assert_eq!(reasons, HashSet::from(["TOO_MANY_READS".to_owned()]));
        })
        .await;
    }

    /// The routing key makes the matcher visit nearly every word of every pattern.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn wildcard_heavy_patterns_do_not_block_other_clients() {
        attack("patterns full of wildcards", &[], async |server: &Server| {
            let (greedy, _) = tenant(server, "greedy").await;
            create_topic(&greedy).await;
            bind_many(&greedy, |number| {
                // Avoid long common prefixes between patterns.
                let bits = (0..40).map(|bit| if number >> (bit % 16) & 1 == 1 { "#.a." } else { "#.*." });
                let pattern = format!("{}{number}", bits.collect::<String>());
                Binding { queue: "greedy".to_owned(), pattern, ..Binding::default() }
            })
            .await;
            for _ in 0..20 {
                let request = proto::PublishRequest {
                    target: Some(Target::Topic("greedy".to_owned())),
                    routing_key: ["a"; 126].join("."),
                    messages: vec![message("x")],
                    ..proto::PublishRequest::default()
                };
                let (code, reason, ..) = expect_status(greedy.queues.clone().publish(request).await);
                assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "LIMIT_EXCEEDED"));
            }
        })
        .await;
    }
}
