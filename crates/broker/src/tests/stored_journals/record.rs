//! Records the journal of the newest cluster version. Nothing here acts unless `BBQ_RECORD_JOURNAL` is set.
//!
//! `make journal` sets it to an empty directory, and runs the tests in two steps. First each script saves there what
//! its broker has logged. Then the replay test adds the `cases` and the `walks`, and writes the journal.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::LazyLock;

use bbq_types::{ClusterVersion, LogId};
use xxhash_rust::xxh3::xxh3_64;

use super::{History, cases, path_of, walks};

static DIRECTORY: LazyLock<Option<PathBuf>> =
    LazyLock::new(|| std::env::var_os("BBQ_RECORD_JOURNAL").map(PathBuf::from));

thread_local! {
    /// The log of the script that runs on this thread, by index.
    static LOG: RefCell<BTreeMap<u64, Vec<u8>>> = const { RefCell::new(BTreeMap::new()) };
}

/// Notes an entry that a broker appends. It replaces any entries that a kill has lost.
pub(crate) fn note_entry(id: LogId, payload: &[u8]) {
    if DIRECTORY.is_some() {
        LOG.with_borrow_mut(|log| {
            log.retain(|&index, _| index < id.index);
            log.insert(id.index, payload.to_vec());
        });
    }
}

/// Saves the log of the script that has just ended, under the name of its test and `variant`.
pub(crate) fn save_script(variant: &str) {
    let Some(directory) = DIRECTORY.as_deref() else { return };
    let name = format!("{} ({variant})", std::thread::current().name().unwrap_or("script"));
    let history = History::new(name, LOG.take().into_values().collect());
    let bytes = postcard::to_vec(&history).unwrap();
    // A test can run several scripts, so its name is not unique.
    fs::write(directory.join(xxh3_64(&bytes).to_string()), &bytes).unwrap();
}

pub(super) fn write_journal_if_recording() {
    let Some(directory) = DIRECTORY.as_deref() else { return };
    let files = fs::read_dir(directory).unwrap().map(|file| fs::read(file.unwrap().path()).unwrap());
    let mut histories: Vec<History> = files.map(|bytes| postcard::from_bytes(&bytes).unwrap()).collect();
    assert!(
        !histories.is_empty(),
        "no script has saved its log in {}; run `make journal`",
        directory.display()
    );
    histories.sort_by(|a, b| a.name.cmp(&b.name));
    histories.extend(cases::all());
    histories.extend(walks::all());
    let compressed = lz4_flex::block::compress_prepend_size(&postcard::to_vec(&histories).unwrap());

    let path = path_of(ClusterVersion::NEWEST);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    let mut file = File::create_new(&path).unwrap_or_else(|error| {
        panic!(
            "cannot create {}: {error}. A committed journal is frozen; add a cluster version",
            path.display()
        )
    });
    file.write_all(&compressed).unwrap();
}
