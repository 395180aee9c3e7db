//! The message IDs, deduplication IDs and outcomes of format 13, in the tree `ids`.
//!
//! ```text
//! key      | table u8 | queue u32 | kind of ID u8 | highest key of the block u128 |
//! value    | length u16 | LZ4 block of: key u128, value |
//!
//! table    key                                      value
//! 2        sequence                                 `Record`
//! 3        time u56 | sequence u64 | tag u8         with a tag, the end of a purged range of priority `tag - 1`
//! ```
//!
//! Invariants:
//! - IDs are added in sequence order, so that each refers to its newest message.
//! - Outcomes are added in the order of their times, because the positions of their results must ascend.

use std::collections::BTreeMap;

use bbq_broker::{dead_letter_attribute, dead_letter_source};
use bbq_types::{
    AckResult, Change, Content, DeliveryState, IdChange, IdClaim, IdHash, IdHolder, IdKind, IdRecord,
    Location, MessageOutcome, Millis, OutcomeKind, Priority, PublisherId, PurgedRange, QueueId, QueueName,
    QueueRecord, Sequence, SubQueue, Timestamp, split_u128,
};
use bytes::Bytes;
use serde::Deserialize;

use crate::archive::Archive;
use crate::content;
use crate::conversion::Conversion;
use crate::error::{Result, malformed};
use crate::input::Input;

const RECORDS: u8 = 2;
const LOG: u8 = 3;

/// This many outcomes are looked up together, in the order of their rows. Each can have 17 KiB.
const OUTCOMES_PER_LOOKUP: usize = 1024;

#[derive(Deserialize)]
struct Record {
    hash: IdHash,
    text: String,
    publisher: PublisherId,
    published_at: Timestamp,
    holder: (Sequence, u32, SubQueue),
    outcome: Option<Outcome>,
}

#[derive(Deserialize)]
struct Outcome {
    kind: OutcomeKind,
    at: Timestamp,
    attempts: u32,
    ran_for: Option<Millis>,
    error: Option<String>,
    result: AckResult,
}

impl Outcome {
    /// The outcome without its error and its result.
    fn summary(&self) -> MessageOutcome {
        let Self { kind, at, attempts, ran_for, .. } = *self;
        MessageOutcome { attempts, ran_for, ..MessageOutcome::new(kind, None, at) }
    }
}

/// The entries of a table from the key `from` on.
fn entries(
    archive: &Archive,
    (table, queue, kind): (u8, QueueId, IdKind),
    from: u128,
) -> impl Iterator<Item = Result<(u128, Bytes)>> {
    let prefix = [&[table][..], &queue.0.to_be_bytes(), &[kind as u8]].concat();
    let blocks = archive.rows_from("ids", &prefix, &[&prefix[..], &from.to_be_bytes()].concat());
    let entries = blocks.flat_map(|row| match row.and_then(|(_, value)| decode_block(&value)) {
        Ok(entries) => entries.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    });
    entries.skip_while(move |entry| entry.as_ref().is_ok_and(|&(key, _)| key < from))
}

fn decode_block(value: &[u8]) -> Result<Vec<(u128, Bytes)>> {
    let mut input = Input(value);
    let length = input.u16()?;
    let block = lz4_flex::block::decompress(input.0, length.into());
    let block = Bytes::from(block.map_err(|_| malformed("a block of IDs cannot be decompressed"))?);
    let (mut input, mut entries) = (Input(&block), Vec::new());
    while !input.is_empty() {
        let (key, value): ([u8; 16], &[u8]) = input.take()?;
        entries.push((u128::from_be_bytes(key), block.slice_ref(value)));
    }
    Ok(entries)
}

/// The record of a message's ID.
fn find(archive: &Archive, queue: QueueId, sequence: Sequence) -> Result<Option<Record>> {
    let entry = entries(archive, (RECORDS, queue, IdKind::Message), sequence.0.into()).next().transpose()?;
    entry
        .filter(|&(key, _)| key == u128::from(sequence.0))
        .map(|(_, value)| Input(&value).take_last())
        .transpose()
}

fn apply(
    conversion: &mut Conversion<'_>,
    queue: QueueId,
    changes: impl IntoIterator<Item = IdChange>,
) -> Result<()> {
    Ok(conversion.import.apply(changes.into_iter().map(|change| Change::Ids { queue, change }))?)
}

/// Adds the IDs of a queue. Those of [`IdKind::Message`] get their outcomes from [`Jobs::copy_outcomes`].
pub(crate) fn copy_ids(conversion: &mut Conversion<'_>, queue: &QueueRecord) -> Result<()> {
    for kind in [IdKind::Deduplication, IdKind::Message] {
        for entry in entries(conversion.archive, (RECORDS, queue.id, kind), 0) {
            let Record { hash, text, publisher, published_at, holder, outcome } =
                Input(&entry?.1).take_last()?;
            let (sequence, size, sub_queue) = holder;
            if sequence >= queue.next_sequence {
                break;
            }
            let holder = IdHolder { sequence, size, sub_queue, stored_at: published_at, fairness_key: None };
            let added =
                IdChange::Added(kind, Box::new(IdRecord { text, publisher, ..IdRecord::new(hash, holder) }));
            let outcome = outcome.filter(|_| kind == IdKind::Deduplication);
            let ended = outcome.map(|outcome| IdChange::Ended(sequence, outcome.summary()));
            apply(conversion, queue.id, [added].into_iter().chain(ended))?;
        }
    }
    Ok(())
}

/// The parts of outcomes that are only known once the messages have been copied.
pub(crate) struct Jobs {
    queue_ids: BTreeMap<QueueName, QueueId>,
    /// The dead letter of each message that has a record, at 56 bytes each. Sorted by [`Self::finish_messages`].
    dead_letters: Vec<((QueueId, Sequence), Location)>,
    /// The running jobs that end with their leases.
    ended: BTreeMap<(QueueId, Sequence), MessageOutcome>,
}

impl Jobs {
    pub(crate) fn new<'a>(queues: impl Iterator<Item = &'a QueueRecord>) -> Self {
        let queue_ids = queues.map(|queue| (queue.name.clone(), queue.id)).collect();
        Self { queue_ids, dead_letters: Vec::new(), ended: BTreeMap::new() }
    }

    /// Gives a running job that was cancelled or replaced its outcome, after all older outcomes.
    pub(crate) fn end_later(
        &mut self,
        conversion: &mut Conversion<'_>,
        queue: &QueueRecord,
        sequence: Sequence,
        kind: OutcomeKind,
        state: &DeliveryState,
    ) {
        let note = "a job that was cancelled or replaced while it ran has ended, and is not delivered again";
        conversion.note(note, format!("message {sequence} of queue {}", queue.name));
        self.ended.insert(
            (queue.id, sequence),
            MessageOutcome::new(kind, Some(state), conversion.import.engine.now),
        );
    }

    /// Completes the record of an existing message's ID with what only the message tells.
    pub(crate) fn adopt(
        &mut self,
        conversion: &mut Conversion<'_>,
        queue: &mut QueueRecord,
        (content, holder): (&mut Content, IdHolder),
        state: Option<&DeliveryState>,
    ) -> Result<()> {
        let envelope = content.envelope().unwrap_or_default();
        let Some(id) = envelope.id else { return Ok(()) };
        if id.claim == IdClaim::DeadLetter {
            let Some(origin) = self.origin_of(conversion.archive, content, id.hash)? else {
                *content = content::without_link(content);
                return Ok(());
            };
            queue.ids_end = queue.ids_end.max(holder.sequence.next());
            self.dead_letters.push((origin, Location { queue: queue.id, holder }));
            let link = IdRecord::new(IdHash::of_origin(origin.0, origin.1), holder);
            return apply(conversion, queue.id, [IdChange::Added(IdKind::DeadLetter, Box::new(link))]);
        }
        // A newer message may have taken the ID of a dead one. The record of such a message is exact enough.
        let is_exact = envelope.fairness_key.is_none() && envelope.first_published_at.is_none();
        let has_newer = || state.is_some_and(DeliveryState::is_dead);
        if is_exact || has_newer() {
            return Ok(());
        }
        let record = IdRecord {
            text: content.id_and_kind().0,
            publisher: id.publisher,
            published_at: envelope.first_published_at.unwrap_or(holder.stored_at),
            ..IdRecord::new(id.hash, holder)
        };
        apply(conversion, queue.id, [IdChange::Added(IdKind::Message, Box::new(record))])
    }

    /// The message that a dead letter was made from, if that still has the record of the ID `hash`.
    fn origin_of(
        &self,
        archive: &Archive,
        content: &Content,
        hash: IdHash,
    ) -> Result<Option<(QueueId, Sequence)>> {
        let queue = dead_letter_source(content).and_then(|name| self.queue_ids.get(&name).copied());
        let sequence =
            dead_letter_attribute(content, "sequence").and_then(|text| text.parse().ok()).map(Sequence);
        let Some((queue, sequence)) = queue.zip(sequence) else { return Ok(None) };
        let has_died = |record: Record| {
            record.hash == hash
                && record.outcome.is_some_and(|outcome| outcome.kind == OutcomeKind::DeadLettered)
        };
        Ok(find(archive, queue, sequence)?.is_some_and(has_died).then_some((queue, sequence)))
    }

    pub(crate) fn finish_messages(&mut self) {
        self.dead_letters.sort_unstable_by_key(|&(origin, _)| origin);
    }

    /// Adds the outcomes of a queue's message IDs, which a checkpoint must have stored.
    pub(crate) fn copy_outcomes(
        &mut self,
        conversion: &mut Conversion<'_>,
        queue: &mut QueueRecord,
    ) -> Result<()> {
        let mut sequences = Vec::new();
        for entry in entries(conversion.archive, (LOG, queue.id, IdKind::Message), 0) {
            let (key, value) = entry?;
            let (at, sequence) = (Timestamp(split_u128(key >> 72)[1]), Sequence(split_u128(key >> 8)[1]));
            let priority =
                key.to_le_bytes()[0].checked_sub(1).and_then(|number| Priority::new(number.into()));
            match priority.zip(Input(&value).take_last::<Option<Sequence>>()?) {
                Some((priority, until)) => {
                    let messages = until.0.saturating_sub(sequence.0);
                    let range = PurgedRange { priority, sequences: sequence..until, messages, at };
                    apply(conversion, queue.id, [IdChange::Purged(range)])?;
                }
                None => sequences.push(sequence),
            }
            if sequences.len() == OUTCOMES_PER_LOOKUP {
                self.copy_outcomes_of(conversion, queue, std::mem::take(&mut sequences))?;
            }
        }
        self.copy_outcomes_of(conversion, queue, sequences)?;
        let of_queue = (queue.id, Sequence(0))..=(queue.id, Sequence(u64::MAX));
        for ((_, sequence), outcome) in self.ended.extract_if(of_queue, |_, _| true) {
            end(conversion, queue, sequence, outcome, AckResult::None)?;
        }
        Ok(())
    }

    fn copy_outcomes_of(
        &self,
        conversion: &mut Conversion<'_>,
        queue: &mut QueueRecord,
        mut sequences: Vec<Sequence>,
    ) -> Result<()> {
        sequences.sort_unstable();
        let mut outcomes = BTreeMap::new();
        for sequence in sequences {
            let outcome = find(conversion.archive, queue.id, sequence)?.and_then(|record| record.outcome);
            outcomes.extend(outcome.map(|outcome| ((outcome.at, sequence), outcome)));
        }
        for ((_, sequence), outcome) in outcomes {
            let link = self.dead_letters.binary_search_by_key(&(queue.id, sequence), |&(origin, _)| origin);
            let dead_letter = link.ok().map(|index| Box::new(self.dead_letters[index].1));
            let new = MessageOutcome {
                error: outcome.error.as_deref().map(Into::into),
                dead_letter,
                ..outcome.summary()
            };
            end(conversion, queue, sequence, new, outcome.result)?;
        }
        Ok(())
    }
}

/// Stores an outcome with its error text and its result.
fn end(
    conversion: &mut Conversion<'_>,
    queue: &mut QueueRecord,
    sequence: Sequence,
    mut outcome: MessageOutcome,
    result: AckResult,
) -> Result<()> {
    outcome.error_position = outcome.error.is_some().then(|| queue.next_payload.allocate(outcome.at));
    let result = (result != AckResult::None)
        .then(|| IdChange::Result(sequence, result, queue.next_payload.allocate(outcome.at)));
    apply(conversion, queue.id, [IdChange::Ended(sequence, outcome)].into_iter().chain(result))
}
