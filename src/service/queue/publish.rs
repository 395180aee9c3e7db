//! `Publish`: validates messages for a queue or a topic, and submits them to the broker.
//!
//! Invariant: a message is decoded once, for validation, and stored in a canonical encoding. Deliveries copy
//! those bytes.

use std::sync::Arc;

use bbq_broker::{AfterRefusal, BrokerError, Part, PartResult, Refusal, Submission, Target, TopicResult};
use bbq_types::{ProducerName, ProducerRequest, UNCONFIRMED_REQUESTS_MAX};
use tonic::Status;

use crate::service::caller::{Caller, Permission};
use crate::service::proto::publish_request::Target as WireTarget;
use crate::service::proto::{PublishRequest, PublishResponse, PublishResult};
use crate::service::status::InvalidField;
use crate::service::validate::Publisher;
use crate::service::{RequestLimits, Services, digest, proto, validate};

impl Services {
    pub(super) async fn publish_all(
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
        validate::clock_for_deliver_at(self.broker.clock(), std::slice::from_ref(&request))?;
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
        let after_refusal = if request.stop_at_refusal { AfterRefusal::Stop } else { AfterRefusal::Continue };
        // The messages were copied. Free the request's buffer before the wait for the broker.
        drop(request);
        let count = part.messages.len();
        if !is_independent {
            let submission = Submission { id, parts: [part].into(), ..Submission::default() };
            let result = self.broker.submit(submission).await.map_err(to_status)?.pop();
            return Ok(result.map_or_default(|result| publish_response(caller, result, count)));
        }
        let (result, refused) =
            self.broker.publish_independently(id, part, invalid, after_refusal).await.map_err(to_status)?;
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
            token_name: &caller.identity.name,
            may_manage: matches!(target, Target::Queue(queue) if caller.can(Permission::Manage, queue)),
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
    if request.stop_at_refusal && !request.independent {
        let problem = "requires `independent`; leave it unset to store all messages or none";
        return Err(InvalidField::new("stop_at_refusal", problem));
    }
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
        let owner = Arc::from(caller.identity.name.as_str());
        let producer = ProducerName { owner, id: digest::of_id(&[id]).into() };
        Ok(Some(ProducerRequest {
            producer,
            request_sequence,
            first_unconfirmed_sequence: first_unconfirmed,
            request_hash: 0,
        }))
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::service::proto::Message;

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
            PublishRequest { independent: true, stop_at_refusal: true, ..original() },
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
