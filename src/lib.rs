//! BBQ: a durable message queue over gRPC on HTTP/3.
//!
//! From the wire inwards, a call passes through [`transport`], [`middleware`], [`service`] and [`broker`],
//! and then reaches the `bbq_engine` and `bbq_store` crates. [`server`] assembles these parts.
//! `tests/layers.rs` says which module may depend on which.

mod body;
pub mod broker;
pub mod cli;
pub mod cluster;
pub mod config;
pub mod disconnect;
#[cfg(test)]
mod docgen;
pub mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod limits;
pub mod metric_specs;
pub mod middleware;
pub mod raft;
pub mod reason;
pub mod server;
pub mod service;
pub mod sqs;
pub mod telemetry;
pub mod transport;
pub mod web;
