//! Picks of a grant, in bytes.
//!
//! | sequence, size: varints | its offer's place + 1, or 0 if it is blocked: varint | priority, and 16 if it has a key: u8 | key: two u64 |

use bbq_types::{LeaseCandidate, OrderingKey, Priority, Sequence};

use super::codec::{Input, Malformed, put_varint};

const HAS_KEY: u8 = 16;

pub(super) fn put_pick(out: &mut Vec<u8>, pick: &LeaseCandidate) {
    let LeaseCandidate { sequence, size, terms_index: offer, priority, key } = pick;
    put_varint(out, sequence.0);
    put_varint(out, u64::from(*size));
    put_varint(out, offer.map_or(0, |offer| u64::from(offer) + 1));
    put_order(out, *priority, *key);
}

pub(super) fn pick(input: &mut Input<'_>) -> Result<LeaseCandidate, Malformed> {
    let (sequence, size) = (Sequence(input.varint()?), input.varint_u32()?);
    let offer = input.varint_u32()?.checked_sub(1);
    let (priority, key) = order(input)?;
    Ok(LeaseCandidate { sequence, size, terms_index: offer, priority, key })
}

/// Appends a priority and a key, if there is one.
pub(super) fn put_order(out: &mut Vec<u8>, priority: Priority, key: Option<OrderingKey>) {
    out.push(priority.number() + if key.is_some() { HAS_KEY } else { 0 });
    if let Some(OrderingKey(key)) = key {
        key.iter().for_each(|half| out.extend_from_slice(&half.to_be_bytes()));
    }
}

/// Reads what `put_order` wrote.
pub(super) fn order(input: &mut Input<'_>) -> Result<(Priority, Option<OrderingKey>), Malformed> {
    let byte = input.u8()?;
    let has_key = byte & HAS_KEY != 0;
    let priority = Priority::new(u32::from(byte & !HAS_KEY)).ok_or(Malformed("a priority is more than 9"))?;
    let key = if has_key { Some(OrderingKey([input.u64()?, input.u64()?])) } else { None };
    Ok((priority, key))
}
