//! Opening a store: its directory in order, the state of the latest checkpoint, and the journal after it.
//!
//! It decides in which order files are opened and looked at. It never applies an entry: the caller does.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::checkpoint::{Checkpointer, SegmentRecycler};
use super::current::Current;
use super::env::{Disk, Env, OsEnv};
use super::error::Context;
use super::growth::Growth;
use super::overlay::Overlay;
use super::snapshot::Recovered;
use super::state::State;
use super::{
    Journal, OpenError, Replay, Snapshot, Store, StoreEvent, StoreOptions, compaction, directory, guard,
    journal, recovery, space,
};

/// A store as opening found it.
#[derive(Debug)]
pub struct Opened {
    pub journal: Journal,
    pub store: Store,
    /// The state of the latest checkpoint.
    pub snapshot: Snapshot,
    /// The entries after it. Apply all of them, and hand their changes to `Store::apply`, before the first new entry.
    pub replay: Replay,
    /// Events from the store's threads, from now on.
    pub events: UnboundedReceiver<StoreEvent>,
}

/// Opens a data directory, or makes it if there is none. Blocking.
///
/// # Errors
/// See `OpenError`: each says what the operator can do.
pub fn open(path: &Path, options: &StoreOptions) -> Result<Opened, OpenError> {
    open_with_disk(Arc::new(OsEnv), path, options)
}

/// Opens it through a disk of somebody else's, which may refuse what this machine would not.
pub fn open_with_disk(disk: Arc<dyn Disk>, path: &Path, options: &StoreOptions) -> Result<Opened, OpenError> {
    options.validate()?;
    let directory = directory::Directory::open(Arc::clone(&disk), path, options.sled_segment_bytes)?;
    let journal = directory.journal();
    let (state, compacted) = compaction::at_start(State::open(directory, options)?, options)?;
    let mut opened = open_state(state, (disk, journal), options)?;
    opened.store.compacted = compacted;
    Ok(opened)
}

/// Makes a data directory, if there is none yet, and looks whether this process may use it. Blocking.
pub fn init_directory(path: &Path, options: &StoreOptions) -> Result<(), OpenError> {
    options.validate()?;
    directory::Directory::open(Arc::new(OsEnv), path, options.sled_segment_bytes).map(drop)
}

/// Whether a data directory has the state of a cluster. Blocking.
#[must_use]
pub fn has_cluster_config(path: &Path) -> bool {
    journal::charter::is_there(&OsEnv, &path.join("journal")).unwrap_or(false)
}

/// Opens a store on another host. Blocking as far as that blocks.
pub fn open_with_env(host: &Env, options: &StoreOptions) -> Result<Opened, OpenError> {
    options.validate()?;
    open_state(State::on(host)?, (Arc::clone(&host.disk), host.journal.clone()), options)
}

fn open_state(
    state: State,
    (disk, journal): (Arc<dyn Disk>, PathBuf),
    options: &StoreOptions,
) -> Result<Opened, OpenError> {
    let state = Arc::new(state);
    let recovered = guard::guarded(|| recovery::recover(&state)).map_err(|error| state.unreadable(&error))?;
    let (Recovered { snapshot, cold }, sweeps) = recovered;
    let current = Arc::new(Current::new(Arc::clone(&state)));
    let (sender, events) = unbounded_channel();
    let machine = (&disk, &current.threads);
    let found = journal::open(machine, &journal, options, snapshot.applied, sender.clone())?;
    let journal::OpenedJournal { journal: log, replay, bytes } = found;
    let progress = log.progress.clone();
    let path = state.path().to_owned();
    let root = state.directory().map(|directory| directory.root().to_owned());
    if let Some(root) = &root {
        directory::upgrade(&*disk, root)?;
    }
    // Another host has no spare file: nobody else fills its disk.
    let spare = root.as_ref().map(|root| root.join(space::SPARE));
    let places = (root.as_deref().unwrap_or(&journal), spare.as_deref());
    let space = space::Space::open((Arc::clone(&disk), &current.threads), places, options, sender.clone())
        .context("start the thread that looks at", &path)?;
    let recycler = SegmentRecycler::new(disk, journal, &log);
    let checkpointer =
        Checkpointer::start(state, &current, recycler, (sweeps, options), progress.clone(), sender)
            .context("start the checkpoint thread for", &path)?;
    let store = Store {
        progress,
        checkpointer,
        space,
        current,
        compacted: None,
        options: options.clone(),
        active: Overlay::default(),
        frozen: None,
        going_back: 0,
        cold,
        ordered: None,
        growth: Growth::of(bytes),
    };
    Ok(Opened { journal: log, store, snapshot, replay, events })
}
