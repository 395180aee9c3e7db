//! Opens the journal after a clean or unclean shutdown and starts its writer thread.
//!
//! It acts on the result of `scan`. It saves and truncates a torn tail (an incomplete write after the last
//! valid record), reopens or creates the last segment, and deletes obsolete files. Nothing is deleted before
//! its replacement is durable, so a crash here is safe too. A damaged journal is refused before anything changes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bbq_types::{ClusterVersion, LogId};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::free::{FreeSegments, is_free_segment};
use super::mark::{self, MARK_FILE, Mark, MarkCheck, MarkFile};
use super::progress::Progress;
use super::raft_state;
use super::replay::Replay;
use super::saved_tails::save_torn_tail;
use super::segment::{self, SegmentKind, SegmentName};
use super::{Journal, JournalReader, scan, writer};
use crate::env::Threads;
use crate::env::disk::Disk;
use crate::error::{Context, OpenError};
use crate::event::StoreEvent;
use crate::format::FormatFile;
use crate::options::StoreOptions;
use crate::space::segment_size;

pub(crate) struct OpenedJournal {
    pub(crate) journal: Journal,
    pub(crate) replay: Replay,
    /// Bytes that `replay` will read.
    pub(crate) bytes: u64,
}

/// Opens the journal whose entries up to `applied` are covered by the checkpoint. A custom environment has no
/// `format`.
pub(crate) fn open(
    (disk, threads): (&Arc<dyn Disk>, &Arc<dyn Threads>),
    (directory, format): (&Path, Option<FormatFile>),
    options: &StoreOptions,
    applied: LogId,
    events: UnboundedSender<StoreEvent>,
) -> Result<OpenedJournal, OpenError> {
    let segment_bytes = options.segment_bytes;
    let is_replicated = raft_state::has_cluster_config(&**disk, directory).context("list", directory)?;
    // A cluster node keeps some segments that the checkpoint covers, for followers that lag.
    let retained = if is_replicated { options.retained_segments(&**disk, directory) } else { 0 };
    let mut scan = scan::scan(&**disk, directory, (applied.index, retained))?;
    if options.accepts_lost_tail && !is_replicated && scan.last.index < applied.index {
        // The checkpoint has all that is left of the journal.
        let segments = segment::list(&**disk, directory).context("list", directory)?;
        remove_files(&**disk, directory, &segments.iter().map(|(_, path)| path).collect::<Vec<_>>())?;
        create_after(&**disk, directory, applied, segment_bytes)?;
        scan = scan::scan(&**disk, directory, (applied.index, retained))?;
    }
    scan.ensure_reaches(directory, applied)?;
    let version = format.as_ref().map_or(ClusterVersion::BASELINE, |format| format.version);
    let MarkCheck { mark, lost_tail, .. } =
        mark::check(&**disk, directory, (&scan, applied), (version, is_replicated))?;
    raft_state::verify(&**disk, directory, (&scan, Some(applied)), mark)?;
    let mark = match lost_tail {
        None => Some(mark),
        Some(damage) if !options.accepts_lost_tail => return Err(damage),
        // A node that is being rescued gets a new mark with its cluster configuration.
        Some(_) => (!is_replicated).then(Mark::default),
    };
    // Delete free segments first, because saving a torn tail may need their disk space.
    let files = disk.list(directory).context("list", directory)?;
    remove_files(&**disk, directory, &files.iter().filter(|path| is_free_segment(path)).collect::<Vec<_>>())?;
    let saved_tail = scan.torn.as_ref().map(|torn| save_torn_tail(&**disk, directory, torn, scan.last.index));
    let torn = saved_tail.transpose()?;
    let last = scan.last_after(applied);
    let (file, header, (end, capacity)) = if let Some(segment) = scan.segments.last() {
        // The stale part of a reused file may hold records that reached the disk out of order.
        let is_clean = scan.torn.is_none() && segment.header.kind == SegmentKind::New;
        let bytes = segment_size(&**disk, directory, segment_bytes, segment.end);
        let file = segment::reopen(&**disk, &segment.path, (segment.end, is_clean), bytes);
        let (file, capacity) = file.context("reopen", &segment.path)?;
        (file, segment.header, (segment.end, capacity.min(segment_bytes)))
    } else {
        // The journal has no segment to continue, as on the first start.
        let name = SegmentName { generation: scan.generation(), first: last.index + 1 };
        let header = segment::SegmentHeader::new(name, last.term, disk.salt());
        let bytes = segment_size(&**disk, directory, segment_bytes, segment::HEADER_BYTES);
        let file = segment::create(&**disk, directory, header, bytes);
        (file.context("create", &name.path(directory))?, header, (segment::HEADER_BYTES, bytes))
    };
    disk.sync_directory(directory).context("fsync directory", directory)?;
    let recorded_commit = if is_replicated { mark.map_or(0, |mark| mark.commit_index) } else { 0 };
    // Only now are the scanned entries known to be durable.
    let mark = mark.map(|mark| Mark { durable: last, generation: header.name.generation, ..mark });
    let mark = mark.map(|mark| MarkFile::open(&**disk, directory, mark));
    let mark = mark.transpose().context("write", &directory.join(MARK_FILE))?;
    let path = header.name.path(directory);
    let obsolete = scan.obsolete.iter().chain(scan.headerless.iter().map(|(_, path)| path));
    // A segment that was just created may have the name of the headerless file.
    remove_files(&**disk, directory, &obsolete.filter(|obsolete| **obsolete != path).collect::<Vec<_>>())?;
    let progress = Progress::starting_at(last.index, header.name);
    let free = FreeSegments::default();
    let writer = writer::Writer {
        disk: Arc::clone(disk),
        threads: Arc::clone(threads),
        directory: directory.to_owned(),
        segment_bytes,
        patience: writer::Patience::new(Duration::from_millis(options.unhurried_wait_ms)),
        free: free.clone(),
        file,
        header,
        buffer: segment::WriteBuffer::default(),
        end,
        capacity,
        written: last,
        durable: last.index,
        truncations_completed: 0,
        mark,
        failed_file: None,
        progress: progress.clone(),
        events,
    };
    let (commands, receiver) = unbounded_channel();
    let thread = threads
        .spawn("bbq-journal", Box::pin(writer.run(receiver)))
        .context("start the journal thread for", directory)?;
    let mark_sender = raft_state::MarkSender(Some(commands.downgrade()));
    let journal = Journal {
        commands: Some(commands),
        thread,
        reader: JournalReader { disk: Arc::clone(disk), directory: directory.to_owned(), mark: mark_sender },
        first: scan.first,
        progress,
        free,
        format,
        last,
        written: last.index,
        durable: last.index,
        committed: None,
        pending_truncations: 0,
        is_last_unhurried: false,
        torn,
        was_replicated: is_replicated,
        recorded_commit,
        commit_sent_to_mark: 0,
    };
    let replay = Replay::new(Arc::clone(disk), scan.segments, applied.index);
    Ok(OpenedJournal { journal, replay, bytes: scan.bytes })
}

/// Deletes obsolete segments, syncing the directory after each. Otherwise a power loss could bring one back,
/// and the next scan would find a gap, or a segment without a header in front of newer segments.
fn remove_files(disk: &dyn Disk, directory: &Path, obsolete: &[&PathBuf]) -> Result<(), OpenError> {
    for path in obsolete {
        disk.remove(path).context("remove", path)?;
        disk.sync_directory(directory).context("fsync directory", directory)?;
    }
    Ok(())
}

/// Creates an empty journal with its mark, which continues after the checkpoint at `applied`.
pub(crate) fn create_after(
    disk: &dyn Disk,
    directory: &Path,
    applied: LogId,
    segment_bytes: u64,
) -> Result<(), OpenError> {
    let name = SegmentName { generation: 0, first: applied.index + 1 };
    let header = segment::SegmentHeader::new(name, applied.term, disk.salt());
    segment::create(disk, directory, header, segment_bytes).context("create", &name.path(directory))?;
    // This also makes the segment's name durable.
    let mark = MarkFile::create(disk, directory, Mark { durable: applied, ..Mark::default() });
    mark.map(drop).context("write", &directory.join(MARK_FILE))
}
