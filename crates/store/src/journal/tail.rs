//! Examines the bytes after a segment's last valid record: are they blank, a torn write, or proof of damage?
//!
//! Invariants:
//! - A tail can be as long as a segment, and only one block of it is in memory at a time.
//! - A publisher can fill message contents with forged record headers, so the work is linear in the length.

use std::io::{self, Read};

use super::segment::{
    self, BLOCK_BYTES, RECORD_HEADER_BYTES, RECORD_HEADER_IN_LENGTH, RecordHeader, SegmentHeader, SegmentKind,
};
use crate::encoding::to_u64;

/// The distance between the prefixes whose CRC-32 is kept. It divides `BLOCK_BYTES`.
const CRC_STEP: usize = 4096;

/// The contents of a tail. Offsets count from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// Nothing was written there.
    Blank,
    /// An incomplete write, whose last nonzero byte is the last of these.
    Torn { bytes: usize },
    /// A valid record whose `durable` field proves that the broken entry had been fsynced.
    SyncProof { at: usize },
}

/// Opens the tail for reading at an offset.
type Opener<'a> = &'a dyn Fn(usize) -> io::Result<Box<dyn Read + Send>>;

pub(super) struct Tail<'a> {
    open: Opener<'a>,
    /// The CRC-32 of every `CRC_STEP`-aligned prefix, once one is needed. That of any range follows from two.
    prefix_crcs: Vec<u32>,
    /// The number of bytes hashed so far, for the test of the cost bound.
    hashed_bytes: usize,
}

impl<'a> Tail<'a> {
    pub(super) fn new(open: Opener<'a>) -> Self {
        Self { open, prefix_crcs: Vec::new(), hashed_bytes: 0 }
    }

    /// Whether the tail holds only zeros.
    pub(super) fn is_blank(&self) -> io::Result<bool> {
        Ok(self.nonzero_length(usize::MAX)? == 0)
    }

    /// Examines a tail of `segment` that starts where the entry at `broken_index` would.
    pub(super) fn examine(&mut self, segment: SegmentHeader, broken_index: u64) -> io::Result<Finding> {
        let written = match segment.kind {
            SegmentKind::New => Some(self.nonzero_length(usize::MAX)?),
            SegmentKind::Reused => self.find_last(&segment.end_mark())?,
        };
        if let Some(at) = self.find_sync_proof(written.unwrap_or(usize::MAX), segment.salt, broken_index)? {
            return Ok(Finding::SyncProof { at });
        }
        let length = if let Some(length) = written {
            length
        } else {
            // Without an end mark, only the broken record itself can be distinguished from stale bytes.
            let header = segment::parse_record_header(&self.read(0, RECORD_HEADER_BYTES)?);
            let broken = header.filter(|header| header.id.index == broken_index);
            RECORD_HEADER_BYTES + broken.map_or(0, |header| header.payload_bytes)
        };
        Ok(match self.nonzero_length(length)? {
            0 => Finding::Blank,
            bytes => Finding::Torn { bytes },
        })
    }

    /// Reads `length` bytes, or fewer at the end of the file.
    fn read(&self, at: usize, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length);
        (self.open)(at)?.take(to_u64(length)).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// The blocks that start before `until`, with their offsets. Each includes the first `overlap` bytes of
    /// the next.
    fn blocks(
        &self,
        until: usize,
        overlap: usize,
    ) -> io::Result<impl Iterator<Item = io::Result<(usize, Vec<u8>)>> + use<>> {
        let mut reader = (self.open)(0)?;
        let mut carried = Vec::new();
        Ok((0..until).step_by(BLOCK_BYTES).map_while(move |offset| {
            let mut block = std::mem::take(&mut carried);
            let missing = BLOCK_BYTES + overlap - block.len();
            block.reserve_exact(missing);
            if let Err(error) = reader.by_ref().take(to_u64(missing)).read_to_end(&mut block) {
                return Some(Err(error));
            }
            carried = block.get(BLOCK_BYTES..).unwrap_or_default().to_vec();
            (!block.is_empty()).then_some(Ok((offset, block)))
        }))
    }

    /// The offset after the last nonzero byte before `until`.
    fn nonzero_length(&self, until: usize) -> io::Result<usize> {
        let mut length = 0;
        let zeros = vec![0; BLOCK_BYTES];
        for block in self.blocks(until, 0)? {
            let (offset, mut block) = block?;
            block.truncate(until - offset);
            // Most blocks are blank, and a comparison is much faster than a search.
            if !zeros.starts_with(&block) {
                length = offset + block.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
            }
        }
        Ok(length)
    }

    /// The offset of the last occurrence of `needle`.
    fn find_last(&self, needle: &[u8]) -> io::Result<Option<usize>> {
        let mut found = None;
        for block in self.blocks(usize::MAX, needle.len() - 1)? {
            let (offset, block) = block?;
            found = memchr::memmem::find_iter(&block, needle).last().map(|at| offset + at).or(found);
        }
        Ok(found)
    }

    /// The offset of a valid record that starts before `until`, and whose `durable` field proves that the
    /// entry at `broken_index` had been fsynced.
    ///
    /// A candidate header is skipped if its index implies more entries since `broken_index` than could fit in
    /// the bytes before it. Verifying a candidate hashes only a few kilobytes, whatever length it claims.
    fn find_sync_proof(&mut self, until: usize, salt: u64, broken_index: u64) -> io::Result<Option<usize>> {
        for block in self.blocks(until, RECORD_HEADER_BYTES - 1)? {
            let (offset, block) = block?;
            let mut next = 0;
            while next + RECORD_HEADER_BYTES <= block.len()
                && offset + next < until
                && let Some(zeros) = block[next..].iter().position(|&byte| byte != 0)
            {
                if zeros > 3 {
                    // A record starts with its nonzero u32 length, so it has at most three leading zeros.
                    next += zeros - 3;
                    continue;
                }
                let at = offset + next;
                let last_index = broken_index.saturating_add(to_u64(at / RECORD_HEADER_BYTES));
                if let Some(header) = segment::parse_record_header(&block[next..])
                    && header.durable >= broken_index
                    && header.id.index <= last_index
                    && self.record_crc(at, header, salt)? == Some(header.crc)
                {
                    return Ok(Some(at));
                }
                next += 1;
            }
        }
        Ok(None)
    }

    /// Computes `segment::record_checksum` for the record at `at`; `None` if the file ends before it does.
    fn record_crc(&mut self, at: usize, header: RecordHeader, salt: u64) -> io::Result<Option<u32>> {
        let body_start = at + RECORD_HEADER_BYTES - RECORD_HEADER_IN_LENGTH;
        let body_length = header.payload_bytes + RECORD_HEADER_IN_LENGTH;
        let Some(up_to_end) = self.prefix_crc(body_start + body_length)? else { return Ok(None) };
        let Some(up_to_body) = self.prefix_crc(body_start)? else { return Ok(None) };
        let mut salt_and_length = crc32fast::Hasher::new();
        salt_and_length.update(&salt.to_be_bytes());
        salt_and_length.update(&to_u64(body_length).to_be_bytes()[4..]);
        // crc(a ++ b) = shift(crc(a), len(b)) ^ crc(b), and shift is linear. So XOR can replace the CRC of
        // the preceding bytes with that of the salt and length.
        let mut crc = crc32fast::Hasher::new_with_initial_len(salt_and_length.finalize() ^ up_to_body, 0);
        crc.combine(&crc32fast::Hasher::new_with_initial_len(0, to_u64(body_length)));
        Ok(Some(crc.finalize() ^ up_to_end))
    }

    /// The CRC-32 of the first `length` bytes; `None` if the tail is shorter.
    fn prefix_crc(&mut self, length: usize) -> io::Result<Option<u32>> {
        if self.prefix_crcs.is_empty() {
            let mut crc = crc32fast::Hasher::new();
            self.prefix_crcs.push(0);
            for block in self.blocks(usize::MAX, 0)? {
                for step in block?.1.as_chunks::<CRC_STEP>().0 {
                    crc.update(step);
                    self.prefix_crcs.push(crc.clone().finalize());
                    self.hashed_bytes += CRC_STEP;
                }
            }
        }
        let Some(&aligned_crc) = self.prefix_crcs.get(length / CRC_STEP) else { return Ok(None) };
        let aligned = length - length % CRC_STEP;
        let rest = self.read(aligned, length - aligned)?;
        let mut crc = crc32fast::Hasher::new_with_initial_len(aligned_crc, to_u64(aligned));
        crc.update(&rest);
        self.hashed_bytes += rest.len();
        Ok((aligned + rest.len() == length).then(|| crc.finalize()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use bbq_types::LogId;

    use super::*;
    use crate::journal::segment::SegmentName;

    const SALT: u64 = 7;

    fn with_tail<T>(bytes: &[u8], action: impl FnOnce(&mut Tail<'_>) -> io::Result<T>) -> T {
        let bytes = bytes::Bytes::copy_from_slice(bytes);
        let open = |at: usize| -> io::Result<Box<dyn Read + Send>> {
            Ok(Box::new(Cursor::new(bytes.slice(at.min(bytes.len())..))))
        };
        action(&mut Tail::new(&open)).unwrap()
    }

    fn find_sync_proof(bytes: &[u8], salt: u64, broken_index: u64) -> Option<usize> {
        with_tail(bytes, |tail| tail.find_sync_proof(bytes.len(), salt, broken_index))
    }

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
        let search = |it: &mut Tail<'_>| Ok((it.find_sync_proof(tail.len(), SALT, 1)?, it.hashed_bytes));
        let (proof, hashed_bytes) = with_tail(&tail, search);
        assert_eq!(proof, None);
        let bound = tail.len() + 20_000 * 2 * CRC_STEP;
        assert!((1..=bound).contains(&hashed_bytes), "{hashed_bytes} bytes were hashed, of {bound}");
    }

    #[test]
    fn record_and_end_mark_are_found_across_blocks() {
        let name = SegmentName { generation: 0, first: 1 };
        let reused = SegmentHeader { kind: SegmentKind::Reused, ..SegmentHeader::new(name, 0, SALT) };
        for at in (BLOCK_BYTES - 40..BLOCK_BYTES + 8).step_by(3) {
            let mut bytes = vec![0; at];
            bytes[9] = 1;
            let examine = |parts: &[&[u8]]| with_tail(&parts.concat(), |tail| tail.examine(reused, 1));
            let proof = record(2, 1, 10);
            let mark = reused.end_mark();
            assert_eq!(examine(&[&bytes, &proof, &mark]), Finding::SyncProof { at });
            assert_eq!(examine(&[&bytes, &mark, &proof]), Finding::Torn { bytes: 10 }, "stale bytes at {at}");
        }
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
