//! A member: drives the library with what it is told, and its replica with what the library decides.

use bbq_store::{Awaited, DiskRoom, EntryBuilder, Vote, Votes};
use bbq_types::LogId;
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};

use super::config_store::{self, ConfigStore};
use super::election::{ELECTION_TICKS, ElectionTimeout};
use super::log::{self, Log};
use super::message::{NodeReport, RaftMessage};
use super::outgoing::OutgoingLetters;
use super::peers::{PeerTracker, SILENT_TICKS, SyncState, VOTING_TICKS};
use super::steps::ApplyQueue;
use super::{ClusterConfig, ConfChange, Node, ProposeError, RaftError, RaftOptions};
use crate::raft::replica::Replica;

/// A leader lets others hear of it at each tick.
const HEARTBEAT_TICKS: usize = 1;
/// Entries go to others in letters of this size, and so many before the first is answered. For a node that catches up, all of them may be
/// read from disk at once, while callers wait.
const LETTER_BYTES_MAX: u64 = 256 << 10;
const LETTERS_MAX: usize = 16;

/// One of the nodes that agree.
///
/// Its replica is not its own, but must always be the same: the leader changes it, see [`RaftNode::next`], and all others follow.
pub struct RaftNode {
    raft: RawNode<Log>,
    votes: Votes,
    agreed: ConfigStore,
    others: PeerTracker,
    forgot: Option<RaftError>,
    report: NodeReport,
    patience: ElectionTimeout,
    steps: ApplyQueue,
    outgoing: OutgoingLetters,
    /// How many questions were asked, and answered.
    asked: u64,
    confirmed: u64,
}

impl RaftNode {
    /// Lets a replica take part that has just been recovered. `checkpoint` is the last entry that the state files had.
    ///
    /// # Errors
    /// If its votes or its charter can't be read.
    pub fn new(part: RaftOptions, replica: &mut Replica, checkpoint: u64) -> Result<Self, RaftError> {
        let RaftOptions { id: node, initial_config: charter, seed: luck, feature_version: level } = part;
        let reader = replica.journal.reader();
        let votes = reader.votes().map_err(RaftError::Disk)?;
        let agreed = ConfigStore::open(&reader, charter, level)?;
        // Nothing that was not agreed upon is in a checkpoint, or in the charter. With a copy of the leader's state comes a charter that may
        // be newer.
        let committed = checkpoint.max(agreed.charter.index.min(replica.last().index));
        replica.journal.commit(committed);
        let log = Log::new(&replica.journal, votes.latest(), committed, agreed.charter.votes());
        let config = Config {
            id: node,
            applied: committed,
            election_tick: ELECTION_TICKS,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: LETTER_BYTES_MAX,
            max_inflight_msgs: LETTERS_MAX,
            pre_vote: true,
            check_quorum: true,
            ..Config::default()
        };
        // Its own notes are for those who mend it.
        let silent = slog::Logger::root(slog::Discard, slog::o!());
        let mut member = Self {
            raft: RawNode::new(&config, log, &silent)?,
            votes,
            agreed,
            others: PeerTracker::new(replica.journal.torn()),
            forgot: None,
            report: NodeReport { feature_version: level, ..NodeReport::default() },
            patience: ElectionTimeout(luck),
            steps: ApplyQueue::default(),
            outgoing: OutgoingLetters::default(),
            asked: 0,
            confirmed: 0,
        };
        if member.agreed.charter.voters == [node] {
            // There is nobody to wait for.
            member.raft.campaign()?;
        }
        member.patience.draw(&mut member.raft.raft);
        Ok(member)
    }

    /// Time passes: a tenth of a second.
    pub fn tick(&mut self) {
        self.others.tick();
        if !self.others.must_abstain() {
            self.raft.tick();
            self.patience.draw(&mut self.raft.raft);
        }
    }

    /// A letter came.
    pub fn step(&mut self, letter: RaftMessage) {
        let message = letter.message;
        let log = &self.raft.raft.raft_log;
        if let Some(lost) = config_store::contradiction(&self.raft.raft, &message) {
            self.forgot = Some(lost);
            return;
        }
        let mut sent = None;
        match message.get_msg_type() {
            MessageType::MsgUnreachable => return self.on_disconnect(message.from),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote | MessageType::MsgTimeoutNow
                if self.others.must_abstain() =>
            {
                return;
            }
            MessageType::MsgSnapshot => {
                let from = message.get_snapshot().get_metadata();
                if from.index > log.committed && !log.match_term(from.index, from.term) {
                    return self.others.fall_behind();
                }
            }
            MessageType::MsgAppend => sent = Some((message.index, message.log_term, message.commit)),
            MessageType::MsgHeartbeat => self.others.heartbeat(),
            _ => {}
        }
        self.others.hear(message.from, letter.report);
        // The library refuses letters of strangers, and letters that came too late.
        _ = self.raft.step(message);
        self.patience.draw(&mut self.raft.raft);
        let log = &self.raft.raft.raft_log;
        if let Some((_, _, committed)) = sent.filter(|&(index, term, _)| log.match_term(index, term)) {
            self.others.catch_up(committed.saturating_sub(log.last_index()));
        }
    }

    /// A node closed its connection. If it led, the others need not wait until it has been silent for long; if it lives, it says so at once.
    fn on_disconnect(&mut self, node: u64) {
        self.others.lose(node);
        self.raft.report_unreachable(node);
        let raft = &mut self.raft.raft;
        if raft.leader_id == node && raft.state == StateRole::Follower {
            raft.leader_id = 0;
            self.patience.hurry(raft);
        }
    }

    /// How far this node is behind the leader.
    #[must_use]
    pub fn sync_state(&self) -> SyncState {
        if self.leader_term().is_some() { SyncState::CaughtUp } else { self.others.standing() }
    }

    /// The place of the next entry, if this node leads and may fill one. Whoever fills it carries its commands out on the replica, and
    /// then appends it; nothing may come between.
    #[must_use]
    pub fn next_log_id(&self, replica: &Replica) -> Option<LogId> {
        let raft = &self.raft.raft;
        let index = raft.raft_log.last_index();
        let leads = raft.state == StateRole::Leader && raft.lead_transferee.is_none();
        // Until something of its own term is agreed upon, it does not know what else is.
        let may = leads && raft.commit_to_current_term() && self.is_up_to_date(replica);
        may.then_some(LogId { term: raft.term, index: index + 1 })
    }

    /// Whether the state is that of the last entry of the log.
    #[must_use]
    pub fn is_up_to_date(&self, replica: &Replica) -> bool {
        replica.is_ready()
            && self.steps.are_done()
            && replica.last().index == self.raft.raft.raft_log.last_index()
    }

    /// This node's number.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.raft.raft.id
    }

    /// The election that this node won, while it leads.
    #[must_use]
    pub fn leader_term(&self) -> Option<u64> {
        let raft = &self.raft.raft;
        (raft.state == StateRole::Leader).then_some(raft.term)
    }

    /// Appends the entry whose place was [`RaftNode::next`], and whose commands were carried out.
    ///
    /// # Errors
    /// If this node does not lead, or the file for state hashes could not be written.
    pub fn append(
        &mut self,
        replica: &mut Replica,
        id: LogId,
        entry: EntryBuilder,
        awaited: Awaited,
    ) -> Result<(), RaftError> {
        let data = Bytes::copy_from_slice(entry.payload());
        self.propose_entry(Entry { data, ..Entry::default() })?;
        self.steps.lead(id);
        replica.append(id, entry, awaited).map_err(|error| RaftError::Entry { id, error })
    }

    /// Proposes a change of what the members agree upon besides the queues. It is made once the entry that this returns is committed.
    ///
    /// # Errors
    /// If this node may not propose it now.
    pub fn propose(&mut self, change: &ConfChange) -> Result<LogId, ProposeError> {
        let raft = &self.raft.raft;
        if raft.state != StateRole::Leader || raft.lead_transferee.is_some() {
            return Err(ProposeError::NotLeader);
        }
        if raft.has_pending_conf() && matches!(change, ConfChange::Members { .. }) {
            return Err(ProposeError::Pending);
        }
        let id = LogId { term: raft.term, index: raft.raft_log.last_index() + 1 };
        self.propose_entry(log::entry(id, &change.payload(&self.agreed.charter)))
            .map_err(|_| ProposeError::Pending)?;
        Ok(id)
    }

    /// Gives the log its next entry.
    fn propose_entry(&mut self, entry: Entry) -> raft::Result<()> {
        let mut proposal = Message::default();
        proposal.set_msg_type(MessageType::MsgPropose);
        proposal.from = self.id();
        proposal.entries = vec![entry].into();
        self.raft.raft.step(proposal)
    }

    #[must_use]
    pub fn config(&self) -> &ClusterConfig {
        &self.agreed.charter
    }

    /// Up to which entry another member has everything, if this node leads, and whether that is heard of.
    #[must_use]
    pub fn progress(&self, node: u64) -> Option<(u64, bool)> {
        let progress = self.raft.raft.prs().get(node).filter(|_| self.leader_term().is_some())?;
        Some((progress.matched, self.is_reachable(node)))
    }

    /// Whether this node hears of another one. Only leaders hear of all the time; others do when there is nobody who leads.
    #[must_use]
    pub fn is_reachable(&self, node: u64) -> bool {
        let silence = if self.leader_term().is_some() { SILENT_TICKS } else { VOTING_TICKS };
        node == self.id() || self.others.is_heard_of(node, silence)
    }

    /// Says how this node's disk is. The others hear of it.
    pub fn report_disk(&mut self, room: DiskRoom, disk_free: u64) {
        self.report = NodeReport { disk_low: matches!(room, DiskRoom::Low { .. }), disk_free, ..self.report };
    }

    #[must_use]
    pub fn peer_report(&self, node: u64) -> Option<NodeReport> {
        if node == self.id() { Some(self.report) } else { self.others.report(node) }
    }

    /// A higher level of entries, once all members know it.
    #[must_use]
    pub fn next_feature_version(&self) -> Option<u32> {
        let known = |node: &Node| self.peer_report(node.id).map_or(0, |report| report.feature_version);
        self.agreed
            .charter
            .nodes
            .iter()
            .map(known)
            .min()
            .filter(|known| *known > self.agreed.charter.feature_version)
    }

    /// Asks the others whether this node still leads, and numbers the question. If somebody else does, what this node knows is old. So what
    /// was read before may leave once [`RaftNode::confirmed`] has come to that number, and what was read is committed. A question may get
    /// lost; a later one stands for it.
    pub fn read_index(&mut self) -> u64 {
        self.asked += 1;
        self.raft.read_index(self.asked.to_be_bytes().to_vec());
        self.asked
    }

    /// The last question that was answered with yes.
    #[must_use]
    pub fn confirmed_read(&self) -> u64 {
        self.confirmed
    }

    /// Does what follows from all that it was told since.
    ///
    /// # Errors
    /// As of the store. Then this node may not go on.
    pub fn advance(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        self.raft.store().check()?;
        self.forgot.take().map_or(Ok(()), Err)?;
        loop {
            while self.raft.has_ready() {
                self.handle_ready(replica)?;
            }
            self.steps.follow(replica)?;
            // A committed entry that is not on this disk yet may still change the charter, which has to be written first.
            replica.journal.commit(self.raft.raft.raft_log.applied);
            for saved in self.outgoing.release(replica.journal.durable()) {
                self.raft.on_persist_ready(saved);
            }
            if !self.raft.has_ready() {
                self.raft.mut_store().forget(replica.journal.durable());
                self.patience.draw(&mut self.raft.raft);
                return Ok(());
            }
        }
    }

    /// The log has changed, or there is something to say.
    fn handle_ready(&mut self, replica: &mut Replica) -> Result<(), RaftError> {
        let mut ready = self.raft.ready();
        self.raft.store().check()?;
        let committed = ready.take_committed_entries();
        if let Some(state) = ready.hs() {
            // Before anybody hears of it.
            let vote = Vote { term: state.term, node: state.vote };
            self.votes.cast(vote).map_err(RaftError::Disk)?;
        }
        let letters = ready.take_messages();
        let states = letters.iter().filter(|letter| letter.get_msg_type() == MessageType::MsgSnapshot);
        let without_entries: Vec<u64> = states.map(|letter| letter.to).collect();
        self.outgoing.send(letters);
        for answer in ready.take_read_states() {
            let question = answer.request_ctx.first_chunk().map_or(0, |number| u64::from_be_bytes(*number));
            self.confirmed = self.confirmed.max(question);
        }
        let entries = ready.take_entries();
        let last = entries.last().map_or(0, |entry| entry.index);
        self.raft.mut_store().append(&entries)?;
        let missing = self.steps.missing(entries);
        if let Some(first) = missing.first() {
            self.outgoing.take_back(first.index);
            if first.index <= replica.last().index {
                // The log goes on with another's entry: whatever else this node has from there on never happened.
                replica.truncate(self.raft.store().id_of(first.index - 1)?);
            }
        }
        self.steps.replace(missing);
        self.outgoing.send_after(ready.number(), last, ready.take_persisted_messages());
        self.raft.advance_append_async(ready);
        self.agreed.decide(&committed, &mut self.raft)?;
        self.raft.advance_apply();
        for node in without_entries {
            // Nobody sends it: the letter only says that it is needed, and is repeated until the node has it.
            self.raft.report_snapshot(node, SnapshotStatus::Failure);
        }
        Ok(())
    }

    /// Whether a member said that its disk is nearly full.
    #[must_use]
    pub fn is_disk_low(&self, node: u64) -> bool {
        self.peer_report(node).is_some_and(|report| report.disk_low)
    }

    /// Whether a majority is there and has room on its disks.
    #[must_use]
    pub fn quorum_has_disk_space(&self) -> bool {
        let voters = &self.agreed.charter.voters;
        let has_room = |node: &&u64| self.is_reachable(**node) && !self.is_disk_low(**node);
        voters.iter().filter(has_room).count() > voters.len() / 2
    }

    /// Letters to the others. A node whose disk is nearly full gets no entries as long as others can store them: it would end.
    pub fn take_messages(&mut self) -> Vec<RaftMessage> {
        let report = self.report;
        let mut letters: Vec<_> =
            self.outgoing.take().map(|message| RaftMessage::new(message, report)).collect();
        letters.retain(|letter| {
            !(letter.has_entries() && self.is_disk_low(letter.to()) && self.quorum_has_disk_space())
        });
        letters
    }

    /// The last entry that is agreed upon, as far as this node knows. What follows from later ones must not leave.
    #[must_use]
    pub fn commit_index(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    /// `None` if the journal has no entry there, or it can't be read.
    #[must_use]
    pub fn log_id(&self, index: u64) -> Option<LogId> {
        self.raft.store().id_of(index).ok()
    }

    /// The last entry of the log.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        Some(self.raft.raft.leader_id).filter(|&leader| leader != 0)
    }

    /// Lets another one lead.
    pub fn transfer_leader(&mut self, to: u64) {
        self.raft.transfer_leader(to);
    }
}
