//! `AddPermission` and `RemovePermission`, which edit the statements of a queue's `Policy` attribute.
//!
//! A policy is only stored. It neither grants nor denies anything: a key's grants decide.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::call::Call;
use crate::error::{Error, ErrorKind};
use crate::input::{is_identifier, required};

const ATTRIBUTE: &str = "Policy";
const ACTIONS_MAX: usize = 7;
/// The actions that SQS lets an owner share.
const SHARED_ACTIONS: [&str; 9] = [
    "*",
    "SendMessage",
    "ReceiveMessage",
    "DeleteMessage",
    "ChangeMessageVisibility",
    "GetQueueAttributes",
    "GetQueueUrl",
    "ListDeadLetterSourceQueues",
    "PurgeQueue",
];

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct PermissionInput {
    queue_url: Option<String>,
    label: Option<String>,
    #[serde(rename = "AWSAccountIds")]
    accounts: Option<Vec<String>>,
    actions: Option<Vec<String>>,
}

/// A policy writes a list of one item as that item.
fn one_or_many(items: impl Iterator<Item = String>) -> Value {
    match <[String; 1]>::try_from(items.collect::<Vec<_>>()) {
        Ok([item]) => item.into(),
        Err(items) => items.into(),
    }
}

/// Has `edit` change the statements of `policy`. A policy without statements becomes empty text.
fn edit_statements(
    policy: &str,
    arn: &str,
    edit: impl FnOnce(&mut Vec<Value>) -> Result<(), Error>,
) -> Result<String, Error> {
    let stored = serde_json::from_str(policy).ok().filter(Value::is_object);
    let mut policy =
        stored.unwrap_or_else(|| json!({ "Version": "2008-10-17", "Id": format!("{arn}/SQSDefaultPolicy") }));
    let mut statements = match policy["Statement"].take() {
        Value::Null => Vec::new(),
        Value::Array(statements) => statements,
        statement => vec![statement],
    };
    edit(&mut statements)?;
    if statements.is_empty() {
        return Ok(String::new());
    }
    policy["Statement"] = statements.into();
    Ok(policy.to_string())
}

impl Call {
    pub(super) async fn add_permission(&self, input: PermissionInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let label = required("Label", input.label)?;
        let non_empty =
            |name, list: Option<Vec<_>>| list.filter(|it| !it.is_empty()).ok_or_else(|| Error::missing(name));
        let accounts = non_empty("AWSAccountIds", input.accounts)?;
        let actions = non_empty("Actions", input.actions)?;
        if !is_identifier(&label) {
            let reason = "Must be 1 to 80 alphanumeric characters, hyphens or underscores.";
            return Err(Error::invalid_value("Label", &label, reason));
        }
        if actions.len() > ACTIONS_MAX {
            let message = format!("{} Actions were found, maximum allowed is {ACTIONS_MAX}.", actions.len());
            return Err(ErrorKind::OverLimit.with(message));
        }
        if let Some(action) = actions.iter().find(|action| !SHARED_ACTIONS.contains(&action.as_str())) {
            let reason = "Only the queue owner is allowed to invoke this action.";
            return Err(Error::invalid_value("ActionName", &format!("SQS:{action}"), reason));
        }
        let arn = self.arn(name.short());
        let statement = json!({
            "Sid": label,
            "Effect": "Allow",
            "Principal": { "AWS": one_or_many(accounts.iter().map(|id| format!("arn:aws:iam::{id}:root"))) },
            "Action": one_or_many(actions.iter().map(|action| format!("SQS:{action}"))),
            "Resource": arn,
        });
        let add = |statements: &mut Vec<Value>| {
            if statements.iter().any(|other| other["Sid"] == label) {
                return Err(Error::invalid_value("Label", &label, "Already exists."));
            }
            statements.push(statement.clone());
            Ok(())
        };
        self.change_label(&name, ATTRIBUTE, |policy| edit_statements(policy, &arn, add)).await?;
        Ok(Value::Null)
    }

    pub(super) async fn remove_permission(&self, input: PermissionInput) -> Result<Value, Error> {
        let name = self.name_from_url(input.queue_url)?;
        let label = required("Label", input.label)?;
        let remove = |statements: &mut Vec<Value>| {
            let index = statements.iter().position(|statement| statement["Sid"] == label);
            statements
                .remove(index.ok_or_else(|| Error::invalid_value("Label", &label, "can't find label."))?);
            Ok(())
        };
        self.change_label(&name, ATTRIBUTE, |policy| edit_statements(policy, "", remove)).await?;
        Ok(Value::Null)
    }
}
