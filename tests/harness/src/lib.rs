//! What the Rust tests and the benchmarks share: a launcher for the `bbq` binary and for clusters of it, raw
//! clients, a relay, a workload, and the checker of the history that the workload records.
//!
//! No helper sleeps for a guessed time. Each waits for its condition and panics after [`TIMEOUT`], showing
//! the output so far.
//!
//! This crate depends on none of the server's, so any of them can use it in its tests.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

pub mod authority;
pub mod bulk;
pub mod cluster;
pub mod command;
pub mod frames;
pub mod history;
pub mod issuer;
pub mod jobs;
pub mod memory;
pub mod pages;
pub mod ports;
pub mod process;
pub mod raw;
pub mod relay;
pub mod resource_usage;
pub mod server;
pub mod state_hashes;
pub mod waiting;
pub mod wire_h1;
pub mod wire_h3;
pub mod workload;

use std::path::Path;

pub use command::{Cli, Output, bbq, bbq_path};
pub use process::Process;
pub use server::{Server, Setup};
pub use waiting::{TIMEOUT, eventually, within};

/// The root of the repository.
pub fn root() -> &'static Path {
    let manifest_directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    manifest_directory.ancestors().nth(2).expect("this crate is in tests/harness")
}

/// Reads a numeric environment variable. Panics if it is set to anything else.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}, it must be a number")))
}

/// Whether tests that repeat one check run at full size, as in `make test-full` and the long runs.
pub fn is_acceptance() -> bool {
    std::env::var_os("BBQ_ACCEPTANCE").is_some()
}

/// Returns `full` if [`is_acceptance`], and otherwise `small`.
pub fn scaled<T>(small: T, full: T) -> T {
    if is_acceptance() { full } else { small }
}
