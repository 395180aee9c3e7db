//! Records: which messages of a chunk are leased, or were, and are not settled.
//!
//! Value of the `records` tree, or of one piece of it where one would pass 32 KiB:
//!
//! | checksum: u64 | version: u8 = 2 | pieces: u16 | consumers | tracks |
//!
//! Both lists have a varint count before them. A consumer is three texts: name, peer, transport. A track is, in varints:
//! sequence less that of the chunk, attempt, uncounted, epoch, size; then its state: 0 if it is ready; 1 for a lease of a
//! stream, 2 of a Receive call, and in varints the holder's id, the lease's epoch, since, deadline, duration, and which of
//! the consumers it is; 3 if it waits for a time, and that time as varint; 4 if it is dead, and why as text; 5 if it is
//! blocked; 6 if it was deleted and its queue has not passed it yet. If it has an ordering key, 64 is added to that number, and the key's hash, two u64, follows it. 32 is added if a
//! consumer vanished with the message. A message
//! before its queue's frontier that is in no record is settled.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bbq_types::{
    Attempt, Consumer, DeliveryState, DeliveryStatus, Duration, Epoch, Lease, OrderingKey, Sequence,
    SubQueue, SubQueueId, Timestamp,
};

use super::chunk::{VALUE_BYTES_MAX, checked, verified};
use super::codec::{Input, Malformed, length, put_bytes, put_varint};
use super::holder;
use super::keys::ChunkKey;

const VERSION: u8 = 2;
const HEADER_BYTES: usize = 24;
/// Added to the number of a state: an ordering key follows.
const KEYED: u8 = 64;

/// Added to the number of a state: a consumer vanished with the message.
const SUSPECT: u8 = 32;

/// The tracked messages of a chunk.
pub(super) type Tracks = BTreeMap<Sequence, DeliveryState>;

/// The pieces of a chunk's record, the first of which stands under the chunk's own key.
pub(super) fn encode(first: Sequence, tracks: &Tracks) -> Vec<Vec<u8>> {
    let mut pieces = vec![RecordPiece::default()];
    for (sequence, delivery_state) in tracks {
        if !pieces.last_mut().is_some_and(|piece| piece.push(first, *sequence, delivery_state)) {
            let mut piece = RecordPiece::default();
            piece.push(first, *sequence, delivery_state);
            pieces.push(piece);
        }
    }
    let count = u16::try_from(pieces.len()).expect("a chunk has few messages");
    pieces.into_iter().map(|piece| piece.finish(first, count)).collect()
}

#[derive(Default)]
struct RecordPiece {
    consumers: Vec<u8>,
    known: HashMap<Arc<Consumer>, u64>,
    tracks: Vec<u8>,
    count: u64,
}

impl RecordPiece {
    /// False if it is full, and unchanged.
    fn push(&mut self, first: Sequence, sequence: Sequence, delivery_state: &DeliveryState) -> bool {
        let mut bytes = Vec::new();
        let mut consumer = Vec::new();
        let DeliveryState { attempt, uncounted, suspect, epoch, size, sub_queue: _, key, status: state } =
            delivery_state;
        put_varint(&mut bytes, sequence.0 - first.0);
        for number in [attempt.0, *uncounted, epoch.0, *size] {
            put_varint(&mut bytes, u64::from(number));
        }
        let keyed = if key.is_some() { KEYED } else { 0 };
        bytes.push(number(state) + keyed + if *suspect { SUSPECT } else { 0 });
        if let Some(OrderingKey(key)) = key {
            key.iter().for_each(|half| bytes.extend_from_slice(&half.to_be_bytes()));
        }
        match state {
            DeliveryStatus::Ready | DeliveryStatus::Blocked | DeliveryStatus::Deleted => {}
            DeliveryStatus::Delayed { until } => put_varint(&mut bytes, until.0),
            DeliveryStatus::Dead { reason } => put_bytes(&mut bytes, reason.as_bytes()),
            DeliveryStatus::Leased(lease) => {
                put_varint(&mut bytes, lease.lease_owner.id().0);
                let Lease { lease_owner: _, epoch, granted_at: since, deadline, duration, consumer: who } =
                    lease;
                let known = self.known.get(who).copied();
                let which = known.unwrap_or(length(self.known.len()));
                for number in [u64::from(epoch.0), since.0, deadline.0, duration.0, which] {
                    put_varint(&mut bytes, number);
                }
                if known.is_none() {
                    holder::put_consumer(&mut consumer, who);
                }
            }
        }
        let total = HEADER_BYTES + self.consumers.len() + consumer.len() + self.tracks.len() + bytes.len();
        if total > VALUE_BYTES_MAX && self.count > 0 {
            return false;
        }
        if let Some(lease) = delivery_state.lease().filter(|_| !consumer.is_empty()) {
            self.known.insert(lease.consumer.clone(), length(self.known.len()));
        }
        self.consumers.append(&mut consumer);
        self.tracks.append(&mut bytes);
        self.count += 1;
        true
    }

    fn finish(self, first: Sequence, pieces: u16) -> Vec<u8> {
        let mut body = vec![VERSION];
        body.extend_from_slice(&pieces.to_be_bytes());
        put_varint(&mut body, length(self.known.len()));
        body.extend_from_slice(&self.consumers);
        put_varint(&mut body, self.count);
        body.extend_from_slice(&self.tracks);
        checked(&body, first)
    }
}

/// The byte that encodes a state.
fn number(state: &DeliveryStatus) -> u8 {
    match state {
        DeliveryStatus::Ready => 0,
        DeliveryStatus::Leased(Lease { lease_owner, .. }) => holder::kind(*lease_owner),
        DeliveryStatus::Delayed { .. } => 3,
        DeliveryStatus::Dead { .. } => 4,
        DeliveryStatus::Blocked => 5,
        DeliveryStatus::Deleted => 6,
    }
}

/// Reads one piece into `tracks`; how many pieces the record has.
pub(super) fn decode(value: &[u8], key: ChunkKey, tracks: &mut Tracks) -> Result<u16, Malformed> {
    let ChunkKey { sub_queue: SubQueueId { sub_queue, .. }, first } = key;
    let mut input = Input::new(verified(value, first)?);
    if input.u8()? != VERSION {
        return Err(Malformed("a record has a version that this program does not know"));
    }
    let pieces = input.u16()?;
    let count = input.count(3)?;
    let consumers =
        (0..count).map(|_| holder::consumer(&mut input).map(Arc::new)).collect::<Result<Vec<_>, _>>()?;
    for _ in 0..input.count(6)? {
        let more = input.varint()?;
        let sequence = Sequence(first.0.checked_add(more).ok_or(Malformed("a sequence is too large"))?);
        let delivery_state = delivery_state(&mut input, sub_queue, &consumers)?;
        tracks.insert(sequence, delivery_state);
    }
    input.finish()?;
    Ok(pieces)
}

fn delivery_state(
    input: &mut Input<'_>,
    sub_queue: SubQueue,
    consumers: &[Arc<Consumer>],
) -> Result<DeliveryState, Malformed> {
    let (attempt, uncounted) = (Attempt(input.varint_u32()?), input.varint_u32()?);
    let (epoch, size) = (Epoch(input.varint_u32()?), input.varint_u32()?);
    let number = input.u8()?;
    let key = if number & KEYED == 0 { None } else { Some(OrderingKey([input.u64()?, input.u64()?])) };
    let state = state(number & !(KEYED | SUSPECT), input, consumers)?;
    Ok(DeliveryState {
        attempt,
        uncounted,
        suspect: number & SUSPECT != 0,
        epoch,
        size,
        sub_queue,
        key,
        status: state,
    })
}

fn state(
    number: u8,
    input: &mut Input<'_>,
    consumers: &[Arc<Consumer>],
) -> Result<DeliveryStatus, Malformed> {
    Ok(match number {
        0 => DeliveryStatus::Ready,
        3 => DeliveryStatus::Delayed { until: Timestamp(input.varint()?) },
        4 => DeliveryStatus::Dead { reason: input.text()?.into() },
        5 => DeliveryStatus::Blocked,
        6 => DeliveryStatus::Deleted,
        kind => DeliveryStatus::Leased(lease(kind, input, consumers)?),
    })
}

fn lease(kind: u8, input: &mut Input<'_>, consumers: &[Arc<Consumer>]) -> Result<Lease, Malformed> {
    let lease_owner = holder::holder_of(kind, input)?;
    let epoch = Epoch(input.varint_u32()?);
    let since = Timestamp(input.varint()?);
    let deadline = Timestamp(input.varint()?);
    let duration = Duration(input.varint()?);
    let which = usize::try_from(input.varint()?).unwrap_or(usize::MAX);
    let consumer = consumers.get(which).ok_or(Malformed("a lease names no consumer"))?.clone();
    Ok(Lease { lease_owner, epoch, granted_at: since, deadline, duration, consumer })
}

#[cfg(test)]
mod tests;
