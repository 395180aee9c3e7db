//! Attacks on a real server. During each, a well-behaved client must be served, within 256 MiB of memory.
//!
//! Attacks run one at a time, each against its own server, and print that client's latency next to its
//! baseline. `BBQ_HOSTILE=full` (`make hostile`) scales them up tenfold. `BINARY=...` selects another build
//! to attack, for example one without a fix.

mod bursts;
mod callers;
mod cancel_storm;
mod consumers;
mod descriptors;
mod followers;
mod forged_tokens;
mod garbage;
mod h1;
mod h2;
mod h2_streams;
mod h3_streams;
mod handshakes;
mod json;
mod loads;
mod malformed;
mod operations;
mod probe;
mod publishers;
mod shares;
mod unauthenticated;

use std::sync::LazyLock;

use bbq_client::proto::{Grant, Permission, QueueSettings};
use bbq_harness::memory::MemoryLimit;
use bbq_harness::raw::Raw;
use bbq_harness::resource_usage::ResourceUsage;
use bbq_harness::{Server, Setup, eventually};
use probe::Probe;
use tokio::sync::Mutex;

/// Serializes the attacks, which would otherwise distort each other's measurements.
static EXCLUSIVE: LazyLock<Mutex<()>> = LazyLock::new(|| Mutex::new(()));

/// The memory in which the server must survive every attack, in MiB.
const MEMORY_MIB: u64 = 256;

/// The factor by which attacks are scaled: 10 in the long run, otherwise 1.
pub fn scale() -> usize {
    match std::env::var("BBQ_HOSTILE").as_deref() {
        Ok("full") => 10,
        Ok(_) | Err(_) => 1,
    }
}

/// Runs `attacker` against a new server while the probe uses it. The value that `attacker` returns, such as
/// open connections, is kept alive for ten more rounds of the probe.
pub async fn attack<T>(name: &str, args: &[&str], attacker: impl AsyncFnOnce(&Server) -> T) {
    attack_on(Setup::new().args(args), name, attacker).await;
}

/// Like `attack`, with a custom server setup.
pub async fn attack_on<T>(setup: Setup, name: &str, attacker: impl AsyncFnOnce(&Server) -> T) {
    let _exclusive = EXCLUSIVE.lock().await;
    // The attacker opens more connections than the server keeps.
    let _ = bbq_transport::descriptors::raise_limit();
    let limit = MemoryLimit::new(MEMORY_MIB);
    let mut server = limit.apply(setup).start().await;
    let baseline = Probe::start(&server).await;
    baseline.rounds(60).await;
    let baseline = baseline.finish().await;
    let probe = Probe::start(&server).await;
    let held = attacker(&server).await;
    probe.rounds(10).await;
    drop(held);
    let measured = probe.finish().await;
    println!(
        "{name}: p99 {:.1} ms (baseline {:.1} ms, {:.1}x), max {:.1} ms, {} calls; peak {} MiB",
        measured.p99(),
        baseline.p99(),
        measured.p99() / baseline.p99(),
        measured.longest(),
        measured.calls(),
        limit.check(&mut server),
    );
    assert!(server.stop().await.success(), "{name}: unclean shutdown: {}", server.log());
}

/// How much the store's cache may still grow after two rounds of a small attack.
const CACHE_KIB: u64 = 16 << 10;

/// Runs `round` ten times. Resident memory must then settle within 10 % (or `CACHE_KIB`, if that is more) of
/// its value after the second round.
pub async fn rounds(server: &Server, round: impl AsyncFn()) {
    let resident_kib = async || ResourceUsage::of(server.process.pid(), &server.data()).await.resident_kib;
    round().await;
    round().await;
    let second = resident_kib().await;
    for _ in 3..=10 {
        round().await;
    }
    println!("resident after two rounds: {second} KiB, after ten: {} KiB", resident_kib().await);
    let limit = second + (second / 10).max(CACHE_KIB);
    let what = format!("resident memory is at most {limit} KiB, after {second} KiB in round two");
    eventually(&what, async || (resident_kib().await <= limit).then_some(())).await;
}

/// Creates `queue` and a token for all queues with that prefix. Returns a client and the token's secret.
pub async fn tenant(server: &Server, queue: &str) -> (Raw, String) {
    let admin = server.client().await;
    admin.create_queue(queue, QueueSettings::default()).await.unwrap();
    let grant =
        |permission: Permission| Grant { permission: permission.into(), queue_pattern: format!("{queue}*") };
    let grants = [Permission::Publish, Permission::Consume, Permission::Manage].map(grant);
    let (_, secret) = admin.create_token(queue, grants.into(), None).await.unwrap();
    (Raw::with_token(server, &secret).await, secret)
}
