//! The soak test: under sustained churn, the server's memory, descriptors, threads and disk use level off.
//!
//! `BBQ_SOAK_MINUTES` sets the duration (default: about 20 seconds). `BBQ_SOAK_CHART` names a file for a
//! chart of the samples. At the end the queues are drained, and no connection or stream may remain.

mod chart;
mod plateau;

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use bbq_client::{Client, Transport};
use bbq_harness::resource_usage::ResourceUsage;
use bbq_harness::workload::{self, Actor, Pace, Remote, Tally, Wave, Workload};
use bbq_harness::{Server, Setup, TIMEOUT, env_number, eventually};
use chart::Panel;
use plateau::{Tolerance, Trend, trend};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::rig;

/// The parameters of a run.
struct Soak {
    length: Duration,
    wave: Duration,
    /// Each has its own queues.
    workloads: u32,
    pace: Pace,
    args: &'static [&'static str],
    /// The growth that counts as noise, in KiB: resident memory, journal, state files.
    slack_kib: [f64; 3],
}

/// One measurement of the server.
struct Sample {
    minutes: f64,
    vitals: ResourceUsage,
    /// The backlog over all queues.
    messages: u64,
    stored_kib: u64,
    streams: u64,
}

/// The limit on tokio's blocking threads, which come on top of one worker per CPU.
const BLOCKING_THREADS_MAX: u64 = 16;

/// Events that a run must have produced to count as churn.
const CHURN: [&str; 8] =
    ["confirmed", "acked", "nacked", "streams", "pauses", "transactions", "dead letters", "backups"];

/// A series' name, unit and accessor.
type Series = (&'static str, &'static str, fn(&Sample) -> u64);

const SERIES: [Series; 5] = [
    ("resident memory", "MiB", |sample| sample.vitals.resident_kib / 1024),
    ("descriptors", "", |sample| sample.vitals.descriptors),
    ("threads", "", |sample| sample.vitals.threads),
    ("journal on disk", "MiB", |sample| sample.vitals.journal_kib / 1024),
    ("state files on disk", "MiB", |sample| sample.vitals.state_kib / 1024),
];

impl Soak {
    fn short() -> Self {
        Self {
            length: Duration::from_secs(20),
            wave: Duration::from_secs(3),
            workloads: 2,
            pace: Pace { slowdown: 20, batch: 12, backlog: 40, ..Pace::FULL },
            args: &[
                "--set",
                "store.checkpoint_interval_ms=250",
                "--set",
                "store.segment_bytes=1048576",
                "--set",
                "memory=256MiB",
                "--set",
                "store.compaction_bytes=4194304",
                "--set",
                "store.compaction_interval_ms=1000",
            ],
            slack_kib: [48.0, 8.0, 64.0].map(|mib| mib * 1024.0),
        }
    }

    fn long(minutes: u64) -> Self {
        Self {
            length: Duration::from_secs(60 * minutes),
            wave: Duration::from_secs(60),
            workloads: 4,
            pace: Pace { slowdown: 50, backlog: 1000, ..Pace::FULL },
            args: &[],
            slack_kib: [48.0, 128.0, 64.0].map(|mib| mib * 1024.0),
        }
    }

    async fn start(&self, server: &Server) -> (Vec<Actor<Remote>>, JoinSet<()>) {
        let mut actors = Vec::new();
        let mut tasks = Vec::new();
        for (number, transport) in
            (0..self.workloads).zip([Transport::Http3, Transport::Http2].into_iter().cycle())
        {
            // Some backlogs rise while others fall.
            let wave = Some(Wave { started: Instant::now() + self.wave / 8 * number, length: self.wave });
            // With a long retention, the stored ids would look like a leak.
            let pace = Pace { wave, retention_ms: 30_000, ..self.pace };
            let link =
                Remote::new(&server.profile(), transport, number.into()).prefixed(&format!("w{number}-"));
            let actor = Arc::new(Workload::new(pace)).over(link);
            workload::create_queues(&actor).await.unwrap();
            tasks.extend(workload::clients(&actor).into_iter().chain(workload::admins(&actor)));
            actors.push(actor);
        }
        tasks.push(workload::backups(&actors[0]));
        (actors, tasks.into_iter().collect())
    }

    fn tolerance(&self, name: &str) -> Tolerance {
        let [memory, journal, state] = self.slack_kib.map(|kib| kib / 1024.0);
        let (relative, absolute) = match name {
            "resident memory" => (0.2, memory),
            "journal on disk" => (0.2, journal),
            "state files on disk" => (0.2, state),
            // Connections and blocking threads fluctuate. The end of the test checks descriptors strictly.
            _ => (0.1, 24.0),
        };
        Tolerance { relative, absolute }
    }
}

async fn take_sample(server: &Server, client: &Client, started: Instant) -> Sample {
    let queues = client.all_queues("").await.expect("the server answers");
    let sum = |value_of: fn(&bbq_client::proto::QueueStats) -> u64| {
        queues.iter().filter_map(|queue| queue.stats.as_ref()).map(value_of).sum()
    };
    let vitals = ResourceUsage::of(server.process.pid(), &server.data()).await;
    assert_eq!(vitals.blobs, 0, "sled must not create blobs of its own");
    let workers = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let bound = u64::try_from(workers).expect("few CPUs") + BLOCKING_THREADS_MAX;
    assert!(vitals.tokio_threads <= bound, "{} tokio threads, limit {bound}", vitals.tokio_threads);
    Sample {
        minutes: started.elapsed().as_secs_f64() / 60.0,
        vitals,
        messages: sum(workload::depth),
        stored_kib: sum(|stats| stats.bytes) / 1024,
        streams: sum(|stats| stats.consumers),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_under_churn_levels_off() {
    let soak = env_number("BBQ_SOAK_MINUTES").map_or_else(Soak::short, Soak::long);
    let mut server = Setup::new().args(soak.args).start().await;
    let client = server.client_over(Transport::Http2).await;
    let started = Instant::now();
    let mut samples = vec![take_sample(&server, &client, started).await];
    let (actors, tasks) = soak.start(&server).await;
    let mut tally = Tally::default();
    let mut ticks = tokio::time::interval(soak.wave / 15);
    // A busy machine may need extra time until every kind of event has occurred.
    while started.elapsed() < soak.length
        || started.elapsed() < soak.length + TIMEOUT && tally.missing(&CHURN).is_some()
    {
        ticks.tick().await;
        actors.iter().for_each(|actor| tally.add_events(&actor.workload.history.take_events()));
        samples.push(take_sample(&server, &client, started).await);
    }
    draw(&samples);
    println!("soak: {tally}");
    assert_eq!(tally.missing(&CHURN), None);
    let failures = report(&soak, &samples);

    rig::end(tasks).await;
    for actor in actors {
        workload::drain(&actor).await.unwrap();
        assert_eq!(actor.link.unexpected.get(), None);
    }
    let before = samples[0].vitals.descriptors;
    eventually("connections, streams and consumers are gone", async || {
        let sample = take_sample(&server, &client, started).await;
        (sample.streams == 0 && sample.vitals.descriptors <= before + 4).then_some(())
    })
    .await;
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(server.stop().await.success());
}

/// Prints the trend of each series, and returns a message for each that is still growing.
fn report(soak: &Soak, samples: &[Sample]) -> Vec<String> {
    let mut failures = Vec::new();
    for (name, unit, value_of) in SERIES {
        let series: Vec<_> = samples.iter().map(|sample| (sample.minutes, float(value_of(sample)))).collect();
        let trend = trend(&series, soak.wave.as_secs_f64() / 60.0);
        let Trend { level, growth, highest } = trend;
        let line =
            format!("{name}: peaks of {level:.0} {unit}, {growth:+.1} in the run, {highest:.0} at most");
        println!("soak: {line}");
        if !trend.is_plateau(soak.tolerance(name)) {
            failures.push(format!("still growing: {line}"));
        }
    }
    failures
}

fn draw(samples: &[Sample]) {
    let Some(path) = std::env::var_os("BBQ_SOAK_CHART") else { return };
    let stored: [Series; 2] =
        [("messages", "", |sample| sample.messages), ("stored", "MiB", |sample| sample.stored_kib / 1024)];
    let panel = |(name, unit, value_of): Series| Panel {
        title: format!("{name} {unit}"),
        samples: samples.iter().map(|sample| (sample.minutes, float(value_of(sample)))).collect(),
    };
    let panels: Vec<_> = stored.into_iter().chain(SERIES).map(panel).collect();
    std::fs::write(&path, chart::draw(&panels)).expect("BBQ_SOAK_CHART names a file that can be written");
}

fn float(value: u64) -> f64 {
    f64::from(u32::try_from(value).unwrap_or(u32::MAX))
}

#[test]
fn trend_distinguishes_leaks_from_waves_and_noise() {
    let tolerance = Tolerance { relative: 0.2, absolute: 10.0 };
    let series = |value: &dyn Fn(f64) -> f64| {
        (0..600).map(f64::from).map(|t| (t / 20.0, value(t / 20.0))).collect::<Vec<_>>()
    };
    let wave = |t: f64| 100.0 + 80.0 * (t * std::f64::consts::TAU / 1.5).sin() + (t * 977.0).sin() * 15.0;
    let is_plateau = |value: &dyn Fn(f64) -> f64| trend(&series(value), 1.5).is_plateau(tolerance);
    assert!(is_plateau(&wave), "waves and noise");
    assert!(is_plateau(&|t| wave(t) * (1.0 - (-t).exp())), "warm-up from zero");
    assert!(is_plateau(&|t| if (20.0..20.5).contains(&t) { 1000.0 } else { wave(t) }), "one outlier");
    assert!(is_plateau(&|t| wave(t) - t), "a decline");
    assert!(!is_plateau(&|t| wave(t) + 4.0 * t), "a leak");
    assert!(!is_plateau(&|t| wave(t) + 15.0 * (t / 3.0).floor()), "a leak in steps");
    assert!(!is_plateau(&|t| wave(t) * 1.02_f64.powf(t)), "an exponential leak");
}
