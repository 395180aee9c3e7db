//! Reports the messages that the server removes without an ack.
//!
//! Invariant: every such removal goes through [`RemovalLog`], which counts it for its queue or topic and for
//! the whole node, and logs a rate-limited warning. Purges and deletions are not included, because a caller
//! asked for them and the response says how many messages they removed.

use std::collections::{HashMap, HashSet};

use bbq_types::{CircuitState, Millis, QueueName, Sequence, Timestamp, TopicName};

/// The counter for the whole node. Unlike the per-queue counters, it ignores `broker.queues_in_metrics`.
const TOTAL_METRIC: &str = "bbq_messages_dropped_total";
/// The `reason` label of messages that matched no binding.
pub(crate) const UNROUTABLE: &str = "unroutable";
/// The interval in which a warning is logged at most once.
const WARNING_INTERVAL: Millis = Millis::seconds(60);
/// The maximum number of different warnings in one interval.
const WARNINGS_MAX: usize = 100;

/// Why a message was removed from its queue without an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RemovalReason {
    /// Its time to live ended, and the queue does not have `dead_letter_expired`.
    Expired,
    /// The DROP_OLDEST policy made room for another message.
    Overflow,
    /// It became a dead letter in a queue with `discard_dead_letters`.
    Discarded,
}

impl RemovalReason {
    pub(crate) const ALL: [Self; 3] = [Self::Expired, Self::Overflow, Self::Discarded];

    /// The `reason` label in metrics and logs.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::Overflow => "overflow",
            Self::Discarded => "discarded",
        }
    }

    /// The cause and the remedy, for the log and for `explain`.
    pub(crate) fn advice(self) -> &'static str {
        match self {
            Self::Expired => "their time to live ended; set dead_letter_expired to keep them",
            Self::Overflow => "the queue is full (DROP_OLDEST); add consumers, or raise its limit",
            Self::Discarded => "they failed for good; unset discard_dead_letters to keep them",
        }
    }
}

/// The number of messages that were removed from a queue without an ack, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dropped {
    /// Deleted because their time to live ended. Those that became dead letters instead are not included.
    pub expired: u64,
    /// Dropped by the DROP_OLDEST policy.
    pub overflow: u64,
    /// Dead letters that were deleted because of `discard_dead_letters`.
    pub discarded: u64,
}

impl Dropped {
    pub(crate) fn count(mut self, reason: RemovalReason) -> u64 {
        *self.count_mut(reason)
    }

    fn count_mut(&mut self, reason: RemovalReason) -> &mut u64 {
        match reason {
            RemovalReason::Expired => &mut self.expired,
            RemovalReason::Overflow => &mut self.overflow,
            RemovalReason::Discarded => &mut self.discarded,
        }
    }
}

/// Counts and logs removals.
pub(crate) struct RemovalLog {
    /// For each topic, the number of messages that matched no binding since this node became leader.
    unroutable: HashMap<TopicName, u64>,
    warnings: WarningLimiter,
}

impl RemovalLog {
    pub(crate) fn new() -> Self {
        // Prometheus sees the first increase of a counter only if it has scraped the zero before it.
        for reason in RemovalReason::ALL.map(RemovalReason::label).into_iter().chain([UNROUTABLE]) {
            metrics::counter!(TOTAL_METRIC, "reason" => reason).increment(0);
        }
        metrics::counter!("bbq_messages_dead_lettered_total").increment(0);

        Self { unroutable: HashMap::new(), warnings: WarningLimiter::default() }
    }

    /// Records that `messages` were removed from `queue`, whose counters are `dropped`.
    pub(crate) fn record(
        &mut self,
        now: Timestamp,
        queue: &QueueName,
        dropped: &mut Dropped,
        reason: RemovalReason,
        messages: u64,
    ) {
        let total = dropped.count_mut(reason);
        let label = reason.label();
        *total += messages;
        metrics::counter!(TOTAL_METRIC, "reason" => label).increment(messages);
        if self.warnings.allows(now, label, queue.as_str()) {
            let total = *total;
            let advice = reason.advice();
            tracing::warn!(%queue, reason = label, messages, total, "messages were dropped: {advice}");
        }
    }

    /// Records that `messages` were published to `topic` and matched no binding.
    pub(crate) fn record_unroutable(&mut self, now: Timestamp, topic: &TopicName, messages: u64) {
        let total = self.unroutable.entry(topic.clone()).or_default();
        *total += messages;
        metrics::counter!(TOTAL_METRIC, "reason" => UNROUTABLE).increment(messages);
        if self.warnings.allows(now, UNROUTABLE, topic.as_str()) {
            tracing::warn!(
                %topic, reason = UNROUTABLE, messages, total = *total,
                "messages were dropped: no binding of the topic matched them; bind a queue to keep them"
            );
        }
    }

    pub(crate) fn unroutable(&self, topic: &TopicName) -> u64 {
        self.unroutable.get(topic).copied().unwrap_or(0)
    }

    /// Logs that the circuit of `queue` has opened or closed.
    pub(crate) fn record_circuit_change(&mut self, now: Timestamp, queue: &QueueName, circuit: CircuitState) {
        if circuit != CircuitState::Open {
            if self.warnings.allows(now, "circuit closed", queue.as_str()) {
                tracing::info!(%queue, "the circuit has closed: a message was acked");
            }
        } else if self.warnings.allows(now, "circuit opened", queue.as_str()) {
            tracing::warn!(%queue, "the circuit has opened, so only probes are delivered; `bbq failures` shows the errors");
        }
    }

    pub(crate) fn remove_topic(&mut self, topic: &TopicName) {
        self.unroutable.remove(topic);
    }

    /// Logs that a message has outlasted its grace. That is no failure, so nothing else shows it.
    pub(crate) fn record_expired_grace(&mut self, now: Timestamp, queue: &QueueName, sequence: Sequence) {
        if self.warnings.allows(now, "grace expired", queue.as_str()) {
            tracing::warn!(
                %queue,
                %sequence,
                "a message was not settled in time after the server had ended its stream, so its job may run twice. \
                 Have workers repeat a failed Ack; for long jobs, raise broker.session_grace_ms or use a session"
            );
        }
    }
}

/// Lets each kind of warning through once per interval and queue or topic, up to [`WARNINGS_MAX`] in total.
#[derive(Debug, Default)]
pub(crate) struct WarningLimiter {
    interval_end: Timestamp,
    /// The hashes of the warnings that were logged in this interval.
    logged: HashSet<u64>,
}

impl WarningLimiter {
    /// Whether to log a warning of this `kind` about the queue or topic `name`.
    pub(crate) fn allows(&mut self, now: Timestamp, kind: &str, name: &str) -> bool {
        use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};
        if now >= self.interval_end {
            self.interval_end = now.after(WARNING_INTERVAL);
            self.logged.clear();
        }
        let hash = xxh3_64_with_seed(name.as_bytes(), xxh3_64(kind.as_bytes()));
        self.logged.len() < WARNINGS_MAX && self.logged.insert(hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_logged_once_per_interval_and_their_number_is_bounded() {
        let mut limiter = WarningLimiter::default();
        let start = Timestamp(5);
        assert!(limiter.allows(start, "expired", "a"));
        assert!(!limiter.allows(Timestamp(60_004), "expired", "a"));
        assert!(limiter.allows(start, "overflow", "a") && limiter.allows(start, "expired", "b"));
        let others = (0..1000).filter(|number| limiter.allows(start, "expired", &number.to_string()));
        assert_eq!(others.count(), WARNINGS_MAX - 3);
        assert!(limiter.allows(start.after(WARNING_INTERVAL), "expired", "a"));
    }
}
