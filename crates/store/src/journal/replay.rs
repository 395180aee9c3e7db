//! Reading entries, one at a time: those after a checkpoint when the store opens, and any that are still there later.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use bbq_types::{Command, LogId, Timestamp};
use bytes::Bytes;

use super::scan::Segment;
use super::{record, segment};
use crate::codec::length;
use crate::env::Disk;
use crate::{OpenError, entry};

/// An entry of the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplayEntry {
    /// Its place in the journal.
    pub id: LogId,
    /// When it happened.
    pub now: Timestamp,
    pub commands: Vec<Command>,
}

impl ReplayEntry {
    /// Reads what the journal, or another node, has of an entry.
    ///
    /// # Errors
    /// If this program does not know what is in it.
    pub fn decode(id: LogId, payload: &Bytes) -> io::Result<Self> {
        let decoded = entry::decode(payload).map(|(now, commands)| Self { id, now, commands });
        decoded.map_err(|malformed| io::Error::new(io::ErrorKind::InvalidData, malformed.to_string()))
    }
}

/// The entries after the checkpoint, oldest first. Holds one of them at a time.
#[derive(Debug)]
pub struct Replay(Records);

/// Entries as they are written, oldest first. Holds one of them at a time.
#[derive(Debug)]
pub struct Records {
    disk: Arc<dyn Disk>,
    segments: VecDeque<Segment>,
    open: Option<Open>,
    /// The first that is wanted.
    from: u64,
}

struct Open {
    reader: BufReader<Box<dyn Read + Send>>,
    segment: Segment,
    at: usize,
    next: u64,
}

impl Replay {
    pub(super) fn new(disk: Arc<dyn Disk>, segments: Vec<Segment>, applied: u64) -> Self {
        Self(Records::new(disk, segments, applied + 1))
    }

    pub(super) fn of(records: Records) -> Self {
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
        Some(ReplayEntry::decode(id, &payload).map_err(|error| self.0.give_up(&error.to_string())))
    }
}

impl Records {
    pub(super) fn new(disk: Arc<dyn Disk>, segments: Vec<Segment>, from: u64) -> Self {
        Self { disk, segments: segments.into(), open: None, from }
    }

    /// Those from `from` on, before `until`, of a journal that goes on meanwhile. All of them must be on disk.
    pub(super) fn of(disk: Arc<dyn Disk>, directory: &Path, from: u64, until: u64) -> io::Result<Self> {
        let mut files = segment::list(&*disk, directory)?;
        segment::take_cut(&mut files);
        let mut segments = Vec::new();
        let mut next = until;
        for (name, path) in files.into_iter().rev().filter(|(name, _)| name.first < until) {
            let Some(header) = segment::SegmentHeader::read(&*disk, &path)? else { continue };
            segments.push(Segment { path, header, until: next, end: 0 });
            next = name.first;
            if next <= from {
                break;
            }
        }
        if next > from {
            return Err(io::Error::new(io::ErrorKind::NotFound, format!("entry {from} was removed")));
        }
        segments.reverse();
        Ok(Self::new(disk, segments, from))
    }

    fn step(&mut self) -> Result<Option<(LogId, Bytes)>, OpenError> {
        loop {
            let Some(open) = &mut self.open else {
                let Some(segment) = self.segments.pop_front() else { return Ok(None) };
                self.open = Some(Open::new(&*self.disk, segment)?);
                continue;
            };
            if open.next == open.segment.until {
                self.open = None;
                continue;
            }
            let (id, payload) = open.record().or_else(|error| {
                // A segment that was purged and reused meanwhile is missing, not damaged.
                self.disk.reader(&open.segment.path, 0).map_err(|source| failed(&open.segment, source))?;
                Err(error)
            })?;
            if id.index >= self.from {
                return Ok(Some((id, payload)));
            }
        }
    }

    /// Stops reading and reports the last record read as corrupt.
    fn give_up(&mut self, reason: &str) -> OpenError {
        self.segments.clear();
        let open = self.open.take().expect("something was read from it");
        open.corrupt(reason)
    }
}

impl Iterator for Records {
    type Item = Result<(LogId, Bytes), OpenError>;

    fn next(&mut self) -> Option<Self::Item> {
        let record = self.step().transpose();
        if let Some(Err(_)) = record {
            self.open = None;
            self.segments.clear();
        }
        record
    }
}

impl Open {
    fn new(disk: &dyn Disk, segment: Segment) -> Result<Self, OpenError> {
        let reader = disk.reader(&segment.path, segment::position(segment::HEADER_BYTES));
        let reader = reader.map_err(|source| failed(&segment, source))?;
        let (reader, next) = (BufReader::with_capacity(256 << 10, reader), segment.header.name.first);
        Ok(Self { reader, segment, at: segment::HEADER_BYTES, next })
    }

    fn record(&mut self) -> Result<(LogId, Bytes), OpenError> {
        const CHANGED: &str = "a record changed while the journal was read";
        let mut bytes = vec![0; record::HEADER_BYTES];
        self.reader.read_exact(&mut bytes).map_err(|source| failed(&self.segment, source))?;
        let Some(header) = record::header(&bytes).filter(|header| header.id.index == self.next) else {
            return Err(self.corrupt(CHANGED));
        };
        // The length in the header is not verified yet, so don't trust it.
        let payload = self.reader.by_ref().take(length(header.payload));
        bytes.reserve(header.payload.min(1 << 20));
        std::io::copy(&mut { payload }, &mut bytes).map_err(|source| failed(&self.segment, source))?;
        if record::checksum(&bytes, self.segment.header.salt) != header.crc {
            return Err(self.corrupt(CHANGED));
        }
        self.at += bytes.len();
        self.next += 1;
        Ok((header.id, Bytes::from(bytes).slice(record::HEADER_BYTES..)))
    }

    fn corrupt(&self, reason: &str) -> OpenError {
        let offset = segment::position(self.at);
        OpenError::Corrupt { file: self.segment.path.clone(), offset, reason: reason.to_owned() }
    }
}

impl fmt::Debug for Open {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Open").field("segment", &self.segment).field("at", &self.at).finish_non_exhaustive()
    }
}

fn failed(segment: &Segment, error: io::Error) -> OpenError {
    OpenError::Io { action: "read", path: segment.path.clone(), error }
}
