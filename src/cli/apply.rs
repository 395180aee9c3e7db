//! `bbq apply`: creates and updates queues, topics and bindings to match a file.
//!
//! Before it changes anything, the command plans all steps and asks the server to validate those that concern
//! queues. It never deletes anything, and applying the same file again changes nothing.

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use bbq_client::{Client, Error, proto};
use clap::Args;
use serde_json::{Map, Value, json};

use super::GlobalArgs;
use super::connection::with_client;
use super::declaration::{Declaration, DeclaredQueue, DeclaredTopic};
use super::output::Output;
use super::record::unquoted;
use super::settings::{merge_backoff, settings_json};

/// `--dry-run` found differences. The process exits with code 3 and prints no error.
#[derive(Debug, thiserror::Error)]
#[error("the server differs from the file")]
pub struct DryRunFoundChanges;

#[derive(Debug, Args)]
pub(super) struct Apply {
    /// A TOML file with [queues.NAME] and [topics.NAME] sections; - for standard input
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Show the differences without changing anything; exit with code 3 if there are any
    ///
    /// The server validates the file before any change is made, also without this flag.
    #[arg(long)]
    dry_run: bool,
}

/// A declared queue, topic or binding, and the operation that brings the server in line with it.
struct ApplyStep {
    kind: &'static str,
    name: String,
    operation: Operation,
    /// The field name, current value and desired value of each difference.
    changes: Vec<(String, Value, Value)>,
}

const BOOLEAN_SETTINGS: [&str; 2] = ["single_active_consumer", "paused"];

enum Operation {
    Nothing,
    CreateQueue(proto::QueueSettings),
    UpdateQueue(proto::QueueSettings),
    CreateTopic,
    Bind(proto::Binding),
}

impl Apply {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let declaration = Declaration::read(&self.file)?;
        with_client(global, async |client| {
            let mut output = Output::new(global);
            let mut has_changes = false;
            // Plan all steps before changing anything.
            let steps = plan(&client, declaration).await?;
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
}

async fn plan(client: &Client, declaration: Declaration) -> Result<Vec<ApplyStep>> {
    let Declaration { queues, topics } = declaration;
    let mut queue_names: BTreeSet<String> = queues.iter().map(|queue| queue.name.clone()).collect();
    let mut steps = Vec::new();
    for queue in queues {
        let existing = match client.get_queue(&queue.name).await {
            Ok(existing) => Some(existing.settings.unwrap_or_default()),
            Err(Error::NotFound(_)) => None,
            Err(error) => return Err(error).context(format!("queue {}", queue.name)),
        };
        steps.push(queue_step(queue, existing.as_ref()));
    }
    if !topics.is_empty() {
        let existing = client.all_topics().await?;
        queue_names.extend(client.all_queues("").await?.into_iter().map(|queue| queue.name));
        for topic in topics {
            topic.validate(&queue_names)?;
            let existing_topic = existing.iter().find(|other| other.name == topic.name);
            steps.extend(topic_steps(topic, existing_topic));
        }
    }
    validate_steps(client, &steps).await?;
    Ok(steps)
}

/// Asks the server to validate each step, so that an invalid file changes nothing.
async fn validate_steps(client: &Client, steps: &[ApplyStep]) -> Result<()> {
    let mut dead_letter_queue_changed = false;
    for step in steps {
        match step.validate(client).await {
            // The server validates each step against its current state. A reported dead-letter cycle
            // may be gone once the earlier steps have been applied.
            Err(error) if dead_letter_queue_changed && error.reason() == Some("DEAD_LETTER_CYCLE") => {}
            checked => checked.with_context(|| format!("{} {}", step.kind, step.name))?,
        }
        dead_letter_queue_changed |=
            step.changes.iter().any(|(field, current, _)| field == "dead_letter_queue" && !current.is_null());
    }
    Ok(())
}

fn queue_step(declared: DeclaredQueue, existing: Option<&proto::QueueSettings>) -> ApplyStep {
    let DeclaredQueue { name, mut settings, fields } = declared;
    if let Some(existing) = existing {
        merge_backoff(&mut settings, existing);
    }
    let (desired_settings, current_settings) =
        (settings_json(&settings), existing.map(settings_json).unwrap_or_default());
    let mut changes = Vec::new();
    for field in fields {
        // The JSON form omits a boolean that is false.
        let unset = if BOOLEAN_SETTINGS.contains(&field.as_str()) { Value::Bool(false) } else { Value::Null };
        let value_in = |settings: &Map<String, Value>| settings.get(&field).cloned().unwrap_or(unset.clone());
        let (current, desired) = (value_in(&current_settings), value_in(&desired_settings));
        if !satisfies(&current, &desired) {
            changes.push((field, current, desired));
        }
    }
    let operation = match existing {
        None => Operation::CreateQueue(settings),
        Some(_) if changes.is_empty() => Operation::Nothing,
        Some(_) => Operation::UpdateQueue(settings),
    };
    ApplyStep { kind: "queue", name, operation, changes }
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

fn topic_steps(declared: DeclaredTopic, existing: Option<&proto::Topic>) -> Vec<ApplyStep> {
    let DeclaredTopic { name, bindings } = declared;
    let operation = if existing.is_some() { Operation::Nothing } else { Operation::CreateTopic };
    let mut steps = vec![ApplyStep { kind: "topic", name: name.clone(), operation, changes: Vec::new() }];
    for binding in bindings {
        let is_bound = existing.is_some_and(|topic| topic.bindings.contains(&binding));
        let desired = json!({
            "queue": binding.queue, "pattern": binding.pattern, "attributes": binding.attributes,
        });
        let current = if is_bound { desired.clone() } else { Value::Null };
        let changes = if is_bound { Vec::new() } else { vec![("binding".to_owned(), current, desired)] };
        let operation = if is_bound { Operation::Nothing } else { Operation::Bind(binding.clone()) };
        let name = format!("{name} to {}", binding.queue);
        steps.push(ApplyStep { kind: "binding", name, operation, changes });
    }
    steps
}

impl ApplyStep {
    /// Validates this step on the server without applying it.
    async fn validate(&self, client: &Client) -> Result<(), Error> {
        match &self.operation {
            Operation::CreateQueue(settings) => {
                client.check_create_queue(&self.name, settings.clone()).await.map(drop)
            }
            Operation::UpdateQueue(settings) => {
                client.check_update_queue(&self.name, settings.clone(), self.update_mask()).await.map(drop)
            }
            Operation::Nothing | Operation::CreateTopic | Operation::Bind(_) => Ok(()),
        }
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
            Operation::CreateTopic => client.create_topic(&self.name).await.map(drop),
            Operation::Bind(binding) => {
                let topic = self.name.split(' ').next().unwrap_or_default();
                client.create_binding(topic, binding.clone()).await
            }
        }
    }

    fn action_name(&self) -> &'static str {
        match self.operation {
            Operation::Nothing => "none",
            Operation::CreateQueue(_) | Operation::CreateTopic | Operation::Bind(_) => "create",
            Operation::UpdateQueue(_) => "update",
        }
    }

    fn text(&self) -> String {
        let sign = match self.action_name() {
            "create" => '+',
            "update" => '~',
            _ => '=',
        };
        let mut text = format!("{sign} {} {}", self.kind, self.name);
        for (field, current, desired) in &self.changes {
            for (name, current, desired) in split_change(field, current, desired) {
                text += &match self.action_name() {
                    "create" => format!("\n    {name}: {}", display_value(&desired)),
                    _ => format!("\n    {name}: {} -> {}", display_value(&current), display_value(&desired)),
                };
            }
        }
        text
    }

    fn json(&self, dry_run: bool) -> Value {
        let change = |(field, current, desired): &(String, Value, Value)| {
            (field.clone(), json!({"from": current.clone(), "to": desired.clone()}))
        };
        let changes: Map<String, Value> = self.changes.iter().map(change).collect();
        let done = !dry_run && !matches!(self.operation, Operation::Nothing);
        json!({
            "kind": self.kind, "name": self.name, "action": self.action_name(), "changes": changes,
            "done": done,
        })
    }
}

/// Splits a change into one display row per nested field, omitting unchanged and empty ones.
fn split_change(field: &str, current: &Value, desired: &Value) -> Vec<(String, Value, Value)> {
    let empty = Map::new();
    let (before, after) = match (current, desired) {
        (Value::Object(current), Value::Object(desired)) => (current, desired),
        (Value::Null, Value::Object(desired)) => (&empty, desired),
        (Value::Object(current), Value::Null) => (current, &empty),
        _ => return vec![(field.to_owned(), current.clone(), desired.clone())],
    };
    // The step's name already shows the binding's queue.
    let is_redundant = |name: &&String| field == "binding" && name.as_str() == "queue";
    let names: BTreeSet<&String> =
        before.keys().chain(after.keys()).filter(|name| !is_redundant(name)).collect();
    let value_in = |fields: &Map<String, Value>, name: &str| fields.get(name).cloned().unwrap_or_default();
    let changed = names.into_iter().map(|name| (name, value_in(before, name), value_in(after, name)));
    let prefix = if field == "retry_backoff" { "retry_" } else { "" };
    changed
        .filter(|(_, current, desired)| current != desired && !is_empty(desired))
        .map(|(name, current, desired)| (format!("{prefix}{name}"), current, desired))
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

    fn settings(max_attempts: u32, multiplier: f64, max: Option<i64>) -> proto::QueueSettings {
        let seconds = |seconds| prost_types::Duration { seconds, nanos: 0 };
        let backoff = proto::RetryBackoff { initial: Some(seconds(1)), multiplier, max: max.map(seconds) };
        proto::QueueSettings {
            max_attempts,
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
            let (initial, max) = (Some(seconds(initial)), Option::map(max, seconds));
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
        let removal = changed(proto::QueueSettings::default());
        let expected = "~ queue q\n    retry_initial: 1s -> none\n    retry_max: 10s -> none\n    \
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
        let topic = DeclaredTopic { name: "t".into(), bindings: vec![binding] };
        let steps = topic_steps(topic, None);
        assert_eq!(steps[1].text(), "+ binding t to q\n    attributes: kind=order");
    }
}
