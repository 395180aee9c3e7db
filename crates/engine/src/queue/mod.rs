//! The in-memory state of one queue.
//!
//! A *sub-queue* holds the messages of one priority. Most of them are *untracked*: the sub-queue stores only
//! their number, their total size and a *cursor*, the sequence at which they start. A message gets an entry
//! of its own when it is leased, delayed, blocked behind its ordering key, or deleted while untracked.
//!
//! Invariants:
//! - A message is only one of tracked, untracked and paged. See `pages` for the last.
//! - The `lanes`, `delayed`, `leased` and `by_age` indexes are derived from `tracked` and the pages.

mod age;
mod delay;
mod flow_control;
mod hold_index;
mod holds;
mod indexes;
mod lane_index;
mod lanes;
mod ordering;
mod pages;
mod state;
mod tombstones;

pub use age::OldestWaiting;
pub(super) use delay::QUEUE_DELAY_TIMER;
pub use flow_control::{Throttle, ThrottleCause};
pub use indexes::PagedTotals;
pub use lanes::OWN_LANES_MAX;
pub(crate) use lanes::{Arrival, OpenedLanes};
pub use ordering::Eligibility;
pub use state::{Depth, Queue};
