//! Receiving and deleting messages, and changing their visibility.
//!
//! A message in flight is a lease from `Receive`, and its receipt handle is that lease's receipt. Deleting it
//! is an ack, a new visibility timeout is an extension, and a timeout of 0 is a nack. In a standard queue, the server
//! accepts this endpoint's ack even if the message has been received again.

use std::collections::{BTreeMap, HashMap};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bbq_api::proto::{self, ReceiptFailureReason as Failure};
use bbq_api::reason::Reason;
use prost::Message as _;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::batch::{self, BatchInput, ENTRIES_MAX};
use crate::call::Call;
use crate::error::{Error, ErrorKind, echo};
use crate::input::{Text, number, required};
use crate::message::{
    ID_KEY, MessageAttributes, SERVER_PREFIX, TRACE_HEADER_KEY, derived_id, is_id_of, md5_hex,
};
use crate::output::{is_xml_char, object};
use crate::queue_config::{ACCOUNT, Name, QueueConfig, WAIT_MAX, duration};
use crate::rpc;
use crate::send::{sequence_number, unscoped_deduplication_id};

pub(super) const VISIBILITY_TIMEOUT_MAX: u32 = 12 * 60 * 60;
/// The attribute that marks a body which is not text, and is therefore delivered as base64.
const BODY_ENCODING: &str = "bbq-body-encoding";
/// The receipt handle in an at-most-once queue, which has no leases.
const NO_LEASE: &str = "at-most-once";
const CONSUMER_NAME_BYTES_MAX: usize = 64;

/// `ReceiveRequestAttemptId` is accepted and ignored.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ReceiveInput {
    queue_url: Option<String>,
    max_number_of_messages: Option<Text>,
    visibility_timeout: Option<Text>,
    wait_time_seconds: Option<Text>,
    /// The former name of `MessageSystemAttributeNames`.
    attribute_names: Option<Vec<String>>,
    message_system_attribute_names: Option<Vec<String>>,
    message_attribute_names: Option<Vec<String>>,
}

/// A message in flight: the input of an action on one, or an entry of a batch.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ReceiptInput {
    queue_url: Option<String>,
    id: Option<Text>,
    receipt_handle: Option<String>,
    visibility_timeout: Option<Text>,
}

impl ReceiveInput {
    fn wants_system_attribute(&self, name: &str) -> bool {
        let mut names = self.attribute_names.iter().chain(&self.message_system_attribute_names).flatten();
        names.any(|wanted| wanted == "All" || wanted == name)
    }

    /// The server's attributes must be asked for by name. Frameworks that send a message on with all its
    /// attributes would otherwise be refused.
    fn wants_attribute(&self, name: &str) -> bool {
        self.message_attribute_names.iter().flatten().any(|wanted| match wanted.strip_suffix(".*") {
            _ if name.starts_with(SERVER_PREFIX) => wanted == name,
            Some(prefix) => name.starts_with(prefix),
            None => ["All", "*", name].contains(&wanted.as_str()),
        })
    }
}

fn milliseconds(time: prost_types::Timestamp) -> i64 {
    time.seconds.saturating_mul(1000).saturating_add((time.nanos / 1_000_000).into())
}

fn invalid_handle(handle: &str) -> Error {
    let message = format!("The input receipt handle \"{}\" is not a valid receipt handle.", echo(handle));
    ErrorKind::ReceiptHandleIsInvalid.with(message)
}

/// The codes for a handle that can no longer be used.
#[derive(Clone, Copy)]
struct StaleCodes {
    /// The message is gone, or has been received again.
    outdated: ErrorKind,
    /// The message is visible.
    not_in_flight: ErrorKind,
}

impl StaleCodes {
    const SINGLE: Self =
        Self { outdated: ErrorKind::InvalidParameterValue, not_in_flight: ErrorKind::MessageNotInflight };
    /// Amazon has another code for an entry of a batch. Clients such as gocloud.dev and Apache Beam drop the entries
    /// that have it, and take any other code for a failure of the whole batch.
    const BATCH: Self = Self {
        outdated: ErrorKind::ReceiptHandleIsInvalid,
        not_in_flight: ErrorKind::ReceiptHandleIsInvalid,
    };

    fn outdated_handle(self, handle: &str, reason: &str) -> Error {
        Error { kind: self.outdated, ..Error::invalid_value("ReceiptHandle", handle, reason) }
    }
}

fn by_receipt(failures: Vec<proto::ReceiptFailure>) -> HashMap<String, Failure> {
    failures.into_iter().map(|failure| (failure.receipt.clone(), failure.reason())).collect()
}

impl Call {
    pub(super) async fn receive_message(&self, mut input: ReceiveInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url.take())?;
        let max_messages =
            number("MaxNumberOfMessages", input.max_number_of_messages.as_ref(), 1..=ENTRIES_MAX)?;
        let timeout =
            number("VisibilityTimeout", input.visibility_timeout.as_ref(), 0..=VISIBILITY_TIMEOUT_MAX)?;
        let wait = number("WaitTimeSeconds", input.wait_time_seconds.as_ref(), 0..=WAIT_MAX)?;
        let config = self.config(&name).await?;
        let product = self.header("user-agent").unwrap_or_default().split(' ').next().unwrap_or_default();
        let request = proto::ReceiveRequest {
            queue: name.full(),
            max_messages: max_messages.unwrap_or(1),
            wait: Some(duration(wait.unwrap_or(config.wait))),
            lease_duration: timeout.map(|timeout| duration(timeout.max(1))),
            consumer_name: product.chars().take(CONSUMER_NAME_BYTES_MAX).collect(),
        };
        // A poll may end early without messages. That spares clients an error when a node stops.
        let deliveries = tokio::select! {
            biased;
            response = self.unary_large(rpc::RECEIVE, request) => match response {
                Err(error) if error.reason == Some(Reason::LeaderChanged) => Vec::new(),
                Err(_) if self.endpoint.drain.has_begun() => Vec::new(),
                response => response?.deliveries,
            },
            () = self.endpoint.drain.begun() => Vec::new(),
        };
        let leased = || deliveries.iter().map(|it| it.receipt.clone()).filter(|it| !it.is_empty());
        if timeout.unwrap_or(config.visibility_timeout) == 0 && leased().next().is_some() {
            // If this fails, the leases still end within a second.
            _ = Box::pin(self.set_visibility(&name, leased().collect(), 0)).await;
        }
        let decode = |it: proto::Delivery| {
            (proto::Message::decode(it.message.clone().unwrap_or_default()).unwrap_or_default(), it)
        };
        let mut messages: Vec<_> = deliveries.into_iter().map(decode).collect();
        // As in SQS, the messages of a group stand together.
        let keys: Vec<_> = messages.iter().map(|(message, _)| message.ordering_key.clone()).collect();
        messages.sort_by_key(|(message, _)| keys.iter().position(|key| *key == message.ordering_key));
        let output = |(message, delivery)| self.message_output(&name, &config, &input, &message, delivery);
        Ok(object([("Messages", messages.into_iter().map(output).collect())]))
    }

    fn message_output(
        &self,
        name: &Name,
        config: &QueueConfig,
        input: &ReceiveInput,
        message: &proto::Message,
        delivery: proto::Delivery,
    ) -> Value {
        let mut attributes = MessageAttributes::load(&message.attributes, |name| input.wants_attribute(name));
        let body = match str::from_utf8(&message.body) {
            Ok(text) if text.chars().all(is_xml_char) => text.to_owned(),
            // The mark is returned unasked, because the client would otherwise take base64 for the message.
            Ok(_) | Err(_) => {
                attributes.insert_text(BODY_ENCODING, "base64");
                BASE64.encode(&message.body)
            }
        };
        let stored =
            |key: &str| message.attributes.get(key).filter(|text| text.chars().all(is_xml_char)).cloned();
        let stored_number = |key| stored(key).and_then(|text| text.parse::<u64>().ok());
        let source = stored("bbq-dead-letter-queue");
        let published_at = milliseconds(delivery.published_at.unwrap_or_default());
        // A redriven message counts as new. An earlier mark was copied from another message.
        let redriven_at = stored(bbq_types::SQS_REDRIVEN_AT).and_then(|text| text.parse::<i64>().ok());
        let redriven_at = redriven_at.filter(|&at| at >= published_at);
        let sent_at = redriven_at.unwrap_or(published_at).to_string();
        let own_id = stored(ID_KEY).filter(|id| redriven_at.is_none() && is_id_of(id, &message.body));
        let id = own_id.unwrap_or_else(|| {
            let sequence = stored_number("bbq-dead-letter-sequence").unwrap_or(delivery.sequence);
            let salt = if message.deduplication_id.is_empty() { &sent_at } else { &message.deduplication_id };
            derived_id(source.as_ref().unwrap_or(&name.full()), sequence, salt)
        });
        let receive_count =
            u64::from(delivery.attempt) + stored_number("bbq-dead-letter-attempts").unwrap_or(0);
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let group = if config.is_fifo() { &message.ordering_key } else { &message.fairness_key };
        let system_attributes = [
            ("SenderId", Some(ACCOUNT.to_owned())),
            ("SentTimestamp", Some(sent_at)),
            ("ApproximateFirstReceiveTimestamp", Some(self.now_ms().to_string())),
            ("ApproximateReceiveCount", Some(receive_count.to_string())),
            ("MessageGroupId", non_empty(group)),
            ("MessageDeduplicationId", non_empty(unscoped_deduplication_id(&message.deduplication_id))),
            ("SequenceNumber", config.is_fifo().then(|| sequence_number(delivery.sequence))),
            ("AWSTraceHeader", stored(TRACE_HEADER_KEY)),
            ("DeadLetterQueueSourceArn", source.map(|source| self.arn(&source))),
        ];
        let wanted = system_attributes.into_iter().filter(|(name, _)| input.wants_system_attribute(name));
        let wanted: Map<_, _> =
            wanted.filter_map(|(name, value)| Some((name.to_owned(), value?.into()))).collect();
        object([
            ("MessageId", id.into()),
            (
                "ReceiptHandle",
                if delivery.receipt.is_empty() { NO_LEASE.into() } else { delivery.receipt.into() },
            ),
            ("MD5OfBody", md5_hex(body.as_bytes()).into()),
            ("Body", body.into()),
            ("Attributes", wanted.into()),
            ("MD5OfMessageAttributes", attributes.md5().into()),
            ("MessageAttributes", attributes.into_output()),
        ])
    }

    pub(super) async fn delete_message(&self, input: ReceiptInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let handle = required("ReceiptHandle", input.receipt_handle)?;
        self.delete_all(&name, vec![handle], StaleCodes::SINGLE).await?.pop().unwrap_or(Ok(Value::Null))
    }

    pub(super) async fn delete_message_batch(&self, input: BatchInput<ReceiptInput>) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let mut entries = input.entries.unwrap_or_default();
        let ids = batch::take_ids("DeleteMessageBatch", &mut entries, |entry| entry.id.take())?;
        let handles = entries.into_iter().map(|entry| entry.receipt_handle.unwrap_or_default()).collect();
        Ok(batch::result(ids, self.delete_all(&name, handles, StaleCodes::BATCH).await?))
    }

    /// As in SQS, an outdated handle is an error only in a FIFO queue.
    async fn delete_all(
        &self,
        name: &Name,
        handles: Vec<String>,
        codes: StaleCodes,
    ) -> Result<Vec<Result<Value, Error>>, Error> {
        let request = proto::AckRequest {
            queue: name.full(),
            receipts: handles.clone(),
            any_attempt: true,
            ..Default::default()
        };
        let failures = by_receipt(self.unary(rpc::ACK, request).await?.failures);
        let is_fifo = !failures.is_empty() && self.config(name).await?.is_fifo();
        let result = |handle: &String| match failures.get(handle) {
            _ if handle == NO_LEASE => Ok(Value::Null),
            Some(Failure::Invalid) => Err(invalid_handle(handle)),
            Some(_) if is_fifo => Err(codes.outdated_handle(handle, "The receipt handle has expired.")),
            Some(_) | None => Ok(Value::Null),
        };
        Ok(handles.iter().map(result).collect())
    }

    pub(super) async fn change_message_visibility(&self, mut input: ReceiptInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url.take())?;
        self.change_all(&name, vec![input], StaleCodes::SINGLE).await?.pop().unwrap_or(Ok(Value::Null))
    }

    pub(super) async fn change_message_visibility_batch(
        &self,
        input: BatchInput<ReceiptInput>,
    ) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let mut entries = input.entries.unwrap_or_default();
        let ids = batch::take_ids("ChangeMessageVisibilityBatch", &mut entries, |entry| entry.id.take())?;
        Ok(batch::result(ids, self.change_all(&name, entries, StaleCodes::BATCH).await?))
    }

    /// Makes one call for each distinct timeout.
    async fn change_all(
        &self,
        name: &Name,
        entries: Vec<ReceiptInput>,
        codes: StaleCodes,
    ) -> Result<Vec<Result<Value, Error>>, Error> {
        let parse = |entry: ReceiptInput| {
            let timeout =
                number("VisibilityTimeout", entry.visibility_timeout.as_ref(), 0..=VISIBILITY_TIMEOUT_MAX)?;
            let handle = required("ReceiptHandle", entry.receipt_handle)?;
            Ok((timeout.ok_or_else(|| Error::missing("VisibilityTimeout"))?, handle))
        };
        let entries: Vec<Result<_, Error>> = entries.into_iter().map(parse).collect();
        let mut handles = BTreeMap::<_, Vec<_>>::new();
        for (timeout, handle) in entries.iter().flatten() {
            handles.entry(*timeout).or_default().push(handle.clone());
        }
        let mut failures = HashMap::new();
        for (timeout, handles) in handles {
            failures.insert(timeout, self.set_visibility(name, handles, timeout).await?);
        }
        let result = |(timeout, handle): (u32, String)| match failures
            .get(&timeout)
            .and_then(|it| it.get(&handle))
        {
            None => Ok(Value::Null),
            Some(Failure::Expired) if timeout == 0 => Ok(Value::Null),
            Some(Failure::Expired) => Err(codes.not_in_flight.with("The specified message isn't in flight.")),
            Some(Failure::Invalid) if handle != NO_LEASE => Err(invalid_handle(&handle)),
            Some(_) => {
                let reason = "Message does not exist or is not available for visibility timeout change.";
                Err(codes.outdated_handle(&handle, reason))
            }
        };
        Ok(entries.into_iter().map(|entry| entry.and_then(result)).collect())
    }

    async fn set_visibility(
        &self,
        name: &Name,
        receipts: Vec<String>,
        timeout: u32,
    ) -> Result<HashMap<String, Failure>, Error> {
        let queue = name.full();
        let time = Some(duration(timeout));
        Ok(by_receipt(if timeout == 0 {
            let reason = "the visibility timeout was set to zero".to_owned();
            let request = proto::NackRequest { queue, receipts, delay: time, reason, ..Default::default() };
            self.unary(rpc::NACK, request).await?.failures
        } else {
            self.unary(
                rpc::EXTEND,
                proto::ExtendRequest { queue, receipts, lease_duration: time, ..Default::default() },
            )
            .await?
            .failures
        }))
    }
}
