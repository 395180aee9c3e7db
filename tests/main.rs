//! The black-box tests, linked into one binary. CONTRIBUTING.md describes each module.
//!
//! `histories` and `transport` are separate binaries, because they run the store and the listeners in
//! process.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod bench_network;
mod clients;
mod cluster;
mod corpora;
mod hostile;
mod kills;
mod links;
mod migration_guide;
mod powerloss;
mod server;
mod simulation;
mod soak;

// Shared by the tests.
#[allow(dead_code, clippy::cast_possible_truncation, reason = "shared with the tests of the transport")]
#[path = "transport/support/frames.rs"]
mod frames;
mod history;
#[allow(dead_code, reason = "shared with the tests of the transport")]
#[path = "transport/support/relay.rs"]
mod relay;
mod rig;
mod support;
mod wire_h3;
mod workload;
