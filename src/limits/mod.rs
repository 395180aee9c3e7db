//! Limits on resources that several callers share.
//!
//! Usage is charged to an *owner*, usually a caller as identified by its token name. Every limit except the
//! quotas follows the rule of [`bbq_types::FairShare`]: an owner may not hold more of a resource than is
//! still free. A single owner can therefore use at most half of a limit.
//!
//! - `semaphore` applies the rule to requests and bytes in flight.
//! - `slots` applies the rule to connections and unauthenticated calls, which can be evicted.
//! - `windows` applies the rule to the flow-control windows of connections.
//! - `usage` counts what each caller keeps in the broker's memory.
//! - `pressure` compares the memory that the process really uses with its budget.
//! - `quotas` enforces the limits that an operator sets for a namespace.

mod coalesce;
mod pressure;
mod quotas;
mod semaphore;
mod slots;
mod usage;
mod windows;

pub(crate) use coalesce::Coalescer;
pub use pressure::{MemoryLow, MemoryPressure};
pub(crate) use quotas::{NamespaceChange, NamespaceUsage, QuotaExceeded, quota_namespace_for};
pub(crate) use semaphore::Closed;
pub use semaphore::{FairSemaphore, Permit, ShareExhausted};
pub use slots::{Slot, Slots};
pub(crate) use usage::{CallerUsage, LargestHoldings, MemtableUsage};
pub use windows::{
    ReceiveWindow, RequestMeter, SendWindow, UNREAD_UPLOADS_MAX, WindowBounds, WindowOwner, WindowPool,
};

/// The name of a caller's token. Tokens with the same name share their limits.
pub(crate) type CallerName = std::sync::Arc<str>;
