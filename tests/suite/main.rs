//! The tests of the `bbq` binary that `cargo test` runs. They need no root, and no tool but `sh` and `cc`.
//!
//! They are one executable, because Cargo runs executables one after another.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod cli;
mod client;
mod cluster;
mod declaring;
mod docs;
mod imports;
mod server;
