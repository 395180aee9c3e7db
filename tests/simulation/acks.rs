//! An ack that holds up no work shares the next fsync. Every other ack is synced at once.
//!
//! An fsync takes no simulated time here, so a call that takes any has waited for company.

use std::sync::Arc;
use std::time::Duration;

use bbq_broker::{
    BrokerSettings, ConsumerOptions, Credit, Handle, Heartbeat, JobRef, ResponseNumber, Settlement,
    Subscription, WaitFor, WorkerStatus,
};
use bbq_types::{
    CircuitBreaker, Consumer, Content, DeliveryMode, Envelope, IdClaim, MessageId, Millis, Ordering,
    PublisherId, QueueName, QueueSettings, Receipt, SessionId,
};
use futures_util::StreamExt as _;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::syncs::SlowDisk;

const SESSIONS: [Option<SessionId>; 2] = [None, Some(SessionId([1, 0]))];

struct Server {
    handle: Handle,
    disk: SlowDisk,
}

fn queue() -> QueueName {
    "jobs".parse().unwrap()
}

fn options(messages: u32, session: Option<SessionId>) -> ConsumerOptions {
    ConsumerOptions {
        prefetch_max: 0,
        status: session.map(|_| WorkerStatus::default()),
        credit: Credit { messages, bytes: 1 << 20 },
        lease_duration: None,
        consumer: Arc::new(Consumer { session, ..Consumer::default() }),
        concurrency: if session.is_some() { messages } else { 0 },
        receipts: Vec::new(),
    }
}

impl Server {
    async fn with(settings: QueueSettings, messages: Vec<Content>) -> Self {
        let disk = SlowDisk::new();
        let (handle, broker) = bbq_broker::start(disk.open(), BrokerSettings::default()).unwrap();
        tokio::spawn(broker.run());
        handle.create(queue(), settings).await.unwrap();
        handle.publish(queue(), messages).await.unwrap();
        Self { handle, disk }
    }

    async fn holding(count: usize) -> Self {
        Self::with(QueueSettings::default(), vec![plain(); count]).await
    }

    /// Opens a stream that takes `count` messages, and returns the receipt of the first.
    async fn take(&self, count: u32, session: Option<SessionId>) -> (Subscription, Receipt) {
        let mut stream = self.handle.subscribe(queue(), options(count, session)).await.unwrap();
        let deliveries = stream.next().await.unwrap().unwrap();
        assert_eq!(deliveries.len(), count as usize);
        (stream, deliveries[0].receipt)
    }

    /// Begins an ack, in a heartbeat if there is a `session`. The task returns how long the ack took.
    fn ack(&self, receipt: Receipt, session: Option<SessionId>) -> JoinHandle<Duration> {
        let handle = self.handle.clone();
        let started = Instant::now();
        tokio::spawn(async move {
            let receipts = vec![Ok(receipt)];
            let failures = match session {
                None => handle.settle(queue(), receipts, Settlement::Ack).await.unwrap(),
                Some(session) => {
                    let heartbeat = Heartbeat {
                        session,
                        number: 1,
                        status: WorkerStatus::default(),
                        last_response: ResponseNumber::default(),
                        settlements: vec![(Settlement::Ack, receipts)],
                        progress: Vec::new(),
                    };
                    handle.heartbeat(queue(), heartbeat).await.unwrap().failures
                }
            };
            assert_eq!(failures, []);
            started.elapsed()
        })
    }
}

fn plain() -> Content {
    Content(vec![0; 16].into())
}

const TICK: Duration = Duration::from_millis(1);

#[tokio::test(start_paused = true)]
async fn the_ack_of_an_idle_consumer_shares_the_next_sync() {
    for session in SESSIONS {
        let server = Server::holding(1).await;
        let (_stream, receipt) = server.take(1, session).await;
        let syncs = server.disk.syncs();
        let ack = server.ack(receipt, session);
        sleep(TICK).await;
        assert!(!ack.is_finished() && server.disk.syncs() == syncs);
        server.handle.publish(queue(), vec![plain()]).await.unwrap();
        assert_eq!((ack.await.unwrap(), server.disk.syncs()), (TICK, syncs + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_lone_ack_is_answered_after_a_sync_of_its_own() {
    for session in SESSIONS {
        let server = Server::holding(1).await;
        let (_stream, receipt) = server.take(1, session).await;
        let syncs = server.disk.syncs();
        assert_eq!((server.ack(receipt, session).await.unwrap(), server.disk.syncs()), (2 * TICK, syncs + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn acks_stop_waiting_while_no_other_call_comes_and_start_again_when_one_does() {
    let server = Server::holding(1).await;
    let (mut stream, mut receipt) = server.take(1, None).await;
    let mut waited = Vec::new();
    for round in 0..18 {
        let ack = server.ack(receipt, None);
        if round == 14 {
            sleep(TICK).await;
            server.handle.show(queue()).await.unwrap();
        }
        if !ack.await.unwrap().is_zero() {
            waited.push(round);
        }
        server.handle.publish(queue(), vec![plain()]).await.unwrap();
        receipt = stream.next().await.unwrap().unwrap()[0].receipt;
    }
    // 1, 3 and 7 acks skip the wait. Then the ack of round 14 gets company.
    assert_eq!(waited, [0, 2, 6, 14, 15, 17]);
}

#[tokio::test(start_paused = true)]
async fn an_ack_does_not_wait_if_its_consumer_has_or_can_get_another_message() {
    for session in SESSIONS {
        for taken in [1, 2] {
            let server = Server::holding(2).await;
            let (_stream, receipt) = server.take(taken, session).await;
            assert_eq!(server.ack(receipt, session).await.unwrap(), Duration::ZERO);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_ack_does_not_wait_if_its_consumer_polls_a_backlog() {
    let server = Server::holding(2).await;
    let polled = server.handle.receive(queue(), options(1, None), std::future::pending()).await;
    let (deliveries, _guard) = polled.unwrap();
    assert_eq!(server.ack(deliveries[0].receipt, None).await.unwrap(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn the_permission_to_start_an_at_most_once_job_does_not_wait() {
    let settings = QueueSettings::defaults_for(Ordering::Unordered, DeliveryMode::AtMostOnce);
    let server = Server::with(settings, vec![plain()]).await;
    let session = SESSIONS[1];
    let (_stream, receipt) = server.take(1, session).await;
    assert_eq!(server.ack(receipt, session).await.unwrap(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_awaits_the_outcome_ends_the_wait_of_the_ack() {
    let id = MessageId { hash: 1.into(), publisher: PublisherId::default(), claim: IdClaim::Keep };
    let content = Content::new(&Envelope { id: Some(id), ..Envelope::default() }, b"");
    let server = Server::with(QueueSettings::default(), vec![content]).await;
    let (_stream, receipt) = server.take(1, None).await;
    let job = JobRef {
        queue: queue(),
        id: String::new(),
        hash: id.hash,
        only_if_published_by: None,
        only_if_sequence: None,
    };
    let (_, changed) = server.handle.job(job.clone(), Some(WaitFor::Outcome)).await.unwrap();
    let ack = server.ack(receipt, None);
    _ = changed.unwrap().await;
    server.handle.job(job, None).await.unwrap();
    assert_eq!(ack.await.unwrap(), Duration::ZERO);
}

impl Server {
    /// Whether a stream with `credit` may hold back the ack of the last of the messages that it gets at once.
    async fn may_ack_wait(&self, credit: Credit) -> bool {
        let options = ConsumerOptions { credit, ..options(credit.messages, SESSIONS[1]) };
        let mut stream = self.handle.subscribe(queue(), options).await.unwrap();
        stream.next().await.unwrap().unwrap().last().unwrap().ack_may_wait
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_may_hold_back_acks_while_half_of_its_credit_is_free() {
    for (messages, bytes, may_wait) in [(4, 64, true), (3, 64, false), (4, 63, false)] {
        assert_eq!(Server::holding(2).await.may_ack_wait(Credit { messages, bytes }).await, may_wait);
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_may_not_hold_back_an_ack_that_anything_could_wait_for() {
    let credit = Credit { messages: 8, bytes: 1 << 20 };
    let defaults = QueueSettings::default;
    let breaker = CircuitBreaker { failures: 3, max_probe_interval: Millis(1000), max_open: Millis(8000) };
    for settings in [
        QueueSettings::defaults_for(Ordering::Fifo, DeliveryMode::AtLeastOnce),
        QueueSettings::defaults_for(Ordering::ByKey, DeliveryMode::AtLeastOnce),
        QueueSettings::defaults_for(Ordering::Unordered, DeliveryMode::AtMostOnce),
        QueueSettings { max_in_flight: 100.try_into().ok(), ..defaults() },
        QueueSettings { max_in_flight_per_key: 100.try_into().ok(), ..defaults() },
        QueueSettings { max_messages: 100, ..defaults() },
        QueueSettings { max_bytes: 1 << 20, ..defaults() },
        QueueSettings { processing_timeout: Millis(60_000), ..defaults() },
        QueueSettings { circuit_breaker: Some(breaker), ..defaults() },
    ] {
        assert!(
            !Server::with(settings.clone(), vec![plain()]).await.may_ack_wait(credit).await,
            "{settings:?}"
        );
    }
    let id = MessageId { hash: 1.into(), publisher: PublisherId::default(), claim: IdClaim::Keep };
    let with_id = Content::new(&Envelope { id: Some(id), ..Envelope::default() }, b"");
    assert!(!Server::with(defaults(), vec![with_id]).await.may_ack_wait(credit).await);
}
