//! Lets concurrent publishes of single messages share calls. Each target has one call in flight, and whatever
//! arrives meanwhile goes into the next. There is no linger time.
//!
//! Sharing only ever saves work: a message that is large, that has waited long, or whose shared call was
//! rejected is handed back to its caller, who makes a call of its own and gets its own error.
//!
//! Invariants:
//! - A message is handed back only if the server has certainly not stored it. Otherwise the identical request
//!   is repeated, which the server deduplicates.
//! - A shared call lasts no longer than the earliest deadline among the callers that wait for it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::proto::{self, publish_request::Target};
use crate::publisher::{PublisherOptions, framed_size};
use crate::retry::RetryPolicy;
use crate::rpc::{LARGE_REQUEST_BYTES, Rpc};
use crate::{Client, Error, spans};

/// How long a message waits for the call before it, which may be stuck.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The reasons with which a server that has no room for a whole call may still store a part of it.
const NO_ROOM_REASONS: [&str; 3] = ["QUEUE_FULL", "QUOTA_EXCEEDED", "DISK_LOW"];

/// A queue, or a topic with a routing key.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Destination {
    pub(crate) target: Target,
    pub(crate) routing_key: String,
}

impl Destination {
    pub(crate) fn request(self, messages: Vec<proto::Message>) -> proto::PublishRequest {
        let Self { target, routing_key } = self;
        proto::PublishRequest { target: Some(target), routing_key, messages, ..Default::default() }
    }
}

/// The fate of a message that was offered for sharing.
enum Outcome {
    Done(Result<proto::PublishResult, Error>),
    HandedBack(proto::Message),
}

struct Caller {
    /// Has the caller's deadline.
    rpc: Rpc,
    outcome: oneshot::Sender<Outcome>,
}

struct Waiting {
    id: u64,
    message: proto::Message,
    bytes: usize,
    caller: Caller,
}

#[derive(Default)]
struct Table {
    /// A destination has an entry exactly while its [`Sender`] exists.
    by_destination: HashMap<Destination, VecDeque<Waiting>>,
    last_id: u64,
}

/// The waiting messages of a client and its clones.
#[derive(Clone, Default)]
pub(crate) struct Coalescer(Arc<Mutex<Table>>);

impl Coalescer {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes a message back, unless a call has it already.
    fn withdraw(&self, destination: &Destination, id: u64) -> Option<proto::Message> {
        let mut table = self.table();
        let waiting = table.by_destination.get_mut(destination)?;
        let index = waiting.binary_search_by_key(&id, |waiting| waiting.id).ok()?;
        waiting.remove(index).map(|waiting| waiting.message)
    }
}

impl Client {
    /// Publishes one message, in a call that it may share with others.
    pub(crate) async fn publish_one(
        &self,
        destination: Destination,
        message: proto::Message,
    ) -> Result<proto::PublishResult, Error> {
        let _unconfirmed = self.unconfirmed.token();
        let rpc = self.rpc.started_now();
        let bytes = framed_size(message.encoded_len());
        let outcome = match bytes < LARGE_REQUEST_BYTES {
            true => self.share(&rpc, &destination, message, bytes).await,
            false => Outcome::HandedBack(message),
        };
        match outcome {
            Outcome::Done(result) => result,
            Outcome::HandedBack(message) => {
                let results = Box::pin(self.publish_request(&rpc, destination.request(vec![message]))).await;
                Ok(results?.swap_remove(0))
            }
        }
    }

    async fn share(
        &self,
        rpc: &Rpc,
        destination: &Destination,
        message: proto::Message,
        bytes: usize,
    ) -> Outcome {
        let (sender, mut receiver) = oneshot::channel();
        let caller = Caller { rpc: rpc.clone(), outcome: sender };
        let (id, has_sender) = {
            let table = &mut *self.coalescer.table();
            table.last_id += 1;
            let waiting = Waiting { id: table.last_id, message, bytes, caller };
            let has_sender = table.by_destination.contains_key(destination);
            match table.by_destination.get_mut(destination) {
                Some(others) => others.push_back(waiting),
                None => _ = table.by_destination.insert(destination.clone(), [waiting].into()),
            }
            (table.last_id, has_sender)
        };
        if !has_sender {
            tokio::spawn(Sender { client: self.clone(), destination: Some(destination.clone()) }.run());
        }
        let outcome = match timeout(WAIT_MAX.min(rpc.deadline / 2), &mut receiver).await {
            Ok(outcome) => outcome,
            Err(_) => match self.coalescer.withdraw(destination, id) {
                Some(message) => Ok(Outcome::HandedBack(message)),
                None => receiver.await,
            },
        };
        let stopped = || Error::unavailable("the runtime stopped during the call").with_storage_note();
        outcome.unwrap_or_else(|_| Outcome::Done(Err(stopped())))
    }
}

/// The task that makes one destination's calls, until no message is waiting.
struct Sender {
    client: Client,
    /// `None` once its entry in the table is removed.
    destination: Option<Destination>,
}

impl Sender {
    async fn run(mut self) {
        while let Some((request, callers)) = self.next_call() {
            self.call(request, callers).await;
            // The callers that were just woken often publish again at once.
            tokio::task::yield_now().await;
        }
    }

    /// Takes the next messages whose callers are still waiting, or else gives up the destination.
    fn next_call(&mut self) -> Option<(proto::PublishRequest, Vec<Caller>)> {
        let mut table = self.client.coalescer.table();
        let destination = self.destination.as_ref()?;
        let waiting = table.by_destination.get_mut(destination)?;
        let limits = PublisherOptions::default();
        let mut messages = Vec::new();
        let mut callers = Vec::new();
        let mut bytes = 0;
        while messages.len() < limits.call_messages_max
            && let Some(next) = waiting.pop_front_if(|next| bytes + next.bytes <= limits.call_bytes_max)
        {
            if !next.caller.outcome.is_closed() {
                bytes += next.bytes;
                messages.push(next.message);
                callers.push(next.caller);
            }
        }
        if messages.is_empty() {
            table.by_destination.remove(destination);
            self.destination = None;
            return None;
        }
        Some((destination.clone().request(messages), callers))
    }

    /// Makes one request, and gives each caller its outcome.
    async fn call(&self, mut request: proto::PublishRequest, callers: Vec<Caller>) {
        // Each caller with the index of its message.
        let mut callers: Vec<_> = callers.into_iter().enumerate().collect();
        // The call belongs to the trace of its first message.
        let Some(trace) = request.messages.first().map(spans::context_of_message) else { return };
        let started = Instant::now();
        let mut pending = None;
        let mut may_be_stored = false;
        while let Some(rpc) = Rpc::earliest(callers.iter().map(|(_, caller)| &caller.rpc)) {
            let attempt = trace.instrument(async {
                if pending.is_none() {
                    pending = Some(self.client.assign_sequence(&rpc, &mut request).await?);
                }
                let policy = RetryPolicy::PUBLISH.after(if may_be_stored {
                    started.elapsed()
                } else {
                    Duration::ZERO
                });
                crate::publish::send(&rpc, policy, request.clone()).await
            });
            let all_have_left = async {
                for (_, caller) in &mut callers {
                    caller.outcome.closed().await;
                }
            };
            let result = tokio::select! {
                biased;
                result = attempt => result,
                () = all_have_left => return,
            };
            let error = match result {
                Ok(mut results) => {
                    for (index, caller) in callers {
                        _ = caller.outcome.send(Outcome::Done(Ok(std::mem::take(&mut results[index]))));
                    }
                    return;
                }
                Err(error) if may_be_stored => error.mark_maybe_processed(),
                Err(error) => error,
            };
            let is_out_of_time =
                matches!(error, Error::Connect { .. } | Error::Unavailable(_) | Error::DeadlineExceeded(_))
                    || error.retry_after().is_some();
            let has_no_room = error.reason().is_some_and(|reason| NO_ROOM_REASONS.contains(&reason));
            let may_be_another_message = error.is_message_specific() || has_no_room && error.is_unprocessed();
            let is_shared = request.messages.len() > 1;
            may_be_stored = !error.is_unprocessed() || error.retry_after().is_some();
            let may_repeat = is_out_of_time && RetryPolicy::PUBLISH.allows_after(started.elapsed());
            for (index, caller) in std::mem::take(&mut callers) {
                let has_more_time = may_repeat && caller.rpc.deadline_at() > rpc.deadline_at();
                if is_shared && may_be_another_message || has_more_time && !may_be_stored {
                    _ = caller
                        .outcome
                        .send(Outcome::HandedBack(std::mem::take(&mut request.messages[index])));
                } else if has_more_time {
                    callers.push((index, caller));
                } else {
                    _ = caller.outcome.send(Outcome::Done(Err(error.clone().with_storage_note())));
                }
            }
        }
    }
}

/// Hands the waiting messages back if the runtime drops the task. Their callers may run on another one.
impl Drop for Sender {
    fn drop(&mut self) {
        let waiting =
            self.destination.take().and_then(|it| self.client.coalescer.table().by_destination.remove(&it));
        for Waiting { message, caller, .. } in waiting.into_iter().flatten() {
            _ = caller.outcome.send(Outcome::HandedBack(message));
        }
    }
}
