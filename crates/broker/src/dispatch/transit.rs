//! Keeps the leases of large deliveries alive while they may still be on their way to the worker.
//!
//! A worker can extend a lease only once it has the receipt, and 4 MiB take longer than the default lease on
//! a link of 1 Mbit/s. The redelivery would wait behind the first copy and expire too. The server cannot see
//! when a response arrives, because transports, followers and proxies buffer it. So it renews such leases for
//! as long as the stream's bytes would need on a very slow link.
//!
//! Invariants:
//! - Only a connected stream with a session gets renewals, so they end when a worker stops answering pings.
//! - A lease that its worker has extended is not renewed. A renewal adds exactly the lease's duration, so a
//!   lease whose length is no multiple of its duration has been extended.

use std::collections::BTreeMap;

use bbq_types::{Command, Duration, Lease, LeaseOwnerId, LeaseRef, Timestamp};

use super::consumers::{Consumers, RENEWED_BYTES_MIN};
use crate::batch::Batch;
use crate::state::State;

/// The slowest link that deliveries are given time for: 128 kbit/s.
const SLOW_LINK_BYTES_PER_MS: u64 = 16;
/// How many leases of one stream are examined, which bounds the work of one step.
const LEASES_MAX: usize = 10_000;

/// Renews the leases of the streams whose timer is due. Returns whether none remains; until then no lease may
/// be expired.
pub(super) fn renew_leases(state: &mut State, batch: &mut Batch, consumers: &mut Consumers) -> bool {
    let mut examined = 0;
    while examined < LEASES_MAX && batch.has_budget() {
        let Some(stream) = consumers.transit_timers.pop_due(batch.now) else { break };
        examined += 1 + renew_stream(state, batch, consumers, stream);
    }
    consumers.transit_timers.next_deadline().is_none_or(|at| at > batch.now)
}

/// Renews one stream's leases and sets its next timer. Returns how many leases it examined.
fn renew_stream(
    state: &mut State,
    batch: &mut Batch,
    consumers: &mut Consumers,
    stream: LeaseOwnerId,
) -> usize {
    let Some((queue, held_bytes)) = consumers.held_bytes(stream) else { return 0 };
    if held_bytes < RENEWED_BYTES_MIN {
        return 0;
    }
    let transfer_time = Duration(held_bytes / SLOW_LINK_BYTES_PER_MS);
    let mut renewals: BTreeMap<Timestamp, Vec<LeaseRef>> = BTreeMap::new();
    let mut next_timer = None::<Timestamp>;
    let mut examined = 0;
    for (lease_ref, lease) in state.engine().stream_leases(queue, stream).take(LEASES_MAX) {
        examined += 1;
        if was_extended(lease) || lease.granted_at.after(transfer_time) <= lease.deadline.max(batch.now) {
            continue;
        }
        let mut deadline = lease.deadline;
        // Renew early what is due soon, so that a stream is examined only about twice per lease.
        if deadline <= batch.now.after(Duration(lease.duration.0 / 2)) {
            while deadline == lease.deadline || deadline <= batch.now {
                deadline = deadline.after(lease.duration);
            }
            renewals.entry(deadline).or_default().push(lease_ref);
        }
        next_timer = Some(next_timer.map_or(deadline, |at| at.min(deadline)));
    }
    for (deadline, lease_refs) in renewals {
        state.apply(batch, Command::Extend { queue, lease_refs, duration: deadline.since(batch.now) });
    }
    if let Some(at) = next_timer {
        consumers.transit_timers.set(stream, at);
    }
    examined
}

/// Whether the worker has extended the lease, which shows that it has the message.
fn was_extended(lease: &Lease) -> bool {
    lease.deadline.since(lease.granted_at).0.checked_rem(lease.duration.0) != Some(0)
}
