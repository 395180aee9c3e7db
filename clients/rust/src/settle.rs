//! Batches settlements, that is, acks and nacks. Each queue has a task that keeps one batch in flight while
//! the next batch fills.
//!
//! Invariants:
//! - A flush completes only after all settlements queued before it.
//! - The client keeps extending a lease until the response to its settlement arrives.
//! - A settlement that cannot reach the server is repeated while its subscription's lease lasts, because
//!   giving up would run the job twice.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::leases::LeaseGuard;
use crate::receipts::RECEIPTS_MAX;
use crate::rpc::Rpc;
use crate::spans::{MessageTrace, Span};
use crate::unsent::{self, ReportOnDrop, Unsent};
use crate::{Error, FailedReceipt, Message, Nack, proto, spans};

/// The least time that a batch gets, however long it has waited for the one before it.
const BATCH_DEADLINE_MIN: Duration = Duration::from_secs(2);
/// The pause before a settlement is repeated, in case its deadline is very short.
const REPEAT_DELAY: Duration = Duration::from_millis(100);

/// The receipt, lease and trace that are needed to settle one delivery. The handle is shared, so a worker can
/// settle after the handler has consumed the `Delivery`, and a pending settlement keeps the lease extended.
pub(crate) struct AckHandle {
    pub(crate) receipt: String,
    pub(crate) sequence: u64,
    pub(crate) attempt: u32,
    pub(crate) trace: MessageTrace,
    lease: Option<LeaseGuard>,
    settled: AtomicBool,
    /// Cancelled when work on the message should stop.
    pub(crate) lost: CancellationToken,
}

impl AckHandle {
    /// Splits a delivery into its handle and its message.
    pub(crate) fn new(delivery: proto::Delivery, lease: Option<LeaseGuard>) -> (Arc<Self>, Message) {
        let proto::Delivery { receipt, sequence, attempt, message, .. } = delivery;
        let message: Message = message.unwrap_or_default().into();
        let trace = MessageTrace::new(sequence, &message.attributes);
        let lost = lease.as_ref().map_or_else(CancellationToken::new, |lease| lease.lost.clone());
        let settled = AtomicBool::new(false);
        (Arc::new(Self { receipt, sequence, attempt, trace, lease, settled, lost }), message)
    }

    /// Logs a warning about the message, or prints it to stderr if no `tracing` subscriber is installed.
    pub(crate) fn warn(&self, queue: &str, message: &str) {
        let Self { sequence, attempt, .. } = *self;
        if unsent::has_subscriber() {
            tracing::warn!(queue, sequence, attempt, "{message}");
        } else {
            unsent::print(&format!("queue {queue}, message {sequence}, attempt {attempt}: {message}"));
        }
    }

    /// Records that a settlement is on its way. From then on, losing the lease cancels nothing.
    pub(crate) fn start_settling(&self) {
        if let Some(lease) = &self.lease {
            lease.start_settling();
        }
    }

    pub(crate) fn mark_settled(&self) {
        self.settled.store(true, Ordering::Release);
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

impl std::fmt::Debug for AckHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AckHandle").field("receipt", &self.receipt).finish_non_exhaustive()
    }
}

/// A queue name, a call deadline, and whether that is absolute. Clients with different deadlines must not
/// share a batch.
type TaskKey = (String, Duration, bool);

struct Task {
    commands: mpsc::WeakUnboundedSender<Command>,
    unsent: Unsent,
}

/// The batching tasks of a client and its clones.
#[derive(Clone, Default)]
pub(crate) struct SettlerRegistry {
    tasks: Arc<Mutex<HashMap<TaskKey, Task>>>,
    /// Tracks the settlements that have no response yet.
    pub(crate) pending: TaskTracker,
}

/// A handle to one queue's batching task, which runs as long as any handle exists.
///
/// The channel is unbounded, but each delivery is in it at most once, and each subscription's
/// `max_in_flight` bounds the number of deliveries.
#[derive(Clone)]
pub(crate) struct Settler {
    queue: Arc<str>,
    commands: mpsc::UnboundedSender<Command>,
    unsent: Unsent,
    pending: TaskTracker,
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
    queued_at: Instant,
    /// Registers the settlement as pending. `Client::close` waits until this token is dropped.
    _pending: TaskTrackerToken,
    result_sender: Option<oneshot::Sender<Result<(), Error>>>,
}

/// A pending ack or nack. It is sent whether or not this is awaited.
///
/// Awaiting is cancel safe. It fails with [`Error::Receipt`] if the server rejected the receipt, or with the
/// errors of any call. If the settlement did not take effect, the message is redelivered when its lease
/// expires. A failure that nobody awaits is logged.
#[must_use = "await it to learn whether the message was settled, or use `ack_later` or `nack_later`"]
#[derive(Debug)]
pub struct Settlement {
    result: Option<oneshot::Receiver<Result<(), Error>>>,
}

impl SettlerRegistry {
    /// A handle to the task for `queue`, which is spawned if it is not running.
    pub(crate) fn settler_for(&self, rpc: &Rpc, queue: &str) -> Settler {
        let settler = |commands, unsent| Settler {
            queue: queue.into(),
            commands,
            unsent,
            pending: self.pending.clone(),
        };
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (queue.to_owned(), rpc.deadline, rpc.is_deadline_absolute);
        if let Some(task) = tasks.get(&key)
            && let Some(commands) = task.commands.upgrade()
        {
            return settler(commands, task.unsent.clone());
        }
        tasks.retain(|_, task| task.commands.strong_count() > 0);
        let (commands, inbox) = mpsc::unbounded_channel();
        let unsent = Unsent::default();
        tasks.insert(key, Task { commands: commands.downgrade(), unsent: unsent.clone() });
        let report = unsent.report_on_drop(format!(
            "unconfirmed acks and nacks for queue {queue}, whose messages may be redelivered"
        ));
        // The task ends once every handle is dropped and all settlements have completed.
        tokio::spawn(run_batching_task(rpc.clone(), queue.to_owned(), inbox, report));
        settler(commands, unsent)
    }
}

impl Settler {
    pub(crate) fn settle(&self, disposition: Disposition, handle: Arc<AckHandle>) -> Settlement {
        if handle.receipt.is_empty() {
            return Settlement::done();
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
        handle.start_settling();
        let queued_at = Instant::now();
        let _pending = self.pending.token();
        let entry = QueuedSettlement { handle, span, queued_at, _pending, result_sender };
        self.unsent.add();
        // Fails only if the runtime is shutting down, which the `Settlement` then reports.
        let _ = self.commands.send(Command::Settle { disposition, entry });
    }
}

impl Settlement {
    /// A settlement that has nothing to send.
    pub(crate) fn done() -> Self {
        Self { result: None }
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
async fn run_batching_task(
    rpc: Rpc,
    queue: String,
    mut inbox: mpsc::UnboundedReceiver<Command>,
    report: ReportOnDrop,
) {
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
            groups.into_iter().map(|(disposition, entries)| {
                send_batch(&rpc, &queue, disposition, entries, report.unsent())
            }),
        )
        .await;
        for result_sender in flushes {
            let _ = result_sender.send(());
        }
    }
}

/// Sends one batch, and reports each receipt's result to its `Settlement`.
async fn send_batch(
    rpc: &Rpc,
    queue: &str,
    disposition: Disposition,
    entries: Vec<QueuedSettlement>,
    unsent: &Unsent,
) {
    // Otherwise, in an outage, a settlement would wait for its own deadline and that of the batch before it.
    let waited = entries.last().map(|entry| entry.queued_at.elapsed()).unwrap_or_default();
    let deadline = rpc.deadline.saturating_sub(waited).max(BATCH_DEADLINE_MIN).min(rpc.deadline);
    let rpc = rpc.with_adjusted_deadline(deadline);
    let receipts: Vec<&str> = entries.iter().map(|entry| entry.handle.receipt.as_str()).collect();
    let call = async {
        match &disposition {
            Disposition::Ack => rpc.ack(queue, &receipts).await,
            Disposition::Nack(options) => rpc.nack(queue, &receipts, options).await,
        }
    };
    // The call belongs to the trace of its first receipt.
    let Some(first) = entries.first() else { return };
    let result = first.span.instrument(call).await;
    unsent.complete(entries.len());
    let failed: HashMap<String, _> = result
        .as_ref()
        .map(|failed| {
            failed.iter().map(|FailedReceipt { receipt, reason }| (receipt.clone(), *reason)).collect()
        })
        .unwrap_or_default();
    let is_outage =
        matches!(result, Err(Error::Unavailable(_) | Error::DeadlineExceeded(_) | Error::Connect { .. }))
            || result.as_ref().is_err_and(|error| rpc.channel.awaits_renewal(error));
    for entry in entries {
        match entry.handle.lease.as_ref().filter(|_| is_outage).and_then(LeaseGuard::settler_for_retry) {
            Some(settler) => settler.settle_later(disposition.clone(), Arc::clone(&entry.handle)),
            None => entry.handle.release(),
        }
        let result = match &result {
            Err(error) => Err(error.clone()),
            Ok(_) => match failed.get(&entry.handle.receipt) {
                None => Ok(()),
                Some(reason) => {
                    Err(Error::Receipt { receipt: entry.handle.receipt.clone(), reason: *reason })
                }
            },
        };
        entry.span.end(&result);
        let unreported = match entry.result_sender {
            Some(result_sender) => result_sender.send(result).err(),
            None => Some(result),
        };
        // An unstarted message may well have gone to another consumer already.
        let is_unstarted = matches!(disposition, Disposition::Nack(Nack { unstarted: true, .. }));
        if let (Some(Err(error)), false) = (unreported, is_unstarted) {
            entry.handle.warn(queue, &format!("the {} failed: {error}", disposition.name()));
        }
    }
    if is_outage {
        rpc.sleep(REPEAT_DELAY).await;
    }
}
