//! A stream's prefetch, with the broker's own dispatcher and a clock that only the test moves.

use super::*;

/// Runs a worker with two handlers on a backlog. Each round settles all that it holds after `job_ms`. Returns
/// how many messages it held in each round.
async fn held_in_rounds(settings: QueueSettings, job_ms: u64) -> Vec<u64> {
    // Tokio does not advance a paused clock while a blocking task runs.
    let (_clock_holder, receiver) = std::sync::mpsc::channel::<()>();
    tokio::task::spawn_blocking(move || receiver.recv_timeout(StdDuration::from_secs(60)));
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(settings).await;
    rig.publish(&queue, &["m"; 200]).await;
    let options = ConsumerOptions { concurrency: 2, prefetch_max: 20, ..consumer_options(2) };
    let mut stream = rig.handle.subscribe(queue.clone(), options).await.unwrap();
    let mut rounds = Vec::new();
    for _ in 0..6 {
        let (held, mut receipts) = (rig.depth(&queue).await.leased, Vec::new());
        while (receipts.len() as u64) < held {
            receipts
                .extend(stream.next().await.unwrap().unwrap().iter().map(|delivery| Ok(delivery.receipt)));
        }
        tokio::time::advance(StdDuration::from_millis(job_ms)).await;
        assert_eq!(rig.handle.settle(queue.clone(), receipts, Settlement::Ack).await, Ok(vec![]));
        rounds.push(held);
    }
    rounds
}

#[tokio::test]
async fn a_returned_message_is_no_redelivery_but_a_failed_one_is() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["m"]).await;
    for (retry, redelivered) in [(Retry::Unstarted, 0), (Retry::After(Duration(0)), 0), (Retry::Unstarted, 1)]
    {
        let receipt = rig.receive(&queue, 1).await[0].receipt;
        assert_eq!(rig.handle.show(queue.clone()).await.unwrap().activity.redelivered, redelivered);
        assert_eq!(rig.settle(&queue, receipt, nack(retry)).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn only_fast_jobs_without_a_processing_timeout_are_prefetched() {
    assert_eq!(held_in_rounds(QueueSettings::default(), 1).await, [2, 4, 8, 16, 22, 22]);
    assert_eq!(held_in_rounds(QueueSettings::default(), 2000).await, [2; 6]);
    let settings = QueueSettings { processing_timeout: Duration::seconds(60), ..QueueSettings::default() };
    assert_eq!(held_in_rounds(settings, 1).await, [2; 6]);
}
