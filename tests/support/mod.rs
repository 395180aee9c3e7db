//! The real binary over real sockets: servers, commands, and waiting for what they do.
//!
//! Nothing here sleeps until something has probably happened: everything waits for the thing itself, and gives up after
//! [`LONG`] with all that it saw.

#![allow(dead_code, unused_imports, reason = "each test uses a part")]
#![allow(clippy::must_use_candidate, reason = "test code")]

pub mod authority;
pub mod bulk;
pub mod command;
pub mod issuer;
pub mod notices;
pub mod pages;
pub mod ports;
pub mod process;
pub mod raw;
pub mod server;
pub mod state_hashes;
pub mod vitals;
pub mod waiting;

pub use command::{Cli, Output, bbq};
pub use process::Process;
pub use server::{Server, Setup};
pub use waiting::{LONG, eventually, within};

/// Whether slow tests run whole, as in `make acceptance`. Otherwise each runs a small case.
pub fn is_acceptance() -> bool {
    std::env::var_os("BBQ_ACCEPTANCE").is_some()
}

/// A number from the environment.
pub fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}, it must be a number")))
}
