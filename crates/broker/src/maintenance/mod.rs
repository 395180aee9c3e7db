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
use bbq_types::{Command, PageId, QueueId, QueueName, Sequence, WallTime};
use tokio::sync::oneshot;

use super::batch::{Batch, CHUNK_MESSAGES, prepare_response};
use super::error::BrokerError;
use super::events::DiskRead;
use super::paging::{Operation, PageContents};
use super::state::State;
use super::types::Reply;

/// The most pages that a purge reads at once.
const PURGE_READ_PAGES: usize = 16;

/// The purges in progress, served round-robin.
///
/// A purge removes resident messages only while none of its messages is paged. So it misses none, however
/// they are paged out and in meanwhile.
#[derive(Default)]
pub(crate) struct Purges {
    pending: VecDeque<Purge>,
    /// The pages that were read for the first purge. Each is one chunk.
    pages: VecDeque<PageContents>,
    is_reading: bool,
}

/// A purge that needs more than one chunk.
struct Purge {
    queue: QueueId,
    name: QueueName,
    /// The range of sequence numbers still to purge. Messages published after the purge began are kept.
    from: Sequence,
    until: Sequence,
    /// The pages before this one have been read, or have no message to purge.
    next_page: PageId,
    messages: u64,
    reply: Reply<u64>,
}

impl Purges {
    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether [`Self::run_chunk`] has work.
    pub(crate) fn has_work(&self) -> bool {
        !self.is_empty() && !self.is_reading
    }

    /// Removes all messages of a queue that are not leased. When done, responds with how many were removed.
    pub(crate) fn purge(&mut self, state: &mut State, batch: &mut Batch, name: QueueName, reply: Reply<u64>) {
        let queue = match state.queue_by_name(&name) {
            Ok(queue) => queue,
            Err(error) => return batch.send_after_commit(prepare_response(reply, Err(error))),
        };
        let id = queue.record().id;
        let until = queue.next_sequence();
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
            let from = Sequence(0);
            let next_page = PageId(0);
            return self.pending.push_back(Purge {
                queue: id,
                name,
                from,
                until,
                next_page,
                messages,
                reply,
            });
        }
        batch.send_after_commit(prepare_response(reply, Ok(messages)));
    }

    /// Runs one chunk of the next purge. Returns `false` if there is none.
    pub(crate) fn run_chunk(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        if !self.has_work() {
            return false;
        }
        if !self.purge_page(state, batch) && !self.start_read(state, batch) {
            self.purge_resident(state, batch);
        }
        true
    }

    /// Empties a page that has been read. Returns `false` if there is none.
    fn purge_page(&mut self, state: &mut State, batch: &mut Batch) -> bool {
        let Some((purge, page)) = self.pending.front_mut().zip(self.pages.pop_front()) else { return false };
        let candidates = page.page_in(state, batch, |entry| entry.sequence < purge.until);
        if !candidates.is_empty()
            && let Outcome::Dropped { messages } =
                state.apply(batch, Command::DeleteMessages { queue: purge.queue, candidates })
        {
            purge.messages += messages;
        }
        if self.pages.is_empty() {
            self.pending.rotate_left(1);
        }
        true
    }

    /// Reads the next pages with messages to purge. Returns `false` if there are none.
    fn start_read(&mut self, state: &State, batch: &mut Batch) -> bool {
        let Some(Purge { queue, until, next_page, .. }) = self.pending.front_mut() else { return false };
        let pages = state.engine().queue(*queue).into_iter().flat_map(|queue| queue.pages_from(*next_page));
        let pages = pages.filter(|page| page.summary.first < *until).take(PURGE_READ_PAGES);
        let pages: Vec<_> = pages.map(|page| page.id).collect();
        *next_page = pages.last().map_or(state.engine().record().next_page, |last| PageId(last.0 + 1));
        self.is_reading = !pages.is_empty();
        if self.is_reading {
            batch.start_read(DiskRead::OperationPages { operation: Operation::Purge, queue: *queue, pages });
        }
        self.is_reading
    }

    pub(crate) fn on_pages_read(&mut self, pages: Vec<PageContents>) {
        (self.pages, self.is_reading) = (pages.into(), false);
    }

    fn purge_resident(&mut self, state: &mut State, batch: &mut Batch) {
        let Some(purge) = self.pending.pop_front() else { return };
        let Purge { queue, from, until, messages, .. } = purge;
        let outcome = state.apply(batch, Command::PurgeTracked { queue, from, until, limit: CHUNK_MESSAGES });
        let result = match outcome {
            Outcome::PurgedPart { messages: purged, next: Some(from) } => {
                return self.pending.push_back(Purge { from, messages: messages + purged, ..purge });
            }
            Outcome::PurgedPart { messages: purged, next: None } => Ok(messages + purged),
            _ => Err(BrokerError::NoQueue(purge.name)),
        };
        batch.send_after_commit(prepare_response(purge.reply, result));
    }
}

/// Whether purging the queue takes more than one chunk.
fn needs_chunked_purge(queue: &Queue) -> bool {
    queue.page_count() > 0 || queue.tracked_count() as u64 + queue.blocked_count() > u64::from(CHUNK_MESSAGES)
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
