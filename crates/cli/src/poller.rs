//! [`Poller`]: fetches messages with Receive for a command that prints them, and keeps their leases meanwhile.
//!
//! Unlike a stream, Receive takes no more messages than it is asked for, but nothing extends their leases.

use std::collections::HashMap;
use std::time::Duration;

use bbq_client::{Client, Delivery, Error, Nack};
use bbq_types::{LEASE_DEFAULT, LEASE_MIN};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::output::print_stderr;

/// How often a lease is extended within its duration.
const RENEWALS_PER_LEASE: u32 = 3;

pub(super) struct Poller {
    leases: Leases,
    /// Extends the leases of the latest batch.
    renewal: Option<AbortOnDropHandle<()>>,
}

#[derive(Clone)]
struct Leases {
    client: Client,
    queue: String,
    /// `None` for the queue's setting.
    duration: Option<Duration>,
}

impl Poller {
    pub(super) fn new(client: Client, queue: &str, lease_duration: Option<Duration>) -> Self {
        Self { leases: Leases { client, queue: queue.to_owned(), duration: lease_duration }, renewal: None }
    }

    /// Makes one long poll. The messages stay leased until the next, or until the poller is dropped.
    pub(super) async fn receive(&mut self, max: u32, wait: Duration) -> Result<Vec<Delivery>, Error> {
        self.renewal = None;
        let Leases { client, queue, duration } = &self.leases;
        let deliveries = client.receive(queue, max, wait, *duration).await?;
        let leased = deliveries.iter().filter(|delivery| !delivery.receipt().is_empty());
        let held = leased.map(|delivery| (delivery.receipt().to_owned(), delivery.lost())).collect();
        self.renewal = Some(AbortOnDropHandle::new(tokio::spawn(self.leases.clone().renew(held))));
        Ok(deliveries)
    }

    /// Returns messages to the queue, which counts no attempt.
    pub(super) async fn give_back(self, deliveries: &[Delivery]) {
        drop(self.renewal);
        let receipts: Vec<_> = deliveries.iter().map(Delivery::receipt).collect();
        let Leases { client, queue, .. } = self.leases;
        if !receipts.is_empty()
            && let Err(error) = client.nack(&queue, &receipts, &Nack::unstarted()).await
        {
            print_stderr(format_args!("warning: the unread messages return when their leases end: {error}"));
        }
    }
}

impl Leases {
    /// Extends the leases until all have ended. `held` has the `lost` token of each receipt.
    async fn renew(self, mut held: HashMap<String, CancellationToken>) {
        let shortest = Duration::from(LEASE_MIN);
        // Most batches are done by then, and need no call at all.
        sleep(shortest / RENEWALS_PER_LEASE).await;
        while !held.is_empty() {
            let duration = self.extend(&mut held).await.unwrap_or(shortest);
            sleep(duration.max(shortest) / RENEWALS_PER_LEASE).await;
        }
    }

    /// Extends the leases once, and forgets those that have ended. Returns their duration.
    async fn extend(&self, held: &mut HashMap<String, CancellationToken>) -> Result<Duration, Error> {
        let receipts: Vec<_> = held.keys().cloned().collect();
        for failed in self.client.extend(&self.queue, &receipts, self.duration).await? {
            if let Some(lost) = held.remove(&failed.receipt) {
                lost.cancel();
            }
        }
        if let Some(duration) = self.duration {
            return Ok(duration);
        }
        let settings = self.client.get_queue(&self.queue).await?.settings.unwrap_or_default();
        Ok(settings.lease_duration.and_then(|it| it.try_into().ok()).unwrap_or(LEASE_DEFAULT.into()))
    }
}
