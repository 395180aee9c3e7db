//! Scrubs the running journal: every durable record of every retained segment.
//!
//! Only two things remove a durable record. A truncation is counted before it touches a file. A purge takes
//! the oldest segments, once a checkpoint covers them, and removes a file's name before the file is reused.
//! So a finding is damage if no truncation has begun and the segment still has its name.

use std::io::{BufReader, Read as _};
use std::path::Path;

use super::progress::Progress;
use super::segment::{self, SegmentHeader, SegmentName};
use crate::encoding::to_u64;
use crate::env::Disk as _;
use crate::env::disk::OsEnv;
use crate::error::Context as _;
use crate::scrub::pacer::{Pacer, ScrubError, evict};

/// `checkpoint_index` returns the last entry that the checkpoint covers when it is called.
pub(crate) fn scrub(
    directory: &Path,
    progress: &Progress,
    checkpoint_index: impl Fn() -> Result<u64, ScrubError>,
    pacer: &mut Pacer,
) -> Result<(), ScrubError> {
    // In this order: the listing then holds every entry up to `durable` that has not been purged.
    let truncations = progress.truncations_requested();
    let durable = progress.durable_index();
    let newest = progress.newest_segment();
    let mut segments = segment::list(&OsEnv, directory).context("list", directory)?;
    // A truncation that was already pending shows in the generation before it removes a file.
    let is_truncated = || {
        progress.truncations_requested() != truncations
            || progress.newest_segment().generation != newest.generation
    };
    // The newest segment is neither purged nor superseded before there is a newer one.
    if segments.iter().all(|(name, _)| *name != newest) && progress.newest_segment() == newest {
        return Err(ScrubError::damaged(&newest.path(directory), 0, "the file is missing"));
    }
    // A newer file may not have its header yet, and holds no entry up to `durable`.
    segments.retain(|(name, _)| *name <= newest);
    segment::take_superseded(&mut segments);
    if let Some((oldest, path)) = segments.first()
        && oldest.first > checkpoint_index()? + 1
        && !is_truncated()
    {
        return Err(ScrubError::damaged(path, 0, "the segment before it is missing"));
    }
    for (number, (name, path)) in segments.iter().enumerate() {
        let until = segments.get(number + 1).map_or(u64::MAX, |(next, _)| next.first).min(durable + 1);
        // Read from the disk itself: the page cache would hide damage.
        evict(path);
        match scrub_segment(path, *name, until, pacer) {
            // The segment was truncated or purged while it was being read.
            Err(ScrubError::Damaged(_)) if is_truncated() || !path.exists() => {}
            result => result?,
        }
        // Followers may be about to read the newest segment. Do not let the others displace cached data.
        if *name != newest {
            evict(path);
        }
    }
    Ok(())
}

/// Verifies a segment's header, and its records before the index `until`.
fn scrub_segment(path: &Path, name: SegmentName, until: u64, pacer: &mut Pacer) -> Result<(), ScrubError> {
    let mut reader =
        BufReader::with_capacity(segment::BLOCK_BYTES, OsEnv.reader(path, 0).context("open", path)?);
    let mut bytes = vec![0; segment::HEADER_BYTES];
    reader.read_exact(&mut bytes).context("read", path)?;
    let Some(header) = SegmentHeader::decode(&bytes).filter(|header| header.name == name) else {
        return Err(ScrubError::damaged(path, 0, "the segment header is invalid"));
    };
    let mut offset = to_u64(bytes.len());
    for index in name.first..until {
        let record = segment::verify_record(&mut reader, header.salt).context("read", path)?;
        let Some(record) = record.filter(|record| record.id.index == index) else {
            return Err(ScrubError::damaged(path, offset, format!("entry {index} is corrupt or missing")));
        };
        let record_bytes = to_u64(segment::RECORD_HEADER_BYTES + record.payload_bytes);
        offset += record_bytes;
        pacer.record_read(record_bytes)?;
    }
    Ok(())
}
