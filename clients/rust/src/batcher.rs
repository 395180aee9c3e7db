//! Puts single messages into shared Publish calls, for `Client::publish` and for `Publisher`.
//!
//! The calls are `independent`, so the server gives each message its own result. Each destination has a task.
//!
//! Invariants:
//! - A message waits for the answer to another call for at most 2 ms, unless its order or a limit requires it.
//! - Two calls in flight never have the same ordering key or message id.
//! - A message whose error says that nothing was stored is never sent afterwards.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use prost::Message as _;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::Error;
use crate::producer::Producers;
use crate::proto::{self, publish_request::Target};
use crate::rpc::Rpc;
use crate::warnings::keep_subscriber;

/// While calls are in flight, messages collect until all are answered, or for this long after the last flush. A message
/// after a pause is thus sent at once, and does not miss the server's next fsync. Tokio's timer adds up to 1 ms.
///
/// If each answer caused a flush, the callers of a small call would get another small call, and never join the others.
const FLUSH_INTERVAL: Duration = Duration::from_millis(1);
/// A call that ends this soon after a message's deadline is waited for, because its error says more.
const DEADLINE_SLACK: Duration = Duration::from_millis(50);

/// The limits of `Client::publish`.
pub(crate) const LIMITS: Limits =
    Limits { call_messages: 1_000, call_bytes: 256 * 1024, calls_in_flight: 64 };

#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) call_messages: usize,
    /// A larger message is sent alone.
    pub(crate) call_bytes: usize,
    pub(crate) calls_in_flight: usize,
}

/// A queue, or a topic with a routing key.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Destination {
    target: Target,
    routing_key: String,
}

impl Destination {
    pub(crate) fn queue(name: &str) -> Self {
        Self { target: Target::Queue(name.to_owned()), routing_key: String::new() }
    }

    pub(crate) fn topic(name: &str, routing_key: &str) -> Self {
        Self { target: Target::Topic(name.to_owned()), routing_key: routing_key.to_owned() }
    }

    pub(crate) fn request(self, messages: Vec<proto::Message>) -> proto::PublishRequest {
        let Self { target, routing_key } = self;
        proto::PublishRequest { target: Some(target), routing_key, messages, ..Default::default() }
    }
}

/// The receiver of one message's result.
pub(crate) trait Caller: Send + 'static {
    /// Whether the server refuses all messages of a call that follow a refused message.
    const STOPS_AT_REFUSAL: bool;

    /// Called before the message goes into a call. Returns its deadline, or `None` if it must not be sent.
    fn commit(&mut self, now: Instant) -> Option<Instant>;

    /// Called in place of `complete` if `commit` has returned `None`.
    fn abandon(self);

    /// Ready once the caller no longer wants the message to be sent.
    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()>;

    /// Passes the result on.
    fn complete(self, result: Result<proto::PublishResult, Error>);
}

pub(crate) struct Entry<C> {
    pub(crate) message: proto::Message,
    pub(crate) caller: C,
}

/// The task of one destination.
pub(crate) struct Batcher {
    pub(crate) rpc: Rpc,
    pub(crate) producers: Producers,
    pub(crate) destination: Destination,
    pub(crate) limits: Limits,
}

/// The messages that are in no call yet, in the order of their arrival.
struct Waiting<C> {
    entries: VecDeque<Entry<C>>,
    keys_in_flight: Keys,
}

/// The ordering keys and ids of some messages. Messages that share either must be sent in order.
#[derive(Default)]
struct Keys {
    ordering_keys: HashSet<String>,
    ids: HashSet<String>,
}

/// The content of one call.
struct Batch<C> {
    messages: Vec<proto::Message>,
    callers: Vec<C>,
    /// The latest deadline of its callers.
    deadline: Instant,
}

/// The outcome of a call that has ended.
struct Ended<C> {
    keys: Keys,
    /// The messages that the server had no room for in this call.
    left_over: Vec<Entry<C>>,
}

impl Batcher {
    /// Sends the messages from `inbox` until it is closed and empty. `on_idle` may close it.
    pub(crate) async fn run<C: Caller>(
        self,
        mut inbox: mpsc::UnboundedReceiver<Entry<C>>,
        on_idle: impl Fn(&mpsc::UnboundedReceiver<Entry<C>>),
    ) {
        let mut waiting = Waiting { entries: VecDeque::new(), keys_in_flight: Keys::default() };
        let mut calls = FuturesUnordered::new();
        let mut send_at = None;
        let mut flushed_at = Instant::now();
        // Whether the last flush has left messages behind, for a key in flight or for the limit on calls.
        let mut has_held_back = false;
        loop {
            let now = Instant::now();
            while let Ok(entry) = inbox.try_recv() {
                waiting.entries.push_back(entry);
                send_at.get_or_insert(flushed_at + FLUSH_INTERVAL);
            }
            if calls.is_empty() || send_at.is_some_and(|at| at <= now) {
                send_at = None;
                flushed_at = now;
                while calls.len() < self.limits.calls_in_flight {
                    let Some(batch) = waiting.next_batch(self.limits, now) else { break };
                    calls.push(self.send(batch));
                }
                has_held_back = !waiting.entries.is_empty();
            }
            if calls.is_empty() {
                on_idle(&inbox);
            }
            tokio::select! {
                biased;
                Some(first) = calls.next() => {
                    // The calls that have shared an fsync end together.
                    let others = std::iter::from_fn(|| calls.next().now_or_never().flatten());
                    for ended in std::iter::once(first).chain(others) {
                        has_held_back |= !ended.left_over.is_empty();
                        waiting.take_back(ended);
                    }
                    if has_held_back || waiting.entries.len() + inbox.len() >= self.limits.call_messages {
                        send_at = Some(now);
                    }
                    // The callers that were just woken often publish again at once.
                    tokio::task::yield_now().await;
                }
                Some(entry) = inbox.recv() => {
                    waiting.entries.push_back(entry);
                    send_at.get_or_insert(flushed_at + FLUSH_INTERVAL);
                }
                () = sleep_until(send_at.unwrap_or(now)), if send_at.is_some() => {}
                else => return,
            }
        }
    }

    /// Makes one call, and gives each caller its result.
    async fn send<C: Caller>(&self, Batch { messages, mut callers, deadline }: Batch<C>) -> Ended<C> {
        let mut ended = Ended { keys: Keys::default(), left_over: Vec::new() };
        ended.keys.add(&messages);
        // The call belongs to the trace of its first message.
        let Some(trace) = messages.first().map(|first| self.rpc.tracing.context_of_message(first)) else {
            return ended;
        };
        let mut request = proto::PublishRequest {
            independent: true,
            stop_at_refusal: C::STOPS_AT_REFUSAL,
            ..self.destination.clone().request(messages)
        };
        let rpc = self.rpc.with_deadline(round_up(deadline.saturating_duration_since(Instant::now())));
        let all_are_gone = std::future::poll_fn(|cx| {
            if callers.iter_mut().all(|caller| caller.poll_gone(cx).is_ready()) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        });
        let response = tokio::select! {
            biased;
            response = trace.instrument(self.producers.publish(&rpc, &mut request)) => response,
            () = all_are_gone => return ended,
        };
        let results: Vec<_> = match response {
            Ok(results) => results.into_iter().map(into_result).collect(),
            Err(error) => vec![Err(error); callers.len()],
        };
        for (index, ((message, caller), result)) in
            request.messages.into_iter().zip(callers).zip(results).enumerate()
        {
            match result {
                // Only sharing the call has kept this message from being stored.
                Err(error) if index > 0 && error.reason() == Some("BATCH_FULL") => {
                    ended.left_over.push(Entry { message, caller });
                }
                result => caller.complete(result),
            }
        }
        ended
    }
}

impl<C: Caller> Waiting<C> {
    /// Takes the oldest messages that fit into a call and whose keys are not in flight.
    fn next_batch(&mut self, limits: Limits, now: Instant) -> Option<Batch<C>> {
        let mut batch = Batch { messages: Vec::new(), callers: Vec::new(), deadline: now };
        let mut blocked = Vec::new();
        let mut blocked_keys = Keys::default();
        let mut bytes = 0;
        while let Some(mut entry) = self.entries.pop_front() {
            let message = &entry.message;
            if self.keys_in_flight.overlap(message) || blocked_keys.overlap(message) {
                // A message that waits for one of its keys holds up the later messages of its other key.
                if !message.id.is_empty() && !message.ordering_key.is_empty() {
                    blocked_keys.add(std::slice::from_ref(message));
                }
                blocked.push(entry);
                continue;
            }
            let size = framed_size(&entry.message);
            let is_full = batch.messages.len() >= limits.call_messages || bytes + size > limits.call_bytes;
            if is_full && !batch.messages.is_empty() {
                blocked.push(entry);
                break;
            }
            if let Some(deadline) = entry.caller.commit(now) {
                bytes += size;
                batch.deadline = batch.deadline.max(deadline);
                batch.messages.push(entry.message);
                batch.callers.push(entry.caller);
            } else {
                entry.caller.abandon();
            }
        }
        self.put_back(blocked);
        self.keys_in_flight.add(&batch.messages);
        (!batch.messages.is_empty()).then_some(batch)
    }

    fn take_back(&mut self, Ended { keys, left_over }: Ended<C>) {
        self.keys_in_flight.remove(&keys);
        self.put_back(left_over);
    }

    fn put_back(&mut self, entries: Vec<Entry<C>>) {
        for entry in entries.into_iter().rev() {
            self.entries.push_front(entry);
        }
    }
}

impl Keys {
    fn overlap(&self, message: &proto::Message) -> bool {
        self.ordering_keys.contains(&message.ordering_key) || self.ids.contains(&message.id)
    }

    fn add(&mut self, messages: &[proto::Message]) {
        let is_set = |key: &&String| !key.is_empty();
        self.ordering_keys.extend(messages.iter().map(|it| &it.ordering_key).filter(is_set).cloned());
        self.ids.extend(messages.iter().map(|it| &it.id).filter(is_set).cloned());
    }

    fn remove(&mut self, keys: &Self) {
        for key in &keys.ordering_keys {
            self.ordering_keys.remove(key);
        }
        for id in &keys.ids {
            self.ids.remove(id);
        }
    }
}

/// The size of a message in its request, including its tag and length prefix.
fn framed_size(message: &proto::Message) -> usize {
    let bytes = message.encoded_len();
    1 + prost::length_delimiter_len(bytes) + bytes
}

/// Rounds up to 10 ms, so that an error names the deadline as the caller has set it.
fn round_up(time: Duration) -> Duration {
    Duration::from_millis(u64::try_from(time.as_micros().div_ceil(10_000) * 10).unwrap_or(u64::MAX))
}

fn into_result(mut result: proto::PublishResult) -> Result<proto::PublishResult, Error> {
    result.error.take().map_or(Ok(result), |refusal| Err(Error::from_refusal(refusal)))
}

/// The batchers behind `Client::publish`. A destination without pending messages has none.
#[derive(Clone, Default)]
pub(crate) struct Batchers(Arc<Mutex<HashMap<Destination, mpsc::UnboundedSender<Entry<Single>>>>>);

/// A caller of `Client::publish`.
struct Single {
    deadline: Instant,
    /// Set by the first to decide on the message: the batcher that sends it, or the caller that gives up.
    is_decided: Arc<AtomicBool>,
    is_committed: bool,
    result: oneshot::Sender<Result<proto::PublishResult, Error>>,
}

impl Batchers {
    /// Publishes one message, in a call that it may share with others.
    pub(crate) async fn publish(
        &self,
        rpc: &Rpc,
        producers: &Producers,
        destination: Destination,
        message: proto::Message,
    ) -> Result<proto::PublishResult, Error> {
        let _unconfirmed = producers.unconfirmed.token();
        let started = Instant::now();
        let deadline = started + rpc.deadline;
        let explain = |timeout| rpc.channel.explain_timeout(timeout, started);
        let is_decided = Arc::new(AtomicBool::new(false));
        let (sender, mut receiver) = oneshot::channel();
        let caller =
            Single { deadline, is_decided: Arc::clone(&is_decided), is_committed: false, result: sender };
        self.enqueue(rpc, producers, destination, Entry { message, caller });
        let received = match timeout_at(deadline, &mut receiver).await {
            Ok(received) => received,
            Err(_) if !is_decided.swap(true, Ordering::AcqRel) => {
                let error = rpc.channel.failure().unwrap_or_else(|| explain(Error::not_sent(rpc.deadline)));
                return Err(error.with_storage_note());
            }
            // If the call goes on for its other messages, it may still store this one.
            Err(_) => timeout(DEADLINE_SLACK, receiver)
                .await
                .map_err(|_| explain(Error::no_response(rpc.deadline)).with_storage_note())?,
        };
        received.map_err(|_| Error::unavailable("the runtime stopped during the call").with_storage_note())?
    }

    fn enqueue(&self, rpc: &Rpc, producers: &Producers, destination: Destination, mut entry: Entry<Single>) {
        let mut inboxes = self.inboxes();
        if let Some(inbox) = inboxes.get(&destination) {
            // Fails only if the task's runtime has stopped.
            let Err(mpsc::error::SendError(unsent)) = inbox.send(entry) else { return };
            entry = unsent;
        }
        let (sender, inbox) = mpsc::unbounded_channel();
        let _ = sender.send(entry);
        inboxes.insert(destination.clone(), sender);
        drop(inboxes);
        let batcher = Batcher {
            rpc: rpc.clone(),
            producers: producers.clone(),
            destination: destination.clone(),
            limits: LIMITS,
        };
        let batchers = self.clone();
        tokio::spawn(keep_subscriber(batcher.run(inbox, move |inbox| {
            // Messages are sent under this lock, so none can arrive between the check and the removal.
            let mut inboxes = batchers.inboxes();
            if inbox.is_empty() && !inbox.is_closed() {
                inboxes.remove(&destination);
            }
        })));
    }

    fn inboxes(&self) -> MutexGuard<'_, HashMap<Destination, mpsc::UnboundedSender<Entry<Single>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Caller for Single {
    const STOPS_AT_REFUSAL: bool = false;

    fn commit(&mut self, _: Instant) -> Option<Instant> {
        self.is_committed = self.is_committed || !self.is_decided.swap(true, Ordering::AcqRel);
        (self.is_committed && !self.result.is_closed()).then_some(self.deadline)
    }

    fn abandon(self) {}

    fn poll_gone(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.result.poll_closed(cx)
    }

    fn complete(self, result: Result<proto::PublishResult, Error>) {
        let _ = self.result.send(result);
    }
}
