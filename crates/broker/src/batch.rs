//! A [`Batch`] is the log entry under construction together with its side effects. The [`Outbox`] holds its
//! responses and deliveries until the entry is committed.
//!
//! Invariants:
//! - Nothing leaves the outbox until its entry is committed and, where a response needs it, this node's
//!   leadership is confirmed (see [`CommitBarrier`]).
//! - Each [`Stage`] has a work budget, so that one entry cannot occupy the broker task for long.

use std::collections::VecDeque;

use bbq_api::buffers::Reservation;
use bbq_engine::{Effects, Engine, Outcome};
use bbq_store::{EntryBuilder, ReadError, Reader};
use bbq_types::{Change, Command, Durability, Timestamp};

use super::error::BrokerError;
use super::reads::{DiskRead, Pending};
use crate::call::Reply;

/// The base work budget of an entry, counted in message changes. This much work takes roughly 5 to 15 ms.
const WORK_MAX: usize = 2048;

/// The stages in which an entry is filled. The discriminant is the cumulative work budget of the stage.
#[derive(Clone, Copy)]
#[repr(usize)]
pub(crate) enum Stage {
    /// Lease timeouts, delays and expiry.
    Timers = WORK_MAX / 2,
    Calls = WORK_MAX,
    /// Moving dead letters, and trimming overfull queues.
    DeadLetters = WORK_MAX + WORK_MAX / 2,
    Deliveries = 2 * WORK_MAX,
}

/// The minimum budget of a stage, however much earlier stages used, so that no stage starves.
const STAGE_BUDGET_MIN: usize = WORK_MAX / 4;
/// The maximum amount of work that all chunked commands of one entry may do (see [`is_chunked`]). This limit
/// is higher than the stage budgets, because the last command of a stage can overshoot, for example an
/// `Expire` of 4096 messages.
const CHUNKED_WORK_MAX: usize = 8 * WORK_MAX;
/// The maximum number of messages that one chunk of a long operation (a requeue, a purge) handles. A chunk
/// takes 1 to 2 ms.
pub(crate) const CHUNK_MESSAGES: u32 = 512;

/// The memory that an entry holds for each unit of work and for each response, such as a delivery's record or a
/// reply channel. It also limits how many changes a follower may have to apply before it can acknowledge a new entry.
const ITEM_BYTES: usize = 256;
/// The same for a response that lists queues, consumers or leases. The memory that its call has reserved is free
/// again if the call is cancelled, but the response stays in the outbox.
const LISTING_BYTES: usize = 128 << 10;

/// The log entry under construction. All of its commands share one timestamp.
pub(crate) struct Batch {
    pub(crate) now: Timestamp,
    /// The work done so far, counted in message changes.
    work: usize,
    /// The part of `work` that chunked commands did.
    chunked_work: usize,
    /// The cumulative budget of the current stage.
    work_max: usize,
    /// The number of responses that are listings.
    listings: usize,
    /// The number of responses that were added with [`Self::send_unhurried`].
    unhurried: usize,
    parts: BatchParts,
}

/// The contents of a [`Batch`]: the log entry to append, and the side effects that the broker task must carry
/// out.
pub(crate) struct BatchParts {
    pub(crate) entry: EntryBuilder,
    /// The responses and deliveries to send once the entry is committed.
    pub(crate) after_commit: Vec<Outgoing>,
    /// The responses to send once the entry is written, before the fsync. These are the publish responses of
    /// BUFFERED queues.
    pub(crate) after_write: Vec<Outgoing>,
    /// Disk reads, which start without waiting for the commit.
    pub(crate) reads: Vec<DiskRead>,
    /// The memory of the calls that this step has taken.
    pub(crate) reservations: Vec<Reservation>,
}

impl Batch {
    pub(crate) fn new(now: Timestamp) -> Self {
        let parts = BatchParts {
            entry: EntryBuilder::new(now),
            after_commit: Vec::new(),
            after_write: Vec::new(),
            reads: Vec::new(),
            reservations: Vec::new(),
        };
        Self {
            now,
            work: 0,
            chunked_work: 0,
            work_max: Stage::Timers as usize,
            listings: 0,
            unhurried: 0,
            parts,
        }
    }

    /// Changes the time of a batch that [has no commands](Self::is_empty).
    pub(crate) fn set_time(&mut self, now: Timestamp) {
        debug_assert!(self.is_empty(), "the entry's commands were applied at its old time");
        (self.now, self.parts.entry) = (now, EntryBuilder::new(now));
    }

    /// Sends `outgoing` once the entry is committed.
    pub(crate) fn send_after_commit(&mut self, outgoing: Outgoing) {
        self.parts.after_commit.push(outgoing);
    }

    /// Like [`Self::send_after_commit`], for a response that holds up no work.
    pub(crate) fn send_unhurried(&mut self, outgoing: Outgoing) {
        self.unhurried += 1;
        self.send_after_commit(outgoing);
    }

    /// Whether the batch has responses, and none of them holds up any work.
    pub(crate) fn is_unhurried(&self) -> bool {
        self.unhurried > 0 && self.unhurried == self.parts.after_commit.len() + self.parts.after_write.len()
    }

    /// Sends `outgoing` once the entry is written, without waiting for the fsync. A cluster still waits for
    /// the commit.
    pub(crate) fn send_after_write(&mut self, outgoing: Outgoing) {
        self.parts.after_write.push(outgoing);
    }

    /// Sends the response to a publish once its entry is as durable as its queues ask for.
    pub(crate) fn send_when_durable(&mut self, response: Outgoing, durability: Durability) {
        match durability {
            Durability::Synced => self.send_after_commit(response),
            Durability::Buffered => self.send_after_write(response),
        }
    }

    /// Keeps the memory of a call reserved until the responses of this batch are sent.
    pub(crate) fn keep_reserved(&mut self, reservation: Option<Reservation>) {
        if let Some(reservation) = reservation {
            self.parts.reservations.push(reservation);
        }
    }

    /// Has the task start `read` on a blocking thread at the end of this step.
    pub(crate) fn read<T: Send + 'static>(
        &mut self,
        read: impl FnOnce(&Reader) -> Result<T, ReadError> + Clone + Send + 'static,
    ) -> Pending<T> {
        let (read, pending) = DiskRead::new(read);
        self.parts.reads.push(read);
        pending
    }

    /// Appends a command to the entry and applies it to the engine. Use `State::apply`, which also handles
    /// the effects.
    pub(crate) fn apply(&mut self, engine: &mut Engine, command: Command, effects: &mut Effects) -> Outcome {
        self.parts.entry.push(&command);
        let is_chunked = is_chunked(&command);
        let outcome = engine.apply(self.now, command, effects);
        let work = 1 + effects.changes.iter().map(work_of).sum::<usize>();
        self.work += work;
        self.chunked_work += if is_chunked { work } else { 0 };
        outcome
    }

    pub(crate) fn begin_stage(&mut self, stage: Stage) {
        self.work_max = (stage as usize).max(self.work + STAGE_BUDGET_MIN);
    }

    /// Whether the current stage has work budget left.
    pub(crate) fn has_budget(&self) -> bool {
        self.work < self.work_max
    }

    /// The encoded size of the entry so far.
    pub(crate) fn bytes(&self) -> usize {
        self.parts.entry.len_bytes()
    }

    /// Notes that one of the responses is a listing, which may be large.
    pub(crate) fn count_listing(&mut self) {
        self.listings += 1;
    }

    /// An estimate of the memory that the entry and its responses hold until the commit. Message bodies in
    /// deliveries are bounded by `unsent_bytes_max` instead.
    pub(crate) fn memory_bytes(&self) -> usize {
        let responses = self.parts.after_commit.len() + self.parts.after_write.len();
        self.bytes() + (self.work + responses) * ITEM_BYTES + self.listings * LISTING_BYTES
    }

    /// Whether the entry has no commands. The batch may still have responses to send.
    pub(crate) fn is_empty(&self) -> bool {
        self.parts.entry.is_empty()
    }

    /// Whether the chunked commands stayed within their limit. That limit does not cover client requests,
    /// which are not split into chunks; `limits.batch_items` and `broker.routed_messages` bound those.
    pub(crate) fn is_chunked_work_within_limit(&self) -> bool {
        self.chunked_work < CHUNKED_WORK_MAX
    }

    pub(crate) fn into_parts(self) -> BatchParts {
        self.parts
    }
}

/// Whether the broker, rather than a client, chooses how much work the command does.
fn is_chunked(command: &Command) -> bool {
    matches!(
        command,
        Command::StartEpoch { .. }
            | Command::SkipEpochs(_)
            | Command::ReleaseOldStreams { .. }
            | Command::Release { .. }
            | Command::Detach { .. }
            | Command::FireTimers { .. }
            | Command::PurgeTracked { .. }
            | Command::Lease { .. }
            | Command::Expire { .. }
            | Command::DeadLetterLost { .. }
            | Command::Drop { .. }
    )
}

/// How much of the work budget a change uses. Messages that are stored together are cheap.
fn work_of(change: &Change) -> usize {
    match change {
        Change::Stored { messages, .. } => 1 + messages.len() / 8,
        Change::PagedOut { entries, .. } => 1 + entries.len() / 2,
        Change::Tracked { .. }
        | Change::PageUpdated { .. }
        | Change::Settled { .. }
        | Change::Purged { .. }
        | Change::Deleted { .. } => 1,
        // It comes with another change.
        Change::Ids { .. } => 0,
    }
}

/// A response or a delivery that is held back until its entry is committed.
pub(crate) enum Outgoing {
    /// Sends a response or a delivery on its channel.
    Response(Box<dyn FnOnce() + Send>),
    /// Starts the disk reads of a peek, which then responds by itself.
    Read(Box<dyn FnOnce(Reader) + Send>),
    /// Frees the memory of calls, unless their handlers still hold it.
    Release(Vec<Reservation>),
}

/// Prepares a response. If the caller has gone by the time it is sent, the request's changes still stand.
pub(crate) fn prepare_response<T: Send + 'static>(
    reply: Reply<T>,
    result: Result<T, BrokerError>,
) -> Outgoing {
    Outgoing::Response(Box::new(move || _ = reply.send(result)))
}

impl Outgoing {
    pub(crate) fn send(self, reader: impl FnOnce() -> Reader) {
        match self {
            Self::Response(send) => send(),
            Self::Read(start) => start(reader()),
            Self::Release(reservations) => drop(reservations),
        }
    }
}

/// Responses and deliveries that wait for their log entries.
#[derive(Default)]
pub(crate) struct Outbox {
    /// The items that wait until their entry is committed.
    awaiting_commit: PendingOutgoing,
    /// The items that wait only until their entry is written to the journal.
    awaiting_write: PendingOutgoing,
}

/// The log index and the read id that must both be reached before a response may be sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommitBarrier {
    pub(crate) log_index: u64,
    /// The ReadIndex round that must confirm this node's leadership, or 0 if none is needed. See
    /// `RaftDriver::read_index`.
    pub(crate) read_id: u64,
}

/// Pending responses and deliveries, in log order.
#[derive(Default)]
struct PendingOutgoing {
    waiting: VecDeque<(CommitBarrier, Vec<Outgoing>)>,
}

impl Outbox {
    /// Queues `durable` until `barrier` is committed, and `written` until it is written to the journal.
    pub(crate) fn add(&mut self, barrier: CommitBarrier, durable: Vec<Outgoing>, written: Vec<Outgoing>) {
        self.awaiting_commit.add(barrier, durable);
        self.awaiting_write.add(barrier, written);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.awaiting_commit.waiting.is_empty() && self.awaiting_write.waiting.is_empty()
    }

    /// Removes everything that may be sent, given the commit position and the last written index.
    pub(crate) fn take_sendable(
        &mut self,
        durable: CommitBarrier,
        written: u64,
    ) -> impl Iterator<Item = Outgoing> {
        let written = CommitBarrier { log_index: written.max(durable.log_index), ..durable };
        self.awaiting_write.take(written).into_iter().chain(self.awaiting_commit.take(durable))
    }
}

impl PendingOutgoing {
    fn add(&mut self, barrier: CommitBarrier, outgoing: Vec<Outgoing>) {
        if outgoing.is_empty() {
            return;
        }
        match self.waiting.back_mut() {
            Some((last_barrier, pending)) if *last_barrier == barrier => pending.extend(outgoing),
            Some(_) | None => self.waiting.push_back((barrier, outgoing)),
        }
    }

    /// Removes everything whose barrier is at or before `reached`.
    fn take(&mut self, reached: CommitBarrier) -> Vec<Outgoing> {
        let ready = self.waiting.partition_point(|(barrier, _)| {
            barrier.log_index <= reached.log_index && barrier.read_id <= reached.read_id
        });
        self.waiting.drain(..ready).flat_map(|(_, outgoing)| outgoing).collect()
    }
}
