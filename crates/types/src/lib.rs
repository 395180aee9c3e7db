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
mod lane;
mod lanes;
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
mod time;
mod topic;
mod transaction;

pub use certificate::{CertificateNames, CertificatePattern, NoCertificateName};
pub use change::{Change, EngineRecord};
pub use command::{Charged, Command, Dropped, Moved, MovedContent, Moving, Offer, Pick, TopicCommand};
pub use copies::{Copies, Few, Published};
pub use dirty::Dirty;
pub use envelope::{DELAY_MAX, DeduplicationId, Envelope, OrderingKey};
pub use id::{Attempt, Epoch, HolderId, LogId, QueueId, Sequence, SessionId};
pub use lane::{Lane, LaneId, Priority};
pub use lanes::{LaneRecord, Lanes};
pub use lease::{Consumer, Credit, Holder, Lease, Track, TrackState};
pub use limit::{Excess, Full, Limits, Measure, Overflow};
pub use message::{Content, StoredMessage};
pub use name::{NameError, QueueName};
pub use owner::Owner;
pub use permission::Permission;
pub use producer::{
    KnownCall, OPEN_CALLS_MAX, PRODUCER_BYTES, PRODUCER_REMEMBERED, PRODUCERS_BYTES_MAX, Producer,
    ProducerCall, ProducerId, ProducerName,
};
pub use publication::{CallId, Publication};
pub use queue::QueueRecord;
pub use quota::{NamespaceQuota, OTHERS, TokenQuota};
pub use receipt::{Claim, Receipt, ReceiptFailure};
pub use retry::{ATTEMPTS_USED_UP, EXPIRED, NACKED, RETRY_DELAY_MAX, Retry, RetryBackoff};
pub use settings::{
    DEDUPLICATION_MAX, DESCRIPTION_MAX, DeliveryMode, Durability, LEASE_MAX, LEASE_MIN, Ordering,
    QueueSettings, SettingsError, SettingsField,
};
pub use shares::{Shares, room, room_in_queue};
pub use stored::StoredCopies;
pub use time::{ClockOffset, Duration, Timestamp, WallTime};
pub use topic::{
    Attributes, BINDINGS_BYTES_MAX, BINDINGS_MAX, Binding, BindingKey, PatternWord, RoutingError, RoutingKey,
    RoutingPattern, TopicName,
};
pub use transaction::{
    TRANSACTION_ENTRIES_MAX, TRANSACTION_REMEMBERED, TRANSACTIONS_BYTES_MAX, Transaction, TransactionId,
    TransactionName,
};
