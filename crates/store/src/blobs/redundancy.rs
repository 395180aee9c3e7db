//! The redundancy in a blob file. It is read only when a value does not verify.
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
//!
//! The file ends with a *stripe*, the same kind of parity over the whole file. It corrects one run as long as the
//! largest value, so neither a bad sector nor a destroyed body costs the other messages of its chunk.

use std::ops::Range;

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

/// XORs `bytes` into `parity`, as rows of its width. The first byte goes to the column of `position`.
fn add_rows(parity: &mut [u8], position: usize, bytes: &[u8]) {
    let first_column = position % parity.len();
    let (head, rest) = bytes.split_at(bytes.len().min(parity.len() - first_column));
    let add = |sums: &mut [u8], row: &[u8]| sums.iter_mut().zip(row).for_each(|(sum, byte)| *sum ^= byte);
    add(&mut parity[first_column..], head);
    rest.chunks(parity.len()).for_each(|row| add(parity, row));
}

/// The stripe to append to a file of these consecutive `sections`, after which its rows XOR to zero. For a file of
/// up to 32 KiB, that is a copy.
pub(crate) fn stripe(sections: &[&[u8]]) -> Vec<u8> {
    let length = sections.iter().map(|section| section.len()).sum::<usize>();
    let mut stripe = vec![0; length.clamp(1, VALUE_BYTES_MAX)];
    let mut position = 0;
    for section in sections {
        add_rows(&mut stripe, position, section);
        position += section.len();
    }
    let first_column = length % stripe.len();
    stripe.rotate_left(first_column);
    stripe
}

/// Appends the redundancy of the value at `key`.
pub(crate) fn append(out: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let start = out.len();
    out.resize(start + parity_width(value.len()), 0);
    add_rows(&mut out[start..], 0, value);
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

/// Takes the second copy of `value`, or corrects one damaged run in it with its own parity. Returns `None` if no
/// correction makes it pass `is_valid`.
pub(super) fn correct(
    value: Vec<u8>,
    redundancy: &[u8],
    is_valid: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let (parity, copy) = redundancy.split_at_checked(parity_width(value.len()))?;
    if is_valid(copy) {
        return Some(copy.to_vec());
    }
    let mut error = parity.to_vec();
    add_rows(&mut error, 0, &value);
    locate_error(value, &error, is_valid)
}

/// Corrects the value at `range` of a whole `file` with the file's stripe. Returns `None` if no correction makes it
/// pass `is_valid`.
pub(super) fn correct_by_stripe(
    file: &[u8],
    range: Range<usize>,
    is_valid: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let value = file.get(range.clone())?.to_vec();
    let mut error = vec![0; (file.len() / 2).clamp(1, VALUE_BYTES_MAX)];
    add_rows(&mut error, 0, file);
    let first_column = range.start % error.len();
    error.rotate_left(first_column);
    locate_error(value, &error, is_valid)
}

/// Parity gives the `error` in each column, but not its row. So this slides a window of one row across the value,
/// applies the error within it, and lets the value's 64-bit checksum decide. That takes up to 0.2 s.
fn locate_error(mut value: Vec<u8>, error: &[u8], is_valid: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let width = error.len();
    // In each step, the window ends with the byte at `end`. A run may begin before the value, or end after it.
    for end in 0..value.len() + width {
        let column_error = error[end % width];
        if column_error == 0 {
            continue;
        }
        for position in [Some(end), end.checked_sub(width)].into_iter().flatten() {
            if let Some(byte) = value.get_mut(position) {
                *byte ^= column_error;
            }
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
    fn the_stripe_corrects_every_value_that_one_run_of_its_width_has_hit() {
        assert_eq!(stripe(&[b"ab", b"c"]), b"abc");
        for length in [3000, VALUE_BYTES_MAX + 1, 100_001] {
            let bytes: Vec<u8> = (0..length).map(|index| (index * index / 7).to_le_bytes()[0]).collect();
            let (first, second) = bytes.split_at(777);
            let file = [&bytes[..], &stripe(&[first, second])].concat();
            let width = file.len() - length;
            for start in [0, 1500, length - 1] {
                for run in [1, 700, width] {
                    let mut damaged = file.clone();
                    damaged[start..start + run].fill(0);
                    for range in [0..1000, 1000..2000, length - 1000..length] {
                        let original = &bytes[range.clone()];
                        if damaged[range.clone()] != *original {
                            let corrected = correct_by_stripe(&damaged, range, |value| value == original);
                            assert!(corrected.is_some(), "{run} bytes at {start} of {length}");
                        }
                    }
                }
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
