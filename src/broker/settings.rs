//! The broker's bounds.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bbq_types::NamespaceQuota;
use serde::{Deserialize, Serialize};

/// The broker's bounds.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct BrokerSettings {
    /// Calls that may wait for the engine, of one caller no more than it leaves free for others. More smooth bursts and cost memory and latency when overloaded.
    pub inbox_calls: usize,
    /// Bytes of publishes that may wait for the engine, shared in the same way. More smooth bursts and cost that much memory.
    pub inbox_bytes: u32,
    /// A journal entry takes no more commands beyond this size. More make larger writes and longer waits for each.
    pub entry_bytes: usize,
    /// Messages that all queues of a topic together may get from one call. More make calls that hold up others.
    pub routed_messages: u64,
    /// Bytes that they may get. Each queue's copy is written to disk by itself once a checkpoint takes it.
    pub routed_bytes: u64,
    /// Journal entries that may be under way. More hide a slow disk's latency and make entries smaller.
    pub entries_in_flight: u64,
    /// Bytes that are read ahead for a queue whose next messages lie on disk.
    pub read_ahead_bytes: usize,
    /// Bytes read ahead for all queues together; beyond it, messages are read one at a time.
    pub read_ahead_total_bytes: usize,
    /// Queues that may be there, some 3.5 KB of memory each. Here and below, all tokens of one name may have as many as they leave free
    /// for other names.
    pub queues_max: usize,
    /// Topics and bindings that may be there, counted together, 1 KB each.
    pub bindings_max: usize,
    /// Deduplication ids that all queues together may remember, about 350 bytes each with their share of the state files' cache.
    /// Beyond a name's share, its publishes with an id are refused.
    pub deduplication_ids_max: usize,
    /// Messages published with a delay that all queues together may hold, about 330 bytes of memory each besides their
    /// bodies. Beyond a name's share, its publishes with a delay are refused.
    pub delayed_messages_max: usize,
    /// The most messages that wait behind others of their ordering key, in all queues. Beyond the share of the name that consumes from a queue, a message whose
    /// key has to wait is not stepped over, and those behind it wait too. Each costs about 100 bytes.
    pub blocked_messages_max: u64,
    /// The most messages that are known one by one in all queues: leased, given back, delayed, or dead. Beyond the share
    /// of the name that consumes from a queue, nothing of it is handed out that is not among them. Each costs about 330 bytes.
    pub tracked_messages_max: usize,
    /// Bytes of messages on their way to consumers that no transport has taken yet, of all callers together. A caller may have as many
    /// as it leaves free; beyond it, each of its consumers gets one message at a time.
    pub unsent_bytes_max: u64,
    /// How long messages wait for a consumer with a session whose stream the server ended, in milliseconds. Raising it lets the messages
    /// of those that never come back wait longer.
    pub session_grace_ms: u64,
    /// Queues that have metrics of their own, the first by name. More make each scrape longer, by 1 KB for each.
    pub queues_in_metrics: usize,
    /// Where to write a hash of the state after each entry; only tests have a use for it.
    pub state_hashes: Option<PathBuf>,
    /// From `[quotas.namespaces]`.
    #[serde(skip)]
    pub quotas: BTreeMap<String, NamespaceQuota>,
}

impl Default for BrokerSettings {
    fn default() -> Self {
        Self {
            inbox_calls: 8192,
            inbox_bytes: 128 << 20,
            entry_bytes: 1 << 20,
            routed_messages: 20_000,
            routed_bytes: 256 << 20,
            entries_in_flight: 3,
            read_ahead_bytes: 1 << 20,
            read_ahead_total_bytes: 64 << 20,
            queues_max: 200_000,
            bindings_max: 500_000,
            deduplication_ids_max: 2_000_000,
            delayed_messages_max: 2_000_000,
            blocked_messages_max: 4_000_000,
            tracked_messages_max: 8_000_000,
            unsent_bytes_max: 1 << 30,
            session_grace_ms: 15_000,
            queues_in_metrics: 1000,
            state_hashes: None,
            quotas: BTreeMap::new(),
        }
    }
}
