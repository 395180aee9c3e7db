//! Dead letters that cannot move are paged out, so they hold up no delivery, and stay within reach.

use bbq_types::Ordering;

use super::*;

const SLOTS: usize = 50;
/// With their errors, the dead letters of two queues would take more than all memory for state.
const REJECTED: usize = 300;

/// Why dead letters cannot move.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    MissingQueue,
    FullDisk,
}

/// Lets the lease of a queue's first message expire, and rejects the others. Returns the first one's receipt.
async fn kill_all(test: &Paging, queue: &QueueName) -> Receipt {
    let lapsed = test.fill_slots(queue, 1).await[0].receipt;
    advance(40_000).await;
    let reject = Settlement::Nack { retry: Retry::Never, reason: "e".repeat(1024).into() };
    for _ in 0..REJECTED / SLOTS {
        let held = test.fill_slots(queue, SLOTS).await;
        test.settle_all(queue, &held, reject.clone()).await;
    }
    assert_eq!(test.wait_until_paged(queue).await.depth.dead, REJECTED as u64 + 1);
    lapsed
}

async fn check_stalled_dead_letters(ordering: Ordering, obstacle: Obstacle) {
    let mut test = Paging::with(BrokerSettings {
        state_bytes: 1 << 20,
        paging_threshold_bytes: 0,
        ..BrokerSettings::default()
    });
    let [moved, purged, target] =
        ["moved", "purged", "target"].map(|name| name.parse::<QueueName>().unwrap());
    let dead_letter_queue = Some(target.clone());
    let settings = QueueSettings { ordering, max_attempts: 1, dead_letter_queue, ..QueueSettings::default() };
    let message = |key: u128| {
        let key = (ordering == Ordering::ByKey).then(|| key.into());
        Content::new(&Envelope { key, ..Envelope::default() }, b"")
    };
    for queue in [&moved, &purged] {
        test.rig.handle.create(queue.clone(), settings.clone()).await.unwrap();
        test.rig
            .handle
            .publish(queue.clone(), (0..).map(message).take(REJECTED + 1).collect())
            .await
            .unwrap();
    }
    let reserve = StoreOptions::default().reserve_bytes;
    if obstacle == Obstacle::FullDisk {
        test.rig.handle.create(target.clone(), QueueSettings::default()).await.unwrap();
        test.disk.set_free_bytes(reserve / 2 - 1);
        test.restart(0).await;
    }
    kill_all(&test, &purged).await;
    let lapsed = kill_all(&test, &moved).await;

    // A clean stop takes a checkpoint, so that the pages are on disk only.
    test.rig.stop().await;
    let report = store::check::check(test.directory.path(), |_, _| {}).unwrap();
    assert_eq!(report.damage.count, 0, "{:?}", report.damage);
    test.rig = Rig::on_paused_clock(&test.disk, test.directory.path(), &test.settings, test.started);

    let all = PageRequest { from: Sequence(0), count: 1000 };
    let peeked =
        test.rig.handle.peek(moved.clone(), all, Some(MessageState::Dead), usize::MAX).await.unwrap();
    assert_eq!(peeked.items.len(), REJECTED + 1);
    let late_ack = test.rig.settle(&moved, lapsed, Settlement::Ack).await;
    assert_eq!(late_ack, Some(ReceiptFailure::DeadLettered));
    assert_eq!(test.rig.handle.purge(purged.clone()).await, Ok(REJECTED as u64 + 1));

    match obstacle {
        Obstacle::MissingQueue => {
            test.rig.handle.create(target.clone(), QueueSettings::default()).await.unwrap();
        }
        Obstacle::FullDisk => test.disk.set_free_bytes(100 * reserve),
    }
    while test.rig.depth(&moved).await.dead > 0 {
        assert!(!test.clock_holder.1.is_finished(), "the dead letters do not move");
        advance(100).await;
    }
    assert_eq!(test.rig.depth(&target).await.ready, REJECTED as u64 + 1);
    for queue in [&moved, &purged] {
        let view = test.wait_until(queue, |_| true).await;
        assert_eq!((view.depth, view.footprint.pages), (Depth::default(), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letters_wait_on_disk_for_a_missing_queue() {
    for ordering in [Ordering::Unordered, Ordering::Fifo, Ordering::ByKey] {
        check_stalled_dead_letters(ordering, Obstacle::MissingQueue).await;
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letters_wait_on_disk_for_free_space() {
    for ordering in [Ordering::Unordered, Ordering::Fifo, Ordering::ByKey] {
        check_stalled_dead_letters(ordering, Obstacle::FullDisk).await;
    }
}

/// The clock stands still, so no timer and no checkpoint tick helps.
#[tokio::test(start_paused = true)]
async fn on_a_low_disk_dead_messages_leave_as_fast_as_their_dead_letter_queue_is_consumed() {
    const MESSAGES: usize = 3000;
    let mut test = Paging::new(1 << 30);
    let queue = test.rig.create(QueueSettings::default()).await;
    test.publish(&queue, [(0, 0); MESSAGES]).await;
    test.disk.set_free_bytes(StoreOptions::default().reserve_bytes - 1);
    test.restart(0).await;
    let held = test.fill_slots(&queue, MESSAGES).await;
    test.settle_all(&queue, &held, nack(Retry::Never)).await;

    let dead: QueueName = format!("{queue}.dead").parse().unwrap();
    let mut left = MESSAGES as u64;
    while left > 0 {
        test.wait_until(&queue, |view| view.depth.dead < left).await;
        left -= test.rig.handle.purge(dead.clone()).await.unwrap();
    }
}
