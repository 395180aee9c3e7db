//! Work that spans several log entries or runs in the background: purges and backups here, dead-lettering and
//! expiry in the submodules.
//!
//! Long operations run in bounded chunks, so that other requests wait for one chunk at most.

pub(super) mod dead_letters;
pub(super) mod expiry;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bbq_engine::{Outcome, Queue};
use bbq_store::{Backup, BackupRequest, ReadError, Store};
use bbq_types::{Command, QueueId, QueueName, Sequence, WallTime};
use tokio::sync::oneshot;

use super::batch::{Batch, CHUNK_MESSAGES, respond};
use super::error::BrokerError;
use super::state::State;
use super::types::Reply;

/// The purges in progress, served round-robin.
#[derive(Default)]
pub(crate) struct Purges(VecDeque<Purge>);

/// A purge that needs more than one chunk.
struct Purge {
    queue: QueueId,
    name: QueueName,
    /// The range of sequence numbers still to purge. Messages published after the purge began are kept.
    from: Sequence,
    until: Sequence,
    messages: u64,
    reply: Reply<u64>,
}

impl Purges {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes all messages of a queue that are not leased, and responds with their number when done.
    pub(crate) fn purge(&mut self, state: &mut State, batch: &mut Batch, name: QueueName, reply: Reply<u64>) {
        let queue = match state.queue_by_name(&name) {
            Ok(queue) => queue,
            Err(error) => return batch.send(respond(reply, Err(error))),
        };
        let (id, until) = (queue.record().id, queue.next_sequence());
        let large = is_large(queue);
        let command =
            if large { Command::PurgeUntracked { queue: id } } else { Command::PurgeQueue { queue: id } };
        let Outcome::Purged { messages } = state.apply(batch, command) else {
            let error = Err(BrokerError::NoQueue(name));
            return batch.send(respond(reply, error));
        };
        if large {
            let purge = Purge { queue: id, name, from: Sequence(0), until, messages, reply };
            return self.0.push_back(purge);
        }
        batch.send(respond(reply, Ok(messages)));
    }

    /// Runs one chunk of the next purge. Returns `false` if there is none.
    pub(crate) fn run_chunk(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        let Some(purge) = self.0.pop_front() else { return false };
        let Purge { queue, name, from, until, messages, reply } = purge;
        let outcome = state.apply(batch, Command::PurgeTracked { queue, from, until, limit: CHUNK_MESSAGES });
        let result = match outcome {
            Outcome::PurgedPart { messages: more, next: Some(from) } => {
                let purge = Purge { queue, name, from, until, messages: messages + more, reply };
                self.0.push_back(purge);
                return true;
            }
            Outcome::PurgedPart { messages: more, next: None } => Ok(messages + more),
            _ => Err(BrokerError::NoQueue(name)),
        };
        batch.send(respond(reply, result));
        true
    }
}

/// Whether purging the queue takes more than one chunk.
fn is_large(queue: &Queue) -> bool {
    queue.tracked_count() as u64 + queue.blocked_count() > u64::from(CHUNK_MESSAGES)
}

/// Allows one backup at a time.
#[derive(Default)]
pub(crate) struct Backups {
    /// Has a strong reference for as long as a backup is pending or being read.
    running: Weak<()>,
}

impl Backups {
    /// Requests a backup from the next checkpoint. It includes every command applied so far, even in this
    /// batch.
    pub(crate) fn start(
        &mut self,
        store: &mut Store,
        made_at: WallTime,
        messages_bytes: u64,
    ) -> Result<oneshot::Receiver<Result<Backup, ReadError>>, BrokerError> {
        if self.running.strong_count() > 0 {
            return Err(BrokerError::BackupRunning);
        }
        let hold = Arc::new(());
        self.running = Arc::downgrade(&hold);
        let (reply, started) = oneshot::channel();
        store.request_backup(BackupRequest {
            data_pin: hold,
            journal_pin: None,
            created_at: made_at,
            messages_bytes,
            reply,
        });
        Ok(started)
    }
}
