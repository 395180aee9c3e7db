//! `bbq explain` and `bbq message delete|promote`: commands for individual messages. Those that take an id
//! are in `job`.
//!
//! Messages are selected by sequence number or by a filter. A filter is applied page by page, so a failure
//! can leave it partly applied; the error then says how many messages were affected.
//!
//! A filter that matches nothing is not an error. A listed message that is missing is one, because it may have
//! been processed.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail};
use bbq_client::{Client, proto};
use clap::{Args, Subcommand};

use super::GlobalArgs;
use super::argument::{attribute, check_one_value_per_key, integer};
use super::connection::with_client;
use super::inspect::{StateFlag, message_filter};
use super::job::JobCommand;
use super::output::{Output, escape, escape_lines, print_stderr};
use super::record::{count_with_noun, count_with_verb, json_object};

#[derive(Debug, Args)]
pub struct Explain {
    /// The queue; omit it with --topic
    #[arg(required_unless_present = "topic", conflicts_with_all = ["topic", "routing_key", "attributes"])]
    queue: Option<String>,
    /// The message's sequence number [default: the whole queue]
    #[arg(value_parser = integer::<u64>(1..=u64::MAX))]
    message: Option<u64>,
    /// Explain where this topic would route a message; nothing is published
    #[arg(long)]
    topic: Option<String>,
    /// The routing key of that message
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    routing_key: String,
    /// An attribute of that message; may be repeated
    #[arg(long = "attr", visible_alias = "attribute", value_name = "KEY=VALUE", value_parser = attribute)]
    attributes: Vec<(String, String)>,
}

#[derive(Debug, Subcommand)]
pub enum MessageCommand {
    #[command(flatten)]
    ById(JobCommand),
    #[command(flatten)]
    BySelection(SelectionCommand),
}

#[derive(Debug, Subcommand)]
pub enum SelectionCommand {
    /// Delete messages in any state; if a message is leased, its consumer is notified
    Delete(SelectionArgs),
    /// Make scheduled and retrying messages ready now
    Promote(SelectionArgs),
}

/// The messages to act on.
#[derive(Debug, Args)]
pub struct SelectionArgs {
    /// The queue
    queue: String,
    /// The messages' sequence numbers
    #[arg(value_name = "MESSAGE", value_parser = integer::<u64>(1..=u64::MAX),
        conflicts_with_all = ["state", "attributes"])]
    messages: Vec<u64>,
    /// All messages in this state
    #[arg(long, value_enum)]
    state: Option<StateFlag>,
    /// All messages with this attribute; may be repeated
    #[arg(long = "attr", value_name = "KEY=VALUE", value_parser = attribute)]
    attributes: Vec<(String, String)>,
}

/// The result of acting on one or all pages of the queue's messages.
struct PageResult {
    affected_count: u64,
    /// The listed messages that are not in the queue.
    missing: Vec<u64>,
    next_page_token: String,
}

impl Explain {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        check_one_value_per_key("--attr", &self.attributes)?;
        with_client(global, async |client| {
            let response = match &self.topic {
                Some(topic) => {
                    let attributes = self.attributes.iter().cloned().collect();
                    client.explain_routing(topic, &self.routing_key, attributes).await?
                }
                None => {
                    let queue = self.queue.as_deref().unwrap_or_default();
                    client.explain_delivery(queue, self.message.unwrap_or_default()).await?
                }
            };
            let blocked_reason =
                response.blocked_reason().as_str_name().trim_start_matches("BLOCKED_REASON_").to_lowercase();
            let blocked_reason =
                if blocked_reason == "unspecified" { "none".to_owned() } else { blocked_reason };
            let proto::ExplainDeliveryResponse { explanation, advice, .. } = response;
            let json = json_object([
                ("blocked_reason", blocked_reason.into()),
                ("explanation", explanation.clone().into()),
                ("advice", advice.clone().into()),
            ]);
            // The text can contain consumer names, which are untrusted.
            let explanation = escape_lines(&explanation);
            let advice = escape(&advice);
            let text = if advice.is_empty() { explanation } else { format!("{explanation}\n{advice}") };
            Output::new(global).print_result(text, &json.into())
        })
        .await
    }
}

impl MessageCommand {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        match self {
            Self::ById(command) => command.run(global).await,
            Self::BySelection(command) => command.run(global).await,
        }
    }
}

impl SelectionCommand {
    async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client| {
            let (selection, result, verb) = match &self {
                Self::Delete(selection) => (
                    selection,
                    selection.for_each_page(async |page| delete(&client, page).await).await?,
                    "deleted",
                ),
                Self::Promote(selection) => (
                    selection,
                    selection.for_each_page(async |page| promote(&client, page).await).await?,
                    "promoted",
                ),
            };
            let PageResult { affected_count: affected, missing, .. } = result;
            let queue = &selection.queue;
            let json = json_object([("queue", queue.as_str().into()), (verb, affected.into())]);
            Output::new(global)
                .print_result(format!("{} {verb}", count_with_noun(affected, "message")), &json.into())?;
            let found =
                selection.messages.iter().collect::<BTreeSet<_>>().len().saturating_sub(missing.len());
            let unaffected = (found as u64).saturating_sub(affected);
            let is_unmatched = selection.messages.is_empty() && affected == 0;
            match &self {
                Self::Delete(_) if is_unmatched => {
                    print_stderr(format_args!("no message of {queue} matches"));
                }
                Self::Promote(_) if is_unmatched => {
                    print_stderr(format_args!("no scheduled or retrying message of {queue} matches"));
                }
                Self::Delete(_) if unaffected > 0 => {
                    bail!("{} left {queue} before the deletion", count_with_noun(unaffected, "message"));
                }
                Self::Promote(_) if unaffected > 0 => print_stderr(format_args!(
                    "{} neither scheduled nor retrying",
                    count_with_verb(unaffected, "message")
                )),
                Self::Delete(_) | Self::Promote(_) => {}
            }
            if let Some(first) = missing.first() {
                let sequences: Vec<_> = missing.iter().map(u64::to_string).collect();
                bail!(
                    "{queue} has no message {}; `bbq explain {queue} {first}` says what is known",
                    sequences.join(", ")
                );
            }
            Ok(())
        })
        .await
    }
}

impl SelectionArgs {
    /// Calls `process_page` for each page of the selection, and adds up the affected messages.
    async fn for_each_page(
        &self,
        process_page: impl AsyncFn(proto::DeleteMessagesRequest) -> Result<PageResult>,
    ) -> Result<PageResult> {
        check_one_value_per_key("--attr", &self.attributes)?;
        let by_filter = self.messages.is_empty();
        let mut request = proto::DeleteMessagesRequest {
            queue: self.queue.clone(),
            sequences: self.messages.clone(),
            filter: by_filter.then(|| message_filter(self.state, self.attributes.clone())),
            page_token: String::new(),
        };
        let mut affected = 0;
        loop {
            let page = process_page(request.clone()).await;
            let page = if affected == 0 {
                page?
            } else {
                page.with_context(|| {
                    format!("{} processed before this error", count_with_verb(affected, "message"))
                })?
            };
            affected += page.affected_count;
            if page.next_page_token.is_empty() {
                return Ok(PageResult { affected_count: affected, ..page });
            }
            request.page_token = page.next_page_token;
        }
    }
}

async fn delete(client: &Client, request: proto::DeleteMessagesRequest) -> Result<PageResult> {
    let proto::DeleteMessagesResponse { deleted, missing, next_page_token } =
        client.delete_messages(request).await?;
    Ok(PageResult { affected_count: deleted, missing, next_page_token })
}

async fn promote(client: &Client, request: proto::DeleteMessagesRequest) -> Result<PageResult> {
    let proto::DeleteMessagesRequest { queue, sequences, filter, page_token } = request;
    let request = proto::PromoteMessagesRequest { queue, sequences, filter, page_token };
    let proto::PromoteMessagesResponse { promoted, missing, next_page_token } =
        client.promote_messages(request).await?;
    Ok(PageResult { affected_count: promoted, missing, next_page_token })
}
