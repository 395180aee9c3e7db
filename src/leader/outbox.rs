//! Replies and deliveries that wait for the journal, each with the index that must be durable before it is sent.

use std::collections::{BTreeSet, VecDeque};

use bbq_store::Reader;
use bbq_types::{DeliveryState, QueueId, Sequence, StoredMessage, SubQueue, SubQueueId};
use tokio::sync::{mpsc, oneshot};

use crate::leader::calls::error::BrokerError;
use crate::leader::calls::request::{Feed, MessageState, Page, Peeked, Reply};

/// An answer or a delivery that waits for the journal.
pub(crate) enum Outgoing {
    Answer(Box<dyn Leave>),
    /// Its bodies are read from disk first.
    Peek(PeekJob),
    ToStream(mpsc::UnboundedSender<Feed>, Feed),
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

/// A peek whose bodies are still to be read from disk, by a reader of its own.
pub(crate) struct PeekJob {
    pub(crate) reply: Reply<Page<Peeked, Sequence>>,
    /// The matches found so far, by sequence. There may be more than the page needs.
    pub(crate) found: Vec<PeekHit>,
    /// Untracked messages of lanes, from where to where, that are on disk.
    pub(crate) cold: Vec<(SubQueueId, Sequence, Sequence)>,
    /// Those among them that were deleted.
    pub(crate) deleted: BTreeSet<Sequence>,
    /// How many are wanted.
    pub(crate) count: usize,
    /// The search of tracked messages went up to here.
    pub(crate) horizon: Sequence,
    pub(crate) queue: QueueId,
    /// How much all of it may be.
    pub(crate) bytes: usize,
}

/// A message that a peek is to show.
pub(crate) struct PeekHit {
    pub(crate) sequence: Sequence,
    pub(crate) sub_queue: SubQueue,
    pub(crate) state: MessageState,
    pub(crate) delivery_state: Option<DeliveryState>,
    pub(crate) message: Option<StoredMessage>,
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
pub(crate) struct Mark {
    pub(crate) entry: u64,
    /// Others were asked so often whether this node still leads, see `RaftDriver::ask`.
    pub(crate) question: u64,
}

/// Answers and deliveries in the order of their entries.
#[derive(Default)]
struct InOrder {
    waiting: VecDeque<(Mark, Vec<Outgoing>)>,
}

impl Outbox {
    /// `durable` waits until the entry is durable. `written` waits only until it is written.
    pub(crate) fn add(&mut self, at: Mark, durable: Vec<Outgoing>, written: Vec<Outgoing>) {
        self.durable.add(at, durable);
        self.written.add(at, written);
    }

    /// Whether nobody waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.durable.waiting.is_empty() && self.written.waiting.is_empty()
    }

    /// Takes what may leave when entries are durable and written up to these.
    pub(crate) fn take(&mut self, durable: Mark, written: u64) -> impl Iterator<Item = Outgoing> {
        let written = Mark { entry: written.max(durable.entry), ..durable };
        self.written.take(written).into_iter().chain(self.durable.take(durable))
    }
}

impl InOrder {
    fn add(&mut self, at: Mark, outgoing: Vec<Outgoing>) {
        if outgoing.is_empty() {
            return;
        }
        match self.waiting.back_mut() {
            Some((last, more)) if *last == at => more.extend(outgoing),
            Some(_) | None => self.waiting.push_back((at, outgoing)),
        }
    }

    /// Takes what may leave once `mark` is reached.
    fn take(&mut self, mark: Mark) -> Vec<Outgoing> {
        let ready =
            self.waiting.partition_point(|(at, _)| at.entry <= mark.entry && at.question <= mark.question);
        self.waiting.drain(..ready).flat_map(|(_, outgoing)| outgoing).collect()
    }
}
