//! Paging: moving the delivery states of waiting messages to immutable pages on disk, and back.
//!
//! The leader chooses the messages and reads the pages. The engine cuts the pages and keeps their records.
//! No other command sees a paged message, so the leader pages a message in before it acks, deletes or
//! otherwise changes it.
//!
//! Invariant: paging changes neither a queue's depth nor a message's state, except that due messages become
//! ready.

use std::collections::HashSet;
use std::sync::Arc;

use bbq_types::{
    Change, Consumer, EntrySet, PAGE_BYTES_MAX, PAGE_ENTRIES_MAX, PageEntry, PageId, PageIn, PageKind,
    PageRecord, PageSummary, Position, QueueId, Sequence,
};

use crate::engine::Engine;
use crate::outcome::{Effects, Outcome};

/// The space that a page leaves for the store's header.
const HEADER_BYTES: usize = 256;
/// An upper bound on the encoded size of a consumer's description, without its strings.
const CONSUMER_BYTES: usize = 48;

/// A page that is being filled.
#[derive(Default)]
struct PageBuilder {
    entries: Vec<PageEntry>,
    consumers: HashSet<Arc<Consumer>>,
    encoded_bytes: usize,
}

impl PageBuilder {
    /// The consumers of `entry` that the page does not describe yet.
    fn new_consumers<'a>(&self, entry: &'a PageEntry) -> impl Iterator<Item = &'a Arc<Consumer>> {
        let failed = entry.state.last_failure().map(|failure| &failure.consumer);
        let lapsed = entry.state.history.as_ref().and_then(|history| history.lapsed.as_ref());
        let consumers = failed.into_iter().chain(lapsed.map(|lapsed| &lapsed.lease.consumer));
        consumers.filter(|&consumer| !self.consumers.contains(consumer))
    }

    fn bytes_with(&self, entry: &PageEntry) -> usize {
        let size = |consumer: &Arc<Consumer>| {
            CONSUMER_BYTES + consumer.name.len() + consumer.peer.len() + consumer.transport.len()
        };
        self.encoded_bytes + entry.encoded_bytes() + self.new_consumers(entry).map(size).sum::<usize>()
    }

    fn accepts(&self, entry: &PageEntry) -> bool {
        let kind = |entry: &PageEntry| PageKind::of(&entry.state);
        self.entries.first().is_some_and(|first| kind(first) == kind(entry))
            && self.entries.len() < PAGE_ENTRIES_MAX
            && HEADER_BYTES + self.bytes_with(entry) <= PAGE_BYTES_MAX
    }

    fn push(&mut self, entry: PageEntry) {
        self.encoded_bytes = self.bytes_with(&entry);
        let consumers: Vec<_> = self.new_consumers(&entry).cloned().collect();
        self.consumers.extend(consumers);
        self.entries.push(entry);
    }

    /// `None` if the page is empty.
    fn record(&self, id: PageId) -> Option<PageRecord> {
        let Self { entries, encoded_bytes, .. } = self;
        let first = &entries.first()?.state;
        let len = u16::try_from(entries.len()).ok()?;
        let ready_end = u16::try_from(entries.partition_point(|entry| entry.due().0 == 0)).ok()?;
        let live = EntrySet::first(len);
        let PageKind { sub_queue, lane, is_retry } = PageKind::of(first);
        Some(PageRecord {
            id,
            sub_queue,
            lane,
            is_retry,
            len,
            is_small: entries.len() < PAGE_ENTRIES_MAX / 4 && *encoded_bytes < PAGE_BYTES_MAX / 4,
            has_receipts: entries.iter().any(|entry| entry.state.attempt.0 > 0),
            live,
            bytes: entries.iter().map(|entry| u64::from(entry.state.size)).sum(),
            summary: PageSummary::new(entries, &live, ready_end),
        })
    }
}

/// Sorts `entries` into pages, whose ids it takes from `next_page`.
pub fn cut_pages(mut entries: Vec<PageEntry>, next_page: &mut PageId) -> Vec<(PageRecord, Arc<[PageEntry]>)> {
    entries.sort_by_key(|entry @ PageEntry { sequence, state }| {
        (PageKind::of(state), entry.due(), Position::of(*sequence, state))
    });
    let mut pages = Vec::new();
    let mut finish = |page: PageBuilder| {
        if let Some(record) = page.record(*next_page) {
            next_page.0 += 1;
            pages.push((record, page.entries.into()));
        }
    };
    let mut page = PageBuilder::default();
    for entry in entries {
        if !page.accepts(&entry) {
            finish(std::mem::take(&mut page));
        }
        page.push(entry);
    }
    finish(page);
    pages
}

impl Engine {
    /// Adds the pages of a checkpoint to a restored engine. Pages of unknown queues are ignored.
    #[must_use]
    pub fn with_pages(mut self, pages: impl IntoIterator<Item = (QueueId, PageRecord)>) -> Self {
        for (id, page) in pages {
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.set_page(page);
                self.recount(id);
            }
        }
        self
    }

    pub(super) fn page_out(&mut self, id: QueueId, sequences: &[Sequence], effects: &mut Effects) -> Outcome {
        if !self.queues.contains_key(&id) {
            return Outcome::NoQueue;
        }
        let entries: Vec<_> =
            sequences.iter().filter_map(|&sequence| self.take_pageable(id, sequence)).collect();
        let messages = entries.len() as u64;
        for (page, entries) in cut_pages(entries, &mut self.record.next_page) {
            self.queues.entry(id).and_modify(|queue| queue.set_page(page));
            effects.changes.push(Change::PagedOut { queue: id, page: Box::new(page), entries });
        }
        Outcome::Paged { messages }
    }

    /// Removes a message's state from memory, if the message can be paged out.
    fn take_pageable(&mut self, id: QueueId, sequence: Sequence) -> Option<PageEntry> {
        let queue = self.queues.get_mut(&id)?;
        queue.delivery_state(sequence).filter(|state| queue.is_pageable(state))?;
        let state = queue.remove(sequence)?;
        self.remove_from_indexes(id, sequence, &state);
        self.tracked_count -= 1;
        Some(PageEntry { sequence, state })
    }

    pub(super) fn page_in(&mut self, command: PageIn, effects: &mut Effects) -> Outcome {
        let PageIn { queue: id, page, entries, summary } = command;
        let Some(queue) = self.queues.get(&id) else { return Outcome::NoQueue };
        let Some(mut page) = queue.page(page).copied() else { return Outcome::Paged { messages: 0 } };
        if (page.summary.ready_end..=page.len).contains(&summary.ready_end) {
            page.summary = summary;
        }
        let mut messages = 0;
        for (index, entry) in entries {
            if !page.live.contains(index) {
                continue;
            }
            page.live.remove(index);
            page.bytes = page.bytes.saturating_sub(u64::from(entry.state.size));
            let PageEntry { sequence, state } =
                if index < page.summary.ready_end { entry.into_ready() } else { entry };
            self.set_delivery_state(id, sequence, state, effects);
            messages += 1;
        }
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.set_page(page);
        }
        effects.changes.push(Change::PageUpdated { queue: id, page: Box::new(page) });
        Outcome::Paged { messages }
    }
}

#[cfg(test)]
mod tests {
    use bbq_types::{Command, Content, Envelope, Millis, QueueSettings, Timestamp};

    use super::*;

    const QUEUE: QueueId = QueueId(0);

    /// An engine whose message `n` is delayed until 1000 - `n`.
    fn engine_with_delayed(messages: u64) -> Engine {
        let mut engine = Engine::default();
        let effects = &mut Effects::default();
        let name = "q".parse().unwrap();
        let settings = QueueSettings::default();
        engine.apply(Timestamp(0), Command::CreateQueue { name, settings }, effects);
        let content = |n| Content::new(&Envelope { delay: Millis(1000 - n), ..Envelope::default() }, b"m");
        engine.store_messages(
            QUEUE,
            (1..=messages).map(content).collect(),
            &mut bbq_types::TakenIds::new(),
            crate::publish::KeyLanes::Use,
            effects,
        );
        engine.recount(QUEUE);
        engine
    }

    /// Applies a command, checks all invariants, and returns the pages that it wrote.
    fn apply(engine: &mut Engine, now: u64, command: Command) -> Vec<(PageRecord, Arc<[PageEntry]>)> {
        let mut effects = Effects::default();
        engine.apply(Timestamp(now), command, &mut effects);
        engine.verify();
        let page = |change| match change {
            Change::PagedOut { page, entries, .. } => Some((*page, entries)),
            _ => None,
        };
        effects.changes.into_iter().filter_map(page).collect()
    }

    fn page_out(engine: &mut Engine, last: u64) -> Vec<(PageRecord, Arc<[PageEntry]>)> {
        apply(engine, 0, Command::PageOut { queue: QUEUE, sequences: (1..=last).map(Sequence).collect() })
    }

    #[test]
    fn pages_are_cut_by_due_time_and_the_depth_stays() {
        let mut engine = engine_with_delayed(600);
        let depth = engine.queue(QUEUE).unwrap().depth();
        let pages = page_out(&mut engine, 700);
        let spans =
            pages.iter().map(|(page, _)| (page.len, page.summary.next_due.0, page.summary.last_due.0));
        assert_eq!(spans.collect::<Vec<_>>(), [(512, 400, 911), (88, 912, 999)]);
        assert_eq!((engine.queue(QUEUE).unwrap().depth(), engine.tracked_count()), (depth, 0));
        assert_eq!(engine.next_deadline(), None);
    }

    #[test]
    fn an_entry_is_paged_in_only_once_and_the_due_rest_counts_as_ready() {
        let mut engine = engine_with_delayed(5);
        let (page, entries) = page_out(&mut engine, 5).remove(0);
        let command = page.page_in(QUEUE, &entries, Timestamp(997), |entry| entry.sequence.0 % 4 == 1);
        for _ in 0..2 {
            apply(&mut engine, 997, Command::PageIn(command.clone()));
            let queue = engine.queue(QUEUE).unwrap();
            assert_eq!((queue.depth().ready, queue.depth().scheduled, queue.tracked_count()), (3, 2, 2));
            assert!(queue.delivery_state(Sequence(5)).unwrap().is_ready());
            assert_eq!(queue.oldest_waiting().map(|oldest| oldest.sequence.0).collect::<Vec<_>>(), [5]);
            assert_eq!(engine.next_deadline(), Some(Timestamp(999)));
        }
    }
}
