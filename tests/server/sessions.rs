//! What becomes of the messages that a worker has when something breaks: the server, its stream, or the worker itself.

use bbq_client::proto::{Delivery, ReceiptFailureReason, SubscribeRequest, SubscribeResponse};
use bbq_client::{Message, proto};
use prost_types::Duration;
use tonic::{Code, Streaming};

use crate::support::raw::Raw;
use crate::support::{Server, Setup, eventually, within};

const QUEUE: &str = "q";

/// A worker that speaks the protocol itself.
struct Worker {
    raw: Raw,
    stream: Streaming<SubscribeResponse>,
}

fn wanted() -> SubscribeRequest {
    SubscribeRequest { queue: QUEUE.to_owned(), max_in_flight: 3, ..SubscribeRequest::default() }
}

fn of_session(receipts: &[String]) -> SubscribeRequest {
    SubscribeRequest { session: "worker 1".to_owned(), receipts: receipts.to_vec(), ..wanted() }
}

fn lease(seconds: i64) -> Option<Duration> {
    Some(Duration { seconds, nanos: 0 })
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
        within("something of the stream", self.stream.message()).await.unwrap().expect("the stream stands")
    }

    async fn take(&mut self, count: usize) -> Vec<Delivery> {
        let mut taken = Vec::new();
        // Heartbeats would keep it waiting for ever.
        within("messages", async {
            while taken.len() < count {
                taken.extend(self.next().await.deliveries);
            }
        })
        .await;
        taken
    }

    async fn ack(&mut self, receipt: &str) {
        let request = proto::AckRequest { queue: QUEUE.to_owned(), receipts: vec![receipt.to_owned()] };
        let answer = within("an ack", self.raw.queues.ack(request)).await.unwrap().into_inner();
        assert_eq!(answer.failures, [], "the receipt still counts");
    }
}

async fn queue_of(messages: &[&str], max_attempts: u32) -> Server {
    let server = Server::start().await;
    let client = server.client().await;
    let settings = proto::QueueSettings { max_attempts, ..proto::QueueSettings::default() };
    client.create_queue(QUEUE, settings).await.unwrap();
    for &message in messages {
        client.publish(QUEUE, Message::new(message.to_owned())).await.unwrap();
    }
    server
}

fn numbers(deliveries: &[Delivery]) -> Vec<(u64, u32)> {
    deliveries.iter().map(|delivery| (delivery.sequence, delivery.attempt)).collect()
}

/// It lets its work go on, and nothing of that is given to somebody else.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_keeps_its_messages_over_a_restart_and_a_kill_of_the_server() {
    for kill in [false, true] {
        let mut server = queue_of(&["a", "b", "c"], 1).await;
        let mut worker = Worker::start(&server, of_session(&[])).await;
        let held = worker.take(3).await;
        if kill {
            server.kill().await;
        } else {
            server.stop().await;
        }
        let server = server.again().start().await;
        let mut other = Worker::start(&server, wanted()).await;
        server.until_counts(QUEUE, 0, 3).await;
        // It never saw the third one.
        let receipts: Vec<_> = held[..2].iter().map(|delivery| delivery.receipt.clone()).collect();
        let mut worker = Worker::start(&server, of_session(&receipts)).await;
        let again = other.take(1).await;
        assert_eq!(numbers(&again), [(3, 1)], "the rest is there for others at once, as if never tried");
        for receipt in &receipts {
            worker.ack(receipt).await;
        }
        other.ack(&again[0].receipt).await;
        server.until_counts(QUEUE, 0, 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_single_active_consumer_stays_so_when_another_one_reconnects_first() {
    let mut server = queue_of(&["a", "b", "c", "d"], 0).await;
    let settings = proto::QueueSettings { single_active_consumer: true, ..Default::default() };
    server.client().await.update_queue(QUEUE, settings, vec!["single_active_consumer".into()]).await.unwrap();
    let mut active = Worker::start(&server, of_session(&[])).await;
    let receipts: Vec<_> = active.take(3).await.into_iter().map(|delivery| delivery.receipt).collect();
    server.kill().await;
    let server = server.restart().await;
    let mut other = Worker::start(&server, wanted()).await;
    let mut active = Worker::start(&server, of_session(&receipts)).await;
    server.until_counts(QUEUE, 1, 3).await;
    active.ack(&receipts[0]).await;
    assert_eq!(numbers(&active.take(1).await), [(4, 1)]);
    drop(active);
    other.take(1).await;
}

/// A node that does not lead passes its stream on.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_keeps_its_messages_when_the_node_in_between_goes() {
    for kill in [true, false] {
        let leader = queue_of(&["a", "b"], 1).await;
        let mut other = Setup::new().args(&["--join", &leader.join_token().await]).start().await;
        let token = leader.profile().token.unwrap();
        let mut worker = Worker::over(Raw::with_token(&other, &token).await, of_session(&[])).await;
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
        let mut worker = Worker::start(&leader, of_session(&receipts)).await;
        for receipt in &receipts {
            worker.ack(receipt).await;
        }
        leader.until_counts(QUEUE, 0, 0).await;
    }
}

/// The stream that the server still believes in is that of a connection which is gone.
#[tokio::test(flavor = "multi_thread")]
async fn a_session_takes_its_messages_over_from_its_earlier_stream() {
    let server = queue_of(&["a", "b"], 1).await;
    let mut old = Worker::start(&server, of_session(&[])).await;
    let held = old.take(2).await;
    let wrong = "not a receipt".to_owned();
    let mut new = Worker::start(&server, of_session(&[held[0].receipt.clone(), wrong.clone()])).await;
    let first = new.next().await;
    let lost: Vec<_> = first.lost.iter().map(|lost| (lost.receipt.as_str(), lost.reason())).collect();
    assert_eq!(lost, [(wrong.as_str(), ReceiptFailureReason::Invalid)]);
    assert_eq!(numbers(&new.take(1).await), [(2, 1)], "what it did not name comes again");
    let ended = within("the end of the old stream", old.stream.message()).await.unwrap_err();
    assert_eq!(ended.code(), Code::Aborted, "{ended}");
    new.ack(&held[0].receipt).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_closes_keeps_what_it_works_on_and_gets_nothing_new() {
    let server = queue_of(&["a", "b", "c"], 1).await;
    let mut worker = Worker::start(&server, of_session(&[])).await;
    let held = worker.take(3).await;
    let closing = SubscribeRequest { closing: true, ..of_session(&[held[0].receipt.clone()]) };
    let mut closing = Worker::start(&server, closing).await;
    server.until_counts(QUEUE, 2, 1).await;
    closing.ack(&held[0].receipt).await;
    // It holds nothing any more, and others are ready: whatever it was sent would count as begun when it ends.
    server.until_counts(QUEUE, 2, 0).await;
    let mut other = Worker::start(&server, wanted()).await;
    assert_eq!(numbers(&other.take(2).await), [(2, 1), (3, 1)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_dies_is_charged_for_what_it_was_working_on_alone() {
    let server = queue_of(&["a", "b", "c"], 0).await;
    let mut worker = Worker::start(&server, SubscribeRequest { concurrency: 1, ..wanted() }).await;
    assert_eq!(numbers(&worker.take(3).await), [(1, 1), (2, 1), (3, 1)]);
    drop(worker);
    let mut next = Worker::start(&server, wanted()).await;
    let mut again = numbers(&next.take(3).await);
    again.sort_unstable();
    assert_eq!(again, [(1, 2), (2, 1), (3, 1)]);
}

/// It is dead, and its connection has not been given up yet.
#[tokio::test(flavor = "multi_thread")]
async fn leases_that_run_out_count_for_what_was_worked_on_alone() {
    let server = queue_of(&["a", "b", "c"], 0).await;
    let request = SubscribeRequest { concurrency: 1, lease_duration: lease(1), ..wanted() };
    let mut silent = Worker::start(&server, request).await;
    silent.take(3).await;
    server.until_counts(QUEUE, 3, 0).await;
    let mut next = Worker::start(&server, wanted()).await;
    let mut again = numbers(&next.take(3).await);
    again.sort_unstable();
    assert_eq!(again, [(1, 2), (2, 1), (3, 1)]);
}

/// Twice a worker dies with the same message. The third time nothing else can die with it.
#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_kills_its_workers_dies_without_its_neighbours() {
    let server = queue_of(&["poison", "b", "c"], 2).await;
    let mut worker = Worker::start(&server, SubscribeRequest { concurrency: 2, ..wanted() }).await;
    worker.take(3).await;
    drop(worker);
    let mut worker = Worker::start(&server, SubscribeRequest { concurrency: 2, ..wanted() }).await;
    let healthy = worker.take(1).await;
    assert_eq!((healthy[0].sequence, healthy[0].last_attempt), (3, false));
    worker.ack(&healthy[0].receipt).await;
    let alone = worker.take(1).await;
    assert_eq!((alone[0].sequence, alone[0].last_attempt), (1, true));
    server.until_counts(QUEUE, 1, 1).await;
    drop(worker);
    let mut worker = Worker::start(&server, wanted()).await;
    let last = worker.take(1).await;
    assert_eq!(numbers(&last), [(2, 2)], "the poisoned one is dropped, its neighbour is not");
    worker.ack(&last[0].receipt).await;
    server.until_counts(QUEUE, 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_nobody_began_is_given_back_without_an_attempt() {
    let server = queue_of(&["a"], 1).await;
    let mut worker = Worker::start(&server, wanted()).await;
    for _ in 0..3 {
        let held = worker.take(1).await;
        assert_eq!(numbers(&held), [(1, 1)]);
        let (queue, receipts) = (QUEUE.to_owned(), vec![held[0].receipt.clone()]);
        let request = proto::NackRequest { queue, receipts, unstarted: true, ..Default::default() };
        assert_eq!(worker.raw.queues.nack(request).await.unwrap().into_inner().failures, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_is_told_when_its_lease_has_run_out() {
    let server = queue_of(&["a"], 0).await;
    let mut worker = Worker::start(&server, SubscribeRequest { lease_duration: lease(1), ..wanted() }).await;
    let held = worker.take(1).await;
    let told = worker.next().await;
    assert_eq!(told.deliveries, [], "the news comes before the message itself does");
    assert_eq!(told.lost[0].receipt, held[0].receipt);
    assert_eq!(told.lost[0].reason(), ReceiptFailureReason::Expired);
    assert_eq!(numbers(&worker.take(1).await), [(1, 2)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_stream_gets_empty_responses() {
    let server = Server::start_with(&["--set", "limits.stream_heartbeat_ms=100"]).await;
    server.client().await.create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    let mut worker = Worker::start(&server, wanted()).await;
    for _ in 0..3 {
        assert_eq!(worker.next().await, SubscribeResponse::default());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_connection_ends_and_its_worker_keeps_its_messages() {
    let server = Server::start_with(&["--set", "limits.connection_age_ms=1000"]).await;
    let client = server.client().await;
    client.create_queue(QUEUE, proto::QueueSettings::default()).await.unwrap();
    client.publish(QUEUE, "a").await.unwrap();
    let mut worker = Worker::start(&server, of_session(&[])).await;
    let held = worker.take(1).await;
    let ended = within("the end of the stream", worker.stream.message()).await.unwrap_err();
    let (code, reason, ..) = crate::support::raw::refusal::<()>(Err(ended));
    assert_eq!((code, reason.as_str()), (Code::Unavailable, "MAX_CONNECTION_AGE"));
    server.until_counts(QUEUE, 0, 1).await;
    let mut worker = Worker::start(&server, of_session(&[held[0].receipt.clone()])).await;
    worker.ack(&held[0].receipt).await;
    server.until_counts(QUEUE, 0, 0).await;
}
