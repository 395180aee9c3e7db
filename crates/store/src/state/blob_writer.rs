//! Writes chunks, parts, pages and their bodies: large values to a blob file, small ones inline in sled.
//!
//! Invariant: rows reach sled in the order of the `put` calls, and only after their blob file is durable.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use super::{BYTES_PER_FLUSH, StateDb, invalid_key};
use crate::blobs::format::{Pointer, encode_index};
use crate::blobs::{self, redundancy};
use crate::encoding::chunk::VALUE_BYTES_MAX;
use crate::encoding::rows::{ChunkKey, Seed};
use crate::encoding::to_u64;
use crate::error::ReadError;
use crate::options::StoreOptions;

/// The minimum size of a value that goes into a blob file. Smaller values stay inline, because a pointer
/// would save little.
const BLOB_VALUE_BYTES_MIN: usize = 192;
/// In a file with no more bytes of values, a few bad sectors can hit both a chunk and its redundancy.
const SMALL_FILE_BYTES_MAX: usize = 256 << 10;
/// Approximate overhead of a row in sled.
const ROW_OVERHEAD_BYTES: usize = 100;

/// Buffers rows until they fill a blob file. The caller must `flush` at the end.
pub(crate) struct BlobWriter<'a> {
    state: &'a StateDb,
    file_bytes: usize,
    inline_bytes_max: usize,
    rows: Vec<(Vec<u8>, RowValue)>,
    values: Vec<u8>,
    redundancy: Vec<u8>,
    buffered_bytes: usize,
    /// Bytes written to sled since the last `StateDb::flush`.
    unflushed_bytes: usize,
    flushes: Option<&'a AtomicU64>,
}

enum RowValue {
    /// Without spare capacity, which `buffered_bytes` would not count.
    Small(Box<[u8]>),
    /// Ranges of the writer's `values` and `redundancy`.
    Large { value: Range<usize>, redundancy: Range<usize> },
}

/// The sections of a blob file; see `blobs::format`.
struct WrittenFile {
    number: u64,
    index_end: usize,
    values_offset: usize,
    values_end: usize,
    /// The position in the writer's `redundancy` at which that of the later half begins.
    split: usize,
}

impl WrittenFile {
    /// Converts a position in the writer's `redundancy`.
    fn offset_of_redundancy(&self, position: usize) -> usize {
        position.checked_sub(self.split).map_or(self.values_end + position, |later| self.index_end + later)
    }
}

impl<'a> BlobWriter<'a> {
    pub(crate) fn new(state: &'a StateDb, options: &StoreOptions) -> Self {
        Self {
            state,
            file_bytes: options.blob_file_bytes(),
            inline_bytes_max: options.inline_bytes_max(),
            rows: Vec::new(),
            values: Vec::new(),
            redundancy: Vec::new(),
            buffered_bytes: 0,
            unflushed_bytes: 0,
            flushes: None,
        }
    }

    /// A writer that keeps all values inline.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn inline(state: &'a StateDb) -> Self {
        Self { inline_bytes_max: usize::MAX, ..Self::new(state, &StoreOptions::default()) }
    }

    /// Increments `flushes` after each flush.
    pub(crate) fn counting(self, flushes: &'a AtomicU64) -> Self {
        Self { flushes: Some(flushes), ..self }
    }

    /// Buffers a row. The length of `key` selects the tree; see `StateDb::tree_for_key`.
    pub(crate) fn put(&mut self, key: &[u8], value: Vec<u8>) -> Result<(), ReadError> {
        self.buffered_bytes += value.len() + ROW_OVERHEAD_BYTES;
        let value = if (BLOB_VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len()) {
            let value_start = self.values.len();
            let redundancy_start = self.redundancy.len();
            self.values.extend_from_slice(&value);
            redundancy::append(&mut self.redundancy, key, &value);
            self.buffered_bytes += self.redundancy.len() - redundancy_start;
            RowValue::Large {
                value: value_start..self.values.len(),
                redundancy: redundancy_start..self.redundancy.len(),
            }
        } else {
            RowValue::Small(value.into_boxed_slice())
        };
        self.rows.push((key.to_vec(), value));
        if self.buffered_bytes >= self.file_bytes { self.flush() } else { Ok(()) }
    }

    pub(crate) fn flush(&mut self) -> Result<(), ReadError> {
        let is_worth_a_file = self.values.len() > self.inline_bytes_max;
        let file = if is_worth_a_file { Some(self.write_file()?) } else { None };
        for (key, value) in self.rows.drain(..) {
            let row = match (value, &file) {
                (RowValue::Small(value), _) => value.into_vec(),
                // The large values add up to too little for a file of their own, so they go into sled too.
                (RowValue::Large { value, .. }, None) => self.values[value].to_vec(),
                (RowValue::Large { value, redundancy }, Some(file)) => {
                    let pointer = Pointer {
                        file: file.number,
                        offset: file_offset(file.values_offset + value.start),
                        bytes: length_of(&value),
                        redundancy_offset: file_offset(file.offset_of_redundancy(redundancy.start)),
                        redundancy_bytes: length_of(&redundancy),
                        chunk_header: *self.values[value.clone()].first_chunk().expect("the value is large"),
                    };
                    // In a small file, one fault can hit both a chunk and its redundancy, so the row keeps a
                    // copy of the chunk's layout.
                    let has_layout =
                        key.len() == ChunkKey::BYTES && self.values.len() <= SMALL_FILE_BYTES_MAX;
                    let layout = if has_layout {
                        redundancy::layout_in(&self.redundancy[redundancy], value.len())
                    } else {
                        &[]
                    };
                    pointer.encode(Seed::of_key(&key).map_err(invalid_key)?, layout)
                }
            };
            self.unflushed_bytes += row.len() + ROW_OVERHEAD_BYTES;
            self.state.tree_for_key(&key).insert(&key, row)?;
            if self.unflushed_bytes >= BYTES_PER_FLUSH {
                self.state.flush()?;
                self.unflushed_bytes = 0;
            }
        }
        if let Some(flushes) = self.flushes {
            flushes.fetch_add(1, Ordering::Relaxed);
        }
        self.values.clear();
        self.redundancy.clear();
        self.buffered_bytes = 0;
        Ok(())
    }

    /// Writes the buffered values to a new file.
    fn write_file(&self) -> Result<WrittenFile, ReadError> {
        let file = self.state.last_blob_file()? + 1;
        let large_rows = self.rows.iter().filter(|(_, value)| matches!(value, RowValue::Large { .. }));
        let index = encode_index(file, large_rows.map(|(key, _)| &key[..]), self.values.len());
        let later_half = self.rows.iter().find_map(|(_, row)| match row {
            RowValue::Large { value, redundancy } if value.start + value.end > self.values.len() => {
                Some(redundancy.start)
            }
            RowValue::Large { .. } | RowValue::Small(_) => None,
        });
        let split = later_half.unwrap_or(self.redundancy.len());
        let (earlier, later) = self.redundancy.split_at(split);
        let stripe = redundancy::stripe(&[&index, later, &self.values, earlier]);
        self.state.blobs.write(file, &[&index, later, &self.values, earlier, &stripe])?;
        self.state.meta.insert(blobs::LAST_FILE_KEY, &file.to_be_bytes())?;
        let length = to_u64(index.len() + self.values.len() + self.redundancy.len() + stripe.len());
        self.state.meta.insert(blobs::file_key(file), &length.to_be_bytes())?;
        let values_offset = index.len() + later.len();
        Ok(WrittenFile {
            number: file,
            index_end: index.len(),
            values_offset,
            values_end: values_offset + self.values.len(),
            split,
        })
    }
}

fn file_offset(offset: usize) -> u32 {
    u32::try_from(offset).expect("a blob file is a few megabytes at most")
}

fn length_of(range: &Range<usize>) -> u16 {
    u16::try_from(range.len()).expect("a value has 32 KiB at most, and its redundancy 33")
}
