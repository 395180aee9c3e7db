//! Checks that unsettled leases last as long as requested, by the monotonic clock, however the wall clock
//! jumps.
//!
//! The server's clock may run up to 10 % fast or slow, so that is the tolerance.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bbq_broker::{BrokerError, Delivery, Settlement};
use bbq_harness::workload::link::Link as _;
use bbq_harness::workload::queues::name;
use bbq_types::{QueueName, QueueSettings};
use rand::RngExt as _;
use tokio::time::Instant;

use super::clients::{Client, consumer_options};

/// Slack for timers and the server's clock, which both round to milliseconds.
const SLACK: Duration = Duration::from_millis(10);

/// The interval in which a set of leases must expire.
struct Expiry {
    earliest: Instant,
    latest: Instant,
}

impl Expiry {
    /// For leases of `lease_ms` that were granted between `before` and now.
    fn of(lease_ms: u64, before: Instant) -> Self {
        let lease = Duration::from_millis(lease_ms);
        Self { earliest: before + lease * 10 / 11, latest: Instant::now() + lease * 10 / 9 }
    }
}

impl Client {
    /// Repeatedly leases messages from a private queue and checks when the leases expire.
    pub(super) async fn check_leases(self) {
        loop {
            self.sleep_up_to(300).await;
            let queue = name(&format!("held-{}", self.shared.workload.number()));
            // A failed call says nothing about leases, and a stopped broker is detected elsewhere.
            let _ = self.check_one_round(&queue).await;
            let _ = self.handle.delete(queue).await;
        }
    }

    async fn check_one_round(&self, queue: &QueueName) -> Result<(), BrokerError> {
        self.handle.create(queue.clone(), QueueSettings::default()).await?;
        let count = self.draw(|rng| rng.random_range(1..5));
        self.handle.publish(queue.clone(), self.untracked_messages(count)).await?;
        let lease_ms = self.random_lease_ms();
        let before = Instant::now();
        let deadline = tokio::time::sleep(Duration::from_secs(1));
        let (deliveries, handout) =
            self.handle.receive(queue.clone(), consumer_options(count, lease_ms), deadline).await?;
        handout.keep();
        let mut expiry = Expiry::of(lease_ms, before);
        if self.draw(|rng| rng.random_bool(0.5)) {
            self.sleep_up_to(lease_ms * 3 / 2).await;
            expiry = self.extend_all(queue, &deliveries).await?;
        }
        tokio::time::sleep_until(expiry.earliest - SLACK).await;
        let held = self.leased(queue).await?;
        // If the response came late, the leases may have expired legitimately.
        if held != deliveries.len() as u64 && Instant::now() + SLACK / 2 < expiry.earliest {
            let of = deliveries.len();
            self.report_violation(format!(
                "only {held} of {of} leases in {queue} lasted their {lease_ms} ms"
            ));
        }
        tokio::time::sleep_until(expiry.latest + SLACK).await;
        let held = self.leased(queue).await?;
        if held > 0 {
            self.report_violation(format!("{held} leases in {queue} outlasted their {lease_ms} ms"));
        }
        self.shared.leases_checked.fetch_add(deliveries.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Extends the leases and returns their new expiry. That restores the ones that have expired.
    async fn extend_all(&self, queue: &QueueName, deliveries: &[Delivery]) -> Result<Expiry, BrokerError> {
        let longer = self.random_lease_ms();
        let before = Instant::now();
        let receipts = deliveries.iter().map(|delivery| Ok(delivery.receipt)).collect();
        let settlement = Settlement::Extend(Some(bbq_types::Millis(longer)));
        let rejected = self.handle.settle(queue.clone(), receipts, settlement).await?;
        if !rejected.is_empty() {
            self.report_violation(format!("nobody else uses {queue}, but extensions failed: {rejected:?}"));
        }
        Ok(Expiry::of(longer, before))
    }

    /// A lease duration in milliseconds. Mostly short, because most incarnations are.
    fn random_lease_ms(&self) -> u64 {
        self.draw(|rng| {
            let max = 200 << rng.random_range(0..5);
            rng.random_range(100..max)
        })
    }

    async fn leased(&self, queue: &QueueName) -> Result<u64, BrokerError> {
        Ok(self.handle.show(queue.clone()).await?.depth.leased)
    }
}
