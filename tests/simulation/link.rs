//! Connects the shared workload to a simulated broker, through its `Handle` instead of gRPC.
//!
//! The seed cancels some calls at an arbitrary await point, as a disconnecting client would.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bbq_broker::{
    AfterRefusal, BrokerError, Delivery, MessageMove, MessageState, NamedBinding, PageRequest, Part,
    PartResult, Patch, PeekedMessage, Settlement, Submission, Subscription, Target,
};
use bbq_client::{Message, proto};
use bbq_harness::workload::link::{CallResult, Failure, LeaseInfo, Link, Received, Settle};
use bbq_harness::workload::queues::{QUEUES, name};
use bbq_types::{
    Attributes, Content, Envelope, IdClaim, IdHash, MessageId, OrderingKey, Priority, ProducerId,
    ProducerName, ProducerRequest, PublisherId, QueueSettings, Receipt, Retry, RoutingKey, Sequence,
    SettingsField,
};
use futures_util::StreamExt as _;
use prost::Message as _;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::clients::{Client, consumer_options};

/// Whether a call that failed with `error` is known to have had no effect.
#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
pub fn failure(error: BrokerError) -> Failure {
    match error {
        BrokerError::NoQueue(_)
        | BrokerError::NoTopic(_)
        | BrokerError::Full(..)
        | BrokerError::Stale { .. } => Failure::Refused(error.to_string()),
        _ => Failure::Unknown(error.to_string()),
    }
}

impl Client {
    async fn call<T>(&self, call: impl Future<Output = T>) -> CallResult<T> {
        if self.no_cancel {
            return Ok(call.await);
        }
        self.scheduler.unless_cancelled(call).await.ok_or_else(|| Failure::Unknown("cancelled".to_owned()))
    }

    /// Retries a cancelled submission if it has an idempotency key, as the real clients do.
    async fn submit(&self, submission: Submission) -> CallResult<Vec<PartResult>> {
        let mut done = self.call(self.handle.submit(submission.clone())).await;
        let is_first = done.is_ok();
        while done.is_err() && submission.id.is_some() {
            self.sleep_up_to(8).await;
            done = self.call(self.handle.submit(submission.clone())).await;
        }
        done?.map(Vec::from_iter).map_err(|error| {
            if let BrokerError::Draining | BrokerError::StoppedDuringCall = error {
                self.report_violation(
                    "a publish failed with Draining although no drain was started".to_owned(),
                );
            }
            if is_first { failure(error) } else { Failure::Unknown(error.to_string()) }
        })
    }

    /// The only request of a new producer.
    fn new_producer_request(&self) -> ProducerRequest {
        let id = ProducerId([0, self.shared.workload.number()]);
        let producer = ProducerName { owner: "simulated".into(), id };
        ProducerRequest { producer, request_sequence: 1, first_unconfirmed_sequence: 1, request_hash: 0 }
    }

    /// Retries like [`Self::submit`]. A refusal is certain even after a retry, because it is retained.
    async fn publish_independently(&self, id: Option<ProducerRequest>, part: Part) -> Vec<CallResult<u64>> {
        let count = part.messages.len();
        let attempt = || {
            self.call(self.handle.publish_independently(
                id.clone(),
                part.clone(),
                Vec::new(),
                AfterRefusal::Continue,
            ))
        };
        let mut done = attempt().await;
        while done.is_err() && id.is_some() {
            self.sleep_up_to(8).await;
            done = attempt().await;
        }
        match done.and_then(|result| result.map_err(|error| Failure::Unknown(error.to_string()))) {
            Ok((result, refused)) => {
                let sequences = self.sequences(vec![result], count - refused.len());
                let mut results: Vec<_> = sequences.into_iter().map(Ok).collect();
                for (index, error) in refused {
                    results.insert(index as usize, Err(Failure::Refused(error.to_string())));
                }
                results
            }
            Err(failure) => vec![Err(failure); count],
        }
    }

    fn sequences(&self, results: Vec<PartResult>, each: usize) -> Vec<u64> {
        let mut sequences = Vec::new();
        for result in results {
            let PartResult::Queue(published) = result else {
                panic!("a publish to a queue returned {result:?}")
            };
            self.trace(published.first.0);
            sequences.extend(published.sequences(each).map(|(sequence, _)| sequence.0));
        }
        sequences
    }

    fn received(&self, deliveries: Vec<Delivery>) -> Vec<Received<Receipt>> {
        let received = |Delivery { receipt, lease_expires_at, message, .. }| {
            let sequence = message.sequence.0;
            let attempt = receipt.attempt.0;
            self.trace(sequence << 8 | u64::from(attempt));
            self.clocks.record_reported(message.published_at.0);
            let lease = lease_expires_at.map(|until| LeaseInfo {
                receipt,
                epoch: receipt.epoch.0,
                until: until.0,
                skew_ms: 0,
            });
            Received { message: decode(&message.content), sequence, attempt, lease }
        };
        deliveries.into_iter().map(received).collect()
    }

    async fn is_accepted(&self, queue: &str, receipt: Receipt, settlement: Settlement) -> CallResult<bool> {
        let rejected = self
            .call(self.handle.settle(name(queue), vec![Ok(receipt)], settlement))
            .await?
            .map_err(failure)?;
        self.trace(rejected.len() as u64);
        Ok(rejected.is_empty())
    }

    fn backup_failed(&self) -> Failure {
        self.shared.failed_backups.fetch_add(1, Ordering::Relaxed);
        failure(BrokerError::BackupFailed)
    }
}

#[tonic::async_trait]
impl Link for Client {
    type Receipt = Receipt;
    type Stream = Subscription;

    fn now(&self) -> u64 {
        self.clocks.server_ms()
    }

    fn draw<T>(&self, draw: impl FnOnce(&mut SmallRng) -> T) -> T {
        self.scheduler.draw(draw)
    }

    async fn create(&self, queue: &str, settings: QueueSettings) -> CallResult<()> {
        match self.handle.create(name(queue), settings).await {
            Ok(_) | Err(BrokerError::SettingsConflict(..)) => Ok(()),
            Err(error) => Err(failure(error)),
        }
    }

    async fn delete(&self, queue: &str) -> CallResult<()> {
        self.trace(self.call(self.handle.delete(name(queue))).await?.map_err(failure)?);
        Ok(())
    }

    async fn purge(&self, queue: &str) -> CallResult<()> {
        self.trace(self.call(self.handle.purge(name(queue))).await?.map_err(failure)?);
        Ok(())
    }

    async fn set_paused(&self, queue: &str, paused: bool) -> CallResult<()> {
        let settings = QueueSettings { paused, ..QueueSettings::default() };
        self.handle
            .update(name(queue), Patch::new(vec![SettingsField::Paused], settings))
            .await
            .map_err(failure)?;
        Ok(())
    }

    async fn depth(&self, queue: &str) -> CallResult<Option<u64>> {
        match self.handle.show(name(queue)).await {
            Err(BrokerError::NoQueue(_)) => Ok(None),
            Err(error) => Err(failure(error)),
            // These were delivered to plain streams, and never return. After a restart, they stay for the grace.
            Ok(view) if view.record.settings.delivery == bbq_types::DeliveryMode::AtMostOnce => {
                Ok(Some(view.depth.messages() - view.depth.leased))
            }
            Ok(view) => Ok(Some(view.depth.messages())),
        }
    }

    async fn peek(&self, queue: &str) -> CallResult<Vec<(u64, Message)>> {
        let mut found = Vec::new();
        let mut next = Some(Sequence(0));
        while let Some(from) = next {
            let page = self
                .handle
                .peek(name(queue), PageRequest { from, count: 50 }, None, 100_000)
                .await
                .map_err(failure)?;
            found.extend(page.items.iter().map(|it| (it.message.sequence.0, decode(&it.message.content))));
            next = page.next;
        }
        Ok(found)
    }

    async fn bind(&self, topic: &str, queue: &str) -> CallResult<()> {
        self.handle.create_topic(topic.parse().unwrap()).await.map_err(failure)?;
        let binding =
            NamedBinding { queue: name(queue), pattern: "#".parse().unwrap(), attributes: Attributes::new() };
        self.handle.bind(topic.parse().unwrap(), binding).await.map_err(failure)
    }

    async fn delete_topic(&self, topic: &str) -> CallResult<()> {
        self.call(self.handle.delete_topic(topic.parse().unwrap())).await?.map_err(failure)
    }

    async fn redrive(&self, from: &str, to: &str, max: u32) -> CallResult<()> {
        let window = PageRequest { from: Sequence(0), count: max as usize };
        let page = self
            .handle
            .peek(name(from), window, Some(MessageState::Ready), 100_000)
            .await
            .map_err(failure)?;
        let moved = |PeekedMessage { message, sub_queue, .. }| MessageMove {
            body: None,
            message,
            sub_queue,
            to: name(to),
            if_replaced: bbq_broker::IfReplaced::Skip,
        };
        let messages = page.items.into_iter().map(moved).collect();
        self.trace(
            self.call(self.handle.move_messages(name(from), messages)).await?.map_err(failure)?.messages,
        );
        Ok(())
    }

    /// Reads slowly, so that checkpoints run meanwhile, and abandons some backups.
    async fn backup(&self) -> CallResult<Vec<u8>> {
        let begun = self.call(self.handle.backup()).await;
        let may_run = self.backup_may_run.fetch_or(begun.is_err(), Ordering::Relaxed);
        let mut backup = match begun? {
            Err(BrokerError::BackupFailed) => return Err(self.backup_failed()),
            Err(error @ BrokerError::BackupRunning) if !may_run => {
                self.report_violation("a finished backup blocks the next one".to_owned());
                return Err(failure(error));
            }
            backup => backup.map_err(failure)?,
        };
        self.backup_may_run.store(false, Ordering::Relaxed);
        let mut bytes = Vec::new();
        let failure = |error: bbq_store::ReadError| match error.to_string() {
            // The broker has stopped, as it does after a disk error.
            reason if reason.contains("closed during the backup") => Failure::Unknown(reason),
            _ => self.backup_failed(),
        };
        while let Some(piece) = backup.next_bytes().map_err(failure)? {
            bytes.extend_from_slice(&piece);
            self.sleep_up_to(100).await;
            if self.draw(|rng| rng.random_ratio(1, 20)) {
                return Err(Failure::Unknown("abandoned".to_owned()));
            }
        }
        self.trace(bytes.len() as u64);
        Ok(bytes)
    }

    /// Some publishes are idempotent, and some are independent.
    async fn publish(&self, queue: &str, messages: Vec<Message>) -> Vec<CallResult<u64>> {
        let count = messages.len();
        let id = self.draw(|rng| rng.random_ratio(1, 4)).then(|| self.new_producer_request());
        if QUEUES.iter().any(|(known, _)| *known == queue) && self.draw(|rng| rng.random_ratio(1, 2)) {
            return self.publish_independently(id, part(Target::Queue(name(queue)), messages)).await;
        }
        let parts = [part(Target::Queue(name(queue)), messages)].into();
        match self.submit(Submission { id, parts, ..Submission::default() }).await {
            Ok(results) => self.sequences(results, count).into_iter().map(Ok).collect(),
            Err(failure) => vec![Err(failure); count],
        }
    }

    async fn publish_to_topic(&self, topic: &str, message: Message) -> CallResult<Vec<(String, u64)>> {
        let parts =
            [part(Target::Topic(topic.parse().unwrap(), RoutingKey::default()), vec![message])].into();
        let result = self.submit(Submission { parts, ..Submission::default() }).await?.remove(0);
        let PartResult::Topic(results) = result else { panic!("a publish to a topic returned {result:?}") };
        Ok(results[0].routed.iter().map(|it| (it.queue.to_string(), it.sequence.0)).collect())
    }

    async fn transact(
        &self,
        (from, receipts): (&str, &[Receipt]),
        (queues, message): (&[&str], Message),
    ) -> CallResult<Vec<u64>> {
        let submission = Submission {
            id: self.draw(|rng| rng.random_ratio(1, 2)).then(|| self.new_producer_request()),
            acks: vec![(name(from), receipts.iter().copied().map(Ok).collect())],
            results: Vec::new(),
            parts: queues
                .iter()
                .map(|queue| part(Target::Queue(name(queue)), vec![message.clone()]))
                .collect(),
        };
        Ok(self.sequences(self.submit(submission).await?, 1))
    }

    async fn subscribe(&self, queue: &str, credit: u32, lease: u64) -> CallResult<Subscription> {
        self.call(self.handle.subscribe(name(queue), consumer_options(credit, lease))).await?.map_err(failure)
    }

    async fn next(&self, stream: &mut Subscription) -> Option<Vec<Received<Receipt>>> {
        Some(self.received(stream.next().await?.ok()?))
    }

    async fn receive(
        &self,
        queue: &str,
        max: u32,
        wait: u64,
        lease: u64,
    ) -> CallResult<Vec<Received<Receipt>>> {
        let deadline = tokio::time::sleep(Duration::from_millis(wait));
        let (received, handout) = self
            .call(self.handle.receive(name(queue), consumer_options(max, lease), deadline))
            .await?
            .map_err(failure)?;
        handout.keep();
        Ok(self.received(received))
    }

    async fn settle(&self, queue: &str, receipt: Receipt, how: Settle) -> CallResult<bool> {
        let settlement = match how {
            Settle::Ack => Settlement::Ack,
            Settle::Nack => Settlement::Nack { retry: Retry::Backoff, reason: "".into() },
            Settle::DeadLetter => Settlement::Nack { retry: Retry::Never, reason: "".into() },
        };
        self.is_accepted(queue, receipt, settlement).await
    }

    async fn extend(&self, queue: &str, receipt: &Receipt, lease: u64) -> CallResult<bool> {
        self.is_accepted(queue, *receipt, Settlement::Extend(Some(bbq_types::Millis(lease)))).await
    }
}

fn part(target: Target, messages: Vec<Message>) -> Part {
    let attributes = messages
        .iter()
        .map(|it| (&it.attributes.clone().into_iter().collect::<Attributes>()).into())
        .collect();
    Part { target, messages: messages.into_iter().map(encode).collect(), attributes }
}

/// The workload's keys and ids are numbers, so they need no hash.
fn encode(message: Message) -> Content {
    let time = |time: Duration| bbq_types::Millis(time.as_millis().try_into().unwrap());
    let envelope = Envelope {
        first_published_at: None,
        key: message.ordering_key.parse().ok().map(|key| OrderingKey([0, key])),
        deduplication: message.deduplication_id.parse::<u128>().ok().map(IdHash::from),
        priority: Priority::new(message.priority).unwrap(),
        delay: message.delay.map_or_default(time),
        time_to_live: message.time_to_live.map(time),
        fairness_key: None,
        id: message.id.parse::<u128>().ok().map(|id| MessageId {
            hash: id.into(),
            publisher: PublisherId::default(),
            claim: IdClaim::Keep,
        }),
    };
    Content::new(&envelope, &proto::Message::from(message).encode_to_vec())
}

/// A damaged message becomes an empty one, which the checker reports.
fn decode(content: &Content) -> Message {
    proto::Message::decode(content.message()).unwrap_or_default().into()
}
