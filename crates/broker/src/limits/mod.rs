//! Accounts for what callers and namespaces keep in the broker.
//!
//! - `usage` counts what each caller keeps in memory, for its fair share.
//! - `quotas` enforces the limits that an operator sets for a namespace.

mod coalesce;
mod quotas;
mod usage;

pub(crate) use bbq_limits::{Closed, FairSemaphore, Permit};
pub(crate) use coalesce::Coalescer;
pub(crate) use quotas::{NamespaceChange, NamespaceUsage, QuotaExceeded, quota_namespace_for};
pub(crate) use usage::{CallerUsage, LargestHoldings, MemtableUsage};

/// The name of a caller's token. Tokens with the same name share their limits.
pub(crate) type CallerName = std::sync::Arc<str>;
