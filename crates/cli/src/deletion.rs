//! [`Consent`]: the one rule by which commands delete in bulk.
//!
//! On a terminal, every bulk deletion asks first, with the count. Without a terminal, a command goes ahead if its
//! name says that it deletes, and needs `--yes` otherwise. Nothing asks if there is nothing to delete.

use std::io::{self, IsTerminal as _};

use anyhow::{Result, bail};
use bbq_client::{Client, MessageSelector, proto};
use clap::Args;

use crate::output::escape;
use crate::record::count_with_noun;

/// The count at which a scan stops.
const COUNT_MAX: u64 = 100_000;

#[derive(Debug, Args)]
pub struct Consent {
    /// Delete without asking
    ///
    /// On a terminal, a bulk deletion asks first, with the count. Without a terminal, a change of settings that
    /// deletes messages or outcomes fails unless it has this flag.
    #[arg(short, long)]
    yes: bool,
}

/// Why a command deletes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Intent {
    /// The command or a flag is called delete, purge or prune.
    Named,
    SideEffect,
}

impl Consent {
    /// Fails unless the deletion may go ahead. `effects` counts only if the answer depends on it, and returns
    /// phrases such as `deletes 3 messages of queue mails`.
    pub(super) async fn confirm(
        &self,
        intent: Intent,
        effects: impl AsyncFnOnce() -> Result<Vec<String>>,
    ) -> Result<()> {
        let is_interactive = io::stdin().is_terminal() && io::stderr().is_terminal();
        if self.yes || (!is_interactive && intent == Intent::Named) {
            return Ok(());
        }
        let effects = effects().await?.join(", and ");
        if effects.is_empty() {
            return Ok(());
        }
        if !is_interactive {
            bail!("nothing was changed, because this {effects}; add --yes to go ahead");
        }
        eprint!("this {}; go ahead? [y/N] ", escape(&effects));
        let mut answer = String::new();
        tokio::task::block_in_place(|| io::stdin().read_line(&mut answer))?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => bail!("not confirmed, so nothing was changed; --yes skips the question"),
        }
    }

    /// Confirms the deletion of the messages that `selector` selects. One message by its number is no bulk.
    pub(super) async fn confirm_selection(
        &self,
        client: &Client,
        queue: &str,
        selector: &MessageSelector,
    ) -> Result<()> {
        if selector.sequences.len() == 1 {
            return Ok(());
        }
        self.confirm(Intent::Named, async || {
            let (mut count, mut token) = (0, String::new());
            loop {
                let page = client.count_messages(queue, selector.clone(), token).await?;
                (count, token) = (count + page.count, page.next_page_token);
                if token.is_empty() || count >= COUNT_MAX {
                    break;
                }
            }
            let effect =
                if token.is_empty() { deletes(count, "message") } else { Some(at_least(count, "message")) };
            Ok(Vec::from_iter(effect.map(|effect| of_queue(&effect, queue))))
        })
        .await
    }
}

/// The number of messages in a queue, in all states.
pub(super) fn message_count(stats: &proto::QueueStats) -> u64 {
    stats.ready + stats.scheduled + stats.retrying + stats.leased + stats.blocked + stats.dead_letter_pending
}

/// `deletes 3 messages`, or `None` for a count of 0.
pub(super) fn deletes(count: u64, noun: &str) -> Option<String> {
    (count > 0).then(|| format!("deletes {}", count_with_noun(count, noun)))
}

/// Like [`deletes`], for a count that has stopped early.
fn at_least(count: u64, noun: &str) -> String {
    if count == 0 {
        return format!("may delete {noun}s");
    }
    format!("deletes at least {}", count_with_noun(count, noun))
}

/// A phrase for each effect of new settings, such as `deletes 3 messages`.
pub(super) fn phrases(effects: &proto::SideEffects) -> Vec<String> {
    let proto::SideEffects { messages, excess_messages, outcomes, more_messages, more_outcomes } = *effects;
    let excess = count_with_noun(excess_messages, "message");
    [
        if more_messages { Some(at_least(messages, "message")) } else { deletes(messages, "message") },
        (excess_messages > 0)
            .then(|| format!("makes later publishes drop {excess}, oldest first, to meet the limit")),
        if more_outcomes { Some(at_least(outcomes, "outcome")) } else { deletes(outcomes, "outcome") },
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// Adds the queue to a phrase that ends in what is deleted.
pub(super) fn of_queue(effect: &str, queue: &str) -> String {
    format!("{effect} of queue {queue}")
}
