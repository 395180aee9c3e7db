//! A thread that does disk I/O for the Raft node, so that a slow or hung disk never blocks the node's task.
//!
//! Operations run one at a time, in order. The thread comes from the store's [`Threads`], so a simulation
//! schedules it from its seed.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use bbq_store::env::Threads;
use tokio::sync::Notify;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

type Operation<S, T> = Box<dyn FnOnce(&mut S) -> T + Send>;

/// Starts the workers of one node.
#[derive(Clone)]
pub(super) struct Spawner {
    pub(super) threads: Arc<dyn Threads>,
    /// Notified whenever an operation has finished.
    pub(super) wake: Arc<Notify>,
}

/// The handle to a thread that owns an `S`, and whose operations return a `T`.
/// Dropping it waits for all operations.
pub(super) struct Worker<S, T> {
    operations: Option<UnboundedSender<Operation<S, T>>>,
    results: UnboundedReceiver<T>,
    thread: Option<JoinHandle<()>>,
}

impl Spawner {
    pub(super) fn spawn<S, T>(&self, name: &'static str, mut state: S) -> io::Result<Worker<S, T>>
    where
        S: Send + 'static,
        T: Send + 'static,
    {
        let (operations, mut queue) = unbounded_channel::<Operation<S, T>>();
        let (finished, results) = unbounded_channel();
        let Self { threads, wake } = self.clone();
        let task = async move {
            while let Some(operation) = queue.recv().await {
                poll_fn(|cx| threads.poll_yield(cx)).await;
                let result = operation(&mut state);
                poll_fn(|cx| threads.poll_yield(cx)).await;
                _ = finished.send(result);
                wake.notify_one();
            }
        };
        let thread = self.threads.spawn(name, Box::pin(task))?;
        Ok(Worker { operations: Some(operations), results, thread })
    }
}

impl<S, T> Worker<S, T> {
    pub(super) fn submit(&self, operation: impl FnOnce(&mut S) -> T + Send + 'static) {
        if let Some(operations) = &self.operations {
            _ = operations.send(Box::new(operation));
        }
    }

    /// The result of the oldest operation, if it has finished.
    pub(super) fn take_result(&mut self) -> Option<T> {
        self.results.try_recv().ok()
    }
}

impl<S, T> Drop for Worker<S, T> {
    fn drop(&mut self) {
        self.operations = None;
        if let Some(thread) = self.thread.take() {
            _ = thread.join();
        }
    }
}
