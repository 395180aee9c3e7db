//! The words that every layer shares: ids, names, times, settings, commands, changes.
//!
//! Nothing here does I/O or reads a clock. A value that exists is valid: what comes from outside is parsed once.

mod certificate;
mod change;
mod command;
mod copies;
mod dirty;
mod envelope;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod id;
mod lease;
mod limit;
mod message;
mod name;
mod owner;
mod permission;
mod producer;
mod publication;
mod queue;
mod quota;
mod receipt;
mod retry;
mod runs;
mod settings;
mod shares;
mod stored;
mod sub_queue;
mod sub_queues;
mod time;
mod topic;
mod transaction;

pub use certificate::{CertificateNames, CertificatePattern, InvalidCertificatePattern};
pub use change::{Change, EngineRecord};
pub use command::{
    Command, CountedAttempts, LeaseCandidate, LeaseTerms, MessageRef, MoveEntry, MoveKind, MoveTarget,
    TopicCommand,
};
pub use copies::{Fanout, Published, SmallList};
pub use dirty::DirtyRecords;
pub use envelope::{DELAY_MAX, DeduplicationId, Envelope, OrderingKey};
pub use id::{Attempt, Epoch, LeaseOwnerId, LogId, QueueId, Sequence, SessionId};
pub use lease::{Consumer, Credit, DeliveryState, DeliveryStatus, Lease, LeaseOwner};
pub use limit::{Excess, LimitExceeded, LimitUnit, Limits, Overflow};
pub use message::{Content, StoredMessage};
pub use name::{NameError, QueueName};
pub use owner::Owner;
pub use permission::Permission;
pub use producer::{
    CompletedRequest, PRODUCER_BYTES, PRODUCER_RETENTION, PRODUCERS_BYTES_MAX, Producer, ProducerId,
    ProducerName, ProducerRequest, UNCONFIRMED_REQUESTS_MAX,
};
pub use publication::{IdempotencyKey, Publication};
pub use queue::QueueRecord;
pub use quota::{DEFAULT_QUOTA_KEY, NamespaceQuota, TokenQuota};
pub use receipt::{LeaseRef, Receipt, ReceiptFailure};
pub use retry::{
    REASON_MAX_ATTEMPTS, REASON_NACK, REASON_TIME_TO_LIVE, RETRY_DELAY_MAX, Retry, RetryBackoff,
};
pub use settings::{
    DEDUPLICATION_MAX, DESCRIPTION_MAX, DeliveryMode, Durability, LEASE_MAX, LEASE_MIN, Ordering,
    QueueSettings, SettingsError, SettingsField,
};
pub use shares::{FairShare, remaining_queue_share, remaining_share};
pub use stored::PublishResult;
pub use sub_queue::{Priority, SubQueue, SubQueueId};
pub use sub_queues::{SubQueueRecord, SubQueues};
pub use time::{ClockOffset, Duration, Timestamp, WallTime};
pub use topic::{
    Attributes, BINDINGS_BYTES_MAX, BINDINGS_MAX, Binding, BindingKey, PatternWord, RoutingError, RoutingKey,
    RoutingPattern, TopicName,
};
pub use transaction::{
    TRANSACTION_ENTRIES_MAX, TRANSACTION_RETENTION, TRANSACTIONS_BYTES_MAX, Transaction, TransactionId,
    TransactionName,
};
