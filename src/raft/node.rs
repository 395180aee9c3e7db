//! One Raft node: feeds ticks and messages to raft-rs, and applies its `Ready` output to the replica.
//!
//! It is deterministic: the same calls in the same order give the same results. The simulation needs this.
//!
//! Invariants:
//! - The term and vote are durable before any message that depends on them is sent (figure 2).
//! - A follower acknowledges entries only once they are durable in its journal.

use bbq_store::{DiskSpace, EntryBuilder, NotifyOn, Vote, VoteFile};
use bbq_types::LogId;
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};

use super::config_store::ConfigStore;
use super::election::{ELECTION_TICKS, ELECTION_TICKS_MAX, ElectionTimeout};
use super::log::{self, Log};
use super::logger;
use super::message::{NodeReport, RaftMessage};
use super::peers::{PeerTracker, SyncState, UNREACHABLE_TICKS, UNREACHABLE_TICKS_NOT_LEADER};
use super::pending::{ApplyQueue, OutgoingMessages};
use super::{ClusterConfig, ConfChange, Node, ProposeError, RaftError, RaftOptions};
use crate::raft::replica::Replica;

/// The interval between the leader's heartbeats.
const HEARTBEAT_TICKS: usize = 1;
/// The size limit of one append message.
const APPEND_BYTES_MAX: u64 = 256 << 10;
/// The maximum number of unacknowledged append messages per follower. The limit is small because, for a
/// follower that is catching up, the leader may have to read all of them from disk in one blocking step.
const INFLIGHT_APPENDS_MAX: usize = 16;

/// A member of a Raft cluster.
///
/// The node does not own its [`Replica`], because the leader's broker applies commands to it directly (see
/// [`RaftNode::next_log_id`]). Every call must pass the same replica.
pub struct RaftNode {
    raft: RawNode<Log>,
    vote_file: VoteFile,
    config_store: ConfigStore,
    peers: PeerTracker,
    /// An error that was detected in `step`. The next call to `advance` returns it.
    fatal_error: Option<RaftError>,
    report: NodeReport,
    election: ElectionTimeout,
    apply_queue: ApplyQueue,
    outgoing: OutgoingMessages,
    /// The id of the latest ReadIndex request.
    last_read_id: u64,
    /// The id of the latest ReadIndex request that a quorum confirmed.
    confirmed_read_id: u64,
}

impl RaftNode {
    /// Starts a node on a freshly recovered replica. `checkpoint_index` is the last index in its checkpoint.
    ///
    /// # Errors
    /// If the stored vote or configuration cannot be read, or the cluster's feature version is too new.
    pub fn new(
        options: RaftOptions,
        replica: &mut Replica,
        checkpoint_index: u64,
    ) -> Result<Self, RaftError> {
        let RaftOptions { id, initial_config, seed, feature_version } = options;
        let reader = replica.journal.reader();
        let vote_file = reader.open_vote_file().map_err(RaftError::Disk)?;
        let config_store = ConfigStore::open(&reader, initial_config, feature_version)?;
        // The checkpoint and the stored configuration reflect only committed entries. A configuration that
        // came with a snapshot may be ahead of the log, hence the `min`.
        let commit_index = checkpoint_index.max(config_store.config.index.min(replica.last_id().index));
        replica.journal.commit(commit_index);
        let log =
            Log::new(&replica.journal, vote_file.latest(), commit_index, config_store.config.conf_state());
        let config = Config {
            id,
            applied: commit_index,
            election_tick: ELECTION_TICKS,
            // A range of one value disables raft-rs's own randomization; see `ElectionTimeout`.
            min_election_tick: ELECTION_TICKS_MAX,
            max_election_tick: ELECTION_TICKS_MAX + 1,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: APPEND_BYTES_MAX,
            max_inflight_msgs: INFLIGHT_APPENDS_MAX,
            pre_vote: true,
            check_quorum: true,
            ..Config::default()
        };
        let mut node = Self {
            raft: RawNode::new(&config, log, &logger::to_tracing())?,
            vote_file,
            config_store,
            peers: PeerTracker::new(replica.journal.torn_tail()),
            fatal_error: None,
            report: NodeReport { feature_version, ..NodeReport::default() },
            election: ElectionTimeout::new(seed),
            apply_queue: ApplyQueue::default(),
            outgoing: OutgoingMessages::default(),
            last_read_id: 0,
            confirmed_read_id: 0,
        };
        if node.config().voters == [id] {
            // The only voter need not wait for an election timeout.
            node.raft.campaign()?;
        }
        Ok(node)
    }

    /// Advances the node's logical clock by one tick (100 ms in production).
    pub fn tick(&mut self) {
        self.peers.tick();
        if !self.peers.must_abstain() {
            self.election.tick(&mut self.raft);
        }
    }

    /// Handles a message from another node. Call [`RaftNode::advance`] afterwards.
    pub fn step(&mut self, RaftMessage { message, report, .. }: RaftMessage) {
        let log = &self.raft.raft.raft_log;
        if let Some(error) = self.detect_data_loss(&message) {
            self.fatal_error = Some(error);
            return;
        }
        let mut append = None;
        match message.get_msg_type() {
            MessageType::MsgUnreachable => return self.on_disconnect(message.from),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote | MessageType::MsgTimeoutNow
                if self.peers.must_abstain() =>
            {
                return;
            }
            MessageType::MsgSnapshot => {
                let snapshot = message.get_snapshot().get_metadata();
                if snapshot.index > log.committed && !log.match_term(snapshot.index, snapshot.term) {
                    // The message carries no snapshot data, so raft-rs must not restore from it. The node
                    // downloads the snapshot separately.
                    return self.peers.on_snapshot();
                }
            }
            MessageType::MsgAppend => append = Some((message.index, message.log_term, message.commit)),
            MessageType::MsgHeartbeat => self.peers.on_heartbeat(),
            _ => {}
        }
        self.peers.on_message(message.from, report);
        // raft-rs rejects responses from nodes that are not members, which is harmless.
        _ = self.raft.step(message);
        let log = &self.raft.raft.raft_log;
        if let Some((_, _, leader_commit)) = append.filter(|&(index, term, _)| log.match_term(index, term)) {
            self.peers.on_append(leader_commit.saturating_sub(log.last_index()));
        }
    }

    /// Checks a leader's message for proof that this node or the leader has lost committed entries. Raft
    /// assumes that this cannot happen, so raft-rs would panic or diverge.
    fn detect_data_loss(&self, message: &Message) -> Option<RaftError> {
        let raft = &self.raft.raft;
        let (log, last) = (&raft.raft_log, raft.raft_log.last_index());
        match message.get_msg_type() {
            // A heartbeat's commit index never exceeds what the follower has acknowledged.
            MessageType::MsgHeartbeat if message.commit > last => {
                Some(RaftError::LostEntries { acknowledged: message.commit, last })
            }
            MessageType::MsgAppend if message.term >= raft.term => {
                let index = message.index;
                // Ask raft-rs, not the journal, which may still hold an overwritten entry at this index.
                let committed_term = log.term(index).ok().filter(|term| *term > 0 && index <= log.committed);
                let term = committed_term.filter(|term| *term != message.log_term)?;
                Some(RaftError::ConflictingCommit { committed: LogId { term, index }, last })
            }
            _ => None,
        }
    }

    /// Handles a closed connection. If the peer was the leader, the election timeout is shortened. A leader
    /// that is still alive reconnects, and its next heartbeat resets the timeout.
    fn on_disconnect(&mut self, node: u64) {
        self.peers.on_disconnect(node);
        self.raft.report_unreachable(node);
        if self.raft.raft.leader_id == node && self.raft.raft.state == StateRole::Follower {
            self.election.on_leader_lost(&mut self.raft);
        }
    }

    /// How far this node is behind the leader.
    #[must_use]
    pub fn sync_state(&self) -> SyncState {
        if self.term_if_leader().is_some() { SyncState::CaughtUp } else { self.peers.sync_state() }
    }

    /// The id of the next entry, if this node is the leader and ready to append.
    ///
    /// The caller applies the entry's commands to the replica and then calls [`RaftNode::append`], without
    /// ticking or stepping the node in between.
    #[must_use]
    pub fn next_log_id(&self, replica: &Replica) -> Option<LogId> {
        let raft = &self.raft.raft;
        let index = raft.raft_log.last_index();
        let is_leader = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        // A new leader does not know the commit index until it has committed an entry of its term (§8).
        let can_append = is_leader && raft.commit_to_current_term() && self.is_up_to_date(replica);
        can_append.then_some(LogId { term: raft.term, index: index + 1 })
    }

    /// Whether the replica has applied the whole log.
    #[must_use]
    pub fn is_up_to_date(&self, replica: &Replica) -> bool {
        replica.is_ready()
            && self.apply_queue.is_drained()
            && replica.last_id().index == self.raft.raft.raft_log.last_index()
    }

    /// This node's id.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.raft.raft.id
    }

    /// The current term, if this node is the leader.
    #[must_use]
    pub fn term_if_leader(&self) -> Option<u64> {
        let raft = &self.raft.raft;
        (raft.state == StateRole::Leader).then_some(raft.term)
    }

    /// Appends an entry whose commands are already applied. `id` comes from [`RaftNode::next_log_id`].
    ///
    /// # Errors
    /// If this node is not the leader, or the state hash file cannot be written.
    pub fn append(
        &mut self,
        replica: &mut Replica,
        id: LogId,
        entry: EntryBuilder,
        notify_on: NotifyOn,
    ) -> Result<(), RaftError> {
        let data = Bytes::copy_from_slice(entry.payload());
        self.propose_entry(Entry { data, ..Entry::default() })?;
        self.apply_queue.push_proposed(id);
        replica.append(id, entry, notify_on).map_err(|error| RaftError::Entry { id, error })
    }

    /// Proposes a configuration change, which takes effect when the returned entry is committed.
    ///
    /// # Errors
    /// If this node is not the leader, is transferring leadership, or has a membership change in progress.
    pub fn propose(&mut self, change: &ConfChange) -> Result<LogId, ProposeError> {
        let raft = &self.raft.raft;
        if raft.state != StateRole::Leader || raft.lead_transferee.is_some() {
            return Err(ProposeError::NotLeader);
        }
        // raft-rs would replace such a proposal with an empty entry.
        let must_wait = match change {
            ConfChange::Members(changes) if changes.is_empty() => raft.has_pending_conf(),
            ConfChange::Members(_) | ConfChange::Reset(_) | ConfChange::Join(_) => {
                raft.has_pending_conf() || self.config().is_joint()
            }
            _ => false,
        };
        if must_wait {
            return Err(ProposeError::Pending);
        }
        if change.is_outdated(self.config()) {
            return Err(ProposeError::Outdated);
        }
        let id = LogId { term: raft.term, index: raft.raft_log.last_index() + 1 };
        self.propose_entry(log::to_raft_entry(id, &change.encode_payload(&self.config_store.config)))
            .map_err(|_| ProposeError::Pending)?;
        Ok(id)
    }

    /// Like `RawNode::propose`, but for an already encoded entry of either type.
    fn propose_entry(&mut self, entry: Entry) -> raft::Result<()> {
        let mut proposal = Message::default();
        proposal.set_msg_type(MessageType::MsgPropose);
        proposal.from = self.id();
        proposal.entries = vec![entry].into();
        self.raft.step(proposal)
    }

    /// The committed cluster configuration.
    #[must_use]
    pub fn config(&self) -> &ClusterConfig {
        &self.config_store.config
    }

    /// The match index of `node` and whether it is reachable; `None` unless this node is the leader.
    #[must_use]
    pub fn progress(&self, node: u64) -> Option<(u64, bool)> {
        let progress = self.raft.raft.prs().get(node).filter(|_| self.term_if_leader().is_some())?;
        Some((progress.matched, self.is_reachable(node)))
    }

    /// Whether `node` has sent a message recently. Followers do not talk to each other, so the result is
    /// meaningful only on the leader or during an election.
    #[must_use]
    pub fn is_reachable(&self, node: u64) -> bool {
        let ticks =
            if self.term_if_leader().is_some() { UNREACHABLE_TICKS } else { UNREACHABLE_TICKS_NOT_LEADER };
        node == self.id() || self.peers.had_contact_within(node, ticks)
    }

    /// Updates the disk status that this node attaches to its messages.
    pub fn set_disk_status(&mut self, disk_space: DiskSpace, disk_free: u64) {
        self.report =
            NodeReport { disk_low: matches!(disk_space, DiskSpace::Low { .. }), disk_free, ..self.report };
    }

    /// The latest report of `node`, which may be this node.
    #[must_use]
    pub fn peer_report(&self, node: u64) -> Option<NodeReport> {
        if node == self.id() { Some(self.report) } else { self.peers.report(node) }
    }

    /// The feature version that all members support, if it is higher than the cluster's current one.
    #[must_use]
    pub fn next_feature_version(&self) -> Option<u32> {
        let supported_version =
            |node: &Node| self.peer_report(node.id).map_or(0, |report| report.feature_version);
        let config = self.config();
        config.nodes.iter().map(supported_version).min().filter(|version| *version > config.feature_version)
    }

    /// Asks a quorum to confirm that this node is still the leader (ReadIndex, §8), and returns a read id.
    ///
    /// Read the state before this call. Send the result only when [`RaftNode::confirmed_read_id`] has reached
    /// the returned id, and all entries that the read saw are committed. A request can get lost, but the
    /// confirmation of a later request also confirms all earlier ones.
    pub fn read_index(&mut self) -> u64 {
        self.last_read_id += 1;
        self.raft.read_index(self.last_read_id.to_be_bytes().to_vec());
        self.last_read_id
    }

    /// The highest read id that a quorum has confirmed.
    #[must_use]
    pub fn confirmed_read_id(&self) -> u64 {
        self.confirmed_read_id
    }

    /// Processes everything that raft-rs has pending: persists the vote, applies and appends entries, and
    /// queues messages for [`RaftNode::take_messages`].
    ///
    /// # Errors
    /// Any error is fatal.
    pub fn advance(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        self.raft.store().take_read_error()?;
        self.fatal_error.take().map_or(Ok(()), Err)?;
        loop {
            while self.raft.has_ready() {
                self.handle_ready(replica)?;
            }
            self.apply_queue.apply_to(replica)?;
            // Use raft-rs's applied index, not its commit index: a committed configuration change must be
            // stored before a checkpoint may cover its entry.
            replica.journal.commit(self.raft.raft.raft_log.applied);
            for ready_number in self.outgoing.release(replica.journal.durable_index()) {
                self.raft.on_persist_ready(ready_number);
            }
            if !self.raft.has_ready() {
                self.raft.mut_store().evict(replica.journal.durable_index());
                return Ok(());
            }
        }
    }

    /// Handles one `Ready`. Its entries are persisted asynchronously; `advance` reports the completion.
    fn handle_ready(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        let mut ready = self.raft.ready();
        self.raft.store().take_read_error()?;
        let committed_entries = ready.take_committed_entries();
        if let Some(state) = ready.hs() {
            // Save the term and vote first, because they must be durable before any message is sent.
            let vote = Vote { term: state.term, node: state.vote };
            self.vote_file.save(vote).map_err(RaftError::Disk)?;
        }
        let messages = ready.take_messages();
        let snapshots = messages.iter().filter(|message| message.get_msg_type() == MessageType::MsgSnapshot);
        let snapshot_recipients: Vec<u64> = snapshots.map(|message| message.to).collect();
        self.outgoing.push_sendable(messages);
        for read_state in ready.take_read_states() {
            let read_id = read_state.request_ctx.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
            self.confirmed_read_id = self.confirmed_read_id.max(read_id);
        }
        let entries = ready.take_entries();
        let last_index = entries.last().map_or(0, |entry| entry.index);
        self.raft.mut_store().append(&entries)?;
        let unapplied = self.apply_queue.filter_unapplied(entries);
        if let Some(first) = unapplied.first() {
            self.outgoing.discard_from(first.index);
            if first.index <= replica.last_id().index {
                // The entry conflicts with this node's log: delete it and all that follow (§5.3).
                replica.truncate(self.raft.store().log_id(first.index - 1)?);
            }
        }
        self.apply_queue.enqueue(unapplied);
        self.outgoing.hold_until_durable(ready.number(), last_index, ready.take_persisted_messages());
        self.raft.advance_append_async(ready);
        self.config_store.apply(&committed_entries, &mut self.raft)?;
        self.raft.advance_apply();
        for node in snapshot_recipients {
            // A `MsgSnapshot` carries no snapshot data. Reporting a failure makes raft-rs resend the message
            // until the follower has downloaded a snapshot.
            self.raft.report_snapshot(node, SnapshotStatus::Failure);
        }
        Ok(())
    }

    /// Whether `node` last reported a nearly full disk.
    #[must_use]
    pub fn is_disk_low(&self, node: u64) -> bool {
        self.peer_report(node).is_some_and(|report| report.disk_low)
    }

    /// Whether a majority of the voters is reachable and has disk space.
    #[must_use]
    pub fn quorum_has_disk_space(&self) -> bool {
        let voters = &self.config_store.config.voters;
        let can_store = |node: &&u64| self.is_reachable(**node) && !self.is_disk_low(**node);
        voters.iter().filter(can_store).count() > voters.len() / 2
    }

    /// Takes the messages that are ready to send.
    ///
    /// A node exits if its disk fills up. Entries for a node with a nearly full disk are therefore dropped,
    /// as long as the other nodes can form a quorum.
    pub fn take_messages(&mut self) -> Vec<RaftMessage> {
        let report = self.report;
        let mut messages: Vec<_> =
            self.outgoing.take().map(|message| RaftMessage::new(message, report)).collect();
        messages.retain(|message| {
            !(message.has_entries() && self.is_disk_low(message.to()) && self.quorum_has_disk_space())
        });
        messages
    }

    /// The commit index, as far as this node knows.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    /// The id of the entry at `index`; `None` if there is no such entry or it cannot be read.
    #[must_use]
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        self.raft.store().log_id(index).ok()
    }

    /// The index of the last entry in the log.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    /// The leader's id, if known.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        Some(self.raft.raft.leader_id).filter(|&leader| leader != 0)
    }

    /// Starts transferring leadership to node `to` (Ongaro's dissertation, section 3.10).
    pub fn transfer_leader(&mut self, to: u64) {
        self.raft.transfer_leader(to);
    }
}
