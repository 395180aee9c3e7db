//! The words of scripts: times, messages, settings and the names of errors.

use std::num::NonZeroU32;

use bbq_engine::TRACKED_BYTES;
use bbq_types::{
    Attributes, Content, DeliveryMode, Durability, Envelope, IdClaim, MessageId, Millis, Ordering, Overflow,
    Priority, PublisherId, QueueSettings, RateLimit, ReceiptFailure, RetryBackoff, WallTime,
};
use prost::Message as _;
use xxhash_rust::xxh3::xxh3_128;

use crate::{BrokerError, BrokerSettings};

/// Splits `text` at whitespace, and expands a word like `a{1..3}&k` to `a1&k a2&k a3&k`.
pub fn split_words(text: &str) -> Vec<String> {
    let expand = |word: &str| {
        let (prefix, rest) = word.split_once('{')?;
        let (range, suffix) = rest.split_once('}')?;
        let (first, last) = range.split_once("..")?;
        Some((number(first)..=number(last)).map(|index| format!("{prefix}{index}{suffix}")).collect())
    };
    text.split_whitespace().flat_map(|word| expand(word).unwrap_or_else(|| vec![word.to_owned()])).collect()
}

pub fn number(word: &str) -> u32 {
    word.parse().unwrap_or_else(|_| panic!("not a number: {word}"))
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

/// The result of a line whose call failed. An error without a short name is given in full.
pub fn error_name(error: &BrokerError) -> String {
    let name = match error {
        BrokerError::NoQueue(_) => "no-queue",
        BrokerError::NoTopic(_) => "no-topic",
        BrokerError::Unroutable { .. } => "unroutable",
        BrokerError::NoMessageWithId { .. } => "unknown",
        BrokerError::NoBinding { .. } => "no-binding",
        BrokerError::SettingsConflict(..) => "conflict",
        BrokerError::NotEmpty(..) => "not-empty",
        BrokerError::Cycle(_) => "cycle",
        BrokerError::InUse { .. } => "in-use",
        BrokerError::Full(..) => "full",
        BrokerError::DeduplicationDisabled(_)
        | BrokerError::DelayNotSupported(_)
        | BrokerError::PriorityNotSupported(_)
        | BrokerError::OrderingKeyNotSupported(_)
        | BrokerError::HoldNotSupported(_)
        | BrokerError::FairnessKeyNotSupported(_) => "unsupported",
        BrokerError::DelayTooLong { .. } | BrokerError::TimeToLiveTooShort { .. } => "would-expire",
        BrokerError::TooManyHolds { .. } => "too-many",
        BrokerError::SequenceReused(_) => "reused",
        BrokerError::SequenceTooOld(_) => "too-old",
        BrokerError::QueueBound { topic, .. } => return format!("bound to {topic}"),
        other => return other.to_string(),
    };
    name.to_owned()
}

/// Parses `30s` or `500ms`.
pub fn parse_duration(word: &str) -> Millis {
    let digits = word.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits.parse().unwrap_or_else(|_| panic!("not a time: {word}"));
    match &word[digits.len()..] {
        "ms" => Millis(number),
        "s" => Millis::seconds(number),
        _ => panic!("not a time: {word}"),
    }
}

/// Parses `2/1s`. The burst is the whole rate.
pub fn parse_rate(word: &str) -> RateLimit {
    let (messages, period) = word.split_once('/').unwrap_or_else(|| panic!("not a rate: {word}"));
    RateLimit { messages: number(messages), period: parse_duration(period), burst: number(messages) }
}

/// The inverse of [`parse_duration`].
pub fn format_duration(duration: Millis) -> String {
    if duration.0.is_multiple_of(1000) {
        format!("{}s", duration.0 / 1000)
    } else {
        format!("{}ms", duration.0)
    }
}

/// A message of a publish.
#[derive(Clone)]
pub struct NewMessage {
    pub label: String,
    pub content: Content,
}

/// Parses `label[%kind][:size][!priority][@ordering key][&fairness key][~delay][^ttl][=deduplication id][*id]`.
/// `**id` replaces the message with that id. `~~delay` is the `deliver_at` that lies this long after `now`.
/// The size is the stored one, in bytes. It can be from 3 to 129 more than that of the envelope.
pub fn parse_message(word: &str, now: WallTime) -> NewMessage {
    let mut label = word;
    let mut take = |mark: char| {
        let (rest, value) = label.split_once(mark)?;
        label = rest;
        Some(value)
    };
    let hash = |text: &str| xxh3_128(text.as_bytes());
    // The fields are taken from the end of the word, so their order matters.
    let id =
        take('*').map(|id| id.strip_prefix('*').map_or((id, IdClaim::Keep), |id| (id, IdClaim::ReplaceOwn)));
    let deduplication = take('=').map(|id| hash(id).into());
    let time_to_live = take('^').map(parse_duration);
    let delay = take('~');
    let date = delay.and_then(|delay| delay.strip_prefix('~')).map(|delay| now.0 + parse_duration(delay).0);
    let envelope = Envelope {
        id: id.map(|(id, claim)| MessageId {
            hash: hash(id).into(),
            publisher: PublisherId::default(),
            claim,
        }),
        deduplication,
        time_to_live,
        delay: delay.map_or_default(|delay| parse_duration(delay.trim_start_matches('~'))),
        fairness_key: take('&').map(|key| hash(key).into()),
        key: take('@').map(|key| hash(key).into()),
        priority: Priority::new(take('!').map_or(0, number)).expect("a priority from 0 to 9"),
        ..Envelope::default()
    };
    // The body's tag and length take a byte each.
    let overhead = Content::new(&envelope, &[]).size() + 2;
    let length = take(':').map_or(1, |size| number(size) - overhead);
    let kind = take('%').unwrap_or_default().to_owned();
    let deliver_at = date.map(|date| (std::time::UNIX_EPOCH + std::time::Duration::from_millis(date)).into());
    let id = id.map_or_default(|(id, _)| id.to_owned());
    let message = Body { body: vec![b'.'; length as usize], id, deliver_at, kind }.encode_to_vec();
    NewMessage { label: label.to_owned(), content: Content::new(&envelope, &message) }
}

/// A `bbq.v1.Message` with only its body, id, date and kind.
#[derive(Clone, PartialEq, prost::Message)]
struct Body {
    #[prost(bytes = "vec", tag = "1")]
    body: Vec<u8>,
    #[prost(string, tag = "9")]
    id: String,
    #[prost(message, optional, tag = "11")]
    deliver_at: Option<prost_types::Timestamp>,
    #[prost(string, tag = "12")]
    kind: String,
}

/// Parses `+key=value` words.
pub fn attributes(words: &[&str]) -> Attributes {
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
                Some(("retention", time)) => settings.outcome_retention = parse_duration(time),
                Some(("attempts", attempts)) => settings.max_attempts = attempts.parse().expect("how many"),
                Some(("dead", name)) => {
                    settings.dead_letter_queue = name.parse().ok();
                    settings.discard_dead_letters = name.is_empty();
                    settings.dead_letter_expired &= !name.is_empty();
                }
                Some(("timeout", timeout)) => settings.processing_timeout = parse_duration(timeout),
                Some(("delay", delay)) => settings.delay = parse_duration(delay),
                Some(("in-flight", leases)) => settings.max_in_flight = NonZeroU32::new(number(leases)),
                Some(("per-key", leases)) => settings.max_in_flight_per_key = NonZeroU32::new(number(leases)),
                Some(("key-rate", "")) => settings.rate_limit_per_key = None,
                Some(("key-rate", rate)) => settings.rate_limit_per_key = Some(parse_rate(rate)),
                Some(("backoff", terms)) => settings.retry_backoff = backoff(terms),
                Some(_) => panic!("not a setting: {other}"),
                None => settings.lease_duration = Some(parse_duration(other)),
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

/// Applies settings of the broker. `reconnect:3s` and `grace:15s` are its waits for a session. The others are
/// numbers of messages: `leases:6` can be leased at once, `resident:0` may wait in memory before they are paged
/// out, and `page:2` fit a page.
pub fn apply_broker_settings(settings: &mut BrokerSettings, words: &[&str]) {
    let bytes_of = |messages| u64::from(number(messages)) * TRACKED_BYTES;
    for word in words {
        match word.split_once(':') {
            Some(("reconnect", wait)) => settings.session_reconnect_ms = parse_duration(wait).0,
            Some(("grace", wait)) => settings.session_grace_ms = parse_duration(wait).0,
            // A lone namespace's fair share is three quarters of the limit.
            Some(("leases", messages)) => settings.tracked_bytes_max = (4 * bytes_of(messages)).div_ceil(3),
            Some(("resident", messages)) => {
                settings.paging_threshold_bytes = bytes_of(messages);
                settings.paging_target_bytes_min = bytes_of(messages);
            }
            Some(("page", messages)) => settings.page_out_messages_max = number(messages) as usize,
            _ => panic!("not a setting of the broker: {word}"),
        }
    }
}
