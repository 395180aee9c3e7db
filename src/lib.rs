//! BBQ: a durable message queue over gRPC on HTTP/3.
//!
//! A call passes through [`transport`], [`middleware`] and [`service`] to the [`broker`], which applies it to
//! the state machine ([`bbq_engine`]) and appends it to the journal ([`bbq_store`]), replicated by [`raft`].
//! [`server`] assembles these parts. See `docs/architecture.md`.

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
