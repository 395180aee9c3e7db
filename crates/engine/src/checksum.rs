//! A checksum of the logical state, by which replicas compare themselves.
//!
//! It covers facts that users can see: each queue's settings, labels, holds, counts and next sequence, the state of its
//! tracked messages, the topics, and the opaque rows. It does not cover bodies or the index of ids, which the engine
//! does not hold.
//!
//! Invariant: within a cluster version, all releases compute the same value on all machines. So it is fed numbers of
//! a fixed width and stored encodings, and never `Hash` or a memory estimate. The broker's `stored_journals` test
//! pins it. To cover more, branch on the cluster version.

use bbq_types::{QueueId, RowKind, TopicSettings};
use xxhash_rust::xxh3::Xxh3;

use crate::engine::Engine;
use crate::queue::{Depth, Queue};

/// The most queues in one checksum, which then takes a few milliseconds.
const QUEUES_MAX: usize = 4096;

/// The checksum of a range of queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum {
    pub value: u64,
    /// Where the next range starts. After the last queue, it is 0 again.
    pub next_queue: QueueId,
}

impl Engine {
    /// The checksum of up to 4,096 queues, from the id `first_queue` on. The range that starts at 0 also covers the
    /// state that belongs to no queue.
    #[must_use]
    pub fn checksum(&self, first_queue: QueueId) -> Checksum {
        let mut facts = Facts::default();
        if first_queue == QueueId(0) {
            self.add_shared_facts(&mut facts);
        }
        let mut queues = self.queues.range(first_queue..);
        for (_, queue) in queues.by_ref().take(QUEUES_MAX) {
            add_queue_facts(queue, &mut facts);
        }
        let next_queue = queues.next().map_or(QueueId(0), |(&id, _)| id);
        Checksum { value: facts.0.digest(), next_queue }
    }

    fn add_shared_facts(&self, facts: &mut Facts) {
        facts.add_number(self.version().0.into());
        facts.add_number(self.record.epoch.0.into());
        facts.add_number(self.record.next_queue.0.into());
        facts.add_number(self.queues.len() as u64);
        for (name, topic) in self.topics_from("") {
            facts.add_bytes(name.as_str().as_bytes());
            facts.add_number(topic.bindings().len() as u64);
            if self.version() >= TopicSettings::SINCE {
                facts
                    .add_bytes(&postcard::to_vec(&topic.record().settings).expect("settings can be encoded"));
            }
        }
        for kind in [RowKind::Token, RowKind::Schedule] {
            for (name, value) in self.rows(kind).iter() {
                facts.add_bytes(name.as_bytes());
                facts.add_bytes(value);
            }
        }
    }
}

fn add_queue_facts(queue: &Queue, facts: &mut Facts) {
    let record = queue.record();
    facts.add_number(record.id.0.into());
    facts.add_bytes(record.name.as_str().as_bytes());
    facts.add_bytes(&postcard::to_vec(&record.settings).expect("settings can be encoded"));
    facts.add_bytes(&record.labels.to_row().unwrap_or_default());
    facts.add_number(record.next_sequence.0);
    let Depth { ready, scheduled, retrying, leased, blocked, dead, bytes } = queue.depth();
    for count in [ready, scheduled, retrying, leased, blocked, dead, bytes] {
        facts.add_number(count);
    }
    for (priority, untracked) in record.sub_queues.non_empty() {
        facts.add_number(priority.number().into());
        facts.add_number(untracked.messages);
    }
    facts.add_number(queue.fingerprint_sum());
    // No queue has holds below version 24, and a queue without any adds nothing.
    for (name, hold) in queue.holds() {
        facts.add_number(name.0.get());
        facts.add_bytes(&hold.to_row());
    }
    if queue.arrival_count() > 0 {
        facts.add_number(queue.arrival_count() as u64);
    }
}

/// XXH3 with 64 bits.
#[derive(Default)]
struct Facts(Xxh3);

impl Facts {
    fn add_number(&mut self, number: u64) {
        self.0.update(&number.to_le_bytes());
    }

    fn add_bytes(&mut self, bytes: &[u8]) {
        self.add_number(bytes.len() as u64);
        self.0.update(bytes);
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::{
        Command, Content, Envelope, Labels, MessageRef, Millis, Priority, Publication, QueueSettings,
        RowChange, RowKey, Sequence, Timestamp, TopicCommand,
    };

    use super::*;
    use crate::Effects;

    fn apply(engine: &mut Engine, command: Command) {
        engine.apply(Timestamp(0), command, &mut Effects::default());
    }

    fn engine_with_queues(count: usize) -> Engine {
        let mut engine = Engine::default();
        for number in 0..count {
            let name = format!("q{number}").parse().unwrap();
            apply(&mut engine, Command::CreateQueue { name, settings: QueueSettings::default() });
        }
        engine
    }

    fn publish_to(queue: QueueId) -> Command {
        Command::Publish(Publication::to(queue, vec![Content("m".into())]))
    }

    #[test]
    fn a_change_of_each_kind_of_state_changes_the_checksum() {
        let queue = QueueId(0);
        let labels = Labels::new([("team".into(), "shop".into())].into()).unwrap();
        let row = |key, value| Command::ChangeRows(vec![RowChange { key, value }]);
        let unchanged = engine_with_queues(1).checksum(queue);
        for command in [
            publish_to(queue),
            Command::DeleteQueue { queue },
            Command::UpdateQueue {
                queue,
                settings: QueueSettings { paused: true, ..QueueSettings::default() },
            },
            Command::Topic(TopicCommand::Create("events".parse().unwrap())),
            Command::SkipEpochs(1),
            row(RowKey::token("a"), Some("token".into())),
            row(RowKey::schedule(&"a".parse().unwrap()), Some("schedule".into())),
            row(RowKey::labels(queue), labels.to_row()),
        ] {
            let mut engine = engine_with_queues(1);
            apply(&mut engine, command.clone());
            assert_ne!(engine.checksum(queue), unchanged, "{command:?}");
        }
    }

    #[test]
    fn equal_counts_of_different_messages_have_different_checksums() {
        let queue = QueueId(0);
        let checksum_after = |delays: [u64; 2], deleted: u64, paged: &[Sequence]| {
            let mut engine = engine_with_queues(1);
            let content =
                |delay| Content::new(&Envelope { delay: Millis(delay), ..Envelope::default() }, b"m");
            let messages = delays.map(content).to_vec();
            let message = MessageRef {
                sequence: Sequence(deleted),
                size: messages[0].size(),
                priority: Priority::default(),
            };
            apply(&mut engine, Command::Publish(Publication::to(queue, messages)));
            apply(&mut engine, Command::DeleteMessages { queue, candidates: vec![message] });
            apply(&mut engine, Command::PageOut { queue, sequences: paged.to_vec() });
            engine.verify();
            assert_eq!(engine.queue(queue).unwrap().depth().scheduled, 1);
            engine.checksum(queue)
        };
        for paged in [&[][..], &[Sequence(1), Sequence(2)]] {
            let expected = checksum_after([5, 5], 1, paged);
            assert_ne!(checksum_after([5, 5], 2, paged), expected, "the other message is left");
            assert_ne!(checksum_after([5, 6], 1, paged), expected, "it is due later");
        }
    }

    #[test]
    fn the_ranges_cover_every_queue_and_then_start_again() {
        let mut engine = engine_with_queues(QUEUES_MAX + 1);
        let first = engine.checksum(QueueId(0));
        let second = engine.checksum(first.next_queue);
        assert_eq!((first.next_queue, second.next_queue), (QueueId(4096), QueueId(0)));
        apply(&mut engine, publish_to(QueueId(4096)));
        assert_eq!(engine.checksum(QueueId(0)), first);
        assert_ne!(engine.checksum(first.next_queue), second);
    }
}
