//! Helpers for tests that run the `bbq` binary over real sockets.
//!
//! No helper sleeps for a guessed time. Each waits for its condition and panics after [`TIMEOUT`], showing
//! the output so far.

#![allow(dead_code, unused_imports, reason = "each test uses a part")]
#![allow(clippy::must_use_candidate, reason = "test code")]

pub mod authority;
pub mod bulk;
pub mod command;
pub mod issuer;
pub mod memory;
pub mod network;
pub mod notices;
pub mod pages;
pub mod ports;
pub mod process;
pub mod raw;
pub mod resource_usage;
pub mod scale;
pub mod server;
pub mod state_hashes;
pub mod waiting;

pub use command::{Cli, Output, bbq, bbq_path};
pub use process::Process;
pub use scale::{is_acceptance, scaled};
pub use server::{Server, Setup};
pub use waiting::{TIMEOUT, eventually, within};

/// Reads a numeric environment variable. Panics if it is set to anything else.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}, it must be a number")))
}
