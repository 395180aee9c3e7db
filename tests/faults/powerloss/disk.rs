//! An in-memory file system that can lose power. It tracks both the visible and the durable state.
//!
//! Invariant: only synced changes are certain to survive: file data after an fsync of the file, a directory
//! entry after an fsync of the directory. A seeded random generator decides about everything else.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::{OsStr, OsString};

use fuser::Errno;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::fault::{Bug, Call, Fault, FileKind};
use super::file::File;

/// The root directory's inode.
pub const ROOT: u64 = 1;
/// By how many operations [`Bug::PurgedTooEarly`] delays syncs of the state files.
const SYNC_DELAY: u64 = 40;

/// The file system's state.
#[derive(Debug)]
pub struct Disk {
    nodes: HashMap<u64, Node>,
    last_node: u64,
    /// The number of mutating and sync operations so far.
    operations: u64,
    off: bool,
    cut_at: Option<u64>,
    pub faults: Vec<Fault>,
    /// Whether the disk reports next to no free space. Writes still succeed.
    pub is_nearly_full: bool,
    pub bug: Bug,
    /// Delayed syncs: when each is due, its inode, and the last operation that it covers.
    delayed_syncs: Vec<(u64, u64, u64)>,
    pub counters: Counters,
}

/// Operation counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counters {
    pub writes: u64,
    pub syncs: u64,
    pub names: u64,
    pub faults: u64,
    /// Bytes written to sled's log.
    pub state_bytes: usize,
    /// The largest amount of those that was unsynced at any time.
    pub state_at_risk: usize,
}

/// A file or a directory.
#[derive(Clone, Debug)]
pub struct Node {
    pub mode: u16,
    name: OsString,
    pub kind: Kind,
}

#[derive(Clone, Debug)]
pub enum Kind {
    File(File),
    Directory(Directory),
}

type Entries = BTreeMap<OsString, u64>;

/// A directory's visible and durable entries, and the changes between them.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    pub visible: Entries,
    durable: Entries,
    pending: Vec<DirChange>,
}

/// A directory change that is not synced yet.
#[derive(Clone, Debug)]
enum DirChange {
    Add(OsString, u64),
    Remove(OsString),
    Rename(OsString, OsString, u64),
}

impl DirChange {
    fn apply(&self, names: &mut Entries) {
        match self {
            Self::Add(name, node) => _ = names.insert(name.clone(), *node),
            Self::Remove(name) => _ = names.remove(name),
            Self::Rename(from, to, node) => {
                names.remove(from);
                names.insert(to.clone(), *node);
            }
        }
    }
}

impl Directory {
    fn change(&mut self, change: DirChange) {
        change.apply(&mut self.visible);
        self.pending.push(change);
    }

    fn sync(&mut self) {
        self.durable.clone_from(&self.visible);
        self.pending.clear();
    }

    fn after_power_cut(&self, rng: &mut StdRng) -> Entries {
        let mut survivors = self.durable.clone();
        let count = self.pending.len();
        let kind = rng.random_range(0..4);
        let until = if kind == 1 { count } else { rng.random_range(0..=count) };
        for (position, change) in self.pending.iter().enumerate() {
            let survives = match kind {
                0 => false,
                1 | 2 => position < until,
                _ => rng.random(),
            };
            if survives {
                change.apply(&mut survivors);
            }
        }
        survivors
    }
}

impl Default for Disk {
    fn default() -> Self {
        let root = Node { mode: 0o755, name: OsString::new(), kind: Kind::Directory(Directory::default()) };
        Self {
            nodes: HashMap::from([(ROOT, root)]),
            last_node: ROOT,
            operations: 0,
            off: false,
            cut_at: None,
            faults: Vec::new(),
            is_nearly_full: false,
            bug: Bug::None,
            delayed_syncs: Vec::new(),
            counters: Counters::default(),
        }
    }
}

impl Disk {
    /// Cuts the power after this many more operations.
    pub fn cut_after(&mut self, operations: u64) {
        self.cut_at = Some(self.operations + operations);
    }

    /// Cuts the power now.
    pub fn cut(&mut self) {
        self.off = true;
    }

    pub fn is_off(&self) -> bool {
        self.off
    }

    /// A possible state of the disk after a power cut.
    pub fn after_power_cut(&self, rng: &mut StdRng) -> Self {
        let mut survivors = Self { last_node: self.last_node, ..Self::default() };
        survivors.nodes.clear();
        let mut found = HashSet::from([ROOT]);
        let mut open = vec![ROOT];
        while let Some(inode) = open.pop() {
            let Node { mode, name, kind } = &self.nodes[&inode];
            let kind = match kind {
                Kind::File(file) => Kind::File(File::durable(file.after_power_cut(rng))),
                Kind::Directory(directory) => {
                    let names = directory.after_power_cut(rng);
                    // After a partly persisted rename, an inode can have two names. Visit it once.
                    open.extend(names.values().filter(|node| found.insert(**node)));
                    Kind::Directory(Directory { visible: names.clone(), durable: names, pending: Vec::new() })
                }
            };
            survivors.nodes.insert(inode, Node { mode: *mode, name: name.clone(), kind });
        }
        survivors
    }

    pub fn node(&self, inode: u64) -> Result<&Node, Errno> {
        self.nodes.get(&inode).ok_or(Errno::ENOENT)
    }

    pub fn lookup(&self, parent: u64, name: &OsStr) -> Result<u64, Errno> {
        self.directory(parent)?.visible.get(name).copied().ok_or(Errno::ENOENT)
    }

    pub fn directory(&self, inode: u64) -> Result<&Directory, Errno> {
        match &self.node(inode)?.kind {
            Kind::Directory(directory) => Ok(directory),
            Kind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    pub fn file(&self, inode: u64) -> Result<&File, Errno> {
        match &self.node(inode)?.kind {
            Kind::File(file) => Ok(file),
            Kind::Directory(_) => Err(Errno::EISDIR),
        }
    }

    fn directory_mut(&mut self, inode: u64) -> Result<&mut Directory, Errno> {
        match self.nodes.get_mut(&inode).map(|node| &mut node.kind) {
            Some(Kind::Directory(directory)) => Ok(directory),
            Some(Kind::File(_)) => Err(Errno::ENOTDIR),
            None => Err(Errno::ENOENT),
        }
    }

    fn file_mut(&mut self, inode: u64) -> Result<&mut File, Errno> {
        match self.nodes.get_mut(&inode).map(|node| &mut node.kind) {
            Some(Kind::File(file)) => Ok(file),
            Some(Kind::Directory(_)) => Err(Errno::EISDIR),
            None => Err(Errno::ENOENT),
        }
    }

    /// Counts an operation, and applies any power cut or fault that is due. Returns its number.
    fn begin(&mut self, call: Call, inode: u64) -> Result<u64, Errno> {
        let file_kind = match self.node(inode)? {
            Node { kind: Kind::Directory(_), .. } => FileKind::Directory,
            Node { name, .. } => FileKind::of(name),
        };
        self.begin_with(call, file_kind, inode)
    }

    fn begin_with(&mut self, call: Call, file_kind: FileKind, inode: u64) -> Result<u64, Errno> {
        if self.off {
            return Err(Errno::EIO);
        }
        self.operations += 1;
        if self.cut_at.is_some_and(|at| self.operations >= at) {
            self.off = true;
            return Err(Errno::EIO);
        }
        let due = |(at, ..): &mut (u64, u64, u64)| *at <= self.operations;
        for (_, file, until) in self.delayed_syncs.extract_if(.., due).collect::<Vec<_>>() {
            if let Ok(file) = self.file_mut(file) {
                file.sync(until);
            }
        }
        for fault in &mut self.faults {
            if let Some(error) = fault.triggers(call, file_kind) {
                self.counters.faults += 1;
                if call == Call::Sync
                    && let Ok(file) = self.file_mut(inode)
                {
                    file.fail_sync();
                }
                return Err(error);
            }
        }
        Ok(self.operations)
    }

    pub fn write(&mut self, inode: u64, at: usize, bytes: &[u8]) -> Result<(), Errno> {
        let torn = self.cut_at.is_some_and(|at| self.operations + 1 == at);
        let started = self.begin(Call::Write, inode);
        if torn && self.off {
            // The power failed during this write, so any part of it may survive.
            let operation = self.operations;
            self.file_mut(inode)?.write(operation, at, bytes);
        }
        let operation = started?;
        self.counters.writes += 1;
        self.file_mut(inode)?.write(operation, at, bytes);
        if FileKind::of(&self.node(inode)?.name) == FileKind::State {
            let unsynced = self.file_mut(inode)?.unsynced();
            self.counters.state_bytes += bytes.len();
            self.counters.state_at_risk = self.counters.state_at_risk.max(unsynced);
        }
        Ok(())
    }

    pub fn resize(&mut self, inode: u64, size: usize) -> Result<(), Errno> {
        let operation = self.begin(Call::Resize, inode)?;
        self.file_mut(inode)?.resize(operation, size);
        Ok(())
    }

    /// Starts a sync. Returns the last operation that it covers, to be passed to [`Self::synced`].
    pub fn sync(&mut self, inode: u64) -> Result<u64, Errno> {
        let operation = self.begin(Call::Sync, inode)?;
        self.counters.syncs += 1;
        Ok(operation)
    }

    /// Completes a sync.
    pub fn synced(&mut self, inode: u64, operation: u64) -> Result<(), Errno> {
        if self.off {
            return Err(Errno::EIO);
        }
        let file_kind = FileKind::of(&self.node(inode)?.name);
        match (self.bug, file_kind) {
            (Bug::JournalNotSynced, FileKind::Journal) | (Bug::StateNotSynced, FileKind::State) => Ok(()),
            (Bug::PurgedTooEarly, FileKind::State) => {
                self.delayed_syncs.push((self.operations + SYNC_DELAY, inode, operation));
                Ok(())
            }
            _ => match self.nodes.get_mut(&inode).map(|node| &mut node.kind) {
                Some(Kind::File(file)) => {
                    file.sync(operation);
                    Ok(())
                }
                Some(Kind::Directory(directory)) => {
                    directory.sync();
                    Ok(())
                }
                None => Err(Errno::ENOENT),
            },
        }
    }

    fn begin_directory_change(
        &mut self,
        call: Call,
        parent: u64,
        name: &OsStr,
    ) -> Result<&mut Directory, Errno> {
        self.begin_with(call, FileKind::of(name), parent)?;
        self.counters.names += 1;
        self.directory_mut(parent)
    }

    pub fn add(&mut self, parent: u64, name: &OsStr, mode: u16, kind: Kind) -> Result<u64, Errno> {
        let inode = self.last_node + 1;
        let directory = self.begin_directory_change(Call::Create, parent, name)?;
        if directory.visible.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        directory.change(DirChange::Add(name.to_owned(), inode));
        self.nodes.insert(inode, Node { mode, name: name.to_owned(), kind });
        self.last_node = inode;
        Ok(inode)
    }

    pub fn remove(&mut self, parent: u64, name: &OsStr) -> Result<(), Errno> {
        let inode = self.lookup(parent, name)?;
        if matches!(&self.node(inode)?.kind, Kind::Directory(directory) if !directory.visible.is_empty()) {
            return Err(Errno::ENOTEMPTY);
        }
        let sync_now = self.bug == Bug::PurgedTooEarly;
        let directory = self.begin_directory_change(Call::Remove, parent, name)?;
        directory.change(DirChange::Remove(name.to_owned()));
        if sync_now {
            directory.sync();
        }
        Ok(())
    }

    pub fn rename(&mut self, parent: u64, from: &OsStr, to: &OsStr) -> Result<(), Errno> {
        let inode = self.lookup(parent, from)?;
        let directory = self.begin_directory_change(Call::Rename, parent, to)?;
        directory.change(DirChange::Rename(from.to_owned(), to.to_owned(), inode));
        if let Some(node) = self.nodes.get_mut(&inode) {
            node.name = to.to_owned();
        }
        Ok(())
    }

    /// Renames into another directory. That must be atomic, so it makes both directories durable at once.
    pub fn move_between(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Result<(), Errno> {
        let inode = self.lookup(from.0, from.1)?;
        let target = self.begin_directory_change(Call::Rename, to.0, to.1)?;
        target.change(DirChange::Add(to.1.to_owned(), inode));
        target.sync();
        let source = self.directory_mut(from.0)?;
        source.change(DirChange::Remove(from.1.to_owned()));
        source.sync();
        if let Some(node) = self.nodes.get_mut(&inode) {
            node.name = to.1.to_owned();
        }
        Ok(())
    }

    pub fn chmod(&mut self, inode: u64, mode: u16) -> Result<(), Errno> {
        self.nodes.get_mut(&inode).ok_or(Errno::ENOENT)?.mode = mode;
        Ok(())
    }
}
