//! Keys of the state database, and the values of its `meta`, `queues` and `sweeps` trees.
//!
//! Keys are big-endian, so that sled's byte order is numeric order. Each layout is documented at its encoder.

use bbq_types::{EngineRecord, LogId, PageId, QueueId, QueueRecord, Sequence, SubQueue, SubQueueId};

use super::{Input, Malformed, derived};

/// Identifies a chunk by its sub-queue and its first sequence. The key of `chunks`, `records` and `sweeps`.
///
/// ```text
/// | queue u32 | sub-queue u8 | first sequence u64 |
/// ```
///
/// The sub-queue byte is the priority (0 to 9), plus 16 for a delayed [`SubQueue`], or 32 for results and error
/// texts. Within a sub-queue, key order is publish order.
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
        let sub_queue = match input.u8()? {
            number if number == SubQueue::PAYLOADS.number() => SubQueue::PAYLOADS,
            number => SubQueue::new(number).ok_or(Malformed("unknown sub-queue in a key"))?,
        };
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

/// The `meta` key of the row that identifies the checkpoint.
pub(crate) const STATE_KEY: &[u8] = b"state";

/// The `meta` key of the u64 index of the last configuration entry that the checkpoint covers, if any.
pub(crate) const CONFIG_INDEX_KEY: &[u8] = b"config";

/// Encodes the `state` row of `meta`: the derived encodings of both arguments.
pub(crate) fn encode_state(applied: LogId, engine: EngineRecord) -> Vec<u8> {
    derived::encode(&(applied, engine))
}

pub(crate) fn decode_state(value: &[u8]) -> Result<(LogId, EngineRecord), Malformed> {
    derived::decode(value)
}

/// Encodes a row of `queues`: the derived encoding of the record, which leaves out its id and its labels.
pub(crate) fn encode_queue(record: &QueueRecord) -> Vec<u8> {
    derived::encode(record)
}

pub(crate) fn decode_queue(key: &[u8], value: &[u8]) -> Result<QueueRecord, Malformed> {
    let id = QueueId(Input::new(key).u32()?);
    Ok(QueueRecord { id, ..derived::decode(value)? })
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
    use bbq_types::{
        ArrivalTime, Circuit, ClockOffset, DeadLetterLog, DelayedRun, Epoch, FairnessKey, HeavyKeys, Labels,
        OpenCircuit, Priority, QueueOrigin, QueueSettings, SubQueueRecord, SubQueues, Timestamp,
    };

    use super::*;
    use crate::encoding::chunk::VALUE_BYTES_MAX;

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
            outcome_bytes_max: Some(10),
            version: Some(bbq_types::ClusterVersion(18)),
            next_page: PageId(9),
            has_stale_dates: false,
        };
        let bytes = encode_state(applied, engine);
        let golden: &[&[u8]] = &[
            &[1, 0x83, 4],   // applied
            &[30],           // length
            &[10, 1, 4],     // next_queue
            &[18, 1, 9],     // next_page
            &[26, 1, 5],     // epoch
            &[34, 1, 6],     // now
            &[42, 1, 3],     // clock_offset
            &[50, 1, 7],     // sessions_until
            &[58, 2, 1, 8],  // retained_bytes_max
            &[66, 2, 1, 10], // outcome_bytes_max
            &[74, 2, 1, 18], // version
        ];
        assert_eq!(bytes, golden.concat());
        assert_eq!(decode_state(&bytes), Ok((applied, engine)));
        (0..bytes.len()).for_each(|cut| assert!(decode_state(&bytes[..cut]).is_err()));
    }

    #[test]
    fn queue_row_matches_golden_bytes_and_round_trips() {
        let mut sub_queues = SubQueues::new(Sequence(6));
        *sub_queues.get_mut(Priority::default()) =
            SubQueueRecord { cursor: Sequence(2), messages: 1, bytes: 4 };
        *sub_queues.get_mut(Priority::MAX) = SubQueueRecord { cursor: Sequence(8), messages: 0, bytes: 0 };
        let open =
            OpenCircuit { opened_at: Timestamp(15), probe: Some(Sequence(16)), next_probe_at: Timestamp(17) };
        let mut heavy_keys = HeavyKeys::default();
        for _ in 0..2 {
            heavy_keys.count(FairnessKey::MIN);
        }
        let record = QueueRecord {
            id: QueueId(7),
            name: "a/b".parse().unwrap(),
            settings: QueueSettings { max_attempts: 21, ..derived::decode(&[0]).unwrap() },
            created_at: Timestamp(1),
            sub_queues,
            next_sequence: Sequence(3),
            ids_end: Sequence(5),
            message_ttl_end: Sequence(300),
            dead_letter_log: [(Sequence(1), Sequence(2))].into_iter().collect(),
            origin: QueueOrigin::Server,
            outcomes_from: Timestamp(9).into(),
            deduplication_from: Timestamp(19),
            next_payload: bbq_types::PayloadPosition(20),
            delayed_runs: [
                DelayedRun { first: Sequence(3), published_at: Timestamp(100), messages: 2 },
                DelayedRun { first: Sequence(5), published_at: Timestamp(110), messages: 1 },
            ]
            .into(),
            quota_namespace: Some("n".into()),
            arrival_time: ArrivalTime(10),
            circuit: Circuit {
                failures: 11,
                failing_since: Some(Timestamp(12)),
                succeeded_at: Timestamp(13),
                succeeded_in: bbq_types::Millis(18),
                has_retry_succeeded: true,
                closed_at: Timestamp(14),
                open: Some(open),
            },
            heavy_keys,
            labels: Labels::default(),
        };
        let golden: &[&[u8]] = &[
            &[129, 1],                         // length
            &[10, 4, 3, 97, 47, 98],           // name
            &[18, 4, 3, 42, 1, 21],            // settings
            &[26, 1, 1],                       // created_at
            &[34, 31],                         // sub_queues
            &[2, 1, 4],                        // priority 0
            &[1, 0, 0].repeat(8),              // priorities 1 to 8
            &[8, 0, 0, 6],                     // priority 9, high-water mark
            &[42, 1, 3],                       // next_sequence
            &[50, 1, 5],                       // ids_end
            &[58, 2, 172, 2],                  // message_ttl_end
            &[66, 3, 1, 1, 1],                 // dead_letter_log
            &[74, 1, 1],                       // origin
            &[82, 2, 9, 0],                    // outcomes_from
            &[90, 1, 19],                      // deduplication_from
            &[98, 1, 20],                      // next_payload
            &[106, 7, 2, 3, 100, 2, 2, 10, 1], // delayed_runs
            &[114, 3, 1, 1, 110],              // quota_namespace
            &[122, 1, 10],                     // arrival_time
            &[130, 1, 27],                     // circuit
            &[26, 10, 1, 11, 18, 2, 1, 12, 26, 1, 13, 34, 1, 18],
            &[42, 1, 1, 50, 1, 14, 58, 5, 1, 15, 1, 16, 17],
            &[138, 1, 3, 1, 1, 2], // heavy_keys
        ];
        let bytes = encode_queue(&record);
        assert_eq!(bytes, golden.concat());
        assert_eq!(decode_queue(&[0, 0, 0, 7], &bytes), Ok(record));
        (0..bytes.len()).for_each(|cut| assert!(decode_queue(&[0, 0, 0, 7], &bytes[..cut]).is_err()));
    }

    #[test]
    fn max_in_flight_has_its_golden_bytes() {
        let zero: QueueSettings = derived::decode(&[0]).unwrap();
        let settings = QueueSettings { max_in_flight: 28.try_into().ok(), ..zero };
        let golden = [5, 194, 1, 2, 1, 28];
        assert_eq!(derived::encode(&settings), golden);
        let decoded: QueueSettings = derived::decode(&golden).unwrap();
        assert_eq!(decoded, settings);
    }

    #[test]
    fn an_absent_setting_is_zero_whatever_its_default() {
        let settings: QueueSettings = derived::decode(&[0]).unwrap();
        assert_eq!((settings.max_attempts, settings.outcome_retention.0), (0, 0));
        assert_eq!(settings.retry_backoff, None);
        assert_eq!(derived::encode(&settings), [0]);
    }

    /// Both lists are full, with a million messages between their items, after 2^50 earlier messages.
    /// The description and the counters of heavy keys are as large as they can be.
    #[test]
    fn the_row_of_an_old_and_busy_queue_fits_into_a_value() {
        let numbers = || (0..DeadLetterLog::RANGES_MAX as u64).map(|index| (1 << 50) + index * 2_000_000);
        let ranges = || numbers().map(|start| (Sequence(start), Sequence(start + 1_000_000)));
        let run = |number| DelayedRun {
            first: Sequence(number),
            published_at: Timestamp(number),
            messages: 1_000_000,
        };
        let mut heavy_keys = HeavyKeys::default();
        for number in 0..64 {
            heavy_keys.count(FairnessKey(std::num::NonZeroU64::new(u64::MAX - number).unwrap()));
        }
        let settings =
            QueueSettings { description: "d".repeat(bbq_types::DESCRIPTION_MAX), ..QueueSettings::default() };
        let record = QueueRecord {
            heavy_keys,
            dead_letter_log: ranges().collect(),

            delayed_runs: numbers().map(run).collect(),
            ..QueueRecord::new(QueueId(7), "a".parse().unwrap(), settings, Timestamp(1))
        };
        // The remaining bytes are for the names and the fields of fixed size.
        let bytes = encode_queue(&record).len();
        assert!(bytes + 2048 <= VALUE_BYTES_MAX, "{bytes} bytes");
    }

    #[test]
    fn sweep_row_matches_golden_bytes_and_round_trips() {
        assert_eq!(encode_sweep_end(Sequence(258)), [0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(decode_sweep_end(&encode_sweep_end(Sequence(258))), Ok(Sequence(258)));
        assert!(decode_sweep_end(&[0; 7]).is_err());
    }
}
