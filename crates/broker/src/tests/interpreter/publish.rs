//! The lines that publish: to a queue, to a topic, and in a transaction.

use bbq_api::reason::ApiError;
use bbq_types::{PackedAttributes, ProducerName, ProducerRequest, QueueName, Sequence, WallTime};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::names::Place;
use super::script::{Outcome, Reply, Script};
use super::syntax::{NewMessage, attributes, failure_name, list, number, parse_message};
use crate::{AfterRefusal, BrokerError, Part, PartResult, Submission, Target};

/// The broker's answer for one message and one queue.
struct Stored {
    label: String,
    queue: QueueName,
    sequence: Sequence,
}

/// Whether the broker has applied a request before.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    First,
    Repeat,
}

impl Attempt {
    fn reply(self, shown: Vec<String>) -> Reply {
        let prefix = if self == Self::Repeat { "repeat " } else { "" };
        Reply::Required(format!("{prefix}{}", list(shown)))
    }
}

/// Parses `publish q MESSAGES` or `send t KEY [+k=v] MESSAGES`, and returns the labels too.
fn parse_part(words: &[&str], now: WallTime) -> (Part, Vec<String>) {
    let (target, rest) = match words {
        ["publish", queue, rest @ ..] => (Target::Queue(queue.parse().unwrap()), rest),
        ["send", topic, key, rest @ ..] => {
            (Target::Topic(topic.parse().unwrap(), key.trim_matches('-').parse().unwrap()), rest)
        }
        _ => panic!("not a publish: {words:?}"),
    };
    let (pairs, rest) = rest.split_at(rest.iter().take_while(|word| word.starts_with('+')).count());
    let parsed = rest.iter().map(|word| parse_message(word, now));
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
pub fn producer_request(
    producer: &str,
    sequence: &str,
    unconfirmed: &str,
    words: &[&str],
) -> ProducerRequest {
    let (owner, id) = producer.split_once('/').unwrap_or(("me", producer));
    ProducerRequest {
        producer: ProducerName { owner: owner.into(), id: xxh3_128(id.as_bytes()).into() },
        request_sequence: number(sequence).into(),
        first_unconfirmed_sequence: number(unconfirmed).into(),
        request_hash: xxh3_64(words.join(" ").as_bytes()),
    }
}

impl Script {
    /// Publishes to one queue. The result lists only the duplicates.
    pub(super) async fn publish(&mut self, id: Option<ProducerRequest>, words: &[&str]) -> Outcome {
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
    pub(super) async fn transact(&mut self, id: Option<ProducerRequest>, words: &[&str]) -> Outcome {
        self.submit(id, words, |copy| format!("{}.{}", copy.label, copy.queue)).await
    }

    /// Publishes independently. The result lists the copies as for a transaction, and then the refusals.
    pub(super) async fn publish_each(
        &mut self,
        id: Option<ProducerRequest>,
        words: &[&str],
        after_refusal: AfterRefusal,
    ) -> Outcome {
        let attempt = self.attempt(id.as_ref()).await?;
        let (part, mut labels) = parse_part(words, self.server.wall_time());
        let target = part.target.clone();
        let (result, refused) =
            self.handle().publish_independently(id, part, Vec::new(), after_refusal).await?;
        let mut refusals = Vec::new();
        for (index, error) in refused.into_iter().rev() {
            let reason = ApiError::from(error).reason().spec().name;
            refusals.push(format!("{}:{reason}", labels.remove(index as usize)));
        }
        let copies = stored(&target, labels, result);
        let mut shown = self.show(copies, attempt, |copy| format!("{}.{}", copy.label, copy.queue));
        shown.extend(refusals.into_iter().rev());
        Ok(attempt.reply(shown))
    }

    async fn attempt(&mut self, id: Option<&ProducerRequest>) -> Result<Attempt, BrokerError> {
        Ok(match id {
            Some(id) if self.handle().is_repeat(id.clone()).await? => Attempt::Repeat,
            Some(_) | None => Attempt::First,
        })
    }

    /// Names new copies with `label_of`, and returns the text of each copy.
    fn show(
        &mut self,
        mut copies: Vec<Stored>,
        attempt: Attempt,
        label_of: fn(&Stored) -> String,
    ) -> Vec<String> {
        copies.sort_by_key(|copy| self.names.queue(copy.queue.as_str()));
        let mut shown = Vec::new();
        for copy in copies {
            let place = Place { queue: self.names.queue(copy.queue.as_str()), sequence: copy.sequence };
            let label = label_of(&copy);
            shown.push(match self.names.label(place) {
                Some(original) if attempt == Attempt::Repeat => original.to_owned(),
                Some(original) => format!("{label}={original}"),
                None => {
                    self.names.add_message(place, label.clone());
                    label
                }
            });
        }
        shown
    }

    async fn submit(
        &mut self,
        id: Option<ProducerRequest>,
        words: &[&str],
        label_of: fn(&Stored) -> String,
    ) -> Outcome {
        let attempt = self.attempt(id.as_ref()).await?;
        let mut submission = Submission { id, ..Submission::default() };
        let mut receipts = Vec::new();
        let mut parts = Vec::new();
        for words in words.chunk_by(|_, next| !matches!(*next, "ack" | "publish" | "send")) {
            if let ["ack", words @ ..] = words {
                submission.acks.push(self.receipts(words));
                receipts.push(words);
            } else {
                let (part, labels) = parse_part(words, self.server.wall_time());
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
            shown.extend(self.show(stored(&target, labels, result), attempt, label_of));
        }
        Ok(attempt.reply(shown))
    }
}
