//! Offline verification of a data directory (`bbq check`). Reads everything and reports each problem with its
//! file, location and remedy.
//!
//! Takes the directory lock and leaves the journal unchanged. Opening sled does modify its files (it writes a
//! snapshot and truncates what it considers a torn tail), so check a copy to preserve evidence of corruption.

mod report;
mod rows;

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bbq_types::{ClusterVersion, LogId};

use self::report::{ADVICE_AUTOMATIC, ADVICE_BAD_INDEX, CheckProgress, advice_unless_files_are_cut};
pub use self::report::{Finding, Findings, Report};
use crate::directory::{self, Directory};
use crate::env::disk::OsEnv;
use crate::error::{Context, OpenError, ReadError, catch_panic};
use crate::format::check_format_version;
use crate::journal;
use crate::journal::free::is_free_segment;
use crate::journal::inspect::JournalScan;
use crate::journal::raft_state::{RaftState, is_raft_state_file};
use crate::journal::replay::ReplayEntry;
use crate::journal::saved_tails::{TORN_PREFIX, TRUNCATED_PREFIX};
use crate::options::StoreOptions;
use crate::state::snapshot::Snapshot;
use crate::state::{StateDb, recovery};

/// The reason why `path` is not a data directory, if there is one.
pub(crate) fn data_directory_problem(path: &Path) -> Option<&'static str> {
    // FORMAT is written before any data.
    if path.join("FORMAT").is_file() || directory::has_lost_format(path) {
        None
    } else if path.is_dir() {
        Some("is not a data directory (it has no FORMAT file)")
    } else if path.exists() {
        Some("is not a directory")
    } else {
        Some("does not exist")
    }
}

/// Verifies a data directory that no server has open. Calls `progress` with the bytes read and the estimated
/// total. Blocking.
///
/// # Errors
/// Fails if the directory is locked, is not a data directory, has an unsupported format, or on an I/O error.
/// Corruption is not an error; it is listed in the report.
pub fn check(path: &Path, progress: impl FnMut(u64, u64)) -> Result<Report, OpenError> {
    check_and_replay(path, progress, |_, _| None)
}

/// Applies entries to a checkpoint in memory. Returns the first that fails, and why.
pub type Replayer = fn(Snapshot, &mut dyn Iterator<Item = ReplayEntry>) -> Option<(LogId, String)>;

/// Like [`check`], and also has `replayer` apply the journal, if the checkpoint is intact. That takes as much
/// memory as a start does.
///
/// # Errors
/// As for [`check`].
pub fn check_and_replay(
    path: &Path,
    mut progress: impl FnMut(u64, u64),
    replayer: Replayer,
) -> Result<Report, OpenError> {
    if let Some(problem) = data_directory_problem(path) {
        return Err(OpenError::NotADataDirectory { path: path.to_owned(), problem });
    }
    // A later format may have other subdirectories.
    check_format_version(path)?;
    let mut report = Report::default();
    for subdirectory in ["journal", "state"] {
        // A crash during a compaction or an installation can leave it under another name. Opening recovers it.
        let exists = directory::effective_path(path, subdirectory).is_dir()
            || subdirectory == "state" && directory::is_mid_swap(path);
        if !exists {
            report.add_damage(&path.join(subdirectory), "the directory".to_owned(), "it is missing");
        }
    }
    if report.damage.count > 0 {
        return Ok(report);
    }
    // A check reads every row once, so it gains nothing from a larger cache.
    let options = StoreOptions { sled_cache_bytes: 4 << 20, ..StoreOptions::default() };
    let directory = match Directory::open(Arc::new(OsEnv), path, options.sled_segment_bytes) {
        Ok(directory) => directory,
        Err(error) => return report.record_error(error).map(|()| report),
    };
    let journal = directory.journal();
    let format = directory.format.version;
    let total_bytes =
        directory_size(&directory.state())? + directory_size(&directory.blobs())? + directory_size(&journal)?;
    let mut progress = CheckProgress { read_bytes: 0, total_bytes, callback: &mut progress };
    // Keeps the directory locked until the journal has been checked too.
    let state = match StateDb::open(directory, &options) {
        Ok(state) => Some(state),
        Err(error) => {
            // The journal can still be checked without the state database.
            report.record_error(error)?;
            None
        }
    };
    let mut applied = None;
    if let Some(state) = &state {
        let file = state.path().join("db");
        let result = catch_panic(|| {
            rows::check(state, &file, &mut report, &mut progress)?;
            report.config_index = state.config_index()?;
            check_blob_files(state, &mut report)
        });
        match result {
            Ok(()) => applied = Some(report.applied),
            Err(ReadError::State(reason) | ReadError::Damaged(reason)) => {
                report.add_damage(&file, "the trees".to_owned(), reason);
            }
            Err(error @ (ReadError::Corrupt { .. } | ReadError::BlobFile { .. })) => {
                report.add_damage(&file, "the trees".to_owned(), error.to_string());
            }
        }
    }
    let snapshot = state.as_ref().and_then(|state| load_checkpoint(state, &mut report));
    check_journal(
        (&journal, format),
        applied,
        snapshot.map(|snapshot| (snapshot, replayer)),
        &mut report,
        &mut progress,
    )?;
    // The total was an estimate, so move the progress to its end.
    progress.add(u64::MAX / 2);
    Ok(report)
}

/// Loads the checkpoint as a start does. That finds rows that are intact but contradict each other, such as a lease
/// without its message.
fn load_checkpoint(state: &StateDb, report: &mut Report) -> Option<Snapshot> {
    if report.damage.count > 0 {
        // Loading or replaying would only report consequences of that damage.
        return None;
    }
    let file = state.path().join("db");
    catch_panic(|| recovery::load_snapshot(state))
        .map_err(|error| report.add_damage(&file, "the checkpoint".to_owned(), error.to_string()))
        .ok()
}

/// Verifies the index of each blob file. The values were verified along with their rows.
fn check_blob_files(state: &StateDb, report: &mut Report) -> Result<(), ReadError> {
    let newest = state.last_blob_file()?;
    let advice = advice_unless_files_are_cut(state, ADVICE_BAD_INDEX);
    for number in state.blobs.list()?.into_iter().filter(|&number| number <= newest) {
        match state.blobs.read_index(number) {
            Err(ReadError::BlobFile { file, reason, .. }) => {
                let location = "the index".to_owned();
                report.add(Finding { file, location, problem: reason.to_owned(), advice });
            }
            result => _ = result?,
        }
    }
    // If there is damage already, the chunk check has reported any missing files.
    if report.damage.count == 0 {
        state.blobs.verify_complete(&state.meta)?;
        state.blobs.verify_lengths(&state.meta)?;
    }
    Ok(())
}

/// Like [`check`] for an open state database, without its journal and the indexes of its blob files.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn check_rows(state: &StateDb) -> Result<Report, ReadError> {
    let mut report = Report::default();
    let mut progress = CheckProgress { read_bytes: 0, total_bytes: 0, callback: &mut |_, _| {} };
    rows::check(state, &state.path().join("db"), &mut report, &mut progress)?;
    load_checkpoint(state, &mut report);
    Ok(report)
}

/// The total size of the files in `directory`.
fn directory_size(directory: &Path) -> Result<u64, OpenError> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory).context("list", directory)? {
        bytes += entry.and_then(|entry| entry.metadata()).context("list", directory)?.len();
    }
    Ok(bytes)
}

const ADVICE_TORN: &str =
    "harmless after a power loss or crash, because the write was never confirmed; otherwise check the disk";
/// The remedy for a journal entry that cannot be applied.
pub const ADVICE_BAD_ENTRY: &str = "this is a bug in BBQ, so please report it. `bbq salvage DIR FILE` saves the \
    state before that entry as a backup";
const ADVICE_REMOVE: &str = "remove it if you don't need it for diagnosis";

/// Verifies that the journal's segments are contiguous, that every record decodes, and that it covers the
/// checkpoint at `applied` (`None` if the state database is unreadable).
fn check_journal(
    (directory, format): (&Path, ClusterVersion),
    applied: Option<LogId>,
    checkpoint: Option<(Snapshot, Replayer)>,
    report: &mut Report,
    progress: &mut CheckProgress<'_>,
) -> Result<(), OpenError> {
    check_other_files(directory, report)?;
    let scan = match journal::inspect::verify(directory, applied, format) {
        Ok(scan) => scan,
        Err(error) => return report.record_error(error),
    };
    let JournalScan { last, torn, obsolete, mark, raft_state, replay } = scan;
    report.last = last;
    // A broken record below the durable mark is not a torn write, and is reported as damage.
    if mark.lost_tail.is_none()
        && let Some((file, from, until)) = torn
    {
        // A crash has interrupted the last write.
        let problem = format!("torn write: {} bytes after the last complete entry", until - from);
        report.add_leftover(&file, format!("byte {from}"), problem, ADVICE_TORN);
    }
    for file in obsolete {
        report.add_leftover(
            &file,
            "the file".to_owned(),
            "obsolete segment that recovery does not read",
            ADVICE_AUTOMATIC,
        );
    }
    // Only the journal of a cluster node has Raft state.
    let RaftState { bad_copies, config } = raft_state.unwrap_or_default();
    report.cluster_config = config;
    for copy in bad_copies.iter().chain(&mark.bad_slot) {
        report.add_bad_copy(copy);
    }
    if let Some(damage) = mark.lost_tail {
        report.record_error(damage)?;
    }
    let mut unreadable = None;
    let mut entries = replay
        .map_while(|entry| entry.map_err(|error| unreadable = Some(error)).ok())
        .fuse()
        .inspect(|_| report.entries += 1);
    let failed = checkpoint.and_then(|(snapshot, replayer)| {
        let applied = snapshot.applied.index;
        replayer(snapshot, &mut entries.by_ref().filter(|entry| entry.id.index > applied))
    });
    // Decode the remaining entries too, if the replay was skipped or has stopped early.
    entries.for_each(drop);
    if let Some((id, reason)) = failed {
        let problem = format!("it cannot be applied, so the server cannot start ({reason})");
        let location = format!("entry {}", id.index);
        report.add(Finding { file: directory.to_owned(), location, problem, advice: ADVICE_BAD_ENTRY });
    }
    if let Some(error) = unreadable {
        return report.record_error(error);
    }
    progress.add(crate::check::directory_size(directory)?);
    Ok(())
}

/// Reports saved torn tails and unknown files in the journal directory.
fn check_other_files(directory: &Path, report: &mut Report) -> Result<(), OpenError> {
    for entry in fs::read_dir(directory).context("list", directory)? {
        let path = entry.context("list", directory)?.path();
        let name = path.file_name().map_or_default(|name| name.to_string_lossy().into_owned());
        if name.starts_with(TRUNCATED_PREFIX) {
            report.add_leftover(
                &path,
                "the file".to_owned(),
                "entries that a new leader replaced",
                ADVICE_REMOVE,
            );
        } else if name.starts_with(TORN_PREFIX) {
            report.add_leftover(
                &path,
                "the file".to_owned(),
                "a torn tail saved by an earlier start",
                ADVICE_REMOVE,
            );
        } else if path.extension().is_none_or(|extension| extension != "seg")
            && !is_free_segment(&path)
            && !is_raft_state_file(&path)
        {
            report.add_leftover(&path, "the file".to_owned(), "not a journal file", ADVICE_REMOVE);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vote_and_cluster_config_files_are_not_reported_as_leftovers() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["vote-0", "config-1", "mark", "0000000000000001.seg", "1.free", "notes.txt"] {
            fs::write(directory.path().join(name), "").unwrap();
        }
        let mut report = Report::default();
        check_other_files(directory.path(), &mut report).unwrap();
        let files: Vec<_> = report.leftovers.items.iter().filter_map(|it| it.file.file_name()).collect();
        assert_eq!(files, ["notes.txt"]);
    }
}
