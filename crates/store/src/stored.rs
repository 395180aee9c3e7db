//! The encoding of a publication's stored copies in a row. All numbers are varints.
//!
//! First comes a count of copies. Each has its queue, its first message's index, its message count,
//! the first stored sequence, and a count of duplicates. Each duplicate has its index and the existing message's sequence.

use bbq_types::{Fanout, PublishResult, Published, QueueId, Sequence};

use super::codec::{Input, Malformed, length, put_varint};

pub(super) fn put(out: &mut Vec<u8>, stored: &PublishResult) {
    let (copies, published) = stored.unpack();
    put_varint(out, length(copies.len()));
    for (Fanout { queue, from, count }, Published { first, duplicates }) in copies.iter().zip(published) {
        let numbers =
            [u64::from(queue.0), u64::from(*from), u64::from(*count), first.0, length(duplicates.len())];
        numbers.into_iter().for_each(|number| put_varint(out, number));
        for (place, sequence) in duplicates {
            put_varint(out, u64::from(place));
            put_varint(out, sequence.0);
        }
    }
}

/// Reads what `put` wrote.
pub(super) fn stored(input: &mut Input<'_>) -> Result<PublishResult, Malformed> {
    let (mut copies, mut published) = (Vec::new(), Vec::new());
    for _ in 0..input.count(5)? {
        let (queue, from, count) = (QueueId(input.varint_u32()?), input.varint_u32()?, input.varint_u32()?);
        copies.push(Fanout { queue, from, count });
        let first = Sequence(input.varint()?);
        let count = input.count(2)?;
        let duplicate = |_| Ok((input.varint_u32()?, Sequence(input.varint()?)));
        published.push(Published { first, duplicates: (0..count).map(duplicate).collect::<Result<_, _>>()? });
    }
    Ok(PublishResult::new(&copies, &published))
}
