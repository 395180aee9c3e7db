//! The environment variables in which `bbq subscribe --exec` passes a message's metadata to its command.
//!
//! Invariant: a command sees all of the metadata unchanged, and no attribute of another message, or it does not run.

use std::collections::{BTreeMap, HashMap};
use std::env;

use bbq_client::Delivery;
use tokio::process::Command;

use super::record::format_time;

const ATTRIBUTE_PREFIX: &str = "BBQ_ATTR_";

/// The variables of one message.
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Fails with the reason if an environment cannot hold the metadata.
    pub(super) fn of(delivery: &Delivery) -> Result<Self, String> {
        let message = delivery.message();
        let mut variables = attribute_variables(delivery.attributes())?;
        let fields = [
            ("BBQ_QUEUE", delivery.queue().to_owned()),
            ("BBQ_KIND", message.kind.clone()),
            ("BBQ_MESSAGE_ID", message.id.clone()),
            ("BBQ_SEQUENCE", delivery.sequence().to_string()),
            ("BBQ_ATTEMPT", delivery.attempt().to_string()),
            ("BBQ_PUBLISHED_AT", delivery.published_at().map_or_default(format_time)),
            ("BBQ_ORDERING_KEY", message.ordering_key.clone()),
            ("BBQ_FAIRNESS_KEY", message.fairness_key.clone()),
            ("BBQ_PRIORITY", message.priority.to_string()),
        ];
        variables.extend(fields.map(|(name, value)| (name.to_owned(), value)));
        match variables.iter().find(|(_, value)| value.contains('\0')) {
            Some((name, _)) => Err(format!("{name} cannot hold a NUL byte; encode the value")),
            None => Ok(Self(variables)),
        }
    }

    /// Sets the variables. Removes the attributes that bbq has inherited, as when a command starts another bbq.
    pub(super) fn apply(self, command: &mut Command) {
        for (name, _) in env::vars_os() {
            if name.as_encoded_bytes().starts_with(ATTRIBUTE_PREFIX.as_bytes()) {
                command.env_remove(name);
            }
        }
        command.envs(self.0);
    }
}

fn attribute_variables(attributes: &HashMap<String, String>) -> Result<BTreeMap<String, String>, String> {
    let part = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
    let mut named = BTreeMap::new();
    for (key, value) in attributes.iter().collect::<BTreeMap<_, _>>() {
        let name = format!("{ATTRIBUTE_PREFIX}{}", key.chars().map(part).collect::<String>());
        if let Some((other_key, other_value)) = named.insert(name.clone(), (key, value))
            && other_value != value
        {
            return Err(format!("the attributes {other_key:?} and {key:?} would both be {name}; rename one"));
        }
    }
    Ok(named.into_iter().map(|(name, (_, value))| (name, value.clone())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables_of(pairs: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let attributes = pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        Ok(attribute_variables(&attributes)?.iter().map(|(name, value)| format!("{name}={value}")).collect())
    }

    #[test]
    fn attributes_become_variables() {
        let variables = variables_of(&[("content-type", "a b"), ("größe", "5"), ("Content_Type", "a b")]);
        assert_eq!(variables.unwrap(), ["BBQ_ATTR_CONTENT_TYPE=a b", "BBQ_ATTR_GR__E=5"]);
    }

    #[test]
    fn no_attribute_replaces_another() {
        for keys in [["user-id", "user_id"], ["ID", "id"], ["名前", "住所"]] {
            let error = variables_of(&[(keys[0], "1"), (keys[1], "2")]).unwrap_err();
            assert!(keys.iter().all(|key| error.contains(key)), "{error}");
        }
    }
}
