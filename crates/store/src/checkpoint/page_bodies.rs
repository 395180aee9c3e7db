//! Copies small delayed messages beside their new page, in the order in which they are due.
//!
//! Chunks hold messages in publish order. If due times are in another order, each delivery would read a whole
//! chunk for one message. The copies turn that into a few sequential reads per page.
//!
//! Invariants:
//! - The copies are a cache. Any may be missing, and backups leave them out.
//! - They are written after their page and removed before it, so none outlives a page whose id is reused.

use std::collections::BTreeMap;

use bbq_types::{PageEntry, PageRecord, Sequence, StoredMessage, SubQueueId};

use crate::encoding::rows::PageKey;
use crate::encoding::{page_bodies, to_u64};
use crate::error::ReadError;
use crate::memtable::Memtable;
use crate::memtable::sub_queue::MemtableLookup;
use crate::state::blob_writer::BlobWriter;
use crate::state::reader::Reader;

/// Larger messages are not copied, because a chunk holds few of them.
const MESSAGE_BYTES_MAX: u32 = 1024;
/// A value ends with the message that makes it this large.
const VALUE_BYTES: usize = 12 << 10;
/// The most that a copy takes beside its content.
const MESSAGE_OVERHEAD_BYTES: usize = 22;
/// Pages are handled in groups whose messages take about this much memory.
const GROUP_BYTES: usize = 2 << 20;
/// A page is scattered if it has fewer than one in this many of the sequences that it spans.
const SCATTER_MIN: u64 = 4;
/// Messages are read back from chunks only if, on average, this many lie in each span of `COLD_SPAN`
/// sequences. Otherwise the reads would delay the checkpoint.
const COLD_DENSITY_MIN: usize = 8;
const COLD_SPAN: u64 = 128;

/// A new page, and its entries to copy with their indexes.
struct ScatteredPage<'a> {
    key: PageKey,
    sub_queue: SubQueueId,
    entries: Vec<(u16, &'a PageEntry)>,
}

impl<'a> ScatteredPage<'a> {
    /// Retries are not copied: each attempt would copy them again, and no share of the disk limits nacks.
    fn new(key: PageKey, record: &PageRecord, entries: &'a [PageEntry]) -> Option<Self> {
        let span = record.summary.last.0.saturating_sub(record.summary.first.0);
        if record.has_receipts || record.is_small || span < SCATTER_MIN * u64::from(record.len) {
            return None;
        }
        let is_copied = |&(index, entry): &(u16, &PageEntry)| {
            index >= record.summary.ready_end
                && record.live.contains(index)
                && entry.state.size <= MESSAGE_BYTES_MAX
        };
        let entries = (0..record.len).zip(entries).filter(is_copied).collect();
        Some(Self { key, sub_queue: SubQueueId::new(key.queue, record.sub_queue), entries })
    }

    fn memory_bytes(&self) -> usize {
        let bytes = |(_, entry): &(u16, &PageEntry)| entry.state.size as usize + size_of::<StoredMessage>();
        self.entries.iter().map(bytes).sum()
    }

    fn write(
        &self,
        writer: &mut BlobWriter<'_>,
        messages: &BTreeMap<Sequence, StoredMessage>,
    ) -> Result<u64, ReadError> {
        let found = |&(index, entry): &(u16, &PageEntry)| Some((index, messages.get(&entry.sequence)?));
        let mut rest = self.entries.iter().filter_map(found).peekable();
        let mut written = 0;
        while let Some(&(first, _)) = rest.peek() {
            let mut bytes = 0;
            let run = std::iter::from_fn(|| {
                let (_, message) = rest.next_if(|_| bytes < VALUE_BYTES)?;
                bytes += message.content.0.len() + MESSAGE_OVERHEAD_BYTES;
                Some(message)
            });
            let value = page_bodies::encode(self.key.id, run);
            written += to_u64(value.len());
            writer.put(&self.key.bodies(first), value)?;
        }
        Ok(written)
    }
}

/// Writes the copies for the new pages of `memtable`, and returns their size. The pages must have been given
/// to `writer` already.
pub(super) fn write(
    writer: &mut BlobWriter<'_>,
    memtable: &Memtable,
    reader: &Reader,
) -> Result<u64, ReadError> {
    let pages = memtable.pages.iter();
    let pages = pages.filter_map(|(key, page)| ScatteredPage::new(key, &page.record, page.entries.as_ref()?));
    let mut pages = pages.peekable();
    let mut written = 0;
    while let Some(sub_queue) = pages.peek().map(|page| page.sub_queue) {
        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(page) = pages.next_if(|page| page.sub_queue == sub_queue && bytes < GROUP_BYTES) {
            bytes += page.memory_bytes();
            group.push(page);
        }
        let sequences = group.iter().flat_map(|page| &page.entries).map(|(_, entry)| entry.sequence);
        let messages = collect_messages(memtable, reader, sub_queue, sequences.collect());
        for page in group {
            written += page.write(writer, &messages)?;
        }
    }
    Ok(written)
}

/// Those of `sequences` that are in `memtable`, or cheap to read from the chunks of earlier checkpoints.
fn collect_messages(
    memtable: &Memtable,
    reader: &Reader,
    sub_queue: SubQueueId,
    mut sequences: Vec<Sequence>,
) -> BTreeMap<Sequence, StoredMessage> {
    sequences.sort_unstable();
    let mut messages = Vec::new();
    let mut cold = Vec::new();
    for sequence in sequences {
        match memtable.find(sub_queue, sequence) {
            MemtableLookup::Present(message) => messages.push(message),
            MemtableLookup::Gone => {}
            MemtableLookup::Unknown => cold.push(sequence),
        }
    }
    let spans = cold.chunk_by(|a, b| a.0 / COLD_SPAN == b.0 / COLD_SPAN).count();
    if cold.len() >= spans * COLD_DENSITY_MIN {
        // The reader reports damage by itself, and the checkpoint does not need these messages.
        messages.extend(reader.get_many(sub_queue, &cold).unwrap_or_default().into_iter().flatten());
    }
    messages.into_iter().map(|message| (message.sequence, message)).collect()
}
