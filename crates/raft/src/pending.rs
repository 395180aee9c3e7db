//! Work from raft-rs's `Ready`s that cannot be finished immediately.
//!
//! Entries wait in the [`ApplyQueue`] while the replica is being rebuilt or is busy. Acknowledgements wait in
//! [`OutgoingMessages`] until the journal has synced.

use std::collections::VecDeque;

use bbq_types::LogId;
use raft::eraftpb::{Entry, Message, MessageType};

use super::entry;
use super::error::RaftError;
use crate::replica::Replica;

/// How many bytes of entries are applied at a time. In between, the node answers heartbeats.
const APPLY_BYTES_MAX: usize = 1 << 20;

/// Tracks the entries that are in the Raft log but not yet applied to the replica, and those that are applied
/// but not yet in the log. A leader applies an entry before raft-rs returns it in a `Ready`, whereas a
/// follower applies it afterwards.
#[derive(Default)]
pub(super) struct ApplyQueue {
    /// Entries that this leader has applied and proposed, but not yet seen in a `Ready`.
    already_applied: VecDeque<LogId>,
    /// Entries that are in the log but not applied yet.
    to_apply: VecDeque<Entry>,
}

impl ApplyQueue {
    /// Records that the leader has already applied entry `id`.
    pub(super) fn push_proposed(&mut self, id: LogId) {
        self.already_applied.push_back(id);
    }

    /// Whether no entry is waiting to be applied.
    pub(super) fn is_drained(&self) -> bool {
        self.to_apply.is_empty()
    }

    /// Removes from `entries` those that this leader has already applied.
    pub(super) fn filter_unapplied(&mut self, entries: Vec<Entry>) -> Vec<Entry> {
        let is_already_applied = |entry: &Entry| {
            self.already_applied.pop_front_if(|applied_id| *applied_id == entry::entry_id(entry)).is_some()
        };
        entries.into_iter().skip_while(is_already_applied).collect()
    }

    /// Queues `entries`, replacing any queued entries at or after the first one's index.
    pub(super) fn enqueue(&mut self, entries: Vec<Entry>) {
        if let Some(first) = entries.first() {
            self.already_applied.clear();
            self.to_apply.retain(|entry| entry.index < first.index);
        }
        self.to_apply.extend(entries);
    }

    /// Whether [`ApplyQueue::apply_to`] would apply an entry.
    pub(super) fn can_apply_to(&self, replica: &Replica) -> bool {
        !self.is_drained() && replica.is_ready() && !replica.is_memtable_full()
    }

    /// Applies some of the queued entries, unless the replica is being rebuilt or has no memory for them.
    /// `observe` sees the replica before the first entry and after each.
    pub(super) fn apply_to(
        &mut self,
        replica: &mut Replica,
        mut observe: impl FnMut(&Replica),
    ) -> Result<(), RaftError> {
        observe(replica);
        let mut bytes = 0;
        while bytes < APPLY_BYTES_MAX
            && self.can_apply_to(replica)
            && let Some(entry) = self.to_apply.pop_front()
        {
            bytes += entry.data.len();
            let id = entry::entry_id(&entry);
            replica
                .apply_and_append(id, &entry::to_journal_payload(&entry))
                .map_err(|error| RaftError::from_refused_entry(id, error))?;
            observe(replica);
        }
        Ok(())
    }
}

/// Outgoing messages, including those that must wait until the entries they acknowledge are durable.
#[derive(Default)]
pub(super) struct OutgoingMessages {
    sendable: Vec<Message>,
    unpersisted: VecDeque<UnpersistedReady>,
}

/// The messages of one `Ready` whose entries are not durable yet.
struct UnpersistedReady {
    /// The value of `Ready::number`.
    ready_number: u64,
    /// The index that must be durable before `messages` are sent.
    last_index: u64,
    messages: Vec<Message>,
}

impl OutgoingMessages {
    /// Queues messages that need not wait for the disk.
    pub(super) fn push_sendable(&mut self, messages: Vec<Message>) {
        self.sendable.extend(messages);
    }

    /// Holds `messages` until the journal is durable up to `last_index`.
    pub(super) fn hold_until_durable(&mut self, ready_number: u64, last_index: u64, messages: Vec<Message>) {
        // Heartbeat responses skip the wait. Otherwise slow disks would make the leader lose its quorum.
        let is_heartbeat = |message: &Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
        let (heartbeat_responses, messages): (Vec<_>, _) = messages.into_iter().partition(is_heartbeat);
        self.push_sendable(heartbeat_responses);
        self.unpersisted.push_back(UnpersistedReady { ready_number, last_index, messages });
    }

    /// Whether messages wait for the journal.
    pub(super) fn is_holding(&self) -> bool {
        self.unpersisted.iter().any(|unpersisted| !unpersisted.messages.is_empty())
    }

    /// Drops held messages that acknowledge entries from `index` on, which are being overwritten.
    pub(super) fn discard_from(&mut self, index: u64) {
        for unpersisted in self.unpersisted.iter_mut().filter(|unpersisted| unpersisted.last_index >= index) {
            unpersisted.messages.clear();
            unpersisted.last_index = index - 1;
        }
    }

    /// Releases the messages that waited for entries up to `durable_index`. Returns the number of the last `Ready`
    /// that is now persisted, if there is a new one.
    pub(super) fn release(&mut self, durable_index: u64) -> Option<u64> {
        let mut ready_number = None;
        while let Some(persisted) =
            self.unpersisted.pop_front_if(|unpersisted| unpersisted.last_index <= durable_index)
        {
            for message in persisted.messages {
                // One fsync may cover hundreds of appends, and the last acknowledgement implies the others.
                self.sendable.pop_if(|earlier| implies(&message, earlier));
                self.sendable.push(message);
            }
            ready_number = Some(persisted.ready_number);
        }
        ready_number
    }

    /// Takes the released messages for which `may_send` is true. The others stay.
    pub(super) fn take(&mut self, may_send: impl Fn(&Message) -> bool) -> impl Iterator<Item = Message> {
        self.sendable.extract_if(.., move |message| may_send(message))
    }
}

/// Whether both messages acknowledge entries to the same leader, and `later` covers those of `earlier`.
fn implies(later: &Message, earlier: &Message) -> bool {
    let is_acknowledgement =
        |message: &Message| message.get_msg_type() == MessageType::MsgAppendResponse && !message.reject;
    is_acknowledgement(later)
        && is_acknowledgement(earlier)
        && (later.to, later.term) == (earlier.to, earlier.term)
        && later.index >= earlier.index
}
