//! One Raft node: feeds ticks and messages to raft-rs, and applies its `Ready` output to the replica.
//!
//! It is deterministic: the same calls in the same order give the same results. The simulation needs this.
//!
//! Invariants:
//! - The term and vote are durable before any message that depends on them is sent (figure 2).
//! - A follower acknowledges entries only once they are durable in its journal.
//! - Once it has started, no call waits for the disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use bbq_store::{DiskSpace, EntryBuilder, NotifyOn, Vote};
use bbq_types::{ClusterVersion, LogId};
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};
use tokio::sync::Notify;

use super::config::{ClusterConfig, ConfChange, Node, Role};
use super::config_store::ConfigStore;
use super::consistency::{ConsistencyCheck, Inconsistency};
use super::election::{ELECTION_TICKS, ELECTION_TICKS_MAX, ElectionTimeout};
use super::entry;
use super::error::{ProposeError, RaftError};
use super::flow::{INFLIGHT_APPENDS_MAX, ReplicationLimits, SendWindows, send_appends};
use super::log::Log;
use super::logger;
use super::message::{Countdown, NodeReport, RaftMessage, Version};
use super::peers::{PeerTracker, RecentCommits, SyncState, UNREACHABLE_TICKS, UNREACHABLE_TICKS_NOT_LEADER};
use super::pending::{ApplyQueue, OutgoingMessages};
use super::stall::DiskHealth;
use super::state_writer::StateWriter;
use super::worker::Spawner;
use crate::replica::Replica;

/// The interval between the leader's heartbeats.
const HEARTBEAT_TICKS: usize = 1;
/// The interval between the pings of a node that has no leader.
const PING_TICKS: u64 = 3;
/// For how long a message shows that its sender takes part in an election. One lost ping is tolerated.
const PRESENCE_TICKS: u64 = 2 * PING_TICKS + 1;
/// For how long a silent node's offer of a cluster version stands. It exceeds [`UNREACHABLE_TICKS`], or the brief
/// pauses of a busy cluster would show as a hold.
const OFFER_TICKS: u64 = 25;
/// The size limit of one append message.
const APPEND_BYTES_MAX: u64 = 256 << 10;
/// A state with fewer bytes of messages is not what fills a disk.
const GAIN_BYTES_MIN: u64 = 1 << 20;

/// The parameters of a [`RaftNode`].
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// This node's id, starting at 1.
    pub id: u64,
    /// The configuration to use if none is stored yet.
    pub initial_config: ClusterConfig,
    /// Seeds the randomized election timeout. The seed must differ between nodes.
    pub seed: u64,
    /// The length of `cluster.peers`; see [`ClusterConfig::has_formed`].
    pub listed_peers: usize,
}

/// A member of a Raft cluster.
///
/// The node does not own its [`Replica`], because the leader's broker applies commands to it directly (see
/// [`RaftNode::next_log_id`]). Every call must pass the same replica.
pub struct RaftNode {
    raft: RawNode<Log>,
    state_writer: StateWriter,
    /// Notified when a background read or write has finished.
    wake: Arc<Notify>,
    recent_commits: RecentCommits,
    config_store: ConfigStore,
    peers: PeerTracker,
    consistency: ConsistencyCheck,
    /// Nodes that were elected although they lack an entry that this node has committed, each with this node's
    /// commit index at that time. See [`Self::is_from_rival`].
    rivals: BTreeMap<u64, u64>,
    /// Pings that wait for `take_messages`.
    pings: Vec<RaftMessage>,
    /// The commit index that the journal had recorded before this start.
    recorded_commit_index: u64,
    /// Whether a tick has passed since the commit index was last recorded.
    has_ticked: bool,
    /// An error that was detected in `step`. The next call to `advance` returns it.
    fatal_error: Option<RaftError>,
    report: NodeReport,
    election: ElectionTimeout,
    /// The ticks of the current leadership transfer in which its target did not wait for its disk.
    transfer_ticks: usize,
    apply_queue: ApplyQueue,
    outgoing: OutgoingMessages,
    send_windows: SendWindows,
    /// The id of the latest ReadIndex request.
    last_read_id: u64,
    /// The id of the latest ReadIndex request that a quorum confirmed.
    confirmed_read_id: u64,
}

impl RaftNode {
    /// Starts a node on a freshly recovered replica. `checkpoint_index` is the last index in its checkpoint.
    ///
    /// # Errors
    /// If the stored vote or configuration cannot be read.
    pub fn new(
        options: RaftOptions,
        replica: &mut Replica,
        checkpoint_index: u64,
    ) -> Result<Self, RaftError> {
        let RaftOptions { id, initial_config, seed, listed_peers } = options;
        let reader = replica.journal.reader();
        let vote_file = reader.open_vote_file().map_err(RaftError::Disk)?;
        let (config_store, config_file) = ConfigStore::open(&reader, initial_config, listed_peers)?;
        // The checkpoint and the stored configuration reflect only committed entries. A configuration that
        // came with a snapshot may be ahead of the log, hence the `min`.
        let commit_index = checkpoint_index.max(config_store.config.index.min(replica.last_id().index));
        replica.journal.commit(commit_index);
        let spawner = Spawner { threads: replica.store.threads(), wake: Arc::default() };
        let conf_state = config_store.config.conf_state();
        let limits = ReplicationLimits::new(replica.store.options().budget);
        let log =
            Log::open(&spawner, &replica.journal, vote_file.latest(), commit_index, conf_state, limits)?;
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
            state_writer: StateWriter::start(&spawner, vote_file, config_file)?,
            wake: spawner.wake,
            recent_commits: RecentCommits::default(),
            config_store,
            peers: PeerTracker::new(),
            consistency: ConsistencyCheck::default(),
            rivals: BTreeMap::new(),
            pings: Vec::new(),
            has_ticked: false,
            recorded_commit_index: replica.journal.recorded_commit_index(),
            fatal_error: None,
            report: NodeReport { version: Version::current(), ..NodeReport::default() },
            election: ElectionTimeout::new(seed),
            transfer_ticks: 0,
            apply_queue: ApplyQueue::default(),
            outgoing: OutgoingMessages::default(),
            send_windows: SendWindows::new(limits),
            last_read_id: 0,
            confirmed_read_id: 0,
        };
        if node.config().voters == [id] {
            // The only voter need not wait for an election timeout.
            node.raft.campaign()?;
        }
        Ok(node)
    }

    /// Advances the node's logical clock by one tick (100 ms in production). A leader also finishes joint
    /// consensus and promotes learners.
    pub fn tick(&mut self) {
        self.peers.tick();
        self.has_ticked = true;
        self.recent_commits.record(self.commit_index());
        // The time that disks take does not count towards the election timeout.
        let waits_for_disk = self.is_disk_stalled(self.id()) || self.state_writer.is_saving_vote();
        let waits_for_voters = self.leader().is_none() && self.does_election_wait_for_disks();
        if self.term_if_leader().is_some() {
            self.tick_leader();
        } else if !waits_for_disk && !waits_for_voters {
            self.election.tick(&mut self.raft);
        }
        if self.term_if_leader().is_some() && !waits_for_disk {
            let change = if self.config().is_joint() { Some(Vec::new()) } else { self.promotable_learners() };
            if let Some(change) = change {
                // A rejected proposal is retried on the next tick.
                _ = self.propose(&ConfChange::Members(change));
            }
        }
        if self.peers.ticks() % PING_TICKS == 1 {
            self.ping_if_leaderless();
        }
    }

    /// raft-rs ends a leadership transfer after an election timeout, and the leader then appends again. That would
    /// defeat a target that is still saving entries or its vote, so the target's time at its disk does not count.
    fn tick_leader(&mut self) {
        let transferee = self.raft.raft.lead_transferee;
        self.election.tick(&mut self.raft);
        let Some(to) = transferee else { return };
        if !(self.is_reachable(to) && self.is_syncing(to)) {
            self.transfer_ticks += 1;
        }
        if self.transfer_ticks >= ELECTION_TICKS || self.is_disk_stalled(to) {
            self.raft.raft.abort_leader_transfer();
        } else if self.term_if_leader().is_some() && !self.is_transferring() {
            self.raft.transfer_leader(to);
        }
    }

    /// Tells the other nodes that this one is up, and whether it waits for its disk. Without a leader, a node may
    /// send nothing else.
    fn ping_if_leaderless(&mut self) {
        if self.leader().is_none() {
            let peers = self.config().nodes.iter().map(|node| node.id).filter(|node| *node != self.id());
            self.pings = peers.map(|to| RaftMessage::ping(self.id(), to, self.report)).collect();
        }
    }

    /// Whether `node` takes part in an election, as far as this node can tell.
    fn is_present(&self, node: u64) -> bool {
        node == self.id() || self.peers.had_contact_within(node, PRESENCE_TICKS)
    }

    /// Whether `node` last reported that it holds back an answer until its disk has finished a write.
    fn is_syncing(&self, node: u64) -> bool {
        self.peer_report(node).is_some_and(|report| report.is_syncing)
    }

    /// Whether an election cannot end until some disk has finished a write. Another campaign would only add writes.
    /// A slow or hung disk holds up nothing while a quorum can do without it.
    fn does_election_wait_for_disks(&self) -> bool {
        self.hears_quorum()
            && !self.config().is_quorum(|node| self.is_present(node) && !self.is_syncing(node))
    }

    /// Whether a majority of the voters has just been heard. A node that follows a leader hears only from that.
    #[must_use]
    pub fn hears_quorum(&self) -> bool {
        self.config().is_quorum(|node| self.is_present(node))
    }

    /// Runs the leader's part of the consistency check. Call it with each tick, while no entry is half applied.
    pub fn check_consistency(&mut self, replica: &Replica) {
        let has_own_entry = self.term_if_leader() == Some(replica.last_id().term);
        if has_own_entry && replica.is_ready() && self.config().nodes.len() > 1 {
            self.consistency.lead(self.id(), &self.config_store.config, replica);
        } else {
            self.consistency.stop_leading();
        }
    }

    /// The difference between replicas that this leader has found, if any.
    #[must_use]
    pub fn inconsistency(&self) -> Option<&Inconsistency> {
        self.consistency.inconsistency()
    }

    /// Whether this leader has found an inconsistency, and `node` is on the side that should not lead.
    pub(super) fn is_outvoted(&self, node: u64) -> bool {
        self.inconsistency().is_some_and(|found| found.is_outvoted(node))
    }

    /// The index at which this leader last found all of the state of `node` equal to its own; otherwise 0.
    #[must_use]
    pub fn verified_index(&self, node: u64) -> u64 {
        self.consistency.verified_index(node)
    }

    /// Whether `node` is a peer whose state this leader has not yet found equal to its own.
    pub(super) fn is_unverified(&self, node: u64) -> bool {
        self.peers.report(node).is_some() && self.verified_index(node) == 0
    }

    /// Notes that this leader gives another node a copy of its state.
    pub(super) fn on_snapshot_sent(&mut self) {
        self.consistency.on_snapshot_sent();
    }

    /// The caught-up learners to promote, chosen so that the number of voters stays odd. Two voters are less
    /// available than one, because both must be up.
    fn promotable_learners(&self) -> Option<Vec<(Node, Option<Role>)>> {
        let config = self.config();
        // The learner must have the entry that made it a learner. An acknowledgement from before it lost its data
        // cannot reach that far.
        let is_caught_up = |node: &&Node| {
            config.learners.contains(&node.id)
                && !self.is_catching_up(node.id)
                && !self.is_disk_stalled(node.id)
                && self
                    .progress(node.id)
                    .is_some_and(|(matched, reachable)| reachable && matched >= config.index)
        };
        let mut caught_up: Vec<_> = config.nodes.iter().filter(is_caught_up).cloned().collect();
        if (config.voters.len() + caught_up.len()).is_multiple_of(2) {
            caught_up.pop();
        }
        (!caught_up.is_empty()).then(|| caught_up.into_iter().map(|node| (node, Some(Role::Voter))).collect())
    }

    /// Handles a message from another node. Call [`RaftNode::advance`] afterwards.
    pub fn step(&mut self, RaftMessage { message, report, is_ping, .. }: RaftMessage) {
        if self.fatal_error.is_some() {
            return;
        }
        // These messages only show that their sender is up.
        if is_ping || !report.is_established && self.is_from_rival(&message) {
            return self.peers.on_message(message.from, report);
        }
        match self.detect_data_loss(&message) {
            // The sender has another history, but no majority follows it yet.
            Some(error @ RaftError::ConflictingCommit { .. }) if !report.is_established => {
                tracing::warn!(node = message.from, "ignoring a leader that no majority follows: {error}");
                self.rivals.insert(message.from, self.commit_index());
                return;
            }
            // This node has lost entries, or the majority has. Either way, this node needs a repair.
            Some(error) => return self.fatal_error = Some(error),
            None => {}
        }
        let log = &self.raft.raft.raft_log;
        if self.must_shed(&message) {
            // This node's disk is stalled, or too many entries are waiting for it.
            self.peers.on_message(message.from, report);
            return self.answer_without_disk(message);
        }
        let mut append = None;
        match message.get_msg_type() {
            MessageType::MsgUnreachable => return self.on_disconnect(message.from),
            // These are the two ways to become a candidate.
            MessageType::MsgTimeoutNow | MessageType::MsgRequestPreVoteResponse
                if self.report.is_draining =>
            {
                return self.peers.on_message(message.from, report);
            }
            // No honest follower acknowledges entries that this leader does not have.
            MessageType::MsgAppendResponse
                if message.term == self.raft.raft.term && message.index > log.last_index() =>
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
            MessageType::MsgAppend => append = Some((message.index, message.log_term)),
            // A heartbeat of an earlier term is from a deposed leader.
            MessageType::MsgHeartbeat if message.term >= self.raft.raft.term => {
                self.peers.on_heartbeat(report);
            }
            _ => {}
        }
        self.peers.on_message(message.from, report);
        let from = message.from;
        let term = self.raft.raft.term;
        // raft-rs rejects responses from nodes that are not members, which is harmless.
        _ = self.raft.step(message);
        match report.checksum {
            Some(checksum) if self.leader() == Some(from) => self.consistency.on_leader_checksum(checksum),
            checksum => self.consistency.on_follower_checksum(from, checksum),
        }
        if self.raft.raft.state == StateRole::Candidate && self.raft.raft.term != term {
            // This message has started an election: it completed a pre-vote, or it transfers leadership.
            metrics::counter!("bbq_cluster_elections_total").increment(1);
            self.election.raise_term(&mut self.raft);
        }
        let log = &self.raft.raft.raft_log;
        if append.is_some_and(|(index, term)| log.match_term(index, term)) {
            // The append fits this node's log.
            self.peers.on_append();
        }
    }

    /// Whether `message` tries to make this node follow another history.
    ///
    /// After a disk was rolled back, two histories can both have committed entries, and a vote cannot tell them
    /// apart. A node gives up its own only for a leader that a majority follows. Otherwise one node could send all
    /// others into repair. Until this node commits again, it neither follows nor elects the rival.
    fn is_from_rival(&self, message: &Message) -> bool {
        let is_response = matches!(
            message.get_msg_type(),
            MessageType::MsgAppendResponse
                | MessageType::MsgHeartbeatResponse
                | MessageType::MsgRequestVoteResponse
                | MessageType::MsgRequestPreVoteResponse
                | MessageType::MsgUnreachable
        );
        !is_response && self.rivals.get(&message.from).is_some_and(|&index| index >= self.commit_index())
    }

    /// Whether `message` must be kept from raft-rs, because it would add to the work that waits for the disk.
    /// That bounds a follower's memory, and keeps a node with a stalled disk out of elections.
    fn must_shed(&self, message: &Message) -> bool {
        let raft = &self.raft.raft;
        let is_stalled = self.is_disk_stalled(raft.id) && raft.state != StateRole::Leader;
        match message.get_msg_type() {
            // A candidate asks for votes only after it has saved its own, so its disk works.
            MessageType::MsgUnreachable | MessageType::MsgRequestVoteResponse => false,
            // The node must learn of a new leader, to forward calls to it.
            MessageType::MsgHeartbeat => {
                let is_news =
                    message.term > raft.term || message.term == raft.term && message.from != raft.leader_id;
                is_stalled && !is_news
            }
            MessageType::MsgAppend => is_stalled || self.raft.store().is_full(),
            _ => is_stalled,
        }
    }

    /// Answers a heartbeat that was shed, so that the leader receives this node's report. Raft recovers from
    /// the loss of any other message.
    fn answer_without_disk(&mut self, mut message: Message) {
        if message.get_msg_type() == MessageType::MsgHeartbeat {
            // A later term deposes the leader, which is pointless unless it is durable.
            let term = if self.state_writer.is_saving_vote() { message.term } else { self.raft.raft.term };
            let mut response = Message { from: self.id(), to: message.from, term, ..Message::default() };
            // The context confirms a read, which only the leader of the latest term may serve.
            if message.term == self.raft.raft.term {
                response.context = message.take_context();
            }
            response.set_msg_type(MessageType::MsgHeartbeatResponse);
            self.outgoing.push_sendable(vec![response]);
        }
    }

    /// Checks a leader's message for proof that this node or the leader has lost committed entries. Raft
    /// assumes that this cannot happen, so raft-rs would panic or diverge.
    fn detect_data_loss(&self, message: &Message) -> Option<RaftError> {
        let raft = &self.raft.raft;
        let log = &raft.raft_log;
        let last = raft.raft_log.last_index();
        if message.term < raft.term {
            return None;
        }
        let commit_index = log.committed.max(self.recorded_commit_index).min(last);
        let conflict = |LogId { term: leader_term, index }| {
            // Ask raft-rs, not the journal, which may still hold an overwritten entry at this index.
            let term = log.term(index).ok().filter(|term| *term > 0 && *term != leader_term)?;
            Some(RaftError::ConflictingCommit { committed: LogId { term, index }, last })
        };
        match message.get_msg_type() {
            // A heartbeat's commit index never exceeds what the follower has acknowledged.
            MessageType::MsgHeartbeat if message.commit > last => {
                Some(RaftError::LostEntries { acknowledged: message.commit, last })
            }
            MessageType::MsgAppend => {
                let previous = LogId { term: message.log_term, index: message.index };
                let ids = [previous].into_iter().chain(message.entries.iter().map(entry::entry_id));
                ids.take_while(|id| id.index <= commit_index).find_map(conflict)
            }
            MessageType::MsgSnapshot => {
                let snapshot = message.get_snapshot().get_metadata();
                let purged = LogId { term: snapshot.term, index: snapshot.index };
                if purged.index <= commit_index { conflict(purged) } else { None }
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
        if self.term_if_leader().is_some() {
            SyncState::CaughtUp
        } else if self.would_gain_space() {
            SyncState::NeedsSnapshot
        } else {
            match self.peers.sync_state() {
                SyncState::CatchingUp if self.report.disk_low && self.peers.gets_no_entries() => {
                    SyncState::OutOfSpace
                }
                SyncState::CaughtUp if !self.config().has_final_role(self.id()) => {
                    SyncState::AwaitingPromotion
                }
                state => state,
            }
        }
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
        mut entry: EntryBuilder,
        notify_on: NotifyOn,
    ) -> Result<(), RaftError> {
        entry.shrink_to_fit();
        let payload = entry.into_payload();
        self.propose_entry(Entry { data: payload.clone(), ..Entry::default() })?;
        self.apply_queue.push_proposed(id);
        replica.append(id, payload, notify_on).map_err(|error| RaftError::Entry { id, error })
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
            ConfChange::Members(_) | ConfChange::Reset(_) | ConfChange::Address(_) => {
                self.is_changing_members()
            }
            ConfChange::Ca(_) => false,
        };
        if must_wait {
            return Err(ProposeError::Pending);
        }
        if change.is_outdated(self.config()) {
            return Err(ProposeError::Outdated);
        }
        let id = LogId { term: raft.term, index: raft.raft_log.last_index() + 1 };
        self.propose_entry(entry::to_raft_entry(id, &change.encode_payload(&self.config_store.config)))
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
        if self.raft.raft.state != StateRole::Leader {
            return None;
        }
        let progress = self.raft.raft.prs().get(node)?;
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
    pub fn set_disk_status(&mut self, disk_space: DiskSpace, disk_free: u64, disk_health: DiskHealth) {
        let disk_low = matches!(disk_space, DiskSpace::Low { .. });
        self.report = NodeReport { disk_low, disk_free, disk_health, ..self.report };
    }

    /// Updates what this node's messages say about the next cluster version.
    pub(super) fn set_upgrade_status(&mut self, offer: ClusterVersion, countdown: Option<Countdown>) {
        self.report = NodeReport { offer: Some(offer), countdown, ..self.report };
    }

    /// The cluster version that `node` offers; `None` if it has closed its connection or fallen silent.
    pub(super) fn offer_of(&self, node: u64) -> Option<ClusterVersion> {
        let is_connected = node == self.id() || self.peers.had_contact_within(node, OFFER_TICKS);
        if is_connected { self.peer_report(node)?.offer } else { None }
    }

    /// Whether this leader has a membership change in progress.
    pub(super) fn is_changing_members(&self) -> bool {
        self.raft.raft.has_pending_conf() || self.config().is_joint()
    }

    /// Updates what this node reports about the size of its state.
    pub(super) fn set_size_status(&mut self, replica: &Replica) {
        self.report.memory_low = replica.is_over_budget();
        let is_any_disk_low = self.config().nodes.iter().any(|node| self.is_disk_low(node.id));
        self.report.message_bytes =
            is_any_disk_low.then(|| replica.engine.queues().map(|queue| queue.depth().bytes).sum());
    }

    /// Sets how long a write can take on this node's disk. The other nodes are assumed to have similar disks.
    pub(super) fn set_write_ticks(&mut self, ticks: u32) {
        self.recent_commits.set_write_ticks(ticks);
    }

    /// Whether this follower should replace its state by the leader's, which has become much smaller. With a
    /// nearly full disk it gets no entries (see [`Self::take_messages`]), so it misses the acks that would free it.
    fn would_gain_space(&self) -> bool {
        let leader_bytes = self.leader().and_then(|leader| self.peers.report(leader)?.message_bytes);
        let is_much_smaller = |(own, leader): (u64, u64)| own >= GAIN_BYTES_MIN && leader <= own / 4 * 3;
        self.report.disk_low
            && self.peers.gets_no_entries()
            && self.report.message_bytes.zip(leader_bytes).is_some_and(is_much_smaller)
    }

    /// Whether `node` last reported a stalled disk.
    #[must_use]
    pub fn is_disk_stalled(&self, node: u64) -> bool {
        self.peer_report(node).is_some_and(|report| report.disk_health == DiskHealth::Stalled)
    }

    /// Whether this leader knows that `node` lacks entries that were committed about a second ago or, on slow disks,
    /// four fsyncs ago.
    #[must_use]
    pub fn is_catching_up(&self, node: u64) -> bool {
        let is_behind = |(matched, _): (u64, bool)| matched == 0 || matched < self.recent_commits.oldest();
        node != self.id() && self.progress(node).is_some_and(is_behind)
    }

    /// Notified when [`RaftNode::advance`] should be called, because a read or a write has finished.
    pub(super) fn wake(&self) -> Arc<Notify> {
        Arc::clone(&self.wake)
    }

    /// See [`StateWriter::progress`].
    pub(super) fn state_write_progress(&self) -> Option<u64> {
        self.state_writer.progress()
    }

    /// Whether [`RaftNode::advance`] has left entries that the next call can apply.
    pub(super) fn has_entries_to_apply(&self, replica: &Replica) -> bool {
        self.state_writer.is_idle() && self.apply_queue.can_apply_to(replica)
    }

    /// The latest report of `node`, which may be this node.
    #[must_use]
    pub fn peer_report(&self, node: u64) -> Option<NodeReport> {
        if node == self.id() { Some(self.report) } else { self.peers.report(node) }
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
        self.fatal_error.take().map_or(Ok(()), Err)?;
        self.state_writer.collect()?;
        self.send_windows.adjust(&mut self.raft.raft, self.peers.ticks());
        if self.raft.store().collect_reads()? {
            self.send_old_entries();
        }
        self.handle_readies(replica)?;
        if self.state_writer.is_idle() {
            self.apply_queue.apply_to(replica, |replica| self.consistency.answer(replica))?;
            if let Some(ready_number) = self.outgoing.release(replica.journal.durable_index()) {
                self.raft.on_persist_ready(ready_number);
            }
            self.handle_readies(replica)?;
        }
        // Use raft-rs's applied index, not its commit index: a committed configuration change must be stored
        // before a checkpoint may cover its entry.
        let applied_index = self.raft.raft.raft_log.applied;
        if self.state_writer.is_idle() {
            replica.journal.commit(applied_index);
        }
        // A replica that is being rebuilt has not applied its log.
        if replica.is_ready() {
            self.peers.on_applied(applied_index.min(replica.last_id().index));
        }
        if std::mem::take(&mut self.has_ticked) {
            replica.journal.record_commit_index();
        }
        // A leader is about to send its uncommitted entries. The broker bounds their size.
        let evictable_index = if self.term_if_leader().is_some() { self.commit_index() } else { u64::MAX };
        self.raft.mut_store().evict(replica.journal.durable_index(), evictable_index, applied_index);
        self.raft.store().release_reads(|| self.next_indexes().into_iter().map(|(_, next)| next).collect());
        Ok(())
    }

    /// Each follower of this leader, with the index of the next entry to send to it.
    fn next_indexes(&self) -> Vec<(u64, u64)> {
        let raft = &self.raft.raft;
        let next_indexes = raft.prs().iter().map(|(node, progress)| (*node, progress.next_idx));
        let is_follower = |(node, _): &(u64, u64)| raft.state == StateRole::Leader && *node != raft.id;
        let mut followers: Vec<_> = next_indexes.filter(is_follower).collect();
        followers.sort_unstable();
        followers
    }

    /// Sends followers the entries that have been read from the journal, and starts reading the next ones.
    fn send_old_entries(&mut self) {
        for (node, _) in self.next_indexes() {
            send_appends(&mut self.raft.raft, node, |raft, next_index| raft.store().is_uncached(next_index));
        }
    }

    fn handle_readies(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        while self.raft.has_ready() {
            self.handle_ready(replica)?;
        }
        Ok(())
    }

    /// Handles one `Ready`. Its entries are persisted asynchronously; `advance` reports the completion.
    fn handle_ready(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        let mut ready = self.raft.ready();
        let committed_entries = ready.take_committed_entries();
        if let Some(state) = ready.hs() {
            self.state_writer.save_vote(Vote { term: state.term, node: state.vote });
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
        self.raft.mut_store().append(&entries);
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
        if self.config_store.apply(&committed_entries, &mut self.raft)? {
            self.state_writer.save_config(&self.config_store.config);
        }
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

    /// Whether a quorum is reachable and has disk space.
    #[must_use]
    pub fn quorum_has_disk_space(&self) -> bool {
        self.config().is_quorum(|node| self.is_reachable(node) && !self.is_disk_low(node))
    }

    /// Takes the messages that are ready to send.
    ///
    /// A node exits if its disk fills up. Entries for a node with a nearly full disk are therefore dropped,
    /// as long as the other nodes can form a quorum. So are entries for a node with a stalled disk.
    pub fn take_messages(&mut self) -> Vec<RaftMessage> {
        let is_syncing = !self.state_writer.is_idle() || self.outgoing.is_holding();
        if is_syncing != self.report.is_syncing {
            self.report.is_syncing = is_syncing;
            self.ping_if_leaderless();
        }
        let is_established = self.term_if_leader().is_some() && self.raft.raft.commit_to_current_term();
        let checksum = self.consistency.own_checksum();
        let report =
            NodeReport { is_established, commit_index: self.commit_index(), checksum, ..self.report };
        let sendable = self.outgoing.take(|message| self.state_writer.may_send(message));
        let mut messages: Vec<_> = sendable.map(|message| RaftMessage::new(message, report)).collect();
        let must_not_store =
            |node| self.is_disk_stalled(node) || self.is_disk_low(node) && self.quorum_has_disk_space();
        for message in
            messages.extract_if(.., |it| it.has_entries() && must_not_store(it.to())).collect::<Vec<_>>()
        {
            // Otherwise the leader would go on as if the entries had been sent, and read ever more of them.
            self.raft.report_unreachable(message.to());
        }
        let mut messages = self.send_windows.pass(&self.raft.raft, messages, self.peers.ticks());
        self.send_windows.adjust(&mut self.raft.raft, self.peers.ticks());
        // Requests for a term that `raise_term` has skipped would only cost the voters a write.
        messages.retain(|it| !it.is_vote_request() || it.message.term >= self.raft.raft.term);
        messages.append(&mut self.pings);
        messages
    }

    /// The commit index, as far as this node knows.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    /// The id of the entry at `index`; `None` if there is no such entry.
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
        if !self.is_disk_stalled(to) && self.raft.raft.lead_transferee != Some(to) {
            self.transfer_ticks = 0;
            self.raft.transfer_leader(to);
        }
    }

    /// Keeps this node from standing for election. It still votes and replicates. Returns whether it leads, or is
    /// already a candidate.
    pub(super) fn begin_drain(&mut self) -> bool {
        self.report.is_draining = true;
        matches!(self.raft.raft.state, StateRole::Leader | StateRole::Candidate)
    }

    pub(super) fn is_transferring(&self) -> bool {
        self.raft.raft.lead_transferee.is_some()
    }

    /// Stops leading without a successor. The other nodes hold an election.
    pub(super) fn step_down(&mut self) {
        let term = self.raft.raft.term;
        self.raft.raft.become_follower(term, raft::INVALID_ID);
    }
}
