//! Explains the limits that hold messages back although a consumer could take them: rates, limits on leases, memory
//! and the circuit breaker. The limits of one kind or key are in `holds`.

use bbq_api::proto::BlockedReason as Reason;
use bbq_types::{Lane, LaneKind, Millis, Priority, QueueName};

use super::{ExplainTarget, Explainer, latest_failure, oldest_lease, subject};
use crate::admin::explanation::{Explanation, pluralize, truncate_to_seconds};
use crate::dispatch::blocked::Blocked;

impl Explainer<'_> {
    pub(super) fn rate_limit(&self) -> Option<Explanation> {
        let name = self.name();
        let limit = self.queue.settings().rate_limit?;
        let ready = self.queue.depth().ready;
        let drain_time = Millis(ready.saturating_mul(limit.period.0) / u64::from(limit.messages.max(1)));
        let text = format!(
            "Queue {name} has a rate limit of {limit}, so delivering its {} takes about {}.",
            pluralize(ready, "ready message"),
            truncate_to_seconds(drain_time)
        );
        let advice =
            format!("Wait, or raise it: `bbq queue update {name} --rate RATE`. More workers will not help.");
        Some(Explanation::new(Reason::RateLimit, text, advice))
    }

    pub(super) fn key_limit(&self, target: Option<ExplainTarget>) -> Option<Explanation> {
        let limit = pluralize(self.queue.settings().max_in_flight_per_key?.get().into(), "message");
        let text = format!(
            "{} waits because its fairness key has {limit} in flight, the queue's max_in_flight_per_key.",
            subject(target)
        );
        let advice = format!(
            "`bbq leases {}` shows who holds them, and until when. If those jobs are healthy, raise \
             max_in_flight_per_key; more workers will not help.",
            self.name()
        );
        Some(Explanation::new(Reason::KeyLimit, text, advice))
    }

    pub(super) fn in_flight_limit(&self, target: Option<ExplainTarget>) -> Option<Explanation> {
        let name = self.name();
        let limit = self.queue.settings().max_in_flight?;
        let text = format!(
            "{} waits because queue {name} has {} in flight across all workers, and the queue's \
             max_in_flight is {limit}.",
            subject(target),
            pluralize(self.queue.depth().leased, "message"),
        );
        let advice = format!(
            "`bbq leases {name}` shows who holds them, and until when. If those jobs are healthy, raise the \
             limit: `bbq queue update {name} --max-in-flight COUNT`. More workers will not help."
        );
        let mut explained = Explanation::new(Reason::QueueInFlightLimit, text, advice);
        if let Some((sequence, lease)) = oldest_lease(self.queue) {
            explained.add_text(&format!("Message {sequence} is {}.", self.describe_lease(lease)));
        }
        Some(explained)
    }

    pub(super) fn lease_memory(&self, target: Option<ExplainTarget>) -> Explanation {
        let text = format!(
            "{} waits because {} has used up its share of the server's memory for leased messages.",
            subject(target),
            describe_namespace(self.name())
        );
        let advice = "Have the consumers of that namespace hold fewer messages at once (`bbq workers` lists \
                      them), or raise the server's `memory`. More workers will not help.";
        Explanation::new(Reason::Limit, text, advice)
    }

    pub(super) fn look_ahead(&self, target: Option<ExplainTarget>) -> Explanation {
        let name = self.name();
        let depth = self.queue.depth();
        let text = format!(
            "{} waits, whatever its key, because BY_KEY queue {name} looks no further ahead. It has {} \
             blocked behind their keys and {} retrying, and {} has used up its share of the server's memory \
             for those. With a `memory` of 256 MiB, one queue can have up to 194,000 blocked messages or \
             37,000 failing keys.",
            subject(target),
            pluralize(depth.blocked, "message"),
            depth.retrying,
            describe_namespace(name),
        );
        let advice = format!(
            "Get those keys moving: `bbq failures {name}` groups their errors, and `bbq leases {name}` \
             shows the slow ones. Or delete their messages, or raise `memory`. More workers will not help."
        );
        Explanation::new(Reason::LookAhead, text, advice)
    }

    /// Whether a BY_KEY queue has only untracked messages to deliver, and no room to look at them.
    pub(super) fn needs_look_ahead(&self) -> bool {
        let queue = self.queue;
        let common = Lane { priority: Priority::default(), kind: LaneKind::Common };
        queue.is_by_key()
            && self.state.accounts().capacity(queue.record().id).look_ahead == 0
            && !queue.has_tracked_ready(common.priority)
            && queue.next_in(common).next().is_none()
    }

    pub(super) fn open_circuit(&self) -> Option<Explanation> {
        let queue = self.queue;
        let opened_at = queue.record().circuit.open?.opened_at;
        let times_out_at = opened_at.after(queue.settings().circuit_breaker?.max_open);
        if self.now >= times_out_at {
            return None;
        }
        let name = self.name();
        let text = format!(
            "The circuit of queue {name} opened {} ago, because its messages kept failing. Failures use no \
             attempts, for another {} at most.",
            self.age(opened_at),
            self.remaining(times_out_at),
        );
        let advice = format!(
            "Fix what the handler depends on; the first ack closes the circuit. If that is healthy, the \
             probes are bad or snoozing messages: `bbq failures {name}` groups the errors."
        );
        let mut explained = Explanation::new(Reason::CircuitOpen, text, advice);
        let probe = queue.leased_probe().and_then(|it| Some((it, queue.delivery_state(it)?.lease()?)));
        if let Some((sequence, lease)) = probe {
            let lease = self.describe_lease(lease);
            explained.add_text(&format!("It is half-open: message {sequence} is the probe, {lease}."));
        } else if self.blocked == Blocked::NoConsumer {
            explained.add_advice("No worker is connected now; start one, or no probe is sent.");
        }
        let next = match queue.throttle(self.now) {
            Some(throttle) => format!("in {}", self.remaining(throttle.until)),
            None => "as soon as a worker can take one".to_owned(),
        };
        explained.add_text(&format!("It delivers the next message as a probe, {next}."));
        if let Some((sequence, failure)) = latest_failure(queue) {
            explained.add_text(&self.describe_failure(sequence, failure));
        }
        Some(explained)
    }

    pub(super) fn rate_memory(&self, target: Option<ExplainTarget>) -> Explanation {
        let name = self.name();
        let text = format!(
            "{} waits because queue {name} remembers the rates of too many fairness keys, and {} has used up its \
             share of the server's memory for those. A key is forgotten once it has earned its burst back.",
            subject(target),
            describe_namespace(name),
        );
        let advice = "Choose a rate_limit_per_key with a shorter period, or raise `memory`. More workers will not help.";
        Explanation::new(Reason::Limit, text, advice)
    }
}

fn describe_namespace(queue: &QueueName) -> String {
    match queue.namespace() {
        "" => "the default namespace".to_owned(),
        namespace => format!("namespace {namespace}"),
    }
}
