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
    let add = |sums: &mut [u8], row: &[u8]| {
        for (sum, byte) in sums.iter_mut().zip(row) {
            *sum ^= byte;
        }
    };
    add(&mut parity[first_column..], head);
    for row in rest.chunks(parity.len()) {
        add(parity, row);
    }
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

    if key.len() != ChunkKey::BYTES {
        return;
    }
    let Ok(ChunkKey { first, .. }) = ChunkKey::decode(key) else { return };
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

/// Where a value and its redundancy are in their file.
pub(super) struct Location {
    pub(super) value: Range<usize>,
    pub(super) redundancy: Range<usize>,
}

/// Corrects a value of `file` by its second copy, its own parity or the stripe. Returns `None` if no correction makes
/// it pass `is_valid`.
pub(super) fn correct(file: &[u8], location: &Location, is_valid: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let value = file.get(location.value.clone())?;
    let (parity, copy) =
        file.get(location.redundancy.clone())?.split_at_checked(parity_width(value.len()))?;
    if is_valid(copy) {
        return Some(copy.to_vec());
    }
    // A syndrome is the error in each column of a parity. In both, the value begins in column 0.
    let mut own_syndrome = parity.to_vec();
    add_rows(&mut own_syndrome, 0, value);
    let mut stripe_syndrome = vec![0; (file.len() / 2).clamp(1, VALUE_BYTES_MAX)];
    add_rows(&mut stripe_syndrome, 0, file);
    let first_column = location.value.start % stripe_syndrome.len();
    stripe_syndrome.rotate_left(first_column);

    let stripe_agrees =
        |end: usize| stripe_syndrome[end % stripe_syndrome.len()] == own_syndrome[end % own_syndrome.len()];
    if let Some(corrected) = locate_error(value, &own_syndrome, stripe_agrees, &is_valid) {
        return Some(corrected);
    }
    let parity_agrees = windows_that_clear(own_syndrome, &stripe_syndrome, location);
    locate_error(value, &stripe_syndrome, |end| parity_agrees[end], &is_valid)
}

/// A `syndrome` gives the error in each column, but not its row. So this slides a window of one row across the value,
/// applies the error within it, and lets the value's 64-bit checksum decide.
///
/// A checksum at every position would hash a gigabyte, so it is taken only where a run can end. A run that is shorter
/// than a row ends before an intact column. One that fills the row ends where `other_parity_agrees`.
fn locate_error(
    value: &[u8],
    syndrome: &[u8],
    other_parity_agrees: impl Fn(usize) -> bool,
    is_valid: impl Fn(&[u8]) -> bool,
) -> Option<Vec<u8>> {
    let width = syndrome.len();
    let mut value = value.to_vec();
    let mut has_changed = false;
    // In each step, the window ends with the byte at `end`. A run may begin before the value, or end after it.
    for end in 0..value.len() + width {
        let column_error = syndrome[end % width];
        if column_error == 0 {
            continue;
        }
        for position in [Some(end), end.checked_sub(width)].into_iter().flatten() {
            if let Some(byte) = value.get_mut(position) {
                *byte ^= column_error;
                has_changed = true;
            }
        }
        let can_end_here = syndrome[(end + 1) % width] == 0 || other_parity_agrees(end);
        if can_end_here && has_changed {
            if is_valid(&value) {
                return Some(value);
            }
            has_changed = false;
        }
    }
    None
}

/// For each end of the stripe's window, counted from the start of the value: whether the correction within that
/// window leaves no error in `own_syndrome`. The window can also cover the value's parity.
fn windows_that_clear(mut own_syndrome: Vec<u8>, stripe_syndrome: &[u8], location: &Location) -> Vec<bool> {
    let width = stripe_syndrome.len();
    let own_width = own_syndrome.len();
    let value = &location.value;
    let parity = location.redundancy.start..location.redundancy.start + own_width;
    let mut bad_columns = own_syndrome.iter().filter(|&&error| error != 0).count();
    let mut is_clear = Vec::with_capacity(value.len() + width);

    // These are positions in the file. The window starts empty, and has its full width when it reaches the value.
    let first = value.start.saturating_sub(width);
    for end in first..value.end + width {
        let column_error = stripe_syndrome[(end + width - value.start) % width];
        let leaving = end.checked_sub(width).filter(|&position| position >= first);
        for position in [Some(end), leaving].into_iter().flatten() {
            let column = if value.contains(&position) {
                (position - value.start) % own_width
            } else if parity.contains(&position) {
                position - parity.start
            } else {
                continue;
            };
            bad_columns -= usize::from(own_syndrome[column] != 0);
            own_syndrome[column] ^= column_error;
            bad_columns += usize::from(own_syndrome[column] != 0);
        }
        if end >= value.start {
            is_clear.push(bad_columns == 0);
        }
    }
    is_clear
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
    use std::cell::Cell;

    use bbq_types::QueueId;
    use bytes::Bytes;
    use xxhash_rust::xxh3::xxh3_64_with_seed;

    use super::*;
    use crate::encoding::chunk::ChunkBuilder;

    fn noise(length: usize, seed: u64) -> Vec<u8> {
        (0..length).map(|index| xxh3_64_with_seed(&index.to_le_bytes(), seed).to_le_bytes()[0]).collect()
    }

    /// A file of `length` bytes and its stripe, which has the parity of `value` at `parity_start`.
    fn file_with(length: usize, value: Range<usize>, parity_start: usize) -> (Vec<u8>, Location) {
        let mut bytes = noise(length, 0);
        let mut parity = Vec::new();
        append(&mut parity, &[0; 15], &bytes[value.clone()]);
        let redundancy = parity_start..parity_start + parity.len();
        bytes[redundancy.clone()].copy_from_slice(&parity);
        let (first, second) = bytes.split_at(777);
        ([&bytes[..], &stripe(&[first, second])].concat(), Location { value, redundancy })
    }

    /// Changes every byte.
    fn damage(bytes: &mut [u8]) {
        let errors = noise(bytes.len(), 1);
        for (byte, error) in bytes.iter_mut().zip(errors) {
            *byte ^= error.max(1);
        }
    }

    #[test]
    fn parity_corrects_any_run_up_to_its_width_and_nothing_longer() {
        let (file, location) = file_with(1037, 0..1021, 1021);
        assert_eq!(location.redundancy.len(), 16);
        for length in [1, 2, 15, 16, 17] {
            for start in 0..=1021 - length {
                let mut damaged = file.clone();
                damage(&mut damaged[start..start + length]);
                // Damage on both sides of the run's columns keeps the stripe from correcting it.
                damage(&mut damaged[1037..1037 + start]);
                damage(&mut damaged[1037 + start + length..]);
                let corrected = correct(&damaged, &location, |value| *value == file[..1021]);
                let is_at_edge = start == 0 || start + length == 1021;
                if length <= 16 || !is_at_edge {
                    assert_eq!(corrected.is_some(), length <= 16, "{length} bytes at {start}");
                }
            }
        }
    }

    #[test]
    fn the_stripe_corrects_every_value_that_one_run_of_its_width_has_hit() {
        assert_eq!(stripe(&[b"ab", b"c"]), b"abc");
        for length in [3000, VALUE_BYTES_MAX + 1, 100_001] {
            for (range, parity_start) in [(0..1000, 1600), (1000..2000, 40), (length - 1000..length, 1490)] {
                let (file, location) = file_with(length, range.clone(), parity_start);
                let width = file.len() - length;
                let original = &file[range.clone()];
                for start in [0, 1500, length - 1] {
                    for run in [1, 700, width - 1, width] {
                        let mut damaged = file.clone();
                        damage(&mut damaged[start..start + run]);
                        if damaged[range.clone()] != *original {
                            let corrected = correct(&damaged, &location, |value| value == original);
                            assert!(corrected.is_some(), "{run} bytes at {start} of {length}");
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_search_that_fails_takes_few_checksums() {
        let (mut file, location) = file_with(100_000, 0..VALUE_BYTES_MAX, 50_000);
        damage(&mut file[9000..9600]);
        file[100_000..].fill(0x55);
        let checksums = Cell::new(0);
        let is_valid = |_: &[u8]| {
            checksums.set(checksums.get() + 1);
            false
        };
        assert_eq!(correct(&file, &location, is_valid), None);
        assert!(checksums.get() < 1000, "{checksums:?}");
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
