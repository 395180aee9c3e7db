//! A stream's prefetch, with the broker's own dispatcher and a clock that only the test moves.

use bbq_types::{Consumer, SessionId};
use tokio::time::Instant;

use super::*;

/// Tokio does not advance a paused clock while a blocking task runs. Dropping the result ends that task.
pub(super) fn hold_clock() -> std::sync::mpsc::Sender<()> {
    let (sender, receiver) = std::sync::mpsc::channel();
    tokio::task::spawn_blocking(move || receiver.recv_timeout(Duration::from_secs(120)));
    sender
}

/// A worker with two handlers.
fn worker() -> ConsumerOptions {
    let consumer = Arc::new(Consumer { session: Some(SessionId([1, 0])), ..Consumer::default() });
    ConsumerOptions { consumer, concurrency: 2, prefetch_max: 20, ..consumer_options(2) }
}

/// Takes `count` deliveries, and checks that the stream holds no others.
async fn take(
    rig: &Rig,
    queue: &QueueName,
    stream: &mut Subscription,
    count: usize,
) -> Vec<Result<Receipt, ReceiptFailure>> {
    let mut receipts = Vec::new();
    while receipts.len() < count {
        receipts.extend(stream.next().await.unwrap().unwrap().iter().map(|delivery| Ok(delivery.receipt)));
    }
    assert_eq!(rig.depth(queue).await.leased, count as u64);
    receipts
}

/// Starts a worker on a backlog of 100 messages. In each round it gets the given number, and acks them after
/// `job_ms`.
async fn run_rounds(
    path: &Path,
    settings: QueueSettings,
    job_ms: u64,
    rounds: &[usize],
) -> (Rig, QueueName, Subscription) {
    let rig = Rig::on_paused_clock(&FaultyDisk::default(), path, &BrokerSettings::default(), Instant::now());
    let queue = rig.create(settings).await;
    rig.publish(&queue, &["m"; 100]).await;
    let mut stream = rig.handle.subscribe(queue.clone(), worker()).await.unwrap();
    for &count in rounds {
        let receipts = take(&rig, &queue, &mut stream, count).await;
        tokio::time::advance(Duration::from_millis(job_ms)).await;
        assert_eq!(rig.handle.settle(queue.clone(), receipts, Settlement::Ack).await, Ok(vec![]));
    }
    (rig, queue, stream)
}

#[tokio::test]
async fn a_returned_message_is_no_redelivery_but_a_failed_one_is() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["m"]).await;
    for (retry, redelivered) in [(Retry::Unstarted, 0), (Retry::After(Millis(0)), 0), (Retry::Unstarted, 1)] {
        let receipt = rig.receive(&queue, 1).await[0].receipt;
        assert_eq!(rig.handle.show(queue.clone()).await.unwrap().activity.redelivered, redelivered);
        assert_eq!(rig.settle(&queue, receipt, nack(retry)).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn only_fast_jobs_without_a_processing_timeout_are_prefetched() {
    let _clock = hold_clock();
    let with_timeout = QueueSettings { processing_timeout: Millis::seconds(60), ..QueueSettings::default() };
    for (settings, job_ms, rounds) in [
        (QueueSettings::default(), 5, &[2, 4, 8, 16, 22, 22][..]),
        (QueueSettings::default(), 2000, &[2; 6]),
        (with_timeout, 5, &[2; 40]),
    ] {
        run_rounds(DataDirectory::new().path(), settings, job_ms, rounds).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_queue_with_max_in_flight_is_not_prefetched() {
    let _clock = hold_clock();
    let settings = QueueSettings { max_in_flight: 10.try_into().ok(), ..QueueSettings::default() };
    run_rounds(DataDirectory::new().path(), settings, 5, &[2; 6]).await;
}

#[tokio::test(start_paused = true)]
async fn a_frozen_worker_costs_its_prefetched_messages_no_attempt_and_gets_no_more() {
    let _clock = hold_clock();
    let dir = DataDirectory::new();
    let settings = QueueSettings { max_attempts: 1, ..QueueSettings::default() };
    let (rig, queue, mut stream) = run_rounds(dir.path(), settings, 5, &[2, 4]).await;
    take(&rig, &queue, &mut stream, 8).await;
    for ms in [29_999, 1] {
        tokio::time::advance(Duration::from_millis(ms)).await;
        rig.depth(&queue).await;
    }
    let depth = rig.depth(&queue).await;
    assert_eq!((depth.ready, depth.retrying, depth.messages()), (86, 8, 94));
}
