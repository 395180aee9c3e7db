//! BBQ's deterministic state machine. [`Engine::apply`] defines what each command does.
//!
//! The engine does no I/O, reads no clock and uses no randomness, so replaying the same commands gives the
//! same state. It keeps no message bodies.
//!
//! That must also hold between releases and architectures, so new behaviour branches on [`Engine::version`]. Every
//! constant and default that `apply` uses is part of a command's meaning, and no change of state may depend on
//! `size_of`, on `Hash` or on the order of a hash table. The broker's `stored_journals` test replays the logs of all
//! cluster versions.
//!
//! A *sub-queue* holds a queue's messages of one priority. A message is *tracked* once the engine keeps a
//! delivery state for it, usually from its first lease. The *untracked* messages of a sub-queue are only
//! counted; they start at the sub-queue's *cursor*. A tracked message that waits can be *paged* out: its
//! state is then on disk, and the engine keeps one record for a whole page of them.
//!
//! Invariants, checked by [`Engine::verify`]:
//! - A message is untracked, is paged, or has exactly one delivery status.
//! - Memory grows with the number of tracked messages, not with the backlog.

mod accounting;
mod boxed_map;
mod catalog;
mod checksum;
mod engine;
mod fingerprint;
mod holds;
mod ids;
mod index;
mod leases;
mod memory;
mod opaque_rows;
mod outcome;
mod paging;
mod producers;
mod publish;
mod queue;
mod removal;
mod requeue;
mod routing;
mod sessions;
mod topic;

pub use catalog::{CreateCheck, DeadLetterTarget};
pub use checksum::Checksum;
pub use engine::{Engine, Garbage};
pub use index::{CrashScope, LeasedSuspects};
pub use memory::{
    BLOCKED_BYTES, DELAYED_RUN_BYTES, Footprint, HOLD_BYTES, PAGE_RECORD_BYTES, RATE_KEY_BYTES,
    SCHEDULED_BYTES, SHORT_TEXT_BYTES, StateMemory, TOMBSTONE_BYTES, TRACKED_BYTES, binding_bytes_max,
    queue_bytes, topic_bytes,
};
pub use outcome::{
    Cancelled, Created, Effects, EndedLease, FailedAttempt, FailureKind, GrantedLease, LeaseEnd, Outcome,
    PriorResult, PublishError, RestoredLease, Resumed, StaleAck, TopicOutcome, Updated,
};
pub use paging::cut_pages;
pub use publish::{Deduplicated, Removals};
pub use queue::{
    Depth, Eligibility, OWN_LANES_MAX, OldestWaiting, PagedTotals, Queue, Throttle, ThrottleCause,
};
pub use requeue::AttemptEnd;
pub use sessions::LeaseCursor;
pub use topic::{COMPARISONS_MAX, RouteBudget, RouteError, Topic};
