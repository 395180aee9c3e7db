//! Hashes of what clients send: of their ids and keys, and of whole requests.
//!
//! Invariants:
//! - The input of a hash is unambiguous: each value follows its length, and each list its number of items.
//! - A hash that stands in for its input is SHA-256, so that nobody can construct a second input for it.
//! - These hashes are stored. Changing one makes the server forget ids and reject retries across an upgrade.

use bbq_api::proto::{AckRequest, PublishRequest};
use bbq_broker::{Part, Target};
use bbq_types::{Content, Envelope, PublisherId, first_128_bits};
use ring::digest::{Context, SHA256};
use xxhash_rust::xxh3::Xxh3;

/// A hash function, with the encoding of its input.
trait Digest {
    fn write(&mut self, bytes: &[u8]);

    fn count(&mut self, count: usize) {
        self.write(&(count as u64).to_be_bytes());
    }

    fn value(&mut self, value: &[u8]) {
        self.count(value.len());
        self.write(value);
    }

    /// The messages are in their canonical encoding, so the order of fields on the wire makes no difference.
    fn part(&mut self, part: &Part) {
        let (kind, name, routing_key) = match &part.target {
            Target::Queue(queue) => ("queue", queue.as_str(), ""),
            Target::Topic(topic, key) => ("topic", topic.as_str(), key.as_str()),
        };
        for text in [kind, name, routing_key] {
            self.value(text.as_bytes());
        }
        self.count(part.messages.len());
        for Content(content) in &part.messages {
            // The envelope is left out, because `deliver_at` gives a retry another delay.
            self.value(&content[Envelope::decode(content).map_or(0, |(_, length)| length)..]);
        }
    }
}

impl Digest for Context {
    fn write(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }
}

impl Digest for Xxh3 {
    fn write(&mut self, bytes: &[u8]) {
        self.update(bytes);
    }
}

/// The hash of an id or key that consists of `texts`.
pub(crate) fn of_id(texts: &[&str]) -> u128 {
    let mut sha256 = Context::new(&SHA256);
    for text in texts {
        sha256.value(text.as_bytes());
    }
    first_128_bits(sha256.finish().as_ref())
}

/// The hash of a token name.
pub(super) fn of_publisher(name: &str) -> PublisherId {
    PublisherId(bbq_types::split_u128(of_id(&[name]))[0].to_be_bytes())
}

/// A checksum that reports a producer's bug of using one `request_sequence` for two requests.
///
/// It runs over every published byte, so it is fast rather than collision resistant. Nothing else depends on
/// it: the token name, the producer id and the sequence identify the request, and the broker checks that a
/// stored result fits the request that it answers.
pub(super) fn checksum_of_publish(request: &PublishRequest, part: &Part) -> u64 {
    let mut xxh3 = Xxh3::new();
    xxh3.value(match (request.independent, request.stop_at_refusal) {
        (false, _) => b"atomic",
        (true, false) => b"independent",
        (true, true) => b"stop at refusal",
    });
    xxh3.part(part);
    xxh3.digest()
}

/// Like [`checksum_of_publish`].
pub(super) fn checksum_of_transaction(acks: &[AckRequest], parts: &[Part]) -> u64 {
    let mut xxh3 = Xxh3::new();
    xxh3.value(b"transaction");
    xxh3.count(acks.len());
    for ack in acks {
        xxh3.value(ack.queue.as_bytes());
        xxh3.count(ack.receipts.len());
        for receipt in &ack.receipts {
            xxh3.value(receipt.as_bytes());
        }
    }
    xxh3.count(parts.len());
    for part in parts {
        xxh3.part(part);
    }
    xxh3.digest()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn part(queue: &str, messages: &[&'static str]) -> Part {
        let messages = messages.iter().map(|&message| Content(message.into())).collect();
        Part { target: Target::Queue(queue.parse().unwrap()), messages, attributes: Vec::new() }
    }

    fn ack(queue: &str, receipts: &[&str]) -> AckRequest {
        AckRequest {
            queue: queue.to_owned(),
            receipts: receipts.iter().map(ToString::to_string).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn an_id_is_the_start_of_the_sha256_of_its_length_and_text() {
        assert_eq!(of_id(&["a"]), 0x3b19_6fd4_907b_edf5_1c30_90e9_835f_2f7c);
        assert_ne!(of_id(&["ab", "c"]), of_id(&["a", "bc"]));
    }

    #[test]
    fn transactions_that_divide_the_same_bytes_differently_have_different_hashes() {
        let hashes = [
            checksum_of_transaction(&[], &[part("q", &["ab"])]),
            checksum_of_transaction(&[], &[part("q", &["a", "b"])]),
            checksum_of_transaction(&[], &[part("q", &["ab", ""])]),
            checksum_of_transaction(&[], &[part("qa", &["b"])]),
            checksum_of_transaction(&[], &[part("q", &["a"]), part("q", &["b"])]),
            checksum_of_transaction(&[ack("q", &["ab"])], &[]),
            checksum_of_transaction(&[ack("q", &["a", "b"])], &[]),
            checksum_of_transaction(&[ack("q", &["a", "q", "b"])], &[]),
            checksum_of_transaction(&[ack("q", &["a"]), ack("q", &["b"])], &[]),
            checksum_of_transaction(&[ack("q", &["a"])], &[part("q", &["b"])]),
        ];
        assert_eq!(HashSet::from(hashes).len(), hashes.len());
    }
}
