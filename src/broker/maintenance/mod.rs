//! Work that spans several log entries or runs in the background: purges and backups here, dead-lettering and
//! expiry in the submodules.
//!
//! Long operations run in bounded chunks, so that other requests wait for one chunk at most.

pub(super) mod dead_letters;
pub(super) mod expiry;
pub(super) mod stalled;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bbq_engine::{Outcome, Queue};
use bbq_store::{Backup, BackupRequest, ReadError, Store};
use bbq_types::{Command, QueueId, QueueName, Sequence, WallTime};
use tokio::sync::oneshot;

use super::batch::{Batch, CHUNK_MESSAGES, prepare_response};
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

    /// Removes all messages of a queue that are not leased. When done, responds with how many were removed.
    pub(crate) fn purge(&mut self, state: &mut State, batch: &mut Batch, name: QueueName, reply: Reply<u64>) {
        let queue = match state.queue_by_name(&name) {
            Ok(queue) => queue,
            Err(error) => return batch.send_after_commit(prepare_response(reply, Err(error))),
        };
        let (id, until) = (queue.record().id, queue.next_sequence());
        let needs_chunks = needs_chunked_purge(queue);
        let command = if needs_chunks {
            Command::PurgeUntracked { queue: id }
        } else {
            Command::PurgeQueue { queue: id }
        };
        let Outcome::Purged { messages } = state.apply(batch, command) else {
            let error = Err(BrokerError::NoQueue(name));
            return batch.send_after_commit(prepare_response(reply, error));
        };
        if needs_chunks {
            let purge = Purge { queue: id, name, from: Sequence(0), until, messages, reply };
            return self.0.push_back(purge);
        }
        batch.send_after_commit(prepare_response(reply, Ok(messages)));
    }

    /// Runs one chunk of the next purge. Returns `false` if there is none.
    pub(crate) fn run_chunk(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        let Some(purge) = self.0.pop_front() else { return false };
        let Purge { queue, name, from, until, messages, reply } = purge;
        let outcome = state.apply(batch, Command::PurgeTracked { queue, from, until, limit: CHUNK_MESSAGES });
        let result = match outcome {
            Outcome::PurgedPart { messages: purged, next: Some(from) } => {
                let purge = Purge { queue, name, from, until, messages: messages + purged, reply };
                self.0.push_back(purge);
                return true;
            }
            Outcome::PurgedPart { messages: purged, next: None } => Ok(messages + purged),
            _ => Err(BrokerError::NoQueue(name)),
        };
        batch.send_after_commit(prepare_response(reply, result));
        true
    }
}

/// Whether purging the queue takes more than one chunk.
fn needs_chunked_purge(queue: &Queue) -> bool {
    queue.tracked_count() as u64 + queue.blocked_count() > u64::from(CHUNK_MESSAGES)
}

/// Allows one backup at a time.
#[derive(Default)]
pub(crate) struct Backups {
    /// Detects a running backup: a backup holds a strong reference while it is pending or being read.
    running: Weak<()>,
    /// 0 on a standalone server.
    cluster_id: u64,
}

impl Backups {
    pub(crate) fn set_cluster_id(&mut self, cluster_id: u64) {
        self.cluster_id = cluster_id;
    }

    /// Requests a backup from the next checkpoint. The backup includes every command applied so far, even
    /// those in the current batch.
    pub(crate) fn start(
        &mut self,
        store: &mut Store,
        created_at: WallTime,
        messages_bytes: u64,
    ) -> Result<oneshot::Receiver<Result<Backup, ReadError>>, BrokerError> {
        if self.running.strong_count() > 0 {
            return Err(BrokerError::BackupRunning);
        }
        let pin = Arc::new(());
        self.running = Arc::downgrade(&pin);
        let (reply, receiver) = oneshot::channel();
        store.request_backup(BackupRequest {
            data_pin: pin,
            journal_pin: None,
            created_at,
            cluster_id: self.cluster_id,
            messages_bytes,
            reply,
        });
        Ok(receiver)
    }
}
