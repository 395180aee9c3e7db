//! Saves the vote and the cluster configuration in the background.
//!
//! The node goes on ticking and answering heartbeats meanwhile. Everything else waits, as if the write were
//! synchronous: while a write is pending, the node appends no received entry to its journal, lets no
//! checkpoint advance, and sends only the messages that [`StateWriter::may_send`] allows.

use std::collections::VecDeque;
use std::io;

use bbq_store::{ClusterConfigFile, Vote, VoteFile};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::config::ClusterConfig;
use super::error::RaftError;
use super::worker::{Spawner, Worker};

struct Files {
    vote: VoteFile,
    config: ClusterConfigFile,
    /// A failed write is never followed by another.
    has_failed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Write {
    Vote,
    Config,
}

pub(super) struct StateWriter {
    worker: Worker<Files, io::Result<()>>,
    /// The latest vote, saved or not.
    vote: Vote,
    /// The vote of the latest write.
    submitted_vote: Vote,
    pending: VecDeque<Write>,
    /// The number of finished writes.
    finished: u64,
}

impl StateWriter {
    pub(super) fn start(
        spawner: &Spawner,
        vote: VoteFile,
        config: ClusterConfigFile,
    ) -> Result<Self, RaftError> {
        let latest = vote.latest();
        let files = Files { vote, config, has_failed: false };
        let worker = spawner.spawn("bbq-raft-state", files).map_err(RaftError::Disk)?;
        Ok(Self { worker, vote: latest, submitted_vote: latest, pending: VecDeque::new(), finished: 0 })
    }

    /// Saves `vote`, unless it is unchanged.
    ///
    /// Of the votes that arrive during a write, only the last is saved, so rival candidates cost at most one more
    /// write. That is safe: a node never votes again in a term below its saved one.
    pub(super) fn save_vote(&mut self, vote: Vote) {
        self.vote = vote;
        if !self.is_saving_vote() && self.submitted_vote != vote {
            self.submitted_vote = vote;
            self.submit(Write::Vote, move |files| files.vote.save(vote));
        }
    }

    /// Starts saving `config`.
    pub(super) fn save_config(&mut self, config: &ClusterConfig) {
        let encoded = config.encode_to_vec();
        self.submit(Write::Config, move |files| files.config.write(&encoded));
    }

    fn submit(&mut self, kind: Write, write: impl FnOnce(&mut Files) -> io::Result<()> + Send + 'static) {
        self.pending.push_back(kind);
        self.worker.submit(move |files| {
            if files.has_failed {
                return Err(io::Error::other("an earlier write has failed"));
            }
            write(files).inspect_err(|_| files.has_failed = true)
        });
    }

    /// Collects the results of finished writes. An error is fatal.
    pub(super) fn collect(&mut self) -> Result<(), RaftError> {
        while let Some(result) = self.worker.take_result() {
            result.map_err(RaftError::Disk)?;
            self.pending.pop_front();
            self.finished += 1;
        }
        self.save_vote(self.vote);
        Ok(())
    }

    /// Whether everything is durable.
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    pub(super) fn is_saving_vote(&self) -> bool {
        self.pending.contains(&Write::Vote)
    }

    /// A number that changes with each finished write; `None` if no write is pending.
    pub(super) fn progress(&self) -> Option<u64> {
        (!self.is_idle()).then_some(self.finished)
    }

    /// Whether `message` promises nothing that a pending write has yet to make durable.
    pub(super) fn may_send(&self, message: &Message) -> bool {
        match message.get_msg_type() {
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse | MessageType::MsgTimeoutNow => {
                true
            }
            // A leader that forgot its term in a crash could send other entries in the same term.
            MessageType::MsgAppend => !self.is_saving_vote(),
            _ => self.is_idle(),
        }
    }
}
