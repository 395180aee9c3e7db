//! The scrub: a thread that slowly rereads the data directory, to find damage before a delivery, a follower
//! or a restart needs the data. It never writes. It evicts each file from the page cache before reading it.
//! The exception is sled's files, which it reads through sled: damage that a cache hides is left to the next start.
//!
//! Invariant: it reports only damage, because a false alarm makes a cluster node give up its data. The
//! other threads delete, recycle and rewrite files meanwhile, so each check says why that cannot mislead it.

pub(crate) mod pacer;
mod small_files;
mod state;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::mpsc::UnboundedSender;

use self::pacer::{Pacer, ScrubError};
use self::small_files::SmallFiles;
use crate::error::catch_panic;
use crate::event::StoreEvent;
use crate::journal;
use crate::journal::progress::Progress;
use crate::state::shared::SharedStateDb;

/// The delay before the first pass, which leaves the disk to the clients that reconnect after a start.
const START_DELAY: Duration = Duration::from_secs(5);

/// The handle to the scrub thread. Dropping it stops and joins the thread.
#[derive(Debug)]
pub(crate) struct ScrubThread {
    stop: Option<mpsc::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl ScrubThread {
    pub(crate) fn start(
        mut scrubber: Scrubber,
        bytes_per_second: u64,
        events: UnboundedSender<StoreEvent>,
    ) -> io::Result<Self> {
        let (mut pacer, stop) = Pacer::new(bytes_per_second, events);
        let thread = std::thread::Builder::new().name("bbq-scrub".to_owned()).spawn(move || {
            let mut rest = START_DELAY;
            while pacer.sleep(rest).and_then(|()| scrubber.pass(&mut pacer)).is_ok() {
                rest = pacer.take_rest();
            }
        })?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for ScrubThread {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

/// The checks, and what they remember between passes.
pub(crate) struct Scrubber {
    shared: Arc<SharedStateDb>,
    journal: PathBuf,
    progress: Progress,
    small_files: SmallFiles,
}

/// One of the checks of a pass. It ends at its first finding.
type Check = fn(&mut Scrubber, &mut Pacer) -> Result<(), ScrubError>;

impl Scrubber {
    /// The store in the data directory `root` must have just been opened.
    pub(crate) fn new(root: &Path, shared: Arc<SharedStateDb>, progress: Progress) -> Self {
        let journal = root.join("journal");
        let small_files = SmallFiles::new(root, &journal);
        Self { shared, journal, progress, small_files }
    }

    /// Runs each check once and reports its finding. Fails only with `ScrubError::Stopped`.
    pub(crate) fn pass(&mut self, pacer: &mut Pacer) -> Result<(), ScrubError> {
        let checks: [Check; 4] = [
            |scrubber, pacer| pacer.confirm(|| scrubber.small_files.verify()),
            Self::verify_journal,
            |scrubber, pacer| state::verify_blob_files(&scrubber.shared, pacer),
            |scrubber, pacer| state::verify_rows(&scrubber.shared, pacer),
        ];
        let mut is_intact = true;
        for check in checks {
            let result = check(self, pacer);
            is_intact &= result.is_ok();
            match result {
                // After a failed write the files may lack what was written. The owner has been told why.
                _ if self.progress.has_failed() => return Err(ScrubError::Stopped),
                Ok(()) => {}
                Err(ScrubError::Damaged(error)) => _ = pacer.events.send(StoreEvent::Damaged { error }),
                Err(ScrubError::BadValue(error)) => _ = pacer.events.send(StoreEvent::BadValue { error }),
                Err(ScrubError::Failed(error)) => tracing::warn!("the scrub skips some files: {error}"),
                Err(ScrubError::Stopped) => return Err(ScrubError::Stopped),
            }
        }
        let bytes = std::mem::take(&mut pacer.step_bytes);
        _ = pacer.events.send(StoreEvent::Scrubbed { bytes, is_pass_complete: is_intact });
        Ok(())
    }

    fn verify_journal(&mut self, pacer: &mut Pacer) -> Result<(), ScrubError> {
        let checkpoint_index = || catch_panic(|| Ok(self.shared.get()?.applied()?.0.index));
        journal::scrub::scrub(&self.journal, &self.progress, checkpoint_index, pacer)
    }
}
