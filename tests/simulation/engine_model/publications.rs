//! The model and the line generators for topics and transactions.
//!
//! The model matches a routing key against every binding by backtracking. It applies a transaction to a
//! clone of itself, and keeps the clone only if every part succeeded.

use std::collections::{BTreeMap, BTreeSet};

use bbq_broker::interpreter::store::ScriptStore;
use bbq_engine::Engine;
use rand::RngExt;

use super::history::{History, words};
use super::model::{LeaseRef, Model, NewMessage, State, list};

/// The attributes of a message or a binding.
type Attributes = BTreeMap<String, String>;

#[derive(Clone, Debug)]
pub struct Topic {
    name: String,
    /// The queue index, pattern and attributes of each binding, oldest first.
    bindings: Vec<(usize, String, Attributes)>,
}

/// Whether words match a pattern.
fn matches(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern, key) {
        ([], key) => key.is_empty(),
        (["#", rest @ ..], key) => (0..=key.len()).any(|index| matches(rest, &key[index..])),
        (["*", rest @ ..], [_, key @ ..]) => matches(rest, key),
        ([word, rest @ ..], [first, key @ ..]) => word == first && matches(rest, key),
        ([_, ..], []) => false,
    }
}

fn split(text: &str) -> Vec<&str> {
    if text == "-" { Vec::new() } else { text.split('.').collect() }
}

impl Model {
    /// The first topic by name that a queue is bound to.
    pub fn bound(&self, queue: usize) -> Option<&str> {
        let bound = |topic: &&Topic| topic.bindings.iter().any(|(to, ..)| *to == queue);
        self.topics.iter().filter(bound).map(|topic| topic.name.as_str()).min()
    }

    fn topic(&mut self, name: &str) -> Option<&mut Topic> {
        self.topics.iter_mut().find(|topic| topic.name == name)
    }

    fn create_topic(&mut self, name: &str) -> &'static str {
        if self.topic(name).is_some() {
            return "exists";
        }
        self.topics.push(Topic { name: name.to_owned(), bindings: Vec::new() });
        "ok"
    }

    fn drop_topic(&mut self, name: &str) -> &'static str {
        let before = self.topics.len();
        self.topics.retain(|topic| topic.name != name);
        if self.topics.len() < before { "ok" } else { "no-topic" }
    }

    fn bind(&mut self, name: &str, queue: &str, pattern: &str, attributes: &Attributes) -> &'static str {
        let Some(queue) = self.alive(queue) else { return "no-queue" };
        let Some(topic) = self.topic(name) else { return "no-topic" };
        let binding = (queue, pattern.to_owned(), attributes.clone());
        if topic.bindings.contains(&binding) {
            return "exists";
        }
        topic.bindings.push(binding);
        "ok"
    }

    fn unbind(&mut self, name: &str, queue: &str, pattern: &str, attributes: &Attributes) -> &'static str {
        let queue = self.last(queue).expect("it was made");
        let Some(topic) = self.topic(name) else { return "no-topic" };
        let before = topic.bindings.len();
        topic
            .bindings
            .retain(|(to, with, wanted)| (*to, with.as_str(), wanted) != (queue, pattern, attributes));
        if topic.bindings.len() < before { "ok" } else { "no-binding" }
    }

    fn send(&mut self, name: &str, key: &str, attributes: &Attributes, messages: &[NewMessage]) -> String {
        self.ended_leases.clear();
        let Some(topic) = self.topic(name) else { return "no-topic".to_owned() };
        let wants = |(_, pattern, wanted): &&(usize, String, Attributes)| {
            let pattern = if pattern == "-" { vec!["#"] } else { split(pattern) };
            matches(&pattern, &split(key))
                && wanted.iter().all(|(key, value)| attributes.get(key) == Some(value))
        };
        let queues: BTreeSet<_> = topic.bindings.iter().filter(wants).map(|(queue, ..)| *queue).collect();
        let suffixed = |queue: usize| {
            let name = &self.queues[queue].name;
            let one = |one: &NewMessage| NewMessage { label: format!("{}.{name}", one.label), ..one.clone() };
            messages.iter().map(one).collect::<Vec<_>>()
        };
        let new_messages: Vec<_> = queues.into_iter().map(|queue| (queue, suffixed(queue))).collect();
        let plans: Option<Vec<_>> =
            new_messages.iter().map(|(queue, own)| self.plan_publish(*queue, own)).collect();
        let Some(plans) = plans else { return "full".to_owned() };
        let mut stored = Vec::new();
        for ((queue, own), planned) in new_messages.into_iter().zip(plans) {
            let duplicates = self.store(queue, planned);
            let describe = |one: NewMessage| {
                let duplicate = |text: &&String| text.starts_with(&format!("{}=", one.label));
                duplicates.iter().find(duplicate).cloned().unwrap_or(one.label)
            };
            stored.extend(own.into_iter().map(describe).collect::<Vec<_>>());
        }
        list(&stored)
    }
}

impl<S: ScriptStore> History<S> {
    /// Creates the initial topics.
    pub(super) fn topics(&mut self) {
        for topic in ["t1", "t2"] {
            let expected = self.model.create_topic(topic);
            self.run_line(&format!("topic {topic}"), expected);
        }
    }

    /// Creates or deletes a topic or a binding.
    pub(super) fn topic(&mut self) {
        let topic = self.choose(&["t1", "t2"]);
        let queue = self.name();
        let pattern = self.pattern();
        let attributes = self.attributes(1);
        let of = format!("{topic} {queue} {pattern}{}", pair_words(&attributes));
        let (line, expected) = match self.rng.random_range(0..12) {
            0..3 => (format!("topic {topic}"), self.model.create_topic(topic)),
            3..9 => (format!("bind {of}"), self.model.bind(topic, &queue, &pattern, &attributes)),
            9..11 => (format!("unbind {of}"), self.model.unbind(topic, &queue, &pattern, &attributes)),
            _ => (format!("drop {topic}"), self.model.drop_topic(topic)),
        };
        self.model.ended_leases.clear();
        self.run_line(&line, expected);
    }

    pub(super) fn send(&mut self) {
        let topic = self.choose(&["t1", "t2"]);
        let count = self.rng.random_range(0..=3);
        let key: Vec<_> = (0..count).map(|_| self.choose(&["a", "b"])).collect();
        let key = if key.is_empty() { "-".to_owned() } else { key.join(".") };
        let attributes = self.attributes(2);
        let messages = self.messages();
        let expected = self.model.send(topic, &key, &attributes, &messages);
        self.run_line(
            &format!("send {topic} {key}{}{}", pair_words(&attributes), words(&messages)),
            &expected,
        );
    }

    fn pattern(&mut self) -> String {
        let count = self.rng.random_range(0..=3);
        let words: Vec<_> = (0..count).map(|_| self.choose(&["a", "b", "*", "#"])).collect();
        if words.is_empty() { "-".to_owned() } else { words.join(".") }
    }

    fn attributes(&mut self, max: usize) -> Attributes {
        let count = if self.rng.random_bool(0.5) { 0 } else { max };
        (0..count)
            .map(|_| (self.choose(&["k", "l"]).to_owned(), self.choose(&["x", "y"]).to_owned()))
            .collect()
    }
}

fn pair_words(attributes: &Attributes) -> String {
    attributes.iter().map(|(key, value)| format!(" +{key}={value}")).collect()
}

/// Panics unless the engine has the model's topics and bindings.
pub fn compare(model: &Model, engine: &Engine) {
    assert_eq!(engine.topics_from("").count(), model.topics.len(), "existing topics");
    for expected in &model.topics {
        let topic = engine.topic(&expected.name.parse().expect("a name")).expect("the topic is there");
        let bindings = topic.bindings().map(|binding| {
            let pattern = binding.pattern.as_str();
            let pattern = if pattern.is_empty() { "-" } else { pattern };
            (binding.queue.0 as usize, pattern.to_owned(), binding.attributes.clone())
        });
        assert!(bindings.eq(expected.bindings.iter().cloned()), "bindings of {}", expected.name);
    }
}

/// The acks and publishes of a transaction.
#[derive(Debug, Default)]
struct Parts {
    /// The receipts for each queue, each with its text in the script.
    acks: Vec<(usize, Vec<(LeaseRef, String)>)>,
    publishes: Vec<(String, Vec<NewMessage>)>,
}

impl Model {
    fn transact(&mut self, id: &str, text: &str, parts: &Parts) -> String {
        self.ended_leases.clear();
        if let Some((_, asked, reply)) = self.transactions.iter().find(|(known, ..)| known == id) {
            return if asked == text { format!("repeat {reply}") } else { "reused".to_owned() };
        }
        for (queue, lease_refs) in &parts.acks {
            for (lease_ref, receipt_text) in lease_refs {
                let existing = if self.queues[*queue].alive { Ok(()) } else { Err("gone") };
                if let Err(failure) = existing.and_then(|()| self.check_receipt(*queue, *lease_ref)) {
                    return format!("stale {receipt_text} {failure}");
                }
            }
        }
        let mut trial = self.clone();
        for (queue, lease_refs) in &parts.acks {
            for (LeaseRef { sequence, .. }, _) in lease_refs {
                trial.end(*queue, sequence - 1, State::Gone);
            }
        }
        if parts.publishes.iter().any(|(queue, _)| trial.alive(queue).is_none()) {
            return "no-queue".to_owned();
        }
        let mut stored = Vec::new();
        let mut known = Vec::new();
        for (queue, new_messages) in &parts.publishes {
            let index = trial.alive(queue).expect("checked above");
            let suffixed =
                |one: &NewMessage| NewMessage { label: format!("{}.{queue}", one.label), ..one.clone() };
            let new_messages: Vec<_> = new_messages.iter().map(suffixed).collect();
            let Some(planned) = trial.plan_publish(index, &new_messages) else { return "full".to_owned() };
            let duplicates = trial.store(index, planned);
            for NewMessage { label, .. } in new_messages {
                let duplicate = duplicates.iter().find(|text| text.starts_with(&format!("{label}=")));
                let first = duplicate.and_then(|text| Some(text.split_once('=')?.1.to_owned()));
                known.push(first.unwrap_or_else(|| label.clone()));
                stored.push(duplicate.cloned().unwrap_or(label));
            }
        }
        *self = trial;
        if id != "-" {
            self.transactions.push((id.to_owned(), text.to_owned(), list(&known)));
        }
        list(&stored)
    }
}

impl<S: ScriptStore> History<S> {
    pub(super) fn transact(&mut self) {
        if !self.transacted.is_empty() && self.rng.random_ratio(1, 5) {
            // Retry a committed transaction. Retrying a rejected one would reuse its message labels.
            let (id, text) = self.transacted[self.rng.random_range(0..self.transacted.len())].clone();
            let expected = self.model.transact(&id, &text, &Parts::default());
            return self.run_line(&format!("transact {id} {text}"), &expected);
        }
        let mut parts = Parts::default();
        let mut text = String::new();
        for _ in 0..self.rng.random_range(0..=2) {
            let queue = self.rng.random_range(0..self.model.queues.len());
            let mut lease_refs = Vec::new();
            for _ in 0..self.rng.random_range(1..=2) {
                if let Some(lease_ref) = self.receipt(queue) {
                    lease_refs.push((lease_ref, self.format_receipt(queue, lease_ref)));
                }
            }
            if !lease_refs.is_empty() {
                text.push_str(" ack");
                lease_refs.iter().for_each(|(_, receipt_text)| text.push_str(&format!(" {receipt_text}")));
                parts.acks.push((queue, lease_refs));
            }
        }
        for _ in 0..self.rng.random_range(1..=2) {
            let queue = self.name();
            let new_messages = self.messages();
            text.push_str(&format!(" publish {queue}{}", words(&new_messages)));
            parts.publishes.push((queue, new_messages));
        }
        let id = if self.rng.random_bool(0.5) { "-".to_owned() } else { format!("x{}", self.published) };
        let expected = self.model.transact(&id, &text, &parts);
        self.run_line(&format!("transact {id}{text}"), &expected);
        if self.model.transactions.iter().any(|(known, ..)| *known == id) {
            self.transacted.push((id, text.clone()));
        }
    }
}
