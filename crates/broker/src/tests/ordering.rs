//! In an ordered queue, a concurrent consumer gets the next message only after settling the previous one.

use bbq_types::Ordering;

use super::*;

impl Rig {
    async fn worker(&self, queue: &QueueName) -> Subscription {
        let options = ConsumerOptions { concurrency: 8, ..consumer_options(10) };
        self.handle.subscribe(queue.clone(), options).await.unwrap()
    }
}

/// The deliveries of the next response.
async fn next_batch(subscription: &mut Subscription) -> Vec<Delivery> {
    let batch = tokio::time::timeout(Duration::from_secs(20), subscription.next());
    batch.await.expect("a delivery within 20 s").expect("the stream stays open").unwrap().to_vec()
}

fn summaries(batch: &[Delivery]) -> Vec<(String, u32)> {
    batch.iter().map(summary).collect()
}

#[tokio::test]
async fn a_worker_on_a_fifo_queue_gets_one_message_at_a_time() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig
        .create(QueueSettings { ordering: Ordering::Fifo, retry_backoff: None, ..QueueSettings::default() })
        .await;
    let mut worker = rig.worker(&queue).await;
    rig.publish(&queue, &["a", "b", "c"]).await;
    let first = next_batch(&mut worker).await;
    assert_eq!(summaries(&first), pairs(&["a"], 1));
    let mut other = rig.worker(&queue).await;
    assert_eq!(rig.settle(&queue, first[0].receipt, nack(Retry::Backoff)).await, None);
    // One of the two gets the first message again, and nothing else is leased.
    let (again, by_other) = tokio::select! {
        batch = next_batch(&mut worker) => (batch, false),
        batch = next_batch(&mut other) => (batch, true),
    };
    assert_eq!(summaries(&again), pairs(&["a"], 2));
    drop(if by_other { worker } else { other });
    assert_eq!(rig.depth(&queue).await.leased, 1);
    rig.stop().await;
}

#[tokio::test]
async fn a_worker_gets_one_message_of_each_ordering_key_at_a_time() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { ordering: Ordering::ByKey, ..QueueSettings::default() }).await;
    let keyed = |body: &str| {
        let key = Some(u128::from(body.as_bytes()[0]).into());
        Content::new(&Envelope { key, ..Envelope::default() }, body.as_bytes())
    };
    let messages = ["a1", "a2", "b1", "a3", "b2"].map(keyed).to_vec();
    rig.handle.publish(queue.clone(), messages).await.unwrap();
    let mut worker = rig.worker(&queue).await;
    let first = next_batch(&mut worker).await;
    assert_eq!(summaries(&first), pairs(&["a1", "b1"], 1));
    for (last, next) in [(first[0].receipt, "a2"), (first[1].receipt, "b2")] {
        assert_eq!(rig.settle(&queue, last, Settlement::Ack).await, None);
        assert_eq!(summaries(&next_batch(&mut worker).await), pairs(&[next], 1));
    }
    rig.stop().await;
}
