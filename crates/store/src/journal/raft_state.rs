//! The persistent Raft state that is not in the log: the vote and the cluster configuration, each in a
//! [`MirroredFile`]. `verify` checks that they agree with the journal, the checkpoint and the durable mark.
//!
//! Invariant: the mark and the vote are created before the configuration, whose presence makes the journal a
//! Raft log. So in a Raft log, no crash can explain that one of them is missing.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bbq_types::LogId;
use bytes::Bytes;
use tokio::sync::mpsc::WeakUnboundedSender;

use super::mark::{MARK_FILE, Mark, MarkFile, MarkUpdate};
use super::scan::Scan;
use super::segment;
use super::writer::WriterCommand;
use crate::encoding::Input;
use crate::env::disk::Disk;
use crate::error::{Context, OpenError};
use crate::mirrored::{BadCopy, MirroredFile};

const VOTE_FILE: &str = "vote";
pub(crate) const CONFIG_FILE: &str = "config";

/// Whether `path` is the mark, or a copy of the vote or of the cluster configuration.
pub(crate) fn is_raft_state_file(path: &Path) -> bool {
    path.ends_with(MARK_FILE) || is_copy_of(VOTE_FILE, path) || is_copy_of(CONFIG_FILE, path)
}

fn is_copy_of(name: &str, path: &Path) -> bool {
    MirroredFile::copies(Path::new(name)).iter().any(|copy| path.ends_with(copy))
}

/// Whether a cluster configuration exists, which means that this node belongs to a cluster.
pub(crate) fn has_cluster_config(disk: &dyn Disk, directory: &Path) -> io::Result<bool> {
    Ok(disk.list(directory)?.iter().any(|file| is_copy_of(CONFIG_FILE, file)))
}

/// Sends updates of the mark to the journal thread, if there is one. Does not keep that thread running.
#[derive(Clone, Debug, Default)]
pub(super) struct MarkSender(pub(super) Option<WeakUnboundedSender<WriterCommand>>);

impl MarkSender {
    fn send(&self, update: MarkUpdate) {
        if let Some(commands) = self.0.as_ref().and_then(WeakUnboundedSender::upgrade) {
            _ = commands.send(WriterCommand::Mark(update));
        }
    }
}

fn to_io_error(error: OpenError) -> io::Error {
    let kind = match &error {
        OpenError::Io { error, .. } => error.kind(),
        _ => io::ErrorKind::InvalidData,
    };
    io::Error::new(kind, error)
}

/// Raft's `currentTerm` and `votedFor`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    pub term: u64,
    /// The node voted for in `term`, or 0 for none.
    pub node: u64,
}

impl Vote {
    /// ```text
    /// | term u64 | node u64 |
    /// ```
    fn encode(self) -> Vec<u8> {
        [self.term, self.node].map(u64::to_be_bytes).concat()
    }

    fn decode(bytes: &[u8], directory: &Path) -> Result<Self, OpenError> {
        let mut input = Input::new(bytes);
        match (input.u64(), input.u64()) {
            (Ok(term), Ok(node)) if input.is_empty() => Ok(Self { term, node }),
            _ => Err(damage(directory, VOTE_FILE, "it does not hold a vote".to_owned())),
        }
    }
}

/// The files `journal/vote-0` and `journal/vote-1`.
#[derive(Debug)]
pub struct VoteFile {
    file: MirroredFile,
    latest: Vote,
    mark: MarkSender,
}

impl VoteFile {
    pub(super) fn open(disk: &Arc<dyn Disk>, directory: &Path, mark: MarkSender) -> io::Result<Self> {
        let opened = MirroredFile::open_on(Arc::clone(disk), &directory.join(VOTE_FILE));
        let (mut file, stored) = opened.map_err(to_io_error)?;
        let latest = match stored {
            Some(bytes) => Vote::decode(&bytes, directory).map_err(to_io_error)?,
            // Create the files now, so that saving a vote works on a full disk.
            None => file.write(&Vote::default().encode()).map(|()| Vote::default())?,
        };
        mark.send(MarkUpdate::VoteWritten(file.write_counter()));
        Ok(Self { file, latest, mark })
    }

    /// The last saved vote, or zeros if there is none.
    #[must_use]
    pub fn latest(&self) -> Vote {
        self.latest
    }

    /// Saves a vote durably. No message that depends on it may be sent before this returns, and no entry of
    /// its term may be appended. Blocking.
    ///
    /// # Errors
    /// An I/O error is fatal: the node must stop.
    pub fn save(&mut self, vote: Vote) -> io::Result<()> {
        if vote != self.latest {
            self.file.write(&vote.encode())?;
            self.latest = vote;
            self.mark.send(MarkUpdate::VoteWritten(self.file.write_counter()));
        }
        Ok(())
    }
}

/// The files `journal/config-0` and `journal/config-1`, which hold the encoded cluster configuration. It is
/// opaque to the store.
#[derive(Debug)]
pub struct ClusterConfigFile {
    file: MirroredFile,
    disk: Arc<dyn Disk>,
    directory: PathBuf,
    mark: MarkSender,
}

impl ClusterConfigFile {
    pub(super) fn open(
        disk: &Arc<dyn Disk>,
        directory: &Path,
        mark: MarkSender,
    ) -> io::Result<(Self, Option<Bytes>)> {
        let opened = MirroredFile::open_on(Arc::clone(disk), &directory.join(CONFIG_FILE));
        let (file, stored) = opened.map_err(to_io_error)?;
        if stored.is_some() {
            mark.send(MarkUpdate::ConfigWritten(file.write_counter()));
        }
        Ok((Self { file, disk: Arc::clone(disk), directory: directory.to_owned(), mark }, stored))
    }

    /// Durably replaces the configuration. The first call turns a standalone journal into a Raft log, also
    /// while it is open. Blocking.
    ///
    /// # Errors
    /// An I/O error is fatal: the node must stop.
    pub fn write(&mut self, config: &[u8]) -> io::Result<()> {
        if self.file.write_counter() == 0 {
            VoteFile::open(&self.disk, &self.directory, MarkSender::default())?;
        }
        self.file.write(config)?;
        self.mark.send(MarkUpdate::ConfigWritten(self.file.write_counter()));
        Ok(())
    }
}

/// Completes a staged journal with the cluster configuration, a mark and a vote. The vote is the current
/// journal's, unless that is damaged, missing or older than the snapshot.
pub(crate) fn init_raft_state(
    disk: &Arc<dyn Disk>,
    (current_directory, staged_directory): (&Path, &Path),
    cluster_config: &[u8],
) -> Result<(), OpenError> {
    let segments = segment::list(&**disk, staged_directory).context("list", staged_directory)?;
    let header = segments.first().map_or(Ok(None), |(_, path)| segment::SegmentHeader::read(&**disk, path));
    let header = header.and_then(|header| header.ok_or_else(|| io::Error::other("no snapshot is staged")));
    let header = header.context("read", staged_directory)?;
    let applied = LogId { term: header.prev_term, index: header.name.first - 1 };
    let current = MirroredFile::inspect_on(&**disk, &current_directory.join(VOTE_FILE))
        .and_then(|found| found.value.map(|bytes| Vote::decode(&bytes, current_directory)).transpose());
    let current = current.or_else(|error| if error.is_damage() { Ok(None) } else { Err(error) })?;
    let vote = current.filter(|vote| vote.term >= applied.term);
    let write = || {
        ClusterConfigFile::open(disk, staged_directory, MarkSender::default())?.0.write(cluster_config)?;
        let mut vote_file = VoteFile::open(disk, staged_directory, MarkSender::default())?;
        vote_file.save(vote.unwrap_or(Vote { term: applied.term, node: 0 }))?;
        let mark = Mark {
            durable: applied,
            commit_index: applied.index,
            checkpoint_index: applied.index,
            vote_writes: vote_file.file.write_counter(),
            config_writes: 1,
            ..Mark::default()
        };
        MarkFile::open(&**disk, staged_directory, mark).map(drop)
    };
    write().context("write", staged_directory)
}

/// The result of `verify` for the directory of a Raft log.
#[derive(Debug, Default)]
pub(crate) struct RaftState {
    pub(crate) bad_copies: Vec<BadCopy>,
    /// The encoded cluster configuration.
    pub(crate) config: Option<Bytes>,
}

fn damage(directory: &Path, name: &str, reason: String) -> OpenError {
    let [file, _] = MirroredFile::copies(&directory.join(name));
    OpenError::Corrupt { file, offset: 0, reason }
}

/// Checks that the vote, the configuration, the `claimed` mark, the scanned journal and the checkpoint at `applied`
/// (`None` if unknown) agree. Returns `None` for a standalone journal. Changes nothing.
pub(super) fn verify(
    disk: &dyn Disk,
    directory: &Path,
    (scan, applied): (&Scan, Option<LogId>),
    claimed: Mark,
) -> Result<Option<RaftState>, OpenError> {
    let is_raft_file = |file: &PathBuf| is_copy_of(VOTE_FILE, file) || is_copy_of(CONFIG_FILE, file);
    if claimed.config_writes == 0
        && !disk.list(directory).context("list", directory)?.iter().any(is_raft_file)
    {
        return Ok(None);
    }
    let config = MirroredFile::inspect_on(disk, &directory.join(CONFIG_FILE))?;
    let stored_vote = MirroredFile::inspect_on(disk, &directory.join(VOTE_FILE))?;
    let vote = stored_vote.value.map(|bytes| Vote::decode(&bytes, directory)).transpose()?;
    let fail = |name, reason: &str| Err(damage(directory, name, reason.to_owned()));
    if config.value.is_none() {
        // The journal is standalone, unless the files were deleted.
        let had_config = claimed.config_writes > 0 || vote.is_some_and(|vote| vote.term > 0);
        return if had_config { fail(CONFIG_FILE, "both copies are missing") } else { Ok(None) };
    }
    let Some(vote) = vote else { return fail(VOTE_FILE, "both copies are missing") };
    for (name, found, claimed) in [
        (CONFIG_FILE, config.write_counter, claimed.config_writes),
        (VOTE_FILE, stored_vote.write_counter, claimed.vote_writes),
    ] {
        if found < claimed {
            // Older copies have replaced the files.
            return fail(
                name,
                &format!("its newest valid copy is of write {found}, but {claimed} were made"),
            );
        }
    }
    let last = scan.last_after(applied.unwrap_or_default());
    // A standalone server that has just become a cluster has entries, but has never voted.
    if (1..last.term).contains(&vote.term) {
        return fail(VOTE_FILE, &format!("its term {} is older than the journal's entry {last}", vote.term));
    }
    if let Some(applied) = applied.filter(|applied| applied.index < claimed.checkpoint_index) {
        // The state database was replaced by an older copy, or has lost its end.
        let reason = format!(
            "the checkpoint ends at entry {}, but one at entry {} had been completed",
            applied.index, claimed.checkpoint_index
        );
        return Err(OpenError::State { directory: directory.with_file_name("state"), reason });
    }
    // Without the segment that a truncation started, the entries that it removed would be back.
    if scan.generation() < claimed.generation || applied.is_some_and(|applied| last.term < applied.term) {
        let reason = "the newest segment is missing".to_owned();
        return Err(OpenError::Corrupt { file: directory.to_owned(), offset: 0, reason });
    }
    let bad_copies = config.bad_copy.into_iter().chain(stored_vote.bad_copy).collect();
    Ok(Some(RaftState { bad_copies, config: config.value }))
}
