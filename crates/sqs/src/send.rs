//! `SendMessage` and `SendMessageBatch`.
//!
//! Each entry of a batch is checked here, and the good ones are published in one call, atomically and in order.

use std::collections::BTreeMap;

use bbq_api::{ATTRIBUTE_BYTES_MAX, proto};
use bytes::Bytes;
use prost::Message as _;
use serde::Deserialize;
use serde_json::Value;

use crate::batch::{self, BatchInput};
use crate::call::Call;
use crate::error::{Error, ErrorKind};
use crate::input::{Text, number, required};
use crate::message::{
    AttributeInput, ID_KEY, MessageAttributes, TRACE_HEADER_KEY, derived_id, md5_hex, new_id,
};
use crate::output::{is_xml_char, object};
use crate::queue_config::{DELAY_MAX, MESSAGE_BYTES_MAX, Name, QueueConfig, duration};
use crate::rpc;
use crate::signature::sha256_hex;

/// The longest group ID or deduplication ID.
const ID_BYTES_MAX: usize = 128;
const TRACE_HEADER: &str = "AWSTraceHeader";

/// A message to send: the input of `SendMessage`, or an entry of a batch.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct SendInput {
    queue_url: Option<String>,
    id: Option<Text>,
    message_body: Option<Text>,
    delay_seconds: Option<Text>,
    message_attributes: Option<BTreeMap<String, AttributeInput>>,
    message_system_attributes: Option<BTreeMap<String, AttributeInput>>,
    message_group_id: Option<Text>,
    message_deduplication_id: Option<Text>,
}

/// A message that has passed the checks which do not depend on its queue.
pub(super) struct Outgoing {
    body: String,
    delay: Option<u32>,
    attributes: MessageAttributes,
    system_attributes: MessageAttributes,
    group: Option<String>,
    deduplication_id: Option<String>,
}

/// A message that is ready to be published.
pub(super) struct Prepared {
    pub(super) message: proto::Message,
    /// The fields of the result that are known beforehand.
    pub(super) result: Value,
}

/// Formats a `SequenceNumber`. Like Amazon's, it has 20 digits and no leading zero, so it sorts as text and
/// survives a conversion to a number.
pub(super) fn sequence_number(sequence: u64) -> String {
    (11_111_111_111_111_111_111 + u128::from(sequence)).to_string()
}

/// The `MessageDeduplicationId` in a stored ID, which starts with a hash of the group if that is its scope.
pub(super) fn unscoped_deduplication_id(stored: &str) -> &str {
    stored.rsplit(' ').next().unwrap_or_default()
}

fn parse_id(name: &str, id: Option<Text>) -> Result<Option<String>, Error> {
    let Some(Text(id)) = id else { return Ok(None) };
    if (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(Some(id));
    }
    let reason =
        format!("{name} can only include alphanumeric and punctuation characters. 1 to 128 in length.");
    Err(Error::invalid_value(name, &id, reason))
}

fn not_for_queue_type(name: &str, value: &str) -> Error {
    Error::invalid_value(name, value, "The request include parameter that is not valid for this queue type.")
}

impl Outgoing {
    pub(super) fn parse(input: SendInput) -> Result<Self, Error> {
        let body = required("MessageBody", input.message_body.map(|Text(body)| body))?;
        if let Some(character) = body.chars().find(|&character| !is_xml_char(character)) {
            return Err(ErrorKind::InvalidMessageContents.with(format!(
                "Invalid binary character '#x{:X}' was found in the message body, the set of allowed characters is \
                 #x9 | #xA | #xD | #x20 to #xD7FF | #xE000 to #xFFFD | #x10000 to #x10FFFF",
                u32::from(character)
            )));
        }
        let system_attributes =
            MessageAttributes::parse(input.message_system_attributes.unwrap_or_default())?;
        if system_attributes
            .names()
            .any(|name| name != TRACE_HEADER || system_attributes.text(name).is_none())
        {
            return Err(Error::invalid(
                "The only message system attribute is AWSTraceHeader, which is a String.",
            ));
        }
        Ok(Self {
            body,
            delay: number("DelaySeconds", input.delay_seconds.as_ref(), 0..=DELAY_MAX)?,
            attributes: MessageAttributes::parse(input.message_attributes.unwrap_or_default())?,
            system_attributes,
            group: parse_id("MessageGroupId", input.message_group_id)?,
            deduplication_id: parse_id("MessageDeduplicationId", input.message_deduplication_id)?,
        })
    }

    fn bytes(&self) -> usize {
        self.body.len() + self.attributes.bytes()
    }

    /// Checks the parameters that depend on the type of queue. In a batch, these errors fail all entries.
    pub(super) fn check_queue_type(&self, config: &QueueConfig) -> Result<(), Error> {
        if config.has_fifo_name && !(config.is_fifo() && config.deduplicates) {
            return Err(ErrorKind::UnsupportedOperation.with(
                "The queue's name ends with .fifo, but its settings lack order or deduplication. Set them with \
                 `bbq queue update NAME --ordering by-key --deduplication-window 5m`, and in any file for `bbq apply`.",
            ));
        }
        if !config.is_fifo() {
            return self
                .deduplication_id
                .as_ref()
                .map_or(Ok(()), |id| Err(not_for_queue_type("MessageDeduplicationId", id)));
        }
        if let Some(delay @ 1..) = self.delay {
            return Err(not_for_queue_type("DelaySeconds", &delay.to_string()));
        }
        if self.group.is_none() {
            return Err(Error::missing("MessageGroupId"));
        }
        if config.deduplicates && !config.deduplicates_by_content && self.deduplication_id.is_none() {
            return Err(Error::invalid(
                "The queue should either have ContentBasedDeduplication enabled or MessageDeduplicationId provided \
                 explicitly",
            ));
        }
        Ok(())
    }

    /// Translates the message. `trace_header` is the request's, which applies unless the message has its own.
    pub(super) fn prepare(self, config: &QueueConfig, trace_header: Option<&str>) -> Result<Prepared, Error> {
        let result = object([
            ("MD5OfMessageBody", md5_hex(self.body.as_bytes()).into()),
            ("MD5OfMessageAttributes", self.attributes.md5().into()),
            ("MD5OfMessageSystemAttributes", self.system_attributes.md5().into()),
        ]);
        let mut message = proto::Message { attributes: self.attributes.into_stored(), ..Default::default() };
        let trace_header = self.system_attributes.text(TRACE_HEADER).or(trace_header);
        message
            .attributes
            .extend(trace_header.map(|header| (TRACE_HEADER_KEY.to_owned(), header.to_owned())));
        let group = self.group.unwrap_or_default();
        if config.is_fifo() {
            let by_content = || config.deduplicates_by_content.then(|| sha256_hex(self.body.as_bytes()));
            message.deduplication_id = match self.deduplication_id.or_else(by_content) {
                Some(id) if config.deduplicates_by_group => format!("{} {id}", sha256_hex(group.as_bytes())),
                id => id.unwrap_or_default(),
            };
            // A queue with one order for all messages has no keys.
            if config.ordering == proto::Ordering::ByKey {
                message.ordering_key = group;
            }
        } else {
            let delay = self.delay.unwrap_or(config.delay);
            if (1..=delay).contains(&config.retention) {
                let reason =
                    "Must be shorter than the MessageRetentionPeriod, or the message is never delivered.";
                return Err(Error::invalid_value("DelaySeconds", &delay.to_string(), reason));
            }
            message.delay = (delay > 0).then(|| duration(delay));
            message.fairness_key = group;
        }
        if message.deduplication_id.is_empty() {
            message.attributes.insert(ID_KEY.to_owned(), new_id(self.body.as_bytes()));
        }
        let bytes: usize = message.attributes.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > ATTRIBUTE_BYTES_MAX {
            return Err(Error::invalid(format!(
                "The message attributes take {bytes} bytes as BBQ stores them, and the limit is \
                 {ATTRIBUTE_BYTES_MAX}. Move data into the body."
            )));
        }
        message.body = self.body.into();
        Ok(Prepared { message, result })
    }
}

fn too_long(config: &QueueConfig, verdict: &str) -> Error {
    let limit = config.message_bytes_max;
    Error::invalid(format!(
        "One or more parameters {verdict}. Reason: Message must be shorter than {limit} bytes."
    ))
}

impl Call {
    pub(super) async fn send_message(&self, mut input: SendInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url.take())?;
        let message = Outgoing::parse(input)?;
        let config = self.config(&name).await?;
        message.check_queue_type(&config)?;
        if message.bytes() > config.message_bytes_max as usize {
            return Err(too_long(&config, "are invalid"));
        }
        let prepared = message.prepare(&config, self.header("x-amzn-trace-id"))?;
        Ok(self.publish(&name, &config, vec![prepared]).await?.pop().unwrap_or_default())
    }

    pub(super) async fn send_message_batch(&self, input: BatchInput<SendInput>) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let mut entries = input.entries.unwrap_or_default();
        let ids = batch::take_ids("SendMessageBatch", &mut entries, |entry| entry.id.take())?;
        let messages: Vec<_> = entries.into_iter().map(Outgoing::parse).collect();
        let bytes: usize = messages.iter().flatten().map(Outgoing::bytes).sum();
        if bytes > MESSAGE_BYTES_MAX as usize {
            return Err(ErrorKind::BatchRequestTooLong.with(format!(
                "Batch requests cannot be longer than {MESSAGE_BYTES_MAX} bytes. You have sent {bytes} bytes."
            )));
        }
        let config = self.config(&name).await?;
        let checked = messages.iter().flatten().try_for_each(|message| message.check_queue_type(&config));
        checked.map_err(|error| Error::invalid(error.message))?;
        let mut good = Vec::new();
        let mut prepare = |message: Outgoing| {
            if message.bytes() > config.message_bytes_max as usize {
                return Err(too_long(&config, "cannot be validated"));
            }
            good.push(message.prepare(&config, self.header("x-amzn-trace-id"))?);
            Ok(())
        };
        let checks: Vec<_> = messages.into_iter().map(|message| message.and_then(&mut prepare)).collect();
        let mut published = self.publish(&name, &config, good).await?.into_iter();
        Ok(batch::result(
            ids,
            checks.into_iter().map(|check| check.map(|()| published.next().unwrap_or_default())),
        ))
    }

    /// Publishes messages, and returns the result of each.
    async fn publish(
        &self,
        name: &Name,
        config: &QueueConfig,
        messages: Vec<Prepared>,
    ) -> Result<Vec<Value>, Error> {
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let is_repeatable = messages.iter().all(|prepared| !prepared.message.deduplication_id.is_empty());
        let mut encoded = Vec::<Bytes>::new();
        let mut pending = Vec::new();
        for Prepared { mut message, result } in messages {
            encoded.push(message.encode_to_vec().into());
            pending.push((result, message.attributes.remove(ID_KEY), message.deduplication_id));
        }
        let target = Some(proto::publish_request::Target::Queue(name.full()));
        let request = proto::PublishRequest { target, messages: encoded, ..Default::default() };
        let response =
            self.unary(if is_repeatable { rpc::PUBLISH_DEDUPLICATED } else { rpc::PUBLISH }, request).await?;
        let mut results = Vec::new();
        for ((mut result, id, deduplication_id), published) in pending.into_iter().zip(response.results) {
            result["MessageId"] =
                id.unwrap_or_else(|| derived_id(&name.full(), published.sequence, &deduplication_id)).into();
            if config.is_fifo() {
                result["SequenceNumber"] = sequence_number(published.sequence).into();
            }
            results.push(result);
        }
        Ok(results)
    }
}
