//! Observability: logs, metrics, traces, the audit log and health checks.
//!
//! This module knows nothing about queues. Other code reports through `tracing`, `metrics` and
//! [`operations::Readiness`].

pub mod audit;
mod lines;
pub mod logs;
pub mod metrics;
pub mod operations;
pub mod traces;
