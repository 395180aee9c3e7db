//! Iterators over journal entries, for recovery and for replication.
//!
//! They hold one entry in memory at a time and verify each checksum. The writer may append and the checkpoint
//! thread may recycle segments concurrently; a recycled segment is reported as `NotFound`.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use bbq_types::{Command, LogId, Timestamp, UnsupportedVersion};
use bytes::Bytes;

use super::scan::Segment;
use super::segment;
use crate::encoding::{entry, to_u64};
use crate::env::disk::Disk;
use crate::error::{Context as _, OpenError};

/// The size of the read buffer, and so the most that is read beyond the last record that is needed.
const BUFFER_BYTES: usize = 64 << 10;
/// The most that is allocated for a record before it is read. The largest request needs no reallocation.
const RESERVED_BYTES_MAX: usize = 32 << 20;

/// Where a record starts. Records are never overwritten, so a position lasts as long as its segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    segment: segment::SegmentName,
    offset: usize,
    index: u64,
}

/// A decoded journal entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayEntry {
    pub id: LogId,
    /// The engine time at which the commands apply.
    pub now: Timestamp,
    pub commands: Vec<Command>,
    /// Whether it changes the cluster's configuration instead.
    pub is_config: bool,
}

impl ReplayEntry {
    /// Decodes an entry read from the journal or received from another node.
    ///
    /// # Errors
    /// `InvalidData` if the entry is malformed or uses an unknown command. An error that wraps
    /// [`UnsupportedVersion`] if it raises the cluster version beyond this binary's.
    pub fn decode(id: LogId, payload: &Bytes) -> io::Result<Self> {
        let is_config = entry::is_config(payload);
        let (now, commands) = entry::decode(payload)
            .map_err(|malformed| io::Error::new(io::ErrorKind::InvalidData, malformed.to_string()))?;
        if let Some(version) = entry::unsupported_raise(&commands) {
            return Err(io::Error::other(UnsupportedVersion(version)));
        }
        Ok(Self { id, now, commands, is_config })
    }
}

/// Iterates over decoded entries, oldest first. Ends after the first error.
#[derive(Debug)]
pub struct Replay(Records);

/// Iterates over encoded entries, oldest first. Ends after the first error.
#[derive(Debug)]
pub struct Records {
    disk: Arc<dyn Disk>,
    segments: VecDeque<Segment>,
    current: Option<SegmentReader>,
    /// Entries before this index are skipped.
    from: u64,
}

struct SegmentReader {
    reader: BufReader<Box<dyn Read + Send>>,
    segment: Segment,
    offset: usize,
    next_index: u64,
}

impl Replay {
    pub(super) fn new(disk: Arc<dyn Disk>, segments: Vec<Segment>, applied: u64) -> Self {
        Self(Records::new(disk, segments, applied + 1))
    }

    pub(super) fn from_records(records: Records) -> Self {
        Self(records)
    }

    #[cfg(test)]
    pub(super) fn remaining(&self) -> Vec<Segment> {
        self.0.segments.iter().cloned().collect()
    }

    #[cfg(test)]
    pub(super) fn applied(&self) -> u64 {
        self.0.from - 1
    }
}

impl Iterator for Replay {
    type Item = Result<ReplayEntry, OpenError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (id, payload) = match self.0.next()? {
            Ok(record) => record,
            Err(error) => return Some(Err(error)),
        };
        Some(ReplayEntry::decode(id, &payload).map_err(|error| self.0.corrupt_record(&error.to_string())))
    }
}

impl Records {
    pub(super) fn new(disk: Arc<dyn Disk>, segments: Vec<Segment>, from: u64) -> Self {
        Self { disk, segments: segments.into(), current: None, from }
    }

    /// Reads the entries `from..until` of a running journal. They must all be durable.
    pub(super) fn open(disk: Arc<dyn Disk>, directory: &Path, from: u64, until: u64) -> io::Result<Self> {
        let mut files = segment::list(&*disk, directory)?;
        segment::take_superseded(&mut files);
        let mut segments = Vec::new();
        let mut segment_end = until;
        for (name, path) in files.into_iter().rev().filter(|(name, _)| name.first < until) {
            let header = read_header(&*disk, name, &path)?;
            segments.push(Segment { path, header, until: segment_end, end: 0 });
            segment_end = name.first;
            if segment_end <= from {
                break;
            }
        }
        if segment_end > from {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("entry {from} was purged from the journal"),
            ));
        }
        segments.reverse();
        Ok(Self::new(disk, segments, from))
    }

    /// Moves to the first entry, starting at the nearest of the `known` positions before it. Call it before
    /// the first read.
    pub(super) fn skip_to_nearest(&mut self, known: &VecDeque<Position>) -> Result<(), OpenError> {
        let Some(segment) = self.segments.pop_front() else { return Ok(()) };
        let usable = known.iter().filter(|it| it.segment == segment.header.name && it.index <= self.from);
        let nearest = usable.max_by_key(|position| position.index).copied();
        let mut current = SegmentReader::new(&*self.disk, segment, nearest)?;
        while current.next_index < self.from {
            current.read_record()?;
        }
        self.current = Some(current);
        Ok(())
    }

    /// The position after the last record that was read or skipped.
    pub(super) fn position(&self) -> Option<Position> {
        let SegmentReader { segment, offset, next_index, .. } = self.current.as_ref()?;
        Some(Position { segment: segment.header.name, offset: *offset, index: *next_index })
    }

    fn read_next(&mut self) -> Result<Option<(LogId, Bytes)>, OpenError> {
        loop {
            let Some(current) = &mut self.current else {
                let Some(segment) = self.segments.pop_front() else { return Ok(None) };
                self.current = Some(SegmentReader::new(&*self.disk, segment, None)?);
                continue;
            };
            if current.next_index == current.segment.until {
                self.current = None;
                continue;
            }
            let (id, payload) = current.read_record().or_else(|error| {
                // If the segment was recycled during the read, report it as missing rather than corrupt.
                self.disk
                    .reader(&current.segment.path, 0)
                    .map_err(|source| read_error(&current.segment, source))?;
                Err(error)
            })?;
            if id.index >= self.from {
                return Ok(Some((id, payload)));
            }
        }
    }

    /// Stops reading and reports the last record read as corrupt.
    fn corrupt_record(&mut self, reason: &str) -> OpenError {
        self.segments.clear();
        let current = self.current.take().expect("a record was just read");
        current.corrupt(reason)
    }
}

impl Iterator for Records {
    type Item = Result<(LogId, Bytes), OpenError>;

    fn next(&mut self) -> Option<Self::Item> {
        let record = self.read_next().transpose();
        if let Some(Err(_)) = record {
            self.current = None;
            self.segments.clear();
        }
        record
    }
}

impl SegmentReader {
    /// Opens `segment` at `start`, or at its first record.
    fn new(disk: &dyn Disk, segment: Segment, start: Option<Position>) -> Result<Self, OpenError> {
        let first = (segment::HEADER_BYTES, segment.header.name.first);
        let (offset, next_index) = start.map_or(first, |start| (start.offset, start.index));
        let reader = disk.reader(&segment.path, segment::position(offset));
        let reader = reader.map_err(|source| read_error(&segment, source))?;
        Ok(Self { reader: BufReader::with_capacity(BUFFER_BYTES, reader), segment, offset, next_index })
    }

    fn read_record(&mut self) -> Result<(LogId, Bytes), OpenError> {
        const RECORD_CHANGED: &str = "a record changed while the journal was read";
        let mut bytes = vec![0; segment::RECORD_HEADER_BYTES];
        self.reader.read_exact(&mut bytes).map_err(|source| read_error(&self.segment, source))?;
        let Some(header) =
            segment::parse_record_header(&bytes).filter(|header| header.id.index == self.next_index)
        else {
            return Err(self.corrupt(RECORD_CHANGED));
        };
        // The length is not verified yet, so cap the allocation.
        let mut payload = self.reader.by_ref().take(to_u64(header.payload_bytes));
        bytes.reserve_exact(header.payload_bytes.min(RESERVED_BYTES_MAX));
        payload.read_to_end(&mut bytes).map_err(|source| read_error(&self.segment, source))?;
        if segment::record_checksum(&bytes, self.segment.header.salt) != header.crc {
            return Err(self.corrupt(RECORD_CHANGED));
        }
        self.offset += bytes.len();
        self.next_index += 1;
        Ok((header.id, Bytes::from(bytes).slice(segment::RECORD_HEADER_BYTES..)))
    }

    fn corrupt(&self, reason: &str) -> OpenError {
        let offset = segment::position(self.offset);
        OpenError::Corrupt { file: self.segment.path.clone(), offset, reason: reason.to_owned() }
    }
}

impl fmt::Debug for SegmentReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentReader")
            .field("segment", &self.segment)
            .field("offset", &self.offset)
            .finish_non_exhaustive()
    }
}

/// Reads the header of a segment that holds durable entries, or is the oldest.
fn read_header(
    disk: &dyn Disk,
    name: segment::SegmentName,
    path: &Path,
) -> io::Result<segment::SegmentHeader> {
    let header = segment::SegmentHeader::read(disk, path)?.filter(|header| header.name == name);
    let reason = || format!("the header of {} is damaged", path.display());
    header.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, reason()))
}

/// The id of the entry before the oldest one, followed by that of the first entry of each later term.
/// `last` is the journal's last entry, and any entries after index `durable` must have its term.
///
/// The headers give the term before each segment, so only segments in which the term changes are read.
pub(super) fn term_starts(
    disk: &Arc<dyn Disk>,
    directory: &Path,
    durable: u64,
    last: LogId,
) -> Result<Vec<LogId>, OpenError> {
    let mut files = segment::list(&**disk, directory).context("list", directory)?;
    segment::take_superseded(&mut files);
    files.truncate(files.partition_point(|(name, _)| name.first <= durable).max(1));
    let mut segments = Vec::new();
    let mut next = LogId { term: last.term, index: durable + 1 };
    for (name, path) in files.into_iter().rev() {
        let header = read_header(&**disk, name, &path).context("read", &path)?;
        segments.push((Segment { path, header, until: next.index, end: 0 }, next.term));
        next = LogId { term: header.prev_term, index: name.first };
    }
    let mut term = next.term;
    let mut starts = vec![LogId { term, index: next.index.saturating_sub(1) }];
    for (segment, last_term) in segments.into_iter().rev() {
        let mut records = Records::new(Arc::clone(disk), vec![segment], 0);
        while term < last_term
            && let Some((id, _)) = records.next().transpose()?
        {
            if id.term > term {
                starts.push(id);
            }
            term = id.term;
        }
    }
    if term < last.term {
        starts.push(LogId { term: last.term, index: last.index.min(durable + 1) });
    }
    Ok(starts)
}

fn read_error(segment: &Segment, error: io::Error) -> OpenError {
    OpenError::Io { action: "read", path: segment.path.clone(), error }
}
