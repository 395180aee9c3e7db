//! Checkpoints: a background thread flushes a frozen memtable to the state database.
//!
//! 1. New live messages are packed into chunks (runs of messages stored as one value), which are written
//!    ahead of the sled transaction of step 3. So are new pages.
//! 2. The thread waits until the checkpoint's last entry is durable and committed.
//! 3. One sled transaction commits everything else, including the applied index, and is fsynced. If there are
//!    too many rows, it commits a redo log of them; see `crate::state::commit`.
//! 4. Only then are the journal segments that the checkpoint covers recycled.

mod blob_gc;
mod chunk_compactor;
mod page_bodies;
mod plan;
pub(crate) mod request;
pub(crate) mod worker;

use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::sync::mpsc::{UnboundedSender, WeakUnboundedSender, unbounded_channel};

use self::request::{CheckpointInput, CheckpointRequest};
use self::worker::{CheckpointWorker, SegmentRecycler};
use crate::backup::BackupRequest;
use crate::event::StoreEvent;
use crate::journal::progress::Progress;
use crate::options::StoreOptions;
use crate::state::StateDb;
use crate::state::shared::SharedStateDb;
use crate::state::sweep::Sweep;

/// Handle to the checkpoint thread. Dropping it waits for a running checkpoint to finish.
#[derive(Debug)]
pub(crate) struct Checkpointer {
    requests: Option<UnboundedSender<CheckpointRequest>>,
    thread: Option<JoinHandle<()>>,
}

impl Checkpointer {
    pub(crate) fn start(
        state: Arc<StateDb>,
        shared: &Arc<SharedStateDb>,
        recycler: SegmentRecycler,
        (sweeps, options): (Vec<Sweep>, &StoreOptions),
        progress: Progress,
        events: UnboundedSender<StoreEvent>,
    ) -> std::io::Result<Self> {
        let (requests, receiver) = unbounded_channel();
        let threads = Arc::clone(&state.threads);
        let worker = CheckpointWorker::new((state, shared), recycler, (sweeps, options), progress, events);
        let thread = threads.spawn("bbq-checkpoint", Box::pin(worker.run(receiver)))?;
        Ok(Self { requests: Some(requests), thread })
    }

    pub(crate) fn begin(&self, input: CheckpointInput) {
        self.request(CheckpointRequest::Checkpoint(Box::new(input)));
    }

    pub(crate) fn roll_back(&self) {
        self.request(CheckpointRequest::RollBack);
    }

    pub(crate) fn back_up(&self, request: BackupRequest) {
        self.request(CheckpointRequest::BackUp(request));
    }

    /// A sender that doesn't keep the thread running.
    pub(crate) fn downgrade(&self) -> WeakUnboundedSender<CheckpointRequest> {
        self.requests.as_ref().expect("only `drop` takes the sender").downgrade()
    }

    fn request(&self, request: CheckpointRequest) {
        if let Some(requests) = &self.requests {
            // If the thread has exited, it has already sent `StoreEvent::Failed` or `Damaged`.
            let _ = requests.send(request);
        }
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}
