//! Pages: the delivery states of waiting messages, moved from memory to disk.
//!
//! A *page* is an immutable list of [`PageEntry`]s of one [`PageKind`]. The engine keeps
//! only a [`PageRecord`] for it. A message is *paged* while its entry is *live*, and *resident* while the
//! engine holds its state. Its body stays in its chunk either way.
//!
//! Invariants:
//! - A message has at most one live entry, and none while it is resident.
//! - The entries that are ready form a prefix of their page. The others are sorted by due time.
//! - A paged message never changes, except that it becomes ready. Anything else pages it in first.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::id::{QueueId, Sequence};
use crate::lane::{Lane, LaneKind, Position};
use crate::lease::{DeliveryState, DeliveryStatus};
use crate::message::FairnessKey;
use crate::sub_queue::SubQueue;
use crate::time::Timestamp;

/// The maximum number of entries in a page.
pub const PAGE_ENTRIES_MAX: usize = 512;
/// The maximum size of an encoded page in bytes, given that the store keeps to [`PageEntry::encoded_bytes`]
/// and to a header of 256 bytes.
pub const PAGE_BYTES_MAX: usize = 32 << 10;

/// Identifies a page among those of all queues. Never reused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PageId(pub u64);

/// The properties that all entries of a page have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PageKind {
    pub sub_queue: SubQueue,
    pub lane: LaneKind,
    /// See [`DeliveryState::is_retry`].
    pub is_retry: bool,
}

impl PageKind {
    /// The kind of page that a message in `state` goes to.
    #[must_use]
    pub fn of(state: &DeliveryState) -> Self {
        Self { sub_queue: state.sub_queue, lane: Lane::of(state).kind, is_retry: state.is_retry() }
    }
}

/// A message in a page.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PageEntry {
    pub sequence: Sequence,
    /// The state at the time of paging out: `Ready`, `Delayed` or `Dead`. For the current
    /// state, see [`PageRecord::live_entries`].
    pub state: DeliveryState,
}

impl PageEntry {
    /// When the message is due. Zero if it was ready when it was paged out.
    #[must_use]
    pub fn due(&self) -> Timestamp {
        if let DeliveryStatus::Delayed { until } = self.state.status { until } else { Timestamp(0) }
    }

    /// The entry as it is once it is due.
    #[must_use]
    pub fn into_ready(self) -> Self {
        let due = self.due();
        if self.state.is_dead() { self } else { Self { state: self.state.into_ready(due), ..self } }
    }

    /// An upper bound on the size of the encoded entry in bytes, without the descriptions of its consumers.
    /// A page holds each distinct description once, in at most 48 bytes plus the length of its strings.
    #[must_use]
    pub fn encoded_bytes(&self) -> usize {
        let key = |key: Option<FairnessKey>| if key.is_some() { 8 } else { 0 };
        let history = self.state.history.as_deref().map_or(0, |history| {
            let failure = history.last_failure.as_ref().map_or(0, |failure| 24 + failure.error.len());
            let notes = history.notes.as_ref().map_or(0, |notes| notes.bytes(16));
            16 + failure
                + notes
                + history.lapsed.as_ref().map_or(0, |lapsed| 56 + key(lapsed.lease.fairness_key))
        });
        let reason = match &self.state.status {
            DeliveryStatus::Dead { reason } => 24 + reason.len(),
            _ => 0,
        };
        56 + history + reason + key(self.state.lane_key)
    }

    fn position(&self) -> Position {
        Position::of(self.sequence, &self.state)
    }
}

/// A set of indexes into a page, as a bitmap: index `i` is bit `i % 64` of word `i / 64`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EntrySet(pub [u64; PAGE_ENTRIES_MAX / 64]);

impl EntrySet {
    /// The indexes `0..len`.
    #[must_use]
    pub fn first(len: u16) -> Self {
        let mut set = Self::default();
        for (word, start) in set.0.iter_mut().zip((0..).step_by(64)) {
            *word = 1_u64.checked_shl(len.saturating_sub(start).into()).map_or(u64::MAX, |bit| bit - 1);
        }
        set
    }

    #[must_use]
    pub fn contains(&self, index: u16) -> bool {
        self.0.get(usize::from(index / 64)).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    pub fn remove(&mut self, index: u16) {
        if let Some(word) = self.0.get_mut(usize::from(index / 64)) {
            *word &= !(1 << (index % 64));
        }
    }

    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// The number of indexes below `end`.
    #[must_use]
    pub fn count_below(&self, end: u16) -> u64 {
        self.0.iter().zip(Self::first(end).0).map(|(word, mask)| u64::from((word & mask).count_ones())).sum()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The facts about a page's live entries that the engine needs, and cannot derive without a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageSummary {
    /// The entries before this index are ready, whatever their stored status.
    pub ready_end: u16,
    /// The lowest sequence.
    pub first: Sequence,
    /// The highest sequence.
    pub last: Sequence,
    /// The lowest sequence among the ready entries. Zero if there is none.
    pub first_ready: Sequence,
    /// The position of the ready entry that is delivered last. Zero if there is none.
    pub last_ready: Position,
    /// The earliest due time among the entries that are not ready. Zero if there is none.
    pub next_due: Timestamp,
    /// The position of the entry that is delivered first.
    pub first_position: Position,
    /// The position of the entry that is delivered last, once all are ready.
    pub last_position: Position,
    /// The latest due time among the entries that are not ready. Zero if there is none.
    pub last_due: Timestamp,
}

impl PageSummary {
    /// Summarizes the `live` ones of a page's `entries`.
    #[must_use]
    pub fn new(entries: &[PageEntry], live: &EntrySet, ready_end: u16) -> Self {
        let lowest = |current: u64, other: u64| if current == 0 { other } else { current.min(other) };
        let mut summary = Self { ready_end, first_position: Position::MAX, ..Self::default() };
        for (index, entry) in (0..).zip(entries).filter(|&(index, _)| live.contains(index)) {
            summary.first = Sequence(lowest(summary.first.0, entry.sequence.0));
            summary.last = summary.last.max(entry.sequence);
            summary.first_position = summary.first_position.min(entry.position());
            summary.last_position = summary.last_position.max(entry.position());
            if index < ready_end {
                summary.first_ready = Sequence(lowest(summary.first_ready.0, entry.sequence.0));
                summary.last_ready = summary.last_ready.max(entry.position());
            } else {
                summary.next_due = Timestamp(lowest(summary.next_due.0, entry.due().0));
                summary.last_due = summary.last_due.max(entry.due());
            }
        }
        summary
    }
}

/// The replicated state of a page. It exists while the page has live entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PageRecord {
    /// Stored in the key of the record.
    #[serde(skip)]
    pub id: PageId,
    /// The sub-queue of all entries, which gives their priority.
    pub sub_queue: SubQueue,
    /// The lane of all entries. In the lane [`LaneKind::Dead`], the entries that count as ready are dead.
    pub lane: LaneKind,
    /// Whether all entries are retries, or none; see [`DeliveryState::is_retry`].
    pub is_retry: bool,
    /// The number of entries, live or not: 1 to [`PAGE_ENTRIES_MAX`].
    pub len: u16,
    /// Whether the page was less than a quarter full when it was written. Such pages are merged.
    pub is_small: bool,
    /// Whether any entry was ever leased, so that a consumer may hold a receipt for it.
    pub has_receipts: bool,
    pub live: EntrySet,
    /// The total size of the live entries' messages, in bytes.
    pub bytes: u64,
    pub summary: PageSummary,
}

impl PageRecord {
    #[must_use]
    pub fn kind(&self) -> PageKind {
        PageKind { sub_queue: self.sub_queue, lane: self.lane, is_retry: self.is_retry }
    }

    #[must_use]
    pub fn lane(&self) -> Lane {
        Lane { priority: self.sub_queue.priority(), kind: self.lane }
    }

    /// The number of live entries that are ready.
    #[must_use]
    pub fn ready_count(&self) -> u64 {
        self.live.count_below(self.summary.ready_end)
    }

    /// The smallest range of indexes that holds the first `count` live entries.
    #[must_use]
    pub fn first_live_indexes(&self, count: u64) -> Range<u16> {
        let mut live = (0..self.len).filter(|&index| self.live.contains(index)).zip(0..count);
        let first = live.next().map_or(0, |(index, _)| index);
        first..live.last().map_or(first, |(index, _)| index) + 1
    }

    /// The number of live entries that are not ready.
    #[must_use]
    pub fn delayed_count(&self) -> u64 {
        self.live.count() - self.ready_count()
    }

    /// Whether a live entry may have a sequence in `range`. Only reading the page gives certainty.
    #[must_use]
    pub fn overlaps(&self, range: &Range<Sequence>) -> bool {
        self.summary.first < range.end && range.start <= self.summary.last
    }

    /// The live ones among this page's `entries`, each with its index and its current state. `entries` may
    /// have been read at any time, because a page never changes.
    pub fn live_entries<'a>(
        &'a self,
        entries: &'a [PageEntry],
    ) -> impl Iterator<Item = (u16, PageEntry)> + 'a {
        (0..).zip(entries).filter(|&(index, _)| self.live.contains(index)).map(|(index, entry)| {
            let entry = entry.clone();
            (index, if index < self.summary.ready_end { entry.into_ready() } else { entry })
        })
    }

    /// Builds the command that pages in the live ones of this page's `entries` that `select` accepts, and
    /// counts the others as ready if they are due at `now`. The record must be the current one, so apply the
    /// command at once.
    #[must_use]
    pub fn page_in(
        &self,
        queue: QueueId,
        entries: &[PageEntry],
        now: Timestamp,
        mut select: impl FnMut(&PageEntry) -> bool,
    ) -> PageIn {
        let mut live = self.live;
        let mut ready_end = self.summary.ready_end;
        let mut selected = Vec::new();
        for (index, entry) in (0..self.len).zip(entries) {
            if entry.due() <= now {
                ready_end = ready_end.max(index + 1);
            }
            if live.contains(index) && select(entry) {
                live.remove(index);
                selected.push((index, entry.clone()));
            }
        }
        let summary = PageSummary::new(entries, &live, ready_end);
        PageIn { queue, page: self.id, entries: selected, summary }
    }

    /// Builds the command that counts all entries as ready, for a page whose `last_due` has come. It needs no
    /// read.
    #[must_use]
    pub fn all_due(&self, queue: QueueId) -> PageIn {
        let summary = PageSummary {
            ready_end: self.len,
            first_ready: self.summary.first,
            last_ready: self.summary.last_position,
            next_due: Timestamp(0),
            last_due: Timestamp(0),
            ..self.summary
        };
        PageIn { queue, page: self.id, entries: Vec::new(), summary }
    }
}

/// The argument of [`Command::PageIn`](crate::Command::PageIn). Built by [`PageRecord::page_in`] or
/// [`PageRecord::all_due`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageIn {
    pub queue: QueueId,
    pub page: PageId,
    /// The entries to make resident, as stored, by ascending index. Those that are not live are skipped.
    #[serde(with = "crate::codec::page_entries")]
    pub entries: Vec<(u16, PageEntry)>,
    /// The summary of the entries that remain.
    pub summary: PageSummary,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_set_counts_across_its_words() {
        for len in [0, 1, 63, 64, 65, 511, 512] {
            let set = EntrySet::first(len);
            assert_eq!((set.count(), set.count_below(64)), (len.into(), len.min(64).into()));
            assert!(!set.contains(len) && (len == 0 || set.contains(len - 1)));
        }
        let mut set = EntrySet::first(130);
        [64, 129, 9999].into_iter().for_each(|index| set.remove(index));
        assert_eq!((set.count(), set.count_below(65), set.contains(64)), (128, 64, false));
    }
}
