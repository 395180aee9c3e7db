//! `make bench-network`: HTTP/3 against HTTP/2 across links with delay and loss. `bbq-scenarios mixed` is
//! the client, so the figures do not depend on how this test was compiled.
//!
//! `BBQ_NETWORK_CHART` names the SVG file to write, and selects the full run. Without it, one link is
//! measured briefly, which keeps the benchmark working. `BBQ_NETWORK_SECONDS` is the length of each upload
//! in the full run, 9 by default.

mod report;

use std::time::Duration;

use bbq_harness::command::binary;
use bbq_harness::pages::tool;
use bbq_harness::{Process, Server, env_number, eventually};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::namespaces::{Direction, Network, ipv4};

const ROUND_TRIPS_MS: [u32; 3] = [1, 20, 100];
const LOSSES_PERCENT: [u32; 3] = [0, 1, 3];
const MBIT_PER_SECOND: u32 = 100;
/// How long the queue before the bottleneck is.
const QUEUE_MS: u32 = 25;

/// The loss applies to each direction.
#[derive(Clone, Copy)]
struct Link {
    round_trip_ms: u32,
    loss_percent: u32,
}

#[derive(Clone, Copy)]
struct Contender {
    name: &'static str,
    /// TCP's congestion control, or `None` for HTTP/3.
    tcp: Option<&'static str>,
}

const CONTENDERS: [Contender; 3] = [
    Contender { name: "HTTP/3", tcp: None },
    Contender { name: "HTTP/2, CUBIC", tcp: Some("cubic") },
    Contender { name: "HTTP/2, BBR", tcp: Some("bbr") },
];

#[derive(Clone, Copy)]
struct Latency {
    p50_ms: f64,
    p99_ms: f64,
}

#[derive(Clone, Copy)]
struct Figures {
    /// The traffic on the link during the uploads, headers included. On a bad link few uploads finish, so
    /// counting confirmations would be too coarse.
    mbit_per_second: f64,
    alone: Latency,
    beside_uploads: Latency,
}

/// One link's figures, in the order of [`CONTENDERS`].
type Row = (Link, [Figures; 3]);

#[test]
fn http3_and_http2_are_compared_across_a_link() {
    let chart = std::env::var_os("BBQ_NETWORK_CHART");
    let seconds = env_number("BBQ_NETWORK_SECONDS").unwrap_or(9);
    let with_each_loss =
        |round_trip_ms| LOSSES_PERCENT.map(|loss_percent| Link { round_trip_ms, loss_percent });
    let (links, length) = match chart {
        Some(_) => (ROUND_TRIPS_MS.map(with_each_loss).concat(), Duration::from_secs(seconds)),
        None => (vec![Link { round_trip_ms: 20, loss_percent: 0 }], Duration::from_millis(400)),
    };
    let run = |link: Link, contender: Contender| {
        Network::run(async move |network: &Network| measure(network, link, contender, length).await).unwrap()
    };
    let rows: Vec<Row> = links.iter().map(|&link| (link, CONTENDERS.map(|it| run(link, it)))).collect();
    println!("\n{}", report::table(&rows));
    let svg = report::chart(&rows);
    if let Some(path) = chart {
        std::fs::write(path, svg).unwrap();
    }
    for (link, figures) in rows {
        let is_plausible = |it: &Figures| it.alone.p50_ms >= f64::from(link.round_trip_ms);
        assert!(figures.iter().all(is_plausible), "a publish did not cross the link");
    }
}

async fn measure(network: &Network, link: Link, contender: Contender, length: Duration) -> Figures {
    if let Some(algorithm) = contender.tcp {
        let chosen = network.set_congestion_control(algorithm);
        chosen.unwrap_or_else(|error| panic!("the kernel lacks the module tcp_{algorithm}: {error}"));
    }
    network.shape(|shape| {
        shape.delay = Duration::from_millis(link.round_trip_ms.into()) / 2;
        shape.loss = f64::from(link.loss_percent) / 100.0;
        shape.bits_per_second = u64::from(MBIT_PER_SECOND) * 1_000_000;
        shape.queue_bytes = shape.bits_per_second / 8 * u64::from(QUEUE_MS) / 1000;
    });
    let server = network.server_at(ipv4(1)).start().await;
    let alone = latency_of(network.as_client(|| spawn_client(&server, contender, 0, length / 2))).await;

    let delivered = || network.counters(Direction::Up).delivered_bytes;
    let before = delivered();
    let client = network.as_client(|| spawn_client(&server, contender, 4, length));
    eventually("the client's first packet", async || (delivered() > before).then_some(())).await;
    // Connecting and slow start are left out.
    sleep(length / 4).await;
    let before = delivered();
    let started = Instant::now();
    sleep(length * 3 / 4).await;
    let megabits = f64::from(u32::try_from(delivered() - before).unwrap()) * 8e-6;
    let mbit_per_second = megabits / started.elapsed().as_secs_f64();
    Figures { mbit_per_second, alone, beside_uploads: latency_of(client).await }
}

fn spawn_client(server: &Server, contender: Contender, uploads: u32, length: Duration) -> Process {
    let uploads = uploads.to_string();
    let length = format!("{}ms", length.as_millis());
    let mut client = binary(&tool("scenarios"));
    client.args(["mixed", "--json", "--uploads", &uploads, "--duration", &length]);
    client.arg("--profile").arg(server.profile_path()).args(contender.tcp.map(|_| "--http2"));
    Process::spawn(client)
}

async fn latency_of(mut client: Process) -> Latency {
    assert!(client.wait().await.success(), "bbq-scenarios mixed failed");
    let report: Value = serde_json::from_str(&client.stdout.text()).unwrap();
    let [p50_ms, p99_ms] = ["small_p50_us", "small_p99_us"].map(|key| report[key].as_f64().unwrap() / 1000.0);
    Latency { p50_ms, p99_ms }
}
