//! Read-ahead: the next messages of a queue that lie on disk, fetched by a reader of their own.
//!
//! One read at a time for a queue. What was fetched and is no longer wanted (acked late, purged) is dropped when it is
//! met.
//!
//! Always true: what was read of a lane has no gap in it; the shared total is what all queues have fetched, and what is being fetched for them.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bbq_types::{QueueId, Sequence, StoredMessage, SubQueue};

/// Bytes that all queues together have fetched or are fetching.
pub(crate) type Total = Arc<AtomicUsize>;

/// The messages that were read ahead for one queue.
pub(crate) struct ReadAhead {
    fetched: BTreeMap<(SubQueue, Sequence), StoredMessage>,
    /// From where to where everything untracked of a lane was fetched.
    runs: BTreeMap<SubQueue, Range<Sequence>>,
    bytes: usize,
    /// How many reads have begun.
    reads: u64,
    /// The bytes reserved for the running read.
    reserved: Option<usize>,
    total: Total,
}

/// The messages to read from disk.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// These messages of a lane, which were leased before; at least one.
    Returned { sub_queue: SubQueue, sequences: Vec<Sequence> },
    /// Messages of a lane that were never leased, from here on, as far as checkpoints have stored them.
    Untracked { sub_queue: SubQueue, from: Sequence, until: Sequence, messages: usize, bytes: usize },
}

/// The result of a read.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) queue: QueueId,
    pub(crate) sub_queue: SubQueue,
    /// The first message that was wanted.
    pub(crate) first: Sequence,
    pub(crate) kind: ReadKind,
    pub(crate) messages: Result<Vec<StoredMessage>, String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReadKind {
    Returned,
    Untracked,
}

impl ReadAhead {
    pub(crate) fn new(total: Total) -> Self {
        Self { fetched: BTreeMap::new(), runs: BTreeMap::new(), bytes: 0, reads: 0, reserved: None, total }
    }

    /// Takes a message that was fetched.
    pub(crate) fn take(&mut self, sub_queue: SubQueue, sequence: Sequence) -> Option<StoredMessage> {
        if self.bytes == 0 {
            return None;
        }
        let message = self.fetched.remove(&(sub_queue, sequence))?;
        self.count(self.bytes - message.content.0.len());
        // Should it be wanted again, it has to be read again.
        if let Some(run) = self.runs.get_mut(&sub_queue).filter(|run| run.contains(&sequence)) {
            run.start = sequence.next();
        }
        Some(message)
    }

    /// Looks at a message that was fetched.
    pub(crate) fn get(&self, sub_queue: SubQueue, sequence: Sequence) -> Option<&StoredMessage> {
        self.fetched.get(&(sub_queue, sequence))
    }

    /// The first untracked message of a lane from `from` on, if it was fetched.
    pub(crate) fn next(&self, sub_queue: SubQueue, from: Sequence) -> Option<&StoredMessage> {
        let run = self.runs.get(&sub_queue).filter(|run| run.contains(&from))?;
        self.fetched.range((sub_queue, from)..(sub_queue, run.end)).next().map(|(_, message)| message)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.reserved.is_some()
    }

    /// Where what was fetched of a lane ends, if everything from `from` up to there was; else `from`.
    pub(crate) fn end_of_run(&self, sub_queue: SubQueue, from: Sequence) -> Sequence {
        self.runs.get(&sub_queue).filter(|run| run.contains(&from)).map_or(from, |run| run.end)
    }

    /// How many reads have begun.
    pub(crate) fn reads(&self) -> u64 {
        self.reads
    }

    /// A read has begun that brings about so many bytes.
    pub(crate) fn started(&mut self, bytes: usize) {
        self.reads += 1;
        self.reserved = Some(bytes);
        self.total.fetch_add(bytes, Ordering::Relaxed);
    }

    /// A read of a lane from `first` on has ended.
    pub(crate) fn finished(
        &mut self,
        sub_queue: SubQueue,
        first: Sequence,
        kind: ReadKind,
        messages: Vec<StoredMessage>,
    ) {
        self.give_up_reserve();
        if let (ReadKind::Untracked, Some(last)) = (kind, messages.last()) {
            let end = last.sequence.next();
            match self.runs.get_mut(&sub_queue) {
                Some(run) if run.end == first && run.start <= first => run.end = end,
                Some(_) | None => _ = self.runs.insert(sub_queue, first..end),
            }
        }
        for message in messages {
            let size = message.content.0.len();
            let old = self.fetched.insert((sub_queue, message.sequence), message);
            self.count(self.bytes + size - old.map_or(0, |old| old.content.0.len()));
        }
    }

    /// Forgets what is no longer wanted: what was fetched of a lane before `first` of it, but for what is in `keep`.
    pub(crate) fn forget(&mut self, first: impl Fn(SubQueue) -> Sequence, keep: impl Fn(Sequence) -> bool) {
        for sub_queue in SubQueue::all() {
            let range = (sub_queue, Sequence(0))..(sub_queue, first(sub_queue));
            let stale = self.fetched.range(range).map(|(&(_, sequence), _)| sequence);
            let stale: Vec<_> = stale.filter(|&sequence| !keep(sequence)).collect();
            for sequence in stale {
                self.take(sub_queue, sequence);
            }
        }
    }

    fn count(&mut self, bytes: usize) {
        self.total.fetch_add(bytes, Ordering::Relaxed);
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
        self.bytes = bytes;
    }

    fn give_up_reserve(&mut self) {
        self.total.fetch_sub(self.reserved.take().unwrap_or(0), Ordering::Relaxed);
    }
}

impl Drop for ReadAhead {
    fn drop(&mut self) {
        self.give_up_reserve();
        self.count(0);
    }
}

impl Wanted {
    /// Where the read starts.
    pub(crate) fn start(&self) -> (SubQueue, Sequence, ReadKind) {
        match self {
            Self::Returned { sub_queue, sequences } => {
                (*sub_queue, sequences.first().copied().unwrap_or_default(), ReadKind::Returned)
            }
            Self::Untracked { sub_queue, from, .. } => (*sub_queue, *from, ReadKind::Untracked),
        }
    }
}
