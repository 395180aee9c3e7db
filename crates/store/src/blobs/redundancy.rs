//! The redundancy that a blob file holds for each value. It is read only when the value does not verify.
//!
//! ```text
//! redundancy   | parity | a chunk's layout, a second copy of a page, or nothing |
//! layout       | checksum u64 | LZ4 block of: sequence delta | published-at delta | content length |
//! ```
//!
//! The *parity* is the XOR of the value's consecutive rows of [`parity_width`] bytes, and corrects one damaged run
//! of at most that many bytes. The *layout* lists a chunk's messages, in varints. With it, a chunk that is beyond
//! correction can be rebuilt from the messages that peers have, with markers for the rest. No marker could stand in
//! for a page, which is small beside its messages.

use bbq_types::{Content, Sequence, StoredMessage, Timestamp};
use lz4_flex::block;

use crate::encoding::chunk::{self, MESSAGES_MAX, VALUE_BYTES_MAX};
use crate::encoding::rows::{ChunkKey, PageKey};
use crate::encoding::{Input, Malformed, put_varint, to_u64, to_usize};

/// Three varints for each message.
const LAYOUT_BYTES_MAX: usize = MESSAGES_MAX * 30;

/// 1/64 of the value, so 512 bytes for a full chunk.
fn parity_width(value_bytes: usize) -> usize {
    value_bytes.div_ceil(64).next_multiple_of(8).max(8)
}

/// XORs the rows of `value` into `parity`.
fn add_rows(parity: &mut [u8], value: &[u8]) {
    for row in value.chunks(parity.len()) {
        parity.iter_mut().zip(row).for_each(|(sum, byte)| *sum ^= byte);
    }
}

/// Appends the redundancy of the value at `key`.
pub(crate) fn append(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let start = out.len();
    out.resize(start + parity_width(value.len()), 0);
    add_rows(&mut out[start..], value);
    if key.len() == PageKey::BYTES {
        out.extend_from_slice(value);
    }

    let Some(first) =
        ChunkKey::decode(key).ok().filter(|_| key.len() == ChunkKey::BYTES).map(|key| key.first)
    else {
        return;
    };
    // A restore may be given a chunk that does not decode. Its first read reports that.
    let Ok(decoded) = chunk::decode(value, first) else { return };
    let mut layout = Vec::with_capacity(4 * decoded.slots.len());
    let mut sequence = first;
    let mut published_at = Timestamp(0);
    for slot in &decoded.slots {
        put_varint(&mut layout, slot.sequence.0 - sequence.0);
        put_varint(&mut layout, slot.published_at.0.wrapping_sub(published_at.0));
        put_varint(&mut layout, to_u64(slot.content_length()));
        sequence = slot.sequence;
        published_at = slot.published_at;
    }
    out.extend(chunk::with_checksum(&block::compress(&layout), first));
}

/// Takes the second copy of `value`, or corrects one damaged run in it. Returns `None` if no correction makes it pass `is_valid`.
///
/// The parity gives the error in each column, but not its row. So this slides a window of one row over the value,
/// applies the error within it, and lets the value's 64-bit checksum decide. That takes up to 0.1 s.
pub(super) fn correct(
    mut value: Vec<u8>,
    redundancy: &[u8],
    is_valid: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let width = parity_width(value.len());
    let (parity, copy) = redundancy.split_at_checked(width)?;
    if is_valid(copy) {
        return Some(copy.to_vec());
    }
    let mut error = parity.to_vec();
    add_rows(&mut error, &value);
    // In each step, the window ends with the byte at `end`.
    for end in 0..value.len() {
        let column_error = error[end % width];
        if column_error == 0 {
            continue;
        }
        value[end] ^= column_error;
        if let Some(left_behind) = end.checked_sub(width) {
            value[left_behind] ^= column_error;
        }
        if is_valid(&value) {
            return Some(value);
        }
    }
    None
}

/// The layout in the redundancy of a chunk that has `value_bytes`.
pub(crate) fn layout_in(redundancy: &[u8], value_bytes: usize) -> &[u8] {
    redundancy.get(parity_width(value_bytes)..).unwrap_or_default()
}

/// The messages of the chunk at `first`, each with [`Content::lost`] in place of its content.
pub(super) fn lost_messages(layout: &[u8], first: Sequence) -> Result<Vec<StoredMessage>, Malformed> {
    let layout = block::decompress(chunk::verify_checksum(layout, first)?, LAYOUT_BYTES_MAX);
    let layout = layout.map_err(|_| Malformed("invalid LZ4 data"))?;
    let mut input = Input::new(&layout);
    let mut messages = Vec::new();
    let mut sequence = first;
    let mut published_at = Timestamp(0);
    let mut bytes_left = VALUE_BYTES_MAX;
    while !input.is_empty() {
        sequence = Sequence(sequence.0.saturating_add(input.varint()?));
        published_at = Timestamp(published_at.0.wrapping_add(input.varint()?));
        let length = to_usize(input.varint()?);
        bytes_left = bytes_left.checked_sub(length).ok_or(Malformed("the messages exceed a chunk"))?;
        messages.push(StoredMessage { sequence, published_at, content: Content::lost(length) });
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use bbq_types::QueueId;
    use bytes::Bytes;

    use super::*;
    use crate::encoding::chunk::ChunkBuilder;

    #[test]
    fn parity_corrects_any_run_up_to_its_width_and_nothing_longer() {
        let value: Vec<u8> = (0..1021_u32).map(|index| (index * index).to_le_bytes()[1]).collect();
        let mut redundancy = Vec::new();
        append(&mut redundancy, &[0; 15], &value);
        assert_eq!(redundancy.len(), 16);
        for length in [1, 2, 15, 16, 17] {
            for start in 0..=value.len() - length {
                let mut damaged = value.clone();
                (1..).zip(&mut damaged[start..start + length]).for_each(|(error, byte)| *byte ^= error);
                let corrected = correct(damaged, &redundancy, |candidate| candidate == value);
                assert_eq!(corrected.is_some(), length <= 16, "{length} bytes at {start}");
            }
        }
    }

    #[test]
    fn layout_matches_golden_bytes_and_gives_sequences_times_and_sizes() {
        let message = |sequence, time, content| StoredMessage {
            sequence: Sequence(sequence),
            published_at: Timestamp(time),
            content,
        };
        let body = |text: &'static str| Content(Bytes::from_static(text.as_bytes()));
        let key = ChunkKey::new(QueueId(1), Sequence(7));
        let value = ChunkBuilder::build(key.first, &[message(8, 5, body("ab")), message(11, 9, body("cde"))]);
        let value = value.unwrap();
        let mut redundancy = Vec::new();
        append(&mut redundancy, &key.encode(), &value);
        assert_eq!(redundancy[16..], [0x60, 1, 5, 2, 3, 4, 3]);
        let lost = [message(8, 5, Content::lost(2)), message(11, 9, Content::lost(3))];
        assert_eq!(lost_messages(layout_in(&redundancy, value.len()), key.first).unwrap(), lost);
        assert!(
            (0..redundancy.len()).all(|end| lost_messages(
                layout_in(&redundancy[..end], value.len()),
                key.first
            )
            .is_err())
        );
    }
}
