//! Decides the state of a message whose lease ends without an ack: ready, delayed, dead, or dropped.
//!
//! Always true: within an order, a message that goes back takes along all that were leased after it.
//! From then on their consumer can't settle them, because the earlier message is redelivered first.

use std::sync::Arc;

use bbq_types::{
    ATTEMPTS_USED_UP, Attempt, Holder, NACKED, QueueId, QueueSettings, Retry, RetryBackoff, Sequence,
    Timestamp, Track, TrackState,
};

use super::Engine;
use super::outcome::{Effects, LeaseEnd};

/// How a lease ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum RequeueCause<'a> {
    /// Its consumer gave the message back, and may have said why.
    Nack(Retry, &'a Arc<str>),
    /// Its deadline came.
    Deadline,
    /// Its consumer's stream ended.
    Release,
    /// The server ended it; the attempt does not count.
    Server,
}

impl RequeueCause<'_> {
    fn counts(self) -> bool {
        match self {
            Self::Nack(Retry::Backoff | Retry::After(_) | Retry::Never, _)
            | Self::Deadline
            | Self::Release => true,
            Self::Nack(Retry::Unstarted, _) | Self::Server => false,
        }
    }

    /// Whether the consumer said nothing, although it had begun to work on the message.
    fn is_silent(self) -> bool {
        match self {
            Self::Deadline | Self::Release => true,
            Self::Nack(..) | Self::Server => false,
        }
    }

    fn for_consumer(self) -> LeaseEnd {
        match self {
            Self::Nack(Retry::Unstarted, _) => LeaseEnd::Unstarted,
            Self::Nack(..) => LeaseEnd::Settled,
            Self::Deadline => LeaseEnd::Expired,
            Self::Release | Self::Server => LeaseEnd::Released,
        }
    }
}

impl Engine {
    /// Ends the lease of a message, if there is one; says how many leases ended.
    pub(super) fn give_back(
        &mut self,
        id: QueueId,
        sequence: Sequence,
        ending: RequeueCause<'_>,
        effects: &mut Effects,
    ) -> u64 {
        let Some(queue) = self.queues.get(&id) else { return 0 };
        let Some(old) = queue.track(sequence).filter(|track| track.lease().is_some()).cloned() else {
            return 0;
        };
        let uncounted = old.uncounted + u32::from(!ending.counts());
        let attempts = old.attempt.0.saturating_sub(uncounted);
        let state = next(queue.settings(), attempts, ending, self.record.now);
        let dead = matches!(state, TrackState::Dead { .. });
        let suspect = old.suspect || ending.is_silent() && !queue.is_ordered();
        if dead && queue.settings().dead_letter_queue.is_none() {
            self.remove(id, sequence, ending.for_consumer(), effects);
            effects.dropped += 1;
            return 1;
        }
        self.unindex(id, sequence, &old);
        self.free(id, (sequence, &old), ending.for_consumer(), effects);
        self.put(id, sequence, Track { uncounted, suspect, state, ..old }, effects);
        if dead { 1 } else { 1 + self.give_back_after(id, sequence, effects) }
    }

    /// Where there is an order, ends all leases after `sequence` in it. The attempts don't count, and one more that nobody had makes their
    /// receipts stale.
    fn give_back_after(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) -> u64 {
        let later = self.queues.get(&id).map_or_else(Vec::new, |queue| queue.leased_after(sequence));
        later.iter().for_each(|&later| self.take_back(id, later, effects));
        later.len() as u64
    }

    /// Ends the lease of a message that comes after another one of its order that goes back.
    pub(super) fn take_back(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) {
        let old = self.queues.get(&id).and_then(|queue| queue.track(sequence)).cloned();
        let Some(old) = old else { return };
        self.unindex(id, sequence, &old);
        self.free(id, (sequence, &old), LeaseEnd::Overtaken, effects);
        let attempt = Attempt(old.attempt.0.saturating_add(1));
        let uncounted = old.uncounted.saturating_add(2);
        self.put(id, sequence, Track { attempt, uncounted, state: TrackState::Ready, ..old }, effects);
    }

    /// A message's time has come: its lease ends, or its delay; says how many ended.
    pub(super) fn time_out(&mut self, id: QueueId, sequence: Sequence, effects: &mut Effects) -> u64 {
        let track = self.queues.get(&id).and_then(|queue| queue.track(sequence)).cloned();
        let Some(track) = track else { return 0 };
        let Some(lease) = track.lease() else {
            self.unindex(id, sequence, &track);
            self.put(id, sequence, Track { state: TrackState::Ready, ..track }, effects);
            return 1;
        };
        if self.is_awaited(lease) {
            self.keep_waiting(id, sequence, &track, effects);
            return 1;
        }
        // While no server ran the consumer could not extend it.
        let is_old = matches!(lease.holder, Holder::Stream(_)) && lease.epoch < self.record.epoch;
        self.give_back(
            id,
            sequence,
            if is_old { RequeueCause::Server } else { RequeueCause::Deadline },
            effects,
        )
    }
}

/// Where a message stands after so many attempts that count, the last of which ended now.
fn next(settings: &QueueSettings, attempts: u32, ending: RequeueCause<'_>, now: Timestamp) -> TrackState {
    let used_up = settings.max_attempts > 0 && attempts >= settings.max_attempts;
    let dead = |said: &str, standard: &str| TrackState::Dead {
        reason: if said.is_empty() { standard.into() } else { said.into() },
    };
    let after = |delay| {
        let until = now.after(delay);
        if until > now { TrackState::Delayed { until } } else { TrackState::Ready }
    };
    let backoff = |backoff: Option<RetryBackoff>| {
        backoff.map_or(TrackState::Ready, |backoff| after(backoff.delay(attempts)))
    };
    match ending {
        RequeueCause::Nack(Retry::Unstarted, _) => TrackState::Ready,
        RequeueCause::Nack(Retry::Never, said) => dead(said, NACKED),
        RequeueCause::Nack(_, said) if used_up => dead(said, ATTEMPTS_USED_UP),
        RequeueCause::Deadline | RequeueCause::Release if used_up => dead("", ATTEMPTS_USED_UP),
        RequeueCause::Nack(Retry::After(delay), _) => after(delay),
        RequeueCause::Nack(Retry::Backoff, _) | RequeueCause::Deadline => backoff(settings.retry_backoff),
        RequeueCause::Release | RequeueCause::Server => TrackState::Ready,
    }
}
