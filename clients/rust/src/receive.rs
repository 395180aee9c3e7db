//! The low-level consumer API: long polling, and acking, nacking or extending a lease by its receipt.
//!
//! Unlike a subscription, nothing here extends leases automatically, and a lease is not tied to a connection.
//! A lease lasts until its deadline, and any client that has the receipt can ack or nack the message.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;

use crate::message::proto_duration;
use crate::rpc::call;
use crate::settlement::{Disposition, Pending, Signals, Source, by_receipt};
use crate::spans::Tracing;
use crate::warnings::{Unsent, keep_subscriber};
use crate::{Client, Delivery, Error, FailedReceipt, Nack, proto};

impl Client {
    /// Waits up to `wait` (at most 60 s) for messages, and returns up to `max` (at most 1,000), or none on a
    /// timeout. Each is leased for `lease`, or for the queue's default. The leases are not extended
    /// automatically. Settling a delivery makes a call of its own; [`Client::ack`] settles many at once.
    ///
    /// Not cancel safe: the messages of a lost response stay leased until their leases expire.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn receive(
        &self,
        queue: &str,
        max: u32,
        wait: Duration,
        lease: Option<Duration>,
    ) -> Result<Vec<Delivery>, Error> {
        let request = proto::ReceiveRequest {
            queue: queue.to_owned(),
            max_messages: max,
            wait: Some(proto_duration(wait)),
            lease_duration: lease.map(proto_duration),
            consumer_name: self.consumer_name(),
        };
        let rpc = self.rpc.with_deadline(self.rpc.deadline.saturating_add(wait));
        let span = self.rpc.tracing.start_receive(queue);
        let response = span.instrument(call!(rpc, queue_service, receive, request)).await;
        let deliveries = response.map(|response| self.wrap_deliveries(queue, response.deliveries));
        if let Ok(deliveries) = &deliveries {
            span.record_deliveries(deliveries.iter().map(|delivery| &delivery.handle().trace));
        }
        span.end(&deliveries);
        deliveries
    }

    fn wrap_deliveries(&self, queue: &str, deliveries: Vec<proto::Delivery>) -> Vec<Delivery> {
        if deliveries.is_empty() {
            return Vec::new();
        }
        let source: Arc<dyn Source> = Direct::new(self.clone(), queue);
        let wrap = |delivery| {
            let signals = Signals::of(&delivery);
            Delivery::new(Arc::clone(&source), delivery, signals)
        };
        deliveries.into_iter().map(wrap).collect()
    }

    /// Acks messages by receipt. Returns the receipts that were rejected; all others succeeded.
    ///
    /// Cancel safe and idempotent: acking an acked message succeeds.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn ack<S: AsRef<str>>(&self, queue: &str, receipts: &[S]) -> Result<Vec<FailedReceipt>, Error> {
        let span = self.rpc.tracing.start_settle_batch("ack", queue, receipts.len());
        let failed = span.instrument(self.rpc.ack(queue, receipts)).await;
        span.end(&failed);
        failed
    }

    /// Nacks messages by receipt. Returns the receipts that were rejected; all others succeeded.
    ///
    /// Cancel safe and idempotent: a receipt requeues its message only once.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn nack<S: AsRef<str>>(
        &self,
        queue: &str,
        receipts: &[S],
        options: &Nack,
    ) -> Result<Vec<FailedReceipt>, Error> {
        let span = self.rpc.tracing.start_settle_batch("nack", queue, receipts.len());
        let failed = span.instrument(self.rpc.nack(queue, receipts, options)).await;
        span.end(&failed);
        failed
    }

    /// Sets the deadline of each lease to `lease` from now, or to the queue's default. Returns the receipts
    /// that were rejected; all others succeeded.
    ///
    /// Cancel safe and idempotent.
    ///
    /// # Errors
    /// [`Error::NotFound`] without such a queue, and those of any call.
    pub async fn extend<S: AsRef<str>>(
        &self,
        queue: &str,
        receipts: &[S],
        lease: Option<Duration>,
    ) -> Result<Vec<FailedReceipt>, Error> {
        self.rpc.extend(queue, receipts, lease).await
    }
}

/// The source of deliveries that are settled with plain Ack and Nack calls.
pub(crate) struct Direct {
    client: Client,
    queue: String,
    /// A delivery may be settled on a thread without a runtime.
    runtime: Handle,
    unsent: Unsent,
}

impl Direct {
    pub(crate) fn new(client: Client, queue: &str) -> Arc<Self> {
        let unsent = Unsent::new(format!(
            "unconfirmed acks and nacks for queue {queue}, whose messages may be redelivered"
        ));
        Arc::new(Self { client, queue: queue.to_owned(), runtime: Handle::current(), unsent })
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    async fn send(&self, pending: &Pending) -> Result<(), Error> {
        let receipts = vec![pending.receipt.clone()];
        let failures = match &pending.disposition {
            Disposition::Ack => {
                let results = by_receipt(&pending.receipt, &pending.ack_result);
                let request = proto::AckRequest {
                    queue: self.queue.clone(),
                    receipts,
                    results,
                    any_attempt: false,
                    leave: false,
                };
                call!(self.client.rpc, queue_service, ack, request).await?.failures
            }
            Disposition::Nack(nack) => {
                let request = nack.request(&self.queue, receipts);
                call!(self.client.rpc, queue_service, nack, request).await?.failures
            }
        };
        let rejected = failures.into_iter().next().map(FailedReceipt::from);
        rejected.map_or(Ok(()), |FailedReceipt { receipt, reason }| Err(Error::Receipt { receipt, reason }))
    }
}

impl Source for Direct {
    fn queue(&self) -> &str {
        &self.queue
    }

    fn tracing(&self) -> &Tracing {
        &self.client.rpc.tracing
    }

    fn settle(self: Arc<Self>, pending: Pending) {
        self.unsent.add();
        let unsettled = self.client.unsettled.token();
        self.runtime.clone().spawn(keep_subscriber(async move {
            let result = pending.span.instrument(self.send(&pending)).await;
            self.unsent.complete();
            pending.complete(&self.queue, result);
            drop(unsettled);
        }));
    }

    fn transact<'a>(
        &'a self,
        _: &'a str,
        request: proto::TransactRequest,
    ) -> BoxFuture<'a, Result<Vec<proto::PublishResponse>, Error>> {
        Box::pin(self.client.producers.transact(&self.client.rpc, request))
    }

    fn extend(&self, request: proto::ExtendRequest) -> BoxFuture<'_, Result<proto::ExtendResponse, Error>> {
        Box::pin(async move { call!(self.client.rpc, queue_service, extend, request).await })
    }
}
