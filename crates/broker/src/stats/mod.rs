//! What the leader observes about its queues, for metrics, watch streams, charts and explanations.
//!
//! `activity`, `latency`, `recent` and `removals` record what commands did, and `history` keeps an hour of counts.
//! `snapshots` and `gauges` publish them.
//!
//! Invariant: none of this is replicated, and no command depends on it.

pub(crate) mod activity;
pub(crate) mod gauges;
pub(crate) mod history;
pub(crate) mod latency;
pub(crate) mod queue_view;
pub(crate) mod recent;
pub(crate) mod removals;
pub(crate) mod requests;
pub(crate) mod snapshots;
