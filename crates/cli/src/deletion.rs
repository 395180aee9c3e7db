//! [`Consent`]: the one rule by which commands delete in bulk.
//!
//! On a terminal, every bulk deletion asks first, with the count. Without a terminal, a command goes ahead if its
//! name says that it deletes, and needs `--yes` otherwise. Nothing asks if there is nothing to delete.

use std::io::{self, IsTerminal as _};

use anyhow::{Result, bail};
use bbq_client::{Client, Error, MessageSelector, Page, PageRequest, proto};
use clap::Args;

use crate::output::escape;
use crate::pages::PAGE_MAX;
use crate::record::count_with_noun;

/// The count at which a scan stops.
pub(super) const COUNT_MAX: u64 = 100_000;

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
            let peek = async |page| client.peek_matching(queue, selector.clone(), page).await;
            let count = count_items(peek, |_| Some(true)).await?;
            Ok(Vec::from_iter(deletes_scanned(count, "message").map(|effect| of_queue(&effect, queue))))
        })
        .await
    }
}

/// The number of messages in a queue, in all states.
pub(super) fn message_count(stats: &proto::QueueStats) -> u64 {
    stats.ready + stats.scheduled + stats.retrying + stats.leased + stats.blocked + stats.dead_letter_pending
}

/// Counts the items of a listing for which `is_deleted` is true, until it returns `None` or [`COUNT_MAX`] is reached.
pub(super) async fn count_items<T>(
    fetch_page: impl AsyncFn(PageRequest) -> Result<Page<T>, Error>,
    is_deleted: impl Fn(&T) -> Option<bool>,
) -> Result<u64, Error> {
    let mut count = 0;
    let mut token = String::new();
    loop {
        let page = fetch_page(PageRequest { size: PAGE_MAX, token }).await?;
        for item in &page.items {
            match is_deleted(item) {
                Some(is_deleted) if count < COUNT_MAX => count += u64::from(is_deleted),
                Some(_) | None => return Ok(count),
            }
        }
        token = page.next_page_token;
        if token.is_empty() {
            return Ok(count);
        }
    }
}

/// `deletes 3 messages`, or `None` for a count of 0.
pub(super) fn deletes(count: u64, noun: &str) -> Option<String> {
    (count > 0).then(|| format!("deletes {}", count_with_noun(count, noun)))
}

/// Like [`deletes`], for a count from [`count_items`].
pub(super) fn deletes_scanned(count: u64, noun: &str) -> Option<String> {
    if count < COUNT_MAX {
        return deletes(count, noun);
    }
    Some(format!("deletes at least {}", count_with_noun(count, noun)))
}

/// Adds the queue to a phrase that ends in what is deleted.
pub(super) fn of_queue(effect: &str, queue: &str) -> String {
    format!("{effect} of queue {queue}")
}
