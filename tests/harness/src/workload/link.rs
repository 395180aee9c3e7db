//! The interface between the workload and a server.
//!
//! `Remote` implements [`Link`] with the Rust client, and the simulation with a simulated broker. Time and
//! randomness also come from the link, so that a seed reproduces a simulation.

use bbq_client::Message;
use bbq_types::QueueSettings;
use rand::rngs::SmallRng;

pub type CallResult<T> = Result<T, Failure>;

#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    /// The call certainly had no effect.
    #[error("refused: {0}")]
    Refused(String),
    /// The call may or may not have taken effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
}

/// A delivery.
pub struct Received<Receipt> {
    pub message: Message,
    pub sequence: u64,
    /// Counts all leases of the message, including those that don't count against `max_attempts`.
    pub attempt: u32,
    /// None in an at-most-once queue.
    pub lease: Option<LeaseInfo<Receipt>>,
}

pub struct LeaseInfo<Receipt> {
    pub receipt: Receipt,
    pub epoch: u32,
    pub until: u64,
    /// By how much the server's clock was ahead, in whole hours as milliseconds. `until` does not include it.
    pub skew_ms: i64,
}

#[derive(Clone, Copy)]
pub enum Settle {
    Ack,
    Nack,
    DeadLetter,
}

/// All times are in milliseconds.
#[tonic::async_trait]
pub trait Link: Clone + Send + Sync + 'static {
    type Receipt: Send + Sync;
    type Stream: Send;

    /// Whether its streams are workers, which lease at-most-once messages.
    const HAS_WORKERS: bool = false;

    /// The client's wall-clock time, which the server's clock should follow.
    fn now(&self) -> u64;
    fn draw<T>(&self, draw: impl FnOnce(&mut SmallRng) -> T) -> T;

    /// Also succeeds if the queue exists, whatever its settings.
    async fn create(&self, queue: &str, settings: QueueSettings) -> CallResult<()>;
    async fn delete(&self, queue: &str) -> CallResult<()>;
    async fn purge(&self, queue: &str) -> CallResult<()>;
    async fn set_paused(&self, queue: &str, paused: bool) -> CallResult<()>;
    /// Messages in any state, except those that can never be delivered again. None if the queue doesn't exist.
    async fn depth(&self, queue: &str) -> CallResult<Option<u64>>;
    /// All messages, with their sequences.
    async fn peek(&self, queue: &str) -> CallResult<Vec<(u64, Message)>>;
    /// Binds `queue` to `topic`, and creates the topic if necessary.
    async fn bind(&self, topic: &str, queue: &str) -> CallResult<()>;
    async fn delete_topic(&self, topic: &str) -> CallResult<()>;
    async fn redrive(&self, from: &str, to: &str, max: u32) -> CallResult<()>;
    async fn backup(&self) -> CallResult<Vec<u8>>;

    /// Returns the sequence or the failure of each message.
    async fn publish(&self, queue: &str, messages: Vec<Message>) -> Vec<CallResult<u64>>;
    /// Returns the queues that got the message, each with its sequence.
    async fn publish_to_topic(&self, topic: &str, message: Message) -> CallResult<Vec<(String, u64)>>;
    /// Acks in one queue and publishes to others, atomically. Returns the sequence in each target queue.
    async fn transact(
        &self,
        acks: (&str, &[Self::Receipt]),
        publish: (&[&str], Message),
    ) -> CallResult<Vec<u64>>;

    async fn subscribe(&self, queue: &str, credit: u32, lease: u64) -> CallResult<Self::Stream>;
    /// None once the stream has ended. Cancel safe.
    async fn next(&self, stream: &mut Self::Stream) -> Option<Vec<Received<Self::Receipt>>>;
    async fn receive(
        &self,
        queue: &str,
        max: u32,
        wait: u64,
        lease: u64,
    ) -> CallResult<Vec<Received<Self::Receipt>>>;
    /// Whether the receipt was accepted.
    async fn settle(&self, queue: &str, receipt: Self::Receipt, how: Settle) -> CallResult<bool>;
    /// Whether the receipt was accepted.
    async fn extend(&self, queue: &str, receipt: &Self::Receipt, lease: u64) -> CallResult<bool>;
}
