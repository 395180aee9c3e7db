//! The flags that select messages, and the paging of an action on them.
//!
//! `peek`, `failures`, `message delete`, `message promote` and `redrive` share the flags, so a listing previews
//! an action. An action is applied page by page, so an error says how many messages were changed before it.
//!
//! Flags that match nothing are not an error. A listed message that is missing is one, because it may have been
//! processed.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail};
use bbq_client::proto::{self, MessageSelector, SkipReason};
use bbq_client::{Client, Error, PageRequest};
use bbq_types::QueueName;
use bytes::Bytes;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use indicatif::ProgressBar;

use crate::argument::{attribute, check_one_value_per_key, choice, integer};
use crate::output::print_stderr;
use crate::record::count_with_verb;

#[derive(Debug, Args)]
#[group(id = "selector", multiple = true)]
pub(super) struct SelectorArgs {
    /// Only the messages with these sequence numbers in the queue or, if it is also the --source, the dead letters
    /// that had them there
    #[arg(value_name = "MESSAGE", value_parser = integer::<u64>(1..=u64::MAX))]
    messages: Vec<u64>,
    /// Only messages in this state. A dead letter that has moved is `dead` only with --failed or --source on the
    /// queue that it came from; in its dead-letter queue it is `ready`
    #[arg(long, value_parser = choice::<StateFlag>())]
    state: Option<StateFlag>,
    /// Only messages with this attribute; may be repeated
    #[arg(long = "attr", value_name = "KEY=VALUE", value_parser = attribute)]
    attributes: Vec<(String, String)>,
    /// Only messages whose error, body or fairness key contains this text, ignoring the case of ASCII letters
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    search: Option<String>,
    /// Only messages of exactly this kind
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    kind: Option<String>,
    /// Only messages with exactly this id
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    id: Option<String>,
    /// Only messages with exactly this fairness key
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    fairness_key: Option<String>,
    /// Only messages with exactly this ordering key
    #[arg(long, visible_alias = "key", value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    ordering_key: Option<String>,
    /// Only this group of `bbq failures`, which then shows workers and stack traces. Other commands need
    /// --failed to select both its retries and its dead letters
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Only dead letters that came from this queue
    #[arg(long, value_name = "QUEUE", value_parser = NonEmptyStringValueParser::new())]
    source: Option<String>,
    /// Only failed messages, including those in the queue's dead-letter queue
    #[arg(long)]
    failed: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum StateFlag {
    Ready,
    Scheduled,
    Retrying,
    Leased,
    Blocked,
    Dead,
}

impl SelectorArgs {
    pub(super) fn to_proto(&self) -> Result<MessageSelector> {
        check_one_value_per_key("--attr", &self.attributes)?;
        let state = match self.state {
            None => proto::MessageState::Unspecified,
            Some(StateFlag::Ready) => proto::MessageState::Ready,
            Some(StateFlag::Scheduled) => proto::MessageState::Scheduled,
            Some(StateFlag::Retrying) => proto::MessageState::Retrying,
            Some(StateFlag::Leased) => proto::MessageState::Leased,
            Some(StateFlag::Blocked) => proto::MessageState::Blocked,
            Some(StateFlag::Dead) => proto::MessageState::Dead,
        };
        Ok(MessageSelector {
            dead_letter: None,
            sequences: self.messages.clone(),
            state: state.into(),
            attributes: self.attributes.iter().cloned().collect(),
            kind: self.kind.clone().unwrap_or_default(),
            group_id: self.group.clone().unwrap_or_default(),
            search: self.search.clone().unwrap_or_default(),
            source_queue: self.source.clone().unwrap_or_default(),
            failed: self.failed,
            id: self.id.clone().unwrap_or_default(),
            fairness_key: self.fairness_key.clone().unwrap_or_default(),
            ordering_key: self.ordering_key.clone().unwrap_or_default(),
            source_sequences: Vec::new(),
        })
    }
}

/// The dead-letter queue in the settings of `queue`, which takes the place of the default one.
pub(super) fn named_dead_letter_queue(queue: &proto::Queue) -> Option<String> {
    Some(queue.settings.as_ref()?.dead_letter_queue.clone()).filter(|name| !name.is_empty())
}

/// The name of the default dead-letter queue, whether that queue exists or not.
pub(super) fn default_dead_letter_queue(queue: &proto::Queue) -> Option<String> {
    Some(queue.name.parse::<QueueName>().ok()?.default_dead_letter_queue()?.to_string())
}

/// Mentions the dead letters that went to the default dead-letter queue before `queue` named another, if
/// `selector` asks for dead letters. A scan covers only the current one.
pub(super) async fn warn_of_earlier_dead_letters(client: &Client, queue: &str, selector: &MessageSelector) {
    if !selector.failed && selector.source_queue != queue {
        return;
    }
    let Ok(source) = client.get_queue(queue).await else { return };
    let own = MessageSelector { source_queue: queue.to_owned(), ..MessageSelector::default() };
    if let Some(named) = named_dead_letter_queue(&source)
        && let Some(former) = default_dead_letter_queue(&source).filter(|name| *name != named)
        && may_match(client, &former, own).await.unwrap_or(false)
    {
        print_stderr(format_args!(
            "warning: the dead letters in {former} are left out, because {queue} now uses {named}; \
             `bbq peek {former} --failures` shows them, and `bbq redrive {former} --source {queue}` retries them"
        ));
    }
}

/// Says where the messages are that `selector` was probably meant for, after a command has found none.
pub(super) async fn hint_at_near_matches(client: &Client, queue: &str, selector: &MessageSelector) {
    use proto::MessageState::{Dead, Ready, Retrying, Unspecified};

    let is_any_failure = selector.failed && selector.state() == Unspecified;
    if is_any_failure || selector.state() == Retrying {
        let ready = MessageSelector { state: Ready.into(), failed: true, ..selector.clone() };
        if first_match(client, queue, ready).await.is_some() {
            print_stderr(format_args!(
                "failed messages whose backoff is over are ready, and wait their turn; \
                 `bbq peek {queue} --failed --state ready` lists them, and `bbq explain {queue}` says why they wait"
            ));
        }
    }
    if is_any_failure || selector.state() == Dead {
        let first = first_match(client, queue, MessageSelector::default()).await;
        let source = first.and_then(|peeked| peeked.dead_letter).map(|letter| letter.source_queue);
        if let Some(source) = source.filter(|source| source != queue) {
            print_stderr(format_args!(
                "the dead letters in {queue} count as ready there, and as dead in `bbq failures {source}`; \
                 `bbq redrive {queue}` retries them"
            ));
        } else if !selector.failed && selector.source_queue.is_empty() {
            print_stderr(format_args!(
                "add `--source {queue}` for the messages that have moved to the dead-letter queue"
            ));
        }
    }
}

/// The first match that one call finds. Errors are ignored, because it only serves a hint.
async fn first_match(
    client: &Client,
    queue: &str,
    selector: MessageSelector,
) -> Option<proto::PeekedMessage> {
    let first = PageRequest { size: 1, token: String::new() };
    client.peek_matching(queue, selector, first).await.ok()?.items.pop()
}

/// Whether `queue` has a match, or is too large for one call to rule that out.
pub(super) async fn may_match(client: &Client, queue: &str, selector: MessageSelector) -> Result<bool> {
    match client.peek_matching(queue, selector, PageRequest { size: 1, token: String::new() }).await {
        Ok(page) => Ok(!page.items.is_empty() || !page.next_page_token.is_empty()),
        Err(Error::NotFound(_) | Error::PermissionDenied(_)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// The action on the selected messages. A redrive with an empty `target` returns them to their sources.
pub(super) enum Action {
    Delete,
    Promote,
    Redrive { target: String, count: Option<u64>, body: Option<Bytes> },
}

/// The sum of an action's pages.
#[derive(Default)]
pub(super) struct Totals {
    /// The number of messages that were deleted, promoted or moved.
    pub(super) changed: u64,
    /// The number of backoffs that a redrive has ended.
    pub(super) promoted: u64,
    /// The queue that a redrive has scanned last. Empty if there is no dead-letter queue yet.
    pub(super) scanned_queue: String,
    skipped: BTreeMap<SkipReason, u64>,
    missing: Vec<u64>,
}

impl Action {
    pub(super) fn past_tense(&self) -> &'static str {
        match self {
            Self::Delete => "deleted",
            Self::Promote => "promoted",
            Self::Redrive { .. } => "moved",
        }
    }

    pub(super) async fn apply(
        &self,
        client: &Client,
        queue: &str,
        selector: &MessageSelector,
    ) -> Result<Totals> {
        // Drawn on standard error, if that is a terminal, and cleared when dropped.
        let spinner = ProgressBar::new_spinner();
        let mut totals = Totals::default();
        let mut page_token = String::new();
        loop {
            let page = self.apply_page(client, queue, selector, page_token, &mut totals).await;
            let progress = format!("{} {}", count_with_verb(totals.changed, "message"), self.past_tense());
            page_token = if totals.changed == 0 { page? } else { page.context(progress.clone())? };
            let is_enough =
                matches!(self, Self::Redrive { count: Some(count), .. } if totals.affected() >= *count);
            if page_token.is_empty() || is_enough {
                return Ok(totals);
            }
            spinner.set_message(progress);
        }
    }

    /// Makes one call, adds its result to `totals`, and returns the next page token.
    async fn apply_page(
        &self,
        client: &Client,
        queue: &str,
        selector: &MessageSelector,
        page_token: String,
        totals: &mut Totals,
    ) -> Result<String, Error> {
        let queue = queue.to_owned();
        let selector = Some(selector.clone());
        match self {
            Self::Delete => {
                let request = proto::DeleteMessagesRequest { queue, selector, page_token };
                let page = client.delete_messages(request).await?;
                totals.add(page.deleted, &page.missing, &[]);
                Ok(page.next_page_token)
            }
            Self::Promote => {
                let request = proto::PromoteMessagesRequest { queue, selector, page_token };
                let page = client.promote_messages(request).await?;
                totals.add(page.promoted, &page.missing, &page.skipped);
                Ok(page.next_page_token)
            }
            Self::Redrive { target, count, body } => {
                let target_queue = target.clone();
                let max_messages = count.map_or(0, |count| count - totals.affected());
                let request = proto::RedriveMessagesRequest {
                    queue,
                    selector,
                    page_token,
                    target_queue,
                    max_messages,
                    body: body.clone(),
                };
                let page = client.redrive_messages(request).await?;
                totals.add(page.moved, &page.missing, &page.skipped);
                totals.promoted += page.promoted;
                totals.scanned_queue = page.queue;
                Ok(page.next_page_token)
            }
        }
    }
}

impl Totals {
    fn add(&mut self, changed: u64, missing: &[u64], skipped: &[proto::SkippedMessages]) {
        self.changed += changed;
        self.missing.extend(missing);
        for entry in skipped {
            *self.skipped.entry(entry.reason()).or_default() += entry.count;
        }
    }

    /// The number of messages that count towards `--count`.
    pub(super) fn affected(&self) -> u64 {
        self.changed + self.promoted
    }

    pub(super) fn skipped_count(&self) -> u64 {
        self.skipped.values().sum()
    }

    /// Prints why messages were skipped, and fails if a listed one was not found. The command has `named` a queue.
    pub(super) fn report(&self, named: &str) -> Result<()> {
        let queue = if self.scanned_queue.is_empty() { named } else { self.scanned_queue.as_str() };
        if !self.skipped.is_empty() {
            print_stderr(format_args!("{} skipped:", count_with_verb(self.skipped_count(), "message")));
        }
        for (&reason, count) in &self.skipped {
            print_stderr(format_args!("  {count} {}", explain_skip(reason)));
        }
        if let Some(first) = self.missing.first() {
            let sequences = self.missing.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            // The dead-letter queue's message of that number can be another queue's job.
            let hint = if queue == named {
                format!("; `bbq explain {queue} {first}` says more")
            } else {
                String::new()
            };
            bail!("{queue} has no message {sequences} that matches{hint}");
        }
        Ok(())
    }
}

fn explain_skip(reason: SkipReason) -> &'static str {
    match reason {
        SkipReason::Leased => "taken by a consumer; try again when the lease has ended",
        SkipReason::NotDelayed => "neither scheduled nor retrying; a message that is ready waits its turn",
        SkipReason::QueueDelay => {
            "behind unselected messages, and the queue's delay ends in publish order; select those too, or \
             shorten it for all with `bbq queue update QUEUE --delay DURATION`"
        }
        SkipReason::IdConflict => {
            "because a newer or unfinished message has the same id; `bbq message show QUEUE ID` shows it"
        }
        SkipReason::NoSource => "published there directly; --target QUEUE moves them",
        SkipReason::SourceDeleted => {
            "from a queue that is gone; --target QUEUE moves them, or create it again"
        }
        SkipReason::DiskDamage => "destroyed by disk damage; publish them again, and delete them here",
        SkipReason::WouldExpire => {
            "delayed beyond the destination's time_to_live; raise that, or use `bbq message promote` first"
        }
        SkipReason::Unspecified => "for a reason that only a newer version of bbq knows",
    }
}
