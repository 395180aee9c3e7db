//! Reads the values of a row.
//!
//! Format 13 uses postcard. The earlier formats have the same varints, flags, texts and lists, and add big-endian
//! numbers of a fixed width.

use serde::Deserialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::error::{Error, Result, malformed};

/// The unread rest of a row.
pub(crate) struct Input<'a>(pub(crate) &'a [u8]);

impl<'a> Input<'a> {
    /// The content of a value that starts with its checksum, whose `seed` is the last number of the key.
    pub(crate) fn verified(value: &'a [u8], seed: u64) -> Result<Self> {
        let mut input = Self(value);
        let is_intact = input.u64()? == xxh3_64_with_seed(input.0, seed);
        if is_intact { Ok(input) } else { Err(malformed("the checksum of a row does not match")) }
    }

    /// Reads a value in postcard's encoding, in which numbers above one byte are varints.
    pub(crate) fn take<T: Deserialize<'a>>(&mut self) -> Result<T> {
        let (value, rest) = postcard::take_from_bytes(self.0)
            .map_err(|error| Error::Malformed(format!("a row cannot be decoded ({error})")))?;
        self.0 = rest;
        Ok(value)
    }

    /// Like [`Self::take`], for the last value of a row.
    pub(crate) fn take_last<T: Deserialize<'a>>(mut self) -> Result<T> {
        let value = self.take()?;
        self.finish().map(|()| value)
    }

    pub(crate) fn u16(&mut self) -> Result<u16> {
        self.take().map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32> {
        self.take().map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self) -> Result<u64> {
        self.take().map(u64::from_be_bytes)
    }

    /// Reads the byte with which the rows of formats 1 to 6 begin.
    pub(crate) fn version(&mut self, expected: u8) -> Result<()> {
        if self.take::<u8>()? == expected { Ok(()) } else { Err(malformed("a row has an unknown version")) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn finish(self) -> Result<()> {
        if self.is_empty() { Ok(()) } else { Err(malformed("a row goes on after its end")) }
    }
}
