//! The calls of the workload. A link makes them over sockets, or at a simulated broker.

use bbq_client::Message;
use bbq_types::QueueSettings;
use rand::rngs::SmallRng;

pub type Answer<T> = Result<T, Failure>;

#[derive(Clone, Debug, thiserror::Error)]
pub enum Failure {
    /// The call certainly changed nothing.
    #[error("refused: {0}")]
    Refused(String),
    /// The call may have been carried out.
    #[error("no answer: {0}")]
    Unknown(String),
}

/// A delivery.
pub struct Taken<Receipt> {
    pub message: Message,
    pub sequence: u64,
    /// Counts all leases of the message, also those in which no work began.
    pub attempt: u32,
    /// None in an at-most-once queue.
    pub lease: Option<Granted<Receipt>>,
}

pub struct Granted<Receipt> {
    pub receipt: Receipt,
    pub epoch: u32,
    pub until: u64,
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

    /// The time that the server should have.
    fn now(&self) -> u64;
    fn draw<T>(&self, draw: impl FnOnce(&mut SmallRng) -> T) -> T;

    /// Succeeds too if the queue exists with other settings.
    async fn create(&self, queue: &str, settings: QueueSettings) -> Answer<()>;
    async fn delete(&self, queue: &str) -> Answer<()>;
    async fn purge(&self, queue: &str) -> Answer<()>;
    async fn set_paused(&self, queue: &str, paused: bool) -> Answer<()>;
    /// Messages in any state. None if the queue doesn't exist.
    async fn depth(&self, queue: &str) -> Answer<Option<u64>>;
    /// All messages, with their sequences.
    async fn peek(&self, queue: &str) -> Answer<Vec<(u64, Message)>>;
    /// Creates the topic if need be.
    async fn bind(&self, topic: &str, queue: &str) -> Answer<()>;
    async fn delete_topic(&self, topic: &str) -> Answer<()>;
    async fn redrive(&self, from: &str, to: &str, most: u32) -> Answer<()>;
    async fn backup(&self) -> Answer<Vec<u8>>;

    /// The sequence of each message.
    async fn publish(&self, queue: &str, messages: Vec<Message>) -> Vec<Answer<u64>>;
    /// The queues that got the message, each with its sequence.
    async fn publish_to_topic(&self, topic: &str, message: Message) -> Answer<Vec<(String, u64)>>;
    /// Acks in one queue and publishes to others. Answers with the sequence in each.
    async fn transact(
        &self,
        id: Option<String>,
        acks: (&str, &[Self::Receipt]),
        publish: (&[&str], Message),
    ) -> Answer<Vec<u64>>;

    async fn subscribe(&self, queue: &str, credit: u32, lease: u64) -> Answer<Self::Stream>;
    /// None once the stream has ended. Cancel safe.
    async fn next(&self, stream: &mut Self::Stream) -> Option<Vec<Taken<Self::Receipt>>>;
    async fn receive(
        &self,
        queue: &str,
        most: u32,
        wait: u64,
        lease: u64,
    ) -> Answer<Vec<Taken<Self::Receipt>>>;
    /// Whether the receipt was accepted.
    async fn settle(&self, queue: &str, receipt: Self::Receipt, how: Settle) -> Answer<bool>;
    /// Whether the receipt was accepted.
    async fn extend(&self, queue: &str, receipt: &Self::Receipt, lease: u64) -> Answer<bool>;
}
