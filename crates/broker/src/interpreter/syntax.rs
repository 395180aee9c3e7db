//! Parsing and formatting for scripts, and the mapping between their names and the engine's ids.

use std::collections::{BTreeMap, HashMap};

use bbq_engine::GrantedLease;
use bbq_types::{
    Attempt, Attributes, Content, DeduplicationId, DeliveryMode, Durability, Duration, Envelope, Epoch,
    LeaseOwnerId, LeaseRef, Ordering, Overflow, Priority, QueueId, QueueSettings, ReceiptFailure,
    RetryBackoff, Sequence, SubQueue, Timestamp,
};

pub fn split_words(text: &str) -> Vec<&str> {
    text.split_whitespace().collect()
}

/// Joins `items` with spaces, or returns `none`.
pub fn list(items: impl IntoIterator<Item = String>) -> String {
    let items: Vec<_> = items.into_iter().collect();
    if items.is_empty() { "none".to_owned() } else { items.join(" ") }
}

pub fn failure_name(failure: ReceiptFailure) -> &'static str {
    match failure {
        ReceiptFailure::Superseded => "superseded",
        ReceiptFailure::Expired => "expired",
        ReceiptFailure::Gone => "gone",
        ReceiptFailure::Invalid => "invalid",
        ReceiptFailure::DeadLettered => "dead-lettered",
        ReceiptFailure::TimedOut => "timed-out",
    }
}

/// Parses `30s` or `500ms`.
pub fn parse_duration(word: &str) -> Duration {
    let digits = word.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits.parse().unwrap_or_else(|_| panic!("not a time: {word}"));
    match &word[digits.len()..] {
        "ms" => Duration(number),
        "s" => Duration::seconds(number),
        _ => panic!("not a time: {word}"),
    }
}

/// The inverse of [`parse_duration`].
pub fn format_duration(duration: Duration) -> String {
    if duration.0.is_multiple_of(1000) {
        format!("{}s", duration.0 / 1000)
    } else {
        format!("{}ms", duration.0)
    }
}

/// The parsed messages of a publish.
#[derive(Default)]
pub(super) struct NewMessages {
    pub(super) labels: Vec<String>,
    pub(super) messages: Vec<Content>,
}

/// Parses `label[:size][!priority][@key][~delay][^ttl][=deduplication id]` for each word.
/// The size defaults to the label's length, and is at least that of the envelope.
pub(super) fn parse_messages(words: &[&str]) -> NewMessages {
    let mut parsed = NewMessages::default();
    for word in words {
        let (word, id) = word.split_once('=').map_or((*word, None), |(word, id)| (word, Some(id)));
        let (word, time_to_live) = word
            .split_once('^')
            .map_or((word, None), |(word, time_to_live)| (word, Some(parse_duration(time_to_live))));
        let (word, delay) = word.split_once('~').map_or((word, None), |(word, delay)| (word, Some(delay)));
        let (word, key) = word.split_once('@').map_or((word, None), |(word, key)| (word, Some(key)));
        let (word, priority) =
            word.split_once('!').map_or((word, None), |(word, priority)| (word, Some(priority)));
        let (label, size) = match word.split_once(':') {
            Some((label, size)) => (label, size.parse().expect("a size")),
            None => (word, word.len()),
        };
        let hash = |id: &str| DeduplicationId::from(xxhash_rust::xxh3::xxh3_128(id.as_bytes()));
        let number = priority.map_or(0, |number| number.parse().expect("a priority"));
        let envelope = Envelope {
            first_published_at: None,
            deduplication: id.map(hash),
            priority: Priority::new(number).expect("0 to 9"),
            delay: delay.map_or(Duration::default(), parse_duration),
            time_to_live,
            key: key.map(|key| xxhash_rust::xxh3::xxh3_128(key.as_bytes()).into()),
            fairness_key: None,
        };
        let size = size.saturating_sub(Content::new(&envelope, &[]).0.len());
        parsed.labels.push(label.to_owned());
        parsed.messages.push(Content::new(&envelope, &label.bytes().cycle().take(size).collect::<Vec<_>>()));
    }
    parsed
}

/// Parses `+key=value` words.
pub(super) fn attributes(words: &[&str]) -> Attributes {
    let pair = |word: &&str| {
        let (key, value) = word.strip_prefix('+')?.split_once('=')?;
        Some((key.to_owned(), value.to_owned()))
    };
    words.iter().map(|word| pair(word).expect("+key=value")).collect()
}

/// The settings that a `queue` line starts from: immediate retries without a limit, and no dead letters. A
/// script thus names every rule that it depends on.
pub fn base_settings() -> QueueSettings {
    QueueSettings {
        max_attempts: 0,
        retry_backoff: None,
        discard_dead_letters: true,
        ..QueueSettings::default()
    }
}

/// Applies settings such as `fifo`, `max:5` or `backoff:1s:2000:10s`. A bare duration is the lease duration.
/// `defaults` selects the server's defaults for the ordering and delivery mode named before it. `dead:name`
/// keeps dead letters in that queue, `keep-dead` in the default one, and `dead:` discards them.
pub fn apply_settings(settings: &mut QueueSettings, words: &[&str]) {
    for word in words {
        match *word {
            "at-most-once" => settings.delivery = DeliveryMode::AtMostOnce,
            "at-least-once" => settings.delivery = DeliveryMode::AtLeastOnce,
            "buffered" => settings.durability = Durability::Buffered,
            "drop-oldest" => settings.overflow = Overflow::DropOldest,
            "reject" => settings.overflow = Overflow::Reject,
            "fifo" => settings.ordering = Ordering::Fifo,
            "by-key" => settings.ordering = Ordering::ByKey,
            "unordered" => settings.ordering = Ordering::Unordered,
            "single" => settings.single_active_consumer = true,
            "shared" => settings.single_active_consumer = false,
            "paused" => settings.paused = true,
            "resumed" => settings.paused = false,
            "defaults" => *settings = QueueSettings::defaults_for(settings.ordering, settings.delivery),
            "keep-dead" => (settings.dead_letter_queue, settings.discard_dead_letters) = (None, false),
            "dead-expired" => settings.dead_letter_expired = true,
            "delete-expired" => settings.dead_letter_expired = false,
            other => match other.split_once(':') {
                Some(("max", messages)) => settings.max_messages = messages.parse().expect("how many"),
                Some(("bytes", bytes)) => settings.max_bytes = bytes.parse().expect("how many"),
                Some(("ttl", time_to_live)) => settings.time_to_live = parse_duration(time_to_live),
                Some(("dedup", window)) => settings.deduplication_window = parse_duration(window),
                Some(("attempts", attempts)) => settings.max_attempts = attempts.parse().expect("how many"),
                Some(("dead", name)) => {
                    settings.dead_letter_queue = name.parse().ok();
                    settings.discard_dead_letters = name.is_empty();
                    settings.dead_letter_expired &= !name.is_empty();
                }
                Some(("timeout", timeout)) => settings.processing_timeout = parse_duration(timeout),
                Some(("delay", delay)) => settings.delay = parse_duration(delay),
                Some(("backoff", terms)) => settings.retry_backoff = backoff(terms),
                Some(_) => panic!("not a setting: {other}"),
                None => settings.lease_duration = parse_duration(other),
            },
        }
    }
}

/// Parses `initial:multiplier in thousandths:max`. Anything else means no backoff.
fn backoff(terms: &str) -> Option<RetryBackoff> {
    match terms.split(':').collect::<Vec<_>>()[..] {
        [initial, multiplier, max] => Some(RetryBackoff {
            initial: parse_duration(initial),
            multiplier_thousandths: multiplier.parse().expect("a number"),
            max: parse_duration(max),
        }),
        _ => None,
    }
}

/// The queues, messages and consumers that a script has named.
#[derive(Debug, Default)]
pub struct Names {
    queues: HashMap<String, QueueId>,
    labels: HashMap<String, (QueueId, Sequence)>,
    messages: BTreeMap<(QueueId, Sequence), Published>,
    epochs: BTreeMap<(QueueId, Sequence, Attempt), Epoch>,
    lease_owners: HashMap<String, LeaseOwnerId>,
}

/// A script's record of a message that it published or moved.
#[derive(Debug)]
pub struct Published {
    /// The message's name in the script.
    pub label: String,
    pub at: Timestamp,
    pub content: Content,
    pub sub_queue: SubQueue,
    /// The queue that it was moved from.
    pub source: Option<String>,
}

impl Names {
    /// Binds `name` to a newly created queue.
    pub fn created(&mut self, name: &str, queue: QueueId) {
        self.queues.insert(name.to_owned(), queue);
    }

    /// Records a stored message.
    pub fn published(&mut self, queue: QueueId, sequence: Sequence, message: Published) {
        let twice = self.labels.insert(message.label.clone(), (queue, sequence));
        assert_eq!(twice, None, "there are two messages {}", message.label);
        self.messages.insert((queue, sequence), message);
    }

    /// Records the epoch of an attempt, for receipts that do not name one.
    pub fn granted(&mut self, queue: QueueId, granted: GrantedLease, epoch: Epoch) {
        self.epochs.insert((queue, granted.sequence, granted.attempt), epoch);
    }

    /// Forgets the lease owners, whose ids start again in each epoch.
    pub fn restarted(&mut self) {
        self.lease_owners.clear();
    }

    /// The latest queue of that name.
    pub fn queue(&self, name: &str) -> QueueId {
        *self.queues.get(name).unwrap_or_else(|| panic!("no line made a queue {name}"))
    }

    /// The name that a queue was created with.
    pub fn queue_name(&self, queue: QueueId) -> &str {
        let known = self.queues.iter().find(|&(_, &id)| id == queue);
        known.map(|(name, _)| name.as_str()).expect("a line made the queue")
    }

    /// The id of the consumer `name` in this epoch. Assigned on first use.
    pub fn lease_owner(&mut self, name: &str) -> LeaseOwnerId {
        let next = LeaseOwnerId(self.lease_owners.len() as u64 + 1);
        *self.lease_owners.entry(name.to_owned()).or_insert(next)
    }

    /// The inverse of [`Self::lease_owner`].
    pub fn owner_name(&self, lease_owner: LeaseOwnerId) -> &str {
        let known = self.lease_owners.iter().find(|&(_, &id)| id == lease_owner);
        known.map_or("nobody", |(name, _)| name)
    }

    pub fn published_as(&self, queue: QueueId, sequence: Sequence) -> Option<&Published> {
        self.messages.get(&(queue, sequence))
    }

    pub fn size(&self, queue: QueueId, sequence: Sequence) -> u32 {
        self.messages[&(queue, sequence)].content.size()
    }

    /// The messages that were published to `queue`, starting at `from`.
    pub fn published_from(
        &self,
        queue: QueueId,
        from: Sequence,
    ) -> impl Iterator<Item = (Sequence, &Published)> {
        let range = (queue, from)..=(queue, Sequence(u64::MAX));
        self.messages.range(range).map(|(&(_, sequence), message)| (sequence, message))
    }

    pub fn label(&self, queue: QueueId, sequence: Sequence) -> String {
        self.messages[&(queue, sequence)].label.clone()
    }

    /// Formats `label#attempt`.
    pub fn receipt(&self, queue: QueueId, granted: GrantedLease) -> String {
        format!("{}#{}", self.messages[&(queue, granted.sequence)].label, granted.attempt.0)
    }

    /// Parses `label` or `queue/sequence`.
    pub fn message(&self, word: &str) -> (QueueId, Sequence) {
        match word.rsplit_once('/') {
            Some((queue, sequence)) => (self.queue(queue), Sequence(sequence.parse().expect("a sequence"))),
            None => *self.labels.get(word).unwrap_or_else(|| panic!("no line published {word}")),
        }
    }

    /// Parses `message#attempt[@epoch]`. The epoch defaults to that of the attempt, or to `now` if there was
    /// no such attempt.
    pub fn lease_ref(&self, word: &str, now: Epoch) -> (QueueId, LeaseRef) {
        let (message, attempt) = word.split_once('#').expect("message#attempt");
        let (queue, sequence) = self.message(message);
        let (attempt, epoch) = match attempt.split_once('@') {
            Some((attempt, epoch)) => (attempt, Some(Epoch(epoch.parse().expect("an epoch")))),
            None => (attempt, None),
        };
        let attempt = Attempt(attempt.parse().expect("an attempt"));
        let granted = self.epochs.get(&(queue, sequence, attempt)).copied();
        (queue, LeaseRef { sequence, attempt, epoch: epoch.or(granted).unwrap_or(now) })
    }
}
