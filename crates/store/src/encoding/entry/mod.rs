//! The encoding of a journal entry: a batch of commands and their timestamp.
//!
//! ```text
//! | kind u8 = 1 | timestamp u64 (ms) | commands, until the end |
//! ```
//!
//! The timestamp is from the engine's clock, and `put_command` lists the commands. Kinds 2 (membership),
//! 4 (feature version), 5 (certificate authority) and 6 (invitations) are cluster configuration entries. The
//! server's `src/raft/config.rs` encodes those, and here they decode as entries without commands.

use std::ops::Range;
use std::sync::Arc;

use bbq_types::{
    ClockOffset, Command, Content, Duration, Fanout, IdempotencyKey, LeaseCandidate, LeaseOwnerId,
    LeaseTerms, MessageRef, MoveEntry, MoveKind, MoveTarget, OrderingKey, Priority, Publication, QueueId,
    Retry, Sequence, StreamEnd, Timestamp,
};
use bytes::Bytes;

use super::flow_control::{put_fairness_key, read_fairness_key};
use super::labels::{put_labels, read_labels};
use super::ledger::{put_publisher, read_publisher};
use super::settings::{put_settings, read_settings};
use super::{
    Input, Malformed, producer, put_bytes, put_consumer, put_lease_owner, put_lease_refs, put_varint,
    read_consumer, read_flag, read_lease_owner, read_lease_refs, read_list, read_priority, read_queue_id,
    read_queue_name, schedule, to_u64, token, topic, transaction,
};

/// The size of the journal's record header, reserved at the start of each entry's buffer.
pub(crate) const RECORD_HEADER_BYTES: usize = 32;
const COMMANDS_KIND: u8 = 1;
const CONFIG_KINDS: [u8; 4] = [2, 4, 5, 6];
/// The extra initial capacity of an entry's buffer, which is enough for a few small commands.
const SMALL_ENTRY_BYTES: usize = 512;

/// Encodes commands into a journal entry. The buffer has the layout of a record with a blank header.
#[derive(Debug)]
pub struct EntryBuilder {
    now: Timestamp,
    /// The encoded entry. It is allocated when the first command is added, because that command usually
    /// accounts for most of the entry's size.
    buffer: Vec<u8>,
}

impl EntryBuilder {
    /// Starts an empty entry with the timestamp `now`.
    #[must_use]
    pub fn new(now: Timestamp) -> Self {
        Self { now, buffer: Vec::new() }
    }

    /// The encoded entry without the record header, as sent to followers.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.buffer.get(RECORD_HEADER_BYTES..).unwrap_or_default()
    }

    fn start_buffer(&mut self, bytes: usize) {
        self.buffer.reserve_exact(SMALL_ENTRY_BYTES + bytes);
        self.buffer.resize(RECORD_HEADER_BYTES, 0);
        self.buffer.push(COMMANDS_KIND);
        self.buffer.extend_from_slice(&self.now.0.to_be_bytes());
    }

    /// Adds a command.
    pub fn push(&mut self, command: &Command) {
        let bytes = if let Command::Publish(publication) = command {
            encoded_size_bound(&publication.messages)
        } else {
            0
        };
        // Leave space for the lease commands that usually follow, because growing the buffer copies it.
        let bytes = bytes + bytes / 8;
        if self.buffer.is_empty() {
            self.start_buffer(bytes);
        }
        self.buffer.reserve(bytes);
        put_command(&mut self.buffer, command);
    }

    /// The size that the entry will have in the journal, including the record header. 0 while it is empty.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Whether it holds no command.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// An entry padded with `bytes` bytes that do not decode.
    #[cfg(test)]
    pub(crate) fn filled(now: Timestamp, bytes: usize) -> Self {
        let mut entry = Self::new(now);
        entry.start_buffer(bytes);
        entry.buffer.resize(entry.buffer.len() + bytes, 0xee);
        entry
    }

    /// The encoded entry, without a copy.
    #[must_use]
    pub fn into_payload(self) -> Bytes {
        Bytes::from(self.into_record()).slice(RECORD_HEADER_BYTES..)
    }

    /// Frees the spare capacity, for an entry that stays in memory after it is written.
    pub fn shrink_to_fit(&mut self) {
        self.buffer.shrink_to_fit();
    }

    pub(crate) fn into_record(mut self) -> Vec<u8> {
        if self.buffer.is_empty() {
            self.start_buffer(0);
        }
        self.buffer
    }
}

/// Whether an encoded entry changes the cluster configuration: members, feature version, CA or invitations.
#[must_use]
pub fn is_config(payload: &[u8]) -> bool {
    matches!(payload.first(), Some(2 | 4..=6))
}

/// Decodes an entry. The commands do not refer to `payload`.
pub(crate) fn decode(payload: &Bytes) -> Result<(Timestamp, Vec<Command>), Malformed> {
    let mut input = Input::new(payload);
    let kind = input.u8()?;
    if CONFIG_KINDS.contains(&kind) {
        return Ok((Timestamp::default(), Vec::new()));
    }
    if kind != COMMANDS_KIND {
        return Err(Malformed("unknown entry kind"));
    }
    let now = Timestamp(input.u64()?);
    let mut commands = Vec::new();
    while !input.is_empty() {
        commands.push(read_command(&mut input, payload)?);
    }
    Ok((now, commands))
}

/// Encodes a command as a one-byte tag and its fields. Numbers without a width are varints, and durations are
/// in milliseconds.
///
/// ```text
/// tag     command                  fields
/// 1, 19   Publish                  see `put_publication`
/// 2       Lease                    queue, list of lease terms, list of candidates (see `put_candidate`)
/// 3       Ack                      queue, lease references
/// 4       Nack                     queue, lease references, retry policy (see `put_retry`), reason
/// 5       Extend                   queue, lease references, duration
/// 6       Release                  queue, lease owner id, ended by (see `put_stream_end`), limit
/// 7       Resume                   queue, lease terms, lease references
/// 8       Move                     queue, then see `put_moves`
/// 9, 10   Drop, Expire             queue, message references
/// 11      StartEpoch               limit, grace period for sessions
/// 12      ReleaseOldStreams        limit, whether sessions end too u8
/// 13, 14  FireTimers, Prune        limit
/// 15      SetClock                 offset of the wall clock from the engine's clock i64
/// 16      DeleteMessages           queue, message references
/// 17      Promote                  queue, list of sequences
/// 18      Detach                   queue, lease owner id, ended by, how long the leases are kept, limit
/// 20      CreateQueue              name, settings
/// 21      UpdateQueue              queue, settings
/// 22, 23  DeleteQueue, PurgeQueue  queue
/// 24      PurgeUntracked           queue
/// 25      PurgeTracked             queue, first sequence, end sequence (exclusive), limit
/// 26      PageOut                  queue, list of sequences
/// 27      PageIn                   see `page`
/// 29      CreateDeadLetterQueue    the queue that needs it
/// 30, 31  Topic: Create, Delete    topic name
/// 32, 33  Topic: Bind, Unbind      topic name, binding (see `topic`)
/// 34      ChangeTokens             see `token`
/// 35      ChangeSchedule           see `schedule`
/// 40      LimitRetainedResults     bytes
/// 50      SetQuotaNamespace        queue, namespace
/// 51      SetLabels                queue, list of keys and values in key order
/// ```
fn put_command(out: &mut Vec<u8>, command: &Command) {
    let mut put_tag = |tag: u8, queue: Option<QueueId>| {
        out.push(tag);
        if let Some(queue) = queue {
            put_varint(out, u64::from(queue.0));
        }
    };
    match command {
        Command::Publish(publication) => {
            match publication.new_backlogs_max {
                None => put_tag(1, None),
                Some(max) => {
                    put_tag(19, None);
                    put_varint(out, max.into());
                }
            }
            put_publication(out, publication);
        }
        Command::Lease { queue, terms, candidates } => {
            put_tag(2, Some(*queue));
            put_varint(out, to_u64(terms.len()));
            terms.iter().for_each(|terms| put_lease_terms(out, terms));
            put_varint(out, to_u64(candidates.len()));
            candidates.iter().for_each(|candidate| put_candidate(out, candidate));
        }
        Command::Ack { queue, lease_refs } => {
            put_tag(3, Some(*queue));
            put_lease_refs(out, lease_refs);
        }
        Command::Nack { queue, lease_refs, retry, reason } => {
            put_tag(4, Some(*queue));
            put_lease_refs(out, lease_refs);
            put_retry(out, *retry);
            put_bytes(out, reason.as_bytes());
        }
        Command::Extend { queue, lease_refs, duration } => {
            put_tag(5, Some(*queue));
            put_lease_refs(out, lease_refs);
            put_varint(out, duration.0);
        }
        Command::Release { queue, lease_owner, ended_by, limit } => {
            put_tag(6, Some(*queue));
            put_varint(out, lease_owner.0);
            put_stream_end(out, *ended_by);
            put_varint(out, u64::from(*limit));
        }
        Command::Detach { queue, lease_owner, ended_by, wait, limit } => {
            put_tag(18, Some(*queue));
            put_varint(out, lease_owner.0);
            put_stream_end(out, *ended_by);
            put_varint(out, wait.0);
            put_varint(out, u64::from(*limit));
        }
        Command::Resume { queue, terms, lease_refs } => {
            put_tag(7, Some(*queue));
            put_lease_terms(out, terms);
            put_lease_refs(out, lease_refs);
        }
        Command::Move { queue, kind, messages } => {
            put_tag(8, Some(*queue));
            put_moves(out, *kind, messages);
        }
        Command::Drop { queue, candidates } => {
            put_tag(9, Some(*queue));
            put_message_refs(out, candidates);
        }
        Command::Expire { queue, candidates } => {
            put_tag(10, Some(*queue));
            put_message_refs(out, candidates);
        }
        Command::DeleteMessages { queue, candidates } => {
            put_tag(16, Some(*queue));
            put_message_refs(out, candidates);
        }
        Command::Promote { queue, sequences } => {
            put_tag(17, Some(*queue));
            put_varint(out, to_u64(sequences.len()));
            sequences.iter().for_each(|sequence| put_varint(out, sequence.0));
        }
        Command::StartEpoch { limit, grace } => {
            put_tag(11, None);
            put_varint(out, u64::from(*limit));
            put_varint(out, grace.0);
        }
        Command::ReleaseOldStreams { limit, sessions } => {
            put_tag(12, None);
            put_varint(out, u64::from(*limit));
            out.push(u8::from(*sessions));
        }
        Command::FireTimers { limit } => {
            put_tag(13, None);
            put_varint(out, u64::from(*limit));
        }
        Command::Prune { limit } => {
            put_tag(14, None);
            put_varint(out, u64::from(*limit));
        }
        Command::PageOut { queue, sequences } => {
            put_tag(26, Some(*queue));
            put_varint(out, to_u64(sequences.len()));
            sequences.iter().for_each(|sequence| put_varint(out, sequence.0));
        }
        Command::PageIn(command) => {
            put_tag(27, None);
            super::page::put_page_in(out, command);
        }
        Command::LimitRetainedResults { bytes } => {
            put_tag(40, None);
            put_varint(out, *bytes);
        }
        Command::SetClock { offset } => {
            put_tag(15, None);
            out.extend_from_slice(&offset.0.to_be_bytes());
        }
        Command::CreateQueue { name, settings } => {
            put_tag(20, None);
            put_bytes(out, name.as_str().as_bytes());
            put_settings(out, settings);
        }
        Command::UpdateQueue { queue, settings } => {
            put_tag(21, Some(*queue));
            put_settings(out, settings);
        }
        Command::CreateDeadLetterQueue { queue } => put_tag(29, Some(*queue)),
        Command::SetQuotaNamespace { queue, namespace } => {
            put_tag(50, Some(*queue));
            put_bytes(out, namespace.as_bytes());
        }
        Command::SetLabels { queue, labels } => {
            put_tag(51, Some(*queue));
            put_labels(out, labels);
        }
        Command::DeleteQueue { queue } => put_tag(22, Some(*queue)),
        Command::PurgeQueue { queue } => put_tag(23, Some(*queue)),
        Command::PurgeUntracked { queue } => put_tag(24, Some(*queue)),
        Command::PurgeTracked { queue, from, until, limit } => {
            put_tag(25, Some(*queue));
            put_varint(out, from.0);
            put_varint(out, until.0);
            put_varint(out, u64::from(*limit));
        }
        Command::Topic(command) => topic::put_command(out, command),
        Command::ChangeTokens(changes) => token::put_command(out, changes),
        Command::ChangeSchedule { name, row } => schedule::put_command(out, name, row.as_deref()),
    }
}

fn read_command(input: &mut Input<'_>, payload: &Bytes) -> Result<Command, Malformed> {
    Ok(match input.u8()? {
        1 => Command::Publish(read_publication(input, payload)?),
        19 => {
            let new_backlogs_max = Some(input.varint_u32()?);
            Command::Publish(Publication { new_backlogs_max, ..read_publication(input, payload)? })
        }
        2 => {
            let queue = read_queue_id(input)?;
            let terms = read_list(input, 5, read_lease_terms)?;
            let candidates = read_list(input, 4, read_candidate)?;
            Command::Lease { queue, terms, candidates }
        }
        3 => Command::Ack { queue: read_queue_id(input)?, lease_refs: read_lease_refs(input)? },
        4 => Command::Nack {
            queue: read_queue_id(input)?,
            lease_refs: read_lease_refs(input)?,
            retry: read_retry(input)?,
            reason: input.text()?.into(),
        },
        5 => Command::Extend {
            queue: read_queue_id(input)?,
            lease_refs: read_lease_refs(input)?,
            duration: Duration(input.varint()?),
        },
        6 => Command::Release {
            queue: read_queue_id(input)?,
            lease_owner: LeaseOwnerId(input.varint()?),
            ended_by: read_stream_end(input)?,
            limit: input.varint_u32()?,
        },
        7 => Command::Resume {
            queue: read_queue_id(input)?,
            terms: read_lease_terms(input)?,
            lease_refs: read_lease_refs(input)?,
        },
        8 => {
            let (queue, (kind, messages)) = (read_queue_id(input)?, read_moves(input, payload)?);
            Command::Move { queue, kind, messages }
        }
        9 => {
            Command::Drop { queue: read_queue_id(input)?, candidates: read_list(input, 3, read_message_ref)? }
        }
        10 => Command::Expire {
            queue: read_queue_id(input)?,
            candidates: read_list(input, 3, read_message_ref)?,
        },
        11 => Command::StartEpoch { limit: input.varint_u32()?, grace: Duration(input.varint()?) },
        12 => Command::ReleaseOldStreams { limit: input.varint_u32()?, sessions: read_flag(input)? },
        13 => Command::FireTimers { limit: input.varint_u32()? },
        14 => Command::Prune { limit: input.varint_u32()? },
        40 => Command::LimitRetainedResults { bytes: input.varint()? },
        15 => Command::SetClock { offset: ClockOffset(input.u64()?.cast_signed()) },
        16 => Command::DeleteMessages {
            queue: read_queue_id(input)?,
            candidates: read_list(input, 3, read_message_ref)?,
        },
        17 => Command::Promote {
            queue: read_queue_id(input)?,
            sequences: read_list(input, 1, |input| input.varint().map(Sequence))?,
        },
        18 => Command::Detach {
            queue: read_queue_id(input)?,
            lease_owner: LeaseOwnerId(input.varint()?),
            ended_by: read_stream_end(input)?,
            wait: Duration(input.varint()?),
            limit: input.varint_u32()?,
        },
        20 => Command::CreateQueue { name: read_queue_name(input)?, settings: read_settings(input)? },
        21 => Command::UpdateQueue { queue: read_queue_id(input)?, settings: read_settings(input)? },
        29 => Command::CreateDeadLetterQueue { queue: read_queue_id(input)? },
        50 => Command::SetQuotaNamespace { queue: read_queue_id(input)?, namespace: input.text()?.into() },
        51 => Command::SetLabels { queue: read_queue_id(input)?, labels: read_labels(input)? },
        22 => Command::DeleteQueue { queue: read_queue_id(input)? },
        23 => Command::PurgeQueue { queue: read_queue_id(input)? },
        24 => Command::PurgeUntracked { queue: read_queue_id(input)? },
        25 => Command::PurgeTracked {
            queue: read_queue_id(input)?,
            from: Sequence(input.varint()?),
            until: Sequence(input.varint()?),
            limit: input.varint_u32()?,
        },
        26 => Command::PageOut {
            queue: read_queue_id(input)?,
            sequences: read_list(input, 1, |input| input.varint().map(Sequence))?,
        },
        27 => Command::PageIn(super::page::read_page_in(input)?),
        tag @ 30..=33 => Command::Topic(topic::read_command(tag, input)?),
        schedule::COMMAND_TAG => schedule::read_command(input)?,
        token::COMMAND_TAG => Command::ChangeTokens(token::read_command(input)?),
        _ => return Err(Malformed("unknown command tag")),
    })
}

/// Encodes who ended a stream: 0 for the server, 1 for the consumer.
fn put_stream_end(out: &mut Vec<u8>, ended_by: StreamEnd) {
    out.push(u8::from(ended_by == StreamEnd::Consumer));
}

fn read_stream_end(input: &mut Input<'_>) -> Result<StreamEnd, Malformed> {
    Ok(if read_flag(input)? { StreamEnd::Consumer } else { StreamEnd::Server })
}

/// Encodes lease terms: the lease owner, the duration and the consumer.
fn put_lease_terms(out: &mut Vec<u8>, LeaseTerms { lease_owner, duration, consumer }: &LeaseTerms) {
    put_lease_owner(out, *lease_owner);
    put_varint(out, duration.0);
    put_consumer(out, consumer);
}

fn read_lease_terms(input: &mut Input<'_>) -> Result<LeaseTerms, Malformed> {
    let (lease_owner, duration) = (read_lease_owner(input)?, Duration(input.varint()?));
    Ok(LeaseTerms { lease_owner, duration, consumer: Arc::new(read_consumer(input)?) })
}

/// Encodes a list of message references, each as a sequence, a size and a priority (u8).
fn put_message_refs(out: &mut Vec<u8>, candidates: &[MessageRef]) {
    put_varint(out, to_u64(candidates.len()));
    for MessageRef { sequence, size, priority } in candidates {
        put_varint(out, sequence.0);
        put_varint(out, u64::from(*size));
        out.push(priority.number());
    }
}

fn read_message_ref(input: &mut Input<'_>) -> Result<MessageRef, Malformed> {
    Ok(MessageRef {
        sequence: Sequence(input.varint()?),
        size: input.varint_u32()?,
        priority: read_priority(input)?,
    })
}

/// Encodes a retry policy: 0 for the queue's backoff, 1 and a delay, 2 for never, 3 for not started, or
/// 4 and the delay of a snooze.
fn put_retry(out: &mut Vec<u8>, retry: Retry) {
    match retry {
        Retry::Backoff => out.push(0),
        Retry::After(delay) => {
            out.push(1);
            put_varint(out, delay.0);
        }
        Retry::Never => out.push(2),
        Retry::Unstarted => out.push(3),
        Retry::Snooze(delay) => {
            out.push(4);
            put_varint(out, delay.0);
        }
    }
}

fn read_retry(input: &mut Input<'_>) -> Result<Retry, Malformed> {
    Ok(match input.u8()? {
        0 => Retry::Backoff,
        1 => Retry::After(Duration(input.varint()?)),
        2 => Retry::Never,
        3 => Retry::Unstarted,
        4 => Retry::Snooze(Duration(input.varint()?)),
        _ => return Err(Malformed("unknown retry policy")),
    })
}

/// The maximum size of a content's varint length prefix.
const LENGTH_BYTES_MAX: usize = 5;

/// An upper bound on the encoded size of `messages`.
fn encoded_size_bound(messages: &[Content]) -> usize {
    messages.iter().map(|Content(content)| content.len() + LENGTH_BYTES_MAX).sum()
}

/// Encodes a `Publish` command. If it has `new_backlogs_max`, that follows the tag, which is then 19.
///
/// ```text
/// field      encoding
/// id         0 for none, 1 and a producer request, or 2 and a transaction id
/// acks       a list of: queue, list of lease references
/// fanouts    a list of: queue, index of its first content, number of contents
/// publisher  a string
/// contents   a list of byte strings
/// ```
fn put_publication(out: &mut Vec<u8>, publication: &Publication) {
    let Publication { id, acks, messages, fanouts, publisher, new_backlogs_max: _ } = publication;
    match id {
        None => out.push(0),
        Some(IdempotencyKey::Producer(request)) => {
            out.push(1);
            producer::put_request(out, request);
        }
        Some(IdempotencyKey::Transaction(id)) => {
            out.push(2);
            transaction::put_id(out, id);
        }
    }
    put_varint(out, to_u64(acks.len()));
    for (queue, lease_refs) in acks {
        put_varint(out, u64::from(queue.0));
        put_lease_refs(out, lease_refs);
    }
    put_varint(out, to_u64(fanouts.len()));
    for Fanout { queue, from, count } in fanouts {
        for number in [queue.0, *from, *count] {
            put_varint(out, u64::from(number));
        }
    }
    put_publisher(out, publisher);
    // Reserve once, to avoid repeated reallocation.
    out.reserve(encoded_size_bound(messages));
    put_varint(out, to_u64(messages.len()));
    messages.iter().for_each(|Content(content)| put_bytes(out, content));
}

/// Copies contents out of an entry, as the leader did out of the request. As slices, a single message that
/// stays in the memtable would keep the whole entry in memory.
fn copy_contents(payload: &[u8], mut ranges: &[Range<usize>]) -> Vec<Content> {
    let mut contents = Vec::with_capacity(ranges.len());
    while let [first, others @ ..] = ranges {
        let fits = |next: &&Range<usize>| next.end - first.start <= Content::SHARED_BUFFER_BYTES_MAX;
        let (run, rest) = ranges.split_at(1 + others.iter().take_while(fits).count());
        let buffer = Bytes::copy_from_slice(&payload[first.start..run.last().unwrap_or(first).end]);
        let slice = |range: &Range<usize>| buffer.slice(range.start - first.start..range.end - first.start);
        contents.extend(run.iter().map(slice).map(Content));
        ranges = rest;
    }
    contents
}

/// Decodes a `Publish` command.
pub(crate) fn read_publication(input: &mut Input<'_>, payload: &Bytes) -> Result<Publication, Malformed> {
    let id = match input.u8()? {
        0 => None,
        1 => Some(IdempotencyKey::Producer(producer::read_request(input)?)),
        2 => Some(IdempotencyKey::Transaction(transaction::read_id(input)?)),
        _ => return Err(Malformed("unknown kind of publish id")),
    };
    let acks = read_list(input, 2, |input| Ok((read_queue_id(input)?, read_lease_refs(input)?)))?;
    let fanouts = read_list(input, 3, |input| {
        let queue = QueueId(input.varint_u32()?);
        Ok(Fanout { queue, from: input.varint_u32()?, count: input.varint_u32()? })
    })?;
    let publisher = read_publisher(input)?;
    let ranges: Vec<_> = (0..input.count(1)?).map(|_| input.byte_string()).collect::<Result<_, _>>()?;
    let messages = copy_contents(payload, &ranges);
    Ok(Publication { id, acks, messages, fanouts, publisher, new_backlogs_max: None })
}

/// Encodes a `Move` command. The first byte is its kind: 0 for dead letters, 1 for ready messages in order,
/// or 2 for selected messages. A list follows, with this item for each message:
///
/// ```text
/// | sequence | size | priority and key | 0, or 1 and the target queue and the new content |
/// ```
fn put_moves(out: &mut Vec<u8>, kind: MoveKind, messages: &[MoveEntry]) {
    out.push(match kind {
        MoveKind::Dead => 0,
        MoveKind::Ready => 1,
        MoveKind::Selected => 2,
    });
    put_varint(out, to_u64(messages.len()));
    for MoveEntry { sequence, size, priority, key, target } in messages {
        put_varint(out, sequence.0);
        put_varint(out, u64::from(*size));
        put_priority_and_key(out, *priority, *key);
        out.push(u8::from(target.is_some()));
        if let Some(MoveTarget { queue, content }) = target {
            put_varint(out, u64::from(queue.0));
            put_bytes(out, &content.0);
        }
    }
}

/// Decodes a `Move` command.
fn read_moves(input: &mut Input<'_>, payload: &Bytes) -> Result<(MoveKind, Vec<MoveEntry>), Malformed> {
    let kind = match input.u8()? {
        0 => MoveKind::Dead,
        1 => MoveKind::Ready,
        2 => MoveKind::Selected,
        _ => return Err(Malformed("unknown kind of move")),
    };
    let messages = read_list(input, 4, |input| {
        let (sequence, size) = (Sequence(input.varint()?), input.varint_u32()?);
        let (priority, key) = read_priority_and_key(input.u8()?, input)?;
        let target = match read_flag(input)? {
            true => Some(MoveTarget {
                queue: read_queue_id(input)?,
                content: Content(Bytes::copy_from_slice(&payload[input.byte_string()?])),
            }),
            false => None,
        };
        Ok(MoveEntry { sequence, size, priority, key, target })
    })?;
    Ok((kind, messages))
}

/// A flag in the priority byte, which is set if an ordering key follows.
const HAS_KEY: u8 = 16;
/// Flag in the priority byte of a lease candidate: a fairness key comes last.
const HAS_FAIRNESS_KEY: u8 = 32;

/// Encodes one message of a `Lease` command.
///
/// ```text
/// | sequence | size | index of its lease terms + 1, or 0 if it is blocked | priority and key |
/// | fairness key u64, only with `HAS_FAIRNESS_KEY` |
/// ```
fn put_candidate(out: &mut Vec<u8>, candidate: &LeaseCandidate) {
    let LeaseCandidate { sequence, size, terms_index, priority, key, fairness_key } = candidate;
    put_varint(out, sequence.0);
    put_varint(out, u64::from(*size));
    put_varint(out, terms_index.map_or(0, |terms_index| u64::from(terms_index) + 1));
    let priority_byte = out.len();
    put_priority_and_key(out, *priority, *key);
    if fairness_key.is_some() {
        out[priority_byte] |= HAS_FAIRNESS_KEY;
    }
    put_fairness_key(out, *fairness_key);
}

pub(crate) fn read_candidate(input: &mut Input<'_>) -> Result<LeaseCandidate, Malformed> {
    let (sequence, size) = (Sequence(input.varint()?), input.varint_u32()?);
    let terms_index = input.varint_u32()?.checked_sub(1);
    let byte = input.u8()?;
    let (priority, key) = read_priority_and_key(byte & !HAS_FAIRNESS_KEY, input)?;
    let fairness_key = read_fairness_key(input, byte, HAS_FAIRNESS_KEY)?;
    Ok(LeaseCandidate { sequence, size, terms_index, priority, key, fairness_key })
}

/// Encodes a priority byte, followed by the ordering key (two u64) if there is one.
fn put_priority_and_key(out: &mut Vec<u8>, priority: Priority, key: Option<OrderingKey>) {
    out.push(priority.number() + if key.is_some() { HAS_KEY } else { 0 });
    if let Some(OrderingKey(key)) = key {
        key.iter().for_each(|half| out.extend_from_slice(&half.to_be_bytes()));
    }
}

fn read_priority_and_key(
    byte: u8,
    input: &mut Input<'_>,
) -> Result<(Priority, Option<OrderingKey>), Malformed> {
    let has_key = byte & HAS_KEY != 0;
    let priority =
        Priority::new(u32::from(byte & !HAS_KEY)).ok_or(Malformed("a priority is greater than 9"))?;
    let key = if has_key { Some(OrderingKey([input.u64()?, input.u64()?])) } else { None };
    Ok((priority, key))
}

#[cfg(test)]
mod tests;
