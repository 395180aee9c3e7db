//! The lines that publish: to a queue, to a topic, and in a transaction.

use bbq_types::{
    IdempotencyKey, PackedAttributes, ProducerName, ProducerRequest, QueueName, Sequence, TransactionId,
    TransactionName,
};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::names::Place;
use super::script::{Outcome, Reply, Script};
use super::syntax::{NewMessage, attributes, failure_name, list, number, parse_message};
use crate::{BrokerError, Part, PartResult, Submission, Target};

/// What the broker answered for one message and one queue.
struct Stored {
    label: String,
    queue: QueueName,
    sequence: Sequence,
}

/// Parses `publish q MESSAGES` or `send t KEY [+k=v] MESSAGES`, and returns the labels too.
fn parse_part(words: &[&str]) -> (Part, Vec<String>) {
    let (target, rest) = match words {
        ["publish", queue, rest @ ..] => (Target::Queue(queue.parse().unwrap()), rest),
        ["send", topic, key, rest @ ..] => {
            (Target::Topic(topic.parse().unwrap(), key.trim_matches('-').parse().unwrap()), rest)
        }
        _ => panic!("not a publish: {words:?}"),
    };
    let (pairs, rest) = rest.split_at(rest.iter().take_while(|word| word.starts_with('+')).count());
    let parsed = rest.iter().map(|word| parse_message(word));
    let (labels, messages) = parsed.map(|NewMessage { label, content }| (label, content)).unzip();
    let attributes = vec![PackedAttributes::from(&attributes(pairs)); rest.len()];
    (Part { target, messages, attributes }, labels)
}

/// The copies of the messages of one part.
fn stored(target: &Target, labels: Vec<String>, result: PartResult) -> Vec<Stored> {
    let mut all = Vec::new();
    match (target, result) {
        (Target::Queue(queue), PartResult::Queue(published)) => {
            for ((sequence, _), label) in published.sequences(labels.len()).zip(labels) {
                all.push(Stored { label, queue: queue.clone(), sequence });
            }
        }
        (_, PartResult::Topic(results)) => {
            for (result, label) in results.into_iter().zip(labels) {
                let routed = result.routed.into_iter();
                all.extend(routed.map(|it| Stored {
                    label: label.clone(),
                    queue: it.queue,
                    sequence: it.sequence,
                }));
            }
        }
        (_, result) => panic!("a publish to {target:?} gave {result:?}"),
    }
    all
}

/// The key of request `sequence` of the producer `[owner/]id`, whose content is `words`.
pub fn producer_request(producer: &str, sequence: &str, unconfirmed: &str, words: &[&str]) -> IdempotencyKey {
    let (owner, id) = producer.split_once('/').unwrap_or(("me", producer));
    IdempotencyKey::Producer(ProducerRequest {
        producer: ProducerName { owner: owner.into(), id: xxh3_128(id.as_bytes()).into() },
        request_sequence: number(sequence).into(),
        first_unconfirmed_sequence: number(unconfirmed).into(),
        request_hash: xxh3_64(words.join(" ").as_bytes()),
    })
}

/// The key of the transaction `id`, whose content is `words`. The id `-` stands for none.
pub fn transaction_id(id: &str, words: &[&str]) -> Option<IdempotencyKey> {
    let name = TransactionName { namespace: String::new(), owner: "me".to_owned(), id: id.to_owned() };
    let request_hash = [xxh3_64(words.join(" ").as_bytes()), 0];
    (id != "-").then(|| IdempotencyKey::Transaction(TransactionId { name: name.into(), request_hash }))
}

impl Script {
    /// Publishes to one queue. The result lists only the duplicates.
    pub(super) async fn publish(&mut self, id: Option<IdempotencyKey>, words: &[&str]) -> Outcome {
        let Reply::Required(text) = self.submit(id, words, |copy| copy.label.clone()).await? else {
            unreachable!("a submission always has a result")
        };
        if text.starts_with("repeat") {
            return Ok(Reply::Required(text));
        }
        let duplicates: Vec<_> = text.split(' ').filter(|label| label.contains('=')).collect();
        Ok(if duplicates.is_empty() { Reply::ok() } else { Reply::Required(duplicates.join(" ")) })
    }

    /// Submits any parts. The labels of the stored messages get `.queue` appended.
    pub(super) async fn transact(&mut self, id: Option<IdempotencyKey>, words: &[&str]) -> Outcome {
        self.submit(id, words, |copy| format!("{}.{}", copy.label, copy.queue)).await
    }

    async fn submit(
        &mut self,
        id: Option<IdempotencyKey>,
        words: &[&str],
        label_of: fn(&Stored) -> String,
    ) -> Outcome {
        let is_repeat = match &id {
            Some(id) => self.handle().is_repeat(id.clone()).await?,
            None => false,
        };
        let mut submission = Submission { id, ..Submission::default() };
        let mut receipts = Vec::new();
        let mut parts = Vec::new();
        for words in words.chunk_by(|_, next| !matches!(*next, "ack" | "publish" | "send")) {
            if let ["ack", words @ ..] = words {
                submission.acks.push(self.receipts(words));
                receipts.push(words);
            } else {
                let (part, labels) = parse_part(words);
                parts.push((part.target.clone(), labels));
                submission.parts.push(part);
            }
        }
        let results = match self.handle().submit(submission).await {
            Err(BrokerError::Stale { ack, receipt, why, .. }) => {
                return Ok(Reply::Required(format!(
                    "stale {} {}",
                    receipts[ack][receipt],
                    failure_name(why)
                )));
            }
            results => results?,
        };
        let mut shown = Vec::new();
        for ((target, labels), result) in parts.into_iter().zip(results) {
            let mut copies = stored(&target, labels, result);
            copies.sort_by_key(|copy| self.names.queue(copy.queue.as_str()));
            for copy in copies {
                let place = Place { queue: self.names.queue(copy.queue.as_str()), sequence: copy.sequence };
                let label = label_of(&copy);
                shown.push(match self.names.label(place) {
                    Some(original) if is_repeat => original.to_owned(),
                    Some(original) => format!("{label}={original}"),
                    None => {
                        self.names.add_message(place, label.clone());
                        label
                    }
                });
            }
        }
        Ok(Reply::Required(format!("{}{}", if is_repeat { "repeat " } else { "" }, list(shown))))
    }
}
