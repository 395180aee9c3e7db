//! Workers that send heartbeats, on a clock that only the test moves.

use bbq_types::{Consumer, DeliveryMode, Envelope, IdClaim, MessageId, OutcomeKind, PublisherId, SessionId};
use futures_util::FutureExt as _;
use tokio::time::Instant;

use super::prefetch::hold_clock;
use super::*;
use crate::{
    Heartbeat, HeartbeatResult, JobRef, JobState, ResponseNumber, SubscriptionEvent, WorkerState,
    WorkerStatus,
};

const LEASE_MS: u64 = 3000;

struct Test {
    rig: Rig,
    queue: QueueName,
    _directory: DataDirectory,
    _clock: std::sync::mpsc::Sender<()>,
}

struct Worker {
    stream: Subscription,
    session: SessionId,
    number: u64,
    status: WorkerStatus,
    last_response: ResponseNumber,
}

impl Test {
    async fn new(settings: QueueSettings, messages: usize) -> Self {
        let clock = hold_clock();
        let directory = DataDirectory::new();
        let rig = Rig::on_paused_clock(
            &FaultyDisk::default(),
            directory.path(),
            &BrokerSettings::default(),
            Instant::now(),
        );
        let queue = rig.create(QueueSettings { lease_duration: Some(Millis(LEASE_MS)), ..settings }).await;
        rig.publish(&queue, &vec!["m"; messages]).await;
        Self { rig, queue, _directory: directory, _clock: clock }
    }

    async fn worker(&self, session: u64, concurrency: u32, status: WorkerStatus) -> Worker {
        let session = SessionId([session, 0]);
        let options = ConsumerOptions {
            consumer: Arc::new(Consumer { session: Some(session), ..Consumer::default() }),
            concurrency,
            prefetch_max: 20,
            status: Some(status),
            lease_duration: None,
            ..consumer_options(concurrency)
        };
        let stream = self.rig.handle.subscribe(self.queue.clone(), options).await.unwrap();
        Worker { stream, session, number: 0, status, last_response: ResponseNumber::default() }
    }

    async fn beat(&self, worker: &mut Worker, settlements: &[(Settlement, &[Receipt])]) -> HeartbeatResult {
        worker.number += 1;
        let parse = |(settlement, receipts): &(Settlement, &[Receipt])| {
            (settlement.clone(), receipts.iter().copied().map(Ok).collect())
        };
        let heartbeat = Heartbeat {
            session: worker.session,
            number: worker.number,
            status: worker.status,
            last_response: worker.last_response,
            settlements: settlements.iter().map(parse).collect(),
            progress: Vec::new(),
        };
        self.rig.handle.heartbeat(self.queue.clone(), heartbeat).await.unwrap()
    }

    /// Moves the clock, and returns once the broker has dealt with what is due.
    async fn advance(&self, ms: u64) {
        tokio::time::advance(Duration::from_millis(ms)).await;
        self.depth().await;
    }

    /// Asks twice, because the step that answers the first call can still deliver.
    async fn depth(&self) -> Depth {
        self.rig.depth(&self.queue).await;
        self.rig.depth(&self.queue).await
    }
}

impl Worker {
    async fn take(&mut self, count: usize) -> Vec<Receipt> {
        let mut receipts = Vec::new();
        while receipts.len() < count {
            receipts.extend(self.stream.next().await.unwrap().unwrap().iter().map(|it| it.receipt));
        }
        assert_eq!(receipts.len(), count);
        self.last_response = self.stream.last_number();
        receipts
    }

    /// Reads the events that have arrived.
    fn was_recalled(&mut self) -> bool {
        let mut next = || std::future::poll_fn(|cx| self.stream.poll_event(cx)).now_or_never().flatten();
        std::iter::from_fn(&mut next).filter(|event| matches!(event, Ok(SubscriptionEvent::Recall))).count()
            > 0
    }
}

fn busy(busy_slots: u32) -> WorkerStatus {
    WorkerStatus { busy_slots, ..WorkerStatus::default() }
}

const RENEW: Settlement = Settlement::Extend(None);

#[tokio::test(start_paused = true)]
async fn a_renewal_keeps_the_listed_leases_and_those_in_transit_but_no_forgotten_one() {
    let test = Test::new(QueueSettings::default(), 2).await;
    let mut worker = test.worker(1, 3, busy(0)).await;
    let held = worker.take(2).await;
    test.advance(10).await;
    test.rig.publish(&test.queue, &["second response"]).await;
    let listed = worker.take(1).await;
    assert_eq!(test.beat(&mut worker, &[(Settlement::Ack, &held[..1])]).await, HeartbeatResult::default());

    // The transport has taken the third response, but it doesn't arrive.
    test.rig.publish(&test.queue, &["third response"]).await;
    let last_response = worker.last_response;
    let in_transit = worker.take(1).await;
    worker.last_response = last_response;
    for _ in 0..3 {
        test.advance(LEASE_MS / 3 + 1).await;
        let result = test.beat(&mut worker, &[(RENEW, &listed)]).await;
        assert_eq!((result.failures, result.lease_duration), (vec![], Some(Millis(LEASE_MS))));
    }
    let page = PageRequest { from: Sequence(0), count: 10 };
    let leases = test.rig.handle.leases(test.queue.clone(), page).await.unwrap().items;
    assert_eq!(
        leases.iter().map(|it| it.sequence).collect::<Vec<_>>(),
        [listed[0].sequence, in_transit[0].sequence]
    );
}

#[tokio::test(start_paused = true)]
async fn a_renewal_shortens_no_lease_and_reports_each_failure_at_its_place() {
    let test = Test::new(QueueSettings::default(), 3).await;
    let mut worker = test.worker(1, 3, busy(0)).await;
    let held = worker.take(3).await;
    test.rig.settle(&test.queue, held[1], Settlement::Extend(Some(Millis(10 * LEASE_MS)))).await;
    let result = test.beat(&mut worker, &[(Settlement::Ack, &held[2..]), (RENEW, &held[1..])]).await;
    assert_eq!(result.failures, [(2, ReceiptFailure::Gone)]);
    test.advance(LEASE_MS + 1).await;
    assert_eq!(test.depth().await.leased, 1);
}

#[tokio::test(start_paused = true)]
async fn a_renewal_without_a_stream_lasts_only_as_long_as_the_wait_for_a_reconnect() {
    let wait_ms = BrokerSettings::default().session_reconnect_ms;
    let long_renewal = Settlement::Extend(Some(Millis(100 * wait_ms)));
    let test = Test::new(QueueSettings::default(), 1).await;
    let mut worker = test.worker(1, 1, busy(0)).await;
    let held = worker.take(1).await;
    // Replacing the stream with that of another session closes it.
    worker.stream = test.worker(2, 1, busy(0)).await.stream;
    test.depth().await;

    // A worker that lives keeps its lease by renewing as often as the answer says.
    for _ in 0..6 {
        test.advance(wait_ms / 3).await;
        let result = test.beat(&mut worker, &[(long_renewal.clone(), &held)]).await;
        assert_eq!((result.failures, result.lease_duration), (vec![], Some(Millis(wait_ms))));
    }
    // The last renewal may have been sent just before a crash.
    test.advance(wait_ms + 1).await;
    assert_eq!(worker.take(1).await[0].sequence, held[0].sequence);
}

#[tokio::test(start_paused = true)]
async fn an_at_most_once_worker_removes_only_the_messages_that_it_acks() {
    let test = Test::new(at_most_once(), 100).await;
    let mut worker = test.worker(1, 4, busy(0)).await;
    let deliveries = worker.stream.next().await.unwrap().unwrap();
    assert!(deliveries.iter().all(|it| it.ack_first && it.lease_expires_at.is_some()));

    worker.status = WorkerStatus { state: WorkerState::Leaving, ..WorkerStatus::default() };
    test.beat(&mut worker, &[(Settlement::Ack, &[deliveries[0].receipt])]).await;
    assert_eq!(test.depth().await.ready, 99);
}

#[tokio::test(start_paused = true)]
async fn a_started_at_most_once_message_holds_back_the_next_and_never_returns() {
    let settings = QueueSettings::defaults_for(bbq_types::Ordering::Fifo, DeliveryMode::AtMostOnce);
    let test = Test::new(settings, 3).await;
    let mut worker = test.worker(1, 4, busy(0)).await;
    let first = worker.stream.next().await.unwrap().unwrap();
    assert!(matches!(&first[..], [only] if only.ack_first && only.start_first));
    for _repeat in 0..2 {
        assert_eq!(test.rig.settle(&test.queue, first[0].receipt, Settlement::Start).await, None);
    }
    assert_eq!(test.depth().await.ready, 2);

    let nack = Settlement::Nack { retry: bbq_types::Retry::Backoff, reason: "failed".into() };
    assert_eq!(test.rig.settle(&test.queue, first[0].receipt, nack).await, None);
    let second = worker.take(1).await[0];
    assert_eq!(second.sequence.0, 2);
    assert_eq!(test.rig.settle(&test.queue, second, Settlement::Start).await, None);
    let mut other = test.worker(2, 4, busy(0)).await;
    test.advance(LEASE_MS + 1).await;
    assert_eq!(other.take(1).await[0].sequence.0, 3);
    assert_eq!(test.rig.settle(&test.queue, second, Settlement::Start).await, Some(ReceiptFailure::Gone));
}

#[tokio::test(start_paused = true)]
async fn a_start_gives_up_no_retry_of_an_at_least_once_message() {
    let test = Test::new(QueueSettings { retry_backoff: None, ..QueueSettings::default() }, 1).await;
    let mut worker = test.worker(1, 1, busy(0)).await;
    let held = worker.take(1).await[0];
    assert_eq!(test.rig.settle(&test.queue, held, Settlement::Start).await, None);
    let mut other = test.worker(2, 1, busy(0)).await;
    test.advance(LEASE_MS + 1).await;
    assert_eq!(test.depth().await.messages(), 1);
    assert_eq!(other.take(1).await[0].sequence, held.sequence);
}

#[tokio::test(start_paused = true)]
async fn only_one_worker_can_ack_an_at_most_once_message() {
    let test = Test::new(at_most_once(), 1).await;
    let mut frozen = test.worker(1, 1, busy(0)).await;
    let expired = frozen.take(1).await;
    let mut other = test.worker(2, 1, busy(0)).await;
    test.advance(LEASE_MS + 1).await;
    let held = other.take(1).await;

    assert_eq!(test.beat(&mut other, &[(Settlement::Ack, &held)]).await.failures, []);
    let late = test.beat(&mut frozen, &[(Settlement::Ack, &expired)]).await;
    assert_eq!(late.failures, [(0, ReceiptFailure::Gone)]);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_at_most_once_message_gets_no_permission_to_start() {
    let test = Test::new(at_most_once(), 0).await;
    let id = MessageId { hash: 1.into(), publisher: PublisherId::default(), claim: IdClaim::Keep };
    let content = Content::new(&Envelope { id: Some(id), ..Envelope::default() }, b"");
    test.rig.handle.publish(test.queue.clone(), vec![content]).await.unwrap();
    let mut worker = test.worker(1, 1, busy(0)).await;
    let held = worker.take(1).await;
    let job = JobRef {
        queue: test.queue.clone(),
        id: String::new(),
        hash: id.hash,
        only_if_published_by: None,
        only_if_sequence: None,
    };
    test.rig.handle.cancel_job(job.clone()).await.unwrap();

    assert_eq!(
        test.beat(&mut worker, &[(Settlement::Ack, &held)]).await.failures,
        [(0, ReceiptFailure::Gone)]
    );
    let (status, _) = test.rig.handle.job(job, None).await.unwrap();
    assert!(matches!(status.state, JobState::Finished { kind: OutcomeKind::Cancelled, .. }), "{status:?}");
}

fn at_most_once() -> QueueSettings {
    QueueSettings::defaults_for(bbq_types::Ordering::Unordered, DeliveryMode::AtMostOnce)
}

#[tokio::test(start_paused = true)]
async fn busy_slots_get_no_messages_whatever_an_overtaken_heartbeat_says() {
    let test = Test::new(QueueSettings::default(), 100).await;
    let mut worker = test.worker(1, 8, busy(6)).await;
    assert_eq!(test.depth().await.leased, 2);
    worker.number = 10;
    worker.status = busy(5);
    test.beat(&mut worker, &[]).await;
    worker.number = 5;
    worker.status = busy(0);
    test.beat(&mut worker, &[]).await;
    assert_eq!(test.depth().await.leased, 3);
}

#[tokio::test(start_paused = true)]
async fn a_worker_without_a_free_slot_holds_no_message() {
    let test = Test::new(QueueSettings::default(), 5).await;
    let mut worker = test.worker(1, 2, busy(2)).await;
    assert_eq!(test.depth().await.leased, 0);

    worker.status = busy(1);
    test.beat(&mut worker, &[]).await;
    worker.take(1).await;
    worker.status = busy(2);
    test.beat(&mut worker, &[]).await;
    test.advance(50).await;
    assert!(worker.was_recalled());
}

#[tokio::test(start_paused = true)]
async fn a_message_is_not_alone_in_a_crash_beside_a_handler_without_a_lease() {
    let test = Test::new(QueueSettings { max_attempts: 1, ..QueueSettings::default() }, 1).await;
    let mut worker = test.worker(1, 2, busy(1)).await;
    worker.take(1).await;
    drop(worker);
    test.depth().await;
    test.advance(LEASE_MS + 1).await;
    assert_eq!(test.depth().await.ready, 1);
}

#[tokio::test(start_paused = true)]
async fn a_frozen_worker_is_one_crash_for_all_its_queues() {
    let retry_backoff = Some(bbq_types::RetryBackoff::DEFAULT);
    let settings = QueueSettings { max_attempts: 1, retry_backoff, ..QueueSettings::default() };
    let mut test = Test::new(settings.clone(), 1).await;
    let mut images = test.worker(1, 2, busy(0)).await;
    images.take(1).await;
    let longer = QueueSettings { lease_duration: Some(Millis(LEASE_MS + 100)), ..settings };
    let first_queue = std::mem::replace(&mut test.queue, "reports".parse().unwrap());
    test.rig.handle.create(test.queue.clone(), longer).await.unwrap();
    test.rig.publish(&test.queue, &["report"]).await;
    let mut reports = test.worker(1, 2, busy(0)).await;
    reports.take(1).await;
    // Polling again marks the deliveries as sent.
    assert!(!images.was_recalled() && !reports.was_recalled());

    test.advance(LEASE_MS + 1).await;
    assert_eq!(test.rig.depth(&first_queue).await.retrying, 1, "the worker can still take it back");
    test.advance(100).await;
    assert_eq!(test.depth().await.retrying, 1, "the last lease to expire was not alone either");
}

#[tokio::test(start_paused = true)]
async fn a_message_that_reaches_a_frozen_worker_uses_no_attempt() {
    let settings =
        QueueSettings { max_attempts: 1, lease_duration: Some(Millis(LEASE_MS)), ..QueueSettings::default() };
    let mut test = Test::new(settings.clone(), 1).await;
    let mut images = test.worker(1, 2, busy(0)).await;
    images.take(1).await;
    test.queue = "reports".parse().unwrap();
    test.rig.handle.create(test.queue.clone(), settings).await.unwrap();
    let mut reports = test.worker(1, 2, busy(0)).await;
    assert!(!images.was_recalled());
    test.advance(LEASE_MS + 1).await;

    test.rig.publish(&test.queue, &["report"]).await;
    reports.take(1).await;
    assert!(!reports.was_recalled());
    test.advance(LEASE_MS + 1).await;
    assert_eq!(test.depth().await.ready, 1);
}

#[tokio::test(start_paused = true)]
async fn a_delivery_follows_a_lost_attempt_only_if_the_crash_has_counted() {
    for (messages, expected) in [(1, Some(crate::AttemptEnd::Lost)), (2, None)] {
        let test = Test::new(QueueSettings::default(), messages).await;
        let mut worker = test.worker(1, 2, busy(0)).await;
        worker.take(messages).await;
        assert!(!worker.was_recalled());
        drop(worker);
        test.depth().await;
        test.advance(LEASE_MS + 1).await;
        let mut next = test.worker(2, 1, busy(0)).await;
        assert_eq!(next.stream.next().await.unwrap().unwrap()[0].previous_attempt, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_processing_timeout_counts_only_for_a_worker_that_is_not_frozen() {
    for (renewals, kept) in [(1, 2), (4, 0)] {
        let settings =
            QueueSettings { max_attempts: 1, processing_timeout: Millis(1000), ..QueueSettings::default() };
        let test = Test::new(settings, 2).await;
        let mut worker = test.worker(1, 2, busy(0)).await;
        let held = worker.take(2).await;
        assert!(!worker.was_recalled());
        for quarter in 0..4 {
            if quarter < renewals {
                assert_eq!(test.beat(&mut worker, &[(RENEW, &held)]).await.renew_after, Some(Millis(250)));
            }
            test.advance(251).await;
        }
        let depth = test.depth().await;
        assert_eq!(depth.messages() - depth.dead, kept);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_that_a_renewing_worker_lets_expire_counts() {
    let test = Test::new(QueueSettings { max_attempts: 1, ..QueueSettings::default() }, 2).await;
    let mut worker = test.worker(1, 2, busy(0)).await;
    let held = worker.take(2).await;
    assert!(!worker.was_recalled());
    test.advance(LEASE_MS / 2).await;
    test.beat(&mut worker, &[(RENEW, &held[..1])]).await;
    test.advance(LEASE_MS / 2 + 1).await;
    let depth = test.depth().await;
    assert_eq!((depth.ready, depth.leased), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_ends_the_pause_after_an_expired_lease() {
    let test = Test::new(QueueSettings::default(), 1).await;
    let mut worker = test.worker(1, 4, busy(0)).await;
    worker.take(1).await;
    // Polling again marks the delivery as sent.
    assert!(!worker.was_recalled());
    test.advance(LEASE_MS + 1).await;
    test.rig.publish(&test.queue, &["m"; 4]).await;
    assert_eq!(test.depth().await.leased, 0);
    test.beat(&mut worker, &[]).await;
    assert_eq!(test.depth().await.leased, 4);
}

#[tokio::test(start_paused = true)]
async fn prefetched_messages_are_recalled_once_they_have_waited() {
    let test = Test::new(QueueSettings::default(), 100).await;
    let mut worker = test.worker(1, 2, busy(0)).await;
    let held = worker.take(2).await;
    test.advance(1).await;
    test.beat(&mut worker, &[(Settlement::Ack, &held)]).await;
    worker.take(4).await;
    test.advance(40).await;
    assert!(!worker.was_recalled());
    test.advance(60).await;
    assert!(worker.was_recalled());
}

#[tokio::test(start_paused = true)]
async fn a_worker_drains_and_leaves_without_using_an_attempt() {
    let test = Test::new(QueueSettings { max_attempts: 1, ..QueueSettings::default() }, 10).await;
    let mut worker = test.worker(1, 3, busy(0)).await;
    let held = worker.take(3).await;
    worker.status.state = WorkerState::Draining;
    test.beat(&mut worker, &[(Settlement::Ack, &held[..1])]).await;
    worker.status.state = WorkerState::Working;
    test.beat(&mut worker, &[]).await;
    assert_eq!(test.depth().await.leased, 2, "a stream does not return from draining");

    worker.status.state = WorkerState::Leaving;
    for _ in 0..2 {
        assert_eq!(test.beat(&mut worker, &[(Settlement::Ack, &held[1..2])]).await.failures, []);
    }
    assert!(worker.stream.next().await.is_none());
    let depth = test.depth().await;
    assert_eq!((depth.ready, depth.leased, depth.dead), (8, 0, 0));
}
