//! What the clients have seen of one job id. All times are measured from the start of the run.
//!
//! Invariants:
//! - The publishes and cancels of an id are sequential, and only the last of them can lack an answer.
//! - A call that changes the job is recorded before it is sent. Only a delivery can be missing.

use std::hash::{DefaultHasher, Hasher as _};
use std::time::Duration;

use bbq_client::proto::{CancelResult, IfExists, JobState, MessageStatus};

/// The length of every lease.
pub(super) const LEASE: Duration = Duration::from_secs(2);
/// The end of a call without an answer, which may take effect at any later time.
pub(super) const NEVER: Duration = Duration::MAX;

/// The interval in which a call took effect, if it did.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) started: Duration,
    pub(super) ended: Duration,
}

impl Span {
    /// Whether this call certainly took effect before `other`.
    pub(super) fn precedes(self, other: Self) -> bool {
        self.ended < other.started
    }

    pub(super) fn may_precede(self, other: Self) -> bool {
        !other.precedes(self)
    }
}

#[derive(Debug, Default)]
pub(super) struct Job {
    /// The index of a publish in this list is the *version* of its message.
    pub(super) writes: Vec<Write>,
    pub(super) attempts: Vec<Attempt>,
    pub(super) reads: Vec<Read>,
}

/// A publish or a cancel.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) span: Span,
    pub(super) request: Request,
    pub(super) answer: Option<Answer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Publish(IfExists),
    Cancel,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    /// The sequence of the new message.
    Stored(u64),
    /// The sequence of the message that was kept.
    Duplicate(u64),
    Cancel(CancelResult),
}

impl Write {
    /// The sequence of the message that this call is known to have stored.
    pub(super) fn stored(&self) -> Option<u64> {
        if let Some(Answer::Stored(sequence)) = self.answer { Some(sequence) } else { None }
    }

    pub(super) fn may_have_stored(&self, sequence: u64) -> bool {
        self.request != Request::Cancel && self.answer.is_none_or(|it| it == Answer::Stored(sequence))
    }

    pub(super) fn is_duplicate(&self) -> bool {
        matches!(self.answer, Some(Answer::Duplicate(_)))
    }
}

/// A delivery, and what its worker did with it.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) received: Span,
    pub(super) version: usize,
    pub(super) sequence: u64,
    /// From the receipt, so it never repeats.
    pub(super) number: u32,
    /// The ack or nack. It ends only if the server has accepted it.
    pub(super) settled: Option<Span>,
    /// Set for an ack.
    pub(super) result: Option<Digest>,
}

impl Attempt {
    pub(super) fn ack(&self) -> Option<Span> {
        self.result.and(self.settled)
    }

    /// Half of the lease is left as a margin for the server's clock.
    pub(super) fn earliest_expiry(&self) -> Duration {
        self.received.started + LEASE / 2
    }

    /// The lease certainly had not ended before this time.
    pub(super) fn held_until(&self) -> Duration {
        self.earliest_expiry().min(self.settled.map_or(NEVER, |it| it.started))
    }
}

#[derive(Debug)]
pub(super) struct Read {
    pub(super) span: Span,
    /// `None` if the id was unknown.
    pub(super) status: Option<Status>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Status {
    pub(super) sequence: u64,
    pub(super) state: JobState,
    /// `None` for `result_dropped`.
    pub(super) result: Option<Digest>,
}

impl Status {
    pub(super) fn of(status: &MessageStatus) -> Self {
        let result = (!status.result_dropped).then(|| Digest::of(&status.result));
        Self { sequence: status.sequence, state: status.state(), result }
    }

    pub(super) fn is_finished(self) -> bool {
        !matches!(self.state, JobState::Scheduled | JobState::Ready | JobState::Running | JobState::Retrying)
    }
}

/// Stands in for a result, to keep the history small.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Digest {
    bytes: usize,
    hash: u64,
}

impl Digest {
    pub(super) fn of(result: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(result);
        Self { bytes: result.len(), hash: hasher.finish() }
    }
}
