//! The charter, which the members agreed upon, and its file beside the journal.

use std::io;

use bbq_store::{CharterFile, JournalReader};
use bbq_types::LogId;
use prost::Message as _;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Raft, RawNode};

use super::log::{self, Log};
use super::{Charter, ConsensusError, charter};

pub(super) struct Agreed {
    pub(super) charter: Charter,
    file: CharterFile,
    /// The newest entries that this program can carry out.
    known: u32,
}

impl Agreed {
    /// Reads it. If there is none yet, it is as given.
    pub(super) fn open(reader: &JournalReader, given: Charter, known: u32) -> Result<Self, ConsensusError> {
        let (file, written) = reader.charter().map_err(ConsensusError::Disk)?;
        let is_new = written.is_none();
        let charter = match written.map(Charter::decode) {
            None => given,
            Some(read) => read.map_err(|error| ConsensusError::Disk(io::Error::other(error)))?,
        };
        let mut agreed = Self { charter, file, known };
        agreed.knows(agreed.charter.level)?;
        if is_new {
            agreed.write()?;
        }
        Ok(agreed)
    }

    fn write(&mut self) -> Result<(), ConsensusError> {
        self.file.write(&self.charter.encode_to_vec()).map_err(ConsensusError::Disk)
    }

    fn knows(&self, level: u32) -> Result<(), ConsensusError> {
        let known = self.known;
        if level > known { Err(ConsensusError::Outdated { agreed: level, known }) } else { Ok(()) }
    }

    /// These are agreed upon. Most of them are about queues, and were carried out long ago.
    pub(super) fn decide(
        &mut self,
        committed: &[Entry],
        raft: &mut RawNode<Log>,
    ) -> Result<(), ConsensusError> {
        let mut changed = false;
        // A charter that came with a copy may have what these change.
        let known = self.charter.index;
        for entry in committed.iter().filter(|entry| entry.index > known) {
            let malformed = |error| ConsensusError::Entry { id: log::id(entry), error };
            if entry.get_entry_type() == EntryType::EntryConfChangeV2 {
                let (change, nodes) = charter::read_members(&entry.data).map_err(malformed)?;
                let votes = raft.apply_conf_change(&change)?;
                self.charter.decide_members(&votes, nodes);
                raft.mut_store().votes = votes;
            } else if let Some(tokens) = charter::read_tokens(&entry.data) {
                self.charter.tokens = tokens;
            } else if let Some(level) = charter::read_level(&entry.data) {
                self.knows(level)?;
                self.charter.level = level;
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
pub(super) fn contradiction(raft: &Raft<Log>, letter: &Message) -> Option<ConsensusError> {
    let (log, last) = (&raft.raft_log, raft.raft_log.last_index());
    match letter.get_msg_type() {
        MessageType::MsgHeartbeat if letter.commit > last => {
            Some(ConsensusError::Forgot { confirmed: letter.commit, last })
        }
        MessageType::MsgAppend if letter.term >= raft.term => {
            let index = letter.index;
            // An agreed entry may not be in the journal yet. Another entry may still be in its place there.
            let known = log.term(index).ok().filter(|term| *term > 0 && index <= log.committed);
            let term = known.filter(|term| *term != letter.log_term)?;
            Some(ConsensusError::Contradicted { agreed: LogId { term, index }, last })
        }
        _ => None,
    }
}
