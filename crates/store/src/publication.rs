//! Publications as they stand in an entry.
//!
//! | id | acks: a count, and for each a queue and claims | copies: a count, and for each three numbers | contents |
//!
//! An id is 0 for none, 1 and a producer's call (see `producer.rs`), or 2 and a transaction's id (see `transaction.rs`). The numbers of
//! copies are the queue, the place of its first content from 0, and how many it gets. All of them are varints.

use bbq_types::{Content, Fanout, IdempotencyKey, Publication, QueueId};
use bytes::Bytes;

use super::codec::{Input, Malformed, length, put_bytes, put_varint};
use super::fields::{self, list};
use super::{producer, transaction};

/// The most that the length before a content takes: contents are far below 4 GiB.
const LENGTH_BYTES_MAX: usize = 5;

/// The most that its messages take.
pub(super) fn contents_bytes(messages: &[Content]) -> usize {
    messages.iter().map(|Content(content)| content.len() + LENGTH_BYTES_MAX).sum()
}

pub(super) fn put(out: &mut Vec<u8>, Publication { id, acks, messages, fanouts: copies }: &Publication) {
    match id {
        None => out.push(0),
        Some(IdempotencyKey::Producer(call)) => {
            out.push(1);
            producer::put_call(out, call);
        }
        Some(IdempotencyKey::Transaction(id)) => {
            out.push(2);
            transaction::put_id(out, id);
        }
    }
    put_varint(out, length(acks.len()));
    for (queue, lease_refs) in acks {
        put_varint(out, u64::from(queue.0));
        fields::put_claims(out, lease_refs);
    }
    put_varint(out, length(copies.len()));
    for Fanout { queue, from, count } in copies {
        for number in [queue.0, *from, *count] {
            put_varint(out, u64::from(number));
        }
    }
    // At once: a buffer that grows content by content is copied again and again.
    out.reserve(contents_bytes(messages));
    put_varint(out, length(messages.len()));
    messages.iter().for_each(|Content(content)| put_bytes(out, content));
}

/// Reads what `put` wrote. The contents are slices of `payload`.
pub(super) fn publication(input: &mut Input<'_>, payload: &Bytes) -> Result<Publication, Malformed> {
    let id = match input.u8()? {
        0 => None,
        1 => Some(IdempotencyKey::Producer(producer::call(input)?)),
        2 => Some(IdempotencyKey::Transaction(transaction::id(input)?)),
        _ => return Err(Malformed("a publication has an id that this program does not know")),
    };
    let acks = list(input, 2, |input| Ok((fields::queue(input)?, fields::lease_refs(input)?)))?;
    let copies = list(input, 3, |input| {
        let queue = QueueId(input.varint_u32()?);
        Ok(Fanout { queue, from: input.varint_u32()?, count: input.varint_u32()? })
    })?;
    let messages = list(input, 1, |input| Ok(Content(payload.slice(input.sized()?))))?;
    Ok(Publication { id, acks, messages, fanouts: copies })
}
