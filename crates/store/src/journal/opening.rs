//! Opening a journal: what a stop left of it is put in order, and a torn tail is cut off and kept aside.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::LogId;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::segment::{SegmentKind, SegmentName};
use super::{
    ClusterConfigFile, FreeSegments, Journal, JournalReader, Progress, Replay, TornTail, VoteFile, charter,
    is_free_segment, scan, segment, writer,
};
use crate::env::{Disk, Threads};
use crate::error::Context;
use crate::space::affordable;
use crate::{OpenError, StoreEvent, StoreOptions};

/// How many torn tails are kept aside; the oldest go.
pub(super) const TORN_MAX: usize = 8;

/// A journal as opening found it.
pub(crate) struct OpenedJournal {
    pub(crate) journal: Journal,
    pub(crate) replay: Replay,
    /// Bytes that `replay` will read.
    pub(crate) bytes: u64,
}

/// Opens the journal behind a checkpoint, cutting off a torn tail.
pub(crate) fn open(
    (disk, threads): (&Arc<dyn Disk>, &Arc<dyn Threads>),
    directory: &Path,
    options: &StoreOptions,
    applied: LogId,
    events: UnboundedSender<StoreEvent>,
) -> Result<OpenedJournal, OpenError> {
    let segment_bytes = options.segment_bytes;
    let is_shared = charter::is_there(&**disk, directory).context("list", directory)?;
    let kept = if is_shared { options.segments_kept(&**disk, directory) } else { 0 };
    let scan = scan::scan(&**disk, directory, (applied.index, kept))?;
    // By index: a segment without entries knows which comes next, but not the term of the one before.
    if scan.last.index < applied.index {
        let reason = format!(
            "the journal ends at entry {}, but the state files hold entry {}, which it had when they were written",
            scan.last.index, applied.index
        );
        return Err(OpenError::Corrupt { file: directory.to_owned(), offset: 0, reason });
    }
    // A torn tail may need their room.
    let files = disk.list(directory).context("list", directory)?;
    remove(&**disk, directory, &files.iter().filter(|path| is_free_segment(path)).collect::<Vec<_>>())?;
    let kept = scan.torn.as_ref().map(|torn| keep_aside(&**disk, directory, torn, scan.last.index));
    let torn = kept.transpose()?;
    let last = if scan.last.index == applied.index { scan.last.max(applied) } else { scan.last };
    let (file, header, (end, room)) = if let Some(segment) = scan.segments.last() {
        // Among the old bytes of a reused file may be records that reached the disk out of order.
        let clean = scan.torn.is_none() && segment.header.kind == SegmentKind::New;
        let bytes = affordable(&**disk, directory, segment_bytes, segment.end);
        let file = segment::reopen(&**disk, &segment.path, (segment.end, clean), bytes);
        let (file, room) = file.context("open", &segment.path)?;
        (file, segment.header, (segment.end, room.min(segment_bytes)))
    } else {
        let generation = scan.unborn.as_ref().map_or(0, |(name, _)| name.generation);
        let name = SegmentName { generation, first: last.index + 1 };
        let header = segment::SegmentHeader::new(name, last.term, disk.salt());
        let bytes = affordable(&**disk, directory, segment_bytes, segment::HEADER_BYTES);
        let file = segment::create(&**disk, directory, header, bytes);
        (file.context("create", &name.path(directory))?, header, (segment::HEADER_BYTES, bytes))
    };
    disk.sync_directory(directory).context("fsync directory", directory)?;
    let path = header.name.path(directory);
    let useless = scan.unused.iter().chain(scan.unborn.iter().map(|(_, path)| path));
    remove(&**disk, directory, &useless.filter(|useless| **useless != path).collect::<Vec<_>>())?;
    let progress = Progress::starting_at(last.index, header.name);
    let free = FreeSegments::default();
    let writer = writer::Writer {
        disk: Arc::clone(disk),
        threads: Arc::clone(threads),
        directory: directory.to_owned(),
        segment_bytes,
        free: free.clone(),
        file,
        header,
        end,
        room,
        written: last,
        durable: last.index,
        cuts: 0,
        progress: progress.clone(),
        events,
    };
    let (orders, receiver) = unbounded_channel();
    let thread = threads
        .spawn("bbq-journal", Box::pin(writer.run(receiver)))
        .context("start the journal thread for", directory)?;
    let journal = Journal {
        orders: Some(orders),
        thread,
        reader: JournalReader { disk: Arc::clone(disk), directory: directory.to_owned() },
        first: scan.first,
        progress,
        free,
        last,
        written: last.index,
        durable: last.index,
        committed: None,
        cutting: 0,
        torn,
    };
    let replay = Replay::new(Arc::clone(disk), scan.segments, applied.index);
    Ok(OpenedJournal { journal, replay, bytes: scan.bytes })
}

/// Removes files whose place others have taken, which are on disk. They stay away: one without a header must not come back before
/// segments that are made later, and none in front of a gap.
fn remove(disk: &dyn Disk, directory: &Path, useless: &[&PathBuf]) -> Result<(), OpenError> {
    for path in useless {
        disk.remove(path).context("remove", path)?;
        disk.sync_directory(directory).context("fsync directory", directory)?;
    }
    Ok(())
}

/// Gives a journal that was just begun a charter, and the votes of the one before.
pub(crate) fn found(
    disk: &Arc<dyn Disk>,
    (before, directory): (&Path, &Path),
    charter: &[u8],
) -> io::Result<()> {
    let latest = VoteFile::open(&**disk, before)?.latest();
    VoteFile::open(&**disk, directory)?.save(latest)?;
    ClusterConfigFile::open(disk, directory)?.0.write(charter)
}

/// Makes the journal of a directory whose state files hold entry `applied`.
pub(crate) fn begin(
    disk: &dyn Disk,
    directory: &Path,
    applied: LogId,
    segment_bytes: u64,
) -> Result<(), OpenError> {
    let name = SegmentName { generation: 0, first: applied.index + 1 };
    let header = segment::SegmentHeader::new(name, applied.term, disk.salt());
    segment::create(disk, directory, header, segment_bytes).context("create", &name.path(directory))?;
    disk.sync_directory(directory).context("fsync directory", directory)
}

/// Copies a torn tail to a file of its own, for whoever wants to know what was in it.
fn keep_aside(
    disk: &dyn Disk,
    directory: &Path,
    torn: &scan::Torn,
    last: u64,
) -> Result<TornTail, OpenError> {
    let mut kept = Vec::new();
    for path in disk.list(directory).context("list", directory)? {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with("torn-") {
            kept.push(path);
        }
    }
    kept.sort_unstable();
    for path in kept.iter().take((kept.len() + 1).saturating_sub(TORN_MAX)) {
        disk.remove(path).context("remove", path)?;
    }
    let bytes = disk.read(&torn.path).context("read", &torn.path)?;
    let tail = bytes.get(torn.from..torn.until).unwrap_or_default();
    let kept = directory.join(format!("torn-{:020}.bin", last + 1));
    disk.write(&kept, tail).context("write", &kept)?;
    // Before the original is cut off: a power cut must not take both.
    disk.open(&kept).and_then(|file| file.sync_all()).context("fsync", &kept)?;
    disk.sync_directory(directory).context("fsync directory", directory)?;
    let (offset, bytes) = (segment::position(torn.from), segment::position(torn.until - torn.from));
    Ok(TornTail { file: torn.path.clone(), offset, bytes, last_index: last, saved_to: kept })
}
