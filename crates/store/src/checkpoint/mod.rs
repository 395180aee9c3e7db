//! Checkpoints: what is still alive goes to the state files, in one transaction, with the entry whose state it is.
//!
//! A thread takes one frozen overlay at a time. New messages are packed into chunks, which go ahead; the
//! transaction that names them waits until the journal is on disk as far as the state goes. Once the transaction is on
//! disk, and not before, the journal up to there is removed. Between checkpoints the thread sweeps what is dead, and cleans body files.

mod cleaner;
mod holds;
mod merge;
mod pack;
mod plan;
mod recycler;
mod thinner;
mod worker;

use std::sync::Arc;
use std::thread::JoinHandle;

use bbq_types::{DirtyRecords, EngineRecord, LogId};
pub(super) use recycler::SegmentRecycler;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use worker::CheckpointWorker;

use super::backup::BackupRequest;
use super::current::Current;
use super::journal::Progress;
use super::overlay::Overlay;
use super::state::State;
use super::sweep::Sweep;
use super::{ReadError, StoreEvent, StoreOptions};

/// The input of one checkpoint.
pub(super) struct Job {
    pub(super) applied: LogId,
    /// How often the journal had been cut off.
    pub(super) cuts: u64,
    pub(super) engine: EngineRecord,
    pub(super) overlay: Arc<Overlay>,
    /// A request for a backup of this checkpoint.
    pub(super) backup: Option<BackupRequest>,
    pub(super) dirty: DirtyRecords,
}

/// An order for the checkpoint thread.
enum CheckpointOrder {
    Checkpoint(Box<Job>),
    /// Read the latest checkpoint again.
    GoBack,
    /// Make a backup of the latest checkpoint.
    BackUp(BackupRequest),
}

/// The checkpoint thread. Dropping it waits for a checkpoint that runs.
#[derive(Debug)]
pub(super) struct Checkpointer {
    orders: Option<UnboundedSender<CheckpointOrder>>,
    thread: Option<JoinHandle<()>>,
}

impl Checkpointer {
    pub(super) fn start(
        state: Arc<State>,
        current: &Arc<Current>,
        recycler: SegmentRecycler,
        (sweeps, options): (Vec<Sweep>, &StoreOptions),
        progress: Progress,
        events: UnboundedSender<StoreEvent>,
    ) -> std::io::Result<Self> {
        let (orders, receiver) = unbounded_channel();
        let threads = Arc::clone(&state.threads);
        let worker = CheckpointWorker::new((state, current), recycler, (sweeps, options), progress, events);
        let thread = threads.spawn("bbq-checkpoint", Box::pin(worker.run(receiver)))?;
        Ok(Self { orders: Some(orders), thread })
    }

    pub(super) fn begin(&self, job: Job) {
        self.order(CheckpointOrder::Checkpoint(Box::new(job)));
    }

    pub(super) fn go_back(&self) {
        self.order(CheckpointOrder::GoBack);
    }

    pub(super) fn back_up(&self, order: BackupRequest) {
        self.order(CheckpointOrder::BackUp(order));
    }

    fn order(&self, order: CheckpointOrder) {
        if let Some(orders) = &self.orders {
            // After a failure nobody is there, and the owner has been told.
            let _ = orders.send(order);
        }
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        self.orders = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}

/// Why a checkpoint was not made.
enum Stop {
    /// The journal failed, and has said so.
    Journal,
    Failed(String),
}

impl From<ReadError> for Stop {
    fn from(error: ReadError) -> Self {
        Self::Failed(error.to_string())
    }
}

impl From<sled::Error> for Stop {
    fn from(error: sled::Error) -> Self {
        Self::Failed(error.to_string())
    }
}
