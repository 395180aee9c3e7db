//! `bbq failures QUEUE`: shows a queue's failed messages grouped by error, and retries or deletes them.
//!
//! A failed message waits for a retry in the queue, or is a dead letter in its dead-letter queue. The same
//! flags select what is shown and what is changed, so a listing previews `--retry` and `--delete`.

use anyhow::{Result, ensure};
use bbq_client::{Client, Error, MessageSelector, PageRequest, proto};
use clap::Args;
use serde_json::{Value, json};

use crate::connection::with_client;
use crate::deletion::Consent;
use crate::global_args::GlobalArgs;
use crate::inspect::{earlier_errors_json, earlier_errors_text, failure_json, failure_origin, preview};
use crate::numbers::{self, check_unambiguous};
use crate::output::Column::{self, Number, Text};
use crate::output::{Output, escape, escape_lines, print_stderr};
use crate::record::{
    bytes_json, count_with_noun, count_with_verb, format_timestamp, json_object, message_label, text_json,
};
use crate::selector::{Action, SelectorArgs, hint_at_near_matches, warn_of_earlier_dead_letters};

const COLUMNS: [Column; 6] = [
    Text("GROUP"),
    Number("RETRYING"),
    Number("DEAD"),
    Text("LAST FAILED"),
    Text("LAST KIND"),
    Text("ERROR"),
];

#[derive(Debug, Args)]
pub struct Failures {
    /// The queue in which the messages failed
    queue: String,
    #[command(flatten)]
    selector: SelectorArgs,
    /// Retry the messages now: end their backoff, or move them back from the dead-letter queue
    #[arg(long, conflicts_with = "delete")]
    retry: bool,
    /// Delete the messages that a flag such as --group selects; on a terminal, ask first
    #[arg(long, requires = "selector")]
    delete: bool,
    #[command(flatten)]
    consent: Consent,
}

impl Failures {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let mut output = Output::new(global);
        with_client(global, async |client| {
            warn_of_hidden_dead_letters(&client, &self.queue).await;
            let selector = numbers::resolve(&client, &self.queue, self.selector()?).await?;
            warn_of_earlier_dead_letters(&client, &self.queue, &selector).await;
            if self.retry {
                self.retry(&client, &selector, &mut output).await
            } else if self.delete {
                self.delete(&client, &selector, &mut output).await
            } else {
                self.list(&client, &selector, &mut output).await
            }
        })
        .await
    }

    fn selector(&self) -> Result<MessageSelector> {
        let selector = MessageSelector { failed: true, ..self.selector.to_proto()? };
        let command = if self.retry {
            "redrive --failed"
        } else if self.delete {
            "message delete"
        } else {
            "peek --failures"
        };
        check_unambiguous(&selector, &self.queue, command)?;
        Ok(selector)
    }

    fn selects_all(&self) -> bool {
        self.selector.to_proto().is_ok_and(|selector| selector == MessageSelector::default())
    }

    async fn list(&self, client: &Client, selector: &MessageSelector, output: &mut Output) -> Result<()> {
        let queue = &self.queue;
        let groups = client.failures(queue, selector.clone()).await?.groups;
        if let [group] = groups.as_slice()
            && group.id == selector.group_id
        {
            return output.print_result(group_text(group), &group_json(group));
        }
        let rows: Vec<_> = groups.iter().map(|group| (table_cells(group), group_json(group))).collect();
        let empty_hint = if let Some(source) = self.dead_letter_source(client, &groups).await {
            format!("{queue} holds the dead letters of {source}; `bbq failures {source}` groups them")
        } else if self.selects_all() {
            format!("{queue} has no failed messages")
        } else {
            format!("no failed message of {queue} matches; `bbq failures {queue}` shows all")
        };
        output.print_table(COLUMNS, &rows, &empty_hint)?;
        if rows.is_empty() && !self.selects_all() && !output.is_json() {
            hint_at_near_matches(client, &self.queue, selector).await;
        }
        if !rows.is_empty() && !output.is_json() {
            print_stderr("--group ID shows a group's messages; add --retry or --delete to act on them");
        }
        Ok(())
    }

    /// The queue whose dead letters this one holds, if that explains why `groups` is empty.
    async fn dead_letter_source(&self, client: &Client, groups: &[proto::FailureGroup]) -> Option<String> {
        if !groups.is_empty() {
            return None;
        }
        Some(peek_first(client, &self.queue).await.ok()??.dead_letter?.source_queue)
    }

    async fn retry(&self, client: &Client, selector: &MessageSelector, output: &mut Output) -> Result<()> {
        let action = Action::Redrive { target: String::new(), count: None, body: None };
        let totals = action.apply(client, &self.queue, selector).await?;
        let promoted = totals.promoted;
        let redriven = totals.changed;
        let text = format!(
            "{} retried: {promoted} waiting for a retry, {}",
            count_with_noun(promoted + redriven, "message"),
            count_with_noun(redriven, "dead letter")
        );
        let skipped = totals.skipped_count();
        if promoted + redriven + skipped == 0 {
            self.explain_no_effect("waits for a backoff or is a dead letter that can be redriven");
            hint_at_near_matches(client, &self.queue, selector).await;
        }
        output
            .print_result(text, &json!({"queue": self.queue, "promoted": promoted, "redriven": redriven}))?;
        totals.report(&self.queue)?;
        ensure!(skipped == 0, "{} not retried", count_with_verb(skipped, "message"));
        Ok(())
    }

    async fn delete(&self, client: &Client, selector: &MessageSelector, output: &mut Output) -> Result<()> {
        self.consent.confirm_selection(client, &self.queue, selector).await?;
        let totals = Action::Delete.apply(client, &self.queue, selector).await?;
        let deleted = totals.changed;
        if deleted == 0 {
            self.explain_no_effect("has failed");
            hint_at_near_matches(client, &self.queue, selector).await;
        }
        let json = json!({"queue": self.queue, "deleted": deleted});
        output.print_result(format_args!("{} deleted", count_with_noun(deleted, "message")), &json)?;
        totals.report(&self.queue)
    }

    /// Says that no selected message meets the `condition` of a retry or a deletion.
    fn explain_no_effect(&self, condition: &str) {
        let queue = &self.queue;
        let matching = if self.selects_all() { "" } else { "matching " };
        print_stderr(format_args!(
            "no {matching}message of {queue} {condition}; `bbq failures {queue}` shows the failed ones"
        ));
    }
}

/// A scan of failed messages leaves out the dead letters in a queue that the token's grants don't cover.
pub(super) async fn warn_of_hidden_dead_letters(client: &Client, queue: &str) {
    let settings = client.get_queue(queue).await.ok().and_then(|queue| queue.settings);
    if let Some(name) = settings.map(|it| it.dead_letter_queue).filter(|name| !name.is_empty())
        && let Err(Error::PermissionDenied(_)) = peek_first(client, &name).await
    {
        print_stderr(format_args!(
            "warning: the dead letters are left out: the grants of your token don't cover {name}"
        ));
    }
}

pub(super) async fn peek_first(client: &Client, queue: &str) -> Result<Option<proto::PeekedMessage>, Error> {
    let first = PageRequest { size: 1, ..PageRequest::default() };
    Ok(client.peek(queue, proto::MessageState::Unspecified, first).await?.items.pop())
}

fn table_cells(group: &proto::FailureGroup) -> [String; 6] {
    let last_failure = group.examples.first().and_then(|example| example.failure.as_ref());
    [
        group.id.clone(),
        group.retrying.to_string(),
        group.dead.to_string(),
        last_failure.and_then(|failure| format_timestamp(failure.failed_at)).unwrap_or_default(),
        group.examples.first().map_or_default(|example| example.kind.clone()),
        group.summary.clone(),
    ]
}

fn group_text(group: &proto::FailureGroup) -> String {
    let proto::FailureGroup { id, summary, retrying, dead, examples, .. } = group;
    let mut heading = format!("group {id}: {}\n{retrying} retrying, {dead} dead", escape(summary));
    if (examples.len() as u64) < retrying + dead {
        heading += &format!("; the latest {} follow", examples.len());
    }
    std::iter::once(heading).chain(examples.iter().map(example_text)).collect::<Vec<_>>().join("\n\n")
}

fn example_text(example: &proto::FailedMessage) -> String {
    let state = match format_timestamp(example.retry_at) {
        _ if example.dead => "a dead letter".to_owned(),
        _ if example.failure.as_ref().is_some_and(|failure| failure.unhandled) => {
            "waits for a worker that can run it".to_owned()
        }
        Some(at) => format!("retries at {at}"),
        None => "is due for a retry".to_owned(),
    };
    let failure = example.failure.clone().unwrap_or_default();
    format!(
        "{} of {}: {state}, after {}\n  body: {}{}\n  failed ({}):\n    {}",
        message_label(example.sequence, &example.kind, &example.id),
        example.queue,
        count_with_noun(example.attempts, "attempt"),
        preview(whole_characters(&example.body_prefix)),
        earlier_errors_text(&example.earlier_errors),
        failure_origin(&failure),
        escape_lines(&failure.error)
    )
}

/// Removes the part of a UTF-8 character in which a prefix of a text may end.
fn whole_characters(prefix: &[u8]) -> &[u8] {
    match std::str::from_utf8(prefix) {
        Err(error) if error.error_len().is_none() => &prefix[..error.valid_up_to()],
        Ok(_) | Err(_) => prefix,
    }
}

fn group_json(group: &proto::FailureGroup) -> Value {
    let example = |example: &proto::FailedMessage| {
        json_object([
            ("queue", example.queue.as_str().into()),
            ("sequence", example.sequence.into()),
            ("kind", text_json(&example.kind)),
            ("id", text_json(&example.id)),
            ("dead", example.dead.into()),
            ("attempts", example.attempts.into()),
            ("failure", example.failure.as_ref().map(failure_json).into()),
            ("earlier_errors", earlier_errors_json(&example.earlier_errors)),
            ("retry_at", format_timestamp(example.retry_at).into()),
            bytes_json(["body_prefix", "body_prefix_base64"], &example.body_prefix),
        ])
    };
    let examples: Vec<_> = group.examples.iter().map(example).collect();
    json!({
        "id": group.id, "summary": group.summary, "retrying": group.retrying, "dead": group.dead,
        "examples": examples,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_example_shows_its_whole_error_escaped_and_a_body_that_was_cut_inside_a_character() {
        let example = proto::FailedMessage {
            queue: "jobs.dead".into(),
            sequence: 7,
            dead: true,
            attempts: 3,
            failure: Some(proto::Failure {
                error: "boom\u{1b}\nat send".into(),
                consumer_name: "mailer".into(),
                failed_at: Some(prost_types::Timestamp { seconds: 0, nanos: 0 }),
                ..Default::default()
            }),
            retry_at: None,
            earlier_errors: vec![proto::EarlierError {
                error: "no route".into(),
                failed_at: Some(Default::default()),
            }],
            kind: "mail".into(),
            id: "m-1".into(),
            body_prefix: b"gr\xc3".to_vec().into(),
        };
        let expected = "\
message 7 [mail m-1] of jobs.dead: a dead letter, after 3 attempts
  body: gr
  failed earlier (1970-01-01T00:00:00.000Z): no route
  failed (mailer, 1970-01-01T00:00:00.000Z):
    boom\\u{1b}
    at send";
        assert_eq!(example_text(&example), expected);
    }
}
