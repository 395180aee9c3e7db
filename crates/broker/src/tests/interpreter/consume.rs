//! The lines of consumers: streams, Receive calls, and settling what they deliver.
//!
//! A stream from `join` keeps its credit, so the broker delivers to it whenever it can. A `lease` line takes
//! messages just once: its session connects with credit for them, and reconnects without any. Like every
//! reconnect, that renews the leases which the session already holds.

use std::sync::Arc;

use bbq_types::{Consumer, Lease, LeaseOwner, Millis, Receipt, SessionId};
use xxhash_rust::xxh3::xxh3_64;

use super::script::{Outcome, Reply, Script, Stream};
use super::syntax::{failure_name, list, number, parse_duration};
use crate::{BrokerError, ConsumerOptions, Credit, Delivery, Disconnect, FailedReceipt, Settlement};

/// The options of the consumer `name`. The text after a `%` in it is its session.
fn options(name: &str, messages: u32) -> ConsumerOptions {
    let session = name.split_once('%').map(|(_, id)| session(id));
    ConsumerOptions {
        credit: Credit { messages, bytes: 16 << 20 },
        prefetch_max: 0,
        status: None,
        lease_duration: None,
        consumer: Arc::new(Consumer { name: name.to_owned(), session, ..Consumer::default() }),
        concurrency: 0,
        receipts: Vec::new(),
    }
}

fn session(id: &str) -> SessionId {
    SessionId([xxh3_64(id.as_bytes()), 0])
}

/// Parses `[2] [30s] [by s]`.
fn parse_terms(words: &[&str]) -> ConsumerOptions {
    let (name, words) = match words {
        [words @ .., "by", name] => (*name, words),
        _ => ("s", words),
    };
    let mut terms = options(name, 1);
    for word in words {
        match word.parse() {
            Ok(messages) => terms.credit.messages = messages,
            Err(_) => terms.lease_duration = Some(parse_duration(word)),
        }
    }
    terms
}

/// One result for each of `count` receipts.
fn receipt_results(count: usize, failures: &[FailedReceipt]) -> Reply {
    let mut results = vec!["ok"; count];
    for &(index, failure) in failures {
        results[index] = failure_name(failure);
    }
    if failures.is_empty() { Reply::ok() } else { Reply::Required(results.join(" ")) }
}

impl Script {
    /// Opens a stream, which replaces an earlier one of the same name.
    async fn connect(
        &mut self,
        queue: &str,
        options: ConsumerOptions,
    ) -> Result<Vec<FailedReceipt>, BrokerError> {
        let name = options.consumer.name.clone();
        let (subscription, failures) =
            self.handle().subscribe_or_resume(queue.parse().unwrap(), options).await?;
        self.streams.insert((queue.parse().unwrap(), name), Stream { subscription, arrived: Vec::new() });
        self.quiesce().await;
        Ok(failures)
    }

    /// The receipts of the leases that streams named `name` hold.
    async fn held_by(&mut self, queue: &str, name: &str) -> Result<Vec<Receipt>, BrokerError> {
        let (queue, messages) = self.peek(queue).await?;
        let is_held =
            |lease: &Lease| lease.consumer.name == name && matches!(lease.lease_owner, LeaseOwner::Stream(_));
        let held = messages.into_iter().filter_map(|peeked| {
            let state = peeked.delivery_state.filter(|state| state.lease().is_some_and(is_held))?;
            let sequence = peeked.message.sequence;
            Some(Receipt { queue, sequence, attempt: state.attempt, epoch: state.epoch })
        });
        Ok(held.collect())
    }

    fn show_deliveries(&mut self, deliveries: &[Delivery]) -> Reply {
        Reply::Required(list(deliveries.iter().map(|delivery| self.names.add_delivery(delivery))))
    }

    pub(super) async fn join(&mut self, queue: &str, name: &str, words: &[&str]) -> Outcome {
        let mut options = options(name, 100);
        for pair in words.chunks(2) {
            match pair {
                [messages, "messages"] => options.credit.messages = number(messages),
                [bytes, "bytes"] => options.credit.bytes = number(bytes).into(),
                [concurrency, "concurrent"] => options.concurrency = number(concurrency),
                _ => panic!("not a credit: {pair:?}"),
            }
        }
        self.connect(queue, options).await.map(|_| Reply::ok())
    }

    /// The deliveries to a queue's streams since the previous call, by consumer name.
    pub(super) fn delivered(&mut self, queue: &str) -> Reply {
        let mut shown = Vec::new();
        for ((_, name), stream) in self.streams.iter_mut().filter(|((it, _), _)| it.as_str() == queue) {
            let arrived = stream.arrived.drain(..);
            shown.extend(arrived.map(|delivery| format!("{name}:{}", self.names.add_delivery(&delivery))));
        }
        Reply::Required(list(shown))
    }

    pub(super) async fn lease(&mut self, queue: &str, words: &[&str]) -> Outcome {
        let mut options = parse_terms(words);
        let name = options.consumer.name.clone();
        Arc::make_mut(&mut options.consumer).session.get_or_insert(session(&name));
        options.receipts = self.held_by(queue, &name).await?.into_iter().map(Ok).collect();
        options.credit.messages += u32::try_from(options.receipts.len()).unwrap();
        self.connect(queue, options.clone()).await?;
        let stream = self.streams.get_mut(&(queue.parse().unwrap(), name)).expect("it has just connected");
        let deliveries = std::mem::take(&mut stream.arrived);
        let leased = deliveries.iter().filter(|delivery| delivery.lease_expires_at.is_some());
        options.receipts.extend(leased.map(|delivery| Ok(delivery.receipt)));
        options.credit.messages = 0;
        assert_eq!(self.connect(queue, options).await?, [], "a session keeps its leases");
        Ok(self.show_deliveries(&deliveries))
    }

    /// Makes a Receive call that times out once the broker has nothing left to do.
    async fn call_receive(&self, queue: &str, terms: ConsumerOptions) -> Result<Vec<Delivery>, BrokerError> {
        let (deliveries, guard) =
            self.handle().receive(queue.parse().unwrap(), terms, self.server.quiesce()).await?;
        guard.keep();
        Ok(deliveries)
    }

    pub(super) async fn receive(&mut self, queue: &str, words: &[&str]) -> Outcome {
        let deliveries = self.call_receive(queue, parse_terms(words)).await?;
        Ok(self.show_deliveries(&deliveries))
    }

    /// Receives and acks up to `count` messages, one at a time. The result names those of `wanted` that were not
    /// among them.
    pub(super) async fn serve(&mut self, queue: &str, count: u32, wanted: &[&str]) -> Outcome {
        let mut missing = wanted.to_vec();
        for _ in 0..count {
            let Some(delivery) = self.call_receive(queue, options("s", 1)).await?.pop() else { break };
            let label = self.names.identify(delivery.receipt.queue, &delivery.message);
            missing.retain(|wanted| *wanted != label);
            let ack =
                self.handle().settle(queue.parse().unwrap(), vec![Ok(delivery.receipt)], Settlement::Ack);
            assert_eq!(ack.await?, [], "{label} can be acked");
        }
        Ok(if missing.is_empty() {
            Reply::ok()
        } else {
            Reply::Required(format!("missed {}", missing.join(" ")))
        })
    }

    /// Opens a stream without credit, which lists `receipts` as those that its session still holds.
    pub(super) async fn resume(&mut self, queue: &str, name: &str, receipts: &[&str]) -> Outcome {
        let mut options = options(name, 0);
        options.receipts = receipts.iter().map(|word| Ok(self.names.receipt(word))).collect();
        Ok(receipt_results(receipts.len(), &self.connect(queue, options).await?))
    }

    /// Ends a stream. The result is the number of leases that it loses at once.
    pub(super) async fn release(&mut self, queue: &str, name: &str, how: Disconnect) -> Outcome {
        let before = self.held_by(queue, name).await?.len();
        if let Some(mut stream) = self.streams.remove(&(queue.parse().unwrap(), name.to_owned())) {
            stream.subscription.disconnect(how);
        }
        self.quiesce().await;
        Ok(Reply::Optional(format!("{} released", before - self.held_by(queue, name).await?.len())))
    }

    pub(super) async fn settle(&mut self, words: &[&str], settlement: Settlement) -> Outcome {
        let (queue, receipts) = self.receipts(words);
        Ok(receipt_results(words.len(), &self.handle().settle(queue, receipts, settlement).await?))
    }

    pub(super) async fn leave(&mut self, words: &[&str]) -> Outcome {
        let (queue, receipts) = self.receipts(words);
        self.handle().leave(queue, receipts).await.map(|()| Reply::ok())
    }

    /// The names of a queue's connected consumers.
    pub(super) async fn connected(&mut self, queue: &str) -> Outcome {
        let consumers = self.handle().consumers(Some(queue.parse().unwrap()), None, 100).await?;
        Ok(Reply::Required(list(consumers.iter().map(|view| view.identity.name.clone()))))
    }

    /// Restarts the broker, which breaks all streams. The result is the number of leases that end.
    pub(super) async fn restart(&mut self, downtime: Millis, settings: &[&str]) -> Outcome {
        let before = self.leased().await?;
        self.server.restart(downtime, settings).await;
        self.streams.clear();
        self.quiesce().await;
        Ok(Reply::Optional(format!("{} released", before - self.leased().await?)))
    }

    async fn leased(&self) -> Result<u64, BrokerError> {
        let mut leased = 0;
        for queue in self.queues().await? {
            leased += self.handle().show(queue).await?.depth.leased;
        }
        Ok(leased)
    }
}
