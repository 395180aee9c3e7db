//! Marks a redriven message for the SQS endpoint, whose clients expect it to be a new message, with a new ID and time.
//!
//! BBQ's own clients expect a redrive to keep the attributes, so a message that SQS has never touched gets no mark.

use bbq_engine::Queue;
use bbq_types::{Attributes, SQS_PREFIX, SQS_REDRIVEN_AT, StoredMessage, WallTime};

use crate::maintenance::attributes::has_attribute_with_prefix;

/// The attributes to set on `message` when it moves to `target`.
pub(super) fn attributes(message: &StoredMessage, target: &Queue, now: WallTime) -> Attributes {
    let is_for_sqs = target.record().labels.iter().any(|(key, _)| key.starts_with(SQS_PREFIX))
        || has_attribute_with_prefix(&message.content.message(), SQS_PREFIX);
    is_for_sqs.then(|| (SQS_REDRIVEN_AT.to_owned(), now.0.to_string())).into_iter().collect()
}
