//! Queues as the application needs them.
//!
//! It decides nothing but how to get there: settings that are not named stay as they are, or take their defaults.

use std::{future::IntoFuture, time::Duration};

use futures_util::{FutureExt, future::BoxFuture};

use crate::{
    Client, Error,
    message::wire_duration,
    proto::{self, DeliveryMode, Durability, Ordering, Overflow},
};

/// A queue that is to be there; made by [`Client::ensure_queue`]. Await it.
#[must_use = "nothing is done before this is awaited"]
#[derive(Clone)]
pub struct EnsureQueue {
    client: Client,
    name: String,
    settings: proto::QueueSettings,
    named: Vec<&'static str>,
}

impl Client {
    /// Makes a queue, or changes one that is there, so that it is as asked. Settings that are not named stay as they are.
    ///
    /// ```no_run
    /// # async fn example(client: bbq_client::Client) -> Result<(), bbq_client::Error> {
    /// client.ensure_queue("resize").max_attempts(5).dead_letter_queue("resize-failed").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn ensure_queue(&self, name: impl Into<String>) -> EnsureQueue {
        let settings = proto::QueueSettings::default();
        EnsureQueue { client: self.clone(), name: name.into(), settings, named: Vec::new() }
    }
}

macro_rules! settings {
    ($($(#[$doc:meta])* $name:ident($value:ident: $type:ty) = $wire:expr;)*) => {
        impl EnsureQueue {$(
            $(#[$doc])*
            pub fn $name(mut self, $value: $type) -> Self {
                self.settings.$name = $wire;
                self.named.push(stringify!($name));
                self
            }
        )*}
    };
}

settings! {
    /// The order that the queue promises; none by default. Only an empty queue can change it.
    ordering(ordering: Ordering) = ordering.into();
    /// How often a message may be delivered; until it is acked by default.
    delivery(mode: DeliveryMode) = mode.into();
    /// The durability of a confirmed publish. By default it survives a power cut.
    durability(durability: Durability) = durability.into();
    /// How long a lease lasts: 1 s to 12 h, 30 s by default.
    lease_duration(lease: Duration) = Some(wire_duration(lease));
    /// After so many attempts a message is dead-lettered or dropped; 0, the default, for no limit.
    max_attempts(attempts: u32) = attempts;
    /// The queue that takes what could not be handled, in the same namespace; empty for none.
    dead_letter_queue(queue: impl Into<String>) = queue.into();
    /// How long a message may wait to be delivered; zero, the default, for no limit.
    time_to_live(time: Duration) = Some(wire_duration(time));
    /// The most messages the queue may hold; 0, the default, for no limit.
    max_messages(messages: u64) = messages;
    /// The most bytes the queue may hold; 0, the default, for no limit.
    max_bytes(bytes: u64) = bytes;
    /// How a full queue handles a publish. By default the publish fails.
    overflow(overflow: Overflow) = overflow.into();
    /// For how long deduplication ids are remembered, at most 24 h; zero, the default, for not at all.
    deduplication_window(window: Duration) = Some(wire_duration(window));
    /// One consumer at a time gets messages; the others wait for their turn.
    single_active_consumer(single: bool) = single;
    /// Publishes go in, nothing goes out.
    paused(paused: bool) = paused;
    /// The purpose of the queue, in your words: up to 256 bytes.
    description(text: impl Into<String>) = text.into();
}

impl EnsureQueue {
    /// The delay before the second attempt, by how much each further one grows (1 to 1,000), and the longest.
    pub fn retry_backoff(mut self, initial: Duration, multiplier: f64, max: Duration) -> Self {
        let backoff = proto::RetryBackoff {
            initial: Some(wire_duration(initial)),
            multiplier,
            max: Some(wire_duration(max)),
        };
        self.settings.retry_backoff = Some(backoff);
        self.named.push("retry_backoff");
        self
    }

    async fn run(self) -> Result<proto::Queue, Error> {
        let Self { client, name, settings, named } = self;
        match client.create_queue(&name, settings.clone()).await {
            Err(Error::AlreadyExists(_)) if named.is_empty() => client.get_queue(&name).await,
            Err(Error::AlreadyExists(_)) => {
                let mask = named.into_iter().map(str::to_owned).collect();
                client.update_queue(&name, settings, mask).await
            }
            done => done,
        }
    }
}

impl IntoFuture for EnsureQueue {
    type Output = Result<proto::Queue, Error>;
    type IntoFuture = BoxFuture<'static, Result<proto::Queue, Error>>;

    fn into_future(self) -> Self::IntoFuture {
        self.run().boxed()
    }
}
