//! How messages that go from one queue to another are written in an entry.
//!
//! | 0 the dead, 1 the ready in order, 2 the ready that were chosen: u8 | how many: varint | messages |
//!
//! A message is its sequence and size, priority and key as in `candidates.rs`, and 0 if it stays, or 1, a queue and a content.

use bbq_types::{Content, MoveEntry, MoveKind, MoveTarget, Sequence};
use bytes::Bytes;

use super::codec::{Input, Malformed, length, put_bytes, put_varint};
use super::fields::{flag, list, queue};
use super::picks::{order, put_order};

pub(super) fn put_moves(out: &mut Vec<u8>, which: MoveKind, messages: &[MoveEntry]) {
    out.push(match which {
        MoveKind::Dead => 0,
        MoveKind::Ready => 1,
        MoveKind::Selected => 2,
    });
    put_varint(out, length(messages.len()));
    for MoveEntry { sequence, size, priority, key, target: to } in messages {
        put_varint(out, sequence.0);
        put_varint(out, u64::from(*size));
        put_order(out, *priority, *key);
        out.push(u8::from(to.is_some()));
        if let Some(MoveTarget { queue, content }) = to {
            put_varint(out, u64::from(queue.0));
            put_bytes(out, &content.0);
        }
    }
}

/// Reads what `put_moves` wrote. The contents are slices of `payload`.
pub(super) fn moves(input: &mut Input<'_>, payload: &Bytes) -> Result<(MoveKind, Vec<MoveEntry>), Malformed> {
    let which = match input.u8()? {
        0 => MoveKind::Dead,
        1 => MoveKind::Ready,
        2 => MoveKind::Selected,
        _ => return Err(Malformed("a move takes messages that this program does not know")),
    };
    let messages = list(input, 4, |input| {
        let (sequence, size) = (Sequence(input.varint()?), input.varint_u32()?);
        let (priority, key) = order(input)?;
        let to = match flag(input)? {
            true => {
                Some(MoveTarget { queue: queue(input)?, content: Content(payload.slice(input.sized()?)) })
            }
            false => None,
        };
        Ok(MoveEntry { sequence, size, priority, key, target: to })
    })?;
    Ok((which, messages))
}
