//! Verifying the state files: every row decodes, checksums match, and rows agree with one another.

use std::collections::BTreeMap;
use std::path::Path;

use bbq_types::{
    DeliveryState, DeliveryStatus, QueueId, QueueRecord, Sequence, SubQueue, SubQueueId, SubQueueRecord,
    TopicName,
};
use bytes::Bytes;
use sled::IVec;

use super::{CheckProgress, NOTHING, Report};
use crate::bodies::Pointer;
use crate::chunk::{self, ContentPlace, Slot};
use crate::codec::{Malformed, length};
use crate::keys::ChunkKey;
use crate::record::{self, Tracks};
use crate::rows::Tree;
use crate::state::State;
use crate::sweep::{Sweep, sweeps};
use crate::{ReadError, meta, producer, remembered, sums, topic, transaction};

/// Goes through all trees. What sled can't read ends it: what comes after can't be reached.
pub(super) fn check(
    state: &State,
    file: &Path,
    report: &mut Report,
    progress: &mut CheckProgress<'_>,
) -> Result<(), ReadError> {
    let queues = BTreeMap::new();
    let mut rows = RowCheck { state, file, report, progress, queues, sweeps: Vec::new() };
    rows.small()?;
    rows.messages()?;
    rows.records()?;
    rows.parts()?;
    rows.blobs();
    Ok(())
}

struct RowCheck<'a, 'b> {
    state: &'a State,
    file: &'a Path,
    report: &'a mut Report,
    progress: &'a mut CheckProgress<'b>,
    queues: BTreeMap<QueueId, QueueRecord>,
    sweeps: Vec<Sweep>,
}

/// The totals over the chunks of a lane.
struct LaneTally {
    sub_queue: SubQueueId,
    /// Where the last chunk ended.
    end: Sequence,
    messages: u64,
    bytes: u64,
}

impl RowCheck<'_, '_> {
    fn damaged(&mut self, place: String, what: impl Into<String>) {
        self.report.damaged(self.file, place, what);
    }

    /// A row that can't be decoded is damage.
    fn sound<T>(&mut self, place: impl FnOnce() -> String, decoded: Result<T, Malformed>) -> Option<T> {
        decoded.map_err(|malformed| self.damaged(place(), malformed.0)).ok()
    }

    fn next(&mut self, row: sled::Result<(IVec, IVec)>) -> Result<(IVec, IVec), ReadError> {
        let (key, value) = row?;
        self.progress.add(length(key.len() + value.len()));
        Ok((key, value))
    }

    /// The value of a row of `chunks` or `parts`, unless its body file is damaged.
    fn value(
        &mut self,
        key: &[u8],
        row: IVec,
        place: impl Fn() -> String,
    ) -> Result<Option<IVec>, ReadError> {
        self.progress.add(Pointer::decode(key, &row).map_or(0, |pointer| pointer.bytes.into()));
        match self.state.value(key, row) {
            Err(ReadError::BlobFile { file, offset, reason }) => {
                self.report.damaged(&file, format!("byte {offset}, {}", place()), reason);
                Ok(None)
            }
            read => read,
        }
    }

    /// All rows that do not hold messages.
    fn small(&mut self) -> Result<(), ReadError> {
        (self.report.applied, _) = self.state.applied()?;
        let records = self.decoded(&self.state.queues, "queues", meta::decode_queue)?;
        self.report.queues = length(records.len());
        let next_queue = self.state.applied()?.1.next_queue;
        for record in records {
            if record.id >= next_queue {
                self.damaged(format!("queue {}", record.name), "its id was never given to a queue");
            }
            if self.queues.values().any(|other| other.name == record.name) {
                self.damaged(format!("queue {}", record.name), "there are two of that name");
            }
            self.queues.insert(record.id, record);
        }
        self.sweeps = sweeps(self.state)?;
        let queues: Vec<_> = self.queues.values().cloned().collect();
        let verified = remembered::load(self.state, &queues)
            .and_then(|remembered| sums::verify(self.state, &queues, &remembered.sums));
        if let Err(error) = verified {
            self.damaged("the checkpoint".to_owned(), error.to_string());
        }
        let topics = self.decoded(&self.state.topics, "topics", topic::decode_topic)?;
        let topics: Vec<TopicName> = topics.into_iter().map(|(name, _)| name).collect();
        for ((name, number), binding) in
            self.decoded(&self.state.bindings, "bindings", topic::decode_binding)?
        {
            let place = format!("binding {number} of topic {name}");
            if topics.binary_search(&name).is_err() {
                self.damaged(place, "there is no such topic");
            } else if !self.queues.contains_key(&binding.queue) {
                self.damaged(place, format!("there is no queue {}", binding.queue.0));
            }
        }
        self.decoded(&self.state.transactions, "transactions", transaction::decode)?;
        let producers = self.decoded(&self.state.producers, "producers", producer::page)?;
        self.sound(|| "tree producers".to_owned(), producer::join(producers));
        self.decoded(&self.state.ids, "ids", remembered::decode)?;
        Ok(())
    }

    fn decoded<T>(
        &mut self,
        tree: &Tree,
        name: &str,
        decode: impl Fn(&[u8], &[u8]) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, ReadError> {
        let mut found = Vec::new();
        for row in tree {
            let (key, value) = self.next(row)?;
            let place = || format!("tree {name}, key {}", hex(&key));
            found.extend(self.sound(place, decode(&key, &value)));
        }
        Ok(found)
    }

    /// Chunks, one after the other, each with its record.
    fn messages(&mut self) -> Result<(), ReadError> {
        let mut tallies: BTreeMap<SubQueueId, (u64, u64)> = BTreeMap::new();
        let mut tally: Option<LaneTally> = None;
        let (mut unnamed, mut dead) = (0, 0);
        for row in &self.state.chunks {
            let (key, value) = self.next(row)?;
            let Some(key) = self.sound(|| format!("tree chunks, key {}", hex(&key)), ChunkKey::decode(&key))
            else {
                continue;
            };
            let Some(queue) = self.queues.get(&key.sub_queue.queue).cloned() else {
                unnamed += u64::from(!self.sweeps.iter().any(|sweep| sweep.is_all_of(key.sub_queue.queue)));
                continue;
            };
            if key.first >= queue.next_sequence {
                unnamed += 1;
                continue;
            }
            self.report.chunks += 1;
            let place = || place(&queue, key);
            let Some(value) = self.value(&key.encode(), value, place)? else { continue };
            let Some(decoded) = self.sound(place, chunk::decode(&value, key.first)) else { continue };
            if tally.as_ref().is_none_or(|tally| tally.sub_queue != key.sub_queue) {
                close(tally.take(), &mut tallies);
                tally = Some(LaneTally { sub_queue: key.sub_queue, end: Sequence(0), messages: 0, bytes: 0 });
            }
            let Some(tally) = &mut tally else { continue };
            if key.first < tally.end {
                self.damaged(place(), "it begins before the chunk before it ends");
            }
            tally.end = decoded.slots.last().map_or(key.first, |slot| slot.sequence).next();
            if !self.chunk(&queue, key, &decoded.slots, tally)? {
                dead += 1;
            }
        }
        close(tally, &mut tallies);
        self.sub_queues(&tallies);
        self.left(unnamed, "chunks were written for a checkpoint that was never finished");
        self.left(dead, "chunks hold no message that is alive, and will be removed");
        Ok(())
    }

    /// Compares a chunk with its record and its parts; whether a message in it is alive.
    fn chunk(
        &mut self,
        queue: &QueueRecord,
        key: ChunkKey,
        slots: &[Slot],
        tally: &mut LaneTally,
    ) -> Result<bool, ReadError> {
        // A record that can't be read is reported when the records are gone through.
        let tracks = self.state.record(key).map_or_else(|_| Tracks::new(), |(tracks, _)| tracks);
        let cursor = queue.sub_queues.get(key.sub_queue.sub_queue.priority()).cursor;
        for (sequence, delivery_state) in &tracks {
            match slots.binary_search_by_key(sequence, |slot| slot.sequence) {
                Err(_) => self.damaged(
                    place(queue, key),
                    format!("its record names message {sequence}, which is not in it"),
                ),
                Ok(at) if size(&slots[at]) != u64::from(delivery_state.size) => {
                    let what = format!(
                        "message {sequence} has {} bytes, its record says {}",
                        size(&slots[at]),
                        delivery_state.size
                    );
                    self.damaged(place(queue, key), what);
                }
                Ok(_) => {}
            }
        }
        let untracked = |slot: &&Slot| !key.sub_queue.sub_queue.is_delayed() && slot.sequence >= cursor;
        let is_deleted = |delivery_state: &&DeliveryState| delivery_state.status == DeliveryStatus::Deleted;
        let deleted = length(tracks.values().filter(is_deleted).count());
        let mut needed = length(tracks.len()) - deleted;
        for slot in slots.iter().filter(untracked) {
            needed += 1;
            tally.messages += 1;
            tally.bytes += size(slot);
        }
        // A deleted message is still needed until its queue has passed it.
        self.report.messages += needed.saturating_sub(deleted);
        for slot in slots {
            if let ContentPlace::Parts { length, checksum, count } = &slot.place {
                self.large(queue, key, (*length, *checksum, *count))?;
            }
        }
        Ok(needed > 0)
    }

    /// A message in parts must be whole.
    fn large(
        &mut self,
        queue: &QueueRecord,
        key: ChunkKey,
        (length, checksum, count): (u64, u64, u16),
    ) -> Result<(), ReadError> {
        let mut parts = Vec::new();
        for part in 0..count {
            match self.state.parts.get(key.part(part))? {
                Some(row) => match self.value(&key.part(part), row, || place(queue, key))? {
                    Some(value) => parts.push(Bytes::from_owner(value)),
                    None => return Ok(()),
                },
                None => {
                    self.damaged(place(queue, key), format!("part {part} of {count} is missing"));
                    return Ok(());
                }
            }
        }
        self.sound(|| place(queue, key), chunk::join(&parts, length, checksum, key.first));
        Ok(())
    }

    /// Each lane must hold what its queue's row says.
    fn sub_queues(&mut self, tallies: &BTreeMap<SubQueueId, (u64, u64)>) {
        for queue in self.queues.clone().into_values() {
            for (priority, SubQueueRecord { messages, bytes, .. }) in queue.sub_queues.descending() {
                let sub_queue = SubQueueId::new(queue.id, SubQueue::of(priority));
                let found = tallies.get(&sub_queue).copied().unwrap_or_default();
                if found != (messages, bytes) {
                    let place = format!("queue {}, priority {}", queue.name, priority.number());
                    let what = format!(
                        "it should hold {messages} messages that were never taken, of {bytes} bytes, and holds {}, of {}",
                        found.0, found.1
                    );
                    self.damaged(place, what);
                }
            }
        }
    }

    fn records(&mut self) -> Result<(), ReadError> {
        for row in &self.state.records {
            let (bytes, value) = self.next(row)?;
            let at = || format!("tree records, key {}", hex(&bytes));
            let Some(key) = self.sound(at, ChunkKey::decode(&bytes)) else { continue };
            let Some(queue) = self.queues.get(&key.sub_queue.queue).cloned() else { continue };
            let at = || format!("record of the {}", place(&queue, key));
            let Some(pieces) = self.sound(at, record::decode(&value, key, &mut Tracks::new())) else {
                continue;
            };
            if !self.state.chunks.contains_key(key.encode())? {
                self.damaged(at(), "there is no such chunk");
            }
            for piece in 1..pieces {
                if bytes.len() == 13 && !self.state.records.contains_key(key.part(piece))? {
                    self.damaged(at(), format!("piece {piece} of {pieces} is missing"));
                }
            }
        }
        Ok(())
    }

    fn parts(&mut self) -> Result<(), ReadError> {
        let mut unnamed = 0;
        for row in &self.state.parts {
            let (bytes, value) = self.next(row)?;
            let at = || format!("tree parts, key {}", hex(&bytes));
            let Some(key) = self.sound(at, ChunkKey::decode(&bytes)) else { continue };
            // The values behind pointers were read with their chunks.
            if Pointer::decode(&bytes, &value).is_none() {
                self.sound(at, chunk::verified(&value, key.first));
            }
            let swept = self.sweeps.iter().any(|sweep| sweep.is_all_of(key.sub_queue.queue));
            unnamed += u64::from(!swept && !self.state.chunks.contains_key(key.encode())?);
        }
        self.left(unnamed, "parts of messages were written for a checkpoint that was never finished");
        Ok(())
    }

    /// sled never syncs what is there, so nothing should be.
    fn blobs(&mut self) {
        let blobs = self.file.with_file_name("blobs");
        let count = std::fs::read_dir(&blobs).map_or(0, Iterator::count);
        if count > 0 {
            let what = format!("{count} files, which a power cut would have lost");
            self.report.left(
                &blobs,
                "the directory".to_owned(),
                what,
                "report it: it is a fault of the program",
            );
        }
    }

    fn left(&mut self, count: u64, what: &str) {
        if count > 0 {
            self.report.left(self.file, format!("{count} rows"), what, NOTHING);
        }
    }
}

fn close(tally: Option<LaneTally>, tallies: &mut BTreeMap<SubQueueId, (u64, u64)>) {
    tallies.extend(tally.map(|LaneTally { sub_queue, messages, bytes, .. }| (sub_queue, (messages, bytes))));
}

fn place(queue: &QueueRecord, key: ChunkKey) -> String {
    let (name, sub_queue) = (&queue.name, key.sub_queue.sub_queue.number());
    format!("chunk of queue {name} (id {}, lane {sub_queue}) at message {}", queue.id.0, key.first)
}

fn size(slot: &Slot) -> u64 {
    match &slot.place {
        ContentPlace::Here(range) => length(range.len()),
        ContentPlace::Parts { length, .. } => *length,
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
