//! Scrubs sled's files without sled, whose cache would hide their damage until the next start.
//!
//! `state/db` is a log in segments of equal size. This is the layout of sled 0.34; numbers are little-endian:
//!
//! ```text
//! segment  | inverted crc u32 | log position u64 | stable log position u64 | messages |
//! message  | inverted crc u32 | kind u8 | length varint | segment number varint | page varint | body |
//! ```
//!
//! sled does not tell where its log ends, and stale bytes follow the end. So a message that does not verify
//! is damage only if it verified in an earlier pass, or if this process has completed its segment.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::{Arc, Weak};

use bbq_os::platform;

use super::pacer::{Pacer, ScrubError, evict};
use crate::encoding::to_u64;
use crate::error::Context as _;
use crate::state::StateDb;
use crate::state::database::verify_sled_files;
use crate::state::shared::SharedStateDb;

const HEADER_BYTES: u64 = 20;
/// No message starts within this many bytes of a segment's end.
const MESSAGE_HEADER_BYTES_MAX: u64 = 32;
/// The kind of the message that pads a segment to its end.
const PADDING_KIND: u8 = 2;
/// sled stores a log position with these bits inverted.
const POSITION_MASK: u64 = u64::MAX >> 1;

/// The observations of earlier passes over one open database.
#[derive(Default)]
pub(super) struct SledLog {
    /// The database that the other fields describe. A compaction replaces it.
    state: Weak<StateDb>,
    /// The position of the newest segment at the first pass. A crash cannot have torn a later one.
    first_position: u64,
    /// By the segment's offset in the file.
    verified: BTreeMap<u64, VerifiedSegment>,
}

#[derive(Clone, Copy)]
struct VerifiedSegment {
    position: u64,
    /// The length of its valid prefix.
    bytes: u64,
}

#[derive(Clone, Copy)]
enum SegmentHeader {
    /// The file ends before it, or it holds zeros.
    Absent,
    Invalid,
    /// The log was durable up to `stable_position` when the segment began.
    Valid {
        position: u64,
        stable_position: u64,
    },
}

/// The open file `state/db`.
struct LogFile<'a> {
    file: File,
    path: &'a Path,
    segment_bytes: u64,
    /// The highest stable position in any header.
    stable_position: u64,
}

impl SledLog {
    pub(super) fn verify(&mut self, shared: &SharedStateDb, pacer: &mut Pacer) -> Result<(), ScrubError> {
        // A compaction renames the files, but not while `state` is held.
        let state = shared.get()?;
        let Some(segment_bytes) = state.directory().map(|directory| directory.sled_segment_bytes) else {
            return Ok(());
        };
        let path = state.path().join("db");
        for entry in std::fs::read_dir(state.path()).context("list", state.path())?.flatten() {
            if entry.file_name() != "db" {
                evict(&entry.path());
            }
        }
        verify_sled_files(state.path())?;
        let file = File::open(&path).context("open", &path)?;
        let length = file.metadata().context("stat", &path)?.len();
        let mut log = LogFile { file, path: &path, segment_bytes, stable_position: 0 };
        let offsets = (0..length.div_ceil(segment_bytes)).map(|number| number * segment_bytes);
        let mut newest_position = 0;
        for offset in offsets.clone() {
            if let SegmentHeader::Valid { position, stable_position } = log.read_header(offset)? {
                newest_position = newest_position.max(position);
                log.stable_position = log.stable_position.max(stable_position);
            }
        }
        if !self.state.ptr_eq(&Arc::downgrade(&state)) {
            let state = Arc::downgrade(&state);
            let verified = BTreeMap::new();
            *self = Self { state, first_position: newest_position, verified };
        }
        drop(state);
        for offset in offsets {
            // sled may write the second buffer of a reused segment just before the first.
            let verified = pacer.confirm(|pacer| self.verify_segment(&log, offset, pacer));
            // After a compaction, sled may have reopened this file and erased its free segments.
            if !self.state.ptr_eq(&Arc::downgrade(&shared.get()?)) {
                return Ok(());
            }
            verified?;
        }
        Ok(())
    }

    fn verify_segment(
        &mut self,
        log: &LogFile<'_>,
        offset: u64,
        pacer: &mut Pacer,
    ) -> Result<(), ScrubError> {
        _ = platform::evict_cached_pages(&log.file, offset, log.segment_bytes);
        let earlier = self.verified.get(&offset).copied();
        let position = match (log.read_header(offset)?, earlier) {
            (SegmentHeader::Valid { position, .. }, _) => position,
            (SegmentHeader::Invalid, Some(_)) => {
                return Err(ScrubError::damaged(log.path, offset, "a segment header is invalid"));
            }
            // sled cuts free segments off the end of the file.
            (SegmentHeader::Absent | SegmentHeader::Invalid, _) => {
                self.verified.remove(&offset);
                return Ok(());
            }
        };
        let is_complete =
            position > self.first_position && position + log.segment_bytes <= log.stable_position;
        let expected_bytes = match earlier {
            Some(earlier) if earlier.position > position => {
                return Err(ScrubError::damaged(log.path, offset, "a segment is older than it was"));
            }
            _ if is_complete => log.segment_bytes,
            Some(earlier) if earlier.position == position => earlier.bytes,
            _ => 0,
        };
        let bytes = log.valid_prefix(offset, position).context("read", log.path)?;
        // sled may have freed and reused the segment during the read.
        let is_unchanged =
            matches!(log.read_header(offset)?, SegmentHeader::Valid { position: now, .. } if now == position);
        pacer.record_read(bytes)?;
        if is_unchanged && bytes < expected_bytes {
            return Err(ScrubError::damaged(log.path, offset + bytes, "checksum mismatch"));
        }
        self.verified.insert(offset, VerifiedSegment { position, bytes });
        Ok(())
    }
}

impl LogFile<'_> {
    fn read_header(&self, offset: u64) -> Result<SegmentHeader, ScrubError> {
        let mut file = &self.file;
        let header = file.seek(SeekFrom::Start(offset)).and_then(|_| read_array::<20>(&mut file));
        let header = match header {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(SegmentHeader::Absent),
            header => header.context("read", self.path)?,
        };
        let position_at = |at: usize| little_endian(&header[at..at + 8]) ^ POSITION_MASK;
        Ok(if header == [0; 20] {
            SegmentHeader::Absent
        } else if header[..4] != (!crc32fast::hash(&header[4..])).to_le_bytes() {
            SegmentHeader::Invalid
        } else {
            // The stable position is signed, and -1 in a new log.
            let stable_position = Some(position_at(12)).filter(|&it| it <= POSITION_MASK).unwrap_or(0);
            SegmentHeader::Valid { position: position_at(4), stable_position }
        })
    }

    /// The length of a segment up to its first invalid message; `segment_bytes` if it is complete.
    fn valid_prefix(&self, offset: u64, position: u64) -> io::Result<u64> {
        let mut reader = BufReader::with_capacity(64 << 10, &self.file);
        reader.seek(SeekFrom::Start(offset + HEADER_BYTES))?;
        let mut reader = reader.take(self.segment_bytes - HEADER_BYTES);
        while reader.limit() >= MESSAGE_HEADER_BYTES_MAX {
            let bytes = self.segment_bytes - reader.limit();
            match read_message(&mut reader, position / self.segment_bytes) {
                Ok(Some(PADDING_KIND)) => break,
                Ok(Some(_)) => {}
                Ok(None) => return Ok(bytes),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(bytes),
                Err(error) => return Err(error),
            }
        }
        Ok(self.segment_bytes)
    }
}

/// Reads a message and returns its kind, or `None` if it is not a valid message of this segment.
fn read_message(reader: &mut impl Read, segment_number: u64) -> io::Result<Option<u8>> {
    let crc = read_array::<4>(reader)?;
    let mut header = read_array::<1>(reader)?.to_vec();
    let length = read_varint(reader, &mut header)?;
    if header[0] == 0 || read_varint(reader, &mut header)? != segment_number {
        return Ok(None);
    }
    read_varint(reader, &mut header)?;
    let mut checked = Vec::new();
    let is_whole = to_u64(reader.take(length).read_to_end(&mut checked)?) == length;
    checked.extend_from_slice(&header);
    Ok((is_whole && crc == (!crc32fast::hash(&checked)).to_le_bytes()).then_some(header[0]))
}

/// Reads a varint in SQLite 4's encoding, but little-endian, and appends its bytes to `header`.
fn read_varint(reader: &mut impl Read, header: &mut Vec<u8>) -> io::Result<u64> {
    let [first] = read_array(reader)?;
    let mut rest = [0; 8];
    let rest = &mut rest[..match first {
        ..=240 => 0,
        241..=248 => 1,
        249.. => usize::from(first - 247),
    }];
    reader.read_exact(rest)?;
    header.push(first);
    header.extend_from_slice(rest);
    Ok(match first {
        ..=240 => first.into(),
        241..=248 => 240 + 256 * u64::from(first - 241) + u64::from(rest[0]),
        249 => 2288 + 256 * u64::from(rest[0]) + u64::from(rest[1]),
        250.. => little_endian(rest),
    })
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map(|()| bytes)
}

fn little_endian(bytes: &[u8]) -> u64 {
    bytes.iter().rev().fold(0, |number, &byte| number << 8 | u64::from(byte))
}
