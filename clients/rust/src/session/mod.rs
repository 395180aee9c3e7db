//! A consumer's session on one queue: a Subscribe stream that brings messages, and a Heartbeat that settles
//! them, renews their leases and says how much more the consumer can take. See docs/reference/protocol.md.
//!
//! `state` makes the decisions, and this module's task does the I/O.
//!
//! Invariants:
//! - One regular heartbeat is in flight. Extra heartbeats beside it carry only settlements and the status.
//! - After its first response, a session never ends for a transport failure.
//! - The stream is cancelled only after LEAVING, because to the server a cancelled stream looks like a crash.

mod state;

use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use state::{Answered, Beat};
pub(crate) use state::{Options, State};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::error::Origin;
use crate::receive::Direct;
use crate::retry::Backoff;
use crate::rpc::{ResponseStream, Rpc, queue_service};
use crate::settlement::{Pending, Settlement, Source};
use crate::spans::Tracing;
use crate::warnings::{self, keep_subscriber};
use crate::{Channel, Client, Delivery, Error, panic, proto};

/// How long the server may take to answer a heartbeat, or to send the first response of a stream.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// A stream that has lasted this long resets the backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// An outage is logged once it has lasted this long.
const OUTAGE_LOG_AFTER: Duration = Duration::from_secs(3);
/// How long leaving tries to reach the server.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The connection between a session and the worker or subscription that takes its messages.
pub(crate) struct Owner {
    /// Notified whenever a message may have become startable, or the session has drained or ended.
    pub(crate) changed: Arc<Notify>,
    /// The session cancels this when it has a final error.
    pub(crate) failed: CancellationToken,
    /// The owner cancels this to end the session.
    pub(crate) leave: CancellationToken,
    /// See [`Source::settlement_deadline`].
    pub(crate) settlement_deadline: Option<Duration>,
    /// Whether the owner settles each message when its work ends.
    pub(crate) settles_each: bool,
}

/// A message that has left the session's waiting list.
pub(crate) struct Taken {
    pub(crate) delivery: Delivery,
    /// The ack of an at-most-once message, which must succeed before the message starts.
    pub(crate) ack: Option<Settlement>,
    /// Whether the message needs [`Delivery::start`] instead.
    pub(crate) needs_start: bool,
}

impl Taken {
    /// Waits for the ack, if there is one. Returns whether the message may start.
    pub(crate) fn poll_permission(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(ack) = &mut self.ack else { return Poll::Ready(true) };
        let Err(error) = ready!(Pin::new(ack).poll(cx)) else { return Poll::Ready(true) };
        self.delivery
            .handle()
            .warn(&format!("the at-most-once message is skipped, because its ack failed: {error}"));
        Poll::Ready(false)
    }
}

pub(crate) struct Session {
    /// Makes the calls that a heartbeat does not replace.
    direct: Arc<Direct>,
    /// Has the deadline of a heartbeat.
    rpc: Rpc,
    owner: Owner,
    state: Mutex<State>,
    /// Wakes the loop that sends heartbeats.
    heartbeat_due: Notify,
    /// Wakes the loop that sends extra heartbeats.
    extra_due: Notify,
    /// Makes the loop that reads streams give up the current one.
    heartbeat_missed: Notify,
    /// Why the last stream has ended.
    last_stream_error: Mutex<Option<Error>>,
    ended: CancellationToken,
}

impl Session {
    /// Opens a session in the background. The task ends when the session has.
    pub(crate) fn spawn(client: &Client, options: Options, owner: Owner) -> (Arc<Self>, JoinHandle<()>) {
        let queue = &options.request.queue;
        let session = Arc::new(Self {
            direct: Direct::new(client.clone(), queue),
            rpc: client.rpc.with_deadline(ANSWER_TIMEOUT),
            owner,
            state: Mutex::new(State::new(options)),
            heartbeat_due: Notify::new(),
            extra_due: Notify::new(),
            heartbeat_missed: Notify::new(),
            last_stream_error: Mutex::new(None),
            ended: CancellationToken::new(),
        });
        let task = client.sessions.spawn(keep_subscriber(Task(Arc::clone(&session)).run()));
        (session, task)
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        read(&self.state())
    }

    /// Changes the state, and has a heartbeat sent if that calls for one.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let due_at = state.due_at();
        let result = change(&mut state);
        let is_due = state.is_heartbeat_due() || state.due_at() != due_at;
        let is_extra_due = state.extra_due_at().is_some();
        drop(state);
        if is_due {
            self.heartbeat_due.notify_one();
        }
        if is_extra_due {
            self.extra_due.notify_one();
        }
        result
    }

    /// Takes the oldest waiting message, if it may start. For an at-most-once message, that sends its ack, unless the
    /// queue is ordered and [`Owner::settles_each`] is set.
    pub(crate) fn take(self: &Arc<Self>) -> Option<Taken> {
        let (mut delivery, mut signals) = self.state().take(Instant::now())?;
        let source = Arc::clone(self) as Arc<dyn Source>;
        let mut ack = None;
        let needs_start = delivery.start_first && self.owner.settles_each;
        if delivery.ack_first && !needs_start {
            let lease = proto::Delivery {
                receipt: std::mem::take(&mut delivery.receipt),
                sequence: delivery.sequence,
                attempt: delivery.attempt,
                ..Default::default()
            };
            delivery.lease_expires_at = None;
            let lease = Delivery::new(Arc::clone(&source), lease, std::mem::take(&mut signals));
            ack = Some(lease.ack().without_deadline());
        }
        Some(Taken { delivery: Delivery::new(source, delivery, signals), ack, needs_start })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ended.is_cancelled()
    }

    pub(crate) fn last_stream_error(&self) -> Option<Error> {
        self.last_stream_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fail(&self, error: Error) {
        self.state().fail(error);
        self.owner.failed.cancel();
    }

    fn report(&self, answered: Vec<Answered>) {
        for answered in answered {
            answered.report(self.queue());
        }
    }

    /// Opens the stream again and again, until the session leaves or the error is final.
    async fn read_streams(&self) {
        let mut backoff = Backoff::default();
        // `None` while an outage has been logged, and its end has not.
        let mut log_at = Some(Instant::now() + OUTAGE_LOG_AFTER);
        while !self.owner.leave.is_cancelled() {
            let started = Instant::now();
            let mut opened_at = None;
            let on_open = || {
                opened_at = Some(Instant::now());
                if log_at.is_none() {
                    // A warning, so that every filter that has shown the outage also shows its end.
                    warnings::warn(&format!("the consumer of {} has reached the server", self.queue()));
                    log_at = Some(Instant::now() + OUTAGE_LOG_AFTER);
                }
            };
            let Err(error) = self.read_stream(on_open).await;
            self.state().end_stream();
            self.owner.changed.notify_one();
            if !self.should_reopen(&error) {
                return self.fail(error);
            }
            if opened_at.is_some_and(|opened_at| opened_at.elapsed() >= STABLE_AFTER) {
                backoff = Backoff::default();
                log_at = Some(Instant::now() + OUTAGE_LOG_AFTER);
            }
            if log_at.take_if(|log_at| *log_at <= Instant::now()).is_some() {
                warnings::warn(&format!("the consumer of {} waits for the server: {error}", self.queue()));
            }
            let delay = backoff.delay(&error, started.elapsed());
            *self.last_stream_error.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
            self.owner.leave.run_until_cancelled(self.rpc.sleep(delay)).await;
        }
    }

    fn should_reopen(&self, error: &Error) -> bool {
        match error.origin() {
            Origin::Misconfiguration => self.state().has_opened(),
            _ => self.rpc.should_repeat(error),
        }
    }

    /// Reads one stream to its end, and returns why it ended. Calls `on_open` at its first response.
    async fn read_stream(&self, on_open: impl FnOnce()) -> Result<std::convert::Infallible, Error> {
        let route = self.rpc.channel.route().await?;
        if self.owner.leave.is_cancelled() {
            return Err(Error::closed());
        }
        let request = self.state().subscribe_request();
        let first_response = async {
            let subscribe = |route, request| async move { queue_service(route).subscribe(request).await };
            let mut stream = ResponseStream::open(route.clone(), request, subscribe).await?;
            Ok::<_, Error>((stream.next().await?, stream))
        };
        let silent = || Error::unavailable(format!("no response within {ANSWER_TIMEOUT:?}"));
        let Ok(opened) = timeout_at(Instant::now() + ANSWER_TIMEOUT, first_response).await else {
            route.move_on();
            return Err(silent());
        };
        let (mut next, mut stream) = opened?;
        if next.is_some() {
            on_open();
        }
        let mut heartbeat_missed = std::pin::pin!(self.heartbeat_missed.notified());
        while let Some(response) = next {
            self.rpc.channel.record_accepted();
            self.update(|state| state.receive(response));
            self.owner.changed.notify_one();
            next = tokio::select! {
                next = stream.next() => next?,
                () = &mut heartbeat_missed => return Err(silent()),
            };
        }
        Err(Error::unavailable("the server ended the subscription"))
    }

    /// Sends one regular heartbeat after another, until the session has left.
    async fn send_heartbeats(&self) {
        let mut backoff = Backoff::default();
        loop {
            let sent_at = Instant::now();
            let next = self.state().begin_heartbeat(sent_at);
            let Some((beat, request)) = next else {
                if self.state().is_leaving() {
                    // No stream has had a response, so the server knows nothing of the session.
                    return;
                }
                self.wait_until_due().await;
                continue;
            };
            let result = self.send_heartbeat(&beat, request).await;
            let answered = match result {
                Ok(response) => self.state().complete_heartbeat(&beat, sent_at, response),
                Err(error)
                    if matches!(error, Error::DeadlineExceeded(_)) || self.rpc.should_repeat(&error) =>
                {
                    // A session that holds nothing need not wait for a server that is down.
                    if beat.is_last() && !self.state().has_leases() {
                        return;
                    }
                    self.state().repeat_heartbeat(&beat);
                    let pause = self.rpc.sleep(backoff.delay(&error, sent_at.elapsed()));
                    if self.state().is_leaving() {
                        pause.await;
                    } else {
                        self.owner.leave.run_until_cancelled(pause).await;
                    }
                    continue;
                }
                Err(error) => {
                    let answered = self.state().refuse_heartbeat(&beat, &error);
                    self.fail(error);
                    answered
                }
            };
            backoff = Backoff::default();
            self.report(answered);
            self.owner.changed.notify_one();
            if beat.is_last() {
                return;
            }
        }
    }

    /// Sends the extra heartbeats. Never returns.
    async fn send_extras(&self) {
        let mut extras = FuturesUnordered::new();
        loop {
            let next = self.state().begin_extra(Instant::now());
            if let Some((beat, request)) = next {
                extras.push(self.send_extra(beat, request));
            }
            let due_at = self.state().extra_due_at();
            tokio::select! {
                biased;
                Some(()) = extras.next() => {}
                () = sleep_until(due_at.unwrap_or_else(Instant::now)), if due_at.is_some() => {}
                () = self.extra_due.notified(), if due_at.is_none() => {}
            }
        }
    }

    /// Makes one attempt. If it fails, the regular heartbeats take over its settlements.
    async fn send_extra(&self, beat: Beat, request: proto::HeartbeatRequest) {
        let sent_at = Instant::now();
        match self.send_heartbeat(&beat, request).await {
            Ok(response) => {
                let answered = self.update(|state| state.complete_heartbeat(&beat, sent_at, response));
                self.report(answered);
                self.owner.changed.notify_one();
            }
            Err(_) => self.update(|state| state.repeat_heartbeat(&beat)),
        }
    }

    async fn wait_until_due(&self) {
        let due_at = self.state().due_at();
        tokio::select! {
            biased;
            // Handlers that are about to end share the heartbeat.
            () = self.heartbeat_due.notified() => tokio::task::yield_now().await,
            () = sleep_until(due_at.unwrap_or_else(Instant::now)), if due_at.is_some() => {}
        }
    }

    /// Makes one attempt. Without an answer in time, it gives up the connection and the stream on it.
    async fn send_heartbeat(
        &self,
        beat: &Beat,
        request: proto::HeartbeatRequest,
    ) -> Result<proto::HeartbeatResponse, Error> {
        let route = self.rpc.channel.route().await?;
        let heartbeat = |route, request| async move { queue_service(route).heartbeat(request).await };
        let call = self.rpc.send(route.clone(), Instant::now() + ANSWER_TIMEOUT, request, heartbeat);
        let result = match &beat.span {
            Some(span) => span.instrument(call).await,
            None => call.await,
        };
        if let Err(Error::DeadlineExceeded(_)) = result {
            route.abandon();
            self.heartbeat_missed.notify_waiters();
        }
        result
    }
}

/// The task of a session. Dropping it ends the session, also if the runtime does that.
struct Task(Arc<Session>);

impl Task {
    async fn run(self) {
        let session = &*self.0;
        if let Err(panic) = panic::catch_future(std::pin::pin!(self.run_loops())).await {
            let error = Error::internal(format!("the consumer of {} has failed: {panic}", session.queue()));
            session.state().abort(error);
            session.owner.failed.cancel();
        }
    }

    async fn run_loops(&self) {
        let session = &*self.0;
        tokio::select! {
            // In this order, so that the heartbeats see at once that the session is leaving.
            biased;
            () = async {
                session.owner.leave.cancelled().await;
                session.state().leave();
                session.heartbeat_due.notify_one();
                sleep(LEAVE_TIMEOUT).await;
            } => {}
            () = async {
                session.read_streams().await;
                std::future::pending::<()>().await;
            } => {}
            () = session.send_heartbeats() => {}
            () = session.send_extras() => {}
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        let session = &self.0;
        let queue = session.queue();
        let results = session.state().end();
        if results > 0 {
            warnings::warn(&format!(
                "the consumer of {queue} has ended with {results} unconfirmed acks and nacks, whose messages \
                 may be redelivered"
            ));
        }
        session.ended.cancel();
        session.owner.changed.notify_one();
    }
}

impl Source for Session {
    fn queue(&self) -> &str {
        self.direct.queue()
    }

    fn tracing(&self) -> &Tracing {
        &self.rpc.tracing
    }

    fn settlement_deadline(&self) -> Option<Duration> {
        self.owner.settlement_deadline
    }

    fn channel(&self) -> Option<Channel> {
        Some(self.rpc.channel.clone())
    }

    fn settle(self: Arc<Self>, pending: Pending) {
        let too_late = self.update(|state| {
            if state.is_leaving() {
                return Some(pending);
            }
            state.settle(pending, self.direct.client().unsettled.token(), Instant::now());
            None
        });
        if let Some(pending) = too_late {
            Arc::clone(&self.direct).settle(pending);
        }
    }

    fn transact<'a>(
        &'a self,
        receipt: &'a str,
        request: proto::TransactRequest,
    ) -> BoxFuture<'a, Result<Vec<proto::PublishResponse>, Error>> {
        Box::pin(async move {
            self.state().begin_transaction(receipt);
            let result = self.direct.transact(receipt, request).await;
            self.state().end_transaction(receipt, &result);
            result
        })
    }

    fn extend(&self, request: proto::ExtendRequest) -> BoxFuture<'_, Result<proto::ExtendResponse, Error>> {
        self.direct.extend(request)
    }

    fn report_progress(&self, receipt: &str, progress: Bytes) {
        self.update(|state| state.report_progress(receipt, progress, Instant::now()));
    }

    fn release(&self, receipt: &str) {
        self.update(|state| state.release(receipt));
    }
}
