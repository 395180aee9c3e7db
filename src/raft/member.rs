//! A member: drives the library with what it is told, and its replica with what the library decides.

use bbq_store::{Awaited, DiskRoom, EntryBuilder, Vote, Votes};
use bbq_types::LogId;
use bytes::Bytes;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode, SnapshotStatus, StateRole};

use super::agreed::{self, Agreed};
use super::letter::{Letter, MemberReport};
use super::log::{self, Log};
use super::others::{Others, SILENT_TICKS, Standing, VOTING_TICKS};
use super::outgoing::OutgoingLetters;
use super::patience::{ELECTION_TICKS, Patience};
use super::steps::Steps;
use super::{ChangeRefused, Charter, CharterChange, ConsensusError, Node, Participant};
use crate::raft::replica::Replica;

/// A leader lets others hear of it at each tick.
const HEARTBEAT_TICKS: usize = 1;
/// Entries go to others in letters of this size, and so many before the first is answered. For a node that catches up, all of them may be
/// read from disk at once, while callers wait.
const LETTER_BYTES_MAX: u64 = 256 << 10;
const LETTERS_MAX: usize = 16;

/// One of the nodes that agree.
///
/// Its replica is not its own, but must always be the same: the leader changes it, see [`Member::next`], and all others follow.
pub struct Member {
    raft: RawNode<Log>,
    votes: Votes,
    agreed: Agreed,
    others: Others,
    forgot: Option<ConsensusError>,
    report: MemberReport,
    patience: Patience,
    steps: Steps,
    outgoing: OutgoingLetters,
    /// How many questions were asked, and answered.
    asked: u64,
    confirmed: u64,
}

impl Member {
    /// Lets a replica take part that has just been recovered. `checkpoint` is the last entry that the state files had.
    ///
    /// # Errors
    /// If its votes or its charter can't be read.
    pub fn new(part: Participant, replica: &mut Replica, checkpoint: u64) -> Result<Self, ConsensusError> {
        let Participant { node, charter, luck, level } = part;
        let reader = replica.journal.reader();
        let votes = reader.votes().map_err(ConsensusError::Disk)?;
        let agreed = Agreed::open(&reader, charter, level)?;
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
            others: Others::new(replica.journal.torn()),
            forgot: None,
            report: MemberReport { level, ..MemberReport::default() },
            patience: Patience(luck),
            steps: Steps::default(),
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
    pub fn read(&mut self, letter: Letter) {
        let message = letter.message;
        let log = &self.raft.raft.raft_log;
        if let Some(lost) = agreed::contradiction(&self.raft.raft, &message) {
            self.forgot = Some(lost);
            return;
        }
        let mut sent = None;
        match message.get_msg_type() {
            MessageType::MsgUnreachable => return self.lose(message.from),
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
    fn lose(&mut self, node: u64) {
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
    pub fn standing(&self) -> Standing {
        if self.leads().is_some() { Standing::Level } else { self.others.standing() }
    }

    /// The place of the next entry, if this node leads and may fill one. Whoever fills it carries its commands out on the replica, and
    /// then appends it; nothing may come between.
    #[must_use]
    pub fn next(&self, replica: &Replica) -> Option<LogId> {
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
        replica.is_back()
            && self.steps.are_done()
            && replica.last().index == self.raft.raft.raft_log.last_index()
    }

    /// This node's number.
    #[must_use]
    pub fn node(&self) -> u64 {
        self.raft.raft.id
    }

    /// The election that this node won, while it leads.
    #[must_use]
    pub fn leads(&self) -> Option<u64> {
        let raft = &self.raft.raft;
        (raft.state == StateRole::Leader).then_some(raft.term)
    }

    /// Appends the entry whose place was [`Member::next`], and whose commands were carried out.
    ///
    /// # Errors
    /// If this node does not lead, or the file for state hashes could not be written.
    pub fn append(
        &mut self,
        replica: &mut Replica,
        id: LogId,
        entry: EntryBuilder,
        awaited: Awaited,
    ) -> Result<(), ConsensusError> {
        let data = Bytes::copy_from_slice(entry.payload());
        self.fill(Entry { data, ..Entry::default() })?;
        self.steps.lead(id);
        replica.append(id, entry, awaited).map_err(|error| ConsensusError::Entry { id, error })
    }

    /// Proposes a change of what the members agree upon besides the queues. It is made once the entry that this returns is committed.
    ///
    /// # Errors
    /// If this node may not propose it now.
    pub fn propose(&mut self, change: &CharterChange) -> Result<LogId, ChangeRefused> {
        let raft = &self.raft.raft;
        if raft.state != StateRole::Leader || raft.lead_transferee.is_some() {
            return Err(ChangeRefused::NotLeading);
        }
        if raft.has_pending_conf() && matches!(change, CharterChange::Members { .. }) {
            return Err(ChangeRefused::Pending);
        }
        let id = LogId { term: raft.term, index: raft.raft_log.last_index() + 1 };
        self.fill(log::entry(id, &change.payload(&self.agreed.charter)))
            .map_err(|_| ChangeRefused::Pending)?;
        Ok(id)
    }

    /// Gives the log its next entry.
    fn fill(&mut self, entry: Entry) -> raft::Result<()> {
        let mut proposal = Message::default();
        proposal.set_msg_type(MessageType::MsgPropose);
        proposal.from = self.node();
        proposal.entries = vec![entry].into();
        self.raft.raft.step(proposal)
    }

    #[must_use]
    pub fn charter(&self) -> &Charter {
        &self.agreed.charter
    }

    /// Up to which entry another member has everything, if this node leads, and whether that is heard of.
    #[must_use]
    pub fn progress(&self, node: u64) -> Option<(u64, bool)> {
        let progress = self.raft.raft.prs().get(node).filter(|_| self.leads().is_some())?;
        Some((progress.matched, self.is_heard_of(node)))
    }

    /// Whether this node hears of another one. Only leaders hear of all the time; others do when there is nobody who leads.
    #[must_use]
    pub fn is_heard_of(&self, node: u64) -> bool {
        let silence = if self.leads().is_some() { SILENT_TICKS } else { VOTING_TICKS };
        node == self.node() || self.others.is_heard_of(node, silence)
    }

    /// Says how this node's disk is. The others hear of it.
    pub fn report_disk(&mut self, room: DiskRoom, disk_free: u64) {
        self.report =
            MemberReport { is_full: matches!(room, DiskRoom::Low { .. }), disk_free, ..self.report };
    }

    #[must_use]
    pub fn report(&self, node: u64) -> Option<MemberReport> {
        if node == self.node() { Some(self.report) } else { self.others.report(node) }
    }

    /// A higher level of entries, once all members know it.
    #[must_use]
    pub fn next_level(&self) -> Option<u32> {
        let known = |node: &Node| self.report(node.number).map_or(0, |report| report.level);
        self.agreed.charter.nodes.iter().map(known).min().filter(|known| *known > self.agreed.charter.level)
    }

    /// Asks the others whether this node still leads, and numbers the question. If somebody else does, what this node knows is old. So what
    /// was read before may leave once [`Member::confirmed`] has come to that number, and what was read is committed. A question may get
    /// lost; a later one stands for it.
    pub fn ask(&mut self) -> u64 {
        self.asked += 1;
        self.raft.read_index(self.asked.to_be_bytes().to_vec());
        self.asked
    }

    /// The last question that was answered with yes.
    #[must_use]
    pub fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Does what follows from all that it was told since.
    ///
    /// # Errors
    /// As of the store. Then this node may not go on.
    pub fn go_on(&mut self, replica: &mut Replica) -> Result<(), ConsensusError> {
        self.raft.store().check()?;
        self.forgot.take().map_or(Ok(()), Err)?;
        loop {
            while self.raft.has_ready() {
                self.settle(replica)?;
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
    fn settle(&mut self, replica: &mut Replica) -> Result<(), ConsensusError> {
        let mut ready = self.raft.ready();
        self.raft.store().check()?;
        let committed = ready.take_committed_entries();
        if let Some(state) = ready.hs() {
            // Before anybody hears of it.
            let vote = Vote { term: state.term, node: state.vote };
            self.votes.cast(vote).map_err(ConsensusError::Disk)?;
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
                replica.cut(self.raft.store().id_of(first.index - 1)?);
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
    pub fn is_full(&self, node: u64) -> bool {
        self.report(node).is_some_and(|report| report.is_full)
    }

    /// Whether a majority is there and has room on its disks.
    #[must_use]
    pub fn has_room(&self) -> bool {
        let voters = &self.agreed.charter.voters;
        let has_room = |node: &&u64| self.is_heard_of(**node) && !self.is_full(**node);
        voters.iter().filter(has_room).count() > voters.len() / 2
    }

    /// Letters to the others. A node whose disk is nearly full gets no entries as long as others can store them: it would end.
    pub fn letters(&mut self) -> Vec<Letter> {
        let report = self.report;
        let mut letters: Vec<_> = self.outgoing.take().map(|message| Letter::new(message, report)).collect();
        letters.retain(|letter| !(letter.has_entries() && self.is_full(letter.to()) && self.has_room()));
        letters
    }

    /// The last entry that is agreed upon, as far as this node knows. What follows from later ones must not leave.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.raft.raft.raft_log.committed
    }

    /// `None` if the journal has no entry there, or it can't be read.
    #[must_use]
    pub fn id_of(&self, index: u64) -> Option<LogId> {
        self.raft.store().id_of(index).ok()
    }

    /// The last entry of the log.
    #[must_use]
    pub fn last(&self) -> u64 {
        self.raft.raft.raft_log.last_index()
    }

    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        Some(self.raft.raft.leader_id).filter(|&leader| leader != 0)
    }

    /// Lets another one lead.
    pub fn hand_over(&mut self, to: u64) {
        self.raft.transfer_leader(to);
    }
}
