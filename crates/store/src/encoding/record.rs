//! Delivery records, stored in the `records` tree. A record holds the delivery states of the tracked messages
//! in one chunk. A message is tracked if it needs state of its own, for example because it is leased.
//!
//! ```text
//! item      layout
//! record  | checksum u64 | version u8 = 3 | piece count u16 | list of consumers | list of states |
//! state   | sequence - chunk's first | attempt | uncounted | epoch | size | status u8 | [key] | [backlog key] |
//!         | details | [history] |
//! lease   | lease owner id | epoch | granted at | deadline | duration | consumer index | on expiry u8 |
//!         | [fairness key] |
//! history | crashes u8 | optional: retry time | optional: error, consumer index, failure time |
//!         | optional: status u8, lease, was counted u8, earlier crashes u8 |
//!
//! status  meaning                    details
//! 0       ready                      none
//! 1       leased by a stream         lease
//! 2       leased by a Receive call   lease
//! 3       delayed                    the time when the delay ends
//! 4       dead                       reason
//! 5       blocked by its key         none
//! 6       deleted                    none
//! ```
//!
//! Numbers without a width are varints, and an optional part follows a byte 1 or is replaced by a byte 0. The
//! status byte also carries `HAS_KEY_FLAG`, `HAS_FAIRNESS_KEY_FLAG` and `HAS_HISTORY_FLAG`, and "on expiry"
//! the second of them. A record above 32 KiB is split into pieces
//! of this same layout. If delivery has advanced past a message, and neither a record nor a bitmap of paged
//! messages lists it, the message is settled: it was acked or otherwise removed.
//!
//! The records in the `paged_in` tree have the same layout, but each covers the sequences of a bitmap.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bbq_types::{
    Attempt, Consumer, DeliveryState, DeliveryStatus, Duration, Epoch, Failure, History, LapsedLease, Lease,
    OnExpiry, OrderingKey, Sequence, SubQueue, SubQueueId, Timestamp,
};

use super::chunk::{VALUE_BYTES_MAX, verify_checksum, with_checksum};
use super::flow_control::{put_fairness_key, read_fairness_key};
use super::rows::ChunkKey;
use super::{Input, Malformed, put_bytes, put_varint, to_u64};
use crate::encoding;

const VERSION: u8 = 3;
const HEADER_BYTES: usize = 24;
/// Status flag: an ordering key (two u64) follows.
const HAS_KEY_FLAG: u8 = 64;

/// Flag of the status, and of "on expiry": a fairness key follows.
const HAS_FAIRNESS_KEY_FLAG: u8 = 128;
/// Status flag: a history follows the details.
const HAS_HISTORY_FLAG: u8 = 32;

/// The delivery states of a chunk's tracked messages.
pub(crate) type DeliveryStates = BTreeMap<Sequence, DeliveryState>;

/// Encodes a record as one or more pieces. The first piece is stored under the chunk's own key.
pub(crate) fn encode(first: Sequence, states: &DeliveryStates) -> Vec<Vec<u8>> {
    let mut pieces = vec![StateList::default()];
    for (sequence, delivery_state) in states {
        if !pieces.last_mut().is_some_and(|piece| piece.push(first, *sequence, delivery_state)) {
            let mut piece = StateList::default();
            piece.push(first, *sequence, delivery_state);
            pieces.push(piece);
        }
    }
    let count = u16::try_from(pieces.len()).expect("a chunk has few messages");
    pieces.into_iter().map(|piece| piece.finish(first, count)).collect()
}

/// A list of states that is being encoded, and the list of their consumers. Pages use it too.
#[derive(Default)]
pub(super) struct StateList {
    consumers: Vec<u8>,
    /// The position of each consumer in `consumers`.
    consumer_indexes: HashMap<Arc<Consumer>, u64>,
    states: Vec<u8>,
    count: u64,
}

impl StateList {
    /// Appends a message's state. If it does not fit, returns false and leaves the piece unchanged.
    fn push(&mut self, first: Sequence, sequence: Sequence, delivery_state: &DeliveryState) -> bool {
        let (consumers_len, consumer_count) = (self.consumers.len(), to_u64(self.consumer_indexes.len()));
        let states_len = self.states.len();
        self.append(&[sequence.0 - first.0], delivery_state);
        if HEADER_BYTES + self.consumers.len() + self.states.len() > VALUE_BYTES_MAX && self.count > 1 {
            self.consumers.truncate(consumers_len);
            self.consumer_indexes.retain(|_, &mut index| index < consumer_count);
            self.states.truncate(states_len);
            self.count -= 1;
            return false;
        }
        true
    }

    /// Appends the varints that identify a message, and its state.
    pub(super) fn append(&mut self, identity: &[u64], delivery_state: &DeliveryState) {
        identity.iter().for_each(|&number| put_varint(&mut self.states, number));
        self.put_state(delivery_state);
        self.count += 1;
    }

    fn put_state(&mut self, delivery_state: &DeliveryState) {
        let DeliveryState {
            attempt,
            uncounted,
            history,
            epoch,
            size,
            sub_queue: _,
            key,
            backlog_key,
            status,
        } = delivery_state;
        for number in [attempt.0, *uncounted, epoch.0, *size] {
            put_varint(&mut self.states, u64::from(number));
        }
        let key_flag = if key.is_some() { HAS_KEY_FLAG } else { 0 };
        let history_flag = if history.is_some() { HAS_HISTORY_FLAG } else { 0 };
        let backlog_flag = if backlog_key.is_some() { HAS_FAIRNESS_KEY_FLAG } else { 0 };
        self.states.push(status_byte(status) + key_flag + history_flag + backlog_flag);
        if let Some(OrderingKey(key)) = key {
            key.iter().for_each(|half| self.states.extend_from_slice(&half.to_be_bytes()));
        }
        put_fairness_key(&mut self.states, *backlog_key);
        match status {
            DeliveryStatus::Ready | DeliveryStatus::Blocked | DeliveryStatus::Deleted => {}
            DeliveryStatus::Delayed { until } => put_varint(&mut self.states, until.0),
            DeliveryStatus::Dead { reason } => put_bytes(&mut self.states, reason.as_bytes()),
            DeliveryStatus::Leased(lease) => self.put_lease(lease),
        }
        if let Some(history) = history {
            self.put_history(history);
        }
    }

    fn put_lease(&mut self, lease: &Lease) {
        let Lease { lease_owner, epoch, granted_at, deadline, duration, consumer, on_expiry, fairness_key } =
            lease;
        for number in [lease_owner.id().0, u64::from(epoch.0), granted_at.0, deadline.0, duration.0] {
            put_varint(&mut self.states, number);
        }
        self.put_consumer_index(consumer);
        let on_expiry = match on_expiry {
            OnExpiry::Count => 0,
            OnExpiry::Requeue => 1,
            OnExpiry::Crash => 2,
            OnExpiry::CrashAlone => 3,
        };
        self.states.push(on_expiry + if fairness_key.is_some() { HAS_FAIRNESS_KEY_FLAG } else { 0 });
        put_fairness_key(&mut self.states, *fairness_key);
    }

    fn put_history(&mut self, History { crashes, ready_at, last_failure, lapsed }: &History) {
        self.states.extend([*crashes, u8::from(ready_at.is_some())]);
        if let Some(at) = ready_at {
            put_varint(&mut self.states, at.0);
        }
        self.states.push(u8::from(last_failure.is_some()));
        if let Some(Failure { error, consumer, at }) = last_failure {
            put_bytes(&mut self.states, error.as_bytes());
            self.put_consumer_index(consumer);
            put_varint(&mut self.states, at.0);
        }
        self.states.push(u8::from(lapsed.is_some()));
        if let Some(LapsedLease { lease, was_counted, crashes_before }) = lapsed {
            self.states.push(encoding::lease_owner_kind(lease.lease_owner));
            self.put_lease(lease);
            self.states.extend([u8::from(*was_counted), *crashes_before]);
        }
    }

    /// Writes a consumer's position in the list of consumers, and adds it to that list if it is new.
    fn put_consumer_index(&mut self, consumer: &Arc<Consumer>) {
        let index = self.consumer_indexes.get(consumer).copied().unwrap_or_else(|| {
            let index = to_u64(self.consumer_indexes.len());
            encoding::put_consumer(&mut self.consumers, consumer);
            self.consumer_indexes.insert(Arc::clone(consumer), index);
            index
        });
        put_varint(&mut self.states, index);
    }

    fn finish(self, first: Sequence, pieces: u16) -> Vec<u8> {
        let mut body = vec![VERSION];
        body.extend_from_slice(&pieces.to_be_bytes());
        self.write_to(&mut body);
        with_checksum(&body, first)
    }

    /// Writes the list of consumers, then the list of states.
    pub(super) fn write_to(self, out: &mut Vec<u8>) {
        put_varint(out, to_u64(self.consumer_indexes.len()));
        out.extend_from_slice(&self.consumers);
        put_varint(out, self.count);
        out.extend_from_slice(&self.states);
    }
}

fn status_byte(status: &DeliveryStatus) -> u8 {
    match status {
        DeliveryStatus::Ready => 0,
        DeliveryStatus::Leased(Lease { lease_owner, .. }) => encoding::lease_owner_kind(*lease_owner),
        DeliveryStatus::Delayed { .. } => 3,
        DeliveryStatus::Dead { .. } => 4,
        DeliveryStatus::Blocked => 5,
        DeliveryStatus::Deleted => 6,
    }
}

/// Decodes one piece into `states` and returns the record's piece count.
pub(crate) fn decode(value: &[u8], key: ChunkKey, states: &mut DeliveryStates) -> Result<u16, Malformed> {
    let ChunkKey { sub_queue: SubQueueId { sub_queue, .. }, first } = key;
    let mut input = Input::new(verify_checksum(value, first)?);
    input.version(VERSION)?;
    let pieces = input.u16()?;
    let consumers = read_consumers(&mut input)?;
    for _ in 0..input.count(6)? {
        let delta = input.varint()?;
        let sequence = Sequence(first.0.checked_add(delta).ok_or(Malformed("a sequence is too large"))?);
        let delivery_state = read_delivery_state(&mut input, sub_queue, &consumers)?;
        states.insert(sequence, delivery_state);
    }
    input.finish()?;
    Ok(pieces)
}

pub(super) fn read_consumers(input: &mut Input<'_>) -> Result<Vec<Arc<Consumer>>, Malformed> {
    encoding::read_list(input, 3, |input| encoding::read_consumer(input).map(Arc::new))
}

pub(super) fn read_delivery_state(
    input: &mut Input<'_>,
    sub_queue: SubQueue,
    consumers: &[Arc<Consumer>],
) -> Result<DeliveryState, Malformed> {
    let (attempt, uncounted) = (Attempt(input.varint_u32()?), input.varint_u32()?);
    let (epoch, size) = (Epoch(input.varint_u32()?), input.varint_u32()?);
    let status_and_flags = input.u8()?;
    let key = if status_and_flags & HAS_KEY_FLAG == 0 {
        None
    } else {
        Some(OrderingKey([input.u64()?, input.u64()?]))
    };
    let backlog_key = read_fairness_key(input, status_and_flags, HAS_FAIRNESS_KEY_FLAG)?;
    let flags = HAS_KEY_FLAG | HAS_FAIRNESS_KEY_FLAG | HAS_HISTORY_FLAG;
    let status = read_status(status_and_flags & !flags, input, consumers)?;
    let has_history = status_and_flags & HAS_HISTORY_FLAG != 0;
    let history = has_history.then(|| read_history(input, consumers).map(Arc::new)).transpose()?;
    Ok(DeliveryState { attempt, uncounted, history, epoch, size, sub_queue, key, backlog_key, status })
}

fn read_history(input: &mut Input<'_>, consumers: &[Arc<Consumer>]) -> Result<History, Malformed> {
    let mut history = History { crashes: input.u8()?, ..History::default() };
    if encoding::read_flag(input)? {
        history.ready_at = Some(Timestamp(input.varint()?));
    }
    if encoding::read_flag(input)? {
        let (error, consumer) = (input.text()?.into(), read_consumer_index(input, consumers)?);
        history.last_failure = Some(Failure { error, consumer, at: Timestamp(input.varint()?) });
    }
    if encoding::read_flag(input)? {
        let lease = read_lease(input.u8()?, input, consumers)?;
        let was_counted = encoding::read_flag(input)?;
        history.lapsed = Some(LapsedLease { lease, was_counted, crashes_before: input.u8()? });
    }
    Ok(history)
}

fn read_status(
    status_code: u8,
    input: &mut Input<'_>,
    consumers: &[Arc<Consumer>],
) -> Result<DeliveryStatus, Malformed> {
    Ok(match status_code {
        0 => DeliveryStatus::Ready,
        3 => DeliveryStatus::Delayed { until: Timestamp(input.varint()?) },
        4 => DeliveryStatus::Dead { reason: input.text()?.into() },
        5 => DeliveryStatus::Blocked,
        6 => DeliveryStatus::Deleted,
        kind => DeliveryStatus::Leased(read_lease(kind, input, consumers)?),
    })
}

fn read_lease(kind: u8, input: &mut Input<'_>, consumers: &[Arc<Consumer>]) -> Result<Lease, Malformed> {
    let lease_owner = encoding::read_lease_owner_of_kind(kind, input)?;
    let epoch = Epoch(input.varint_u32()?);
    let granted_at = Timestamp(input.varint()?);
    let deadline = Timestamp(input.varint()?);
    let duration = Duration(input.varint()?);
    let consumer = read_consumer_index(input, consumers)?;
    let byte = input.u8()?;
    let fairness_key = read_fairness_key(input, byte, HAS_FAIRNESS_KEY_FLAG)?;
    let on_expiry = match byte & !HAS_FAIRNESS_KEY_FLAG {
        0 => OnExpiry::Count,
        1 => OnExpiry::Requeue,
        2 => OnExpiry::Crash,
        3 => OnExpiry::CrashAlone,
        _ => return Err(Malformed("unknown meaning of a lease's expiry")),
    };
    Ok(Lease { lease_owner, epoch, granted_at, deadline, duration, consumer, on_expiry, fairness_key })
}

fn read_consumer_index(
    input: &mut Input<'_>,
    consumers: &[Arc<Consumer>],
) -> Result<Arc<Consumer>, Malformed> {
    let index = encoding::to_usize(input.varint()?);
    consumers.get(index).cloned().ok_or(Malformed("a consumer index is out of range"))
}

#[cfg(test)]
mod tests {
    use bbq_types::{DeliveryStatus, LeaseOwner, LeaseOwnerId, QueueId};

    use super::*;

    const QUEUE: QueueId = QueueId(1);

    fn delivery_state(attempt: u32, lease: Option<Lease>) -> DeliveryState {
        state_with_status(attempt, lease.map_or(DeliveryStatus::Ready, DeliveryStatus::Leased))
    }

    fn state_with_status(attempt: u32, state: DeliveryStatus) -> DeliveryState {
        let (attempt, epoch, sub_queue) = (Attempt(attempt), Epoch(2), SubQueue::default());
        DeliveryState {
            attempt,
            uncounted: 1,
            history: None,
            epoch,
            size: 3,
            sub_queue,
            key: None,
            status: state,
            backlog_key: None,
        }
    }

    fn lease(consumer: &Arc<Consumer>) -> Lease {
        Lease {
            lease_owner: LeaseOwner::Stream(LeaseOwnerId(4)),
            epoch: Epoch(5),
            granted_at: Timestamp(6),
            deadline: Timestamp(7),
            duration: Duration(8),
            consumer: consumer.clone(),
            on_expiry: OnExpiry::Count,
            fairness_key: None,
        }
    }

    fn decode_pieces(first: Sequence, pieces: &[Vec<u8>]) -> DeliveryStates {
        let mut states = DeliveryStates::new();
        for piece in pieces {
            assert_eq!(
                usize::from(decode(piece, ChunkKey::new(QUEUE, first), &mut states).unwrap()),
                pieces.len()
            );
        }
        states
    }

    #[test]
    fn record_matches_golden_bytes_and_round_trips() {
        let consumer =
            Arc::new(Consumer { name: "n".into(), peer: "p".into(), transport: "h3".into(), session: None });
        let states = DeliveryStates::from([
            (Sequence(10), delivery_state(1, None)),
            (Sequence(12), delivery_state(2, Some(lease(&consumer)))),
            (Sequence(13), delivery_state(3, Some(lease(&consumer)))),
            (Sequence(14), state_with_status(0, DeliveryStatus::Delayed { until: Timestamp(300) })),
            (Sequence(15), state_with_status(4, DeliveryStatus::Dead { reason: "why".into() })),
        ]);
        let pieces = encode(Sequence(10), &states);
        assert_eq!(pieces.len(), 1);
        let golden: [&[u8]; 6] = [
            &[3, 0, 1, 1, 1, b'n', 1, b'p', 2, b'h', b'3', 5],
            &[0, 1, 1, 2, 3, 0],
            &[2, 2, 1, 2, 3, 1, 4, 5, 6, 7, 8, 0, 0],
            &[3, 3, 1, 2, 3, 1, 4, 5, 6, 7, 8, 0, 0],
            &[4, 0, 1, 2, 3, 3, 0xac, 2],
            &[5, 4, 1, 2, 3, 4, 3, b'w', b'h', b'y'],
        ];
        assert_eq!(pieces[0][8..], golden.concat());
        assert_eq!(decode_pieces(Sequence(10), &pieces), states);
    }

    /// 512 leases of 512 consumers with long names don't fit into one value.
    #[test]
    fn large_record_is_split_into_pieces() {
        let name = |n: u64| format!("{n}{}", "x".repeat(300));
        let leased_message = |n: u64| {
            let consumer = Arc::new(Consumer { name: name(n), ..Consumer::default() });
            (Sequence(n), delivery_state(1, Some(lease(&consumer))))
        };
        let states: DeliveryStates = (1..=512).map(leased_message).collect();
        let pieces = encode(Sequence(1), &states);
        assert!(pieces.len() > 4);
        assert!(pieces.iter().all(|piece| piece.len() <= VALUE_BYTES_MAX));
        assert_eq!(decode_pieces(Sequence(1), &pieces), states);
    }

    #[test]
    fn ordering_key_follows_the_status_byte_and_round_trips() {
        let key = Some(OrderingKey([3, 4]));
        let states = DeliveryStates::from([
            (Sequence(10), DeliveryState { key, ..state_with_status(0, DeliveryStatus::Blocked) }),
            (
                Sequence(11),
                DeliveryState {
                    key,
                    ..state_with_status(1, DeliveryStatus::Delayed { until: Timestamp(9) })
                },
            ),
            (Sequence(12), state_with_status(1, DeliveryStatus::Ready)),
        ]);
        let pieces = encode(Sequence(10), &states);
        assert_eq!(decode_pieces(Sequence(10), &pieces), states);
        let blocked = [&[0, 0, 1, 2, 3, 64 + 5][..], &3_u64.to_be_bytes(), &4_u64.to_be_bytes()].concat();
        assert_eq!(pieces[0][13..35], blocked[..]);
    }

    #[test]
    fn session_and_history_match_golden_bytes_and_round_trip() {
        let session = Some(bbq_types::SessionId([1, u64::MAX]));
        let consumer = Arc::new(Consumer { transport: "h3".into(), session, ..Consumer::default() });
        let lease = Lease { on_expiry: OnExpiry::Crash, ..lease(&consumer) };
        let history = History {
            crashes: 2,
            ready_at: Some(Timestamp(9)),
            last_failure: Some(Failure { error: "e".into(), consumer, at: Timestamp(10) }),
            lapsed: Some(LapsedLease { lease, was_counted: true, crashes_before: 1 }),
        };
        let state = DeliveryState { history: history.into_shared(), ..delivery_state(2, None) };
        let states = DeliveryStates::from([(Sequence(10), state)]);
        let pieces = encode(Sequence(10), &states);
        assert_eq!(decode_pieces(Sequence(10), &pieces), states);
        assert_eq!(pieces[0][12..15], [0, 0, 35]);
        assert_eq!(pieces[0][15..50], b"h3 0000000000000001ffffffffffffffff"[..]);
        assert_eq!(pieces[0][50..57], [1, 0, 2, 1, 2, 3, 32]);
        assert_eq!(pieces[0][57..], [2, 1, 9, 1, 1, b'e', 0, 10, 1, 1, 4, 5, 6, 7, 8, 0, 2, 1, 1]);
    }

    #[test]
    fn any_flipped_bit_is_rejected() {
        let states = DeliveryStates::from([(Sequence(10), delivery_state(1, None))]);
        let piece = encode(Sequence(10), &states).remove(0);
        for bit in 0..piece.len() * 8 {
            let mut bytes = piece.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(
                decode(&bytes, ChunkKey::new(QUEUE, Sequence(10)), &mut DeliveryStates::new()).is_err(),
                "bit {bit}"
            );
        }
        assert!(
            decode(&piece, ChunkKey::new(QUEUE, Sequence(11)), &mut DeliveryStates::new()).is_err(),
            "wrong key"
        );
    }

    #[test]
    fn no_input_makes_decoding_panic() {
        for seed in 0..20_000_u64 {
            let random = |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_be_bytes(), seed).to_be_bytes();
            let bytes: Vec<u8> = (0..6).flat_map(random).collect();
            let body = [&[3, 0, 1, bytes[0] % 2, 0, 0, 0, bytes[1] % 4][..], &bytes].concat();
            _ = decode(
                &with_checksum(&body, Sequence(1)),
                ChunkKey::new(QUEUE, Sequence(1)),
                &mut DeliveryStates::new(),
            );
            _ = decode(&bytes, ChunkKey::new(QUEUE, Sequence(1)), &mut DeliveryStates::new());
        }
    }
}
