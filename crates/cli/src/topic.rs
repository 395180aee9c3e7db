//! `bbq topic create|update|list|delete|bind|unbind`.
//!
//! A topic stores nothing. It copies each published message to the queues whose bindings match.

use anyhow::Result;
use bbq_client::{Client, proto};
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::argument::{attribute, check_one_value_per_key};
use crate::connection::with_client;
use crate::deletion::{Consent, Intent, deletes};
use crate::global_args::GlobalArgs;
use crate::output::{Column, Output};
use crate::record::{empty_list_hint, format_timestamp, json_object};

#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create a topic; succeeds if it already exists
    Create {
        /// The topic's name: 1 to 128 letters, digits, '.', '_' and '-', optionally NAMESPACE/NAME
        name: String,
        /// Confirm and discard a message that matches no binding [default: refuse its publish]
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        discard_unroutable: Option<bool>,
    },
    /// Change the settings of a topic
    Update {
        /// The topic
        name: String,
        /// Confirm and discard a message that matches no binding; false refuses its publish
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        #[arg(required = true, action = clap::ArgAction::Set)]
        discard_unroutable: bool,
    },
    /// List topics and their bindings
    List {
        /// Only topics whose name starts with this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
    },
    /// Delete a topic and its bindings
    Delete {
        /// The topic
        name: String,
        #[command(flatten)]
        consent: Consent,
    },
    /// Bind a queue to a topic
    Bind(BindingArgs),
    /// Delete the binding with exactly this queue, pattern and attributes
    Unbind(BindingArgs),
}

#[derive(Debug, Args)]
pub struct BindingArgs {
    /// The topic
    topic: String,
    /// The queue, in the same namespace
    queue: String,
    /// The routing key pattern: words separated by dots, where * matches one word and # any number of words
    /// [default: match every routing key]
    #[arg(long, value_name = "PATTERN", default_value = "", hide_default_value = true)]
    pattern: String,
    /// An attribute that a message must have; may be repeated
    #[arg(long = "attr", value_name = "KEY=VALUE", value_parser = attribute)]
    attributes: Vec<(String, String)>,
}

impl TopicCommand {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let mut output = Output::new(global);
        with_client(global, async |client| match self {
            Self::Create { name, discard_unroutable } => {
                let outcome = match find(&client, &name).await.map(|topic| topic.discard_unroutable) {
                    None => "is ready",
                    Some(current) if discard_unroutable == Some(!current) => {
                        "already exists, and was updated"
                    }
                    Some(_) => "already exists",
                };
                let mut topic = client.create_topic(&name).await?;
                if let Some(discard_unroutable) = discard_unroutable {
                    topic = client.update_topic(&name, discard_unroutable).await?;
                }
                output.print_result(format_args!("topic {name} {outcome}"), &topic_json(&topic))
            }
            Self::Update { name, discard_unroutable } => {
                let topic = client.update_topic(&name, discard_unroutable).await?;
                let verb = if topic.discard_unroutable { "discards" } else { "refuses" };
                let text = format_args!("topic {name} {verb} the messages that match no binding");
                output.print_result(text, &topic_json(&topic))
            }
            Self::List { prefix } => {
                let mut topics = client.all_topics().await?;
                topics.retain(|topic| topic.name.starts_with(&prefix));
                let rows: Vec<_> = topics.iter().flat_map(topic_rows).collect();
                let columns = ["TOPIC", "QUEUE", "PATTERN", "ATTRIBUTES", "UNROUTABLE"].map(Column::Text);
                output.print_table(columns, &rows, &empty_list_hint(&prefix, "topic"))
            }
            Self::Delete { name, consent } => {
                let effects = async || {
                    let count = find(&client, &name).await.map_or(0, |topic| topic.bindings.len());
                    Ok(Vec::from_iter(deletes(count as u64, "binding")))
                };
                consent.confirm(Intent::Named, effects).await?;
                client.delete_topic(&name).await?;
                output.print_result(format_args!("topic {name} was deleted"), &json!({"deleted": name}))
            }
            Self::Bind(binding) => {
                let (topic, queue, binding_proto) = binding.into_parts()?;
                let existed =
                    find(&client, &topic).await.is_some_and(|it| it.bindings.contains(&binding_proto));
                let verb = if existed { "was already" } else { "is" };
                client.create_binding(&topic, binding_proto.clone()).await?;
                output.print_result(
                    format_args!("queue {queue} {verb} bound to {topic}"),
                    &binding_json(&topic, &binding_proto),
                )
            }
            Self::Unbind(binding) => {
                let (topic, queue, binding_proto) = binding.into_parts()?;
                client.delete_binding(&topic, binding_proto.clone()).await?;
                let json = json!({"unbound": binding_json(&topic, &binding_proto)});
                output.print_result(format_args!("queue {queue} is unbound from {topic}"), &json)
            }
        })
        .await
    }
}

/// The topic, if it exists and the token may see it.
async fn find(client: &Client, name: &str) -> Option<proto::Topic> {
    client.all_topics().await.ok()?.into_iter().find(|topic| topic.name == name)
}

impl BindingArgs {
    fn into_parts(self) -> Result<(String, String, proto::Binding)> {
        let Self { topic, queue, pattern, attributes } = self;
        check_one_value_per_key("--attr", &attributes)?;
        let attributes = attributes.into_iter().collect();
        Ok((topic, queue.clone(), proto::Binding { queue, pattern, attributes }))
    }
}

fn attributes_json(binding: &proto::Binding) -> Value {
    if binding.attributes.is_empty() { Value::Null } else { json!(binding.attributes) }
}

fn binding_json(topic: &str, binding: &proto::Binding) -> Value {
    let proto::Binding { queue, pattern, .. } = binding;
    json_object([
        ("topic", topic.into()),
        ("queue", queue.as_str().into()),
        ("pattern", pattern.as_str().into()),
        ("attributes", attributes_json(binding)),
    ])
    .into()
}

fn topic_json(topic: &proto::Topic) -> Value {
    let binding = |binding: &proto::Binding| {
        json_object([
            ("queue", binding.queue.as_str().into()),
            ("pattern", binding.pattern.as_str().into()),
            ("attributes", attributes_json(binding)),
        ])
    };
    let bindings: Vec<_> = topic.bindings.iter().map(binding).collect();
    json_object([
        ("name", topic.name.as_str().into()),
        ("created_at", format_timestamp(topic.created_at).into()),
        ("discard_unroutable", topic.discard_unroutable.into()),
        ("bindings", json!(bindings)),
    ])
    .into()
}

/// Returns one row per binding, or a single row for a topic without bindings.
fn topic_rows(topic: &proto::Topic) -> Vec<([String; 5], Value)> {
    let name = &topic.name;
    let with_setting = |[queue, pattern, attributes]: [String; 3], mut json: Value| {
        json["discard_unroutable"] = topic.discard_unroutable.into();
        let unroutable = if topic.discard_unroutable { "discarded" } else { "refused" };
        ([name.clone(), queue, pattern, attributes, unroutable.to_owned()], json)
    };
    if topic.bindings.is_empty() {
        return vec![with_setting(Default::default(), json!({"topic": name}))];
    }
    let row = |binding: &proto::Binding| {
        let proto::Binding { queue, pattern, attributes } = binding;
        let mut pairs: Vec<_> = attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
        pairs.sort();
        with_setting([queue.clone(), pattern.clone(), pairs.join(" ")], binding_json(name, binding))
    };
    topic.bindings.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_has_one_row_per_binding_and_at_least_one() {
        let binding = proto::Binding {
            queue: "q".into(),
            pattern: "a.#".into(),
            attributes: [("k".to_owned(), "v".to_owned()), ("b".to_owned(), "w".to_owned())].into(),
        };
        let topic = proto::Topic { name: "t".into(), bindings: vec![binding], ..Default::default() };
        let [(cells, json)] = topic_rows(&topic).try_into().unwrap();
        assert_eq!(cells, ["t", "q", "a.#", "b=w k=v", "refused"]);
        assert_eq!(
            json,
            json!({
                "topic": "t", "queue": "q", "pattern": "a.#", "attributes": {"k": "v", "b": "w"},
                "discard_unroutable": false,
            })
        );
        let [(cells, json)] = topic_rows(&proto::Topic { bindings: Vec::new(), ..topic }).try_into().unwrap();
        assert_eq!((cells[0].as_str(), json), ("t", json!({"topic": "t", "discard_unroutable": false})));
    }
}
