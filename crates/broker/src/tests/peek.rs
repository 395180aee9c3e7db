//! Paging through messages and leases, with a bound on how many one page scans; ages; and explanations.

use super::*;

/// Pages through a queue. Returns the matching sequence numbers and the number of pages.
async fn peeked(
    rig: &Rig,
    queue: &QueueName,
    state: Option<MessageState>,
    count: usize,
) -> (Vec<u64>, usize) {
    let mut sequences = Vec::new();
    let mut pages = 0;
    let mut from = Sequence(0);
    loop {
        let page = rig.handle.peek(queue.clone(), PageRequest { from, count }, state, 1 << 20).await.unwrap();
        assert!(page.items.len() <= count);
        assert!(page.items.iter().all(|peeked| state.is_none_or(|state| peeked.state == state)));
        sequences.extend(page.items.iter().map(|peeked| peeked.message.sequence.0));
        pages += 1;
        match page.next {
            Some(next) => from = next,
            None => return (sequences, pages),
        }
    }
}

#[tokio::test]
async fn peek_pages_have_no_gaps_or_overlaps() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["a", "b", "c", "d", "e", "f", "g"]).await;
    let taken = rig.receive(&queue, 4).await;
    rig.settle(&queue, taken[1].receipt, nack(Retry::After(Millis(0)))).await;
    rig.settle(&queue, taken[2].receipt, Settlement::Ack).await;
    for count in 1..8 {
        assert_eq!(peeked(&rig, &queue, None, count).await.0, [1, 2, 4, 5, 6, 7]);
        assert_eq!(peeked(&rig, &queue, Some(MessageState::Ready), count).await.0, [2, 5, 6, 7]);
        assert_eq!(peeked(&rig, &queue, Some(MessageState::Leased), count).await.0, [1, 4]);
        assert_eq!(peeked(&rig, &queue, Some(MessageState::Scheduled), count).await.0, [0; 0]);
    }
    let mut attempts = std::collections::BTreeMap::new();
    while let received @ [_, ..] = &rig.receive(&queue, 4).await[..] {
        attempts.extend(received.iter().map(|it| (it.receipt.sequence.0, it.receipt.attempt.0)));
    }
    assert_eq!(attempts, [(2, 2), (5, 1), (6, 1), (7, 1)].into(), "a peek is not an attempt");
    rig.stop().await;
}

/// A filter with few matches scans a bounded number of messages, and continues on the next page.
#[tokio::test]
async fn a_scan_of_many_messages_takes_several_pages() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &vec!["x"; 20_001]).await;
    // Messages that a checkpoint took out of memory come in several responses.
    let mut held = 0_u32;
    while held < 20_000 {
        let some = rig.receive(&queue, 10_000.min(20_000 - held)).await.len();
        held += u32::try_from(some).unwrap();
    }
    assert_eq!(peeked(&rig, &queue, Some(MessageState::Ready), 10).await, (vec![20_001], 2));
    assert_eq!(peeked(&rig, &queue, Some(MessageState::Blocked), 10).await, (vec![], 2));
    let window = PageRequest { from: Sequence(0), count: 100_000 };
    let first = rig.handle.leases(queue.clone(), window).await.unwrap();
    assert!(first.items.len() < 20_000);
    let window = PageRequest { from: first.next.unwrap(), count: 100_000 };
    let second = rig.handle.leases(queue.clone(), window).await.unwrap();
    assert_eq!((first.items.len() + second.items.len(), second.next), (20_000, None));
    rig.stop().await;
}

const HOUR: Millis = Millis::seconds(3600);

#[tokio::test]
async fn messages_that_the_queues_delay_holds_back_are_shown_as_delayed() {
    let dir = DataDirectory::new();
    let mut rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { delay: HOUR, ..QueueSettings::default() }).await;
    rig.publish(&queue, &["a", "b", "c", "d", "e"]).await;
    assert_eq!(rig.handle.oldest(queue.clone(), Waiting::All).await, Ok(None));
    let reason = rig.handle.explain(queue.clone(), None).await.unwrap();
    assert!(reason.text.contains("delays every message by 1h"), "{reason:?}");
    assert_eq!(rig.handle.promote_messages(queue.clone(), vec![Sequence(2)]).await, Ok(2));
    // In memory, and then on disk.
    for _ in 0..2 {
        for count in [1, 2, 9] {
            assert_eq!(peeked(&rig, &queue, None, count).await.0, [1, 2, 3, 4, 5]);
            assert_eq!(peeked(&rig, &queue, Some(MessageState::Ready), count).await.0, [1, 2]);
            assert_eq!(peeked(&rig, &queue, Some(MessageState::Scheduled), count).await.0, [3, 4, 5]);
        }
        rig.stop().await;
        rig = Rig::open(dir.path());
    }
    rig.stop().await;
}

#[tokio::test]
async fn the_age_includes_messages_that_came_back() {
    let dir = DataDirectory::new();
    let mut rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let mut held: Vec<Delivery> = Vec::new();
    for body in ["leased", "in backoff", "requeued", "new"] {
        while held.last().is_some_and(|last| rig.handle.clock().now() <= last.message.published_at) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        rig.publish(&queue, &[body]).await;
        if body != "new" {
            held.extend(rig.receive(&queue, 1).await);
        }
    }
    rig.settle(&queue, held[0].receipt, Settlement::Extend(Some(HOUR))).await;
    rig.settle(&queue, held[1].receipt, nack(Retry::After(HOUR))).await;
    rig.settle(&queue, held[2].receipt, nack(Retry::After(Millis(0)))).await;
    let published_at = |index: usize| Some(held[index].message.published_at);
    let stats = rig.handle.watch().await.unwrap().stats(None).await.unwrap();
    let oldest = stats.find_by_name(&queue).unwrap().oldest;
    assert!(oldest == published_at(1) || oldest.is_none(), "unless a checkpoint has moved it to disk");
    // In memory, and then on disk.
    for _ in 0..2 {
        assert_eq!(rig.handle.oldest(queue.clone(), Waiting::All).await, Ok(published_at(1)));
        assert_eq!(rig.handle.oldest(queue.clone(), Waiting::ForConsumer).await, Ok(published_at(2)));
        rig.stop().await;
        rig = Rig::open(dir.path());
    }
    rig.stop().await;
}
