//! `bbq outcomes`: lists how a queue's messages with an id have ended. The server applies the conditions.

use std::cell::Cell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use bbq_client::{JobState, MessageStatus, Page, PageRequest, proto};
use bbq_types::notation;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};

use crate::argument::{choice, integer};
use crate::connection::with_client;
use crate::global_args::GlobalArgs;
use crate::inspect::summary;
use crate::job::{state_text, status_json};
use crate::output::Column::{self, Number, Text};
use crate::output::{Output, print_stderr};
use crate::pages::collect_pages;
use crate::record::format_timestamp;

const COLUMNS: [Column; 7] = [
    Text("KIND"),
    Text("ID"),
    Text("STATE"),
    Number("SEQUENCE"),
    Number("ATTEMPTS"),
    Text("FINISHED"),
    Text("LAST ERROR"),
];

#[derive(Debug, Args)]
pub struct Outcomes {
    /// The queue
    queue: String,
    /// Only messages of exactly this kind
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    kind: Option<String>,
    /// Only messages that have ended in this state
    #[arg(long, value_parser = choice::<FinalState>())]
    state: Option<FinalState>,
    /// Only messages whose id or last error contains this text, ignoring the case of ASCII letters
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    search: Option<String>,
    /// Only messages that finished at or after this time, such as 2027-03-01T09:00:00Z, or 2h for two hours ago
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<Moment>,
    /// Only messages that finished before this time, written like --since
    #[arg(long, value_name = "TIME", value_parser = moment)]
    until: Option<Moment>,
    /// The maximum number of outcomes to show
    #[arg(long, value_name = "COUNT", default_value_t = 20,
        value_parser = integer::<u32>(1..=u32::MAX.into()), allow_negative_numbers = true)]
    count: u32,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum FinalState {
    Succeeded,
    Dead,
    Cancelled,
    Expired,
    Dropped,
    Replaced,
}

#[derive(Clone, Copy, Debug)]
enum Moment {
    At(SystemTime),
    Ago(Duration),
}

fn moment(text: &str) -> Result<Moment, String> {
    match notation::duration(text) {
        Ok(duration) => Ok(Moment::Ago(duration)),
        Err(_) => {
            notation::time(text).map(Moment::At).map_err(|problem| format!("{problem}, or an age such as 2h"))
        }
    }
}

impl Moment {
    #[expect(clippy::disallowed_methods, reason = "the user means this machine's wall clock")]
    fn to_proto(self) -> prost_types::Timestamp {
        match self {
            Self::At(time) => time.into(),
            Self::Ago(age) => SystemTime::now().checked_sub(age).unwrap_or(UNIX_EPOCH).into(),
        }
    }
}

impl Outcomes {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let conditions = self.conditions();
        let is_filtered = conditions != proto::ListOutcomesRequest::default();
        with_client(global, async |client| {
            let is_ignored = Cell::new(false);
            let fetch_page = async |PageRequest { size, token }| {
                let request = proto::ListOutcomesRequest {
                    queue: self.queue.clone(),
                    page_size: size,
                    page_token: token,
                    ..conditions.clone()
                };
                let page = client.search_outcomes(request).await?;
                if is_filtered && page.scanned == 0 && !page.outcomes.is_empty() {
                    is_ignored.set(true);
                }
                Ok(Page { items: page.outcomes, next_page_token: page.next_page_token })
            };
            let Page { items, next_page_token } =
                collect_pages(self.count, String::new(), fetch_page).await?;
            ensure!(
                !is_ignored.get(),
                "the leader's release cannot filter outcomes; upgrade it, or omit the flags"
            );
            let rows: Vec<_> = items.iter().map(|it| (cells(it), status_json(it).into())).collect();
            let hint = if is_filtered {
                "no outcome matches; only messages with an id have one, for the queue's outcome_retention"
            } else {
                "no outcomes; only messages that are published with an id have one"
            };
            Output::new(global).print_table(COLUMNS, &rows, hint)?;
            if !next_page_token.is_empty() {
                print_stderr("there may be more: raise --count");
            }
            Ok(())
        })
        .await
    }

    fn conditions(&self) -> proto::ListOutcomesRequest {
        let state = match self.state {
            None => JobState::Unspecified,
            Some(FinalState::Succeeded) => JobState::Succeeded,
            Some(FinalState::Dead) => JobState::Dead,
            Some(FinalState::Cancelled) => JobState::Cancelled,
            Some(FinalState::Expired) => JobState::Expired,
            Some(FinalState::Dropped) => JobState::Dropped,
            Some(FinalState::Replaced) => JobState::Replaced,
        };
        proto::ListOutcomesRequest {
            kind: self.kind.clone().unwrap_or_default(),
            state: state.into(),
            search: self.search.clone().unwrap_or_default(),
            since: self.since.map(Moment::to_proto),
            until: self.until.map(Moment::to_proto),
            ..proto::ListOutcomesRequest::default()
        }
    }
}

fn cells(status: &MessageStatus) -> [String; 7] {
    [
        status.kind.clone(),
        status.id.clone(),
        state_text(status),
        status.sequence.to_string(),
        status.attempts.to_string(),
        format_timestamp(status.finished_at).unwrap_or_default(),
        summary(&status.last_error),
    ]
}
