//! Saves leases in sled, in the tree `acquired`, and loads them from it.
//!
//! A lease reaches the journal first. A checkpoint then writes the rows of [`plan_writes`] in the sled
//! transactions of [`commit`](super::commit), together with the acks and nacks that have ended other leases.
//! A lease that ends before the next checkpoint never reaches sled. At a start, the journal is replayed over
//! what [`load`] has found, and the broker then releases the leases of the streams that had no session.
//!
//! A row holds the leases of a range of sequences, because sled is slow with a row for each message. It has the
//! key of that range's [`bitmap`], and the layout of a delivery [`record`] without the messages' histories.
//!
//! Invariant: no other tree holds a current lease. A leased message also has a delivery state in `records` or
//! `paged_in`, which keeps its body and its history, and whose status is `Ready` until [`load`] replaces it.

use std::collections::BTreeMap;

use bbq_types::{DeliveryState, DeliveryStatus, QueueId, Sequence, SubQueueId};

use super::commit::{RowWrites, put_record};
use super::{LEASES_TREE, StateDb, chunk_key, corrupt, read_delivery_record};
use crate::encoding::record::{self, DeliveryStates};
use crate::encoding::{Malformed, bitmap};
use crate::error::ReadError;
use crate::memtable::sub_queue::Delta;

/// Returns the writes that save a sub-queue's new and extended leases, and remove those that have ended.
pub(crate) fn plan_writes(
    state: &StateDb,
    id: SubQueueId,
    deltas: &BTreeMap<Sequence, Delta>,
) -> Result<RowWrites, ReadError> {
    let mut writes = RowWrites::new();
    let mut deltas = deltas.iter().peekable();
    while let Some(&(&first, _)) = deltas.peek() {
        let key = bitmap::key(id, first);
        let (mut leases, pieces) = read_delivery_record(LEASES_TREE, &state.acquired, key)?;
        let mut has_changed = false;
        while let Some((&sequence, delta)) =
            deltas.next_if(|&(&sequence, _)| bitmap::key(id, sequence) == key)
        {
            match delta {
                Delta::Tracked(message) if message.lease().is_some() => {
                    leases.insert(
                        sequence,
                        DeliveryState { history: None, key: None, lane_key: None, ..message.clone() },
                    );
                    has_changed = true;
                }
                // Requeued, or gone.
                Delta::Tracked(_) | Delta::PagedOut | Delta::Settled => {
                    has_changed |= leases.remove(&sequence).is_some();
                }
            }
        }
        if has_changed {
            put_record(&mut writes, key, &leases, pieces);
        }
    }
    Ok(writes)
}

/// A message's delivery state as the other trees store it.
pub(crate) fn without_lease(message: &DeliveryState) -> DeliveryState {
    match message.lease() {
        Some(_) => DeliveryState { status: DeliveryStatus::Ready, ..message.clone() },
        None => message.clone(),
    }
}

/// Puts the saved leases back on their `messages`, which must be sorted by queue and sequence. The rows of a
/// deleted queue wait for a sweep, and are skipped.
pub(super) fn load(
    state: &StateDb,
    messages: &mut [(QueueId, Sequence, DeliveryState)],
    queue_exists: impl Fn(QueueId) -> bool,
) -> Result<(), ReadError> {
    for row in &state.acquired {
        let (key, value) = row?;
        let key = chunk_key(&key)?;
        let queue = key.sub_queue.queue;
        if !queue_exists(queue) {
            continue;
        }
        let damaged = |malformed| corrupt(LEASES_TREE, key, malformed);
        let mut leases = DeliveryStates::new();
        record::decode(&value, key, &mut leases).map_err(damaged)?;
        for (sequence, leased) in leases {
            let index = messages.binary_search_by_key(&(queue, sequence), |message| (message.0, message.1));
            let message = index.ok().map(|index| &mut messages[index].2);
            let message =
                message.filter(|message| message.attempt == leased.attempt && leased.lease().is_some());
            message.ok_or_else(|| damaged(Malformed("a lease does not match its message")))?.status =
                leased.status;
        }
    }
    Ok(())
}
