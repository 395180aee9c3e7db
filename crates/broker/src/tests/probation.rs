//! Probation of consumers whose leases time out.

use futures_util::FutureExt as _;

use super::*;

/// Without probation it would keep getting all messages, and use up their attempts.
#[tokio::test]
async fn a_consumer_that_hangs_uses_up_few_attempts() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { retry_backoff: None, ..QueueSettings::default() }).await;
    rig.publish(&queue, &["m"; 50]).await;
    let lease_duration = Some(Duration::seconds(1));
    let mut hung = rig
        .handle
        .subscribe(queue.clone(), ConsumerOptions { lease_duration, ..consumer_options(50) })
        .await
        .unwrap();
    assert_eq!(next(&mut hung, 50).await, pairs(&["m"; 50], 1));
    rig.wait_for_depth(&queue, (50, 0)).await;
    // The hung consumer may be dead without its transport having noticed yet.
    let mut healthy = rig.handle.subscribe(queue.clone(), consumer_options(50)).await.unwrap();
    assert_eq!(next(&mut healthy, 50).await, pairs(&["m"; 50], 2), "all go to the healthy consumer");
    drop((hung, healthy));
    rig.stop().await;
}

/// It is the only consumer, so a suspension would stall the queue.
#[tokio::test]
async fn a_consumer_that_acks_late_gets_the_next_message_immediately() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { retry_backoff: None, ..QueueSettings::default() }).await;
    rig.publish(&queue, &["a", "b"]).await;
    let lease_duration = Some(Duration::seconds(1));
    let mut slow = rig
        .handle
        .subscribe(queue.clone(), ConsumerOptions { lease_duration, ..consumer_options(1) })
        .await
        .unwrap();
    let first = slow.next().await.unwrap().unwrap();
    assert!(slow.next().now_or_never().is_none(), "polling again marks the first batch as sent");
    rig.wait_for_depth(&queue, (2, 0)).await;
    assert_eq!(rig.settle(&queue, first[0].receipt, Settlement::Ack).await, None);
    assert_eq!(rig.depth(&queue).await.leased, 1, "the late ack must end the suspension");
    assert_eq!(next(&mut slow, 1).await, pairs(&["b"], 1));
    rig.stop().await;
}
