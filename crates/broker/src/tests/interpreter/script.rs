//! The state of a running script, and what all kinds of lines share.

use std::collections::BTreeMap;

use bbq_types::{QueueId, QueueName, Sequence};
use futures_util::{FutureExt as _, StreamExt as _};

use super::names::Names;
use super::server::{Server, Storage};
use crate::{BrokerError, Delivery, Handle, PageRequest, PeekedMessage, Receipts, Subscription};

/// The result of a line.
pub enum Reply {
    /// The line need not state this result.
    Optional(String),
    Required(String),
}

pub type Outcome = Result<Reply, BrokerError>;

impl Reply {
    pub fn ok() -> Self {
        Self::Optional("ok".to_owned())
    }
}

/// An open Subscribe stream.
pub struct Stream {
    pub subscription: Subscription,
    /// The deliveries that no line has shown yet.
    pub arrived: Vec<Delivery>,
}

pub struct Script {
    pub server: Server,
    pub names: Names,
    /// By queue and consumer name.
    pub streams: BTreeMap<(QueueName, String), Stream>,
}

impl Script {
    pub fn new(storage: Storage) -> Self {
        Self { server: Server::start(storage), names: Names::default(), streams: BTreeMap::new() }
    }

    pub fn handle(&self) -> &Handle {
        &self.server.handle
    }

    /// Lets the broker finish what follows from a call, while the streams take what it sends.
    pub async fn quiesce(&mut self) {
        let mut has_arrivals = true;
        while std::mem::take(&mut has_arrivals) {
            self.server.quiesce().await;
            for Stream { subscription, arrived } in self.streams.values_mut() {
                // tokio's budget could make a stream that has deliveries look empty.
                while let Some(Some(Ok(batch))) =
                    tokio::task::unconstrained(subscription.next()).now_or_never()
                {
                    arrived.extend(batch);
                    has_arrivals = true;
                }
            }
        }
    }

    /// Parses receipts of one queue.
    pub fn receipts(&self, words: &[&str]) -> Receipts {
        let receipts: Vec<_> = words.iter().map(|word| self.names.receipt(word)).collect();
        (self.names.queue_name(receipts[0].queue), receipts.into_iter().map(Ok).collect())
    }

    /// The id of a queue and all its messages, in publish order.
    pub async fn peek(&mut self, queue: &str) -> Result<(QueueId, Vec<PeekedMessage>), BrokerError> {
        let name: QueueName = queue.parse().unwrap();
        let id = self.handle().show(name.clone()).await?.record.id;
        self.names.add_queue(id, name.clone());
        let mut messages = Vec::new();
        let mut next = Some(Sequence(0));
        while let Some(from) = next {
            let page =
                self.handle().peek(name.clone(), PageRequest { from, count: 1000 }, None, 1 << 20).await?;
            messages.extend(page.items);
            next = page.next;
        }
        Ok((id, messages))
    }

    /// The message with this label, if it still exists.
    pub async fn find(&self, label: &str) -> Result<Option<PeekedMessage>, BrokerError> {
        let place = self.names.place(label);
        let found = self.handle().find(self.names.queue_name(place.queue), vec![place.sequence], 1 << 20);
        Ok(found.await?.items.pop())
    }

    /// The names of all queues that exist.
    pub async fn queues(&self) -> Result<Vec<QueueName>, BrokerError> {
        let page = self.handle().list(PageRequest { from: String::new(), count: 100 }, String::new()).await?;
        Ok(page.items.into_iter().map(|view| view.record.name).collect())
    }
}
