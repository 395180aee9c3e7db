//! Publish: checks the call, and reads each message once.

use bbq_types::{IdempotencyKey, ProducerRequest};
use tonic::Status;
use xxhash_rust::xxh3::Xxh3;

use super::access::{Caller, Permission};
use super::proto::publish_request::Target as WireTarget;
use super::proto::{PublishRequest, PublishResponse, PublishResult};
use super::status::Invalid;
use super::{RequestLimits, Services, check, producer, topics};
use crate::broker::{Part, PartResult, Submission, Target};

impl Services {
    pub(super) async fn publish_all(
        &self,
        caller: &Caller,
        request: PublishRequest,
    ) -> Result<PublishResponse, Status> {
        let call = producer::call(caller, &request)?;
        let target = target(&request)?;
        may_publish(caller, &target)?;
        let mut hasher = call.is_some().then(|| hasher(&request));
        let part = part(target, &request, &self.limits, hasher.as_mut())?;
        let count = part.messages.len();
        let id = call.zip(hasher).map(|(call, hasher)| {
            IdempotencyKey::Producer(ProducerRequest { request_hash: hasher.digest(), ..call })
        });
        let submission = Submission { id, acks: Vec::new(), parts: [part].into() };
        let results = self.broker.submit(submission).await.map_err(|error| caller.told(error))?;
        Ok(results.into_iter().map(|result| response(caller, result, count)).next().unwrap_or_default())
    }
}

/// Where a publish goes.
pub(super) fn target(request: &PublishRequest) -> Result<Target, Invalid> {
    match &request.target {
        Some(WireTarget::Queue(queue)) => {
            let queue = check::queue_name("queue", queue)?;
            if !request.routing_key.is_empty() {
                return Err(Invalid::new("routing_key", "it is for topics only; leave it unset"));
            }
            Ok(Target::Queue(queue))
        }
        Some(WireTarget::Topic(topic)) => {
            let topic = topics::topic_name("topic", topic)?;
            Ok(Target::Topic(topic, topics::key("routing_key", &request.routing_key)?))
        }
        None => Err(Invalid::new("queue", "name the queue or the topic to publish to")),
    }
}

pub(super) fn may_publish(caller: &Caller, target: &Target) -> Result<(), Status> {
    match target {
        Target::Queue(queue) => caller.may(&[Permission::Publish], queue),
        Target::Topic(topic, _) => caller.may_at(&[Permission::Publish], "topic", topic.as_str()),
    }
}

/// The messages of a publish, read once.
pub(super) fn part(
    target: Target,
    request: &PublishRequest,
    limits: &RequestLimits,
    hasher: Option<&mut Xxh3>,
) -> Result<Part, Invalid> {
    let (messages, attributes) = check::messages(&request.messages, limits, hasher)?;
    let attributes = match target {
        Target::Queue(_) => Vec::new(),
        Target::Topic(..) => attributes,
    };
    Ok(Part { target, messages, attributes })
}

/// A hasher that already holds the publish's target. The final hash is stored on disk.
/// Changing the hash would make the server refuse a publish that is repeated after an upgrade.
fn hasher(request: &PublishRequest) -> Xxh3 {
    let mut hasher = Xxh3::new();
    digest_target(&mut hasher, request);
    hasher
}

/// Feeds where a publish goes to a hasher.
pub(super) fn digest_target(hasher: &mut Xxh3, request: &PublishRequest) {
    let (kind, name) = match &request.target {
        Some(WireTarget::Queue(queue)) => (1, queue.as_str()),
        Some(WireTarget::Topic(topic)) => (2, topic.as_str()),
        None => (0, ""),
    };
    for text in [name, &request.routing_key] {
        hasher.update(text.as_bytes());
        hasher.update(&[0, kind]);
    }
}

/// Builds the response for `count` published messages.
pub(super) fn response(caller: &Caller, result: PartResult, count: usize) -> PublishResponse {
    let results = match result {
        PartResult::Queue(published) => {
            let numbered = published.sequences(count);
            numbered
                .map(|(sequence, duplicate)| PublishResult {
                    sequence: sequence.0,
                    duplicate,
                    ..PublishResult::default()
                })
                .collect()
        }
        PartResult::Topic(results) => results.into_iter().map(|one| topics::result(caller, one)).collect(),
    };
    PublishResponse { results }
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
        let mut hasher = hasher(request);
        check::messages(&request.messages, &RequestLimits::default(), Some(&mut hasher)).unwrap();
        hasher.digest()
    }

    #[test]
    fn the_same_request_has_the_same_hash_and_any_other_has_another() {
        let plain = Message { body: "x".into(), ..Default::default() };
        let same = || request(message(&plain, 0..20));
        let first = digest(&same());
        assert_eq!(digest(&request(message(&plain, (0..20).rev()))), first, "maps have no order");
        assert_eq!(
            digest(&PublishRequest { first_unconfirmed_sequence: 7, ..same() }),
            first,
            "others were answered since"
        );
        let others = [
            request(message(&Message { body: "y".into(), ..plain.clone() }, 0..20)),
            request(message(&Message { priority: 1, ..plain.clone() }, 0..20)),
            request(message(&plain, 0..19)),
            PublishRequest { target: Some(WireTarget::Topic("q".to_owned())), ..same() },
            PublishRequest { target: Some(WireTarget::Queue("p".to_owned())), ..same() },
            PublishRequest { routing_key: "k".to_owned(), ..same() },
            PublishRequest { messages: vec![message(&plain, 0..20).into(); 2], ..same() },
        ];
        others.iter().for_each(|other| assert_ne!(digest(other), first, "{other:?}"));
    }
}
