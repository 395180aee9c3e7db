//! BBQ: a durable message queue over gRPC on HTTP/3.
//!
//! A call arrives through `bbq_transport` at the router of [`cluster`], which a follower uses to forward it. On
//! the leader or a single server, it passes the tower layers of [`middleware`], and reaches a handler in
//! [`service`], which hands it to `bbq_broker`. [`server`] assembles these parts from the [`config`], and
//! [`cluster`] connects several servers. [`cli`] has the commands that run or repair a server.

pub mod cli;
pub mod cluster;
pub mod config;
#[cfg(test)]
mod docgen;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
pub mod middleware;
pub mod server;
pub mod service;
