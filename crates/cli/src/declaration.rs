//! The file that `bbq apply` reads: queues with their settings, topics with their bindings, and schedules.
//!
//! ```toml
//! [queues.jobs]
//! lease_duration = "90s"
//!
//! [topics.orders]
//! bindings = [{ queue = "jobs", pattern = "eu.#" }]
//!
//! [schedules.nightly]
//! cron = "0 3 * * *"
//! queue = "jobs"
//! ```
//!
//! The keys are the flags of `bbq queue create` and `bbq schedule create`, with `_` instead of `-`, and a
//! table `attributes` for `--attr`. An unknown key is an error, whose message suggests a similar valid key.
//! Anything that the file omits stays unchanged, unless `--prune` is given.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use anyhow::{Context as _, Result, bail};
use bbq_client::proto;
use bbq_os::toml_file::read_toml;
use bbq_types::{QueueName, RoutingPattern, TopicName};
use serde::Deserialize;

use super::schedule::SpecArgs;
use super::settings::SettingsArgs;

/// The declared queues, topics and schedules, in an order in which they can be created.
#[derive(Debug)]
pub(super) struct Declaration {
    pub(super) queues: Vec<DeclaredQueue>,
    pub(super) topics: Vec<DeclaredTopic>,
    /// By name. Each has a `cron` and a `queue`.
    pub(super) schedules: BTreeMap<String, SpecArgs>,
}

/// A queue and its declared settings.
#[derive(Debug)]
pub(super) struct DeclaredQueue {
    pub(super) name: String,
    pub(super) settings: proto::QueueSettings,
    /// The API field names of the settings that the file sets.
    pub(super) fields: Vec<String>,
}

/// A topic and the bindings that it must have.
#[derive(Debug)]
pub(super) struct DeclaredTopic {
    pub(super) name: String,
    pub(super) discard_unroutable: Option<bool>,
    pub(super) bindings: Vec<proto::Binding>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeclarationFile {
    #[serde(default)]
    queues: BTreeMap<String, SettingsArgs>,
    #[serde(default)]
    topics: BTreeMap<String, TopicSection>,
    #[serde(default)]
    schedules: BTreeMap<String, SpecArgs>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct TopicSection {
    discard_unroutable: Option<bool>,
    bindings: Vec<DeclaredBinding>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DeclaredBinding {
    queue: String,
    #[serde(default)]
    pattern: String,
    #[serde(default)]
    attributes: HashMap<String, String>,
}

impl Declaration {
    /// Reads a file, or standard input for `-`. Blocks.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let path = if path == Path::new("-") { Path::new("/dev/stdin") } else { path };
        let DeclarationFile { queues, topics, schedules } = read_toml(path)?;
        let mut declared = Vec::new();
        for (name, settings) in queues {
            let fields = settings.given_field_names();
            let settings = settings.into_complete().with_context(|| format!("queue {name}"))?;
            declared.push(DeclaredQueue { name, settings, fields });
        }
        for (name, spec) in &schedules {
            if spec.cron.is_none() || spec.queue.is_none() {
                bail!(
                    "schedule {name} needs both a time and a queue, such as cron = \"0 3 * * *\" \
                     and queue = \"jobs\""
                );
            }
            if spec.has_conflict() {
                bail!("schedule {name}: skip_unfinished sets id and replace; give either it or them");
            }
        }
        let topics = topics.into_iter().map(|(name, topic)| DeclaredTopic {
            name,
            discard_unroutable: topic.discard_unroutable,
            bindings: topic.bindings.into_iter().map(proto::Binding::from).collect(),
        });
        let declaration =
            Self { queues: dead_letter_queues_first(declared)?, topics: topics.collect(), schedules };
        if declaration.queues.is_empty() && declaration.topics.is_empty() && declaration.schedules.is_empty()
        {
            bail!(
                "{} declares nothing; give [queues.NAME], [topics.NAME] or [schedules.NAME]",
                path.display()
            );
        }
        Ok(declaration)
    }
}

impl From<DeclaredBinding> for proto::Binding {
    fn from(binding: DeclaredBinding) -> Self {
        let DeclaredBinding { queue, pattern, attributes } = binding;
        Self { queue, pattern, attributes }
    }
}

/// Sorts queues topologically, so that a dead-letter queue comes before the queues that use it.
fn dead_letter_queues_first(mut unsorted: Vec<DeclaredQueue>) -> Result<Vec<DeclaredQueue>> {
    let mut sorted = Vec::with_capacity(unsorted.len());
    while !unsorted.is_empty() {
        let has_no_dependency = |queue: &DeclaredQueue| {
            let target = &queue.settings.dead_letter_queue;
            *target == queue.name || unsorted.iter().all(|other| other.name != *target)
        };
        let Some(next) = unsorted.iter().position(has_no_dependency) else {
            // The server cannot detect this cycle, because the queues in it may not exist yet.
            let edges = unsorted
                .iter()
                .map(|queue| format!("{} -> {}", queue.name, queue.settings.dead_letter_queue));
            bail!("the dead-letter queues form a cycle: {}", edges.collect::<Vec<_>>().join(", "));
        };
        sorted.push(unsorted.remove(next));
    }
    Ok(sorted)
}

impl DeclaredTopic {
    /// Validates the topic and its bindings. `queues` are the existing and the declared queues.
    pub(super) fn validate(&self, queues: &BTreeSet<String>) -> Result<()> {
        let topic: TopicName = self.name.parse().with_context(|| format!("topic {:?}", self.name))?;
        for proto::Binding { queue, pattern, .. } in &self.bindings {
            let location = || format!("topic {topic}, binding of queue {queue}");
            let name: QueueName = queue.parse().with_context(location)?;
            let _: RoutingPattern = pattern.parse().with_context(location)?;
            if !queues.contains(queue) {
                bail!("{}: there is no such queue; add [queues.{queue:?}] to the file", location());
            }
            if name.namespace() != topic.namespace() {
                bail!("{}: a topic and its queues must be in the same namespace", location());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Declaration> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Declaration::read(file.path())
    }

    #[test]
    fn dead_letter_queues_are_ordered_before_their_sources() {
        let declaration = read(
            r#"
            [queues.a]
            max_attempts = 5
            retry_initial = "1s"
            retry_multiplier = 2
            retry_max = "1m"
            max_bytes = "64KiB"
            paused = false
            dead_letter_queue = "z"
            [queues."team/b.c"]
            delivery = "at-most-once"
            [queues.z]
            [topics.t]
            bindings = [{ queue = "a", pattern = "x.#" }, { queue = "z", attributes = { k = "v" } }]
            "#,
        )
        .unwrap();
        let names: Vec<_> = declaration.queues.iter().map(|queue| queue.name.as_str()).collect();
        assert_eq!(names, ["team/b.c", "z", "a"]);
        let a = &declaration.queues[2];
        assert_eq!(a.fields, ["max_attempts", "retry_backoff", "dead_letter_queue", "max_bytes", "paused"]);
        assert_eq!(a.settings.max_bytes, 65_536);
        let backoff = a.settings.retry_backoff.as_ref().unwrap();
        assert_eq!((backoff.multiplier, backoff.max.unwrap().seconds), (2.0, 60));
        assert_eq!(declaration.queues[1].fields, [""; 0]);
        let bindings = &declaration.topics[0].bindings;
        assert_eq!((bindings[0].pattern.as_str(), bindings[1].attributes["k"].as_str()), ("x.#", "v"));
    }

    #[test]
    fn errors_name_the_key_and_suggest_a_valid_value() {
        for (text, expected) in [
            ("[queue.a]", "unknown key `queue`; did you mean `queues`?"),
            (
                "[queues.a]\nmax_atempts = 1",
                "unknown key `queues.a.max_atempts`; did you mean `queues.a.max_attempts`?",
            ),
            ("[queues.a]\nlease_duration = \"soon\"", "30s"),
            ("[queues.a]\nlease_duration = 90", "it is 90; give a unit too, in quotes, such as \"90s\""),
            ("[queues.a]\ntime_to_live = -1", "it is -1; it must not be negative"),
            ("[queues.a]\ndelivery = \"twice\"", "is \"twice\": give one of at-least-once, at-most-once"),
            ("[queues.a]\nordering = 3", "it is 3; give one of unordered, fifo, by-key"),
            ("[queues.a]\nmax_attempts = -1", "max_attempts: it is -1; give a whole number, 0 to 4294967295"),
            ("[queues.a]\nmax_attempts = \"3\"", "give a whole number, without quotes"),
            ("[queues.a]\nmax_messages = 1.5", "it is 1.5; give a whole number, 0 or more"),
            ("[queues.a]\nmax_bytes = \"1XB\"", "is \"1XB\": give whole bytes, or a number and a unit"),
            ("[queues.a]\nretry_initial = \"1s\"\nretry_multiplier = 0", "it is 0; give a number, 1 or more"),
            ("[queues.a]\npaused = \"yes\"", "is \"yes\": give true or false, without quotes"),
            ("[topics.t]\nbindings = [{ pattern = \"x\" }]", "queue"),
            ("[topics.t]\nbinding = []", "did you mean `topics.t.bindings`?"),
            ("[queues.a]\nrate = 5", "it is 5; give a period of 1s to 30days, such as 5/s"),
            ("[queues.a]\nburst = 5", "queue a: a burst needs a rate"),
            ("[queues.a]\nrate = \"none\"\nburst = 5", "leave out the burst"),
            ("[queues.a]\ncircuit_breaker = 0", "1 to 10000, or `none`"),
            ("[queues.a]\nmax_open = \"1m\"", "circuit_breaker = 5"),
            ("[schedules.s]\ncron = \"@daily\"", "schedule s needs both a time and a queue"),
            ("[schedules.s]\ntimezone = \"UTC\"", "did you mean `schedules.s.time_zone`?"),
            ("[schedules.s]\ncron = \"@daily\"\nqueue = \"q\"\nskip_unfinished = true\nid = \"a\"", "either"),
            ("", "declares nothing"),
            ("[queues", "TOML parse error at line 1"),
        ] {
            let error = format!("{:#}", read(text).unwrap_err());
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }
}
