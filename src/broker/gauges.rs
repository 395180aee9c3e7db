//! The broker's metrics.

use std::time::Duration;

use bbq_engine::{Depth, Engine};
use bbq_store::{Compacted, DiskSpace, Store, StoreEvent};

use super::dispatch::consumers::Consumers;
use super::gauges;
use super::settings::BrokerSettings;
use crate::raft::PeerDiskSpace;

/// No step of the broker should take longer.
const STEP_MAX: Duration = Duration::from_millis(100);

/// Sets the gauges: what all queues hold together.
pub(crate) fn set(
    total: Depth,
    (engine, store): (&Engine, &Store),
    consumers: &Consumers,
    settings: &BrokerSettings,
) {
    put(total, engine.queue_count() as u64, consumers.len() as u64);
    put_all([("bbq_journal_bytes", store.journal_bytes()), ("bbq_memtable_bytes", store.memtable_bytes())]);
    let used = [
        engine.queue_count(),
        engine.topic_entries(),
        engine.deduplication_ids(),
        engine.scheduled_count(),
        usize::try_from(engine.blocked_count()).unwrap_or(usize::MAX),
        engine.tracked_count(),
    ];
    limits(used.map(|used| used as u64), settings);
}

/// Another node leads, and shows what only a leader does.
pub(crate) fn clear() {
    put(Depth::default(), 0, 0);
    put_all([("bbq_publishes_refused", 0)]);
    limits([0; 6], &BrokerSettings::default());
}

/// Reports the used fraction of each limit that applies to all queues together.
#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
fn limits([queues, topics, ids, delayed, blocked, tracked]: [u64; 6], settings: &BrokerSettings) {
    let limits = [
        ("broker.queues_max", queues, settings.queues_max as u64),
        ("broker.bindings_max", topics, settings.bindings_max as u64),
        ("broker.deduplication_ids_max", ids, settings.deduplication_ids_max as u64),
        ("broker.delayed_messages_max", delayed, settings.delayed_messages_max as u64),
        ("broker.blocked_messages_max", blocked, settings.blocked_messages_max),
        ("broker.tracked_messages_max", tracked, settings.tracked_messages_max as u64),
    ];
    for (setting, used, limit) in limits {
        metrics::gauge!("bbq_limit_used_ratio", "setting" => setting).set(used as f64 / limit.max(1) as f64);
    }
}

/// Sets what only a leader shows.
fn put(total: Depth, queues: u64, consumers: u64) {
    put_all([
        ("bbq_queues", queues),
        ("bbq_messages_ready", total.ready),
        ("bbq_messages_delayed", total.delayed),
        ("bbq_messages_leased", total.leased),
        ("bbq_messages_blocked", total.blocked),
        ("bbq_messages_dead", total.dead),
        ("bbq_messages_bytes", total.bytes),
        ("bbq_consumers", consumers),
    ]);
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
pub(crate) fn put_all<const N: usize>(gauges: [(&'static str, u64); N]) {
    for (name, value) in gauges {
        metrics::gauge!(name).set(value as f64);
    }
}

/// Shows how much room the disk has.
pub(crate) fn disk(store: &Store) {
    put_all([("bbq_disk_free_bytes", store.disk_free_bytes())]);
}

/// Notes how long the broker was busy with one step. Nobody else is served meanwhile.
pub(crate) fn step(took: Duration) {
    metrics::histogram!("bbq_broker_step_seconds").record(took.as_secs_f64());
    if took >= STEP_MAX {
        tracing::warn!(
            took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            "the broker was busy with one step for long"
        );
    }
}

/// Counts deliveries, and how many of them were not the first of their message.
pub(crate) fn delivered(messages: u64, again: u64) {
    metrics::counter!("bbq_messages_delivered_total").increment(messages);
    metrics::counter!("bbq_messages_redelivered_total").increment(again);
}

/// Counts what the store reports.
#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
pub(crate) fn note(event: &StoreEvent) {
    match event {
        StoreEvent::Durable { bytes, took, .. } => {
            metrics::counter!("bbq_commits_total").increment(1);
            metrics::histogram!("bbq_commit_bytes").record(*bytes as f64);
            metrics::histogram!("bbq_commit_seconds").record(took.as_secs_f64());
        }
        StoreEvent::Checkpointed { took, .. } => {
            metrics::counter!("bbq_checkpoints_total").increment(1);
            metrics::histogram!("bbq_checkpoint_seconds").record(took.as_secs_f64());
        }
        StoreEvent::Compacted(done) => compacted(*done),
        StoreEvent::Written { .. }
        | StoreEvent::Truncated { .. }
        | StoreEvent::RolledBack(_)
        | StoreEvent::Failed { .. }
        | StoreEvent::DiskChecked(_) => {}
    }
}

/// The state files gave room back to the disk.
pub(crate) fn compacted(Compacted { before, after }: Compacted) {
    metrics::counter!("bbq_compactions_total").increment(1);
    tracing::info!(before, after, "the state files were compacted");
}

/// The state of the disk that was last reported.
#[derive(Debug, Default)]
pub(crate) struct DiskWatch {
    is_low: bool,
}

impl DiskWatch {
    /// Tells operators how it is.
    pub(crate) fn note(&mut self, store: &Store, others: PeerDiskSpace) {
        let room = store.disk_space();
        let is_low = matches!(room, DiskSpace::Low { .. });
        gauges::disk(store);
        let is_refused = is_low || others == PeerDiskSpace::Exhausted;
        metrics::gauge!("bbq_publishes_refused").set(f64::from(u8::from(is_refused)));
        match room {
            DiskSpace::Low { free, needed } if !self.is_low => tracing::warn!(
                free,
                needed,
                "the disk is nearly full (store.reserve_bytes): publishes are refused until there is room; acks, purges and deletes go on"
            ),
            DiskSpace::Enough if self.is_low => {
                tracing::info!("the disk has room again: publishes are taken")
            }
            DiskSpace::Low { .. } | DiskSpace::Enough => {}
            DiskSpace::Unknown => return,
        }
        self.is_low = is_low;
    }
}
