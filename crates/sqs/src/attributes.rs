//! Queue attributes: translates them to settings and labels, and back.
//!
//! Invariants:
//! - An attribute reads back as it was written, because Terraform waits for that.
//! - Encryption is reported only while the operator declares the disk encrypted, because BBQ encrypts nothing itself.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use bbq_api::proto;
use bbq_types::Labels;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::call::Call;
use crate::error::{Error, ErrorKind, echo};
use crate::input::Text;
use crate::queue_config::{
    DELAY_MAX, MESSAGE_BYTES_MAX, Name, QueueConfig, WAIT_MAX, duration, label, label_key, seconds,
    short_name,
};
use crate::receive::VISIBILITY_TIMEOUT_MAX;

const DAY: u32 = 24 * 60 * 60;
const RETENTION_DEFAULT: u32 = 4 * DAY;
const RETENTION_MAX: u32 = 14 * DAY;
const DEDUPLICATION_WINDOW: u32 = 5 * 60;
const KEY_REUSE_DEFAULT: u32 = 300;
const RECEIVE_COUNT_MAX: u32 = 1000;
const ALLOWED_SOURCES_MAX: usize = 10;
/// The label with the ARN of the dead-letter queue as the client wrote it, which can name any region.
const DEAD_LETTER_ARN: &str = "deadLetterTargetArn";
const ENCRYPTION: &str = "SqsManagedSseEnabled";

/// The attributes that a queue has only at times. Asking for them is no error.
pub(super) const OPTIONAL: [&str; 9] = [
    "Policy",
    "RedrivePolicy",
    "RedriveAllowPolicy",
    "KmsMasterKeyId",
    "KmsDataKeyReusePeriodSeconds",
    "FifoQueue",
    "ContentBasedDeduplication",
    "DeduplicationScope",
    "FifoThroughputLimit",
];

/// The settings and labels that stand for some attributes.
#[derive(Debug, Default)]
pub(super) struct Changes {
    pub(super) settings: proto::QueueSettings,
    /// The fields of `settings` that change.
    pub(super) fields: Vec<&'static str>,
    pub(super) labels: HashMap<String, String>,
    pub(super) removed_labels: Vec<String>,
    /// The new value of each attribute, as [`Call::describe`] returns it. Empty means that it is absent.
    pub(super) values: BTreeMap<String, String>,
    /// The ARN of a new dead-letter queue, which has not been looked up yet.
    dead_letter_arn: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RedrivePolicy {
    dead_letter_target_arn: Option<String>,
    max_receive_count: Option<Text>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RedriveAllowPolicy {
    redrive_permission: RedrivePermission,
    #[serde(default)]
    source_queue_arns: Vec<String>,
}

#[derive(Deserialize, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
enum RedrivePermission {
    AllowAll,
    DenyAll,
    ByQueue,
}

pub(super) fn unknown_attribute(name: &str) -> Error {
    ErrorKind::InvalidAttributeName.with(format!("Unknown Attribute {}.", echo(name)))
}

fn invalid(name: &str, reason: &str) -> Error {
    ErrorKind::InvalidAttributeValue.with(format!("Invalid value for the parameter {name}. Reason: {reason}"))
}

fn number(name: &str, text: &str, range: RangeInclusive<u32>) -> Result<u32, Error> {
    let number = text.parse().ok().filter(|number| range.contains(number));
    number.ok_or_else(|| invalid(name, &format!("Must be between {} and {}.", range.start(), range.end())))
}

fn boolean(name: &str, text: &str) -> Result<bool, Error> {
    text.to_ascii_lowercase().parse().map_err(|_| invalid(name, "Must be true or false."))
}

fn one_of(name: &str, text: &str, choices: [&str; 2]) -> Result<String, Error> {
    let choice = choices.contains(&text).then(|| text.to_owned());
    choice.ok_or_else(|| invalid(name, &format!("Must be {}.", choices.join(" or "))))
}

fn redrive_policy(arn: &str, max_receive_count: u32) -> String {
    json!({ "deadLetterTargetArn": arn, "maxReceiveCount": max_receive_count }).to_string()
}

/// Whether two values of an attribute mean the same. Policies may differ in their layout.
pub(super) fn is_equivalent(a: &str, b: &str) -> bool {
    let parse = |text| serde_json::from_str::<Value>(text).ok();
    a == b || parse(a).is_some_and(|a| Some(a) == parse(b))
}

impl Changes {
    /// SQS's defaults: no backoff, no limit on attempts, and therefore no dead letters.
    pub(super) fn for_new_queue(is_fifo: bool) -> Self {
        let ordering = if is_fifo { proto::Ordering::ByKey } else { proto::Ordering::Unordered };
        let settings = proto::QueueSettings {
            ordering: ordering.into(),
            max_attempts: Some(0),
            retry_backoff: Some(proto::RetryBackoff { initial: Some(duration(0)), ..Default::default() }),
            time_to_live: Some(duration(RETENTION_DEFAULT)),
            deduplication_window: is_fifo.then(|| duration(DEDUPLICATION_WINDOW)),
            ..Default::default()
        };
        Self { settings, ..Self::default() }
    }

    /// Turns on deduplication in a queue that BBQ's own API has left without it.
    pub(super) fn add_deduplication_window(&mut self) {
        self.settings.deduplication_window = Some(duration(DEDUPLICATION_WINDOW));
        self.fields.push("deduplication_window");
    }

    /// Validates `attributes` for a standard or FIFO queue, and adds them.
    pub(super) fn with(mut self, attributes: &BTreeMap<String, Text>, is_fifo: bool) -> Result<Self, Error> {
        for (name, Text(text)) in attributes {
            // Before a policy is parsed, because its tree can take a hundred times its size.
            if text.len() > Labels::BYTES_MAX {
                let reason = format!("Must have at most {} bytes.", Labels::BYTES_MAX);
                return Err(invalid(echo(name), &reason));
            }
            let value = if is_fifo { self.add_for_fifo(name, text)? } else { self.add(name, text)? };
            self.values.insert(name.clone(), value);
        }
        Ok(self)
    }

    /// Keeps an attribute in its label, and returns its value. An empty value removes the label.
    fn store(&mut self, name: &str, value: &(impl ToString + ?Sized)) -> String {
        let value = value.to_string();
        if value.is_empty() {
            self.removed_labels.push(label_key(name));
        } else {
            self.labels.insert(label_key(name), value.clone());
        }
        value
    }

    fn add_for_fifo(&mut self, name: &str, text: &str) -> Result<String, Error> {
        Ok(match name {
            "FifoQueue" if boolean(name, text)? => "true".to_owned(),
            "FifoQueue" => return Err(invalid(name, "Modifying queue type is not supported.")),
            "ContentBasedDeduplication" => self.store(name, &boolean(name, text)?),
            "DeduplicationScope" => self.store(name, &one_of(name, text, ["queue", "messageGroup"])?),
            "FifoThroughputLimit" => {
                self.store(name, &one_of(name, text, ["perQueue", "perMessageGroupId"])?)
            }
            // As in SQS, a change applies to the messages that are still delayed.
            "DelaySeconds" => {
                let delay = number(name, text, 0..=DELAY_MAX)?;
                self.settings.delay = Some(duration(delay));
                self.fields.push("delay");
                delay.to_string()
            }
            _ => self.add(name, text)?,
        })
    }

    fn add(&mut self, name: &str, text: &str) -> Result<String, Error> {
        Ok(match name {
            "VisibilityTimeout" => {
                let timeout = number(name, text, 0..=VISIBILITY_TIMEOUT_MAX)?;
                self.settings.lease_duration = Some(duration(timeout.max(1)));
                self.fields.push("lease_duration");
                self.store(name, if timeout == 0 { "0" } else { "" });
                timeout.to_string()
            }
            "MessageRetentionPeriod" => {
                let retention = number(name, text, 60..=RETENTION_MAX)?;
                self.settings.time_to_live = Some(duration(retention));
                self.fields.push("time_to_live");
                retention.to_string()
            }
            // Not the `delay` setting, because a message's own delay replaces this one even if it is shorter.
            "DelaySeconds" => {
                self.fields.push("delay");
                self.store(name, &number(name, text, 0..=DELAY_MAX)?)
            }
            "MaximumMessageSize" => self.store(name, &number(name, text, 1024..=MESSAGE_BYTES_MAX)?),
            "ReceiveMessageWaitTimeSeconds" => self.store(name, &number(name, text, 0..=WAIT_MAX)?),
            "RedrivePolicy" => self.add_redrive_policy(text)?,
            "RedriveAllowPolicy" => self.store(name, check_redrive_allow_policy(text)?),
            "Policy"
                if text.is_empty() || serde_json::from_str::<Value>(text).is_ok_and(|it| it.is_object()) =>
            {
                self.store(name, text)
            }
            "Policy" => return Err(invalid(name, "Must be a JSON object.")),
            "KmsMasterKeyId" if text.is_empty() => String::new(),
            "KmsMasterKeyId" => {
                let reason = "BBQ cannot encrypt with a KMS key. Leave this attribute off, and keep the data \
                              directory on an encrypted disk.";
                return Err(invalid(name, reason));
            }
            ENCRYPTION => self.store(name, &boolean(name, text)?),
            "KmsDataKeyReusePeriodSeconds" => match number(name, text, 60..=DAY)? {
                KEY_REUSE_DEFAULT => self.store(name, ""),
                period => self.store(name, &period),
            },
            "DeduplicationScope" | "FifoThroughputLimit" => {
                let message = format!("You can specify the {name} only when FifoQueue is set to true.");
                return Err(ErrorKind::InvalidAttributeName.with(message));
            }
            _ => return Err(unknown_attribute(name)),
        })
    }

    fn add_redrive_policy(&mut self, text: &str) -> Result<String, Error> {
        self.fields.extend(["max_attempts", "dead_letter_queue", "discard_dead_letters"]);
        if text.is_empty() {
            self.settings.max_attempts = Some(0);
            return Ok(self.store(DEAD_LETTER_ARN, ""));
        }
        let invalid = |reason: &str| Error::invalid_value("RedrivePolicy", text, reason);
        let missing =
            |field| invalid(&format!("Redrive policy does not contain mandatory attribute: {field}."));
        let policy: RedrivePolicy = serde_json::from_str(text).map_err(|_| {
            invalid("Redrive policy must be a JSON map of deadLetterTargetArn and maxReceiveCount.")
        })?;
        let arn = policy.dead_letter_target_arn.ok_or_else(|| missing("deadLetterTargetArn"))?;
        let count = policy.max_receive_count.ok_or_else(|| missing("maxReceiveCount"))?.0.parse().ok();
        let count = count.filter(|count| (1..=RECEIVE_COUNT_MAX).contains(count));
        let count = count
            .ok_or_else(|| invalid("Invalid value for maxReceiveCount: valid values are from 1 to 1000."))?;
        self.settings.max_attempts = Some(count);
        self.dead_letter_arn = Some(self.store(DEAD_LETTER_ARN, &arn));
        Ok(redrive_policy(&arn, count))
    }
}

fn check_redrive_allow_policy(text: &str) -> Result<&str, Error> {
    let is_valid = |policy: RedriveAllowPolicy| match policy.redrive_permission {
        RedrivePermission::ByQueue => (1..=ALLOWED_SOURCES_MAX).contains(&policy.source_queue_arns.len()),
        RedrivePermission::AllowAll | RedrivePermission::DenyAll => policy.source_queue_arns.is_empty(),
    };
    if text.is_empty() || serde_json::from_str(text).is_ok_and(is_valid) {
        return Ok(text);
    }
    let reason = "redrivePermission must be allowAll, denyAll, or byQueue with 1 to 10 sourceQueueArns.";
    Err(Error::invalid_value("RedriveAllowPolicy", text, reason))
}

impl Call {
    /// Refuses to promise encryption that the operator has not declared.
    pub(super) fn check_encryption(&self, changes: &Changes) -> Result<(), Error> {
        let is_wanted = changes.values.get(ENCRYPTION).is_some_and(|value| value == "true");
        if is_wanted && !self.endpoint.options.is_disk_encrypted {
            let reason = "BBQ does not encrypt messages itself. Set this attribute to false, or keep the data \
                          directory on an encrypted disk and start the server with sqs.encrypted_disk = true.";
            return Err(invalid(ENCRYPTION, reason));
        }
        Ok(())
    }

    /// Checks the dead-letter queue that `changes` give to `source`, if any, and puts it into their settings.
    pub(super) async fn resolve_dead_letter_queue(
        &self,
        source: &Name,
        is_fifo: bool,
        changes: &mut Changes,
    ) -> Result<(), Error> {
        let Some(arn) = changes.dead_letter_arn.take() else { return Ok(()) };
        let policy = changes.values.get("RedrivePolicy").map_or("", String::as_str);
        let invalid = |reason| Error::invalid_value("RedrivePolicy", policy, reason);
        let name =
            self.name_from_arn(&arn).ok_or_else(|| invalid("Invalid value for deadLetterTargetArn."))?;
        let target =
            self.find_queue(&name).await?.ok_or_else(|| invalid("Dead letter target does not exist."))?;
        if QueueConfig::of(&target).is_fifo() != is_fifo {
            return Err(invalid("Dead-letter queue must be same type of queue as the source."));
        }
        let allowed = label(&target, "RedriveAllowPolicy").and_then(|text| serde_json::from_str(text).ok());
        let allows = |allowed: RedriveAllowPolicy| {
            allowed.redrive_permission == RedrivePermission::AllowAll
                || allowed
                    .source_queue_arns
                    .iter()
                    .any(|arn| self.name_from_arn(arn).as_ref() == Some(source))
        };
        if !allowed.is_none_or(allows) {
            return Err(invalid(
                "The RedriveAllowPolicy of the dead-letter queue does not allow this source.",
            ));
        }
        changes.settings.dead_letter_queue = name.full();
        Ok(())
    }

    /// All attributes of a queue.
    pub(super) fn describe(&self, queue: &proto::Queue) -> BTreeMap<&'static str, String> {
        let config = QueueConfig::of(queue);
        let stats = queue.stats.unwrap_or_default();
        let settings = queue.settings.clone().unwrap_or_default();
        let stored = |name, default: &str| (name, label(queue, name).unwrap_or(default).to_owned());
        let created_at = queue.created_at.unwrap_or_default().seconds.to_string();
        let retention = if config.retention == 0 { RETENTION_MAX } else { config.retention };
        // As in SQS, it is on unless a client has turned it off.
        let is_encrypted =
            self.endpoint.options.is_disk_encrypted && label(queue, ENCRYPTION) != Some("false");
        let mut attributes = BTreeMap::from([
            ("QueueArn", self.arn(&queue.name)),
            ("ApproximateNumberOfMessages", (stats.ready + stats.blocked).to_string()),
            // In SQS, a message that was received stays invisible until its next attempt.
            ("ApproximateNumberOfMessagesNotVisible", (stats.leased + stats.retrying).to_string()),
            ("ApproximateNumberOfMessagesDelayed", stats.scheduled.to_string()),
            stored("LastModifiedTimestamp", &created_at),
            ("CreatedTimestamp", created_at),
            ("VisibilityTimeout", config.visibility_timeout.to_string()),
            ("MaximumMessageSize", config.message_bytes_max.to_string()),
            ("MessageRetentionPeriod", retention.to_string()),
            ("DelaySeconds", config.delay.max(seconds(settings.delay)).to_string()),
            ("ReceiveMessageWaitTimeSeconds", config.wait.to_string()),
            (ENCRYPTION, is_encrypted.to_string()),
            stored("Policy", ""),
            stored("RedriveAllowPolicy", ""),
            stored("KmsDataKeyReusePeriodSeconds", ""),
        ]);
        if let (target @ [_, ..], Some(count @ 1..)) =
            (settings.dead_letter_queue.as_bytes(), settings.max_attempts)
        {
            let is_current =
                |arn: &&str| self.name_from_arn(arn).is_some_and(|it| it.full().as_bytes() == target);
            let written = label(queue, DEAD_LETTER_ARN).filter(is_current).map(str::to_owned);
            let arn = written.unwrap_or_else(|| self.arn(short_name(&settings.dead_letter_queue)));
            attributes.insert("RedrivePolicy", redrive_policy(&arn, count));
        }
        if config.is_fifo() {
            attributes.extend([
                ("FifoQueue", "true".to_owned()),
                ("ContentBasedDeduplication", config.deduplicates_by_content.to_string()),
                stored("DeduplicationScope", "queue"),
                stored("FifoThroughputLimit", "perQueue"),
            ]);
        }
        attributes.retain(|_, value| !value.is_empty());
        attributes
    }
}
