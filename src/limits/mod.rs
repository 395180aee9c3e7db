//! Limits on resources that several callers share.
//!
//! All of them except quotas follow the rule of [`bbq_types::FairShare`]: an owner may hold at most as much
//! as it leaves free. `semaphore` applies it to requests and bytes in flight, and `slots` to connections
//! and unauthenticated calls, which can be evicted. `usage` counts what each caller keeps in the broker's
//! memory. `quotas` enforces the fixed limits that an operator sets for a namespace.

mod quotas;
mod semaphore;
mod slots;
mod usage;

pub(crate) use quotas::{NamespaceChange, NamespaceUsage, QuotaExceeded};
pub(crate) use semaphore::Closed;
pub use semaphore::{FairSemaphore, Permit, ShareExhausted};
pub use slots::{Slot, Slots};
pub(crate) use usage::{CallerUsage, MemtableUsage, ResourceUsage, tracked_unscheduled};

/// The name of a caller's token. Tokens with the same name share their limits.
pub(crate) type CallerName = std::sync::Arc<str>;
