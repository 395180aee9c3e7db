//! Messages between Raft nodes, and their wire format.
//!
//! A message is a raft-rs `Message` plus the sender's [`NodeReport`]. A leader also attaches its clock.
//! Messages are encoded with prost, because the protobuf 2 decoder that raft-rs uses can be crashed by
//! crafted input (RUSTSEC-2024-0437) and must never see bytes from the network.

use bbq_types::{ClusterVersion, LogId, Millis, QueueId, Timestamp};
use bytes::Bytes;
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use raft::eraftpb::{ConfState, Message, MessageType};

use super::consistency::{Scope, StateChecksum};
use super::entry;
use super::stall::DiskHealth;

/// The version of a node's binary. The default, all zeros, means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Version([u16; 3]);

impl Version {
    /// The version of this binary.
    #[must_use]
    pub fn current() -> Self {
        let parts = [
            env!("CARGO_PKG_VERSION_MAJOR"),
            env!("CARGO_PKG_VERSION_MINOR"),
            env!("CARGO_PKG_VERSION_PATCH"),
        ];
        Self(parts.map(|part| part.parse().unwrap_or(u16::MAX)))
    }

    /// Packs the parts into 16 bits each, the patch version lowest.
    fn to_wire(self) -> u64 {
        self.0.into_iter().fold(0, |packed, part| (packed << 16) | u64::from(part))
    }

    fn from_wire(packed: u64) -> Self {
        Self([32, 16, 0].map(|shift: u32| u16::try_from((packed >> shift) & 0xffff).unwrap_or_default()))
    }
}

/// `major.minor.patch`, or nothing if the version is unknown.
impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [major, minor, patch] = self.0;
        if *self == Self::default() { Ok(()) } else { write!(f, "{major}.{minor}.{patch}") }
    }
}

/// For how long all members have run while they offered `version`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Countdown {
    pub version: ClusterVersion,
    pub elapsed: Millis,
}

/// The sender's status, attached to every message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeReport {
    /// Whether the sender's disk is nearly full.
    pub disk_low: bool,
    /// Free bytes on the sender's disk.
    pub disk_free: u64,
    pub disk_health: DiskHealth,
    /// Whether the sender holds back a vote or an acknowledgement until its disk has finished a write.
    pub is_syncing: bool,
    pub version: Version,
    /// Whether the replicated state exceeds its share of the sender's memory.
    pub memory_low: bool,
    /// The size of all messages in the sender's state. Set only while some member's disk is nearly full.
    pub message_bytes: Option<u64>,
    /// Whether the sender leads, and has committed an entry of its own term.
    pub is_established: bool,
    /// The sender's commit index. The one in a Raft heartbeat is capped at what the recipient has acknowledged.
    pub commit_index: u64,
    /// The highest cluster version that the sender's binary and settings allow.
    pub offer: Option<ClusterVersion>,
    /// Whether the sender is shutting down, and so must not become the leader.
    pub is_draining: bool,
    /// The sender's latest checksum for the consistency check.
    pub checksum: Option<StateChecksum>,
    /// How far the wait for the next cluster version has come. Followers take over that of their leader.
    pub countdown: Option<Countdown>,
}

/// A message from one Raft node to another. It may be lost, delayed or duplicated.
#[derive(Clone, Debug)]
pub struct RaftMessage {
    pub(super) message: Message,
    pub(super) report: NodeReport,
    /// The leader's clock; zero if the sender is not the leader.
    leader_time: Timestamp,
    /// The sender's wall clock, in milliseconds since the Unix epoch.
    pub(super) wall_ms: Option<u64>,
    /// If set, `message` holds only the sender and the recipient, and is not for raft-rs.
    pub(super) is_ping: bool,
}

/// The encoding of a [`RaftMessage`]. Tags 1 to 14 hold fields of the raft-rs `Message`.
#[derive(Clone, PartialEq, prost::Message)]
struct WireMessage {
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
    entries: Vec<WireEntry>,
    #[prost(uint64, tag = "8")]
    commit: u64,
    #[prost(uint64, tag = "9")]
    commit_term: u64,
    /// The metadata of a `MsgSnapshot`: the term and index of the last entry that the leader has compacted
    /// away, and the membership.
    #[prost(message, optional, tag = "10")]
    snapshot: Option<WireSnapshot>,
    #[prost(bool, tag = "11")]
    reject: bool,
    #[prost(uint64, tag = "12")]
    reject_hint: u64,
    #[prost(bytes = "bytes", tag = "13")]
    context: Bytes,
    #[prost(int64, tag = "14")]
    priority: i64,
    #[prost(uint64, tag = "15")]
    leader_time: u64,
    #[prost(bool, tag = "16")]
    is_ping: bool,
    #[prost(bool, tag = "17")]
    disk_low: bool,
    #[prost(uint64, tag = "18")]
    disk_free: u64,
    #[prost(uint32, tag = "24")]
    disk_health: u32,
    #[prost(uint64, tag = "25")]
    version: u64,
    #[prost(uint64, optional, tag = "26")]
    wall_ms: Option<u64>,
    #[prost(bool, tag = "27")]
    memory_low: bool,
    #[prost(uint64, optional, tag = "28")]
    message_bytes: Option<u64>,
    #[prost(bool, tag = "29")]
    is_established: bool,
    #[prost(uint64, tag = "30")]
    commit_index: u64,
    #[prost(uint32, optional, tag = "32")]
    offer: Option<u32>,
    #[prost(bool, tag = "33")]
    is_draining: bool,
    #[prost(message, optional, tag = "34")]
    checksum: Option<WireChecksum>,
    #[prost(message, optional, tag = "35")]
    countdown: Option<WireCountdown>,
    /// Always set, and never read. Without the flag, a leader of 0.1.0 raises the version before it has compared the
    /// sender's state.
    #[prost(bool, tag = "36")]
    is_comparable: bool,
    #[prost(bool, tag = "37")]
    is_syncing: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireChecksum {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint32, tag = "3")]
    first_queue: u32,
    #[prost(fixed64, tag = "4")]
    value: u64,
}

impl From<StateChecksum> for WireChecksum {
    fn from(StateChecksum { scope: Scope { entry, first_queue }, value }: StateChecksum) -> Self {
        Self { term: entry.term, index: entry.index, first_queue: first_queue.0, value }
    }
}

impl From<WireChecksum> for StateChecksum {
    fn from(WireChecksum { term, index, first_queue, value }: WireChecksum) -> Self {
        Self { scope: Scope { entry: LogId { term, index }, first_queue: QueueId(first_queue) }, value }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireCountdown {
    #[prost(uint32, tag = "1")]
    version: u32,
    #[prost(uint64, tag = "2")]
    elapsed_ms: u64,
}

impl From<Countdown> for WireCountdown {
    fn from(Countdown { version, elapsed }: Countdown) -> Self {
        Self { version: version.0, elapsed_ms: elapsed.0 }
    }
}

impl From<WireCountdown> for Countdown {
    fn from(WireCountdown { version, elapsed_ms }: WireCountdown) -> Self {
        Self { version: ClusterVersion(version), elapsed: Millis(elapsed_ms) }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireEntry {
    #[prost(uint64, tag = "1")]
    term: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(bytes = "bytes", tag = "3")]
    payload: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireSnapshot {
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
        Self { message, report, leader_time: Timestamp::default(), wall_ms: None, is_ping: false }
    }

    /// A message that only shows that node `from` is up.
    pub(super) fn ping(from: u64, to: u64, report: NodeReport) -> Self {
        Self { is_ping: true, ..Self::new(Message { to, from, ..Message::default() }, report) }
    }

    /// A local notification that node `from` closed its connection, usually because its process exited.
    /// [`RaftMessage::decode`] rejects this type, so a peer cannot forge it.
    #[must_use]
    pub fn disconnected(from: u64) -> Self {
        let mut message = Message { from, ..Message::default() };
        message.set_msg_type(MessageType::MsgUnreachable);
        Self::new(message, NodeReport::default())
    }

    /// Attaches the leader's clock. Followers pass `None`.
    #[must_use]
    pub fn with_leader_time(self, time: Option<Timestamp>) -> Self {
        Self { leader_time: time.unwrap_or_default(), ..self }
    }

    /// The sender's clock, if the sender was the leader.
    #[must_use]
    pub fn leader_time(&self) -> Option<Timestamp> {
        Some(self.leader_time).filter(|time| *time != Timestamp::default())
    }

    /// The recipient's node id.
    #[must_use]
    pub fn to(&self) -> u64 {
        self.message.to
    }

    /// The sender's node id.
    #[must_use]
    pub fn from(&self) -> u64 {
        self.message.from
    }

    /// Whether the message carries log entries, and may therefore be large.
    #[must_use]
    pub fn has_entries(&self) -> bool {
        !self.message.entries.is_empty()
    }

    /// Whether the message is an append, with or without entries. Appends must not overtake each other, or
    /// the follower rejects them and the leader sends the entries again.
    #[must_use]
    pub fn is_append(&self) -> bool {
        self.message.get_msg_type() == MessageType::MsgAppend
    }

    /// Whether the message is a leader's heartbeat.
    #[must_use]
    pub fn is_heartbeat(&self) -> bool {
        self.message.get_msg_type() == MessageType::MsgHeartbeat
    }

    /// The total size of the message's log entries.
    #[must_use]
    pub fn entry_bytes(&self) -> usize {
        self.message.entries.iter().map(|entry| entry.data.len()).sum()
    }

    /// Whether the sender is campaigning.
    pub(super) fn is_vote_request(&self) -> bool {
        matches!(self.message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote)
    }

    /// Encodes the message for the wire.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.to_wire().encode_to_vec()
    }

    /// Encodes the message as two parts that are sent one after the other. The second is the payload of the
    /// last entry, which is not copied. An append that is large has only that one entry.
    #[must_use]
    pub fn encode_in_parts(&self) -> [Bytes; 2] {
        let mut wire = self.to_wire();
        let last = wire.entries.pop();
        let mut head = wire.encode_to_vec();
        let Some(mut last) = last.filter(|last| !last.payload.is_empty()) else {
            return [self.encode().into(), Bytes::new()];
        };
        // Fields may come in any order, so the entry can follow the rest of the message.
        encode_key(7, WireType::LengthDelimited, &mut head);
        encode_varint(last.encoded_len() as u64, &mut head);
        let payload = std::mem::take(&mut last.payload);
        head.extend(last.encode_to_vec());
        encode_key(3, WireType::LengthDelimited, &mut head);
        encode_varint(payload.len() as u64, &mut head);
        [head.into(), payload]
    }

    fn to_wire(&self) -> WireMessage {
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
        let to_wire_entry = |entry| {
            let LogId { term, index } = entry::entry_id(entry);
            WireEntry { term, index, payload: entry::to_journal_payload(entry) }
        };
        // Only the metadata is sent. The follower downloads the snapshot's data separately.
        let snapshot = (self.message.get_msg_type() == MessageType::MsgSnapshot).then(|| {
            let metadata = self.message.get_snapshot().get_metadata();
            let conf_state = metadata.get_conf_state();
            let voters = conf_state.voters.clone();
            let learners = conf_state.learners.clone();
            WireSnapshot { term: metadata.term, index: metadata.index, voters, learners }
        });
        WireMessage {
            kind: self.message.get_msg_type() as i32,
            to,
            from,
            term,
            log_term,
            index,
            entries: self.message.entries.iter().map(to_wire_entry).collect(),
            commit,
            commit_term,
            snapshot,
            reject,
            reject_hint,
            context: self.message.context.clone(),
            priority,
            leader_time: self.leader_time.0,
            is_ping: self.is_ping,
            disk_low: self.report.disk_low,
            disk_free: self.report.disk_free,
            disk_health: self.report.disk_health as u32,
            version: self.report.version.to_wire(),
            wall_ms: self.wall_ms,
            memory_low: self.report.memory_low,
            is_draining: self.report.is_draining,
            message_bytes: self.report.message_bytes,
            is_established: self.report.is_established,
            commit_index: self.report.commit_index,
            offer: self.report.offer.map(|offer| offer.0),
            is_comparable: true,
            is_syncing: self.report.is_syncing,
            checksum: self.report.checksum.map(Into::into),
            countdown: self.report.countdown.map(Into::into),
        }
    }

    /// Decodes a message from a peer; `None` if it is malformed or has a type that peers never send.
    #[must_use]
    pub fn decode(bytes: Bytes) -> Option<Self> {
        let wire = WireMessage::decode(bytes).ok()?;
        let mut message = Message::default();
        // A ping is not for raft-rs, so it has no message type.
        if !wire.is_ping {
            message.set_msg_type(peer_message_type(wire.kind)?);
        }
        (message.to, message.from, message.term) = (wire.to, wire.from, wire.term);
        (message.log_term, message.index) = (wire.log_term, wire.index);
        (message.commit, message.commit_term) = (wire.commit, wire.commit_term);
        (message.reject, message.reject_hint) = (wire.reject, wire.reject_hint);
        (message.context, message.priority) = (wire.context, wire.priority);
        let from_wire_entry =
            |WireEntry { term, index, payload }| entry::to_raft_entry(LogId { term, index }, &payload);
        message.entries = wire.entries.into_iter().map(from_wire_entry).collect::<Vec<_>>().into();
        // Set when the leader offers a snapshot. The node downloads its data separately.
        if let Some(WireSnapshot { term, index, voters, learners }) = wire.snapshot {
            let metadata = message.mut_snapshot().mut_metadata();
            (metadata.term, metadata.index) = (term, index);
            metadata.set_conf_state(ConfState::from((voters, learners)));
        }
        let report = NodeReport {
            disk_low: wire.disk_low,
            disk_free: wire.disk_free,
            disk_health: match wire.disk_health {
                0 => DiskHealth::Responsive,
                1 => DiskHealth::Recovered,
                _ => DiskHealth::Stalled,
            },
            version: Version::from_wire(wire.version),
            memory_low: wire.memory_low,
            is_draining: wire.is_draining,
            message_bytes: wire.message_bytes,
            is_established: wire.is_established,
            commit_index: wire.commit_index,
            offer: wire.offer.map(ClusterVersion),
            is_syncing: wire.is_syncing,
            checksum: wire.checksum.map(Into::into),
            countdown: wire.countdown.map(Into::into),
        };
        let is_valid = wire.is_ping || is_well_formed(&message);
        is_valid.then_some(Self {
            message,
            report,
            leader_time: Timestamp(wire.leader_time),
            wall_ms: wire.wall_ms,
            is_ping: wire.is_ping,
        })
    }
}

/// Whether `message` meets the assumptions that raft-rs and the journal assert.
fn is_well_formed(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgReadIndex => message.term == 0 && message.entries.len() == 1,
        // raft-rs takes a message without a term for a local one.
        _ if message.term == 0 => false,
        MessageType::MsgAppend => {
            let previous = LogId { term: message.log_term, index: message.index };
            let last = message.entries.iter().map(entry::entry_id).try_fold(previous, |previous, id| {
                (id.term >= previous.term && Some(id.index) == previous.index.checked_add(1)).then_some(id)
            });
            last.is_some_and(|last| last.term <= message.term)
        }
        _ => true,
    }
}

/// Accepts only the message types that nodes exchange, not the local ones such as `MsgHup`.
fn peer_message_type(wire_value: i32) -> Option<MessageType> {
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
    KINDS.into_iter().find(|kind| *kind as i32 == wire_value)
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Entry, EntryType};

    use super::*;

    #[test]
    fn messages_survive_encoding_and_decoding() {
        let mut members = Entry { term: 3, index: 8, data: Bytes::from_static(b"who"), ..Entry::default() };
        members.set_entry_type(EntryType::EntryConfChangeV2);
        let commands = Entry { term: 3, index: 9, data: Bytes::from_static(b"\x01what"), ..Entry::default() };
        let mut message =
            Message { to: 1, from: 2, term: 3, log_term: 2, index: 7, commit: 6, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        message.entries = vec![members, commands].into();
        message.context = Bytes::from_static(b"why");
        let report = NodeReport {
            disk_low: true,
            disk_free: 9,
            disk_health: DiskHealth::Stalled,
            version: Version([1, 20, 300]),
            memory_low: true,
            is_draining: true,
            message_bytes: Some(8),
            is_established: true,
            commit_index: 11,
            offer: Some(ClusterVersion(99)),
            is_syncing: true,
            checksum: Some(WireChecksum { term: 3, index: 7, first_queue: 4096, value: u64::MAX }.into()),
            countdown: Some(Countdown { version: ClusterVersion(98), elapsed: Millis(12) }),
        };
        let decoded = RaftMessage::decode(RaftMessage::new(message.clone(), report).encode().into()).unwrap();
        assert_eq!((decoded.message, decoded.report), (message, report));

        let mut message =
            Message { to: 1, from: 2, term: 3, reject: true, reject_hint: 4, ..Message::default() };
        message.set_msg_type(MessageType::MsgSnapshot);
        let metadata = message.mut_snapshot().mut_metadata();
        (metadata.term, metadata.index) = (5, 6);
        metadata.set_conf_state(ConfState::from((vec![1, 2], vec![3])));
        let report = NodeReport {
            disk_low: true,
            disk_free: 9,
            disk_health: DiskHealth::Stalled,
            version: Version([1, 20, 300]),
            memory_low: true,
            is_draining: false,
            message_bytes: Some(8),
            is_established: true,
            commit_index: 11,
            offer: Some(ClusterVersion(99)),
            is_syncing: false,
            checksum: None,
            countdown: None,
        };
        let decoded = RaftMessage::decode(RaftMessage::new(message.clone(), report).encode().into()).unwrap();
        assert_eq!((decoded.message, decoded.report), (message, report));
    }

    #[test]
    fn an_append_whose_entries_do_not_follow_each_other_is_rejected() {
        let decodes = |ids: &[(u64, u64)]| {
            let mut message = Message { term: 3, log_term: 2, index: 7, ..Message::default() };
            message.set_msg_type(MessageType::MsgAppend);
            message.entries =
                ids.iter().map(|&(term, index)| Entry { term, index, ..Entry::default() }).collect();
            RaftMessage::decode(RaftMessage::new(message, NodeReport::default()).encode().into()).is_some()
        };
        assert!(decodes(&[(2, 8), (3, 9)]));
        for ids in [&[(2, 9)][..], &[(1, 8)], &[(4, 8)], &[(3, 8), (2, 9)], &[(2, 8), (2, 8)]] {
            assert!(!decodes(ids), "{ids:?}");
        }
    }

    #[test]
    fn local_message_types_and_garbage_are_rejected() {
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

    #[test]
    fn the_parts_of_a_message_decode_to_it_and_share_its_last_entry() {
        let payloads = [Bytes::from(vec![1; 5]), Bytes::from(vec![1; 300])];
        let mut message = Message { term: 2, index: 6, ..Message::default() };
        message.set_msg_type(MessageType::MsgAppend);
        for (index, payload) in (7..).zip(&payloads) {
            message.entries.push(entry::to_raft_entry(LogId { term: 2, index }, payload));
        }
        let parts = RaftMessage::new(message.clone(), NodeReport::default()).encode_in_parts();
        assert_eq!(parts[1].as_ptr(), payloads[1].as_ptr());
        assert_eq!(RaftMessage::decode(parts.concat().into()).unwrap().message, message);
    }
}
