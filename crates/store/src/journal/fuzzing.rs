//! Fuzz target for journal segments.
//!
//! Whichever byte of a segment is corrupted, a scan either fails or returns an unmodified prefix of the
//! records.

use std::fs;

use bbq_types::LogId;

use super::{scan, segment};
use crate::env::disk::OsEnv;

/// Writes a segment with the length-prefixed `payloads`, XORs one byte with `flip`, and scans it. `position`
/// selects the byte, in 256ths of the file.
pub(crate) fn segment(position: usize, flip: u8, payloads: &[u8]) {
    let name = segment::SegmentName { generation: 0, first: 1 };
    let header = segment::SegmentHeader::new(name, 0, 7);
    let mut bytes = header.encode().to_vec();
    let mut record_ends = vec![bytes.len()];
    let mut rest = payloads;
    while let Some((&length, remaining)) = rest.split_first() {
        let (payload, remaining) = remaining.split_at(usize::from(length).min(remaining.len()));
        rest = remaining;
        let index = u64::try_from(record_ends.len()).unwrap_or(u64::MAX);
        let mut record = [&[0; segment::RECORD_HEADER_BYTES][..], payload].concat();
        // Pretend that the fsync lags two entries behind.
        segment::seal_record(&mut record, header.salt, LogId { term: 1, index }, index.saturating_sub(2));
        bytes.extend(record);
        record_ends.push(bytes.len());
    }
    let original = bytes.clone();
    bytes.resize(bytes.len() + 64, 0);
    let flip_offset = position * bytes.len() / 256;
    bytes[flip_offset] ^= flip;
    let directory = tempfile::tempdir().expect("a temporary directory");
    fs::write(name.path(directory.path()), &bytes).expect("cannot write the segment");
    let Ok(scan) = scan::scan(&OsEnv, directory.path(), (0, 0)) else {
        assert_ne!(flip, 0, "the scan of an intact segment failed");
        return;
    };
    let end = scan.segments.first().map_or(segment::HEADER_BYTES, |segment| segment.end);
    assert!(record_ends.contains(&end), "the scan ended inside a record");
    assert!(
        flip != 0 || scan.segments.is_empty() || end == original.len(),
        "the scan of an intact segment is short"
    );
    if !scan.segments.is_empty() {
        assert_eq!(bytes[..end], original[..end], "the scan accepted a modified record");
    }
}
