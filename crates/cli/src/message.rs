//! `bbq explain` and `bbq message delete|promote`: commands for individual messages. Those that take an id
//! are in `job`.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use bbq_client::Client;
use bbq_client::proto::{self, BlockedReason, JobState};
use clap::{Args, Subcommand};

use crate::argument::{attribute, check_one_value_per_key, parse_integer};
use crate::connection::with_client;
use crate::deletion::Consent;
use crate::failures::warn_of_hidden_dead_letters;
use crate::global_args::GlobalArgs;
use crate::job::{JobCommand, state_text};
use crate::numbers::{self, check_unambiguous};
use crate::output::{Output, escape, escape_lines, print_stderr};
use crate::record::{count_with_noun, json_object};
use crate::selector::{Action, SelectorArgs, hint_at_near_matches, warn_of_earlier_dead_letters};

#[derive(Debug, Args)]
pub struct Explain {
    /// The queue; omit it with --topic
    #[arg(required_unless_present = "topic", conflicts_with_all = ["topic", "routing_key", "attributes"])]
    queue: Option<String>,
    /// The message's sequence number [default: the whole queue]
    #[arg(value_parser = sequence)]
    message: Option<u64>,
    /// The id that the message was published with, in place of its sequence number
    #[arg(long, conflicts_with_all = ["message", "topic"])]
    id: Option<String>,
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
    Delete {
        #[command(flatten)]
        selection: SelectionArgs,
        #[command(flatten)]
        consent: Consent,
    },
    /// Make scheduled and retrying messages ready now
    Promote(SelectionArgs),
}

/// The messages to act on.
#[derive(Debug, Args)]
pub struct SelectionArgs {
    /// The queue
    queue: String,
    #[command(flatten)]
    selector: SelectorArgs,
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
                    match &self.id {
                        Some(id) => explain_job(&client, queue, id).await?,
                        None => client.explain_delivery(queue, self.message.unwrap_or_default()).await?,
                    }
                }
            };
            let blocked_reason =
                response.blocked_reason().as_str_name().trim_start_matches("BLOCKED_REASON_").to_lowercase();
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

fn sequence(text: &str) -> Result<u64, String> {
    parse_integer(text, &(1..=u64::MAX)).map_err(|problem| format!("{problem}, or pass a job's id with --id"))
}

/// Explains the newest message with `id`. If the message has left the queue, only its outcome tells how.
async fn explain_job(client: &Client, queue: &str, id: &str) -> Result<proto::ExplainDeliveryResponse> {
    let status = client.get_message(queue, id).await?;
    let mut response = client.explain_delivery(queue, status.sequence).await?;
    if response.blocked_reason() != BlockedReason::Gone || !status.is_finished() {
        return Ok(response);
    }
    response.explanation = format!("The job has finished, and its state is {}.", state_text(&status));
    response.advice.clear();
    if status.state() == JobState::Dead {
        let error = status.last_error.lines().next().unwrap_or_default();
        response.explanation = format!("{} The last error was {error:?}.", response.explanation);
        response.advice = format!("`bbq redrive {queue}` with the same --id retries the job.");
    }
    Ok(response)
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
        let (action, command, SelectionArgs { queue, selector }, consent) = match self {
            Self::Delete { selection, consent } => {
                (Action::Delete, "message delete", selection, Some(consent))
            }
            Self::Promote(selection) => (Action::Promote, "message promote", selection, None),
        };
        let selector = selector.to_proto()?;
        check_unambiguous(&selector, &queue, command)?;
        with_client(global, async |client| {
            let selector = numbers::resolve(&client, &queue, selector.clone()).await?;
            if selector.failed {
                warn_of_hidden_dead_letters(&client, &queue).await;
            }
            warn_of_earlier_dead_letters(&client, &queue, &selector).await;
            if let Some(consent) = consent {
                consent.confirm_selection(&client, &queue, &selector).await?;
            }
            let totals = action.apply(&client, &queue, &selector).await?;
            let verb = action.past_tense();
            let json = json_object([("queue", queue.as_str().into()), (verb, totals.changed.into())]);
            let text = format!("{} {verb}", count_with_noun(totals.changed, "message"));
            Output::new(global).print_result(text, &json.into())?;
            totals.report(&queue)?;
            let listed = selector.sequences.iter().collect::<BTreeSet<_>>().len() as u64;
            if matches!(action, Action::Delete) && totals.changed < listed {
                let gone = count_with_noun(listed - totals.changed, "message");
                bail!("{gone} left {queue} before the deletion");
            }
            if totals.changed + totals.skipped_count() == 0 {
                print_stderr(format_args!("no message of {queue} matches"));
                hint_at_near_matches(&client, &queue, &selector).await;
            }
            if totals.skipped_count() > 0 {
                bail!("{} could not be {verb}", count_with_noun(totals.skipped_count(), "message"));
            }
            Ok(())
        })
        .await
    }
}
