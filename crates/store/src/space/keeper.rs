//! The keeper looks at the disk when it is told to, from time to time, and more often while there is little room. It deletes the spare
//! file when the disk is about to be full, and makes it again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;

use super::spare;
use crate::DiskCheck;
use crate::StoreEvent;
use crate::env::{Disk, Threads, turn};

/// How often to look while there is plenty of room.
const SELDOM: Duration = Duration::from_secs(5);
/// How often while there is little: so soon is noticed that there is room again.
const OFTEN: Duration = Duration::from_millis(250);

/// The keeper's thread. Dropping it waits for a look that is under way.
#[derive(Debug)]
pub(super) struct Keeper {
    /// Each says how many bytes the store has written so far.
    orders: Option<UnboundedSender<u64>>,
    thread: Option<JoinHandle<()>>,
}

impl Keeper {
    pub(super) fn start(
        (disk, threads): (Arc<dyn Disk>, &Arc<dyn Threads>),
        (root, spare): (&Path, Option<&Path>),
        reserve: u64,
        events: UnboundedSender<StoreEvent>,
    ) -> std::io::Result<(Self, DiskCheck)> {
        let (orders, receiver) = unbounded_channel();
        let mut worker = SpaceWorker {
            disk,
            threads: Arc::clone(threads),
            root: root.to_owned(),
            spare: spare.map(Path::to_owned),
            reserve,
            written: 0,
        };
        let first = worker.look();
        let thread = threads.spawn("bbq-space", Box::pin(worker.run(receiver, events)))?;
        Ok((Self { orders: Some(orders), thread }, first))
    }

    pub(super) fn look(&self, written: u64) {
        if let Some(orders) = &self.orders {
            _ = orders.send(written);
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        self.orders = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

struct SpaceWorker {
    disk: Arc<dyn Disk>,
    threads: Arc<dyn Threads>,
    root: PathBuf,
    /// Where the spare file is; another host has none.
    spare: Option<PathBuf>,
    reserve: u64,
    /// As the latest order says.
    written: u64,
}

impl SpaceWorker {
    async fn run(mut self, mut orders: UnboundedReceiver<u64>, events: UnboundedSender<StoreEvent>) {
        let mut pause = SELDOM;
        loop {
            match timeout(pause, orders.recv()).await {
                Ok(Some(written)) => self.written = written,
                Ok(None) => return,
                Err(_) => {}
            }
            turn(&self.threads).await;
            let look = self.look();
            pause = if look.free < self.reserve.saturating_mul(4) { OFTEN } else { SELDOM };
            _ = events.send(StoreEvent::DiskChecked(look));
        }
    }

    fn look(&mut self) -> DiskCheck {
        let mut free = self.free();
        let mut spare_is_missing = false;
        if let Some(spare) = &self.spare {
            let mut is_there = spare::is_there(spare, self.reserve);
            let change = if spare.exists() && free < self.reserve / 4 {
                spare::remove(spare).map(|()| is_there = false)
            } else if !is_there && free >= self.reserve.saturating_mul(2) {
                spare::make(spare, self.reserve).map(|()| is_there = true)
            } else {
                Ok(())
            };
            // The next look tries again; until then the room is kept free.
            if change.is_ok() {
                free = self.free();
            }
            spare_is_missing = !is_there;
        }
        DiskCheck { free, spare_is_missing, written: self.written }
    }

    /// A file system that can't tell has room, until it refuses.
    fn free(&self) -> u64 {
        self.disk.free_bytes(&self.root).unwrap_or(u64::MAX)
    }
}
