//! [`Message`], and its conversions from bodies and to protobuf.
//!
//! The limits in the field documentation are checked by the server, not here.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use crate::proto;

/// The end of each random id of this process. It tells those ids from the application's, because a `Message` has
/// only public fields, and no place for a flag.
static RANDOM_ID_SUFFIX: LazyLock<String> = LazyLock::new(|| format!("{:08x}", rand::random::<u32>()));

/// A message: a body, attributes and delivery options. Strings and byte buffers convert into it.
///
/// ```
/// use bbq_client::Message;
/// let message = Message::new("hello").kind("greeting").ordering_key("user-7").priority(5);
/// assert_eq!(message.body, "hello");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The payload, opaque to the server. At most 4,000 KiB by default.
    pub body: Bytes,
    /// Metadata: at most 64 entries and 64 KiB in total. Keys that start with `bbq-` are reserved for the
    /// server.
    pub attributes: HashMap<String, String>,
    /// Messages of one key keep their order in a BY_KEY queue. At most 256 bytes; empty for none.
    pub ordering_key: String,
    /// In an UNORDERED queue, a key with many waiting messages does not delay those with few. Typically
    /// a tenant. At most 256 bytes; empty for none. FIFO and BY_KEY queues reject a key.
    pub fairness_key: String,
    /// 0 (the default) to 9. Higher priorities are delivered first.
    pub priority: u32,
    /// How long the message waits before it can be delivered, at most 10 years; `None` for no delay.
    pub delay: Option<Duration>,
    /// When the message can be delivered, by the server's clock: at most 10 years ahead. `None` or a time in
    /// the past for no delay. It cannot be combined with `delay`.
    pub deliver_at: Option<SystemTime>,
    /// How long the message may wait for delivery before it expires; `None` for the queue's setting.
    pub time_to_live: Option<Duration>,
    /// Messages with the same id are stored once within the queue's deduplication window. At most 256 bytes;
    /// empty for none.
    pub deduplication_id: String,
    /// Names the message within its queue, for [`Client::get_message`](crate::Client::get_message) and
    /// [`Client::cancel_message`](crate::Client::cancel_message). At most 256 bytes; empty for none. While a
    /// message with this id is unfinished, another is not stored, unless it has `replace`.
    pub id: String,
    /// Whether the message takes the place of an unfinished one with its `id`. A waiting one is removed. A
    /// running one may finish, but gets no further attempt, and this message waits for it.
    pub replace: bool,
    /// The type of the job, such as `send_invoice`, for a queue that carries several. It is shown in lists, logs
    /// and spans, and has no effect on delivery. At most 128 bytes, without control characters; empty for none.
    pub kind: String,
}

impl Message {
    /// A message with a body and nothing else.
    #[must_use]
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..Self::default() }
    }

    /// Adds one attribute.
    #[must_use]
    pub fn attribute(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.attributes.insert(key.into(), value.into());
        self
    }

    /// Sets the type of the job, such as `send_invoice`.
    #[must_use]
    pub fn kind(mut self, kind: impl Into<String>) -> Self {
        self.kind = kind.into();
        self
    }

    /// Sets the ordering key.
    #[must_use]
    pub fn ordering_key(mut self, key: impl Into<String>) -> Self {
        self.ordering_key = key.into();
        self
    }

    /// Sets the fairness key.
    #[must_use]
    pub fn fairness_key(mut self, key: impl Into<String>) -> Self {
        self.fairness_key = key.into();
        self
    }

    /// Sets the priority, 0 to 9.
    #[must_use]
    pub fn priority(mut self, priority: u32) -> Self {
        self.priority = priority;
        self
    }

    /// Delays the first delivery by `delay`, in place of any `deliver_at`.
    #[must_use]
    pub fn delay(mut self, delay: Duration) -> Self {
        self.delay = Some(delay);
        self.deliver_at = None;
        self
    }

    /// Delays the first delivery until `time`, in place of any `delay`.
    #[must_use]
    pub fn deliver_at(mut self, time: impl Into<SystemTime>) -> Self {
        self.deliver_at = Some(time.into());
        self.delay = None;
        self
    }

    /// Expires the message if it has not been delivered within `time_to_live`.
    #[must_use]
    pub fn time_to_live(mut self, time_to_live: Duration) -> Self {
        self.time_to_live = Some(time_to_live);
        self
    }

    /// Makes publishing safe to repeat within the queue's deduplication window.
    #[must_use]
    pub fn deduplication_id(mut self, id: impl Into<String>) -> Self {
        self.deduplication_id = id.into();
        // A duplicate is not stored, so a random id would name no job.
        if is_random_job_id(&self.id) && !self.deduplication_id.is_empty() {
            self.id.clone_from(&self.deduplication_id);
        }
        self
    }

    /// Sets the id, by which the message can be asked about, cancelled and replaced.
    #[must_use]
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = id.into();
        self
    }

    /// Makes the message take the place of an unfinished one with the same id.
    #[must_use]
    pub fn replace(mut self) -> Self {
        self.replace = true;
        // A random id would replace nothing. The server reports a missing one.
        if is_random_job_id(&self.id) {
            self.id.clear();
        }
        self
    }
}

impl From<Bytes> for Message {
    fn from(body: Bytes) -> Self {
        Self::new(body)
    }
}

impl From<Vec<u8>> for Message {
    fn from(body: Vec<u8>) -> Self {
        Self::new(body)
    }
}

impl From<String> for Message {
    fn from(body: String) -> Self {
        Self::new(body)
    }
}

impl From<&'static str> for Message {
    fn from(body: &'static str) -> Self {
        Self::new(body)
    }
}

impl From<Message> for proto::Message {
    fn from(message: Message) -> Self {
        let if_exists = if message.replace { proto::IfExists::Replace } else { proto::IfExists::Unspecified };
        Self {
            body: message.body,
            attributes: message.attributes,
            ordering_key: message.ordering_key,
            fairness_key: message.fairness_key,
            priority: message.priority,
            delay: message.delay.map(proto_duration),
            time_to_live: message.time_to_live.map(proto_duration),
            deduplication_id: message.deduplication_id,
            deliver_at: message.deliver_at.map(Into::into),
            id: message.id,
            kind: message.kind,
            if_exists: if_exists.into(),
        }
    }
}

impl From<proto::Message> for Message {
    fn from(message: proto::Message) -> Self {
        Self {
            replace: message.if_exists() == proto::IfExists::Replace,
            id: message.id,
            kind: message.kind,
            deliver_at: message.deliver_at.and_then(|time| time.try_into().ok()),
            body: message.body,
            attributes: message.attributes,
            ordering_key: message.ordering_key,
            fairness_key: message.fairness_key,
            priority: message.priority,
            delay: message.delay.and_then(|delay| delay.try_into().ok()),
            time_to_live: message.time_to_live.and_then(|time| time.try_into().ok()),
            deduplication_id: message.deduplication_id,
        }
    }
}

/// The default id of a kind's job: 32 hexadecimal digits.
pub(crate) fn random_job_id() -> String {
    format!("{:024x}{}", rand::random::<u128>() >> 32, *RANDOM_ID_SUFFIX)
}

pub(crate) fn is_random_job_id(id: &str) -> bool {
    id.len() == 32 && id.ends_with(&*RANDOM_ID_SUFFIX)
}

/// Converts to a protobuf duration, saturating on overflow.
pub(crate) fn proto_duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration::try_from(duration).unwrap_or(prost_types::Duration { seconds: i64::MAX, nanos: 0 })
}

/// The longest start of `text` that has at most `bytes_max` bytes and splits no character.
pub(crate) fn truncate(text: &str, bytes_max: usize) -> &str {
    let mut end = bytes_max.min(text.len());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
