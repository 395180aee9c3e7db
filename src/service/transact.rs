//! `Transact`: atomic acks and publishes across the queues and topics of one namespace.
//!
//! The request is validated and hashed here, and then submitted to the broker as one command. The hash lets
//! the engine distinguish a retry from a different request with the same `transaction_id`.

use std::sync::Arc;

use bbq_broker::{BrokerError, Part, Receipts, Submission, Target};
use bbq_types::{IdempotencyKey, SmallList, TransactionId, TransactionName, split_u128};
use tonic::Status;

use super::caller::{Caller, Permission};
use super::proto::{AckRequest, PublishRequest, TransactRequest, TransactResponse};
use super::status::InvalidField;
use super::{Services, digest, queue_service, status, validate};

/// The maximum length of a transaction ID, in bytes.
const TRANSACTION_ID_BYTES_MAX: usize = 256;

impl Services {
    pub(super) async fn transact_all(
        &mut self,
        caller: &Caller,
        request: TransactRequest,
    ) -> Result<TransactResponse, Status> {
        let TransactRequest { acks, publishes, transaction_id } = request;
        self.check_transaction_limits(&acks, &publishes, &transaction_id)?;
        let mut namespace = TransactionNamespace(None);
        let mut validated_acks = Vec::with_capacity(acks.len());
        for (index, ack) in acks.iter().enumerate() {
            validated_acks.push(self.validate_ack(caller, index, ack, &mut namespace)?);
        }
        let mut parts = SmallList::with_capacity(publishes.len());
        for (index, publish) in publishes.iter().enumerate() {
            parts.push(self.validate_publish(caller, index, publish, &mut namespace)?);
        }
        let id = (!transaction_id.is_empty()).then(|| {
            let name = TransactionName {
                namespace: namespace.0.clone().unwrap_or_default(),
                owner: caller.principal.name().to_owned(),
                id: transaction_id,
            };
            IdempotencyKey::Transaction(TransactionId {
                name: Arc::new(name),
                request_hash: split_u128(digest::of_transaction(&acks, &parts)),
            })
        });
        // The messages were copied. Consuming `publishes` frees the request's buffer before the wait.
        let counts: SmallList<_> = publishes.into_iter().map(|publish| publish.messages.len()).collect();
        let results = self.broker.submit(Submission { id, acks: validated_acks, parts }).await;
        let results = results.map_err(|error| transact_error(caller, error, &acks))?;
        let publishes = results.into_iter().zip(counts);
        let publishes =
            publishes.map(|(result, count)| queue_service::publish_response(caller, result, count)).collect();
        Ok(TransactResponse { publishes })
    }

    /// Checks the limits that apply to the transaction as a whole.
    fn check_transaction_limits(
        &self,
        acks: &[AckRequest],
        publishes: &[PublishRequest],
        id: &str,
    ) -> Result<(), InvalidField> {
        if acks.is_empty() && publishes.is_empty() {
            return Err(InvalidField::new("publishes", "at least one publish or ack is required"));
        }
        validate::max_len("transaction_id", id, TRANSACTION_ID_BYTES_MAX)?;
        let receipts: usize = acks.iter().map(|ack| ack.receipts.len()).sum();
        let messages: usize = publishes.iter().map(|publish| publish.messages.len()).sum();
        let items = receipts + messages;
        let limit = self.limits.batch_items;
        if items > limit {
            let problem = format!(
                "has {messages} messages and {receipts} receipts, {items} items in total; the limit is \
                 {limit} (limits.batch_items); send smaller transactions"
            );
            return Err(InvalidField::over_limit("publishes", problem));
        }
        Ok(())
    }

    fn validate_ack(
        &mut self,
        caller: &Caller,
        index: usize,
        ack: &AckRequest,
        namespace: &mut TransactionNamespace,
    ) -> Result<Receipts, Status> {
        let prefix_field = |invalid: InvalidField| invalid.within(&format!("acks[{index}]"));
        let queue = validate::queue_name("queue", &ack.queue).map_err(prefix_field)?;
        namespace.require_same(queue.namespace(), queue.as_str(), &format!("acks[{index}].queue"))?;
        self.authorize(caller, &[Permission::Consume], &queue)?;
        let receipts = validate::receipts(&ack.receipts, &self.limits).map_err(prefix_field)?;
        Ok((queue, receipts))
    }

    fn validate_publish(
        &mut self,
        caller: &Caller,
        index: usize,
        publish: &PublishRequest,
        namespace: &mut TransactionNamespace,
    ) -> Result<Part, Status> {
        let prefix_field = |invalid: InvalidField| invalid.within(&format!("publishes[{index}]"));
        queue_service::reject_producer_fields(publish).map_err(prefix_field)?;
        let target = queue_service::parse_target(publish).map_err(prefix_field)?;
        let (target_namespace, name, kind) = match &target {
            Target::Queue(queue) => (queue.namespace(), queue.as_str(), "queue"),
            Target::Topic(topic, _) => (topic.namespace(), topic.as_str(), "topic"),
        };
        namespace.require_same(target_namespace, name, &format!("publishes[{index}].{kind}"))?;
        self.authorize_publish(caller, &target)?;
        Ok(queue_service::parse_messages(target, publish, &self.limits).map_err(prefix_field)?)
    }
}

/// The namespace of a transaction, set by the first queue or topic in the request.
struct TransactionNamespace(Option<String>);

impl TransactionNamespace {
    fn require_same(&mut self, namespace: &str, name: &str, field: &str) -> Result<(), InvalidField> {
        let first = self.0.get_or_insert_with(|| namespace.to_owned());
        if first == namespace {
            return Ok(());
        }
        let describe = |namespace: &str| match namespace {
            "" => "the default namespace".to_owned(),
            namespace => format!("namespace {namespace}"),
        };
        let problem = format!(
            "{name} is in {}, but earlier items are in {}; a transaction must stay in one namespace",
            describe(namespace),
            describe(first)
        );
        Err(InvalidField::new(field, problem))
    }
}

/// Converts a broker error, adding the text of a stale receipt and `RetryInfo` where appropriate.
fn transact_error(caller: &Caller, error: BrokerError, acks: &[AckRequest]) -> Status {
    match &error {
        BrokerError::Stale { queue, ack, receipt, why } => {
            let receipt_text =
                acks.get(*ack).and_then(|ack| ack.receipts.get(*receipt)).map_or("", String::as_str);
            status::stale_receipt(queue.as_str(), receipt_text, *why, &error.to_string())
        }
        // Tell the worker to wait for capacity. Without a retry delay, the worker would nack its message,
        // immediately receive it again, and fail again.
        BrokerError::Full(..)
        | BrokerError::Quota(_)
        | BrokerError::DiskLow { .. }
        | BrokerError::DiskShare(_)
        | BrokerError::ClusterFull
            if !acks.is_empty() =>
        {
            status::with_capacity_retry_delay(&caller.redact(error))
        }
        _ => caller.redact(error),
    }
}
