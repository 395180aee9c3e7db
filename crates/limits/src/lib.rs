//! Limits on resources that several callers share.
//!
//! Usage is charged to an *owner*, usually a caller as identified by its token name. Every limit follows the
//! rule of [`bbq_types::FairShare`]: an owner may not hold more of a resource than is
//! still free. A single owner can therefore use at most half of a limit.
//!
//! - `semaphore` applies the rule to requests and bytes in flight.
//! - `slots` applies the rule to connections and unauthenticated calls, which can be evicted.
//! - `stream_table` applies the rule to the memory that a connection keeps after a burst of calls.
//! - `windows` applies the rule to the flow-control windows of connections.
//! - `pressure` compares the memory that the process really uses with its budget.
//! - [`threads`] gives the tasks one thread or all cores, as their load requires.

mod pressure;
mod semaphore;
mod slots;
mod stream_table;
pub mod threads;
mod windows;

pub use pressure::{MemoryLow, MemoryPressure};
pub use semaphore::Closed;
pub use semaphore::{FairSemaphore, Permit, ShareExhausted};
pub use slots::{Slot, Slots};
pub use stream_table::{FREE_STREAMS, SPARE_STREAMS, StreamPool, StreamTable, TableFull};
pub use windows::{
    ReceiveWindow, RequestMeter, SendWindow, UNREAD_UPLOADS_MAX, WindowBounds, WindowOwner, WindowPool,
};
