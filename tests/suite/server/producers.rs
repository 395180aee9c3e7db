//! Idempotent producers: a retried publish is stored once in every queue, whether its response, its
//! connection or the server was lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bbq_client::proto::publish_request::Target;
use bbq_client::proto::{self, Binding, Durability, Grant, Permission, PublishRequest, QueueSettings};
use bbq_client::{Client, PageRequest};
use bbq_harness::raw::{self, Raw, assert_invalid_field, expect_status};
use bbq_harness::{Server, Setup, eventually, scaled, within};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;

/// Builds request number `call` of a producer whose first unconfirmed request is `unconfirmed`.
fn publish(producer: &str, call: u64, unconfirmed: u64, target: Target, body: &str) -> PublishRequest {
    PublishRequest {
        target: Some(target),
        messages: vec![proto::Message { body: body.to_owned().into(), ..Default::default() }],
        producer_id: producer.to_owned(),
        request_sequence: call,
        first_unconfirmed_sequence: unconfirmed,
        ..Default::default()
    }
}

fn to_queue(producer: &str, call: u64, unconfirmed: u64, body: &str) -> PublishRequest {
    publish(producer, call, unconfirmed, Target::Queue("q".to_owned()), body)
}

/// Returns the body and sequence of every message in the queue.
async fn messages(client: &Client, queue: &str) -> Vec<(String, u64)> {
    let mut found = Vec::new();
    let mut token = String::new();
    loop {
        let page = PageRequest { size: 1000, token };
        let page = client.peek(queue, proto::MessageState::Unspecified, page).await.unwrap();
        found.extend(page.items.into_iter().map(|peeked| {
            let body = peeked.message.unwrap().body.to_vec();
            (String::from_utf8(body).unwrap(), peeked.sequence)
        }));
        token = page.next_page_token;
        if token.is_empty() {
            return found;
        }
    }
}

/// Relays one connection to the server, and discards responses once `drop_responses` is set.
async fn relay(
    listener: TcpListener,
    to: SocketAddr,
    drop_responses: watch::Receiver<bool>,
) -> std::io::Result<()> {
    let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
    let (mut from_server, mut to_server) = TcpStream::connect(to).await?.into_split();
    let upstream = tokio::io::copy(&mut from_client, &mut to_server);
    let downstream = async {
        let mut responses = [0; 4096];
        loop {
            match from_server.read(&mut responses).await? {
                0 => return Ok(()),
                _ if *drop_responses.borrow() => {}
                count => to_client.write_all(&responses[..count]).await?,
            }
        }
    };
    tokio::try_join!(upstream, downstream).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publish_retried_after_a_lost_response_is_stored_once() {
    let mut server = Server::start().await;
    let admin = server.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    let token = server.profile().token.unwrap();

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (start_dropping, drop_responses) = watch::channel(false);
    let relay = tokio::spawn(relay(listener, server.address, drop_responses));
    let mut lossy = Raw::over(&raw::channel_at(&server, address).await, &token);
    let first = lossy.queues.publish(to_queue("p", 1, 1, "a")).await.unwrap().into_inner();
    assert_eq!(first.results[0].sequence, 1);
    start_dropping.send(true).unwrap();
    let lost = tokio::spawn(async move { lossy.queues.publish(to_queue("p", 2, 2, "b")).await });
    server.until_counts("q", 2, 0).await;
    relay.abort();
    assert!(within("the call to end", lost).await.unwrap().is_err(), "the response is lost");

    for stop in [None, Some(false), Some(true)] {
        match stop {
            None => {}
            Some(true) => assert!(server.stop().await.success()),
            Some(false) => server.kill().await,
        }
        if stop.is_some() {
            server = server.restart_setup().start().await;
        }
        let mut raw = Raw::connect(&server).await;
        let again = raw.queues.publish(to_queue("p", 2, 2, "b")).await.unwrap().into_inner();
        assert_eq!(again.results[0].sequence, 2);
    }
    let stored = [("a".to_owned(), 1), ("b".to_owned(), 2)];
    assert_eq!(messages(&server.client().await, "q").await, stored);
}

/// Producer ids are scoped by token name: a rotated token continues the producer, and other names are
/// separate.
#[tokio::test(flavor = "multi_thread")]
async fn a_retry_with_a_new_token_of_the_same_name_is_stored_once() {
    let server = Server::start().await;
    let admin = server.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    for (name, sequence) in [("shop", 1), ("shop", 1), ("other", 2)] {
        let grant = Grant { permission: Permission::Publish.into(), queue_pattern: "q".to_owned() };
        let (token, secret) = admin.create_token(name, vec![grant], None).await.unwrap();
        let mut raw = Raw::with_token(&server, &secret).await;
        let done = raw.queues.publish(to_queue("p", 1, 1, "x")).await.unwrap().into_inner();
        assert_eq!(done.results[0].sequence, sequence, "{name}");
        admin.revoke_token(&token.id).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_request_sequence_is_rejected_and_stores_nothing() {
    let server = Server::start().await;
    let admin = server.client().await;
    admin.create_queue("q", QueueSettings::default()).await.unwrap();
    let mut raw = Raw::connect(&server).await;
    for (field, bad) in [
        ("request_sequence", to_queue("", 1, 0, "x")),
        ("first_unconfirmed_sequence", to_queue("", 0, 1, "x")),
        ("request_sequence", to_queue("p", 0, 0, "x")),
        ("producer_id", to_queue(&"p".repeat(65), 1, 1, "x")),
        ("first_unconfirmed_sequence", to_queue("p", 1, 2, "x")),
        ("request_sequence", to_queue("p", 10_001, 1, "x")),
        ("request_sequence", to_queue("p", 10_001, 0, "x")),
    ] {
        assert_invalid_field(raw.queues.publish(bad).await, field);
    }
    let transact = proto::TransactRequest { publishes: vec![to_queue("p", 1, 1, "x")], ..Default::default() };
    assert_invalid_field(raw.queues.transact(transact).await, "publishes[0].producer_id");
    assert!(messages(&admin, "q").await.is_empty());

    raw.queues.publish(to_queue("p", 10_001, 2, "x")).await.unwrap();
    let other = expect_status(raw.queues.publish(to_queue("p", 10_001, 2, "y")).await);
    assert_eq!((other.0, other.1.as_str()), (Code::InvalidArgument, "SEQUENCE_REUSED"), "{}", other.3);
    let over = expect_status(raw.queues.publish(to_queue("p", 1, 1, "z")).await);
    assert_eq!((over.0, over.1.as_str()), (Code::FailedPrecondition, "SEQUENCE_TOO_OLD"), "{}", over.3);
    assert_eq!(messages(&admin, "q").await, [("x".to_owned(), 1)]);
}

/// For each body, its sequence in each queue according to the responses.
type Responses = Arc<Mutex<BTreeMap<String, BTreeMap<String, u64>>>>;

/// A producer with up to 16 open calls. It retries each until it gets a response, and sometimes once more.
struct Producer {
    id: String,
    target: Target,
    token: String,
    channel: tonic::transport::Channel,
    responses: Responses,
    unconfirmed: Mutex<BTreeSet<u64>>,
}

fn calls_per_producer() -> u64 {
    scaled(150, 600)
}

impl Producer {
    async fn run(self) {
        let producer = Arc::new(self);
        let mut calls = JoinSet::new();
        for call in 1..=calls_per_producer() {
            if calls.len() == 16 {
                calls.join_next().await.unwrap().unwrap();
            }
            producer.unconfirmed.lock().unwrap().insert(call);
            calls.spawn(Arc::clone(&producer).call(call));
        }
        while let Some(ended) = calls.join_next().await {
            ended.unwrap();
        }
    }

    async fn call(self: Arc<Self>, call: u64) {
        let mut rng = StdRng::seed_from_u64(call);
        let body = format!("{}-{call}", self.id);
        let first = self.publish_confirmed(call, &body).await;
        if rng.random_bool(0.2) {
            assert_eq!(
                self.publish_confirmed(call, &body).await,
                first,
                "a repeated publish has the same outcome"
            );
        }
        self.unconfirmed.lock().unwrap().remove(&call);
        self.responses.lock().unwrap().insert(body, first);
    }

    /// Retries until the publish is confirmed, and returns the sequence in each queue.
    async fn publish_confirmed(&self, call: u64, body: &str) -> BTreeMap<String, u64> {
        let tries = async {
            loop {
                if let Some(response) = self.try_publish(call, body).await {
                    return response;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        within("a response", tries).await
    }

    /// Returns `None` if a response was lost.
    async fn try_publish(&self, call: u64, body: &str) -> Option<BTreeMap<String, u64>> {
        let unconfirmed = *self.unconfirmed.lock().unwrap().first().unwrap();
        let request = publish(&self.id, call, unconfirmed, self.target.clone(), body);
        // Send the request twice concurrently, as a proxy might.
        let mut raw = Raw::over(&self.channel, &self.token);
        let mut proxy = raw.queues.clone();
        let result = match tokio::join!(raw.queues.publish(request.clone()), proxy.publish(request)) {
            (Ok(one), Ok(other)) => {
                assert_eq!(one.get_ref(), other.get_ref(), "both have the same outcome");
                one.into_inner().results.remove(0)
            }
            (Err(status), _) | (_, Err(status)) => {
                let lost = [Code::Unavailable, Code::Unknown, Code::Cancelled, Code::Internal];
                assert!(lost.contains(&status.code()), "{status:?}");
                return None;
            }
        };
        Some(match &self.target {
            Target::Queue(queue) => BTreeMap::from([(queue.clone(), result.sequence)]),
            Target::Topic(_) => result.routed.into_iter().map(|one| (one.queue, one.sequence)).collect(),
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_publish_is_stored_once_across_repeated_kills() {
    let seed = std::env::var("BBQ_SOAK_SEED")
        .map_or_else(|_| rand::random(), |seed| seed.parse().expect("a number"));
    eprintln!("BBQ_SOAK_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let directory = tempfile::tempdir().unwrap();
    let interval = format!("store.checkpoint_interval_ms={}", rng.random_range(10..200));
    let setup = Setup::at(&directory.path().join("data")).args(&["--set", &interval]);
    let mut server = setup.args(&["--set", "store.segment_bytes=65536"]).start().await;
    let client = server.client().await;
    let buffered = QueueSettings { durability: Durability::Buffered.into(), ..Default::default() };
    for (queue, settings) in
        [("q", QueueSettings::default()), ("buffered", buffered), ("r", Default::default())]
    {
        client.create_queue(queue, settings).await.unwrap();
    }
    client.create_topic("t").await.unwrap();
    for queue in ["q", "r"] {
        let binding = Binding { queue: queue.to_owned(), pattern: "#".to_owned(), ..Default::default() };
        client.create_binding("t", binding).await.unwrap();
    }
    let responses = Responses::default();
    let mut producers = JoinSet::new();
    let targets =
        [Target::Queue("q".to_owned()), Target::Queue("buffered".to_owned()), Target::Topic("t".to_owned())];
    let all = targets.len() as u64 * calls_per_producer();
    for (id, target) in ["plain", "buffered", "topic"].into_iter().zip(targets) {
        let producer = Producer {
            id: id.to_owned(),
            target,
            token: server.profile().token.unwrap(),
            channel: raw::channel(&server).await,
            responses: Arc::clone(&responses),
            unconfirmed: Mutex::default(),
        };
        producers.spawn(producer.run());
    }
    for part in 1..=5 {
        let enough = usize::try_from(all * part / 6).unwrap();
        eventually("more responses", async || (responses.lock().unwrap().len() >= enough).then_some(()))
            .await;
        server.kill().await;
        server = server.restart_setup().start().await;
    }
    while let Some(ended) = within("the producers to end", producers.join_next()).await {
        ended.unwrap();
    }
    let client = server.client().await;
    let mut found: BTreeMap<String, BTreeMap<String, u64>> = BTreeMap::new();
    for queue in ["q", "buffered", "r"] {
        for (body, sequence) in messages(&client, queue).await {
            let twice = found.entry(body.clone()).or_default().insert(queue.to_owned(), sequence);
            assert_eq!(twice, None, "{body} is in {queue} twice");
        }
    }
    assert_eq!(found.len() as u64, all);
    assert!(found == *responses.lock().unwrap(), "the stored sequences differ from the responses");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_gets_its_result_although_a_limit_was_lowered_meanwhile() {
    let mut server = Server::start().await;
    server.client().await.ensure_queue("q").await.unwrap();
    let mut many = to_queue("p", 1, 1, "m");
    many.messages.resize(20, many.messages[0].clone());
    let requests = [many, to_queue("p", 2, 1, &"x".repeat(2000))];
    let mut raw = Raw::connect(&server).await;
    let mut responses = Vec::new();
    for request in &requests {
        responses.push(raw.queues.publish(request.clone()).await.unwrap().into_inner());
    }
    server.kill().await;
    let lower = ["--set=limits.batch_items=10", "--set=limits.message_bytes=1024"];
    let server = server.restart_setup().args(&lower).start().await;
    let mut raw = Raw::connect(&server).await;
    for (request, response) in requests.into_iter().zip(responses) {
        assert_eq!(raw.queues.publish(request.clone()).await.unwrap().into_inner(), response);
        let new = PublishRequest { request_sequence: 3, ..request };
        assert_eq!(expect_status(raw.queues.publish(new).await).1, "LIMIT_EXCEEDED");
    }
    assert_eq!(messages(&server.client().await, "q").await.len(), 21);
}
