//! Validates the entries of the three batch actions, and builds a result for each.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::{Error, ErrorKind};
use crate::input::{Text, is_identifier};

/// The most entries of a batch, and the most messages of a receive.
pub(super) const ENTRIES_MAX: u32 = 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct BatchInput<T> {
    pub(super) queue_url: Option<String>,
    pub(super) entries: Option<Vec<T>>,
}

/// Takes the IDs out of a batch's entries, and validates them.
pub(super) fn take_ids<T>(
    action: &str,
    entries: &mut [T],
    id_of: impl Fn(&mut T) -> Option<Text>,
) -> Result<Vec<String>, Error> {
    if entries.is_empty() {
        let message = format!("There should be at least one {action}RequestEntry in the request.");
        return Err(ErrorKind::EmptyBatchRequest.with(message));
    }
    if entries.len() > ENTRIES_MAX as usize {
        let message = format!(
            "Maximum number of entries per request are {ENTRIES_MAX}. You have sent {}.",
            entries.len()
        );
        return Err(ErrorKind::TooManyEntriesInBatchRequest.with(message));
    }
    let mut ids = Vec::with_capacity(entries.len());
    for entry in entries {
        let Text(id) = id_of(entry).unwrap_or_default();
        if !is_identifier(&id) {
            return Err(ErrorKind::InvalidBatchEntryId.with(
                "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at \
                 most 80 letters long.",
            ));
        }
        if ids.contains(&id) {
            return Err(ErrorKind::BatchEntryIdsNotDistinct.with(format!("Id {id} repeated.")));
        }
        ids.push(id);
    }
    Ok(ids)
}

/// Builds a batch's result from that of each entry.
pub(super) fn result(ids: Vec<String>, results: impl IntoIterator<Item = Result<Value, Error>>) -> Value {
    let mut successful = Vec::new();
    let mut failed = Vec::new();
    for (id, result) in ids.into_iter().zip(results) {
        match result {
            Ok(mut fields) => {
                fields["Id"] = id.into();
                successful.push(fields);
            }
            Err(Error { kind, message, .. }) => failed.push(
                json!({ "Id": id, "SenderFault": kind.is_sender_fault(), "Code": kind.code(), "Message": message }),
            ),
        }
    }
    super::output::object([("Successful", successful.into()), ("Failed", failed.into())])
}
