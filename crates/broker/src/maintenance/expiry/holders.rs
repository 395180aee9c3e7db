//! Expires the messages that hold the ids of a publish, before the publish runs.
//!
//! The sweep is paced, so an expired message can stay in a long queue for seconds. A new message with its id would
//! be confirmed as a duplicate of a message that is never delivered. A message's own TTL is only in its envelope, so
//! finding out may take a read.
//!
//! Invariant: no publish is a duplicate of a message that has expired, except by the deduplication id of a message
//! that becomes a dead letter.

use std::collections::BTreeMap;

use bbq_store::{Lookup, ReadError, Reader};
use bbq_types::{FoundIds, IdHolder, IdKind, QueueId, Sequence, StoredMessage, SubQueueId, Timestamp};

use super::expire_now;
use super::window::{expires_at, is_expired};
use crate::batch::Batch;
use crate::reads::Pending;
use crate::state::State;

/// The maximum number of messages that are examined at once.
const EXAMINED_MAX: usize = 256;

/// Messages that hold ids, by queue and sequence.
type Holders = BTreeMap<(QueueId, Sequence), IdHolder>;
/// Holders with their stored messages, by queue. A holder that has left the store has no message.
type Loaded = BTreeMap<QueueId, Vec<(IdHolder, Option<StoredMessage>)>>;

/// The waiting messages among `found` that have expired, or that are on disk and may have a TTL of their own. None of
/// them may be paged.
pub(crate) fn possibly_expired(state: &State, now: Timestamp, found: &FoundIds) -> Holders {
    let mut holders = Holders::new();
    for (key, record) in found {
        let holder = record.holder;
        let Some(queue) = state.engine().queue(key.queue) else { continue };
        let is_overdue = queue.settings().expires_at(holder.stored_at, None).is_some_and(|at| at <= now);
        let may_have_own_ttl = holder.sequence < queue.record().message_ttl_end;
        if !(is_overdue || may_have_own_ttl) || record.outcome.is_some() || !queue.is_waiting(holder) {
            continue;
        }
        let may_have_expired = match lookup(state, key.queue, holder) {
            Lookup::Hot(message) => is_expired(queue, &message, now),
            Lookup::Cold => true,
            Lookup::Gone => false,
        };
        if may_have_expired {
            holders.insert((key.queue, holder.sequence), holder);
        }
    }
    holders
}

fn lookup(state: &State, queue: QueueId, holder: IdHolder) -> Lookup {
    state.store().lookup(SubQueueId::new(queue, holder.sub_queue), holder.sequence)
}

/// Examines the holders for a series of calls.
#[derive(Default)]
pub(crate) struct HolderExpiry {
    /// When each message that has been examined expires.
    examined: BTreeMap<(QueueId, Sequence), Option<Timestamp>>,
    read: Option<Pending<Loaded>>,
}

impl HolderExpiry {
    pub(crate) fn is_waiting(&self) -> bool {
        self.read.as_ref().is_some_and(|read| !read.is_finished())
    }

    /// Returns the ids that the call has to reckon with. `None` if a read has begun, or messages have expired:
    /// look the ids up again, and repeat this once it no longer [waits](Self::is_waiting).
    pub(crate) fn step(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        mut found: FoundIds,
    ) -> Option<FoundIds> {
        if let Some(read) = &self.read {
            let loaded = read.take()?;
            self.read = None;
            self.expire(state, batch, loaded);
            return None;
        }
        let mut holders = possibly_expired(state, batch.now, &found);
        holders.retain(|place, _| !self.examined.contains_key(place));
        if !holders.is_empty() {
            self.start_read(state, batch, holders);
            return None;
        }
        // An expired message that there was no room to remove gives up its ids all the same.
        found.retain(|key, record| {
            let expires_at = self.examined.get(&(key.queue, record.holder.sequence)).copied().flatten();
            let Some(queue) = state.engine().queue(key.queue) else { return true };
            expires_at.is_none_or(|at| batch.now < at)
                || record.outcome.is_some()
                || !queue.is_waiting(record.holder)
                || key.kind == IdKind::Deduplication && queue.settings().dead_letter_expired
        });
        Some(found)
    }

    fn start_read(&mut self, state: &State, batch: &mut Batch, holders: Holders) {
        let mut planned = Loaded::new();
        let mut bytes = 0;
        for ((queue, _), holder) in holders.into_iter().take(EXAMINED_MAX) {
            let hot = match lookup(state, queue, holder) {
                Lookup::Hot(message) => Some(message),
                Lookup::Cold | Lookup::Gone => None,
            };
            planned.entry(queue).or_default().push((holder, hot));
            bytes += holder.size as usize;
            if bytes >= state.settings().read_ahead_bytes {
                break;
            }
        }
        self.read = Some(batch.read(move |reader| read_missing(reader, planned)));
    }

    fn expire(&mut self, state: &mut State, batch: &mut Batch, loaded: Loaded) {
        for (id, messages) in loaded {
            let Some(queue) = state.engine().queue(id) else { continue };
            let mut expired = Vec::new();
            for (holder, message) in messages {
                let expires_at = message.as_ref().and_then(|message| expires_at(queue, message));
                self.examined.insert((id, holder.sequence), expires_at);
                // A consumer may have taken the message during the read.
                if expires_at.is_some_and(|at| at <= batch.now) && queue.is_waiting(holder) {
                    expired.extend(message.map(|message| (holder, message)));
                }
            }
            expire_now(state, batch, id, &expired);
        }
    }
}

/// Adds the messages that are only on disk. Blocks.
fn read_missing(reader: &Reader, mut planned: Loaded) -> Result<Loaded, ReadError> {
    for (&queue, messages) in &mut planned {
        let is_same_read = |a: &(IdHolder, Option<_>), b: &(IdHolder, Option<_>)| {
            a.0.sub_queue == b.0.sub_queue && a.1.is_none() == b.1.is_none()
        };
        for run in messages.chunk_by_mut(is_same_read).filter(|run| run[0].1.is_none()) {
            let sequences: Vec<_> = run.iter().map(|(holder, _)| holder.sequence).collect();
            let read = reader.get_many(SubQueueId::new(queue, run[0].0.sub_queue), &sequences)?;
            for ((_, slot), message) in run.iter_mut().zip(read) {
                *slot = message;
            }
        }
    }
    Ok(planned)
}
