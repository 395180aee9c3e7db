//! Paging in the model of the engine. It makes every seeded history page messages out and in at random.
//!
//! The store does not care why a message is paged, so the model pages leased messages too. They live longer
//! than ready ones, and so their pages see several checkpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bbq_types::{
    Change, Command, EntrySet, LaneKind, PAGE_ENTRIES_MAX, PageEntry, PageId, PageIn, PageRecord,
    PageSummary, QueueId, Sequence, SubQueue, Timestamp,
};

use super::model::{Model, random_below};

pub(super) type Pages = BTreeMap<(QueueId, PageId), (PageRecord, Arc<[PageEntry]>)>;

impl Model {
    fn pages_of(&self, queue: QueueId) -> impl Iterator<Item = &(PageRecord, Arc<[PageEntry]>)> {
        self.pages.range((queue, PageId(0))..=(queue, PageId(u64::MAX))).map(|(_, page)| page)
    }

    pub(super) fn restore_page(&mut self, queue: QueueId, record: PageRecord, entries: Arc<[PageEntry]>) {
        for (_, PageEntry { sequence, state }) in record.live_entries(&entries) {
            let before = self.queues.get_mut(&queue).unwrap().tracked.insert(sequence, state);
            assert_eq!(before, None, "message {sequence} has two delivery states");
        }
        self.pages.insert((queue, record.id), (record, entries));
    }

    /// Pages out those of `sequences` that are resident, in the given order.
    pub(super) fn page_out(&mut self, queue: QueueId, sequences: &[Sequence]) -> Vec<Change> {
        let live = self.pages_of(queue).flat_map(|(record, entries)| record.live_entries(entries));
        let paged: BTreeSet<_> = live.map(|(_, entry)| entry.sequence).collect();
        let entry = |&sequence: &Sequence| {
            Some(PageEntry { sequence, state: self.queues.get(&queue)?.tracked.get(&sequence)?.clone() })
        };
        let entries: Vec<_> =
            sequences.iter().filter(|sequence| !paged.contains(sequence)).filter_map(entry).collect();
        entries.chunks(PAGE_ENTRIES_MAX).map(|entries| self.add_page(queue, entries.into())).collect()
    }

    fn add_page(&mut self, queue: QueueId, entries: Arc<[PageEntry]>) -> Change {
        let len = entries.len().try_into().unwrap();
        let record = PageRecord {
            id: self.engine.next_page,
            sub_queue: SubQueue::default(),
            lane: LaneKind::Common,
            is_retry: false,
            len,
            is_small: len < 5,
            has_receipts: false,
            live: EntrySet::first(len),
            bytes: entries.iter().map(|entry| u64::from(entry.state.size)).sum(),
            summary: PageSummary::new(&entries, &EntrySet::first(len), 0),
        };
        self.engine.next_page.0 += 1;
        self.pages.insert((queue, record.id), (record, Arc::clone(&entries)));
        Change::PagedOut { queue, page: Box::new(record), entries }
    }

    pub(super) fn page_in(&mut self, command: &PageIn) -> Vec<Change> {
        let queue = command.queue;
        let key = (command.queue, command.page);
        let Some((record, _)) = self.pages.get_mut(&key) else { return Vec::new() };
        let mut changes = Vec::new();
        for (index, PageEntry { sequence, state }) in &command.entries {
            if record.live.contains(*index) {
                record.live.remove(*index);
                record.bytes -= u64::from(state.size);
                changes.push(Change::Tracked { queue, sequence: *sequence, delivery_state: state.clone() });
            }
        }
        changes.push(Change::PageUpdated { queue, page: Box::new(*record) });
        if record.live.is_empty() {
            self.pages.remove(&key);
        }
        changes
    }

    /// The commands that page in the messages of `queue` that `select` accepts.
    pub(super) fn page_in_where(&self, queue: QueueId, select: impl Fn(&PageEntry) -> bool) -> Vec<Command> {
        let commands = self
            .pages_of(queue)
            .map(|(record, entries)| record.page_in(queue, entries, Timestamp(0), &select));
        commands.filter(|command| !command.entries.is_empty()).map(Command::PageIn).collect()
    }

    /// The commands that page in the messages that `command` changes.
    pub(super) fn page_in_for(&self, command: &Command) -> Vec<Command> {
        if let Command::Lease { queue, candidates, .. } = command {
            self.page_in_where(*queue, |entry| candidates.iter().any(|it| it.sequence == entry.sequence))
        } else if let Command::Ack { queue, lease_refs } | Command::Nack { queue, lease_refs, .. } = command {
            self.page_in_where(*queue, |entry| lease_refs.iter().any(|it| it.sequence == entry.sequence))
        } else if let Command::PurgeQueue { queue } = command {
            self.page_in_where(*queue, |entry| entry.state.is_ready())
        } else {
            Vec::new()
        }
    }

    /// Sometimes, a command to follow `command` that pages some of its queue's messages out or in.
    pub(super) fn paging_command(&self, seed: u64, index: u64, command: &Command) -> Option<Command> {
        let (Command::Lease { queue, .. } | Command::Ack { queue, .. } | Command::Nack { queue, .. }) =
            *command
        else {
            return None;
        };
        let is_picked = |sequence: Sequence| random_below(seed, index, 1000 + sequence.0, 3) > 0;
        match random_below(seed, index, 30, 4) {
            0 => {
                let next = self.queues[&queue].record.next_sequence;
                let sequences =
                    (1..next.0).rev().take(400).map(Sequence).filter(|&sequence| is_picked(sequence));
                Some(Command::PageOut { queue, sequences: sequences.collect() })
            }
            1 => self.page_in_where(queue, |entry| !is_picked(entry.sequence)).pop(),
            _ => None,
        }
    }
}
