//! `bbq redrive QUEUE`: moves dead letters back to their source queues, or the messages of any queue to
//! `--target`.
//!
//! The server skips messages that it cannot move. This command then samples the remaining ones, and prints
//! why they were skipped and what to do about it, and fails. One call covers one dead-letter queue, so the
//! command also looks for dead letters of the queue in its other one.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail};
use bbq_client::proto::RedriveMessagesResponse as Progress;
use bbq_client::{Client, Error, PageRequest, proto};
use bbq_types::{QueueName, REASON_DISK_DAMAGE};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::GlobalArgs;
use super::argument::integer;
use super::connection::with_client;
use super::output::{Output, print_stderr};
use super::record::{count_with_noun, count_with_verb, json_object};

/// The attribute that names a dead letter's source queue.
const SOURCE_ATTRIBUTE: &str = "bbq-dead-letter-queue";
const REASON_ATTRIBUTE: &str = "bbq-dead-letter-reason";
/// How many remaining messages are sampled to explain why they were not moved.
const SAMPLE_SIZE: u32 = 1000;

#[derive(Debug, Args)]
pub struct Redrive {
    /// The queue whose dead letters to move back, or a dead-letter queue. With --target and without --source,
    /// the queue whose own messages to move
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
    /// The number of messages that are leased, scheduled, retrying or blocked.
    not_ready_count: u64,
    /// The sampled messages by source queue; `None` for those published directly to this queue.
    by_source: BTreeMap<Option<String>, SourceSample>,
}

/// The sampled messages that came from one source queue.
#[derive(Debug, Default, PartialEq, Eq)]
struct SourceSample {
    count: u64,
    /// How many of them have no body.
    lost: u64,
    /// How many of the others have an id.
    with_id: u64,
    /// Whether the source queue has been deleted.
    is_source_deleted: bool,
}

impl Redrive {
    pub(super) async fn run(mut self, global: &GlobalArgs) -> Result<()> {
        self.messages.sort_unstable();
        self.messages.dedup();
        with_client(global, async |client| {
            let mut progress = self.redrive_and_report(&client, global).await?;
            let queue = client.get_queue(&self.queue).await?;
            warn_if_dead_letters_wait(&queue);
            if self.is_complete(progress.moved) {
                return Ok(());
            }
            if self.source.is_empty() || self.source == self.queue {
                self.redrive_other_queues(&client, global, &queue, &mut progress).await?;
            } else if progress.moved + progress.skipped == 0
                && let Err(Error::NotFound(_)) = client.get_queue(&self.source).await
            {
                let Self { queue, source, .. } = &self;
                bail!("there is no queue {source}, and no message of {queue} came from it; check --source");
            }
            self.check_fulfilled(&queue, &progress)
        })
        .await
    }

    /// Whether `moved` messages are all that `--count` or the listed messages ask for.
    fn is_complete(&self, moved: u64) -> bool {
        self.count.is_some_and(|count| moved >= count)
            || !self.messages.is_empty() && moved >= self.messages.len() as u64
    }

    /// Whether the command means all dead letters of `self.queue`, wherever they are. Sequence numbers refer
    /// to one queue, and so does a name for which the server `scanned` that queue itself.
    fn means_all_dead_letters(&self, scanned: &str) -> bool {
        self.messages.is_empty() && scanned != self.queue
    }

    /// Moves or mentions the dead letters of `queue` that the first call did not cover, and adds to its
    /// `progress`.
    async fn redrive_other_queues(
        &self,
        client: &Client,
        global: &GlobalArgs,
        queue: &proto::Queue,
        progress: &mut Progress,
    ) -> Result<()> {
        for other in dead_letter_queues(queue) {
            if other == progress.dead_letter_queue
                || other == self.target
                || self.is_complete(progress.moved)
                || !self.may_have_dead_letters_in(client, &other).await?
            {
                continue;
            }
            let rest = Self {
                queue: other,
                messages: Vec::new(),
                count: self.count.map(|count| count.saturating_sub(progress.moved)),
                source: self.queue.clone(),
                target: self.target.clone(),
            };
            if self.means_all_dead_letters(&progress.dead_letter_queue) {
                let Progress { moved, skipped, .. } = rest.redrive_and_report(client, global).await?;
                progress.moved += moved;
                progress.skipped += skipped;
            } else {
                rest.suggest();
            }
        }
        Ok(())
    }

    /// Fails if messages that the command asked for were not moved.
    fn check_fulfilled(&self, queue: &proto::Queue, progress: &Progress) -> Result<()> {
        if self.is_complete(progress.moved) {
            return Ok(());
        }
        let scanned = &progress.dead_letter_queue;
        if let Some(first) = self.messages.first() {
            let unmoved = count_with_verb(self.messages.len() as u64 - progress.moved, "listed message");
            if scanned.is_empty() {
                bail!("{unmoved} not moved: {} has no dead-letter queue yet", self.queue);
            }
            bail!(
                "{unmoved} not moved: missing from {scanned}, not ready, or from another source; \
                 `bbq explain {scanned} {first}` shows the state of one"
            );
        }
        let waiting =
            if self.means_all_dead_letters(scanned) { queue.stats.unwrap_or_default().dead } else { 0 };
        match progress.skipped + waiting {
            0 => Ok(()),
            unmoved => bail!("{} not moved", count_with_verb(unmoved, "message")),
        }
    }

    /// Whether a sample of `other` has dead letters of `self.queue`, or is too small to rule them out.
    async fn may_have_dead_letters_in(&self, client: &Client, other: &str) -> Result<bool> {
        let page_request = PageRequest { size: SAMPLE_SIZE, token: String::new() };
        let page = match client.peek(other, proto::MessageState::Unspecified, page_request).await {
            Err(Error::NotFound(_) | Error::PermissionDenied(_)) => return Ok(false),
            page => page?,
        };
        let mut messages = page.items.iter().filter_map(|peeked| peeked.message.as_ref());
        Ok(!page.next_page_token.is_empty()
            || messages.any(|message| message.attributes.get(SOURCE_ATTRIBUTE) == Some(&self.queue)))
    }

    /// Prints the command for this redrive instead of running it.
    fn suggest(&self) {
        let Self { queue, source, target, .. } = self;
        let target = if target.is_empty() { String::new() } else { format!(" --target {target}") };
        print_stderr(format_args!(
            "the dead letters of {source} in {queue} were left there; \
             `bbq redrive {queue} --source {source}{target}` moves them"
        ));
    }

    /// Like [`Self::redrive`], and prints what was moved and what remains in that dead-letter queue.
    async fn redrive_and_report(&self, client: &Client, global: &GlobalArgs) -> Result<Progress> {
        let progress = self.redrive(client).await?;
        let moved = progress.moved;
        let dead_letter_queue = &progress.dead_letter_queue;
        let queue = if dead_letter_queue.is_empty() { &self.queue } else { dead_letter_queue };
        // Explain the remaining messages only if the user wanted them moved too.
        let remaining = match self.count {
            Some(count) if moved >= count => None,
            None if !self.messages.is_empty() => None,
            _ if dead_letter_queue.is_empty() => Some(RemainingMessages::default()),
            Some(_) | None => Some(self.inspect_remaining(client, queue).await?),
        };
        let left = remaining.as_ref().map(RemainingMessages::total);
        let json =
            json_object([("queue", queue.as_str().into()), ("moved", moved.into()), ("left", left.into())]);
        let text = match dead_letter_queue.as_str() {
            "" => format!("0 messages moved: {queue} has no dead-letter queue yet"),
            _ => format!("{} moved out of {queue}", count_with_noun(moved, "message")),
        };
        Output::new(global).print_result(text, &json.into())?;
        let reasons = remaining.map(|remaining| remaining.reasons(&self.source, &self.target));
        reasons.iter().flatten().for_each(print_stderr);
        if *queue != self.queue {
            warn_if_dead_letters_wait(&client.get_queue(queue).await?);
        }
        Ok(progress)
    }

    /// Makes one call, and returns its last report.
    async fn redrive(&self, client: &Client) -> Result<Progress> {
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
        let mut last = Progress::default();
        while let Some(progress) = updates.next().await.with_context(|| describe_moved_count(last.moved))? {
            bar.set_length(progress.moved.saturating_add(progress.remaining));
            bar.set_position(progress.moved);
            last = progress;
        }
        bar.finish_and_clear();
        Ok(last)
    }

    async fn inspect_remaining(&self, client: &Client, queue: &str) -> Result<RemainingMessages> {
        let stats = client.get_queue(queue).await?.stats.unwrap_or_default();
        let not_ready_count = stats.leased + stats.scheduled + stats.retrying + stats.blocked;
        let mut remaining =
            RemainingMessages { ready: stats.ready, not_ready_count, ..RemainingMessages::default() };
        if remaining.ready == 0 {
            return Ok(remaining);
        }
        let page = PageRequest { size: SAMPLE_SIZE, token: String::new() };
        for peeked in client.peek(queue, proto::MessageState::Ready, page).await?.items {
            let is_lost = peeked.last_failure.is_some_and(|failure| failure.error == REASON_DISK_DAMAGE);
            let proto::Message { mut attributes, id, .. } = peeked.message.unwrap_or_default();
            let sample = remaining.by_source.entry(attributes.remove(SOURCE_ATTRIBUTE)).or_default();
            sample.count += 1;
            if is_lost || attributes.get(REASON_ATTRIBUTE).is_some_and(|it| it == REASON_DISK_DAMAGE) {
                sample.lost += 1;
            } else if !id.is_empty() {
                sample.with_id += 1;
            }
        }
        if queue != self.queue {
            // Only the dead letters of `self.queue` were asked for.
            remaining.by_source.retain(|source, _| source.as_ref() == Some(&self.queue));
            remaining.ready = remaining.by_source.values().map(|sample| sample.count).sum();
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
                "  {} leased, scheduled, retrying or blocked; redrive again when they are ready",
                self.not_ready_count
            ));
        }
        for (source, SourceSample { count, lost, with_id, is_source_deleted }) in &self.by_source {
            if *lost > 0 {
                lines.push(format!(
                    "  {lost} destroyed by disk damage; publish them again, and delete them here"
                ));
            }
            let count @ 1.. = count - lost else { continue };
            // Why a message stays although it was selected and has a destination.
            let id_conflict = "a newer or unfinished message has the same id";
            let late = "arrived or requeued during the redrive; redrive again";
            let passed_over = match *with_id {
                0 => late.to_owned(),
                with_id if with_id == count => {
                    format!("not moved because {id_conflict}; `bbq message show QUEUE ID` shows it")
                }
                with_id => format!("{late}, except for up to {with_id} where {id_conflict}"),
            };
            let reason = match source {
                None if source_filter.is_empty() && target.is_empty() => {
                    "published there directly; --target QUEUE moves them".to_owned()
                }
                None if source_filter.is_empty() => passed_over,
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
                Some(source) => format!("from {source}, {passed_over}"),
            };
            lines.push(format!("  {count} {reason}"));
        }
        lines
    }
}

/// The dead-letter queue that `queue` names and its default one, whether they exist or not.
fn dead_letter_queues(queue: &proto::Queue) -> BTreeSet<String> {
    let named = queue.settings.as_ref().map(|settings| settings.dead_letter_queue.clone());
    let default = queue.name.parse::<QueueName>().ok().and_then(|name| name.default_dead_letter_queue());
    named.into_iter().filter(|name| !name.is_empty()).chain(default.map(|name| name.to_string())).collect()
}

/// Mentions the dead letters of `queue` that have not reached its dead-letter queue.
pub(super) fn warn_if_dead_letters_wait(queue: &proto::Queue) {
    let name = &queue.name;
    let dead = queue.stats.unwrap_or_default().dead;
    if dead > 0 {
        let dead = count_with_noun(dead, "dead letter");
        print_stderr(format!("{name} still holds {dead}; `bbq explain {name}` says why, and what to do"));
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
        let sample =
            |count, is_source_deleted| SourceSample { count, lost: 0, with_id: 0, is_source_deleted };
        let by_source = [
            (None, sample(1, false)),
            (Some("gone".to_owned()), sample(2, true)),
            (Some("jobs".to_owned()), sample(3, false)),
        ];
        let remaining = RemainingMessages { ready: 6, not_ready_count: 4, by_source: by_source.into() };
        let expected = [
            "10 messages were left there:",
            "  4 leased, scheduled, retrying or blocked; redrive again when they are ready",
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
