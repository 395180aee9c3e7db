//! The actions that create, change, list and delete queues, and those for tags.
//!
//! A queue's tags are its labels, except those that hold attributes.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bbq_api::proto;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::attributes::{self, Changes, is_equivalent, unknown_attribute};
use crate::call::Call;
use crate::error::{Error, ErrorKind, echo};
use crate::input::{NAME_BYTES_MAX, Text, is_identifier, number, required};
use crate::output::object;
use crate::queue_config::{FIFO_SUFFIX, Name, QueueConfig, RESERVED_PREFIX, label_key};
use crate::rpc;

const PAGE_SIZE_MAX: u32 = 1000;
const TAGS_MAX: usize = 50;
const TAG_KEY_CHARS_MAX: usize = 128;
const TAG_VALUE_CHARS_MAX: usize = 256;

/// The input of the actions in this file. Each uses some of the fields.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct QueueInput {
    queue_url: Option<String>,
    queue_name: Option<String>,
    queue_name_prefix: Option<String>,
    attributes: Option<BTreeMap<String, Text>>,
    attribute_names: Option<Vec<String>>,
    #[serde(alias = "tags")]
    tags: Option<BTreeMap<String, Text>>,
    tag_keys: Option<Vec<String>>,
    max_results: Option<Text>,
    next_token: Option<String>,
}

fn check_new_name(name: &str, is_fifo: bool) -> Result<(), Error> {
    let stem = if is_fifo { name.strip_suffix(FIFO_SUFFIX) } else { Some(name) };
    if name.len() <= NAME_BYTES_MAX && stem.is_some_and(is_identifier) {
        return Ok(());
    }
    Err(Error::invalid(if is_fifo {
        "The name of a FIFO queue can only include alphanumeric characters, hyphens, or underscores, must end \
         with .fifo suffix and be 1 to 80 in length."
    } else {
        "Can only include alphanumeric characters, hyphens, or underscores. 1 to 80 in length"
    }))
}

fn tags_of(queue: &proto::Queue) -> impl Iterator<Item = (&String, &String)> {
    queue.labels.iter().filter(|(key, _)| !key.starts_with(RESERVED_PREFIX))
}

/// Validates tags that join those of `existing`.
fn check_tags(tags: &BTreeMap<String, Text>, existing: &proto::Queue) -> Result<(), Error> {
    for (key, Text(value)) in tags {
        let is_reserved = key.starts_with(RESERVED_PREFIX) || key.to_ascii_lowercase().starts_with("aws:");
        if is_reserved || !(1..=TAG_KEY_CHARS_MAX).contains(&key.chars().count()) {
            let reason = "A tag key must have 1 to 128 characters, and not start with aws: or sqs:.";
            return Err(Error::invalid_value("Tags", key, reason));
        }
        if value.chars().count() > TAG_VALUE_CHARS_MAX {
            return Err(Error::invalid_value("Tags", key, "A tag value can have at most 256 characters."));
        }
    }
    if tags.len() + tags_of(existing).filter(|(key, _)| !tags.contains_key(*key)).count() > TAGS_MAX {
        return Err(Error::invalid(format!("Too many tags added for queue; the limit is {TAGS_MAX}.")));
    }
    Ok(())
}

fn into_labels(tags: BTreeMap<String, Text>) -> impl Iterator<Item = (String, String)> {
    tags.into_iter().map(|(key, Text(value))| (key, value))
}

/// Whether the dead letters of `queue` go to `target`.
pub(super) fn sends_dead_letters_to(queue: &proto::Queue, target: &Name) -> bool {
    queue.settings.as_ref().is_some_and(|settings| match settings.dead_letter_queue.as_str() {
        "" => !settings.discard_dead_letters && target.full().strip_suffix(".dead") == Some(&queue.name),
        named => named == target.full(),
    })
}

impl Call {
    /// Succeeds for an existing queue that has the attributes and tags which the request names.
    pub(super) async fn create_queue(&self, input: QueueInput) -> Result<Value, Error> {
        let short = required("QueueName", input.queue_name)?;
        let attributes = input.attributes.unwrap_or_default();
        let tags = input.tags.unwrap_or_default();
        let is_fifo = attributes.get("FifoQueue").is_some_and(|Text(text)| text.eq_ignore_ascii_case("true"));
        check_new_name(&short, is_fifo)?;
        check_tags(&tags, &proto::Queue::default())?;
        let name = self.name(&short).ok_or_else(Error::no_queue)?;
        let mut changes = Changes::for_new_queue(is_fifo).with(&attributes, is_fifo)?;
        self.check_encryption(&changes)?;
        let result = json!({ "QueueUrl": self.queue_url(&name) });
        let existing = match self.find_queue(&name).await? {
            Some(queue) => queue,
            None => {
                self.resolve_dead_letter_queue(&name, is_fifo, &mut changes).await?;
                let request = proto::CreateQueueRequest {
                    name: name.full(),
                    settings: Some(changes.settings),
                    labels: changes.labels.into_iter().chain(into_labels(tags.clone())).collect(),
                    validate_only: false,
                };
                let created = self.unary(rpc::CREATE_QUEUE, request).await;
                self.endpoint.configs.forget(&name);
                match created {
                    Err(error) if error.kind == ErrorKind::QueueNameExists => self.queue(&name).await?,
                    created => return created.map(|_| result),
                }
            }
        };
        let current = self.describe(&existing);
        let differs = |(name, value): &(&String, &String)| {
            !is_equivalent(current.get(name.as_str()).map_or("", String::as_str), value)
        };
        let attribute = changes.values.iter().find(differs).map(|(name, _)| format!("attribute {name}"));
        let tag = tags.iter().find(|(key, Text(value))| existing.labels.get(*key) != Some(value));
        match attribute.or_else(|| tag.map(|(key, _)| format!("tag {}", echo(key)))) {
            Some(difference) => Err(ErrorKind::QueueNameExists.with(format!(
                "A queue already exists with the same name and a different value for {difference}"
            ))),
            None => Ok(result),
        }
    }

    pub(super) async fn get_queue_url(&self, input: QueueInput) -> Result<Value, Error> {
        let name = self.name(&required("QueueName", input.queue_name)?).ok_or_else(Error::no_queue)?;
        self.queue(&name).await?;
        Ok(json!({ "QueueUrl": self.queue_url(&name) }))
    }

    pub(super) async fn get_queue_attributes(&self, input: QueueInput) -> Result<Value, Error> {
        let all = self.describe(&self.queue(&self.name_from_url(input.queue_url)?).await?);
        let names = input.attribute_names.unwrap_or_default();
        let is_known =
            |name: &str| name == "All" || all.contains_key(name) || attributes::OPTIONAL.contains(&name);
        if let Some(name) = names.iter().find(|name| !is_known(name)) {
            return Err(unknown_attribute(name));
        }
        let is_wanted = |(key, _): &(&str, String)| names.iter().any(|name| name == "All" || name == key);
        Ok(object([("Attributes", all.into_iter().filter(is_wanted).collect())]))
    }

    pub(super) async fn set_queue_attributes(&self, input: QueueInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let mut attributes = input.attributes.ok_or_else(|| Error::missing("Attribute.Name"))?;
        let queue = self.queue(&name).await?;
        let config = QueueConfig::of(&queue);
        let current = self.describe(&queue);
        let is_fifo = config.is_fifo();
        // Writing back what was read changes nothing, also where an attribute only approximates a setting.
        let wanted = Changes::default().with(&attributes, is_fifo)?.values;
        attributes.retain(|name, _| current.get(name.as_str()) != wanted.get(name));
        let mut changes = Changes::default().with(&attributes, is_fifo)?;
        self.check_encryption(&changes)?;
        if !config.deduplicates && attributes.contains_key("ContentBasedDeduplication") {
            changes.add_deduplication_window();
        }
        self.resolve_dead_letter_queue(&name, is_fifo, &mut changes).await?;
        changes.labels.insert(label_key("LastModifiedTimestamp"), (self.now_ms() / 1000).to_string());
        let paths = changes.fields.into_iter().map(str::to_owned).collect();
        let request = proto::UpdateQueueRequest {
            name: name.full(),
            settings: Some(changes.settings),
            update_mask: Some(prost_types::FieldMask { paths }),
            labels: changes.labels,
            remove_labels: changes.removed_labels,
            ..Default::default()
        };
        let updated = self.unary(rpc::UPDATE_QUEUE, request).await;
        self.endpoint.configs.forget(&name);
        updated.map(|_| Value::Null)
    }

    pub(super) async fn delete_queue(&self, input: QueueInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let deleted = self.unary(rpc::DELETE_QUEUE, proto::DeleteQueueRequest { name: name.full() }).await;
        self.endpoint.configs.forget(&name);
        deleted.map(|_| Value::Null)
    }

    /// Unlike BBQ's purge, that of SQS also deletes the messages in flight.
    pub(super) async fn purge_queue(&self, input: QueueInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        self.unary(rpc::PURGE_QUEUE, proto::PurgeQueueRequest { name: name.full() }).await?;
        let leased =
            proto::MessageSelector { state: proto::MessageState::Leased.into(), ..Default::default() };
        let mut request =
            proto::DeleteMessagesRequest { queue: name.full(), selector: Some(leased), ..Default::default() };
        loop {
            request.page_token = self.unary(rpc::DELETE_MESSAGES, request.clone()).await?.next_page_token;
            if request.page_token.is_empty() {
                return Ok(Value::Null);
            }
        }
    }

    pub(super) async fn list_queues(&self, input: QueueInput) -> Result<Value, Error> {
        let (urls, next_token) = self.page_of_urls(&input, |_| true).await?;
        Ok(object([("QueueUrls", urls.into()), ("NextToken", next_token.into())]))
    }

    pub(super) async fn list_dead_letter_source_queues(&self, mut input: QueueInput) -> Result<Value, Error> {
        let target = self.name_from_url(input.queue_url.take())?;
        self.queue(&target).await?;
        let (urls, next_token) =
            self.page_of_urls(&input, |queue| sends_dead_letters_to(queue, &target)).await?;
        let mut page = object([("NextToken", next_token.into())]);
        page["queueUrls"] = urls.into();
        Ok(page)
    }

    /// As in SQS, there is a token for the next page only if the request has `MaxResults`.
    async fn page_of_urls(
        &self,
        input: &QueueInput,
        is_wanted: impl Fn(&proto::Queue) -> bool + Send + Sync,
    ) -> Result<(Vec<String>, Option<String>), Error> {
        let max_results = number("MaxResults", input.max_results.as_ref(), 1..=PAGE_SIZE_MAX)?;
        let after = input.next_token.as_deref().filter(|token| !token.is_empty()).map(|token| {
            let short = BASE64.decode(token).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            short
                .and_then(|short| self.name(&short))
                .ok_or_else(|| Error::invalid("Invalid NextToken value."))
        });
        let prefix = input.queue_name_prefix.as_deref();
        let size = max_results.unwrap_or(PAGE_SIZE_MAX) as usize;
        let mut names =
            self.find_names(prefix.unwrap_or_default(), after.transpose()?, size + 1, is_wanted).await?;
        let has_more = names.len() > size && max_results.is_some();
        names.truncate(size);
        let next_token = if has_more { names.last().map(|last| BASE64.encode(last.short())) } else { None };
        Ok((names.iter().map(|name| self.queue_url(name)).collect(), next_token))
    }

    /// Lists the wanted queues of the key's namespace, until it has at least `count` of them.
    pub(super) async fn find_names(
        &self,
        prefix: &str,
        after: Option<Name>,
        count: usize,
        is_wanted: impl Fn(&proto::Queue) -> bool + Send + Sync,
    ) -> Result<Vec<Name>, Error> {
        let mut request = proto::ListQueuesRequest {
            page_size: PAGE_SIZE_MAX,
            page_token: after.as_ref().map_or_default(Name::full),
            prefix: format!("{}{prefix}", self.prefix),
        };
        let is_in_namespace =
            |queue: &&proto::Queue| queue.name.strip_prefix(&self.prefix).is_some_and(|it| !it.contains('/'));
        let mut names = Vec::new();
        loop {
            let page = self.unary_large(rpc::LIST_QUEUES, request.clone()).await?;
            names.extend(
                page.queues.iter().filter(is_in_namespace).filter(|queue| is_wanted(queue)).map(Name::of),
            );
            request.page_token = page.next_page_token;
            if names.len() >= count || request.page_token.is_empty() {
                return Ok(names);
            }
        }
    }

    pub(super) async fn tag_queue(&self, input: QueueInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let tags = input.tags.filter(|tags| !tags.is_empty()).ok_or_else(|| Error::missing("Tags"))?;
        check_tags(&tags, &self.queue(&name).await?)?;
        let labels = into_labels(tags).collect();
        let request = proto::UpdateQueueRequest { name: name.full(), labels, ..Default::default() };
        self.unary(rpc::UPDATE_QUEUE, request).await.map(|_| Value::Null)
    }

    pub(super) async fn untag_queue(&self, input: QueueInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let keys = input.tag_keys.filter(|keys| !keys.is_empty()).ok_or_else(|| Error::missing("TagKeys"))?;
        if let Some(key) = keys.iter().find(|key| key.starts_with(RESERVED_PREFIX)) {
            return Err(Error::invalid_value("TagKeys", key, "A tag key cannot start with sqs:."));
        }
        let request =
            proto::UpdateQueueRequest { name: name.full(), remove_labels: keys, ..Default::default() };
        self.unary(rpc::UPDATE_QUEUE, request).await.map(|_| Value::Null)
    }

    pub(super) async fn list_queue_tags(&self, input: QueueInput) -> Result<Value, Error> {
        let queue = self.queue(&self.name_from_url(input.queue_url)?).await?;
        let tags: Map<_, _> =
            tags_of(&queue).map(|(key, value)| (key.clone(), value.clone().into())).collect();
        Ok(object([("Tags", tags.into())]))
    }
}
