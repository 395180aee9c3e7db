//! The server with programs that are not part of this workspace: the clients of every language, a browser and
//! third-party tools.
//!
//! `make test-interop` installs them and runs these tests, and needs root. It leaves the modules named `slow`
//! to `make test-full`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod bench_network;
mod browser;
mod clients;
mod namespaces;
mod other_languages;
mod tools;
