//! Scenarios in which the worker and the server cannot reach each other for a while.
//!
//! A handler is never cancelled for that, and its result is kept until the server answers. A `sleep` here is
//! the length of a fault; it never waits for the worker.

use std::time::Duration;

use bbq_client::proto;
use bbq_harness::{Server, eventually};
use futures_util::future::join_all;
use rustix::process::Signal;
use tokio::time::sleep;

use super::Need;
use super::run::{OUT, Run};
use super::worker::Worker;
use crate::clients::proxy::Behaviour;

const SHORT_LEASE: &str = "4s";
/// Longer than [`SHORT_LEASE`], and than a session waits for a closed stream.
const OUTAGE: Duration = Duration::from_secs(5);

/// A worker that is running the jobs 1 to 3, with short leases.
async fn busy_worker(run: &Run, max_attempts: &str) -> Worker {
    // The backoff keeps a redelivery from overtaking the late ack of an expired lease.
    let backoff = ["--retry-initial", "10m", "--retry-max", "10m"];
    run.create(&[["--lease-duration", SHORT_LEASE, "--max-attempts", max_attempts], backoff].concat()).await;
    let mut worker = run.worker(3);
    run.jobs.until_consumers(1).await;
    run.jobs.publish(3).await;
    assert_eq!(worker.starts_any(3).await, [1, 2, 3]);
    worker
}

/// Job 1 ends at the start of the outage, and job 2 after its lease. Job 3 goes on.
async fn work_through_outage(worker: &mut Worker) {
    worker.tell(1, "ok").await;
    sleep(OUTAGE).await;
    worker.tell(2, "ok").await;
    worker.stays_quiet().await;
}

/// Both results arrive, job 3 has its lease again, and the worker takes new jobs.
async fn recover(run: &Run, worker: &mut Worker) {
    let is_recovered = |stats: &proto::QueueStats| {
        stats.leased == 1 && stats.ready + stats.retrying + stats.dead_letter_pending == 0
    };
    run.jobs.until_stats("job 3 to be the only one, and leased", is_recovered).await;
    run.jobs.publish(1).await;
    worker.starts(4, 1).await;
    run.conclude(worker).await;
}

pub async fn jobs_outlast_a_dead_server(run: &mut Run) {
    let mut worker = busy_worker(run, "1").await;
    // This is written after the leases, so the kill cannot lose them.
    run.jobs.admin.ensure_queue(OUT).await.unwrap();
    run.kill_servers().await;
    work_through_outage(&mut worker).await;
    run.restart_servers().await;
    recover(run, &mut worker).await;
}

/// The leases may expire when the server wakes up, so the jobs need a second attempt to wait for.
pub async fn jobs_outlast_a_silent_server(run: &mut Run) {
    let mut worker = busy_worker(run, "2").await;
    join_all(run.cluster.nodes().map(Server::pause)).await;
    work_through_outage(&mut worker).await;
    run.cluster.nodes().for_each(|node| node.signal(Signal::CONT));
    recover(run, &mut worker).await;
}

/// The server ends the leases. Nobody else takes the jobs, so the worker gets them back.
pub async fn jobs_outlast_a_dead_proxy(run: &mut Run) {
    let mut worker = busy_worker(run, "2").await;
    run.proxy().stop().await;
    work_through_outage(&mut worker).await;
    run.jobs.until_stats("the leases to end", |stats| stats.leased == 0).await;
    run.proxy().restart(Behaviour::Forward).await;
    recover(run, &mut worker).await;
}

/// An ack races the shutdown. Another ack, a nack and a publish get the proxy's error page, if there is one.
pub async fn a_job_that_ends_during_a_restart_runs_once(run: &mut Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    let out = run.create_queue(OUT, &[]).await;
    run.jobs.publish(3).await;
    let mut worker = run.worker(3);
    worker.starts_any(3).await;

    let entry_node = run.entry_node();
    tokio::join!(run.cluster.stop(entry_node), worker.tell(1, "ok"));
    if let Some(proxy) = &run.proxy {
        proxy.clear_log();
    }
    worker.tell(2, "ok").await;
    worker.tell(3, "permanent").await;
    if run.case.has(Need::Library) {
        worker.begin_publish(1).await;
    }
    worker.stays_quiet().await;
    if let Some(proxy) = &run.proxy {
        let has_tried = || proxy.calls("Heartbeat") + proxy.calls("Ack") > 0;
        eventually("an ack to fail", async || has_tried().then_some(())).await;
    }
    run.cluster.restart(entry_node).await;

    run.jobs.until_empty().await;
    worker.assert_quiet();
    assert_eq!(run.jobs.dead_letters().await, [3]);
    if run.case.has(Need::Library) {
        worker.until_published(1).await;
        out.until_waiting(1).await;
    }
}

/// Stands for a blocked event loop, a long pause of the garbage collector, or a link that is down.
pub async fn a_frozen_worker_keeps_its_job(run: &mut Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    run.jobs.publish(1).await;
    let mut worker = run.worker(1);
    worker.starts(1, 1).await;
    worker.process.signal(Signal::STOP);
    if run.proxy.is_some() {
        // The proxy answers the server's pings, so the stream stays open.
        sleep(OUTAGE).await;
    } else {
        run.jobs.until_consumers(0).await;
    }
    let proto::Lease { leased_at, expires_at, .. } = run.jobs.lease().await.unwrap();
    assert!(expires_at.unwrap().seconds - leased_at.unwrap().seconds >= 600, "the lease was shortened");
    worker.process.signal(Signal::CONT);
    run.jobs.until_consumers(1).await;
    run.conclude(&mut worker).await;
}
