//! `bbq peek`, `bbq leases` and `bbq workers`: list a queue's messages, leases and consumers.
//!
//! All are read-only, and follow page tokens until they have the requested number of rows.

use anyhow::Result;
use bbq_client::{Client, Message, Page, proto};
use clap::Args;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::argument::integer;
use crate::connection::with_client;
use crate::global_args::GlobalArgs;
use crate::layout::ellipsize;
use crate::numbers;
use crate::output::Column::{self, Number, Text};
use crate::output::{Output, escape, escape_lines, print_stderr};
use crate::pages::collect_pages;
use crate::record::{self, format_timestamp, json_object, message_label, text_json};
use crate::selector::{SelectorArgs, hint_at_near_matches, warn_of_earlier_dead_letters};

/// The width of the body column.
const PREVIEW_CHARACTERS: usize = 60;

const PEEK_COLUMNS: [Column; 13] = [
    Number("SEQUENCE"),
    Text("KIND"),
    Text("ID"),
    Text("STATE"),
    Number("ATTEMPTS"),
    Text("PUBLISHED"),
    Text("READY AT"),
    Text("KEY"),
    Number("PRIORITY"),
    Text("DIED IN"),
    Text("WHY DEAD"),
    Text("LAST FAILURE"),
    Text("BODY"),
];
const LEASE_COLUMNS: [Column; 10] = [
    Number("SEQUENCE"),
    Text("KIND"),
    Text("ID"),
    Number("ATTEMPT"),
    Text("CONSUMER"),
    Text("PEER"),
    Text("TRANSPORT"),
    Text("VIA"),
    Text("SINCE"),
    Text("EXPIRES"),
];
const WORKER_COLUMNS: [Column; 10] = [
    Text("QUEUE"),
    Text("CONSUMER"),
    Number("LEASED"),
    Number("MAX"),
    Number("SIZE"),
    Text("PEER"),
    Text("TRANSPORT"),
    Text("VIA"),
    Text("SINCE"),
    Text("MESSAGES"),
];

#[derive(Debug, Args)]
pub struct Peek {
    /// The queue
    queue: String,
    #[command(flatten)]
    selector: SelectorArgs,
    /// The maximum number of messages to show
    #[arg(long, value_name = "COUNT", default_value_t = 10,
        value_parser = integer::<u32>(1..=u32::MAX.into()),
        allow_negative_numbers = true)]
    count: u32,
    /// Instead of the table, show the last failure of each message in full, with its stack trace
    #[arg(long)]
    failures: bool,
    /// Continue from the page token that an earlier peek printed
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    page_token: String,
}

#[derive(Debug, Args)]
pub struct Leases {
    /// The queue
    queue: String,
}

#[derive(Debug, Args)]
pub struct Workers {
    /// The queue [default: all queues]
    queue: Option<String>,
}

impl Peek {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let selector = self.selector.to_proto()?;
        with_client(global, async |client| {
            let selector = numbers::resolve(&client, &self.queue, selector.clone()).await?;
            warn_of_earlier_dead_letters(&client, &self.queue, &selector).await;
            let fetch_page = async |page| client.peek_matching(&self.queue, selector.clone(), page).await;
            let Page { items, next_page_token } =
                collect_pages(self.count, self.page_token, fetch_page).await?;
            let rows = items.iter().map(peeked_row).collect::<Vec<_>>();
            let mut output = Output::new(global);
            if self.failures && !items.is_empty() {
                for (peeked, (_, json)) in items.iter().zip(&rows) {
                    output.print_result(failure_details(peeked), json)?;
                }
            } else {
                output.print_table(PEEK_COLUMNS, &rows, "no such messages")?;
            }
            if items.is_empty() && !output.is_json() {
                hint_at_near_matches(&client, &self.queue, &selector).await;
            }
            if items.iter().filter_map(|it| it.dead_letter.as_ref()).any(|it| it.source_queue == self.queue) {
                print_stderr(
                    "the sequence numbers of dead letters that have moved are those of the dead-letter queue; name that \
                     queue to select one by its number",
                );
            }
            if !next_page_token.is_empty() {
                print_stderr(format_args!(
                    "there may be more: continue with --page-token {next_page_token} or raise --count"
                ));
            }
            Ok(())
        })
        .await
    }
}

impl Leases {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client: Client| {
            let fetch_page = async |page| client.leases(&self.queue, page).await;
            let leases = collect_pages(u32::MAX, String::new(), fetch_page).await?.items;
            let rows = leases.iter().map(lease_row).collect::<Vec<_>>();
            Output::new(global).print_table(LEASE_COLUMNS, &rows, "no messages are leased")
        })
        .await
    }
}

impl Workers {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client: Client| {
            let consumers = client.all_consumers(self.queue.as_deref().unwrap_or_default()).await?;
            let rows = consumers.iter().map(worker_row).collect::<Vec<_>>();
            Output::new(global).print_table(WORKER_COLUMNS, &rows, "no workers are connected")
        })
        .await
    }
}

fn peeked_row(peeked: &proto::PeekedMessage) -> ([String; 13], Value) {
    let message = Message::from(peeked.message.clone().unwrap_or_default());
    let published = format_timestamp(peeked.published_at);
    let ready_at = format_timestamp(peeked.ready_at);
    let dead_letter = peeked.dead_letter.as_ref();
    let mut json = json_object([
        ("sequence", peeked.sequence.into()),
        ("state", record::state_name(peeked).into()),
        ("attempts", peeked.attempts.into()),
        ("published_at", published.clone().into()),
        ("ready_at", ready_at.clone().into()),
        ("dead_letter", dead_letter.map(dead_letter_json).into()),
        ("last_failure", peeked.last_failure.as_ref().map(failure_json).into()),
        ("earlier_errors", earlier_errors_json(&peeked.earlier_errors)),
    ]);
    json.append(&mut record::message_json(&message));
    let cells = [
        peeked.sequence.to_string(),
        message.kind.clone(),
        message.id.clone(),
        record::state_text(peeked),
        peeked.attempts.to_string(),
        published.unwrap_or_default(),
        ready_at.unwrap_or_default(),
        preview(record::message_key(&message).as_bytes()),
        if message.priority == 0 { String::new() } else { message.priority.to_string() },
        dead_letter.map_or_default(|dead_letter| dead_letter.source_queue.clone()),
        message.attributes.get("bbq-dead-letter-reason").map_or_default(|reason| summary(reason)),
        peeked.last_failure.as_ref().map_or_default(failure_text),
        preview(&message.body),
    ];
    (cells, json.into())
}

fn dead_letter_json(dead_letter: &proto::DeadLetter) -> Value {
    let proto::DeadLetter { source_queue, source_sequence, reason, attempts } = dead_letter;
    json!({
        "source_queue": source_queue, "source_sequence": source_sequence, "reason": reason,
        "attempts": attempts,
    })
}

pub(super) fn failure_json(failure: &proto::Failure) -> Value {
    let fields = json_object([
        ("error", failure.error.clone().into()),
        ("consumer_name", failure.consumer_name.clone().into()),
        ("peer", failure.peer.clone().into()),
        ("failed_at", format_timestamp(failure.failed_at).into()),
        ("unhandled", failure.unhandled.then_some(true).into()),
    ]);
    fields.into()
}

/// Null if there is none.
pub(super) fn earlier_errors_json(errors: &[proto::EarlierError]) -> Value {
    let to_json =
        |it: &proto::EarlierError| json!({"error": it.error, "failed_at": format_timestamp(it.failed_at)});
    if errors.is_empty() { Value::Null } else { errors.iter().map(to_json).collect() }
}

/// One indented line for each error, each after a line break.
pub(super) fn earlier_errors_text(errors: &[proto::EarlierError]) -> String {
    let line = |it: &proto::EarlierError| {
        format!(
            "\n  failed earlier ({}): {}",
            format_timestamp(it.failed_at).unwrap_or_default(),
            escape(&it.error)
        )
    };
    errors.iter().map(line).collect::<Vec<_>>().concat()
}

/// Formats a failure for a table, as `FIRST LINE (CONSUMER, TIME)`.
fn failure_text(failure: &proto::Failure) -> String {
    format!("{} ({})", summary(&failure.error), failure_origin(failure))
}

/// Formats a message's whole last failure, below a heading.
fn failure_details(peeked: &proto::PeekedMessage) -> String {
    let proto::PeekedMessage { sequence, last_failure, message, .. } = peeked;
    let proto::Message { kind, id, .. } = message.clone().unwrap_or_default();
    let label = message_label(*sequence, &kind, &id);
    let Some(failure) = last_failure else { return format!("{label} has not failed") };
    let earlier = earlier_errors_text(&peeked.earlier_errors);
    format!("{label} ({}):\n  {}{earlier}", failure_origin(failure), escape_lines(&failure.error))
}

/// `CONSUMER, TIME`. A consumer without a name is shown by its address.
pub(super) fn failure_origin(failure: &proto::Failure) -> String {
    let consumer = if failure.consumer_name.is_empty() { &failure.peer } else { &failure.consumer_name };
    if consumer.is_empty() && failure.failed_at.is_none() {
        // The message has expired, or disk damage has destroyed it.
        return "in the server".to_owned();
    }
    format!("{}, {}", escape(consumer), format_timestamp(failure.failed_at).unwrap_or_default())
}

/// The first line of a failure's reason. A stack trace may follow it.
pub(super) fn summary(reason: &str) -> String {
    preview(reason.lines().next().unwrap_or_default().as_bytes())
}

/// Returns the start of a body as one escaped line.
pub(super) fn preview(body: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(body) else { return format!("({} bytes)", body.len()) };
    // Escaping never shortens a text.
    let start: String = text.chars().take(PREVIEW_CHARACTERS + 1).collect();
    let escaped = escape(&start);
    if escaped.chars().count() <= PREVIEW_CHARACTERS {
        return escaped;
    }
    let end = escaped.char_indices().nth(PREVIEW_CHARACTERS - 1).map_or(0, |(end, _)| end);
    ellipsize(&escaped, end)
}

fn lease_row(lease: &proto::Lease) -> ([String; 10], Value) {
    let via = if lease.via_receive { "receive" } else { "stream" };
    let since = format_timestamp(lease.leased_at);
    let expires = format_timestamp(lease.expires_at);
    let json = json_object([
        ("sequence", lease.sequence.into()),
        ("kind", text_json(&lease.kind)),
        ("id", text_json(&lease.id)),
        ("attempt", lease.attempt.into()),
        ("consumer_name", lease.consumer_name.clone().into()),
        ("peer", lease.peer.clone().into()),
        ("transport", lease.transport.clone().into()),
        ("via", via.into()),
        ("leased_at", since.clone().into()),
        ("expires_at", expires.clone().into()),
    ]);
    let cells = [
        lease.sequence.to_string(),
        lease.kind.clone(),
        lease.id.clone(),
        lease.attempt.to_string(),
        lease.consumer_name.clone(),
        lease.peer.clone(),
        lease.transport.clone(),
        via.to_owned(),
        since.unwrap_or_default(),
        expires.unwrap_or_default(),
    ];
    (cells, json.into())
}

fn worker_row(consumer: &proto::Consumer) -> ([String; 10], Value) {
    let via = if consumer.via_receive { "receive" } else { "stream" };
    let since = format_timestamp(consumer.connected_at);
    let json = json_object([
        ("queue", consumer.queue.clone().into()),
        ("consumer_name", consumer.consumer_name.clone().into()),
        ("peer", consumer.peer.clone().into()),
        ("transport", consumer.transport.clone().into()),
        ("via", via.into()),
        ("connected_at", since.clone().into()),
        ("max_in_flight", consumer.max_in_flight.into()),
        ("leased", consumer.leased.into()),
        ("leased_bytes", consumer.leased_bytes.into()),
        ("sequences", consumer.sequences.clone().into()),
        ("throttled", consumer.throttled.into()),
    ]);
    // The server lists only the first messages.
    let has_more = (consumer.sequences.len() as u64) < u64::from(consumer.leased);
    let sequences = consumer.sequences.iter().map(u64::to_string).chain(has_more.then(|| "…".to_owned()));
    let cells = [
        consumer.queue.clone(),
        consumer.consumer_name.clone(),
        consumer.leased.to_string(),
        consumer.max_in_flight.to_string(),
        HumanBytes(consumer.leased_bytes).to_string(),
        consumer.peer.clone(),
        consumer.transport.clone(),
        if consumer.throttled { format!("{via}, throttled") } else { via.to_owned() },
        since.unwrap_or_default(),
        sequences.collect::<Vec<_>>().join(" "),
    ];
    (cells, json.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preview_is_one_short_line() {
        assert_eq!(preview(b"a\nb"), "a\\nb");
        assert_eq!(preview(&[0xff, 0xfe]), "(2 bytes)");
        let long = "ä".repeat(61);
        assert_eq!(preview(long.as_bytes()), format!("{}…", "ä".repeat(59)));
        let fits = "ä".repeat(60);
        assert_eq!(preview(fits.as_bytes()), fits);
    }

    #[test]
    fn a_peeked_message_has_the_same_values_in_text_and_json() {
        let (cells, json) = peeked_row(&proto::PeekedMessage {
            sequence: 7,
            state: proto::MessageState::Leased.into(),
            attempts: 2,
            published_at: None,
            message: Some(Message::new("hello").ordering_key("k").priority(3).into()),
            last_failure: Some(proto::Failure {
                error: "no\troute\n  at send".into(),
                consumer_name: "mailer".into(),
                peer: "10.0.0.1:5".into(),
                unhandled: false,
                failed_at: Some(prost_types::Timestamp { seconds: 0, nanos: 0 }),
            }),
            ..Default::default()
        });
        let failure = "no\\troute (mailer, 1970-01-01T00:00:00.000Z)";
        assert_eq!(cells, ["7", "", "", "leased", "2", "", "", "k", "3", "", "", failure, "hello"]);
        let expected = json!({
            "sequence": 7, "state": "leased", "attempts": 2, "body": "hello",
            "ordering_key": "k", "priority": 3,
            "last_failure": {
                "error": "no\troute\n  at send", "consumer_name": "mailer", "peer": "10.0.0.1:5",
                "failed_at": "1970-01-01T00:00:00.000Z",
            },
        });
        assert_eq!(json, expected);
    }
}
