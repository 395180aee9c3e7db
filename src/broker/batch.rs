//! A batch: the commands of one journal entry, and what came of them.

use std::collections::VecDeque;

use bbq_engine::{Effects, Engine, Outcome};
use bbq_store::{EntryBuilder, Reader};
use bbq_types::{Change, Command, Timestamp};
use tokio::sync::{mpsc, oneshot};

use super::admin::peek::PeekJob;
use super::dispatch::delivery::StreamEvent;
use super::error::BrokerError;
use super::events::{BrokerEvent, DiskRead};
use super::types::Reply;

/// How much one entry does, in changes to messages: some 5 to 15 ms.
const WORK_MAX: usize = 2048;

/// The stages in which an entry fills, and how much it may have done at the end of each.
#[derive(Clone, Copy)]
#[repr(usize)]
pub(crate) enum Stage {
    /// Work whose time has come.
    Due = WORK_MAX / 2,
    Calls = WORK_MAX,
    DeadLetters = WORK_MAX + WORK_MAX / 2,
    Deliveries = 2 * WORK_MAX,
}

/// The work that each stage may always do, however much earlier stages did. So no stage starves.
const STAGE_MIN: usize = WORK_MAX / 4;
/// The limit on the total work of commands that come in parts. The last one may have any size, such as an `Expire` of 4096 messages.
const PARTS_MAX: usize = 8 * WORK_MAX;
/// Messages that one part of long work gives back or purges, at most: one or two milliseconds.
pub(crate) const PART: u32 = 512;

/// The entry that is being filled. All of its commands share one time.
pub(crate) struct Batch {
    pub(crate) now: Timestamp,
    entry: EntryBuilder,
    /// The work that its commands did, counted in changes to messages.
    work: usize,
    /// The same for those commands that come in parts.
    in_parts: usize,
    /// How much work it may have done at the end of this stage.
    work_max: usize,
    /// Sent once the entry is durable.
    pub(crate) outgoing: Vec<Outgoing>,
    /// Sent once the entry is written.
    pub(crate) early: Vec<Outgoing>,
    /// The broker starts them without waiting for the journal.
    pub(crate) reads: Vec<DiskRead>,
    /// The leader gets them back in a later batch.
    pub(crate) notices: Vec<BrokerEvent>,
}

impl Batch {
    pub(crate) fn new(now: Timestamp) -> Self {
        let (outgoing, early) = (Vec::new(), Vec::new());
        Self {
            now,
            entry: EntryBuilder::new(now),
            work: 0,
            work_max: Stage::Due as usize,
            in_parts: 0,
            outgoing,
            early,
            reads: Vec::new(),
            notices: Vec::new(),
        }
    }

    /// Puts a command into the entry and lets the engine carry it out.
    pub(crate) fn act(&mut self, engine: &mut Engine, command: Command, effects: &mut Effects) -> Outcome {
        self.entry.push(&command);
        let comes_in_parts = comes_in_parts(&command);
        let outcome = engine.apply(self.now, command, effects);
        let work = 1 + effects.changes.iter().map(weight).sum::<usize>();
        self.work += work;
        self.in_parts += if comes_in_parts { work } else { 0 };
        outcome
    }

    /// The next stage begins.
    pub(crate) fn begin(&mut self, stage: Stage) {
        self.work_max = (stage as usize).max(self.work + STAGE_MIN);
    }

    /// Whether this stage may do more without making others wait for long.
    pub(crate) fn has_room(&self) -> bool {
        self.work < self.work_max
    }

    /// The entry's size so far.
    pub(crate) fn bytes(&self) -> usize {
        self.entry.len_bytes()
    }

    /// Whether there is no command in it.
    pub(crate) fn is_empty(&self) -> bool {
        self.entry.is_empty()
    }

    /// Whether it did no more at once than others can wait for. A call is done as a whole: `limits.batch_items` and
    /// `broker.routed_messages` bound it.
    pub(crate) fn is_bounded(&self) -> bool {
        self.in_parts < PARTS_MAX
    }

    pub(crate) fn into_parts(self) -> (EntryBuilder, Vec<Outgoing>, Vec<Outgoing>) {
        (self.entry, self.outgoing, self.early)
    }
}

/// Whether the broker decides how much such a command does at once.
fn comes_in_parts(command: &Command) -> bool {
    matches!(
        command,
        Command::StartEpoch { .. }
            | Command::ReleaseOldStreams { .. }
            | Command::Release { .. }
            | Command::FireTimers { .. }
            | Command::PurgeTracked { .. }
            | Command::Lease { .. }
            | Command::Expire { .. }
            | Command::Drop { .. }
    )
}

/// How much work a change is. Messages that are stored together cost little each.
fn weight(change: &Change) -> usize {
    match change {
        Change::Stored { messages, .. } => 1 + messages.len() / 8,
        Change::Tracked { .. }
        | Change::Settled { .. }
        | Change::Purged { .. }
        | Change::DeduplicationIdAdded { .. }
        | Change::Deleted { .. } => 1,
    }
}

/// An answer or a delivery that waits for the journal.
pub(crate) enum Outgoing {
    Answer(Box<dyn Leave>),
    /// Its bodies are read from disk first.
    Peek(PeekJob),
    ToStream(mpsc::UnboundedSender<StreamEvent>, StreamEvent),
    Drained(oneshot::Sender<()>),
}

/// An answer of any type.
pub(crate) trait Leave: Send {
    fn leave(self: Box<Self>);
}

struct Answer<T> {
    reply: Reply<T>,
    result: Result<T, BrokerError>,
}

impl<T: Send> Leave for Answer<T> {
    /// Nobody may be waiting any more; what was done stays done.
    fn leave(self: Box<Self>) {
        let _ = self.reply.send(self.result);
    }
}

impl Outgoing {
    pub(crate) fn answer<T: Send + 'static>(reply: Reply<T>, result: Result<T, BrokerError>) -> Self {
        Self::Answer(Box::new(Answer { reply, result }))
    }

    pub(crate) fn leave(self, reader: impl FnOnce() -> Reader) {
        match self {
            Self::Answer(answer) => answer.leave(),
            Self::Peek(job) => job.start(reader()),
            // A stream that is gone has said so, or is about to: its messages go back with that.
            Self::ToStream(line, feed) => _ = line.send(feed),
            Self::Drained(done) => _ = done.send(()),
        }
    }
}

/// Answers and deliveries that wait until their entries are safe.
#[derive(Default)]
pub(crate) struct Outbox {
    /// Until they are durable.
    durable: InOrder,
    /// Until they are written.
    written: InOrder,
}

/// How far things are: what waits for a mark may leave when both numbers are reached.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct CommitBarrier {
    pub(crate) entry: u64,
    /// Others were asked so often whether this node still leads, see `RaftDriver::ask`.
    pub(crate) question: u64,
}

/// Answers and deliveries in the order of their entries.
#[derive(Default)]
struct InOrder {
    waiting: VecDeque<(CommitBarrier, Vec<Outgoing>)>,
}

impl Outbox {
    /// `durable` waits until the entry is durable. `written` waits only until it is written.
    pub(crate) fn add(&mut self, at: CommitBarrier, durable: Vec<Outgoing>, written: Vec<Outgoing>) {
        self.durable.add(at, durable);
        self.written.add(at, written);
    }

    /// Whether nobody waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.durable.waiting.is_empty() && self.written.waiting.is_empty()
    }

    /// Takes what may leave when entries are durable and written up to these.
    pub(crate) fn take(&mut self, durable: CommitBarrier, written: u64) -> impl Iterator<Item = Outgoing> {
        let written = CommitBarrier { entry: written.max(durable.entry), ..durable };
        self.written.take(written).into_iter().chain(self.durable.take(durable))
    }
}

impl InOrder {
    fn add(&mut self, at: CommitBarrier, outgoing: Vec<Outgoing>) {
        if outgoing.is_empty() {
            return;
        }
        match self.waiting.back_mut() {
            Some((last, more)) if *last == at => more.extend(outgoing),
            Some(_) | None => self.waiting.push_back((at, outgoing)),
        }
    }

    /// Takes what may leave once `mark` is reached.
    fn take(&mut self, mark: CommitBarrier) -> Vec<Outgoing> {
        let ready =
            self.waiting.partition_point(|(at, _)| at.entry <= mark.entry && at.question <= mark.question);
        self.waiting.drain(..ready).flat_map(|(_, outgoing)| outgoing).collect()
    }
}
