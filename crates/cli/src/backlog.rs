//! `bbq backlog QUEUE`: the kinds and keys with the most waiting messages, and those that are paused or throttled.

use anyhow::Result;
use bbq_client::proto;
use clap::Args;
use serde_json::Value;

use crate::argument::integer;
use crate::connection::with_client;
use crate::global_args::GlobalArgs;
use crate::holds::{GROUPS_MAX, hold_json, hold_state};
use crate::output::Column::{self, Number, Text};
use crate::output::{Output, print_stderr};
use crate::record::{format_timestamp, json_object, text_json};
use crate::settings::format_rate;

const COLUMNS: [Column; 10] = [
    Text("KIND"),
    Text("KEY"),
    Number("READY"),
    Number("RETRYING"),
    Number("SCHEDULED"),
    Number("LEASED"),
    Text("OLDEST"),
    Number("SEQUENCE"),
    Text("ID"),
    Text("STATE"),
];

#[derive(Debug, Args)]
pub struct Backlog {
    /// The queue
    queue: String,
    /// The most kinds, and the most keys, to show beside those that are paused or throttled
    #[arg(long, value_name = "COUNT", default_value_t = 10, value_parser = integer::<usize>(1..=GROUPS_MAX.into()),
        allow_negative_numbers = true)]
    count: usize,
}

impl Backlog {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        with_client(global, async |client| {
            let queue = &self.queue;
            let proto::ListBacklogsResponse { kinds, keys, estimated } =
                client.backlogs(queue, GROUPS_MAX).await?;
            let (held_keys, held_kinds) =
                client.holds(queue).await?.into_iter().partition(|it| it.kind.is_empty());
            let mut rows = self.rows(&kinds, held_kinds, estimated);
            rows.extend(self.rows(&keys, held_keys, estimated));
            let mut output = Output::new(global);
            output.print_table(COLUMNS, &rows, &format!("no message of {queue} has a kind or a key"))?;
            if estimated && !output.is_json() {
                print_stderr("~ marks an estimate from samples; a small kind or key may be missing");
            }
            if let Some(rate) = client.get_queue(queue).await?.settings.and_then(|it| it.rate_limit_per_key)
                && !output.is_json()
            {
                print_stderr(format_args!(
                    "each key without its own rate is throttled to {}",
                    format_rate(rate)
                ));
            }
            Ok(())
        })
        .await
    }

    /// The rows of the largest `backlogs`, and of all `holds`.
    fn rows(
        &self,
        backlogs: &[proto::Backlog],
        mut holds: Vec<proto::Hold>,
        estimated: bool,
    ) -> Vec<([String; 10], Value)> {
        let mut rows = Vec::new();
        for (index, backlog) in backlogs.iter().enumerate() {
            let is_own =
                |it: &mut proto::Hold| it.kind == backlog.kind && it.fairness_key == backlog.fairness_key;
            let hold = holds.extract_if(.., is_own).next();
            if index < self.count || hold.is_some() {
                rows.push(row(backlog, hold.as_ref(), estimated));
            }
        }
        for hold in holds {
            let backlog = proto::Backlog {
                kind: hold.kind.clone(),
                fairness_key: hold.fairness_key.clone(),
                ready: hold.waiting,
                ..Default::default()
            };
            rows.push(row(&backlog, Some(&hold), estimated));
        }
        rows
    }
}

fn row(backlog: &proto::Backlog, hold: Option<&proto::Hold>, estimated: bool) -> ([String; 10], Value) {
    let oldest = format_timestamp(backlog.oldest_published_at);
    let sequence = Some(backlog.oldest_sequence).filter(|&sequence| sequence > 0);
    let mut json = json_object([
        ("kind", text_json(&backlog.kind)),
        ("fairness_key", text_json(&backlog.fairness_key)),
        ("ordering_key", text_json(&backlog.ordering_key)),
        ("ready", backlog.ready.into()),
        ("retrying", backlog.retrying.into()),
        ("scheduled", backlog.scheduled.into()),
        ("leased", backlog.leased.into()),
        ("oldest_published_at", oldest.clone().into()),
        ("oldest_sequence", sequence.into()),
        ("oldest_id", text_json(&backlog.oldest_id)),
        ("estimated", estimated.into()),
    ]);
    json.extend(hold.into_iter().flat_map(hold_json));
    let count = |count: u64| if estimated { format!("~{count}") } else { count.to_string() };
    let cells = [
        backlog.kind.clone(),
        format!("{}{}", backlog.fairness_key, backlog.ordering_key),
        count(backlog.ready),
        count(backlog.retrying),
        count(backlog.scheduled),
        count(backlog.leased),
        oldest.unwrap_or_default(),
        sequence.map_or_default(|sequence| sequence.to_string()),
        backlog.oldest_id.clone(),
        hold.map_or_default(hold_state),
    ];
    (cells, json.into())
}
