//! The link to a real server: the Rust client.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bbq_client::proto::publish_request::Target;
use bbq_client::{
    Client, Delivery, Error, Message, Nack, PageRequest, Profile, Publisher, Subscription, Transport, proto,
};
use bbq_types::{self as types, QueueSettings};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::link::{Answer, Failure, Granted, Link, Settle, Taken};
use super::queues::QUEUES;
use crate::support::LONG;

#[derive(Clone)]
pub struct Remote {
    profile: Arc<Profile>,
    client: Client,
    publishers: Arc<Mutex<HashMap<String, Publisher>>>,
    rng: Arc<Mutex<SmallRng>>,
    prefix: Arc<str>,
    /// The first error that a healthy server never causes.
    pub unexpected: Arc<OnceLock<String>>,
}

impl Remote {
    pub fn new(profile: &Profile, transport: Transport, seed: u64) -> Self {
        let profile = Arc::new(Profile { transport, ..profile.clone() });
        let (client, rng) = (connect(&profile), Arc::new(Mutex::new(SmallRng::seed_from_u64(seed))));
        Self {
            profile,
            client,
            publishers: Arc::default(),
            rng,
            prefix: "".into(),
            unexpected: Arc::default(),
        }
    }

    /// Puts a prefix before all names, so that several workloads can share a server.
    pub fn prefixed(self, prefix: &str) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    fn name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    fn answer<T>(&self, outcome: Result<T, Error>) -> Answer<T> {
        outcome.map_err(|error| {
            let why = error.to_string();
            // A queue was full, or a transaction came too late.
            if !matches!(error, Error::ResourceExhausted(_) | Error::Aborted(_)) {
                _ = self.unexpected.set(why.clone());
            }
            let is_refused = error.is_unprocessed() || matches!(error, Error::Aborted(_));
            if is_refused { Failure::Refused(why) } else { Failure::Unknown(why) }
        })
    }

    fn exists<T>(&self, outcome: Result<T, Error>) -> Answer<()> {
        if let Err(Error::AlreadyExists(_)) = outcome { Ok(()) } else { self.answer(outcome).map(drop) }
    }

    fn is_accepted(&self, outcome: Result<(), Error>) -> Answer<bool> {
        if let Err(Error::Receipt { .. }) = outcome { Ok(false) } else { self.answer(outcome).map(|()| true) }
    }

    fn taken(&self, delivery: Delivery) -> Taken<Delivery> {
        let (message, sequence) = (delivery.message().clone(), delivery.sequence());
        let Some(until) = delivery.lease_expires_at() else {
            return Taken { message, sequence, attempt: delivery.attempt(), lease: None };
        };
        let types::Receipt { attempt, epoch, .. } = delivery.receipt().parse().unwrap();
        let until = until.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis().try_into().unwrap();
        let until = without_whole_hours(until, self.now());
        let lease = Some(Granted { receipt: delivery, epoch: epoch.0, until });
        Taken { message, sequence, attempt: attempt.0, lease }
    }

    fn on_the_wire(&self, settings: QueueSettings) -> proto::QueueSettings {
        let time = |time: types::Duration| Duration::from(time).try_into().ok().filter(|_| time.0 > 0);
        macro_rules! choice {
            ($value:expr, $type:ident: $($choice:ident)+) => {
                match $value { $(types::$type::$choice => proto::$type::$choice.into(),)+ }
            };
        }
        proto::QueueSettings {
            ordering: choice!(settings.ordering, Ordering: Unordered Fifo ByKey),
            delivery: choice!(settings.delivery, DeliveryMode: AtLeastOnce AtMostOnce),
            durability: choice!(settings.durability, Durability: Synced Buffered),
            overflow: choice!(settings.overflow, Overflow: Reject DropOldest),
            max_attempts: settings.max_attempts,
            max_messages: settings.max_messages,
            max_bytes: settings.max_bytes,
            dead_letter_queue: settings
                .dead_letter_queue
                .map(|it| self.name(it.as_str()))
                .unwrap_or_default(),
            retry_backoff: settings.retry_backoff.map(|it| proto::RetryBackoff {
                initial: time(it.initial),
                multiplier: f64::from(it.multiplier_thousandths) / 1000.0,
                max: time(it.max),
            }),
            time_to_live: time(settings.time_to_live),
            deduplication_window: time(settings.deduplication_window),
            single_active_consumer: settings.single_active_consumer,
            ..Default::default()
        }
    }
}

#[tonic::async_trait]
impl Link for Remote {
    type Receipt = Delivery;
    type Stream = Subscription;

    fn now(&self) -> u64 {
        bbq::broker::wall_clock().0
    }

    fn draw<T>(&self, draw: impl FnOnce(&mut SmallRng) -> T) -> T {
        draw(&mut self.rng.lock().unwrap())
    }

    async fn create(&self, queue: &str, settings: QueueSettings) -> Answer<()> {
        self.exists(self.client.create_queue(&self.name(queue), self.on_the_wire(settings)).await)
    }

    async fn delete(&self, queue: &str) -> Answer<()> {
        self.answer(self.client.delete_queue(&self.name(queue)).await).map(drop)
    }

    async fn purge(&self, queue: &str) -> Answer<()> {
        self.answer(self.client.purge_queue(&self.name(queue)).await).map(drop)
    }

    async fn set_paused(&self, queue: &str, paused: bool) -> Answer<()> {
        let settings = proto::QueueSettings { paused, ..Default::default() };
        self.answer(self.client.update_queue(&self.name(queue), settings, vec!["paused".to_owned()]).await)
            .map(drop)
    }

    async fn depth(&self, queue: &str) -> Answer<Option<u64>> {
        match self.client.get_queue(&self.name(queue)).await {
            Err(Error::NotFound(_)) => Ok(None),
            found => Ok(self.answer(found)?.stats.as_ref().map(depth)),
        }
    }

    async fn peek(&self, queue: &str) -> Answer<Vec<(u64, Message)>> {
        let (queue, mut found, mut token) = (self.name(queue), Vec::new(), String::new());
        loop {
            let page = PageRequest { size: 1000, token };
            let page = self.answer(self.client.peek(&queue, proto::MessageState::Unspecified, page).await)?;
            found.extend(page.items.into_iter().map(|it| (it.sequence, it.message.unwrap().into())));
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(found);
            }
        }
    }

    async fn bind(&self, topic: &str, queue: &str) -> Answer<()> {
        self.exists(self.client.create_topic(&self.name(topic)).await)?;
        let binding = proto::Binding { queue: self.name(queue), ..Default::default() };
        self.exists(self.client.create_binding(&self.name(topic), binding).await)
    }

    async fn delete_topic(&self, topic: &str) -> Answer<()> {
        self.answer(self.client.delete_topic(&self.name(topic)).await)
    }

    async fn redrive(&self, from: &str, to: &str, most: u32) -> Answer<()> {
        let (queue, target_queue, max_messages) = (self.name(from), self.name(to), most.into());
        let request =
            proto::RedriveMessagesRequest { queue, target_queue, max_messages, ..Default::default() };
        let mut steps = self.answer(self.client.redrive(request).await)?;
        while self.answer(steps.next().await)?.is_some() {}
        Ok(())
    }

    async fn backup(&self) -> Answer<Vec<u8>> {
        let (mut pieces, mut bytes) = (self.answer(self.client.backup().await)?, Vec::new());
        while let Some(piece) = self.answer(pieces.next().await)? {
            bytes.extend_from_slice(&piece.data);
        }
        Ok(bytes)
    }

    /// In one call, or through a publisher.
    async fn publish(&self, queue: &str, messages: Vec<Message>) -> Vec<Answer<u64>> {
        let (name, count) = (self.name(queue), messages.len());
        let is_lasting = QUEUES.iter().any(|(known, _)| *known == queue);
        if !is_lasting || self.draw(SmallRng::random) {
            return match self.answer(self.client.publish_all(&name, messages).await) {
                Ok(published) => published.into_iter().map(|it| Ok(it.sequence)).collect(),
                Err(failure) => vec![Err(failure); count],
            };
        }
        let new = |name: &String| self.client.publisher(name);
        let publisher = self.publishers.lock().unwrap().entry(name).or_insert_with_key(new).clone();
        let (mut confirmations, mut answers) = (Vec::new(), Vec::new());
        for message in messages {
            confirmations.push(publisher.publish(message).await);
        }
        for confirmation in confirmations {
            answers.push(self.answer(confirmation.await).map(|it| it.sequence));
        }
        answers
    }

    async fn publish_to_topic(&self, topic: &str, message: Message) -> Answer<Vec<(String, u64)>> {
        let routed = self.answer(self.client.publish_to_topic(&self.name(topic), "a.b", message).await)?;
        Ok(routed.into_iter().map(|it| (it.queue[self.prefix.len()..].to_owned(), it.sequence)).collect())
    }

    async fn transact(
        &self,
        id: Option<String>,
        (from, taken): (&str, &[Delivery]),
        (queues, message): (&[&str], Message),
    ) -> Answer<Vec<u64>> {
        let receipts = taken.iter().map(|it| it.receipt().to_owned()).collect();
        let publish = |queue: &&str| proto::PublishRequest {
            target: Some(Target::Queue(self.name(queue))),
            messages: vec![message.clone().into()],
            ..Default::default()
        };
        let request = proto::TransactRequest {
            acks: vec![proto::AckRequest { queue: self.name(from), receipts }],
            publishes: queues.iter().map(publish).collect(),
            transaction_id: id.map(|id| self.name(&id)).unwrap_or_default(),
        };
        let published = self.answer(self.client.transact(request).await)?;
        Ok(published.iter().map(|it| it.results[0].sequence).collect())
    }

    /// Some streams have their own connection, which ends with their last delivery.
    async fn subscribe(&self, queue: &str, credit: u32, lease: u64) -> Answer<Self::Stream> {
        let own = self.draw(|rng| rng.random_ratio(1, 8)).then(|| connect(&self.profile));
        let subscribing = own.as_ref().unwrap_or(&self.client).subscribe(self.name(queue));
        let subscribing = subscribing.max_in_flight(credit).lease_duration(Duration::from_millis(lease));
        self.answer(subscribing.auto_extend(false).start().await)
    }

    async fn next(&self, stream: &mut Self::Stream) -> Option<Vec<Taken<Delivery>>> {
        Some(vec![self.taken(self.answer(stream.next().await?).ok()?)])
    }

    async fn receive(&self, queue: &str, most: u32, wait: u64, lease: u64) -> Answer<Vec<Taken<Delivery>>> {
        let [wait, lease] = [wait, lease].map(Duration::from_millis);
        let taken = self.answer(self.client.receive(&self.name(queue), most, wait, Some(lease)).await)?;
        Ok(taken.into_iter().map(|delivery| self.taken(delivery)).collect())
    }

    async fn settle(&self, _: &str, delivery: Delivery, how: Settle) -> Answer<bool> {
        let settlement = match how {
            Settle::Ack => delivery.ack(),
            Settle::Nack => delivery.nack(),
            Settle::DeadLetter => delivery.nack_with(Nack::dead_letter("hopeless")),
        };
        self.is_accepted(settlement.await)
    }

    async fn extend(&self, _: &str, delivery: &Delivery, lease: u64) -> Answer<bool> {
        self.is_accepted(delivery.extend(Duration::from_millis(lease)).await)
    }
}

/// Messages in any state.
pub fn depth(stats: &proto::QueueStats) -> u64 {
    stats.ready + stats.delayed + stats.leased + stats.blocked + stats.dead
}

fn connect(profile: &Profile) -> Client {
    Client::connect_lazily(profile).expect("a good profile").with_deadline(LONG)
}

/// Tests set a server's clock off by whole hours. No lease here lasts half an hour.
fn without_whole_hours(shown: u64, now: u64) -> u64 {
    const HOUR: u64 = 3_600_000;
    let ahead = (shown + 100 * HOUR + HOUR / 2 - now) % HOUR;
    now + ahead - HOUR / 2
}
