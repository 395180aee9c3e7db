//! Converts between the journal's records and raft-rs's entries.
//!
//! The journal has no field for an entry's type, so the first byte of the payload gives it.

use bbq_types::LogId;
use bytes::Bytes;
use raft::eraftpb::{Entry, EntryType};

/// First byte of a journal entry that holds commands.
pub(super) const COMMANDS_TAG: u8 = 1;
/// First byte of a journal entry that changes the membership.
pub(super) const MEMBERS_TAG: u8 = 2;

/// Converts a journal record to a raft-rs entry.
pub(super) fn to_raft_entry(LogId { term, index }: LogId, payload: &Bytes) -> Entry {
    let mut entry = Entry { term, index, ..Entry::default() };
    if payload.first() == Some(&MEMBERS_TAG) {
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        entry.data = payload.slice(1..);
    } else {
        entry.data = payload.clone();
    }
    entry
}

/// The journal payload for `entry`: the inverse of [`to_raft_entry`].
pub(super) fn to_journal_payload(entry: &Entry) -> Bytes {
    if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
        [&[MEMBERS_TAG], &entry.data[..]].concat().into()
    } else {
        entry.data.clone()
    }
}

pub(super) fn entry_id(entry: &Entry) -> LogId {
    LogId { term: entry.term, index: entry.index }
}

pub(super) fn is_config_change(entry: &Entry) -> bool {
    entry.get_entry_type() == EntryType::EntryConfChangeV2
        || entry.data.first().is_some_and(|tag| *tag != COMMANDS_TAG)
}
