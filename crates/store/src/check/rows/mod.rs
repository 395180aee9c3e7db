//! Verifies the state database: every row decodes, checksums match, and the trees are consistent with each
//! other.
//!
//! Rows that an interrupted checkpoint left behind are reported as leftovers, not as damage.

mod checker;
mod pages;

use std::collections::BTreeMap;
use std::path::Path;

use bbq_types::{
    DeliveryState, DeliveryStatus, QueueRecord, Sequence, SubQueue, SubQueueId, SubQueueRecord, TopicName,
};
use bytes::Bytes;

use self::checker::{RowChecker, chunk_location, hex};
use super::report::{ADVICE_BAD_VALUE, CheckProgress, Report, advice_unless_files_are_cut};
use crate::blobs::format::Pointer;
use crate::encoding::chunk::{self, ContentLocation, Slot};
use crate::encoding::record::{self, DeliveryStates};
use crate::encoding::rows::{self, ChunkKey};
use crate::encoding::{opaque_row, producer, to_u64, topic};
use crate::error::ReadError;
use crate::ids::tables;
use crate::state::sweep::load_sweeps;
use crate::state::{StateDb, checksums};

/// Checks all trees. Stops at the first sled error, because the rows after it are unreachable.
pub(super) fn check(
    state: &StateDb,
    file: &Path,
    report: &mut Report,
    progress: &mut CheckProgress<'_>,
) -> Result<(), ReadError> {
    let queues = BTreeMap::new();
    let bad_value_advice = advice_unless_files_are_cut(state, ADVICE_BAD_VALUE);
    let mut checker = RowChecker {
        state,
        file,
        report,
        progress,
        bad_value_advice,
        queues,
        sweeps: Vec::new(),
        paged: BTreeMap::new(),
    };
    checker.check_metadata()?;
    checker.check_chunks()?;
    checker.check_records()?;
    checker.check_leases()?;
    checker.check_parts()?;
    checker.check_pages()?;
    checker.check_sled_blobs();
    Ok(())
}

/// Running totals of one sub-queue's untracked messages, which are those without a delivery state.
struct SubQueueTally {
    sub_queue: SubQueueId,
    /// The sequence after the previous chunk.
    end: Sequence,
    messages: u64,
    bytes: u64,
}

impl RowChecker<'_, '_> {
    /// Checks the trees that hold no messages.
    fn check_metadata(&mut self) -> Result<(), ReadError> {
        (self.report.applied, _) = self.state.applied()?;
        let records = self.decode_tree(&self.state.queues, "queues", rows::decode_queue)?;
        self.report.queues = to_u64(records.len());
        let next_queue = self.state.applied()?.1.next_queue;
        for record in records {
            if record.id >= next_queue {
                self.add_damage(format!("queue {}", record.name), "the queue's id was never allocated");
            }
            if self.queues.values().any(|other| other.name == record.name) {
                self.add_damage(format!("queue {}", record.name), "duplicate queue name");
            }
            self.queues.insert(record.id, record);
        }
        self.sweeps = load_sweeps(self.state)?;
        let queues: Vec<_> = self.queues.values().cloned().collect();
        let verified = checksums::verify(self.state, &queues).and_then(|()| tables::verify(self.state));
        if let Err(error) = verified {
            self.add_damage("the checkpoint".to_owned(), error.to_string());
        }
        let topics = self.decode_tree(&self.state.topics, "topics", topic::decode_topic)?;
        let topics: Vec<TopicName> = topics.into_iter().map(|(name, _)| name).collect();
        for ((name, binding_id), binding) in
            self.decode_tree(&self.state.bindings, "bindings", topic::decode_binding)?
        {
            let location = format!("binding {binding_id} of topic {name}");
            if topics.binary_search(&name).is_err() {
                self.add_damage(location, "the binding's topic does not exist");
            } else if !self.queues.contains_key(&binding.queue) {
                self.add_damage(location, format!("the binding's queue {} does not exist", binding.queue.0));
            }
        }
        let producers = self.decode_tree(&self.state.producers, "producers", producer::decode_page)?;
        self.ok_or_report(|| "tree producers".to_owned(), producer::join_pages(producers));
        self.decode_tree(&self.state.opaque_rows, "opaque_rows", opaque_row::decode)?;

        Ok(())
    }

    /// Checks each chunk against its delivery record, and each sub-queue against its totals.
    fn check_chunks(&mut self) -> Result<(), ReadError> {
        let mut tallies: BTreeMap<SubQueueId, (u64, u64)> = BTreeMap::new();
        let mut tally: Option<SubQueueTally> = None;
        let mut orphans = 0;
        let mut dead_chunks = 0;
        for row in &self.state.chunks {
            let (key, value) = self.count_row(row)?;
            let Some(key) =
                self.ok_or_report(|| format!("tree chunks, key {}", hex(&key)), ChunkKey::decode(&key))
            else {
                continue;
            };
            let Some(queue) = self.queues.get(&key.sub_queue.queue).cloned() else {
                // The queue was deleted and awaits its sweep, or the checkpoint that created it never
                // committed.
                orphans +=
                    u64::from(!self.sweeps.iter().any(|sweep| sweep.covers_whole_queue(key.sub_queue.queue)));
                continue;
            };
            if key.first >= queue.end_of(key.sub_queue.sub_queue) {
                // Chunks are written ahead of their checkpoint's commit, and this commit never happened.
                orphans += 1;
                continue;
            }
            self.report.chunks += 1;
            let location = || chunk_location(&queue, key);
            let Some(value) = self.resolve_value(&key.encode(), value, location)? else { continue };
            let Some(decoded) = self.ok_or_report(location, chunk::decode(&value, key.first)) else {
                continue;
            };
            if tally.as_ref().is_none_or(|tally| tally.sub_queue != key.sub_queue) {
                // Keys sort by sub-queue, so the previous sub-queue is complete.
                finish_tally(tally.take(), &mut tallies);
                tally =
                    Some(SubQueueTally { sub_queue: key.sub_queue, end: Sequence(0), messages: 0, bytes: 0 });
            }
            let Some(tally) = &mut tally else { continue };
            if key.first < tally.end {
                self.add_damage(location(), "the chunk overlaps the previous chunk");
            }
            tally.end = decoded.slots.last().map_or(key.first, |slot| slot.sequence).next();
            // Payload chunks hold results and error texts, which have no delivery records.
            if key.sub_queue.sub_queue != SubQueue::PAYLOADS
                && !self.check_chunk(&queue, key, &decoded.slots, tally)?
            {
                dead_chunks += 1;
            }
        }
        finish_tally(tally, &mut tallies);
        self.check_sub_queues(&tallies);
        self.add_leftover(orphans, "chunks left by an interrupted checkpoint");
        self.add_leftover(dead_chunks, "chunks without live messages, waiting for removal");
        Ok(())
    }

    /// Checks a chunk against its delivery record and its parts. Returns whether the chunk is still needed.
    fn check_chunk(
        &mut self,
        queue: &QueueRecord,
        key: ChunkKey,
        slots: &[Slot],
        tally: &mut SubQueueTally,
    ) -> Result<bool, ReadError> {
        // `check_records` reports undecodable records.
        let states =
            self.state.delivery_record(key).map_or_else(|_| DeliveryStates::new(), |(states, _)| states);
        let cursor = queue.sub_queues.get(key.sub_queue.sub_queue.priority()).cursor;
        for (sequence, delivery_state) in &states {
            match slots.binary_search_by_key(sequence, |slot| slot.sequence) {
                Err(_) => self.add_damage(
                    chunk_location(queue, key),
                    format!("message {sequence} is in the delivery record but not in the chunk"),
                ),
                Ok(index) if to_u64(slots[index].content_length()) != u64::from(delivery_state.size) => {
                    let problem = format!(
                        "message {sequence} has {} bytes, but its delivery record says {}",
                        slots[index].content_length(),
                        delivery_state.size
                    );
                    self.add_damage(chunk_location(queue, key), problem);
                }
                Ok(_) => {}
            }
        }
        // A delayed sub-queue has no cursor: each of its live messages is tracked or paged.
        let is_untracked = |slot: &&Slot| !key.sub_queue.sub_queue.is_delayed() && slot.sequence >= cursor;
        let is_deleted = |delivery_state: &&DeliveryState| delivery_state.status == DeliveryStatus::Deleted;
        let tombstones = to_u64(states.values().filter(is_deleted).count());
        let mut needed_messages = to_u64(states.len()) - tombstones;
        needed_messages += self.tally_paged_messages(queue, key, slots, &states);
        for slot in slots.iter().filter(is_untracked) {
            needed_messages += 1;
            tally.messages += 1;
            tally.bytes += to_u64(slot.content_length());
        }
        // A deleted message is stored until the cursor passes it, but is not live.
        self.report.messages += needed_messages.saturating_sub(tombstones);
        for slot in slots {
            if let ContentLocation::Parts { length, checksum, count } = &slot.location {
                // The body was too large for a chunk, and is split across rows of `parts`.
                self.check_large_message(queue, key, (*length, *checksum, *count))?;
            }
        }
        Ok(needed_messages > 0)
    }

    /// Verifies that the parts of a large message are all present and match its checksum.
    fn check_large_message(
        &mut self,
        queue: &QueueRecord,
        key: ChunkKey,
        (length, checksum, count): (u64, u64, u16),
    ) -> Result<(), ReadError> {
        let mut parts = Vec::new();
        for part in 0..count {
            match self.state.parts.get(key.part(part))? {
                Some(row) => match self.resolve_value(&key.part(part), row, || chunk_location(queue, key))? {
                    Some(value) => parts.push(Bytes::from_owner(value)),
                    None => return Ok(()),
                },
                None => {
                    self.add_damage(chunk_location(queue, key), format!("part {part} of {count} is missing"));
                    return Ok(());
                }
            }
        }
        self.ok_or_report(
            || chunk_location(queue, key),
            chunk::join_parts(&parts, length, checksum, key.first),
        );
        Ok(())
    }

    /// Compares the totals found in each sub-queue with those in its `queues` row.
    fn check_sub_queues(&mut self, tallies: &BTreeMap<SubQueueId, (u64, u64)>) {
        for queue in self.queues.clone().into_values() {
            for (priority, SubQueueRecord { messages, bytes, .. }) in queue.sub_queues.descending() {
                let sub_queue = SubQueueId::new(queue.id, SubQueue::of(priority));
                let actual = tallies.get(&sub_queue).copied().unwrap_or_default();
                if actual != (messages, bytes) {
                    let location = format!("queue {}, priority {}", queue.name, priority.number());
                    let problem = format!(
                        "expected {messages} unleased messages ({bytes} bytes), found {} ({} bytes)",
                        actual.0, actual.1
                    );
                    self.add_damage(location, problem);
                }
            }
        }
    }

    fn check_records(&mut self) -> Result<(), ReadError> {
        for row in &self.state.records {
            let (key_bytes, value) = self.count_row(row)?;
            let location = || format!("tree records, key {}", hex(&key_bytes));
            let Some(key) = self.ok_or_report(location, ChunkKey::decode(&key_bytes)) else { continue };
            let Some(queue) = self.queues.get(&key.sub_queue.queue).cloned() else { continue };
            let location = || format!("delivery record of the {}", chunk_location(&queue, key));
            let Some(pieces) =
                self.ok_or_report(location, record::decode(&value, key, &mut DeliveryStates::new()))
            else {
                continue;
            };
            if !self.state.chunks.contains_key(key.encode())? {
                self.add_damage(location(), "the record's chunk does not exist");
            }
            for piece in 1..pieces {
                if key_bytes.len() == 13 && !self.state.records.contains_key(key.part(piece))? {
                    self.add_damage(location(), format!("piece {piece} of {pieces} is missing"));
                }
            }
        }
        Ok(())
    }

    fn check_leases(&mut self) -> Result<(), ReadError> {
        for row in &self.state.acquired {
            let (key, value) = self.count_row(row)?;
            let decoded = ChunkKey::decode(&key)
                .and_then(|key| record::decode(&value, key, &mut DeliveryStates::new()));
            self.ok_or_report(|| format!("tree acquired, key {}", hex(&key)), decoded);
        }
        Ok(())
    }

    fn check_parts(&mut self) -> Result<(), ReadError> {
        let mut orphans = 0;
        for row in &self.state.parts {
            let (key_bytes, value) = self.count_row(row)?;
            let location = || format!("tree parts, key {}", hex(&key_bytes));
            let Some(key) = self.ok_or_report(location, ChunkKey::decode(&key_bytes)) else { continue };
            // Values in blob files were verified along with their chunks.
            if Pointer::decode(&key_bytes, &value).is_none() {
                self.ok_or_report(location, chunk::verify_checksum(&value, key.first));
            }
            let has_pending_sweep =
                self.sweeps.iter().any(|sweep| sweep.covers_whole_queue(key.sub_queue.queue));
            orphans += u64::from(!has_pending_sweep && !self.state.chunks.contains_key(key.encode())?);
        }
        self.add_leftover(orphans, "message parts left by an interrupted checkpoint");
        Ok(())
    }

    /// Reports any files in sled's own `blobs/` directory. sled does not fsync them, so the store keeps its
    /// values small enough that sled never creates one.
    fn check_sled_blobs(&mut self) {
        let blobs = self.file.with_file_name("blobs");
        let count = std::fs::read_dir(&blobs).map_or(0, Iterator::count);
        if count > 0 {
            let problem = format!("the directory contains {count} files, which sled does not fsync");
            self.report.add_leftover(
                &blobs,
                "the directory".to_owned(),
                problem,
                "this is a bug in bbq; please report it",
            );
        }
    }
}

fn finish_tally(tally: Option<SubQueueTally>, tallies: &mut BTreeMap<SubQueueId, (u64, u64)>) {
    tallies
        .extend(tally.map(|SubQueueTally { sub_queue, messages, bytes, .. }| (sub_queue, (messages, bytes))));
}
