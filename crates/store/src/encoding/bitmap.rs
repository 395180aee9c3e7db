//! Bitmaps, stored in the `paged` tree. A bitmap marks the live messages that have been paged out among
//! 16,384 consecutive sequences of a sub-queue. Its key is a `ChunkKey` whose sequence is a multiple of that.
//!
//! ```text
//! item          layout
//! bitmap        | checksum u64 | kind u8 | body |
//! body, kind 0  | 256 words u64 |      bit n of word w stands for the key's sequence + 64 w + n
//! body, kind 1  | gap | gap | ... |    varints: how many sequences are skipped before each marked one
//! ```
//!
//! The shorter body is used. Bitmaps follow sequences and not chunks, so that ten million messages need only
//! 611 rows, whatever their size and the order in which they are settled.

use std::ops::RangeInclusive;

use bbq_types::{Sequence, SubQueueId};

use super::chunk::{verify_checksum, with_checksum};
use super::rows::ChunkKey;
use super::{Input, Malformed, put_varint, to_usize};

/// The number of sequences that one bitmap covers.
pub(crate) const SPAN: u64 = 16_384;
const WORDS: usize = 256;
const WORDS_KIND: u8 = 0;
const GAPS_KIND: u8 = 1;

/// A set of the sequences from `first()` to `last()`. Only those may be inserted or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bitmap {
    first: Sequence,
    words: Box<[u64; WORDS]>,
}

/// The key of the bitmap that covers `sequence`.
pub(crate) fn key(sub_queue: SubQueueId, sequence: Sequence) -> ChunkKey {
    ChunkKey::new(sub_queue, start_of_span(sequence))
}

fn start_of_span(sequence: Sequence) -> Sequence {
    Sequence(sequence.0 - sequence.0 % SPAN)
}

/// The index of a sequence's word, and its bit in that word.
fn position(sequence: Sequence) -> (usize, u64) {
    (to_usize(sequence.0 % SPAN / 64), 1 << (sequence.0 % 64))
}

impl Bitmap {
    /// The empty bitmap that covers `sequence`.
    pub(crate) fn covering(sequence: Sequence) -> Self {
        Self { first: start_of_span(sequence), words: Box::new([0; WORDS]) }
    }

    pub(crate) fn first(&self) -> Sequence {
        self.first
    }

    pub(crate) fn last(&self) -> Sequence {
        self.first.plus(SPAN - 1)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.words.iter().all(|&word| word == 0)
    }

    pub(crate) fn contains(&self, sequence: Sequence) -> bool {
        let (word, bit) = position(sequence);
        start_of_span(sequence) == self.first && self.words[word] & bit != 0
    }

    pub(crate) fn insert(&mut self, sequence: Sequence) {
        let (word, bit) = position(sequence);
        self.words[word] |= bit;
    }

    pub(crate) fn remove(&mut self, sequence: Sequence) {
        let (word, bit) = position(sequence);
        self.words[word] &= !bit;
    }

    /// How many sequences of `range` are marked. The range may extend beyond the bitmap.
    pub(crate) fn count(&self, range: &RangeInclusive<Sequence>) -> usize {
        let first = self.first.max(*range.start());
        let last = self.last().min(*range.end());
        if first > last {
            return 0;
        }
        let (first_word, first_bit) = position(first);
        let (last_word, last_bit) = position(last);
        let in_words: u32 = self.words[first_word..=last_word].iter().map(|word| word.count_ones()).sum();
        let before = self.words[first_word] & (first_bit - 1);
        let after = self.words[last_word] & !(last_bit | (last_bit - 1));
        to_usize(u64::from(in_words - before.count_ones() - after.count_ones()))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut body = vec![GAPS_KIND];
        let mut next = 0;
        for (base, &(mut word)) in (0_u64..).step_by(64).zip(self.words.iter()) {
            while word != 0 && body.len() <= 8 * WORDS {
                let offset = base + u64::from(word.trailing_zeros());
                put_varint(&mut body, offset - next);
                (next, word) = (offset + 1, word & (word - 1));
            }
        }
        if body.len() > 8 * WORDS {
            body = vec![WORDS_KIND];
            body.extend(self.words.iter().flat_map(|word| word.to_be_bytes()));
        }
        with_checksum(&body, self.first)
    }

    /// Verifies and decodes a bitmap. `first` is the sequence in its key.
    pub(crate) fn decode(value: &[u8], first: Sequence) -> Result<Self, Malformed> {
        let mut bitmap = Self::covering(first);
        if bitmap.first != first {
            return Err(Malformed("the key of a bitmap is not a multiple of its span"));
        }
        let mut input = Input::new(verify_checksum(value, first)?);
        match input.u8()? {
            WORDS_KIND => {
                for word in &mut bitmap.words {
                    *word = input.u64()?;
                }
            }
            GAPS_KIND => {
                let mut next = 0_u64;
                while !input.is_empty() {
                    let offset = next.saturating_add(input.varint()?);
                    if offset >= SPAN {
                        return Err(Malformed("a sequence lies outside its bitmap"));
                    }
                    bitmap.insert(first.plus(offset));
                    next = offset + 1;
                }
            }
            _ => return Err(Malformed("unknown kind of bitmap")),
        }
        input.finish()?;
        Ok(bitmap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Sequence = Sequence(2 * SPAN);

    fn bitmap(offsets: impl IntoIterator<Item = u64>) -> Bitmap {
        let mut bitmap = Bitmap::covering(FIRST.plus(7));
        offsets.into_iter().for_each(|offset| bitmap.insert(FIRST.plus(offset)));
        bitmap
    }

    #[test]
    fn sparse_and_dense_bitmaps_match_golden_bytes_and_round_trip() {
        let sparse = bitmap([0, 1, 5, 306, 4095]);
        assert_eq!(sparse.encode()[8..], [1, 0, 0, 3, 0xac, 2, 0xcc, 0x1d]);
        let dense = bitmap((0..SPAN).filter(|offset| offset % 64 < 9));
        assert_eq!(dense.encode()[8..], [vec![0], [0, 0, 0, 0, 0, 0, 1, 0xff].repeat(256)].concat());
        for bitmap in [sparse, dense, bitmap(0..2047), bitmap(0..2048), bitmap(0..SPAN)] {
            assert!(bitmap.encode().len() <= 2057);
            assert_eq!(Bitmap::decode(&bitmap.encode(), FIRST), Ok(bitmap));
        }
    }

    #[test]
    fn count_agrees_with_contains_for_any_range() {
        let bitmap = bitmap((0..SPAN).filter(|offset| offset % 3 == 0 || offset % 64 == 63));
        let edges = [0, 1, 62, 63, 64, 65, 127, 128, SPAN - 2, SPAN - 1, SPAN, SPAN + 900]
            .map(|offset| FIRST.0 + offset);
        for first in edges.into_iter().chain([FIRST.0 - 1]) {
            for last in edges {
                let expected = (first..=last).filter(|&n| bitmap.contains(Sequence(n))).count();
                assert_eq!(bitmap.count(&(Sequence(first)..=Sequence(last))), expected, "{first} to {last}");
            }
        }
    }

    #[test]
    fn damaged_or_misplaced_bitmap_is_rejected() {
        let value = bitmap([3]).encode();
        for bit in 0..value.len() * 8 {
            let mut bytes = value.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(Bitmap::decode(&bytes, FIRST).is_err(), "bit {bit}");
        }
        assert!(Bitmap::decode(&value, FIRST.plus(SPAN)).is_err(), "wrong key");
        assert!(Bitmap::decode(&with_checksum(&[1, 0xff, 0x7f, 0], FIRST), FIRST).is_err(), "past the end");
    }
}
