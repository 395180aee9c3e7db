//! Segments: the files of the journal.
//!
//! `journal/<first index, 20 digits>-<generation>.seg`, allocated in full when made, so that an fsync has no new size to store:
//!
//! | magic: 8 bytes `BBQJRNL` 0 | kind: u32 | generation: u32 | first index: u64 | term before it: u64 | salt: u64 | crc: u32 |
//!
//! 44 bytes, big-endian; then records, then zeros. A segment is made, with its header and its name on disk, before the first record goes
//! in, and only once all records before it are on disk. So a whole header proves all that came before.
//!
//! Kind 2 is a new file, kind 3 a reused one. There, each write ends with an end mark, and old bytes follow it:
//!
//! | 0: u32 | `END.` | salt: u64 |
//!
//! The first generation is 0. Whoever cuts the journal off behind an entry makes a segment of the next one, which begins there: what
//! earlier generations have from there on never happened. No entry that counts is overwritten.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crate::codec::{Input, size};
use crate::env::{Disk, DiskFile};

/// Bytes before the first record.
pub(super) const HEADER_BYTES: usize = 44;
const MAGIC: &[u8; 8] = b"BBQJRNL\0";
pub(super) const END_MARK_BYTES: usize = 16;
/// The kernel has to read a page from the disk before it writes a part of it.
const PAGE_BYTES: usize = 4096;

/// Identifies a segment. Names sort in the order in which segments are created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(super) generation: u32,
    /// The first entry in it.
    pub(super) first: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub(super) name: SegmentName,
    /// The term of the entry before its first.
    pub(super) before: u64,
    pub(super) salt: u64,
    pub(super) kind: SegmentKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentKind {
    New = 2,
    Reused = 3,
}

impl SegmentName {
    pub(super) fn path(self, directory: &Path) -> PathBuf {
        directory.join(format!("{:020}-{}.seg", self.first, self.generation))
    }

    /// The opposite of `path`; none if it is no segment.
    pub(super) fn of(path: &Path) -> Option<Self> {
        let (first, generation) = path.file_name()?.to_str()?.strip_suffix(".seg")?.split_once('-')?;
        let name = Self { first: first.parse().ok()?, generation: generation.parse().ok()? };
        (name.path(path.parent()?) == path).then_some(name)
    }
}

impl SegmentHeader {
    pub(super) fn new(name: SegmentName, before: u64, salt: u64) -> Self {
        Self { name, before, salt, kind: SegmentKind::New }
    }

    /// No message can contain it, because nobody outside knows the salt.
    pub(super) fn end_mark(self) -> [u8; END_MARK_BYTES] {
        let mut mark = [0; END_MARK_BYTES];
        mark[4..8].copy_from_slice(b"END.");
        mark[8..].copy_from_slice(&self.salt.to_be_bytes());
        mark
    }

    /// Completes bytes that will be written at `at` of a file with `room`. A reused file needs the end mark behind them.
    pub(super) fn mark_end(self, bytes: &mut Vec<u8>, at: usize, room: u64) {
        if self.kind == SegmentKind::Reused {
            let marked = at + bytes.len() + END_MARK_BYTES;
            let padded = marked.next_multiple_of(PAGE_BYTES).min(size(room)).max(marked) - at;
            bytes.reserve_exact(padded - bytes.len());
            bytes.extend_from_slice(&self.end_mark());
            bytes.resize(padded, 0);
        }
    }

    pub(super) fn encode(self) -> [u8; HEADER_BYTES] {
        let Self { name: SegmentName { generation, first }, before, salt, kind } = self;
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&(kind as u32).to_be_bytes());
        bytes[12..16].copy_from_slice(&generation.to_be_bytes());
        bytes[16..40].copy_from_slice(&[first, before, salt].map(u64::to_be_bytes).concat());
        let crc = crc32fast::hash(&bytes[..40]);
        bytes[40..].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    /// Reads the header; `None` if it is not whole.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let bytes: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        let mut input = Input::new(&bytes[12..]);
        let name = SegmentName { generation: input.u32().ok()?, first: input.u64().ok()? };
        let new = Self::new(name, input.u64().ok()?, input.u64().ok()?);
        [new, Self { kind: SegmentKind::Reused, ..new }].into_iter().find(|header| header.encode() == *bytes)
    }

    /// Reads the header of a file; `None` if it is not whole.
    pub(super) fn read(disk: &dyn Disk, path: &Path) -> io::Result<Option<Self>> {
        let mut bytes = Vec::new();
        disk.reader(path, 0)?.take(position(HEADER_BYTES)).read_to_end(&mut bytes)?;
        Ok(Self::decode(&bytes))
    }
}

/// The segments of a directory, in the order in which they were made, as their names say.
pub(super) fn list(disk: &dyn Disk, directory: &Path) -> io::Result<Vec<(SegmentName, PathBuf)>> {
    let files = disk.list(directory)?.into_iter();
    let mut segments: Vec<_> = files.filter_map(|path| Some((SegmentName::of(&path)?, path))).collect();
    segments.sort_unstable();
    Ok(segments)
}

/// Takes away those that were cut off. The others are in the order of their entries.
pub(super) fn take_cut(segments: &mut Vec<(SegmentName, PathBuf)>) -> Vec<PathBuf> {
    let mut cut = Vec::new();
    let mut standing: Vec<(SegmentName, PathBuf)> = Vec::with_capacity(segments.len());
    for (name, path) in segments.drain(..) {
        while let Some((_, path)) = standing.pop_if(|(before, _)| before.first >= name.first) {
            cut.push(path);
        }
        standing.push((name, path));
    }
    *segments = standing;
    cut
}

/// Makes a segment. When this returns, it is on disk; its name is there for good once the directory is synced.
pub(super) fn create(
    disk: &dyn Disk,
    directory: &Path,
    header: SegmentHeader,
    bytes: u64,
) -> io::Result<Box<dyn DiskFile>> {
    let file = disk.create(&header.name.path(directory))?;
    file.allocate(bytes)?;
    file.write_all_at(&header.encode(), 0)?;
    file.sync_all()?;
    Ok(file)
}

/// The same from a free file. The header is on disk before the file has a segment's name.
pub(super) fn reuse(
    disk: &dyn Disk,
    (free, directory): (&Path, &Path),
    header: SegmentHeader,
    bytes: u64,
) -> io::Result<Box<dyn DiskFile>> {
    let file = disk.open(free)?;
    let mut front = header.encode().to_vec();
    header.mark_end(&mut front, 0, bytes);
    file.write_all_at(&front, 0)?;
    file.sync_all()?;
    disk.rename(free, &header.name.path(directory))?;
    Ok(file)
}

/// Opens a segment to go on at `end`. What is behind it was copied aside, and goes: a later record must never be followed
/// by one from before. What is before it is written once more: if the last server ended because an fsync failed, the kernel
/// may still show what the disk never got, and would not store it with the next fsync either. Says how large it may become, too.
pub(super) fn reopen(
    disk: &dyn Disk,
    path: &Path,
    (end, clean): (usize, bool),
    bytes: u64,
) -> io::Result<(Box<dyn DiskFile>, u64)> {
    let file = disk.open(path)?;
    let mut records = disk.read(path)?;
    records.truncate(end);
    file.write_all_at(&records, 0)?;
    if !clean {
        file.set_len(end.try_into().map_err(io::Error::other)?)?;
    }
    let length = file.length()?;
    if length < bytes {
        file.allocate(bytes)?;
    }
    file.sync_all()?;
    Ok((file, length.max(bytes)))
}

/// How many of the segments, which are in order, hold nothing after entry `applied`, but for the last `kept` of these.
pub(super) fn needless(segments: &[(SegmentName, PathBuf)], (applied, kept): (u64, usize)) -> usize {
    let old = segments.windows(2).take_while(|pair| pair[1].0.first <= applied.saturating_add(1)).count();
    old.saturating_sub(kept)
}

/// The segments that may leave the journal. The last one always stays, and so does whatever comes before a segment that was made after
/// `newest`, the last whose name is known to be on disk: a power cut could take both.
pub(crate) fn purgeable(
    disk: &dyn Disk,
    directory: &Path,
    applied_and_kept: (u64, usize),
    newest: SegmentName,
) -> io::Result<Vec<PathBuf>> {
    let mut segments = list(disk, directory)?;
    segments.retain(|(name, _)| *name <= newest);
    // The cut that made them useless removes them.
    take_cut(&mut segments);
    segments.truncate(needless(&segments, applied_and_kept));
    Ok(segments.into_iter().map(|(_, path)| path).collect())
}

/// A position in a file, for `write_all_at`.
pub(super) fn position(at: usize) -> u64 {
    crate::codec::length(at)
}

/// Whether a record of `record` bytes at `end` still belongs into a segment of `bytes`. A segment takes at least one.
pub(super) fn fits(end: usize, record: usize, bytes: u64) -> bool {
    end == HEADER_BYTES || end.saturating_add(record + END_MARK_BYTES) <= size(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_has_known_bytes_and_reads_back() {
        let name = SegmentName { generation: 3, first: 0x0102 };
        let header = SegmentHeader::new(name, 4, 0x1122_3344_5566_7788);
        let golden = [
            &b"BBQJRNL\0"[..],
            &[0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 0, 0, 0, 4],
            &[0x11, 0x22, 0x33, 0x44, 0x55, 0x66, 0x77, 0x88],
        ];
        assert_eq!(header.encode()[..40], golden.concat());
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
    fn a_name_reads_back_and_nothing_else_is_one() {
        let name = SegmentName { generation: 12, first: 345 };
        assert_eq!(name.path(Path::new("j")), Path::new("j/00000000000000000345-12.seg"));
        assert_eq!(SegmentName::of(&name.path(Path::new("j"))), Some(name));
        for other in
            ["j/345-12.seg", "j/00000000000000000345.seg", "j/00000000000000000345-012.seg", "j/torn-1.bin"]
        {
            assert_eq!(SegmentName::of(Path::new(other)), None, "{other}");
        }
    }

    #[test]
    fn a_cut_takes_what_earlier_generations_have_from_there_on() {
        let of = |(generation, first)| (SegmentName { generation, first }, PathBuf::new());
        let mut segments =
            [(0, 1), (0, 100), (0, 200), (1, 151), (1, 250), (2, 151), (2, 300)].map(of).to_vec();
        assert_eq!(take_cut(&mut segments).len(), 3);
        assert_eq!(segments, [(0, 1), (0, 100), (2, 151), (2, 300)].map(of));
    }
}
