//! Calls that the checker can't follow, such as deleting single messages. The broker must not fail, and a replay must give the same state.

use std::time::Duration;

use bbq::broker::{BrokerError, Chosen, PeekedMessage, Settlement, Window};
use bbq_types::{
    self, Content, DeduplicationId, Envelope, Ordering, Overflow, Priority, QueueSettings, Retry, Sequence,
};
use rand::RngExt as _;

use super::clients::{Client, terms};
use crate::workload::Pace;
use crate::workload::link::Link as _;
use crate::workload::queues::{RETRIED, name, settings};

const OTHERS: [&str; 5] = ["mixed", "tried", "buried", "dropped", "remembered"];

impl Client {
    pub(super) fn start_unchecked(&self) {
        for queue in OTHERS {
            self.schedule.spawn(self.clone().fill(queue));
            self.schedule.spawn(self.clone().empty(queue));
        }
        self.schedule.spawn(self.clone().administer());
    }

    async fn fill(self, queue: &'static str) {
        _ = self.create(queue, other_settings(queue)).await;
        loop {
            self.pause(60).await;
            if !matches!(self.depth(queue).await, Ok(Some(depth)) if depth <= Pace::SIMULATED.backlog) {
                self.pause(200).await;
                continue;
            }
            let count = self.draw(|rng| rng.random_range(1_u32..8));
            let (id, delay, priority) =
                self.draw(|rng| (rng.random_range(0..40), rng.random_range(0..400), rng.random_range(0..3)));
            let none = Envelope::default();
            let envelope = match queue {
                "remembered" => Envelope { deduplication: Some(DeduplicationId([1, id])), ..none },
                "tried" => Envelope { delay: bbq_types::Duration(delay), ..none },
                _ => Envelope { priority: Priority::new(priority).unwrap_or_default(), ..none },
            };
            let mut messages = self.nameless(count);
            messages[0] = Content::new(&envelope, &messages[0].0);
            let publishing = self.handle.publish(name(queue), messages);
            if let Some(Ok(published)) = self.schedule.unless_cancelled(publishing).await {
                self.seen(published.first.0);
            }
        }
    }

    pub(super) fn nameless(&self, count: u32) -> Vec<Content> {
        let lengths = |_| self.draw(|rng| rng.random_range(0..200));
        (0..count).map(lengths).map(|length| Content(vec![b'x'; length].into())).collect()
    }

    async fn empty(self, queue: &'static str) {
        loop {
            self.pause(90).await;
            let soon = tokio::time::sleep(Duration::from_millis(20));
            let receiving = self.handle.receive(name(queue), terms(8, 1000), soon);
            let Some(Ok((taken, handout))) = self.schedule.unless_cancelled(receiving).await else {
                continue;
            };
            if self.draw(|rng| rng.random_bool(0.8)) {
                handout.keep();
            }
            let receipts = taken.iter().map(|delivery| Ok(delivery.receipt)).collect();
            let what = self.draw(|rng| match rng.random_range(0..4) {
                0 => Settlement::Nack { retry: Retry::Backoff, reason: "no".into() },
                1 => Settlement::Nack { retry: Retry::Never, reason: "never".into() },
                2 => Settlement::Extend(Some(bbq_types::Duration(2000))),
                _ => Settlement::Ack,
            });
            let settling = self.handle.settle(name(queue), receipts, what);
            if let Some(Ok(refused)) = self.schedule.unless_cancelled(settling).await {
                self.seen(refused.len() as u64);
            }
        }
    }

    async fn administer(self) {
        loop {
            self.pause(300).await;
            let queue = OTHERS[self.draw(|rng| rng.random_range(0..OTHERS.len()))];
            let act = self.draw(|rng| rng.random_range(0..8));
            let doing = async {
                match act {
                    0 => self.handle.purge(name(queue)).await.unwrap_or_default(),
                    1 | 2 => {
                        let window = Window { from: Sequence(0), count: 20 };
                        let peeked = self.handle.peek(name(queue), window, None, 10_000).await;
                        peeked.map_or(0, |page| page.items.len() as u64)
                    }
                    3 => {
                        for paused in [true, false] {
                            let _ = self.set_paused(queue, paused).await;
                            self.pause(50).await;
                        }
                        0
                    }
                    4 | 5 => self.delete_some(queue).await.unwrap_or_default(),
                    6 => self.handle.delete(name("dropped")).await.unwrap_or_default(),
                    _ => self.create("dropped", other_settings("dropped")).await.is_ok().into(),
                }
            };
            if let Some(done) = self.schedule.unless_cancelled(doing).await {
                self.seen(done);
            }
        }
    }

    /// Deletes some messages wherever they are. They don't come back.
    async fn delete_some(&self, queue: &str) -> Result<u64, BrokerError> {
        let window = Window { from: Sequence(0), count: 20 };
        let mut page = self.handle.peek(name(queue), window, None, 10_000).await?;
        page.items.retain(|_| self.draw(|rng| rng.random_ratio(1, 3)));
        let sequences: Vec<_> = page.items.iter().map(|peeked| peeked.message.sequence).collect();
        let candidates = page.items.into_iter().map(|PeekedMessage { message, sub_queue, .. }| Chosen {
            sequence: message.sequence,
            size: message.content.size(),
            sub_queue,
        });
        let deleted = self.handle.delete_messages(name(queue), candidates.collect()).await?;
        self.pause(20).await;
        for left in self.handle.find(name(queue), sequences, 10_000).await?.items {
            self.complain(format!("message {} of {queue} was deleted and is there", left.message.sequence));
        }
        Ok(deleted)
    }
}

/// The settings of one of [`OTHERS`].
fn other_settings(queue: &str) -> QueueSettings {
    let plain = QueueSettings::default();
    match queue {
        "mixed" => QueueSettings { ordering: Ordering::Fifo, ..plain },
        "tried" => {
            QueueSettings { max_attempts: 2, dead_letter_queue: Some(name("buried")), ..settings(RETRIED) }
        }
        "dropped" => {
            QueueSettings { max_messages: 30, max_bytes: 20_000, overflow: Overflow::DropOldest, ..plain }
        }
        "remembered" => QueueSettings {
            deduplication_window: bbq_types::Duration(2000),
            single_active_consumer: true,
            ..plain
        },
        _ => plain,
    }
}
