//! `Subscribe` and `Receive`: register a consumer with the broker, and turn its leases into deliveries.
//!
//! Invariants:
//! - The response owns the consumer. When a client cancels, the transport drops the response, and with it the
//!   [`Deliveries`]. That tells the broker to requeue the messages, at once unless a session may resume them.
//! - When the server ends a stream, the deliveries end first, so that none is lost on its way.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_api::rejection::OnlyToResume;
use bbq_auth::identity::Identity;
use bbq_broker::{
    AttemptEnd, ClockView, ConsumerOptions, Credit, DELIVERY_OVERHEAD, Delivery, Disconnect,
    RESPONSE_BYTES_MAX, Subscription, SubscriptionEvent,
};
use bbq_transport::{FinishSignal, MayBeBusy};
use bbq_types::{Consumer, DisconnectCause, Millis, SessionId, split_u128};
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, Stream};
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::{Request, Response, Status};

use super::ack::{lost_lease, receipt_failures, receipt_text};
use crate::service::caller::{Caller, Permission};
use crate::service::proto::{ReceiveRequest, ReceiveResponse, SubscribeRequest, SubscribeResponse};
use crate::service::response::KeepAlive;
use crate::service::sending::DeliveryStream;
use crate::service::status::InvalidField;
use crate::service::{Services, digest, proto, sending, status, validate, wire};

/// The default of `SubscribeRequest.max_in_flight_bytes`.
const IN_FLIGHT_BYTES_DEFAULT: u64 = 16 << 20;
const RECEIVE_MESSAGES_MAX: u32 = 1000;

/// The maximum length of a session ID, in bytes.
const SESSION_ID_BYTES_MAX: usize = 64;

/// The least time between a plain stream's last delivery and its error. Some gRPC libraries drop the messages that the
/// application has not read when an error arrives, and without a session nothing tells the server so.
const READ_TIME: Duration = Duration::from_millis(200);

/// How far a stream is from its end.
enum Stage {
    /// The future returns the error with which the server wants to end the stream.
    Open(BoxFuture<'static, Status>),
    /// The broker has been told. The deliveries that it does not take back are still to be sent.
    Flushing(Status),
    /// Only the error is left, and waits for [`READ_TIME`].
    Closing(Status, Pin<Box<Sleep>>),
}

/// A Subscribe stream. Dropping it tells the broker that the stream has ended, and how.
pub(super) struct Deliveries {
    subscription: Subscription,
    clock: ClockView,
    stage: Stage,
    /// Whether the stream has no session.
    is_plain: bool,
    /// The stream does not fail before this time; see [`READ_TIME`].
    read_by: Instant,
    /// Lists the receipts from the session's previous stream whose leases were lost.
    first_response: Option<SubscribeResponse>,
    disconnect: DisconnectCause,
    identity: Arc<Identity>,
    /// After how many idle milliseconds the stream gets an empty response.
    keep_alive_ms: u64,
}

impl Deliveries {
    pub(super) fn into_response(self) -> Response<DeliveryStream> {
        let unsent = Arc::clone(self.subscription.counters());
        let keep_alive_ms = self.keep_alive_ms;
        let is_plain = self.is_plain;
        let mut response = sending::subscribe_response(KeepAlive::new(self, keep_alive_ms), unsent);
        if is_plain {
            response.extensions_mut().insert(MayBeBusy);
        }
        response
    }

    fn response_for(&mut self, event: SubscriptionEvent) -> SubscribeResponse {
        match event {
            SubscriptionEvent::Deliveries(deliveries) => {
                if self.is_plain {
                    self.read_by = Instant::now() + READ_TIME;
                }
                let acks_may_wait = deliveries.iter().all(|delivery| delivery.ack_may_wait);
                let delivery = |delivery| delivery_to_proto(delivery, &self.clock);
                let deliveries = deliveries.into_iter().map(delivery).collect();
                let number = self.subscription.last_number().0;
                SubscribeResponse { deliveries, number, acks_may_wait, ..Default::default() }
            }
            SubscriptionEvent::Lost(lost) => {
                SubscribeResponse { lost: lost.iter().map(lost_lease).collect(), ..Default::default() }
            }
            SubscriptionEvent::Cancelled(receipt) => {
                SubscribeResponse { cancelled: vec![receipt_text(&receipt)], ..Default::default() }
            }
            SubscriptionEvent::Recall => SubscribeResponse { recall: true, ..Default::default() },
        }
    }
}

/// Waits until a stream's connection has reached its maximum age, or the node that forwards it stops.
async fn until_ended_by_server(expires_at: Option<Instant>, finish: FinishSignal) -> Status {
    tokio::select! {
        () = sleep_until(expires_at.unwrap_or_else(Instant::now)), if expires_at.is_some() => {
            status::max_connection_age()
        }
        () = finish.fired() => status::forwarder_stopping(),
    }
}

impl Drop for Deliveries {
    fn drop(&mut self) {
        // A consumer whose token has expired is expected to return with a new one; after a revocation it is
        // not.
        let disconnect = if self.identity.has_expired() { Disconnect::Server } else { self.disconnect.get() };
        self.subscription.disconnect(disconnect);
    }
}

impl Services {
    pub(super) async fn open_stream(
        &mut self,
        caller: &Caller,
        request: Request<SubscribeRequest>,
    ) -> Result<Deliveries, Status> {
        // At its limits, the admission layer lets in only the consumers that have leases to resume.
        if let Some(OnlyToResume(rejection)) = request.extensions().get()
            && request.get_ref().receipts.is_empty()
        {
            return Err(rejection.status());
        }
        let request = request.into_inner();
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(caller, &[Permission::Consume], &queue)?;
        let limits = &self.limits;
        let credit = Credit {
            messages: validate::bounded(
                "max_in_flight",
                request.max_in_flight,
                request.concurrency.max(1),
                limits.in_flight_messages,
            )?,
            bytes: validate::bounded(
                "max_in_flight_bytes",
                request.max_in_flight_bytes,
                IN_FLIGHT_BYTES_DEFAULT,
                limits.in_flight_bytes,
            )?,
        };
        let mut options = consumer_options(caller, credit, request.lease_duration, request.consumer_name)?;
        options.concurrency = request.concurrency;
        options.prefetch_max =
            request.max_prefetch.min(limits.in_flight_messages.saturating_sub(credit.messages));
        let session = session_id(caller, &request.session)?;
        Arc::make_mut(&mut options.consumer).session = session;
        if let Some(status) = request.status {
            options.status = Some(parse_worker_status(status)?);
            if session.is_none() {
                return Err(
                    InvalidField::new("status", "requires a session; set session to a random ID").into()
                );
            }
            if status.state() == proto::WorkerState::Leaving {
                return Err(
                    InvalidField::new("status.state", "cannot be LEAVING; send that in a Heartbeat").into()
                );
            }
        }
        if !request.receipts.is_empty() {
            if session.is_none() {
                let problem =
                    "requires a session; set session to that of the stream that delivered the messages";
                return Err(InvalidField::new("receipts", problem).into());
            }
            options.receipts = validate::receipts(&request.receipts, limits)?;
        }
        self.ensure_dead_letter_queue(caller, Permission::Consume, &queue).await?;
        let (subscription, failed) = self.broker.subscribe_or_resume(queue, options).await?;
        let lost = receipt_failures(&failed, &request.receipts);
        let first_response = (request.status.is_some() || !lost.is_empty())
            .then(|| SubscribeResponse { lost, ..Default::default() });
        Ok(Deliveries {
            subscription,
            clock: self.broker.clock().clone(),
            stage: Stage::Open(until_ended_by_server(caller.peer.expires_at, caller.finish.clone()).boxed()),
            is_plain: session.is_none(),
            read_by: Instant::now(),
            first_response,
            disconnect: caller.peer.disconnect.clone(),
            identity: Arc::clone(&caller.identity),
            keep_alive_ms: self.limits.stream_keep_alive_ms,
        })
    }

    pub(super) async fn long_poll(
        &mut self,
        caller: &Caller,
        request: ReceiveRequest,
    ) -> Result<Response<ReceiveResponse>, Status> {
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(caller, &[Permission::Consume], &queue)?;
        let messages = validate::bounded("max_messages", request.max_messages, 1, RECEIVE_MESSAGES_MAX)?;
        let wait = validate::wait(request.wait)?;
        let overhead = u64::from(messages) * DELIVERY_OVERHEAD;
        let credit = Credit { messages, bytes: RESPONSE_BYTES_MAX - overhead };
        let options = consumer_options(caller, credit, request.lease_duration, request.consumer_name)?;
        let timeout = async move {
            if wait > Millis(0) {
                _ = tokio::time::timeout(wait.into(), caller.finish.fired()).await;
            }
        };
        self.ensure_dead_letter_queue(caller, Permission::Consume, &queue).await?;
        let (deliveries, lease_guard) = self.broker.receive(queue, options, timeout).await?;
        let clock = self.broker.clock();
        let deliveries = deliveries.into_iter().map(|delivery| delivery_to_proto(delivery, clock)).collect();
        Ok(sending::receive_response(deliveries, lease_guard))
    }
}

fn consumer_options(
    caller: &Caller,
    credit: Credit,
    lease_duration: Option<prost_types::Duration>,
    consumer_name: String,
) -> Result<ConsumerOptions, InvalidField> {
    let consumer = Consumer {
        name: validate::consumer_name(consumer_name)?,
        peer: caller.peer.address_text(),
        transport: caller.peer.client_transport().as_str().to_owned(),
        session: None,
    };
    let lease_duration = validate::lease_duration("lease_duration", lease_duration)?;
    Ok(ConsumerOptions {
        prefetch_max: 0,
        status: None,
        credit,
        lease_duration,
        consumer: Arc::new(consumer),
        concurrency: 0,
        receipts: Vec::new(),
    })
}

pub(super) fn parse_worker_status(
    status: proto::WorkerStatus,
) -> Result<bbq_broker::WorkerStatus, InvalidField> {
    // A newer worker's unknown state is not refused, because it would lose its leases.
    let state = match proto::WorkerState::try_from(status.state).unwrap_or(proto::WorkerState::Working) {
        proto::WorkerState::Working => bbq_broker::WorkerState::Working,
        proto::WorkerState::Draining => bbq_broker::WorkerState::Draining,
        proto::WorkerState::Leaving => bbq_broker::WorkerState::Leaving,
        proto::WorkerState::Unspecified => {
            return Err(InvalidField::new("status.state", "must be WORKING, DRAINING or LEAVING"));
        }
    };
    Ok(bbq_broker::WorkerStatus { state, busy_slots: status.busy_slots })
}

/// Hashes the session ID with the token name, so that other callers cannot take over the session.
pub(super) fn session_id(caller: &Caller, id: &str) -> Result<Option<SessionId>, InvalidField> {
    if id.is_empty() {
        return Ok(None);
    }
    validate::max_len("session", id, SESSION_ID_BYTES_MAX)?;
    Ok(Some(SessionId(split_u128(digest::of_id(&[&caller.identity.name, id])))))
}

impl Stream for Deliveries {
    type Item = Result<SubscribeResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(response) = self.first_response.take() {
            return Poll::Ready(Some(Ok(response)));
        }
        if let Stage::Open(until_ended) = &mut self.stage
            && let Poll::Ready(error) = until_ended.poll_unpin(cx)
        {
            self.subscription.disconnect(Disconnect::Server);
            self.stage = Stage::Flushing(error);
        }
        loop {
            if let Stage::Closing(error, timer) = &mut self.stage {
                ready!(timer.poll_unpin(cx));
                return Poll::Ready(Some(Err(error.clone())));
            }
            let error = match (ready!(self.subscription.poll_event(cx)), &self.stage) {
                (Some(Ok(event)), _) => return Poll::Ready(Some(Ok(self.response_for(event)))),
                // The broker has ended the stream.
                (Some(Err(error)), _) => error.into(),
                (None, Stage::Flushing(error)) => error.clone(),
                // The consumer has left.
                (None, _) => return Poll::Ready(None),
            };
            self.stage = Stage::Closing(error, Box::pin(sleep_until(self.read_by)));
        }
    }
}

fn delivery_to_proto(delivery: Delivery, clock: &ClockView) -> proto::Delivery {
    let Delivery {
        receipt,
        attempt,
        is_last_attempt,
        previous_attempt,
        lease_expires_at,
        ack_first,
        start_first,
        lease_duration,
        message,
        ..
    } = delivery;
    let previous_attempt = match previous_attempt {
        None => proto::AttemptEnd::Unspecified,
        Some(AttemptEnd::Nacked) => proto::AttemptEnd::Nacked,
        Some(AttemptEnd::Lost) => proto::AttemptEnd::Lost,
    };
    proto::Delivery {
        receipt: if lease_expires_at.is_some() { receipt_text(&receipt) } else { String::new() },
        sequence: message.sequence.0,
        attempt,
        published_at: Some(wire::timestamp(clock.wall(message.first_published_at()))),
        lease_expires_at: lease_expires_at.map(|at| wire::timestamp(clock.wall(at))),
        message: Some(message.content.message()),
        lease_remaining: lease_expires_at.map(|at| wire::duration(clock.until(at))),
        last_attempt: is_last_attempt,
        previous_attempt: previous_attempt.into(),
        ack_first,
        start_first,
        lease_duration: lease_expires_at.map(|_| wire::duration(lease_duration)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_in_an_unknown_state_is_working() {
        let status = parse_worker_status(proto::WorkerStatus { state: 99, busy_slots: 0 }).unwrap();
        assert!(matches!(status.state, bbq_broker::WorkerState::Working));
    }
}
