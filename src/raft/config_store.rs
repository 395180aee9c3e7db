//! The charter, which the members agreed upon, and its file beside the journal.

use std::io;

use bbq_store::{CharterFile, JournalReader};
use bbq_types::LogId;
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Raft, RawNode};

use super::log::{self, Log};
use super::{ClusterConfig, RaftError, config};

pub(super) struct ConfigStore {
    pub(super) charter: ClusterConfig,
    file: CharterFile,
    /// The newest entries that this program can carry out.
    known: u32,
}

impl ConfigStore {
    /// Reads it. If there is none yet, it is as given.
    pub(super) fn open(reader: &JournalReader, given: ClusterConfig, known: u32) -> Result<Self, RaftError> {
        let (file, written) = reader.charter().map_err(RaftError::Disk)?;
        let is_new = written.is_none();
        let charter = match written.map(ClusterConfig::decode) {
            None => given,
            Some(read) => read.map_err(|error| RaftError::Disk(io::Error::other(error)))?,
        };
        let mut agreed = Self { charter, file, known };
        agreed.knows(agreed.charter.feature_version)?;
        if is_new {
            agreed.write()?;
        }
        Ok(agreed)
    }

    fn write(&mut self) -> Result<(), RaftError> {
        self.file.write(&self.charter.encode_to_vec()).map_err(RaftError::Disk)
    }

    fn knows(&self, level: u32) -> Result<(), RaftError> {
        let known = self.known;
        if level > known { Err(RaftError::UnsupportedVersion { agreed: level, known }) } else { Ok(()) }
    }

    /// These are agreed upon. Most of them are about queues, and were carried out long ago.
    pub(super) fn decide(&mut self, committed: &[Entry], raft: &mut RawNode<Log>) -> Result<(), RaftError> {
        let mut changed = false;
        // A charter that came with a copy may have what these change.
        let known = self.charter.index;
        for entry in committed.iter().filter(|entry| entry.index > known) {
            let malformed = |error| RaftError::Entry { id: log::id(entry), error };
            if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
                let (change, nodes) = config::read_members(&entry.data).map_err(malformed)?;
                let votes = raft.apply_conf_change(&change)?;
                self.charter.decide_members(&votes, nodes);
                raft.mut_store().votes = votes;
            } else if let Some(tokens) = config::read_tokens(&entry.data) {
                self.charter.tokens = tokens;
            } else if let Some(level) = config::read_level(&entry.data) {
                self.knows(level)?;
                self.charter.feature_version = level;
            } else {
                continue;
            }
            self.charter.index = entry.index;
            changed = true;
        }
        if changed { self.write() } else { Ok(()) }
    }
}

/// Finds out by a leader's letter whether some node lost entries that were agreed upon: this one, or the leader.
pub(super) fn contradiction(raft: &Raft<Log>, letter: &Message) -> Option<RaftError> {
    let (log, last) = (&raft.raft_log, raft.raft_log.last_index());
    match letter.get_msg_type() {
        MessageType::MsgHeartbeat if letter.commit > last => {
            Some(RaftError::LostEntries { confirmed: letter.commit, last })
        }
        MessageType::MsgAppend if letter.term >= raft.term => {
            let index = letter.index;
            // An agreed entry may not be in the journal yet. Another entry may still be in its place there.
            let known = log.term(index).ok().filter(|term| *term > 0 && index <= log.committed);
            let term = known.filter(|term| *term != letter.log_term)?;
            Some(RaftError::ConflictingCommit { agreed: LogId { term, index }, last })
        }
        _ => None,
    }
}
