//! The scenarios that can share a server. Leases are long unless a scenario is about their end, so that
//! nothing depends on how fast the machine is.

use bbq_client::{Message, proto};
use bbq_harness::{Process, eventually};
use futures_util::future::{FutureExt as _, LocalBoxFuture};
use rustix::process::Signal;

use super::Run;
use super::worker::Event;
use crate::clients::tcp_only::TcpOnly;

pub type Scenario = for<'a> fn(&'a Run) -> LocalBoxFuture<'a, ()>;

/// The slowest come first.
pub const SCENARIOS: [(&str, Scenario); 7] = [
    ("crash", |run| only_the_job_that_kills_its_worker_is_dead_lettered(run).boxed_local()),
    ("freeze", |run| a_frozen_worker_keeps_its_job(run).boxed_local()),
    ("hang", |run| processing_timeout_ends_a_hung_job(run).boxed_local()),
    ("defaults", |run| default_settings_survive_an_outage_and_a_bad_job(run).boxed_local()),
    ("settle", |run| every_outcome_of_a_handler_reaches_the_server(run).boxed_local()),
    ("reset", |run| a_job_survives_closed_connections(run).boxed_local()),
    ("shutdown", |run| a_shutdown_costs_no_attempt(run).boxed_local()),
];

async fn default_settings_survive_an_outage_and_a_bad_job(run: &Run) {
    run.create(&[]).await;
    run.publish(21).await;
    let instruction = |sequence, attempt| if sequence == 1 || attempt == 1 { "fail down" } else { "ok" };
    run.worker(1).work_until(run.until_waiting(1), instruction).await;
    assert_eq!(run.peek(&run.queue).await[0].sequence, 1);
    assert_eq!(run.dead_letters().await, [0; 0]);
}

async fn every_outcome_of_a_handler_reaches_the_server(run: &Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "2"]).await;
    let mut worker = run.worker(1);

    run.publish(1).await;
    for instruction in ["snooze 1", "snooze 0", "snooze 100", "ok"] {
        worker.starts(1, 1).await;
        worker.tell(1, instruction).await;
    }
    run.until_empty().await;

    run.publish(1).await;
    worker.starts(2, 1).await;
    worker.tell(2, "permanent").await;
    run.until_empty().await;

    run.publish(1).await;
    worker.starts(3, 1).await;
    worker.tell(3, &format!("fail x{}", "ä".repeat(3000))).await;
    worker.starts(3, 2).await;
    let failure = run.peek(&run.queue).await.remove(0).last_failure.unwrap();
    assert!(failure.error.contains("xäää") && failure.error.len() <= 1024, "{failure:?}");
    worker.tell(3, "fail again").await;
    run.until_empty().await;
    assert_eq!(run.dead_letters().await, [2, 3]);

    run.publish(1).await;
    worker.starts(4, 1).await;
    let request =
        proto::DeleteMessagesRequest { queue: run.queue.clone(), sequences: vec![4], ..Default::default() };
    run.admin().delete_messages(request).await.unwrap();
    assert_eq!(worker.next().await, Event::Cancelled { sequence: 4 });

    // One day, and one year, which is clamped.
    for (sequence, delay) in [(5, "86400000"), (6, "31536000000")] {
        run.publish(1).await;
        worker.starts(sequence, 1).await;
        worker.tell(sequence, &format!("retry-after {delay}")).await;
        run.until_stats("a retrying message", |stats| stats.retrying == sequence - 4).await;
    }
    // A retry after the default backoff would come before the end of this snooze.
    run.publish(1).await;
    for instruction in ["snooze 2000", "ok"] {
        worker.starts(7, 1).await;
        worker.tell(7, instruction).await;
    }
    run.until_waiting(2).await;
    worker.assert_quiet();
}

/// A proxy closes the TCP connection three times. QUIC has no such close.
async fn a_job_survives_closed_connections(run: &Run) {
    if run.transport != "h2" {
        return;
    }
    run.create(&["--lease-duration", "10m", "--max-attempts", "2"]).await;
    run.publish(1).await;
    let mut proxy = TcpOnly::closed(run.deployment.entry_node().address, run.deployment.profile()).await;
    proxy.open();
    let mut worker = run.worker_with(&proxy.profile_path(), 1);
    worker.starts(1, 1).await;
    // In a cluster, the worker may move to another node, which the proxy is not in front of.
    for _ in 0..if run.deployment.cluster.indexes().len() == 1 { 3 } else { 1 } {
        let before = eventually("the lease", async || run.lease().await).await;
        proxy.close_connections();
        let resumed = async || run.lease().await.filter(|lease| lease.peer != before.peer);
        assert_eq!(eventually("the session to resume", resumed).await.attempt, 1);
    }
    worker.tell(1, "ok").await;
    run.until_empty().await;
    worker.assert_quiet();
    assert_eq!(run.dead_letters().await, [0; 0]);
}

/// Stands for a blocked event loop, a long pause of the garbage collector, or a link that is down.
async fn a_frozen_worker_keeps_its_job(run: &Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.publish(1).await;
    let mut worker = run.worker(1);
    worker.starts(1, 1).await;
    worker.process.signal(Signal::STOP);
    run.until_stats("the connection to time out", |stats| stats.consumers == 0).await;
    let proto::Lease { leased_at, expires_at, .. } = run.lease().await.unwrap();
    assert!(expires_at.unwrap().seconds - leased_at.unwrap().seconds >= 600, "the lease was shortened");
    worker.process.signal(Signal::CONT);
    run.until_stats("the worker to return", |stats| stats.consumers == 1).await;
    worker.tell(1, "ok").await;
    run.until_empty().await;
    worker.assert_quiet();
    assert_eq!(run.dead_letters().await, [0; 0]);
}

async fn only_the_job_that_kills_its_worker_is_dead_lettered(run: &Run) {
    const KILLER: u64 = 1;
    run.create(&["--ordering", "by-key", "--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.publish_all(["a", "b", "c", "d"].map(|key| Message::new("job").ordering_key(key)).into()).await;
    // Twice, all four jobs are running when the worker dies.
    for _ in 0..2 {
        let mut worker = run.worker(4);
        for _ in 0..4 {
            assert!(matches!(worker.next().await, Event::Start { attempt: 1, .. }));
        }
        worker.process.kill().await;
    }
    let mut crashes = 2;
    'restart: loop {
        let mut worker = run.worker(4);
        loop {
            let event = tokio::select! {
                () = run.until_empty() => break 'restart,
                event = worker.next() => event,
            };
            match event {
                Event::Start { sequence: KILLER, .. } => break,
                Event::Start { sequence, .. } => worker.tell(sequence, "ok").await,
                Event::Cancelled { .. } => panic!("{event:?}"),
            }
        }
        worker.process.kill().await;
        crashes += 1;
        // A crash during an election is not held against the message.
        assert!(
            crashes <= if run.deployment.cluster.indexes().len() == 1 { 3 } else { 6 },
            "{crashes} crashes"
        );
    }
    assert_eq!(run.dead_letters().await, [KILLER]);
}

async fn processing_timeout_ends_a_hung_job(run: &Run) {
    run.create(&["--ordering", "fifo", "--lease-duration", "10m", "--processing-timeout", "3s"]).await;
    let mut worker = run.worker(1);
    run.until_stats("a consumer", |stats| stats.consumers == 1).await;
    run.publish(2).await;
    assert!(matches!(worker.next().await, Event::Start { sequence: 1, .. }));
    assert_eq!(worker.next().await, Event::Cancelled { sequence: 1 });
    assert!(matches!(worker.next().await, Event::Start { sequence: 1, attempt: 2.. }), "the order is kept");
    worker.tell(1, "ok").await;
    worker.work_until(run.until_empty(), |_, _| "ok").await;
}

async fn a_shutdown_costs_no_attempt(run: &Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.publish(1000).await;
    let mut worker = run.worker(4);
    let mut running = Vec::new();
    while running.len() < 4 {
        let Event::Start { sequence, .. } = worker.next().await else { panic!("a handler was cancelled") };
        running.push(sequence);
    }
    worker.process.signal(Signal::TERM);
    // Further handlers can start until the worker has noticed the signal.
    let finish_all_but = async |process: &mut Process, kept: &str| {
        let output = process.stdout.text();
        let started = output.lines().filter_map(|line| line.strip_prefix("start ")?.split_once(' '));
        let finished = started.filter(|(sequence, _)| *sequence != kept);
        let instructions: String = finished.map(|(sequence, _)| format!("{sequence} ok\n")).collect();
        process.try_write(instructions.as_bytes()).await;
    };
    eventually("the worker to hold only its first job", async || {
        finish_all_but(&mut worker.process, &running[0].to_string()).await;
        run.stats().await.filter(|stats| stats.leased <= 1)
    })
    .await;
    // `timeout` and `npm start` forward a signal that the worker may also get from its process group.
    worker.process.signal(Signal::TERM);
    let status = eventually("the worker to exit", async || {
        finish_all_but(&mut worker.process, "").await;
        worker.process.try_wait()
    })
    .await;
    assert_eq!(status.code(), Some(0));
    run.until_stats("no leases", |stats| stats.leased == 0).await;
    let waiting = run.peek(&run.queue).await;
    assert!(
        waiting.iter().all(|message| !running.contains(&message.sequence)),
        "a finished job was not acked"
    );
    assert!(waiting.iter().all(|message| message.attempt == 0 && message.last_failure.is_none()));
    assert_eq!(run.dead_letters().await, [0; 0]);
}
