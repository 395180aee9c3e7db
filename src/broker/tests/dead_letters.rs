//! Dead-lettering: from memory and from disk, with a missing dead-letter queue, and across restarts.

use bbq_types::Attributes;
use bbq_types::SettingsField;

use super::*;
use crate::broker::maintenance::dead_letters::content_for_move;

fn dead() -> QueueName {
    "dead".parse().unwrap()
}

/// An encoded message with a one-byte body.
const A: &str = "\n\u{1}a";

fn settings() -> QueueSettings {
    QueueSettings { dead_letter_queue: Some(dead()), ..QueueSettings::default() }
}

impl Rig {
    /// Leases every ready message and nacks it without a retry.
    async fn reject_all(&self, queue: &QueueName) {
        while self.handle.show(queue.clone()).await.unwrap().depth.ready > 0 {
            for delivery in self.receive(queue, 1000).await {
                assert_eq!(self.settle(queue, delivery.receipt, nack(Retry::Never)).await, None);
            }
        }
    }

    /// Waits for `count` messages in the dead-letter queue, and returns them.
    async fn dead_letters(&self, count: u64) -> Vec<Content> {
        let mut letters = self.subscribe(&dead(), 1000).await;
        let mut got = Vec::new();
        while (got.len() as u64) < count {
            let batch = tokio::time::timeout(StdDuration::from_secs(20), letters.next());
            let batch =
                batch.await.expect("a dead letter within 20 s").expect("the stream stays open").unwrap();
            got.extend(batch.into_iter().map(|delivery| delivery.message.content));
        }
        got
    }
}

#[tokio::test]
async fn a_dead_letter_moves_in_the_same_entry_as_its_nack() {
    let dir = tempfile::tempdir().unwrap();
    // No checkpoint: the body stays in memory.
    let options = StoreOptions { checkpoint_interval_ms: 3_600_000, ..StoreOptions::default() };
    let rig = Rig::with(dir.path(), &options, BrokerSettings::default());
    rig.handle.create(dead(), QueueSettings::default()).await.unwrap();
    let queue = rig.create(settings()).await;
    rig.publish(&queue, &[A]).await;
    rig.reject_all(&queue).await;
    let view = rig.handle.show(queue.clone()).await.unwrap();
    assert_eq!((view.depth.messages(), view.depth.dead), (0, 0), "the move is committed with the nack");
    let letters = rig.dead_letters(1).await;
    let note = |key: &str| attribute(&letters[0].message(), &format!("bbq-dead-letter-{key}"));
    let notes = ["queue", "reason", "attempts", "sequence"].map(note);
    assert_eq!(notes.map(Option::unwrap), ["jobs", "nack", "1", "1"]);
    assert_eq!(dead_letter_source(&letters[0]), Some(queue));
    assert_eq!(content_for_move(&letters[0], Attributes::new()), Content(Bytes::from_static(A.as_bytes())));
    rig.stop().await;
}

/// After a restart the bodies are only on disk, and need several reads.
#[tokio::test]
async fn dead_letters_on_disk_are_moved() {
    let dir = tempfile::tempdir().unwrap();
    let small = BrokerSettings { read_ahead_bytes: 600, entry_bytes: 2000, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), small.clone());
    rig.handle.create(dead(), QueueSettings::default()).await.unwrap();
    let queue = rig.create(settings()).await;
    let body = "x".repeat(100);
    rig.publish(&queue, &[body.as_str(); 30]).await;
    rig.stop().await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), small);
    rig.reject_all(&queue).await;
    assert_eq!(rig.dead_letters(30).await.len(), 30);
    assert_eq!(rig.handle.show(queue).await.unwrap().depth.messages(), 0);
    rig.stop().await;
}

#[tokio::test]
async fn dead_letters_wait_for_a_missing_queue_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(settings()).await;
    rig.publish(&queue, &[A, A]).await;
    rig.reject_all(&queue).await;
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.dead, 2);
    rig.stop().await;

    let rig = Rig::open(dir.path());
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.dead, 2);
    rig.handle.create(dead(), QueueSettings::default()).await.unwrap();
    assert_eq!(rig.dead_letters(2).await.len(), 2);
    let rejected = rig.handle.delete(dead()).await;
    assert_eq!(rejected, Err(BrokerError::InUse { queue: dead(), by: queue }));
    rig.stop().await;
}

/// Messages that died and were not moved before the process stopped move after the next start.
#[tokio::test]
async fn dead_letters_from_before_a_restart_move_to_a_newly_set_queue() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(settings()).await;
    rig.publish(&queue, &[A]).await;
    rig.reject_all(&queue).await;
    let other: QueueName = "other".parse().unwrap();
    rig.handle.create(other.clone(), QueueSettings::default()).await.unwrap();
    rig.stop().await;

    let rig = Rig::open(dir.path());
    let patch = Patch {
        fields: vec![bbq_types::SettingsField::DeadLetterQueue],
        settings: QueueSettings { dead_letter_queue: Some(other.clone()), ..QueueSettings::default() },
    };
    rig.handle.update(queue.clone(), patch).await.unwrap();
    let mut letters = rig.subscribe(&other, 1).await;
    let got =
        tokio::time::timeout(StdDuration::from_secs(20), letters.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(dead_letter_source(&got[0].message.content), Some(queue));
    rig.stop().await;
}

/// Uses Receive, whose leases survive the restart that puts the bodies on disk. After the crash, the moves
/// must resume without any further request.
#[tokio::test]
async fn dead_lettering_resumes_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    rig.handle.create(dead(), QueueSettings::default()).await.unwrap();
    let queue = rig.create(settings()).await;
    let body = "x".repeat(100);
    rig.publish(&queue, &[body.as_str(); 200]).await;
    let receipts: Vec<_> = rig.receive(&queue, 200).await.iter().map(|held| Ok(held.receipt)).collect();
    assert_eq!(receipts.len(), 200);
    rig.stop().await;

    let small = BrokerSettings { read_ahead_bytes: 200, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), small);
    assert_eq!(rig.handle.settle(queue.clone(), receipts, nack(Retry::Never)).await, Ok(Vec::new()));
    let pending = rig.handle.show(queue.clone()).await.unwrap().depth.dead;
    assert!(pending > 0, "only two are read at a time");
    rig.task.abort();
    let _ = rig.task.await;

    let rig = Rig::open(dir.path());
    assert_eq!(rig.dead_letters(200).await.len(), 200);
    assert_eq!(rig.handle.show(queue).await.unwrap().depth.messages(), 0);
    rig.stop().await;
}

/// All queues share one read at a time, round-robin.
#[tokio::test]
async fn dead_letters_of_one_queue_do_not_starve_another_queue() {
    let dir = tempfile::tempdir().unwrap();
    let small = BrokerSettings { read_ahead_bytes: 100, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), small.clone());
    rig.handle.create(dead(), QueueSettings::default()).await.unwrap();
    let body = "x".repeat(100);
    let many = rig.create(settings()).await;
    let few: QueueName = "few".parse().unwrap();
    rig.handle.create(few.clone(), settings()).await.unwrap();
    rig.publish(&many, &[body.as_str(); 200]).await;
    rig.publish(&few, &[body.as_str(); 2]).await;
    for queue in [&many, &few] {
        // Without a target the messages accumulate, and later become movable all at once.
        let patch = Patch {
            fields: vec![SettingsField::DeadLetterQueue],
            settings: QueueSettings { dead_letter_queue: Some("none".parse().unwrap()), ..settings() },
        };
        rig.handle.update(queue.clone(), patch).await.unwrap();
    }
    rig.stop().await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), small);
    for queue in [&many, &few] {
        rig.reject_all(queue).await;
    }
    for queue in [&many, &few] {
        let patch = Patch { fields: vec![SettingsField::DeadLetterQueue], settings: settings() };
        rig.handle.update(queue.clone(), patch).await.unwrap();
    }
    let mut letters = rig.subscribe(&dead(), 1000).await;
    let mut from_few = 0;
    let mut from_many = 0;
    while from_few < 2 {
        let batch = tokio::time::timeout(StdDuration::from_secs(20), letters.next());
        for delivery in
            batch.await.expect("a dead letter within 20 s").expect("the stream stays open").unwrap()
        {
            let source = dead_letter_source(&delivery.message.content).unwrap();
            *if source == few { &mut from_few } else { &mut from_many } += 1;
        }
    }
    assert!(from_many < 100, "{from_many} of the other queue came first");
    rig.stop().await;
}

/// Messages take minutes to expire their way down a chain of dead-letter queues.
#[tokio::test]
async fn ongoing_dead_lettering_does_not_delay_a_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let name = |number: usize| format!("q{number}").parse::<QueueName>().unwrap();
    for number in 0..500 {
        let settings = QueueSettings {
            time_to_live: Duration::seconds(1),
            dead_letter_queue: Some(name(number + 1)),
            ..QueueSettings::default()
        };
        rig.handle.create(name(number), settings).await.unwrap();
    }
    rig.publish(&name(0), &["m"; 100]).await;
    rig.wait_for_depth(&name(0), (0, 0)).await;
    let stopped = tokio::time::timeout(StdDuration::from_secs(60), rig.stop());
    stopped.await.expect("the chain would take 500 s");
    let rig = Rig::open(dir.path());
    // A single list call is a consistent snapshot; separate calls could miss a moving message or count it
    // twice.
    let window = PageRequest { from: String::new(), count: 1000 };
    let queues = rig.handle.list(window, String::new()).await.unwrap().items;
    let left: u64 = queues.iter().map(|queue| queue.depth.ready + queue.depth.dead).sum();
    assert_eq!(left, 100, "every message is somewhere in the chain");
    rig.stop().await;
}
