//! Sizes a stream's *prefetch*: the messages that it may hold beyond its `max_in_flight`.
//!
//! The shortest time from a lease to its ack is one round trip plus one job. Whatever a lease takes beyond
//! that, its message has waited in the consumer's buffer. The prefetch grows while that wait is below
//! [`WAIT_TARGET`], and shrinks while it is above. So it covers the round trip and some milliseconds of work:
//! hundreds of fast jobs, and no slow one. This is the window update of FAST TCP (Wei et al., IEEE/ACM
//! Transactions on Networking 14(6), 2006), with a target for the delay instead of the backlog.
//!
//! Invariant: the prefetch grows only while it limits the stream, and by at most one message per ack.

use bbq_types::Millis;

/// How long a prefetched message should wait for a handler.
const WAIT_TARGET: Millis = Millis(15);
/// The prefetch is counted in this many parts of a message, so that slow jobs add up to none.
const SCALE: u64 = 1024;
/// The most messages of growth that are forgone after a reset. That delays the prefetch of fast jobs by a few
/// round trips, and that of slower ones by hundreds of jobs.
const DEBT_MAX: u64 = 64;

#[derive(Debug)]
pub(super) struct Prefetch {
    /// The size, in parts of [`SCALE`].
    parts: u64,
    /// The growth that is still to be forgone, in the same unit.
    debt: u64,
    messages_max: u32,
    shortest_lease: Millis,
    /// Whether the latest delivery used the last of the stream's credit.
    is_limiting: bool,
}

impl Prefetch {
    /// No prefetch yet. With a `messages_max` of 0 there never is any.
    pub(super) fn new(messages_max: u32) -> Self {
        Self { parts: 0, debt: 0, messages_max, shortest_lease: Millis(u64::MAX), is_limiting: false }
    }

    pub(super) fn is_allowed(&self) -> bool {
        self.messages_max > 0
    }

    pub(super) fn messages(&self) -> u32 {
        u32::try_from(self.parts / SCALE).unwrap_or(self.messages_max)
    }

    /// The shortest time from a lease to its settlement so far: one round trip and one job.
    pub(super) fn shortest_lease(&self) -> Option<Millis> {
        Some(self.shortest_lease).filter(|&lease| lease < Millis(u64::MAX))
    }

    /// Records a delivery after which the stream has `credit_left` messages of credit.
    pub(super) fn on_delivery(&mut self, credit_left: u32) {
        self.is_limiting = credit_left == 0;
    }

    /// Records that the consumer has settled a message `held_for` after it was leased.
    pub(super) fn on_settled(&mut self, held_for: Millis) {
        self.shortest_lease = self.shortest_lease.min(held_for);
        let target = self.shortest_lease.0.saturating_add(WAIT_TARGET.0);
        // The message's own credit is replaced by this much.
        let replacement = match self.is_limiting {
            true => (target.saturating_mul(SCALE) / held_for.0.max(1)).min(2 * SCALE),
            false => 0,
        };
        let repaid = replacement.saturating_sub(SCALE).min(self.debt);
        self.debt -= repaid;
        self.parts = (self.parts + replacement - repaid)
            .saturating_sub(SCALE)
            .min(u64::from(self.messages_max) * SCALE);
    }

    /// Records that the consumer has returned a message, because it has more than it can start. If even its
    /// fastest jobs are slow, that would soon happen again. Otherwise slow ones only hold its slots for now.
    pub(super) fn on_returned(&mut self) {
        let debt = if self.shortest_lease > WAIT_TARGET { DEBT_MAX } else { 0 };
        (self.parts, self.debt) = (0, self.debt.max(debt * SCALE));
    }

    /// Starts again from nothing, and slowly.
    pub(super) fn reset(&mut self) {
        (self.parts, self.debt) = (0, DEBT_MAX * SCALE);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const CONCURRENCY: u32 = 8;

    /// Runs a worker on an endless backlog. Returns the share of the time that its handlers were busy, and
    /// the longest wait of a message in milliseconds, both over the second half of the run.
    fn simulate(job_us: u64, round_trip_us: u64, jobs: u64) -> (f64, u64) {
        let mut prefetch = Prefetch::new(10_000);
        let mut now = 0;
        let mut free_at = VecDeque::from([0; CONCURRENCY as usize]);
        // When each held message was leased, and when its ack arrives.
        let mut held = VecDeque::<(u64, u64)>::new();
        let mut half_time = 0;
        let mut wait_max = 0;
        for job in 0..jobs {
            while let Some(credit) = (CONCURRENCY + prefetch.messages()).checked_sub(len(&held) + 1) {
                let arrival = now + round_trip_us / 2;
                let start = free_at.pop_front().unwrap().max(arrival);
                free_at.push_back(start + job_us);
                held.push_back((now, start + job_us + round_trip_us / 2));
                prefetch.on_delivery(credit);
                wait_max = wait_max.max(start - arrival);
            }
            let (leased, acked) = held.pop_front().unwrap();
            now = acked;
            prefetch.on_settled(Millis(acked / 1000 - leased / 1000));
            if job == jobs / 2 {
                (half_time, wait_max) = (now, 0);
            }
        }
        let busy = (jobs / 2 * job_us / u64::from(CONCURRENCY)) as f64;
        (busy / (now - half_time) as f64, wait_max / 1000)
    }

    fn len(held: &VecDeque<(u64, u64)>) -> u32 {
        u32::try_from(held.len()).unwrap()
    }

    #[test]
    fn fast_jobs_keep_the_handlers_busy_and_wait_briefly_whatever_the_round_trip() {
        for (job_us, round_trip_us) in
            [(100, 1000), (1000, 1000), (10_000, 1000), (1000, 20_000), (1000, 200_000)]
        {
            let (busy, wait_ms) = simulate(job_us, round_trip_us, 400_000);
            assert!(busy > 0.95 && wait_ms <= 25, "{job_us} µs, {round_trip_us} µs: {busy}, {wait_ms} ms");
        }
    }

    #[test]
    fn slow_jobs_are_not_prefetched() {
        assert_eq!(simulate(10_000_000, 1000, 500).1, 0);
    }

    #[test]
    fn after_a_return_fast_jobs_are_prefetched_again_at_once_and_slower_ones_much_later() {
        let acks_until_prefetch = |held_for| {
            let mut prefetch = Prefetch::new(50);
            prefetch.on_delivery(0);
            (0..50).for_each(|_| prefetch.on_settled(Millis(held_for)));
            prefetch.on_returned();
            assert_eq!(prefetch.messages(), 0);
            (1..).find(|_| {
                prefetch.on_settled(Millis(held_for));
                prefetch.messages() > 0
            })
        };
        assert_eq!([1, 100].map(acks_until_prefetch), [Some(1), Some(436)]);
    }

    #[test]
    fn the_prefetch_stays_within_its_limit_and_ends_with_the_backlog() {
        let mut prefetch = Prefetch::new(50);
        prefetch.on_delivery(0);
        (0..100).for_each(|_| prefetch.on_settled(Millis(1)));
        assert_eq!(prefetch.messages(), 50);
        prefetch.on_delivery(1);
        (0..50).for_each(|_| prefetch.on_settled(Millis(1)));
        assert_eq!(prefetch.messages(), 0);
    }
}
