//! Requeueing a message whose lease ends without an ack: whether the attempt counts, and whether the
//! message is ready, delayed or dead afterwards.
//!
//! A nack, an expired lease and a processing timeout count as attempts. A crash counts only if it can be
//! attributed to the message: the worker held no other one, or the message is a *suspect* because two
//! workers have already crashed while they held it. A worker holds at most one suspect.
//! A circuit breaker can excuse the first three.
//!
//! Invariant: in a FIFO queue or within an ordering key, requeueing a stream's message revokes the leases of
//! all later messages. Leases from `Receive` stay, and nothing of the group is delivered until they have
//! ended.

use std::sync::Arc;

use bbq_types::{
    Attempt, DeliveryState, DeliveryStatus, ERROR_NOTES_SINCE, ErrorNotes, Failure, FailureCost, History,
    LapsedLease, Lease, LeaseOwner, Millis, OnExpiry, OutcomeKind, QueueId, QueueSettings,
    REASON_MAX_ATTEMPTS, REASON_NACK, Retry, Sequence, Timestamp, Unhandled,
};

use crate::engine::Engine;
use crate::outcome::{Effects, FailedAttempt, FailureKind, LeaseEnd, Outcome};
use crate::queue::{Arrival, OpenedLanes, QUEUE_DELAY_TIMER, Queue};

// The errors of the attempts that end without a nack. They are stored, and `is_nack` depends on them.
const LEASE_EXPIRED: &str = "the lease expired";
const TIMED_OUT: &str = "processing_timeout was exceeded";
const STALLED: &str = "the worker stopped renewing its leases";
const STREAM_ENDED: &str = "the consumer's stream ended";
const DISCONNECTED: &str = "the consumer disconnected and did not return";

/// How a failed attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptEnd {
    Nacked,
    /// By a crash, an expired lease or `processing_timeout`.
    Lost,
}

/// Why a lease ends without an ack.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequeueCause<'a> {
    /// The consumer nacked the message, with a reason that may be empty.
    Nack(Retry, &'a Arc<str>),
    Expired,
    /// The attempt took longer than `processing_timeout`.
    TimedOut,
    /// A plain stream ended, or a session did not return. The worker held other messages too.
    Crash,
    /// Like `Crash`, but the worker held only this message.
    CrashAlone,
    /// Like `Crash`, but the worker is still connected, and has stopped renewing its leases.
    Stall,
    /// The server ended the stream, and its consumer did not resume the lease in time.
    Unclaimed,
    /// The consumer gave the message back, or never got it.
    Returned,
}

impl From<OnExpiry> for RequeueCause<'_> {
    fn from(on_expiry: OnExpiry) -> Self {
        match on_expiry {
            OnExpiry::Count => Self::Expired,
            OnExpiry::Requeue | OnExpiry::Unstarted => Self::Unclaimed,
            OnExpiry::Crash => Self::Crash,
            OnExpiry::CrashAlone => Self::CrashAlone,
            OnExpiry::Stall => Self::Stall,
        }
    }
}

impl RequeueCause<'_> {
    fn counts_as_attempt(self, state: &DeliveryState) -> bool {
        match self {
            Self::Nack(Retry::Backoff | Retry::After(_) | Retry::Never, _)
            | Self::Expired
            | Self::TimedOut
            | Self::CrashAlone => true,
            Self::Crash | Self::Stall => state.is_suspect(),
            Self::Nack(Retry::Unstarted | Retry::Snooze(_), _) | Self::Unclaimed | Self::Returned => false,
        }
    }

    /// Whether an outage of what the handler depends on can be the cause.
    fn may_be_outage(self) -> bool {
        matches!(self, Self::Nack(Retry::Backoff | Retry::After(_), _) | Self::Expired | Self::TimedOut)
    }

    /// How the attempt failed, and the text of the message's last failure. `None` if it did not fail.
    fn error(self, lease: &Lease) -> Option<(FailureKind, Arc<str>)> {
        Some(match self {
            Self::Nack(Retry::Unstarted | Retry::Snooze(_), _) | Self::Unclaimed | Self::Returned => {
                return None;
            }
            Self::Nack(_, reason) if !reason.is_empty() => (FailureKind::Nack, Arc::clone(reason)),
            Self::Nack(..) => (FailureKind::Nack, "nacked without a reason".into()),
            Self::Expired => (FailureKind::Timeout, LEASE_EXPIRED.into()),
            Self::TimedOut => (FailureKind::Timeout, TIMED_OUT.into()),
            Self::Stall => (FailureKind::Crash, STALLED.into()),
            Self::Crash | Self::CrashAlone if lease.consumer.session.is_none() => {
                (FailureKind::Crash, STREAM_ENDED.into())
            }
            Self::Crash | Self::CrashAlone => (FailureKind::Crash, DISCONNECTED.into()),
        })
    }

    /// Whether the consumer may still be working on the message, and can take its lease back.
    fn is_lapse(self, lease: &Lease) -> bool {
        match self {
            Self::Expired | Self::TimedOut | Self::Stall => true,
            Self::Crash | Self::CrashAlone | Self::Unclaimed => lease.consumer.session.is_some(),
            Self::Nack(..) | Self::Returned => false,
        }
    }

    fn lease_end(self) -> LeaseEnd {
        match self {
            Self::Nack(Retry::Unstarted, _) => LeaseEnd::Unstarted,
            Self::Nack(Retry::Snooze(_), _) => LeaseEnd::Settled,
            Self::Nack(..) => LeaseEnd::Failed,
            Self::Expired => LeaseEnd::Expired,
            Self::TimedOut => LeaseEnd::TimedOut,
            Self::Crash | Self::CrashAlone | Self::Stall | Self::Unclaimed | Self::Returned => {
                LeaseEnd::Released
            }
        }
    }
}

impl Engine {
    /// Ends a message's lease, if any, and returns how many leases ended, including revoked ones.
    pub(super) fn requeue(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        cause: RequeueCause<'_>,
        effects: &mut Effects,
    ) -> u64 {
        let version = self.version();
        let Some(queue) = self.queues.get_mut(&id) else { return 0 };
        let Some(old) = queue.delivery_state(sequence).cloned() else { return 0 };
        let Some(lease) = old.lease() else { return 0 };
        let ran_out = matches!(cause, RequeueCause::Expired | RequeueCause::TimedOut);
        let is_streamed = matches!(lease.lease_owner, LeaseOwner::Stream(_));
        // A withdrawn or at-most-once message is removed instead of retried.
        if let Some(kind) = outcome_without_retry(&old) {
            // Revoking final leases would remove their messages too.
            let revokes = is_streamed && ran_out && !lease.is_final;
            let later = if revokes { queue.leased_after(sequence) } else { Vec::new() };
            for &later in &later {
                self.revoke(id, later, effects);
            }
            let end = match cause.lease_end() {
                // The consumer has stopped as it was asked to, which is no sign of a broken worker.
                LeaseEnd::Failed if old.is_cancelled() => LeaseEnd::Settled,
                end => end,
            };
            self.remove_tracked(id, sequence, kind, end, effects);
            return 1 + later.len() as u64;
        }
        let now = self.record.now;
        let mut was_counted = cause.counts_as_attempt(&old);
        let mut wait_min = Millis(0);
        // The circuit breaker decides whether the message or an outage caused the failure.
        if cause.may_be_outage() && queue.settings().circuit_breaker.is_some() {
            if let FailureCost::Wait(wait) = queue.record_failure(sequence, now, effects) {
                // During an outage, the message waits without using up an attempt.
                was_counted = false;
                wait_min = wait;
            }
            self.dirty_queues.insert(id);
        }
        let failure = cause.error(lease).map(|(kind, error)| {
            let failure = Failure {
                error,
                consumer: Arc::clone(&lease.consumer),
                started_at: lease.granted_at,
                at: now,
            };
            effects.failures.push(FailedAttempt { queue: id, sequence, kind, failure: failure.clone() });
            failure
        });
        let notes = if version >= ERROR_NOTES_SINCE {
            notes_after(cause, &old, lease, failure.as_ref(), now)
        } else {
            None
        };
        if let Some(Unhandled { reason, .. }) = notes.as_ref().and_then(|notes| notes.unhandled.as_ref()) {
            let failure = Failure {
                error: Arc::clone(reason),
                consumer: Arc::clone(&lease.consumer),
                started_at: lease.granted_at,
                at: now,
            };
            effects.failures.push(FailedAttempt {
                queue: id,
                sequence,
                kind: FailureKind::Unhandled,
                failure,
            });
        }
        let seed = backoff_seed(id, sequence);
        let mut state = state_after(
            Ending { cause, was_counted, wait_min, failure, notes },
            &old,
            lease,
            queue.settings(),
            now,
            seed,
        );
        // Dead messages and suspects have lanes of their own, whatever their fairness key.
        if !state.is_dead()
            && !state.is_suspect()
            && let Some(key) = lease.fairness_key
        {
            let wait = match state.status {
                DeliveryStatus::Delayed { until } => until.since(now),
                _ => Millis(0),
            };
            let arrival = Arrival { priority: state.sub_queue.priority(), key, wait };
            state.lane_key = queue.choose_lane(version, arrival, &mut OpenedLanes::default());
            self.dirty_queues.insert(id);
        }
        // A dead message holds up nothing. But if its time ran out, its consumer has not started on the later
        // ones, which would otherwise be charged for the same stall.
        let revokes = is_streamed && (ran_out || !state.is_dead());
        let later = if revokes { queue.leased_after(sequence) } else { Vec::new() };
        let is_discarded = state.is_dead() && queue.settings().discard_dead_letters;
        self.remove_from_indexes(id, sequence, &old);
        self.report_lease_end(id, sequence, &old, cause.lease_end(), effects);
        self.set_delivery_state(id, sequence, state, effects);
        if is_discarded {
            // No attempt is left, and the queue keeps no dead letters.
            self.settle(id, sequence, OutcomeKind::Discarded, effects);
            effects.discarded.push(id);
        }
        for &later in &later {
            self.revoke(id, later, effects);
        }
        1 + later.len() as u64
    }

    /// Ends a lease and invalidates its receipt by skipping an attempt number. Neither the revoked attempt
    /// nor the skipped one counts.
    pub(super) fn revoke(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        let Some(old) = self.delivery_state(id, sequence).cloned() else { return };
        if let Some(kind) = outcome_without_retry(&old) {
            return self.remove_tracked(id, sequence, kind, LeaseEnd::Revoked, effects);
        }
        self.remove_from_indexes(id, sequence, &old);
        self.report_lease_end(id, sequence, &old, LeaseEnd::Revoked, effects);
        let attempt = Attempt(old.attempt.0.saturating_add(1));
        let uncounted = old.uncounted.saturating_add(2);
        let state = DeliveryState { attempt, uncounted, status: DeliveryStatus::Ready, ..old };
        self.set_delivery_state(id, sequence, state, effects);
    }

    pub(super) fn fire_timers(&mut self, limit: u32, effects: &mut Effects) -> Outcome {
        let mut messages = 0;
        while messages < u64::from(limit)
            && let Some((queue, sequence)) = self.timers.first_due(self.record.now)
        {
            if sequence == QUEUE_DELAY_TIMER {
                let now = self.record.now;
                self.end_queue_delay(queue, effects, |queue| queue.end_due_delays(now));
                messages += 1;
            } else {
                messages += self.fire_timer(queue, sequence, effects);
            }
        }
        Outcome::Requeued { messages }
    }

    /// Ends a message's lease or delay, and returns how many messages were affected.
    pub(super) fn fire_timer(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) -> u64 {
        let Some(state) = self.delivery_state(id, sequence).cloned() else { return 0 };
        let Some(lease) = state.lease() else {
            self.remove_from_indexes(id, sequence, &state);
            self.set_delivery_state(id, sequence, state.into_ready(self.record.now), effects);
            return 1;
        };
        let is_old_stream =
            matches!(lease.lease_owner, LeaseOwner::Stream(_)) && lease.epoch < self.record.epoch;
        let sessions_until = self.record.sessions_until;
        let grace_end = state.cancel_deadline().map_or(sessions_until, |at| at.min(sessions_until));
        if is_old_stream && lease.consumer.session.is_some() && self.record.now < grace_end {
            self.update_lease(id, sequence, effects, |_, lease| lease.deadline = grace_end);
            return 1;
        }
        let cause = match lease.on_expiry {
            // A stream of an earlier epoch had no chance to extend its lease.
            _ if is_old_stream => RequeueCause::Unclaimed,
            OnExpiry::Count if self.check_processing_time(id, sequence).is_err() => RequeueCause::TimedOut,
            on_expiry => on_expiry.into(),
        };
        if lease.is_of_plain_stream() && matches!(cause, RequeueCause::Unclaimed) {
            effects.expired_graces.push((id, sequence));
        }
        self.requeue(id, sequence, cause, effects)
    }
}

impl Queue {
    /// How the latest failed attempt of a waiting message ended. `None` if none has failed, or if it was lost
    /// without counting.
    #[must_use]
    pub fn previous_attempt(&self, sequence: Sequence) -> Option<AttemptEnd> {
        let state = self.delivery_state(sequence)?;
        if is_nack(state.last_failure()?) {
            return Some(AttemptEnd::Nacked);
        }
        // A later lease erases the lapsed one, even if the message comes back unstarted.
        let lapsed = state.history.as_ref()?.lapsed.as_ref();
        lapsed.map_or(state.is_suspect(), |lapsed| lapsed.was_counted).then_some(AttemptEnd::Lost)
    }
}

impl Engine {
    /// Whether a message waits for a retry by the queue's `retry_backoff`, and not by a delay that its consumer
    /// has named. The origin of a delay is not stored, but the backoff can be computed again.
    #[must_use]
    pub fn waits_for_backoff(&self, id: QueueId, sequence: Sequence) -> bool {
        let Some(queue) = self.queue(id) else { return false };
        let Some(state) = queue.delivery_state(sequence).filter(|state| state.is_retry()) else {
            return false;
        };
        let (&DeliveryStatus::Delayed { until }, Some(failure)) = (&state.status, state.last_failure())
        else {
            return false;
        };
        let seed = backoff_seed(id, sequence);
        let backoff =
            queue.settings().retry_backoff.map(|backoff| backoff.delay(state.counted_attempts(), seed));
        !is_nack(failure) || backoff == Some(until.since(failure.at))
    }
}

fn backoff_seed(id: QueueId, sequence: Sequence) -> u64 {
    sequence.0 ^ u64::from(id.0) << 40
}

fn is_nack(failure: &Failure) -> bool {
    ![LEASE_EXPIRED, TIMED_OUT, STALLED, STREAM_ENDED, DISCONNECTED].contains(&&*failure.error)
}

/// The outcome of a message that is removed even if its lease ends without an ack. `None` for any other message.
fn outcome_without_retry(state: &DeliveryState) -> Option<OutcomeKind> {
    match state.withdrawal() {
        Some(_) if state.is_cancelled() => Some(OutcomeKind::Cancelled),
        Some(_) => Some(OutcomeKind::Replaced),
        // The same outcome as for an at-most-once consumer that acks before it starts.
        None => state.lease()?.is_final.then_some(OutcomeKind::Acked),
    }
}

/// How a lease has ended.
struct Ending<'a> {
    cause: RequeueCause<'a>,
    /// Whether the attempt counts towards `max_attempts`.
    was_counted: bool,
    /// The shortest delay of a retry.
    wait_min: Millis,
    /// `None` if the attempt did not fail.
    failure: Option<Failure>,
    notes: Option<Box<ErrorNotes>>,
}

/// The notes of a message after its `lease` has ended with `failure`, or without one.
fn notes_after(
    cause: RequeueCause<'_>,
    old: &DeliveryState,
    lease: &Lease,
    failure: Option<&Failure>,
    now: Timestamp,
) -> Option<Box<ErrorNotes>> {
    let mut notes = old.notes().cloned().unwrap_or_default();
    if let Some(replaced) = old.last_failure().filter(|_| failure.is_some()) {
        notes.add_earlier(&replaced.error, replaced.at);
    }
    if let RequeueCause::Nack(Retry::Snooze(_), reason) = cause
        && !reason.is_empty()
    {
        let consumer_name = lease.consumer.name.clone();
        notes.unhandled = Some(Unhandled { reason: Arc::clone(reason), consumer_name, at: now });
    }
    notes.into_boxed()
}

/// The state of a message after its `lease` has ended. `seed` selects the backoff's jitter.
fn state_after(
    Ending { cause, was_counted, wait_min, failure, notes }: Ending<'_>,
    old: &DeliveryState,
    lease: &Lease,
    settings: &QueueSettings,
    now: Timestamp,
    seed: u64,
) -> DeliveryState {
    let uncounted = old.uncounted + u32::from(!was_counted);
    let attempts = old.attempt.0.saturating_sub(uncounted);
    let backoff = || settings.retry_backoff.map_or(Millis(0), |backoff| backoff.delay(attempts, seed));
    let retry_delay = match cause {
        // The consumer chose the delay.
        RequeueCause::Nack(Retry::After(delay) | Retry::Snooze(delay), _) => Some(delay),
        // The attempt failed or ran out of time, so the queue's backoff applies.
        RequeueCause::Nack(Retry::Backoff, _)
        | RequeueCause::Expired
        | RequeueCause::TimedOut
        | RequeueCause::Stall => Some(backoff()),
        // A lost machine delays nothing, but a message that keeps crashing consumers does so less often.
        RequeueCause::Crash | RequeueCause::CrashAlone => old.is_suspect().then(backoff),
        // The message gets no retry, or came back without having failed.
        RequeueCause::Nack(Retry::Never | Retry::Unstarted, _)
        | RequeueCause::Unclaimed
        | RequeueCause::Returned => None,
    };
    let ready_at = retry_delay.map(|delay| now.after(delay.max(wait_min)));

    let is_last_attempt = was_counted && settings.max_attempts > 0 && attempts >= settings.max_attempts;
    let dead = |reason: &str, default: &str| DeliveryStatus::Dead {
        reason: if reason.is_empty() { default.into() } else { reason.into() },
    };
    let status = match (cause, ready_at) {
        // The consumer rejected the message for good.
        (RequeueCause::Nack(Retry::Never, reason), _) => dead(reason, REASON_NACK),
        // The attempts are used up. A nack's reason takes precedence over the default.
        (RequeueCause::Nack(_, reason), _) if is_last_attempt => dead(reason, REASON_MAX_ATTEMPTS),
        _ if is_last_attempt => dead("", REASON_MAX_ATTEMPTS),
        // The message will be delivered again, after its delay if it has one.
        (_, Some(until)) if until > now => DeliveryStatus::Delayed { until },
        _ => DeliveryStatus::Ready,
    };

    let History { crashes: crashes_before, last_failure, is_retry: was_retry, .. } =
        old.history.as_deref().cloned().unwrap_or_default();
    let crashes = match cause {
        // The consumer died or stalled while it held the message.
        RequeueCause::Crash | RequeueCause::CrashAlone | RequeueCause::Stall => {
            crashes_before.saturating_add(1)
        }
        // The consumer ran the message and survived.
        RequeueCause::Nack(retry, _) if retry != Retry::Unstarted => 0,
        _ => crashes_before,
    };
    let is_snooze = matches!(cause, RequeueCause::Nack(Retry::Snooze(_), _));
    let is_retry = failure.is_some() || was_retry && !is_snooze;
    let lapsed =
        cause.is_lapse(lease).then(|| LapsedLease { lease: lease.clone(), was_counted, crashes_before });
    let history = History {
        crashes,
        is_retry,
        last_failure: failure.or(last_failure),
        lapsed,
        notes,
        ..History::default()
    }
    .into_shared();
    // Without a retry delay, the message keeps its place at the front.
    let ready_at = match ready_at {
        Some(ready_at) if status == DeliveryStatus::Ready => ready_at,
        Some(_) | None => Timestamp::default(),
    };
    DeliveryState { uncounted, history, status, ready_at, ..*old }
}
