//! Calls that the history checker cannot model, such as deleting single messages.
//!
//! They use queues of their own. The broker must not fail, and replay must reproduce the same state.

use std::time::Duration;

use bbq_broker::{BrokerError, PageRequest, PeekedMessage, SelectedMessage, Settlement};
use bbq_harness::workload::Pace;
use bbq_harness::workload::link::Link as _;
use bbq_harness::workload::queues::{RETRIED, name, settings};
use bbq_types::{Content, Envelope, IdHash, Ordering, Overflow, Priority, QueueSettings, Retry, Sequence};
use rand::RngExt as _;

use super::clients::{Client, consumer_options};

const UNCHECKED_QUEUES: [&str; 5] = ["mixed", "tried", "buried", "dropped", "remembered"];

impl Client {
    pub(super) fn start_unchecked(&self) {
        for queue in UNCHECKED_QUEUES {
            self.scheduler.spawn(self.clone().produce(queue));
            self.scheduler.spawn(self.clone().consume(queue));
        }
        self.scheduler.spawn(self.clone().administer());
    }

    async fn produce(self, queue: &'static str) {
        _ = self.create(queue, queue_settings(queue)).await;
        loop {
            self.sleep_up_to(60).await;
            if !matches!(self.depth(queue).await, Ok(Some(depth)) if depth <= Pace::SIMULATED.backlog) {
                self.sleep_up_to(200).await;
                continue;
            }
            let count = self.draw(|rng| rng.random_range(1_u32..8));
            let (id, delay, priority) =
                self.draw(|rng| (rng.random_range(0..40), rng.random_range(0..400), rng.random_range(0..3)));
            let none = Envelope::default();
            let envelope = match queue {
                "remembered" => Envelope { deduplication: Some(IdHash::from(id)), ..none },
                "tried" => Envelope { delay: bbq_types::Millis(delay), ..none },
                _ => Envelope { priority: Priority::new(priority).unwrap_or_default(), ..none },
            };
            let mut messages = self.untracked_messages(count);
            messages[0] = Content::new(&envelope, &messages[0].0);
            let publishing = self.handle.publish(name(queue), messages);
            if let Some(Ok(published)) = self.scheduler.unless_cancelled(publishing).await {
                self.trace(published.first.0);
            }
        }
    }

    pub(super) fn untracked_messages(&self, count: u32) -> Vec<Content> {
        let lengths = |_| self.draw(|rng| rng.random_range(0..200));
        (0..count).map(lengths).map(|length| Content(vec![b'x'; length].into())).collect()
    }

    async fn consume(self, queue: &'static str) {
        loop {
            self.sleep_up_to(90).await;
            let deadline = tokio::time::sleep(Duration::from_millis(20));
            let receiving = self.handle.receive(name(queue), consumer_options(8, 1000), deadline);
            let Some(Ok((taken, handout))) = self.scheduler.unless_cancelled(receiving).await else {
                continue;
            };
            if self.draw(|rng| rng.random_bool(0.8)) {
                handout.keep();
            }
            let receipts = taken.iter().map(|delivery| Ok(delivery.receipt)).collect();
            let settlement = self.draw(|rng| match rng.random_range(0..4) {
                0 => Settlement::Nack { retry: Retry::Backoff, reason: "no".into() },
                1 => Settlement::Nack { retry: Retry::Never, reason: "never".into() },
                2 => Settlement::Extend(Some(bbq_types::Millis(2000))),
                _ => Settlement::Ack,
            });
            let settling = self.handle.settle(name(queue), receipts, settlement);
            if let Some(Ok(rejected)) = self.scheduler.unless_cancelled(settling).await {
                self.trace(rejected.len() as u64);
            }
        }
    }

    async fn administer(self) {
        loop {
            self.sleep_up_to(300).await;
            let queue = UNCHECKED_QUEUES[self.draw(|rng| rng.random_range(0..UNCHECKED_QUEUES.len()))];
            let action = self.draw(|rng| rng.random_range(0..8));
            let call = async {
                match action {
                    0 => self.handle.purge(name(queue)).await.unwrap_or_default(),
                    1 | 2 => {
                        let window = PageRequest { from: Sequence(0), count: 20 };
                        let peeked = self.handle.peek(name(queue), window, None, 10_000).await;
                        peeked.map_or(0, |page| page.items.len() as u64)
                    }
                    3 => {
                        for paused in [true, false] {
                            let _ = self.set_paused(queue, paused).await;
                            self.sleep_up_to(50).await;
                        }
                        0
                    }
                    4 | 5 => self.delete_some(queue).await.unwrap_or_default(),
                    6 => self.handle.delete(name("dropped")).await.unwrap_or_default(),
                    _ => self.create("dropped", queue_settings("dropped")).await.is_ok().into(),
                }
            };
            if let Some(done) = self.scheduler.unless_cancelled(call).await {
                self.trace(done);
            }
        }
    }

    /// Deletes random messages, whatever their state, and checks that they are gone.
    async fn delete_some(&self, queue: &str) -> Result<u64, BrokerError> {
        let window = PageRequest { from: Sequence(0), count: 20 };
        let mut page = self.handle.peek(name(queue), window, None, 10_000).await?;
        page.items.retain(|_| self.draw(|rng| rng.random_ratio(1, 3)));
        let sequences: Vec<_> = page.items.iter().map(|peeked| peeked.message.sequence).collect();
        let candidates = page.items.into_iter().map(|PeekedMessage { message, sub_queue, .. }| {
            SelectedMessage { sequence: message.sequence, size: message.content.size(), sub_queue }
        });
        let deleted = self.handle.delete_messages(name(queue), candidates.collect()).await?;
        self.sleep_up_to(20).await;
        for left in self.handle.find(name(queue), sequences, 10_000).await?.items {
            self.report_violation(format!("deleted message {} of {queue} is back", left.message.sequence));
        }
        Ok(deleted)
    }
}

/// The settings of one of [`UNCHECKED_QUEUES`].
fn queue_settings(queue: &str) -> QueueSettings {
    let plain = QueueSettings { retry_backoff: None, ..QueueSettings::default() };
    match queue {
        "mixed" => QueueSettings { ordering: Ordering::Fifo, ..plain },
        "tried" => {
            QueueSettings { max_attempts: 2, dead_letter_queue: Some(name("buried")), ..settings(RETRIED) }
        }
        "dropped" => {
            QueueSettings { max_messages: 30, max_bytes: 20_000, overflow: Overflow::DropOldest, ..plain }
        }
        "remembered" => QueueSettings {
            deduplication_window: bbq_types::Millis(2000),
            single_active_consumer: true,
            ..plain
        },
        _ => plain,
    }
}
