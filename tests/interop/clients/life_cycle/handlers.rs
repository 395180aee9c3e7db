//! Scenarios about the ways in which a handler ends: by its result, a timeout, a crash or a shutdown.

use bbq_client::Message;
use bbq_harness::{Process, eventually};
use rustix::process::Signal;

use super::run::Run;
use super::worker::Event;

pub async fn default_settings_survive_an_outage_and_a_bad_job(run: &mut Run) {
    run.create(&[]).await;
    run.jobs.publish(21).await;
    let instruction = |sequence, attempt| if sequence == 1 || attempt == 1 { "fail down" } else { "ok" };
    run.worker(1).work_until(run.jobs.until_waiting(1), instruction).await;
    assert_eq!(run.jobs.peek().await[0].sequence, 1);
    assert_eq!(run.jobs.dead_letters().await, [0; 0]);
}

pub async fn every_outcome_of_a_handler_reaches_the_server(run: &mut Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "2"]).await;
    let mut worker = run.worker(1);

    run.jobs.publish(1).await;
    for instruction in ["snooze 1", "snooze 0", "snooze 100", "ok"] {
        worker.starts(1, 1).await;
        worker.tell(1, instruction).await;
    }
    run.jobs.until_empty().await;

    run.jobs.publish(1).await;
    worker.starts(2, 1).await;
    worker.tell(2, "permanent").await;
    run.jobs.until_empty().await;

    run.jobs.publish(1).await;
    worker.starts(3, 1).await;
    worker.tell(3, &format!("fail x{}", "ä".repeat(3000))).await;
    worker.starts(3, 2).await;
    let failure = run.jobs.peek().await.remove(0).last_failure.unwrap();
    assert!(failure.error.contains("äää") && failure.error.len() <= 1024, "{failure:?}");
    worker.tell(3, "fail again").await;
    run.jobs.until_empty().await;
    assert_eq!(run.jobs.dead_letters().await, [2, 3]);

    run.jobs.publish(1).await;
    worker.starts(4, 1).await;
    run.jobs.delete_message(4).await;
    assert_eq!(worker.next().await, Event::Cancelled { sequence: 4 });
    worker.assert_quiet();
}

pub async fn a_handler_chooses_its_delay(run: &mut Run) {
    run.create(&["--lease-duration", "10m"]).await;
    let mut worker = run.worker(1);
    // One day, and one year, which is clamped.
    for (sequence, delay) in [(1, "86400000"), (2, "31536000000")] {
        run.jobs.publish(1).await;
        worker.starts(sequence, 1).await;
        worker.tell(sequence, &format!("retry-after {delay}")).await;
        run.jobs.until_stats("a retrying message", |stats| stats.retrying == sequence).await;
    }
    // A retry after the default backoff would come before the end of this snooze.
    run.jobs.publish(1).await;
    for instruction in ["snooze 2000", "ok"] {
        worker.starts(3, 1).await;
        worker.tell(3, instruction).await;
    }
    run.jobs.until_waiting(2).await;
    worker.assert_quiet();
}

pub async fn only_the_job_that_kills_its_worker_is_dead_lettered(run: &mut Run) {
    const KILLER: u64 = 1;
    run.create(&["--ordering", "by-key", "--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.jobs.publish_all(["a", "b", "c", "d"].map(|key| Message::new("job").ordering_key(key)).into()).await;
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
                () = run.jobs.until_empty() => break 'restart,
                event = worker.next() => event,
            };
            match event {
                Event::Start { sequence: KILLER, .. } => break,
                Event::Start { sequence, .. } => worker.tell(sequence, "ok").await,
                Event::Cancelled { .. } | Event::Stubborn { .. } => panic!("{event:?}"),
            }
        }
        worker.process.kill().await;
        crashes += 1;
        // A crash during an election is not held against the message.
        assert!(crashes <= if run.case.nodes == 1 { 3 } else { 6 }, "{crashes} crashes");
    }
    assert_eq!(run.jobs.dead_letters().await, [KILLER]);
}

pub async fn processing_timeout_ends_a_hung_job(run: &mut Run) {
    run.create(&["--ordering", "fifo", "--lease-duration", "10m", "--processing-timeout", "3s"]).await;
    let mut worker = run.worker(1);
    run.jobs.until_consumers(1).await;
    run.jobs.publish(2).await;
    assert!(matches!(worker.next().await, Event::Start { sequence: 1, .. }));
    assert_eq!(worker.next().await, Event::Cancelled { sequence: 1 });
    assert!(matches!(worker.next().await, Event::Start { sequence: 1, attempt: 2.. }), "the order is kept");
    worker.tell(1, "ok").await;
    worker.work_until(run.jobs.until_empty(), |_, _| "ok").await;
}

pub async fn a_shutdown_costs_no_attempt(run: &mut Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.jobs.publish(1000).await;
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
        run.jobs.stats().await.filter(|stats| stats.leased <= 1)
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
    run.jobs.until_stats("no leases", |stats| stats.leased == 0).await;
    let waiting = run.jobs.peek().await;
    assert!(
        waiting.iter().all(|message| !running.contains(&message.sequence)),
        "a finished job was not acked"
    );
    assert!(waiting.iter().all(|message| message.attempts == 0 && message.last_failure.is_none()));
    assert_eq!(run.jobs.dead_letters().await, [0; 0]);
}

pub async fn a_job_that_outlasts_the_grace_is_handed_back(run: &mut Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.jobs.publish(1).await;
    let mut worker = run.worker_with_grace(1, 500);
    worker.starts(1, 1).await;
    worker.process.signal(Signal::TERM);
    assert_eq!(worker.next().await, Event::Cancelled { sequence: 1 });
    worker.exit().await;
    // The handler has returned normally, which must not have acked its job.
    run.jobs.until_waiting(1).await;
    assert_eq!(run.jobs.peek().await[0].attempts, 0);
}
