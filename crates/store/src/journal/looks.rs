//! Looks at the journal of a stopped server, which change nothing.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::LogId;

use super::{Replay, scan, segment};
use crate::OpenError;
use crate::env::OsEnv;
use crate::error::Context;

/// A summary of the journal in a stopped server's directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JournalSummary {
    /// The last whole entry; zero if there is none.
    pub last: LogId,
    /// Bytes of entries after the checkpoint.
    pub bytes: u64,
    /// Segments that count.
    pub segments: usize,
    /// Bytes of a torn tail that the next start cuts off.
    pub torn_bytes: usize,
}

/// Reads the journal without changing it.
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

/// The result of scanning the whole journal.
pub(crate) struct Survey {
    /// The last whole entry; zero if there is none.
    pub(crate) last: LogId,
    /// A torn tail: the file, where it begins in it, and where it ends.
    pub(crate) torn: Option<(PathBuf, usize, usize)>,
    /// Files that the next start removes.
    pub(crate) useless: Vec<PathBuf>,
    /// All entries, those that the checkpoint holds included, as far as their segments are still there.
    pub(crate) replay: Replay,
}

/// Looks at all of a journal without changing it. Without the entry of the checkpoint, nothing is said about where it begins.
pub(crate) fn survey(directory: &Path, applied: Option<u64>) -> Result<Survey, OpenError> {
    let first =
        segment::list(&OsEnv, directory).context("list", directory)?.first().map(|(name, _)| name.first);
    let applied = applied.or(first.map(|first| first.saturating_sub(1))).unwrap_or_default();
    let scan = scan::scan(&OsEnv, directory, (applied, 0))?;
    let torn = scan.torn.map(|torn| (torn.path, torn.from, torn.until));
    let useless = scan.unused.into_iter().chain(scan.unborn.map(|(_, path)| path)).collect();
    Ok(Survey { last: scan.last, torn, useless, replay: Replay::new(Arc::new(OsEnv), scan.segments, 0) })
}
