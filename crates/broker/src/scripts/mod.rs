//! The behaviour of the engine and the dispatcher, written as scripts.
//!
//! [`crate::interpreter`] defines the script language. `tests/simulation/engine_model` generates random scripts
//! in the same language.

mod admin;
mod crashes;
mod deadlines;
mod delays_and_expiry;
mod dispatch;
mod forgotten_ids;
mod leases;
mod ordering;
mod publish;
mod queue_delay;
mod restarts;
mod retries;
mod topics;
