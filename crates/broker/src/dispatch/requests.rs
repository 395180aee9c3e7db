//! A consumer's requests: subscribing, receiving, settling leases and heartbeats.

use bbq_types::{LeaseOwnerId, QueueName, Receipt, ReceiptFailure};
use tokio::sync::oneshot;

use super::delivery::{Delivery, DeliveryBatch, LeaseGuard, OpenedStream, Subscription};
use super::heartbeat::{self, Heartbeat, HeartbeatResult};
use super::types::{ConsumerOptions, FailedReceipt, Settlement};
use crate::batch::{Outgoing, prepare_response};
use crate::error::BrokerError;
use crate::handle::{Handle, requests};
use crate::leases;
use crate::request::{Context, FeatureRequest, Reject};
use crate::state::State;
use crate::waiting::names::Names;

requests! {
    /// A request of a consumer, or about all consumers.
    enum ConsumerRequest;

    Subscribe => fn open_stream(
        queue: QueueName, lease_owner: LeaseOwnerId, options: ConsumerOptions
    ) -> OpenedStream;
    /// Acks, nacks or extends leases, and returns the receipts that had no effect. Safe to retry.
    Settle => pub fn settle(
        queue: QueueName, receipts: Vec<Result<Receipt, ReceiptFailure>>, settlement: Settlement
    ) -> Vec<FailedReceipt>;
    /// Ends the deliveries to the streams that hold `receipts`. Each ends once it holds nothing. Safe to retry.
    Leave => pub fn leave(queue: QueueName, receipts: Vec<Result<Receipt, ReceiptFailure>>) -> ();
    /// Applies a worker's heartbeat. Safe to retry.
    Heartbeat => pub fn heartbeat(queue: QueueName, heartbeat: Heartbeat) -> HeartbeatResult;
    /// Prepares a handover: no lease begins or expires from now on. Returns once all earlier deliveries are committed.
    SuspendLeases => pub fn suspend_leases() -> ();
    /// Undoes [`suspend_leases`](Self::suspend_leases) after a handover has failed.
    ResumeLeases => pub fn resume_leases() -> ();
    #[expect(dead_code, reason = "`receive` sends the request itself, and then also waits for a timeout")]
    Receive => fn receive_batch(
        queue: QueueName, lease_owner: LeaseOwnerId, options: ConsumerOptions
    ) -> DeliveryBatch;
}

impl FeatureRequest for ConsumerRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, caller, streams, dispatcher, .. } = context;
        let response = match *self {
            // The consumer has gone, and its `Disconnected` event may already have been handled.
            Self::Subscribe { reply, .. } if reply.is_closed() => return None,
            Self::Subscribe { queue, lease_owner, options, reply } => {
                prepare_response(reply, streams.open(state, batch, &queue, caller, lease_owner, &options))
            }
            Self::Receive { reply, .. } if reply.is_closed() => return None,
            Self::Receive { queue, lease_owner, options, reply } => {
                // Without a rejection, the call is now a consumer, and is answered by a delivery or by its timeout.
                streams.start_receive(state, batch.now, &queue, caller, lease_owner, &options, reply)?
            }
            Self::Settle { queue, receipts, settlement, reply } => {
                let is_ack = settlement.is_ack();
                let response =
                    prepare_response(reply, leases::settle(state, batch, &queue, &receipts, settlement));
                if is_ack && leases::is_consumer_idle(state, &queue, None) {
                    batch.send_unhurried(response);
                    return None;
                }
                response
            }
            Self::Leave { queue, receipts, reply } => {
                prepare_response(reply, super::streams::leave(state, batch, &queue, &receipts))
            }
            Self::Heartbeat { queue, heartbeat: beat, reply } => {
                let response = prepare_response(reply, heartbeat::apply(state, batch, &queue, &beat));
                if beat.only_acks() && leases::is_consumer_idle(state, &queue, Some(beat.session)) {
                    batch.send_unhurried(response);
                    return None;
                }
                response
            }
            Self::SuspendLeases { reply } => {
                dispatcher.suspend();
                prepare_response(reply, Ok(()))
            }
            Self::ResumeLeases { reply } => {
                dispatcher.resume(state);
                prepare_response(reply, Ok(()))
            }
        };
        Some(response)
    }

    fn name_messages(&self, state: &State, names: &mut Names) {
        match self {
            Self::Subscribe { queue, options, .. } => names.add_receipts(state, queue, &options.receipts),
            Self::Settle { queue, receipts, .. } | Self::Leave { queue, receipts, .. } => {
                names.add_receipts(state, queue, receipts);
            }
            Self::Heartbeat { queue, heartbeat, .. } => {
                for (_, receipts) in &heartbeat.settlements {
                    names.add_receipts(state, queue, receipts);
                }
            }
            Self::Receive { .. } | Self::SuspendLeases { .. } | Self::ResumeLeases { .. } => {}
        }
    }

    fn has_results(&self) -> bool {
        match self {
            Self::Settle { settlement, .. } => matches!(settlement, Settlement::AckWithResults(_)),
            Self::Heartbeat { heartbeat, .. } => heartbeat
                .settlements
                .iter()
                .any(|(settlement, _)| matches!(settlement, Settlement::AckWithResults(_))),
            _ => false,
        }
    }
}

impl Handle {
    /// Opens a stream of deliveries. Dropping it requeues its leased messages, unless a session owns them.
    pub async fn subscribe(
        &self,
        queue: QueueName,
        options: ConsumerOptions,
    ) -> Result<Subscription, BrokerError> {
        self.subscribe_or_resume(queue, options).await.map(|(subscription, _)| subscription)
    }

    /// Like [`subscribe`](Self::subscribe), but also returns which of `options.receipts` could not be
    /// resumed.
    pub async fn subscribe_or_resume(
        &self,
        queue: QueueName,
        options: ConsumerOptions,
    ) -> Result<(Subscription, Vec<FailedReceipt>), BrokerError> {
        let guard = self.lease_guard();
        let OpenedStream { receiver, failures, unsent } =
            self.open_stream(queue, guard.lease_owner, options).await?;
        Ok((Subscription::new(receiver, unsent, guard), failures))
    }

    /// Waits until messages are available or `timeout` completes, and leases the available messages, if any.
    /// Cancel safe: messages leased to a dropped call are requeued.
    pub async fn receive(
        &self,
        queue: QueueName,
        options: ConsumerOptions,
        timeout: impl Future<Output = ()> + Send,
    ) -> Result<(Vec<Delivery>, LeaseGuard), BrokerError> {
        let mut guard = self.lease_guard();
        let lease_owner = guard.lease_owner;
        let (reply, mut response) = oneshot::channel();
        self.send(ConsumerRequest::Receive { queue, lease_owner, options, reply }).await?;
        let before_timeout = tokio::select! {
            biased;
            result = &mut response => Some(result),
            () = timeout => None,
        };
        let batch = if let Some(result) = before_timeout {
            result.unwrap_or_else(|_| Err(self.stop_error()))?
        } else {
            self.send_unconditionally(ReceiveTimeout(lease_owner)).await?;
            self.wait(response).await?
        };
        let (deliveries, unsent) = batch.into_response();
        guard.unsent = Some(unsent);
        Ok((deliveries, guard))
    }
}

/// Completes a pending `Receive`. This is a request rather than an event, because an event could overtake that
/// `Receive`.
pub(crate) struct ReceiveTimeout(LeaseOwnerId);

impl FeatureRequest for ReceiveTimeout {
    fn run(self: Box<Self>, Context { state, batch, .. }: Context<'_>) -> Option<Outgoing> {
        state.consumers_mut().on_receive_timeout(batch.now, self.0);
        state.wake_queue_of(self.0);
        None
    }
}

impl Reject for ReceiveTimeout {
    fn reject(self: Box<Self>, _: BrokerError) -> Option<Outgoing> {
        None
    }
}
