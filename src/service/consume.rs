//! Subscribe, Receive, Ack, Nack, Extend.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use bbq_types::{Consumer, Duration, SessionId};
use futures_util::Stream;
use tokio::time::{Sleep, sleep_until};
use tonic::{Response, Status};
use xxhash_rust::xxh3::xxh3_128;

use super::Services;
use super::access::{Caller, Permission};
use super::handover::Handover;
use super::heartbeat::Heartbeats;
use super::proto::{
    AckRequest, ExtendRequest, NackRequest, ReceiptFailure, ReceiveRequest, ReceiveResponse,
    SubscribeRequest, SubscribeResponse,
};
use super::status::Invalid;
use super::tokens::Authority;
use super::{check, retry, status, wire};
use crate::broker::{
    ANSWER_BYTES, ClockView, ConsumerOptions, Credit, DELIVERY_OVERHEAD, Settlement, Subscription,
    SubscriptionEvent,
};

/// The most messages that a stream holds unless it says otherwise.
const IN_FLIGHT_MESSAGES: u32 = 100;
/// The most bytes that a stream holds unless it says otherwise.
const IN_FLIGHT_BYTES: u64 = 16 << 20;
/// The most messages that a Receive returns.
const RECEIVE_MESSAGES_MAX: u32 = 1000;
/// The longest that a Receive waits.
const RECEIVE_WAIT_MAX: Duration = Duration::seconds(60);

/// The longest id of a session.
const SESSION_MAX: usize = 64;

/// A Subscribe stream. Dropping it gives back what it holds.
pub struct Deliveries {
    subscription: Subscription,
    clock: ClockView,
    /// Rings when its connection has lasted long enough.
    end: Option<Pin<Box<Sleep>>>,
    /// The deliveries from the consumer's earlier stream that it can't keep.
    lost: Vec<ReceiptFailure>,
    node_gone: Arc<AtomicBool>,
    authority: Arc<dyn Authority>,
}

/// If only the node in between is gone, the consumer comes back by another way. If its token has expired, it comes back with the next one.
impl Drop for Deliveries {
    fn drop(&mut self) {
        if self.node_gone.load(Ordering::Relaxed) || self.authority.has_expired() {
            self.subscription.end_for_now();
        }
    }
}

impl Services {
    pub(super) async fn open_stream(
        &self,
        caller: &Caller,
        request: SubscribeRequest,
    ) -> Result<Heartbeats<Deliveries>, Status> {
        let queue = check::queue_name("queue", &request.queue)?;
        caller.may(&[Permission::Consume], &queue)?;
        let limits = &self.limits;
        let mut credit = Credit {
            messages: check::bounded(
                "max_in_flight",
                request.max_in_flight,
                IN_FLIGHT_MESSAGES,
                limits.in_flight_messages,
            )?,
            bytes: check::bounded(
                "max_in_flight_bytes",
                request.max_in_flight_bytes,
                IN_FLIGHT_BYTES,
                limits.in_flight_bytes,
            )?,
        };
        if request.closing {
            if request.session.is_empty() {
                let problem =
                    "only a consumer with a session can keep what it has; set session too, or end the stream";
                return Err(Invalid::new("closing", problem).into());
            }
            credit = Credit::default();
        }
        let mut terms = terms(caller, credit, request.lease_duration, request.consumer_name)?;
        terms.concurrency = request.concurrency;
        let session = session(caller, &request.session)?;
        Arc::make_mut(&mut terms.consumer).session = session;
        if !request.receipts.is_empty() {
            if session.is_none() {
                let problem = "they are those of an earlier stream of the same session; set session too";
                return Err(Invalid::new("receipts", problem).into());
            }
            terms.receipts = check::receipts(&request.receipts, limits)?;
        }
        let (subscription, refused) = self.broker.resume(queue, terms).await?;
        let lost = wire::failures(&refused, &request.receipts);
        let end = caller.stream_ends_at.map(|at| Box::pin(sleep_until(at)));
        let deliveries = Deliveries {
            subscription,
            clock: self.broker.clock().clone(),
            end,
            lost,
            node_gone: Arc::clone(&caller.node_gone),
            authority: Arc::clone(&caller.authority),
        };
        Ok(Heartbeats::new(deliveries, limits.stream_heartbeat_ms))
    }

    pub(super) async fn long_poll(
        &self,
        caller: &Caller,
        request: ReceiveRequest,
    ) -> Result<Response<ReceiveResponse>, Status> {
        let queue = check::queue_name("queue", &request.queue)?;
        caller.may(&[Permission::Consume], &queue)?;
        let messages = check::bounded("max_messages", request.max_messages, 1, RECEIVE_MESSAGES_MAX)?;
        let wait = request.wait.map_or(Ok(Duration(0)), |wait| check::duration("wait", wait))?;
        if wait > RECEIVE_WAIT_MAX {
            let problem = format!("{wait} is more than 60s; call again when it comes back empty");
            return Err(Invalid::new("wait", problem).into());
        }
        let overhead = u64::from(messages) * DELIVERY_OVERHEAD;
        let credit = Credit { messages, bytes: ANSWER_BYTES - overhead };
        let terms = terms(caller, credit, request.lease_duration, request.consumer_name)?;
        let enough = async move {
            if wait > Duration(0) {
                tokio::time::sleep(wait.into()).await;
            }
        };
        let (deliveries, handout) = self.broker.receive(queue, terms, enough).await?;
        let clock = self.broker.clock();
        let deliveries = deliveries.into_iter().map(|delivery| wire::delivery(delivery, clock)).collect();
        let mut response = Response::new(ReceiveResponse { deliveries });
        response.extensions_mut().insert(Handover::new(handout));
        Ok(response)
    }

    pub(super) async fn ack_all(
        &self,
        caller: &Caller,
        request: AckRequest,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        self.settle(caller, &request.queue, &request.receipts, Settlement::Ack).await
    }

    pub(super) async fn nack_all(
        &self,
        caller: &Caller,
        request: NackRequest,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        let what = retry::nack(&request)?;
        self.settle(caller, &request.queue, &request.receipts, what).await
    }

    pub(super) async fn extend_all(
        &self,
        caller: &Caller,
        request: ExtendRequest,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        let duration = check::lease_duration("lease_duration", request.lease_duration)?;
        self.settle(caller, &request.queue, &request.receipts, Settlement::Extend(duration)).await
    }

    async fn settle(
        &self,
        caller: &Caller,
        queue: &str,
        receipts: &[String],
        what: Settlement,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        let queue = check::queue_name("queue", queue)?;
        caller.may(&[Permission::Consume], &queue)?;
        let checked = check::receipts(receipts, &self.limits)?;
        let refused = self.broker.settle(queue, checked, what).await?;
        Ok(wire::failures(&refused, receipts))
    }
}

fn terms(
    caller: &Caller,
    credit: Credit,
    lease_duration: Option<prost_types::Duration>,
    consumer_name: String,
) -> Result<ConsumerOptions, Invalid> {
    let consumer = Consumer {
        name: check::consumer_name(consumer_name)?,
        peer: caller.peer.clone(),
        transport: caller.transport.to_owned(),
        session: None,
    };
    let lease_duration = check::lease_duration("lease_duration", lease_duration)?;
    Ok(ConsumerOptions {
        credit,
        lease_duration,
        consumer: Arc::new(consumer),
        concurrency: 0,
        receipts: Vec::new(),
    })
}

/// A session belongs to the name of the token: nobody else can take its messages over.
fn session(caller: &Caller, id: &str) -> Result<Option<SessionId>, Invalid> {
    if id.is_empty() {
        return Ok(None);
    }
    if id.len() > SESSION_MAX {
        let problem = format!(
            "it is {} bytes, the limit is {SESSION_MAX}; 16 random bytes in hex are enough",
            id.len()
        );
        return Err(Invalid::new("session", problem));
    }
    let hash = xxh3_128(&[caller.authority.name().as_bytes(), b"\0", id.as_bytes()].concat());
    let half = |bits: u128| u64::try_from(bits & u128::from(u64::MAX)).unwrap_or(0);
    Ok(Some(SessionId([half(hash >> 64), half(hash)])))
}

impl Stream for Deliveries {
    type Item = Result<SubscribeResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if !self.lost.is_empty() {
            let (deliveries, lost) = (Vec::new(), std::mem::take(&mut self.lost));
            return Poll::Ready(Some(Ok(SubscribeResponse { deliveries, lost })));
        }
        if self.end.as_mut().is_some_and(|end| end.as_mut().poll(cx).is_ready()) {
            self.end = None;
            self.subscription.end_for_now();
            return Poll::Ready(Some(Err(status::old_connection())));
        }
        let next = ready!(self.subscription.poll_event(cx));
        Poll::Ready(next.map(|fed| match fed {
            Ok(SubscriptionEvent::Deliveries(deliveries)) => {
                let delivery = |delivery| wire::delivery(delivery, &self.clock);
                let deliveries = deliveries.into_iter().map(delivery).collect();
                Ok(SubscribeResponse { deliveries, lost: Vec::new() })
            }
            Ok(SubscriptionEvent::Lost(lost)) => {
                Ok(SubscribeResponse { deliveries: Vec::new(), lost: lost.iter().map(wire::lost).collect() })
            }
            Err(why) => Err(why.into()),
        }))
    }
}
