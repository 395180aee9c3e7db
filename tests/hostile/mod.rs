//! Peers that mean harm, against the real server: while each does its worst, a client that behaves is served, the server stays
//! small, and whoever asks for too much is cut off.
//!
//! `BBQ_HOSTILE=full` (`make hostile`) multiplies the attacks by ten. One attack runs at a time: each has a server of its own,
//! and what it does to a client's latency is printed beside that client's latency in peace. `BINARY=...` names another
//! build's binary to attack, such as one without a fix.

mod callers;
mod calls;
mod cancel_storm;
mod consumers;
mod descriptors;
mod followers;
mod forgers;
mod garbage;
mod h2;
mod h2_streams;
mod handshakes;
mod meter;
mod operations;
mod publishers;
mod shares;
mod streams;

use std::sync::LazyLock;

use bbq_client::proto::{Grant, Permission, QueueSettings};
use meter::Meter;
use tokio::sync::Mutex;

use crate::support::raw::Raw;
use crate::support::vitals::Vitals;
use crate::support::{Server, Setup, eventually};

/// One attack at a time: they would measure one another.
static ALONE: LazyLock<Mutex<()>> = LazyLock::new(|| Mutex::new(()));

/// The server's resident memory must stay below this, whatever is done to it. It is 60 to 90 MiB in peace. The long run has a million
/// messages leased at once, and those are allowed: they take 330 MiB.
pub fn resident_max_kib() -> u64 {
    if scale() == 1 { 512 << 10 } else { 1 << 20 }
}

/// How many times as much the long run does.
pub fn scale() -> usize {
    match std::env::var("BBQ_HOSTILE").as_deref() {
        Ok("full") => 10,
        Ok(_) | Err(_) => 1,
    }
}

/// Runs an attack against a server of its own while a client uses it as it should. What `harm` returns goes on until that client
/// has been served for a while more.
pub async fn attack<T>(name: &str, args: &[&str], harm: impl AsyncFnOnce(&Server) -> T) {
    attack_on(Setup::new().args(args), name, harm).await;
}

/// The same against a server that is started in a way of its own.
pub async fn attack_on<T>(setup: Setup, name: &str, harm: impl AsyncFnOnce(&Server) -> T) {
    let _alone = ALONE.lock().await;
    // Of these processes, this one has the most connections open.
    let _ = bbq::transport::descriptors::raise_limit();
    let mut server = setup.start().await;
    let peace = Meter::start(&server).await;
    peace.rounds(60).await;
    let peace = peace.finish().await;
    let meter = Meter::start(&server).await;
    let held = harm(&server).await;
    meter.rounds(10).await;
    drop(held);
    let seen = meter.finish().await;
    println!(
        "{name}: p99 {:.1} ms (in peace {:.1} ms, {:.1} times), longest {:.1} ms, {} calls; resident {} MiB at most",
        seen.p99(),
        peace.p99(),
        seen.p99() / peace.p99(),
        seen.longest(),
        seen.calls(),
        seen.resident_kib >> 10,
    );
    assert!(
        seen.resident_kib < resident_max_kib(),
        "{name}: the server grew to {} MiB, the bound is {} MiB",
        seen.resident_kib >> 10,
        resident_max_kib() >> 10
    );
    assert!(server.stop().await.success(), "{name}: it ends in order: {}", server.log());
}

/// What the store's cache may still take after two rounds of a small attack.
const CACHE_KIB: u64 = 16 << 10;

/// Does the same ten times, after which the server must weigh no more than 10 % above what it weighed after the second time.
pub async fn rounds(server: &Server, round: impl AsyncFn()) {
    let weigh = async || Vitals::of(server.process.pid(), &server.data()).await.resident_kib;
    round().await;
    round().await;
    let second = weigh().await;
    for _ in 3..=10 {
        round().await;
    }
    println!("resident after two rounds: {second} KiB, after ten: {} KiB", weigh().await);
    let most = second + (second / 10).max(CACHE_KIB);
    let what = format!("it weighs no more than {most} KiB, after {second} KiB in the second round");
    eventually(&what, async || (weigh().await <= most).then_some(())).await;
}

/// Somebody else's queue, with calls that carry a token for queues whose names begin like it; and that token.
pub async fn stranger(server: &Server, queue: &str) -> (Raw, String) {
    let admin = server.client().await;
    admin.create_queue(queue, QueueSettings::default()).await.unwrap();
    let grant =
        |permission: Permission| Grant { permission: permission.into(), queue_pattern: format!("{queue}*") };
    let grants = [Permission::Publish, Permission::Consume, Permission::Manage].map(grant);
    let (_, secret) = admin.create_token(queue, grants.into(), None).await.unwrap();
    (Raw::with_token(server, &secret).await, secret)
}
