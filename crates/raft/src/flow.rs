//! How much of the log replication may hold in memory, and the flow control that enforces it on the leader.
//!
//! raft-rs limits the number of unacknowledged appends, but an append is as large as its largest entry. So
//! [`SendWindows`] counts their bytes too.
//!
//! Invariant: every limit lets one entry through, whatever its size.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use bbq_types::MemoryBudget;
use raft::{Progress, ProgressState, Raft, StateRole, Storage};

use super::message::RaftMessage;

/// The maximum number of unacknowledged append messages per follower. A leader sends each entry at once, so this must
/// cover the entries of a round trip and two slow fsyncs. Memory is bounded by [`ReplicationLimits::window_bytes`].
pub const INFLIGHT_APPENDS_MAX: usize = 4096;
/// The memory that each entry in flight takes beside its payload: its message, and its place in the follower's log.
const ENTRY_OVERHEAD_BYTES: usize = 512;
/// After how many ticks without an answer a follower whose window is full gets another append.
const RETRY_TICKS: u64 = 5;
/// An unanswered probe is repeated only once it would have arrived at this rate, about 2.5 Mbit/s.
const PROBE_BYTES_PER_TICK: usize = 32 << 10;
/// The longest such wait, in ticks.
const PROBE_TICKS_MAX: usize = 50;

/// The parts of [`MemoryBudget::replication`], in bytes. They overlap, because the cache, the messages in
/// flight and the journal's queue share the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationLimits {
    /// The recent entries in memory. On a follower it also limits the entries that wait for the disk.
    pub(super) cache_bytes: usize,
    /// The unacknowledged entries for each follower.
    pub(super) window_bytes: usize,
    /// One read of old entries for a follower that is catching up.
    pub(super) read_bytes: usize,
    /// The messages that wait for the connection to one peer. Further ones are dropped.
    pub queue_bytes: usize,
}

impl ReplicationLimits {
    pub fn new(budget: MemoryBudget) -> Self {
        let part = |divisor: u64, most: usize| {
            usize::try_from(budget.replication() / divisor).map_or(most, |bytes| bytes.min(most))
        };
        Self {
            cache_bytes: part(3, 64 << 20),
            window_bytes: part(6, 16 << 20),
            read_bytes: part(16, 2 << 20),
            queue_bytes: part(3, 64 << 20),
        }
    }
}

/// An append that a follower has not acknowledged.
struct SentAppend {
    indexes: RangeInclusive<u64>,
    bytes: usize,
    /// The leader's state for the follower when it was sent.
    state: ProgressState,
}

/// The appends in flight to one follower.
#[derive(Default)]
struct Window {
    /// Oldest first.
    appends: VecDeque<SentAppend>,
    /// The sum over `appends`.
    bytes: usize,
    /// The appends that raft-rs has produced beyond the window, oldest first.
    held: VecDeque<RaftMessage>,
    last_sent_tick: u64,
    /// Whether raft-rs was told to send this follower nothing.
    is_paused: bool,
}

impl Window {
    fn is_overdue(&self, tick: u64) -> bool {
        tick >= self.last_sent_tick + RETRY_TICKS
    }

    /// Whether a probe may still be on its way. raft-rs repeats it after each heartbeat, which overtakes it.
    fn has_probe_in_transit(&self, tick: u64) -> bool {
        let ticks = (self.bytes / PROBE_BYTES_PER_TICK).min(PROBE_TICKS_MAX);
        self.appends.back().is_some_and(|append| append.state == ProgressState::Probe)
            && tick < self.last_sent_tick + ticks as u64
    }

    fn record_sent(&mut self, append: &RaftMessage, state: ProgressState, tick: u64) {
        if let Some(indexes) = indexes(append) {
            let bytes = append.entry_bytes() + append.message.entries.len() * ENTRY_OVERHEAD_BYTES;
            self.appends.push_back(SentAppend { indexes, bytes, state });
            self.bytes += bytes;
            self.last_sent_tick = tick;
        }
    }

    /// Forgets the appends that the follower has acknowledged, or that its rejection has made obsolete.
    /// `progress` is `None` unless this node leads it.
    fn forget_answered(&mut self, progress: Option<&Progress>) {
        let is_open = |indexes: &RangeInclusive<u64>, sent_in: ProgressState| {
            progress.filter(|progress| progress.state == sent_in).is_some_and(|progress| match sent_in {
                ProgressState::Replicate => (progress.matched + 1..progress.next_idx).contains(indexes.end()),
                ProgressState::Probe | ProgressState::Snapshot => *indexes.start() == progress.next_idx,
            })
        };
        // Acknowledgements end the oldest appends, and a rejection the newest. This runs in every step, so it must
        // not visit those in between.
        let is_answered = |append: &mut SentAppend| !is_open(&append.indexes, append.state);
        while let Some(append) =
            self.appends.pop_front_if(is_answered).or_else(|| self.appends.pop_back_if(is_answered))
        {
            self.bytes -= append.bytes;
        }
        self.held.retain(|append| indexes(append).is_some_and(|it| is_open(&it, ProgressState::Replicate)));
    }
}

/// The indexes of a message's entries, if it has any.
fn indexes(append: &RaftMessage) -> Option<RangeInclusive<u64>> {
    Some(append.message.entries.first()?.index..=append.message.entries.last()?.index)
}

/// Limits the bytes that each follower has been sent and has not acknowledged.
///
/// raft-rs sends one more append after each heartbeat, in case the others were lost. While a window is full,
/// that happens only every [`RETRY_TICKS`], or large entries would pile up behind a slow follower.
pub(super) struct SendWindows {
    window_bytes: usize,
    windows: BTreeMap<u64, Window>,
}

impl SendWindows {
    pub(super) fn new(limits: ReplicationLimits) -> Self {
        Self { window_bytes: limits.window_bytes, windows: BTreeMap::new() }
    }

    /// Returns those of `messages` that may be sent now, and the held appends that there is room for again.
    pub(super) fn pass(
        &mut self,
        raft: &Raft<impl Storage>,
        messages: Vec<RaftMessage>,
        tick: u64,
    ) -> Vec<RaftMessage> {
        let mut sendable = Vec::with_capacity(messages.len());
        for (&node, window) in &mut self.windows {
            window.forget_answered(progress(raft, node));
            while !window.held.is_empty()
                && (window.bytes < self.window_bytes || window.is_overdue(tick))
                && let Some(append) = window.held.pop_front()
            {
                window.record_sent(&append, ProgressState::Replicate, tick);
                sendable.push(append);
            }
        }
        for message in messages {
            let progress = if message.is_append() { progress(raft, message.to()) } else { None };
            let Some(progress) = progress else {
                sendable.push(message);
                continue;
            };
            let window = self.windows.entry(message.to()).or_default();
            let has_room = (window.bytes < self.window_bytes || window.is_overdue(tick))
                && !window.has_probe_in_transit(tick);
            if window.held.is_empty() && (has_room || !message.has_entries()) {
                if progress.state != ProgressState::Replicate {
                    window.appends.clear();
                    window.bytes = 0;
                }
                window.record_sent(&message, progress.state, tick);
                sendable.push(message);
            } else if progress.state == ProgressState::Replicate && message.has_entries() {
                window.held.push_back(message);
            }
            // raft-rs repeats a probe, and heartbeats carry the commit index of an empty append too.
        }
        sendable
    }

    /// Pauses the appends to each follower whose window is full, and resumes the others.
    pub(super) fn adjust(&mut self, raft: &mut Raft<impl Storage>, tick: u64) {
        self.windows.retain(|&node, window| {
            let progress = progress(raft, node);
            window.forget_answered(progress);
            // In any other state, raft-rs sends one append at a time.
            let is_replicating = progress.is_some_and(|progress| progress.state == ProgressState::Replicate);
            let is_full = is_replicating && (window.bytes >= self.window_bytes || !window.held.is_empty());
            let was_paused = std::mem::replace(&mut window.is_paused, is_full);
            if is_full {
                let may_retry = window.held.is_empty() && window.is_overdue(tick);
                raft.adjust_max_inflight_msgs(node, usize::from(may_retry));
            } else if was_paused {
                raft.adjust_max_inflight_msgs(node, INFLIGHT_APPENDS_MAX);
                if is_replicating {
                    send_appends(raft, node, |raft, next_index| next_index <= raft.raft_log.last_index());
                }
            }
            is_full || !window.appends.is_empty()
        });
    }
}

/// The progress of `node`, if this node is the leader.
fn progress(raft: &Raft<impl Storage>, node: u64) -> Option<&Progress> {
    if raft.state == StateRole::Leader { raft.prs().get(node) } else { None }
}

/// Sends appends to `node` while raft-rs allows it, and `is_wanted` is true for the next index.
pub(super) fn send_appends<S: Storage>(
    raft: &mut Raft<S>,
    node: u64,
    is_wanted: impl Fn(&Raft<S>, u64) -> bool,
) {
    let mut sent_from = 0;
    while let Some(next_index) = raft.prs().get(node).map(|progress| progress.next_idx)
        && next_index > sent_from
        && is_wanted(raft, next_index)
    {
        sent_from = next_index;
        raft.send_append(node);
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, Message, MessageType};
    use raft::storage::MemStorage;

    use super::super::{NodeReport, logger};
    use super::*;

    const FOLLOWER: u64 = 2;

    /// A leader with the smallest budget. Its log has a no-op and then six entries, each above the window.
    struct Leader {
        raft: Raft<MemStorage>,
        windows: SendWindows,
        tick: u64,
    }

    impl Leader {
        fn new() -> Self {
            let limits = ReplicationLimits::new(MemoryBudget::MIN);
            let storage = MemStorage::new_with_conf_state((vec![1, FOLLOWER], vec![]));
            let config = raft::Config { max_inflight_msgs: INFLIGHT_APPENDS_MAX, ..raft::Config::new(1) };
            let mut raft = Raft::new(&config, storage, &logger::to_tracing()).unwrap();
            raft.become_candidate();
            raft.become_leader();
            let entry = Entry { data: vec![1; limits.window_bytes].into(), ..Entry::default() };
            assert!(raft.append_entry(&mut vec![entry; 6]));
            Self { raft, windows: SendWindows::new(limits), tick: 0 }
        }

        /// Handles a response, and returns the indexes of the entries that are sent because of it.
        fn step(&mut self, kind: MessageType, index: u64) -> Vec<u64> {
            let mut response = Message { from: FOLLOWER, to: 1, term: 1, index, ..Message::default() };
            response.set_msg_type(kind);
            self.raft.step(response).unwrap();
            self.windows.adjust(&mut self.raft, self.tick);
            let messages = self.raft.msgs.drain(..).map(|it| RaftMessage::new(it, NodeReport::default()));
            let messages = messages.collect();
            let sent = self.windows.pass(&self.raft, messages, self.tick);
            self.windows.adjust(&mut self.raft, self.tick);
            sent.iter().filter_map(indexes).flatten().collect()
        }

        fn acknowledge(&mut self, index: u64) -> Vec<u64> {
            self.step(MessageType::MsgAppendResponse, index)
        }

        fn heartbeats(&mut self, count: u64) -> Vec<u64> {
            let heartbeat = |_| {
                self.tick += 1;
                self.step(MessageType::MsgHeartbeatResponse, 0)
            };
            (0..count).flat_map(heartbeat).collect()
        }
    }

    #[test]
    fn large_entries_are_sent_one_at_a_time() {
        let mut leader = Leader::new();
        for index in 1..7 {
            assert_eq!(leader.acknowledge(index), [index + 1]);
            assert!(leader.heartbeats(RETRY_TICKS - 1).is_empty());
        }
    }

    #[test]
    fn a_full_window_does_not_wait_forever_for_a_lost_append() {
        let mut leader = Leader::new();
        assert_eq!(leader.acknowledge(1), [2]);
        assert_eq!(leader.heartbeats(RETRY_TICKS), [3], "the follower can reject this one");
        leader.step(MessageType::MsgUnreachable, 0);
        let wait = ReplicationLimits::new(MemoryBudget::MIN).window_bytes / PROBE_BYTES_PER_TICK;
        assert_eq!(leader.heartbeats(wait as u64), [2], "a large probe gets the time to arrive");
        assert_eq!(leader.heartbeats(1), [2]);
        assert_eq!(leader.acknowledge(2), [3]);
    }
}
