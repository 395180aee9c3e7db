//! Scans the journal after a shutdown or crash to find where its valid entries end. Changes nothing.
//!
//! The longest prefix of valid records is kept. The rest is normally a torn tail: a write that a crash
//! interrupted before it was confirmed. But a later valid record (through its `durable` field) or a later
//! segment header can prove that the broken entry had been fsynced. In that case confirmed entries are lost,
//! and the scan fails with `OpenError::Corrupt`.

use std::io::BufReader;
use std::path::{Path, PathBuf};

use bbq_types::LogId;

use super::segment;
use super::tail::{Finding, Tail};
use crate::encoding::to_u64;
use crate::env::disk::Disk;
use crate::error::{Context, OpenError};

/// A segment that holds part of the valid journal.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) header: segment::SegmentHeader,
    /// The index after its last valid entry.
    pub(super) until: u64,
    /// The offset after its last valid record.
    pub(super) end: usize,
}

/// The byte range of a torn tail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TornRange {
    pub(super) path: PathBuf,
    pub(super) from: usize,
    /// The offset after the last nonzero byte.
    pub(super) until: usize,
}

/// The result of scanning a journal.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The segments to replay, in order and without gaps.
    pub(super) segments: Vec<Segment>,
    /// Segments that the checkpoint covers or a truncation superseded.
    pub(super) obsolete: Vec<PathBuf>,
    /// The newest file, if a crash left it without a valid header. It never held a record.
    pub(super) headerless: Option<(segment::SegmentName, PathBuf)>,
    pub(super) torn: Option<TornRange>,
    /// The index of the oldest retained entry, or of the next entry if there is none.
    pub(super) first: u64,
    /// The last entry; zero if there is none.
    pub(super) last: LogId,
    /// Bytes of records after the checkpoint.
    pub(super) bytes: u64,
}

impl Scan {
    /// Fails if the journal ends before the checkpoint, which waits until its entries are durable.
    pub(super) fn ensure_reaches(&self, directory: &Path, applied: LogId) -> Result<(), OpenError> {
        let last = self.last.index;
        let applied = applied.index;
        let reason = || format!("the journal ends at entry {last}, before the checkpoint at entry {applied}");
        if last < applied { Err(corrupt(directory, 0, reason())) } else { Ok(()) }
    }

    /// The last entry, given the checkpoint. The name of a segment without a header gives no term.
    pub(super) fn last_after(&self, applied: LogId) -> LogId {
        if self.last.index == applied.index { self.last.max(applied) } else { self.last }
    }

    /// The generation of the segment that the next entry goes to.
    pub(super) fn generation(&self) -> u32 {
        let newest = self.segments.last().map(|segment| segment.header.name);
        newest.or(self.headerless.as_ref().map(|(name, _)| *name)).map_or(0, |name| name.generation)
    }

    /// Starts at the first segment, which follows the entry `prev`. Fails if that leaves a gap after the
    /// checkpoint.
    fn begin(&mut self, path: &Path, prev: LogId, applied: u64) -> Result<(), OpenError> {
        if prev.index > applied {
            let first = prev.index + 1;
            let reason =
                format!("the journal starts at entry {first}, but the checkpoint ends at entry {applied}");
            return Err(corrupt(path, 0, reason));
        }
        self.last = prev;
        Ok(())
    }
}

/// Scans the journal after the checkpoint at `applied`. Of the segments that the checkpoint covers, the last
/// `retained` are kept for followers, so they are not obsolete, and only their extent is verified.
pub(super) fn scan(
    disk: &dyn Disk,
    directory: &Path,
    (applied, retained): (u64, usize),
) -> Result<Scan, OpenError> {
    let mut files = segment::list(disk, directory).context("list", directory)?;
    let mut scan = Scan::default();
    if let Some((name, path)) = files.last()
        && segment::SegmentHeader::read(disk, path).context("read", path)?.is_none()
        && has_no_records(disk, path)?
    {
        // A crash has interrupted the creation of the newest segment. If there is no other, only its name
        // says where the log begins.
        if files.len() == 1 {
            scan.begin(path, LogId { term: 0, index: name.first.saturating_sub(1) }, applied)?;
        }
        scan.headerless = files.pop();
    }
    scan.obsolete = segment::take_superseded(&mut files);
    let obsolete = segment::obsolete_count(&files, (applied, retained));
    scan.obsolete.extend(files.drain(..obsolete).map(|(_, path)| path));
    scan.first = files.first().map_or(applied + 1, |(name, _)| name.first);
    let covered = segment::obsolete_count(&files, (applied, 0));
    for pair in files.windows(2).take(covered) {
        verify_extent(disk, &pair[0], &pair[1])?;
    }
    files.drain(..covered);
    let mut files = files.into_iter().peekable();
    while let Some((name, path)) = files.next() {
        let header = read_header(disk, name, &path)?;
        let expected = scan.last.index + 1;
        match scan.segments.last() {
            None => {
                // The first segment to replay must leave no gap after the checkpoint.
                let prev = LogId { term: header.prev_term, index: name.first.saturating_sub(1) };
                scan.begin(&path, prev, applied)?;
            }
            Some(prev) if name.first != expected => {
                // A segment is fsynced before the next one is created, so this gap is not a torn write.
                let reason = format!(
                    "entry {expected} is corrupt or missing, but {} proves that it had been fsynced",
                    path.display()
                );
                return Err(corrupt(&prev.path, prev.end, reason));
            }
            Some(_) => {}
        }
        let until = files.peek().map(|(next, _)| next.first);
        let current = Segment { path, header, until: until.unwrap_or(u64::MAX), end: segment::HEADER_BYTES };
        read_segment(disk, &mut scan, current, applied)?;
    }
    Ok(scan)
}

fn read_header(
    disk: &dyn Disk,
    name: segment::SegmentName,
    path: &Path,
) -> Result<segment::SegmentHeader, OpenError> {
    let Some(header) = segment::SegmentHeader::read(disk, path).context("read", path)? else {
        return Err(corrupt(path, 0, "the segment header is invalid, but records follow it".to_owned()));
    };
    if header.name != name {
        let reason = format!("the file name does not match the header's first entry, {}", header.name.first);
        return Err(corrupt(path, 12, reason));
    }
    Ok(header)
}

/// Fails unless a retained segment reaches up to the next one. Reads its records only if the next segment's
/// header does not describe it, so that the amount of retained journal hardly affects startup time.
fn verify_extent(
    disk: &dyn Disk,
    (name, path): &(segment::SegmentName, PathBuf),
    (next_name, next_path): &(segment::SegmentName, PathBuf),
) -> Result<(), OpenError> {
    let header = read_header(disk, *name, path)?;
    let is_complete = if let Some(expected) = read_header(disk, *next_name, next_path)?.predecessor {
        let length = disk.open(path).and_then(|file| file.length()).context("open", path)?;
        expected.first == name.first && length >= expected.end
    } else {
        let before = LogId { term: header.prev_term, index: name.first.saturating_sub(1) };
        let mut scan = Scan { last: before, ..Scan::default() };
        let current =
            Segment { path: path.clone(), header, until: next_name.first, end: segment::HEADER_BYTES };
        read_segment(disk, &mut scan, current, u64::MAX)?;
        scan.last.index + 1 == next_name.first
    };
    let reason = || format!("entries between this segment and {} are missing", next_path.display());
    if is_complete { Ok(()) } else { Err(corrupt(path, 0, reason())) }
}

/// Whether the file holds only zeros after the header area.
fn has_no_records(disk: &dyn Disk, path: &Path) -> Result<bool, OpenError> {
    let open = |at| disk.reader(path, segment::position(segment::HEADER_BYTES + at));
    Tail::new(&open).is_blank().context("read", path)
}

/// Reads a segment's records, up to the first index of the next segment.
fn read_segment(
    disk: &dyn Disk,
    scan: &mut Scan,
    mut current: Segment,
    applied: u64,
) -> Result<(), OpenError> {
    let reader = disk.reader(&current.path, segment::position(current.end)).context("read", &current.path)?;
    let mut reader = BufReader::with_capacity(segment::BLOCK_BYTES, reader);
    let salt = current.header.salt;
    let mut last = scan.last;
    while last.index + 1 < current.until
        && let Some(header) = segment::verify_record(&mut reader, salt).context("read", &current.path)?
    {
        if header.id.index != last.index + 1 || header.id.term < last.term {
            let reason = format!("entry {} follows entry {last}", header.id);
            return Err(corrupt(&current.path, current.end, reason));
        }
        let record_bytes = segment::RECORD_HEADER_BYTES + header.payload_bytes;
        if header.id.index > applied {
            scan.bytes += to_u64(record_bytes);
        }
        current.end += record_bytes;
        last = header.id;
    }
    scan.last = last;
    // If the segment holds all entries up to the next segment, any further bytes belong to truncated entries.
    if last.index + 1 < current.until {
        classify_tail(disk, scan, &current)?;
    }
    current.until = last.index + 1;
    scan.segments.push(current);
    Ok(())
}

/// Treats the bytes after the last valid record as a torn tail. Fails if they prove that the broken entry had
/// been fsynced.
fn classify_tail(disk: &dyn Disk, scan: &mut Scan, current: &Segment) -> Result<(), OpenError> {
    let path = &current.path;
    let from = current.end;
    let broken_index = scan.last.index + 1;
    let open = |at| disk.reader(path, segment::position(from + at));
    match Tail::new(&open).examine(current.header, broken_index).context("read", path)? {
        Finding::Blank => {}
        Finding::Torn { bytes } => {
            scan.torn = Some(TornRange { path: path.clone(), from, until: from + bytes });
        }
        Finding::SyncProof { at } => {
            let reason = format!(
                "entry {broken_index} is corrupt, but a record at byte {} proves that it had been fsynced",
                from + at
            );
            return Err(corrupt(path, from, reason));
        }
    }
    Ok(())
}

fn corrupt(file: &Path, offset: usize, reason: String) -> OpenError {
    OpenError::Corrupt { file: file.to_owned(), offset: segment::position(offset), reason }
}
