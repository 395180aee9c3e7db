//! The types that all layers of BBQ share: ids, names, times, settings, commands and state changes.
//!
//! This crate does no I/O and reads no clock. Names and patterns are validated when they are parsed, so
//! code that receives one need not check it again.

mod auth;
mod change;
mod codec;
mod command;
mod disconnect;
mod error_notes;
mod fair_share;
mod fanout;
mod flow_control;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod hold;
mod id;
mod job;
mod labels;
mod lane;
mod lease;
mod memory;
mod message;
mod message_id;
mod name;
pub mod notation;
mod numbered;
mod opaque_row;
mod page;
mod publication;
mod queue;
mod reloadable;
mod retry;
mod sequence_set;
mod settings;
pub mod stack_trace;
mod state_list;
mod sub_queue;
mod time;
mod topic;
mod version;
mod voters;

pub use auth::{
    CertificateNames, CertificatePattern, InvalidCertificatePattern, Owner, Permission, SignedBy,
};
pub use change::{Change, DirtyRecords, EngineRecord};
pub use command::{
    Command, DATES_SINCE, LeaseCandidate, LeaseTerms, MoveEntry, MoveKind, MoveTarget, STARTS_SINCE,
    StreamEnd, TopicCommand,
};
pub use disconnect::{Disconnect, DisconnectCause};
pub use error_notes::{ERROR_NOTES_SINCE, EarlierError, ErrorNotes, Unhandled};
pub use fair_share::{
    DEFAULT_QUOTA_KEY, FairShare, NamespaceQuota, NamespaceQuotas, TokenQuota, TokenQuotas,
    remaining_queue_share, remaining_share,
};
pub use fanout::{Fanout, PublishResult, Published, Refusals, SmallList};
pub use flow_control::{
    ArrivalTime, Circuit, CircuitBreaker, CircuitState, EndedAttempt, FailureCost, OpenCircuit, RateLimit,
};
pub use hold::{Group, HELD_KEYS_MAX, HELD_KINDS_MAX, HOLDS_SINCE, Hold, HoldRow, Pause, RateBucket};
pub use id::{Attempt, Epoch, LeaseOwnerId, LogId, QueueId, Sequence, SessionId};
pub use job::{
    AckResult, ExpiryKey, FoundIds, IdChange, IdRecord, Location, MessageOutcome, OUTCOME_OVERHEAD_BYTES,
    OutcomeKind, PROGRESS_BYTES_MAX, PayloadPosition, PurgedRange, RESULT_BYTES_MAX, TakenIds,
};
pub use labels::{LabelChange, LabelError, Labels, SQS_PREFIX, SQS_REDRIVEN_AT};
pub use lane::{HeavyKeys, Lane, LaneKind, Position};
pub use lease::{
    Consumer, Credit, DelayCause, DeliveryState, DeliveryStatus, Failure, History, LapsedLease, Lease,
    LeaseOwner, LeaseRef, OnExpiry, Receipt, ReceiptFailure, Withdrawal, WorkerId,
};
pub use memory::{MemoryBudget, cap};
pub use message::{
    Content, DELAY_MAX, Envelope, FairnessKey, IdHolder, MESSAGE_DELAY_MAX, MessageRef, OrderingKey,
    StoredMessage, first_128_bits, split_u128,
};
pub use message_id::{IdClaim, IdHash, IdKey, IdKind, MessageId, PublisherId};
pub use name::{NameError, QueueName, ScheduleName};
pub use opaque_row::{InvalidRow, RowChange, RowKey, RowKind, RowTable};
pub use page::{
    EntrySet, PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, PageEntry, PageId, PageIn, PageKind, PageRecord, PageSummary,
};
pub use publication::{
    CompletedRequest, PRODUCER_BYTES, PRODUCER_RETENTION, Producer, ProducerId, ProducerName,
    ProducerRequest, Publication, RETAINED_BYTES_MAX, UNCONFIRMED_REQUESTS_MAX,
};
pub use queue::{DeadLetterLog, DelayedRun, QueueOrigin, QueueRecord};
pub use reloadable::Reloadable;
pub use retry::{
    REASON_DISK_DAMAGE, REASON_MAX_ATTEMPTS, REASON_NACK, REASON_TIME_TO_LIVE, RETRY_DELAY_MAX, Retry,
    RetryBackoff,
};
pub use sequence_set::SequenceSet;
pub use settings::{
    DEDUPLICATION_MAX, DESCRIPTION_MAX, DeliveryMode, Durability, Excess, LEASE_DEFAULT, LEASE_MAX,
    LEASE_MIN, LimitExceeded, LimitUnit, Limits, OUTCOME_RETENTION_MAX, Ordering, Overflow, QueueSettings,
    SettingsError, SettingsField,
};
pub use state_list::StateList;
pub use sub_queue::{Priority, SubQueue, SubQueueId, SubQueueRecord, SubQueues};
pub use time::{ClockOffset, Millis, Timestamp, WallTime};
pub use topic::{
    Attributes, BINDINGS_BYTES_MAX, BINDINGS_MAX, Binding, BindingKey, PackedAttributes, PatternWord,
    RoutingError, RoutingKey, RoutingPattern, TopicName, TopicRecord, TopicSettings,
};
pub use version::{ClusterVersion, UnsupportedVersion};
pub use voters::Voters;
