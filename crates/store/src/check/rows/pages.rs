//! Verifies paged messages: each page against its record, and the bitmaps against the chunks and the pages.
//!
//! The messages that the bitmaps mark must be those in the live entries of the pages and in `paged_in`. The
//! two sides are compared by a sum of hashes, so that the check needs no memory for each message.

use bbq_types::{PageId, PageRecord, QueueRecord, SubQueueId};

use super::checker::{PagedTally, RowChecker, chunk_location, hex};
use crate::encoding::bitmap::Bitmap;
use crate::encoding::chunk::Slot;
use crate::encoding::record::{self, DeliveryStates};
use crate::encoding::rows::{ChunkKey, PageKey};
use crate::encoding::{page, page_bodies, to_u64};
use crate::error::ReadError;
use crate::state::pages;

impl RowChecker<'_, '_> {
    /// Counts the messages of a chunk that have a bit. `states` is the chunk's delivery record.
    pub(super) fn tally_paged_messages(
        &mut self,
        queue: &QueueRecord,
        key: ChunkKey,
        slots: &[Slot],
        states: &DeliveryStates,
    ) -> u64 {
        let sequences = key.first..=slots.last().map_or(key.first, |slot| slot.sequence);
        // `check_bitmaps` reports undecodable bitmaps.
        let bitmaps = self.state.bitmaps(key.sub_queue, &sequences).unwrap_or_default();
        let mut count = 0;
        for slot in slots.iter().filter(|slot| bitmaps.contains(slot.sequence)) {
            if states.contains_key(&slot.sequence) {
                let problem = format!("message {} is paged, but also in the delivery record", slot.sequence);
                self.add_damage(chunk_location(queue, key), problem);
            }
            self.paged
                .entry(key.sub_queue)
                .or_default()
                .stored
                .add(slot.sequence, to_u64(slot.content_length()));
            count += 1;
        }
        count
    }

    /// Must run after the chunks have been checked.
    pub(super) fn check_pages(&mut self) -> Result<(), ReadError> {
        self.check_bitmaps()?;
        self.check_paged_in()?;
        for (id, record) in self.decode_tree(&self.state.page_records, "page_records", page::decode_record)? {
            if let Some(queue) = self.queues.get(&id).cloned() {
                self.check_page(&queue, &record)?;
            }
        }
        for (id, PagedTally { marked, stored, states }) in std::mem::take(&mut self.paged) {
            if marked != stored.count || stored != states {
                let location = format!("queue {}, sub-queue {}", id.queue.0, id.sub_queue.number());
                let problem = format!(
                    "the paged messages differ: the bitmaps mark {marked}, the chunks hold {}, and the pages \
                     describe {}",
                    stored.count, states.count
                );
                self.add_damage(location, problem);
            }
        }
        let dead_pages = pages::without_records(self.state, PageId(0))?;
        self.add_leftover(to_u64(dead_pages.len()), "pages without live entries, waiting for removal");
        Ok(())
    }

    fn check_bitmaps(&mut self) -> Result<(), ReadError> {
        for row in &self.state.paged {
            let (key, value) = self.count_row(row)?;
            let decoded =
                ChunkKey::decode(&key).and_then(|key| Ok((key, Bitmap::decode(&value, key.first)?)));
            if let Some((key, bitmap)) =
                self.ok_or_report(|| format!("tree paged, key {}", hex(&key)), decoded)
                && self.queues.contains_key(&key.sub_queue.queue)
            {
                let marked = bitmap.count(&(bitmap.first()..=bitmap.last()));
                self.paged.entry(key.sub_queue).or_default().marked += to_u64(marked);
            }
        }
        Ok(())
    }

    fn check_paged_in(&mut self) -> Result<(), ReadError> {
        for row in &self.state.paged_in {
            let (key, value) = self.count_row(row)?;
            let mut states = DeliveryStates::new();
            let decoded =
                ChunkKey::decode(&key).and_then(|key| record::decode(&value, key, &mut states).map(|_| key));
            if let Some(key) = self.ok_or_report(|| format!("tree paged_in, key {}", hex(&key)), decoded)
                && self.queues.contains_key(&key.sub_queue.queue)
            {
                let tally = self.paged.entry(key.sub_queue).or_default();
                for (&sequence, state) in &states {
                    tally.states.add(sequence, state.size.into());
                }
            }
        }
        Ok(())
    }

    fn check_page(&mut self, queue: &QueueRecord, record: &PageRecord) -> Result<(), ReadError> {
        let location = || format!("page {} of queue {} (id {})", record.id.0, queue.name, queue.id.0);
        if record.id >= self.state.applied()?.1.next_page {
            self.add_damage(location(), "the page's id was never allocated");
        }
        let key = PageKey { queue: queue.id, id: record.id }.encode();
        let Some(row) = self.state.pages.get(key)? else {
            self.add_damage(location(), "the page has a record, but is not stored");
            return Ok(());
        };
        let Some(value) = self.resolve_value(&key, row, location)? else { return Ok(()) };
        let Some(entries) = self.ok_or_report(location, page::decode(&value, record.id)) else {
            return Ok(());
        };
        let page_key = PageKey { queue: queue.id, id: record.id };
        for row in self.state.page_bodies.range(page_key.all_bodies()) {
            let (key, row) = self.count_row(row)?;
            if let Some(value) = self.resolve_value(&key, row, location)? {
                self.ok_or_report(location, page_bodies::decode(&value, record.id, |_| false));
            }
        }
        let tally = self.paged.entry(SubQueueId::new(queue.id, record.sub_queue)).or_default();
        let mut bytes = 0;
        for (_, entry) in (0..record.len).zip(&entries).filter(|&(index, _)| record.live.contains(index)) {
            tally.states.add(entry.sequence, entry.state.size.into());
            bytes += u64::from(entry.state.size);
        }
        if entries.len() != usize::from(record.len)
            || bytes != record.bytes
            || entries.iter().any(|entry| entry.state.sub_queue != record.sub_queue)
        {
            self.add_damage(location(), "the page does not match its record");
        }
        Ok(())
    }
}
