//! Fields that entries and rows share, in bytes.

use bbq_types::{Attempt, Epoch, LeaseRef, Priority, QueueId, Sequence};

use super::codec::{Input, Malformed, length, put_varint};

/// A count, and as many items, which take at least `least` bytes each.
pub(super) fn list<T, L: FromIterator<T>>(
    input: &mut Input<'_>,
    least: usize,
    mut item: impl FnMut(&mut Input<'_>) -> Result<T, Malformed>,
) -> Result<L, Malformed> {
    let count = input.count(least)?;
    (0..count).map(|_| item(input)).collect()
}

pub(super) fn lease_refs(input: &mut Input<'_>) -> Result<Vec<LeaseRef>, Malformed> {
    list(input, 3, |input| {
        Ok(LeaseRef {
            sequence: Sequence(input.varint()?),
            attempt: Attempt(input.varint_u32()?),
            epoch: Epoch(input.varint_u32()?),
        })
    })
}

pub(super) fn put_claims(out: &mut Vec<u8>, lease_refs: &[LeaseRef]) {
    put_varint(out, length(lease_refs.len()));
    for LeaseRef { sequence, attempt, epoch } in lease_refs {
        put_varint(out, sequence.0);
        put_varint(out, u64::from(attempt.0));
        put_varint(out, u64::from(epoch.0));
    }
}

pub(super) fn queue(input: &mut Input<'_>) -> Result<QueueId, Malformed> {
    input.varint_u32().map(QueueId)
}

pub(super) fn priority(input: &mut Input<'_>) -> Result<Priority, Malformed> {
    Priority::new(u32::from(input.u8()?)).ok_or(Malformed("a priority is more than 9"))
}

pub(super) fn flag(input: &mut Input<'_>) -> Result<bool, Malformed> {
    match input.u8()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed("a flag is neither 0 nor 1")),
    }
}

pub(super) fn name(input: &mut Input<'_>) -> Result<bbq_types::QueueName, Malformed> {
    input.text()?.parse().map_err(|_| Malformed("a queue name is not one"))
}
