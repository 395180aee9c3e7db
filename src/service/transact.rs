//! Transact: acks and publishes over queues and topics of one namespace, all of it or nothing.

use std::sync::Arc;

use bbq_types::{IdempotencyKey, SmallList, TransactionId, TransactionName};
use prost::Message as _;
use tonic::Status;
use xxhash_rust::xxh3::Xxh3;

use super::access::{Caller, Permission};
use super::proto::{AckRequest, PublishRequest, TransactRequest, TransactResponse};
use super::status::{self, Invalid};
use super::{Services, check, producer, publish};
use crate::broker::{BrokerError, Part, Receipts, Submission, Target};

/// The longest id of a transaction.
const TRANSACTION_ID_MAX: usize = 256;

impl Services {
    pub(super) async fn transact_all(
        &self,
        caller: &Caller,
        request: TransactRequest,
    ) -> Result<TransactResponse, Status> {
        let TransactRequest { acks, publishes, transaction_id } = request;
        self.bounded(&acks, &publishes, &transaction_id)?;
        let mut namespace = Namespace(None);
        let mut hasher = Xxh3::new();
        let mut checked = Vec::with_capacity(acks.len());
        for (place, ack) in acks.iter().enumerate() {
            hasher.update(&ack.encode_to_vec());
            checked.push(self.checked_ack(caller, place, ack, &mut namespace)?);
        }
        let mut parts = SmallList::with_capacity(publishes.len());
        for (place, publish) in publishes.iter().enumerate() {
            parts.push(self.checked_publish(caller, place, publish, &mut namespace, &mut hasher)?);
        }
        let id = (!transaction_id.is_empty()).then(|| {
            let name = TransactionName {
                namespace: namespace.0.clone().unwrap_or_default(),
                owner: caller.authority.name().to_owned(),
                id: transaction_id,
            };
            IdempotencyKey::Transaction(TransactionId {
                name: Arc::new(name),
                request_hash: halves(hasher.digest128()),
            })
        });
        let results = self.broker.submit(Submission { id, acks: checked, parts }).await;
        let results = results.map_err(|error| named(caller, error, &acks))?;
        let counts = publishes.iter().map(|publish| publish.messages.len());
        let publishes = results.into_iter().zip(counts);
        let publishes = publishes.map(|(result, count)| publish::response(caller, result, count)).collect();
        Ok(TransactResponse { publishes })
    }

    /// The limits of one call hold for all of it together.
    fn bounded(&self, acks: &[AckRequest], publishes: &[PublishRequest], id: &str) -> Result<(), Invalid> {
        if acks.is_empty() && publishes.is_empty() {
            return Err(Invalid::new("publishes", "there must be at least one, or at least one of acks"));
        }
        if id.len() > TRANSACTION_ID_MAX {
            let problem = format!("it is {} bytes, the limit is {TRANSACTION_ID_MAX}", id.len());
            return Err(Invalid::new("transaction_id", problem));
        }
        let receipts: usize = acks.iter().map(|ack| ack.receipts.len()).sum();
        let messages: usize = publishes.iter().map(|publish| publish.messages.len()).sum();
        let (items, limit) = (receipts + messages, self.limits.batch_items);
        if items > limit {
            let problem = format!(
                "{messages} messages and {receipts} receipts are {items}, the limit is {limit} (limits.batch_items); \
                 send smaller transactions"
            );
            return Err(Invalid::over_limit("publishes", problem));
        }
        Ok(())
    }

    fn checked_ack(
        &self,
        caller: &Caller,
        place: usize,
        ack: &AckRequest,
        namespace: &mut Namespace,
    ) -> Result<Receipts, Status> {
        let within = |invalid: Invalid| invalid.within(&format!("acks[{place}]"));
        let queue = check::queue_name("queue", &ack.queue).map_err(within)?;
        namespace.holds(queue.namespace(), queue.as_str(), &format!("acks[{place}].queue"))?;
        caller.may(&[Permission::Consume], &queue)?;
        let receipts = check::receipts(&ack.receipts, &self.limits).map_err(within)?;
        Ok((queue, receipts))
    }

    fn checked_publish(
        &self,
        caller: &Caller,
        place: usize,
        publish: &PublishRequest,
        namespace: &mut Namespace,
        hasher: &mut Xxh3,
    ) -> Result<Part, Status> {
        let within = |invalid: Invalid| invalid.within(&format!("publishes[{place}]"));
        producer::none(publish).map_err(within)?;
        let target = publish::target(publish).map_err(within)?;
        let (own, name, kind) = match &target {
            Target::Queue(queue) => (queue.namespace(), queue.as_str(), "queue"),
            Target::Topic(topic, _) => (topic.namespace(), topic.as_str(), "topic"),
        };
        namespace.holds(own, name, &format!("publishes[{place}].{kind}"))?;
        publish::may_publish(caller, &target)?;
        publish::digest_target(hasher, publish);
        let part = publish::part(target, publish, &self.limits, Some(hasher)).map_err(within)?;
        hasher.update(&[0]);
        Ok(part)
    }
}

/// The one namespace of a transaction, once it is known.
struct Namespace(Option<String>);

impl Namespace {
    fn holds(&mut self, namespace: &str, name: &str, field: &str) -> Result<(), Invalid> {
        let own = self.0.get_or_insert_with(|| namespace.to_owned());
        if own == namespace {
            return Ok(());
        }
        let shown = |namespace: &str| match namespace {
            "" => "the default namespace".to_owned(),
            namespace => format!("namespace {namespace}"),
        };
        let problem = format!(
            "{name} is in {}, what comes before it in {}; a transaction stays in one namespace",
            shown(namespace),
            shown(own)
        );
        Err(Invalid::new(field, problem))
    }
}

fn halves(hash: u128) -> [u64; 2] {
    bbq_types::DeduplicationId::from(hash).0
}

/// An error with the receipt that it is about, as it was sent.
fn named(caller: &Caller, error: BrokerError, acks: &[AckRequest]) -> Status {
    match &error {
        BrokerError::Stale { queue, ack, receipt, why } => {
            let sent = acks.get(*ack).and_then(|ack| ack.receipts.get(*receipt)).map_or("", String::as_str);
            status::stale_receipt(queue.as_str(), sent, *why, &error.to_string())
        }
        // A worker has nowhere else to put its result, and would get the same message again at once.
        BrokerError::Full(..)
        | BrokerError::Quota(_)
        | BrokerError::DiskLow { .. }
        | BrokerError::ClusterFull
            if !acks.is_empty() =>
        {
            status::worth_waiting(&caller.told(error))
        }
        _ => caller.told(error),
    }
}
