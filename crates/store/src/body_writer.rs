//! Writes rows of `chunks` and `parts`: large values go to a body file, small ones stay in sled.
//!
//! Rows reach sled in the order in which they were given, and only after their file is on disk.

use std::ops::Range;

use super::ReadError;
use super::bodies::{self, Pointer};
use super::chunk::VALUE_BYTES_MAX;
use super::state::{DRAIN_BYTES, State, chunk_key};

/// A smaller value takes sled little more room than a pointer would.
const VALUE_BYTES_MIN: usize = 192;
/// Less than this part of a full file is not worth a file and two fsyncs.
const FILE_SHARE_MIN: usize = 256;
/// About what a row takes besides its value.
const ROW_BYTES: usize = 100;

/// Rows that wait for their file. Call `flush` at the end.
pub(super) struct BodyWriter<'a> {
    state: &'a State,
    file_bytes: usize,
    rows: Vec<(Vec<u8>, RowValue)>,
    values: Vec<u8>,
    waiting_bytes: usize,
    /// Bytes given to sled since its threads had caught up.
    undrained_bytes: usize,
}

enum RowValue {
    Small(Vec<u8>),
    /// A range of `values`.
    Large(Range<usize>),
}

impl<'a> BodyWriter<'a> {
    pub(super) fn new(state: &'a State, file_bytes: usize) -> Self {
        Self { state, file_bytes, rows: Vec::new(), values: Vec::new(), waiting_bytes: 0, undrained_bytes: 0 }
    }

    /// The key says whether it is a chunk or a part.
    pub(super) fn put(&mut self, key: &[u8], value: Vec<u8>) -> Result<(), ReadError> {
        self.waiting_bytes += value.len() + ROW_BYTES;
        let value = if (VALUE_BYTES_MIN..=VALUE_BYTES_MAX).contains(&value.len()) {
            self.values.extend_from_slice(&value);
            RowValue::Large(self.values.len() - value.len()..self.values.len())
        } else {
            RowValue::Small(value)
        };
        self.rows.push((key.to_vec(), value));
        if self.waiting_bytes >= self.file_bytes { self.flush() } else { Ok(()) }
    }

    pub(super) fn flush(&mut self) -> Result<(), ReadError> {
        let is_worth_a_file = self.values.len() > self.file_bytes / FILE_SHARE_MIN;
        let file = is_worth_a_file.then(|| self.write_file()).transpose()?;
        for (key, value) in self.rows.drain(..) {
            let row = match (value, file) {
                (RowValue::Small(value), _) => value,
                (RowValue::Large(range), None) => self.values[range].to_vec(),
                (RowValue::Large(range), Some((file, values_at))) => Pointer {
                    file,
                    offset: u32::try_from(values_at + range.start).expect("a body file has a few megabytes"),
                    bytes: u16::try_from(range.len()).expect("a value has 32 KiB at most"),
                    head: *self.values[range].first_chunk().expect("the value is large"),
                }
                .encode(chunk_key(&key)?),
            };
            self.undrained_bytes += row.len() + ROW_BYTES;
            self.state.tree_of(&key).insert(&key, row)?;
            if self.undrained_bytes >= DRAIN_BYTES {
                self.state.drain()?;
                self.undrained_bytes = 0;
            }
        }
        self.values.clear();
        self.waiting_bytes = 0;
        Ok(())
    }

    /// The file's number, and where its values begin.
    fn write_file(&self) -> Result<(u64, usize), ReadError> {
        let file = self.state.newest_body_file()? + 1;
        let large = self.rows.iter().filter(|(_, value)| matches!(value, RowValue::Large(_)));
        let index = bodies::index(file, large.map(|(key, _)| &key[..]), self.values.len());
        self.state.bodies.write(file, &index, &self.values)?;
        self.state.meta.insert(bodies::NEWEST, &file.to_be_bytes())?;
        self.state.meta.insert(bodies::key(file), &[])?;
        Ok((file, index.len()))
    }
}
