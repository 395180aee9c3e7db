//! [`Subscription`]: a session's deliveries as a stream.
//!
//! Invariant: only closing or a final error gives up the leases, never a lost connection.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, ReusableBoxFuture};

use crate::message::proto_duration;
use crate::pacing::Turn;
use crate::retry::random_id;
use crate::session::{Options, Owner, Session, State, Taken};
use crate::settlement::{Source as _, nack_after_panic};
use crate::{Client, Delivery, Error, proto};

/// The default of `max_in_flight`. The server's own is one message at a time.
const DEFAULT_MAX_IN_FLIGHT: u32 = 100;

/// The options of a subscription; created by [`Client::subscribe`].
#[derive(Clone)]
#[must_use = "the subscription does not begin until `start` is called"]
pub struct SubscribeBuilder {
    client: Client,
    options: Options,
}

/// A [`Stream`] of deliveries, each leased to this subscription.
///
/// If the connection is lost or the server restarts, it resubscribes and keeps its leases. A final error is its
/// last item, such as a deleted queue, a missing permission or [`Error::Closed`].
///
/// Dropping it is like [`Subscription::close`] in the background, which needs the runtime to keep running. If
/// a panic drops it, the deliveries that it has handed out are nacked, so that their attempts count.
pub struct Subscription {
    session: Arc<Session>,
    task: JoinHandle<()>,
    changed: Arc<Notify>,
    next_change: ReusableBoxFuture<'static, ()>,
    /// The next delivery, while its ack is pending.
    taken: Option<Taken>,
    turn: Turn,
    has_reported_end: bool,
    /// Cancelled to end the session.
    leave: CancellationToken,
}

impl Client {
    /// Prepares a subscription to `queue`. Set any options, then call [`start`](SubscribeBuilder::start).
    pub fn subscribe(&self, queue: impl Into<String>) -> SubscribeBuilder {
        let request = proto::SubscribeRequest {
            queue: queue.into(),
            consumer_name: self.consumer_name(),
            ..Default::default()
        };
        SubscribeBuilder { client: self.clone(), options: Options { request, auto_extend: true } }
    }
}

impl SubscribeBuilder {
    /// The maximum number of unsettled messages (the prefetch count): 1 to 10,000, 100 by default.
    pub fn max_in_flight(mut self, messages: u32) -> Self {
        self.options.request.max_in_flight = messages;
        self
    }

    /// The maximum total size of unsettled messages, in bytes; 16 MiB by default. A single larger message is
    /// still delivered.
    pub fn max_in_flight_bytes(mut self, bytes: u64) -> Self {
        self.options.request.max_in_flight_bytes = bytes;
        self
    }

    /// How many messages you process at once. If set, an ordered queue sends the next message of a key only
    /// after the previous one is settled, and a queue with a `processing_timeout` sends at most this many. By
    /// default you must process ordered messages sequentially yourself.
    pub fn concurrency(mut self, messages: u32) -> Self {
        self.options.request.concurrency = messages;
        self
    }

    /// The duration of each lease: 1 s to 12 h. The default is the queue's.
    pub fn lease_duration(mut self, lease: Duration) -> Self {
        self.options.request.lease_duration = Some(proto_duration(lease));
        self
    }

    /// Sets the consumer name that `bbq leases` shows: at most 128 bytes, `PROGRAM@HOST:PID` by default.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.options.request.consumer_name = name.into();
        self
    }

    /// Whether a lease is extended, three times per duration, while its [`Delivery`] exists; true by default.
    /// The leases of messages that have not been handed out yet are always extended.
    pub fn auto_extend(mut self, extend: bool) -> Self {
        self.options.auto_extend = extend;
        self
    }

    /// Opens the stream. If the server is down, this waits for it until the client's deadline.
    ///
    /// Cancel safe. Safe to repeat.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn start(self) -> Result<Subscription, Error> {
        let Self { client, mut options } = self;
        if client.end_sessions.is_cancelled() {
            return Err(Error::closed());
        }
        options.request.session = random_id();
        if options.request.max_in_flight == 0 {
            options.request.max_in_flight = DEFAULT_MAX_IN_FLIGHT;
        }
        let changed = Arc::new(Notify::new());
        let leave = client.end_sessions.child_token();
        let owner = Owner {
            changed: Arc::clone(&changed),
            failed: leave.clone(),
            leave: leave.clone(),
            settlement_deadline: Some(client.rpc.deadline),
            settles_each: false,
        };
        let (session, task) = Session::spawn(&client, options, owner);
        let next_change = ReusableBoxFuture::new(notified(Arc::clone(&changed)));
        let mut subscription = Subscription {
            session,
            task,
            changed,
            next_change,
            taken: None,
            turn: Turn::default(),
            has_reported_end: false,
            leave,
        };
        let opened = std::future::poll_fn(|cx| subscription.poll_opened(cx));
        match tokio::time::timeout(client.rpc.deadline, opened).await {
            Ok(opened) => opened.map(|()| subscription),
            Err(_) => Err(subscription
                .session
                .last_stream_error()
                .unwrap_or(Error::no_response(client.rpc.deadline))),
        }
    }
}

impl Subscription {
    /// The next delivery. Returns `None` after the error that ended the subscription. An at-most-once message is
    /// acked first, which takes a round trip.
    ///
    /// Cancel safe: a message that was not returned is returned by the next call.
    pub async fn next(&mut self) -> Option<Result<Delivery, Error>> {
        std::future::poll_fn(|cx| self.poll_delivery(cx)).await
    }

    /// Ends the subscription. It takes up to 2 s to send the pending acks and nacks, and to have the server
    /// requeue every unsettled message, which counts no attempt. Settle your deliveries first.
    ///
    /// Cancel safe: dropping the future is like dropping the subscription.
    pub async fn close(mut self) {
        self.leave.cancel();
        // Fails only if the runtime is shutting down.
        let _ = (&mut self.task).await;
    }

    fn poll_opened(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        while !self.session.read(State::has_opened) {
            if self.session.has_ended() {
                return Poll::Ready(Err(self.final_error()));
            }
            ready!(self.poll_change(cx));
        }
        Poll::Ready(Ok(()))
    }

    fn poll_delivery(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        ready!(self.turn.poll_ready(cx));
        loop {
            if let Some(mut taken) = self.taken.take().or_else(|| self.session.take()) {
                match taken.poll_permission(cx) {
                    Poll::Pending => {
                        self.taken = Some(taken);
                        return Poll::Pending;
                    }
                    Poll::Ready(false) => continue,
                    Poll::Ready(true) => {}
                }
                self.turn.begin();
                let delivery = taken.delivery;
                self.session.tracing().record_receive(delivery.queue(), &delivery.handle().trace);
                return Poll::Ready(Some(Ok(delivery)));
            }
            if self.session.has_ended() {
                let is_reported = std::mem::replace(&mut self.has_reported_end, true);
                return Poll::Ready((!is_reported).then(|| Err(self.final_error())));
            }
            ready!(self.poll_change(cx));
        }
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.next_change.poll(cx));
        self.next_change.set(notified(Arc::clone(&self.changed)));
        Poll::Ready(())
    }

    fn final_error(&self) -> Error {
        self.session.read(|state| state.error().cloned()).unwrap_or_else(Error::closed)
    }
}

async fn notified(changed: Arc<Notify>) {
    changed.notified().await;
}

impl Drop for Subscription {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.session.update(|state| state.nack_started(&nack_after_panic()));
        }
        self.leave.cancel();
    }
}

impl Stream for Subscription {
    type Item = Result<Delivery, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_delivery(cx)
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("queue", &self.session.queue()).finish_non_exhaustive()
    }
}
