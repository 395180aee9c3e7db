//! A simulated disk: files and a key-value store in memory, with crashes and injected I/O errors.
//!
//! A power cut keeps synced file data and any subset of the sectors written since. A directory entry that
//! changed since the directory's last sync may or may not survive. The key-value store keeps what was
//! persisted plus a prefix of the later transactions.
//!
//! A kill keeps all file data. The key-value store keeps what was flushed plus a prefix of the rest.

mod errors;
mod files;
mod image;
mod inode;
mod rows;
mod spool;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bbq_store::env::RowChange;
use errors::{ErrorInjector, Target};
pub use errors::{ErrorKind, ErrorPlan, FailedOp};
pub use image::{Damage, Image};
use inode::Inode;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

/// The directory of the journal.
pub const JOURNAL: &str = "/journal";
pub const BODIES: &str = "/bodies";

/// How an incarnation ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process is killed.
    Kill,
    /// The power fails.
    PowerCut,
}

/// The type of a disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    Create,
    /// An unlink or a rename.
    Remove,
    SyncDirectory,
    Write,
    SyncData,
    SyncAll,
    Resize,
    Change,
    Flush,
    Persist,
}

/// When to crash.
#[derive(Clone, Copy, Debug)]
pub enum CrashPoint {
    /// After this many operations of any type.
    Any(u64),
    /// After this many operations of one type, and then that many of any type. Targets rare operations, which
    /// would otherwise be drowned out by writes.
    Some(Op, u64, u64),
}

/// A deliberate bug, to show that the simulation catches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// Journal syncs report success and do nothing.
    NoJournalSync,
    /// Journal syncs report success a few operations before they happen.
    LateJournalSync,
    /// Body files are never synced.
    NoBodiesSync,
    /// The state is not persisted before the journal is purged.
    NoPersist,
    /// A transaction is not atomic.
    TornTransaction,
    /// A directory is not synced.
    NoDirectorySync,
    /// A failed journal sync is reported as successful.
    HiddenSync,
    /// A failed journal write is reported as successful.
    HiddenWrite,
}

impl Bug {
    /// The type of operation whose errors this bug hides.
    pub fn hides(self) -> Option<Op> {
        match self {
            Self::HiddenSync => Some(Op::SyncData),
            Self::HiddenWrite => Some(Op::Write),
            Self::NoJournalSync
            | Self::LateJournalSync
            | Self::NoBodiesSync
            | Self::NoPersist
            | Self::TornTransaction
            | Self::NoDirectorySync => None,
        }
    }
}

type Trees = BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>;

#[derive(Debug)]
struct State {
    rng: SmallRng,
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    inodes: BTreeMap<u64, Inode>,
    next: u64,
    rows: Trees,
    persisted: Trees,
    /// The transactions since the last persist. The first `flushed` of them survive a kill.
    log: Vec<Vec<RowChange>>,
    flushed: usize,
    bug: Option<Bug>,
    /// Delayed syncs: the operation count at which each happens, and its inode.
    late_syncs: Vec<(u64, u64)>,
    operations: u64,
    syncs: u64,
    segment_syncs: u64,
    /// The planned crash.
    crash_after: Option<(CrashPoint, Crash)>,
    image: Option<Image>,
    /// Whether a file was created and its directory not yet synced.
    creating_file: bool,
    /// The value of `creating_file` at the crash.
    crashed_creating_file: bool,
    errors: ErrorInjector,
    /// The number of backup file operations until one fails, and the error.
    backup_error: Option<(u64, ErrorKind)>,
    backup_errors: u64,
    trace: u64,
}

/// The simulated disk. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SimDisk(Arc<Mutex<State>>);

impl SimDisk {
    pub fn new(seed: u64, image: Image, bug: Option<Bug>) -> Self {
        let Image { names, durable_names, inodes, rows } = image;
        let state = State {
            rng: SmallRng::seed_from_u64(seed),
            names,
            durable_names,
            next: inodes.last_key_value().map_or(0, |(last, _)| *last),
            inodes,
            persisted: rows.clone(),
            rows,
            log: Vec::new(),
            flushed: 0,
            bug,
            late_syncs: Vec::new(),
            operations: 0,
            syncs: 0,
            segment_syncs: 0,
            crash_after: None,
            image: None,
            creating_file: false,
            crashed_creating_file: false,
            errors: ErrorInjector::default(),
            backup_error: None,
            backup_errors: 0,
            trace: 0,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    fn with<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        f(&mut self.0.lock().unwrap())
    }

    /// How often anything was synced.
    pub fn syncs(&self) -> u64 {
        self.with(|state| state.syncs)
    }

    /// How often entries of the journal were synced.
    pub fn segment_syncs(&self) -> u64 {
        self.with(|state| state.segment_syncs)
    }

    /// Plans a crash. It happens just before the operation that follows `after`.
    pub fn crash_after(&self, after: CrashPoint, crash: Crash) {
        self.with(|state| state.crash_after = Some((after, crash)));
    }

    /// Whether the planned crash has happened.
    pub fn has_crashed(&self) -> bool {
        self.with(|state| state.image.is_some())
    }

    /// Whether it happened between creating a file and syncing its directory.
    pub fn crashed_creating_file(&self) -> bool {
        self.with(|state| state.crashed_creating_file)
    }

    /// Plans an I/O error.
    pub fn inject_error(&self, plan: ErrorPlan) {
        self.with(|state| state.errors.plan(plan));
    }

    /// Plans an I/O error on a backup's temporary file, after `after` operations on such files.
    pub fn inject_backup_error(&self, after: u64, error_kind: ErrorKind) {
        self.with(|state| state.backup_error = Some((after, error_kind)));
    }

    /// The first operation that failed, other than on a backup's temporary file.
    pub fn failed_op(&self) -> Option<FailedOp> {
        self.with(|state| state.errors.first().cloned())
    }

    /// Describes an operation on something that had already failed, if there was one.
    pub fn retried(&self) -> Option<String> {
        self.with(|state| state.errors.retried().cloned())
    }

    /// The number of failed operations on backups' temporary files.
    pub fn backup_errors(&self) -> u64 {
        self.with(|state| state.backup_errors)
    }

    /// The surviving disk contents. Crashes now, unless the planned crash has already happened.
    pub fn end(&self, crash: Crash) -> Image {
        self.with(|state| state.image.take().unwrap_or_else(|| state.crash_image(crash)))
    }

    /// The number of operations so far, and a hash of them.
    pub fn progress(&self) -> (u64, u64) {
        self.with(|state| (state.operations, state.trace))
    }
}

impl State {
    fn inode(&mut self, inode: Inode) -> u64 {
        self.next += 1;
        self.inodes.insert(self.next, inode);
        self.next
    }

    /// Starts a mutating operation: triggers a planned crash or error. On an error, the caller decides how
    /// much of the operation takes effect.
    fn begin(&mut self, kind: Op, detail: u64, target: Target) -> io::Result<()> {
        if self.image.is_none()
            && let Some((CrashPoint::Any(0) | CrashPoint::Some(_, 0, 0), crash)) = self.crash_after
        {
            self.image = Some(self.crash_image(crash));
            self.crashed_creating_file = self.creating_file;
        }
        match &mut self.crash_after {
            Some((CrashPoint::Any(remaining) | CrashPoint::Some(_, 0, remaining), _)) => {
                *remaining = remaining.saturating_sub(1);
            }
            Some((CrashPoint::Some(of, remaining, _), _)) if *of == kind => {
                *remaining = remaining.saturating_sub(1);
            }
            Some((CrashPoint::Some(..), _)) | None => {}
        }
        match kind {
            Op::Create => self.creating_file = true,
            Op::SyncDirectory => self.creating_file = false,
            _ => {}
        }
        self.trace = (self.trace.rotate_left(5) ^ detail).wrapping_mul(0x517c_c1b7_2722_0a95);
        self.trace = self.trace.rotate_left(3) ^ kind as u64;
        self.operations += 1;
        if matches!(kind, Op::SyncDirectory | Op::SyncData | Op::SyncAll | Op::Persist) {
            self.syncs += 1;
        }
        let (due, late_syncs): (Vec<_>, _) =
            std::mem::take(&mut self.late_syncs).into_iter().partition(|(at, _)| *at <= self.operations);
        self.late_syncs = late_syncs;
        for (_, inode) in due {
            self.sync(inode);
        }
        let Some(error_kind) = self.errors.next_error(kind, &target) else { return Ok(()) };
        if !self.is_hidden(kind) {
            let path = self.path(&target);
            self.errors.record(target, FailedOp { kind, path, error_kind });
        }
        Err(error_kind.error())
    }

    /// Whether the planted bug hides errors of this type of operation.
    fn is_hidden(&self, kind: Op) -> bool {
        self.bug.and_then(Bug::hides) == Some(kind)
    }

    /// The result that the caller sees.
    fn visible_result(&self, kind: Op, failed_op: io::Result<()>) -> io::Result<()> {
        if self.is_hidden(kind) { Ok(()) } else { failed_op }
    }

    fn path(&self, target: &Target) -> PathBuf {
        match target {
            Target::File(inode) => {
                let mut names = self.names.iter().filter(|(_, named)| *named == inode);
                names.next().map_or_else(PathBuf::new, |(path, _)| path.clone())
            }
            Target::Directory(path) | Target::Name(path) => path.clone(),
            // The key-value store has no path of its own, so its errors name the journal's directory.
            Target::Rows => Path::new(JOURNAL).join("rows"),
        }
    }

    fn sync(&mut self, inode: u64) {
        if let Some(inode) = self.inodes.get_mut(&inode) {
            inode.sync();
        }
    }
}

fn apply_change(rows: &mut Trees, change: &RowChange) {
    if !rows.contains_key(change.tree) {
        rows.insert(change.tree.to_owned(), BTreeMap::new());
    }
    let Some(tree) = rows.get_mut(change.tree) else { return };
    match &change.value {
        Some(value) => _ = tree.insert(change.key.clone(), value.clone()),
        None => _ = tree.remove(&change.key),
    }
}
