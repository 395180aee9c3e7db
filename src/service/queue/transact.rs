//! `Transact`: atomic acks and publishes across the queues and topics of one namespace.
//!
//! The request is validated here, and then submitted to the broker as one command. A producer's sequence
//! numbers make it idempotent, exactly like a publish.

use bbq_broker::{BrokerError, Part, Receipts, Submission, Target};
use bbq_types::{ProducerRequest, QueueName, SmallList};
use tonic::Status;

use super::publish::ProducerFields;
use super::{jobs, publish};
use crate::service::caller::{Caller, Permission};
use crate::service::proto::{AckRequest, PublishRequest, TransactRequest, TransactResponse};
use crate::service::status::InvalidField;
use crate::service::validate::Publisher;
use crate::service::{RequestLimits, Services, digest, status, validate};

impl Services {
    pub(super) async fn transact_all(
        &mut self,
        caller: &Caller,
        request: TransactRequest,
    ) -> Result<TransactResponse, Status> {
        let TransactRequest { acks, publishes, producer_id, request_sequence, first_unconfirmed_sequence } =
            request;
        let producer_fields = ProducerFields {
            id: &producer_id,
            request_sequence,
            first_unconfirmed: first_unconfirmed_sequence,
        };
        let producer_request = producer_fields.parse(caller)?;
        // Bounds the work of authorization. The exact limit follows.
        check_item_count(&acks, &publishes, &self.limits.for_repeats())
            .or_else(|_| check_item_count(&acks, &publishes, &self.limits))?;
        let mut namespace = TransactionNamespace(None);
        let mut queues = Vec::with_capacity(acks.len());
        for (index, ack) in acks.iter().enumerate() {
            queues.push(self.authorize_ack(caller, index, ack, &mut namespace)?);
        }
        let mut targets = SmallList::with_capacity(publishes.len());
        for (index, publish) in publishes.iter().enumerate() {
            targets.push(self.authorize_part(caller, index, publish, &mut namespace)?);
        }
        validate::clock_for_deliver_at(self.broker.clock(), &publishes)?;
        let parse = |limits: &RequestLimits| {
            check_item_count(&acks, &publishes, limits)?;
            let validated_acks = parse_acks(&queues, &acks, limits)?;
            let parts = parse_parts(&targets, &publishes, limits, |target| self.publisher(caller, target))?;
            let id = producer_request.clone().map(|producer_request| ProducerRequest {
                request_hash: digest::checksum_of_transaction(&acks, &parts),
                ..producer_request
            });
            Ok(((validated_acks, parts), id))
        };
        let ((validated_acks, parts), id) = self.parse_unless_repeated(parse).await?;
        // The messages were copied. Consuming `publishes` frees the request's buffer before the wait.
        let counts: SmallList<_> = publishes.into_iter().map(|publish| publish.messages.len()).collect();
        for (ack, (queue, receipts)) in acks.iter().zip(&validated_acks) {
            if !ack.leave {
                continue;
            }
            // The transaction reports a missing queue, unless it repeats one that has succeeded.
            match self.broker.leave(queue.clone(), receipts.clone()).await {
                Ok(()) | Err(BrokerError::NoQueue(_)) => {}
                Err(error) => return Err(transact_error(caller, error, &acks)),
            }
        }
        let results = acks.iter().flat_map(|ack| jobs::parse_results(&ack.receipts, &ack.results)).collect();
        let results = self.broker.submit(Submission { id, acks: validated_acks, results, parts }).await;
        let results = results.map_err(|error| transact_error(caller, error, &acks))?;
        let publishes = results.into_iter().zip(counts);
        let publishes =
            publishes.map(|(result, count)| publish::publish_response(caller, result, count)).collect();
        Ok(TransactResponse { publishes })
    }

    fn authorize_ack(
        &mut self,
        caller: &Caller,
        index: usize,
        ack: &AckRequest,
        namespace: &mut TransactionNamespace,
    ) -> Result<QueueName, Status> {
        let prefix_field = |invalid: InvalidField| invalid.within(&format!("acks[{index}]"));
        if ack.any_attempt {
            let problem = "a transaction acks only the attempt that it has run; leave it unset";
            return Err(prefix_field(InvalidField::new("any_attempt", problem)).into());
        }
        let queue = validate::queue_name("queue", &ack.queue).map_err(prefix_field)?;
        namespace.require_same(queue.namespace(), queue.as_str(), &format!("acks[{index}].queue"))?;
        self.authorize(caller, &[Permission::Consume], &queue)?;
        Ok(queue)
    }

    fn authorize_part(
        &mut self,
        caller: &Caller,
        index: usize,
        publish: &PublishRequest,
        namespace: &mut TransactionNamespace,
    ) -> Result<Target, Status> {
        let prefix_field = |invalid: InvalidField| invalid.within(&format!("publishes[{index}]"));
        reject_fields_of_a_call(publish).map_err(prefix_field)?;
        let target = publish::parse_target(publish).map_err(prefix_field)?;
        let (target_namespace, name, kind) = match &target {
            Target::Queue(queue) => (queue.namespace(), queue.as_str(), "queue"),
            Target::Topic(topic, _) => (topic.namespace(), topic.as_str(), "topic"),
        };
        namespace.require_same(target_namespace, name, &format!("publishes[{index}].{kind}"))?;
        self.authorize_publish(caller, &target)?;
        Ok(target)
    }
}

/// Checks the number of receipts and messages in the transaction as a whole.
fn check_item_count(
    acks: &[AckRequest],
    publishes: &[PublishRequest],
    limits: &RequestLimits,
) -> Result<(), InvalidField> {
    if acks.is_empty() && publishes.is_empty() {
        return Err(InvalidField::new("publishes", "at least one publish or ack is required"));
    }
    let receipts: usize = acks.iter().map(|ack| ack.receipts.len()).sum();
    let messages: usize = publishes.iter().map(|publish| publish.messages.len()).sum();
    let items = receipts + messages;
    let limit = limits.batch_items;
    if items > limit {
        let problem = format!(
            "has {messages} messages and {receipts} receipts, {items} items in total; the limit is {limit} \
             (limits.batch_items); send smaller transactions"
        );
        return Err(InvalidField::over_limit("publishes", problem));
    }
    Ok(())
}

/// Rejects the fields that only a Publish call can honour.
fn reject_fields_of_a_call(publish: &PublishRequest) -> Result<(), InvalidField> {
    if publish.independent {
        return Err(InvalidField::new("independent", "a transaction is atomic; leave it unset"));
    }
    if ProducerFields::from(publish) != ProducerFields::default() {
        return Err(InvalidField::new("producer_id", "set the producer fields on the transaction instead"));
    }
    Ok(())
}

fn parse_acks(
    queues: &[QueueName],
    acks: &[AckRequest],
    limits: &RequestLimits,
) -> Result<Vec<Receipts>, InvalidField> {
    let mut parsed = Vec::with_capacity(acks.len());
    for (index, (queue, ack)) in queues.iter().zip(acks).enumerate() {
        let receipts = validate::receipts(&ack.receipts, limits)
            .map_err(|invalid| invalid.within(&format!("acks[{index}]")))?;
        parsed.push((queue.clone(), receipts));
    }
    Ok(parsed)
}

fn parse_parts<'a>(
    targets: &[Target],
    publishes: &[PublishRequest],
    limits: &RequestLimits,
    publisher: impl Fn(&Target) -> Publisher<'a>,
) -> Result<SmallList<Part>, InvalidField> {
    let mut parts = SmallList::with_capacity(publishes.len());
    for (index, (target, publish)) in targets.iter().zip(publishes).enumerate() {
        let (part, _) = publish::parse_messages(target.clone(), publish, limits, publisher(target))
            .map_err(|invalid| invalid.within(&format!("publishes[{index}]")))?;
        parts.push(part);
    }
    Ok(parts)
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
            status::stale_receipt(queue.as_str(), receipt_text, *why, &error.to_string()).into()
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
