//! A queue's failed messages, grouped by error: those that wait for a retry, and its dead letters.
//!
//! The server scans a bounded number of messages per call, so each method here makes calls until the scan is
//! complete. Each call has its own deadline, and an error leaves the effect of the earlier ones in place.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::proto::{self, FailureGroup, MessageSelector};
use crate::rpc::call;
use crate::{Client, Error};

/// The number of examples that the server returns for each group.
const EXAMPLES_MAX: usize = 3;
/// The number of examples that it returns if the selector selects one group.
const GROUP_EXAMPLES_MAX: usize = 50;

/// The result of [`Client::failures`].
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Failures {
    /// The groups, largest first. Each has its latest examples: up to 3, or up to 50 if the selector has a
    /// `group_id`.
    pub groups: Vec<FailureGroup>,
    /// The queue's dead-letter queue. Empty if it has none yet, or the caller may not read it.
    pub dead_letter_queue: String,
}

/// The result of [`Client::retry_failures`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retried {
    /// The number of messages whose backoff was ended.
    pub promoted: u64,
    /// The number of dead letters that were moved back.
    pub redriven: u64,
}

impl Client {
    /// Groups the failed messages that match `selector` by their error. The default selector matches all.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn failures(&self, queue: &str, selector: MessageSelector) -> Result<Failures, Error> {
        let examples_max = if selector.group_id.is_empty() { EXAMPLES_MAX } else { GROUP_EXAMPLES_MAX };
        let mut groups = MergedGroups { by_id: BTreeMap::new(), examples_max };
        let mut request = proto::ListFailuresRequest {
            queue: queue.to_owned(),
            selector: Some(MessageSelector { failed: true, ..selector }),
            page_token: String::new(),
        };
        loop {
            let page = call!(self.rpc, admin_service, list_failures, request).await?;
            groups.add(page.groups);
            if page.next_page_token.is_empty() {
                return Ok(Failures {
                    groups: groups.largest_first(),
                    dead_letter_queue: page.dead_letter_queue,
                });
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Retries the failed messages that match `selector` now: ends their backoff, or moves them back from the
    /// dead-letter queue. Calling it again also retries those that have failed again meanwhile.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, [`Error::ResourceExhausted`] when it is full, and those of
    /// any call. Some messages may have been retried by then.
    pub async fn retry_failures(&self, queue: &str, selector: MessageSelector) -> Result<Retried, Error> {
        let mut request = proto::RedriveMessagesRequest {
            queue: queue.to_owned(),
            selector: Some(MessageSelector { failed: true, ..selector }),
            ..Default::default()
        };
        let mut retried = Retried::default();
        loop {
            let page = call!(self.rpc, admin_service, redrive_messages, request).await;
            let page = page.map_err(|error| scan_error(error, &request.page_token))?;
            retried.promoted += page.promoted;
            retried.redriven += page.moved;
            if page.next_page_token.is_empty() {
                return Ok(retried);
            }
            request.page_token = page.next_page_token;
        }
    }

    /// Deletes the failed messages that match `selector` from the queue and its dead-letter queue, and returns
    /// how many.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if the selector is empty, [`Error::NotFound`] without such a queue, and those
    /// of any call. Some messages may have been deleted by then.
    pub async fn delete_failures(&self, queue: &str, selector: MessageSelector) -> Result<u64, Error> {
        let mut request = proto::DeleteMessagesRequest {
            queue: queue.to_owned(),
            selector: Some(MessageSelector { failed: true, ..selector }),
            page_token: String::new(),
        };
        let mut deleted = 0;
        loop {
            let page = call!(self.rpc, admin_service, delete_messages, request).await;
            let page = page.map_err(|error| scan_error(error, &request.page_token))?;
            deleted += page.deleted;
            if page.next_page_token.is_empty() {
                return Ok(deleted);
            }
            request.page_token = page.next_page_token;
        }
    }
}

/// Clears the claim that nothing has changed: earlier pages have had an effect, and a retry moves messages
/// until the queue is full.
fn scan_error(mut error: Error, page_token: &str) -> Error {
    if let Error::ResourceExhausted(details) = &mut error {
        details.unprocessed = false;
    }
    if page_token.is_empty() { error } else { error.mark_maybe_processed() }
}

/// The groups of several pages, in which the same group can recur.
struct MergedGroups {
    by_id: BTreeMap<String, FailureGroup>,
    examples_max: usize,
}

impl MergedGroups {
    fn add(&mut self, page: Vec<FailureGroup>) {
        for group in page {
            let merged = self.by_id.entry(group.id.clone()).or_default();
            (merged.id, merged.summary) = (group.id, group.summary);
            merged.retrying += group.retrying;
            merged.unhandled += group.unhandled;
            merged.dead += group.dead;
            merged.examples.extend(group.examples);
            merged.examples.sort_by_key(|example| {
                let failed_at = example.failure.as_ref().and_then(|failure| failure.failed_at);
                Reverse(failed_at.map(|at| (at.seconds, at.nanos)))
            });
            merged.examples.truncate(self.examples_max);
        }
    }

    fn largest_first(self) -> Vec<FailureGroup> {
        let mut groups: Vec<_> = self.by_id.into_values().collect();
        groups.sort_by_key(|group| Reverse(group.retrying + group.dead));
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(id: &str, retrying: u64, dead: u64, failed_at: &[i64]) -> FailureGroup {
        let example = |&seconds: &i64| proto::FailedMessage {
            failure: Some(proto::Failure {
                failed_at: Some(prost_types::Timestamp { seconds, nanos: 0 }),
                ..Default::default()
            }),
            ..Default::default()
        };
        let examples = failed_at.iter().map(example).collect();
        FailureGroup {
            id: id.to_owned(),
            summary: format!("error {id}"),
            retrying,
            dead,
            examples,
            unhandled: 0,
        }
    }

    #[test]
    fn a_group_that_recurs_is_added_up_and_keeps_its_latest_examples() {
        let mut groups = MergedGroups { by_id: BTreeMap::new(), examples_max: 3 };
        groups.add(vec![group("a", 5, 0, &[1]), group("b", 3, 0, &[8, 4, 2])]);
        groups.add(vec![group("b", 1, 2, &[9, 3])]);
        assert_eq!(groups.largest_first(), [group("b", 4, 2, &[9, 8, 4]), group("a", 5, 0, &[1])]);
    }
}
