//! `bbq schedule create|show|list|update|pause|resume|run|delete`.
//!
//! [`SpecArgs`] serves both clap and serde, so the flags and the keys of a `bbq apply` file cannot diverge.
//! Whichever command prints a schedule also warns on standard error if it has a problem or has skipped times.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_client::proto::{MissedPolicy, Schedule, ScheduleSpec};
use bbq_client::{Client, Message, Published};
use bbq_types::notation::duration;
use clap::{Args, Subcommand, ValueEnum};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value, json};

use crate::argument::{attribute, check_one_value_per_key, choice, integer, to_proto_duration};
use crate::connection::with_client;
use crate::field;
use crate::global_args::GlobalArgs;
use crate::input::{STANDARD_INPUT, read_standard_input};
use crate::output::Column::{self, Number, Text};
use crate::output::{Output, escape, print_stderr};
use crate::record::{
    count_with_noun, enum_name, field_line, format_proto_duration, format_timestamp, json_object,
    message_json,
};

/// The server's default for `missed_after`.
const MISSED_AFTER_DEFAULT: Duration = Duration::from_secs(10);

/// The columns of `list`. STATE and SKIPPED appear only if some schedule has a value.
const COLUMNS: [Column; 8] = [
    Text("NAME"),
    Text("STATE"),
    Number("SKIPPED"),
    Number("FIRED"),
    Text("QUEUE"),
    Text("CRON"),
    Text("TIME ZONE"),
    Text("NEXT RUN"),
];
/// The fields that `show` prints first. The others follow in alphabetical order.
const LEADING_FIELDS: [&str; 10] = [
    "name",
    "problem",
    "skipped",
    "last_skipped_at",
    "paused",
    "fired",
    "last_fired_at",
    "cron",
    "time_zone",
    "queue",
];

#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Create a schedule and print its next three times; nothing happens if it exists with the same settings
    Create(CreateScheduleArgs),
    /// Show a schedule, its next three times, and why it cannot publish
    Show {
        /// The schedule
        name: String,
    },
    /// List schedules with their next time
    List {
        /// Only the schedules of this queue
        #[arg(long, default_value = "", hide_default_value = true)]
        queue: String,
    },
    /// Change the given settings of a schedule, and print its next three times
    Update(UpdateScheduleArgs),
    /// Stop firing; the times that pass do not count as missed
    Pause {
        /// The schedule
        name: String,
    },
    /// Continue with the next time from now
    Resume {
        /// The schedule
        name: String,
    },
    /// Publish the schedule's message now, even if it is paused; its times do not change
    Run {
        /// The schedule
        name: String,
    },
    /// Delete a schedule; the messages that it has published stay
    Delete {
        /// The schedule
        name: String,
    },
}

#[derive(Debug, Args)]
#[command(mut_arg("cron", |arg| arg.required(true)), mut_arg("queue", |arg| arg.required(true)))]
pub struct CreateScheduleArgs {
    /// The schedule's name: 1 to 128 letters, digits, '.', '_', '-' and ':'; NAMESPACE/NAME if its queue has one
    name: String,
    #[command(flatten)]
    spec: SpecArgs,
}

#[derive(Debug, Args)]
pub struct UpdateScheduleArgs {
    /// The schedule
    name: String,
    #[command(flatten)]
    spec: SpecArgs,
    /// Remove all attributes from the message
    #[arg(long, conflicts_with = "attributes")]
    no_attrs: bool,
}

/// The settings of a schedule, as flags or as keys of a file.
#[derive(Debug, Default, PartialEq, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct SpecArgs {
    /// When to publish, in quotes: 'MINUTE HOUR DAY MONTH WEEKDAY', such as '0 3 * * *', an alias such as
    /// @daily, or an interval such as '@every 90m'. A sixth field in front gives the second
    #[arg(long, value_name = "EXPRESSION")]
    pub(super) cron: Option<String>,
    /// The IANA time zone of those times, such as Europe/Berlin [default: UTC]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// The queue to publish to
    #[arg(long)]
    pub(super) queue: Option<String>,
    /// The message's kind, such as send-report; '' for none
    #[arg(long)]
    kind: Option<String>,
    /// The message's body; - for standard input [default: empty]
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    body: Option<String>,
    /// An attribute of the message; may be repeated. An update replaces all attributes
    #[arg(long = "attr", value_name = "KEY=VALUE", value_parser = attribute)]
    #[serde(deserialize_with = "attribute_table")]
    attributes: Option<Vec<(String, String)>>,
    /// The message's ordering key, for a by-key queue
    #[arg(long, value_name = "KEY")]
    ordering_key: Option<String>,
    /// The message's fairness key, for an unordered queue
    #[arg(long, value_name = "KEY")]
    fairness_key: Option<String>,
    /// The message's priority, 0 to 9 [default: 0]
    #[arg(long, value_parser = integer::<u32>(0..=9), allow_negative_numbers = true)]
    #[serde(deserialize_with = "field::count")]
    priority: Option<u32>,
    /// How long the message waits before it can be delivered; 0s for no delay
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    delay: Option<Duration>,
    /// How long the message may wait for a consumer; 0s for the queue's setting
    #[arg(long, visible_alias = "ttl", value_name = "DURATION", value_parser = duration,
        allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    time_to_live: Option<Duration>,
    /// Skip a time while the last run is unfinished; short for --id schedule:NAME --replace=false
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true",
        conflicts_with_all = ["id", "replace"])]
    #[serde(deserialize_with = "field::flag")]
    skip_unfinished: Option<bool>,
    /// The message's id, which keeps runs from overlapping; '' for none
    #[arg(long)]
    id: Option<String>,
    /// With an id, let one run wait for an unfinished one, instead of skipping the time
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[serde(deserialize_with = "field::flag")]
    replace: Option<bool>,
    /// Whether missed times publish one message together, or nothing [default: fire-once]
    #[arg(long, value_parser = choice::<MissedFlag>())]
    #[serde(deserialize_with = "field::choice")]
    missed: Option<MissedFlag>,
    /// A time is missed if its message cannot be published for this long, 1s to 30days [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    #[serde(deserialize_with = "field::duration")]
    missed_after: Option<Duration>,
    /// Do not fire
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[serde(deserialize_with = "field::flag")]
    paused: Option<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum MissedFlag {
    FireOnce,
    Skip,
}

fn attribute_table<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<(String, String)>>, D::Error> {
    Ok(Some(BTreeMap::<String, String>::deserialize(deserializer)?.into_iter().collect()))
}

impl SpecArgs {
    /// Changes the given settings of a schedule. Returns it together with `changed` or `unchanged`.
    async fn apply(
        &self,
        client: &Client,
        name: &str,
        changed: &'static str,
        unchanged: &'static str,
    ) -> Result<(Schedule, &'static str)> {
        // The server replaces the message as a whole, so the parts that are not given come from the old one.
        let schedule = client.get_schedule(name).await?;
        let current = schedule.spec.clone().unwrap_or_default();
        let desired = self.over(name, current.clone());
        let mask = changed_fields(&current, &desired);
        if mask.is_empty() {
            return Ok((schedule, unchanged));
        }
        Ok((client.update_schedule(name, desired, mask).await?, changed))
    }

    /// Whether a file gives both `skip_unfinished` and a setting that it stands for.
    pub(super) fn has_conflict(&self) -> bool {
        self.skip_unfinished.is_some() && (self.id.is_some() || self.replace.is_some())
    }

    /// Returns `base`, the settings of the schedule `name`, with the given settings in place of its own.
    pub(super) fn over(&self, name: &str, base: ScheduleSpec) -> ScheduleSpec {
        let missed = self.missed.map(|missed| match missed {
            MissedFlag::FireOnce => MissedPolicy::FireOnce,
            MissedFlag::Skip => MissedPolicy::Skip,
        });
        let message = base.message.map_or_default(Message::from);
        let (id, replace) = match self.skip_unfinished {
            Some(true) => (format!("schedule:{name}"), false),
            Some(false) if !message.replace => (String::new(), false),
            Some(false) | None => {
                let id = self.id.clone().unwrap_or(message.id);
                let replace = self.replace.unwrap_or(message.replace && !id.is_empty());
                (id, replace)
            }
        };
        let message = Message {
            body: self.body.clone().map_or(message.body, Into::into),
            attributes: self
                .attributes
                .clone()
                .map_or(message.attributes, |pairs| pairs.into_iter().collect()),
            ordering_key: self.ordering_key.clone().unwrap_or(message.ordering_key),
            fairness_key: self.fairness_key.clone().unwrap_or(message.fairness_key),
            priority: self.priority.unwrap_or(message.priority),
            delay: self.delay.or(message.delay).filter(|delay| !delay.is_zero()),
            time_to_live: self.time_to_live.or(message.time_to_live).filter(|time| !time.is_zero()),
            deduplication_id: message.deduplication_id,
            deliver_at: message.deliver_at,
            id,
            replace,
            kind: self.kind.clone().unwrap_or(message.kind),
        };
        ScheduleSpec {
            cron: self.cron.clone().unwrap_or(base.cron),
            time_zone: self.time_zone.clone().unwrap_or(base.time_zone),
            queue: self.queue.clone().unwrap_or(base.queue),
            message: Some(message.into()),
            missed: missed.map_or(base.missed, Into::into),
            missed_after: self.missed_after.map(to_proto_duration).or(base.missed_after),
            paused: self.paused.unwrap_or(base.paused),
        }
    }
}

/// The settings that the server fills in when it creates a schedule.
pub(super) fn default_spec() -> ScheduleSpec {
    ScheduleSpec {
        time_zone: "UTC".to_owned(),
        missed: MissedPolicy::FireOnce.into(),
        missed_after: Some(to_proto_duration(MISSED_AFTER_DEFAULT)),
        ..Default::default()
    }
}

/// The update mask that turns `current` into `desired`.
pub(super) fn changed_fields(current: &ScheduleSpec, desired: &ScheduleSpec) -> Vec<String> {
    let message = |spec: &ScheduleSpec| Message::from(spec.message.clone().unwrap_or_default());
    let fields = [
        ("cron", current.cron != desired.cron),
        ("time_zone", current.time_zone != desired.time_zone),
        ("queue", current.queue != desired.queue),
        ("message", message(current) != message(desired)),
        ("missed", current.missed != desired.missed),
        ("missed_after", current.missed_after != desired.missed_after),
        ("paused", current.paused != desired.paused),
    ];
    fields.into_iter().filter(|&(_, is_changed)| is_changed).map(|(name, _)| name.to_owned()).collect()
}

impl ScheduleCommand {
    pub(super) async fn run(mut self, global: &GlobalArgs) -> Result<()> {
        if let Self::Create(CreateScheduleArgs { spec, .. }) | Self::Update(UpdateScheduleArgs { spec, .. }) =
            &mut self
        {
            check_one_value_per_key("--attr", spec.attributes.as_deref().unwrap_or_default())?;
            if spec.body.as_deref() == Some(STANDARD_INPUT) {
                let body = String::from_utf8(read_standard_input().await?.into());
                spec.body = Some(
                    body.context("a schedule's body must be UTF-8; encode it, for example with base64")?,
                );
            }
        }
        let mut output = Output::new(global);
        with_client(global, async |client| {
            let (schedule, outcome) = match self {
                Self::Create(CreateScheduleArgs { name, spec }) => {
                    let existed = client.get_schedule(&name).await.is_ok();
                    let outcome = if existed { "already exists with these settings" } else { "is ready" };
                    (client.create_schedule(&name, spec.over(&name, ScheduleSpec::default())).await?, outcome)
                }
                Self::Update(args) => {
                    let (name, spec) = args.into_change()?;
                    spec.apply(&client, &name, "was updated", "already had these settings").await?
                }
                Self::Pause { name } => {
                    let spec = SpecArgs { paused: Some(true), ..SpecArgs::default() };
                    spec.apply(&client, &name, "is paused", "was already paused").await?
                }
                Self::Resume { name } => {
                    let spec = SpecArgs { paused: Some(false), ..SpecArgs::default() };
                    spec.apply(&client, &name, "was resumed", "was not paused").await?
                }
                Self::Show { name } => {
                    let schedule = client.get_schedule(&name).await?;
                    return print(&mut output, &schedule, &schedule_text(&schedule));
                }
                Self::List { queue } => return list(&client, &queue, &mut output).await,
                Self::Run { name } => return run_now(&client, &name, &mut output).await,
                Self::Delete { name } => {
                    client.delete_schedule(&name).await?;
                    let json = json!({"deleted": name});
                    return output.print_result(format_args!("schedule {name} was deleted"), &json);
                }
            };
            print(&mut output, &schedule, &format!("schedule {} {outcome}", schedule.name))
        })
        .await
    }
}

impl UpdateScheduleArgs {
    /// The schedule's name, and the settings to change.
    fn into_change(mut self) -> Result<(String, SpecArgs)> {
        if self.no_attrs {
            self.spec.attributes = Some(Vec::new());
        }
        if self.spec == SpecArgs::default() {
            bail!(
                "nothing to change; specify a setting, such as --cron @daily (`bbq schedule update --help`)"
            );
        }
        Ok((self.name, self.spec))
    }
}

async fn run_now(client: &Client, name: &str, output: &mut Output) -> Result<()> {
    let Published { sequence, duplicate } = client.run_schedule(name).await?;
    let text = if duplicate {
        format!("schedule {name} has published nothing: its last run, message {sequence}, is unfinished")
    } else {
        format!("schedule {name} has published message {sequence}")
    };
    output.print_result(text, &json!({"name": name, "sequence": sequence, "duplicate": duplicate}))
}

async fn list(client: &Client, queue: &str, output: &mut Output) -> Result<()> {
    let schedules = client.all_schedules(queue).await?;
    let rows: Vec<_> = schedules.iter().map(|one| (table_cells(one), schedule_json(one).into())).collect();
    let hint = "no schedules; `bbq schedule create NAME --cron '0 3 * * *' --queue QUEUE` creates one";
    output.print_table(COLUMNS, &rows, hint)?;
    for warning in schedules.iter().flat_map(warnings) {
        print_stderr(warning);
    }
    Ok(())
}

/// Prints `text` and the schedule's next times, followed by its warnings.
fn print(output: &mut Output, schedule: &Schedule, text: &str) -> Result<()> {
    let next = if schedule.spec.as_ref().is_some_and(|spec| spec.paused) {
        format!("no next runs until `bbq schedule resume {}`", schedule.name)
    } else if schedule.next_runs_local.is_empty() {
        "no next runs".to_owned()
    } else {
        format!("next runs:\n  {}", schedule.next_runs_local.join("\n  "))
    };
    output.print_result(format_args!("{text}\n{next}"), &schedule_json(schedule).into())?;
    for warning in warnings(schedule) {
        print_stderr(warning);
    }
    Ok(())
}

fn warnings(schedule: &Schedule) -> Vec<String> {
    let Schedule { name, problem, skipped, .. } = schedule;
    let mut warnings = Vec::new();
    if !problem.is_empty() {
        warnings.push(format!("warning: schedule {name} cannot publish: {}", escape(problem)));
    }
    if *skipped > 0 {
        let last = format_timestamp(schedule.last_skipped_at).unwrap_or_default();
        let message = schedule.spec.as_ref().and_then(|spec| spec.message.clone());
        let Message { id, replace, .. } = message.unwrap_or_default().into();
        let advice = if id.is_empty() || replace {
            "with a longer --missed-after, late times still fire"
        } else {
            "it skips a time while its last run is unfinished, or after --missed-after"
        };
        warnings.push(format!(
            "warning: schedule {name} has skipped {}, most recently at {last}; {advice}",
            count_with_noun(*skipped, "time")
        ));
    }
    warnings
}

/// Returns the settings as JSON under the keys of a `bbq apply` file, omitting unset ones.
pub(super) fn spec_json(spec: &ScheduleSpec) -> Map<String, Value> {
    let missed = Some(spec.missed()).filter(|missed| *missed != MissedPolicy::Unspecified);
    let mut json = json_object([
        ("cron", spec.cron.as_str().into()),
        ("time_zone", spec.time_zone.as_str().into()),
        ("queue", spec.queue.as_str().into()),
        ("missed", missed.map(|missed| enum_name(missed.as_str_name(), "MISSED_POLICY_")).into()),
        ("missed_after", format_proto_duration(spec.missed_after).into()),
        ("paused", spec.paused.then_some(true).into()),
    ]);
    json.append(&mut message_json(&spec.message.clone().unwrap_or_default().into()));
    json.retain(|_, value| value.as_str() != Some(""));
    json
}

fn schedule_json(schedule: &Schedule) -> Map<String, Value> {
    let next_runs: Vec<_> = schedule.next_runs.iter().filter_map(|at| format_timestamp(Some(*at))).collect();
    let problem = Some(schedule.problem.as_str()).filter(|problem| !problem.is_empty());
    let mut json = json_object([
        ("name", schedule.name.as_str().into()),
        ("created_at", format_timestamp(schedule.created_at).into()),
        ("next_runs", next_runs.into()),
        ("next_runs_local", schedule.next_runs_local.clone().into()),
        ("fired", schedule.fired.into()),
        ("last_fired_at", format_timestamp(schedule.last_fired_at).into()),
        ("skipped", schedule.skipped.into()),
        ("last_skipped_at", format_timestamp(schedule.last_skipped_at).into()),
        ("problem", problem.into()),
    ]);
    json.extend(schedule.spec.iter().flat_map(spec_json));
    json
}

/// Formats the fields of `schedule_json` one per line, without the next runs.
fn schedule_text(schedule: &Schedule) -> String {
    let mut fields = schedule_json(schedule);
    fields.retain(|key, _| !key.starts_with("next_runs"));
    let mut lines = Vec::new();
    for key in LEADING_FIELDS {
        lines.extend(fields.remove(key).map(|value| field_line(key, &value)));
    }
    lines.extend(fields.iter().map(|(key, value)| field_line(key, value)));
    lines.iter().map(|line| escape(line)).collect::<Vec<_>>().join("\n")
}

fn table_cells(schedule: &Schedule) -> [String; 8] {
    let ScheduleSpec { cron, time_zone, queue, paused, .. } = schedule.spec.clone().unwrap_or_default();
    let states = [(!schedule.problem.is_empty()).then_some("FAILING"), paused.then_some("paused")];
    [
        schedule.name.clone(),
        states.into_iter().flatten().collect::<Vec<_>>().join(", "),
        if schedule.skipped == 0 { String::new() } else { schedule.skipped.to_string() },
        schedule.fired.to_string(),
        queue,
        cron,
        time_zone,
        schedule.next_runs_local.first().cloned().unwrap_or_default(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_and_skipped_times_come_first_and_are_warned_about() {
        let healthy = Schedule {
            name: "nightly".into(),
            spec: Some(ScheduleSpec::new("0 3 * * *", "jobs")),
            ..Default::default()
        };
        assert_eq!(warnings(&healthy), [""; 0]);
        assert_eq!(table_cells(&healthy)[..3], ["nightly", "", ""]);

        let last_skipped_at = Some(prost_types::Timestamp { seconds: 0, nanos: 0 });
        let failing = Schedule { problem: "jobs is full".into(), skipped: 2, last_skipped_at, ..healthy };
        assert_eq!(table_cells(&failing)[..3], ["nightly", "FAILING", "2"]);
        let text = schedule_text(&failing);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[1..3], ["problem                 jobs is full", "skipped                 2"]);
        let warnings = warnings(&failing);
        assert_eq!(warnings[0], "warning: schedule nightly cannot publish: jobs is full");
        assert!(warnings[1].contains("skipped 2 times, most recently at 1970-01-01"), "{warnings:?}");
    }
}
