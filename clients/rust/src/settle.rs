//! Batches settlements, that is, acks and nacks. Each queue has a task that keeps one batch in flight while
//! the next batch fills.
//!
//! Invariants:
//! - A flush completes only after all settlements queued before it.
//! - The client keeps extending a lease until the response to its settlement arrives.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::task::AtomicWaker;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::leases::LeaseGuard;
use crate::receipts::RECEIPTS_MAX;
use crate::rpc::Rpc;
use crate::spans::{MessageTrace, Span};
use crate::{Error, FailedReceipt, Nack, spans};

/// The receipt, lease and trace that are needed to settle one delivery. The handle is shared, so a worker can
/// settle after the handler has consumed the `Delivery`, and a pending settlement keeps the lease extended.
#[derive(Debug)]
pub(crate) struct AckHandle {
    pub(crate) receipt: Arc<str>,
    pub(crate) trace: MessageTrace,
    lease: Option<LeaseGuard>,
    settled: AtomicBool,
    /// Whether settling this message must close the [`DeliveryGate`].
    pub(crate) is_redelivery_or_last_attempt: bool,
    /// Cancelled when work on the message should stop.
    pub(crate) lost: CancellationToken,
}

impl AckHandle {
    pub(crate) fn new(
        receipt: Arc<str>,
        trace: MessageTrace,
        lease: Option<LeaseGuard>,
        is_redelivery_or_last_attempt: bool,
    ) -> Self {
        let lost = lease.as_ref().map_or_else(CancellationToken::new, |lease| lease.lost.clone());
        Self { receipt, trace, lease, settled: AtomicBool::new(false), is_redelivery_or_last_attempt, lost }
    }

    pub(crate) fn mark_settled(&self) {
        self.settled.store(true, Ordering::Release);
    }

    /// Whether the lease is lost or has expired.
    pub(crate) fn is_expired(&self) -> bool {
        self.lease.as_ref().is_some_and(LeaseGuard::is_expired)
    }

    /// Whether the Subscribe stream has reported the lease as lost.
    pub(crate) fn is_reported_lost(&self) -> bool {
        self.lease.as_ref().is_some_and(LeaseGuard::is_reported_lost)
    }

    /// Whether the application has settled the message.
    pub(crate) fn is_settled(&self) -> bool {
        self.settled.load(Ordering::Acquire)
    }

    /// Stops extending the lease.
    pub(crate) fn release(&self) {
        if let Some(lease) = &self.lease {
            lease.release();
        }
    }
}

/// A queue name and a call deadline. Clients with different deadlines must not share a batch.
type TaskKey = (String, Duration);

/// The batching tasks of a client and its clones.
#[derive(Clone, Default)]
pub(crate) struct SettlerRegistry {
    tasks: Arc<Mutex<HashMap<TaskKey, mpsc::WeakUnboundedSender<Command>>>>,
    /// Tracks the settlements that have no response yet.
    pub(crate) pending: TaskTracker,
}

/// A handle to one queue's batching task, which runs as long as any handle exists.
///
/// The channel is unbounded, but each delivery passes through it at most once, and each subscription's
/// `max_in_flight` bounds the number of deliveries.
#[derive(Clone)]
pub(crate) struct Settler {
    queue: Arc<str>,
    commands: mpsc::UnboundedSender<Command>,
    pending: TaskTracker,
    /// Holds back deliveries while the settlement of a redelivery or a last attempt is pending. Each
    /// subscription has its own gate, although subscriptions to one queue share the batching task.
    pub(crate) gate: Arc<DeliveryGate>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    Ack,
    Nack(Nack),
}

impl Disposition {
    fn name(&self) -> &'static str {
        match self {
            Self::Ack => "ack",
            Self::Nack(_) => "nack",
        }
    }
}

enum Command {
    Settle { disposition: Disposition, entry: QueuedSettlement },
    Flush(oneshot::Sender<()>),
}

struct QueuedSettlement {
    /// Keeps the lease extended until the response arrives.
    handle: Arc<AckHandle>,
    span: Span,
    /// Registers the settlement as pending. `Client::close` waits until this token is dropped.
    _pending: TaskTrackerToken,
    _gate_guard: Option<GateGuard>,
    result_sender: Option<oneshot::Sender<Result<(), Error>>>,
}

/// A pending ack or nack. It is sent whether or not this is awaited.
///
/// Awaiting is cancel safe. It fails with [`Error::Receipt`] if the server rejected the receipt, or with the
/// errors of any call. If the settlement did not take effect, the message is redelivered when its lease
/// expires.
#[must_use = "await it to learn whether the message was settled, or use `ack_later` or `nack_later`"]
#[derive(Debug)]
pub struct Settlement {
    result: Option<oneshot::Receiver<Result<(), Error>>>,
}

impl SettlerRegistry {
    /// A handle to the task for `queue`, which is spawned if it is not running.
    pub(crate) fn settler_for(&self, rpc: &Rpc, queue: &str) -> Settler {
        let settler = |commands| Settler {
            queue: queue.into(),
            commands,
            pending: self.pending.clone(),
            gate: Arc::default(),
        };
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (queue.to_owned(), rpc.deadline);
        if let Some(commands) = tasks.get(&key).and_then(mpsc::WeakUnboundedSender::upgrade) {
            return settler(commands);
        }
        tasks.retain(|_, commands| commands.strong_count() > 0);
        let (commands, inbox) = mpsc::unbounded_channel();
        tasks.insert(key, commands.downgrade());
        // The task ends once every handle is dropped and all settlements have completed.
        tokio::spawn(run_batching_task(rpc.clone(), queue.to_owned(), inbox));
        settler(commands)
    }
}

impl Settler {
    pub(crate) fn settle(&self, disposition: Disposition, handle: Arc<AckHandle>) -> Settlement {
        if handle.receipt.is_empty() {
            return Settlement { result: None };
        }
        let (result_sender, result) = oneshot::channel();
        self.enqueue(disposition, handle, Some(result_sender));
        Settlement { result: Some(result) }
    }

    pub(crate) fn settle_later(&self, disposition: Disposition, handle: Arc<AckHandle>) {
        if !handle.receipt.is_empty() {
            self.enqueue(disposition, handle, None);
        }
    }

    /// Waits until all settlements queued so far have completed.
    pub(crate) async fn flush(&self) {
        let (result_sender, result) = oneshot::channel();
        let _ = self.commands.send(Command::Flush(result_sender));
        let _ = result.await;
    }

    fn enqueue(
        &self,
        disposition: Disposition,
        handle: Arc<AckHandle>,
        result_sender: Option<oneshot::Sender<Result<(), Error>>>,
    ) {
        let span = spans::start_settle(disposition.name(), &self.queue, &handle.trace);
        let gate_guard = handle.is_redelivery_or_last_attempt.then(|| self.gate.close());
        let entry = QueuedSettlement {
            handle,
            span,
            _pending: self.pending.token(),
            _gate_guard: gate_guard,
            result_sender,
        };
        // Fails only if the runtime is shutting down, which the `Settlement` then reports.
        let _ = self.commands.send(Command::Settle { disposition, entry });
    }
}

impl Future for Settlement {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(result) = &mut self.result else { return Poll::Ready(Ok(())) };
        let result = ready!(Pin::new(result).poll(cx));
        self.result = None;
        Poll::Ready(result.unwrap_or_else(|_| {
            Err(Error::unavailable("the runtime stopped before the settlement was sent"))
        }))
    }
}

/// The batching task of one queue. Acks share a call, and so do nacks with equal options.
async fn run_batching_task(rpc: Rpc, queue: String, mut inbox: mpsc::UnboundedReceiver<Command>) {
    let mut commands = Vec::new();
    while inbox.recv_many(&mut commands, RECEIPTS_MAX).await > 0 {
        let mut groups: Vec<(Disposition, Vec<QueuedSettlement>)> = Vec::new();
        let mut flushes = Vec::new();
        for command in commands.drain(..) {
            match command {
                Command::Flush(result_sender) => flushes.push(result_sender),
                Command::Settle { disposition, entry } => {
                    match groups.iter_mut().find(|(group_disposition, _)| *group_disposition == disposition) {
                        Some((_, entries)) => entries.push(entry),
                        None => groups.push((disposition, vec![entry])),
                    }
                }
            }
        }
        join_all(
            groups.into_iter().map(|(disposition, entries)| send_batch(&rpc, &queue, disposition, entries)),
        )
        .await;
        for result_sender in flushes {
            let _ = result_sender.send(());
        }
    }
}

/// Sends one batch, and reports each receipt's result to its `Settlement`.
async fn send_batch(rpc: &Rpc, queue: &str, disposition: Disposition, entries: Vec<QueuedSettlement>) {
    let receipts: Vec<&str> = entries.iter().map(|entry| entry.handle.receipt.as_ref()).collect();
    let call = async {
        match disposition {
            Disposition::Ack => rpc.ack(queue, &receipts).await,
            Disposition::Nack(options) => rpc.nack(queue, &receipts, &options).await,
        }
    };
    // The call belongs to the trace of its first receipt.
    let Some(first) = entries.first() else { return };
    let result = first.span.instrument(call).await;
    if let Err(error) = &result {
        tracing::warn!(queue, %error, count = receipts.len(), "cannot ack or nack messages");
    }
    let failed: HashMap<String, _> = result
        .as_ref()
        .map(|failed| {
            failed.iter().map(|FailedReceipt { receipt, reason }| (receipt.clone(), *reason)).collect()
        })
        .unwrap_or_default();
    for entry in entries {
        entry.handle.release();
        let result = match &result {
            Err(error) => Err(error.clone()),
            Ok(_) => match failed.get(entry.handle.receipt.as_ref()) {
                None => Ok(()),
                Some(reason) => {
                    Err(Error::Receipt { receipt: entry.handle.receipt.to_string(), reason: *reason })
                }
            },
        };
        entry.span.end(&result);
        if let Some(result_sender) = entry.result_sender {
            let _ = result_sender.send(result);
        }
    }
}

/// Holds back a subscription's next message while the settlement of a redelivery or a last attempt is
/// pending.
///
/// Suppose that the process handles message A, and then crashes on message B before it has sent the ack for
/// A. Message A then uses up an attempt although it succeeded. Both messages are redelivered together, so
/// without the gate this would repeat until A is dead-lettered.
#[derive(Default)]
pub(crate) struct DeliveryGate {
    guard_count: AtomicUsize,
    waker: AtomicWaker,
}

/// Keeps the gate closed until dropped.
pub(crate) struct GateGuard(Arc<DeliveryGate>);

impl DeliveryGate {
    pub(crate) fn close(self: &Arc<Self>) -> GateGuard {
        self.guard_count.fetch_add(1, Ordering::SeqCst);
        GateGuard(Arc::clone(self))
    }

    /// Ready while no guard exists.
    pub(crate) fn poll_open(&self, cx: &mut Context<'_>) -> Poll<()> {
        let is_open = || self.guard_count.load(Ordering::SeqCst) == 0;
        if is_open() {
            return Poll::Ready(());
        }
        self.waker.register(cx.waker());
        if is_open() { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for GateGuard {
    fn drop(&mut self) {
        self.0.guard_count.fetch_sub(1, Ordering::SeqCst);
        self.0.waker.wake();
    }
}
