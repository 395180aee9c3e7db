//! Disk reads that run in the background, so that the broker task never blocks.
//!
//! A component adds a [`DiskRead`] to the batch and keeps its [`Pending`] result. The task starts the read, and
//! takes another step when it has ended, in which the component finds the result. A failed read stops the broker,
//! unless only a value in a blob file is damaged. The read is then repeated once that has been repaired, and leaves
//! its slot to other queues meanwhile.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_store::{ReadError, Reader, Store};
use bbq_types::QueueId;
use tokio::sync::mpsc::UnboundedSender;

use crate::error::Stopped;
use crate::events::BrokerEvent;
use crate::waits::{Waits, Wake, Work};

/// A read that has not been started.
pub(crate) struct DiskRead {
    attempt: Box<dyn Fn() -> Box<ReadFn> + Send>,
    has_met_damage: Arc<AtomicBool>,
}

pub(crate) type ReadFn<T = ()> = dyn FnOnce(&Reader) -> Result<T, ReadError> + Send;

/// How long a call waits for the repair of damaged data that it needs, before it fails.
pub const REPAIR_WAIT_MAX: Duration = Duration::from_secs(3);

/// How far a read has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadStatus {
    Running,
    /// It has met damaged data. The repair can take as long as a peer is down.
    AwaitingRepair,
    Finished,
}

/// The result of a [`DiskRead`], once it has finished.
pub(crate) struct Pending<T> {
    result: Arc<Mutex<Option<T>>>,
    has_met_damage: Arc<AtomicBool>,
}

fn lock<T>(result: &Mutex<T>) -> MutexGuard<'_, T> {
    result.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<T> Pending<T> {
    pub(crate) fn status(&self) -> ReadStatus {
        if self.is_finished() {
            ReadStatus::Finished
        } else if self.has_met_damage.load(Ordering::Relaxed) {
            ReadStatus::AwaitingRepair
        } else {
            ReadStatus::Running
        }
    }

    /// Whether [`Self::take`] has a result.
    pub(crate) fn is_finished(&self) -> bool {
        lock(&self.result).is_some()
    }

    pub(crate) fn take(&self) -> Option<T> {
        lock(&self.result).take()
    }
}

/// A read that a [`ReadSlot`] can hold.
pub(crate) trait QueueRead {
    fn status(&self) -> ReadStatus;
}

/// Lets a component read for one queue at a time. Reads that await a repair don't count.
pub(crate) struct ReadSlot<R>(Vec<(QueueId, R)>);

impl<R> Default for ReadSlot<R> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<R: QueueRead> ReadSlot<R> {
    pub(crate) fn is_free(&self) -> bool {
        self.0.iter().all(|(_, read)| read.status() == ReadStatus::AwaitingRepair)
    }

    /// Whether `queue` has a read already. It must not start another.
    pub(crate) fn has_read_of(&self, queue: QueueId) -> bool {
        self.0.iter().any(|&(id, _)| id == queue)
    }

    /// Whether a read has finished, or a queue whose `work` waits for the slot can have it.
    pub(crate) fn has_work(&self, waits: &Waits, work: Work) -> bool {
        self.finished().is_some() || self.is_free() && waits.has_blocked(work, Wake::ReadSlot)
    }

    pub(crate) fn insert(&mut self, queue: QueueId, read: R) {
        self.0.push((queue, read));
    }

    pub(crate) fn take_finished(&mut self) -> Option<(QueueId, R)> {
        self.finished().map(|index| self.0.remove(index))
    }

    fn finished(&self) -> Option<usize> {
        self.0.iter().position(|(_, read)| read.status() == ReadStatus::Finished)
    }
}

impl DiskRead {
    pub(crate) fn new<T: Send + 'static>(
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Clone + Send + 'static,
    ) -> (Self, Pending<T>) {
        let pending = Pending { result: Arc::default(), has_met_damage: Arc::default() };
        let result = Arc::clone(&pending.result);
        let attempt = move || -> Box<ReadFn> {
            let read = read.clone();
            let result = Arc::clone(&result);
            Box::new(move |reader| read(reader).map(|value| *lock(&result) = Some(value)))
        };
        (Self { attempt: Box::new(attempt), has_met_damage: Arc::clone(&pending.has_met_damage) }, pending)
    }

    /// Runs the read on a blocking thread, and then posts [`BrokerEvent::ReadFinished`].
    pub(crate) fn start(self, store: &Store, events: UnboundedSender<BrokerEvent>) {
        let Self { attempt, has_met_damage } = self;
        let broker = events.clone();
        let until_broker_stops = async move {
            has_met_damage.store(true, Ordering::Relaxed);
            _ = broker.send(BrokerEvent::ReadFinished(Ok(())));
            broker.closed().await;
        };
        let read = read_with_repair(store.reader(), attempt, until_broker_stops);
        tokio::spawn(async move {
            let result = read.await;
            let result = result.map_err(|error| Stopped::Store(error.into()));
            let result = result.and_then(|result| result.map_err(Stopped::from));
            // The broker may have stopped in the meantime.
            _ = events.send(BrokerEvent::ReadFinished(result));
        });
    }
}

/// Starts the read that `attempt` returns on a blocking thread. If it meets a damaged value, it is repeated after the
/// repair, unless `give_up` completes first, which is not polled before then. The outer error says that the thread has failed.
pub(crate) fn read_with_repair<T: Send + 'static>(
    reader: Reader,
    attempt: impl Fn() -> Box<ReadFn<T>> + Send,
    give_up: impl Future<Output = ()> + Send,
) -> impl Future<Output = Result<Result<T, ReadError>, String>> + Send {
    // A reader keeps the data directory locked, so it outlives an attempt only if another one may follow.
    let start = move |reader: Reader| {
        let read = attempt();
        reader.spawn_blocking(move |reader| {
            let result = read(reader);
            let key = result.as_ref().err().and_then(ReadError::bad_value);
            let retry = key.map(|key| (key.to_vec(), reader.clone()));
            (result, retry)
        })
    };
    let mut running = start(reader);
    async move {
        let mut give_up = std::pin::pin!(give_up);
        loop {
            let (result, retry) = running.await?;
            let Some((key, reader)) = retry else { return Ok(result) };
            tokio::select! {
                biased;
                () = &mut give_up => return Ok(result),
                () = reader.until_repaired(&key) => {}
            }
            running = start(reader);
        }
    }
}
