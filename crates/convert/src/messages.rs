//! Copies the messages of one queue, with their delivery states.
//!
//! The store takes a queue's messages in sequence order, so the sub-queues are merged. A paged message gets a
//! placeholder for its state, until the pages are copied after all messages.
//!
//! Invariant: the copied messages add up to the counts of the old queue and of its pages, or the conversion stops.

use std::collections::BTreeMap;

use bbq_engine::cut_pages;
use bbq_types::{
    Change, DeliveryState, DeliveryStatus, FairnessKey, IdHolder, Ordering, PAGE_ENTRIES_MAX, PageEntry,
    Priority, QueueRecord, StoredMessage, SubQueue,
};

use crate::conversion::Conversion;
use crate::deduplication::Remembered;
use crate::error::{Error, Result};
use crate::format::EarlyFormat;
use crate::jobs::Jobs;
use crate::queues::Queue;
use crate::states::State;
use crate::sub_queue::{Found, SubQueueReader, Tracking};
use crate::{content, pages};

/// Formats 1 and 3 kept all states in memory. This many waiting messages are sorted into pages at a time.
const ENTRIES_PER_PAGE_OUT: usize = 32 * PAGE_ENTRIES_MAX;

struct Copier<'a, 'c> {
    conversion: &'a mut Conversion<'c>,
    queue: &'a mut Queue,
    jobs: &'a mut Jobs,
    remembered: Remembered,
    /// Today's hash for the old one of each fairness key that has pages.
    lane_keys: BTreeMap<FairnessKey, FairnessKey>,
    /// Waiting messages of formats 1 and 3 that are not in a page yet.
    waiting: Vec<PageEntry>,
    /// The untracked messages of each priority that the old record counts, and that have not been seen.
    unseen: BTreeMap<Priority, i128>,
    /// The placeholders that no page has replaced.
    placeholders: i128,
    /// The bytes that new envelopes have added to the messages.
    growth: u64,
}

pub(crate) fn copy(conversion: &mut Conversion<'_>, queue: &mut Queue, jobs: &mut Jobs) -> Result<()> {
    let archive = conversion.archive;
    let prefix = queue.record.id.0.to_be_bytes();
    let mut lane_keys = BTreeMap::new();
    for row in archive.rows("page_records", &prefix) {
        lane_keys.extend(pages::read_record(conversion.format, &row?.1)?.lane_key.map(|key| (key, key)));
    }
    let unseen =
        queue.record.sub_queues.non_empty().map(|(priority, it)| (priority, it.messages.into())).collect();
    let mut copier = Copier {
        remembered: Remembered::default(),
        waiting: Vec::new(),
        placeholders: 0,
        growth: 0,
        conversion,
        queue,
        jobs,
        lane_keys,
        unseen,
    };
    let readers =
        SubQueue::all().map(|sub_queue| SubQueueReader::new(archive, &copier.queue.record, sub_queue));
    let mut readers = readers.collect::<Result<Vec<_>>>()?;
    readers.retain(|reader| reader.peek().is_some());
    while let Some(reader) =
        readers.iter_mut().filter(|reader| reader.peek().is_some()).min_by_key(|reader| reader.peek())
        && let Some(found) = reader.take()?
    {
        copier.copy_message(found)?;
    }
    for row in archive.rows("page_records", &prefix) {
        let (key, value) = row?;
        copier.copy_page(&key, &value)?;
    }
    copier.finish()
}

impl Copier<'_, '_> {
    fn copy_message(&mut self, Found { sub_queue, message, tracking }: Found) -> Result<()> {
        let StoredMessage { sequence, published_at, .. } = message;
        let (old_size, old_fairness_key) = (message.content.size(), message.content.fairness_key());
        let mut content =
            content::convert_stored(self.conversion.format, message, self.conversion.choices.hash_id)?;
        let holder = IdHolder::new(sequence, &content, sub_queue, published_at);
        let status = match &tracking {
            Some(Tracking::Resident(state)) => Some(&state.delivery.status),
            _ => None,
        };
        let existing = (tracking.is_some() && status != Some(&DeliveryStatus::Deleted)).then_some(holder);
        // The old record counts tombstones too.
        if matches!(tracking, Some(Tracking::Untracked)) || status == Some(&DeliveryStatus::Deleted) {
            *self.unseen.entry(sub_queue.priority()).or_default() -= 1;
            let bytes = &mut self.queue.record.sub_queues.get_mut(sub_queue.priority()).bytes;
            *bytes = bytes.saturating_add(holder.size.into()).saturating_sub(old_size.into());
        }
        self.remembered.convert(self.conversion, self.queue, (&content, holder), existing)?;
        let Some(tracking) = tracking else { return Ok(()) };
        if let Tracking::Resident(State { delivery, ends_as: Some(kind) }) = &tracking {
            self.jobs.end_later(self.conversion, &self.queue.record, sequence, *kind, delivery);
            return Ok(());
        }
        let state = match tracking {
            Tracking::Untracked => None,
            Tracking::Paged => {
                self.placeholders += 1;
                if let Some((old, new)) = old_fairness_key.zip(holder.fairness_key) {
                    self.lane_keys.entry(old).and_modify(|key| *key = new);
                }
                Some(DeliveryState::unleased(holder.size, sub_queue, DeliveryStatus::Ready))
            }
            Tracking::Resident(State { delivery, .. }) => {
                let state = DeliveryState {
                    size: holder.size,
                    key: delivery.key.map(|old| content.envelope().and_then(|it| it.key).unwrap_or(old)),
                    lane_key: if delivery.lane_key == old_fairness_key {
                        holder.fairness_key
                    } else {
                        delivery.lane_key
                    },
                    ..delivery
                };
                if self.needs_paging(&state) {
                    self.waiting.push(PageEntry { sequence, state: state.clone() });
                }
                Some(state)
            }
        };
        if existing.is_some() {
            self.growth += u64::from(holder.size.saturating_sub(old_size));
            self.jobs.adopt(
                self.conversion,
                &mut self.queue.record,
                (&mut content, holder),
                state.as_ref(),
            )?;
        }
        let queue = self.queue.record.id;
        // A checkpoint's record must end where its messages do.
        let record =
            self.conversion.import.dirty.queues.entry(queue).or_insert_with(|| self.queue.record.clone());
        record.next_sequence = sequence.next();
        let stored = Change::Stored {
            queue,
            first: sequence,
            published_at,
            messages: vec![content],
            sub_queues: vec![(0, sub_queue)],
        };
        let tracked = state.map(|delivery_state| Change::Tracked { queue, sequence, delivery_state });
        self.conversion.import.apply([stored].into_iter().chain(tracked))?;
        self.page_out_waiting(ENTRIES_PER_PAGE_OUT)
    }

    fn needs_paging(&self, state: &DeliveryState) -> bool {
        let is_waiting = state.is_ready() || state.delay_cause().is_some();
        self.conversion.format < EarlyFormat::V6
            && (state.is_dead() || is_waiting && self.queue.record.settings.ordering == Ordering::Unordered)
    }

    fn page_out_waiting(&mut self, count_min: usize) -> Result<()> {
        if self.waiting.len() < count_min {
            return Ok(());
        }
        let entries = std::mem::take(&mut self.waiting);
        self.page_out(entries)
    }

    fn copy_page(&mut self, key: &[u8], record: &[u8]) -> Result<()> {
        let record = pages::read_record(self.conversion.format, record)?;
        let mut entries = pages::live_entries(self.conversion.archive, key, &record)?;
        for PageEntry { state, .. } in &mut entries {
            self.placeholders -= 1;
            state.lane_key = state.lane_key.map(|old| self.lane_keys.get(&old).copied().unwrap_or(old));
        }
        self.page_out(entries)
    }

    fn page_out(&mut self, entries: Vec<PageEntry>) -> Result<()> {
        let (queue, import) = (self.queue.record.id, &mut self.conversion.import);
        let pages = cut_pages(entries, &mut import.engine.next_page).into_iter();
        Ok(import.apply(pages.map(|(page, entries)| Change::PagedOut {
            queue,
            page: Box::new(page),
            entries,
        }))?)
    }

    fn finish(mut self) -> Result<()> {
        self.page_out_waiting(PAGE_ENTRIES_MAX)?;
        if self.placeholders != 0 || self.unseen.values().any(|&count| count != 0) {
            let name = &self.queue.record.name;
            return Err(Error::Malformed(format!("the messages of queue {name} do not match its counts")));
        }
        let QueueRecord { name, settings, .. } = &mut self.queue.record;
        if settings.max_bytes > 0 && self.growth > 0 {
            settings.max_bytes = settings.max_bytes.saturating_add(self.growth);
            let note = "max_bytes is raised by what the queue's messages have grown, because the server's fields count too";
            self.conversion.note(note, format!("queue {name} to {}", settings.max_bytes));
        }
        self.remembered.finish(self.conversion, self.queue)
    }
}
