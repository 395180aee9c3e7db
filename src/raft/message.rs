//! Letters: what members tell each other, and the bytes that they are on the way.

use bbq_types::{LogId, Timestamp};
use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb::{ConfState, Message, MessageType};

use super::log;

/// The status that each node reports about itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// The newest entries that its program can carry out, see [`FEATURE_VERSION`](super::LEVEL).
    pub feature_version: u32,
    /// Its disk is nearly full.
    pub disk_low: bool,
    /// Free bytes on its disk.
    pub disk_free: u64,
}

/// Something that one member has to tell another. It may be lost, late, or come twice.
#[derive(Clone, Debug)]
pub struct RaftMessage {
    pub(super) message: Message,
    pub(super) report: NodeReport,
    /// How late it is by the leader's clock; zero if another node writes.
    time: Timestamp,
}

/// A letter as it is sent. The Raft library's own decoder has an exploitable flaw, so it never sees bytes from the network.
#[derive(Clone, PartialEq, prost::Message)]
struct WireLetter {
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    to: u64,
    #[prost(uint64, tag = "3")]
    from: u64,
    #[prost(uint64, tag = "4")]
    term: u64,
    #[prost(uint64, tag = "5")]
    log_term: u64,
    #[prost(uint64, tag = "6")]
    index: u64,
    #[prost(message, repeated, tag = "7")]
    entries: Vec<SentEntry>,
    #[prost(uint64, tag = "8")]
    commit: u64,
    #[prost(uint64, tag = "9")]
    commit_term: u64,
    /// The term and index before the first entry that the sender has, and who votes.
    #[prost(message, optional, tag = "10")]
    state: Option<SentState>,
    #[prost(bool, tag = "11")]
    reject: bool,
    #[prost(uint64, tag = "12")]
    reject_hint: u64,
    #[prost(bytes = "bytes", tag = "13")]
    context: Bytes,
    #[prost(int64, tag = "14")]
    priority: i64,
    #[prost(uint64, tag = "15")]
    time: u64,
    #[prost(uint32, tag = "16")]
    level: u32,
    #[prost(bool, tag = "17")]
    is_full: bool,
    #[prost(uint64, tag = "18")]
    disk_free: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SentEntry {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(bytes = "bytes", tag = "3")]
    payload: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SentState {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, repeated, tag = "3")]
    voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    learners: Vec<u64>,
}

impl RaftMessage {
    pub(super) fn new(message: Message, report: NodeReport) -> Self {
        Self { message, report, time: Timestamp::default() }
    }

    /// Tells a member that another one closed its connection: mostly its process has ended. It can't come from elsewhere.
    #[must_use]
    pub fn disconnected(from: u64) -> Self {
        let mut message = Message { from, ..Message::default() };
        message.set_msg_type(MessageType::MsgUnreachable);
        Self::new(message, NodeReport::default())
    }

    /// The same from a leader, whose clock shows this time.
    #[must_use]
    pub fn with_leader_time(self, time: Option<Timestamp>) -> Self {
        Self { time: time.unwrap_or_default(), ..self }
    }

    /// How late it is by the clock of the leader that wrote it.
    #[must_use]
    pub fn leader_time(&self) -> Option<Timestamp> {
        Some(self.time).filter(|time| *time != Timestamp::default())
    }

    /// The number of the member that has to get it.
    #[must_use]
    pub fn to(&self) -> u64 {
        self.message.to
    }

    /// The number of the member that wrote it.
    #[must_use]
    pub fn from(&self) -> u64 {
        self.message.from
    }

    /// Whether it brings entries, and may be large.
    #[must_use]
    pub fn has_entries(&self) -> bool {
        !self.message.entries.is_empty()
    }

    /// Its bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Message {
            to,
            from,
            term,
            log_term,
            index,
            commit,
            commit_term,
            reject,
            reject_hint,
            priority,
            ..
        } = self.message;
        let entry = |entry| {
            let LogId { term, index } = log::id(entry);
            SentEntry { term, index, payload: log::payload(entry) }
        };
        let state = (self.message.get_msg_type() == MessageType::MsgSnapshot).then(|| {
            let metadata = self.message.get_snapshot().get_metadata();
            let votes = metadata.get_conf_state();
            let (voters, learners) = (votes.voters.clone(), votes.learners.clone());
            SentState { term: metadata.term, index: metadata.index, voters, learners }
        });
        let sent = WireLetter {
            kind: self.message.get_msg_type() as i32,
            to,
            from,
            term,
            log_term,
            index,
            entries: self.message.entries.iter().map(entry).collect(),
            commit,
            commit_term,
            state,
            reject,
            reject_hint,
            context: self.message.context.clone(),
            priority,
            time: self.time.0,
            level: self.report.feature_version,
            is_full: self.report.disk_low,
            disk_free: self.report.disk_free,
        };
        sent.encode_to_vec()
    }

    /// Reads what another member sent; none if it is no letter.
    #[must_use]
    pub fn decode(bytes: Bytes) -> Option<Self> {
        let sent = WireLetter::decode(bytes).ok()?;
        let mut message = Message::default();
        message.set_msg_type(kind(sent.kind)?);
        (message.to, message.from, message.term) = (sent.to, sent.from, sent.term);
        (message.log_term, message.index) = (sent.log_term, sent.index);
        (message.commit, message.commit_term) = (sent.commit, sent.commit_term);
        (message.reject, message.reject_hint) = (sent.reject, sent.reject_hint);
        (message.context, message.priority) = (sent.context, sent.priority);
        let entry = |SentEntry { term, index, payload }| log::entry(LogId { term, index }, &payload);
        message.entries = sent.entries.into_iter().map(entry).collect::<Vec<_>>().into();
        if let Some(SentState { term, index, voters, learners }) = sent.state {
            let metadata = message.mut_snapshot().mut_metadata();
            (metadata.term, metadata.index) = (term, index);
            metadata.set_conf_state(ConfState::from((voters, learners)));
        }
        let report =
            NodeReport { feature_version: sent.level, disk_low: sent.is_full, disk_free: sent.disk_free };
        Some(Self { message, report, time: Timestamp(sent.time) })
    }
}

/// Only what members send each other: the others are what a node tells itself.
fn kind(number: i32) -> Option<MessageType> {
    const KINDS: [MessageType; 13] = [
        MessageType::MsgAppend,
        MessageType::MsgAppendResponse,
        MessageType::MsgRequestVote,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgSnapshot,
        MessageType::MsgHeartbeat,
        MessageType::MsgHeartbeatResponse,
        MessageType::MsgTransferLeader,
        MessageType::MsgTimeoutNow,
        MessageType::MsgReadIndex,
        MessageType::MsgReadIndexResp,
        MessageType::MsgRequestPreVote,
        MessageType::MsgRequestPreVoteResponse,
    ];
    KINDS.into_iter().find(|kind| *kind as i32 == number)
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, EntryType};

    use super::*;

    #[test]
    fn a_letter_arrives_as_it_was_written() {
        let mut members = Entry { term: 3, index: 8, data: Bytes::from_static(b"who"), ..Entry::default() };
        members.set_entry_type(EntryType::EntryConfChangeV2);
        let commands = Entry { term: 3, index: 9, data: Bytes::from_static(b"\x01what"), ..Entry::default() };
        let mut message =
            Message { to: 1, from: 2, term: 3, log_term: 2, index: 7, commit: 6, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.entries = vec![members, commands].into();
        message.context = Bytes::from_static(b"why");
        let report = NodeReport { feature_version: 3, disk_low: true, disk_free: 9 };
        let read = RaftMessage::decode(RaftMessage::new(message.clone(), report).encode().into()).unwrap();
        assert_eq!((read.message, read.report), (message, report));

        let mut message = Message { to: 1, from: 2, reject: true, reject_hint: 4, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.term, metadata.index) = (5, 6);
        metadata.set_conf_state(ConfState::from((vec![1, 2], vec![3])));
        let report = NodeReport { feature_version: 3, disk_low: true, disk_free: 9 };
        let read = RaftMessage::decode(RaftMessage::new(message.clone(), report).encode().into()).unwrap();
        assert_eq!((read.message, read.report), (message, report));
    }

    #[test]
    fn what_a_node_tells_itself_is_no_letter() {
        for kind in [MessageType::MsgHup, MessageType::MsgBeat, MessageType::MsgPropose] {
            let mut message = Message::default();
            message.set_msg_type(kind);
            assert!(
                RaftMessage::decode(RaftMessage::new(message, NodeReport::default()).encode().into())
                    .is_none(),
                "{kind:?}"
            );
        }
        assert!(RaftMessage::decode(Bytes::from_static(b"\xff\xff")).is_none());
    }
}
