//! `bbq queue create|show|list|watch|update|pause|resume|throttle|delete|purge`.
//!
//! The settings flags are in [`super::settings`], `watch` is in [`super::watch`], and the commands for one kind or
//! key are in [`super::holds`].

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use bbq_client::{Client, Error, proto};
use bbq_types::notation::duration;
use bbq_types::{QueueName, SettingsField};
use clap::{ArgGroup, Args, Subcommand};
use indicatif::HumanBytes;
use serde_json::{Value, json};

use crate::argument::{attribute, check_one_value_per_key};
use crate::connection::with_client;
use crate::declaration::{Declaration, DeclaredQueue};
use crate::deletion::{Consent, Intent, deletes, message_count, of_queue, phrases};
use crate::global_args::GlobalArgs;
use crate::holds::{GroupArgs, ThrottleArgs, warn_of_remaining_holds};
use crate::output::Column::{self, Number, Text};
use crate::output::{Output, print_stderr};
use crate::record::{
    circuit_state_name, count_with_noun, count_with_verb, empty_list_hint, field_line, format_timestamp,
    json_object, queue_state,
};
use crate::settings::{
    SettingsArgs, check_complete, flag_names, has_parts, merge_parts, settings_json, split_into_flags,
};

/// The columns of `list`. BLOCKED, TO DLQ (`dead_letter_pending`), WAITING KEYS, STATE and DESCRIPTION appear
/// only if some queue has a value.
const COLUMNS: [Column; 12] = [
    Text("NAME"),
    Number("READY"),
    Number("SCHEDULED"),
    Number("RETRYING"),
    Number("LEASED"),
    Number("BLOCKED"),
    Number("TO DLQ"),
    Number("WAITING KEYS"),
    Number("CONSUMERS"),
    Number("SIZE"),
    Text("STATE"),
    Text("DESCRIPTION"),
];
/// The fields shown before a queue's other settings: its identity and its counts.
const LEADING_FIELDS: [&str; 19] = [
    "name",
    "description",
    "paused",
    "circuit_state",
    "circuit_opened_at",
    "ready",
    "scheduled",
    "retrying",
    "leased",
    "blocked",
    "dead_letter_pending",
    "waiting_keys",
    "paused_groups",
    "throttled_groups",
    "paused_messages",
    "bytes",
    "consumers",
    "oldest_published_at",
    "created_at",
];

#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// Create a queue; nothing happens if it exists with the same settings
    Create(CreateQueueArgs),
    /// Show a queue's settings and message counts
    Show {
        /// The queue
        name: String,
    },
    /// List queues with their message counts
    List {
        /// Only queues whose name starts with this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Show message counts and rates continuously
    Watch(super::watch::WatchArgs),
    /// Change the given settings and labels of a queue
    ///
    /// A change that deletes asks first on a terminal, and needs --yes elsewhere: a shorter --time-to-live or
    /// --outcome-retention, --discard-dead-letters, turning --dead-letter-expired off, or drop-oldest with a limit below
    /// what the queue holds.
    Update(UpdateQueueArgs),
    /// Stop delivery of the whole queue, or of one kind or fairness key; the queue still accepts messages
    Pause {
        /// The queue
        name: String,
        #[command(flatten)]
        group: GroupArgs,
        /// Resume the kind or key by itself after this long, 1s to 365days [default: never]
        #[arg(long = "for", value_name = "DURATION", requires = "group", value_parser = duration,
            allow_hyphen_values = true)]
        duration: Option<Duration>,
    },
    /// Resume delivery of the whole queue, or of one kind or fairness key
    Resume {
        /// The queue
        name: String,
        #[command(flatten)]
        group: GroupArgs,
    },
    /// Limit the rate of one kind or fairness key; the other messages pass them
    Throttle(ThrottleArgs),
    /// Delete a queue and all its messages; on a terminal, ask first if it is not empty
    Delete {
        /// The queue
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Delete all messages that are not leased; on a terminal, ask first
    Purge {
        /// The queue
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true))]
pub struct CreateQueueArgs {
    /// The queue's name: 1 to 128 letters, digits, '.', '_' and '-', optionally NAMESPACE/NAME
    #[arg(group = "what")]
    name: Option<String>,
    /// Create only the queues of a `bbq apply` file; fails if a queue exists with different settings
    #[arg(long, value_name = "FILE", group = "what", conflicts_with = "SettingsArgs")]
    from: Option<PathBuf>,
    /// Set a label, which is free text for people and tools; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = attribute, conflicts_with = "from")]
    labels: Vec<(String, String)>,
    #[command(flatten)]
    settings: SettingsArgs,
}

#[derive(Debug, Args)]
pub struct UpdateQueueArgs {
    /// The queue
    name: String,
    /// Set a label, which is free text for people and tools; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = attribute)]
    labels: Vec<(String, String)>,
    /// Remove a label; may be repeated
    #[arg(long = "remove-label", value_name = "KEY")]
    remove_labels: Vec<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    settings: SettingsArgs,
}

impl QueueCommand {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        if let Self::Watch(watch) = self {
            return watch.run(global).await;
        }
        let mut output = Output::new(global);
        with_client(global, async |client| match self {
            Self::Create(CreateQueueArgs { from: Some(file), .. }) => {
                create_queues_from_file(&client, &file, &mut output).await
            }
            Self::Create(CreateQueueArgs { name, settings, labels, from: None }) => {
                check_one_value_per_key("--label", &labels)?;
                let name = name.unwrap_or_default();
                let request = proto::CreateQueueRequest {
                    name: name.clone(),
                    settings: Some(settings.into_complete()?),
                    labels: labels.into_iter().collect(),
                    validate_only: false,
                };
                let existed = client.get_queue(&name).await.is_ok();
                let queue = client.create_queue_from(request).await?;
                warn_if_default_name(&client, &name).await;
                let outcome = if existed { "already exists with these settings" } else { "is ready" };
                output.print_result(format_args!("queue {name} {outcome}"), &queue_json(&queue))
            }
            Self::Show { name } => {
                let queue = client.get_queue(&name).await?;
                output.print_result(queue_text(&queue), &queue_json(&queue))?;
                super::redrive::warn_if_dead_letters_wait(&queue);
                warn_if_circuit_is_not_closed(&queue);
                warn_of_remaining_holds(&client, &name).await;
                Ok(())
            }
            Self::List { prefix } => {
                let queues = client.all_queues(&prefix).await?;
                let rows =
                    queues.iter().map(|queue| (table_cells(queue), queue_json(queue))).collect::<Vec<_>>();
                output.print_table(COLUMNS, &rows, &empty_list_hint(&prefix, "queue"))
            }
            Self::Watch(_) => Ok(()),
            Self::Update(args) => update(&client, args, &mut output).await,
            Self::Throttle(args) => args.run(&client, &mut output).await,
            Self::Pause { name, group, duration } if group.is_set() => {
                group.pause(&client, name, duration, &mut output).await
            }
            Self::Resume { name, group } if group.is_set() => group.resume(&client, name, &mut output).await,
            Self::Pause { name, .. } => {
                let settings = proto::QueueSettings { paused: true, ..Default::default() };
                let updated = Updated::by(&client, pause_request(&name, settings)).await?;
                updated.print(&mut output, "is paused", "was already paused")
            }
            Self::Resume { name, .. } => {
                let updated =
                    Updated::by(&client, pause_request(&name, proto::QueueSettings::default())).await?;
                updated.print(&mut output, "was resumed", "was not paused")?;
                warn_of_remaining_holds(&client, &name).await;
                Ok(())
            }
            Self::Delete { name, consent } => {
                confirm_deletion(&client, &name, &consent, message_count).await?;
                client.delete_queue(&name).await?;
                output.print_result(format_args!("queue {name} was deleted"), &json!({"deleted": name}))
            }
            Self::Purge { name, consent } => {
                confirm_deletion(&client, &name, &consent, |stats| message_count(stats) - stats.leased)
                    .await?;
                let purged = client.purge_queue(&name).await?;
                warn_if_leased_messages_stay(&client, &name).await;
                let json = json!({"queue": name, "purged": purged});
                output.print_result(
                    format_args!("{} removed from {name}", count_with_noun(purged, "message")),
                    &json,
                )
            }
        })
        .await
    }
}

/// A queue before and after an update.
struct Updated {
    /// `None` if it could not be read, or if the update created it as a default dead-letter queue.
    before: Option<proto::Queue>,
    after: proto::Queue,
}

impl Updated {
    async fn by(client: &Client, request: proto::UpdateQueueRequest) -> Result<Self> {
        let before = client.get_queue(&request.name).await.ok();
        Ok(Self { before, after: client.update_queue_from(request).await? })
    }

    /// Prints the queue's name, followed by `changed` or `unchanged`.
    fn print(&self, output: &mut Output, changed: &str, unchanged: &str) -> Result<()> {
        let Self { before, after } = self;
        let is_same =
            |before: &proto::Queue| before.settings == after.settings && before.labels == after.labels;
        let outcome = if before.as_ref().is_some_and(is_same) { unchanged } else { changed };
        output.print_result(format_args!("queue {} {outcome}", after.name), &queue_json(after))
    }
}

/// A request that changes only `paused`, to its value in `settings`.
fn pause_request(name: &str, settings: proto::QueueSettings) -> proto::UpdateQueueRequest {
    proto::UpdateQueueRequest {
        name: name.to_owned(),
        settings: Some(settings),
        update_mask: Some(prost_types::FieldMask { paths: vec!["paused".to_owned()] }),
        ..Default::default()
    }
}

async fn warn_if_leased_messages_stay(client: &Client, name: &str) {
    let stats = client.get_queue(name).await.ok().and_then(|queue| queue.stats);
    if let Some(leased) = stats.map(|stats| stats.leased).filter(|&leased| leased > 0) {
        print_stderr(format_args!(
            "{} kept; `bbq message delete {name} --state leased` deletes such messages",
            count_with_verb(leased, "leased message")
        ));
    }
}

/// Confirms the deletion of the messages that `count` finds in the queue's statistics.
async fn confirm_deletion(
    client: &Client,
    name: &str,
    consent: &Consent,
    count: impl FnOnce(&proto::QueueStats) -> u64,
) -> Result<()> {
    let effects = async || {
        let stats = client.get_queue(name).await?.stats.unwrap_or_default();
        Ok(Vec::from_iter(deletes(count(&stats), "message").map(|effect| of_queue(&effect, name))))
    };
    consent.confirm(Intent::Named, effects).await
}

/// The deletions that an update would cause. Fails if the update is invalid, so that nobody confirms it in vain.
async fn update_effects(
    client: &Client,
    name: &str,
    settings: &proto::QueueSettings,
    mask: &[String],
) -> Result<Vec<String>> {
    if mask.is_empty() {
        return Ok(Vec::new());
    }
    let effects = match client.side_effects(name, settings.clone(), mask.to_vec()).await {
        Err(Error::NotFound(_)) => return Ok(Vec::new()),
        effects => effects?,
    };
    Ok(phrases(&effects).iter().map(|effect| of_queue(effect, name)).collect())
}

async fn create_queues_from_file(client: &Client, file: &Path, output: &mut Output) -> Result<()> {
    let Declaration { queues, topics, schedules } = Declaration::read(file)?;
    let names: Vec<_> = queues.iter().map(|queue| queue.name.clone()).collect();
    for DeclaredQueue { name, settings, .. } in queues {
        let queue = client.create_queue(&name, settings).await?;
        output.print_result(format_args!("queue {name} is ready"), &queue_json(&queue))?;
    }
    for name in &names {
        warn_if_default_name(client, name).await;
    }
    let file = bbq_os::files::shell_quote(file);
    for (count, noun) in [(topics.len(), "topic"), (schedules.len(), "schedule")] {
        if count > 0 {
            let skipped = count_with_noun(count, noun);
            print_stderr(format_args!(
                "{skipped} of {file} skipped; `bbq apply -f {file}` creates {noun}s too"
            ));
        }
    }
    Ok(())
}

fn warn_if_circuit_is_not_closed(queue: &proto::Queue) {
    let state = match queue.stats.unwrap_or_default().circuit_state() {
        proto::CircuitState::Unspecified | proto::CircuitState::Closed => return,
        proto::CircuitState::Open => "is open, so only probes are delivered",
        proto::CircuitState::HalfOpen => "is half-open, and waits for the result of a probe",
        proto::CircuitState::TimedOut => "has timed out, so failures use attempts again",
    };
    let name = &queue.name;
    print_stderr(format_args!("the circuit of {name} {state}; `bbq failures {name}` shows the errors"));
}

/// Warns about creating a queue called `NAME.dead`, unless `NAME` names it as its dead-letter queue.
pub(super) async fn warn_if_default_name(client: &Client, name: &str) {
    let Ok(name) = name.parse::<QueueName>() else { return };
    let Some(source) = name.without_dead_letter_suffix() else { return };
    let settings = client.get_queue(source).await.ok().and_then(|queue| queue.settings);
    if settings.is_none_or(|settings| settings.dead_letter_queue != name.as_str()) {
        print_stderr(format_args!(
            "warning: a queue made by hand gets the dead letters of {source} only if {source} names it: \
             `bbq queue update {source} --dead-letter-queue {name}`. Without such a queue, the server \
             creates {name} when it is first needed"
        ));
    }
}

async fn update(client: &Client, args: UpdateQueueArgs, output: &mut Output) -> Result<()> {
    let UpdateQueueArgs { name, labels, remove_labels, consent, settings } = args;
    check_one_value_per_key("--label", &labels)?;
    if let Some((key, _)) = labels.iter().find(|(key, _)| remove_labels.contains(key)) {
        bail!("--label sets {key:?} and --remove-label removes it; give only one of them");
    }
    let mask = settings.given_field_names();
    if mask.is_empty() && labels.is_empty() && remove_labels.is_empty() {
        bail!("nothing to change; specify a setting, such as --max-attempts 5 (`bbq queue update --help`)");
    }
    let mut settings = proto::QueueSettings::try_from(settings)?;
    if has_parts(&settings) {
        let current = match client.get_queue(&name).await {
            // The update itself creates a default dead-letter queue, and fails for any other name.
            Err(Error::NotFound(_)) => None,
            queue => queue?.settings,
        };
        let exists = current.is_some();
        merge_parts(&mut settings, &current.unwrap_or_default());
        if exists {
            check_complete(&settings)?;
        }
    }
    consent
        .confirm(Intent::SideEffect, async || update_effects(client, &name, &settings, &mask).await)
        .await?;
    let request = proto::UpdateQueueRequest {
        name: name.clone(),
        settings: Some(settings),
        update_mask: Some(prost_types::FieldMask { paths: mask }),
        labels: labels.into_iter().collect(),
        remove_labels: remove_labels.clone(),
        ..Default::default()
    };
    let updated = Updated::by(client, request).await?;
    if let Some(before) = &updated.before {
        for key in remove_labels.iter().filter(|&key| !before.labels.contains_key(key)) {
            print_stderr(format_args!("queue {name} had no label {key:?}"));
        }
    }
    updated.print(output, "was updated", "already had these settings and labels")
}

fn queue_json(queue: &proto::Queue) -> Value {
    let stats = queue.stats.unwrap_or_default();
    json_object([
        ("name", queue.name.clone().into()),
        ("created_at", format_timestamp(queue.created_at).into()),
        ("settings", queue.settings.as_ref().map(settings_json).into()),
        ("labels", if queue.labels.is_empty() { Value::Null } else { json!(queue.labels) }),
        ("ready", stats.ready.into()),
        ("scheduled", stats.scheduled.into()),
        ("retrying", stats.retrying.into()),
        ("leased", stats.leased.into()),
        (
            "dead_letter_pending",
            if stats.dead_letter_pending == 0 { Value::Null } else { stats.dead_letter_pending.into() },
        ),
        ("blocked", if stats.blocked == 0 { Value::Null } else { stats.blocked.into() }),
        ("waiting_keys", if stats.waiting_keys == 0 { Value::Null } else { stats.waiting_keys.into() }),
        ("paused_groups", Some(stats.paused_groups).filter(|&count| count > 0).into()),
        ("throttled_groups", Some(stats.throttled_groups).filter(|&count| count > 0).into()),
        ("paused_messages", Some(stats.paused_messages).filter(|&count| count > 0).into()),
        ("circuit_state", circuit_state_name(&stats).into()),
        ("circuit_opened_at", format_timestamp(stats.circuit_opened_at).into()),
        ("bytes", stats.bytes.into()),
        ("consumers", stats.consumers.into()),
        ("oldest_published_at", format_timestamp(stats.oldest_published_at).into()),
    ])
    .into()
}

fn table_cells(queue: &proto::Queue) -> [String; 12] {
    let stats = queue.stats.unwrap_or_default();
    let [ready, scheduled, retrying, leased, consumers] =
        [stats.ready, stats.scheduled, stats.retrying, stats.leased, stats.consumers]
            .map(|count| count.to_string());
    let [blocked, pending, keys] = [stats.blocked, stats.dead_letter_pending, stats.waiting_keys]
        .map(|count| if count == 0 { String::new() } else { count.to_string() });
    let proto::QueueSettings { paused, description, .. } = queue.settings.clone().unwrap_or_default();
    let state = queue_state(&stats, paused);
    let size = HumanBytes(stats.bytes).to_string();
    [
        queue.name.clone(),
        ready,
        scheduled,
        retrying,
        leased,
        blocked,
        pending,
        keys,
        consumers,
        size,
        state,
        description,
    ]
}

/// Formats the fields of `queue_json` one per line, with settings under the names of their flags.
fn queue_text(queue: &proto::Queue) -> String {
    let Value::Object(mut fields) = queue_json(queue) else { return queue.name.clone() };
    if let Some(Value::Object(settings)) = fields.remove("settings") {
        fields.extend(settings.into_iter().flat_map(split_into_flags));
    }
    let mut lines = Vec::new();
    for key in LEADING_FIELDS.into_iter().chain(setting_names()) {
        lines.extend(fields.remove(key).map(|value| field_line(key, &value)));
    }
    if let Some(Value::Object(labels)) = fields.remove("labels") {
        let line = |(key, value): (&String, &Value)| format!("{}={}", key.escape_debug(), value);
        lines.extend(labels.iter().map(|label| field_line("label", &line(label).into())));
    }
    lines.join("\n")
}

/// The display names of all settings, with those that have parts split into their flags.
fn setting_names() -> impl Iterator<Item = &'static str> {
    SettingsField::ALL.iter().flat_map(|field| flag_names(field.name()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unset_settings_are_omitted() {
        let queue = proto::Queue {
            name: "jobs".into(),
            settings: Some(proto::QueueSettings {
                delivery: proto::DeliveryMode::AtMostOnce.into(),
                lease_duration: Some(prost_types::Duration { seconds: 90, nanos: 0 }),
                max_attempts: Some(3),
                ..Default::default()
            }),
            created_at: None,
            is_dead_letter_queue: false,
            labels: Default::default(),
            stats: Some(proto::QueueStats {
                ready: 7,
                scheduled: 3,
                retrying: 2,
                bytes: 2048,
                ..Default::default()
            }),
        };
        let expected = json!({
            "name": "jobs", "ready": 7, "scheduled": 3, "retrying": 2, "leased": 0, "bytes": 2048,
            "consumers": 0,
            "settings": {"delivery": "at-most-once", "lease_duration": "1m 30s", "max_attempts": 3},
        });
        assert_eq!(queue_json(&queue), expected);
        assert_eq!(table_cells(&queue), ["jobs", "7", "3", "2", "0", "", "", "", "0", "2.00 KiB", "", ""]);
        let text = queue_text(&queue);
        assert!(text.contains("delivery                at-most-once"), "{text}");
        assert!(text.contains("ready                   7"), "{text}");
        assert!(text.starts_with("name                    jobs\nready "), "{text}");
    }
    #[test]
    fn every_field_is_shown_in_order_under_its_flag_name() {
        let duration = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        let settings = proto::QueueSettings {
            ordering: 1,
            delivery: 1,
            durability: 1,
            lease_duration: duration(30),
            max_attempts: Some(3),
            retry_backoff: Some(proto::RetryBackoff {
                initial: duration(1),
                multiplier: 2.0,
                max: duration(60),
            }),
            dead_letter_queue: "dead".into(),
            time_to_live: duration(60),
            max_messages: 1,
            max_bytes: 1,
            overflow: 1,
            deduplication_window: duration(60),
            outcome_retention: duration(60),
            single_active_consumer: true,
            paused: true,
            description: "work".into(),
            processing_timeout: duration(60),
            delay: duration(1),
            discard_dead_letters: true,
            dead_letter_expired: true,
            rate_limit: Some(proto::RateLimit { messages: 10, period: duration(90), burst: 3 }),
            rate_limit_per_key: Some(proto::RateLimit { messages: 2, period: duration(1), burst: 4 }),
            max_in_flight: 8,
            max_in_flight_per_key: 2,
            circuit_breaker: Some(proto::CircuitBreaker {
                failures: 5,
                max_probe_interval: duration(1),
                max_open: duration(60),
            }),
        };
        let at = Some(prost_types::Timestamp { seconds: 1, nanos: 0 });
        let stats = proto::QueueStats {
            dead_letter_pending: 1,
            blocked: 1,
            waiting_keys: 4,
            paused_groups: 1,
            throttled_groups: 1,
            paused_messages: 1,
            circuit_state: proto::CircuitState::Open.into(),
            circuit_opened_at: at,
            oldest_published_at: at,
            ..Default::default()
        };
        let queue = proto::Queue {
            labels: Default::default(),
            name: "jobs".into(),
            settings: Some(settings),
            created_at: at,
            is_dead_letter_queue: false,
            stats: Some(stats),
        };
        let text = queue_text(&queue);
        let names: Vec<_> = text.lines().filter_map(|line| line.split_whitespace().next()).collect();
        let settings = setting_names().filter(|name| !LEADING_FIELDS.contains(name));
        assert_eq!(names, LEADING_FIELDS.into_iter().chain(settings).collect::<Vec<_>>());
        assert!(text.contains("retry_initial           1s\nretry_multiplier        2.0\n"), "{text}");
        assert!(text.contains("rate                    10/1m30s\nburst                   3\n"), "{text}");
        assert!(text.contains("rate_per_key            2/s\nburst_per_key           4"), "{text}");
        assert_eq!(
            table_cells(&queue)[5..],
            ["1", "1", "4", "0", "0 B", "paused, partly paused, partly throttled, circuit open", "work"]
        );
    }
}
