//! [`Client::ensure_queue`]: declares a queue idempotently.
//!
//! The call is UpdateQueue with `allow_missing`. Its field mask lists only the settings given by the caller, so the
//! other settings keep their values.

use std::{future::IntoFuture, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};

use crate::{
    Client, Error,
    message::proto_duration,
    proto::{self, CircuitBreaker, DeliveryMode, Durability, Ordering, Overflow, RateLimit},
};

/// A builder for a queue declaration, created by [`Client::ensure_queue`]. Awaiting it returns the queue.
#[must_use = "the queue is not created or updated until this is awaited"]
#[derive(Clone)]
pub struct EnsureQueue {
    client: Client,
    name: String,
    settings: proto::QueueSettings,
    mask_paths: Vec<&'static str>,
}

impl Client {
    /// Creates a queue, or updates an existing one to match. Settings that you do not set keep their current
    /// values, or get their defaults in a new queue. It fails as [`Client::create_queue`] and
    /// [`Client::update_queue`] do. If nothing has to change, any permission on the queue is enough.
    ///
    /// ```no_run
    /// # async fn example(client: bbq_client::Client) -> Result<(), bbq_client::Error> {
    /// client.ensure_queue("resize").max_attempts(5).dead_letter_queue("resize-failed").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ensure_queue(&self, name: impl Into<String>) -> EnsureQueue {
        let settings = proto::QueueSettings::default();
        EnsureQueue { client: self.clone(), name: name.into(), settings, mask_paths: Vec::new() }
    }
}

macro_rules! settings {
    ($($(#[$doc:meta])* $name:ident($value:ident: $type:ty) = $field_value:expr;)*) => {
        impl EnsureQueue {$(
            $(#[$doc])*
            pub fn $name(mut self, $value: $type) -> Self {
                self.settings.$name = $field_value;
                self.mask_paths.push(stringify!($name));
                self
            }
        )*}
    };
}

settings! {
    /// The delivery order that the queue guarantees; none by default. It can be changed only while the queue
    /// is empty.
    ordering(ordering: Ordering) = ordering.into();
    /// At least once (the default) or at most once.
    delivery(mode: DeliveryMode) = mode.into();
    /// The durability of a confirmed publish. By default it survives a power cut.
    durability(durability: Durability) = durability.into();
    /// The default lease duration: 1 s to 12 h, 30 s by default.
    lease_duration(lease: Duration) = Some(proto_duration(lease));
    /// A message is dead-lettered after this many attempts; 0 for no limit. The default is 25, and no limit
    /// in FIFO and BY_KEY queues.
    max_attempts(attempts: u32) = Some(attempts);
    /// An attempt fails after this time, however often its lease is extended: 1 s to 30 days; zero, the
    /// default, for no limit.
    processing_timeout(timeout: Duration) = Some(proto_duration(timeout));
    /// The time from the publish until a message becomes ready, at most 30 days; zero by default.
    delay(delay: Duration) = Some(proto_duration(delay));
    /// Whether dead letters are deleted instead of kept; false by default.
    discard_dead_letters(discard: bool) = discard;
    /// Whether a message whose time to live has passed becomes a dead letter; by default it is deleted.
    dead_letter_expired(keep: bool) = keep;
    /// The queue, in the same namespace, that receives dead letters; empty, the default, for `NAME.dead`.
    dead_letter_queue(queue: impl Into<String>) = queue.into();
    /// How long a message may wait to be delivered; zero, the default, for no limit.
    time_to_live(time: Duration) = Some(proto_duration(time));
    /// The maximum number of messages in the queue; 0, the default, for no limit.
    max_messages(messages: u64) = messages;
    /// The maximum size of the queue in bytes; 0, the default, for no limit.
    max_bytes(bytes: u64) = bytes;
    /// How a full queue handles a publish. By default the publish fails.
    overflow(overflow: Overflow) = overflow.into();
    /// How long deduplication ids are remembered, at most 24 h; zero, the default, disables deduplication.
    deduplication_window(window: Duration) = Some(proto_duration(window));
    /// Whether only one consumer at a time receives messages, with the others on standby; false by default.
    single_active_consumer(single: bool) = single;
    /// Whether delivery is paused; false by default. A paused queue still accepts publishes.
    paused(paused: bool) = paused;
    /// A free-form description of up to 256 bytes.
    description(text: impl Into<String>) = text.into();
    /// Limits the rate of deliveries across all consumers; `None`, the default, for no limit. Messages wait
    /// in the queue and use no attempts.
    rate_limit(limit: impl Into<Option<RateLimit>>) = limit.into();
    /// Limits the rate of deliveries of each fairness key; `None`, the default, for no limit. Only for UNORDERED
    /// queues.
    rate_limit_per_key(limit: impl Into<Option<RateLimit>>) = limit.into();
    /// The maximum number of leased messages across all consumers; 0, the default, for no limit. Not for
    /// AT_MOST_ONCE queues.
    max_in_flight(messages: u32) = messages;
    /// The maximum number of leased messages with the same fairness key; 0, the default, for no limit. Only
    /// for UNORDERED, AT_LEAST_ONCE queues.
    max_in_flight_per_key(messages: u32) = messages;
    /// Delivers only probes after a run of failures, until one is acked; `None`, the default, for no breaker.
    /// Not for FIFO or AT_MOST_ONCE queues.
    circuit_breaker(breaker: impl Into<Option<CircuitBreaker>>) = breaker.into();
    /// How long the outcome of a message with an id is kept: 1 s to 365 days, 3 days by default.
    outcome_retention(retention: Duration) = Some(proto_duration(retention));
}

impl RateLimit {
    /// `messages` deliveries (1 to 1,000,000) per `period` (1 s to 30 days), evenly spaced.
    #[must_use]
    pub fn new(messages: u32, period: Duration) -> Self {
        Self { messages, period: Some(proto_duration(period)), burst: 0 }
    }

    /// Allows this many deliveries at once after an idle time: at most 1,000,000, and 1 by default.
    #[must_use]
    pub fn with_burst(self, burst: u32) -> Self {
        Self { burst, ..self }
    }
}

impl CircuitBreaker {
    /// Opens the circuit when this many different messages (1 to 10,000) fail in a row.
    #[must_use]
    pub fn new(failures: u32) -> Self {
        Self { failures, ..Self::default() }
    }

    /// Sets the longest time from one probe to the next: 1 ms to 1 h, and 1 s by default.
    #[must_use]
    pub fn with_max_probe_interval(self, interval: Duration) -> Self {
        Self { max_probe_interval: Some(proto_duration(interval)), ..self }
    }

    /// Sets how long the circuit stays open without a successful probe before delivery resumes and failures
    /// count again: 1 s to 30 days, and 1 h by default.
    #[must_use]
    pub fn with_max_open(self, time: Duration) -> Self {
        Self { max_open: Some(proto_duration(time)), ..self }
    }
}

impl EnsureQueue {
    /// Exponential backoff between attempts: the first delay, its growth factor (1 to 1,000), and the longest
    /// delay. The default is 1 s, doubling up to 1 h. An `initial` of zero disables the backoff.
    pub fn retry_backoff(mut self, initial: Duration, multiplier: f64, max: Duration) -> Self {
        let backoff = proto::RetryBackoff {
            initial: Some(proto_duration(initial)),
            multiplier,
            max: Some(proto_duration(max)),
        };
        self.settings.retry_backoff = Some(backoff);
        self.mask_paths.push("retry_backoff");
        self
    }

    async fn run(self) -> Result<proto::Queue, Error> {
        let Self { client, name, settings, mask_paths } = self;
        let paths = mask_paths.into_iter().map(str::to_owned).collect();
        let request = proto::UpdateQueueRequest {
            name,
            settings: Some(settings),
            update_mask: Some(prost_types::FieldMask { paths }),
            allow_missing: true,
            ..Default::default()
        };
        client.update_queue_from(request).await
    }
}

impl IntoFuture for EnsureQueue {
    type Output = Result<proto::Queue, Error>;
    type IntoFuture = BoxFuture<'static, Result<proto::Queue, Error>>;

    fn into_future(self) -> Self::IntoFuture {
        self.run().boxed()
    }
}
