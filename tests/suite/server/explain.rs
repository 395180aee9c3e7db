//! "Why isn't my job running?" Each situation is set up on a real server, in a queue of its own, and
//! `ExplainDelivery` must name its cause, and give a remedy that fits.

use std::time::Duration;

use bbq_client::proto::{self, BlockedReason as Reason, explain_delivery_request::Target};
use bbq_harness::raw::Raw;
use bbq_harness::{Server, eventually, within};
use tonic::Streaming;

/// One queue, with the workers that are connected to it.
struct Scene<'a> {
    server: &'a Server,
    raw: Raw,
    queue: String,
    workers: Vec<Streaming<proto::SubscribeResponse>>,
}

impl<'a> Scene<'a> {
    /// Creates a queue with these flags of `bbq queue create`.
    async fn new(server: &'a Server, queue: &str, flags: &str) -> Self {
        let scene =
            Self { server, raw: Raw::connect(server).await, queue: queue.to_owned(), workers: Vec::new() };
        scene.run(&format!("queue create {queue} {flags}")).await;
        scene
    }

    async fn run(&self, line: &str) {
        self.server.run(&line.split_whitespace().collect::<Vec<_>>()).await.ok();
    }

    async fn publish(&self, arguments: &str) {
        self.run(&format!("publish {} {arguments}", self.queue)).await;
    }

    async fn publish_all(&mut self, messages: impl Iterator<Item = proto::Message>) {
        for messages in messages.collect::<Vec<_>>().chunks(1000) {
            let target = Some(proto::publish_request::Target::Queue(self.queue.clone()));
            let request = proto::PublishRequest { target, messages: messages.to_vec(), ..Default::default() };
            self.raw.queues.publish(request).await.unwrap();
        }
    }

    /// Connects a worker with one slot. Its name is also its session.
    async fn connect(&mut self, name: &str) {
        let request = proto::SubscribeRequest {
            queue: self.queue.clone(),
            consumer_name: name.to_owned(),
            session: name.to_owned(),
            max_in_flight: 1,
            ..Default::default()
        };
        self.workers.push(self.raw.queues.subscribe(request).await.unwrap().into_inner());
    }

    /// Waits until the newest worker gets a message, and returns the receipt.
    async fn next_receipt(&mut self) -> Vec<String> {
        let stream = self.workers.last_mut().unwrap();
        loop {
            let response = within("a delivery", stream.message()).await.unwrap().unwrap();
            if !response.deliveries.is_empty() {
                return response.deliveries.into_iter().map(|delivery| delivery.receipt).collect();
            }
        }
    }

    /// Connects a worker, and waits until it holds a message.
    async fn start_job(&mut self, worker: &str) -> Vec<String> {
        self.connect(worker).await;
        self.next_receipt().await
    }

    async fn receive(&mut self, max_messages: u32) -> Vec<String> {
        let request = proto::ReceiveRequest { queue: self.queue.clone(), max_messages, ..Default::default() };
        let deliveries = self.raw.queues.receive(request).await.unwrap().into_inner().deliveries;
        deliveries.into_iter().map(|delivery| delivery.receipt).collect()
    }

    async fn nack(&mut self, receipts: Vec<String>, how: proto::NackRequest) {
        self.raw
            .queues
            .nack(proto::NackRequest { queue: self.queue.clone(), receipts, ..how })
            .await
            .unwrap();
    }

    async fn fail(&mut self, receipts: Vec<String>, error: &str) {
        self.nack(receipts, proto::NackRequest { reason: error.to_owned(), ..Default::default() }).await;
    }

    /// Lets three workers in a row die while they hold the first message.
    async fn crash_three_workers(&mut self) {
        for worker in ["worker-1", "worker-2", "worker-3"] {
            self.start_job(worker).await;
            self.workers.clear();
        }
    }

    /// Waits until the explanation of a message, or of the queue for 0, has `reason` and all of `words`.
    async fn expect(&self, sequence: u64, reason: Reason, words: &[&str]) {
        let target = Some(Target::Queue(self.queue.clone()));
        let request = proto::ExplainDeliveryRequest { target, sequence, ..Default::default() };
        let last_text = std::sync::Mutex::new(String::new());
        eventually(&format!("{reason:?} with {words:?} for {} {sequence}", self.queue), async || {
            let response =
                self.raw.admin.clone().explain_delivery(request.clone()).await.unwrap().into_inner();
            let text =
                format!("{:?}: {} {}", response.blocked_reason(), response.explanation, response.advice);
            if *last_text.lock().unwrap() != text {
                println!("{} {sequence}: {text}", self.queue);
                last_text.lock().unwrap().clone_from(&text);
            }
            (response.blocked_reason() == reason && words.iter().all(|word| text.contains(word)))
                .then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_what_the_workers_are_doing() {
    let server = Server::start().await;

    let scene = Scene::new(&server, "no-worker", "").await;
    scene.publish("a").await;
    scene.expect(0, Reason::NoConsumer, &["has no consumers", "Start a worker."]).await;

    let mut scene = Scene::new(&server, "between-polls", "").await;
    scene.publish("a").await;
    let request = proto::AckRequest {
        queue: scene.queue.clone(),
        receipts: scene.receive(1).await,
        ..Default::default()
    };
    scene.raw.queues.ack(request).await.unwrap();
    scene.publish("b").await;
    scene.expect(0, Reason::NoConsumer, &["between two polls"]).await;

    let mut scene = Scene::new(&server, "timeout", "--lease-duration 1h --processing-timeout 30m").await;
    scene.publish("a").await;
    scene.start_job("worker-1").await;
    scene.expect(1, Reason::Leased, &["processing_timeout ends the attempt", "raise"]).await;

    let mut scene = Scene::new(&server, "worker-left", "").await;
    scene.connect("worker-1").await;
    scene.workers.clear();
    scene.expect(0, Reason::Empty, &["1 worker disconnected"]).await;
    scene.publish("a").await;
    scene.expect(1, Reason::NoConsumer, &["ago: worker-1", "why the worker has stopped"]).await;

    let mut scene = Scene::new(&server, "busy", "--lease-duration 1h").await;
    scene.publish("a b").await;
    scene.start_job("worker-1").await;
    scene
        .expect(2, Reason::Busy, &["in-flight limit", "Message 1 is leased to worker-1", "more workers"])
        .await;

    let mut scene = Scene::new(&server, "slow-job", "--lease-duration 1h").await;
    scene.publish("a").await;
    scene.start_job("worker-1").await;
    scene.expect(0, Reason::Leased, &["Message 1 is leased to worker-1", "held it for"]).await;

    let mut scene = Scene::new(&server, "standby", "--single-active-consumer --lease-duration 1h").await;
    scene.publish("a b").await;
    scene.start_job("active").await;
    scene.connect("standby").await;
    scene.expect(0, Reason::Busy, &["single_active_consumer", "1 other consumer is on standby"]).await;

    let mut scene = Scene::new(&server, "throttled", "--lease-duration 1h --retry-initial 1h").await;
    scene.publish_all(std::iter::repeat_n(proto::Message::default(), 20)).await;
    scene.start_job("healthy").await;
    scene.connect("broken").await;
    // Each failure doubles the pause. One of them is long enough to be seen.
    loop {
        let receipts = scene.next_receipt().await;
        scene.fail(receipts, "no driver").await;
        let target = Some(Target::Queue(scene.queue.clone()));
        let request = proto::ExplainDeliveryRequest { target, ..Default::default() };
        let response = scene.raw.admin.explain_delivery(request).await.unwrap().into_inner();
        if response.blocked_reason() == Reason::WorkerThrottled {
            println!("{response:?}");
            let words = ["The next to get more is broken", "no driver"];
            assert!(words.iter().all(|word| response.explanation.contains(word)), "{response:?}");
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_setting_that_holds_a_job_back() {
    let server = Server::start().await;

    let scene = Scene::new(&server, "paused", "").await;
    scene.run("queue pause paused").await;
    scene.publish("a").await;
    scene.expect(0, Reason::Paused, &["bbq queue resume paused"]).await;

    let mut scene = Scene::new(&server, "rate", "--rate 1/h --lease-duration 1h").await;
    scene.publish("a b").await;
    scene.start_job("worker-1").await;
    scene.connect("worker-2").await;
    scene.expect(0, Reason::RateLimit, &["1 per 1h", "More workers will not help"]).await;

    let mut scene = Scene::new(&server, "key-limit", "--max-in-flight-per-key 1 --lease-duration 1h").await;
    scene.publish("--fairness-key ann a b").await;
    scene.start_job("worker-1").await;
    scene.connect("worker-2").await;
    for sequence in [0, 2] {
        scene.expect(sequence, Reason::KeyLimit, &["max_in_flight_per_key"]).await;
    }

    let mut scene = Scene::new(&server, "in-flight", "--max-in-flight 1 --lease-duration 1h").await;
    scene.publish("a b").await;
    scene.start_job("worker-1").await;
    scene.connect("worker-2").await;
    for sequence in [0, 2] {
        scene.expect(sequence, Reason::QueueInFlightLimit, &["queue's max_in_flight is 1", "worker-1"]).await;
    }

    let mut scene = Scene::new(&server, "priority", "--lease-duration 1h").await;
    scene.publish("low").await;
    scene.publish("--priority 5 a b").await;
    scene.start_job("worker-1").await;
    scene.expect(1, Reason::Priority, &["has priority 0", "now of priority 5"]).await;

    let scene = Scene::new(&server, "scheduled", "").await;
    scene.publish("--delay 1h a").await;
    scene.expect(1, Reason::Scheduled, &["is delayed for another", "bbq message promote scheduled 1"]).await;
    scene.expect(0, Reason::Scheduled, &["1 scheduled"]).await;

    let scene = Scene::new(&server, "full", "--max-messages 1").await;
    scene.publish("a").await;
    scene.expect(0, Reason::Full, &["max_messages is 1", "has no consumers"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_failure_that_holds_a_job_back() {
    let server = Server::start().await;

    let mut scene = Scene::new(&server, "snoozed", "").await;
    scene.publish("a").await;
    let receipts = scene.start_job("worker-1").await;
    let delay = Duration::from_secs(3600).try_into().ok();
    let action = proto::NackAction::Snooze.into();
    scene.nack(receipts, proto::NackRequest { action, delay, ..Default::default() }).await;
    scene.expect(0, Reason::Scheduled, &["Message 1 is snoozed"]).await;

    let mut scene = Scene::new(&server, "retrying", "--retry-initial 1h").await;
    scene.publish("a").await;
    let receipts = scene.start_job("worker-1").await;
    scene.fail(receipts, "no such user").await;
    scene.expect(0, Reason::Retrying, &["will be retried", "no such user"]).await;

    let mut scene = Scene::new(&server, "fifo", "--ordering fifo --retry-initial 1h").await;
    scene.publish("a b").await;
    let receipts = scene.start_job("worker-1").await;
    scene.fail(receipts, "no such user").await;
    scene.expect(0, Reason::Order, &["Message 1 failed", "no such user"]).await;

    let mut scene = Scene::new(&server, "stuck-key", "--ordering by-key --retry-initial 1h").await;
    scene.publish("--key ann a b").await;
    let receipts = scene.start_job("worker-1").await;
    scene.fail(receipts, "no such user").await;
    scene.expect(2, Reason::Order, &["Message 1 failed", "no such user"]).await;

    let mut scene = Scene::new(&server, "circuit", "--circuit-breaker 2 --lease-duration 1h").await;
    scene.publish("a b c d").await;
    let receipts = scene.receive(2).await;
    scene.fail(receipts, "database is down").await;
    scene.expect(0, Reason::CircuitOpen, &["as a probe", "database is down", "No worker is connected"]).await;
    scene.start_job("worker-1").await;
    scene.expect(0, Reason::CircuitOpen, &["half-open", "is the probe, leased to worker-1"]).await;
    scene.publish("--delay 1h e").await;
    scene.expect(5, Reason::Scheduled, &["circuit is open"]).await;

    let mut scene = Scene::new(&server, "stalled", "").await;
    scene.run("queue create stalled.dead").await;
    scene.publish("a").await;
    let receipts = scene.start_job("worker-1").await;
    let action = proto::NackAction::DeadLetter.into();
    scene.nack(receipts, proto::NackRequest { action, ..Default::default() }).await;
    scene.expect(0, Reason::DeadLetterPending, &["cannot move", "--dead-letter-queue stalled.dead"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_remembers_what_has_just_happened() {
    let server = Server::start_with(&["--set", "broker.session_reconnect_ms=1"]).await;

    let mut scene = Scene::new(&server, "crash-loop", "--retry-initial 0s").await;
    scene.publish("poison").await;
    scene.crash_three_workers().await;
    scene.publish("healthy").await;
    let remedy = "why the workers died";
    for sequence in [0, 1, 2] {
        scene
            .expect(
                sequence,
                Reason::Crashing,
                &["3 attempts ended with a worker's crash", "worker-3", remedy],
            )
            .await;
    }
    scene.expect(0, Reason::Crashing, &["Message 1 is suspected of crashing consumers: 3"]).await;

    let mut scene = Scene::new(&server, "crash-backoff", "--retry-initial 1h").await;
    scene.publish("poison").await;
    scene.crash_three_workers().await;
    scene.expect(0, Reason::Retrying, &["Message 1 is suspected of crashing consumers: 3", remedy]).await;

    let mut scene = Scene::new(&server, "crashed-to-death", "--max-attempts 3").await;
    scene.publish("poison").await;
    scene.crash_three_workers().await;
    let words = ["3 attempts ended with a worker's crash", "1 message moved to the dead-letter queue"];
    scene.expect(0, Reason::DeadLettered, &words).await;

    let mut scene = Scene::new(&server, "discarded", "--max-attempts 1 --discard-dead-letters").await;
    scene.publish("a").await;
    let receipts = scene.start_job("worker-1").await;
    scene.fail(receipts, "no such user").await;
    scene.expect(0, Reason::Dropped, &["no such user", "discard_dead_letters"]).await;
    scene.expect(1, Reason::Gone, &["message 1 on worker-1", "no such user", "discarded"]).await;

    // After an ack, the queue is empty because its work is done.
    scene.publish("b").await;
    let ack = proto::AckRequest {
        queue: scene.queue.clone(),
        receipts: scene.next_receipt().await,
        ..Default::default()
    };
    scene.raw.queues.ack(ack).await.unwrap();
    scene.expect(0, Reason::Empty, &["1 attempt failed"]).await;

    let mut scene = Scene::new(&server, "lease-expired", "--lease-duration 1s --retry-initial 0s").await;
    scene.publish("a").await;
    assert_eq!(scene.receive(1).await.len(), 1);
    scene.expect(0, Reason::NoConsumer, &["the lease expired", "lease_duration"]).await;

    let scene = Scene::new(&server, "expired", "--time-to-live 1s").await;
    scene.publish("a").await;
    scene.expect(0, Reason::Dropped, &["1 message expired", "time to live"]).await;

    let mut scene = Scene::new(&server, "expires-first", "--time-to-live 10m").await;
    scene.publish("a").await;
    let receipts = scene.receive(1).await;
    let delay = Some(prost_types::Duration { seconds: 3000, nanos: 0 });
    scene.nack(receipts, proto::NackRequest { delay, ..Default::default() }).await;
    scene.expect(1, Reason::Retrying, &["time to live ends before that"]).await;

    let scene = Scene::new(&server, "overflow", "--max-messages 1 --overflow drop-oldest").await;
    scene.publish("a").await;
    scene.publish("b").await;
    scene.expect(1, Reason::Gone, &["1 message got dropped to make room"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_names_the_memory_that_has_run_out() {
    let server = Server::start_with(&["--set", "memory=128MiB"]).await;

    let mut scene =
        Scene::new(&server, "shop/keys", "--ordering by-key --retry-initial 1h --lease-duration 1h").await;
    let keyed = |key: u32| proto::Message { ordering_key: key.to_string(), ..Default::default() };
    scene.publish_all((0..12_000).map(keyed)).await;
    while let receipts @ [_, ..] = &scene.receive(1000).await[..] {
        scene.fail(receipts.to_vec(), &"e".repeat(1000)).await;
    }
    let figures = ["194,000 blocked messages", "37,000 failing keys"];
    for (amount, name) in figures.map(|figure| figure.split_once(' ').unwrap()) {
        let row = format!("| {name} | queue | {amount} |");
        assert!(include_str!("../../../docs/reference/limits.md").contains(&row), "{row}");
    }
    scene.expect(0, Reason::LookAhead, &figures).await;
    scene.connect("worker-1").await;
    scene
        .expect(12_000, Reason::LookAhead, &["whatever its key", "namespace shop", "bbq failures shop/keys"])
        .await;

    let mut scene = Scene::new(&server, "mail/leases", "--lease-duration 1h").await;
    scene.publish_all(std::iter::repeat_n(proto::Message::default(), 20_000)).await;
    while !scene.receive(1000).await.is_empty() {}
    scene.expect(0, Reason::Limit, &["namespace mail", "memory for leased messages"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_point_at_ready_retries_and_moved_dead_letters() {
    let server = Server::start().await;
    let mut scene = Scene::new(&server, "q", "--retry-initial 1h --lease-duration 1h").await;
    scene.publish("dead retry slow").await;
    let receipts = scene.receive(1).await;
    let action = proto::NackAction::DeadLetter.into();
    scene.nack(receipts, proto::NackRequest { action, ..Default::default() }).await;
    scene.expect(1, Reason::Gone, &["bbq peek q --source q"]).await;
    let receipts = scene.receive(1).await;
    scene.fail(receipts, "timeout\n  in resize").await;
    scene.start_job("worker-1").await;
    scene.run("message promote q 2").await;
    scene.expect(2, Reason::Busy, &["Message 2 is ready", "message 2 continues:\n  in resize"]).await;

    for (command, hint) in [
        ("peek q --state retrying", "wait their turn"),
        ("failures q --state retrying", "wait their turn"),
        ("failures q --retry --search timeout", "wait their turn"),
        ("message promote q --state retrying", "wait their turn"),
        ("peek q --state dead", "add `--source q`"),
        ("message delete q --state dead", "add `--source q`"),
        ("failures q.dead --retry", "`bbq redrive q.dead`"),
    ] {
        let output = server.run(&command.split(' ').collect::<Vec<_>>()).await;
        assert!(output.code == Some(0) && output.stderr.contains(hint), "{command}: {output:?}");
    }
}
