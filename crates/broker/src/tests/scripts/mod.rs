//! The behaviour of queues as a client sees it, written as scripts that run against a real broker.
//!
//! [`crate::tests::interpreter`] defines the script language.

mod admin;
mod clock_steps;
mod crashes;
mod deadlines;
mod delays_and_expiry;
mod dispatch;
mod error_notes;
mod fairness;
mod forgotten_ids;
mod holds;
mod independent;
mod jobs;
mod leases;
mod limits;
mod max_in_flight;
mod ordering;
mod plain_streams;
mod planned_changes;
mod publish;
mod queue_delay;
mod restarts;
mod retries;
mod topics;
