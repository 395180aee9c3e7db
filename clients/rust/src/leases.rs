//! Tracks the leases of one subscription, and extends each lease when half of its duration has passed.
//!
//! Only the monotonic clock is used, because the server's wall clock may differ from ours.
//!
//! Invariants:
//! - A lease is tracked from delivery until its message is settled (acked or nacked) or dropped, or until the
//!   Subscribe stream reports the lease as lost.
//! - Only the server declares a lease lost. A failed Extend call is retried.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::receipts::RECEIPTS_MAX;
use crate::rpc::Rpc;

/// The shortest lease that the server grants.
const LEASE_MIN: Duration = Duration::from_secs(1);

/// The leases of one subscription.
#[derive(Clone)]
pub(crate) struct LeaseTracker {
    table: Arc<Mutex<LeaseTable>>,
    /// Wakes the extension task when a new lease must be extended earlier than the planned wake-up.
    rescheduled: Arc<Notify>,
    /// Notified when the last lease is removed.
    emptied: Arc<Notify>,
}

#[derive(Default)]
struct LeaseTable {
    /// The duration requested in extensions: the configured duration, or the longest seen in a delivery.
    lease_duration: Duration,
    /// When the extension task wakes next. It then scans all leases. Keeping them sorted by time would be
    /// wasted work, because most messages are settled before the task wakes.
    next_check: Option<Instant>,
    by_id: BTreeMap<u64, Lease>,
    last_id: u64,
}

struct Lease {
    receipt: Arc<str>,
    /// When to extend it next; `None` after the server has rejected an extension.
    extend_at: Option<Instant>,
    /// When it expires unless it is extended.
    expires_at: Instant,
    lost: CancellationToken,
}

/// Keeps a lease tracked until dropped.
pub(crate) struct LeaseGuard {
    id: u64,
    leases: LeaseTracker,
    /// The lease's deadline at the time of delivery. Until that time, `is_expired` does not need to lock the
    /// table.
    expires_at: Instant,
    /// Signalled (by cancelling it) when the server reports the lease as lost.
    pub(crate) lost: CancellationToken,
}

impl LeaseTracker {
    /// `lease_duration` is the lease duration that the subscription requested, if any.
    pub(crate) fn new(lease_duration: Option<Duration>) -> Self {
        let table =
            LeaseTable { lease_duration: lease_duration.unwrap_or(LEASE_MIN), ..LeaseTable::default() };
        Self { table: Arc::new(Mutex::new(table)), rescheduled: Arc::default(), emptied: Arc::default() }
    }

    /// Tracks a lease with `remaining` time left. `None` assumes the table's `lease_duration`.
    pub(crate) fn track(&self, receipt: Arc<str>, remaining: Option<Duration>) -> LeaseGuard {
        let mut table = self.table();
        let remaining = remaining.unwrap_or(table.lease_duration);
        table.lease_duration = table.lease_duration.max(remaining);
        table.last_id += 1;
        let (id, lost) = (table.last_id, CancellationToken::new());
        let now = Instant::now();
        let (due, expires_at) = (now + remaining / 2, now + remaining);
        table.by_id.insert(id, Lease { receipt, extend_at: Some(due), expires_at, lost: lost.clone() });
        if table.next_check.is_none_or(|next| due < next) {
            table.next_check = Some(due);
            self.rescheduled.notify_one();
        }
        LeaseGuard { id, leases: self.clone(), expires_at, lost }
    }

    /// Whether no lease was ever tracked, because the queue is at-most-once or nothing was delivered.
    pub(crate) fn never_held_a_lease(&self) -> bool {
        self.table().last_id == 0
    }

    /// The receipts of the tracked leases, oldest first, up to the limit of a Subscribe request.
    pub(crate) fn receipts(&self) -> Vec<String> {
        self.table().by_id.values().take(RECEIPTS_MAX).map(|lease| lease.receipt.to_string()).collect()
    }

    /// Records that the server has reset every lease's deadline, as it does when a new stream resumes them.
    pub(crate) fn record_renewal(&self) {
        let mut table = self.table();
        let (now, lease_duration) = (Instant::now(), table.lease_duration);
        for id in table.ids() {
            table.record_extension(id, now, lease_duration);
        }
    }

    /// Removes the leases that the server has reported as lost.
    pub(crate) fn mark_lost(&self, receipts: &HashSet<&str>) {
        if receipts.is_empty() {
            return;
        }
        let mut table = self.table();
        // Cancel the newest first. The consumer runs concurrently, and could otherwise skip one lost message
        // and then receive a later one whose lease is lost too, but not yet marked.
        for id in table.ids().into_iter().rev() {
            if table.by_id.get(&id).is_some_and(|lease| receipts.contains(lease.receipt.as_ref())) {
                table.mark_lost(id);
            }
        }
        self.notify_if_empty(&table);
    }

    /// Marks every lease as lost, because the subscription has ended.
    pub(crate) fn mark_all_lost(&self) {
        let mut table = self.table();
        for id in table.ids().into_iter().rev() {
            table.mark_lost(id);
        }
        self.notify_if_empty(&table);
    }

    /// Waits until no lease is tracked. Supports only one waiter.
    pub(crate) async fn wait_until_empty(&self) {
        while !self.table().by_id.is_empty() {
            self.emptied.notified().await;
        }
    }

    /// Extends leases as they become due. Never returns.
    pub(crate) async fn run_extensions(self, rpc: Rpc, queue: String) {
        loop {
            let next_check = self.table().schedule_next_check();
            match next_check {
                None => self.rescheduled.notified().await,
                Some(due) => tokio::select! {
                    () = tokio::time::sleep_until(due) => self.extend_due_leases(&rpc, &queue).await,
                    () = self.rescheduled.notified() => {}
                },
            }
        }
    }

    /// Extends, in one call, the leases that are due within an eighth of the lease duration.
    async fn extend_due_leases(&self, rpc: &Rpc, queue: &str) {
        let started = Instant::now();
        let (lease_duration, due): (Duration, Vec<(u64, Arc<str>)>) = {
            let table = self.table();
            (table.lease_duration, table.leases_due_by(started + table.lease_duration / 8))
        };
        if due.is_empty() {
            return;
        }
        let receipts: Vec<&str> = due.iter().map(|(_, receipt)| receipt.as_ref()).collect();
        // The leases expire in half the lease duration, so a response after that would be useless.
        let result =
            rpc.with_deadline(lease_duration / 2).extend(queue, &receipts, Some(lease_duration)).await;
        let mut table = self.table();
        match result {
            Ok(failed) => {
                let failed: HashSet<&str> = failed.iter().map(|failed| failed.receipt.as_str()).collect();
                for (id, receipt) in due {
                    if failed.contains(receipt.as_ref()) {
                        table.record_rejection(id);
                    } else {
                        // The server counts from a slightly later moment, so this deadline is conservative.
                        table.record_extension(id, started, lease_duration);
                    }
                }
            }
            Err(error) => {
                tracing::warn!(queue, %error, count = due.len(), "cannot extend leases; retrying");
                for (id, _) in due {
                    table.postpone_extension(id, Instant::now() + lease_duration / 8);
                }
            }
        }
    }

    fn notify_if_empty(&self, table: &LeaseTable) {
        if table.by_id.is_empty() {
            self.emptied.notify_one();
        }
    }

    fn table(&self) -> MutexGuard<'_, LeaseTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl LeaseTable {
    fn schedule_next_check(&mut self) -> Option<Instant> {
        self.next_check = self.by_id.values().filter_map(|lease| lease.extend_at).min();
        self.next_check
    }

    /// The leases due by `time`, the most urgent first.
    fn leases_due_by(&self, time: Instant) -> Vec<(u64, Arc<str>)> {
        let mut due: Vec<_> =
            self.by_id.iter().filter(|(_, lease)| lease.extend_at.is_some_and(|due| due <= time)).collect();
        due.sort_by_key(|(_, lease)| lease.extend_at);
        due.into_iter().take(RECEIPTS_MAX).map(|(id, lease)| (*id, Arc::clone(&lease.receipt))).collect()
    }

    fn ids(&self) -> Vec<u64> {
        self.by_id.keys().copied().collect()
    }

    fn remove(&mut self, id: u64) -> Option<Lease> {
        self.by_id.remove(&id)
    }

    fn mark_lost(&mut self, id: u64) {
        if let Some(lease) = self.remove(id) {
            lease.lost.cancel();
        }
    }

    /// Records a rejected extension. The lease stays in the table until the stream reports it lost, together
    /// with the later messages of its ordering key.
    fn record_rejection(&mut self, id: u64) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.extend_at = None;
            lease.lost.cancel();
        }
    }

    /// Records that the lease now lasts for `lease_duration` from `start`.
    fn record_extension(&mut self, id: u64, start: Instant, lease_duration: Duration) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.expires_at = start + lease_duration;
        }
        self.postpone_extension(id, start + lease_duration / 2);
    }

    fn postpone_extension(&mut self, id: u64, until: Instant) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.extend_at = lease.extend_at.and(Some(until));
        }
    }
}

impl LeaseGuard {
    /// Whether the lease is lost or has expired.
    pub(crate) fn is_expired(&self) -> bool {
        let now = Instant::now();
        let has_expired =
            |table: &LeaseTable| table.by_id.get(&self.id).is_none_or(|lease| lease.expires_at <= now);
        self.lost.is_cancelled() || (self.expires_at <= now && has_expired(&self.leases.table()))
    }

    /// Whether the stream has reported the lease as lost, or the subscription has ended.
    pub(crate) fn is_reported_lost(&self) -> bool {
        self.lost.is_cancelled() && !self.leases.table().by_id.contains_key(&self.id)
    }

    /// Stops tracking the lease.
    pub(crate) fn release(&self) {
        let mut table = self.leases.table();
        if table.remove(self.id).is_some() {
            self.leases.notify_if_empty(&table);
        }
    }
}

impl Drop for LeaseGuard {
    fn drop(&mut self) {
        self.release();
    }
}

impl std::fmt::Debug for LeaseGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LeaseGuard").field(&self.id).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn due_receipts(leases: &LeaseTracker) -> Vec<String> {
        let table = leases.table();
        table
            .leases_due_by(Instant::now() + Duration::from_secs(600))
            .iter()
            .map(|(_, receipt)| receipt.to_string())
            .collect()
    }

    #[test]
    fn a_lease_is_due_at_half_its_time_and_removed_with_its_guard() {
        let leases = LeaseTracker::new(None);
        let start = Instant::now();
        let long = leases.track("long".into(), Some(Duration::from_secs(60)));
        let short = leases.track("short".into(), Some(Duration::from_secs(10)));
        assert_eq!(due_receipts(&leases), ["short", "long"]);
        assert_eq!(leases.receipts(), ["long", "short"]);
        let expected_range = start + Duration::from_secs(5)..=Instant::now() + Duration::from_secs(5);
        assert!(expected_range.contains(&leases.table().next_check.unwrap()));
        drop(short);
        assert_eq!(due_receipts(&leases), ["long"]);
        drop(long);
        assert!(leases.table().by_id.is_empty());
    }

    #[test]
    fn a_lost_lease_is_cancelled_and_a_late_extension_does_not_restore_it() {
        let leases = LeaseTracker::new(None);
        let a = leases.track("a".into(), Some(Duration::from_secs(10)));
        let b = leases.track("b".into(), Some(Duration::from_secs(10)));
        leases.table().postpone_extension(a.id, Instant::now() + Duration::from_secs(60));
        assert_eq!(due_receipts(&leases), ["b", "a"]);
        leases.mark_lost(&["a"].into());
        assert!(a.is_expired() && a.lost.is_cancelled());
        leases.table().record_extension(a.id, Instant::now(), Duration::from_secs(60));
        assert_eq!(due_receipts(&leases), ["b"]);
        assert!(!b.is_expired());
        b.release();
        assert!(due_receipts(&leases).is_empty() && !b.lost.is_cancelled(), "a settled lease is not lost");
    }

    #[test]
    fn a_lease_that_was_not_extended_in_time_is_expired() {
        let leases = LeaseTracker::new(None);
        let late = leases.track("late".into(), Some(Duration::ZERO));
        assert!(late.is_expired());
        leases.record_renewal();
        assert!(!late.is_expired(), "the server kept it");
    }

    #[test]
    fn extensions_use_the_requested_or_the_longest_seen_duration() {
        let leases = LeaseTracker::new(None);
        let _old = leases.track("old".into(), Some(Duration::from_millis(10)));
        assert_eq!(leases.table().lease_duration, LEASE_MIN);
        let _new = leases.track("new".into(), Some(Duration::from_secs(5)));
        let _old = leases.track("old".into(), Some(Duration::from_secs(3)));
        assert_eq!(leases.table().lease_duration, Duration::from_secs(5));
        assert_eq!(
            LeaseTracker::new(Some(Duration::from_secs(9))).table().lease_duration,
            Duration::from_secs(9)
        );
    }
}
