//! `bbq redrive QUEUE`: moves dead letters back to their source queues.
//!
//! The server skips messages that it cannot move. This command then samples the remaining ones, and prints
//! why they were skipped and what to do about it.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use bbq_client::{Client, Error, PageRequest, proto};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::GlobalArgs;
use super::argument::integer;
use super::connection::with_client;
use super::output::{Output, print_stderr};
use super::record::{count_with_noun, count_with_verb, json_object};

/// The attribute that names a dead letter's source queue.
const SOURCE_ATTRIBUTE: &str = "bbq-dead-letter-queue";
/// How many remaining messages are sampled to explain why they were not moved.
const SAMPLE_SIZE: u32 = 1000;

#[derive(Debug, Args)]
pub(super) struct Redrive {
    /// The dead-letter queue
    queue: String,
    /// The sequence numbers of the messages in the dead-letter queue [default: all]
    #[arg(value_name = "MESSAGE", value_parser = integer::<u64>(1..=u64::MAX))]
    messages: Vec<u64>,
    /// The maximum number of messages to move [default: all]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    count: Option<u64>,
    /// Only messages that came from this queue
    #[arg(long, value_name = "QUEUE", default_value = "", hide_default_value = true)]
    source: String,
    /// The destination [default: each message's source queue]
    #[arg(long, value_name = "QUEUE", default_value = "", hide_default_value = true)]
    target: String,
}

/// The messages still in the dead-letter queue.
#[derive(Debug, Default, PartialEq, Eq)]
struct RemainingMessages {
    ready: u64,
    /// The number of messages that are leased, delayed, or waiting for an earlier message with the same
    /// ordering key.
    not_ready_count: u64,
    /// The sampled messages by source queue; `None` for those published directly to this queue.
    by_source: BTreeMap<Option<String>, SourceSample>,
}

/// The sampled messages that came from one source queue.
#[derive(Debug, Default, PartialEq, Eq)]
struct SourceSample {
    count: u64,
    /// Whether the source queue has been deleted.
    is_source_deleted: bool,
}

impl Redrive {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client| {
            let moved = self.redrive(&client).await?;
            let queue = &self.queue;
            // Explain the remaining messages only if the user wanted them moved too.
            let remaining = match self.count {
                Some(count) if moved >= count => None,
                None if !self.messages.is_empty() => None,
                Some(_) | None => Some(self.inspect_remaining(&client).await?),
            };
            let left = remaining.as_ref().map(RemainingMessages::total);
            let json = json_object([
                ("queue", queue.as_str().into()),
                ("moved", moved.into()),
                ("left", left.into()),
            ]);
            let text = format!("{} moved out of {queue}", count_with_noun(moved, "message"));
            Output::new(global).print_result(text, &json.into())?;
            super::message::warn_if_incomplete(queue, &self.messages, moved);
            let reasons = remaining.map(|remaining| remaining.reasons(&self.source, &self.target));
            reasons.iter().flatten().for_each(print_stderr);
            Ok(())
        })
        .await
    }

    /// Returns the number of moved messages.
    async fn redrive(&self, client: &Client) -> Result<u64> {
        let request = proto::RedriveMessagesRequest {
            queue: self.queue.clone(),
            max_messages: self.count.unwrap_or_default(),
            source_queue: self.source.clone(),
            target_queue: self.target.clone(),
            sequences: self.messages.clone(),
        };
        let mut updates = client.redrive(request).await?;
        // Drawn on standard error, if that is a terminal.
        let bar = ProgressBar::no_length().with_style(ProgressStyle::default_bar());
        let mut moved = 0;
        while let Some(progress) = updates.next().await.with_context(|| describe_moved_count(moved))? {
            moved = progress.moved;
            bar.set_length(progress.moved.saturating_add(progress.remaining));
            bar.set_position(progress.moved);
        }
        bar.finish_and_clear();
        Ok(moved)
    }

    async fn inspect_remaining(&self, client: &Client) -> Result<RemainingMessages> {
        let stats = client.get_queue(&self.queue).await?.stats.unwrap_or_default();
        let not_ready_count = stats.leased + stats.delayed + stats.blocked;
        let mut remaining =
            RemainingMessages { ready: stats.ready, not_ready_count, by_source: BTreeMap::new() };
        if remaining.ready == 0 {
            return Ok(remaining);
        }
        let page = PageRequest { size: SAMPLE_SIZE, token: String::new() };
        for peeked in client.peek(&self.queue, proto::MessageState::Ready, page).await?.items {
            let source = peeked.message.and_then(|mut message| message.attributes.remove(SOURCE_ATTRIBUTE));
            remaining.by_source.entry(source).or_default().count += 1;
        }
        for (source, sample) in &mut remaining.by_source {
            if let Some(source) = source {
                // Only NOT_FOUND proves that the queue is gone. Another error may just mean that the token
                // lacks permission.
                sample.is_source_deleted = matches!(client.get_queue(source).await, Err(Error::NotFound(_)));
            }
        }
        Ok(remaining)
    }
}

impl RemainingMessages {
    fn total(&self) -> u64 {
        self.ready + self.not_ready_count
    }
    /// Returns a heading and one line per reason, or nothing if the queue is empty.
    fn reasons(&self, source_filter: &str, target: &str) -> Vec<String> {
        if self.total() == 0 {
            return Vec::new();
        }
        let sampled: u64 = self.by_source.values().map(|sample| sample.count).sum();
        let sample_note =
            if sampled < self.ready { format!("; of the first {sampled}") } else { String::new() };
        let mut lines =
            vec![format!("{} left there{sample_note}:", count_with_verb(self.total(), "message"))];
        if self.not_ready_count > 0 {
            lines.push(format!(
                "  {} leased or delayed; redrive again when they are ready",
                self.not_ready_count
            ));
        }
        for (source, SourceSample { count, is_source_deleted }) in &self.by_source {
            let reason = match source {
                None if source_filter.is_empty() && target.is_empty() => {
                    "published there directly; --target QUEUE moves them".to_owned()
                }
                None => "published there directly".to_owned(),
                Some(source) if !source_filter.is_empty() && source != source_filter => {
                    format!("from {source}, excluded by --source {source_filter}")
                }
                Some(source) if *is_source_deleted && target.is_empty() => {
                    format!(
                        "from {source}, which is gone; --target QUEUE moves them elsewhere, or \
                         create it again"
                    )
                }
                Some(source) => {
                    format!("from {source}, arrived or requeued during the redrive; redrive again")
                }
            };
            lines.push(format!("  {count} {reason}"));
        }
        lines
    }
}

/// Says how many messages were moved before the failure.
fn describe_moved_count(moved: u64) -> String {
    format!("{} moved", count_with_verb(moved, "message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_messages_are_listed_with_a_reason_and_a_remedy() {
        let sample = |count, is_source_deleted| SourceSample { count, is_source_deleted };
        let by_source = [
            (None, sample(1, false)),
            (Some("gone".to_owned()), sample(2, true)),
            (Some("jobs".to_owned()), sample(3, false)),
        ];
        let remaining = RemainingMessages { ready: 6, not_ready_count: 4, by_source: by_source.into() };
        let expected = [
            "10 messages were left there:",
            "  4 leased or delayed; redrive again when they are ready",
            "  1 published there directly; --target QUEUE moves them",
            "  2 from gone, which is gone; --target QUEUE moves them elsewhere, or create it again",
            "  3 from jobs, arrived or requeued during the redrive; redrive again",
        ];
        assert_eq!(remaining.reasons("", ""), expected);
        let mistyped = remaining.reasons("jbos", "");
        assert_eq!(mistyped[4], "  3 from jobs, excluded by --source jbos");
        let more = RemainingMessages { ready: 9, ..remaining };
        assert_eq!(more.reasons("", "")[0], "13 messages were left there; of the first 6:");
        assert_eq!(RemainingMessages::default().reasons("", ""), [""; 0]);
    }
}
