//! Scenarios about the way to the server: what a proxy answers by itself, connections that end, and which
//! addresses and transports a worker uses.

use std::time::Duration;

use bbq_client::{Profile, Transport};
use bbq_harness::eventually;

use super::Need;
use super::run::{JOBS, OUT, Run};
use super::worker::Worker;
use crate::clients::profile_at;
use crate::clients::proxy::Behaviour;
use crate::clients::tcp_only::TcpOnly;

/// During each kind of answer, one job ends, another goes on, and a publish begins.
pub async fn a_worker_outlasts_answers_of_its_proxy(run: &mut Run) {
    const STATUSES: [u16; 3] = [404, 500, 200];
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    let out = run.create_queue(OUT, &[]).await;
    run.jobs.publish(2).await;
    let mut worker = run.worker(2);
    worker.starts_any(2).await;
    let publishes = run.case.has(Need::Library);
    for (round, status) in STATUSES.into_iter().enumerate() {
        let sequence = round as u64 + 2;
        run.proxy().restart(Behaviour::Answer(status)).await;
        worker.tell(sequence, "ok").await;
        let mut methods = vec!["Subscribe", "Heartbeat"];
        if publishes {
            worker.begin_publish(round).await;
            methods.push("Publish");
        }
        let proxy = run.proxy();
        // The second call shows that the worker has read the answer to the first.
        eventually(&format!("{methods:?} to be repeated after {status}"), async || {
            assert_eq!(worker.process.try_wait(), None, "the worker has exited after {status}");
            methods.iter().all(|method| proxy.calls(method) >= 2).then_some(())
        })
        .await;
        proxy.restart(Behaviour::Forward).await;
        run.jobs.publish(1).await;
        worker.starts(sequence + 1, 1).await;
        if publishes {
            worker.until_published(round + 1).await;
            out.until_waiting(round as u64 + 1).await;
        }
    }
    run.conclude(&mut worker).await;
}

/// Before its first success, a worker can tell a server that is down from an address that is wrong.
pub async fn a_new_worker_waits_for_a_server_but_not_for_a_route(run: &mut Run) {
    run.create(&["--lease-duration", "10m"]).await;
    run.jobs.publish(1).await;
    run.proxy().restart(Behaviour::Answer(404)).await;
    assert!(!run.worker(1).exit().await.success());

    run.proxy().restart(Behaviour::Forward).await;
    run.kill_servers().await;
    let mut worker = run.worker(1);
    let proxy = run.proxy();
    eventually("a call to be repeated", async || {
        assert_eq!(worker.process.try_wait(), None, "the worker has exited");
        (proxy.calls("") >= 3).then_some(())
    })
    .await;
    run.restart_servers().await;
    worker.starts(1, 1).await;
    run.conclude(&mut worker).await;
}

/// nginx does this every 1,000 calls by default.
pub async fn goaway_costs_no_call_and_no_job(run: &mut Run) {
    const ROUNDS: usize = 40;
    run.proxy().restart(Behaviour::GoAwayAfter(4)).await;
    run.create(&["--lease-duration", "10m", "--max-attempts", "1"]).await;
    let out = run.create_queue(OUT, &[]).await;
    let mut worker = run.worker(2);
    let publishes = if run.case.has(Need::Library) { ROUNDS } else { 0 };
    for round in 0..ROUNDS {
        run.jobs.publish(1).await;
        worker.work_through(1).await;
        if round < publishes {
            worker.begin_publish(round).await;
        }
    }
    worker.until_published(publishes).await;
    out.until_waiting(publishes as u64).await;
    run.conclude(&mut worker).await;
    worker.assert_no_job_started_twice();
}

/// The TCP connection is closed three times. QUIC has no such close.
pub async fn a_job_survives_closed_connections(run: &mut Run) {
    run.create(&["--lease-duration", "10m", "--max-attempts", "2"]).await;
    run.jobs.publish(1).await;
    let mut link = TcpOnly::closed(run.address(), &run.cluster.profile).await;
    link.open();
    let mut worker = Worker::spawn(run.command_with(&link.profile_path(), JOBS, 2), 2);
    worker.starts(1, 1).await;
    for sequence in 2..=4 {
        let before = link.accepted();
        link.close_connections();
        eventually("a new connection", async || (link.accepted() > before).then_some(())).await;
        run.jobs.publish(1).await;
        worker.starts(sequence, 1).await;
        worker.tell(sequence, "ok").await;
        run.jobs.until_stats("the ack", |stats| stats.leased == 1).await;
    }
    run.conclude(&mut worker).await;
}

/// Two workers are given the follower's address, and both are told the leader's. Then the follower stops,
/// and so does its proxy, as if access had been denied.
pub async fn only_discovery_leads_to_other_nodes(run: &mut Run) {
    const CURIOUS: &str = "curious";
    /// Several of a client's longest pauses between attempts to connect.
    const WATCH: Duration = Duration::from_secs(2);
    run.create(&["--lease-duration", "10m"]).await;
    let curious_jobs = run.create_queue(CURIOUS, &["--lease-duration", "10m"]).await;
    let mut plain = Worker::spawn(run.command(JOBS, 1), 1);
    let mut command = run.command(CURIOUS, 1);
    command.env("BBQ_DISCOVERY", "true");
    let mut curious = Worker::spawn(command, 1);
    for (queue, worker) in [(&run.jobs, &mut plain), (&curious_jobs, &mut curious)] {
        queue.publish(1).await;
        worker.starts(1, 1).await;
        worker.finish_all().await;
        queue.until_empty().await;
    }

    let follower = run.entry_node();
    run.cluster.stop(follower).await;
    if let Some(proxy) = &mut run.proxy {
        proxy.stop().await;
    }
    run.jobs.publish(1).await;
    curious_jobs.publish(1).await;
    curious.starts(2, 1).await;
    tokio::time::sleep(WATCH).await;
    plain.assert_quiet();

    run.cluster.restart(follower).await;
    if let Some(proxy) = &mut run.proxy {
        proxy.restart(Behaviour::Forward).await;
    }
    plain.starts(2, 1).await;
    run.conclude(&mut plain).await;
}

/// `BBQ_TRANSPORT` overrides the profile, which asks for the other transport.
pub async fn the_environment_chooses_the_transport(run: &mut Run) {
    run.create(&["--lease-duration", "10m"]).await;
    let worker_with = |variable: &str, transport: Transport| {
        let path = run.cluster.scratch().join(format!("{variable}.toml"));
        Profile { transport, ..profile_at(run.address(), &run.cluster.profile) }.save(&path).unwrap();
        let mut command = run.case.language.scripted("auto", JOBS, 1);
        command.env("BBQ_PROFILE", path).env("BBQ_TRANSPORT", variable);
        Worker::spawn(command, 1)
    };
    let choices = [("http2", Transport::Http3, "h2"), ("http3", Transport::Http2, "h3")];
    for (variable, in_profile, expected) in choices {
        let mut worker = worker_with(variable, in_profile);
        if run.case.language.transports.contains(&expected) {
            run.jobs.publish(1).await;
            worker.starts_any(1).await;
            assert_eq!(run.jobs.lease().await.unwrap().transport, expected);
            worker.shut_down().await;
        } else {
            assert!(!worker.exit().await.success());
            let error = worker.process.stderr.text();
            assert!(error.contains("http2") || error.contains("auto"), "the error names no remedy");
        }
    }
}
