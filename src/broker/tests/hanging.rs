//! A consumer that took its messages and hangs.

use futures_util::FutureExt as _;

use super::*;

/// With more than one message at a time it would use up the attempts of all of them.
#[tokio::test]
async fn a_consumer_that_hangs_uses_up_few_attempts() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["m"; 50]).await;
    let lease_duration = Some(Duration::seconds(1));
    let mut hangs =
        rig.handle.subscribe(queue.clone(), ConsumerOptions { lease_duration, ..terms(50) }).await.unwrap();
    assert_eq!(next(&mut hangs, 50).await, pairs(&["m"; 50], 1));
    rig.settles_down(&queue, (50, 0)).await;
    // It may be dead, and its transport has not noticed yet.
    let mut works = rig.handle.subscribe(queue.clone(), terms(50)).await.unwrap();
    assert_eq!(next(&mut works, 50).await, pairs(&["m"; 50], 2), "all are for a consumer that works");
    drop((hangs, works));
    rig.stop().await;
}

/// It is the only consumer, so everybody would wait for its transport.
#[tokio::test]
async fn a_consumer_that_acks_too_late_gets_the_next_message_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a", "b"]).await;
    let lease_duration = Some(Duration::seconds(1));
    let mut slow =
        rig.handle.subscribe(queue.clone(), ConsumerOptions { lease_duration, ..terms(1) }).await.unwrap();
    let first = slow.next().await.unwrap().unwrap();
    assert!(slow.next().now_or_never().is_none(), "its transport has taken the first");
    rig.settles_down(&queue, (2, 0)).await;
    assert_eq!(rig.settle(&queue, first[0].receipt, Settlement::Ack).await, None);
    assert_eq!(rig.depth(&queue).await.leased, 1, "it waits as if it were dead");
    assert_eq!(next(&mut slow, 1).await, pairs(&["b"], 1));
    rig.stop().await;
}
