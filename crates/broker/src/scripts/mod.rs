//! The behaviour of the engine and the dispatcher, written as scripts.
//!
//! [`harness`] defines the script language. `tests/histories` generates random scripts in the same language.

mod admin;
mod crashes;
mod deadlines;
mod delays_and_expiry;
mod dispatch;
mod forgotten_ids;
mod harness;
mod leases;
mod ordering;
mod publish;
mod queue_delay;
mod restarts;
mod retries;
mod topics;
