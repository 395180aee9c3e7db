//! Transactions: acks and publishes across queues are atomic, also when the server is killed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, Binding, Grant, Permission, QueueSettings};
use bbq_client::{Client, Error, Message, PageRequest, Profile, Transport};
use bbq_harness::raw::{Raw, assert_invalid_field, expect_status};
use bbq_harness::{Server, Setup, eventually, within};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tonic::Code;
use tonic_types::StatusExt as _;

fn ack(queue: &str, receipts: &[&str]) -> proto::AckRequest {
    let receipts = receipts.iter().map(|&receipt| receipt.to_owned()).collect();
    proto::AckRequest { queue: queue.to_owned(), receipts, ..Default::default() }
}

fn publish_to(target: Target, key: &str, bodies: &[&str]) -> proto::PublishRequest {
    let message = |body: &&str| proto::Message { body: body.to_string().into(), ..Default::default() };
    let messages = bodies.iter().map(message).collect();
    proto::PublishRequest {
        target: Some(target),
        routing_key: key.to_owned(),
        messages,
        ..Default::default()
    }
}

fn to_queue(queue: &str, bodies: &[&str]) -> proto::PublishRequest {
    publish_to(Target::Queue(queue.to_owned()), "", bodies)
}

/// The first request of the producer `id`, or one without a producer if `id` is empty.
fn request(
    id: &str,
    acks: Vec<proto::AckRequest>,
    publishes: Vec<proto::PublishRequest>,
) -> proto::TransactRequest {
    let request_sequence = u64::from(!id.is_empty());
    proto::TransactRequest {
        acks,
        publishes,
        producer_id: id.to_owned(),
        request_sequence,
        ..Default::default()
    }
}

fn by_pattern(queue: &str, pattern: &str) -> Binding {
    Binding { queue: queue.to_owned(), pattern: pattern.to_owned(), ..Default::default() }
}

async fn receive(client: &Client, queue: &str, count: u32) -> Vec<String> {
    let taken = client.receive(queue, count, Duration::from_secs(5), None).await.unwrap();
    taken.iter().map(|delivery| delivery.receipt().to_owned()).collect()
}

/// Returns the bodies of all messages in the queue, in any state.
async fn bodies(client: &Client, queue: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut token = String::new();
    loop {
        let page = PageRequest { size: 1000, token };
        let page = client.peek(queue, proto::MessageState::Unspecified, page).await.unwrap();
        let body = |message: proto::PeekedMessage| {
            String::from_utf8(message.message.unwrap().body.to_vec()).unwrap()
        };
        found.extend(page.items.into_iter().map(body));
        token = page.next_page_token;
        if token.is_empty() {
            return found;
        }
    }
}

async fn server_with_queues() -> (Server, Client) {
    let server = Server::start().await;
    let client = server.client().await;
    for queue in ["in", "out", "log", "n/q"] {
        client.create_queue(queue, QueueSettings::default()).await.unwrap();
    }
    (server, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn acks_and_publishes_commit_together_over_both_transports() {
    let (server, admin) = server_with_queues().await;
    admin.create_topic("t").await.unwrap();
    admin.create_binding("t", by_pattern("log", "done.#")).await.unwrap();
    admin.create_binding("t", by_pattern("out", "#")).await.unwrap();
    for (round, transport) in (0_u64..).zip([Transport::Http3, Transport::Http2]) {
        let client = server.client_over(transport).await;
        client.publish("in", "a").await.unwrap();
        let receipts = receive(&client, "in", 1).await;
        let topic = publish_to(Target::Topic("t".to_owned()), "done.a", &["c"]);
        let publishes = vec![to_queue("out", &["b1", "b2"]), topic, to_queue("log", &["d"])];
        let done = client.transact(request("", vec![ack("in", &[&receipts[0]])], publishes)).await.unwrap();
        let sequences = |at: usize| done[at].results.iter().map(|one| one.sequence).collect::<Vec<_>>();
        assert_eq!(sequences(0), [3 * round + 1, 3 * round + 2]);
        let routed: Vec<_> =
            done[1].results[0].routed.iter().map(|one| (one.queue.as_str(), one.sequence)).collect();
        assert_eq!(routed, [("out", 3 * round + 3), ("log", 2 * round + 1)]);
        assert_eq!(sequences(2), [2 * round + 2]);
    }
    assert_eq!(bodies(&admin, "in").await.len(), 0);
    assert_eq!(bodies(&admin, "out").await, ["b1", "b2", "c", "b1", "b2", "c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_receipt_aborts_the_transaction() {
    let (_server, client) = server_with_queues().await;
    client.publish_all("in", vec![Message::new("a"), Message::new("b")]).await.unwrap();
    let receipts = receive(&client, "in", 2).await;
    client.ack("in", &[&receipts[1]]).await.unwrap();
    for (bad, expected) in [
        (receipts[1].as_str(), "acked or removed"),
        ("nonsense", "not a receipt"),
        ("1.1.1.99", "not a receipt"),
    ] {
        let acks = vec![ack("in", &[&receipts[0], bad])];
        let error = client.transact(request("", acks, vec![to_queue("out", &["x"])])).await.unwrap_err();
        assert!(matches!(error, Error::Aborted(_)) && error.reason() == Some("STALE_RECEIPT"), "{error:?}");
        let message = error.to_string();
        assert!(
            message.contains(bad) && message.contains("queue in") && message.contains(expected),
            "{message}"
        );
    }
    assert_eq!(bodies(&client, "in").await, ["a"]);
    assert!(bodies(&client, "out").await.is_empty());
}

/// Transaction ids are scoped by token name: a rotated token shares them, and other names do not.
#[tokio::test(flavor = "multi_thread")]
async fn a_retry_with_a_new_token_of_the_same_name_is_stored_once() {
    let (server, admin) = server_with_queues().await;
    for (name, sequence) in [("shop", 1), ("shop", 1), ("other", 2)] {
        let grant = Grant { permission: Permission::Publish.into(), queue_pattern: "out".to_owned() };
        let (token, secret) = admin.create_token(name, vec![grant], None).await.unwrap();
        let client = Client::connect(server.profile_of(Some(&secret), Transport::Http2)).await.unwrap();
        let transaction = request("payment-1", Vec::new(), vec![to_queue("out", &["x"])]);
        let done = client.transact(transaction).await.unwrap();
        assert_eq!(done[0].results[0].sequence, sequence, "{name}");
        admin.revoke_token(&token.id).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_sequence_gives_the_first_outcome_again_across_kills() {
    let (mut server, client) = server_with_queues().await;
    client.publish("in", "a").await.unwrap();
    let receipts = receive(&client, "in", 1).await;
    let with_attributes = || {
        // Maps have no order on the wire.
        let attributes = (0..20).map(|n| (format!("k{n}"), "v".to_owned())).collect();
        let message = proto::Message { attributes, ..Default::default() };
        proto::PublishRequest { messages: vec![message], ..to_queue("log", &[]) }
    };
    let transaction = || {
        request("job-1", vec![ack("in", &[&receipts[0]])], vec![to_queue("out", &["x"]), with_attributes()])
    };
    let first = client.transact(transaction()).await.unwrap();
    for stop in [false, true] {
        assert_eq!(server.client().await.transact(transaction()).await.unwrap(), first);
        if stop {
            assert!(server.stop().await.success());
        } else {
            server.kill().await;
        }
        server = server.restart_setup().start().await;
    }
    let client = server.client().await;
    assert_eq!(client.transact(transaction()).await.unwrap(), first);
    assert_eq!(bodies(&client, "out").await, ["x"]);
    let other =
        client.transact(request("job-1", Vec::new(), vec![to_queue("out", &["y"])])).await.unwrap_err();
    assert_eq!(other.reason(), Some("SEQUENCE_REUSED"), "{other}");
    // A failed transaction does not use up its sequence number.
    let stale = request("job-2", vec![ack("in", &[&receipts[0]])], vec![to_queue("out", &["z"])]);
    assert!(matches!(client.transact(stale).await, Err(Error::Aborted(_))));
    client.transact(request("job-2", Vec::new(), vec![to_queue("out", &["z"])])).await.unwrap();
    assert_eq!(bodies(&client, "out").await, ["x", "z"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_field_is_rejected_with_its_path_and_nothing_is_applied() {
    let server = Server::start_with(&["--set", "limits.batch_items=4"]).await;
    let client = server.client().await;
    for queue in ["in", "out", "n/q"] {
        client.create_queue(queue, QueueSettings::default()).await.unwrap();
    }
    let mut raw = Raw::connect(&server).await;
    let good = || to_queue("out", &["x"]);
    let receipt = || vec![ack("in", &["1.1.1.1"])];
    for (field, bad) in [
        ("publishes", request("", Vec::new(), Vec::new())),
        ("producer_id", request(&"x".repeat(65), Vec::new(), vec![good()])),
        (
            "publishes[0].independent",
            request("", Vec::new(), vec![proto::PublishRequest { independent: true, ..good() }]),
        ),
        ("acks[0].queue", request("", vec![ack("a b", &["1.1.1.1"])], vec![good()])),
        ("acks[0].receipts", request("", vec![ack("in", &[])], vec![good()])),
        ("publishes[1].queue", request("", receipt(), vec![good(), to_queue("n/q", &["x"])])),
        (
            "publishes[1].topic",
            request("", receipt(), vec![good(), publish_to(Target::Topic("n/t".into()), "", &["x"])]),
        ),
        (
            "publishes[0].routing_key",
            request("", receipt(), vec![publish_to(Target::Queue("out".into()), "k", &["x"])]),
        ),
        ("publishes[0].messages", request("", receipt(), vec![to_queue("out", &[])])),
        ("publishes[0].queue", request("", receipt(), vec![proto::PublishRequest::default()])),
    ] {
        assert_invalid_field(raw.queues.transact(bad).await, field);
    }
    let many = request("", vec![ack("in", &["1.1.1.1"; 2])], vec![to_queue("out", &["x", "y", "z"])]);
    let (code, reason, _, message) = expect_status(raw.queues.transact(many).await);
    assert_eq!((code, reason.as_str()), (Code::ResourceExhausted, "LIMIT_EXCEEDED"), "{message}");
    assert!(message.contains("limits.batch_items"), "{message}");
    for (reason, missing) in [
        ("QUEUE_NOT_FOUND", request("", Vec::new(), vec![good(), to_queue("nowhere", &["x"])])),
        (
            "TOPIC_NOT_FOUND",
            request("", Vec::new(), vec![good(), publish_to(Target::Topic("t".into()), "", &["x"])]),
        ),
        ("QUEUE_NOT_FOUND", request("", vec![ack("nowhere", &["1.1.1.1"])], vec![good()])),
    ] {
        assert_eq!(client.transact(missing).await.unwrap_err().reason(), Some(reason));
    }
    assert!(bodies(&client, "out").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_queue_fails_the_whole_transaction() {
    let (server, client) = server_with_queues().await;
    let mut raw = Raw::connect(&server).await;
    let full = QueueSettings { max_messages: 1, ..Default::default() };
    client.create_queue("full", full).await.unwrap();
    client.publish("full", "x").await.unwrap();
    client.publish("in", "a").await.unwrap();
    let receipts = receive(&client, "in", 1).await;
    let acks = || vec![ack("in", &[&receipts[0]])];
    let both = || vec![to_queue("out", &["y"]), to_queue("full", &["y"])];
    for (acks, waits) in [(acks(), true), (Vec::new(), false)] {
        let error = raw.queues.transact(request("id", acks, both())).await.unwrap_err();
        assert_eq!(
            error.get_details_retry_info().is_some(),
            waits,
            "only a transaction with acks gets RetryInfo"
        );
        assert_eq!(expect_status::<()>(Err(error)).1, "QUEUE_FULL");
    }
    assert!(bodies(&client, "out").await.is_empty());
    let taken = receive(&client, "full", 1).await;
    let acks = vec![ack("in", &[&receipts[0]]), ack("full", &[&taken[0]])];
    client.transact(request("id", acks, both())).await.unwrap();
    assert_eq!(
        (bodies(&client, "out").await, bodies(&client, "full").await),
        (vec!["y".to_owned()], vec!["y".to_owned()])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_queue_needs_its_own_permission() {
    let (server, admin) = server_with_queues().await;
    admin.create_topic("t").await.unwrap();
    let all = [(Permission::Consume, "in"), (Permission::Publish, "out"), (Permission::Publish, "t")];
    let transaction = || {
        let publishes = vec![to_queue("out", &["x"]), publish_to(Target::Topic("t".into()), "", &["x"])];
        request("", vec![ack("in", &["1.1.1.1"])], publishes)
    };
    for lacking in 0..=all.len() {
        let grants = all.iter().enumerate().filter(|(index, _)| *index != lacking);
        let grant = |(_, &(permission, queues)): (_, &(Permission, &str))| Grant {
            permission: permission.into(),
            queue_pattern: queues.to_owned(),
        };
        let (_, secret) = admin.create_token("t", grants.map(grant).collect(), None).await.unwrap();
        let profile = server.profile_of(Some(&secret), Transport::Http2);
        let client = within("connecting", Client::connect(profile)).await.unwrap();
        let error = client.transact(transaction()).await.unwrap_err();
        let missing = match (lacking, error) {
            (3, Error::Aborted(_)) => continue,
            (_, Error::PermissionDenied(status)) => status.message,
            (_, other) => panic!("{lacking}: {other:?}"),
        };
        let wanted = ["consume on queue in", "publish on queue out", "publish on topic t"];
        assert!(missing.contains(wanted[lacking]), "{missing}");
    }
}

/// Producers publish inputs. Workers ack each input and publish its outputs in one transaction.
#[derive(Clone, Default)]
struct Work {
    next: Arc<AtomicU64>,
    confirmed: Arc<Mutex<BTreeSet<String>>>,
    done: Arc<AtomicU64>,
}

impl Work {
    async fn produce(self, client: Client, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        loop {
            let ids: Vec<_> = (0..rng.random_range(1..8))
                .map(|_| format!("m{}", self.next.fetch_add(1, Ordering::Relaxed)))
                .collect();
            let messages = ids.iter().map(|id| Message::new(id.clone())).collect();
            if client.publish_all("in", messages).await.is_ok() {
                self.confirmed.lock().unwrap().extend(ids);
            }
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..4))).await;
        }
    }

    async fn transform(self, client: Client, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        loop {
            let lease = Some(Duration::from_secs(1));
            let taken = client.receive("in", rng.random_range(1..4), Duration::from_secs(1), lease).await;
            for delivery in taken.unwrap_or_default() {
                let body = String::from_utf8(delivery.body().to_vec()).unwrap();
                // Reach both queues either through the topic or by name.
                let publishes = if rng.random() {
                    vec![publish_to(Target::Topic("t".to_owned()), "k", &[&body])]
                } else {
                    vec![to_queue("out", &[&body]), to_queue("log", &[&body])]
                };
                let id = if rng.random() { delivery.receipt().to_owned() } else { String::new() };
                let request = request(&id, vec![ack("in", &[delivery.receipt()])], publishes);
                let once = client.transact(request.clone()).await;
                let again = if id.is_empty() || rng.random_bool(0.8) {
                    None
                } else {
                    Some(client.transact(request).await)
                };
                if let (Ok(once), Some(Ok(again))) = (&once, &again) {
                    assert_eq!(once, again, "a repeated transaction has the same outcome");
                }
                self.done.fetch_add(u64::from(once.is_ok()), Ordering::Relaxed);
            }
        }
    }
}

/// Each input either is still queued and has no output, or is gone and has one output in each queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_stay_atomic_across_repeated_kills() {
    let rounds = std::env::var("BBQ_SOAK_ROUNDS").map_or(8, |rounds| rounds.parse().expect("a number"));
    let seed = std::env::var("BBQ_SOAK_SEED")
        .map_or_else(|_| rand::random(), |seed| seed.parse().expect("a number"));
    eprintln!("BBQ_SOAK_SEED={seed} BBQ_SOAK_ROUNDS={rounds}");
    let mut rng = StdRng::seed_from_u64(seed);
    let directory = tempfile::tempdir().unwrap();
    let base = Setup::at(&directory.path().join("data"));
    let setup = |rng: &mut StdRng| {
        let interval = rng.random_range(10..200);
        let sets =
            [format!("store.checkpoint_interval_ms={interval}"), "store.segment_bytes=65536".to_owned()];
        sets.iter().fold(base.clone(), |setup, set| setup.args(&["--set", set]))
    };
    let mut server = setup(&mut rng).start().await;
    let client = server.client().await;
    for queue in ["in", "out", "log"] {
        client.create_queue(queue, QueueSettings::default()).await.unwrap();
    }
    client.create_topic("t").await.unwrap();
    client.create_binding("t", by_pattern("out", "#")).await.unwrap();
    client.create_binding("t", by_pattern("log", "k")).await.unwrap();
    let work = Work::default();
    for round in 0..rounds {
        if round > 0 {
            server = setup(&mut rng).start().await;
        }
        let mut tasks = JoinSet::new();
        for transport in [Transport::Http3, Transport::Http2] {
            let profile = Profile { transport, ..server.profile() };
            let client = Client::connect_lazily(&profile).unwrap().with_deadline(Duration::from_secs(5));
            tasks.spawn(work.clone().produce(client.clone(), rng.random()));
            for _ in 0..4 {
                tasks.spawn(work.clone().transform(client.clone(), rng.random()));
            }
        }
        let before = work.done.load(Ordering::Relaxed);
        eventually("a transaction commits", async || {
            (work.done.load(Ordering::Relaxed) > before).then_some(())
        })
        .await;
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..500))).await;
        server.kill().await;
        tasks.abort_all();
        while let Some(ended) = tasks.join_next().await {
            assert!(ended.is_err_and(|error| error.is_cancelled()), "no task ends by itself");
        }
    }
    let server = setup(&mut rng).start().await;
    let client = server.client().await;
    let mut counts: BTreeMap<String, [u32; 3]> = BTreeMap::new();
    for (index, queue) in ["in", "out", "log"].into_iter().enumerate() {
        for body in bodies(&client, queue).await {
            counts.entry(body).or_default()[index] += 1;
        }
    }
    for (id, count) in &counts {
        assert!(matches!(count, [1, 0, 0] | [0, 1, 1]), "{id} is in {count:?} of in, out, log");
    }
    let lost: Vec<_> =
        work.confirmed.lock().unwrap().iter().filter(|id| !counts.contains_key(*id)).cloned().collect();
    assert!(lost.is_empty(), "confirmed inputs were lost: {lost:?}");
    let done = work.done.load(Ordering::Relaxed);
    eprintln!("{} inputs, {done} transactions confirmed", counts.len());
    assert!(done > 0 && counts.values().any(|count| count[1] == 1), "no transaction committed");
}
