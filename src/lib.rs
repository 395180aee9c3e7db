//! BBQ: a durable message queue over gRPC on HTTP/3.
//!
//! From the wire inwards: [`transport`], [`middleware`], [`service`], [`broker`], [`leader`], [`engine`] and [`store`], joined by
//! [`server`]. `docs/architecture.md` says who may know whom.

mod body;
pub mod broker;
pub mod cli;
pub mod cluster;
pub mod config;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod limits;
pub mod middleware;
pub mod raft;
pub mod reason;
pub mod server;
pub mod service;
pub mod telemetry;
pub mod transport;
pub mod web;
