//! Purges. One of more than a part goes on in the next entries, so that others wait for one part only.

pub(super) mod dead_letters;
pub(super) mod expiry;

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use bbq_engine::{Outcome, Queue};
use bbq_store::{Backup, BackupRequest, ReadError, Store};
use bbq_types::{Command, QueueId, QueueName, Sequence, WallTime};
use tokio::sync::oneshot;

use super::batch::{Batch, Outgoing, PART};
use super::error::BrokerError;
use super::state::State;
use super::types::Reply;

/// Purges that are under way.
#[derive(Default)]
pub(crate) struct Purges(VecDeque<Purge>);

/// A purge of more than one part.
struct Purge {
    queue: QueueId,
    name: QueueName,
    /// The next message to look at, and the first that came after the purge began.
    from: Sequence,
    until: Sequence,
    messages: u64,
    reply: Reply<u64>,
}

impl Purges {
    /// Whether none is under way.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes all messages of a queue that nobody holds.
    pub(crate) fn purge(&mut self, core: &mut State, batch: &mut Batch, name: QueueName, reply: Reply<u64>) {
        let queue = match core.named(&name) {
            Ok(queue) => queue,
            Err(error) => return batch.outgoing.push(Outgoing::answer(reply, Err(error))),
        };
        let (id, until) = (queue.record().id, queue.next_sequence());
        let large = is_large(queue);
        let command =
            if large { Command::PurgeUntracked { queue: id } } else { Command::PurgeQueue { queue: id } };
        let Outcome::Purged { messages } = core.act(batch, command) else {
            let gone = Err(BrokerError::NoQueue(name));
            return batch.outgoing.push(Outgoing::answer(reply, gone));
        };
        if large {
            let purge = Purge { queue: id, name, from: Sequence(0), until, messages, reply };
            return self.0.push_back(purge);
        }
        batch.outgoing.push(Outgoing::answer(reply, Ok(messages)));
    }

    /// Does the next part of one, if any is under way. Whether it did.
    pub(crate) fn go_on(&mut self, core: &mut State, batch: &mut Batch) -> bool {
        let Some(purge) = self.0.pop_front() else { return false };
        let Purge { queue, name, from, until, messages, reply } = purge;
        let outcome = core.act(batch, Command::PurgeTracked { queue, from, until, limit: PART });
        let result = match outcome {
            Outcome::PurgedPart { messages: more, next: Some(from) } => {
                let purge = Purge { queue, name, from, until, messages: messages + more, reply };
                self.0.push_back(purge);
                return true;
            }
            Outcome::PurgedPart { messages: more, next: None } => Ok(messages + more),
            _ => Err(BrokerError::NoQueue(name)),
        };
        batch.outgoing.push(Outgoing::answer(reply, result));
        true
    }
}

/// Whether a purge of the queue takes more than one part.
fn is_large(queue: &Queue) -> bool {
    queue.tracked_count() as u64 + queue.blocked_count() > u64::from(PART)
}

/// The backup that is under way, if one is.
#[derive(Default)]
pub(crate) struct Backups {
    /// Alive while it is ordered or being read.
    running: Weak<()>,
}

impl Backups {
    /// Where the backup will come from. All that was carried out so far, the entry under way among it, is in it.
    pub(crate) fn order(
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
        let (reply, begun) = oneshot::channel();
        store.request_backup(BackupRequest {
            data_pin: hold,
            journal_pin: None,
            created_at: made_at,
            messages_bytes,
            reply,
        });
        Ok(begun)
    }
}
