//! The messages that one subscription holds: its prefetch buffer and its leases, which it extends.
//!
//! Leases are timed by the monotonic clock, because the server's wall clock may differ from ours. The wall
//! clock only decides whether a delivery is stale, in which case its lease seems over from the start.
//!
//! Invariants:
//! - A lease is tracked from delivery until its message is settled (acked or nacked), dropped or lost.
//! - A buffered message is handed out only while its lease is believed to last. If the lease seems over, it
//!   waits for the server's verdict, because skipping it would let later messages of its key overtake it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::delivery::SourceQueue;
use crate::receipts::RECEIPTS_MAX;
use crate::settle::{AckHandle, Disposition, Settler};
use crate::{Delivery, Error, FailedReceipt, Nack, ReceiptFailure, proto};

/// The shortest and the longest lease that the server grants.
const LEASE_MIN: Duration = Duration::from_secs(1);
const LEASE_MAX: Duration = Duration::from_secs(12 * 3600);
/// The server's default for `max_in_flight`.
const IN_FLIGHT_DEFAULT: usize = 100;
/// How long a prefetched message may wait for a handler before it is returned for another worker.
const PREFETCH_WAIT_MAX: Duration = Duration::from_millis(50);

/// The buffer and the leases of one subscription.
pub(crate) struct LeaseTracker {
    pub(crate) source: Arc<SourceQueue>,
    auto_extend: bool,
    /// The `max_in_flight`. It also bounds the buffer of at-most-once messages, which no credit limits.
    capacity: usize,
    /// Whether the server may send leased messages beyond `capacity`.
    is_prefetching: bool,
    table: Mutex<LeaseTable>,
    /// Wakes `run_extensions` when a lease is due before `next_check`.
    rescheduled: Notify,
    /// Wakes `wait_for_room`.
    has_room: Notify,
    /// Wakes `run_returns`.
    has_arrivals: Notify,
}

#[derive(Default)]
struct LeaseTable {
    /// The duration requested in extensions: that of the latest delivery.
    lease_duration: Duration,
    /// When `run_extensions` scans the leases next. Keeping them sorted by time would be wasted work, because
    /// most messages are settled before then.
    next_check: Option<Instant>,
    by_id: BTreeMap<u64, Lease>,
    last_id: u64,
    /// The prefetched messages, each with the id of its lease. At-most-once messages have no lease.
    buffer: VecDeque<(u64, proto::Delivery)>,
    /// Whether the queue delivers at most once. `None` before the first delivery.
    is_at_most_once: Option<bool>,
    /// Whether new leased deliveries are ignored.
    is_stopped: bool,
    /// `Some` once the subscription has ended. It holds the error until the application has taken it.
    end: Option<Option<Error>>,
    /// The task that waits for the next delivery.
    waker: Option<Waker>,
}

struct Lease {
    receipt: String,
    sequence: u64,
    attempt: u32,
    holder: Holder,
    received_at: Instant,
    extend_at: Instant,
    /// One lease duration after the last successful renewal was sent.
    expires_at: Instant,
    lost: CancellationToken,
}

/// Who has a leased message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    Buffer,
    /// Code that reads a plain subscription. It may go on after the lease seems over.
    Application,
    /// A worker's handler, which is dropped when the lease seems over.
    Handler,
    /// An ack or nack is on its way. If it overtakes an extension, that one's failure is no loss.
    Settlement,
}

/// Keeps a lease tracked until dropped.
pub(crate) struct LeaseGuard {
    id: u64,
    leases: Arc<LeaseTracker>,
    /// Cancelled when the lease is lost or seems over.
    pub(crate) lost: CancellationToken,
}

impl LeaseTracker {
    pub(crate) fn new(source: SourceQueue, request: &proto::SubscribeRequest, auto_extend: bool) -> Self {
        let capacity = usize::try_from(request.max_in_flight).ok().filter(|messages| *messages > 0);
        let lease_duration = to_duration(request.lease_duration).unwrap_or(LEASE_MAX);
        Self {
            source: Arc::new(source),
            auto_extend,
            capacity: capacity.unwrap_or(IN_FLIGHT_DEFAULT),
            table: Mutex::new(LeaseTable { lease_duration, ..LeaseTable::default() }),
            rescheduled: Notify::new(),
            has_room: Notify::new(),
            is_prefetching: request.max_prefetch > 0,
            has_arrivals: Notify::new(),
        }
    }

    /// Buffers deliveries that just arrived, and tracks their leases.
    pub(crate) fn push(&self, deliveries: Vec<proto::Delivery>) {
        let mut table = self.table();
        let now = Instant::now();
        for delivery in deliveries {
            table.is_at_most_once = Some(delivery.receipt.is_empty());
            if table.is_stopped && !delivery.receipt.is_empty() {
                continue;
            }
            table.last_id += 1;
            let id = table.last_id;
            if !delivery.receipt.is_empty() {
                let duration = to_duration(delivery.lease_duration).unwrap_or(table.lease_duration);
                table.lease_duration = duration.max(LEASE_MIN);
                let remaining = to_duration(delivery.lease_remaining).unwrap_or(duration);
                let is_stale = is_stale(&delivery, remaining);
                let lease = Lease {
                    receipt: delivery.receipt.clone(),
                    sequence: delivery.sequence,
                    attempt: delivery.attempt,
                    holder: Holder::Buffer,
                    received_at: now,
                    extend_at: if is_stale { now } else { now + remaining / 3 },
                    expires_at: if is_stale { now } else { now + duration },
                    lost: CancellationToken::new(),
                };
                if table.next_check.is_none_or(|next| lease.extend_at < next) {
                    table.next_check = Some(lease.extend_at);
                    self.rescheduled.notify_one();
                }
                table.by_id.insert(id, lease);
            }
            table.buffer.push_back((id, delivery));
        }
        table.wake();
        self.has_arrivals.notify_one();
    }

    /// Whether the queue delivers at most once. `None` before the first delivery.
    pub(crate) fn is_at_most_once(&self) -> Option<bool> {
        self.table().is_at_most_once
    }

    /// Waits while the buffer is overfull with at-most-once messages.
    pub(crate) async fn wait_for_room(&self) {
        while self.is_at_most_once() == Some(true) && self.table().buffer.len() > self.capacity {
            self.has_room.notified().await;
        }
    }

    /// Returns the prefetched messages whenever one of them has waited too long. Never returns.
    pub(crate) async fn run_returns(&self) {
        loop {
            let next_check = if self.is_prefetching { self.return_overdue(Instant::now()) } else { None };
            match next_check {
                Some(at) => tokio::time::sleep_until(at).await,
                None => self.has_arrivals.notified().await,
            }
        }
    }

    /// Returns the buffered messages that no handler is free for, if the oldest is overdue. The result is the
    /// time of the next check, if any message is left.
    fn return_overdue(&self, now: Instant) -> Option<Instant> {
        let table = &mut *self.table();
        let due = table.by_id.get(&table.buffer.front()?.0)?.received_at + PREFETCH_WAIT_MAX;
        if now < due {
            return Some(due);
        }
        let running = table.by_id.values().filter(|lease| lease.holder == Holder::Handler).count();
        let kept = self.capacity.saturating_sub(running).min(table.buffer.len());
        for (id, _) in table.buffer.drain(kept..) {
            if let Some(lease) = table.by_id.remove(&id) {
                self.nack(&lease, Nack::unstarted());
            }
        }
        Some(now + PREFETCH_WAIT_MAX)
    }

    /// Hands the next buffered message to `holder`, or else the error that ended the subscription.
    pub(crate) fn poll_next(
        self: &Arc<Self>,
        cx: &Context<'_>,
        holder: Holder,
    ) -> Poll<Option<Result<Delivery, Error>>> {
        let table = &mut *self.table();
        let next_lease = table.buffer.front().and_then(|(id, _)| table.by_id.get(id));
        let seems_over =
            next_lease.is_some_and(|lease| self.auto_extend && lease.expires_at <= Instant::now());
        if !seems_over && let Some((id, delivery)) = table.buffer.pop_front() {
            if table.buffer.len() == self.capacity {
                self.has_room.notify_one();
            }
            let guard = table.by_id.get_mut(&id).map(|lease| {
                lease.holder = holder;
                LeaseGuard { id, leases: Arc::clone(self), lost: lease.lost.clone() }
            });
            return Poll::Ready(Some(Ok(Delivery::new(Arc::clone(&self.source), delivery, guard))));
        }
        table.waker = Some(cx.waker().clone());
        table.end.as_mut().map_or(Poll::Pending, |error| Poll::Ready(error.take().map(Err)))
    }

    /// Gives up the buffered leases, and ignores later ones. At-most-once messages are still buffered.
    pub(crate) fn stop(&self) {
        let mut table = self.table();
        table.is_stopped = true;
        table.remove_where(|lease| lease.holder == Holder::Buffer);
    }

    /// Makes `error` the subscription's last item, unless it has one.
    pub(crate) fn end(&self, error: Error) {
        self.lose_all();
        let mut table = self.table();
        table.end.get_or_insert(Some(error));
        table.wake();
    }

    /// The receipts of the tracked leases, oldest first, up to the limit of a request.
    pub(crate) fn receipts(&self) -> Vec<String> {
        self.table().receipts()
    }

    /// Records that a resume, sent at `sent_at`, has renewed all leases.
    pub(crate) fn record_resume(&self, sent_at: Instant) {
        let mut table = self.table();
        let until = sent_at + table.lease_duration;
        table.renew(u64::MAX, until);
    }

    /// Makes every lease due for an extension.
    pub(crate) fn extend_now(&self) {
        let now = Instant::now();
        self.table().by_id.values_mut().for_each(|lease| lease.extend_at = now);
        self.rescheduled.notify_one();
    }

    /// Removes the leases that the server has reported as lost.
    pub(crate) fn lose(&self, lost: &[FailedReceipt]) {
        if lost.is_empty() {
            return;
        }
        let reasons: HashMap<_, _> = lost.iter().map(|lost| (&lost.receipt, lost.reason)).collect();
        self.table().remove_where(|lease| {
            let reason = reasons.get(&lease.receipt);
            let was_counted = matches!(reason, Some(ReceiptFailure::Expired | ReceiptFailure::TimedOut));
            if was_counted && lease.holder == Holder::Buffer {
                // Refunds the attempt.
                self.nack(lease, Nack::unstarted());
            }
            reason.is_some()
        });
    }

    pub(crate) fn lose_all(&self) {
        self.table().remove_where(|_| true);
    }

    /// Nacks the messages that the application holds, so that one which makes it panic uses up its attempts.
    pub(crate) fn nack_after_panic(&self, ids: impl std::ops::RangeBounds<u64>) {
        for (_, lease) in self.table().by_id.range_mut(ids) {
            if lease.holder == Holder::Application {
                lease.holder = Holder::Settlement;
                self.nack(lease, Nack { reason: "the consumer panicked".to_owned(), ..Nack::new() });
            }
        }
    }

    fn nack(&self, lease: &Lease, nack: Nack) {
        let &Lease { sequence, attempt, .. } = lease;
        let delivery =
            proto::Delivery { receipt: lease.receipt.clone(), sequence, attempt, ..Default::default() };
        let (handle, _) = AckHandle::new(delivery, None);
        self.source.settler.settle_later(Disposition::Nack(nack), handle);
    }

    /// Extends all leases whenever one has run for a third of its duration, and cancels those that nothing
    /// has renewed for a whole one. A call that hangs holds up neither. Never returns.
    pub(crate) async fn run_extensions(&self) {
        if !self.auto_extend {
            return std::future::pending().await;
        }
        let mut calls = FuturesUnordered::new();
        loop {
            let next_check = {
                let mut table = self.table();
                let now = Instant::now();
                let has_dropped_a_handler = table.expire(now);
                if has_dropped_a_handler {
                    // A retry of these calls would restore a lease that nobody works on.
                    calls.clear();
                }
                if table.by_id.values().any(|lease| has_dropped_a_handler || lease.extend_at <= now) {
                    let duration = table.lease_duration;
                    table.by_id.values_mut().for_each(|lease| lease.extend_at = now + duration / 3);
                    calls.push(self.extend(table.receipts(), table.last_id, duration));
                }
                let times = table.by_id.values().flat_map(|lease| [lease.extend_at, lease.expires_at]);
                table.next_check = times.filter(|time| *time > now).min();
                table.next_check.unwrap_or(now + LEASE_MAX)
            };
            tokio::select! {
                Some(()) = calls.next() => {}
                () = tokio::time::sleep_until(next_check) => {}
                () = self.rescheduled.notified() => {}
            }
        }
    }

    /// Extends the leases up to `last_id`, which have these `receipts`.
    async fn extend(&self, receipts: Vec<String>, last_id: u64, duration: Duration) {
        let queue = &self.source.queue;
        let sent_at = Instant::now();
        match self.source.client.rpc.with_deadline(duration).extend(queue, &receipts, Some(duration)).await {
            Ok(failed) => {
                self.lose(&failed);
                // The server counts from a slightly later moment, so this deadline is conservative.
                self.table().renew(last_id, sent_at + duration);
            }
            Err(error) => tracing::warn!(queue, %error, count = receipts.len(), "cannot extend leases"),
        }
    }

    fn table(&self) -> MutexGuard<'_, LeaseTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for LeaseTracker {
    fn drop(&mut self) {
        let count = self.table().buffer.iter().filter(|(_, delivery)| delivery.receipt.is_empty()).count();
        if count > 0 {
            let queue = &self.source.queue;
            crate::unsent::warn(&format!(
                "the subscription to queue {queue:?} has ended, and discards {count} at-most-once messages"
            ));
        }
    }
}

impl LeaseTable {
    fn receipts(&self) -> Vec<String> {
        self.by_id.values().take(RECEIPTS_MAX).map(|lease| lease.receipt.clone()).collect()
    }

    fn renew(&mut self, last_id: u64, until: Instant) {
        for (_, lease) in self.by_id.range_mut(..=last_id) {
            lease.expires_at = lease.expires_at.max(until);
        }
        self.wake();
    }

    /// Cancels the work on leases that seem over. Returns whether a handler was among it. The other leases
    /// stay tracked, because a late extension still counts.
    fn expire(&mut self, now: Instant) -> bool {
        let count = self.by_id.len();
        self.remove_where(|lease| {
            if lease.expires_at <= now && lease.holder == Holder::Application {
                lease.lost.cancel();
            }
            lease.expires_at <= now && lease.holder == Holder::Handler
        });
        self.by_id.len() < count
    }

    /// Removes lost leases: cancels the work on them, or takes them out of the buffer.
    fn remove_where(&mut self, is_lost: impl Fn(&Lease) -> bool) {
        self.by_id.retain(|_, lease| {
            let is_lost = is_lost(lease);
            if is_lost && lease.holder != Holder::Settlement {
                lease.lost.cancel();
            }
            !is_lost
        });
        self.buffer.retain(|(id, delivery)| delivery.receipt.is_empty() || self.by_id.contains_key(id));
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl LeaseGuard {
    /// Records that the message is being acked or nacked.
    pub(crate) fn start_settling(&self) {
        if let Some(lease) = self.leases.table().by_id.get_mut(&self.id) {
            lease.holder = Holder::Settlement;
        }
    }

    /// The settler for repeating a settlement, unless the lease is over or the subscription is stopping.
    pub(crate) fn settler_for_retry(&self) -> Option<Settler> {
        let table = self.leases.table();
        let lasts = table.by_id.get(&self.id).is_some_and(|lease| lease.expires_at > Instant::now());
        (lasts && !table.is_stopped).then(|| self.leases.source.settler.clone())
    }

    /// Stops tracking the lease.
    pub(crate) fn release(&self) {
        self.leases.table().by_id.remove(&self.id);
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.leases.nack_after_panic(self.id..=self.id);
        }
        self.release();
    }
}

/// Whether less than half of `remaining` is left by our wall clock. The delivery may then have waited in a
/// socket buffer while the process was frozen, and another consumer may have its message.
#[expect(clippy::disallowed_methods, reason = "only the wall clock compares with the server's")]
fn is_stale(delivery: &proto::Delivery, remaining: Duration) -> bool {
    let expires_at = delivery.lease_expires_at.and_then(|time| SystemTime::try_from(time).ok());
    expires_at.is_some_and(|time| time < SystemTime::now() + remaining / 2)
}

fn to_duration(duration: Option<prost_types::Duration>) -> Option<Duration> {
    Some(Duration::try_from(duration?).ok()?.min(LEASE_MAX))
}
