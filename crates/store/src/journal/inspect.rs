//! Read-only scans of a stopped server's journal, for `check` and `inspect`.
//!
//! Unlike `journal::open`, they neither truncate a torn tail nor delete obsolete segments.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::{ClusterVersion, LogId};

use super::mark::{self, MarkCheck};
use super::raft_state::{self, RaftState};
use super::replay::Replay;
use super::{scan, segment};
use crate::env::disk::OsEnv;
use crate::error::{Context, OpenError};

/// A summary of the journal in a stopped server's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalSummary {
    /// The last complete entry, or zero if there is none.
    pub last: LogId,
    /// Bytes of entries after the checkpoint.
    pub bytes: u64,
    /// The number of segments that recovery reads.
    pub segments: usize,
    /// The size of the torn tail that the next startup truncates, or 0.
    pub torn_bytes: usize,
}

/// Summarizes the journal after the checkpoint at `applied`.
pub(crate) fn summarize(directory: &Path, applied: LogId) -> Result<(JournalSummary, Replay), OpenError> {
    let scan = scan::scan(&OsEnv, directory, (applied.index, 0))?;
    let summary = JournalSummary {
        last: scan.last,
        bytes: scan.bytes,
        segments: scan.segments.len(),
        torn_bytes: scan.torn.as_ref().map_or(0, |torn| torn.until - torn.from),
    };
    Ok((summary, Replay::new(Arc::new(OsEnv), scan.segments, applied.index)))
}

/// The last entry that the journal's mark knows to be durable. `None` without a valid mark.
pub(crate) fn marked_index(directory: &Path) -> Result<Option<u64>, OpenError> {
    let slots = mark::Slots::read(&OsEnv, directory).context("read the mark in", directory)?;
    Ok(slots.mark().map(|mark| mark.durable.index))
}

/// The result of `verify`.
pub(crate) struct JournalScan {
    /// The last complete entry, or zero if there is none.
    pub(crate) last: LogId,
    /// The file, start offset and end offset of a torn tail.
    pub(crate) torn: Option<(PathBuf, usize, usize)>,
    /// Files that the next startup deletes.
    pub(crate) obsolete: Vec<PathBuf>,
    pub(crate) mark: MarkCheck,
    /// `None` for a standalone journal.
    pub(crate) raft_state: Option<RaftState>,
    /// All entries of the scanned segments, including those that the checkpoint covers.
    pub(crate) replay: Replay,
}

/// Scans the journal, including the segments that a cluster node retains for its peers. If the checkpoint
/// `applied` is unknown, scans from the first segment.
pub(crate) fn verify(
    directory: &Path,
    applied: Option<LogId>,
    format: ClusterVersion,
) -> Result<JournalScan, OpenError> {
    let segments = segment::list(&OsEnv, directory).context("list", directory)?;
    let before_first =
        segments.iter().map(|(name, _)| name.first.saturating_sub(1)).min().unwrap_or_default();
    let is_replicated = raft_state::has_cluster_config(&OsEnv, directory).context("list", directory)?;
    let from = match applied {
        Some(applied) if is_replicated => applied.index.min(before_first),
        Some(applied) => applied.index,
        None => before_first,
    };
    let scan = scan::scan(&OsEnv, directory, (from, 0))?;
    scan.ensure_reaches(directory, applied.unwrap_or_default())?;
    let is_replicated = raft_state::has_cluster_config(&OsEnv, directory).context("list", directory)?;
    let mark = mark::check(&OsEnv, directory, (&scan, applied.unwrap_or_default()), (format, is_replicated))?;
    let raft_state = raft_state::verify(&OsEnv, directory, (&scan, applied), mark.mark)?;
    let last = scan.last_after(applied.unwrap_or_default());
    let torn = scan.torn.map(|torn| (torn.path, torn.from, torn.until));
    let obsolete = scan.obsolete.into_iter().chain(scan.headerless.map(|(_, path)| path)).collect();
    let replay = Replay::new(Arc::new(OsEnv), scan.segments, 0);
    Ok(JournalScan { last, torn, obsolete, mark, raft_state, replay })
}
