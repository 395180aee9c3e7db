//! The encoding of a journal entry: a batch of commands and their timestamp.
//!
//! ```text
//! | kind u8 = 1 | timestamp u64 (ms) | commands, until the end |
//! ```
//!
//! The timestamp is from the engine's clock, and each [`Command`] has its [`derived`] encoding. Kinds
//! 2 (membership) and 5 (certificate authority) are cluster configuration entries. The
//! Raft driver encodes those, and here they decode as entries without commands.

use bbq_types::{ClusterVersion, Command, Content, RowChange, Timestamp};
use bytes::Bytes;

use super::{Input, Malformed, derived, page};

/// The size of the journal's record header, reserved at the start of each entry's buffer.
pub(crate) const RECORD_HEADER_BYTES: usize = 32;
const COMMANDS_KIND: u8 = 1;
const CONFIG_KINDS: [u8; 2] = [2, 5];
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
        derived::append(&mut self.buffer, command);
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

/// Whether an encoded entry changes the cluster configuration: members or CA.
#[must_use]
pub fn is_config(payload: &[u8]) -> bool {
    payload.first().is_some_and(|kind| CONFIG_KINDS.contains(kind))
}

/// The version to which the last of `commands` raises the cluster, if this binary is too old for it.
pub(crate) fn unsupported_raise(commands: &[Command]) -> Option<ClusterVersion> {
    let Some(&Command::RaiseVersion(version)) = commands.last() else { return None };
    (version > ClusterVersion::NEWEST).then_some(version)
}

/// Decodes an entry, but nothing after an [`unsupported_raise`], where unknown commands may follow. The commands
/// do not refer to `payload`.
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
    let mut remaining = input.into_rest();
    while !remaining.is_empty() && unsupported_raise(&commands).is_none() {
        let (command, rest) = derived::decode_prefix(remaining)?;
        validate(&command)?;
        commands.push(command);
        remaining = rest;
    }
    Ok((now, commands))
}

/// Checks the rules that the types of a command's fields do not carry.
fn validate(command: &Command) -> Result<(), Malformed> {
    match command {
        Command::PageIn(page_in) => {
            page::check_index(page_in.summary.ready_end)?;
            page_in.entries.iter().try_for_each(|(index, _)| page::check_index(*index))
        }
        Command::ChangeRows(changes) => {
            Ok(changes.iter().try_for_each(|RowChange { key, value }| key.validate(value.as_deref()))?)
        }
        _ => Ok(()),
    }
}

/// The maximum size of a content's varint length prefix.
const LENGTH_BYTES_MAX: usize = 5;

/// An upper bound on the encoded size of `messages`.
fn encoded_size_bound(messages: &[Content]) -> usize {
    messages.iter().map(|Content(content)| content.len() + LENGTH_BYTES_MAX).sum()
}

#[cfg(test)]
mod tests;
