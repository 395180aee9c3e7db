//! Implements [`Link`] with the Rust client, for tests against a real server.
//!
//! An error counts as a definite failure only if the call was unprocessed or aborted. Any other error leaves
//! the operation indeterminate.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bbq_client::proto::publish_request::Target;
use bbq_client::{
    Client, Delivery, Error, Message, Nack, PageRequest, Profile, Subscription, Transport, proto,
};
use bbq_types::QueueSettings;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::link::{CallResult, Failure, LeaseInfo, Link, Received, Settle};
use super::queues::QUEUES;
use crate::TIMEOUT;

#[derive(Clone)]
pub struct Remote {
    profile: Arc<Profile>,
    client: Client,
    rng: Arc<Mutex<SmallRng>>,
    prefix: Arc<str>,
    /// The first error that a healthy server would not have caused.
    pub unexpected: Arc<OnceLock<String>>,
}

impl Remote {
    pub fn new(profile: &Profile, transport: Transport, seed: u64) -> Self {
        let profile = Arc::new(Profile { transport, ..profile.clone() });
        let client = connect(&profile);
        let rng = Arc::new(Mutex::new(SmallRng::seed_from_u64(seed)));
        Self { profile, client, rng, prefix: "".into(), unexpected: Arc::default() }
    }

    /// Prefixes all names, so that several workloads can share a server.
    pub fn prefixed(self, prefix: &str) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    pub(super) async fn job_state(&self, queue: &str, id: &str) -> Result<proto::JobState, Error> {
        Ok(self.client.get_message(&self.name(queue), id).await?.state())
    }

    fn name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn classify<T>(&self, outcome: Result<T, Error>) -> CallResult<T> {
        outcome.map_err(|error| {
            let message = error.to_string();
            // Expected errors: a full queue, or a transaction whose lease had expired.
            if !matches!(error, Error::ResourceExhausted(_) | Error::Aborted(_)) {
                _ = self.unexpected.set(message.clone());
            }
            let is_refused = error.is_unprocessed() || matches!(error, Error::Aborted(_));
            if is_refused { Failure::Refused(message) } else { Failure::Unknown(message) }
        })
    }

    fn ignore_exists<T>(&self, outcome: Result<T, Error>) -> CallResult<()> {
        if let Err(Error::AlreadyExists(_)) = outcome { Ok(()) } else { self.classify(outcome).map(drop) }
    }

    fn is_accepted(&self, outcome: Result<(), Error>) -> CallResult<bool> {
        if let Err(Error::Receipt { .. }) = outcome {
            Ok(false)
        } else {
            self.classify(outcome).map(|()| true)
        }
    }

    fn received(&self, delivery: Delivery) -> Received<Delivery> {
        let message = delivery.message().clone();
        let sequence = delivery.sequence();
        let Some(until) = delivery.lease_expires_at() else {
            return Received { message, sequence, attempt: delivery.attempt(), lease: None };
        };
        let bbq_types::Receipt { attempt, epoch, .. } = delivery.receipt().parse().unwrap();
        let shown: u64 = until.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis().try_into().unwrap();
        let until = without_whole_hours(shown, self.now());
        let skew_ms = shown.cast_signed() - until.cast_signed();
        let lease = Some(LeaseInfo { receipt: delivery, epoch: epoch.0, until, skew_ms });
        Received { message, sequence, attempt: attempt.0, lease }
    }

    fn settings_to_proto(&self, settings: QueueSettings) -> proto::QueueSettings {
        let time = |time: bbq_types::Millis| Duration::from(time).try_into().ok().filter(|_| time.0 > 0);
        let no_backoff =
            proto::RetryBackoff { initial: Some(prost_types::Duration::default()), ..Default::default() };
        macro_rules! choice {
            ($value:expr, $type:ident: $($choice:ident)+) => {
                match $value { $(bbq_types::$type::$choice => proto::$type::$choice.into(),)+ }
            };
        }
        proto::QueueSettings {
            ordering: choice!(settings.ordering, Ordering: Unordered Fifo ByKey),
            delivery: choice!(settings.delivery, DeliveryMode: AtLeastOnce AtMostOnce),
            durability: choice!(settings.durability, Durability: Synced Buffered),
            overflow: choice!(settings.overflow, Overflow: Reject DropOldest),
            max_attempts: Some(settings.max_attempts),
            max_messages: settings.max_messages,
            max_bytes: settings.max_bytes,
            dead_letter_queue: settings.dead_letter_queue.map_or_default(|it| self.name(it.as_str())),
            dead_letter_expired: settings.dead_letter_expired,
            retry_backoff: Some(settings.retry_backoff.map_or(no_backoff, |it| proto::RetryBackoff {
                initial: time(it.initial),
                multiplier: f64::from(it.multiplier_thousandths) / 1000.0,
                max: time(it.max),
            })),
            time_to_live: time(settings.time_to_live),
            deduplication_window: time(settings.deduplication_window),
            outcome_retention: time(settings.outcome_retention),
            single_active_consumer: settings.single_active_consumer,
            ..Default::default()
        }
    }
}

#[tonic::async_trait]
impl Link for Remote {
    type Receipt = Delivery;
    type Stream = Subscription;

    const HAS_WORKERS: bool = true;

    fn now(&self) -> u64 {
        u64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap()
    }

    fn draw<T>(&self, draw: impl FnOnce(&mut SmallRng) -> T) -> T {
        draw(&mut self.rng.lock().unwrap())
    }

    async fn create(&self, queue: &str, settings: QueueSettings) -> CallResult<()> {
        self.ignore_exists(
            self.client.create_queue(&self.name(queue), self.settings_to_proto(settings)).await,
        )
    }

    async fn delete(&self, queue: &str) -> CallResult<()> {
        self.classify(self.client.delete_queue(&self.name(queue)).await).map(drop)
    }

    async fn purge(&self, queue: &str) -> CallResult<()> {
        self.classify(self.client.purge_queue(&self.name(queue)).await).map(drop)
    }

    async fn set_paused(&self, queue: &str, paused: bool) -> CallResult<()> {
        let settings = proto::QueueSettings { paused, ..Default::default() };
        self.classify(self.client.update_queue(&self.name(queue), settings, vec!["paused".to_owned()]).await)
            .map(drop)
    }

    async fn depth(&self, queue: &str) -> CallResult<Option<u64>> {
        match self.client.get_queue(&self.name(queue)).await {
            Err(Error::NotFound(_)) => Ok(None),
            found => Ok(self.classify(found)?.stats.as_ref().map(depth)),
        }
    }

    async fn peek(&self, queue: &str) -> CallResult<Vec<(u64, Message)>> {
        let queue = self.name(queue);
        let mut found = Vec::new();
        let mut token = String::new();
        loop {
            let page = PageRequest { size: 1000, token };
            let page =
                self.classify(self.client.peek(&queue, proto::MessageState::Unspecified, page).await)?;
            found.extend(page.items.into_iter().map(|it| (it.sequence, it.message.unwrap().into())));
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(found);
            }
        }
    }

    async fn bind(&self, topic: &str, queue: &str) -> CallResult<()> {
        self.ignore_exists(self.client.create_topic(&self.name(topic)).await)?;
        let binding = proto::Binding { queue: self.name(queue), ..Default::default() };
        self.ignore_exists(self.client.create_binding(&self.name(topic), binding).await)
    }

    async fn delete_topic(&self, topic: &str) -> CallResult<()> {
        self.classify(self.client.delete_topic(&self.name(topic)).await)
    }

    async fn redrive(&self, from: &str, to: &str, max: u32) -> CallResult<()> {
        let queue = self.name(from);
        let target_queue = self.name(to);
        let max_messages = max.into();
        let request =
            proto::RedriveMessagesRequest { queue, target_queue, max_messages, ..Default::default() };
        self.classify(self.client.redrive_messages(request).await).map(drop)
    }

    async fn backup(&self) -> CallResult<Vec<u8>> {
        let mut pieces = self.classify(self.client.backup().await)?;
        let mut bytes = Vec::new();
        while let Some(piece) = self.classify(pieces.next().await)? {
            bytes.extend_from_slice(&piece.data);
        }
        Ok(bytes)
    }

    /// Randomly uses either one call or a batching `Publisher`.
    async fn publish(&self, queue: &str, messages: Vec<Message>) -> Vec<CallResult<u64>> {
        let name = self.name(queue);
        let count = messages.len();
        let is_tracked = QUEUES.iter().any(|(known, _)| *known == queue);
        if !is_tracked || self.draw(SmallRng::random) {
            return match self.classify(self.client.publish_all(&name, messages).await) {
                Ok(published) => published.into_iter().map(|it| Ok(it.sequence)).collect(),
                Err(failure) => vec![Err(failure); count],
            };
        }
        let publisher = self.client.publisher(name);
        let mut confirmations = Vec::new();
        for message in messages {
            let Ok(confirmation) = publisher.publish(message).await else { break };
            confirmations.push(confirmation);
        }
        let mut results = Vec::new();
        for confirmation in confirmations {
            results.push(match confirmation.await {
                // The error of the earlier message has been classified.
                Err(error) if error.reason() == Some("EARLIER_MESSAGE_REFUSED") && error.is_unprocessed() => {
                    Err(Failure::Refused(error.to_string()))
                }
                outcome => self.classify(outcome).map(|it| it.sequence),
            });
        }
        results.resize(count, Err(Failure::Refused("the publisher had stopped".to_owned())));
        results
    }

    async fn publish_to_topic(&self, topic: &str, message: Message) -> CallResult<Vec<(String, u64)>> {
        let routed = self.classify(self.client.publish_to_topic(&self.name(topic), "a.b", message).await)?;
        Ok(routed.into_iter().map(|it| (it.queue[self.prefix.len()..].to_owned(), it.sequence)).collect())
    }

    async fn transact(
        &self,
        (from, received): (&str, &[Delivery]),
        (queues, message): (&[&str], Message),
    ) -> CallResult<Vec<u64>> {
        let receipts = received.iter().map(|it| it.receipt().to_owned()).collect();
        let publish = |queue: &&str| proto::PublishRequest {
            target: Some(Target::Queue(self.name(queue))),
            messages: vec![message.clone().into()],
            ..Default::default()
        };
        let request = proto::TransactRequest {
            acks: vec![proto::AckRequest { queue: self.name(from), receipts, ..Default::default() }],
            publishes: queues.iter().map(publish).collect(),
            ..Default::default()
        };
        let published = self.classify(self.client.transact(request).await)?;
        Ok(published.iter().map(|it| it.results[0].sequence).collect())
    }

    /// Some streams get their own connection, which closes when they and their deliveries are dropped.
    async fn subscribe(&self, queue: &str, credit: u32, lease: u64) -> CallResult<Self::Stream> {
        let own = self.draw(|rng| rng.random_ratio(1, 8)).then(|| connect(&self.profile));
        let subscribing = own.as_ref().unwrap_or(&self.client).subscribe(self.name(queue));
        let subscribing = subscribing.max_in_flight(credit).lease_duration(Duration::from_millis(lease));
        self.classify(subscribing.auto_extend(false).start().await)
    }

    async fn next(&self, stream: &mut Self::Stream) -> Option<Vec<Received<Delivery>>> {
        Some(vec![self.received(self.classify(stream.next().await?).ok()?)])
    }

    async fn receive(
        &self,
        queue: &str,
        max: u32,
        wait: u64,
        lease: u64,
    ) -> CallResult<Vec<Received<Delivery>>> {
        let [wait, lease] = [wait, lease].map(Duration::from_millis);
        let received = self.classify(self.client.receive(&self.name(queue), max, wait, Some(lease)).await)?;
        Ok(received.into_iter().map(|delivery| self.received(delivery)).collect())
    }

    async fn settle(&self, _: &str, delivery: Delivery, how: Settle) -> CallResult<bool> {
        let settlement = match how {
            Settle::Ack => delivery.ack(),
            Settle::Nack => delivery.nack(),
            Settle::DeadLetter => delivery.nack_with(Nack::dead_letter("hopeless")),
        };
        self.is_accepted(settlement.await)
    }

    async fn extend(&self, _: &str, delivery: &Delivery, lease: u64) -> CallResult<bool> {
        self.is_accepted(delivery.extend(Duration::from_millis(lease)).await)
    }
}

/// Messages in any state.
pub fn depth(stats: &proto::QueueStats) -> u64 {
    stats.ready + stats.scheduled + stats.retrying + stats.leased + stats.blocked + stats.dead_letter_pending
}

fn connect(profile: &Profile) -> Client {
    Client::connect_lazily(profile).expect("a valid profile").with_deadline(TIMEOUT)
}

/// Removes the whole hours by which tests skew a server's clock. No lease here lasts half an hour.
fn without_whole_hours(shown: u64, now: u64) -> u64 {
    const HOUR: u64 = 3_600_000;
    let ahead = (shown + 100 * HOUR + HOUR / 2 - now) % HOUR;
    now + ahead - HOUR / 2
}
