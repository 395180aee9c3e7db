//! `bbq apply`: creates and updates queues, topics, bindings and schedules to match a file.
//!
//! Before it changes anything, the command plans all steps and asks the server to validate those that concern
//! queues and schedules. Settings, bindings of the file's topics and schedules of its queues that the file
//! does not mention are listed, and removed only with `--prune`.
//! It never deletes a queue or a topic, and applying the same file again changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use bbq_client::{Client, Error, proto};
use bbq_types::SettingsField;
use clap::Args;
use serde_json::{Map, Value, json};

use crate::connection::with_client;
use crate::declaration::{Declaration, DeclaredQueue, DeclaredTopic};
use crate::deletion::{Consent, Intent, deletes, of_queue, phrases};
use crate::global_args::GlobalArgs;
use crate::output::Output;
use crate::record::unquoted;
use crate::schedule::{SpecArgs, changed_fields, default_spec, spec_json};
use crate::settings::{merge_parts, parts_as_flags, settings_json, with_defaults};

/// `--dry-run` found differences. The process exits with code 3 and prints no error.
#[derive(Debug, thiserror::Error)]
#[error("the server differs from the file")]
pub struct DryRunFoundChanges;

#[derive(Debug, Args)]
pub struct Apply {
    /// A TOML file with [queues.NAME], [topics.NAME] and [schedules.NAME] sections; - for standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Show the differences without changing anything; exit with code 3 if there are any
    ///
    /// The server validates the file before any change is made, also without this flag.
    #[arg(long)]
    dry_run: bool,
    /// Reset the settings that the file omits, and remove the bindings of its topics and the schedules of its
    /// queues that it omits. Whatever is paused stays paused
    #[arg(long)]
    prune: bool,
    #[command(flatten)]
    consent: Consent,
}

/// How to treat the settings, bindings and schedules that exist but are not in the file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Undeclared {
    List,
    Prune,
}

/// The name, current value and desired value of a setting, or of a whole binding or schedule.
type Change = (String, Value, Value);

/// A queue, topic, binding or schedule, and the operation that brings the server in line with it.
struct ApplyStep {
    kind: &'static str,
    name: String,
    operation: Operation,
    changes: Vec<Change>,
    /// The further changes that `--prune` would make.
    undeclared: Vec<Change>,
    side_effects: proto::SideEffects,
}

enum Operation {
    Nothing,
    CreateQueue(proto::QueueSettings),
    UpdateQueue(proto::QueueSettings),
    CreateTopic { discard_unroutable: bool },
    UpdateTopic { discard_unroutable: bool },
    Bind(proto::Binding),
    Unbind(proto::Binding),
    CreateSchedule(proto::ScheduleSpec),
    UpdateSchedule { spec: proto::ScheduleSpec, mask: Vec<String> },
    DeleteSchedule,
}

impl Apply {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let declaration = Declaration::read(&self.file)?;
        with_client(global, async |client| {
            let mut output = Output::new(global);
            let mut has_changes = false;
            // Plan all steps before changing anything.
            let undeclared = if self.prune { Undeclared::Prune } else { Undeclared::List };
            let steps = plan(&client, declaration, undeclared).await?;
            warn_about_default_names(&client, &steps).await;
            if !self.dry_run {
                self.confirm_deletions(&steps).await?;
            }
            let count = steps.len();
            for (done, step) in steps.into_iter().enumerate() {
                has_changes |= !matches!(step.operation, Operation::Nothing);
                if !self.dry_run {
                    let error_context = || {
                        let left = count - done;
                        format!(
                            "{done} of {count} steps are done, {left} are not; fix the following error and \
                             apply the file again: {} {}",
                            step.kind, step.name
                        )
                    };
                    step.apply(&client).await.with_context(error_context)?;
                }
                output.print_result(step.text(), &step.json(self.dry_run))?;
            }
            if self.dry_run && has_changes { Err(DryRunFoundChanges.into()) } else { Ok(()) }
        })
        .await
    }

    /// Confirms all that the steps delete, before any is applied.
    async fn confirm_deletions(&self, steps: &[ApplyStep]) -> Result<()> {
        let mut effects = Vec::new();
        for step in steps {
            effects.extend(phrases(&step.side_effects).iter().map(|effect| of_queue(effect, &step.name)));
        }
        let intent = if effects.is_empty() { Intent::Named } else { Intent::SideEffect };
        for kind in ["binding", "schedule"] {
            let pruned = steps.iter().filter(|step| step.kind == kind && step.action_name() == "delete");
            effects.extend(deletes(pruned.count() as u64, kind));
        }
        self.consent.confirm(intent, async || Ok(effects)).await
    }
}

/// Warns about each new queue called `NAME.dead` that `NAME` names neither in the file nor on the server.
async fn warn_about_default_names(client: &Client, steps: &[ApplyStep]) {
    for new in steps.iter().filter(|step| matches!(step.operation, Operation::CreateQueue(_))) {
        let is_named = steps.iter().any(|step| match &step.operation {
            Operation::CreateQueue(settings) | Operation::UpdateQueue(settings) => {
                settings.dead_letter_queue == new.name
                    && new.name.strip_suffix(".dead") == Some(step.name.as_str())
            }
            _ => false,
        });
        if !is_named {
            super::queue::warn_if_default_name(client, &new.name).await;
        }
    }
}

async fn plan(client: &Client, declaration: Declaration, undeclared: Undeclared) -> Result<Vec<ApplyStep>> {
    let Declaration { queues, topics, schedules } = declaration;
    let mut queue_names: BTreeSet<String> = queues.iter().map(|queue| queue.name.clone()).collect();
    let mut steps = Vec::new();
    let mut existing_queues = Vec::new();
    for queue in queues {
        let existing = match client.get_queue(&queue.name).await {
            Ok(existing) => Some(existing),
            Err(Error::NotFound(_)) => None,
            Err(error) => return Err(error).context(format!("queue {}", queue.name)),
        };
        existing_queues.extend(existing.as_ref().map(|queue| queue.name.clone()));
        let mut step =
            queue_step(queue, existing.as_ref().and_then(|queue| queue.settings.as_ref()), undeclared);
        step.side_effects =
            step.count_side_effects(client).await.with_context(|| format!("queue {}", step.name))?;
        steps.push(step);
    }
    if !topics.is_empty() {
        let existing = client.all_topics().await?;
        queue_names.extend(client.all_queues("").await?.into_iter().map(|queue| queue.name));
        for topic in topics {
            topic.validate(&queue_names)?;
            let existing_topic = existing.iter().find(|other| other.name == topic.name);
            steps.extend(topic_steps(topic, existing_topic, undeclared));
        }
    }
    steps.extend(plan_schedules(client, &schedules, &existing_queues, undeclared).await?);
    validate_steps(client, &steps).await?;
    Ok(steps)
}

/// The steps for the declared schedules, and for the other schedules of `queues`.
async fn plan_schedules(
    client: &Client,
    declared: &BTreeMap<String, SpecArgs>,
    queues: &[String],
    undeclared: Undeclared,
) -> Result<Vec<ApplyStep>> {
    let mut steps = Vec::new();
    for (name, spec) in declared {
        let existing = match client.get_schedule(name).await {
            Ok(existing) => existing.spec,
            Err(Error::NotFound(_)) => None,
            Err(error) => return Err(error).context(format!("schedule {name}")),
        };
        steps.push(schedule_step(name, spec, existing.as_ref(), undeclared));
    }
    for queue in queues {
        let existing = match client.all_schedules(queue).await {
            // A file without schedules also works for a token that may only read.
            Err(Error::PermissionDenied(_)) => Vec::new(),
            listed => listed.with_context(|| format!("the schedules of queue {queue}"))?,
        };
        for schedule in existing.into_iter().filter(|schedule| !declared.contains_key(&schedule.name)) {
            let spec = schedule.spec.unwrap_or_default();
            if is_declared_by_task(&spec) {
                continue;
            }
            let settings = spec_json(&spec);
            let removal = vec![("schedule".to_owned(), Value::Object(settings), Value::Null)];
            let step = |operation| ApplyStep::new("schedule", schedule.name, operation);
            steps.push(match undeclared {
                Undeclared::List => ApplyStep { undeclared: removal, ..step(Operation::Nothing) },
                Undeclared::Prune => ApplyStep { changes: removal, ..step(Operation::DeleteSchedule) },
            });
        }
    }
    Ok(steps)
}

/// Whether a worker maintains the schedule; see "Periodic tasks" in `docs/reference/tasks.md`.
fn is_declared_by_task(spec: &proto::ScheduleSpec) -> bool {
    spec.message.as_ref().is_some_and(|message| message.id.strip_prefix("cron:") == Some(&message.kind))
}

fn schedule_step(
    name: &str,
    declared: &SpecArgs,
    existing: Option<&proto::ScheduleSpec>,
    undeclared: Undeclared,
) -> ApplyStep {
    let step = |operation| ApplyStep::new("schedule", name.to_owned(), operation);
    let Some(existing) = existing else {
        let spec = declared.over(name, proto::ScheduleSpec::default());
        let changes = spec_differences(&proto::ScheduleSpec::default(), &spec);
        return ApplyStep { changes, ..step(Operation::CreateSchedule(spec)) };
    };
    let pruned = declared.over(name, proto::ScheduleSpec { paused: existing.paused, ..default_spec() });
    let spec = match undeclared {
        Undeclared::List => declared.over(name, existing.clone()),
        Undeclared::Prune => pruned.clone(),
    };
    let changes = spec_differences(existing, &spec);
    let undeclared = spec_differences(&spec, &pruned);
    let mask = changed_fields(existing, &spec);
    let operation =
        if changes.is_empty() { Operation::Nothing } else { Operation::UpdateSchedule { spec, mask } };
    ApplyStep { changes, undeclared, ..step(operation) }
}

/// The settings of a schedule in which `current` differs from `desired`.
fn spec_differences(current: &proto::ScheduleSpec, desired: &proto::ScheduleSpec) -> Vec<Change> {
    let current = spec_json(current);
    let desired = spec_json(desired);
    let fields: BTreeSet<&String> = current.keys().chain(desired.keys()).collect();
    let changes = fields.into_iter().map(|field| change_of(field, &current, &desired));
    changes.filter(|(_, current, desired)| current != desired).collect()
}

/// Asks the server to validate each step, so that an invalid file changes nothing.
async fn validate_steps(client: &Client, steps: &[ApplyStep]) -> Result<()> {
    let mut dead_letter_queue_changed = false;
    for step in steps {
        match step.validate(client).await {
            // The server validates each step against its current state. A reported dead-letter cycle
            // may be gone once the earlier steps have been applied.
            Err(error) if dead_letter_queue_changed && error.reason() == Some("DEAD_LETTER_CYCLE") => {}
            // The server has checked the schedule's own fields before it looks for the queue.
            Err(error) if error.reason() == Some("QUEUE_NOT_FOUND") && step.needs_a_queue_of(steps) => {}
            checked => checked.with_context(|| format!("{} {}", step.kind, step.name))?,
        }
        dead_letter_queue_changed |=
            step.changes.iter().any(|(field, current, _)| field == "dead_letter_queue" && !current.is_null());
    }
    Ok(())
}

fn queue_step(
    declared: DeclaredQueue,
    existing: Option<&proto::QueueSettings>,
    undeclared: Undeclared,
) -> ApplyStep {
    let DeclaredQueue { name, mut settings, fields } = declared;
    let Some(existing) = existing else {
        let changes = differences(&proto::QueueSettings::default(), &settings, &fields);
        return ApplyStep { changes, ..ApplyStep::new("queue", name, Operation::CreateQueue(settings)) };
    };
    let mut pruned = with_defaults(settings.clone());
    // A pause is an operator's action, which the next deployment must not undo by omission.
    if !fields.iter().any(|field| field == SettingsField::Paused.name()) {
        pruned.paused = existing.paused;
    }
    let all_fields: Vec<_> = SettingsField::ALL.iter().map(|field| field.name().to_owned()).collect();
    let mut pruning = differences(existing, &pruned, &all_fields);
    let changes = match undeclared {
        Undeclared::Prune => {
            settings = pruned;
            std::mem::take(&mut pruning)
        }
        Undeclared::List => {
            merge_parts(&mut settings, existing);
            // A file can declare a part of a setting, such as a rate without its burst. The other parts
            // are undeclared.
            let mut declared_values = settings_json(&with_defaults(settings.clone()));
            pruning.retain_mut(|(field, current, default)| {
                if fields.contains(field) {
                    *current = declared_values.remove(field.as_str()).unwrap_or(default.clone());
                }
                current != default
            });
            differences(existing, &settings, &fields)
        }
    };
    let operation = if changes.is_empty() { Operation::Nothing } else { Operation::UpdateQueue(settings) };
    ApplyStep { changes, undeclared: pruning, ..ApplyStep::new("queue", name, operation) }
}

/// The settings among `fields` in which `current` does not satisfy `desired`.
fn differences(
    current: &proto::QueueSettings,
    desired: &proto::QueueSettings,
    fields: &[String],
) -> Vec<Change> {
    let current = settings_json(current);
    let desired = settings_json(desired);
    let changes = fields.iter().map(|field| change_of(field, &current, &desired));
    changes.filter(|(_, current, desired)| !satisfies(current, desired)).collect()
}

fn change_of(field: &str, current: &Map<String, Value>, desired: &Map<String, Value>) -> Change {
    let current = current.get(field);
    let desired = desired.get(field);
    // The JSON form omits a boolean that is false.
    let unset =
        if current.or(desired).is_some_and(Value::is_boolean) { Value::Bool(false) } else { Value::Null };
    let [current, desired] = [current, desired].map(|value| value.unwrap_or(&unset).clone());
    (field.to_owned(), current, desired)
}

/// Whether `current` matches `desired`. For objects, only the keys of `desired` are compared.
fn satisfies(current: &Value, desired: &Value) -> bool {
    match (current, desired) {
        (Value::Object(current), Value::Object(desired)) => {
            desired.iter().all(|(key, value)| current.get(key) == Some(value))
        }
        // A duration of "0s" unsets the setting.
        (Value::Null, Value::String(duration)) if duration == "0s" => true,
        (current, desired) => current == desired,
    }
}

/// The step for the topic itself, whose `discard_unroutable` is `declared` in the file and `current` on the server.
fn topic_step(
    name: &str,
    declared: Option<bool>,
    current: Option<bool>,
    undeclared: Undeclared,
) -> ApplyStep {
    let discard_unroutable = declared.unwrap_or(false);
    let mut changes = Vec::new();
    if current.unwrap_or(false) != discard_unroutable {
        changes.push(("discard_unroutable".to_owned(), current.into(), discard_unroutable.into()));
    }
    let step = |operation| ApplyStep::new("topic", name.to_owned(), operation);
    if current.is_none() {
        ApplyStep { changes, ..step(Operation::CreateTopic { discard_unroutable }) }
    } else if changes.is_empty() || (declared.is_none() && undeclared == Undeclared::List) {
        ApplyStep { undeclared: changes, ..step(Operation::Nothing) }
    } else {
        ApplyStep { changes, ..step(Operation::UpdateTopic { discard_unroutable }) }
    }
}

fn topic_steps(
    declared: DeclaredTopic,
    existing: Option<&proto::Topic>,
    undeclared: Undeclared,
) -> Vec<ApplyStep> {
    let DeclaredTopic { name, discard_unroutable, bindings } = declared;
    let current = existing.map(|topic| topic.discard_unroutable);
    let mut steps = vec![topic_step(&name, discard_unroutable, current, undeclared)];
    let existing = existing.map_or(&[][..], |topic| &topic.bindings);
    let step = |binding: &proto::Binding, operation| {
        ApplyStep::new("binding", format!("{name} to {}", binding.queue), operation)
    };
    let binding_json = |binding: &proto::Binding| {
        let proto::Binding { queue, pattern, attributes } = binding;
        json!({"queue": queue, "pattern": pattern, "attributes": attributes})
    };
    for binding in &bindings {
        steps.push(if existing.contains(binding) {
            step(binding, Operation::Nothing)
        } else {
            let changes = vec![("binding".to_owned(), Value::Null, binding_json(binding))];
            ApplyStep { changes, ..step(binding, Operation::Bind(binding.clone())) }
        });
    }
    // Old bindings go last, so that no message is left without a queue while a binding is replaced.
    for binding in existing.iter().filter(|binding| !bindings.contains(binding)) {
        let removal = vec![("binding".to_owned(), binding_json(binding), Value::Null)];
        steps.push(match undeclared {
            Undeclared::List => ApplyStep { undeclared: removal, ..step(binding, Operation::Nothing) },
            Undeclared::Prune => {
                ApplyStep { changes: removal, ..step(binding, Operation::Unbind(binding.clone())) }
            }
        });
    }
    steps
}

impl ApplyStep {
    fn new(kind: &'static str, name: String, operation: Operation) -> Self {
        Self {
            kind,
            name,
            operation,
            changes: Vec::new(),
            undeclared: Vec::new(),
            side_effects: proto::SideEffects::default(),
        }
    }

    async fn count_side_effects(&self, client: &Client) -> Result<proto::SideEffects, Error> {
        let Operation::UpdateQueue(settings) = &self.operation else { return Ok(Default::default()) };
        let mut mask = self.update_mask();
        // A new dead-letter queue deletes nothing, and may be valid only after an earlier step.
        if !settings.dead_letter_queue.is_empty() {
            mask.retain(|field| field != SettingsField::DeadLetterQueue.name());
        }
        if mask.is_empty() {
            return Ok(Default::default());
        }
        client.side_effects(&self.name, settings.clone(), mask).await
    }

    /// Validates this step on the server without applying it.
    async fn validate(&self, client: &Client) -> Result<(), Error> {
        match &self.operation {
            Operation::CreateQueue(settings) => {
                client.check_create_queue(&self.name, settings.clone()).await.map(drop)
            }
            Operation::UpdateQueue(settings) => {
                client.check_update_queue(&self.name, settings.clone(), self.update_mask()).await.map(drop)
            }
            Operation::CreateSchedule(spec) => {
                client.check_create_schedule(&self.name, spec.clone()).await.map(drop)
            }
            Operation::UpdateSchedule { spec, mask } => {
                client.check_update_schedule(&self.name, spec.clone(), mask.clone()).await.map(drop)
            }
            Operation::Nothing
            | Operation::CreateTopic { .. }
            | Operation::UpdateTopic { .. }
            | Operation::Bind(_)
            | Operation::Unbind(_)
            | Operation::DeleteSchedule => Ok(()),
        }
    }

    /// Whether this step is for a schedule whose queue one of `steps` creates.
    fn needs_a_queue_of(&self, steps: &[Self]) -> bool {
        let (Operation::CreateSchedule(spec) | Operation::UpdateSchedule { spec, .. }) = &self.operation
        else {
            return false;
        };
        steps
            .iter()
            .any(|step| matches!(step.operation, Operation::CreateQueue(_)) && step.name == spec.queue)
    }

    /// The update mask: the names of the changed settings.
    fn update_mask(&self) -> Vec<String> {
        self.changes.iter().map(|(field, ..)| field.clone()).collect()
    }

    async fn apply(&self, client: &Client) -> Result<(), Error> {
        match &self.operation {
            Operation::Nothing => Ok(()),
            Operation::CreateQueue(settings) => {
                client.create_queue(&self.name, settings.clone()).await.map(drop)
            }
            Operation::UpdateQueue(settings) => {
                client.update_queue(&self.name, settings.clone(), self.update_mask()).await.map(drop)
            }
            &Operation::CreateTopic { discard_unroutable } => {
                client.create_topic(&self.name).await?;
                if discard_unroutable {
                    client.update_topic(&self.name, true).await?;
                }
                Ok(())
            }
            &Operation::UpdateTopic { discard_unroutable } => {
                client.update_topic(&self.name, discard_unroutable).await.map(drop)
            }
            Operation::Bind(binding) => client.create_binding(self.topic(), binding.clone()).await,
            Operation::Unbind(binding) => client.delete_binding(self.topic(), binding.clone()).await,
            Operation::CreateSchedule(spec) => {
                client.create_schedule(&self.name, spec.clone()).await.map(drop)
            }
            Operation::UpdateSchedule { spec, mask } => {
                client.update_schedule(&self.name, spec.clone(), mask.clone()).await.map(drop)
            }
            Operation::DeleteSchedule => client.delete_schedule(&self.name).await,
        }
    }

    /// The topic of a binding's step.
    fn topic(&self) -> &str {
        self.name.split(' ').next().unwrap_or_default()
    }

    fn action_name(&self) -> &'static str {
        match self.operation {
            Operation::Nothing => "none",
            Operation::CreateQueue(_)
            | Operation::CreateTopic { .. }
            | Operation::Bind(_)
            | Operation::CreateSchedule(_) => "create",
            Operation::UpdateQueue(_) | Operation::UpdateTopic { .. } | Operation::UpdateSchedule { .. } => {
                "update"
            }
            Operation::Unbind(_) | Operation::DeleteSchedule => "delete",
        }
    }

    fn text(&self) -> String {
        // The file omits the whole binding or schedule, not only some of its settings.
        let is_omitted = self.undeclared.iter().any(|(field, ..)| field == self.kind);
        let sign = match self.action_name() {
            "create" => '+',
            "update" => '~',
            "delete" => '-',
            _ if is_omitted => '?',
            _ => '=',
        };
        let mut text = format!("{sign} {} {}", self.kind, self.name);
        if is_omitted {
            text += " (not in the file; --prune removes it)";
        }
        for (name, current, desired) in self.changes.iter().flat_map(split_change) {
            text += &match self.action_name() {
                "create" => format!("\n    {name}: {desired}"),
                "delete" => format!("\n    {name}: {current}"),
                _ => format!("\n    {name}: {current} -> {desired}"),
            };
        }
        for (name, current, default) in self.undeclared.iter().flat_map(split_change) {
            text += &match is_omitted {
                true => format!("\n    {name}: {current}"),
                false => format!("\n  ? {name}: {current} (not in the file; --prune makes it {default})"),
            };
        }
        for effect in phrases(&self.side_effects) {
            text += &format!("\n  ! {effect}");
        }
        text
    }

    fn json(&self, dry_run: bool) -> Value {
        let by_field = |changes: &[Change]| -> Map<String, Value> {
            let entry = |(field, from, to): &Change| (field.clone(), json!({"from": from, "to": to}));
            changes.iter().map(entry).collect()
        };
        let done = !dry_run && !matches!(self.operation, Operation::Nothing);
        json!({
            "kind": self.kind, "name": self.name, "action": self.action_name(),
            "changes": by_field(&self.changes), "undeclared": by_field(&self.undeclared),
            "deleted_messages": self.side_effects.messages, "done": done,
        })
    }
}

/// Splits a change into one display row per nested field, omitting unchanged and empty ones.
fn split_change((field, current, desired): &Change) -> Vec<(String, String, String)> {
    let empty = Map::new();
    let whole = || vec![(field.clone(), display_value(current), display_value(desired))];
    let (before, after) = match (current, desired) {
        _ if field == "attributes" => return whole(),
        (Value::Object(current), Value::Object(desired)) => (current, desired),
        (Value::Null, Value::Object(desired)) => (&empty, desired),
        (Value::Object(current), Value::Null) => (current, &empty),
        _ => return whole(),
    };
    let before = &parts_as_flags(field, before.clone());
    let after = &parts_as_flags(field, after.clone());
    // The step's name already shows the binding's queue.
    let is_redundant = |name: &&String| field == "binding" && name.as_str() == "queue";
    let names: BTreeSet<&String> =
        before.keys().chain(after.keys()).filter(|name| !is_redundant(name)).collect();
    let value_in = |fields: &Map<String, Value>, name: &str| fields.get(name).cloned().unwrap_or_default();
    let changed = names.into_iter().map(|name| (name, value_in(before, name), value_in(after, name)));
    changed
        .filter(|(_, current, desired)| current != desired && !is_empty(current) && !is_empty(desired))
        .map(|(name, current, desired)| (name.clone(), display_value(&current), display_value(&desired)))
        .collect()
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        _ => false,
    }
}

fn display_value(value: &Value) -> String {
    match value {
        Value::Null => "none".to_owned(),
        Value::Object(fields) => {
            let pairs: Vec<_> =
                fields.iter().map(|(key, value)| format!("{key}={}", unquoted(value))).collect();
            pairs.join(" ")
        }
        value => unquoted(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The step without its listing of undeclared settings.
    fn queue_step(declared: DeclaredQueue, existing: Option<&proto::QueueSettings>) -> ApplyStep {
        ApplyStep { undeclared: Vec::new(), ..super::queue_step(declared, existing, Undeclared::List) }
    }

    fn settings(max_attempts: u32, multiplier: f64, max: Option<i64>) -> proto::QueueSettings {
        let seconds = |seconds| prost_types::Duration { seconds, nanos: 0 };
        let backoff = proto::RetryBackoff { initial: Some(seconds(1)), multiplier, max: max.map(seconds) };
        proto::QueueSettings {
            max_attempts: Some(max_attempts),
            retry_backoff: Some(backoff),
            paused: true,
            ..Default::default()
        }
    }

    fn step(existing: Option<&proto::QueueSettings>) -> ApplyStep {
        let fields = ["max_attempts", "retry_backoff"].map(str::to_owned).to_vec();
        queue_step(DeclaredQueue { name: "q".into(), settings: settings(3, 2.0, None), fields }, existing)
    }

    #[test]
    fn only_declared_settings_that_differ_are_changed() {
        assert_eq!(step(None).action_name(), "create");
        let same = proto::QueueSettings { paused: false, ..settings(3, 2.0, Some(60)) };
        assert_eq!(step(Some(&same)).action_name(), "none", "undeclared settings must not change");
        let update = step(Some(&settings(5, 2.0, None)));
        assert_eq!(update.text(), "~ queue q\n    max_attempts: 5 -> 3");
        assert_eq!(update.json(true)["changes"], json!({"max_attempts": {"from": 5, "to": 3}}));
        let unpause = DeclaredQueue {
            name: "q".into(),
            settings: proto::QueueSettings::default(),
            fields: vec!["paused".to_owned()],
        };
        let unpause = queue_step(unpause, Some(&settings(3, 2.0, None)));
        assert_eq!(unpause.text(), "~ queue q\n    paused: true -> false");
        let other = step(Some(&settings(3, 1.5, None)));
        assert_eq!(
            other.changes.iter().map(|(field, ..)| field.as_str()).collect::<Vec<_>>(),
            ["retry_backoff"]
        );
    }

    /// The server treats the backoff as one setting, but a file has three keys for it.
    #[test]
    fn undeclared_backoff_fields_are_kept_and_changed_ones_are_shown() {
        let backoff = |initial, multiplier, max| {
            let seconds = |seconds| prost_types::Duration { seconds, nanos: 0 };
            let initial = Some(seconds(initial));
            let max = Option::map(max, seconds);
            let retry_backoff = Some(proto::RetryBackoff { initial, multiplier, max });
            proto::QueueSettings { retry_backoff, ..Default::default() }
        };
        let existing = backoff(1, 3.0, Some(10));
        let changed = |settings| {
            let fields = vec!["retry_backoff".to_owned()];
            queue_step(DeclaredQueue { name: "q".into(), settings, fields }, Some(&existing))
        };
        assert_eq!(changed(backoff(1, 0.0, None)).action_name(), "none");
        let step = changed(backoff(2, 0.0, None));
        assert_eq!(step.text(), "~ queue q\n    retry_initial: 1s -> 2s");
        let Operation::UpdateQueue(settings) = step.operation else { panic!("expected an update") };
        assert_eq!(settings, backoff(2, 3.0, Some(10)));
        let removal = changed(backoff(0, 0.0, None));
        let expected = "~ queue q\n    retry_initial: 1s -> 0s\n    retry_max: 10s -> none\n    \
                    retry_multiplier: 3.0 -> none";
        assert_eq!(removal.text(), expected);
    }

    #[test]
    fn a_binding_is_shown_without_its_empty_fields() {
        let binding = proto::Binding {
            queue: "q".into(),
            pattern: String::new(),
            attributes: [("kind".to_owned(), "order".to_owned())].into(),
        };
        let topic = DeclaredTopic { name: "t".into(), discard_unroutable: None, bindings: vec![binding] };
        let steps = topic_steps(topic, None, Undeclared::List);
        assert_eq!(steps[1].text(), "+ binding t to q\n    attributes: kind=order");
    }
}
