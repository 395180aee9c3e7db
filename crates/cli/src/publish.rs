//! `bbq publish`: publishes arguments, standard input or the lines of a file to a queue or a topic.
//!
//! By default, all bodies are published in one atomic call. With `--count` or `--lines`, they are published
//! in batches, and each batch is a separate call. A signal then ends the input, and what was read is still sent.
//!
//! Invariant: only confirmed messages are reported as published. The first failure ends the command, no later message
//! is stored, and the error says how many were published before it.

use std::ffi::OsString;
use std::fmt;
use std::io::{self, IsTerminal as _};
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow, bail};
use bbq_client::{Client, Message, Published, Publisher, proto};
use bbq_types::notation::{duration, time, wait};
use bytes::Bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use clap::error::ErrorKind;
use indicatif::{ProgressBar, ProgressState, ProgressStyle};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::argument::{attribute, check_one_value_per_key, integer};
use crate::connection::{cancel_on_signal, with_client};
use crate::global_args::GlobalArgs;
use crate::input::{Lines, STANDARD_INPUT, open_input, read_standard_input};
use crate::output::{Output, print_stderr};
use crate::record::{count_with_noun, count_with_verb, json_object};

/// The maximum number of pending confirmations. It equals the publisher's default limit.
const UNCONFIRMED_MAX: usize = 10_000;

#[derive(Debug, Args)]
#[command(override_usage = "bbq publish [OPTIONS] <QUEUE> [BODY]...\n       \
                      bbq publish [OPTIONS] --topic <TOPIC> [BODY]...")]
pub struct Publish {
    /// The queue; omit it with --topic
    #[arg(required_unless_present = "topic", value_name = "QUEUE")]
    queue: Option<OsString>,
    /// Publish to a topic, which copies each message to the queues whose bindings match
    #[arg(long)]
    topic: Option<String>,
    /// The routing key that bindings match against: words separated by dots
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true, requires = "topic")]
    routing_key: String,
    /// The message bodies; - for all of standard input as one message [default: -]
    ///
    /// To publish a hyphen itself, pipe it in: printf - | bbq publish QUEUE
    #[arg(value_name = "BODY")]
    bodies: Vec<OsString>,
    /// Publish each line of a UTF-8 text as a message, except blank ones; - for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["bodies", "count"])]
    lines: Option<PathBuf>,
    /// Publish the bodies this many times
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    count: u64,
    #[command(flatten)]
    properties: MessageProperties,
}

enum Destination {
    Queue(String),
    Topic(TopicTarget),
}

impl Destination {
    fn publisher(&self, client: &Client) -> Publisher {
        match self {
            Self::Queue(queue) => client.publisher(queue),
            Self::Topic(TopicTarget { topic, routing_key }) => client.topic_publisher(topic, routing_key),
        }
    }
}

/// The properties of every published message.
#[derive(Debug, Args)]
struct MessageProperties {
    /// The type of the job, such as send-invoice, for a queue that carries several
    #[arg(long, default_value = "", hide_default_value = true)]
    kind: String,
    /// An attribute of each message; may be repeated
    #[arg(long = "attr", value_name = "KEY=VALUE", value_parser = attribute)]
    attributes: Vec<(String, String)>,
    /// The ordering key; a by-key queue delivers messages with the same key in order
    #[arg(long, visible_alias = "key", value_name = "KEY", default_value = "", hide_default_value = true)]
    ordering_key: String,
    /// The fairness key, such as a tenant; in an unordered queue, a heavy key does not delay light ones
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    fairness_key: String,
    /// The priority, 0 to 9; higher priorities are delivered first
    #[arg(long, default_value_t = 0, value_parser = integer::<u32>(0..=9), allow_negative_numbers = true)]
    priority: u32,
    /// How long each message waits before it can be delivered
    #[arg(long, value_name = "DURATION", value_parser = wait, allow_hyphen_values = true)]
    delay: Option<Duration>,
    /// When each message can be delivered, at most 10 years ahead, such as 2027-03-01T09:00:00+01:00
    #[arg(long, visible_alias = "deliver-at", value_name = "TIME", value_parser = time, conflicts_with = "delay")]
    at: Option<SystemTime>,
    /// How long each message may wait for a consumer
    #[arg(long, visible_alias = "ttl", value_name = "DURATION", value_parser = duration,
        allow_hyphen_values = true)]
    time_to_live: Option<Duration>,
    /// An id that is stored only once per deduplication window; requires a single message
    #[arg(
        long,
        visible_alias = "dedup-id",
        value_name = "ID",
        default_value = "",
        hide_default_value = true,
        conflicts_with = "lines"
    )]
    deduplication_id: String,
    /// An id for `bbq message show` and `cancel`; nothing is stored while a message with this id is unfinished.
    /// Requires a single message
    #[arg(long, value_parser = NonEmptyStringValueParser::new(), conflicts_with = "lines")]
    id: Option<String>,
    /// Take the place of an unfinished message with this --id; a running one may finish first
    #[arg(long, requires = "id")]
    replace: bool,
}

impl MessageProperties {
    fn build_message(&self, body: Bytes) -> Message {
        Message {
            body,
            attributes: self.attributes.iter().cloned().collect(),
            ordering_key: self.ordering_key.clone(),
            fairness_key: self.fairness_key.clone(),
            priority: self.priority,
            delay: self.delay,
            time_to_live: self.time_to_live,
            deduplication_id: self.deduplication_id.clone(),
            deliver_at: self.at,
            id: self.id.clone().unwrap_or_default(),
            replace: self.replace,
            kind: self.kind.clone(),
        }
    }

    /// Why the server has called the message a duplicate.
    fn duplicate_cause(&self) -> &'static str {
        match (self.id.is_some() && !self.replace, self.deduplication_id.is_empty()) {
            (true, true) => "an unfinished message has this id; --replace takes its place",
            (true, false) => "an unfinished message has this id, or an earlier one had this deduplication id",
            (false, _) => "an earlier message had this deduplication id",
        }
    }
}

impl Publish {
    pub(super) async fn run(mut self, global: &GlobalArgs) -> Result<()> {
        self.reject_shared_id()?;
        check_one_value_per_key("--attr", &self.properties.attributes)?;
        let destination = self.take_destination()?;
        if let Some(path) = &self.lines {
            let mut lines = Lines::new(open_input(path).await?);
            return with_client(global, async |client| {
                let stop = cancel_on_signal()?;
                let next = async || {
                    tokio::select! {
                        // The whole lines in the buffer have left the pipe, so they are published first.
                        biased;
                        line = lines.next() => line,
                        () = stop.cancelled() => bail!("interrupted"),
                    }
                };
                self.publish_batched(&client, &destination, next, ProgressBar::no_length(), global).await
            })
            .await;
        }
        let bodies = self.take_bodies().await?;
        with_client(global, async |client| match self.count {
            1 => self.publish_atomically(&client, &destination, &bodies, global).await,
            _ => self.publish_repeatedly(&client, &destination, &bodies, global).await,
        })
        .await
    }

    /// Fails if `--id` or `--deduplication-id` would apply to several messages. The server would confirm all of
    /// them, but keep only one.
    fn reject_shared_id(&self) -> Result<()> {
        let body_in_queue_position = usize::from(self.topic.is_some() && self.queue.is_some());
        if self.properties.deduplication_id.is_empty() && self.properties.id.is_none()
            || self.count == 1 && self.bodies.len() + body_in_queue_position <= 1
        {
            return Ok(());
        }
        let conflict = if self.count == 1 { "several bodies" } else { "'--count <COUNT>'" };
        let flag = if self.properties.id.is_some() { "--id" } else { "--deduplication-id" };
        let kept = if self.properties.replace { "last" } else { "first" };
        let message = format!(
            "the argument '{flag} <ID>' cannot be used with {conflict}: only the {kept} message would be \
             stored; publish each with its own id"
        );
        Err(usage_error(ErrorKind::ArgumentConflict, message).into())
    }

    /// With `--topic`, the first positional argument is a body instead of a queue.
    fn take_destination(&mut self) -> Result<Destination> {
        let Some(topic) = self.topic.take() else {
            // clap requires the queue unless `--topic` is given.
            let queue = self.queue.take().unwrap_or_default();
            return Ok(Destination::Queue(queue.to_string_lossy().into_owned()));
        };
        self.bodies.splice(0..0, self.queue.take());
        if self.lines.is_some() && !self.bodies.is_empty() {
            let message = "the argument '--lines <FILE>' cannot be used with '[BODY]...'";
            return Err(usage_error(ErrorKind::ArgumentConflict, message).into());
        }
        Ok(Destination::Topic(TopicTarget { topic, routing_key: std::mem::take(&mut self.routing_key) }))
    }

    async fn take_bodies(&mut self) -> Result<Vec<Bytes>> {
        if self.bodies.is_empty() {
            if io::stdin().is_terminal() {
                let message = "nothing to publish: pass BODY or --lines, or pipe a message to standard input";
                return Err(usage_error(ErrorKind::MissingRequiredArgument, message).into());
            }
            self.bodies.push(STANDARD_INPUT.into());
        }
        if self.bodies.iter().filter(|&body| body == STANDARD_INPUT).count() > 1 {
            let message =
                "standard input is one message, so give - only once; `--lines -` publishes each line";
            return Err(usage_error(ErrorKind::ArgumentConflict, message).into());
        }
        let mut bodies = Vec::new();
        for body in std::mem::take(&mut self.bodies) {
            bodies.push(if body == STANDARD_INPUT {
                read_standard_input().await?
            } else {
                body.into_vec().into()
            });
        }
        Ok(bodies)
    }

    /// Publishes all bodies in one atomic call.
    async fn publish_atomically(
        &self,
        client: &Client,
        destination: &Destination,
        bodies: &[Bytes],
        global: &GlobalArgs,
    ) -> Result<()> {
        let messages = bodies.iter().map(|body| self.properties.build_message(body.clone())).collect();
        let queue = match destination {
            Destination::Queue(queue) => queue,
            Destination::Topic(target) => return target.publish_atomically(client, messages, global).await,
        };
        let mut output = Output::new(global);
        for Published { sequence, duplicate } in client.publish_all(queue, messages).await? {
            let note = if duplicate { " (a duplicate)" } else { "" };
            let json = json!({"queue": queue, "sequence": sequence, "duplicate": duplicate});
            output.print_result(format_args!("{sequence}{note}"), &json)?;
            if duplicate && !output.is_json() {
                print_stderr(format_args!("nothing was stored: {}", self.properties.duplicate_cause()));
            }
        }
        Ok(())
    }

    async fn publish_repeatedly(
        &self,
        client: &Client,
        destination: &Destination,
        bodies: &[Bytes],
        global: &GlobalArgs,
    ) -> Result<()> {
        let total = self.count.saturating_mul(u64::try_from(bodies.len()).unwrap_or(u64::MAX));
        let mut pending = (1..).zip((0..self.count).flat_map(|_| bodies).cloned());
        let stop = cancel_on_signal()?;
        let next =
            async || if stop.is_cancelled() { Err(anyhow!("interrupted")) } else { Ok(pending.next()) };
        self.publish_batched(client, destination, next, ProgressBar::new(total), global).await
    }

    /// Publishes bodies through a batching publisher until `next` returns `None`. Each comes with its position
    /// in the input, where blank lines count too.
    async fn publish_batched(
        &self,
        client: &Client,
        destination: &Destination,
        mut next: impl AsyncFnMut() -> Result<Option<(u64, Bytes)>>,
        progress: ProgressBar,
        global: &GlobalArgs,
    ) -> Result<()> {
        let started = Instant::now();
        progress.set_style(progress_style(&progress));
        let publisher = destination.publisher(client);
        let (confirmations, mut unconfirmed) = mpsc::channel(UNCONFIRMED_MAX);
        let sender = publisher.clone();
        let send = async move {
            while let Some((position, body)) = next().await? {
                let confirmation = sender.publish(self.properties.build_message(body)).await?;
                if confirmations.send((position, confirmation)).await.is_err() {
                    break;
                }
            }
            Ok::<(), anyhow::Error>(())
        };
        let mut tally = PublishTally::default();
        let mut last_position = 0;
        let confirm = async {
            while let Some((position, confirmation)) = unconfirmed.recv().await {
                tally.add(&confirmation.into_result().await?);
                last_position = position;
                progress.set_position(tally.published);
            }
            Ok::<(), anyhow::Error>(())
        };
        let outcome = send_and_confirm(send, confirm).await;
        // A confirmation has the error of one message. The publisher's error also has the counts.
        let outcome = publisher.flush().await.map_err(anyhow::Error::from).and(outcome);
        progress.finish_and_clear();
        // Whoever resumes needs the line, which blank lines make differ from the count.
        let resume = if last_position > tally.published {
            format!("; the last published one is line {last_position}")
        } else {
            String::new()
        };
        outcome.map_err(|error| match error.downcast_ref().and_then(bbq_client::Error::publish_counts) {
            Some(counts) => anyhow!("message {}: {error:#}{resume}", counts.stored + 1),
            None => anyhow!(
                "{error:#}; {} published before this error{resume}",
                count_with_verb(tally.published, "message")
            ),
        })?;
        tally.print(destination, started.elapsed(), global)
    }
}

/// Builds an error in clap's style, with the usage of `bbq publish`.
fn usage_error(kind: ErrorKind, message: impl fmt::Display) -> clap::Error {
    let publish = Publish::augment_args(clap::Command::new("bbq publish"));
    GlobalArgs::augment_args(publish).error(kind, message)
}

/// Runs `send`, which publishes messages, together with `confirm`, which awaits their confirmations. If
/// `send` ends first, even with an error, `confirm` still runs to its end, and the error of `send` wins. If
/// `confirm` fails, this function returns immediately.
async fn send_and_confirm(
    send: impl Future<Output = Result<()>>,
    confirm: impl Future<Output = Result<()>>,
) -> Result<()> {
    tokio::pin!(send, confirm);
    tokio::select! {
        biased;
        confirm_result = &mut confirm => confirm_result,
        send_result = &mut send => send_result.and(confirm.await),
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
struct PublishTally {
    published: u64,
    duplicates: u64,
    first_sequence: Option<u64>,
    last_sequence: Option<u64>,
    /// The copies that a topic has made.
    copies: u64,
    /// The messages that a topic has discarded, because no binding matched.
    unroutable: u64,
}

impl PublishTally {
    fn add(&mut self, result: &proto::PublishResult) {
        let proto::PublishResult { sequence, duplicate, .. } = *result;
        self.copies += result.routed.len() as u64;
        self.unroutable += u64::from(sequence == 0 && result.routed.is_empty());
        self.published += 1;
        self.duplicates += u64::from(duplicate);
        self.first_sequence = self.first_sequence.min(Some(sequence)).or(Some(sequence));
        self.last_sequence = self.last_sequence.max(Some(sequence));
    }

    fn print(&self, destination: &Destination, elapsed: Duration, global: &GlobalArgs) -> Result<()> {
        let seconds = elapsed.as_secs_f64();
        match destination {
            Destination::Queue(queue) => self.print_for_queue(queue, seconds, global),
            Destination::Topic(target) => self.print_for_topic(&target.topic, seconds, global),
        }
    }

    fn print_for_topic(&self, topic: &str, seconds: f64, global: &GlobalArgs) -> Result<()> {
        let Self { published, copies, unroutable, .. } = *self;
        let json = json!({
            "topic": topic, "published": published, "stored": copies, "unroutable": unroutable,
            "seconds": seconds,
        });
        let text = format!(
            "{} published to {topic} in {seconds:.1} s: {copies} stored, {unroutable} unroutable",
            count_with_noun(published, "message")
        );
        Output::new(global).print_result(text, &json)
    }

    fn print_for_queue(&self, queue: &str, seconds: f64, global: &GlobalArgs) -> Result<()> {
        let json = json_object([
            ("queue", queue.into()),
            ("published", self.published.into()),
            ("duplicates", self.duplicates.into()),
            ("first_sequence", self.first_sequence.into()),
            ("last_sequence", self.last_sequence.into()),
            ("seconds", seconds.into()),
        ]);
        let text = self.text(queue, seconds);
        Output::new(global).print_result(text, &json.into())
    }

    fn text(&self, queue: &str, seconds: f64) -> String {
        let published = count_with_noun(self.published, "message");
        let text = format!("{published} published to {queue} in {seconds:.1} s");
        match self.duplicates {
            0 => text,
            duplicates => {
                let stored = self.published.saturating_sub(duplicates);
                format!("{text}: {stored} stored, {}", count_with_noun(duplicates, "duplicate"))
            }
        }
    }
}

fn progress_style(progress: &ProgressBar) -> ProgressStyle {
    let template = match progress.length() {
        Some(_) => "{wide_bar} {human_pos} of {human_len} messages, {rate}, {eta} to go",
        None => "{spinner} {human_pos} messages, {rate}",
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    style.with_key("rate", |state: &ProgressState, line: &mut dyn fmt::Write| {
        // A failure to draw the progress bar must not stop the publishing.
        let _ = line.write_str(&format_rate(state.per_sec()));
    })
}

/// Formats messages per second, with one decimal below 10.
fn format_rate(per_second: f64) -> String {
    if per_second < 10.0 { format!("{per_second:.1}/s") } else { format!("{per_second:.0}/s") }
}

/// The destination of `bbq publish --topic`.
pub(super) struct TopicTarget {
    pub(super) topic: String,
    pub(super) routing_key: String,
}

impl TopicTarget {
    /// Publishes all messages in one atomic call, and prints the queues that received each.
    pub(super) async fn publish_atomically(
        &self,
        client: &Client,
        messages: Vec<Message>,
        global: &GlobalArgs,
    ) -> Result<()> {
        let mut output = Output::new(global);
        let results = client.publish_to_topic_with_results(&self.topic, &self.routing_key, messages).await?;
        for proto::PublishResult { routed, duplicate, .. } in results {
            let destinations: Vec<_> =
                routed.iter().map(|copy| format!("{} {}", copy.queue, copy.sequence)).collect();
            let text = if destinations.is_empty() {
                "no binding matched".to_owned()
            } else if duplicate {
                format!("{} (a duplicate)", destinations.join(", "))
            } else {
                destinations.join(", ")
            };
            let json = json_object([
                ("topic", self.topic.as_str().into()),
                ("routing_key", self.routing_key.as_str().into()),
                ("routed", routed.iter().map(routed_json).collect::<Vec<_>>().into()),
                ("duplicate", duplicate.then_some(true).into()),
            ]);
            output.print_result(text, &json.into())?;
        }
        Ok(())
    }
}

fn routed_json(routed: &proto::RoutedMessage) -> Value {
    json!({"queue": routed.queue, "sequence": routed.sequence})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tally_counts_duplicates() {
        let mut tally = PublishTally::default();
        for sequence in [5, 6, 4] {
            tally.add(&proto::PublishResult { sequence, duplicate: sequence == 4, ..Default::default() });
        }
        assert_eq!(
            tally,
            PublishTally {
                published: 3,
                duplicates: 1,
                first_sequence: Some(4),
                last_sequence: Some(6),
                ..Default::default()
            }
        );
        assert_eq!(tally.text("q", 0.04), "3 messages published to q in 0.0 s: 2 stored, 1 duplicate");
    }

    #[test]
    fn a_rate_has_a_decimal_only_below_ten() {
        assert_eq!([0.0, 3.26, 1055.3235].map(format_rate), ["0.0/s", "3.3/s", "1055/s"]);
    }
}
