//! How SQS names a queue, and the part of its configuration that each send and receive needs.
//!
//! An attribute that BBQ has a setting for is kept there, so both APIs see the same queue. The others
//! are kept in labels whose keys start with `sqs:`.
//!
//! Invariant: a cached configuration is at most a second old, and never older than a change that was made
//! through this node's endpoint.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_api::proto;
use bbq_types::LEASE_DEFAULT;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// The longest long poll, in seconds.
pub(super) const WAIT_MAX: u32 = 20;

/// The longest delay, in seconds.
pub(super) const DELAY_MAX: u32 = 900;

/// The account in every URL and ARN. The key decides which queues they refer to.
pub(super) const ACCOUNT: &str = "000000000000";
/// The prefix of the labels and message attributes that the endpoint keeps for itself.
pub(super) const RESERVED_PREFIX: &str = bbq_types::SQS_PREFIX;
pub(super) const FIFO_SUFFIX: &str = ".fifo";
/// The largest message, and the largest batch.
pub(super) const MESSAGE_BYTES_MAX: u32 = 1 << 20;

const CACHE_TIME: Duration = Duration::from_secs(1);
const CACHE_ENTRIES_MAX: usize = 4096;

/// A queue's name, including the key's namespace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Name(pub(super) String);

impl Name {
    pub(super) fn of(queue: &proto::Queue) -> Self {
        Self(queue.name.clone())
    }

    /// The name in BBQ's API.
    pub(super) fn full(&self) -> String {
        self.0.clone()
    }

    /// The name in SQS's API.
    pub(super) fn short(&self) -> &str {
        short_name(&self.0)
    }
}

/// A queue's name without its namespace.
pub(super) fn short_name(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or_default()
}

/// The key of the label that holds a queue attribute.
pub(super) fn label_key(attribute: &str) -> String {
    format!("{RESERVED_PREFIX}{attribute}")
}

/// The value of the label that holds a queue attribute.
pub(super) fn label<'a>(queue: &'a proto::Queue, attribute: &str) -> Option<&'a str> {
    queue.labels.get(&label_key(attribute)).map(String::as_str)
}

pub(super) fn seconds(duration: Option<prost_types::Duration>) -> u32 {
    u32::try_from(duration.unwrap_or_default().seconds).unwrap_or(u32::MAX)
}

pub(super) fn duration(seconds: u32) -> prost_types::Duration {
    prost_types::Duration { seconds: seconds.into(), nanos: 0 }
}

/// The attributes that sends and receives need. Times are in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QueueConfig {
    pub(super) ordering: proto::Ordering,
    /// Clients tell a FIFO queue by its name, which BBQ's own API can give to any queue.
    pub(super) has_fifo_name: bool,
    /// Whether the queue has a deduplication window. A FIFO queue that SQS has created always does.
    pub(super) deduplicates: bool,
    pub(super) deduplicates_by_content: bool,
    pub(super) deduplicates_by_group: bool,
    pub(super) message_bytes_max: u32,
    /// The default delay of a message in a standard queue. A FIFO queue has the `delay` setting instead.
    pub(super) delay: u32,
    pub(super) wait: u32,
    /// A lease cannot be shorter than a second, so 0 is kept in a label.
    pub(super) visibility_timeout: u32,
    /// 0 means no limit.
    pub(super) retention: u32,
}

impl QueueConfig {
    pub(super) fn of(queue: &proto::Queue) -> Self {
        let settings = queue.settings.clone().unwrap_or_default();
        let number = |attribute| label(queue, attribute).and_then(|text| text.parse::<u32>().ok());
        let lease =
            seconds(settings.lease_duration.or_else(|| Duration::from(LEASE_DEFAULT).try_into().ok()));
        let deduplicates = settings.deduplication_window.is_some();
        Self {
            ordering: settings.ordering(),
            has_fifo_name: queue.name.ends_with(FIFO_SUFFIX),
            deduplicates,
            deduplicates_by_content: deduplicates
                && label(queue, "ContentBasedDeduplication") == Some("true"),
            deduplicates_by_group: label(queue, "DeduplicationScope") == Some("messageGroup"),
            message_bytes_max: number("MaximumMessageSize")
                .unwrap_or(MESSAGE_BYTES_MAX)
                .clamp(1024, MESSAGE_BYTES_MAX),
            delay: number("DelaySeconds").unwrap_or(0).min(DELAY_MAX),
            wait: number("ReceiveMessageWaitTimeSeconds").unwrap_or(0).min(WAIT_MAX),
            visibility_timeout: if lease == 1 && number("VisibilityTimeout") == Some(0) { 0 } else { lease },
            retention: seconds(settings.time_to_live),
        }
    }

    pub(super) fn is_fifo(&self) -> bool {
        matches!(self.ordering, proto::Ordering::Fifo | proto::Ordering::ByKey)
    }
}

/// The configurations that were read lately. Concurrent requests share one read.
#[derive(Default)]
pub(super) struct ConfigCache(Mutex<HashMap<CacheKey, CacheEntry>>);

/// A queue, and the ID of the token that has read it. Another token may not be allowed to.
type CacheKey = (Name, String);
/// The start of a read, and its result.
type CacheEntry = (Instant, Arc<OnceCell<QueueConfig>>);

impl ConfigCache {
    fn lock(&self) -> MutexGuard<'_, HashMap<CacheKey, CacheEntry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn entry(&self, key: CacheKey) -> Arc<OnceCell<QueueConfig>> {
        let mut entries = self.lock();
        let now = Instant::now();
        if let Some((_, cell)) = entries.get(&key).filter(|(read_at, _)| now < *read_at + CACHE_TIME) {
            return Arc::clone(cell);
        }
        if entries.len() >= CACHE_ENTRIES_MAX {
            entries.clear();
        }
        let cell = Arc::default();
        entries.insert(key, (now, Arc::clone(&cell)));
        cell
    }

    /// Must be called after each change of a queue.
    pub(super) fn forget(&self, name: &Name) {
        self.lock().retain(|(cached, _), _| cached != name);
    }
}
