//! The low-level consumer API: long polling, and acking, nacking or extending a lease by its receipt.
//!
//! Unlike a subscription, nothing here extends leases automatically, and a lease is not tied to a connection.
//! A lease lasts until its deadline, and any client that has the receipt can ack or nack the message.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::message::proto_duration;
use crate::receipts::RECEIPTS_MAX;
use crate::rpc::call;
use crate::settlement::{Disposition, Pending, Signals, Source, by_receipt};
use crate::spans::Tracing;
use crate::warnings::{Unsent, keep_subscriber};
use crate::{Client, Delivery, Error, FailedReceipt, Nack, ReceiptFailure, proto};

/// How long acks collect while an earlier Ack call is in flight.
const ACK_COLLECT_TIME: Duration = Duration::from_millis(1);

impl Client {
    /// Waits up to `wait` (at most 60 s) for messages, and returns up to `max` (at most 1,000), or none on a
    /// timeout. Each is leased for `lease`, or for the queue's default. The leases are not extended
    /// automatically. Concurrent acks of these deliveries share calls.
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
    acks: Mutex<SharedAcks>,
}

/// The acks without a result, which share calls.
#[derive(Default)]
struct SharedAcks {
    /// Unless this is empty, a task is going to send it.
    waiting: Vec<Pending>,
    calls_in_flight: usize,
}

/// The rejected receipts of a call.
type Answer = Result<HashMap<String, ReceiptFailure>, Error>;

impl Direct {
    pub(crate) fn new(client: Client, queue: &str) -> Arc<Self> {
        let unsent = Unsent::new(format!(
            "unconfirmed acks and nacks for queue {queue}, whose messages may be redelivered"
        ));
        Arc::new(Self {
            client,
            queue: queue.to_owned(),
            runtime: Handle::current(),
            unsent,
            acks: Mutex::default(),
        })
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    fn acks(&self) -> MutexGuard<'_, SharedAcks> {
        self.acks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends the acks that have collected. A lone ack does not wait for others.
    async fn send_shared_acks(&self) {
        if self.acks().calls_in_flight > 0 {
            sleep(ACK_COLLECT_TIME).await;
        }
        let batch = {
            let mut acks = self.acks();
            acks.calls_in_flight += 1;
            std::mem::take(&mut acks.waiting)
        };
        let mut results = Vec::with_capacity(batch.len());
        for chunk in batch.chunks(RECEIPTS_MAX) {
            let answer = match self.send(chunk).await {
                // The server's `limits.batch_items` may be lower than the default.
                Err(error) if chunk.len() > 1 && error.reason() == Some("LIMIT_EXCEEDED") => {
                    let alone = chunk.chunks(1).map(async |one| outcomes(one, &self.send(one).await));
                    results.extend(join_all(alone).await.into_iter().flatten());
                    continue;
                }
                answer => answer,
            };
            results.extend(outcomes(chunk, &answer));
        }
        self.acks().calls_in_flight -= 1;
        self.complete(batch, results);
    }

    /// Makes one call, for several acks or for one nack. The call belongs to the trace of the first.
    async fn send(&self, settlements: &[Pending]) -> Answer {
        let Some(first) = settlements.first() else { return Ok(HashMap::new()) };
        let receipts = settlements.iter().map(|pending| pending.receipt.clone()).collect();
        let call = async {
            Ok::<_, Error>(match &first.disposition {
                Disposition::Ack => {
                    let request = proto::AckRequest {
                        queue: self.queue.clone(),
                        receipts,
                        results: by_receipt(&first.receipt, &first.ack_result),
                        any_attempt: false,
                        leave: false,
                    };
                    call!(self.client.rpc, queue_service, ack, request).await?.failures
                }
                Disposition::Nack(nack) => {
                    let request = nack.request(&self.queue, receipts);
                    call!(self.client.rpc, queue_service, nack, request).await?.failures
                }
            })
        };
        let failures = first.span.instrument(call).await?.into_iter().map(FailedReceipt::from);
        Ok(failures.map(|failed| (failed.receipt, failed.reason)).collect())
    }

    fn complete(&self, settlements: Vec<Pending>, results: Vec<Result<(), Error>>) {
        for (pending, result) in settlements.into_iter().zip(results) {
            self.unsent.complete();
            pending.complete(&self.queue, result);
        }
    }
}

/// The result of each settlement of a call.
fn outcomes(settlements: &[Pending], answer: &Answer) -> Vec<Result<(), Error>> {
    let outcome =
        |Pending { receipt, .. }: &Pending| match answer.as_ref().map_err(Error::clone)?.get(receipt) {
            Some(&reason) => Err(Error::Receipt { receipt: receipt.clone(), reason }),
            None => Ok(()),
        };
    settlements.iter().map(outcome).collect()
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
        let mut alone = None;
        if pending.disposition == Disposition::Ack && pending.ack_result.is_empty() {
            let mut acks = self.acks();
            acks.waiting.push(pending);
            if acks.waiting.len() > 1 {
                // The task of the first ack takes this one along.
                return;
            }
        } else {
            alone = Some(vec![pending]);
        }
        let unsettled = self.client.unsettled.token();
        self.runtime.clone().spawn(keep_subscriber(async move {
            match alone {
                Some(alone) => {
                    let results = outcomes(&alone, &self.send(&alone).await);
                    self.complete(alone, results);
                }
                None => self.send_shared_acks().await,
            }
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
