//! Journal entries: one batch of commands and the time at which they happen.
//!
//! | what it holds: u8 = 1 for commands | now: u64, big-endian | commands, until the end |
//!
//! Other first bytes are for what the members of a cluster agree upon besides the queues: 2 for members, 3 for tokens, 4 for the level of entries. Here these are
//! entries without a command.
//!
//! A command is its tag, one byte, then its fields in the order of the type: numbers as varints, texts and contents with
//! their length before them, lists with their count before them.

use std::sync::Arc;

use bbq_types::{
    ClockOffset, Command, CountedAttempts, Duration, LeaseOwnerId, LeaseTerms, MessageRef, QueueId, Retry,
    Sequence, Timestamp,
};
use bytes::Bytes;

use super::codec::{Input, Malformed, length, put_bytes, put_varint};
use super::fields::{flag, lease_refs, list, name, priority, put_claims, queue};
use super::holder::{consumer, lease_owner, put_consumer, put_holder};
use super::moves::{moves, put_moves};
use super::picks::{pick, put_pick};
use super::settings::{put_settings, settings};
use super::{publication, topic};

/// Room for the header of the record that the journal makes of an entry.
pub(super) const RECORD_HEADER_BYTES: usize = 32;
const COMMANDS: u8 = 1;
const OTHERS: std::ops::RangeInclusive<u8> = 2..=4;
/// Room for what follows from a publish, or for a few acks.
const SMALL_ENTRY_BYTES: usize = 512;

/// An entry being filled. Its buffer begins with room for the journal's record header, so that nothing is copied later.
#[derive(Debug)]
pub struct EntryBuilder {
    now: Timestamp,
    /// Empty until there is a command: mostly the first says how large it becomes.
    buffer: Vec<u8>,
}

impl EntryBuilder {
    /// Begins an entry that happens at `now`.
    #[must_use]
    pub fn new(now: Timestamp) -> Self {
        Self { now, buffer: Vec::new() }
    }

    /// An entry that somebody else filled.
    #[must_use]
    pub fn from_payload(payload: &[u8]) -> Self {
        let mut buffer = Vec::with_capacity(RECORD_HEADER_BYTES + payload.len());
        buffer.resize(RECORD_HEADER_BYTES, 0);
        buffer.extend_from_slice(payload);
        Self { now: Timestamp::default(), buffer }
    }

    /// The bytes that other nodes need to build the same entry.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        self.buffer.get(RECORD_HEADER_BYTES..).unwrap_or_default()
    }

    fn begin(&mut self, bytes: usize) {
        self.buffer.reserve_exact(SMALL_ENTRY_BYTES + bytes);
        self.buffer.resize(RECORD_HEADER_BYTES, 0);
        self.buffer.push(COMMANDS);
        self.buffer.extend_from_slice(&self.now.0.to_be_bytes());
    }

    /// Adds a command.
    pub fn push(&mut self, command: &Command) {
        let bytes = if let Command::Publish(publication) = command {
            publication::contents_bytes(&publication.messages)
        } else {
            0
        };
        // With room for the grants that follow: all bodies are copied when the buffer grows.
        let bytes = bytes + bytes / 8;
        if self.buffer.is_empty() {
            self.begin(bytes);
        }
        self.buffer.reserve(bytes);
        put_command(&mut self.buffer, command);
    }

    /// How long it has become, in bytes of the journal.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Whether it holds no command.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.buffer.is_empty()
    }

    /// An entry with so many bytes of nothing.
    #[cfg(test)]
    pub(super) fn filled(now: Timestamp, bytes: usize) -> Self {
        let mut entry = Self::new(now);
        entry.begin(bytes);
        entry.buffer.resize(entry.buffer.len() + bytes, 0xee);
        entry
    }

    pub(super) fn into_record(mut self) -> Vec<u8> {
        if self.buffer.is_empty() {
            self.begin(0);
        }
        self.buffer
    }
}

/// Reads an entry. The contents are slices of `payload`.
pub(super) fn decode(payload: &Bytes) -> Result<(Timestamp, Vec<Command>), Malformed> {
    let mut input = Input::new(payload);
    let kind = input.u8()?;
    if OTHERS.contains(&kind) {
        return Ok((Timestamp::default(), Vec::new()));
    }
    if kind != COMMANDS {
        return Err(Malformed("an entry holds something that this program does not know"));
    }
    let now = Timestamp(input.u64()?);
    let mut commands = Vec::new();
    while !input.is_empty() {
        commands.push(command(&mut input, payload)?);
    }
    Ok((now, commands))
}

fn put_command(out: &mut Vec<u8>, command: &Command) {
    let mut start = |tag: u8, queue: Option<QueueId>| {
        out.push(tag);
        if let Some(queue) = queue {
            put_varint(out, u64::from(queue.0));
        }
    };
    match command {
        Command::Publish(publication) => {
            start(1, None);
            publication::put(out, publication);
        }
        Command::Lease { queue, terms: offers, candidates } => {
            start(2, Some(*queue));
            put_varint(out, length(offers.len()));
            offers.iter().for_each(|offer| put_offer(out, offer));
            put_varint(out, length(candidates.len()));
            candidates.iter().for_each(|pick| put_pick(out, pick));
        }
        Command::Ack { queue, lease_refs } => {
            start(3, Some(*queue));
            put_claims(out, lease_refs);
        }
        Command::Nack { queue, lease_refs, retry, reason } => {
            start(4, Some(*queue));
            put_claims(out, lease_refs);
            put_retry(out, *retry);
            put_bytes(out, reason.as_bytes());
        }
        Command::Extend { queue, lease_refs, duration } => {
            start(5, Some(*queue));
            put_claims(out, lease_refs);
            put_varint(out, duration.0);
        }
        Command::Release { queue, lease_owner, counted: charged, limit } => {
            start(6, Some(*queue));
            put_varint(out, lease_owner.0);
            put_charged(out, charged);
            put_varint(out, u64::from(*limit));
        }
        Command::Resume { queue, terms: offer, lease_refs } => {
            start(7, Some(*queue));
            put_offer(out, offer);
            put_claims(out, lease_refs);
        }
        Command::Move { queue, kind: which, messages } => {
            start(8, Some(*queue));
            put_moves(out, *which, messages);
        }
        Command::Drop { queue, candidates } => {
            start(9, Some(*queue));
            put_dropped(out, candidates);
        }
        Command::Expire { queue, candidates } => {
            start(10, Some(*queue));
            put_dropped(out, candidates);
        }
        Command::DeleteMessages { queue, candidates } => {
            start(16, Some(*queue));
            put_dropped(out, candidates);
        }
        Command::Promote { queue, sequences } => {
            start(17, Some(*queue));
            put_varint(out, length(sequences.len()));
            sequences.iter().for_each(|sequence| put_varint(out, sequence.0));
        }
        Command::StartEpoch { limit, grace } => {
            start(11, None);
            put_varint(out, u64::from(*limit));
            put_varint(out, grace.0);
        }
        Command::ReleaseOldStreams { limit, sessions } => {
            start(12, None);
            put_varint(out, u64::from(*limit));
            out.push(u8::from(*sessions));
        }
        Command::FireTimers { limit } => {
            start(13, None);
            put_varint(out, u64::from(*limit));
        }
        Command::Prune { limit } => {
            start(14, None);
            put_varint(out, u64::from(*limit));
        }
        Command::SetClock { offset } => {
            start(15, None);
            out.extend_from_slice(&offset.0.to_be_bytes());
        }
        Command::CreateQueue { name, settings } => {
            start(20, None);
            put_bytes(out, name.as_str().as_bytes());
            put_settings(out, settings);
        }
        Command::UpdateQueue { queue, settings } => {
            start(21, Some(*queue));
            put_settings(out, settings);
        }
        Command::DeleteQueue { queue } => start(22, Some(*queue)),
        Command::PurgeQueue { queue } => start(23, Some(*queue)),
        Command::PurgeUntracked { queue } => start(24, Some(*queue)),
        Command::PurgeTracked { queue, from, until, limit } => {
            start(25, Some(*queue));
            put_varint(out, from.0);
            put_varint(out, until.0);
            put_varint(out, u64::from(*limit));
        }
        Command::Topic(command) => topic::put_command(out, command),
    }
}

fn command(input: &mut Input<'_>, payload: &Bytes) -> Result<Command, Malformed> {
    Ok(match input.u8()? {
        1 => Command::Publish(publication::publication(input, payload)?),
        2 => {
            let queue = queue(input)?;
            let offers = list(input, 5, offer)?;
            let candidates = list(input, 4, pick)?;
            Command::Lease { queue, terms: offers, candidates }
        }
        3 => Command::Ack { queue: queue(input)?, lease_refs: lease_refs(input)? },
        4 => Command::Nack {
            queue: queue(input)?,
            lease_refs: lease_refs(input)?,
            retry: retry(input)?,
            reason: input.text()?.into(),
        },
        5 => Command::Extend {
            queue: queue(input)?,
            lease_refs: lease_refs(input)?,
            duration: Duration(input.varint()?),
        },
        6 => Command::Release {
            queue: queue(input)?,
            lease_owner: LeaseOwnerId(input.varint()?),
            counted: charged(input)?,
            limit: input.varint_u32()?,
        },
        7 => Command::Resume { queue: queue(input)?, terms: offer(input)?, lease_refs: lease_refs(input)? },
        8 => {
            let (queue, (which, messages)) = (queue(input)?, moves(input, payload)?);
            Command::Move { queue, kind: which, messages }
        }
        9 => Command::Drop { queue: queue(input)?, candidates: list(input, 3, dropped)? },
        10 => Command::Expire { queue: queue(input)?, candidates: list(input, 3, dropped)? },
        11 => Command::StartEpoch { limit: input.varint_u32()?, grace: Duration(input.varint()?) },
        12 => Command::ReleaseOldStreams { limit: input.varint_u32()?, sessions: flag(input)? },
        13 => Command::FireTimers { limit: input.varint_u32()? },
        14 => Command::Prune { limit: input.varint_u32()? },
        15 => Command::SetClock { offset: ClockOffset(input.u64()?.cast_signed()) },
        16 => Command::DeleteMessages { queue: queue(input)?, candidates: list(input, 3, dropped)? },
        17 => Command::Promote {
            queue: queue(input)?,
            sequences: list(input, 1, |input| input.varint().map(Sequence))?,
        },
        20 => Command::CreateQueue { name: name(input)?, settings: settings(input)? },
        21 => Command::UpdateQueue { queue: queue(input)?, settings: settings(input)? },
        22 => Command::DeleteQueue { queue: queue(input)? },
        23 => Command::PurgeQueue { queue: queue(input)? },
        24 => Command::PurgeUntracked { queue: queue(input)? },
        25 => Command::PurgeTracked {
            queue: queue(input)?,
            from: Sequence(input.varint()?),
            until: Sequence(input.varint()?),
            limit: input.varint_u32()?,
        },
        tag @ 30..=33 => Command::Topic(topic::command(tag, input)?),
        _ => return Err(Malformed("an entry holds a command that this program does not know")),
    })
}

/// Whose attempts count is 1 for all, 0 for none, or 2 and the numbers of the messages, each less the one before.
fn put_charged(out: &mut Vec<u8>, charged: &CountedAttempts) {
    match charged {
        CountedAttempts::None => out.push(0),
        CountedAttempts::All => out.push(1),
        CountedAttempts::Only(these) => {
            out.push(2);
            put_varint(out, length(these.len()));
            let mut last = 0;
            for sequence in these.iter() {
                put_varint(out, sequence.0 - last);
                last = sequence.0;
            }
        }
    }
}

fn charged(input: &mut Input<'_>) -> Result<CountedAttempts, Malformed> {
    match input.u8()? {
        0 => Ok(CountedAttempts::None),
        1 => Ok(CountedAttempts::All),
        2 => {
            let (count, mut last) = (input.count(1)?, 0_u64);
            let next = |_| {
                last = last.checked_add(input.varint()?).ok_or(Malformed("a sequence is too large"))?;
                Ok(Sequence(last))
            };
            (0..count)
                .map(next)
                .collect::<Result<Vec<_>, _>>()
                .map(|these| CountedAttempts::Only(these.into()))
        }
        _ => Err(Malformed("it does not say whose attempts count")),
    }
}

fn put_offer(out: &mut Vec<u8>, LeaseTerms { lease_owner, duration, consumer }: &LeaseTerms) {
    put_holder(out, *lease_owner);
    put_varint(out, duration.0);
    put_consumer(out, consumer);
}

fn offer(input: &mut Input<'_>) -> Result<LeaseTerms, Malformed> {
    let (lease_owner, duration) = (lease_owner(input)?, Duration(input.varint()?));
    Ok(LeaseTerms { lease_owner, duration, consumer: Arc::new(consumer(input)?) })
}

fn put_dropped(out: &mut Vec<u8>, candidates: &[MessageRef]) {
    put_varint(out, length(candidates.len()));
    for MessageRef { sequence, size, priority } in candidates {
        put_varint(out, sequence.0);
        put_varint(out, u64::from(*size));
        out.push(priority.number());
    }
}

fn dropped(input: &mut Input<'_>) -> Result<MessageRef, Malformed> {
    Ok(MessageRef {
        sequence: Sequence(input.varint()?),
        size: input.varint_u32()?,
        priority: priority(input)?,
    })
}

/// A retry is 0 for the queue's backoff, 1 and a delay, 2 for never, or 3 for one that was not begun.
fn put_retry(out: &mut Vec<u8>, retry: Retry) {
    match retry {
        Retry::Backoff => out.push(0),
        Retry::After(delay) => {
            out.push(1);
            put_varint(out, delay.0);
        }
        Retry::Never => out.push(2),
        Retry::Unstarted => out.push(3),
    }
}

fn retry(input: &mut Input<'_>) -> Result<Retry, Malformed> {
    Ok(match input.u8()? {
        0 => Retry::Backoff,
        1 => Retry::After(Duration(input.varint()?)),
        2 => Retry::Never,
        3 => Retry::Unstarted,
        _ => return Err(Malformed("a nack asks for something that this program does not know")),
    })
}

#[cfg(test)]
mod tests;
