//! Formats API values as JSON and as text: messages, times, durations, counts and grants.
//!
//! JSON keys are the protobuf field names, and unset fields are omitted. A message's body has the key `body`
//! if it is valid UTF-8, and the key `body_base64` otherwise.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bbq_client::{Delivery, Message, proto};
use serde_json::{Map, Value, json};

use super::output::escape;

/// Builds a JSON object, omitting null values.
pub(super) fn json_object<const N: usize>(fields: [(&str, Value); N]) -> Map<String, Value> {
    fields.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.into(), value)).collect()
}

/// Returns a message's fields as JSON.
pub(super) fn message_json(message: &Message) -> Map<String, Value> {
    let Message {
        body,
        attributes,
        ordering_key,
        fairness_key,
        priority,
        delay,
        time_to_live,
        deduplication_id,
        deliver_at,
        id,
        replace,
        kind,
    } = message;
    json_object([
        bytes_json(["body", "body_base64"], body),
        ("attributes", if attributes.is_empty() { Value::Null } else { json!(attributes) }),
        ("ordering_key", text_json(ordering_key)),
        ("fairness_key", text_json(fairness_key)),
        ("priority", if *priority == 0 { Value::Null } else { (*priority).into() }),
        ("delay", delay.map(format_duration).into()),
        ("time_to_live", time_to_live.map(format_duration).into()),
        ("deduplication_id", text_json(deduplication_id)),
        // The server accepts any time in the past, but one before 1970 cannot be formatted.
        ("deliver_at", deliver_at.map(|at| format_time(at.max(SystemTime::UNIX_EPOCH))).into()),
        ("kind", text_json(kind)),
        ("id", text_json(id)),
        ("replace", replace.then_some(true).into()),
    ])
}

/// Returns a string field as JSON: null if it is unset.
pub(super) fn text_json(text: &str) -> Value {
    if text.is_empty() { Value::Null } else { text.into() }
}

/// Names a message in a sentence: `message 7`, or with its kind and id `message 7 [resize photo-1]`.
pub(super) fn message_label(sequence: u64, kind: &str, id: &str) -> String {
    match format!("{kind} {id}").trim() {
        "" => format!("message {sequence}"),
        job => format!("message {sequence} [{}]", escape(job)),
    }
}

/// Returns bytes as a JSON field: as text under the first key, or in base64 under the second.
pub(super) fn bytes_json<'a>([text_key, base64_key]: [&'a str; 2], bytes: &[u8]) -> (&'a str, Value) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (text_key, text.into()),
        Err(_) => (base64_key, STANDARD.encode(bytes).into()),
    }
}

/// Returns a delivery's fields, followed by those of its message, as JSON.
pub(super) fn delivery_json(delivery: &Delivery) -> Value {
    let receipt = delivery.receipt();
    let mut fields = json_object([
        ("queue", delivery.queue().into()),
        ("sequence", delivery.sequence().into()),
        ("attempt", delivery.attempt().into()),
        ("receipt", if receipt.is_empty() { Value::Null } else { receipt.into() }),
        ("published_at", delivery.published_at().map(format_time).into()),
        ("lease_expires_at", delivery.lease_expires_at().map(format_time).into()),
    ]);
    fields.append(&mut message_json(delivery.message()));
    fields.into()
}

/// Formats a protobuf timestamp as `2026-11-23T17:00:00.000Z`.
pub(super) fn format_timestamp(at: Option<prost_types::Timestamp>) -> Option<String> {
    at.and_then(|at| SystemTime::try_from(at).ok()).map(format_time)
}

/// Formats a time as `2026-11-23T17:00:00.000Z`.
pub(super) fn format_time(at: SystemTime) -> String {
    humantime::format_rfc3339_millis(at).to_string()
}

/// Formats a duration as `1h 30m`.
pub(super) fn format_duration(duration: Duration) -> String {
    const DAY_SECONDS: u64 = 24 * 3600;
    // `humantime` would use months of 30.44 days, and turn 90 days into `2months 29days 2h 52m 48s`.
    let days @ 31.. = duration.as_secs() / DAY_SECONDS else {
        return humantime::format_duration(duration).to_string();
    };
    match duration.saturating_sub(Duration::from_secs(days * DAY_SECONDS)) {
        Duration::ZERO => format!("{days}days"),
        rest => format!("{days}days {}", humantime::format_duration(rest)),
    }
}

/// Formats a protobuf duration as `1h 30m`.
pub(super) fn format_proto_duration(duration: Option<prost_types::Duration>) -> Option<String> {
    duration.and_then(|duration| Duration::try_from(duration).ok()).map(format_duration)
}

/// Formats a JSON value, without quotes if it is a string.
pub(super) fn unquoted(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Formats one line of a `show` command.
pub(super) fn field_line(key: &str, value: &Value) -> String {
    format!("{key:<24}{}", unquoted(value))
}

/// Formats a count with its noun: `1 message`, `2 messages`.
pub fn count_with_noun(count: impl TryInto<u64>, noun: &str) -> String {
    let count = count.try_into().unwrap_or(u64::MAX);
    if count == 1 { format!("1 {noun}") } else { format!("{count} {}", plural(noun)) }
}

/// Like [`count_with_noun`], followed by the verb: `1 message was`, `2 messages were`.
pub(super) fn count_with_verb(count: u64, noun: &str) -> String {
    format!("{} {}", count_with_noun(count, noun), if count == 1 { "was" } else { "were" })
}

/// The message for an empty list.
pub(super) fn empty_list_hint(prefix: &str, noun: &str) -> String {
    match prefix {
        "" => format!("no {}; `bbq {noun} create NAME` creates one", plural(noun)),
        prefix => format!("no {noun} has a name that begins with {prefix}"),
    }
}

fn plural(noun: &str) -> String {
    match noun.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None => format!("{noun}s"),
    }
}

/// Formats a protobuf enum value without its prefix: `DELIVERY_MODE_AT_LEAST_ONCE` becomes `at-least-once`.
pub(super) fn enum_name(name: &str, prefix: &str) -> String {
    match name.trim_start_matches(prefix) {
        // prost's getters return this for the value of a newer server.
        "UNSPECIFIED" => "unknown".to_owned(),
        name => name.to_lowercase().replace('_', "-"),
    }
}

/// The state of a peeked message.
pub(super) fn state_name(message: &proto::PeekedMessage) -> String {
    enum_name(message.state().as_str_name(), "MESSAGE_STATE_")
}

/// The state of a peeked message for a person. To its dead-letter queue, a dead letter is a ready message.
pub(super) fn state_text(message: &proto::PeekedMessage) -> String {
    match (&message.dead_letter, message.state()) {
        (None, _) => state_name(message),
        (Some(_), proto::MessageState::Ready) => "dead letter".to_owned(),
        (Some(_), _) => format!("dead letter, {}", state_name(message)),
    }
}

/// A message's ordering key, or else its fairness key.
pub(super) fn message_key(message: &Message) -> &str {
    if message.ordering_key.is_empty() { &message.fairness_key } else { &message.ordering_key }
}

/// The state of a queue's circuit breaker; `None` if it has no breaker.
pub(super) fn circuit_state_name(stats: &proto::QueueStats) -> Option<String> {
    let state = Some(stats.circuit_state()).filter(|state| *state != proto::CircuitState::Unspecified)?;
    Some(enum_name(state.as_str_name(), "CIRCUIT_STATE_"))
}

/// The STATE column of a queue. It is empty if nothing is unusual.
pub(super) fn queue_state(stats: &proto::QueueStats, is_paused: bool) -> String {
    let circuit = match stats.circuit_state() {
        proto::CircuitState::Unspecified | proto::CircuitState::Closed => None,
        proto::CircuitState::Open => Some("circuit open"),
        proto::CircuitState::HalfOpen => Some("circuit half-open"),
        proto::CircuitState::TimedOut => Some("circuit timed out"),
    };
    let states = [
        is_paused.then_some("paused"),
        (stats.paused_groups > 0).then_some("partly paused"),
        (stats.throttled_groups > 0).then_some("partly throttled"),
        circuit,
    ];
    states.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Formats a grant the way the user types it.
pub(super) fn format_grant(grant: &proto::Grant) -> String {
    let permission = enum_name(grant.permission().as_str_name(), "PERMISSION_");
    if grant.queue_pattern.is_empty() { permission } else { format!("{permission}:{}", grant.queue_pattern) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_that_is_not_utf8_is_base64() {
        let text = message_json(&Message::new("grün").attribute("kind", "a"));
        assert_eq!(Value::from(text), json!({"body": "grün", "attributes": {"kind": "a"}}));
        let bytes = message_json(&Message::new(vec![0xff, 0]).priority(3).delay(Duration::from_secs(90)));
        assert_eq!(Value::from(bytes), json!({"body_base64": "/wA=", "priority": 3, "delay": "1m 30s"}));
    }

    #[test]
    fn times_and_durations_are_human_readable() {
        let at = prost_types::Timestamp { seconds: 1_795_453_200, nanos: 1_000_000 };
        assert_eq!(format_timestamp(Some(at)).unwrap(), "2026-11-23T17:00:00.001Z");
        assert_eq!(format_timestamp(None), None);
        assert_eq!(format_duration(Duration::from_millis(1500)), "1s 500ms");
        assert_eq!(format_duration(Duration::from_secs(90 * 24 * 3600 + 60)), "90days 1m");
    }

    #[test]
    fn a_grant_is_formatted_as_it_is_parsed() {
        for text in ["publish:orders*", "admin", "consume:team/jobs", "manage"] {
            assert_eq!(format_grant(&super::super::argument::grant(text).unwrap()), text);
        }
    }

    #[test]
    fn nouns_and_verbs_agree_with_the_count() {
        assert_eq!(
            [0_u64, 1, 2].map(|n| count_with_noun(n, "message")),
            ["0 messages", "1 message", "2 messages"]
        );
        assert_eq!([1_u64, 2].map(|n| count_with_noun(n, "entry")), ["1 entry", "2 entries"]);
        assert_eq!([1, 2].map(|n| count_with_verb(n, "message")), ["1 message was", "2 messages were"]);
    }
}
