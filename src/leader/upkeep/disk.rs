//! A disk that is nearly full: what adds messages is refused, what frees room goes on, and the log says when that begins and ends.

use bbq_store::{DiskRoom, Store};

use crate::leader::gauges;
use crate::raft::PeerDiskSpace;

/// The state of the disk that was last reported.
#[derive(Debug, Default)]
pub(crate) struct DiskWatch {
    is_low: bool,
}

impl DiskWatch {
    /// Tells operators how it is.
    pub(crate) fn note(&mut self, store: &Store, others: PeerDiskSpace) {
        let room = store.disk_room();
        let is_low = matches!(room, DiskRoom::Low { .. });
        gauges::disk(store);
        let is_refused = is_low || others == PeerDiskSpace::Exhausted;
        metrics::gauge!("bbq_publishes_refused").set(f64::from(u8::from(is_refused)));
        match room {
            DiskRoom::Low { free, needed } if !self.is_low => tracing::warn!(
                free,
                needed,
                "the disk is nearly full (store.reserve_bytes): publishes are refused until there is room; acks, purges and deletes go on"
            ),
            DiskRoom::Enough if self.is_low => tracing::info!("the disk has room again: publishes are taken"),
            DiskRoom::Low { .. } | DiskRoom::Enough => {}
            DiskRoom::Unknown => return,
        }
        self.is_low = is_low;
    }
}
