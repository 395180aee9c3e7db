//! `bbq redrive QUEUE`: moves dead letters back to their source queues, or the messages of any queue to
//! `--target`.
//!
//! Unless QUEUE is a dead-letter queue, or a flag says what to scan, it is also the default of `--source`.
//!
//! The command fails if the server skips a selected message. One scan covers one dead-letter queue, so the
//! command also looks for dead letters that went to the default one before the queue named another.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use bbq_client::{Client, Error, MessageSelector, proto};
use bytes::Bytes;
use clap::Args;
use serde_json::json;

use crate::argument::integer;
use crate::connection::with_client;
use crate::failures::{peek_first, warn_of_hidden_dead_letters};
use crate::global_args::GlobalArgs;
use crate::input::{STANDARD_INPUT, read_standard_input};
use crate::numbers;
use crate::output::{Output, print_stderr};
use crate::record::{count_with_noun, count_with_verb};
use crate::selector::{
    Action, SelectorArgs, Totals, default_dead_letter_queue, may_match, named_dead_letter_queue,
};

#[derive(Debug, Args)]
pub struct Redrive {
    /// The queue whose dead letters to move back, or a dead-letter queue. With --target and without --source,
    /// the queue whose own messages to move
    queue: String,
    #[command(flatten)]
    selector: SelectorArgs,
    /// The maximum number of messages to move or, with --failed, to retry [default: all]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    count: Option<u64>,
    /// The destination [default: each message's source queue]
    #[arg(long, value_name = "QUEUE", default_value = "", hide_default_value = true)]
    target: String,
    /// Retry one dead letter with this body instead of its own; - reads the body from standard input. Select the dead
    /// letter by --id or by its number
    #[arg(long, value_name = "BODY", conflicts_with_all = ["failed", "count"], allow_hyphen_values = true)]
    body: Option<String>,
    #[arg(skip)]
    new_body: Option<Bytes>,
}

/// The queue that the messages of one scan were moved out of.
#[derive(Clone, Copy)]
enum Origin {
    /// The queue that was scanned last.
    Scanned,
    /// The named queue, its dead-letter queue, or both. The server does not count them separately.
    Either,
}

impl Redrive {
    pub(super) async fn run(mut self, global: &GlobalArgs) -> Result<()> {
        let mut selector = self.selector.to_proto()?;
        if let Some(body) = self.body.take() {
            ensure!(
                selector.sequences.len() == 1 || selector.sequences.is_empty() && !selector.id.is_empty(),
                "--body corrects one dead letter; select it by --id or by one number"
            );
            self.new_body =
                Some(if body == STANDARD_INPUT { read_standard_input().await? } else { body.into() });
            self.count = Some(1);
        }
        with_client(global, async |client| {
            if selector.failed {
                warn_of_hidden_dead_letters(&client, &self.queue).await;
            }
            let queue = client.get_queue(&self.queue).await?;
            let has_only_name =
                self.target.is_empty() && selector.source_queue.is_empty() && !selector.failed;
            let names_source = has_only_name && !queue.is_dead_letter_queue;
            if names_source {
                selector.source_queue.clone_from(&self.queue);
            }
            let selector = numbers::resolve(&client, &self.queue, selector.clone()).await?;
            let moved = self.redrive(&client, global, &queue, &selector).await;
            if names_source && !matches!(moved, Ok(1..)) {
                self.check_former_dead_letter_queue(&client).await?;
            }
            let is_corrected = moved? > 0 || self.new_body.is_none();
            ensure!(
                is_corrected,
                "no dead letter matches, so none was corrected; `bbq failures {}` lists them",
                self.queue
            );
            Ok(())
        })
        .await
    }

    /// Fails with the right command if the queue is no longer a dead-letter queue, but starts with a dead letter.
    async fn check_former_dead_letter_queue(&self, client: &Client) -> Result<()> {
        let queue = &self.queue;
        if let Ok(Some(first)) = peek_first(client, queue).await
            && let Some(source) = first.dead_letter.map(|dead_letter| dead_letter.source_queue)
        {
            bail!(
                "{queue} is no longer a dead-letter queue, but holds dead letters of {source}; \
                 `bbq redrive {queue} --source {source}` moves them"
            );
        }
        Ok(())
    }

    /// Returns the number of messages that were moved or promoted.
    async fn redrive(
        &self,
        client: &Client,
        global: &GlobalArgs,
        queue: &proto::Queue,
        selector: &MessageSelector,
    ) -> Result<u64> {
        let source = &selector.source_queue;
        let means_dead_letters = selector.failed || *source == self.queue;
        let moves_pending = means_dead_letters && queue.stats.unwrap_or_default().dead_letter_pending > 0;
        let moves_retries = selector.failed && !self.target.is_empty();
        let origin = if moves_pending || moves_retries { Origin::Either } else { Origin::Scanned };
        let first = self.action(0).apply(client, &self.queue, selector).await?;
        // A missing message fails the command only after the hints below, which may say where it is.
        let reported = self.report(global, &first, origin);
        let mut moved = first.affected();
        let mut unmoved = first.skipped_count();
        warn_if_dead_letters_wait(&client.get_queue(&self.queue).await?);
        if let Some(own) = self.own_dead_letters(selector) {
            // The queue can have dead letters in a queue that the first scan did not cover.
            for other in dead_letter_queues(queue) {
                let is_done = other == first.scanned_queue || other == self.target || self.is_enough(moved);
                if is_done || !may_match(client, &other, own.clone()).await? {
                    continue;
                }
                if means_dead_letters && selector.sequences.is_empty() {
                    let rest = self.action(moved).apply(client, &other, &own).await?;
                    self.report(global, &rest, Origin::Scanned)?;
                    moved += rest.changed;
                    unmoved += rest.skipped_count();
                } else {
                    // The command was about the messages in one queue, so it leaves these alone.
                    self.suggest(&other);
                }
            }
        } else if moved + unmoved == 0
            && !source.is_empty()
            && matches!(client.get_queue(source).await, Err(Error::NotFound(_)))
        {
            // Nothing matched, and `--source` is probably misspelled.
            bail!(
                "there is no queue {source}, and no message of {} came from it; check --source",
                self.queue
            );
        }
        reported?;
        if unmoved > 0 && !self.is_enough(moved) {
            bail!("{} not moved", count_with_verb(unmoved, "message"));
        }
        Ok(moved)
    }

    /// Translates `selector` for a scan of any queue that holds dead letters of this one. `None` if it
    /// excludes them.
    fn own_dead_letters(&self, selector: &MessageSelector) -> Option<MessageSelector> {
        if !selector.source_queue.is_empty() && selector.source_queue != self.queue {
            return None;
        }
        let state = match selector.state() {
            // To its source, every dead letter is dead, whatever its state in the queue that holds it.
            proto::MessageState::Unspecified | proto::MessageState::Dead => proto::MessageState::Unspecified,
            _ if selector.failed => return None,
            state => state,
        };
        Some(MessageSelector {
            source_queue: self.queue.clone(),
            sequences: Vec::new(),
            state: state.into(),
            failed: false,
            ..selector.clone()
        })
    }

    fn is_enough(&self, moved: u64) -> bool {
        self.count.is_some_and(|count| moved >= count)
    }

    /// The redrive that remains after `moved` messages.
    fn action(&self, moved: u64) -> Action {
        Action::Redrive {
            target: self.target.clone(),
            count: self.count.map(|count| count - moved),
            body: self.new_body.clone(),
        }
    }

    /// Prints the result of one scan, and fails if a listed message was not found.
    fn report(&self, global: &GlobalArgs, totals: &Totals, origin: Origin) -> Result<()> {
        let named = self.queue.as_str();
        let messages = count_with_noun(totals.changed, "message");
        let (queue, mut text) = match (totals.scanned_queue.as_str(), origin) {
            ("", _) => (named, format!("0 messages moved: {named} has no dead-letter queue yet")),
            (_, Origin::Either) => (named, format!("{messages} of {named} redriven")),
            (queue, Origin::Scanned) => (queue, format!("{messages} moved out of {queue}")),
        };
        let mut json = json!({"queue": queue, "moved": totals.changed, "skipped": totals.skipped_count()});
        if totals.promoted > 0 {
            text += &format!(", {} promoted", totals.promoted);
            json["promoted"] = totals.promoted.into();
        }
        Output::new(global).print_result(text, &json)?;
        totals.report(named)
    }

    /// Prints the command that moves the queue's dead letters out of `other`.
    fn suggest(&self, other: &str) {
        let Self { queue, target, .. } = self;
        let target = if target.is_empty() { String::new() } else { format!(" --target {target}") };
        print_stderr(format_args!(
            "the dead letters of {queue} in {other} were left there; \
             `bbq redrive {other} --source {queue}{target}` moves them"
        ));
    }
}

/// The dead-letter queue that `queue` names and its default one, whether they exist or not.
fn dead_letter_queues(queue: &proto::Queue) -> BTreeSet<String> {
    named_dead_letter_queue(queue).into_iter().chain(default_dead_letter_queue(queue)).collect()
}

/// Mentions the dead letters of `queue` that have not reached its dead-letter queue.
pub(super) fn warn_if_dead_letters_wait(queue: &proto::Queue) {
    let name = &queue.name;
    let dead = queue.stats.unwrap_or_default().dead_letter_pending;
    if dead > 0 {
        let dead = count_with_noun(dead, "dead letter");
        print_stderr(format!("{name} still holds {dead}; `bbq explain {name}` says why, and what to do"));
    }
}
