//! `bbq message show|cancel`: commands for messages that were published with an id.
//!
//! A `show` that waits tells by its exit code how the message has ended. Those codes differ from that of an
//! error, so a script can tell a failed job from a server that is down.

use std::time::Duration;

use anyhow::{Result, bail};
use bbq_client::{CancelResult, Cancellation, Client, DropReason, JobState, MessageStatus, proto};
use bbq_types::notation::duration;
use clap::{ArgGroup, Args, Subcommand};
use serde_json::{Map, Value};

use crate::connection::with_client;
use crate::global_args::GlobalArgs;
use crate::holds::group_text;
use crate::inspect::{earlier_errors_json, preview, summary};
use crate::output::{Output, escape, escape_lines, print_stderr};
use crate::record::{
    bytes_json, enum_name, field_line, format_duration, format_timestamp, json_object, message_json,
    text_json,
};

/// The exit code if the awaited message has finished without succeeding.
const EXIT_NOT_SUCCEEDED: i32 = 4;
/// The exit code if the awaited message is unfinished at the timeout.
const EXIT_UNFINISHED: i32 = 5;

#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Show the state, progress and result of a message with an id, or wait for it to finish
    ///
    /// With --wait or --watch, the exit code is 0 if the message has succeeded, 4 if it has finished in another
    /// way, and 5 if it is unfinished at the --timeout.
    #[command(visible_alias = "get")]
    Show(ShowArgs),
    /// Remove a waiting message with an id, or ask its worker to stop; fails if it has finished otherwise
    Cancel {
        /// The queue
        queue: String,
        /// The id that the message was published with
        id: String,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("waiting"))]
pub struct ShowArgs {
    /// The queue
    queue: String,
    /// The id that the message was published with
    id: String,
    /// Wait until the message has finished
    #[arg(long, group = "waiting")]
    wait: bool,
    /// Like --wait, and print a line for each change, such as a progress
    #[arg(long, group = "waiting")]
    watch: bool,
    /// Also show the body, attributes and keys while the message exists, in its queue or as a dead letter
    #[arg(long, conflicts_with = "watch")]
    body: bool,
    /// How long to wait or watch [default: no limit]
    #[arg(long, value_name = "DURATION", requires = "waiting", value_parser = duration,
        allow_hyphen_values = true)]
    timeout: Option<Duration>,
}

impl JobCommand {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        match self {
            Self::Show(args) => args.run(global).await,
            Self::Cancel { queue, id } => {
                with_client(global, async |client| cancel(&client, &queue, &id, global).await).await
            }
        }
    }
}

impl ShowArgs {
    async fn run(self, global: &GlobalArgs) -> Result<()> {
        let mut last = MessageStatus::default();
        with_client(global, async |client| {
            let mut output = Output::new(global);
            last = self.follow(&client, &mut output).await?;
            if self.watch {
                return Ok(());
            }
            let mut extra = Map::new();
            if self.body {
                (last, extra) = self.read_message(&client).await?;
            }
            let mut json = status_json(&last);
            extra.retain(|key, _| !json.contains_key(key));
            let lines = extra.iter().map(|(key, value)| escape_lines(&field_line(key, value)));
            let text = std::iter::once(status_text(&last)).chain(lines).collect::<Vec<_>>().join("\n");
            json.append(&mut extra);
            output.print_result(text, &json.into())
        })
        .await?;
        if !(self.wait || self.watch) || last.state() == JobState::Succeeded {
            return Ok(());
        }
        let id = escape(&self.id);
        if last.is_finished() {
            print_stderr(format_args!("message {id} has not succeeded: it is {}", state_text(&last)));
            std::process::exit(EXIT_NOT_SUCCEEDED);
        }
        let timeout = format_duration(self.timeout.unwrap_or_default());
        print_stderr(format_args!("message {id} is still {} after {timeout}", state_text(&last)));
        std::process::exit(EXIT_UNFINISHED)
    }

    /// The current status, and the fields that `--body` adds to it.
    async fn read_message(&self, client: &Client) -> Result<(MessageStatus, Map<String, Value>)> {
        let response = client.inspect_message(&self.queue, &self.id).await?;
        let mut fields = json_object([
            ("dead_letter_queue", text_json(&response.dead_letter_queue)),
            ("dead_letter_sequence", Some(response.dead_letter_sequence).filter(|&it| it > 0).into()),
        ]);
        match response.message {
            Some(message) => fields.append(&mut message_json(&message)),
            None => print_stderr("the message itself no longer exists; only its outcome is kept"),
        }
        Ok((response.status, fields))
    }

    /// Waits as the flags say, and returns the last status. With `--watch`, prints each.
    async fn follow(&self, client: &Client, output: &mut Output) -> Result<MessageStatus> {
        let timeout = tokio::time::sleep(self.timeout.unwrap_or(Duration::MAX));
        tokio::pin!(timeout);
        let mut watch = client.watch_message(&self.queue, &self.id);
        let mut status = watch.next().await?.unwrap_or_default();
        if !(self.wait || self.watch) {
            return Ok(status);
        }
        loop {
            if self.watch {
                output.print_result(change_text(&status), &status_json(&status).into())?;
            }
            let next = tokio::select! {
                next = watch.next() => next?,
                () = &mut timeout => None,
            };
            let Some(next) = next else { break };
            status = next;
        }
        Ok(status)
    }
}

async fn cancel(client: &Client, queue: &str, id: &str, global: &GlobalArgs) -> Result<()> {
    let Cancellation { result, status } = client.cancel_message(queue, id).await?;
    let mut json = status_json(&status);
    json.insert("cancel_result".to_owned(), enum_name(result.as_str_name(), "CANCEL_RESULT_").into());
    let mut output = Output::new(global);
    let text = match result {
        CancelResult::Cancelled => "is cancelled",
        CancelResult::Requested => "is running; its worker was asked to stop, but it can still succeed",
        CancelResult::Unspecified => "got the request, with a result that only a newer version of bbq knows",
        CancelResult::TooLate => {
            output.print_if_json(&json.into())?;
            bail!("it is too late to cancel message {id}: it has finished as {}", state_text(&status));
        }
    };
    output.print_result(format_args!("message {} {text}", escape(id)), &json.into())
}

fn state_name(status: &MessageStatus) -> String {
    enum_name(status.state().as_str_name(), "JOB_STATE_")
}

fn drop_reason_name(status: &MessageStatus) -> Option<String> {
    let reason = status.drop_reason();
    (reason != DropReason::Unspecified).then(|| enum_name(reason.as_str_name(), "DROP_REASON_"))
}

/// The state for a person, such as `dropped (purged)`.
pub(super) fn state_text(status: &MessageStatus) -> String {
    let state = state_name(status);
    match drop_reason_name(status) {
        None if status.cancel_requested => format!("{state} (cancel requested)"),
        None => state,
        Some(reason) => format!("{state} ({reason})"),
    }
}

/// The fields of a status in the order of `show`. Those that are unset are null.
fn status_fields(status: &MessageStatus) -> [(&'static str, Value); 17] {
    let bytes = |keys: [&'static str; 2], bytes: &[u8]| match bytes {
        [] => (keys[0], Value::Null),
        _ => bytes_json(keys, bytes),
    };
    [
        ("id", status.id.as_str().into()),
        ("kind", text_json(&status.kind)),
        ("state", state_name(status).into()),
        ("pause", status.pause.as_ref().map(pause_json).into()),
        ("cancel_requested", status.cancel_requested.then_some(true).into()),
        ("drop_reason", drop_reason_name(status).into()),
        ("sequence", status.sequence.into()),
        ("attempts", status.attempts.into()),
        ("published_at", format_timestamp(status.published_at).into()),
        ("ready_at", format_timestamp(status.ready_at).into()),
        ("started_at", format_timestamp(status.started_at).into()),
        ("finished_at", format_timestamp(status.finished_at).into()),
        ("earlier_errors", earlier_errors_json(&status.earlier_errors)),
        ("last_error", text_json(&status.last_error)),
        bytes(["progress", "progress_base64"], &status.progress),
        bytes(["result", "result_base64"], &status.result),
        ("result_dropped", status.result_dropped.then_some(true).into()),
    ]
}

pub(super) fn status_json(status: &MessageStatus) -> Map<String, Value> {
    json_object(status_fields(status))
}

fn pause_json(pause: &proto::Pause) -> Map<String, Value> {
    json_object([
        ("kind", text_json(&pause.kind)),
        ("fairness_key", text_json(&pause.fairness_key)),
        ("paused_at", format_timestamp(pause.paused_at).into()),
        ("paused_until", format_timestamp(pause.paused_until).into()),
    ])
}

fn pause_text(pause: &proto::Pause) -> String {
    let until = format_timestamp(pause.paused_until).map_or_default(|until| format!(" until {until}"));
    format!("{} is paused{until}", group_text(&pause.kind, &pause.fairness_key))
}

fn status_text(status: &MessageStatus) -> String {
    let mut lines = Vec::new();
    for (key, value) in status_fields(status).into_iter().filter(|(_, value)| !value.is_null()) {
        match (key, &status.pause) {
            ("pause", Some(pause)) => lines.push(field_line(key, &pause_text(pause).into())),
            ("earlier_errors", _) => {
                for proto::EarlierError { error, failed_at } in &status.earlier_errors {
                    let at = format_timestamp(*failed_at).unwrap_or_default();
                    lines.push(field_line("earlier_error", &format!("{at} {error}").into()));
                }
            }
            _ => lines.push(field_line(key, &value)),
        }
    }
    lines.iter().map(|line| escape_lines(line)).collect::<Vec<_>>().join("\n")
}

/// One line of `--watch`: the state, and what there is to say in it.
fn change_text(status: &MessageStatus) -> String {
    let detail = match status.state() {
        JobState::Running => preview(&status.progress),
        JobState::Succeeded => preview(&status.result),
        JobState::Retrying | JobState::Dead => summary(&status.last_error),
        _ => String::new(),
    };
    let until = format_timestamp(status.ready_at).map_or_default(|at| format!(", ready at {at}"));
    let separator = if detail.is_empty() { "" } else { ": " };
    let pause = status.pause.as_ref().map_or_default(|pause| format!(" ({})", pause_text(pause)));
    escape(&format!("{}{pause}{until}{separator}{detail}", state_text(status)))
}
