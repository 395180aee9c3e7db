//! Delays and TTLs: with bodies in memory or on disk, with and without consumers.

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
        let (seconds, nanos) = (ms / 1000, ms % 1000 * 1_000_000);
        prost_types::Duration { seconds: seconds.try_into().unwrap(), nanos: nanos.try_into().unwrap() }
    });
    let envelope =
        Envelope { delay: Duration(delay), time_to_live: own_ms.map(Duration), ..Envelope::default() };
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

    async fn wait_for_messages(&self, queue: &QueueName, count: u64) {
        let poll = async {
            while self.handle.show(queue.clone()).await.unwrap().depth.messages() != count {
                tokio::time::sleep(StdDuration::from_millis(5)).await;
            }
        };
        let done = tokio::time::timeout(StdDuration::from_secs(30), poll).await;
        done.unwrap_or_else(|_| panic!("{queue} never reached {count} messages"));
    }

    /// The bodies of the next deliveries.
    async fn bodies(&self, queue: &QueueName, count: usize) -> Vec<String> {
        let mut stream = self.subscribe(queue, 1000).await;
        let mut got = Vec::new();
        while got.len() < count {
            let batch = tokio::time::timeout(StdDuration::from_secs(30), stream.next());
            let batch = batch.await.expect("a delivery within 30 s").expect("the stream stays open").unwrap();
            got.extend(batch.iter().map(|delivery| body(&delivery.message.content)));
        }
        got
    }
}

fn with_ttl(ms: u64) -> QueueSettings {
    QueueSettings { time_to_live: Duration(ms), ..QueueSettings::default() }
}

/// After a restart they are read from the sub-queue for delayed messages.
#[tokio::test]
async fn delayed_messages_on_disk_are_delivered() {
    let dir = tempfile::tempdir().unwrap();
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
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(with_ttl(300)).await;
    rig.publish_timed(&queue, &[("a", 0, None), ("b", 0, Some(100)), ("c", 100, None)]).await;
    rig.wait_for_messages(&queue, 0).await;
    assert!(rig.receive(&queue, 10).await.is_empty());
    rig.stop().await;
}

/// The messages need several reads. Pausing a queue does not stop expiry.
#[tokio::test]
async fn expired_messages_on_disk_are_removed_and_others_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { paused: true, ..QueueSettings::default() }).await;
    let short: Vec<_> = (0..1500).map(|_| ("short", 0, Some(1))).collect();
    rig.publish_timed(&queue, &[("long", 0, Some(3_600_000))]).await;
    rig.publish_timed(&queue, &short).await;
    rig.publish_timed(&queue, &[("plain", 0, None)]).await;
    rig.stop().await;

    let small = BrokerSettings { read_ahead_bytes: 3000, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), small);
    let patch = |paused, time_to_live| Patch {
        fields: vec![bbq_types::SettingsField::Paused, bbq_types::SettingsField::TimeToLive],
        settings: QueueSettings { paused, time_to_live, ..QueueSettings::default() },
    };
    assert_eq!(rig.handle.show(queue.clone()).await.unwrap().depth.messages(), 1502);
    rig.handle.update(queue.clone(), patch(false, Duration(0))).await.unwrap();
    assert_eq!(rig.bodies(&queue, 2).await, ["long", "plain"]);
    rig.wait_for_messages(&queue, 2).await;
    rig.handle.update(queue.clone(), patch(true, Duration(1))).await.unwrap();
    rig.wait_for_messages(&queue, 0).await;
    rig.stop().await;
}

/// The first read shows that the head has expired, and bulk reads fetch the rest.
#[tokio::test]
async fn a_backlog_on_disk_expires_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let dead: QueueName = "dead".parse().unwrap();
    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();
    let settings =
        QueueSettings { dead_letter_queue: Some(dead.clone()), paused: true, ..with_ttl(3_600_000) };
    let queue = rig.create(settings).await;
    let messages: Vec<_> = (0..700).map(|_| ("m", 0, None)).collect();
    rig.publish_timed(&queue, &messages).await;
    rig.stop().await;

    let small = BrokerSettings { read_ahead_bytes: 2000, entry_bytes: 4000, ..BrokerSettings::default() };
    let rig = Rig::with(dir.path(), &StoreOptions::default(), small);
    let fields = vec![bbq_types::SettingsField::TimeToLive];
    rig.handle.update(queue.clone(), Patch { fields, settings: with_ttl(1) }).await.unwrap();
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
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(QueueSettings { paused: true, ..QueueSettings::default() }).await;
    let names: Vec<_> = (0..2000).map(|n| n.to_string()).collect();
    let timed: Vec<_> = (0..2000).map(|n| (names[n].as_str(), 0, (n % 2 == 1).then_some(1))).collect();
    rig.publish_timed(&queue, &timed).await;
    tokio::time::sleep(StdDuration::from_millis(5)).await;
    let fields = vec![bbq_types::SettingsField::Paused];
    let mut stream = rig.subscribe(&queue, 10_000).await;
    rig.handle.update(queue.clone(), Patch { fields, settings: QueueSettings::default() }).await.unwrap();
    let mut got = Vec::new();
    while got.len() < 1000 {
        let batch = tokio::time::timeout(StdDuration::from_secs(30), stream.next());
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
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let dead: QueueName = "dead".parse().unwrap();
    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();
    let settings = QueueSettings { dead_letter_queue: Some(dead.clone()), ..QueueSettings::default() };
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
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let queue = rig.create(with_ttl(1000)).await;
    let publish =
        async |delay| rig.handle.publish(queue.clone(), vec![wire(&("a", delay, None))]).await.map(|_| ());
    let rejected =
        BrokerError::DelayTooLong { queue: queue.clone(), delay: Duration(1000), limit: Duration(1000) };
    assert_eq!(publish(1000).await, Err(rejected));
    assert_eq!(publish(999).await, Ok(()));
    rig.stop().await;
}

/// Dead messages are tracked in memory until they move, so a large backlog must not die all at once.
#[tokio::test]
async fn expiry_pauses_while_the_dead_letter_queue_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let rig = Rig::open(dir.path());
    let dead: QueueName = "dead".parse().unwrap();
    let queue = rig.create(QueueSettings { dead_letter_queue: Some(dead.clone()), ..with_ttl(1) }).await;
    for _ in 0..10 {
        rig.publish_timed(&queue, &vec![("a", 0, None); 1000]).await;
    }
    let poll = async {
        while rig.handle.show(queue.clone()).await.unwrap().depth.dead < 4096 {
            tokio::time::sleep(StdDuration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(StdDuration::from_secs(30), poll).await.expect("some have expired");
    // A publish makes the broker check the queue again before it responds.
    rig.publish_timed(&queue, &[("b", 0, None)]).await;
    let depth = rig.handle.show(queue.clone()).await.unwrap().depth;
    assert_eq!((depth.dead, depth.ready), (4096, 5905));

    rig.handle.create(dead.clone(), QueueSettings::default()).await.unwrap();
    rig.wait_for_messages(&queue, 0).await;
    assert_eq!(rig.handle.show(dead).await.unwrap().depth.ready, 10_001);
    rig.stop().await;
}
