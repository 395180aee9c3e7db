//! The traits that a system implements to be benchmarked.

use std::sync::Arc;

use anyhow::Result;

use crate::run::{Run, Times};

/// A running server.
pub trait Peer: Sized {
    /// One of its producers.
    type Producer: Producer;
    /// One of its consumers.
    type Consumer: Consumer;

    /// A producer with a connection of its own.
    async fn producer(&self) -> Result<Self::Producer>;

    /// A consumer with a connection of its own, that holds at most `window` messages unacked.
    async fn consumer(&self, window: u16) -> Result<Self::Consumer>;

    /// How many messages are left in the queue.
    async fn left(&self) -> Result<u64>;

    /// Ends the server. Its data is not needed again, so most are killed to save time.
    async fn end(self) -> Result<()>;
}

/// Publishes messages and waits for their confirmation.
pub trait Producer: Send + Sync + 'static {
    /// The batch size that suits the system best, given the number of messages that are due.
    const BATCH: u16;

    /// Sends `bodies` in one request or pipeline, and returns when all are confirmed. Calls may be concurrent.
    fn publish(&self, bodies: Vec<Vec<u8>>) -> impl Future<Output = Result<()>> + Send;

    /// Passes one message to the client library, which may pipeline or combine concurrent calls.
    fn publish_one(&self, body: Vec<u8>) -> impl Future<Output = Result<()>> + Send {
        self.publish(vec![body])
    }
}

/// Receives messages and acks them.
pub trait Consumer: Send + 'static {
    /// Receives and acks until the run is done and the server has every ack. Returns the latencies.
    fn consume(self, run: Arc<Run>) -> impl Future<Output = Result<Times>> + Send;
}
