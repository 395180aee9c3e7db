//! Publishing: the only way by which messages come in.

use bbq_types::{Content, Published, QueueName, SmallList};
use tokio::sync::oneshot;

use super::Handle;
use crate::leader::calls::error::BrokerError;
use crate::leader::calls::publish_call::{Address, Part, PartResult, PublishCall, Submission, Target};

impl Handle {
    /// Stores messages in a queue, all or none, and says how they were numbered. See [`Handle::submit`].
    ///
    /// # Errors
    /// If there is no such queue, it is full, or the broker has stopped.
    ///
    /// # Panics
    /// Never: what goes to a queue is numbered by it.
    pub async fn publish(&self, queue: QueueName, messages: Vec<Content>) -> Result<Published, BrokerError> {
        let part = Part { target: Target::Queue(queue), messages, attributes: Vec::new() };
        match self.submit(Submission { parts: [part].into(), ..Submission::default() }).await?.pop() {
            Some(PartResult::Queue(published)) => Ok(published),
            other => unreachable!("a queue numbers what it gets: {other:?}"),
        }
    }

    /// Settles and publishes, all or nothing, and returns the result of each part.
    /// A submission with an id may be repeated. It runs once, and a repeat gets the first outcome again.
    /// Cancel safe: once the broker has taken a submission, it runs in full. The caller can't tell then whether it was taken.
    ///
    /// # Errors
    /// If a receipt is stale, a queue or topic is missing or full, another submission had that id, or the broker has stopped.
    ///
    /// # Panics
    /// Never: a call has far fewer than 2^32 messages.
    pub async fn submit(&self, submission: Submission) -> Result<SmallList<PartResult>, BrokerError> {
        let Submission { id, acks, parts } = submission;
        let (mut addresses, mut messages) = (SmallList::new(), Vec::new());
        for Part { target, messages: own, attributes } in parts {
            let place = |count: usize| u32::try_from(count).expect("a call has far fewer messages");
            let (from, count) = (place(messages.len()), place(own.len()));
            addresses.push(Address { target, from, count, attributes });
            if messages.is_empty() {
                messages = own;
            } else {
                messages.extend(own);
            }
        }
        let bytes = messages.iter().map(|content: &Content| u64::from(content.size())).sum();
        let room = self.shared.entrance.room(&self.caller, bytes).await.map_err(|_| self.stopped())?;
        let (reply, answer) = oneshot::channel();
        let call = PublishCall { id, acks, addresses, messages, reply, room };
        self.shared.entrance.publish(&self.caller, call).map_err(|_| self.stopped())?;
        self.wait(answer).await
    }
}
