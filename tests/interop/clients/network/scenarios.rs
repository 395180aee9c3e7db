//! The scenarios. Each asserts what must hold on a machine of any speed, and returns the time that its
//! comment names. A `sleep` here places a fault or is its length; it never waits for the client.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::time::Duration;

use bbq_harness::eventually;
use futures_util::future::{FutureExt as _, LocalBoxFuture};
use tokio::time::{Instant, sleep};

use super::run::{Run, Scripted};
use crate::namespaces::Direction::{self, Down, Up};
use crate::namespaces::Forger::{self, OffPath, OnPath};
use crate::namespaces::{HOST_NAME, PORT, ipv4, ipv6};

type Steps = for<'a> fn(Run<'a>) -> LocalBoxFuture<'a, Duration>;

pub struct Scenario {
    pub name: &'static str,
    pub transports: &'static [&'static str],
    /// The servers' addresses.
    pub nodes: &'static [IpAddr],
    /// The limit for the time that `run` returns, on an idle machine.
    pub goal: Option<Duration>,
    pub run: Steps,
}

/// The default scenarios. A client without the mechanism fails them however long the test waits.
pub const QUICK: [&str; 2] = ["udp-stops", "find-after-refusal"];

const BOTH: &[&str] = &["h3", "h2"];
const ALL: &[&str] = &["h3", "h2", "auto"];
/// For faults that do not concern TCP, or that are up to the kernel there.
const QUIC: &[&str] = &["h3", "auto"];

const ONE_NODE: &[IpAddr] = &[ipv4(1)];
const ONE_IPV6_NODE: &[IpAddr] = &[ipv6(1)];
const THREE_NODES: &[IpAddr] = &[ipv4(1), ipv4(2), ipv4(3)];
const THREE_IPV6_NODES: &[IpAddr] = &[ipv6(1), ipv6(2), ipv6(3)];

const SHORT_OUTAGE: Duration = Duration::from_millis(200);
const LONG_OUTAGE: Duration = Duration::from_secs(7);

/// A large message and a link on which it takes long.
#[derive(Clone, Copy)]
struct Slow {
    bytes: u64,
    bits_per_second: u64,
}

/// It takes 4 seconds, so a keep-alive that waits behind it is answered in time.
const SLOW: Slow = Slow { bytes: 1 << 20, bits_per_second: 2_000_000 };

/// The slowest come first.
pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("slow-up", BOTH, |run| a_large_message_arrives(run, Up).boxed_local()),
    Scenario::new("slow-down", BOTH, |run| a_large_message_arrives(run, Down).boxed_local()),
    Scenario::new("slow-leader-up", BOTH, |run| a_large_message_arrives(run, Up).boxed_local())
        .on(THREE_NODES),
    Scenario::new("slow-leader-down", BOTH, |run| a_large_message_arrives(run, Down).boxed_local())
        .on(THREE_NODES),
    Scenario::new("slow-follower-up", BOTH, |run| a_follower_forwards_a_slow_upload(run).boxed_local())
        .on(THREE_NODES),
    Scenario::new("restart-short-publisher", ALL, |run| a_publish_waits(run, SHORT_OUTAGE).boxed_local())
        .within(10),
    Scenario::new("restart-long-publisher", ALL, |run| a_publish_waits(run, LONG_OUTAGE).boxed_local())
        .within(10),
    Scenario::new("restart-idle-publisher", ALL, |run| a_stale_connection_is_replaced(run).boxed_local())
        .within(10),
    Scenario::new("restart-short-worker", ALL, |run| a_worker_resumes(run, SHORT_OUTAGE).boxed_local())
        .within(10),
    Scenario::new("restart-long-worker", ALL, |run| a_worker_resumes(run, LONG_OUTAGE).boxed_local())
        .within(10),
    Scenario::new("worker-killed", BOTH, |run| a_killed_worker_is_noticed(run).boxed_local()).within(1),
    Scenario::new("worker-killed-ipv6", &["h3"], |run| a_killed_worker_is_noticed(run).boxed_local())
        .on(ONE_IPV6_NODE)
        .within(1),
    Scenario::new("udp-stops", &["auto"], |run| a_job_moves_to_http2(run).boxed_local()),
    Scenario::new("mtu-1400-up", QUIC, |run| the_mtu_shrinks(run, Up, 1400).boxed_local()).within(10),
    Scenario::new("mtu-1400-down", QUIC, |run| the_mtu_shrinks(run, Down, 1400).boxed_local()).within(10),
    Scenario::new("mtu-1280-up", QUIC, |run| the_mtu_shrinks(run, Up, 1280).boxed_local()).within(10),
    Scenario::new("mtu-1280-down", QUIC, |run| the_mtu_shrinks(run, Down, 1280).boxed_local()).within(10),
    Scenario::new("mtu-1280-start", &["h3"], |run| the_mtu_is_small(run).boxed_local()).within(10),
    Scenario::new("mtu-1280-ipv6", &["h3"], |run| the_mtu_is_small(run).boxed_local())
        .on(ONE_IPV6_NODE)
        .within(10),
    Scenario::new("mtu-icmp-up", BOTH, |run| the_mtu_shrinks_with_icmp(run, Up).boxed_local()).within(10),
    Scenario::new("mtu-icmp-down", BOTH, |run| the_mtu_shrinks_with_icmp(run, Down).boxed_local()).within(10),
    Scenario::new("client-moves", ALL, |run| a_job_survives_a_new_address(run).boxed_local()),
    Scenario::new("forged-off-path", &["h3"], |run| a_job_survives_forged_icmp(run, OffPath).boxed_local()),
    Scenario::new("forged-on-path", &["h3"], |run| a_job_survives_forged_icmp(run, OnPath).boxed_local()),
    Scenario::new("find-ipv6", BOTH, |run| the_server_is_found(run).boxed_local()).on(ONE_IPV6_NODE),
    Scenario::new("find-learned-ipv6", BOTH, |run| learned_addresses_are_used(run).boxed_local())
        .on(THREE_IPV6_NODES),
    Scenario::new("find-after-refusal", ALL, |run| find_after(run, &REFUSING).boxed_local()),
    Scenario::new("find-after-silence", ALL, |run| find_after(run, &SILENT).boxed_local()),
    Scenario::new("find-after-ipv6", ALL, |run| find_after(run, &BAD_IPV6).boxed_local()),
    Scenario::new("find-after-ipv4", ALL, |run| find_after(run, &BAD_IPV4).boxed_local()).on(ONE_IPV6_NODE),
    Scenario::new("find-moved-name", ALL, |run| a_name_is_resolved_again(run).boxed_local()),
    Scenario::new("find-late-name", ALL, |run| a_name_may_resolve_late(run).boxed_local()),
    Scenario::new("find-no-proxy", BOTH, |run| proxy_variables_are_ignored(run).boxed_local()),
];

impl Scenario {
    const fn new(name: &'static str, transports: &'static [&'static str], run: Steps) -> Self {
        Self { name, transports, nodes: ONE_NODE, goal: None, run }
    }

    const fn on(self, nodes: &'static [IpAddr]) -> Self {
        Self { nodes, ..self }
    }

    const fn within(self, seconds: u64) -> Self {
        Self { goal: Some(Duration::from_secs(seconds)), ..self }
    }
}

async fn timed(action: impl Future<Output = ()>) -> Duration {
    let started = Instant::now();
    action.await;
    started.elapsed()
}

// Processes that die

/// From the server's return to the confirmation of a publish that began during the outage.
async fn a_publish_waits(mut run: Run<'_>, outage: Duration) -> Duration {
    let mut client = run.publisher().await;
    run.cluster.kill(0).await;
    client.begin_publish(1).await;
    sleep(outage).await;
    run.restart().await;
    let time = timed(client.until_published()).await;
    run.conclude(client).await;
    time
}

/// The first publish after a restart that the client slept through.
async fn a_stale_connection_is_replaced(mut run: Run<'_>) -> Duration {
    let mut client = run.publisher().await;
    run.cluster.kill(0).await;
    run.restart().await;
    let time = timed(client.publish(1)).await;
    run.conclude(client).await;
    time
}

/// From the server's return to the start of a new job, beside the one that kept running.
async fn a_worker_resumes(mut run: Run<'_>, outage: Duration) -> Duration {
    run.use_long_leases().await;
    let mut worker = run.worker().await;
    // This publish is written after the lease, so the kill cannot lose the lease.
    worker.publish(1).await;
    run.cluster.kill(0).await;
    sleep(outage).await;
    run.restart().await;
    let time = timed(run.pass_job(&mut worker, 1)).await;
    run.conclude(worker).await;
    time
}

/// From the kill until the queue has no consumer.
async fn a_killed_worker_is_noticed(run: Run<'_>) -> Duration {
    run.use_long_leases().await;
    let mut worker = run.worker().await;
    // A packet that the server still had to send or resend would reveal the kill without any probe.
    let sent = || run.network.counters(Down).offered_packets;
    eventually("a quiet link", async || {
        let before = sent();
        sleep(Duration::from_millis(300)).await;
        (sent() == before).then_some(())
    })
    .await;
    // The worst moment is right after a probe.
    let before = sent();
    eventually("the server's next packet", async || (sent() > before).then_some(())).await;
    sleep(Duration::from_millis(100)).await;
    worker.process.kill().await;
    let time = timed(run.until_jobs("no consumer", |stats| stats.consumers == 0)).await;
    // A worker that was only silent would keep its lease.
    run.until_jobs("the job to be ready again", |stats| stats.ready == 1).await;
    time
}

// Paths that change

/// A worker that is running job 1 over its preferred transport.
async fn settled_worker(run: &Run<'_>) -> Scripted {
    run.use_long_leases().await;
    let worker = run.worker().await;
    run.until_leased_over(if run.transport == "h2" { "h2" } else { "h3" }).await;
    worker
}

/// From the last UDP packet to the start of a new job, beside the one that kept running.
async fn a_job_moves_to_http2(run: Run<'_>) -> Duration {
    let mut worker = settled_worker(&run).await;
    run.network.shape(|shape| shape.drops_udp = true);
    let time = timed(run.pass_job(&mut worker, 1)).await;
    run.until_leased_over("h2").await;
    worker.publish(1).await;
    run.pass_job(&mut worker, 1).await;
    run.conclude(worker).await;
    time
}

/// How much longer a message takes if the MTU shrinks while it is on its way.
async fn the_mtu_shrinks(run: Run<'_>, direction: Direction, mtu: u16) -> Duration {
    const BYTES: u64 = 400_000;
    run.network.shape(|shape| (shape.bits_per_second, shape.queue_bytes) = (10_000_000, 125_000));
    let mut worker = settled_worker(&run).await;
    // The first message lets the sender discover the MTU of 1500, and open its congestion window.
    run.transfer(&mut worker, direction, BYTES).await;
    let usual = timed(run.transfer(&mut worker, direction, BYTES)).await;
    let before = run.delivered_bytes(direction);
    let shrink = async {
        run.until_delivered(direction, before + BYTES / 10).await;
        run.network.shape_one(direction, |shape| shape.mtu = mtu);
    };
    let (time, ()) = tokio::join!(timed(run.transfer(&mut worker, direction, BYTES)), shrink);
    // On a busy machine, that message may have been through before the change.
    run.transfer(&mut worker, direction, BYTES / 10).await;
    run.conclude(worker).await;
    time.saturating_sub(usual)
}

async fn the_mtu_shrinks_with_icmp(run: Run<'_>, direction: Direction) -> Duration {
    run.network.shape(|shape| shape.reports_mtu = true);
    the_mtu_shrinks(run, direction, 1400).await
}

/// From the client's first packet until a message of many packets has arrived in each direction.
async fn the_mtu_is_small(run: Run<'_>) -> Duration {
    const BYTES: u64 = 30_000;
    run.network.shape(|shape| shape.mtu = 1280);
    run.use_long_leases().await;
    run.add_job(BYTES).await;
    let mut worker = run.spawn(run.command(1));
    worker.begin_publish(BYTES).await;
    run.until_first_packet().await;
    let time = timed(async {
        worker.starts(1).await;
        worker.until_published().await;
    })
    .await;
    run.conclude(worker).await;
    time
}

/// From the change of the client's address to the start of a new job, beside the one that kept running.
async fn a_job_survives_a_new_address(run: Run<'_>) -> Duration {
    run.use_long_leases().await;
    let mut worker = run.worker().await;
    run.network.move_clients();
    let time = timed(run.pass_job(&mut worker, 1)).await;
    worker.publish(1).await;
    run.conclude(worker).await;
    time
}

/// A new job, after the server has been told for some seconds that the idle worker's port is closed. Only a
/// forger on the path, who could as well drop packets, may cost the worker its connection.
async fn a_job_survives_forged_icmp(run: Run<'_>, forger: Forger) -> Duration {
    let mut worker = settled_worker(&run).await;
    let peer = run.lease().await.unwrap().peer;
    run.network.shape_one(Down, |shape| shape.forger = forger);
    sleep(Duration::from_secs(5)).await;
    eventually("forged errors", async || (run.network.counters(Down).forged_errors >= 3).then_some(())).await;
    let time = timed(run.pass_job(&mut worker, 1)).await;
    if forger == OffPath {
        assert_eq!(run.lease().await.unwrap().peer, peer, "the worker had to connect again");
    }
    run.conclude(worker).await;
    time
}

// Slow links

impl Slow {
    fn apply(self, run: &Run<'_>) {
        // Half a second of queue, as in a cheap router.
        let queue_bytes = self.bits_per_second / 8 / 2;
        run.network.shape(|it| (it.bits_per_second, it.queue_bytes) = (self.bits_per_second, queue_bytes));
    }

    /// Headers and retransmissions need some room, but a second copy does not fit.
    fn assert_sent_once(self, run: &Run<'_>, direction: Direction) {
        let sent = run.delivered_bytes(direction);
        assert!(sent < self.bytes * 13 / 10, "{sent} bytes crossed the link for a message of {}", self.bytes);
    }
}

/// The whole transfer. Meanwhile job 1 goes on, and job 2 ends.
async fn a_large_message_arrives(run: Run<'_>, direction: Direction) -> Duration {
    let mut worker = run.worker().await;
    worker.starts(run.add_job(1).await).await;
    SLOW.apply(&run);
    let started = Instant::now();
    match direction {
        Up => worker.begin_publish(SLOW.bytes).await,
        Down => assert_eq!(run.add_job(SLOW.bytes).await, 3),
    }
    run.until_delivered(direction, SLOW.bytes / 8).await;
    worker.finish(2).await;
    match direction {
        Up => worker.until_published().await,
        Down => {
            worker.starts(3).await;
            worker.finish(3).await;
        }
    }
    let time = started.elapsed();
    SLOW.assert_sent_once(&run, direction);
    run.conclude(worker).await;
    time
}

/// The whole transfer. It is the client's first call, so the client does not know the leader yet.
async fn a_follower_forwards_a_slow_upload(mut run: Run<'_>) -> Duration {
    run.url = run.cluster.profile_of((run.cluster.leader().await + 1) % 3).url;
    SLOW.apply(&run);
    let mut client = run.spawn(run.command(0));
    client.begin_publish(SLOW.bytes).await;
    run.until_first_packet().await;
    let time = timed(client.until_published()).await;
    SLOW.assert_sent_once(&run, Up);
    run.conclude(client).await;
    time
}

// Finding the server

/// No server listens at these addresses, and their host says so.
const REFUSING: [IpAddr; 2] = [ipv4(2), ipv4(3)];
/// Nothing answers at this one.
const SILENT: [IpAddr; 1] = [ipv4(101)];
/// One without a route, one that refuses, and a silent one.
const BAD_IPV4: [IpAddr; 3] = [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), ipv4(2), ipv4(101)];
const BAD_IPV6: [IpAddr; 3] =
    [IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 9, 0, 0, 0, 0, 1)), ipv6(2), ipv6(101)];

/// From the client's first packet to the confirmation of a publish.
async fn the_server_is_found(run: Run<'_>) -> Duration {
    let mut client = run.spawn(run.command(0));
    client.begin_publish(1).await;
    run.until_first_packet().await;
    let time = timed(client.until_published()).await;
    run.conclude(client).await;
    time
}

/// Like [`the_server_is_found`], by a name that lists the server's address after the `bad` ones.
async fn find_after(mut run: Run<'_>, bad: &'static [IpAddr]) -> Duration {
    run.network.resolve(&[bad, &[run.cluster.address(0).ip()]].concat());
    run.use_host(HOST_NAME);
    the_server_is_found(run).await
}

/// A publish after the only node in the profile has stopped.
async fn learned_addresses_are_used(mut run: Run<'_>) -> Duration {
    let mut client = run.publisher().await;
    run.cluster.stop(0).await;
    let time = timed(client.publish(1)).await;
    run.conclude(client).await;
    time
}

/// A publish after the server has moved to another address, as a pod does. The old address is silent.
async fn a_name_is_resolved_again(mut run: Run<'_>) -> Duration {
    run.network.resolve(&[ipv4(1)]);
    run.use_host(HOST_NAME);
    let mut client = run.publisher().await;
    run.cluster.kill(0).await;
    run.network.remove_address(ipv4(1));
    run.cluster.configure(0, |setup| setup.listen(SocketAddr::new(ipv4(2), PORT)));
    run.restart().await;
    run.network.resolve(&[ipv4(2)]);
    let time = timed(client.publish(1)).await;
    run.conclude(client).await;
    time
}

/// From the moment that the name resolves to the confirmation of a publish that has been waiting for it.
async fn a_name_may_resolve_late(mut run: Run<'_>) -> Duration {
    run.use_host(HOST_NAME);
    let mut client = run.spawn(run.command(0));
    client.begin_publish(1).await;
    sleep(Duration::from_secs(4)).await;
    run.network.resolve(&[ipv4(1)]);
    let time = timed(client.until_published()).await;
    run.conclude(client).await;
    time
}

/// From the client's start to the confirmation of a publish.
async fn proxy_variables_are_ignored(mut run: Run<'_>) -> Duration {
    run.network.resolve(&[ipv4(1)]);
    run.use_host(HOST_NAME);
    let trap = run.network.as_client(|| TcpListener::bind("127.0.0.1:3128")).unwrap();
    trap.set_nonblocking(true).unwrap();
    let mut command = run.command(0);
    for name in ["http_proxy", "https_proxy", "all_proxy", "grpc_proxy"] {
        command.env(name, "http://127.0.0.1:3128").env(name.to_uppercase(), "http://127.0.0.1:3128");
    }
    for name in ["no_proxy", "no_grpc_proxy"] {
        command.env_remove(name).env_remove(name.to_uppercase());
    }
    let properties = ["http.proxy", "https.proxy", "socksProxy"]
        .map(|prefix| format!("-D{prefix}Host=127.0.0.1 -D{prefix}Port=3128"));
    command.env("JAVA_TOOL_OPTIONS", properties.join(" ")).env("NODE_USE_ENV_PROXY", "1");
    let mut client = run.spawn(command);
    let time = tokio::select! {
        time = timed(client.publish(1)) => time,
        _ = eventually("a publish", async || trap.accept().ok()) => panic!("the client used the proxy"),
    };
    assert!(trap.accept().is_err(), "the client used the proxy");
    run.conclude(client).await;
    time
}
