//! The `[broker]` section of the configuration.
//!
//! The limits on calls and buffers are divided by *fair share*: a caller (identified by token name) may not
//! hold more than is still free, so a single caller can reach half of the limit.

use std::path::PathBuf;
use std::time::Duration;

use bbq_raft::UpgradeSettings;
use bbq_types::{MemoryBudget, NamespaceQuotas, Reloadable, cap};
use serde::{Deserialize, Serialize};

/// The broker's limits and tuning parameters.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct BrokerSettings {
    /// The maximum number of calls that may wait in the inbox, by fair share. A larger value absorbs longer
    /// bursts but adds memory use and latency under overload. Default: 8192.
    #[serde(skip)]
    pub inbox_calls: usize,
    /// The maximum total size of the publishes that wait in the inbox, by fair share. Default: 128 MiB.
    #[serde(skip)]
    pub inbox_bytes: u32,
    /// The size at which a log entry stops accepting commands. A larger value means fewer but slower writes.
    /// Default: 1 MiB.
    #[serde(skip)]
    pub entry_bytes: usize,
    /// The maximum number of message copies that one call may create through topics. Other calls wait while
    /// the copies are stored. Default: 20,000.
    pub routed_messages: u64,
    /// The maximum number of bytes that one call may store across several queues. A checkpoint writes each
    /// copy separately. Default: 256 MiB.
    #[serde(skip)]
    pub routed_bytes: u64,
    /// The maximum number of sub-queues (a queue's storage for one priority) that one call may write to, not
    /// counting the first of each queue. Each takes several KiB until the next checkpoint. Default: no limit.
    #[serde(skip)]
    pub routed_sub_queues: usize,
    /// The memory that log entries and their responses may hold while they await their commit. Beyond it, calls
    /// wait in the inbox. It should cover the journal's batch that is being fsynced, and the next. Default: 8 MiB.
    #[serde(skip)]
    pub in_flight_bytes: usize,
    /// The number of bytes to read ahead for a queue whose next messages are on disk. Default: 1 MiB.
    #[serde(skip)]
    pub read_ahead_bytes: usize,
    /// The maximum total size of the read-ahead buffers of all queues. The queues that read from disk get
    /// equal parts. Default: 64 MiB.
    #[serde(skip)]
    pub read_ahead_total_bytes: usize,
    /// The memory for queues, topics, tracked messages and all other state, in bytes. It
    /// is shared out by namespace. Default: 4 GiB.
    #[serde(skip)]
    pub state_bytes: u64,
    /// For tests: caps each of the memory pools for leases, look-ahead and tombstones, so that a few messages
    /// fill them. Default: no limit.
    #[serde(skip)]
    pub tracked_bytes_max: u64,
    /// The part of `state_bytes` that ready and delayed messages may take before they are paged out to disk.
    /// A larger value means fewer reads when due times are in random order. With 0, every message is paged
    /// out that is not needed within seconds. Default: 32 MiB, or 100,000 messages.
    #[serde(skip)]
    pub paging_threshold_bytes: u64,
    /// The minimum memory budget for messages that are due soon, in bytes. It applies if
    /// `paging_threshold_bytes` is lower. Tests reduce it to page out those messages too. Default: 1 MiB.
    #[serde(skip)]
    pub paging_target_bytes_min: u64,
    /// The most messages that one command pages out. Tests lower it to get small pages. Default: 2048.
    #[serde(skip)]
    pub page_out_messages_max: usize,
    /// The maximum total size of the deliveries and large responses that no transport has taken yet, by fair
    /// share. Default: 1 GiB.
    #[serde(skip)]
    pub unsent_bytes_max: u64,
    /// The number of peeks and other requests that may read messages from disk at once, by fair share. Each
    /// loads up to a page. Default: 32.
    #[serde(skip)]
    pub concurrent_peeks: u64,
    /// How long a checkpoint may run before it is considered hung. Large checkpoints take seconds, or minutes on a
    /// contended disk. Tests that skip time beside a real disk raise it. Default: 10 minutes.
    #[serde(skip)]
    pub checkpoint_timeout: Duration,
    /// How long a consumer, with or without a session, keeps its leases after the server has ended the stream, in
    /// milliseconds; 0 requeues the messages immediately. A larger value lets longer jobs without a session outlast a
    /// restart, and delays the messages of a worker that has died meanwhile. This time is the lease carry-over. Default:
    /// 15,000.
    pub session_grace_ms: u64,
    /// How long a session keeps its leases after the stream was cancelled or the connection closed, in milliseconds.
    /// After this time, the consumer is taken to have crashed. A larger value tolerates slower reconnects, but delays
    /// redelivery after a real crash. Default: 3,000.
    pub session_reconnect_ms: u64,
    /// How long a running message keeps its lease after CancelMessage, in milliseconds. After this time, the message
    /// counts as cancelled, and a new message with the same id can start beside a handler that has not stopped.
    /// Default: 30,000.
    pub cancel_grace_ms: u64,
    /// How many queues, in name order, have per-queue metrics. Each queue adds about 1 KB to a scrape. Default: 1000.
    pub queues_in_metrics: usize,
    /// For tests: a file to which the state hash is written after each entry. Default: none.
    pub state_hashes: Option<PathBuf>,
    /// The namespace quotas, which follow `[quotas.namespaces]`.
    #[serde(skip)]
    pub quotas: Reloadable<NamespaceQuotas>,
    /// The disk budget for the outcomes of finished jobs, from `quotas.outcome_bytes`. With 0, the budget in
    /// the replicated state applies, or else the default for this disk.
    #[serde(skip)]
    pub outcome_bytes: Reloadable<u64>,
    /// How many epochs to skip when this node first leads. Nonzero for a new or rescued store, so that
    /// receipts from a previous cluster, which contain its epoch, are not valid here. Default: 0.
    #[serde(skip)]
    pub skipped_epochs: u32,
    /// How far and when the cluster version rises, from `[cluster]`. Default: to the newest, at once.
    #[serde(skip)]
    pub upgrade: UpgradeSettings,
}

impl Default for BrokerSettings {
    fn default() -> Self {
        Self {
            inbox_calls: 8192,
            inbox_bytes: 128 << 20,
            entry_bytes: 1 << 20,
            routed_messages: 20_000,
            routed_bytes: 256 << 20,
            routed_sub_queues: usize::MAX,
            in_flight_bytes: 8 << 20,
            read_ahead_bytes: 1 << 20,
            read_ahead_total_bytes: 64 << 20,
            state_bytes: 4 << 30,
            tracked_bytes_max: u64::MAX,
            paging_threshold_bytes: 32 << 20,
            paging_target_bytes_min: 1 << 20,
            page_out_messages_max: 2048,
            unsent_bytes_max: 1 << 30,
            concurrent_peeks: 32,
            checkpoint_timeout: Duration::from_mins(10),
            session_grace_ms: 15_000,
            session_reconnect_ms: 3000,
            cancel_grace_ms: 30_000,
            queues_in_metrics: 1000,
            state_hashes: None,
            skipped_epochs: 0,
            upgrade: UpgradeSettings::default(),
            quotas: Reloadable::default(),
            outcome_bytes: Reloadable::default(),
        }
    }
}

impl BrokerSettings {
    /// Lowers the limits on memory to fit `budget`.
    pub fn fit(&mut self, budget: MemoryBudget) {
        cap(&mut self.inbox_bytes, budget.requests() / 2);
        // In a cluster, these entries are also those of the Raft log's cache and of the messages to the followers.
        cap(&mut self.in_flight_bytes, budget.replication() / 2);

        // `routed_bytes` may exceed the memtable, because the copies of a routed message share memory. It is
        // still capped, because other publishers wait until a checkpoint has written every copy.
        cap(&mut self.routed_bytes, budget.memtable().saturating_mul(4));
        cap(&mut self.routed_sub_queues, budget.memtable() / (8 << 10));
        cap(&mut self.read_ahead_total_bytes, budget.deliveries() / 3);
        cap(&mut self.unsent_bytes_max, budget.deliveries() / 3 * 2);
        cap(&mut self.concurrent_peeks, (budget.deliveries() / (16 << 20)).max(2));
        self.state_bytes = budget.state();
        cap(&mut self.paging_threshold_bytes, budget.state() / 6);
    }

    /// The part of `state_bytes` that access tokens may take.
    #[must_use]
    pub fn token_bytes_max(&self) -> u64 {
        self.state_bytes / 4
    }
}
