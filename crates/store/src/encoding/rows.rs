//! Keys of the state database, and the values of its `meta`, `queues` and `sweeps` trees.
//!
//! Keys are big-endian, so that sled's byte order is numeric order. Each layout is documented at its encoder.

use bbq_types::{
    ArrivalTime, Circuit, ClockOffset, DelayedRun, EngineRecord, Epoch, Ledger, LogId, PageId, Priority,
    QueueId, QueueOrigin, QueueRecord, Sequence, SubQueue, SubQueueId, SubQueueRecord, SubQueues, Timestamp,
};

use super::flow_control::{put_circuit, read_circuit};
use super::ledger::{put_ledger, read_ledger};
use super::{Input, Malformed, put_bytes, put_varint, settings};
use crate::encoding;

/// Identifies a chunk by its sub-queue and its first sequence. The key of `chunks`, `records` and `sweeps`.
///
/// ```text
/// | queue u32 | sub-queue u8 | first sequence u64 |
/// ```
///
/// The sub-queue byte is the priority (0 to 9), plus 16 for a delayed [`SubQueue`].
///
/// The sub-queue is the priority (0 to 9), plus 16 for messages published with a delay. Within a sub-queue,
/// key order is delivery order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ChunkKey {
    pub(crate) sub_queue: SubQueueId,
    pub(crate) first: Sequence,
}

impl ChunkKey {
    pub(crate) const BYTES: usize = 13;
    pub(crate) const PART_BYTES: usize = 15;

    pub(crate) fn new(sub_queue: impl Into<SubQueueId>, first: Sequence) -> Self {
        Self { sub_queue: sub_queue.into(), first }
    }

    pub(crate) fn encode(self) -> [u8; 13] {
        let mut key = [0; 13];
        key[..4].copy_from_slice(&self.sub_queue.queue.0.to_be_bytes());
        key[4] = self.sub_queue.sub_queue.number();
        key[5..].copy_from_slice(&self.first.0.to_be_bytes());
        key
    }

    /// The key with a u16 appended. This is the key of a large message's part (numbered from 0), or of an
    /// additional piece of the chunk's delivery record (numbered from 1).
    pub(crate) fn part(self, part: u16) -> [u8; 15] {
        let mut key = [0; 15];
        key[..13].copy_from_slice(&self.encode());
        key[13..].copy_from_slice(&part.to_be_bytes());
        key
    }

    /// Ignores any bytes after the first 13, so it also accepts the keys of parts and pieces.
    pub(crate) fn decode(key: &[u8]) -> Result<Self, Malformed> {
        let mut input = Input::new(key);
        let queue = QueueId(input.u32()?);
        let sub_queue = SubQueue::new(input.u8()?).ok_or(Malformed("unknown sub-queue in a key"))?;
        Ok(Self { sub_queue: SubQueueId { queue, sub_queue }, first: Sequence(input.u64()?) })
    }
}

/// Identifies a page. The key of `pages` and `page_records`.
///
/// ```text
/// | queue u32 | page id u64 |
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PageKey {
    pub(crate) queue: QueueId,
    pub(crate) id: PageId,
}

impl PageKey {
    pub(crate) const BYTES: usize = 12;
    pub(crate) const BODIES_BYTES: usize = 14;

    pub(crate) fn encode(self) -> [u8; Self::BYTES] {
        let mut key = [0; Self::BYTES];
        key[..4].copy_from_slice(&self.queue.0.to_be_bytes());
        key[4..].copy_from_slice(&self.id.0.to_be_bytes());
        key
    }

    /// The key in `page_bodies` of the copies that begin with the entry at `index`.
    pub(crate) fn bodies(self, index: u16) -> [u8; Self::BODIES_BYTES] {
        let mut key = [0; Self::BODIES_BYTES];
        key[..Self::BYTES].copy_from_slice(&self.encode());
        key[Self::BYTES..].copy_from_slice(&index.to_be_bytes());
        key
    }

    /// All keys that the page can have in `page_bodies`.
    pub(crate) fn all_bodies(self) -> std::ops::RangeInclusive<[u8; Self::BODIES_BYTES]> {
        self.bodies(0)..=self.bodies(u16::MAX)
    }

    pub(crate) fn decode(key: &[u8]) -> Result<Self, Malformed> {
        let mut input = Input::new(key);
        let decoded = Self { queue: QueueId(input.u32()?), id: PageId(input.u64()?) };
        input.finish().map(|()| decoded)
    }
}

/// The seed of a value's checksum: the sequence or the page id in its key. A value under the wrong key
/// therefore does not verify.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Seed(pub(crate) u64);

impl Seed {
    /// The seed for a key of `chunks`, `parts`, `pages` or `page_bodies`.
    pub(crate) fn of_key(key: &[u8]) -> Result<Self, Malformed> {
        match key.len() {
            PageKey::BYTES | PageKey::BODIES_BYTES => {
                PageKey::decode(&key[..PageKey::BYTES]).map(|key| key.id.into())
            }
            _ => ChunkKey::decode(key).map(|key| key.first.into()),
        }
    }
}

impl From<Sequence> for Seed {
    fn from(sequence: Sequence) -> Self {
        Self(sequence.0)
    }
}

impl From<PageId> for Seed {
    fn from(id: PageId) -> Self {
        Self(id.0)
    }
}

/// Key of the `queues` tree: the queue id, as a u32.
pub(crate) fn queue_key(queue: QueueId) -> [u8; 4] {
    queue.0.to_be_bytes()
}

/// Key of the `sweeps` tree.
pub(crate) fn sweep_key(sub_queue: impl Into<SubQueueId>, from: Sequence) -> [u8; 13] {
    ChunkKey::new(sub_queue, from).encode()
}

pub(crate) fn decode_sweep_key(key: &[u8]) -> Result<(SubQueueId, Sequence), Malformed> {
    if key.len() != 13 {
        return Err(Malformed("a sweep key must be 13 bytes"));
    }
    ChunkKey::decode(key).map(|ChunkKey { sub_queue, first }| (sub_queue, first))
}

/// An exclusive upper bound for all keys of a sub-queue.
pub(crate) fn end_key(sub_queue: SubQueueId) -> [u8; 5] {
    let mut key = [0; 5];
    key[..4].copy_from_slice(&sub_queue.queue.0.to_be_bytes());
    // Cannot overflow: sub-queue numbers are far below 255.
    key[4] = sub_queue.sub_queue.number() + 1;
    key
}

const STATE_VERSION: u8 = 1;
const QUEUE_VERSION: u8 = 3;
// In a queue row, these bytes appear where a priority would, and announce an optional field.
const LEDGER_TAG: u8 = 240;
const QUOTA_NAMESPACE_TAG: u8 = 241;
const ARRIVAL_TIME_TAG: u8 = 242;
const CIRCUIT_TAG: u8 = 243;
const DELAYED_RUNS_TAG: u8 = 253;
const FORGOTTEN_IDS_TAG: u8 = 254;
const MESSAGE_TTL_TAG: u8 = 255;

/// The `meta` key of the row that identifies the checkpoint.
pub(crate) const STATE_KEY: &[u8] = b"state";

/// The `meta` key of the u64 index of the last configuration entry that the checkpoint covers, if any.
pub(crate) const CONFIG_INDEX_KEY: &[u8] = b"config";

/// Encodes the `state` row of `meta`.
///
/// ```text
/// | version u8 = 1 | term u64 | index u64 | next queue u32 | epoch u32 | now u64 | clock offset i64 |
/// | end of the session grace period u64 | memory for retained results u64, or all ones if not set |
/// | next page id u64 |
/// ```
pub(crate) fn encode_state(applied: LogId, engine: EngineRecord) -> Vec<u8> {
    let EngineRecord { next_queue, epoch, now, clock_offset, sessions_until, retained_bytes_max, next_page } =
        engine;
    let mut out = vec![STATE_VERSION];
    out.extend_from_slice(&applied.term.to_be_bytes());
    out.extend_from_slice(&applied.index.to_be_bytes());
    out.extend_from_slice(&next_queue.0.to_be_bytes());
    out.extend_from_slice(&epoch.0.to_be_bytes());
    out.extend_from_slice(&now.0.to_be_bytes());
    out.extend_from_slice(&clock_offset.0.to_be_bytes());
    out.extend_from_slice(&sessions_until.0.to_be_bytes());
    out.extend_from_slice(&retained_bytes_max.unwrap_or(u64::MAX).to_be_bytes());
    out.extend_from_slice(&next_page.0.to_be_bytes());
    out
}

pub(crate) fn decode_state(value: &[u8]) -> Result<(LogId, EngineRecord), Malformed> {
    let mut input = Input::new(value);
    input.version(STATE_VERSION)?;
    let applied = LogId { term: input.u64()?, index: input.u64()? };
    let (next_queue, epoch) = (QueueId(input.u32()?), Epoch(input.u32()?));
    let now = Timestamp(input.u64()?);
    let clock_offset = ClockOffset(input.u64()?.cast_signed());
    let sessions_until = Timestamp(input.u64()?);
    let retained_bytes_max = Some(input.u64()?).filter(|&bytes| bytes < u64::MAX);
    let engine = EngineRecord {
        next_queue,
        epoch,
        now,
        clock_offset,
        sessions_until,
        retained_bytes_max,
        next_page: PageId(input.u64()?),
    };
    input.finish()?;
    Ok((applied, engine))
}

/// Encodes a row of `queues`, which holds all of a record but its labels. Numbers without a width are varints.
///
/// ```text
/// | version u8 = 3 | name | settings | created at | next sequence | deduplication start | high-water mark |
/// | origin u8 |                                   0 if a user created the queue, 1 if the server did
/// | list of: gap before the range, length |       the ranges of the dead-letter log
/// | priority u8 | cursor | messages | bytes |     for each sub-queue ever used, lowest priority first
/// | 240 u8 | ledger |                             only if the queue has messages; see `ledger`
/// | 241 u8 | quota namespace |                    only if it has one
/// | 242 u8 | arrival time |                       only with a rate limit; in nanoseconds
/// | 243 u8 | circuit |                            only with a circuit breaker; see `flow_control`
/// | 253 u8 | list of: first sequence, publish time, messages |    only if `delay` holds back messages;
/// |                                               sequence and time are relative to the previous run
/// | 254 u8 | list of: gap before the range, length |      only if deduplication ids were forgotten
/// | 255 u8 | message TTL end |                    only if a message had its own time to live
/// ```
pub(crate) fn encode_queue(record: &QueueRecord) -> Vec<u8> {
    let QueueRecord { id: _, name, settings: queue_settings, created_at, next_sequence, sub_queues, .. } =
        record;
    let mut out = vec![QUEUE_VERSION];
    put_bytes(&mut out, name.as_str().as_bytes());
    settings::put_settings(&mut out, queue_settings);
    for number in [created_at.0, next_sequence.0, record.deduplication_start.0, sub_queues.high_water_mark.0]
    {
        put_varint(&mut out, number);
    }
    out.push(u8::from(record.origin == QueueOrigin::Server));
    put_ranges(&mut out, record.dead_letter_log.ranges());
    let used = sub_queues.descending().rev().filter(|(_, sub_queue)| *sub_queue != SubQueueRecord::default());
    for (priority, SubQueueRecord { cursor, messages, bytes }) in used {
        out.push(priority.number());
        for number in [cursor.0, messages, bytes] {
            put_varint(&mut out, number);
        }
    }
    if record.ledger != Ledger::default() {
        out.push(LEDGER_TAG);
        put_ledger(&mut out, &record.ledger);
    }
    if let Some(namespace) = &record.quota_namespace {
        out.push(QUOTA_NAMESPACE_TAG);
        put_bytes(&mut out, namespace.as_bytes());
    }
    if record.arrival_time != ArrivalTime::default() {
        out.push(ARRIVAL_TIME_TAG);
        put_varint(&mut out, record.arrival_time.0);
    }
    if record.circuit != Circuit::default() {
        out.push(CIRCUIT_TAG);
        put_circuit(&mut out, &record.circuit);
    }
    if !record.delayed_runs.is_empty() {
        out.push(DELAYED_RUNS_TAG);
        put_varint(&mut out, encoding::to_u64(record.delayed_runs.len()));
        let (mut first, mut published_at) = (0, 0);
        for run in &record.delayed_runs {
            for number in [run.first.0 - first, run.published_at.0 - published_at, run.messages] {
                put_varint(&mut out, number);
            }
            (first, published_at) = (run.first.0, run.published_at.0);
        }
    }
    if record.forgotten_ids.ranges().len() > 0 {
        out.push(FORGOTTEN_IDS_TAG);
        put_ranges(&mut out, record.forgotten_ids.ranges());
    }
    if record.message_ttl_end > Sequence(0) {
        out.push(MESSAGE_TTL_TAG);
        put_varint(&mut out, record.message_ttl_end.0);
    }
    out
}

fn put_ranges(out: &mut Vec<u8>, ranges: impl ExactSizeIterator<Item = (Sequence, Sequence)>) {
    put_varint(out, encoding::to_u64(ranges.len()));
    let mut previous_end = 0;
    for (start, end) in ranges {
        put_varint(out, start.0.wrapping_sub(previous_end));
        put_varint(out, end.0.wrapping_sub(start.0));
        previous_end = end.0;
    }
}

fn read_ranges<L: FromIterator<(Sequence, Sequence)>>(input: &mut Input<'_>) -> Result<L, Malformed> {
    let mut end = 0_u64;
    encoding::read_list(input, 2, |input| {
        let start = end.wrapping_add(input.varint()?);
        end = start.wrapping_add(input.varint()?);
        Ok((Sequence(start), Sequence(end)))
    })
}

/// Decodes the sub-queues and the optional fields at the end of a queue row into `record`.
fn read_tagged_fields(input: &mut Input<'_>, record: &mut QueueRecord) -> Result<(), Malformed> {
    while !input.is_empty() {
        match input.u8()? {
            LEDGER_TAG => record.ledger = read_ledger(input)?,
            QUOTA_NAMESPACE_TAG => record.quota_namespace = Some(input.text()?.into()),
            ARRIVAL_TIME_TAG => record.arrival_time = ArrivalTime(input.varint()?),
            CIRCUIT_TAG => record.circuit = read_circuit(input)?,
            DELAYED_RUNS_TAG => {
                let (mut first, mut published_at) = (0_u64, 0_u64);
                record.delayed_runs = encoding::read_list(input, 3, |input| {
                    first = first.saturating_add(input.varint()?);
                    published_at = published_at.saturating_add(input.varint()?);
                    let (first, published_at) = (Sequence(first), Timestamp(published_at));
                    Ok(DelayedRun { first, published_at, messages: input.varint()? })
                })?;
            }
            FORGOTTEN_IDS_TAG => record.forgotten_ids = read_ranges(input)?,
            MESSAGE_TTL_TAG => record.message_ttl_end = Sequence(input.varint()?),
            tag => {
                let priority = Priority::new(tag.into()).ok_or(Malformed("a priority is greater than 9"))?;
                let cursor = Sequence(input.varint()?);
                *record.sub_queues.get_mut(priority) =
                    SubQueueRecord { cursor, messages: input.varint()?, bytes: input.varint()? };
            }
        }
    }
    Ok(())
}

pub(crate) fn decode_queue(key: &[u8], value: &[u8]) -> Result<QueueRecord, Malformed> {
    let id = QueueId(Input::new(key).u32()?);
    let mut input = Input::new(value);
    input.version(QUEUE_VERSION)?;
    let name = encoding::read_queue_name(&mut input)?;
    let settings = settings::read_settings(&mut input)?;
    let mut record = QueueRecord::new(id, name, settings, Timestamp(input.varint()?));
    record.next_sequence = Sequence(input.varint()?);
    record.deduplication_start = Sequence(input.varint()?);
    record.sub_queues = SubQueues::new(Sequence(input.varint()?));
    record.origin = if encoding::read_flag(&mut input)? { QueueOrigin::Server } else { QueueOrigin::User };
    record.dead_letter_log = read_ranges(&mut input)?;
    read_tagged_fields(&mut input, &mut record)?;
    Ok(record)
}

/// Encodes a row of `sweeps`: the exclusive end of the swept range, as a u64.
pub(crate) fn encode_sweep_end(until: Sequence) -> [u8; 8] {
    until.0.to_be_bytes()
}

pub(crate) fn decode_sweep_end(value: &[u8]) -> Result<Sequence, Malformed> {
    let mut input = Input::new(value);
    let until = Sequence(input.u64()?);
    input.finish()?;
    Ok(until)
}

#[cfg(test)]
mod tests {
    use bbq_types::{Charge, Duration, PublisherName, QueueSettings, Run};

    use super::*;

    fn key(queue: u32, first: u64) -> ChunkKey {
        ChunkKey::new(QueueId(queue), Sequence(first))
    }

    #[test]
    fn keys_match_golden_bytes_and_round_trip() {
        let sample = key(0x0102_0304, 0x05);
        assert_eq!(sample.encode(), [1, 2, 3, 4, 0, 0, 0, 0, 0, 0, 0, 0, 5]);
        assert_eq!(sample.part(258)[13..], [1, 2]);
        assert_eq!(ChunkKey::decode(&sample.encode()), Ok(sample));
        assert_eq!(ChunkKey::decode(&sample.part(7)), Ok(sample));
        let sub_queue = SubQueueId::new(QueueId(1), SubQueue::new(9).unwrap());
        assert_eq!(sweep_key(sub_queue, Sequence(2)), [0, 0, 0, 1, 9, 0, 0, 0, 0, 0, 0, 0, 2]);
        assert_eq!(decode_sweep_key(&sweep_key(sub_queue, Sequence(2))), Ok((sub_queue, Sequence(2))));
        assert_eq!(end_key(sub_queue), [0, 0, 0, 1, 10]);
        assert!(ChunkKey::decode(&[0; 12]).is_err());
        assert!(ChunkKey::decode(&[1, 2, 3, 4, 10, 0, 0, 0, 0, 0, 0, 0, 5]).is_err());
    }

    #[test]
    fn key_order_is_delivery_order() {
        let ordered = [key(0, 0), key(0, u64::MAX), key(1, 0), key(1, 255), key(1, 256), key(u32::MAX, 1)];
        for pair in ordered.windows(2) {
            assert!(pair[0].encode() < pair[1].encode());
            assert!(pair[0].part(u16::MAX)[..] < pair[1].encode()[..]);
            assert!(pair[0].encode()[..] < pair[0].part(0)[..]);
        }
    }

    #[test]
    fn state_row_matches_golden_bytes_and_round_trips() {
        let applied = LogId { term: 1, index: 0x0203 };
        let engine = EngineRecord {
            next_queue: QueueId(4),
            epoch: Epoch(5),
            now: Timestamp(6),
            clock_offset: ClockOffset(-2),
            sessions_until: Timestamp(7),
            retained_bytes_max: Some(8),
            next_page: PageId(9),
        };
        let bytes = encode_state(applied, engine);
        let golden = [1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3];
        assert_eq!(bytes[..17], golden);
        assert_eq!(bytes[17..33], [0, 0, 0, 4, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 6]);
        assert_eq!(bytes[33..49], [255, 255, 255, 255, 255, 255, 255, 254, 0, 0, 0, 0, 0, 0, 0, 7]);
        assert_eq!(bytes[49..], [0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 9]);
        assert_eq!(decode_state(&bytes), Ok((applied, engine)));
        (0..bytes.len()).for_each(|cut| assert!(decode_state(&bytes[..cut]).is_err()));
    }

    #[test]
    fn queue_row_matches_golden_bytes_and_round_trips() {
        let mut sub_queues = SubQueues::new(Sequence(6));
        *sub_queues.get_mut(Priority::default()) =
            SubQueueRecord { cursor: Sequence(2), messages: 1, bytes: 4 };
        *sub_queues.get_mut(Priority::MAX) = SubQueueRecord { cursor: Sequence(8), messages: 0, bytes: 0 };
        let record = QueueRecord {
            id: QueueId(7),
            name: "a/b".parse().unwrap(),
            settings: QueueSettings { lease_duration: Duration(300), ..QueueSettings::default() },
            created_at: Timestamp(1),
            sub_queues,
            next_sequence: Sequence(3),
            deduplication_start: Sequence(5),
            message_ttl_end: Sequence(300),
            dead_letter_log: [(Sequence(1), Sequence(2))].into_iter().collect(),
            origin: QueueOrigin::Server,
            forgotten_ids: Default::default(),
            delayed_runs: Default::default(),
            ledger: Ledger::default(),
            quota_namespace: None,
            labels: bbq_types::Labels::default(),
            arrival_time: Default::default(),
            circuit: Default::default(),
        };
        let bytes = encode_queue(&record);
        assert_eq!(bytes[..17], [3, 3, b'a', b'/', b'b', 3, 4, 0xac, 2, 1, 3, 5, 6, 1, 1, 1, 1]);
        assert_eq!(bytes[17..], [0, 2, 1, 4, 9, 8, 0, 0, 255, 0xac, 2]);
        let without_ttl = QueueRecord { message_ttl_end: Sequence(0), ..record.clone() };
        assert_eq!(encode_queue(&without_ttl), bytes[..25], "the TTL field is omitted when unused");
        assert_eq!(decode_queue(&[0, 0, 0, 7], &bytes[..25]), Ok(without_ttl));
        assert_eq!(decode_queue(&[0, 0, 0, 7], &bytes), Ok(record.clone()));
        (0..bytes.len())
            .for_each(|cut| assert!(decode_queue(&[0, 0, 0, 7], &bytes[..cut]) != Ok(record.clone())));
    }

    #[test]
    fn delayed_runs_and_forgotten_ids_match_golden_bytes_and_round_trip() {
        let empty =
            QueueRecord::new(QueueId(7), "a".parse().unwrap(), QueueSettings::default(), Timestamp(1));
        let run = |first, at, messages| DelayedRun {
            first: Sequence(first),
            published_at: Timestamp(at),
            messages,
        };
        let record = QueueRecord {
            delayed_runs: [run(3, 100, 2), run(5, 110, 1)].into(),
            forgotten_ids: [(Sequence(1), Sequence(3))].into_iter().collect(),
            ..empty.clone()
        };
        let bytes = encode_queue(&record);
        assert_eq!(bytes[encode_queue(&empty).len()..], [253, 2, 3, 100, 2, 2, 10, 1, 254, 1, 1, 2]);
        assert_eq!(decode_queue(&[0, 0, 0, 7], &bytes), Ok(record));
    }

    #[test]
    fn a_ledger_and_a_quota_namespace_match_golden_bytes_and_round_trip() {
        let empty =
            QueueRecord::new(QueueId(7), "a".parse().unwrap(), QueueSettings::default(), Timestamp(1));
        let charge = |(name, bytes)| Charge { publisher: PublisherName::new(name).unwrap(), bytes };
        let run =
            Run { first: Sequence(3), charges: [("x", 300), ("y", 64)].into_iter().map(charge).collect() };
        let ledger = Ledger { undelayed: [run].into_iter().collect(), ..Ledger::default() };
        let record = QueueRecord { ledger, quota_namespace: Some("n".into()), ..empty.clone() };
        let bytes = encode_queue(&record);
        let golden = [240, 1, 3, 2, 1, b'x', 0xac, 2, 1, b'y', 64, 0, 241, 1, b'n'];
        assert_eq!(bytes[encode_queue(&empty).len()..], golden);
        assert_eq!(decode_queue(&[0, 0, 0, 7], &bytes), Ok(record));
    }

    #[test]
    fn sweep_row_matches_golden_bytes_and_round_trips() {
        assert_eq!(encode_sweep_end(Sequence(258)), [0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(decode_sweep_end(&encode_sweep_end(Sequence(258))), Ok(Sequence(258)));
        assert!(decode_sweep_end(&[0; 7]).is_err());
    }
}
