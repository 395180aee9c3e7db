//! Reads the blocks of a backup in any order, for a caller that interprets the header and the rows itself.

use std::fs::File;
use std::io::{BufReader, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

pub use super::file::Block;
use super::file::{BLOCK_HEADER_BYTES, DecodeError, Decoder};
use super::restore::{RestoreError, restore_error};
use crate::encoding::to_u64;
use crate::error::Context as _;

/// A backup whose checksums have been verified.
pub struct BlockFile {
    path: PathBuf,
    file: File,
    /// The number of rows in all trees.
    pub rows: u64,
    /// The size of the file.
    pub bytes: u64,
}

impl BlockFile {
    /// Verifies the file, which starts with `header`, and passes each block with its offset to `visit`. Blocking.
    ///
    /// # Errors
    /// If the file cannot be read, is cut or is damaged.
    pub fn scan(path: &Path, header: &[u8], mut visit: impl FnMut(u64, Block)) -> Result<Self, RestoreError> {
        let mut file = File::open(path).context("open", path)?;
        file.seek(SeekFrom::Start(to_u64(header.len()))).context("read", path)?;
        let mut decoder = Decoder::after_header(BufReader::with_capacity(1 << 20, &file), (), header);
        let mut offset = decoder.offset();
        while let Some(block) = decoder.next().map_err(|error| restore_error(path, error))? {
            visit(offset, block);
            offset = decoder.offset();
        }
        let (rows, bytes) = (decoder.row_count, decoder.offset());
        Ok(Self { path: path.to_owned(), file, rows, bytes })
    }

    /// Reads the block at an offset that [`Self::scan`] has reported. Blocking.
    ///
    /// # Errors
    /// If the file cannot be read, or has changed.
    pub fn read(&self, offset: u64) -> Result<Block, RestoreError> {
        (&self.file).seek(SeekFrom::Start(offset)).context("read", &self.path)?;
        let block = Decoder::after_header(&self.file, (), &[]).read_block(offset).and_then(|bytes| {
            Block::decode(&bytes[BLOCK_HEADER_BYTES..])
                .map_err(|_| DecodeError::Damaged { offset, reason: "cannot decode the rows of a block" })
        });
        block.map_err(|error| restore_error(&self.path, error))
    }
}
