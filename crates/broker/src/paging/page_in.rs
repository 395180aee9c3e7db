//! Paging in: reads pages when their messages fall due, when consumers near them, and to merge small ones.
//!
//! Each page with delayed entries has a *visit* scheduled. A visit pages in the entries that are due soon. If
//! they would only join a backlog, or memory is short, it merely counts the due ones as ready, and they stay
//! on disk until consumers near them.
//!
//! Invariants:
//! - A page with delayed entries has exactly one visit, which is scheduled or being read.
//! - At most one read per [`Purpose`] is in flight, so that none of them can starve another.
//! - A read returns only a page's immutable entries. What to do with them is decided when it has completed.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bbq_engine::Queue;
use bbq_store::Pressure;
use bbq_types::{
    Command, Duration, Lane, PageEntry, PageId, PageKind, PageRecord, Position, QueueId, ReadyClass,
    StoredMessage, Timestamp,
};

use super::{ConsumedQueues, LEAD, LOOKAHEAD, Limits, pageable_bytes};
use crate::batch::Batch;
use crate::dispatch;
use crate::dispatch::fair::{NextBacklog, next_backlogs};
use crate::error::Stopped;
use crate::events::{DiskRead, PageRead, PageResult};
use crate::state::State;

/// The most pages in one read, unless they are small.
const READ_PAGES_MAX: usize = 32;
/// A read stops growing once it will page in this many messages.
const READ_MESSAGES_MAX: u64 = 2048;
/// The most visits, or lanes with consumers, that one step looks at.
const STEP_ITEMS_MAX: usize = 1024;
/// The longest pause between two reads of a page. A message can be late by this much.
const VISIT_PAUSE_MAX: Duration = Duration(250);
/// A visit also reads the messages that may come within its reach while the read is in flight.
const READ_TIME: Duration = Duration(100);
/// Small pages of one kind are merged once there are this many.
const MERGE_PAGES_MIN: usize = 8;
/// The least that a small page counts towards [`READ_MESSAGES_MAX`].
const SMALL_PAGE_COST: u64 = 8;

/// Why pages are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Visit,
    Consumers,
    Merge,
}

/// The result of a [`DiskRead::Pages`].
pub(crate) struct PagesRead {
    pub(crate) purpose: Purpose,
    /// One for each requested page, in order.
    pub(crate) pages: Result<Vec<PageResult>, Stopped>,
}

/// A page in a read.
#[derive(Clone, Copy)]
struct Request {
    queue: QueueId,
    page: PageId,
    /// How many messages are expected to be paged in.
    messages: u64,
    /// See [`PageRead::bodies_due`].
    bodies_due: Option<(Timestamp, Timestamp)>,
}

/// The pages of one read. Empty unless the read is in flight.
#[derive(Default)]
struct Read(Vec<Request>);

impl Read {
    fn is_full(&self) -> bool {
        self.0.len() >= READ_PAGES_MAX
            || self.0.iter().map(|request| request.messages).sum::<u64>() >= READ_MESSAGES_MAX
    }

    /// Adds a slice for each backlog of a fairness key that is next in turn and is running low.
    fn add_backlogs(&mut self, queue: &Queue, lane: Lane, slice: usize) {
        for NextBacklog { backlog, suspects, .. } in next_backlogs(queue, lane.priority) {
            if self.is_full() {
                break;
            }
            if let Some(page) = backlog.first_page().and_then(|page| queue.page(page))
                && backlog.deliverable().nth(suspects + slice / 2).is_none()
            {
                let messages = page.ready_count().min(slice as u64);
                self.0.push(Request { queue: queue.record().id, page: page.id, messages, bodies_due: None });
            }
        }
    }

    fn start(&self, batch: &mut Batch, purpose: Purpose) {
        if !self.0.is_empty() {
            let request = |&Request { queue, page, bodies_due, .. }| PageRead { queue, page, bodies_due };
            let pages = self.0.iter().map(request).collect();
            batch.start_read(DiskRead::Pages { purpose, pages });
        }
    }
}

#[derive(Default)]
pub(super) struct Loader {
    /// When to look at each page that has delayed entries. Removed pages are dropped lazily.
    visits: BTreeSet<(Timestamp, QueueId, PageId)>,
    /// The length of `visits` when it was last cleared of removed pages.
    visits_checked: usize,
    /// Where small pages have accumulated, in the order in which that happened.
    to_merge: VecDeque<(QueueId, PageKind)>,
    /// The elements of `to_merge`.
    merge_set: BTreeSet<(QueueId, PageKind)>,
    visit_read: Read,
    consumers_read: Read,
    merge_read: Read,
}

/// Whether the memtable has room for the states that are paged in.
fn store_accepts(state: &State) -> bool {
    !matches!(state.store().pressure(), Pressure::Leases)
}

fn find_page(state: &State, id: QueueId, page: PageId) -> Option<(&Queue, PageRecord)> {
    let queue = state.engine().queue(id)?;
    Some((queue, *queue.page(page)?))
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
    consumed: &ConsumedQueues,
) -> Option<Timestamp> {
    let bytes = pageable_bytes(state);
    let limits = Limits::of(state);
    let is_needed = consumed.contains(state, queue) || queue.ready_pages(lane).next().is_none();
    let read_ahead_bytes = state.settings().read_ahead_total_bytes;
    let has_room = bytes < limits.target
        && !state.consumers().is_read_ahead_half_full(queue.record().id, read_ahead_bytes);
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
            if page.is_small
                && queue.small_pages(page.kind()).nth(MERGE_PAGES_MIN - 1).is_some()
                && self.merge_set.insert((id, page.kind()))
            {
                self.to_merge.push_back((id, page.kind()));
            }
        }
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
        (self.visit_read.0.is_empty() && store_accepts(state)).then_some(at)
    }

    pub(super) fn has_work(&self, state: &State) -> bool {
        self.can_read_for_consumers(state) || self.can_read_for_merge(state)
    }

    /// The pause between two reads of a page. With due times in random order, hundreds of pages fall due side
    /// by side, and reading a page for each single message would be too slow.
    fn visit_pause(&self) -> Duration {
        Duration(self.visits.len() as u64 / 2).min(VISIT_PAUSE_MAX)
    }

    pub(super) fn visit_due_pages(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        consumed: &ConsumedQueues,
    ) {
        let now = batch.now;
        let mut read = Read::default();
        for _ in 0..STEP_ITEMS_MAX {
            if read.is_full() || self.next_deadline(state).is_none_or(|at| at > now) {
                break;
            }
            let Some((_, id, page)) = self.visits.pop_first() else { break };
            let found = find_page(state, id, page).filter(|(_, page)| page.delayed_count() > 0);
            let Some((queue, page)) = found else { continue };
            let next_due = page.summary.next_due;
            let last_due = page.summary.last_due;
            let reach = reach(state, queue, page.lane(), now, consumed);
            if last_due <= now {
                state.apply(batch, Command::PageIn(page.all_due(id)));
            } else if next_due > reach.unwrap_or(now) {
                let at = Some(first_visit(&page)).filter(|&at| at > now).unwrap_or(next_due);
                self.visits.insert((at, id, page.id));
            } else if reach.is_none() && last_due <= now.after(self.visit_pause()) {
                self.visits.insert((last_due, id, page.id));
            } else {
                let messages = if reach >= Some(last_due) { page.live.count() } else { 0 };
                let is_consumed = !queue.settings().paused && state.consumers().count(id) > 0;
                let bodies_due =
                    reach.filter(|_| is_consumed).map(|reach| (next_due, reach.after(READ_TIME)));
                read.0.push(Request { queue: id, page: page.id, messages, bodies_due });
            }
        }
        read.start(batch, Purpose::Visit);
        self.visit_read.0.append(&mut read.0);
    }

    fn can_read_for_consumers(&self, state: &State) -> bool {
        state.schedule().has_paged_lanes() && self.consumers_read.0.is_empty() && store_accepts(state)
    }

    /// Reads the next slice of each lane that the dispatcher has reached and that is running low.
    pub(super) fn read_for_consumers(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        consumed: &mut ConsumedQueues,
    ) {
        if !self.can_read_for_consumers(state) {
            return;
        }
        let read = &mut self.consumers_read;
        for _ in 0..STEP_ITEMS_MAX {
            if read.is_full() {
                break;
            }
            let Some((id, lane)) = state.schedule_mut().pop_paged_lane() else { break };
            let Some((queue, last)) =
                state.engine().queue(id).and_then(|queue| Some((queue, queue.page_barrier(lane)?)))
            else {
                state.schedule_mut().schedule_dispatch(id);
                continue;
            };
            consumed.current.insert(id);
            if lane.class == ReadyClass::Keyed {
                read.add_backlogs(queue, lane, consumed.backlog_slice(state, queue));
                continue;
            }
            let slice = consumed.slice(state);
            if queue.ready_through(lane, last).nth(slice - 1).is_some() {
                continue;
            }
            let mut missing = slice as u64;
            for page in queue.ready_pages(lane) {
                let messages = page.ready_count().min(missing);
                read.0.push(Request { queue: id, page: page.id, messages, bodies_due: None });
                missing -= messages;
                if missing == 0 || read.is_full() {
                    break;
                }
            }
        }
        read.start(batch, Purpose::Consumers);
    }

    fn can_read_for_merge(&self, state: &State) -> bool {
        !self.to_merge.is_empty() && self.merge_read.0.is_empty() && !state.store().is_checkpoint_lagging()
    }

    /// Reads the small pages that have accumulated, as they do when many queues share the threshold.
    pub(super) fn read_for_merge(&mut self, state: &State, batch: &mut Batch) {
        if !self.can_read_for_merge(state) {
            return;
        }
        let mut cost = 0;
        while cost < READ_MESSAGES_MAX
            && let Some(group @ (id, kind)) = self.to_merge.pop_front()
        {
            self.merge_set.remove(&group);
            cost += 1;
            let queue = state.engine().queue(id);
            let pages = queue.into_iter().flat_map(|queue| queue.small_pages(kind));
            for (index, page) in pages.enumerate() {
                if cost >= READ_MESSAGES_MAX && index >= MERGE_PAGES_MIN {
                    self.merge_set.insert(group);
                    self.to_merge.push_back(group);
                    break;
                }
                cost += u64::from(page.len).max(SMALL_PAGE_COST);
                let messages = page.live.count();
                self.merge_read.0.push(Request { queue: id, page: page.id, messages, bodies_due: None });
            }
        }
        self.merge_read.start(batch, Purpose::Merge);
    }

    /// Pages in what a read was meant for.
    ///
    /// # Errors
    /// If the read failed, or a page that has live entries is missing or incomplete.
    pub(super) fn on_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        PagesRead { purpose, pages }: PagesRead,
        consumed: &ConsumedQueues,
    ) -> Result<(), Stopped> {
        let Read(requests) = std::mem::take(match purpose {
            Purpose::Visit => &mut self.visit_read,
            Purpose::Consumers => &mut self.consumers_read,
            Purpose::Merge => &mut self.merge_read,
        });
        let mut loaded = Vec::new();
        for (request, PageResult { entries, bodies }) in requests.into_iter().zip(pages?) {
            if purpose == Purpose::Consumers {
                // A Receive call waits for this read, even if the page has gone in the meantime.
                state.schedule_mut().schedule_dispatch(request.queue);
            }
            let Some((_, page)) = find_page(state, request.queue, request.page) else { continue };
            let entries = entries.filter(|entries| entries.len() == usize::from(page.len));
            let entries = entries.ok_or_else(|| Stopped::missing_page(request.queue, request.page))?;
            loaded.push(LoadedPage { request, page, entries, bodies });
        }
        match purpose {
            Purpose::Visit => self.finish_visits(state, batch, loaded, consumed),
            Purpose::Consumers => loaded.iter().for_each(|page| page.page_in_slice(state, batch)),
            Purpose::Merge => {
                for pages in loaded.chunk_by(|a, b| a.request.queue == b.request.queue) {
                    self.merge(state, batch, pages);
                }
            }
        }
        Ok(())
    }

    fn finish_visits(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pages: Vec<LoadedPage>,
        consumed: &ConsumedQueues,
    ) {
        let now = batch.now;
        let mut messages = 0;
        for LoadedPage { request: Request { queue: id, .. }, page, entries, bodies } in pages {
            let Some(queue) = state.engine().queue(id) else { continue };
            if messages >= READ_MESSAGES_MAX {
                self.visits.insert((now, id, page.id));
                continue;
            }
            let reach = reach(state, queue, page.lane(), now, consumed);
            // Messages above the ceiling would be paged out again at once, and so on until they are due.
            let mut room = Limits::of(state).ceiling.checked_sub(pageable_bytes(state));
            let is_selected = |entry: &PageEntry| {
                // Entries that are ready already wait for their turn in the backlog.
                if !reach.is_some_and(|reach| (page.summary.next_due..=reach).contains(&entry.due())) {
                    return false;
                }
                room = room.and_then(|room| room.checked_sub(queue.footprint_of(&entry.state).pageable));
                room.is_some()
            };
            let command = page.page_in(id, &entries, now, is_selected);
            messages += command.entries.len() as u64;
            if !command.entries.is_empty() || command.summary != page.summary {
                state.apply(batch, Command::PageIn(command));
                dispatch::buffer_paged_in(state, id, bodies);
            }
            if let Some((_, page)) = find_page(state, id, page.id).filter(|(_, it)| it.delayed_count() > 0) {
                let at = if room.is_some() { first_visit(&page) } else { page.summary.next_due };
                self.visits.insert((at.max(now.after(self.visit_pause())), id, page.id));
            }
        }
    }

    /// Pages in all of `pages`, which belong to one queue, and out again together.
    fn merge(&mut self, state: &mut State, batch: &mut Batch, pages: &[LoadedPage]) {
        let Some(id) = pages.first().map(|page| page.request.queue) else { return };
        let first_new_page = state.engine().record().next_page;
        let mut sequences = Vec::new();
        for LoadedPage { page, entries, .. } in pages {
            let command = page.page_in(id, entries, batch.now, |_| true);
            sequences.extend(command.entries.iter().map(|(_, entry)| entry.sequence));
            state.apply(batch, Command::PageIn(command));
            self.visits.remove(&(first_visit(page), id, page.id));
        }
        state.page_out(batch, id, sequences);
        if let Some(queue) = state.engine().queue(id) {
            self.add_pages(queue, queue.pages_from(first_new_page));
        }
    }
}

/// A page that has been read, with its current record.
struct LoadedPage {
    request: Request,
    page: PageRecord,
    entries: Arc<[PageEntry]>,
    bodies: Vec<StoredMessage>,
}

impl LoadedPage {
    /// Pages in as many ready entries as were requested, first in delivery order.
    fn page_in_slice(&self, state: &mut State, batch: &mut Batch) {
        let Self { request, page, entries, .. } = self;
        let position = |entry: &PageEntry| Position::of(entry.sequence, &entry.state);
        let ready = (0..page.summary.ready_end).zip(entries.iter());
        let mut positions: Vec<_> =
            ready.filter(|&(index, _)| page.live.contains(index)).map(|(_, entry)| position(entry)).collect();
        positions.sort_unstable();
        positions.truncate(usize::try_from(request.messages).unwrap_or(usize::MAX));
        let is_selected = |entry: &PageEntry| positions.binary_search(&position(entry)).is_ok();
        state.apply(batch, Command::PageIn(page.page_in(request.queue, entries, batch.now, is_selected)));
    }
}
