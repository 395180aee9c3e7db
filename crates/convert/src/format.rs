//! The early formats, and the header that tells their backups apart. Numbers are big-endian.
//!
//! ```text
//! | magic | version u32 | created at u64 | term u64 | index u64 | cluster id u64, from format 6 on | crc u32 |
//! ```

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use bbq_store::{OpenError, RestoreError};
use bbq_types::{LogId, WallTime};

use crate::error::Result;
use crate::input::Input;

/// A format that no server opens any more. The discriminant is the number in a directory's `FORMAT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EarlyFormat {
    V1 = 1,
    V3 = 3,
    V6 = 6,
    V13 = 13,
}

impl EarlyFormat {
    const ALL: [Self; 4] = [Self::V1, Self::V3, Self::V6, Self::V13];

    #[must_use]
    pub fn of_directory(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|&format| format as u32 == number)
    }

    /// The commit whose build writes the format.
    #[must_use]
    pub fn commit(self) -> &'static str {
        match self {
            Self::V1 => "35b11d44",
            Self::V3 => "70334f20",
            Self::V6 => "4ebe5084",
            Self::V13 => "0334c027",
        }
    }

    /// Whether the format's backups have the access tokens. Otherwise only the data directory has them.
    #[must_use]
    pub fn backs_up_tokens(self) -> bool {
        self >= Self::V6
    }

    /// The first bytes of a backup: the magic number and the version.
    fn signature(self) -> Vec<u8> {
        let version: u32 = match self {
            Self::V1 => 1,
            Self::V3 => 2,
            Self::V6 => 5,
            Self::V13 => 13,
        };
        [&b"BBQBACK\0"[..], &version.to_be_bytes()].concat()
    }
}

/// The start of a backup of an early format.
#[derive(Clone, Debug)]
pub struct Header {
    pub format: EarlyFormat,
    pub created_at: WallTime,
    pub applied: LogId,
    /// `None` for a standalone server, and in formats 1 and 3.
    pub cluster_id: Option<u64>,
    pub(crate) bytes: Vec<u8>,
}

impl Header {
    /// `None` if the file is anything but a backup of an early format. Blocking.
    ///
    /// # Errors
    /// If the file cannot be read, or its header is damaged.
    pub fn read(path: &Path) -> Result<Option<Self>> {
        let io_error = |action| move |error| OpenError::Io { action, path: path.to_owned(), error };
        let mut bytes = Vec::new();
        File::open(path)
            .map_err(io_error("open"))?
            .take(48)
            .read_to_end(&mut bytes)
            .map_err(io_error("read"))?;
        let Some(format) = EarlyFormat::ALL.into_iter().find(|format| bytes.starts_with(&format.signature()))
        else {
            return Ok(None);
        };
        let has_cluster_id = format >= EarlyFormat::V6;
        bytes.truncate(if has_cluster_id { 48 } else { 40 });
        let Some(fields) = without_crc(&bytes) else {
            let reason = "the header is cut, or its checksum does not match".to_owned();
            return Err(RestoreError::Damaged { file: path.to_owned(), offset: 0, reason }.into());
        };
        let mut input = Input(fields);
        input.take::<[u8; 12]>()?;
        let created_at = WallTime(input.u64()?);
        let applied = LogId { term: input.u64()?, index: input.u64()? };
        let cluster_id = has_cluster_id.then(|| input.u64()).transpose()?.filter(|&id| id != 0);
        Ok(Some(Self { format, created_at, applied, cluster_id, bytes }))
    }
}

/// The bytes before a final CRC-32. `None` if that does not match.
pub(crate) fn without_crc(bytes: &[u8]) -> Option<&[u8]> {
    let (content, crc) = bytes.split_last_chunk()?;
    (crc32fast::hash(content) == u32::from_be_bytes(*crc)).then_some(content)
}
