//! Stalls and clock jumps: a stopped consumer keeps its messages only until the lease expires, a stopped
//! server resumes, and a wall clock jump neither shortens nor extends leases.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use bbq_client::{Client, Delivery, Error, Message, proto};
use bbq_harness::raw::Raw;
use bbq_harness::{Server, Setup, within};
use rustix::process::Signal;
use tempfile::TempDir;

const LEASE: Duration = Duration::from_secs(2);
const HOUR: i64 = 3600;

async fn queue(server: &Server) -> Client {
    let client = server.client().await;
    let lease_duration = Some(prost_types::Duration { seconds: 2, nanos: 0 });
    let no_backoff = proto::RetryBackoff { initial: Some(Default::default()), ..Default::default() };
    let settings = proto::QueueSettings {
        lease_duration,
        retry_backoff: Some(no_backoff),
        ..proto::QueueSettings::default()
    };
    client.create_queue("q", settings).await.unwrap();
    client
}

/// Waits for the next message.
async fn next(client: &Client) -> Delivery {
    let taken = client.receive("q", 1, bbq_harness::TIMEOUT, Some(LEASE));
    within("a message", taken).await.unwrap().remove(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_consumer_holds_its_message_only_until_the_deadline() {
    // Keep the connection alive, so that only lease expiry can requeue the message.
    let server = Server::start_with(&["--set", "http2.keep_alive_ms=3600000"]).await;
    let client = queue(&server).await;
    client.publish("q", "a").await.unwrap();
    let command = "echo begun; exec sleep 10 > /dev/null 2>&1";
    let mut stopped = server.cli(&["--http2", "subscribe", "q", "--exec", command]).spawn();
    stopped.stdout.contains("begun").await;
    stopped.signal(Signal::STOP);
    let again = next(&client).await;
    assert_eq!((again.attempt(), &again.body()[..]), (2, &b"a"[..]));
    again.ack().await.unwrap();
    stopped.signal(Signal::CONT);
    server.until_counts("q", 0, 0).await;
    stopped.kill().await;
}

/// Clients time out while the server is stopped with SIGSTOP.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_server_resumes() {
    let server = Server::start().await;
    let client = queue(&server).await;
    client.publish("q", "a").await.unwrap();
    let held = next(&client).await;
    server.pause().await;
    let impatient = client.with_deadline(Duration::from_millis(500));
    let error = impatient.publish("q", "b").await.unwrap_err();
    assert!(matches!(error, Error::DeadlineExceeded(_) | Error::Unavailable(_)), "{error:?}");
    tokio::time::sleep(LEASE).await;
    server.signal(Signal::CONT);
    // The lease expired meanwhile, so "a" is redelivered. The unconfirmed "b" may or may not be stored.
    let client = server.client().await;
    loop {
        let delivery = next(&client).await;
        let attempt = delivery.attempt();
        let body = delivery.body().to_vec();
        delivery.ack().await.unwrap();
        if body == b"a" {
            assert_eq!(attempt, 2);
            break;
        }
        assert_eq!(body, b"b");
    }
    let late = held.ack().await;
    assert!(late.is_ok() || matches!(late, Err(Error::Receipt { .. })), "{late:?}");
    assert_eq!(client.publish("q", "c").await.unwrap().sequence.min(2), 2);
}

/// Runs servers with an adjustable wall clock.
struct FakeClock {
    directory: TempDir,
    library: PathBuf,
}

impl FakeClock {
    /// Needs a C compiler, which Rust's own linking needs too.
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let library = directory.path().join("wall_clock.so");
        let source = bbq_harness::root().join("tests/harness/c/wall_clock.c");
        let built = Command::new("cc")
            .args(["-std=gnu23", "-shared", "-fPIC", "-O1", "-o"])
            .arg(&library)
            .arg(source)
            .output();
        assert!(built.as_ref().is_ok_and(|output| output.status.success()), "cc failed: {built:?}");
        Self { directory, library }
    }

    fn setup(&self) -> Setup {
        let file = self.directory.path().join("offset");
        Setup::at(&self.directory.path().join("data"))
            .env("LD_PRELOAD", self.library.to_str().unwrap())
            .env("WALL_CLOCK_OFFSET", file.to_str().unwrap())
    }

    /// Offsets the wall clock by `seconds`.
    fn jump(&self, seconds: i64) {
        // Replace the file atomically, so that the server never reads a partial write.
        let new = self.directory.path().join("offset.new");
        std::fs::write(&new, seconds.to_string()).unwrap();
        std::fs::rename(new, self.directory.path().join("offset")).unwrap();
    }
}

/// Asserts that a lease expires after about its duration, measured on the monotonic clock.
async fn assert_lease_duration(client: &Client, jump: impl FnOnce()) {
    let taken = tokio::time::Instant::now();
    let held = next(client).await;
    jump();
    let again = next(client).await;
    let after = taken.elapsed();
    assert_eq!((again.sequence(), again.attempt()), (held.sequence(), held.attempt() + 1));
    // The engine's clock may slew towards the wall clock by a tenth.
    assert!(after > LEASE * 8 / 10, "the lease ended after {after:?}");
    again.nack().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn wall_clock_jumps_do_not_change_lease_durations() {
    let clock = FakeClock::new();
    clock.jump(0);
    let mut server = clock.setup().start().await;
    let client = queue(&server).await;
    client.publish("q", Message::new("a")).await.unwrap();
    for seconds in [HOUR, 0, -HOUR, HOUR] {
        assert_lease_duration(&client, || clock.jump(seconds)).await;
    }
    // The clock goes back while the server is down. The server's time neither goes back nor waits for it.
    let held = next(&client).await;
    server.kill().await;
    clock.jump(-HOUR);
    let server = clock.setup().start().await;
    let client = server.client().await;
    let again = next(&client).await;
    assert_eq!((again.sequence(), again.attempt()), (held.sequence(), held.attempt() + 1));
    assert_lease_duration(&client, || ()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_subscribes_again_after_the_clock_was_ahead() {
    let clock = FakeClock::new();
    let server = clock.setup().start().await;
    let admin = queue(&server).await;
    let grants =
        vec![proto::Grant { permission: proto::Permission::Consume.into(), queue_pattern: String::new() }];
    let (_, secret) = admin.create_token("worker", grants, Some(Duration::from_secs(3600))).await.unwrap();
    let profile = bbq_client::Profile { token: Some(secret), ..server.profile() };
    let worker = Client::connect(profile).await.unwrap();
    let mut stream = within("a subscription", worker.subscribe("q").start()).await.unwrap();
    clock.jump(24 * HOUR);
    within("the end of the stream", stream.next()).await.unwrap().unwrap_err();

    clock.jump(0);
    admin.publish("q", Message::new("a")).await.unwrap();
    let mut stream = within("another subscription", worker.subscribe("q").start()).await.unwrap();
    within("a delivery", stream.next()).await.unwrap().unwrap();
}

/// A stream reads one response and then stalls. Its leases expire, and no backlog builds up in the server.
/// Deliveries that were never sent don't count as attempts, so no message is dead-lettered.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_stops_reading_takes_no_memory_and_loses_nothing() {
    const MESSAGES: u64 = 2000;
    const BODY: usize = 10_000;
    let server = Server::start().await;
    let client = server.client().await;
    let settings = proto::QueueSettings {
        lease_duration: Some(prost_types::Duration { seconds: 1, nanos: 0 }),
        max_attempts: Some(3),
        ..proto::QueueSettings::default()
    };
    client.create_queue("q", settings).await.unwrap();
    let mut raw = Raw::connect(&server).await;
    let request = proto::SubscribeRequest {
        queue: "q".to_owned(),
        max_in_flight: 2000,
        max_in_flight_bytes: 64 << 20,
        ..Default::default()
    };
    let mut stalled = within("a stream", raw.queues.subscribe(request)).await.unwrap().into_inner();
    for _ in 0..10 {
        let messages = (0..MESSAGES / 10).map(|_| Message::new(vec![b'x'; BODY])).collect();
        client.publish_all("q", messages).await.unwrap();
    }
    assert!(within("a response", stalled.message()).await.unwrap().is_some());
    // Repeated redelivery to the stalled stream would have exhausted `max_attempts` by now.
    server.until_counts("q", MESSAGES, 0).await;
    let metrics = server.get("/metrics").await.1;
    let delivered = metrics.lines().find_map(|line| line.strip_prefix("bbq_messages_delivered_total "));
    let delivered: u64 = delivered.unwrap().parse().unwrap();
    assert!(delivered <= 2 * MESSAGES, "{delivered} deliveries for a stream that holds {MESSAGES}");

    let healthy = client.subscribe("q").max_in_flight(100).lease_duration(Duration::from_secs(600));
    let mut healthy = healthy.start().await.unwrap();
    for _ in 0..MESSAGES / 100 {
        let mut held = Vec::new();
        for _ in 0..100 {
            held.push(within("a message", healthy.next()).await.unwrap().unwrap());
        }
        let acks = held.into_iter().map(async |delivery| delivery.ack().await.unwrap());
        within("the acks", futures_util::future::join_all(acks)).await;
    }
    server.until_counts("q", 0, 0).await;
    drop(stalled);
}
