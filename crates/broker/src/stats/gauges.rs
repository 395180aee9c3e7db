//! The broker's node-wide Prometheus metrics, and the log lines that accompany them.
//!
//! Gauges about queues are set only by the leader and cleared when it steps down, so that summing them over a
//! cluster counts nothing twice. Per-queue metrics are in `snapshots`.

use std::time::Duration;

use bbq_engine::Depth;
use bbq_raft::PeerDiskSpace;
use bbq_store::{Compacted, DiskSpace, Store, StoreEvent};

use crate::jobs::budget::budget;
use crate::state::State;

/// The duration from which a step (one iteration of the broker's event loop) counts as slow and is logged as
/// a warning.
const SLOW_STEP_THRESHOLD: Duration = Duration::from_millis(100);

/// Sets the gauges for the totals across all queues.
pub(crate) fn set_totals(state: &State) {
    let engine = state.engine();
    let store = state.store();
    set_queue_gauges(state.statistics().total_depth(), engine.queue_count() as u64, state.consumer_total());
    set_gauges([
        ("bbq_journal_bytes", store.journal_bytes()),
        ("bbq_memtable_bytes", store.memtable_bytes()),
        ("bbq_outcome_bytes", store.id_usages().values().map(|usage| usage.outcome_bytes).sum()),
        ("bbq_outcome_budget_bytes", budget(state).unwrap_or(0)),
    ]);
    // An alert on its increase needs a sample from before the first eviction.
    metrics::counter!("bbq_outcome_evictions_total").increment(0);
    set_state_memory(state.accounts().sample_used_ratio());
}

/// Resets the leader-only gauges after losing leadership.
pub(crate) fn clear_leader_gauges() {
    set_queue_gauges(Depth::default(), 0, 0);
    set_gauges([("bbq_publishes_refused", 0), ("bbq_journal_bytes", 0), ("bbq_memtable_bytes", 0)]);
    set_gauges([("bbq_outcome_bytes", 0), ("bbq_outcome_budget_bytes", 0)]);
    set_state_memory(0.0);
}

/// Reports how near any namespace is to the end of its share of the memory for state.
fn set_state_memory(used_ratio: f64) {
    metrics::gauge!("bbq_limit_used_ratio", "setting" => "memory").set(used_ratio);
}

fn set_queue_gauges(total: Depth, queues: u64, consumers: u64) {
    set_gauges([
        ("bbq_queues", queues),
        ("bbq_messages_ready", total.ready),
        ("bbq_messages_scheduled", total.scheduled),
        ("bbq_messages_retrying", total.retrying),
        ("bbq_messages_leased", total.leased),
        ("bbq_messages_blocked", total.blocked),
        ("bbq_messages_dead_letter_pending", total.dead),
        ("bbq_messages_bytes", total.bytes),
        ("bbq_consumers", consumers),
    ]);
}

#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
fn set_gauges<const N: usize>(gauges: [(&'static str, u64); N]) {
    for (name, value) in gauges {
        metrics::gauge!(name).set(value as f64);
    }
}

pub(crate) fn set_disk_free(store: &Store) {
    set_gauges([("bbq_disk_free_bytes", store.disk_free_bytes())]);
}

/// Records the duration of one broker step, during which no other request is served.
pub(crate) fn record_step(took: Duration) {
    metrics::histogram!("bbq_broker_step_seconds").record(took.as_secs_f64());
    if took >= SLOW_STEP_THRESHOLD {
        tracing::warn!(
            took_ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX),
            "a broker step was slow and delayed other requests"
        );
    }
}

/// Counts `messages` deliveries, of which `redelivered` were redeliveries.
pub(crate) fn record_deliveries(messages: u64, redelivered: u64) {
    metrics::counter!("bbq_messages_delivered_total").increment(messages);
    metrics::counter!("bbq_messages_redelivered_total").increment(redelivered);
}

/// Records the metrics of a store event.
#[expect(clippy::cast_precision_loss, reason = "metrics are floating point")]
pub(crate) fn record_store_event(event: &StoreEvent) {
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
        StoreEvent::Compacted(compacted) => record_compaction(*compacted),
        StoreEvent::Scrubbed { bytes, is_pass_complete } => {
            metrics::counter!("bbq_scrub_bytes_total").increment(*bytes);
            if *is_pass_complete {
                let now = crate::clock::wall().0 as f64 / 1000.0;
                metrics::gauge!("bbq_last_scrub_timestamp_seconds").set(now);
            }
        }
        StoreEvent::Damaged { .. }
        | StoreEvent::BadValue { .. }
        | StoreEvent::Written { .. }
        | StoreEvent::Truncated { .. }
        | StoreEvent::RolledBack(_)
        | StoreEvent::Failed { .. }
        | StoreEvent::DiskChecked(_) => {}
    }
}

/// Counts a finding of damaged data on disk.
pub(crate) fn record_damage() {
    metrics::counter!("bbq_damage_found_total").increment(1);
}

/// Records a compaction of the state files, with their size before and after.
pub(crate) fn record_compaction(Compacted { before, after }: Compacted) {
    metrics::counter!("bbq_compactions_total").increment(1);
    tracing::info!(before, after, "the state files were compacted");
}

/// Reports free disk space, and logs when the disk becomes or stops being nearly full.
#[derive(Debug, Default)]
pub(crate) struct DiskSpaceReporter {
    is_low: bool,
}

impl DiskSpaceReporter {
    pub(crate) fn report(&mut self, store: &Store, peers: PeerDiskSpace) {
        let space = store.disk_space();
        let is_low = matches!(space, DiskSpace::Low { .. });
        set_disk_free(store);
        let is_refused = is_low || peers == PeerDiskSpace::Exhausted;
        metrics::gauge!("bbq_publishes_refused").set(f64::from(u8::from(is_refused)));
        match space {
            DiskSpace::Low { free, needed } if !self.is_low => tracing::warn!(
                free,
                needed,
                "the disk is nearly full (store.reserve_bytes): publishes are refused until space is freed; \
                 acks, purges and deletes still work"
            ),
            DiskSpace::Enough if self.is_low => {
                tracing::info!("the disk has free space again: publishes are accepted");
            }
            DiskSpace::Low { .. } | DiskSpace::Enough => {}
            DiskSpace::Unknown => return,
        }
        self.is_low = is_low;
    }
}
