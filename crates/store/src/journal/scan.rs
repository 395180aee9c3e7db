//! Scans the journal after a shutdown or crash to find where its valid entries end. Changes nothing.
//!
//! The longest prefix of valid records is kept. What follows is normally a torn tail: a write that a crash
//! interrupted before it was confirmed. But a later valid record (through its `durable` field) or a later
//! segment header can prove that the broken entry had been fsynced. In that case confirmed entries are lost,
//! and the scan fails with `OpenError::Corrupt`.

use std::path::{Path, PathBuf};

use bbq_types::LogId;

use super::segment::{self, SegmentKind};
use crate::OpenError;
use crate::encoding::to_u64;
use crate::env::Disk;
use crate::error::Context;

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
        let (last, applied) = (self.last.index, applied.index);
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
                let prev = LogId { term: header.prev_term, index: name.first.saturating_sub(1) };
                scan.begin(&path, prev, applied)?;
            }
            Some(prev) if name.first != expected => {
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
    let bytes = disk.read(path).context("read", path)?;
    Ok(bytes.iter().skip(segment::HEADER_BYTES).all(|&byte| byte == 0))
}

/// Reads a segment's records, up to the first index of the next segment.
fn read_segment(
    disk: &dyn Disk,
    scan: &mut Scan,
    mut current: Segment,
    applied: u64,
) -> Result<(), OpenError> {
    let bytes = disk.read(&current.path).context("read", &current.path)?;
    let salt = current.header.salt;
    let mut last = scan.last;
    while last.index + 1 < current.until
        && let Some(header) = segment::parse_valid_record(&bytes[current.end..], salt)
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
        classify_tail(scan, &current, &bytes)?;
    }
    current.until = last.index + 1;
    scan.segments.push(current);
    Ok(())
}

/// Treats the bytes after the last valid record as a torn tail. Fails if they prove that the broken entry had
/// been fsynced.
fn classify_tail(scan: &mut Scan, current: &Segment, bytes: &[u8]) -> Result<(), OpenError> {
    let (tail, broken_index) = (&bytes[current.end..], scan.last.index + 1);
    let written_tail = match current.header.kind {
        SegmentKind::New => Some(tail),
        SegmentKind::Reused => memchr::memmem::rfind(tail, &current.header.end_mark()).map(|at| &tail[..at]),
    };
    if let Some(at) = find_sync_proof(written_tail.unwrap_or(tail), current.header.salt, broken_index) {
        let reason = format!(
            "entry {broken_index} is corrupt, but a record at byte {} proves that it had been fsynced",
            current.end + at
        );
        return Err(corrupt(&current.path, current.end, reason));
    }
    // Without an end mark, only the broken record itself can be distinguished from stale bytes.
    let torn = written_tail.unwrap_or_else(|| {
        let header = segment::parse_record_header(tail).filter(|header| header.id.index == broken_index);
        &tail
            [..tail.len().min(segment::RECORD_HEADER_BYTES + header.map_or(0, |header| header.payload_bytes))]
    });
    if let Some(last) = torn.iter().rposition(|&byte| byte != 0) {
        let (from, until) = (current.end, current.end + last + 1);
        scan.torn = Some(TornRange { path: current.path.clone(), from, until });
    }
    Ok(())
}

/// The offset of a valid record in `tail` whose `durable` field proves that the entry at `broken_index` had
/// been fsynced.
///
/// A publisher can fill message contents with forged headers, so the search must take linear time. A
/// candidate header is skipped if its index implies more entries since `broken_index` than could fit in the
/// bytes before it.
/// With `PrefixCrcs`, verifying a candidate hashes only a few kilobytes, whatever length it claims.
fn find_sync_proof(tail: &[u8], salt: u64, broken_index: u64) -> Option<usize> {
    let mut crcs = PrefixCrcs::default();
    find_sync_proof_with(tail, salt, broken_index, &mut crcs)
}

fn find_sync_proof_with<'a>(
    tail: &'a [u8],
    salt: u64,
    broken_index: u64,
    crcs: &mut PrefixCrcs<'a>,
) -> Option<usize> {
    let mut at = 0;
    while at + segment::RECORD_HEADER_BYTES <= tail.len() {
        let zeros = tail[at..].iter().position(|&byte| byte != 0)?;
        if zeros > 3 {
            // A record starts with its nonzero u32 length, so it has at most three leading zero bytes.
            at += zeros - 3;
            continue;
        }
        let max_records = to_u64(at / segment::RECORD_HEADER_BYTES);
        let proves_durability = |header: &segment::RecordHeader| {
            header.durable >= broken_index && header.id.index <= broken_index.saturating_add(max_records)
        };
        if let Some(header) = segment::parse_record_header(&tail[at..]).filter(proves_durability) {
            let end = at.saturating_add(segment::RECORD_HEADER_BYTES).saturating_add(header.payload_bytes);
            if crcs.bytes.is_empty() {
                *crcs = PrefixCrcs::new(tail);
            }
            if end <= tail.len() && crcs.record_crc(at, end, salt) == header.crc {
                return Some(at);
            }
        }
        at += 1;
    }
    None
}

/// The CRC-32 of every `STEP`-aligned prefix of `bytes`. The CRC of any range follows from two prefix CRCs.
#[derive(Default)]
struct PrefixCrcs<'a> {
    bytes: &'a [u8],
    crcs: Vec<u32>,
    /// The number of bytes hashed so far, for the test of the cost bound.
    hashed_bytes: u64,
}

impl<'a> PrefixCrcs<'a> {
    const STEP: usize = 4096;

    fn new(bytes: &'a [u8]) -> Self {
        let mut crc = crc32fast::Hasher::new();
        let mut crcs = vec![0];
        for step in bytes.chunks_exact(Self::STEP) {
            crc.update(step);
            crcs.push(crc.clone().finalize());
        }
        Self { bytes, crcs, hashed_bytes: to_u64(bytes.len()) }
    }

    /// The CRC-32 of `bytes[..at]`.
    fn prefix_crc(&mut self, at: usize) -> u32 {
        let (step, rest) = (at / Self::STEP, at % Self::STEP);
        let aligned_length = to_u64(at - rest);
        let mut crc = crc32fast::Hasher::new_with_initial_len(self.crcs[step], aligned_length);
        crc.update(&self.bytes[at - rest..at]);
        self.hashed_bytes += to_u64(rest);
        crc.finalize()
    }

    /// Computes `segment::record_checksum` for the record between `from` and `to`.
    fn record_crc(&mut self, from: usize, to: usize, salt: u64) -> u32 {
        let (body_start, body_length) =
            (from + segment::RECORD_HEADER_BYTES - segment::RECORD_HEADER_IN_LENGTH, to - from);
        let body_length =
            to_u64(body_length + segment::RECORD_HEADER_IN_LENGTH - segment::RECORD_HEADER_BYTES);
        let mut salt_and_length = crc32fast::Hasher::new();
        salt_and_length.update(&salt.to_be_bytes());
        salt_and_length.update(&self.bytes[from..from + 4]);
        // crc(a ++ b) = shift(crc(a), len(b)) ^ crc(b), and shift is linear. So XOR can replace the CRC of
        // the preceding bytes with that of the salt and length.
        let shifted = salt_and_length.finalize() ^ self.prefix_crc(body_start);
        let mut crc = crc32fast::Hasher::new_with_initial_len(shifted, 0);
        crc.combine(&crc32fast::Hasher::new_with_initial_len(0, body_length));
        crc.finalize() ^ self.prefix_crc(to)
    }
}

fn corrupt(file: &Path, offset: usize, reason: String) -> OpenError {
    OpenError::Corrupt { file: file.to_owned(), offset: segment::position(offset), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SALT: u64 = 7;

    fn record(index: u64, durable: u64, payload: usize) -> Vec<u8> {
        let mut record = vec![0; segment::RECORD_HEADER_BYTES + payload];
        segment::seal_record(&mut record, SALT, LogId { term: 1, index }, durable);
        record
    }

    /// `count` consecutive forged headers, each claiming a record that extends to the end of the tail.
    fn forged(count: usize) -> Vec<u8> {
        let mut tail = Vec::new();
        for number in 0..count {
            let bytes = u32::try_from((count - number) * segment::RECORD_HEADER_BYTES - 8).unwrap();
            let index = 2 + to_u64(number) / 2;
            let numbers = [1, index, index - 1].map(u64::to_be_bytes).concat();
            tail.extend([&bytes.to_be_bytes()[..], &[9; 4], &numbers].concat());
        }
        tail
    }

    #[test]
    fn forged_headers_cost_a_few_kilobytes_each() {
        let tail = forged(20_000);
        let mut crcs = PrefixCrcs::default();
        assert_eq!(find_sync_proof_with(&tail, SALT, 1, &mut crcs), None);
        let candidates = u64::from(crcs.hashed_bytes > 0) * 20_000;
        let bound = to_u64(tail.len()) + candidates * 2 * to_u64(PrefixCrcs::STEP);
        assert!(
            (1..=bound).contains(&crcs.hashed_bytes),
            "{} bytes were hashed, of {bound}",
            crcs.hashed_bytes
        );
    }

    #[test]
    fn record_is_found_between_forged_headers() {
        for (count, payload) in [(0, 0), (3, 50), (129, 4000), (500, 10_000)] {
            let mut tail = forged(count);
            tail.push(0xff);
            let at = tail.len();
            tail.extend(record(2, 1, payload));
            tail.extend(forged(40));
            let expected = (at / segment::RECORD_HEADER_BYTES > 0).then_some(at);
            assert_eq!(find_sync_proof(&tail, SALT, 1), expected, "behind {count}");
            assert_eq!(find_sync_proof(&tail, SALT ^ 1, 1), None, "another segment's salt");
            assert_eq!(find_sync_proof(&tail, SALT, 2), None, "it says nothing of entry 2");
        }
    }

    /// The entries from the broken one up to the record must fit before it.
    #[test]
    fn record_at_an_impossibly_small_offset_proves_nothing() {
        let mut tail = vec![0xff; 100];
        tail.extend(record(5, 4, 10));
        assert_eq!(find_sync_proof(&tail, SALT, 1), None);
        let mut tail = vec![0xff; 128];
        tail.extend(record(5, 4, 10));
        assert_eq!(find_sync_proof(&tail, SALT, 1), Some(128));
    }
}
