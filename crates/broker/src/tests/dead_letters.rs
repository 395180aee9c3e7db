//! Dead-lettering: from memory and from disk, to default, missing and full dead-letter queues, and across
//! restarts.

use bbq_types::{NamespaceQuota, QueueOrigin, SettingsField};

use super::*;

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
            let batch = tokio::time::timeout(Duration::from_secs(20), letters.next());
            let batch =
                batch.await.expect("a dead letter within 20 s").expect("the stream stays open").unwrap();
            got.extend(batch.into_iter().map(|delivery| delivery.message.content));
        }
        got
    }
}

#[tokio::test]
async fn a_dead_letter_moves_in_the_same_entry_as_its_nack() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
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
    rig.stop().await;
}

/// After a restart the bodies are only on disk, and need several reads.
#[tokio::test]
async fn dead_letters_on_disk_are_moved() {
    let dir = DataDirectory::new();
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
    let dir = DataDirectory::new();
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
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(settings()).await;
    rig.publish(&queue, &[A]).await;
    rig.reject_all(&queue).await;
    let other: QueueName = "other".parse().unwrap();
    rig.handle.create(other.clone(), QueueSettings::default()).await.unwrap();
    rig.stop().await;

    let rig = Rig::open(dir.path());
    let patch = Patch::new(
        vec![bbq_types::SettingsField::DeadLetterQueue],
        QueueSettings { dead_letter_queue: Some(other.clone()), ..QueueSettings::default() },
    );
    rig.handle.update(queue.clone(), patch).await.unwrap();
    let mut letters = rig.subscribe(&other, 1).await;
    let got = tokio::time::timeout(Duration::from_secs(20), letters.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(dead_letter_source(&got[0].message.content), Some(queue));
    rig.stop().await;
}

/// Uses Receive, whose leases survive the restart that puts the bodies on disk. After the crash, the moves
/// must resume without any further request.
#[tokio::test]
async fn dead_lettering_resumes_after_a_crash() {
    let dir = DataDirectory::new();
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
    let dir = DataDirectory::new();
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
        let patch = Patch::new(
            vec![SettingsField::DeadLetterQueue],
            QueueSettings { dead_letter_queue: Some("none".parse().unwrap()), ..settings() },
        );
        rig.handle.update(queue.clone(), patch).await.unwrap();
    }
    rig.stop().await;

    let rig = Rig::with(dir.path(), &StoreOptions::default(), small);
    for queue in [&many, &few] {
        rig.reject_all(queue).await;
    }
    for queue in [&many, &few] {
        let patch = Patch::new(vec![SettingsField::DeadLetterQueue], settings());
        rig.handle.update(queue.clone(), patch).await.unwrap();
    }
    let mut letters = rig.subscribe(&dead(), 1000).await;
    let mut from_few = 0;
    let mut from_many = 0;
    while from_few < 2 {
        let batch = tokio::time::timeout(Duration::from_secs(20), letters.next());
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
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let name = |number: usize| format!("q{number}").parse::<QueueName>().unwrap();
    for number in 0..500 {
        let settings = QueueSettings {
            time_to_live: Millis::seconds(1),
            dead_letter_queue: Some(name(number + 1)),
            dead_letter_expired: true,
            ..QueueSettings::default()
        };
        rig.handle.create(name(number), settings).await.unwrap();
    }
    rig.publish(&name(0), &["m"; 100]).await;
    rig.wait_for_depth(&name(0), (0, 0)).await;
    let stopped = tokio::time::timeout(Duration::from_secs(60), rig.stop());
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

fn default_dead() -> QueueName {
    "jobs.dead".parse().unwrap()
}

impl Rig {
    /// Publishes `count` messages, and rejects them.
    async fn kill(&self, queue: &QueueName, count: usize) {
        self.publish(queue, &vec![A; count]).await;
        let held = self.receive(queue, 1000).await;
        let receipts: Vec<_> = held.iter().map(|delivery| Ok(delivery.receipt)).collect();
        assert_eq!(receipts.len(), count);
        assert_eq!(self.handle.settle(queue.clone(), receipts, nack(Retry::Never)).await, Ok(Vec::new()));
    }

    /// Whether `explain` gives `cause` as the reason why the dead letters of `queue` cannot move.
    async fn is_stalled_by(&self, queue: &QueueName, cause: &str) -> bool {
        let explained = self.handle.explain(queue.clone(), None).await.unwrap();
        assert_eq!(explained.reason, BlockedReason::DeadLetterPending, "{explained:?}");
        explained.text.contains(cause)
    }

    async fn set(&self, queue: &QueueName, field: SettingsField, settings: QueueSettings) {
        self.handle.update(queue.clone(), Patch::new(vec![field], settings)).await.unwrap();
    }
}

#[tokio::test]
async fn the_default_dead_letter_queue_is_created_when_needed_and_comes_back_after_deletion() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    let queue = rig.create(QueueSettings::default()).await;
    assert_eq!(rig.handle.show(default_dead()).await.unwrap_err(), BrokerError::NoQueue(default_dead()));
    rig.kill(&queue, 2).await;
    let view = rig.handle.show(default_dead()).await.unwrap();
    assert_eq!((view.depth.ready, view.record.settings.max_attempts), (2, 0));
    assert_eq!(rig.handle.delete(default_dead()).await, Ok(2));
    rig.kill(&queue, 1).await;
    assert_eq!(rig.depth(&default_dead()).await.ready, 1);
    rig.stop().await;
}

#[tokio::test]
async fn the_default_dead_letter_queue_outlives_its_source_a_crash_and_a_restart() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    let queue = rig.create(QueueSettings::default()).await;
    rig.kill(&queue, 1).await;
    rig.handle.delete(queue).await.unwrap();
    rig.task.abort();
    let _ = rig.task.await;
    Rig::open(dir.path()).stop().await;

    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    let queue = rig.create(QueueSettings::default()).await;
    rig.kill(&queue, 1).await;
    let view = rig.handle.show(default_dead()).await.unwrap();
    assert_eq!((view.record.origin, view.depth.ready), (QueueOrigin::Server, 2));
    rig.stop().await;
}

#[tokio::test]
async fn a_queue_with_the_longest_name_has_a_default_dead_letter_queue() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    let queue: QueueName = format!("{0}/{0}", "x".repeat(128)).parse().unwrap();
    rig.handle.create(queue.clone(), QueueSettings::default()).await.unwrap();
    rig.kill(&queue, 1).await;
    rig.stop().await;
    let rig = Rig::open(dir.path());
    assert_eq!(rig.depth(&format!("{queue}.dead").parse().unwrap()).await.ready, 1);
    rig.stop().await;
}

#[tokio::test]
async fn dead_letters_enter_a_users_queue_of_the_default_name_only_if_it_is_named() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    rig.handle.create(default_dead(), QueueSettings::default()).await.unwrap();
    let queue = rig.create(QueueSettings::default()).await;
    rig.kill(&queue, 2).await;
    assert!(rig.is_stalled_by(&queue, &StallReason::NameTaken(default_dead()).cause()).await);
    assert_eq!((rig.depth(&queue).await.dead, rig.depth(&default_dead()).await.ready), (2, 0));
    let named = QueueSettings { dead_letter_queue: Some(default_dead()), ..QueueSettings::default() };
    rig.set(&queue, SettingsField::DeadLetterQueue, named).await;
    assert_eq!((rig.depth(&queue).await.dead, rig.depth(&default_dead()).await.ready), (0, 2));
    rig.stop().await;
}

/// The other queue's dead letters would end up in a queue that the grants for `jobs` cover.
#[tokio::test]
async fn the_server_does_not_create_a_queue_that_another_one_already_names() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    let other: QueueName = "other".parse().unwrap();
    let named = QueueSettings { dead_letter_queue: Some(default_dead()), ..QueueSettings::default() };
    rig.handle.create(other.clone(), named).await.unwrap();
    let queue = rig.create(QueueSettings::default()).await;
    rig.kill(&queue, 1).await;
    assert!(rig.is_stalled_by(&queue, &StallReason::NameTaken(default_dead()).cause()).await);
    rig.handle.delete(other).await.unwrap();
    assert_eq!(rig.depth(&default_dead()).await.ready, 1);
    rig.stop().await;
}

#[tokio::test]
async fn the_error_texts_of_dead_letters_are_cut_once_they_have_filled_the_quota() {
    let quota = NamespaceQuota { bytes: Some(100_000), ..NamespaceQuota::default() };
    let quotas = bbq_types::Reloadable::new([(String::new(), quota)].into());
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings { quotas, ..BrokerSettings::default() }).await;
    rig.handle.create(dead(), QueueSettings::default()).await.unwrap();
    let queue = rig.create(settings()).await;
    rig.publish(&queue, &[A; 100]).await;
    let receipts = rig.receive(&queue, 100).await.iter().map(|it| Ok(it.receipt)).collect();
    let nack = Settlement::Nack { retry: Retry::Never, reason: "e".repeat(1000).into() };
    assert_eq!(rig.handle.settle(queue, receipts, nack).await, Ok(vec![]));
    let letters = rig.dead_letters(100).await;
    for key in ["bbq-dead-letter-reason", "bbq-dead-letter-error"] {
        let texts: Vec<_> = letters.iter().map(|letter| attribute(&letter.message(), key).unwrap()).collect();
        let whole = texts.iter().filter(|text| text.len() == 1000).count();
        assert!((40..50).contains(&whole), "{whole}");
        assert!(texts[whole..].iter().all(|text| text.len() == 64 && text.ends_with("e [cut: quota]")));
    }
    rig.stop().await;
}

#[tokio::test]
async fn dead_letters_wait_once_they_have_taken_their_namespace_to_twice_its_quota() {
    let quota = NamespaceQuota { bytes: Some(10_000), ..NamespaceQuota::default() };
    let quotas = bbq_types::Reloadable::new([(String::new(), quota)].into());
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings { quotas, ..BrokerSettings::default() }).await;
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish(&queue, &["x"; 1000]).await;
    let receipts = rig.receive(&queue, 1000).await.iter().map(|it| Ok(it.receipt)).collect();
    let nack = Settlement::Nack { retry: Retry::Never, reason: "e".repeat(1000).into() };
    assert_eq!(rig.handle.settle(queue.clone(), receipts, nack).await, Ok(vec![]));
    let stalled = async { while !rig.is_stalled_by(&queue, &StallReason::Quota.cause()).await {} };
    tokio::time::timeout(Duration::from_secs(60), stalled).await.unwrap();
    let [source, target] = [rig.depth(&queue).await, rig.depth(&default_dead()).await];
    assert!((20_000..21_000).contains(&(source.bytes + target.bytes)), "{source:?} {target:?}");
    assert_eq!(source.dead + target.ready, 1000);
    rig.stop().await;
}

#[tokio::test]
async fn dead_letters_wait_while_a_quota_or_fair_share_has_no_room_for_their_queue() {
    let quota = NamespaceQuota { queues: Some(2), ..NamespaceQuota::default() };
    for settings in [
        BrokerSettings {
            quotas: bbq_types::Reloadable::new([(String::new(), quota)].into()),
            ..BrokerSettings::default()
        },
        with_room_for(2, 300),
    ] {
        let dir = DataDirectory::new();
        let rig = without_checkpoints(dir.path(), settings).await;
        let queue = rig.create(QueueSettings::default()).await;
        rig.handle.create(dead(), QueueSettings::default()).await.unwrap();
        rig.kill(&queue, 1).await;
        assert!(rig.is_stalled_by(&queue, "the server cannot create").await);
        rig.handle.delete(dead()).await.unwrap();
        assert_eq!(rig.depth(&default_dead()).await.ready, 1);
        rig.stop().await;
    }
}

#[tokio::test]
async fn a_default_dead_letter_queue_keeps_its_own_dead_letters_and_cannot_point_back() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    let queue = rig.create(QueueSettings::default()).await;
    rig.kill(&queue, 1).await;
    rig.reject_all(&default_dead()).await;
    assert!(rig.is_stalled_by(&default_dead(), &StallReason::NoDefault.cause()).await);
    let back = QueueSettings { dead_letter_queue: Some(queue.clone()), ..QueueSettings::default() };
    let patch = Patch::new(vec![SettingsField::DeadLetterQueue], back);
    let cycle = BrokerError::Cycle(vec![default_dead(), queue.clone(), default_dead()]);
    assert_eq!(rig.handle.update(default_dead(), patch.clone()).await.unwrap_err(), cycle);
    rig.handle.delete(queue.clone()).await.unwrap();
    rig.handle.update(default_dead(), patch).await.unwrap();
    let recreated = rig.handle.create(queue, QueueSettings::default()).await;
    assert!(matches!(recreated, Err(BrokerError::Cycle(_))), "{recreated:?}");
    rig.stop().await;
}

#[tokio::test]
async fn discarded_dead_letters_are_counted_even_if_they_were_already_waiting() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(settings()).await;
    rig.kill(&queue, 2).await;
    let discard = QueueSettings { discard_dead_letters: true, ..QueueSettings::default() };
    let fields = vec![SettingsField::DeadLetterQueue, SettingsField::DiscardDeadLetters];
    rig.handle.update(queue.clone(), Patch::new(fields, discard)).await.unwrap();
    rig.kill(&queue, 3).await;
    assert_eq!((rig.depth(&queue).await.messages(), rig.dropped(&queue).await.discarded), (0, 5));
    assert!(rig.handle.show(default_dead()).await.is_err());
    rig.stop().await;
}

/// After the restart, the waiting dead letters are only on disk.
#[tokio::test]
async fn dead_letters_wait_for_room_in_a_full_queue() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    rig.handle.create(dead(), limited(10, 0, Overflow::Reject)).await.unwrap();
    let queue = rig.create(settings()).await;
    rig.kill(&queue, 100).await;
    assert_eq!((rig.depth(&queue).await.dead, rig.depth(&dead()).await.ready), (90, 10));
    assert!(
        rig.is_stalled_by(&queue, &StallReason::Full(dead(), bbq_types::LimitUnit::Messages).cause()).await
    );
    let held = rig.receive(&dead(), 1).await;
    rig.settle(&dead(), held[0].receipt, Settlement::Ack).await;
    assert_eq!((rig.depth(&queue).await.dead, rig.depth(&dead()).await.ready), (89, 10));
    rig.stop().await;

    let rig = Rig::open(dir.path());
    assert_eq!(rig.handle.purge(dead()).await, Ok(10));
    rig.wait_for_depth(&dead(), (10, 0)).await;
    assert_eq!(rig.depth(&queue).await.dead, 79);
    rig.set(&dead(), SettingsField::MaxMessages, QueueSettings::default()).await;
    assert_eq!(rig.dead_letters(89).await.len(), 89);
    rig.stop().await;
}

#[tokio::test]
async fn the_attributes_of_a_dead_letter_count_towards_max_bytes() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    rig.handle.create(dead(), limited(0, 1000, Overflow::Reject)).await.unwrap();
    let queue = rig.create(settings()).await;
    rig.kill(&queue, 20).await;
    let source = rig.depth(&queue).await;
    let target = rig.depth(&dead()).await;
    assert!((1..=1000).contains(&target.bytes) && source.dead + target.ready == 20, "{source:?} {target:?}");
    rig.stop().await;
}

#[tokio::test]
async fn a_drop_oldest_dead_letter_queue_keeps_the_newest_and_counts_the_rest() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    rig.handle.create(dead(), limited(10, 0, Overflow::DropOldest)).await.unwrap();
    let queue = rig.create(settings()).await;
    rig.kill(&queue, 100).await;
    assert_eq!((rig.depth(&dead()).await.ready, rig.dropped(&dead()).await.overflow), (10, 90));
    assert_eq!(rig.depth(&queue).await.messages(), 0);
    rig.stop().await;
}

#[tokio::test]
async fn a_precondition_is_checked_against_the_queue_that_exists_when_the_call_is_handled() {
    let dir = DataDirectory::new();
    let rig = without_checkpoints(dir.path(), BrokerSettings::default()).await;
    let queue = rig.create(QueueSettings::default()).await;
    rig.kill(&queue, 1).await;
    let error = BrokerError::Denied { token: "t".into(), any_of: Vec::new(), queue: default_dead() };
    let mut handle = rig.handle.clone();
    let origin = QueueOrigin::Server;
    let if_missing = IfMissing::Pass;
    handle.require(Precondition { queue: default_dead(), origin, if_missing, error: error.clone() });
    assert_eq!(handle.delete(default_dead()).await, Ok(1));
    rig.handle.create(default_dead(), QueueSettings::default()).await.unwrap();
    assert_eq!(handle.purge(default_dead()).await, Err(error.clone()));
    assert_eq!(handle.publish(default_dead(), vec![Content(A.into())]).await, Err(error.clone()));
    assert_eq!(handle.receive(default_dead(), consumer_options(1), async {}).await.err(), Some(error));
    rig.stop().await;
}
