//! The format of journal segments, and the file operations on them.
//!
//! A segment is named `<first index, 20 digits>-<generation>.seg`. It is preallocated, so that fdatasync does
//! not have to write a new file size. It holds a `SegmentHeader`, then records (see `RecordHeader`), then
//! zeros.
//!
//! Invariants:
//! - A segment is created only after all earlier records are durable, so its header proves that they were.
//! - A segment's header and its name are durable before its first record is written.
//! - No valid record is overwritten. A truncation starts a segment of the next generation, which supersedes
//!   everything that earlier generations hold from its first index onwards.

use std::io::{self, BufRead, Read};
use std::path::{Path, PathBuf};

use bbq_types::LogId;

use crate::encoding::{Input, to_usize};
use crate::env::disk::{Disk, DiskFile, SequentialWriter};

pub(super) use crate::encoding::entry::RECORD_HEADER_BYTES;

/// Bytes before the first record.
pub(super) const HEADER_BYTES: usize = 60;
const MAGIC: &[u8; 8] = b"BBQJRNL\0";
pub(super) const END_MARK_BYTES: usize = 16;
/// The size of a page. Writes to a reused file are padded to whole pages, because the kernel would otherwise
/// read the page from disk first.
const PAGE_BYTES: usize = 4096;
/// How much of a segment is in memory at a time while it is scanned or rewritten.
pub(super) const BLOCK_BYTES: usize = 256 << 10;
/// How many bytes a [`WriteBuffer`] collects before it writes them.
const BUFFERED_BYTES_MAX: usize = 64 << 10;

/// Identifies a segment. Names sort in the order in which segments are created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(super) generation: u32,
    /// The index of its first entry.
    pub(super) first: u64,
}

/// The header at the start of a segment file.
///
/// ```text
/// | magic "BBQJRNL\0" | kind u32 | generation u32 | first index u64 | prev term u64 | salt u64 |
/// | predecessor's first index u64 | predecessor's end u64 | crc u32 |
/// ```
///
/// `kind` is 2 for a new file and 3 for a reused one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) name: SegmentName,
    /// The term of the entry before the segment's first entry.
    pub(super) prev_term: u64,
    pub(super) salt: u64,
    pub(super) kind: SegmentKind,
    /// Known if this segment was started because its predecessor was full. Otherwise stored as zeros.
    pub(super) predecessor: Option<Predecessor>,
}

/// The extent of the previous segment, by which recovery notices without reading that segment that it is
/// missing or was cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Predecessor {
    /// The index of its first entry.
    pub(super) first: u64,
    /// The offset after its last record.
    pub(super) end: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
/// Whether the unwritten part of the file holds zeros (`New`) or stale data (`Reused`).
pub(super) enum SegmentKind {
    New = 2,
    Reused = 3,
}

impl SegmentName {
    pub(super) fn path(self, directory: &Path) -> PathBuf {
        directory.join(format!("{:020}-{}.seg", self.first, self.generation))
    }

    /// The inverse of `path`. Returns `None` for any other file name.
    pub(super) fn from_path(path: &Path) -> Option<Self> {
        let (first, generation) = path.file_name()?.to_str()?.strip_suffix(".seg")?.split_once('-')?;
        let name = Self { first: first.parse().ok()?, generation: generation.parse().ok()? };
        (name.path(path.parent()?) == path).then_some(name)
    }
}

impl SegmentHeader {
    pub(super) fn new(name: SegmentName, prev_term: u64, salt: u64) -> Self {
        Self { name, prev_term, salt, kind: SegmentKind::New, predecessor: None }
    }

    /// The marker that ends each write to a reused file and separates it from stale bytes: four zeros, `END.`
    /// and the salt. Message content cannot forge it, because the salt is secret.
    pub(super) fn end_mark(self) -> [u8; END_MARK_BYTES] {
        let mut mark = [0; END_MARK_BYTES];
        mark[4..8].copy_from_slice(b"END.");
        mark[8..].copy_from_slice(&self.salt.to_be_bytes());
        mark
    }

    /// For a reused file, appends the end mark and page padding to `bytes`, which will be written at offset
    /// `at`.
    pub(super) fn append_end_mark(self, bytes: &mut Vec<u8>, at: usize, capacity: u64) {
        if self.kind == SegmentKind::Reused {
            let mark_end_offset = at + bytes.len() + END_MARK_BYTES;
            let padded_length =
                mark_end_offset.next_multiple_of(PAGE_BYTES).min(to_usize(capacity)).max(mark_end_offset)
                    - at;
            bytes.reserve_exact(padded_length - bytes.len());
            bytes.extend_from_slice(&self.end_mark());
            bytes.resize(padded_length, 0);
        }
    }

    pub(super) fn encode(self) -> [u8; HEADER_BYTES] {
        let Self { name: SegmentName { generation, first }, prev_term, salt, kind, predecessor } = self;
        let predecessor = predecessor.unwrap_or_default();
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&(kind as u32).to_be_bytes());
        bytes[12..16].copy_from_slice(&generation.to_be_bytes());
        let fields = [first, prev_term, salt, predecessor.first, predecessor.end];
        bytes[16..56].copy_from_slice(&fields.map(u64::to_be_bytes).concat());
        let crc = crc32fast::hash(&bytes[..56]);
        bytes[56..].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    /// Returns `None` if the header is incomplete or corrupt.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        let mut input = Input::new(&bytes[12..]);
        let name = SegmentName { generation: input.u32().ok()?, first: input.u64().ok()? };
        let mut new = Self::new(name, input.u64().ok()?, input.u64().ok()?);
        let predecessor = Predecessor { first: input.u64().ok()?, end: input.u64().ok()? };
        new.predecessor = (predecessor.first > 0).then_some(predecessor);
        [new, Self { kind: SegmentKind::Reused, ..new }].into_iter().find(|header| header.encode() == *bytes)
    }

    /// Reads and decodes the header of a file.
    pub(super) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Self>> {
        let mut bytes = Vec::new();
        disk.reader(path, 0)?.take(position(HEADER_BYTES)).read_to_end(&mut bytes)?;
        Ok(Self::decode(&bytes))
    }
}

/// The segments in a directory, in creation order.
pub(super) fn list(disk: &dyn Disk, directory: &Path) -> io::Result<Vec<(SegmentName, PathBuf)>> {
    let files = disk.list(directory)?.into_iter();
    let mut segments: Vec<_> =
        files.filter_map(|path| Some((SegmentName::from_path(&path)?, path))).collect();
    segments.sort_unstable();
    Ok(segments)
}

/// Removes and returns the segments that a later generation supersedes. The rest are in index order.
pub(super) fn take_superseded(segments: &mut Vec<(SegmentName, PathBuf)>) -> Vec<PathBuf> {
    let mut superseded = Vec::new();
    let mut remaining: Vec<(SegmentName, PathBuf)> = Vec::with_capacity(segments.len());
    for (name, path) in segments.drain(..) {
        while let Some((_, path)) = remaining.pop_if(|(earlier, _)| earlier.first >= name.first) {
            superseded.push(path);
        }
        remaining.push((name, path));
    }
    *segments = remaining;
    superseded
}

/// Creates and fsyncs a segment. The caller must fsync the directory.
pub(super) fn create(
    disk: &dyn Disk,
    directory: &Path,
    header: SegmentHeader,
    capacity: u64,
) -> io::Result<Box<dyn DiskFile>> {
    let file = disk.create(&header.name.path(directory))?;
    file.allocate(capacity)?;
    file.write_all_at(&header.encode(), 0)?;
    file.sync_all()?;
    Ok(file)
}

/// Like `create`, but reuses a free file. The header is durable before the file gets its segment name.
pub(super) fn reuse(
    disk: &dyn Disk,
    (free_path, directory): (&Path, &Path),
    header: SegmentHeader,
    capacity: u64,
) -> io::Result<Box<dyn DiskFile>> {
    let file = disk.open(free_path)?;
    let mut first_page = header.encode().to_vec();
    header.append_end_mark(&mut first_page, 0, capacity);
    file.write_all_at(&first_page, 0)?;
    file.sync_all()?;
    disk.rename(free_path, &header.name.path(directory))?;
    Ok(file)
}

/// Opens a segment for appending at `end`, and returns it with its capacity.
///
/// Unless `is_clean`, the bytes after `end` are erased, so that a stale record never follows a new one. The
/// bytes before `end` are rewritten: after a failed fsync, the page cache may hold data that is marked clean
/// but is not on disk.
pub(super) fn reopen(
    disk: &dyn Disk,
    path: &Path,
    (end, is_clean): (usize, bool),
    capacity: u64,
) -> io::Result<(Box<dyn DiskFile>, u64)> {
    let file = disk.open(path)?;
    let mut records = disk.reader(path, 0)?;
    let mut writer = SequentialWriter::new(&*file);
    let mut buffer = vec![0; BLOCK_BYTES.min(end)];
    for offset in (0..end).step_by(BLOCK_BYTES) {
        let block = &mut buffer[..BLOCK_BYTES.min(end - offset)];
        records.read_exact(block)?;
        writer.append(block)?;
    }
    if !is_clean {
        file.set_len(end.try_into().map_err(io::Error::other)?)?;
    }
    let length = file.length()?;
    if length < capacity {
        file.allocate(capacity)?;
    }
    file.sync_all()?;
    Ok((file, length.max(capacity)))
}

/// The number of leading segments that can be deleted: those that hold no entry after `applied`, except for
/// the last `retained` of them.
pub(super) fn obsolete_count(
    segments: &[(SegmentName, PathBuf)],
    (applied, retained): (u64, usize),
) -> usize {
    let covered = segments.windows(2).take_while(|pair| pair[1].0.first <= applied.saturating_add(1)).count();
    covered.saturating_sub(retained)
}

/// The segments that may be purged. `newest` is the last segment whose directory entry is durable. That
/// segment and all later ones are always kept, because otherwise a power loss could leave no segment at all.
pub(crate) fn list_purgeable(
    disk: &dyn Disk,
    directory: &Path,
    applied_and_retained: (u64, usize),
    newest: SegmentName,
) -> io::Result<Vec<PathBuf>> {
    let mut segments = list(disk, directory)?;
    segments.retain(|(name, _)| *name <= newest);
    // The writer deletes superseded segments itself.
    take_superseded(&mut segments);
    segments.truncate(obsolete_count(&segments, applied_and_retained));
    Ok(segments.into_iter().map(|(_, path)| path).collect())
}

pub(super) fn position(at: usize) -> u64 {
    crate::encoding::to_u64(at)
}

/// Whether a record fits at offset `end` of a segment. The first record of a segment always fits.
pub(super) fn fits(end: usize, record_bytes: usize, capacity: u64) -> bool {
    end == HEADER_BYTES || end.saturating_add(record_bytes + END_MARK_BYTES) <= to_usize(capacity)
}

/// The part of the record header that `length` includes.
pub(super) const RECORD_HEADER_IN_LENGTH: usize = RECORD_HEADER_BYTES - 8;

/// The header of a record, which frames one entry.
///
/// ```text
/// | length u32 | crc u32 | term u64 | index u64 | durable u64 | payload |
/// ```
///
/// `length` counts the bytes after `crc`. The CRC-32 covers the segment's secret salt, `length` and
/// everything after `crc`, so message content cannot forge a record. `durable` is the durable index at the
/// time the record was written. If an entry at or below that index is corrupt, the cause is data loss and
/// not a torn write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    /// The length of the payload.
    pub(super) payload_bytes: usize,
    pub(super) crc: u32,
    pub(super) id: LogId,
    pub(super) durable: u64,
}

/// The header of the record for `payload`.
pub(super) fn record_header(payload: &[u8], salt: u64, id: LogId, durable: u64) -> [u8; RECORD_HEADER_BYTES] {
    let length = payload.len() + RECORD_HEADER_IN_LENGTH;
    let length = u32::try_from(length).expect("entries are limited far below 4 GiB");
    let mut header = [0; RECORD_HEADER_BYTES];
    header[..4].copy_from_slice(&length.to_be_bytes());
    header[8..16].copy_from_slice(&id.term.to_be_bytes());
    header[16..24].copy_from_slice(&id.index.to_be_bytes());
    header[24..32].copy_from_slice(&durable.to_be_bytes());
    let mut crc = start_checksum(&header, salt);
    crc.update(payload);
    header[4..8].copy_from_slice(&crc.finalize().to_be_bytes());
    header
}

/// Fills in the header of a record whose payload starts at `RECORD_HEADER_BYTES`.
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn seal_record(record: &mut [u8], salt: u64, id: LogId, durable: u64) {
    let (header, payload) = record.split_at_mut(RECORD_HEADER_BYTES);
    header.copy_from_slice(&record_header(payload, salt, id, durable));
}

/// Collects consecutive records, so that many small ones take a single write.
#[derive(Debug, Default)]
pub(super) struct WriteBuffer {
    /// The offset in the segment at which `bytes` belong. `None` if nothing was pushed since the last flush.
    start: Option<usize>,
    bytes: Vec<u8>,
}

impl WriteBuffer {
    /// Adds `bytes`, which belong at the offset `at` of `file`. They must directly follow those that were
    /// added since the last flush. Of a large payload, only the parts that share a page with other bytes are copied.
    pub(super) fn push(&mut self, file: &dyn DiskFile, at: usize, bytes: &[u8]) -> io::Result<()> {
        let start = self.start.get_or_insert(at);
        let until_next_page = at.next_multiple_of(PAGE_BYTES) - at;
        if self.bytes.len() + bytes.len() <= BUFFERED_BYTES_MAX || bytes.len() < until_next_page {
            self.bytes.extend_from_slice(bytes);
            return Ok(());
        }
        let (head, rest) = bytes.split_at(until_next_page);
        let (pages, tail) = rest.split_at(rest.len() / PAGE_BYTES * PAGE_BYTES);
        self.bytes.extend_from_slice(head);
        for part in [&self.bytes[..], pages] {
            if !part.is_empty() {
                file.write_all_at(part, position(*start))?;
                *start += part.len();
            }
        }
        self.bytes.clear();
        self.bytes.extend_from_slice(tail);
        Ok(())
    }

    /// Writes the collected bytes to `segment`, which is open as `file`, and its end mark behind them.
    pub(super) fn flush(
        &mut self,
        file: &dyn DiskFile,
        segment: SegmentHeader,
        capacity: u64,
    ) -> io::Result<()> {
        let Some(start) = self.start.take() else { return Ok(()) };
        segment.append_end_mark(&mut self.bytes, start, capacity);
        if !self.bytes.is_empty() {
            file.write_all_at(&self.bytes, position(start))?;
        }
        self.bytes.clear();
        Ok(())
    }
}

/// Starts the CRC-32 of a record with its first bytes, which include the whole header.
fn start_checksum(start: &[u8], salt: u64) -> crc32fast::Hasher {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&salt.to_be_bytes());
    crc.update(&start[..4]);
    crc.update(&start[8..]);
    crc
}

/// The expected CRC-32 of a complete record.
pub(super) fn record_checksum(record: &[u8], salt: u64) -> u32 {
    start_checksum(record, salt).finalize()
}

/// Parses a record header without verifying the checksum. Returns `None` if it is implausible, as zeros are.
pub(super) fn parse_record_header(bytes: &[u8]) -> Option<RecordHeader> {
    let bytes: &[u8; RECORD_HEADER_BYTES] = bytes.first_chunk()?;
    let u64_at = |at: usize| bytes[at..at + 8].iter().fold(0_u64, |n, &byte| n << 8 | u64::from(byte));
    let u32_at = |at: usize| bytes[at..at + 4].iter().fold(0_u32, |n, &byte| n << 8 | u32::from(byte));
    let payload_bytes = usize::try_from(u32_at(0)).ok()?.checked_sub(RECORD_HEADER_IN_LENGTH)?;
    let id = LogId { term: u64_at(8), index: u64_at(16) };
    let durable = u64_at(24);
    let is_plausible = id.term > 0 && durable < id.index;
    is_plausible.then_some(RecordHeader { payload_bytes, crc: u32_at(4), id, durable })
}

/// Reads past the next record without keeping its payload. Returns its header if the record is complete and
/// its checksum matches.
pub(super) fn verify_record(reader: &mut impl BufRead, salt: u64) -> io::Result<Option<RecordHeader>> {
    let mut bytes = [0; RECORD_HEADER_BYTES];
    match reader.read_exact(&mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let Some(header) = parse_record_header(&bytes) else { return Ok(None) };
    let mut crc = start_checksum(&bytes, salt);
    let mut remaining = header.payload_bytes;
    while remaining > 0 {
        let buffered = reader.fill_buf()?;
        let count = buffered.len().min(remaining);
        if count == 0 {
            return Ok(None);
        }
        crc.update(&buffered[..count]);
        reader.consume(count);
        remaining -= count;
    }
    Ok((crc.finalize() == header.crc).then_some(header))
}

/// Like `verify_record`, for the record at the start of `bytes`.
#[cfg(test)]
pub(super) fn parse_valid_record(mut bytes: &[u8], salt: u64) -> Option<RecordHeader> {
    verify_record(&mut bytes, salt).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_matches_golden_bytes_and_round_trips() {
        let name = SegmentName { generation: 3, first: 0x0102 };
        let predecessor = Some(Predecessor { first: 5, end: 0x0607 });
        let header = SegmentHeader { predecessor, ..SegmentHeader::new(name, 4, 0x1122_3344_5566_7788) };
        let golden = [
            &b"BBQJRNL\0"[..],
            &[0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 4],
            &[0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88],
            &[0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 6, 7],
        ];
        assert_eq!(header.encode()[..56], golden.concat());
        assert_eq!(SegmentHeader::decode(&header.encode()), Some(header));
        for bit in 0..HEADER_BYTES * 8 {
            let mut bytes = header.encode();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&bytes), None, "bit {bit}");
        }
        let reused = SegmentHeader { kind: SegmentKind::Reused, ..header };
        assert_eq!(reused.encode()[8..12], [0, 0, 0, 3]);
        assert_eq!(SegmentHeader::decode(&reused.encode()), Some(reused));
        assert_eq!(reused.end_mark()[..], [b"\0\0\0\0END.", golden[2]].concat());
    }

    #[test]
    fn only_canonical_segment_names_parse() {
        let name = SegmentName { generation: 12, first: 345 };
        assert_eq!(name.path(Path::new("j")), Path::new("j/00000000000000000345-12.seg"));
        assert_eq!(SegmentName::from_path(&name.path(Path::new("j"))), Some(name));
        for other in
            ["j/345-12.seg", "j/00000000000000000345.seg", "j/00000000000000000345-012.seg", "j/torn-1.bin"]
        {
            assert_eq!(SegmentName::from_path(Path::new(other)), None, "{other}");
        }
    }

    #[test]
    fn later_generation_supersedes_overlapping_segments() {
        let segment = |(generation, first)| (SegmentName { generation, first }, PathBuf::new());
        let mut segments =
            [(0, 1), (0, 100), (0, 200), (1, 151), (1, 250), (2, 151), (2, 300)].map(segment).to_vec();
        assert_eq!(take_superseded(&mut segments).len(), 3);
        assert_eq!(segments, [(0, 1), (0, 100), (2, 151), (2, 300)].map(segment));
    }

    #[test]
    fn record_matches_golden_bytes_and_round_trips() {
        let mut record = [vec![0; RECORD_HEADER_BYTES], b"payload".to_vec()].concat();
        let id = LogId { term: 1, index: 0x0203 };
        seal_record(&mut record, 0x1122_3344_5566_7788, id, 0x0201);
        let golden = [
            &[0, 0, 0, 31, 0x00, 0xe8, 0x84, 0x9c][..],
            &[0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 2, 3, 0, 0, 0, 0, 0, 0, 2, 1],
            b"payload",
        ];
        assert_eq!(record, golden.concat());
        let header = parse_valid_record(&record, 0x1122_3344_5566_7788).unwrap();
        assert_eq!((header.payload_bytes, header.id, header.durable), (7, id, 0x0201));
        assert_eq!(parse_valid_record(&record, 0), None, "another segment's salt");
    }

    #[test]
    fn buffered_records_have_the_same_bytes_at_any_size_and_alignment() {
        let name = SegmentName { generation: 0, first: 1 };
        let segment = SegmentHeader { kind: SegmentKind::Reused, ..SegmentHeader::new(name, 0, 7) };
        let aligned = PAGE_BYTES - RECORD_HEADER_BYTES;
        let cases: [(usize, &[usize]); 7] = [
            (60, &[70_000]),
            (aligned, &[17 * PAGE_BYTES]),
            (aligned + 1, &[70_000]),
            (60, &[65_536]),
            (60, &[9; 5000]),
            (aligned, &[17 * PAGE_BYTES, 9, 70_000, 9]),
            (100, &[30_000, 30_000, 30_000, 5000]),
        ];
        for (at, lengths) in cases {
            let mut file = tempfile::tempfile().unwrap();
            let mut buffer = WriteBuffer::default();
            let mut expected = vec![0; at];
            for &length in lengths {
                let payload: Vec<u8> = (1..=251).cycle().take(length).collect();
                let header = record_header(&payload, 7, LogId { term: 1, index: 1 }, 0);
                for part in [&header[..], &payload] {
                    buffer.push(&file, expected.len(), part).unwrap();
                    expected.extend_from_slice(part);
                }
            }
            buffer.flush(&file, segment, 1 << 20).unwrap();
            expected.extend_from_slice(&segment.end_mark());
            expected.resize(expected.len().next_multiple_of(PAGE_BYTES), 0);
            let mut written = Vec::new();
            file.read_to_end(&mut written).unwrap();
            assert!(written == expected, "{} records at {at}", lengths.len());
        }
    }

    #[test]
    fn truncated_or_modified_record_is_rejected() {
        let mut record = [vec![0; RECORD_HEADER_BYTES], b"payload".to_vec()].concat();
        seal_record(&mut record, 7, LogId { term: 1, index: 2 }, 1);
        for cut in 0..record.len() {
            assert_eq!(parse_valid_record(&record[..cut], 7), None);
        }
        for bit in 0..record.len() * 8 {
            record[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse_valid_record(&record, 7), None, "bit {bit}");
            record[bit / 8] ^= 1 << (bit % 8);
        }
        assert!(parse_valid_record(&record, 7).is_some());
    }
}
