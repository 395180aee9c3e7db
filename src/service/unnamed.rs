//! Names of queues and topics that a caller may not see: they are kept out of what it is told, in answers and in errors.
//!
//! A call about one queue can meet others: those bound to a topic, those whose dead letters go there. The error still says what is wrong,
//! and its reason is the same.

use bbq_types::QueueName;
use tonic::Status;

use super::access::Caller;
use super::status;
use crate::broker::{BrokerError, Routed};

impl Caller {
    /// An error as this caller may know it.
    pub(super) fn told(&self, error: BrokerError) -> Status {
        match self.without_names(&error) {
            Some(message) => status::unnamed(&error.into(), message),
            None => error.into(),
        }
    }

    /// A replacement message, if the error names something that the caller may not see.
    fn without_names(&self, error: &BrokerError) -> Option<String> {
        let hidden = |queue: &QueueName| !self.sees(queue);
        Some(match error {
            BrokerError::InUse { queue, by } if hidden(by) => format!(
                "queue {queue} is the dead-letter queue of another one that you may not see; ask for another one to be set there first"
            ),
            BrokerError::QueueBound { queue, topic, .. } if !self.sees_name(topic.as_str()) => format!(
                "queue {queue} is bound to a topic that you may not see; ask for the binding to be taken back first"
            ),
            BrokerError::Cycle(names) if names.iter().any(hidden) => {
                "dead_letter_queue: dead letters would go round and round, by way of queues that you may not see; name another one"
                    .to_owned()
            }
            BrokerError::Full(queue, _) if hidden(queue) => {
                "a queue that you may not see is full, and all queues get a message or none; publish again later, or ask for \
                 room there"
                    .to_owned()
            }
            BrokerError::NoDeduplication(queue)
            | BrokerError::NoPriorities(queue)
            | BrokerError::NoDelays(queue)
            | BrokerError::NoKeys(queue)
            | BrokerError::LateDelay { queue, .. }
                if hidden(queue) =>
            {
                error.to_string().replace(&format!("queue {queue}"), "a queue that you may not see")
            }
            _ => return None,
        })
    }

    /// Where a message went, as far as this caller may know. All other queues together are one without a name, so that it knows that
    /// somebody got the message.
    pub(super) fn seen(&self, routed: Vec<Routed>) -> Vec<(String, u64)> {
        let all = routed.len();
        let seen = routed.into_iter().filter(|one| self.sees(&one.queue));
        let mut seen: Vec<_> = seen.map(|one| (one.queue.to_string(), one.sequence.0)).collect();
        if seen.len() < all {
            seen.push((String::new(), 0));
        }
        seen
    }
}
