//! `QueueService`, the data plane: Publish, Subscribe, Receive, Ack, Nack and Extend.
//!
//! Each handler validates the request, authorizes the caller, and makes one broker call. `Transact` builds on
//! the publish helpers and is in `transact.rs`.
//!
//! Invariants: a message is decoded once, for validation, and stored in a canonical encoding. Deliveries copy
//! those bytes.

use std::future::Future as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bbq_api::rejection::OnlyToResume;
use bbq_broker::{
    BrokerError, ClockView, ConsumerOptions, Credit, DELIVERY_OVERHEAD, Delivery, Disconnect, FailedReceipt,
    Part, PartResult, RESPONSE_BYTES_MAX, Refusal, Settlement, Submission, Subscription, SubscriptionEvent,
    Target, TopicResult,
};
use bbq_types::DisconnectCause;
use bbq_types::{
    Consumer, Duration, LEASE_MAX, LEASE_MIN, PROGRESS_BYTES_MAX, ProducerName, ProducerRequest,
    RETRY_DELAY_MAX, Receipt, ReceiptFailure as Failure, Retry, SessionId, SignedBy,
    UNCONFIRMED_REQUESTS_MAX, split_u128,
};
use futures_util::{Stream, stream};
use tokio::time::{Sleep, sleep_until};
use tonic::{Request, Response, Status};

use super::caller::{Caller, Permission, Principal};
use super::proto::publish_request::Target as WireTarget;
use super::proto::queue_service_server::QueueService;
use super::proto::{
    AckRequest, AckResponse, ExtendRequest, ExtendResponse, NackRequest, NackResponse, PublishRequest,
    PublishResponse, PublishResult, ReceiptFailure, ReceiveRequest, ReceiveResponse, SubscribeRequest,
    SubscribeResponse, TransactRequest, TransactResponse,
};
use super::response::{KeepAlive, keep_leases_at_end, with_body};
use super::status::InvalidField;
use super::validate::Publisher;
use super::{RequestLimits, Services, digest, jobs, proto, sending, status, validate, wire};

#[tonic::async_trait]
impl QueueService for Services {
    /// A stand-in: [`sending::deliveries`] encodes the stream.
    type SubscribeStream = stream::Empty<Result<SubscribeResponse, Status>>;

    async fn publish(&self, request: Request<PublishRequest>) -> Result<Response<PublishResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.publish_all(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<Self::SubscribeStream>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        if let Some(OnlyToResume(rejection)) = request.extensions().get()
            && request.get_ref().receipts.is_empty()
        {
            return Err(rejection.status());
        }
        let deliveries = services.open_stream(&caller, request.into_inner()).await?;
        let unsent = Arc::clone(deliveries.subscription.counters());
        let body = sending::deliveries(KeepAlive::new(deliveries, self.limits.stream_heartbeat_ms));
        Ok(with_body(stream::empty(), |_| sending::evictable(body, unsent)))
    }

    async fn receive(&self, request: Request<ReceiveRequest>) -> Result<Response<ReceiveResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.long_poll(&caller, request.into_inner()).await
    }

    async fn ack(&self, request: Request<AckRequest>) -> Result<Response<AckResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        // Only the calls of the SQS endpoint are signed, also when another node has forwarded them.
        let is_from_sqs = request.extensions().get::<SignedBy>().is_some();
        let AckRequest { queue, receipts, results } = request.into_inner();
        let settlement =
            if is_from_sqs { Settlement::AckAnyAttempt } else { jobs::ack_settlement(&receipts, &results) };
        let failures = services.settle(&caller, &queue, &receipts, settlement).await?;
        Ok(Response::new(AckResponse { failures }))
    }

    async fn nack(&self, request: Request<NackRequest>) -> Result<Response<NackResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        let failures = services.nack_all(&caller, request.into_inner()).await?;
        Ok(Response::new(NackResponse { failures }))
    }

    async fn extend(&self, request: Request<ExtendRequest>) -> Result<Response<ExtendResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.extend_all(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn heartbeat(
        &self,
        request: Request<proto::HeartbeatRequest>,
    ) -> Result<Response<proto::HeartbeatResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.apply_heartbeat(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn transact(
        &self,
        request: Request<TransactRequest>,
    ) -> Result<Response<TransactResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.transact_all(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn get_message(
        &self,
        request: Request<proto::GetMessageRequest>,
    ) -> Result<Response<proto::GetMessageResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.describe_message(&caller, request.into_inner()).await.map(Response::new)
    }

    async fn cancel_message(
        &self,
        request: Request<proto::CancelMessageRequest>,
    ) -> Result<Response<proto::CancelMessageResponse>, Status> {
        let (mut services, caller) = self.for_caller(&request)?;
        services.cancel_by_id(&caller, request.into_inner()).await.map(Response::new)
    }
}

impl Services {
    async fn publish_all(
        &mut self,
        caller: &Caller,
        request: PublishRequest,
    ) -> Result<PublishResponse, Status> {
        let producer_request = ProducerFields::from(&request).parse(caller)?;
        let target = parse_target(&request)?;
        self.authorize_publish(caller, &target)?;
        // Only a topic can fail because of a queue that the caller did not name.
        let is_topic = matches!(target, Target::Topic(..));
        let to_status = |error: BrokerError| if is_topic { caller.redact(error) } else { error.into() };
        let publisher = self.publisher(caller, &target);
        let parse = |limits: &RequestLimits| {
            let (part, invalid) = parse_messages(target.clone(), &request, limits, publisher)?;
            let id = producer_request.clone().map(|producer_request| ProducerRequest {
                request_hash: digest::checksum_of_publish(&request, &part),
                ..producer_request
            });
            Ok(((part, invalid), id))
        };
        let ((part, invalid), id) = self.parse_unless_repeated(parse).await?;
        let is_independent = request.independent;
        // The messages were copied. Free the request's buffer before the wait for the broker.
        drop(request);
        let count = part.messages.len();
        if !is_independent {
            let submission = Submission { id, parts: [part].into(), ..Submission::default() };
            let result = self.broker.submit(submission).await.map_err(to_status)?.pop();
            return Ok(result.map(|result| publish_response(caller, result, count)).unwrap_or_default());
        }
        let (result, refused) =
            self.broker.publish_independently(id, part, invalid).await.map_err(to_status)?;
        let accepted = publish_response(caller, result, count.saturating_sub(refused.len()));
        Ok(with_refusals(accepted, refused, to_status))
    }

    /// Calls `parse` with the request limits, or with the widest ones for the retry of an applied request.
    ///
    /// A limit may have been lowered since the first attempt, or be lower on a new leader. A rejection would
    /// then tell the client that stored messages were not stored.
    pub(super) async fn parse_unless_repeated<T>(
        &self,
        parse: impl Fn(&RequestLimits) -> Result<(T, Option<ProducerRequest>), InvalidField>,
    ) -> Result<(T, Option<ProducerRequest>), Status> {
        let error = match parse(&self.limits) {
            Ok(parsed) => return Ok(parsed),
            Err(error) => error,
        };
        match parse(&self.limits.for_repeats()) {
            Ok((parsed, Some(id))) if self.broker.is_repeat(id.clone()).await? => Ok((parsed, Some(id))),
            _ => Err(error.into()),
        }
    }

    pub(super) fn publisher<'a>(&self, caller: &'a Caller, target: &Target) -> Publisher<'a> {
        let clock = self.broker.clock();
        Publisher {
            token_name: caller.principal.name(),
            may_manage: matches!(target, Target::Queue(queue) if caller.can_manage(queue)),
            now: clock.wall(clock.now()),
        }
    }

    pub(super) fn authorize_publish(&mut self, caller: &Caller, target: &Target) -> Result<(), Status> {
        match target {
            Target::Queue(queue) => self.authorize(caller, &[Permission::Publish], queue),
            Target::Topic(topic, _) => caller.authorize_topic(&[Permission::Publish], topic),
        }
    }
}

pub(super) fn parse_target(request: &PublishRequest) -> Result<Target, InvalidField> {
    match &request.target {
        Some(WireTarget::Queue(queue)) => {
            let queue = validate::queue_name("queue", queue)?;
            if !request.routing_key.is_empty() {
                return Err(InvalidField::new("routing_key", "applies to topics only; leave it unset"));
            }
            Ok(Target::Queue(queue))
        }
        Some(WireTarget::Topic(topic)) => {
            let topic = validate::topic_name("topic", topic)?;
            Ok(Target::Topic(topic, validate::routing_key("routing_key", &request.routing_key)?))
        }
        None => Err(InvalidField::new("queue", "either queue or topic must be set")),
    }
}

/// Validates the messages of a publish. Attributes are kept only for a topic, whose bindings match on them.
/// The invalid messages of an independent publish are returned as refusals.
pub(super) fn parse_messages(
    target: Target,
    request: &PublishRequest,
    limits: &RequestLimits,
    publisher: Publisher<'_>,
) -> Result<(Part, Vec<Refusal>), InvalidField> {
    let validate::EachMessage { contents, attributes, invalid } = if request.independent {
        validate::each_message(&request.messages, limits, publisher)?
    } else {
        let (contents, attributes) = validate::messages(&request.messages, limits, publisher)?;
        validate::EachMessage { contents, attributes, invalid: Vec::new() }
    };
    let attributes = match target {
        Target::Queue(_) => Vec::new(),
        Target::Topic(..) => attributes,
    };
    Ok((Part { target, messages: contents, attributes }, invalid))
}

/// Inserts a result for each refused message among those of the accepted ones.
fn with_refusals(
    accepted: PublishResponse,
    refused: Vec<Refusal>,
    to_status: impl Fn(BrokerError) -> Status,
) -> PublishResponse {
    if refused.is_empty() {
        return accepted;
    }
    let mut results = Vec::with_capacity(accepted.results.len() + refused.len());
    let mut accepted = accepted.results.into_iter();
    for (index, error) in refused {
        results.extend(accepted.by_ref().take((index as usize).saturating_sub(results.len())));
        let error = Some(bbq_api::reason::publish_error(&to_status(error)));
        results.push(PublishResult { error, ..PublishResult::default() });
    }
    results.extend(accepted);
    PublishResponse { results }
}

/// Builds the response for `count` published messages.
pub(super) fn publish_response(caller: &Caller, result: PartResult, count: usize) -> PublishResponse {
    let results = match result {
        PartResult::Queue(published) => {
            let sequences = published.sequences(count);
            sequences
                .map(|(sequence, duplicate)| PublishResult {
                    sequence: sequence.0,
                    duplicate,
                    ..PublishResult::default()
                })
                .collect()
        }
        PartResult::Topic(results) => {
            results.into_iter().map(|result| topic_result(caller, result)).collect()
        }
    };
    PublishResponse { results }
}

/// Converts the result of publishing one message to a topic, omitting queues that the caller may not see.
fn topic_result(caller: &Caller, result: TopicResult) -> proto::PublishResult {
    let TopicResult { routed, duplicate } = result;
    let routed = caller.visible_routes(routed).into_iter();
    let routed = routed.map(|(queue, sequence)| proto::RoutedMessage { queue, sequence }).collect();
    proto::PublishResult { routed, duplicate, ..Default::default() }
}

/// The maximum length of a producer ID, in bytes.
const PRODUCER_ID_BYTES_MAX: usize = 64;
/// The highest `request_sequence`. The engine needs the number after it, to record that it was evicted.
const REQUEST_SEQUENCE_MAX: u64 = u64::MAX - 1;

/// The fields that make a publish or a transaction idempotent.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ProducerFields<'a> {
    pub(super) id: &'a str,
    pub(super) request_sequence: u64,
    pub(super) first_unconfirmed: u64,
}

impl<'a> From<&'a PublishRequest> for ProducerFields<'a> {
    fn from(request: &'a PublishRequest) -> Self {
        Self {
            id: &request.producer_id,
            request_sequence: request.request_sequence,
            first_unconfirmed: request.first_unconfirmed_sequence,
        }
    }
}

impl ProducerFields<'_> {
    /// Returns `None` if there is no `producer_id`.
    ///
    /// The request hash is left at 0, because it is computed from the validated messages.
    pub(super) fn parse(self, caller: &Caller) -> Result<Option<ProducerRequest>, InvalidField> {
        let Self { id, request_sequence, first_unconfirmed } = self;
        if id.is_empty() {
            return match (request_sequence, first_unconfirmed) {
                (0, 0) => Ok(None),
                (0, _) => Err(InvalidField::new(
                    "first_unconfirmed_sequence",
                    "requires producer_id and request_sequence",
                )),
                (_, _) => Err(InvalidField::new("request_sequence", "requires a producer_id")),
            };
        }
        validate::max_len("producer_id", id, PRODUCER_ID_BYTES_MAX)?;
        if request_sequence == 0 {
            return Err(InvalidField::new("request_sequence", "must be at least 1 with a producer_id"));
        }
        if request_sequence > REQUEST_SEQUENCE_MAX {
            let problem =
                format!("must be at most {REQUEST_SEQUENCE_MAX}; start at 1 with a new producer_id");
            return Err(InvalidField::new("request_sequence", problem));
        }
        if first_unconfirmed > request_sequence {
            let problem =
                format!("must be at most request_sequence ({request_sequence}), got {first_unconfirmed}");
            return Err(InvalidField::new("first_unconfirmed_sequence", problem));
        }
        if request_sequence - first_unconfirmed.max(1) >= UNCONFIRMED_REQUESTS_MAX {
            let problem = format!(
                "is {request_sequence} and first_unconfirmed_sequence is {}, but at most \
             {UNCONFIRMED_REQUESTS_MAX} requests may be unconfirmed; wait for responses, then advance \
             first_unconfirmed_sequence",
                first_unconfirmed.max(1)
            );
            return Err(InvalidField::new("request_sequence", problem));
        }
        let owner = Arc::from(caller.principal.name());
        let producer = ProducerName { owner, id: digest::of_id(&[id]).into() };
        Ok(Some(ProducerRequest {
            producer,
            request_sequence,
            first_unconfirmed_sequence: first_unconfirmed,
            request_hash: 0,
        }))
    }
}

/// The default of `SubscribeRequest.max_in_flight_bytes`.
const IN_FLIGHT_BYTES_DEFAULT: u64 = 16 << 20;
const RECEIVE_MESSAGES_MAX: u32 = 1000;

/// The maximum length of a session ID, in bytes.
const SESSION_ID_BYTES_MAX: usize = 64;

/// A Subscribe stream. Dropping it tells the broker that the stream has ended, and how.
struct Deliveries {
    subscription: Subscription,
    clock: ClockView,
    /// Fires when the connection reaches its maximum age.
    max_age_timer: Option<Pin<Box<Sleep>>>,
    /// Lists the receipts from the session's previous stream whose leases were lost.
    first_response: Option<SubscribeResponse>,
    disconnect: DisconnectCause,
    principal: Arc<dyn Principal>,
}

impl Drop for Deliveries {
    fn drop(&mut self) {
        // A consumer whose token has expired is expected to return with a new one; after a revocation it is
        // not.
        let disconnect =
            if self.principal.has_expired() { Disconnect::Server } else { self.disconnect.get() };
        self.subscription.disconnect(disconnect);
    }
}

impl Services {
    async fn open_stream(
        &mut self,
        caller: &Caller,
        request: SubscribeRequest,
    ) -> Result<Deliveries, Status> {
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
        let (subscription, failed) = self.broker.resume(queue, options).await?;
        let lost = receipt_failures(&failed, &request.receipts);
        let first_response = (request.status.is_some() || !lost.is_empty())
            .then(|| SubscribeResponse { lost, ..Default::default() });
        let max_age_timer = caller.stream_ends_at.map(|at| Box::pin(sleep_until(at)));
        Ok(Deliveries {
            subscription,
            clock: self.broker.clock().clone(),
            max_age_timer,
            first_response,
            disconnect: caller.disconnect.clone(),
            principal: Arc::clone(&caller.principal),
        })
    }

    async fn long_poll(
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
            if wait > Duration(0) {
                tokio::time::sleep(wait.into()).await;
            }
        };
        self.ensure_dead_letter_queue(caller, Permission::Consume, &queue).await?;
        let (deliveries, lease_guard) = self.broker.receive(queue, options, timeout).await?;
        let clock = self.broker.clock();
        let deliveries = deliveries.into_iter().map(|delivery| delivery_to_proto(delivery, clock)).collect();
        let unsent = lease_guard.counters().cloned().unwrap_or_default();
        let body =
            sending::deliveries(stream::iter([Ok(SubscribeResponse { deliveries, ..Default::default() })]));
        let body = keep_leases_at_end(body, lease_guard);
        Ok(with_body(ReceiveResponse::default(), |_| sending::evictable(body, unsent)))
    }

    async fn nack_all(
        &mut self,
        caller: &Caller,
        request: NackRequest,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        let settlement = nack_settlement(&request)?;
        self.settle(caller, &request.queue, &request.receipts, settlement).await
    }

    async fn extend_all(
        &mut self,
        caller: &Caller,
        request: ExtendRequest,
    ) -> Result<ExtendResponse, Status> {
        let queue = validate::queue_name("queue", &request.queue)?;
        self.authorize(caller, &[Permission::Consume], &queue)?;
        let receipts = validate::receipts(&request.receipts, &self.limits)?;
        if let Some(bytes) =
            request.progress.values().map(bytes::Bytes::len).find(|&bytes| bytes > PROGRESS_BYTES_MAX)
        {
            let problem = format!("is {bytes} bytes, the limit is {PROGRESS_BYTES_MAX}; report less");
            return Err(InvalidField::over_limit("progress", problem).into());
        }
        let duration =
            request.lease_duration.map(|duration| validate::clamped(duration, LEASE_MIN, LEASE_MAX));
        let (failed, cancelled) = tokio::try_join!(
            self.broker.settle(queue.clone(), receipts.clone(), Settlement::Extend(duration)),
            self.broker.report_progress(queue, receipts, jobs::parse_progress(&request.progress)),
        )?;
        Ok(ExtendResponse {
            failures: receipt_failures(&failed, &request.receipts),
            cancelled: cancelled.iter().map(receipt_text).collect(),
        })
    }

    async fn settle(
        &mut self,
        caller: &Caller,
        queue: &str,
        receipts: &[String],
        settlement: Settlement,
    ) -> Result<Vec<ReceiptFailure>, Status> {
        let queue = validate::queue_name("queue", queue)?;
        self.authorize(caller, &[Permission::Consume], &queue)?;
        let parsed_receipts = validate::receipts(receipts, &self.limits)?;
        let failed = self.broker.settle(queue, parsed_receipts, settlement).await?;
        Ok(receipt_failures(&failed, receipts))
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
        peer: caller.peer.clone(),
        transport: caller.transport.to_owned(),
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
    let state = match status.state() {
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
    Ok(Some(SessionId(split_u128(digest::of_id(&[caller.principal.name(), id])))))
}

impl Stream for Deliveries {
    type Item = Result<SubscribeResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if let Some(response) = self.first_response.take() {
            return Poll::Ready(Some(Ok(response)));
        }
        if self.max_age_timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
            self.max_age_timer = None;
            self.subscription.disconnect(Disconnect::Server);
            return Poll::Ready(Some(Err(status::max_connection_age())));
        }
        let next = ready!(self.subscription.poll_event(cx));
        Poll::Ready(next.map(|event| match event {
            Ok(SubscriptionEvent::Deliveries(deliveries)) => {
                let delivery = |delivery| delivery_to_proto(delivery, &self.clock);
                let deliveries = deliveries.into_iter().map(delivery).collect();
                let number = self.subscription.last_number().0;
                Ok(SubscribeResponse { deliveries, number, ..Default::default() })
            }
            Ok(SubscriptionEvent::Lost(lost)) => {
                Ok(SubscribeResponse { lost: lost.iter().map(lost_lease).collect(), ..Default::default() })
            }
            Ok(SubscriptionEvent::Cancelled(receipt)) => {
                Ok(SubscribeResponse { cancelled: vec![receipt_text(&receipt)], ..Default::default() })
            }
            Ok(SubscriptionEvent::Recall) => Ok(SubscribeResponse { recall: true, ..Default::default() }),
            Err(error) => Err(error.into()),
        }))
    }
}

/// The typical length of an encoded receipt.
const RECEIPT_BYTES: usize = 24;

/// Formats a receipt with a single allocation, because this runs for every delivery.
pub(super) fn receipt_text(receipt: &Receipt) -> String {
    use std::fmt::Write as _;
    let mut text = String::with_capacity(RECEIPT_BYTES);
    // Writing to a `String` cannot fail.
    let _ = write!(text, "{receipt}");
    text
}

fn failure_reason(error: Failure) -> proto::ReceiptFailureReason {
    match error {
        Failure::Superseded => proto::ReceiptFailureReason::Superseded,
        Failure::Expired => proto::ReceiptFailureReason::Expired,
        Failure::Gone => proto::ReceiptFailureReason::Gone,
        Failure::DeadLettered => proto::ReceiptFailureReason::DeadLettered,
        Failure::TimedOut => proto::ReceiptFailureReason::TimedOut,
        Failure::Invalid => proto::ReceiptFailureReason::Invalid,
    }
}

fn delivery_to_proto(delivery: Delivery, clock: &ClockView) -> proto::Delivery {
    let Delivery {
        receipt,
        attempt,
        is_last_attempt,
        lease_expires_at,
        ack_first,
        lease_duration,
        message,
        ..
    } = delivery;
    proto::Delivery {
        receipt: if lease_expires_at.is_some() { receipt_text(&receipt) } else { String::new() },
        sequence: message.sequence.0,
        attempt,
        published_at: Some(wire::timestamp(clock.wall(message.first_published_at()))),
        lease_expires_at: lease_expires_at.map(|at| wire::timestamp(clock.wall(at))),
        message: message.content.message(),
        lease_remaining: lease_expires_at.map(|at| wire::duration(clock.until(at))),
        last_attempt: is_last_attempt,
        ack_first,
        lease_duration: lease_expires_at.map(|_| wire::duration(lease_duration)),
    }
}

/// Converts a lease that the consumer has lost.
fn lost_lease((receipt, error): &(Receipt, Failure)) -> proto::ReceiptFailure {
    proto::ReceiptFailure { receipt: receipt_text(receipt), reason: failure_reason(*error).into() }
}

/// Pairs each failure with the receipt text from the request.
pub(super) fn receipt_failures(failed: &[FailedReceipt], receipts: &[String]) -> Vec<proto::ReceiptFailure> {
    failed
        .iter()
        .map(|&(index, error)| proto::ReceiptFailure {
            receipt: receipts.get(index).cloned().unwrap_or_default(),
            reason: failure_reason(error).into(),
        })
        .collect()
}

/// The length in bytes to which `NackRequest.reason` is cut.
const NACK_REASON_BYTES_MAX: usize = 1 << 10;
/// The delay of a snooze that names none.
const SNOOZE_DEFAULT: Duration = Duration::seconds(1);

/// A refused nack would leave its message to expire, so details that are out of range are corrected. Only a
/// request that contradicts itself is refused.
pub(super) fn nack_settlement(request: &proto::NackRequest) -> Result<Settlement, InvalidField> {
    let delay = request.delay.map(|delay| validate::clamped(delay, Duration(0), RETRY_DELAY_MAX));
    let retry = match (request.dead_letter, request.unstarted, request.snooze) {
        (false, false, false) => delay.map_or(Retry::Backoff, Retry::After),
        (true, false, false) => Retry::Never,
        (false, true, false) => Retry::Unstarted,
        (false, false, true) => Retry::Snooze(delay.unwrap_or(SNOOZE_DEFAULT)),
        (.., snooze) => {
            let problem = "set at most one of dead_letter, unstarted and snooze";
            return Err(InvalidField::new(if snooze { "snooze" } else { "unstarted" }, problem));
        }
    };
    if matches!(retry, Retry::Never | Retry::Unstarted) && delay.is_some_and(|delay| delay > Duration(0)) {
        let problem = "dead_letter and unstarted take effect at once; set either one of them or a delay";
        return Err(InvalidField::new("delay", problem));
    }
    let reason = &request.reason[..request.reason.floor_char_boundary(NACK_REASON_BYTES_MAX)];
    Ok(Settlement::Nack { retry, reason: Arc::from(reason) })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::super::proto::Message;
    use super::*;

    /// The attributes are `k0` to `k19`, in this order on the wire.
    fn message(rest: &Message, order: impl IntoIterator<Item = u8>) -> Vec<u8> {
        let mut encoded = rest.encode_to_vec();
        for key in order {
            let attributes = [(format!("k{key}"), "v".to_owned())].into();
            encoded.extend(Message { attributes, ..Default::default() }.encode_to_vec());
        }
        encoded
    }

    fn request(message: Vec<u8>) -> PublishRequest {
        let target = Some(WireTarget::Queue("q".to_owned()));
        PublishRequest { target, messages: vec![message.into()], ..Default::default() }
    }

    fn digest(request: &PublishRequest) -> u64 {
        let part = parse_messages(
            parse_target(request).unwrap(),
            request,
            &RequestLimits::default(),
            Publisher::default(),
        );
        digest::checksum_of_publish(request, &part.unwrap().0)
    }

    #[test]
    fn a_nack_is_corrected_rather_than_refused() {
        let nack = |seconds, snooze, reason: &str| {
            let delay = Some(prost_types::Duration { seconds, nanos: 0 });
            let request =
                proto::NackRequest { delay, snooze, reason: reason.to_owned(), ..Default::default() };
            nack_settlement(&request).ok()
        };
        let expected = |retry, reason: &str| Some(Settlement::Nack { retry, reason: reason.into() });
        assert_eq!(nack(86_400, false, ""), expected(Retry::After(Duration::seconds(86_400)), ""));
        assert_eq!(nack(i64::MAX, true, ""), expected(Retry::Snooze(RETRY_DELAY_MAX), ""));
        assert_eq!(nack(-5, false, &"€".repeat(400)), expected(Retry::After(Duration(0)), &"€".repeat(341)));
        let contradiction = proto::NackRequest { snooze: true, dead_letter: true, ..Default::default() };
        assert!(nack_settlement(&contradiction).is_err());
        let delay = Some(prost_types::Duration { seconds: 5, nanos: 0 });
        let dead_later = proto::NackRequest { delay, dead_letter: true, ..Default::default() };
        assert_eq!(nack_settlement(&dead_later).unwrap_err().field, "delay");
        assert_eq!(nack(-5, true, ""), expected(Retry::Snooze(Duration(0)), ""));
    }

    #[test]
    fn the_request_hash_identifies_a_retry() {
        let plain = Message { body: "x".into(), ..Default::default() };
        let original = || request(message(&plain, 0..20));
        let original_hash = digest(&original());
        assert_eq!(digest(&request(message(&plain, (0..20).rev()))), original_hash, "maps have no order");
        assert_eq!(
            digest(&PublishRequest { first_unconfirmed_sequence: 7, ..original() }),
            original_hash,
            "a retry may advance first_unconfirmed_sequence"
        );
        let others = [
            request(message(&Message { body: "y".into(), ..plain.clone() }, 0..20)),
            request(message(&Message { priority: 1, ..plain.clone() }, 0..20)),
            request(message(&plain, 0..19)),
            PublishRequest { independent: true, ..original() },
            PublishRequest { target: Some(WireTarget::Topic("q".to_owned())), ..original() },
            PublishRequest { target: Some(WireTarget::Queue("p".to_owned())), ..original() },
            PublishRequest { messages: vec![message(&plain, 0..20).into(); 2], ..original() },
        ];
        others.iter().for_each(|other| assert_ne!(digest(other), original_hash, "{other:?}"));
        let to_topic = |key: &str| PublishRequest {
            target: Some(WireTarget::Topic("t".to_owned())),
            routing_key: key.to_owned(),
            ..original()
        };
        assert_ne!(digest(&to_topic("k")), digest(&to_topic("")));
    }
}
