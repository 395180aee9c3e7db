//! Checks the history of one job id against docs/reference/jobs.md.
//!
//! An anomaly is reported only if no order of the concurrent and unanswered calls explains it. The rules assume
//! that only an ack, a cancel or a replacement ends a message, that no outcome expires or is evicted, and that
//! the last read came after the queue was drained.

use std::collections::BTreeSet;

use bbq_client::proto::{IfExists, JobState};

use super::history::{Answer, Attempt, Job, Request, Span, Status, Write};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Anomaly {
    /// The id is unknown after a confirmed publish.
    UnknownId,
    /// The id reports an older version, although no cancel can have returned it to a running one.
    StaleVersion,
    /// A message was delivered or reported that no publish has stored.
    NeverStored,
    /// KEEP stored a message beside an unfinished one.
    StoredTwice,
    /// A publish was discarded, although it had REPLACE or the id was free.
    FalseDuplicate,
    /// A version was leased after it had been replaced, cancelled or acked.
    DeliveredAfterEnd,
    /// A version was leased while an older one was.
    OverlappingLeases,
    /// The latest version was not cancelled, and yet has not succeeded in the end.
    NeverSucceeded,
    /// The id reports a final state that no call explains, or while one of its messages is leased.
    FalseOutcome,
    /// A version does not report success after its ack has taken effect.
    LostAck,
    /// The result is missing, or is not that of the last attempt.
    WrongResult,
    /// The status says `result_dropped`. Legal if a disk was full.
    DroppedResult,
    /// An outcome or its result has changed, or the id has moved to another version without a call.
    StatusChanged,
}

impl Job {
    pub(super) fn anomalies(&self) -> BTreeSet<Anomaly> {
        let mut found = BTreeSet::new();
        found.extend((0..self.writes.len()).filter_map(|version| self.check_publish(version)));
        found.extend(self.attempts.iter().filter_map(|attempt| self.check_delivery(attempt)));
        for read in &self.reads {
            if let Some(status) = read.status {
                found.extend(self.check_version(read.span, status.sequence));
                found.extend(self.check_state(read.span, status));
                found.extend(self.check_stability(read.span, status));
            } else if self.writes.iter().any(|write| write.span.precedes(read.span)) {
                found.insert(Anomaly::UnknownId);
            }
        }
        found.extend(self.check_completion());
        found
    }

    fn check_publish(&self, version: usize) -> Option<Anomaly> {
        let write = &self.writes[version];
        let keeps = write.request == Request::Publish(IfExists::Keep);
        let holder = id_holder(&self.writes[..version]);
        match write.answer? {
            Answer::Stored(_) => {
                let may_be_acked = self.acks_of(holder?).any(|ack| ack.may_precede(write.span));
                (keeps && !may_be_acked).then_some(Anomaly::StoredTwice)
            }
            Answer::Duplicate(kept) => {
                let may_be_taken = holder == Some(kept) && !self.has_ended_before(kept, write.span);
                (!keeps || !may_be_taken).then_some(Anomaly::FalseDuplicate)
            }
            Answer::Cancel(_) => None,
        }
    }

    fn check_delivery(&self, attempt: &Attempt) -> Option<Anomaly> {
        let Attempt { received, version, sequence, .. } = *attempt;
        if !self.writes.get(version).is_some_and(|write| write.may_have_stored(sequence)) {
            return Some(Anomaly::NeverStored);
        }
        if self.writes_after(sequence).any(|write| write.span.precedes(received))
            || self.has_ended_before(sequence, received)
        {
            return Some(Anomaly::DeliveredAfterEnd);
        }
        let overlaps = |older: &Attempt| older.sequence < sequence && received.ended < older.held_until();
        self.attempts.iter().any(overlaps).then_some(Anomaly::OverlappingLeases)
    }

    fn check_version(&self, read: Span, sequence: u64) -> Option<Anomaly> {
        if !self.writes.iter().any(|write| write.may_have_stored(sequence)) {
            return Some(Anomaly::NeverStored);
        }
        let latest =
            self.writes.iter().filter(|it| it.span.precedes(read)).filter_map(Write::stored).max()?;
        // Cancelling a successor returns the id to its predecessor, if that is still leased. The response with
        // that lease may have been lost, so it need not be in the history.
        let may_have_returned = self
            .cancels_after(latest)
            .any(|cancel| cancel.may_precede(read) && !self.has_ended_before(sequence, cancel));
        (sequence < latest && !may_have_returned).then_some(Anomaly::StaleVersion)
    }

    fn check_state(&self, read: Span, status: Status) -> Option<Anomaly> {
        let is_held = |it: &Attempt| it.received.precedes(read) && read.ended < it.held_until();
        if status.is_finished() && self.attempts.iter().any(is_held) {
            return Some(Anomaly::FalseOutcome);
        }
        if status.state == JobState::Succeeded {
            return self.check_result(read, status);
        }
        if self.attempts_of(status.sequence).any(|attempt| self.has_succeeded_before(attempt, read)) {
            return Some(Anomaly::LostAck);
        }
        // An id reports a replaced message only if the successor was cancelled.
        let may_be_cancelled = matches!(status.state, JobState::Cancelled | JobState::Replaced)
            && self.cancels_after(status.sequence).any(|cancel| cancel.may_precede(read));
        (status.is_finished() && !may_be_cancelled).then_some(Anomaly::FalseOutcome)
    }

    fn check_result(&self, read: Span, status: Status) -> Option<Anomaly> {
        // Only the receipt of the last attempt can have removed the message.
        let last = self.attempts_of(status.sequence).max_by_key(|attempt| attempt.number);
        let Some(acked) = last.filter(|it| it.ack().is_some_and(|ack| ack.may_precede(read))) else {
            return Some(Anomaly::FalseOutcome);
        };
        if status.result.is_none() {
            return Some(Anomaly::DroppedResult);
        }
        (status.result != acked.result).then_some(Anomaly::WrongResult)
    }

    fn check_stability(&self, read: Span, status: Status) -> Option<Anomaly> {
        let has_changed = self.statuses_before(read).any(|(earlier_read, earlier)| {
            if earlier.sequence == status.sequence {
                return earlier.is_finished() && earlier != status;
            }
            !self.writes.iter().any(|it| {
                !it.is_duplicate() && earlier_read.may_precede(it.span) && it.span.may_precede(read)
            })
        });
        has_changed.then_some(Anomaly::StatusChanged)
    }

    fn check_completion(&self) -> Option<Anomaly> {
        let latest = id_holder(&self.writes)?;
        let last = self.reads.last().and_then(|read| read.status).map(|it| (it.sequence, it.state));
        (last != Some((latest, JobState::Succeeded))).then_some(Anomaly::NeverSucceeded)
    }

    /// An ack is also accepted if its message is gone. So it proves success only if the lease still held, or if
    /// nothing but an ack can have removed the message.
    fn has_succeeded_before(&self, attempt: &Attempt, call: Span) -> bool {
        let Some(ack) = attempt.ack().filter(|ack| ack.precedes(call)) else { return false };
        ack.ended < attempt.earliest_expiry()
            || self.writes_after(attempt.sequence).all(|write| ack.precedes(write.span))
    }

    /// Whether the message was certainly gone before `call`.
    fn has_ended_before(&self, sequence: u64, call: Span) -> bool {
        self.acks_of(sequence).any(|ack| ack.precedes(call))
            || self.statuses_before(call).any(|(_, it)| it.sequence == sequence && it.is_finished())
    }

    /// The writes that followed the publish of a message, without the duplicates.
    fn writes_after(&self, sequence: u64) -> impl Iterator<Item = &Write> {
        let from_publish = self.writes.iter().skip_while(move |write| write.stored() != Some(sequence));
        from_publish.skip(1).filter(|write| !write.is_duplicate())
    }

    fn cancels_after(&self, sequence: u64) -> impl Iterator<Item = Span> {
        self.writes_after(sequence).filter(|write| write.request == Request::Cancel).map(|write| write.span)
    }

    fn attempts_of(&self, sequence: u64) -> impl Iterator<Item = &Attempt> {
        self.attempts.iter().filter(move |attempt| attempt.sequence == sequence)
    }

    fn acks_of(&self, sequence: u64) -> impl Iterator<Item = Span> {
        self.attempts_of(sequence).filter_map(Attempt::ack)
    }

    pub(super) fn statuses_before(&self, call: Span) -> impl Iterator<Item = (Span, Status)> {
        let earlier = self.reads.iter().filter(move |read| read.span.precedes(call));
        earlier.filter_map(|read| Some((read.span, read.status?)))
    }
}

/// The message that has the id after `writes`, until it is acked. `None` after a cancel or an unanswered call.
fn id_holder(writes: &[Write]) -> Option<u64> {
    writes.iter().rfind(|write| !write.is_duplicate())?.stored()
}
