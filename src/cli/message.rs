//! `bbq explain` and `bbq message delete|promote`: single messages of a queue.

use anyhow::{Context as _, Result};
use bbq_client::{Client, proto};
use clap::{Args, Subcommand};

use super::Global;
use super::argument::{attribute, whole};
use super::connection::with_client;
use super::inspect::{StateFlag, filter};
use super::output::Output;
use super::record::{counted, object, were};
use super::table::visible;
use super::terminal::tell;

#[derive(Debug, Args)]
pub(super) struct Explain {
    /// The queue
    queue: String,
    /// A message, by its number in the queue [default: the queue as a whole]
    #[arg(value_parser = whole::<u64>(1..=u64::MAX))]
    message: Option<u64>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Message {
    /// Delete messages in any state; a consumer that has one is told
    Delete(SelectionArgs),
    /// Make delayed messages ready now
    Promote(SelectionArgs),
}

/// The messages to act on.
#[derive(Debug, Args)]
pub(super) struct SelectionArgs {
    /// The queue
    queue: String,
    /// The messages, by their numbers in the queue
    #[arg(value_name = "MESSAGE", value_parser = whole::<u64>(1..=u64::MAX), conflicts_with_all = ["state", "attributes"])]
    messages: Vec<u64>,
    /// All messages in this state
    #[arg(long, value_enum)]
    state: Option<StateFlag>,
    /// All messages that have this attribute; may be given several times
    #[arg(long = "attr", value_name = "KEY=VALUE", value_parser = attribute)]
    attributes: Vec<(String, String)>,
}

/// The result of acting on one page of the queue's messages.
struct MessageAction {
    messages: u64,
    next_page_token: String,
}

impl Explain {
    pub(super) async fn run(self, global: &Global) -> Result<()> {
        with_client(global, async |client| {
            let answer = client.explain_delivery(&self.queue, self.message.unwrap_or_default()).await?;
            let blocked_reason =
                answer.blocked_reason().as_str_name().trim_start_matches("BLOCKED_REASON_").to_lowercase();
            let blocked_reason =
                if blocked_reason == "unspecified" { "none".to_owned() } else { blocked_reason };
            let proto::ExplainDeliveryResponse { explanation, advice, .. } = answer;
            let json = object([
                ("blocked_reason", blocked_reason.into()),
                ("explanation", explanation.clone().into()),
                ("advice", advice.clone().into()),
            ]);
            // Names in it are those that consumers gave themselves.
            let (explanation, advice) = (visible(&explanation), visible(&advice));
            let text = if advice.is_empty() { explanation } else { format!("{explanation}\n{advice}") };
            Output::new(global).record(text, &json.into())
        })
        .await
    }
}

impl Message {
    pub(super) async fn run(self, global: &Global) -> Result<()> {
        with_client(global, async |client| {
            let (chosen, done, verb) = match self {
                Self::Delete(chosen) => {
                    let done = chosen.each_part(async |part| delete(&client, part).await).await?;
                    (chosen, done, "deleted")
                }
                Self::Promote(chosen) => {
                    let done = chosen.each_part(async |part| promote(&client, part).await).await?;
                    (chosen, done, "promoted")
                }
            };
            tell_of_rest(&chosen.queue, &chosen.messages, done);
            let key = verb.replace(' ', "_");
            let json = object([("queue", chosen.queue.as_str().into()), (&*key, done.into())]);
            Output::new(global).record(format!("{} {verb}", counted(done, "message")), &json.into())
        })
        .await
    }
}

/// Says so if some of the named messages were left alone.
pub(super) fn tell_of_rest(queue: &str, named: &[u64], done: u64) {
    if done < named.len() as u64 {
        tell(format_args!(
            "not all were there and in the right state; `bbq explain {queue} MESSAGE` says where one is"
        ));
    }
}

impl SelectionArgs {
    /// Goes through the queue, or once through those that are named; how many messages were concerned.
    async fn each_part(
        &self,
        act: impl AsyncFn(proto::DeleteMessagesRequest) -> Result<MessageAction>,
    ) -> Result<u64> {
        let by_filter = self.messages.is_empty();
        let mut request = proto::DeleteMessagesRequest {
            queue: self.queue.clone(),
            sequences: self.messages.clone(),
            filter: by_filter.then(|| filter(self.state, self.attributes.clone())),
            page_token: String::new(),
        };
        let mut done = 0;
        loop {
            let part = act(request.clone()).await;
            let part = if done == 0 {
                part?
            } else {
                part.with_context(|| format!("{} done", were(done, "message")))?
            };
            done += part.messages;
            request.page_token = part.next_page_token;
            if request.page_token.is_empty() {
                return Ok(done);
            }
        }
    }
}

async fn delete(client: &Client, request: proto::DeleteMessagesRequest) -> Result<MessageAction> {
    let proto::DeleteMessagesResponse { deleted, next_page_token } = client.delete_messages(request).await?;
    Ok(MessageAction { messages: deleted, next_page_token })
}

async fn promote(client: &Client, request: proto::DeleteMessagesRequest) -> Result<MessageAction> {
    let proto::DeleteMessagesRequest { queue, sequences, filter, page_token } = request;
    let request = proto::PromoteMessagesRequest { queue, sequences, filter, page_token };
    let proto::PromoteMessagesResponse { promoted, next_page_token } =
        client.promote_messages(request).await?;
    Ok(MessageAction { messages: promoted, next_page_token })
}
