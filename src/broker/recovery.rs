//! From an opened store to a running broker: replay the journal over the checkpoint, then begin a new epoch.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use bbq_store::{Opened, StoreEvent};
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::clock::{Clock, Wall, wall_us};
use super::handle::{Handle, HandleState};
use super::queue_metrics::QueueMetrics;
use super::task::Broker;
use super::watch::StatsCopier;
use crate::leader::gauges;
use crate::leader::inbox::{Entrance, Inbox};
use crate::leader::settings::BrokerSettings;
use crate::raft::RaftDriver;
use crate::raft::replica::{RecoveryError, Replica};

/// Replays what the checkpoint lacks and gives the broker, to be run, and the way to it.
///
/// # Errors
/// If the journal is damaged.
pub fn start(opened: Opened, settings: BrokerSettings) -> Result<(Handle, Broker), RecoveryError> {
    start_by(Box::new(wall_us), opened, settings)
}

/// The same by another wall clock. The monotonic clock and the timers are tokio's.
pub fn start_by(
    wall: Wall,
    opened: Opened,
    settings: BrokerSettings,
) -> Result<(Handle, Broker), RecoveryError> {
    let (replica, events) = recover(opened, &settings)?;
    let clock = Clock::starting_after(replica.engine.record(), wall);
    Ok(open_office(replica, RaftDriver::standalone(events), clock, settings))
}

/// Replays what the checkpoint lacks.
pub(super) fn recover(
    opened: Opened,
    settings: &BrokerSettings,
) -> Result<(Replica, UnboundedReceiver<StoreEvent>), RecoveryError> {
    let Opened { journal, store, snapshot, replay, events } = opened;
    let (replica, replayed) =
        Replica::recover(journal, store, (snapshot, replay), settings.state_hashes.as_deref())?;
    let Replica { engine, journal, store, .. } = &replica;
    if let Some(torn) = journal.torn() {
        tracing::warn!(
            file = %torn.file.display(),
            offset = torn.offset,
            bytes = torn.bytes,
            last = torn.last,
            kept = %torn.kept.display(),
            "the journal had more behind its last whole entry, which was cut off and kept: after a power cut or a kill that is \
             nothing that was confirmed; otherwise the disk changed it, and a backup may have more"
        );
    }
    if let Some(compacted) = store.compacted() {
        gauges::compacted(compacted);
    }
    tracing::info!(queues = engine.queue_count(), replayed, "state recovered");
    Ok((replica, events))
}

/// A broker over a state that is up to date, and the way to it.
pub(super) fn open_office(
    replica: Replica,
    driver: RaftDriver,
    clock: Clock,
    settings: BrokerSettings,
) -> (Handle, Broker) {
    let entrance = Entrance::new(settings.inbox_calls, settings.inbox_bytes);
    let (notices, notice_inbox) = mpsc::unbounded_channel();
    // Holders of different epochs must not be mistaken for one another; 2^32 calls an epoch are far off.
    let first_holder = u64::from(replica.engine.record().epoch.0 + 1) << 32;
    let (sender, queue_metrics) = QueueMetrics::channel(clock.view().clone());
    let stopped = Arc::new(OnceLock::new());
    let (stats, watch) = StatsCopier::new(Arc::clone(&stopped));
    let handle = Handle::new(HandleState {
        queue_metrics,
        entrance: Arc::clone(&entrance),
        notices,
        holders: AtomicU64::new(first_holder),
        stopped,
        watch,
        clock: clock.view().clone(),
    });
    let inbox = Inbox { entrance, notices: notice_inbox };
    let broker = Broker::new((replica, driver), clock, inbox, (&handle, sender, stats), settings);
    (handle, broker)
}
