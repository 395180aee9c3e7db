//! How far a worker has read its stream.
//!
//! The responses of a worker's stream are numbered, and a heartbeat names the last one that has arrived. The
//! later ones are *in transit*: transports, followers and proxies may buffer them for longer than a lease.

use bbq_types::Timestamp;

/// The position of a response in its stream; 0 is before the first. Its high bits are the time at which its leases
/// were granted, so that the leases in transit can be found without a record of each response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResponseNumber(pub u64);

impl ResponseNumber {
    /// The low bits, which count the responses of one millisecond.
    const COUNTER_BITS: u32 = 16;

    fn next(self, now: Timestamp) -> Self {
        Self((self.0 + 1).max(now.0 << Self::COUNTER_BITS))
    }

    fn granted_at(self) -> Timestamp {
        Timestamp(self.0 >> Self::COUNTER_BITS)
    }
}

/// The latest response of a worker's stream, and its latest heartbeat.
#[derive(Debug, Default)]
pub(super) struct StreamProgress {
    last_heartbeat: u64,
    last_sent: ResponseNumber,
    /// When the worker counts as frozen unless it renews again. Zero before its first renewal.
    renewed_until: Timestamp,
}

impl StreamProgress {
    /// Numbers the next response.
    pub(super) fn on_response(&mut self, now: Timestamp) -> ResponseNumber {
        self.last_sent = self.last_sent.next(now);
        self.last_sent
    }

    /// Returns `false` if a later heartbeat has overtaken this one.
    pub(super) fn on_heartbeat(&mut self, number: u64) -> bool {
        self.last_heartbeat = self.last_heartbeat.max(number);
        number == self.last_heartbeat
    }

    pub(super) fn on_renewal(&mut self, until: Timestamp) {
        self.renewed_until = until;
    }

    pub(super) fn has_renewed(&self) -> bool {
        self.renewed_until != Timestamp::default()
    }

    pub(super) fn has_stopped_renewing(&self, now: Timestamp) -> bool {
        self.renewed_until <= now
    }

    /// The time from which leases may be in transit to a worker that has `last_response`. `None` if none is.
    pub(super) fn in_transit_since(&self, last_response: ResponseNumber) -> Option<Timestamp> {
        (last_response < self.last_sent).then(|| last_response.granted_at())
    }
}
