//! Disk reads that run in the background, so that the broker task never blocks.
//!
//! A component adds a [`DiskRead`] to the batch and keeps its [`Pending`] result. The task starts the read, and
//! takes another step when it has ended, in which the component finds the result. A failed read stops the broker,
//! unless only a value in a blob file is damaged. The read is then repeated once that has been repaired.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_store::{ReadError, Reader, Store};
use tokio::sync::mpsc::UnboundedSender;

use crate::error::Stopped;
use crate::events::BrokerEvent;

/// A read that has not been started.
pub(crate) struct DiskRead(Box<dyn Fn() -> Box<ReadFn> + Send>);

pub(crate) type ReadFn<T = ()> = dyn FnOnce(&Reader) -> Result<T, ReadError> + Send;

/// How long a call waits for the repair of damaged data that it needs, before it fails.
pub const REPAIR_WAIT_MAX: Duration = Duration::from_secs(3);

/// The result of a [`DiskRead`], once it has finished.
pub(crate) struct Pending<T>(Arc<Mutex<Option<T>>>);

impl<T> Pending<T> {
    fn lock(&self) -> MutexGuard<'_, Option<T>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether [`Self::take`] has a result.
    pub(crate) fn is_finished(&self) -> bool {
        self.lock().is_some()
    }

    pub(crate) fn take(&self) -> Option<T> {
        self.lock().take()
    }
}

impl DiskRead {
    pub(crate) fn new<T: Send + 'static>(
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Clone + Send + 'static,
    ) -> (Self, Pending<T>) {
        let pending = Pending(Arc::default());
        let result = Arc::clone(&pending.0);
        let attempt = move || -> Box<ReadFn> {
            let read = read.clone();
            let result = Pending(Arc::clone(&result));
            Box::new(move |reader| read(reader).map(|value| *result.lock() = Some(value)))
        };
        (Self(Box::new(attempt)), pending)
    }

    /// Runs the read on a blocking thread, and then posts [`BrokerEvent::ReadFinished`].
    pub(crate) fn start(self, store: &Store, events: UnboundedSender<BrokerEvent>) {
        let closed = events.clone();
        let read = read_with_repair(store.reader(), self.0, async move { closed.closed().await });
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
/// repair, unless `give_up` completes first. The outer error says that the thread has failed.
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
