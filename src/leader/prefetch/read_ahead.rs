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

use bbq_types::{Lane, QueueId, Sequence, StoredMessage};

/// Bytes that all queues together have fetched or are fetching.
pub(crate) type Total = Arc<AtomicUsize>;

/// The messages that were read ahead for one queue.
pub(crate) struct ReadAhead {
    fetched: BTreeMap<(Lane, Sequence), StoredMessage>,
    /// From where to where everything untracked of a lane was fetched.
    runs: BTreeMap<Lane, Range<Sequence>>,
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
    Returned { lane: Lane, sequences: Vec<Sequence> },
    /// Messages of a lane that were never leased, from here on, as far as checkpoints have stored them.
    Untracked { lane: Lane, from: Sequence, until: Sequence, messages: usize, bytes: usize },
}

/// The result of a read.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) queue: QueueId,
    pub(crate) lane: Lane,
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
    pub(crate) fn take(&mut self, lane: Lane, sequence: Sequence) -> Option<StoredMessage> {
        if self.bytes == 0 {
            return None;
        }
        let message = self.fetched.remove(&(lane, sequence))?;
        self.count(self.bytes - message.content.0.len());
        // Should it be wanted again, it has to be read again.
        if let Some(run) = self.runs.get_mut(&lane).filter(|run| run.contains(&sequence)) {
            run.start = sequence.next();
        }
        Some(message)
    }

    /// Looks at a message that was fetched.
    pub(crate) fn get(&self, lane: Lane, sequence: Sequence) -> Option<&StoredMessage> {
        self.fetched.get(&(lane, sequence))
    }

    /// The first untracked message of a lane from `from` on, if it was fetched.
    pub(crate) fn next(&self, lane: Lane, from: Sequence) -> Option<&StoredMessage> {
        let run = self.runs.get(&lane).filter(|run| run.contains(&from))?;
        self.fetched.range((lane, from)..(lane, run.end)).next().map(|(_, message)| message)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.reserved.is_some()
    }

    /// Where what was fetched of a lane ends, if everything from `from` up to there was; else `from`.
    pub(crate) fn end_of_run(&self, lane: Lane, from: Sequence) -> Sequence {
        self.runs.get(&lane).filter(|run| run.contains(&from)).map_or(from, |run| run.end)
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
        lane: Lane,
        first: Sequence,
        kind: ReadKind,
        messages: Vec<StoredMessage>,
    ) {
        self.give_up_reserve();
        if let (ReadKind::Untracked, Some(last)) = (kind, messages.last()) {
            let end = last.sequence.next();
            match self.runs.get_mut(&lane) {
                Some(run) if run.end == first && run.start <= first => run.end = end,
                Some(_) | None => _ = self.runs.insert(lane, first..end),
            }
        }
        for message in messages {
            let size = message.content.0.len();
            let old = self.fetched.insert((lane, message.sequence), message);
            self.count(self.bytes + size - old.map_or(0, |old| old.content.0.len()));
        }
    }

    /// Forgets what is no longer wanted: what was fetched of a lane before `first` of it, but for what is in `keep`.
    pub(crate) fn forget(&mut self, first: impl Fn(Lane) -> Sequence, keep: impl Fn(Sequence) -> bool) {
        for lane in Lane::all() {
            let range = (lane, Sequence(0))..(lane, first(lane));
            let stale = self.fetched.range(range).map(|(&(_, sequence), _)| sequence);
            let stale: Vec<_> = stale.filter(|&sequence| !keep(sequence)).collect();
            for sequence in stale {
                self.take(lane, sequence);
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
    pub(crate) fn start(&self) -> (Lane, Sequence, ReadKind) {
        match self {
            Self::Returned { lane, sequences } => {
                (*lane, sequences.first().copied().unwrap_or_default(), ReadKind::Returned)
            }
            Self::Untracked { lane, from, .. } => (*lane, *from, ReadKind::Untracked),
        }
    }
}
