//! Purging a queue. A large purge runs in bounded chunks, so that other requests wait for one chunk at most.
//!
//! Invariant: a purge removes resident messages only while none of its messages is paged. So it misses none,
//! however they are paged out and in meanwhile.

use std::collections::VecDeque;

use bbq_engine::{Outcome, Queue};
use bbq_types::{Command, MessageRef, QueueId, QueueName, Sequence};

use crate::batch::{Batch, CHUNK_MESSAGES, prepare_response};
use crate::call::Reply;
use crate::error::{BrokerError, Stopped};
use crate::paging::{Fetch, Fetched, Selection};
use crate::state::State;

/// The purges in progress, next first.
#[derive(Default)]
pub(crate) struct Purges(VecDeque<Purge>);

/// A purge that needs more than one chunk.
struct Purge {
    queue: QueueId,
    name: QueueName,
    /// The range of sequence numbers still to purge. Messages published after the purge began are kept.
    from: Sequence,
    until: Sequence,
    fetch: Fetch,
    messages: u64,
    reply: Reply<u64>,
}

impl Purges {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether [`Self::run_chunk`] has work.
    pub(crate) fn has_work(&self) -> bool {
        self.0.front().is_some_and(|purge| !purge.fetch.is_waiting())
    }

    /// Removes all messages of a queue that are not leased. When done, responds with how many were removed.
    pub(crate) fn purge(&mut self, state: &mut State, batch: &mut Batch, name: QueueName, reply: Reply<u64>) {
        let queue = match state.queue_by_name(&name) {
            Ok(queue) => queue,
            Err(error) => return batch.send_after_commit(prepare_response(reply, Err(error))),
        };
        let id = queue.record().id;
        let until = queue.next_sequence();
        let needs_chunks = needs_chunks(queue);
        let command = if needs_chunks {
            Command::PurgeUntracked { queue: id }
        } else {
            Command::PurgeQueue { queue: id }
        };
        let Outcome::Purged { messages } = state.apply(batch, command) else {
            return batch.send_after_commit(prepare_response(reply, Err(BrokerError::NoQueue(name))));
        };
        if needs_chunks {
            let fetch = Fetch::new(id, Selection::Before(until));
            self.0.push_back(Purge { queue: id, name, from: Sequence(0), until, fetch, messages, reply });
        } else {
            batch.send_after_commit(prepare_response(reply, Ok(messages)));
        }
    }

    /// Runs one chunk of the next purge.
    ///
    /// # Errors
    /// If a page is missing from the disk.
    pub(crate) fn run_chunk(&mut self, state: &mut State, batch: &mut Batch) -> Result<(), Stopped> {
        let Some(mut purge) = self.0.pop_front() else { return Ok(()) };
        let Purge { queue, from, until, .. } = purge;
        let outcome = match purge.fetch.step(state, batch)? {
            // The purge keeps its turn, so that only one holds pages in memory.
            Fetched::Waiting => Outcome::Dropped { messages: 0 },
            Fetched::Messages(fetched) => {
                Outcome::Dropped { messages: purge_fetched(state, batch, queue, &fetched) }
            }
            Fetched::Done => {
                state.apply(batch, Command::PurgeTracked { queue, from, until, limit: CHUNK_MESSAGES })
            }
        };
        let messages = purge.messages;
        match outcome {
            Outcome::Dropped { messages: purged } => {
                self.0.push_front(Purge { messages: messages + purged, ..purge });
            }
            Outcome::PurgedPart { messages: purged, next: Some(from) } => {
                self.0.push_back(Purge { from, messages: messages + purged, ..purge });
            }
            Outcome::PurgedPart { messages: purged, next: None } => {
                batch.send_after_commit(prepare_response(purge.reply, Ok(messages + purged)));
            }
            _ => {
                batch.send_after_commit(prepare_response(purge.reply, Err(BrokerError::NoQueue(purge.name))));
            }
        }
        Ok(())
    }
}

/// Removes messages that have just been paged in, and returns their number. With [`Command::DeleteMessages`], their
/// outcomes would say that they were deleted.
fn purge_fetched(state: &mut State, batch: &mut Batch, queue: QueueId, fetched: &[MessageRef]) -> u64 {
    let mut purged = 0;
    for run in fetched.chunk_by(|a, b| a.sequence.next() == b.sequence) {
        let from = run[0].sequence;
        let until = from.plus(run.len() as u64);
        let outcome = state.apply(batch, Command::PurgeTracked { queue, from, until, limit: u32::MAX });
        if let Outcome::PurgedPart { messages, .. } = outcome {
            purged += messages;
        }
    }
    purged
}

/// Whether purging the queue takes more than one chunk.
fn needs_chunks(queue: &Queue) -> bool {
    queue.has_paged() || queue.tracked_count() as u64 + queue.blocked_count() > u64::from(CHUNK_MESSAGES)
}
