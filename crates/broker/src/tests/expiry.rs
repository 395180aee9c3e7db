//! Delays and TTLs: with bodies in memory or on disk, with and without consumers.

use bbq_types::Ordering;
use prost::Message as _;

use super::*;

/// The fields of `bbq.v1.Message` that these tests use.
#[derive(Clone, PartialEq, prost::Message)]
struct Wire {
    #[prost(bytes = "vec", tag = "1")]
    body: Vec<u8>,
    #[prost(message, optional, tag = "6")]
    time_to_live: Option<prost_types::Duration>,
}

fn wire(&(body, delay, own_ms): &Timed<'_>) -> Content {
    let time_to_live = own_ms.map(|ms| {
        let seconds = ms / 1000;
        let nanos = ms % 1000 * 1_000_000;
        prost_types::Duration { seconds: seconds.try_into().unwrap(), nanos: nanos.try_into().unwrap() }
    });
    let envelope = Envelope { delay: Millis(delay), time_to_live: own_ms.map(Millis), ..Envelope::default() };
    Content::new(&envelope, &Wire { body: body.as_bytes().to_vec(), time_to_live }.encode_to_vec())
}

fn body(content: &Content) -> String {
    String::from_utf8(Wire::decode(content.message()).unwrap().body).unwrap()
}

/// A body, a delay and a time to live in milliseconds.
type Timed<'a> = (&'a str, u64, Option<u64>);

impl Rig {
    async fn publish_timed(&self, queue: &QueueName, messages: &[Timed<'_>]) {
        self.handle.publish(queue.clone(), messages.iter().map(wire).collect()).await.unwrap();
    }

    async fn wait_for(&self, queue: &QueueName, is_reached: impl Fn(&QueueView) -> bool) {
        let show = async || self.handle.show(queue.clone()).await.unwrap();
        let poll = async {
            while !is_reached(&show().await) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let done = tokio::time::timeout(Duration::from_secs(60), poll).await;
        assert!(done.is_ok(), "{queue} stays at {:?}", show().await.depth);
    }

    async fn wait_for_messages(&self, queue: &QueueName, count: u64) {
        self.wait_for(queue, |view| view.depth.messages() == count).await;
    }

    /// Waits until the cursors have passed all tombstones.
    async fn wait_for_no_untracked(&self, queue: &QueueName) {
        self.wait_for(queue, |view| view.record.sub_queues.messages() == 0).await;
    }

    /// The sequences of all messages in the queue.
    async fn all_sequences(&self, queue: &QueueName) -> Vec<u64> {
        let mut sequences = Vec::new();
        let mut from = Some(Sequence(0));
        while let Some(request) = from.map(|from| PageRequest { from, count: 1000 }) {
            let page = self.handle.peek(queue.clone(), request, None, 1 << 20).await.unwrap();
            sequences.extend(page.items.iter().map(|peeked| peeked.message.sequence.0));
            from = page.next;
        }
        sequences
    }

    /// Gives the queue a TTL that all of its messages have outlived.
    async fn shorten_ttl(&self, queue: &QueueName) {
        let patch = Patch::new(vec![bbq_types::SettingsField::TimeToLive], with_ttl(1));
        self.handle.update(queue.clone(), patch).await.unwrap();
    }

    /// The bodies of the next deliveries.
    async fn bodies(&self, queue: &QueueName, count: usize) -> Vec<String> {
        let mut stream = self.subscribe(queue, 1000).await;
        let mut got = Vec::new();
        while got.len() < count {
            let batch = tokio::time::timeout(Duration::from_secs(30), stream.next());
            let batch = batch.await.expect("a delivery within 30 s").expect("the stream stays open").unwrap();
            got.extend(batch.iter().map(|delivery| body(&delivery.message.content)));
        }
        got
    }
}

const HOUR_MS: u64 = 3_600_000;

/// Starts a broker whose wall clock is `ms` ahead, so that much time seems to have passed while it was down.
fn open_later(path: &Path, ms: u64, settings: BrokerSettings) -> Rig {
    let wall = Box::new(move || crate::clock::wall_us() + ms * 1000);
    let opened = Rig::store(path, &StoreOptions::default());
    let (handle, broker) = start_with_clock(wall, opened, settings).unwrap();
    Rig { handle, task: tokio::spawn(broker.run()) }
}

fn keeping_expired(dead_letter_queue: &QueueName, settings: QueueSettings) -> QueueSettings {
    QueueSettings {
        dead_letter_queue: Some(dead_letter_queue.clone()),
        dead_letter_expired: true,
        ..settings
    }
}

fn with_ttl(ms: u64) -> QueueSettings {
    QueueSettings { time_to_live: Millis(ms), ..QueueSettings::default() }
}

/// After a restart they are read from the sub-queue for delayed messages.
#[tokio::test]
async fn delayed_messages_on_disk_are_delivered() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings::default()).await;
    let messages: Vec<_> = (0..600).map(|n| n.to_string()).collect();
    let timed: Vec<_> = messages.iter().map(|body| (body.as_str(), 200, None)).collect();
    rig.publish_timed(&queue, &timed).await;
    rig.publish_timed(&queue, &[("now", 0, None)]).await;
    rig.stop().await;

    let small = BrokerSettings { read_ahead_bytes: 2000, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), small);
    let mut got = rig.bodies(&queue, 601).await;
    got.retain(|body| body != "now");
    assert_eq!(got, messages);
    rig.stop().await;
}

#[tokio::test]
async fn messages_expire_without_a_consumer() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(with_ttl(300)).await;
    rig.publish_timed(&queue, &[("a", 0, None), ("b", 0, Some(100)), ("c", 100, None)]).await;
    rig.wait_for_messages(&queue, 0).await;
    assert!(rig.receive(&queue, 10).await.is_empty());
    rig.stop().await;
}

#[tokio::test]
async fn expired_messages_behind_a_live_one_make_room() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { max_messages: 10, ..QueueSettings::default() }).await;
    rig.publish_timed(&queue, &[("stays", 0, None)]).await;
    for _ in 0..2 {
        rig.publish_timed(&queue, &[("goes", 0, Some(50)); 9]).await;
        rig.wait_for_messages(&queue, 1).await;
    }
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().activity.dropped.expired, 18);
    assert_eq!(rig.bodies(&queue, 1).await, ["stays"]);
    rig.stop().await;
}

/// The priorities and delays leave gaps in every sub-queue, the messages need many reads, and the queue is
/// paused.
#[tokio::test]
async fn exactly_the_expired_messages_on_disk_are_removed_after_a_restart() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { paused: true, ..QueueSettings::default() }).await;
    // In each priority, the first live message comes in a later window than the first expired one.
    let stays = |sequence: u64| sequence > 600 && sequence % 7 < 2;
    let message = |sequence: u64| {
        let envelope = Envelope {
            priority: Priority::new(u32::try_from(sequence % 3).unwrap()).unwrap(),
            delay: Millis(if sequence.is_multiple_of(5) { HOUR_MS / 2 } else { 0 }),
            time_to_live: Some(Millis(if stays(sequence) { 9 * HOUR_MS } else { HOUR_MS })),
            ..Envelope::default()
        };
        Content::new(&envelope, b"m")
    };
    rig.handle.publish(queue.clone(), (1..=2500).map(message).collect()).await.unwrap();
    rig.stop().await;

    let small = BrokerSettings { read_ahead_bytes: 3000, ..BrokerSettings::default() };
    let expected: Vec<_> = (1..=2500).filter(|&sequence| stays(sequence)).collect();
    let rig = open_later(dir.path(), 2 * HOUR_MS, small.clone());
    rig.wait_for_messages(&queue, expected.len() as u64).await;
    assert_eq!(rig.all_sequences(&queue).await, expected);
    rig.stop().await;

    let rig = open_later(dir.path(), 2 * HOUR_MS, small);
    assert_eq!(rig.all_sequences(&queue).await, expected);
    rig.shorten_ttl(&queue).await;
    rig.wait_for_messages(&queue, 0).await;
    rig.wait_for_no_untracked(&queue).await;
    rig.stop().await;
}

#[tokio::test]
async fn a_message_expires_in_any_state_but_a_leased_one_only_after_its_lease() {
    for is_on_disk in [false, true] {
        let dir = DataDirectory::new();
        let mut rig = Rig::open(dir.path());
        let queue = rig.create(QueueSettings { ordering: Ordering::ByKey, ..with_ttl(HOUR_MS) }).await;
        let keyed =
            |key: u128| Content::new(&Envelope { key: Some(key.into()), ..Envelope::default() }, b"m");
        rig.handle.publish(queue.clone(), [1, 2, 3, 4].map(keyed).into()).await.unwrap();
        let mut held = Vec::new();
        while held.len() < 4 {
            held.extend(rig.receive(&queue, 4).await);
        }
        let hour = Millis(HOUR_MS);
        rig.settle(&queue, held[0].receipt, Settlement::Extend(Some(hour))).await;
        rig.settle(&queue, held[1].receipt, nack(Retry::After(hour))).await;
        rig.settle(&queue, held[2].receipt, nack(Retry::Snooze(hour))).await;
        rig.handle.publish(queue.clone(), [1, 1, 2].map(keyed).into()).await.unwrap();
        assert!(rig.receive(&queue, 1).await.is_empty());
        rig.settle(&queue, held[3].receipt, nack(Retry::After(Millis(0)))).await;
        let depth = rig.handle.show(queue.clone()).await.unwrap().depth;
        assert_eq!(
            (depth.leased, depth.scheduled, depth.retrying, depth.blocked, depth.ready),
            (1, 1, 1, 3, 1)
        );
        if is_on_disk {
            rig.stop().await;
            rig = Rig::open(dir.path());
        }
        rig.shorten_ttl(&queue).await;
        rig.wait_for_messages(&queue, 1).await;
        assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.leased, 1);
        assert_eq!(rig.settle(&queue, held[0].receipt, nack(Retry::After(hour))).await, None);
        rig.wait_for_messages(&queue, 0).await;
        rig.stop().await;
    }
}

/// Each expired message behind the first one leaves a tombstone.
#[tokio::test]
async fn a_message_that_nobody_consumes_does_not_keep_the_tombstones_behind_it() {
    for ordering in [Ordering::Unordered, Ordering::Fifo, Ordering::ByKey] {
        let dir = DataDirectory::new();
        let settings = tracking_at_most(8000);
        let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
        let queue = rig.create(QueueSettings { ordering, ..QueueSettings::default() }).await;
        for round in 1..=6 {
            rig.publish_timed(&queue, &[(&round.to_string(), 0, None)]).await;
            rig.publish_timed(&queue, &vec![("goes", 0, Some(1)); 1100]).await;
            rig.wait_for_messages(&queue, round).await;
        }
        let mut bodies = rig.bodies(&queue, 6).await;
        if ordering == Ordering::ByKey {
            // Messages without a key are independent, so those in memory may overtake one on disk.
            bodies.sort();
        }
        assert_eq!(bodies, ["1", "2", "3", "4", "5", "6"], "{ordering:?}");
        rig.stop().await;
    }
}

#[tokio::test]
async fn tombstones_leave_room_for_leases() {
    let dir = DataDirectory::new();
    let settings = tracking_at_most(100);
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let queue = rig.create(QueueSettings::default()).await;
    rig.publish_timed(&queue, &[("stays", 0, None)]).await;
    rig.publish_timed(&queue, &[("goes", 0, Some(1)); 200]).await;
    rig.wait_for(&queue, |view| view.depth.messages() < 201).await;
    assert_eq!(rig.receive(&queue, 1).await.len(), 1);
    rig.wait_for_messages(&queue, 1).await;
    rig.stop().await;
}

#[tokio::test]
async fn expired_messages_behind_a_live_one_become_dead_letters_as_far_as_there_is_room() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { dead_letter_expired: true, ..QueueSettings::default() }).await;
    rig.publish_timed(&queue, &[("stays", 0, None), ("a", 0, Some(1))]).await;
    rig.wait_for_messages(&queue, 1).await;
    let dead: QueueName = "jobs.dead".parse().unwrap();
    let limit = Patch::new(vec![bbq_types::SettingsField::MaxMessages], limited(2, 0, Overflow::Reject));
    rig.handle.update(dead.clone(), limit).await.unwrap();
    rig.publish_timed(&queue, &[("b", 0, Some(1)), ("c", 0, Some(1))]).await;
    rig.wait_for_messages(&queue, 2).await;
    let letter = rig.receive(&dead, 1).await.remove(0);
    let reason = attribute(&letter.message.content.message(), "bbq-dead-letter-reason");
    assert_eq!((body(&letter.message.content).as_str(), reason.as_deref()), ("a", Some("time_to_live")));
    rig.settle(&dead, letter.receipt, Settlement::Ack).await;
    rig.wait_for_messages(&queue, 1).await;
    assert_eq!(rig.bodies(&dead, 2).await, ["b", "c"]);
    rig.stop().await;
}

#[tokio::test]
async fn a_backlog_on_disk_expires_after_a_restart() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let dead: QueueName = "dead".parse().unwrap();
    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();
    let settings = keeping_expired(&dead, QueueSettings { paused: true, ..with_ttl(HOUR_MS) });
    let queue = rig.create(settings).await;
    let messages: Vec<_> = (0..700).map(|_| ("m", 0, None)).collect();
    rig.publish_timed(&queue, &messages).await;
    rig.stop().await;

    let small = BrokerSettings { read_ahead_bytes: 2000, entry_bytes: 4000, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), small);
    rig.shorten_ttl(&queue).await;
    rig.wait_for_messages(&queue, 0).await;
    rig.wait_for_messages(&dead, 700).await;
    let letters = rig.receive(&dead, 1).await;
    let content = &letters[0].message.content;
    assert_eq!(attribute(&content.message(), "bbq-dead-letter-reason").as_deref(), Some("time_to_live"));
    rig.stop().await;
}

/// Expired and live messages alternate, so each pass gets only one step further.
#[tokio::test]
async fn a_consumer_gets_only_unexpired_messages() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { paused: true, ..QueueSettings::default() }).await;
    let names: Vec<_> = (0..2000).map(|n| n.to_string()).collect();
    let timed: Vec<_> = (0..2000).map(|n| (names[n].as_str(), 0, (n % 2 == 1).then_some(1))).collect();
    rig.publish_timed(&queue, &timed).await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    let fields = vec![bbq_types::SettingsField::Paused];
    let mut stream = rig.subscribe(&queue, 10_000).await;
    rig.handle.update(queue.clone(), Patch::new(fields, QueueSettings::default())).await.unwrap();
    let mut got = Vec::new();
    while got.len() < 1000 {
        let batch = tokio::time::timeout(Duration::from_secs(30), stream.next());
        let batch = batch.await.expect("a delivery within 30 s").expect("the stream stays open").unwrap();
        got.extend(batch.iter().map(|delivery| body(&delivery.message.content)));
    }
    let even: Vec<_> = names.iter().step_by(2).cloned().collect();
    assert_eq!(got, even);
    rig.wait_for_messages(&queue, 1000).await;
    rig.stop().await;
}

#[tokio::test]
async fn a_dead_letter_loses_its_own_ttl() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let dead: QueueName = "dead".parse().unwrap();
    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();
    let settings = keeping_expired(&dead, QueueSettings::default());
    let queue = rig.create(settings).await;
    rig.publish_timed(&queue, &[("a", 10, Some(20))]).await;
    rig.wait_for_messages(&dead, 1).await;
    let letters = rig.receive(&dead, 1).await;
    let content = &letters[0].message.content;
    assert_eq!(Wire::decode(content.message()).unwrap().time_to_live, None);
    assert_eq!(attribute(&content.message(), "bbq-dead-letter-attempts").as_deref(), Some("0"));
    rig.stop().await;
}

#[tokio::test]
async fn a_delay_that_outlasts_the_ttl_is_rejected() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue = rig.create(with_ttl(1000)).await;
    let publish =
        async |delay| rig.handle.publish(queue.clone(), vec![wire(&("a", delay, None))]).await.map(|_| ());
    let rejected =
        BrokerError::DelayTooLong { queue: queue.clone(), delay: Millis(1000), limit: Millis(1000) };
    assert_eq!(publish(1000).await, Err(rejected));
    assert_eq!(publish(999).await, Ok(()));
    rig.stop().await;
}

#[tokio::test]
async fn expired_messages_wait_on_disk_while_the_dead_letter_queue_is_missing() {
    let dir = DataDirectory::new();
    let settings = BrokerSettings { paging_threshold_bytes: 100_000, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings);
    let dead: QueueName = "dead".parse().unwrap();
    let queue = rig.create(keeping_expired(&dead, with_ttl(1))).await;
    for _ in 0..5 {
        rig.publish_timed(&queue, &vec![("a", 0, None); 1000]).await;
    }
    rig.wait_for(&queue, |view| view.depth.dead == 5000 && view.footprint.pageable <= 100_000).await;
    let sub_queue = bbq_types::SubQueue::default();
    let first = SelectedMessage { sequence: Sequence(1), size: 0, sub_queue };
    assert_eq!(rig.handle.delete_messages(queue.clone(), vec![first]).await, Ok(1));

    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();
    rig.wait_for_messages(&queue, 0).await;
    assert_eq!(rig.handle.show(dead).await.unwrap().depth.ready, 4999);
    rig.stop().await;
}

#[tokio::test]
async fn a_ttl_that_ends_before_the_queues_delay_is_rejected() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let delay = Millis(HOUR_MS);
    let time_to_live = Millis(HOUR_MS);
    let queue = rig.create(QueueSettings { delay, ..QueueSettings::default() }).await;
    let publish =
        async |ms| rig.handle.publish(queue.clone(), vec![wire(&("a", 0, Some(ms)))]).await.map(drop);
    let rejected = BrokerError::TimeToLiveTooShort { queue: queue.clone(), time_to_live, delay };
    assert_eq!((publish(HOUR_MS).await, publish(HOUR_MS + 1).await), (Err(rejected), Ok(())));
    rig.stop().await;
}

/// The limit on tracked messages is far below the backlog.
#[tokio::test]
async fn a_backlog_that_the_queues_delay_holds_back_stays_on_disk_and_in_order() {
    let dir = DataDirectory::new();
    let settings = || tracking_at_most(400);
    let rig = Rig::with(dir.path(), &StoreOptions::default(), settings());
    let delayed = QueueSettings { ordering: Ordering::Fifo, delay: Millis(HOUR_MS), ..Default::default() };
    let queue = rig.create(delayed).await;
    rig.publish(&queue, &vec!["m"; 3000]).await;
    rig.stop().await;

    let rig = open_later(dir.path(), HOUR_MS / 2, settings());
    rig.publish(&queue, &["late"]).await;
    assert!(rig.receive(&queue, 1).await.is_empty());
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.scheduled, 3001);
    rig.stop().await;

    let rig = open_later(dir.path(), HOUR_MS, settings());
    let mut sequences = Vec::new();
    while sequences.len() < 3000 {
        let taken = rig.receive(&queue, 100).await;
        assert!(!taken.is_empty(), "the delay has ended");
        sequences.extend(taken.iter().map(|delivery| delivery.receipt.sequence.0));
        let receipts = taken.iter().map(|delivery| Ok(delivery.receipt)).collect();
        rig.handle.settle(queue.clone(), receipts, Settlement::Ack).await.unwrap();
    }
    assert!(sequences.into_iter().eq(1..=3000) && rig.receive(&queue, 1).await.is_empty());
    rig.stop().await;
}

#[tokio::test]
async fn drop_oldest_drops_messages_that_the_queues_delay_holds_back() {
    let dir = DataDirectory::new();
    let rig = Rig::open(dir.path());
    let queue =
        rig.create(QueueSettings { delay: Millis(HOUR_MS), ..limited(2, 0, Overflow::DropOldest) }).await;
    rig.publish(&queue, &["a", "b", "c"]).await;
    rig.publish(&queue, &["d"]).await;
    assert_eq!(rig.all_sequences(&queue).await, [3, 4]);
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.scheduled, 2);
    rig.stop().await;
}
