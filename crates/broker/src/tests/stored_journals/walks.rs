//! Random histories, in which consumers lease, lose and take back a few messages in orders that no script has.
//!
//! The journal stores the entries and not the seeds, so this generator may change.

use std::num::NonZeroU32;

use bbq_types::{
    CircuitBreaker, Command, DeliveryMode, Envelope, LeaseOwnerId, Millis, Ordering, QueueSettings,
    RateLimit, Retry, Sequence, StreamEnd, SubQueue,
};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::History;
use super::builder::{Builder, ConsumerKind, LEASE, QUEUE};

const WALKS: u64 = 150;
const STEPS: usize = 80;
/// How many messages a walk keeps in play. With few, consumers often meet at the same one.
const MESSAGES: usize = 3;
const WAIT: Millis = Millis::seconds(10);
const RETRIES: [Retry; 5] =
    [Retry::Backoff, Retry::Unstarted, Retry::After(WAIT), Retry::Snooze(WAIT), Retry::Never];
const STREAM_ENDS: [StreamEnd; 5] =
    [StreamEnd::Crash, StreamEnd::Server, StreamEnd::CrashAlone, StreamEnd::Stall, StreamEnd::Unstarted];

pub(super) fn all() -> impl Iterator<Item = History> {
    (0..WALKS).map(|seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut builder = Builder::new(random_settings(&mut rng));
        for _ in 0..STEPS {
            take_step(&mut builder, &mut rng);
        }
        builder.finish(&format!("random walk {seed}"))
    })
}

fn pick<T: Copy>(rng: &mut StdRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

fn random_settings(rng: &mut StdRng) -> QueueSettings {
    loop {
        let ordering = pick(rng, &[Ordering::Unordered, Ordering::Fifo, Ordering::ByKey]);
        let delivery =
            if rng.random_bool(0.2) { DeliveryMode::AtMostOnce } else { DeliveryMode::AtLeastOnce };
        let defaults = QueueSettings::defaults_for(ordering, delivery);
        let breaker =
            CircuitBreaker { failures: 2, max_probe_interval: WAIT, max_open: Millis::seconds(120) };
        let settings = QueueSettings {
            max_attempts: pick(rng, &[0, 0, 3]),
            retry_backoff: pick(rng, &[None, None, defaults.retry_backoff]),
            processing_timeout: Millis::seconds(pick(rng, &[0, 0, 0, 90])),
            single_active_consumer: rng.random_bool(0.15),
            rate_limit: rng.random_bool(0.2).then_some(RateLimit { messages: 3, period: LEASE, burst: 2 }),
            max_in_flight: NonZeroU32::new(pick(rng, &[0, 0, 0, 0, 1, 2])),
            max_in_flight_per_key: NonZeroU32::new(pick(rng, &[0, 0, 0, 0, 1, 2])),
            circuit_breaker: rng.random_bool(0.3).then_some(breaker),
            ..defaults
        };
        if settings.check().is_ok() {
            return settings;
        }
    }
}

fn random_envelope(ordering: Ordering, rng: &mut StdRng) -> Envelope {
    let key: u128 = pick(rng, &[1, 1, 1, 2]);
    match ordering {
        Ordering::ByKey => Envelope { key: Some(key.into()), ..Envelope::default() },
        Ordering::Unordered => Envelope { fairness_key: Some(key.into()), ..Envelope::default() },
        Ordering::Fifo => Envelope::default(),
    }
}

/// The messages that are neither removed nor dead, oldest first.
fn live_sequences(builder: &Builder) -> Vec<u64> {
    let queue = builder.queue();
    let is_live = |&sequence: &u64| match queue.delivery_state(Sequence(sequence)) {
        Some(state) => !state.is_dead(),
        None => queue.is_untracked(SubQueue::default(), Sequence(sequence)),
    };
    (1..queue.next_sequence().0).filter(is_live).collect()
}

fn take_step(builder: &mut Builder, rng: &mut StdRng) {
    let live = live_sequences(builder);
    if live.len() < MESSAGES {
        // The walk has just begun, or messages have finished.
        let ordering = builder.queue().settings().ordering;
        return builder.publish((live.len()..MESSAGES).map(|_| random_envelope(ordering, rng)));
    }
    let queue = QUEUE;
    let lease_refs = builder.lease_refs(live.iter().copied().filter(|_| rng.random_bool(0.5)));
    let lease_owner = builder.engine().any_stream_owner(queue).map_or(LeaseOwnerId(0), |(_, owner)| owner);
    let session = ConsumerKind::Session(rng.random_range(0..2));
    let limit: u32 = rng.random_range(1..=3);
    let command = match rng.random_range(0..32_u8) {
        // A consumer asks for the oldest messages.
        0..=7 => {
            let kind = pick(rng, &[ConsumerKind::Receive, ConsumerKind::PlainStream, session]);
            return builder.lease(kind, live.into_iter().take(rng.random_range(1..=MESSAGES)));
        }
        // Time passes, often exactly up to a deadline.
        8..=14 => {
            builder.advance(pick(rng, &[WAIT, LEASE, LEASE, Millis::seconds(60)]));
            Command::FireTimers { limit }
        }
        // A consumer uses its receipts, in time or late.
        15..=20 => {
            Command::Extend { queue, lease_refs, duration: pick(rng, &[None, Some(Millis::seconds(60))]) }
        }
        21 | 22 => Command::Resume { queue, terms: builder.terms(session), lease_refs },
        23..=25 => Command::Nack { queue, lease_refs, retry: pick(rng, &RETRIES), reason: "failed".into() },
        26 => Command::Ack { queue, lease_refs },
        // A stream ends.
        27 => Command::Release { queue, lease_owner, end: pick(rng, &STREAM_ENDS[..3]), limit },
        28 | 29 => Command::Detach { queue, lease_owner, end: pick(rng, &STREAM_ENDS), wait: WAIT, limit },
        // The leader changes, and later gives up on the old streams.
        30 => Command::StartEpoch { limit, grace: pick(rng, &[Millis(0), WAIT]) },
        _ => Command::ReleaseOldStreams { limit, sessions: rng.random_bool(0.5) },
    };
    builder.log(command);
}
