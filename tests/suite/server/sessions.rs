//! Sessions: what happens to a worker's leases when the server, the stream or the worker fails.

use bbq_client::proto::{Delivery, ReceiptFailureReason, SubscribeRequest, SubscribeResponse, WorkerState};
use bbq_client::{Message, proto};
use bbq_harness::raw::Raw;
use bbq_harness::{Server, Setup, eventually, within};
use prost_types::Duration;
use tonic::{Code, Streaming};

const QUEUE: &str = "q";
const LONG_RECONNECT: [&str; 2] = ["--set", "broker.session_reconnect_ms=3600000"];

/// A worker that uses the protocol directly, without `bbq-client`.
struct Worker {
    raw: Raw,
    stream: Streaming<SubscribeResponse>,
}

fn subscription() -> SubscribeRequest {
    SubscribeRequest { queue: QUEUE.to_owned(), max_in_flight: 3, ..SubscribeRequest::default() }
}

fn in_session(receipts: &[String]) -> SubscribeRequest {
    SubscribeRequest { session: "worker 1".to_owned(), receipts: receipts.to_vec(), ..subscription() }
}

fn lease(seconds: i64) -> Option<Duration> {
    Some(Duration { seconds, nanos: 0 })
}

fn status(state: WorkerState) -> Option<proto::WorkerStatus> {
    Some(proto::WorkerStatus { state: state.into(), ..Default::default() })
}

impl Worker {
    async fn start(server: &Server, request: SubscribeRequest) -> Self {
        Self::over(Raw::connect(server).await, request).await
    }

    async fn over(mut raw: Raw, request: SubscribeRequest) -> Self {
        let stream = within("a stream", raw.queues.subscribe(request)).await.unwrap().into_inner();
        Self { raw, stream }
    }

    async fn next(&mut self) -> SubscribeResponse {
        within("a response", self.stream.message()).await.unwrap().expect("the stream is open")
    }

    async fn take(&mut self, count: usize) -> Vec<Delivery> {
        let mut taken = Vec::new();
        // Keep-alives would defeat a per-response timeout, so bound the whole loop.
        within("messages", async {
            while taken.len() < count {
                taken.extend(self.next().await.deliveries);
            }
        })
        .await;
        taken
    }

    async fn ack(&mut self, receipt: &str) {
        let request = proto::AckRequest {
            queue: QUEUE.to_owned(),
            receipts: vec![receipt.to_owned()],
            ..Default::default()
        };
        let response = within("an ack", self.raw.queues.ack(request)).await.unwrap().into_inner();
        assert_eq!(response.failures, [], "the receipt still counts");
    }
}

async fn server_with(messages: &[&str], max_attempts: u32) -> Server {
    fill(Server::start().await, messages, max_attempts).await
}

async fn fill(server: Server, messages: &[&str], max_attempts: u32) -> Server {
    let client = server.client().await;
    let settings = proto::QueueSettings { max_attempts: Some(max_attempts), ..Default::default() };
    client.create_queue(QUEUE, settings).await.unwrap();
    for &message in messages {
        client.publish(QUEUE, Message::new(message.to_owned())).await.unwrap();
    }
    server
}

fn attempts(deliveries: &[Delivery]) -> Vec<(u64, u32)> {
    deliveries.iter().map(|delivery| (delivery.sequence, delivery.attempt)).collect()
}

/// The worker resumes its session, and none of its messages goes to another consumer.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_keeps_its_messages_over_a_restart_and_a_kill_of_the_server() {
    for kill in [false, true] {
        let mut server = server_with(&["a", "b", "c"], 1).await;
        let mut worker = Worker::start(&server, in_session(&[])).await;
        let held = worker.take(3).await;
        if kill {
            server.kill().await;
        } else {
            server.stop().await;
        }
        let server = server.restart_setup().start().await;
        let mut other = Worker::start(&server, subscription()).await;
        server.until_counts(QUEUE, 0, 3).await;
        // The worker never saw the third message.
        let receipts: Vec<_> = held[..2].iter().map(|delivery| delivery.receipt.clone()).collect();
        let mut worker = Worker::start(&server, in_session(&receipts)).await;
        let again = other.take(1).await;
        assert_eq!(
            attempts(&again),
            [(3, 1)],
            "the unclaimed message is redelivered without counting an attempt"
        );
        for receipt in &receipts {
            worker.ack(receipt).await;
        }
        other.ack(&again[0].receipt).await;
        server.until_counts(QUEUE, 0, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_active_consumer_stays_active_when_another_reconnects_first() {
    let mut server = server_with(&["a", "b", "c", "d"], 0).await;
    let settings = proto::QueueSettings { single_active_consumer: true, ..Default::default() };
    server.client().await.update_queue(QUEUE, settings, vec!["single_active_consumer".into()]).await.unwrap();
    let mut active = Worker::start(&server, in_session(&[])).await;
    let receipts: Vec<_> = active.take(3).await.into_iter().map(|delivery| delivery.receipt).collect();
    server.kill().await;
    let server = server.restart().await;
    let mut other = Worker::start(&server, subscription()).await;
    let mut active = Worker::start(&server, in_session(&receipts)).await;
    server.until_counts(QUEUE, 1, 3).await;
    active.ack(&receipts[0]).await;
    assert_eq!(attempts(&active.take(1).await), [(4, 1)]);
    drop(active);
    other.take(1).await;
}

/// A follower forwards the stream to the leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_keeps_its_messages_when_the_forwarding_node_stops() {
    for kill in [true, false] {
        let leader = fill(Setup::new().admitting().start().await, &["a", "b"], 1).await;
        let mut other = Setup::new().joining(&leader).start().await;
        let token = leader.profile().token.unwrap();
        let mut worker = Worker::over(Raw::with_token(&other, &token).await, in_session(&[])).await;
        let held = worker.take(2).await;
        if kill {
            other.kill().await;
        } else {
            other.stop().await;
        }
        let client = leader.client().await;
        eventually("the leader knows that the stream is gone", async || {
            let stats = client.get_queue(QUEUE).await.unwrap().stats.unwrap();
            (stats.consumers == 0).then_some(())
        })
        .await;
        leader.until_counts(QUEUE, 0, 2).await;
        let receipts: Vec<_> = held.iter().map(|delivery| delivery.receipt.clone()).collect();
        let mut worker = Worker::start(&leader, in_session(&receipts)).await;
        for receipt in &receipts {
            worker.ack(receipt).await;
        }
        leader.until_counts(QUEUE, 0, 0).await;
    }
}

/// The server may not yet have noticed that the old stream's connection is dead.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_takes_its_messages_over_from_its_earlier_stream() {
    let server = server_with(&["a", "b"], 1).await;
    let mut old = Worker::start(&server, in_session(&[])).await;
    let held = old.take(2).await;
    let wrong = "not a receipt".to_owned();
    let mut new = Worker::start(&server, in_session(&[held[0].receipt.clone(), wrong.clone()])).await;
    let first = new.next().await;
    let lost: Vec<_> = first.lost.iter().map(|lost| (lost.receipt.as_str(), lost.reason())).collect();
    assert_eq!(lost, [(wrong.as_str(), ReceiptFailureReason::Invalid)]);
    assert_eq!(attempts(&new.take(1).await), [(2, 1)], "the unclaimed message is redelivered");
    let ended = within("the end of the old stream", old.stream.message()).await.unwrap_err();
    assert_eq!(ended.code(), Code::Aborted, "{ended}");
    new.ack(&held[0].receipt).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_worker_keeps_its_leases_and_gets_no_new_ones() {
    let server = server_with(&["a", "b", "c"], 1).await;
    let mut worker = Worker::start(&server, in_session(&[])).await;
    let held = worker.take(3).await;
    let draining =
        SubscribeRequest { status: status(WorkerState::Draining), ..in_session(&[held[0].receipt.clone()]) };
    let mut draining = Worker::start(&server, draining).await;
    server.until_counts(QUEUE, 2, 1).await;
    draining.ack(&held[0].receipt).await;
    // The draining worker now has free credit and messages are ready, but it must not be sent any.
    server.until_counts(QUEUE, 2, 0).await;
    let mut other = Worker::start(&server, subscription()).await;
    assert_eq!(attempts(&other.take(2).await), [(2, 1), (3, 1)]);
}

/// Neither the wait for a session nor the backoff applies, and `concurrency` does not limit what counts.
#[tokio::test(flavor = "multi_thread")]
async fn a_cancelled_stream_without_a_session_is_redelivered_at_once_and_counted_only_if_alone() {
    let server = fill(Server::start_with(&LONG_RECONNECT).await, &["a", "b", "c"], 0).await;
    let backoff = proto::RetryBackoff { initial: lease(3600), ..Default::default() };
    let settings = proto::QueueSettings { retry_backoff: Some(backoff), ..Default::default() };
    server.client().await.update_queue(QUEUE, settings, vec!["retry_backoff".into()]).await.unwrap();
    let request = SubscribeRequest { concurrency: 1, lease_duration: lease(3600), ..subscription() };
    let mut worker = Worker::start(&server, request).await;
    assert_eq!(attempts(&worker.take(3).await), [(1, 1), (2, 1), (3, 1)]);
    let mut next = Worker::start(&server, subscription()).await;
    drop(worker.stream);
    let held = next.take(3).await;
    assert_eq!(attempts(&held), [(1, 1), (2, 1), (3, 1)]);

    next.ack(&held[0].receipt).await;
    next.ack(&held[1].receipt).await;
    let mut last = Worker::start(&server, subscription()).await;
    drop(next.stream);
    assert_eq!(attempts(&last.take(1).await), [(3, 2)]);
}

/// The worker is dead, but its connection has not timed out yet.
#[tokio::test(flavor = "multi_thread")]
async fn every_expired_lease_counts_as_an_attempt() {
    let server = server_with(&["a", "b", "c"], 0).await;
    let request = SubscribeRequest { concurrency: 1, lease_duration: lease(1), ..subscription() };
    let mut silent = Worker::start(&server, request).await;
    silent.take(3).await;
    server.until_counts(QUEUE, 3, 0).await;
    let mut next = Worker::start(&server, subscription()).await;
    let mut again = attempts(&next.take(3).await);
    again.sort_unstable();
    assert_eq!(again, [(1, 2), (2, 2), (3, 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_reconnects_keeps_its_message_and_uses_no_attempt() {
    let server = fill(Server::start_with(&LONG_RECONNECT).await, &["a"], 1).await;
    let client = server.client().await;
    let mut worker = Worker::start(&server, in_session(&[])).await;
    let receipts = [worker.take(1).await.remove(0).receipt];
    for _ in 0..3 {
        drop(worker);
        eventually("the stream is gone", async || {
            (client.get_queue(QUEUE).await.unwrap().stats.unwrap().consumers == 0).then_some(())
        })
        .await;
        server.until_counts(QUEUE, 0, 1).await;
        worker = Worker::start(&server, in_session(&receipts)).await;
    }
    worker.ack(&receipts[0]).await;
    server.until_counts(QUEUE, 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_does_not_reconnect_loses_its_messages_before_their_leases_end() {
    let server = Server::start_with(&["--set", "broker.session_reconnect_ms=100"]).await;
    let server = fill(server, &["a", "b", "c"], 1).await;
    let request = SubscribeRequest { lease_duration: lease(3600), ..in_session(&[]) };
    Worker::start(&server, request).await.take(3).await;
    let mut next = Worker::start(&server, subscription()).await;
    assert_eq!(attempts(&next.take(3).await), [(1, 1), (2, 1), (3, 1)], "a first crash is not counted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_leaves_returns_its_messages_at_once_and_uncounted() {
    let server = fill(Server::start_with(&LONG_RECONNECT).await, &["a"], 1).await;
    let request = SubscribeRequest { lease_duration: lease(3600), ..in_session(&[]) };
    let mut worker = Worker::start(&server, request).await;
    worker.take(1).await;
    let SubscribeRequest { queue, session, .. } = in_session(&[]);
    let status = status(WorkerState::Leaving);
    let leaving = proto::HeartbeatRequest { queue, session, number: 1, status, ..Default::default() };
    within("a heartbeat", worker.raw.queues.heartbeat(leaving)).await.unwrap();
    assert_eq!(within("the end of the stream", worker.stream.message()).await.unwrap(), None);
    let mut next = Worker::start(&server, subscription()).await;
    assert_eq!(attempts(&next.take(1).await), [(1, 1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unstarted_nack_does_not_count_as_an_attempt() {
    let server = server_with(&["a"], 1).await;
    let mut worker = Worker::start(&server, subscription()).await;
    for _ in 0..3 {
        let held = worker.take(1).await;
        assert_eq!(attempts(&held), [(1, 1)]);
        let queue = QUEUE.to_owned();
        let receipts = vec![held[0].receipt.clone()];
        let action = proto::NackAction::Unstarted.into();
        let request = proto::NackRequest { queue, receipts, action, ..Default::default() };
        assert_eq!(worker.raw.queues.nack(request).await.unwrap().into_inner().failures, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_is_notified_when_its_lease_expires() {
    let server = server_with(&["a"], 0).await;
    let mut worker =
        Worker::start(&server, SubscribeRequest { lease_duration: lease(1), ..subscription() }).await;
    let held = worker.take(1).await;
    let notification = worker.next().await;
    assert_eq!(notification.deliveries, [], "the notification precedes the redelivery");
    assert_eq!(notification.lost[0].receipt, held[0].receipt);
    assert_eq!(notification.lost[0].reason(), ReceiptFailureReason::Expired);
    assert_eq!(attempts(&worker.take(1).await), [(1, 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_stream_gets_keep_alives() {
    let server = Server::start_with(&["--set", "limits.stream_keep_alive_ms=100"]).await;
    server.client().await.create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    let mut worker = Worker::start(&server, subscription()).await;
    for _ in 0..3 {
        assert_eq!(worker.next().await, SubscribeResponse::default());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_keeps_its_messages_at_the_max_connection_age() {
    let server = Server::start_with(&["--set", "limits.connection_age_ms=1000"]).await;
    let client = server.client().await;
    client.create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    client.publish(QUEUE, "a").await.unwrap();
    let mut worker = Worker::start(&server, in_session(&[])).await;
    let held = worker.take(1).await;
    let ended = within("the end of the stream", worker.stream.message()).await.unwrap_err();
    let (code, reason, ..) = bbq_harness::raw::expect_status::<()>(Err(ended));
    assert_eq!((code, reason.as_str()), (Code::Unavailable, "MAX_CONNECTION_AGE"));
    server.until_counts(QUEUE, 0, 1).await;
    let mut worker = Worker::start(&server, in_session(&[held[0].receipt.clone()])).await;
    worker.ack(&held[0].receipt).await;
    server.until_counts(QUEUE, 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn by_default_a_stream_gets_one_message_per_handler_with_a_long_lease() {
    let server = server_with(&["m"; 9], 1).await;
    for (concurrency, window) in [(0, 1), (4, 4)] {
        let request =
            SubscribeRequest { queue: QUEUE.to_owned(), concurrency, ..SubscribeRequest::default() };
        let held = Worker::start(&server, request).await.take(window).await;
        assert_eq!((held.len(), held[0].lease_duration), (window, lease(30 * 60)));
    }
}
