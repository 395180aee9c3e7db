//! Reads cold messages (those that are not in a memtable) from the state database and the blob files. All
//! reads block.
//!
//! A reader sees only what checkpoints have stored and ignores delivery states, so it may return messages
//! that have already been acked or otherwise removed. A message's content never changes.

use std::ops::Range;
use std::sync::Arc;

use bbq_types::{
    Content, ExpiryKey, IdRecord, PageEntry, PageId, QueueId, Sequence, StoredMessage, SubQueueId,
};
use bytes::Bytes;
use sled::IVec;
use tokio::sync::oneshot;

use super::shared::SharedStateDb;
use super::{StateDb, chunk_info, corrupt, pages};
use crate::encoding::Malformed;
use crate::encoding::chunk::{self, ContentLocation, DecodedChunk, Slot};
use crate::encoding::rows::{ChunkKey, PageKey};
use crate::error::{ReadError, catch_panic};
use crate::ids::expiry;
use crate::ids::lookup::{IdQuery, OutcomePage, OutcomeSearch};
use crate::ids::sets::{IdSet, IdUsage, IdUsages};

/// Reads messages that are not in a memtable. Cheap to clone. Keeps the data directory locked while it
/// exists. Damage that a read finds is also sent to the store's owner as a `StoreEvent::Damaged`.
#[derive(Clone, Debug)]
pub struct Reader {
    shared: Arc<SharedStateDb>,
}

/// Holds the state database for the duration of one read.
struct ReadTransaction {
    state: Arc<StateDb>,
}

/// Requested sequences, and the row of the only chunk that can hold them.
struct ChunkGroup<'a> {
    chunk: Option<(ChunkKey, IVec)>,
    sequences: &'a [Sequence],
}

impl Reader {
    pub(crate) fn new(shared: Arc<SharedStateDb>) -> Self {
        Self { shared }
    }

    fn read<T>(&self, read: impl FnOnce(&ReadTransaction) -> Result<T, ReadError>) -> Result<T, ReadError> {
        let transaction = ReadTransaction { state: self.shared.get()? };
        catch_panic(|| read(&transaction)).inspect_err(|error| self.shared.damage.report(error))
    }

    /// Runs `call` on a blocking thread. It runs even if the returned future is dropped.
    pub fn spawn_blocking<T: Send + 'static>(
        self,
        call: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, String>> + Send {
        let (result_sender, result_receiver) = oneshot::channel();
        let threads = Arc::clone(&self.shared.threads);
        // The caller may have dropped the future.
        let handle = threads.spawn_blocking(Box::new(move || _ = result_sender.send(call(&self))));
        async move {
            handle.await?;
            result_receiver.await.map_err(|_| "the blocking read ended without a result".to_owned())
        }
    }

    /// Waits until a read that has failed with [`ReadError::bad_value`] `key` is worth repeating.
    pub async fn until_repaired(&self, key: &[u8]) {
        self.shared.damage.until_repaired(key).await;
    }

    /// Reads a sub-queue's messages in `from..until`, up to `messages_max` messages and `bytes_max` bytes of
    /// content. The first message is returned whatever its size. `until` must not exceed
    /// [`Store::cold_end`](crate::Store::cold_end).
    ///
    /// # Errors
    /// Fails if the data is unreadable or corrupt.
    pub fn scan(
        &self,
        sub_queue: impl Into<SubQueueId>,
        (from, until): (Sequence, Sequence),
        messages_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<StoredMessage>, ReadError> {
        let sub_queue = sub_queue.into();
        self.read(|transaction| transaction.scan(sub_queue, (from, until), messages_max, bytes_max))
    }

    /// Like [`Reader::scan`], but returns only each message's sequence and size.
    ///
    /// # Errors
    /// Fails if the data is unreadable or corrupt.
    pub fn scan_sizes(
        &self,
        sub_queue: impl Into<SubQueueId>,
        (from, until): (Sequence, Sequence),
        messages_max: usize,
    ) -> Result<Vec<(Sequence, u32)>, ReadError> {
        let sub_queue = sub_queue.into();
        self.read(|transaction| transaction.scan_sizes(sub_queue, (from, until), messages_max))
    }

    /// Reads the messages with the given sequences, with `None` for each that is not stored. Fastest if
    /// `sequences` ascends.
    ///
    /// # Errors
    /// Fails if the data is unreadable or corrupt.
    pub fn get_many(
        &self,
        sub_queue: impl Into<SubQueueId>,
        sequences: &[Sequence],
    ) -> Result<Vec<Option<StoredMessage>>, ReadError> {
        let sub_queue = sub_queue.into();
        self.read(|transaction| transaction.get_many(sub_queue, sequences))
    }

    /// Reads the records that the given ids refer to, for [`IdLookups::extend`](crate::IdLookups::extend).
    /// Fastest if `queries` ascends.
    ///
    /// # Errors
    /// Fails if the index is unreadable or corrupt.
    pub fn find_ids(&self, queries: Vec<IdQuery>) -> Result<Vec<(IdQuery, Option<IdRecord>)>, ReadError> {
        self.read(|ReadTransaction { state }| {
            queries.into_iter().map(|query| Ok((query, query.read(state, &self.shared.damage)?))).collect()
        })
    }

    /// Completes the result of [`Store::search_outcomes`](crate::Store::search_outcomes).
    ///
    /// # Errors
    /// Fails if the index is unreadable or corrupt.
    pub fn outcomes(&self, search: OutcomeSearch) -> Result<OutcomePage, ReadError> {
        self.read(|ReadTransaction { state }| search.read(state, &self.shared.damage))
    }

    /// A set's `usage` without the outcomes from before `since`, which have expired or been evicted but may not have been
    /// removed yet. `None` if a checkpoint has removed some since `usage` was taken.
    ///
    /// # Errors
    /// Fails if the index is unreadable or corrupt.
    pub fn usage_since(
        &self,
        set: IdSet,
        usage: IdUsage,
        since: ExpiryKey,
    ) -> Result<Option<IdUsage>, ReadError> {
        self.read(|ReadTransaction { state }| expiry::usage_since(state, set, usage, since))
    }

    /// The first key such that the outcomes before it, in the sets of `usages`, count at least `bytes`. An
    /// earlier key if those are very many. `None` if a checkpoint has removed some since `usages` were taken.
    ///
    /// # Errors
    /// Fails if the index is unreadable or corrupt.
    pub fn eviction_cutoff(&self, usages: &IdUsages, bytes: u64) -> Result<Option<ExpiryKey>, ReadError> {
        self.read(|ReadTransaction { state }| expiry::eviction_cutoff(state, usages, bytes))
    }

    /// Starts to fetch a page from the disk, so that the disk can work on several before they are read.
    pub fn prefetch_page(&self, queue: QueueId, id: PageId) {
        let key = PageKey { queue, id }.encode();
        // The read that follows reports any error.
        _ = self.read(|ReadTransaction { state }| {
            if let Some(row) = state.pages.get(key)? {
                state.blobs.prefetch(&key, &row);
            }
            Ok(())
        });
    }

    /// Reads all entries of a page that [`Store::hot_page`](crate::Store::hot_page) did not have, live or
    /// not. Returns `None` if the page has been deleted meanwhile, but may also still return its entries.
    ///
    /// # Errors
    /// Fails if the page is unreadable or corrupt, or is missing although it has a record.
    pub fn read_page(&self, queue: QueueId, id: PageId) -> Result<Option<Arc<[PageEntry]>>, ReadError> {
        let key = PageKey { queue, id };
        self.read(|ReadTransaction { state }| {
            // A record is written after its page and deleted before it.
            let has_record = || state.page_records.contains_key(key.encode());
            let had_record = has_record()?;
            match state.page(key)? {
                None if had_record && has_record()? => Err(pages::damaged(key, Malformed("it is missing"))),
                entries => Ok(entries.map(Arc::from)),
            }
        })
    }

    /// Reads the messages at `indexes` among the `entries` that [`Self::read_page`] returned, as far as a
    /// checkpoint has copied them beside the page. [`Self::get_many`] finds the others, at a higher cost.
    ///
    /// # Errors
    /// Fails if the copies are unreadable or corrupt.
    pub fn read_page_bodies(
        &self,
        (queue, id): (QueueId, PageId),
        entries: &[PageEntry],
        indexes: Range<u16>,
    ) -> Result<Vec<StoredMessage>, ReadError> {
        self.read(|ReadTransaction { state }| state.page_bodies(PageKey { queue, id }, entries, indexes))
    }
}

impl ReadTransaction {
    fn scan(
        &self,
        sub_queue: SubQueueId,
        (from, until): (Sequence, Sequence),
        messages_max: usize,
        bytes_max: usize,
    ) -> Result<Vec<StoredMessage>, ReadError> {
        let mut results = Vec::new();
        let mut bytes = 0;
        let mut next = from;
        while let Some((key, value)) = self.first_chunk_in_range(sub_queue, next, until)? {
            let decoded = decode(key, &value)?;
            let slots = &decoded.slots;
            let begin = slots.partition_point(|slot| slot.sequence < next);
            let selected = slots.iter().skip(begin).take_while(|slot| slot.sequence < until);
            let selected = selected.take(messages_max - results.len()).take_while(|slot| {
                let size = slot.content_length();
                let fits = (bytes == 0 && results.is_empty()) || bytes + size <= bytes_max;
                bytes += size;
                fits
            });
            let end = begin + selected.count();
            let Some(messages) = self.copy_messages(key, decoded.data(&value), &slots[begin..end])? else {
                break;
            };
            results.extend(messages);
            if end < slots.len() || results.len() >= messages_max {
                break;
            }
            next = slots.last().map_or(next, |slot| slot.sequence).next();
        }
        Ok(results)
    }

    fn scan_sizes(
        &self,
        sub_queue: SubQueueId,
        (from, until): (Sequence, Sequence),
        messages_max: usize,
    ) -> Result<Vec<(Sequence, u32)>, ReadError> {
        let mut results = Vec::new();
        let mut next = from;
        while results.len() < messages_max
            && let Some((key, value)) = self.first_chunk_in_range(sub_queue, next, until)?
        {
            let slots = decode(key, &value)?.slots;
            let wanted = slots.iter().filter(|slot| (next..until).contains(&slot.sequence));
            let size = |slot: &Slot| u32::try_from(slot.content_length()).unwrap_or(u32::MAX);
            let remaining = messages_max - results.len();
            results.extend(wanted.take(remaining).map(|slot| (slot.sequence, size(slot))));
            next = slots.last().map_or(next, |slot| slot.sequence).next();
        }
        Ok(results)
    }

    /// The chunk that holds the first message in `from..until`.
    fn first_chunk_in_range(
        &self,
        sub_queue: SubQueueId,
        from: Sequence,
        until: Sequence,
    ) -> Result<Option<(ChunkKey, IVec)>, ReadError> {
        if from >= until {
            return Ok(None);
        }
        if let Some((key, row)) = self.state.chunk_at_or_before(sub_queue, from)?
            && chunk_info(key, &row)?.last >= from
            && let Some(chunk) = self.load_chunk((key, row))?
        {
            return Ok(Some(chunk));
        }
        let mut rows = self.state.chunks_between(sub_queue, from, until);
        rows.find_map(|row| row.and_then(|row| self.load_chunk(row)).transpose()).transpose()
    }

    /// Resolves a row to its chunk. Returns `None` if the chunk was removed concurrently.
    fn load_chunk(&self, (key, row): (ChunkKey, IVec)) -> Result<Option<(ChunkKey, IVec)>, ReadError> {
        Ok(self.state.resolve_value(&key.encode(), row)?.map(|value| (key, value)))
    }

    fn get_many(
        &self,
        sub_queue: SubQueueId,
        sequences: &[Sequence],
    ) -> Result<Vec<Option<StoredMessage>>, ReadError> {
        let groups = self.group_by_chunk(sub_queue, sequences)?;
        // Delayed messages and retries are scattered. Let the disk work on all their chunks at once.
        for (key, row) in groups.iter().skip(1).filter_map(|group| group.chunk.as_ref()) {
            self.state.blobs.prefetch(&key.encode(), row);
        }
        let mut results = Vec::with_capacity(sequences.len());
        for ChunkGroup { chunk, sequences } in groups {
            let Some((key, value)) = chunk.map_or(Ok(None), |row| self.load_chunk(row))? else {
                results.extend(sequences.iter().map(|_| None));
                continue;
            };
            let decoded = decode(key, &value)?;
            for sequence in sequences {
                let slot = decoded.slot(*sequence).map_or(&[][..], std::slice::from_ref);
                let messages = self.copy_messages(key, decoded.data(&value), slot)?;
                results.push(messages.and_then(|mut messages| messages.pop()));
            }
        }
        Ok(results)
    }

    /// Splits `sequences` wherever the chunk changes.
    fn group_by_chunk<'a>(
        &self,
        sub_queue: SubQueueId,
        mut sequences: &'a [Sequence],
    ) -> Result<Vec<ChunkGroup<'a>>, ReadError> {
        let mut groups = Vec::new();
        while let Some(&first) = sequences.first() {
            let chunk = self.state.chunk_at_or_before(sub_queue, first)?;
            let info = chunk.as_ref().map(|(key, row)| chunk_info(*key, row)).transpose()?;
            let in_chunk =
                |sequence: &&Sequence| info.is_some_and(|info| info.sequences().contains(*sequence));
            let (group, rest) = sequences.split_at(sequences.iter().take_while(in_chunk).count().max(1));
            groups.push(ChunkGroup { chunk, sequences: group });
            sequences = rest;
        }
        Ok(groups)
    }

    /// Copies the messages of consecutive slots into one allocation. Returns `None` if the chunk was removed
    /// concurrently.
    fn copy_messages(
        &self,
        key: ChunkKey,
        data: &[u8],
        slots: &[Slot],
    ) -> Result<Option<Vec<StoredMessage>>, ReadError> {
        let mut ranges = slots.iter().filter_map(|slot| match &slot.location {
            ContentLocation::Inline(range) => Some(range),
            ContentLocation::Parts { .. } => None,
        });
        let (begin, first_end) = ranges.next().map_or((0, 0), |range| (range.start, range.end));
        let end = ranges.next_back().map_or(first_end, |range| range.end);
        let buffer = Bytes::copy_from_slice(&data[begin..end]);
        let mut messages = Vec::with_capacity(slots.len());
        for slot in slots {
            let content = match &slot.location {
                ContentLocation::Inline(range) => buffer.slice(range.start - begin..range.end - begin),
                ContentLocation::Parts { length, checksum, count } => {
                    match self.read_large_message(key, *length, *checksum, *count)? {
                        Some(content) => content,
                        None => return Ok(None),
                    }
                }
            };
            let Slot { sequence, published_at, .. } = *slot;
            messages.push(StoredMessage { sequence, published_at, content: Content(content) });
        }
        Ok(Some(messages))
    }

    fn read_large_message(
        &self,
        key: ChunkKey,
        length: u64,
        checksum: u64,
        count: u16,
    ) -> Result<Option<Bytes>, ReadError> {
        // Only one part at a time is in memory beside the message.
        let mut unread = None;
        let parts = (0..count).map_while(|part| match self.state.part(key, part) {
            Ok(Some(value)) => Some(value),
            missing_or_failed => {
                unread = Some(missing_or_failed);
                None
            }
        });
        let joined = chunk::join_parts(parts, length, checksum, key.first);
        match unread.transpose()? {
            None => joined.map(Some).map_err(|malformed| corrupt("parts", key, malformed)),
            // Parts are never removed before their chunk, so this is corruption.
            Some(_) if self.state.chunks.contains_key(key.encode())? => {
                Err(corrupt("parts", key, Malformed("a part is missing")))
            }
            Some(_) => Ok(None),
        }
    }
}

fn decode(key: ChunkKey, value: &[u8]) -> Result<DecodedChunk, ReadError> {
    chunk::decode(value, key.first).map_err(|malformed| corrupt("chunks", key, malformed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_is_send_sync_and_clone() {
        fn assert_send_sync_clone<T: Send + Sync + Clone>() {}
        assert_send_sync_clone::<Reader>();
    }
}
