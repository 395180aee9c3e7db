//! Paging in: reads pages when their messages fall due, when consumers near them, and to merge small ones.
//!
//! Each page with delayed entries has a *visit* scheduled. A visit pages in the entries that are due soon. If
//! they would only wait behind paged messages, or memory is short, it merely counts the due ones as ready, and
//! they stay on disk until consumers near them.
//!
//! Invariants:
//! - A page with delayed entries has exactly one visit, which is scheduled or being read.
//! - Visits, consumers and merges have one read in flight each, so that none of them can starve another.

use std::collections::{BTreeSet, VecDeque};

use bbq_engine::Queue;
use bbq_store::Pressure;
use bbq_types::{
    Command, Lane, Millis, PageEntry, PageId, PageKind, PageRecord, QueueId, StoredMessage, Timestamp,
};

use super::budget::{ConsumedQueues, Limits, pageable_bytes};
use super::pins::Pins;
use super::read::{BodyRange, PageRead, PageRequest, find_page, read_pages};
use crate::batch::Batch;
use crate::error::Stopped;
use crate::reads::Pending;
use crate::state::State;

/// A page is read this long before its next message is due.
const LEAD: Millis = Millis::seconds(1);
/// A visit pages in the messages that are due within this time.
pub(crate) const LOOKAHEAD: Millis = Millis::seconds(2);
/// The most pages in one read, unless they are small.
const READ_PAGES_MAX: usize = 32;
/// A read stops growing once it will page in this many messages.
const READ_MESSAGES_MAX: u64 = 2048;
/// The most visits, or lanes with consumers, that one step looks at.
const STEP_ITEMS_MAX: usize = 1024;
/// The longest pause between two reads of a page. A message can be late by this much.
const VISIT_PAUSE_MAX: Millis = Millis(250);
/// A visit also reads the messages that may come within its reach while the read is in flight.
const READ_TIME: Millis = Millis(100);
/// Small pages of one kind are merged once there are this many.
const MERGE_PAGES_MIN: usize = 8;
/// The least that a small page counts towards [`READ_MESSAGES_MAX`].
const SMALL_PAGE_COST: u64 = 8;

/// Takes the bodies that were read together with their page.
pub(crate) trait BodyCache {
    /// Whether the cache wants bodies of `queue` that are not needed yet.
    fn has_room(&self, state: &State, queue: QueueId) -> bool;

    fn add(&mut self, state: &State, queue: QueueId, messages: Vec<StoredMessage>);
}

/// A read of pages, while one is in flight.
#[derive(Default)]
struct PagesRead(Option<Pending<Vec<PageRead>>>);

impl PagesRead {
    fn is_free(&self) -> bool {
        self.0.is_none()
    }

    fn is_finished(&self) -> bool {
        self.0.as_ref().is_some_and(Pending::is_finished)
    }

    fn start(&mut self, state: &State, batch: &mut Batch, requests: Vec<PageRequest>) {
        if !requests.is_empty() {
            self.0 = Some(read_pages(state, batch, requests));
        }
    }

    /// Empty unless the read has finished.
    fn take(&mut self) -> Vec<PageRead> {
        self.0.take_if(|pending| pending.is_finished()).and_then(|pending| pending.take()).unwrap_or_default()
    }
}

fn is_full(requests: &[PageRequest]) -> bool {
    requests.len() >= READ_PAGES_MAX
        || requests.iter().map(|it| it.messages).sum::<u64>() >= READ_MESSAGES_MAX
}

#[derive(Default)]
pub(super) struct Loader {
    /// When to look at each page that has delayed entries. Removed pages are dropped lazily.
    visits: BTreeSet<(Timestamp, QueueId, PageId)>,
    /// The length of `visits` when it was last cleared of removed pages.
    visits_checked: usize,
    /// The lanes with paged messages that consumers have reached.
    wanted: Agenda<(QueueId, Lane)>,
    /// Where small pages have accumulated.
    to_merge: Agenda<(QueueId, PageKind)>,
    visit_read: PagesRead,
    consumers_read: PagesRead,
    merge_read: PagesRead,
}

/// A first-in, first-out queue without duplicates.
struct Agenda<T> {
    order: VecDeque<T>,
    members: BTreeSet<T>,
}

impl<T> Default for Agenda<T> {
    fn default() -> Self {
        Self { order: VecDeque::new(), members: BTreeSet::new() }
    }
}

impl<T: Copy + Ord> Agenda<T> {
    fn push(&mut self, item: T) {
        if self.members.insert(item) {
            self.order.push_back(item);
        }
    }

    fn pop(&mut self) -> Option<T> {
        let item = self.order.pop_front()?;
        self.members.remove(&item);
        Some(item)
    }

    fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

/// Whether the memtable has room for the states that are paged in.
fn store_accepts(state: &State) -> bool {
    !matches!(state.store().pressure(), Pressure::Leases)
}

fn first_visit(page: &PageRecord) -> Timestamp {
    Timestamp(page.summary.next_due.0.saturating_sub(LEAD.0))
}

/// The due time up to which a visit pages in the entries of `lane`. `None` if they stay on disk.
fn reach(
    state: &State,
    queue: &Queue,
    lane: Lane,
    now: Timestamp,
    cache: &impl BodyCache,
) -> Option<Timestamp> {
    let bytes = pageable_bytes(state);
    let limits = Limits::of(state);
    let is_needed = queue.ready_pages(lane).next().is_none();
    let has_room = bytes < limits.target && cache.has_room(state, queue.record().id);
    (is_needed && bytes < limits.ceiling).then(|| if has_room { now.after(LOOKAHEAD) } else { now })
}

impl Loader {
    /// Schedules the visits and merges of `pages`, which are new to this leader.
    pub(super) fn add_pages<'a>(&mut self, queue: &Queue, pages: impl Iterator<Item = &'a PageRecord>) {
        let id = queue.record().id;
        for page in pages {
            if page.delayed_count() > 0 {
                self.visits.insert((first_visit(page), id, page.id));
            }
            if page.is_small && queue.small_pages(page.kind()).nth(MERGE_PAGES_MIN - 1).is_some() {
                self.to_merge.push((id, page.kind()));
            }
        }
    }

    pub(super) fn want(&mut self, queue: QueueId, lane: Lane) {
        self.wanted.push((queue, lane));
    }

    /// Drops the visits of removed pages whenever the visits have doubled. They can be weeks away.
    pub(super) fn forget_removed_pages(&mut self, state: &State) {
        if self.visits.len() > 2 * self.visits_checked {
            self.visits.retain(|&(_, queue, page)| find_page(state, queue, page).is_some());
            self.visits_checked = self.visits.len();
        }
        self.visits_checked = self.visits_checked.min(self.visits.len());
    }

    pub(super) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        let &(at, ..) = self.visits.first()?;
        (self.visit_read.is_free() && store_accepts(state)).then_some(at)
    }

    pub(super) fn has_work(&self, state: &State) -> bool {
        [&self.visit_read, &self.consumers_read, &self.merge_read].into_iter().any(PagesRead::is_finished)
            || self.can_read_for_consumers(state)
            || self.can_read_for_merge(state)
    }

    /// The pause between two reads of a page. With due times in random order, hundreds of pages fall due side
    /// by side, and reading a page for each single message would be too slow.
    fn visit_pause(&self) -> Millis {
        Millis(self.visits.len() as u64 / 2).min(VISIT_PAUSE_MAX)
    }

    pub(super) fn visit_due_pages(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        consumed: &ConsumedQueues,
        cache: &impl BodyCache,
    ) {
        let now = batch.now;
        let mut requests = Vec::new();
        for _ in 0..STEP_ITEMS_MAX {
            if is_full(&requests) || self.next_deadline(state).is_none_or(|at| at > now) {
                break;
            }
            let Some((_, id, page)) = self.visits.pop_first() else { break };
            let found = find_page(state, id, page).filter(|(_, page)| page.delayed_count() > 0);
            let Some((queue, page)) = found else { continue };
            let next_due = page.summary.next_due;
            let last_due = page.summary.last_due;
            let reach = reach(state, queue, page.lane(), now, cache);
            if last_due <= now {
                // All entries are due, which needs no read.
                state.apply(batch, Command::PageIn(page.all_due(id)));
            } else if next_due > reach.unwrap_or(now) {
                // None is due or wanted yet.
                let at = Some(first_visit(&page)).filter(|&at| at > now).unwrap_or(next_due);
                self.visits.insert((at, id, page.id));
            } else if reach.is_none() && last_due <= now.after(self.visit_pause()) {
                // None is wanted, and all are about to be due.
                self.visits.insert((last_due, id, page.id));
            } else {
                let messages = if reach >= Some(last_due) { page.live.count() } else { 0 };
                let bodies = if consumed.contains(state, queue) { reach } else { None };
                let bodies = bodies.map(|reach| BodyRange::Due(next_due, reach.after(READ_TIME)));
                requests.push(PageRequest { queue: id, page: page.id, messages, bodies });
            }
        }
        self.visit_read.start(state, batch, requests);
    }

    fn can_read_for_consumers(&self, state: &State) -> bool {
        !self.wanted.is_empty() && self.consumers_read.is_free() && store_accepts(state)
    }

    /// Reads the next slice of each lane that consumers have reached and that is running low.
    pub(super) fn read_for_consumers(
        &mut self,
        state: &State,
        batch: &mut Batch,
        consumed: &mut ConsumedQueues,
    ) {
        if !self.can_read_for_consumers(state) {
            return;
        }
        let mut requests = Vec::new();
        for _ in 0..STEP_ITEMS_MAX {
            if is_full(&requests) {
                break;
            }
            let Some((id, lane)) = self.wanted.pop() else { break };
            let Some(queue) = state.engine().queue(id) else { continue };
            consumed.insert(id);
            let slice = consumed.slice(state, queue, lane);
            if queue.next_in(lane).nth(slice - 1).is_some() {
                continue;
            }
            let mut missing = slice as u64;
            for page in queue.ready_pages(lane) {
                let messages = page.ready_count().min(missing);
                let bodies = Some(BodyRange::Indexes(page.first_live_indexes(messages)));
                requests.push(PageRequest { queue: id, page: page.id, messages, bodies });
                missing -= messages;
                if missing == 0 || is_full(&requests) {
                    break;
                }
            }
        }
        self.consumers_read.start(state, batch, requests);
    }

    fn can_read_for_merge(&self, state: &State) -> bool {
        !self.to_merge.is_empty() && self.merge_read.is_free() && !state.store().is_checkpoint_lagging()
    }

    /// Reads the small pages that have accumulated, as they do when many queues share the threshold.
    pub(super) fn read_for_merge(&mut self, state: &State, batch: &mut Batch) {
        if !self.can_read_for_merge(state) {
            return;
        }
        let mut requests = Vec::new();
        let mut cost = 0;
        while cost < READ_MESSAGES_MAX
            && let Some(group @ (id, kind)) = self.to_merge.pop()
        {
            cost += 1;
            let queue = state.engine().queue(id);
            let pages = queue.into_iter().flat_map(|queue| queue.small_pages(kind));
            for (index, page) in pages.enumerate() {
                if cost >= READ_MESSAGES_MAX && index >= MERGE_PAGES_MIN {
                    self.to_merge.push(group);
                    break;
                }
                cost += u64::from(page.len).max(SMALL_PAGE_COST);
                requests.push(PageRequest {
                    queue: id,
                    page: page.id,
                    messages: page.live.count(),
                    bodies: None,
                });
            }
        }
        self.merge_read.start(state, batch, requests);
    }

    /// Pages in what the finished reads for consumers and visits were meant for.
    pub(super) fn finish_reads(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        cache: &mut impl BodyCache,
    ) -> Result<(), Stopped> {
        for read in self.consumers_read.take() {
            let Some((page, entries)) = read.current(state)? else { continue };
            // The ready entries come first, in delivery order.
            let mut wanted = 0..read.request.messages.min(page.ready_count());
            let command = page.page_in(read.request.queue, entries, batch.now, |_| wanted.next().is_some());
            state.apply(batch, Command::PageIn(command));
            cache.add(state, read.request.queue, read.bodies);
        }
        let mut messages = 0;
        for read in self.visit_read.take() {
            if messages >= READ_MESSAGES_MAX {
                self.visits.insert((batch.now, read.request.queue, read.request.page));
            } else {
                messages += self.finish_visit(state, batch, read, cache)?;
            }
        }
        Ok(())
    }

    /// Returns how many messages were paged in.
    fn finish_visit(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        read: PageRead,
        cache: &mut impl BodyCache,
    ) -> Result<u64, Stopped> {
        let now = batch.now;
        let id = read.request.queue;
        let Some((queue, (page, entries))) = state.engine().queue(id).zip(read.current(state)?) else {
            return Ok(0);
        };
        let reach = reach(state, queue, page.lane(), now, cache);
        // Messages above the ceiling would be paged out again at once, and so on until they are due.
        let mut room = Limits::of(state).ceiling.checked_sub(pageable_bytes(state));
        let is_selected = |entry: &PageEntry| {
            if !reach.is_some_and(|reach| (page.summary.next_due..=reach).contains(&entry.due())) {
                return false;
            }
            room = room.and_then(|room| room.checked_sub(queue.footprint_of(&entry.state).pageable));
            room.is_some()
        };
        let command = page.page_in(id, entries, now, is_selected);
        let messages = command.entries.len() as u64;
        if messages > 0 || command.summary != page.summary {
            state.apply(batch, Command::PageIn(command));
            cache.add(state, id, read.bodies);
        }
        if let Some((_, page)) = find_page(state, id, page.id).filter(|(_, it)| it.delayed_count() > 0) {
            let at = if room.is_some() { first_visit(&page) } else { page.summary.next_due };
            self.visits.insert((at.max(now.after(self.visit_pause())), id, page.id));
        }
        Ok(messages)
    }

    /// Pages in the small pages that have been read, and pages those of each queue out again together.
    pub(super) fn finish_merge(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &Pins,
    ) -> Result<(), Stopped> {
        for reads in self.merge_read.take().chunk_by(|a, b| a.request.queue == b.request.queue) {
            let id = reads[0].request.queue;
            let first_new_page = state.engine().record().next_page;
            let mut sequences = Vec::new();
            for read in reads {
                let Some((page, entries)) = read.current(state)? else { continue };
                let command = page.page_in(id, entries, batch.now, |_| true);
                sequences.extend(command.entries.iter().map(|(_, entry)| entry.sequence));
                state.apply(batch, Command::PageIn(command));
                self.visits.remove(&(first_visit(&page), id, page.id));
            }
            pins.page_out(state, batch, id, sequences);
            if let Some(queue) = state.engine().queue(id) {
                self.add_pages(queue, queue.pages_from(first_new_page));
            }
        }
        Ok(())
    }
}
