//! `bbq redrive QUEUE`: moves dead letters back to their source queues, or the messages of any queue to
//! `--target`.
//!
//! The command fails if the server skips a selected message. One scan covers one dead-letter queue, so the
//! command also looks for dead letters that went to the default one before the queue named another.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use bbq_client::{Client, Error, MessageSelector, PageRequest, proto};
use bbq_types::QueueName;
use clap::Args;
use serde_json::json;

use crate::argument::integer;
use crate::connection::with_client;
use crate::global_args::GlobalArgs;
use crate::output::{Output, print_stderr};
use crate::record::{count_with_noun, count_with_verb};
use crate::selector::{Action, SelectorArgs, Totals};

#[derive(Debug, Args)]
pub struct Redrive {
    /// The queue whose dead letters to move back, or a dead-letter queue. With --target and without --source,
    /// the queue whose own messages to move
    queue: String,
    #[command(flatten)]
    selector: SelectorArgs,
    /// The maximum number of messages to move [default: all]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    count: Option<u64>,
    /// The destination [default: each message's source queue]
    #[arg(long, value_name = "QUEUE", default_value = "", hide_default_value = true)]
    target: String,
}

impl Redrive {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let selector = self.selector.to_proto()?;
        with_client(global, async |client| self.redrive(&client, global, &selector).await).await
    }

    async fn redrive(&self, client: &Client, global: &GlobalArgs, selector: &MessageSelector) -> Result<()> {
        let first = self.action(0).apply(client, &self.queue, selector).await?;
        // A missing message fails the command only after the hints below, which may say where it is.
        let reported = self.report(global, &first);
        let (mut moved, mut unmoved) = (first.changed, first.skipped_count());
        let queue = client.get_queue(&self.queue).await?;
        warn_if_dead_letters_wait(&queue);
        // Sequence numbers refer to one queue, and so does a name for which the server scanned that queue itself.
        let means_all_dead_letters = selector.sequences.is_empty() && first.scanned_queue != self.queue;
        let source = &selector.source_queue;
        if source.is_empty() || *source == self.queue {
            // The queue can have dead letters in a queue that the first scan did not cover.
            let own = MessageSelector {
                source_queue: self.queue.clone(),
                sequences: Vec::new(),
                failed: false,
                ..selector.clone()
            };
            for other in dead_letter_queues(&queue) {
                let is_done = other == first.scanned_queue || other == self.target || self.is_enough(moved);
                if is_done || !may_match(client, &other, own.clone()).await? {
                    continue;
                }
                if means_all_dead_letters {
                    let rest = self.action(moved).apply(client, &other, &own).await?;
                    self.report(global, &rest)?;
                    moved += rest.changed;
                    unmoved += rest.skipped_count();
                } else {
                    self.suggest(&other);
                }
            }
        } else if moved + unmoved == 0 && matches!(client.get_queue(source).await, Err(Error::NotFound(_))) {
            bail!(
                "there is no queue {source}, and no message of {} came from it; check --source",
                self.queue
            );
        }
        // Dead letters that have not reached the dead-letter queue were meant too. `--failed` has scanned them.
        if means_all_dead_letters && !selector.failed {
            unmoved += queue.stats.unwrap_or_default().dead;
        }
        reported?;
        if unmoved > 0 && !self.is_enough(moved) {
            bail!("{} not moved", count_with_verb(unmoved, "message"));
        }
        Ok(())
    }

    fn is_enough(&self, moved: u64) -> bool {
        self.count.is_some_and(|count| moved >= count)
    }

    /// The redrive that remains after `moved` messages.
    fn action(&self, moved: u64) -> Action {
        Action::Redrive { target: self.target.clone(), count: self.count.map(|count| count - moved) }
    }

    /// Prints the result of one scan, and fails if a listed message was not found.
    fn report(&self, global: &GlobalArgs, totals: &Totals) -> Result<()> {
        let named = self.queue.as_str();
        let (queue, mut text) = match totals.scanned_queue.as_str() {
            "" => (named, format!("0 messages moved: {named} has no dead-letter queue yet")),
            queue => (queue, format!("{} moved out of {queue}", count_with_noun(totals.changed, "message"))),
        };
        let mut json = json!({"queue": queue, "moved": totals.changed, "skipped": totals.skipped_count()});
        if totals.promoted > 0 {
            text += &format!(", {} promoted", totals.promoted);
            json["promoted"] = totals.promoted.into();
        }
        Output::new(global).print_result(text, &json)?;
        totals.report(queue)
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

/// Whether `queue` has a match, or is too large for one call to rule that out.
async fn may_match(client: &Client, queue: &str, selector: MessageSelector) -> Result<bool> {
    match client.peek_matching(queue, selector, PageRequest { size: 1, token: String::new() }).await {
        Ok(page) => Ok(!page.items.is_empty() || !page.next_page_token.is_empty()),
        Err(Error::NotFound(_) | Error::PermissionDenied(_)) => Ok(false),
        Err(error) => Err(error.into()),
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
