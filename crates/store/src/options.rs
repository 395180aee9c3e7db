//! The `store.*` settings and their valid ranges.
//!
//! `validate` runs whenever a store is opened, so the rest of the crate can rely on the ranges.

use std::path::Path;

use bbq_types::{MemoryBudget, cap};

use crate::encoding::to_usize;
use crate::env::disk::Disk;
use crate::error::OpenError;
use crate::memtable::usage::{PAGE_COST, SUB_QUEUE_COST};

/// Memory and disk limits of the store.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreOptions {
    /// Size of a journal segment, which is preallocated. Larger segments roll over less often, but use more
    /// disk space when idle. 64 KiB to 1 GiB; default 64 MiB.
    pub segment_bytes: u64,
    /// Journal growth that triggers a checkpoint; up to eight times as much while messages are large. Larger
    /// values mean less checkpoint work but slower crash recovery. 64 KiB to 64 GiB; default 64 MiB.
    pub checkpoint_journal_bytes: u64,
    /// Time between checkpoints while anything changes. Larger values keep more short-lived messages out of
    /// the state database but slow down crash recovery. 10 ms to 1 hour; default 5 s.
    pub checkpoint_interval_ms: u64,
    /// Number of messages with a changed delivery state (leased or settled) that triggers a checkpoint. Each
    /// costs about 200 bytes and enlarges the transaction, which blocks readers. 1 to 1,000,000; default
    /// 200,000.
    #[serde(skip)]
    pub memtable_tracked_max: u64,
    /// Memtable size above which publishes wait. Above half of this size, a caller already waits if its own
    /// messages take up more space than is still free. 1 MiB to 1 TiB; default 512 MiB.
    #[serde(skip)]
    pub memtable_publish_bytes_max: u64,
    /// Memtable size above which new leases wait too. Publishes count only up to their own limit, so the
    /// difference is reserved for consumers. At least the limit for publishes; default 640 MiB.
    #[serde(skip)]
    pub memtable_lease_bytes_max: u64,
    /// Size of sled's cache, which sled can exceed several times over. 1 MiB to 1 TiB; default 64 MiB.
    #[serde(skip)]
    pub sled_cache_bytes: u64,
    /// The state database is compacted when the database exceeds this size and is four times larger than the live
    /// data, provided that the live data is at most 256 MiB at startup or 64 MiB at runtime. 1 MiB to 1 TiB; default
    /// 128 MiB.
    pub compaction_bytes: u64,
    /// Time between checks for compaction while anything changes. 10 ms to 1 day; default 1 minute.
    pub compaction_interval_ms: u64,
    /// Free disk space below which publishes are rejected, so that acks, purges and deletes still work. A
    /// spare file of the same size lets the server start on a full disk. 1 MiB to 1 TiB; default 64 MiB.
    pub reserve_bytes: u64,
    /// sled's segment size. Only applies when the directory is created. A power of two from 4 to 16 MiB;
    /// default 8 MiB.
    #[serde(skip)]
    pub sled_segment_bytes: u64,
    /// How much checkpointed journal a cluster node retains, so that lagging followers need no snapshot.
    /// Rounded down to whole segments. 0 retains none, and a standalone server never retains any. Default
    /// 1 GiB.
    pub journal_keep_bytes: u64,
    /// The rate at which the scrub rereads the data directory to find damage. After each pass, the scrub rests twenty
    /// times as long as the pass took, from 30 seconds to 6 hours. 0 disables the scrub. Default 8 MiB.
    pub scrub_bytes_per_second: u64,
    /// The server's memory budget, which [`Self::fit`] sets. Unlimited by default.
    #[serde(skip)]
    pub budget: MemoryBudget,
    /// Opens a journal even if it ends before its durable mark, or has no valid mark. A Raft log's mark is replaced
    /// when the cluster configuration is opened; by then the node must have left its cluster. False by default.
    #[serde(skip)]
    pub accepts_lost_tail: bool,
    /// How long entries with [`NotifyOn::Unhurried`](crate::NotifyOn::Unhurried) wait for an entry whose fsync they
    /// can share. Tokio's timer adds up to 1 ms. 0 syncs them at once; default 2 ms.
    #[serde(skip)]
    pub unhurried_wait_ms: u64,
    /// Keeps all values inline in sled, so that compaction tests can grow its file quickly.
    #[cfg(test)]
    #[serde(skip)]
    pub disable_blob_files: bool,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 << 20,
            checkpoint_journal_bytes: 64 << 20,
            checkpoint_interval_ms: 5000,
            memtable_tracked_max: 200_000,
            memtable_publish_bytes_max: 512 << 20,
            memtable_lease_bytes_max: 640 << 20,
            sled_cache_bytes: 64 << 20,
            compaction_bytes: 128 << 20,
            compaction_interval_ms: 60_000,
            reserve_bytes: 64 << 20,
            sled_segment_bytes: 8 << 20,
            journal_keep_bytes: 1 << 30,
            scrub_bytes_per_second: 8 << 20,
            budget: MemoryBudget::new(u64::MAX),
            accepts_lost_tail: false,
            unhurried_wait_ms: 2,
            #[cfg(test)]
            disable_blob_files: false,
        }
    }
}

impl StoreOptions {
    /// Lowers the limits on memory to fit `budget`.
    ///
    /// The share of the store pays for sled's cache, which takes about four times its nominal size, for two
    /// of sled's segments, for the filter of ids, and for the blob file and the large message that a checkpoint is
    /// writing.
    pub fn fit(&mut self, budget: MemoryBudget) {
        self.budget = budget;
        cap(&mut self.memtable_lease_bytes_max, budget.memtable());
        cap(&mut self.memtable_publish_bytes_max, budget.memtable() / 4 * 3);
        cap(&mut self.memtable_tracked_max, budget.memtable() / 1000);
        cap(&mut self.sled_cache_bytes, budget.store() / 10);
        if budget.store() < 128 << 20 {
            cap(&mut self.sled_segment_bytes, 4 << 20);
        }
    }

    /// The most new pages that the memtables hold. Each may have just one message, and a sub-queue to itself.
    pub(crate) fn new_pages_max(&self) -> u64 {
        self.memtable_lease_bytes_max / 4 / (SUB_QUEUE_COST + PAGE_COST)
    }

    /// The most memory for the Bloom filter of ids.
    pub(crate) fn id_filter_bytes_max(&self) -> u64 {
        self.budget.store() / 5
    }

    /// The most rows in one sled transaction, where each takes up to 3 KiB.
    pub(crate) fn transaction_rows_max(&self) -> usize {
        to_usize(self.memtable_tracked_max / 8)
    }

    /// How many checkpointed segments to retain for followers, capped at a tenth of the free disk space.
    pub(crate) fn retained_segments(&self, disk: &dyn Disk, journal: &Path) -> usize {
        let free = disk.free_bytes(journal).unwrap_or(u64::MAX);
        to_usize(self.journal_keep_bytes.min(free / 10) / self.segment_bytes)
    }

    /// The target size of a blob file. A checkpoint buffers one in memory.
    pub(crate) fn blob_file_bytes(&self) -> usize {
        #[cfg(test)]
        if self.disable_blob_files {
            return usize::MAX;
        }
        to_usize(self.segment_bytes.min((self.budget.store() / 12).min(8 << 20)))
    }

    /// The most bytes of values that stay inline in sled, because a file for them is not worth its two
    /// fsyncs. sled never evicts the last page in each of its 256 cache shards, so a small cache needs small
    /// pages.
    pub(crate) fn inline_bytes_max(&self) -> usize {
        (self.blob_file_bytes() / 256).min(to_usize(self.budget.store() / 8192))
    }

    pub(crate) fn validate(&self) -> Result<(), OpenError> {
        let bounds = [
            ("segment_bytes", self.segment_bytes, 64 << 10, 1 << 30),
            ("checkpoint_journal_bytes", self.checkpoint_journal_bytes, 64 << 10, 64 << 30),
            ("checkpoint_interval_ms", self.checkpoint_interval_ms, 10, 3_600_000),
            ("memtable_tracked_max", self.memtable_tracked_max, 1, 1_000_000),
            ("memtable_publish_bytes_max", self.memtable_publish_bytes_max, 1 << 20, 1 << 40),
            (
                "memtable_lease_bytes_max",
                self.memtable_lease_bytes_max,
                self.memtable_publish_bytes_max,
                1 << 40,
            ),
            ("sled_cache_bytes", self.sled_cache_bytes, 1 << 20, 1 << 40),
            ("compaction_bytes", self.compaction_bytes, 1 << 20, 1 << 40),
            ("compaction_interval_ms", self.compaction_interval_ms, 10, 86_400_000),
            ("reserve_bytes", self.reserve_bytes, 1 << 20, 1 << 40),
            ("sled_segment_bytes", self.sled_segment_bytes, 4 << 20, 16 << 20),
        ];
        for (field, value, min, max) in bounds {
            if !(min..=max).contains(&value) {
                return Err(OpenError::Options { field, value, bound: format!("{min} to {max}") });
            }
        }
        if !self.sled_segment_bytes.is_power_of_two() {
            let value = self.sled_segment_bytes;
            return Err(OpenError::Options {
                field: "sled_segment_bytes",
                value,
                bound: "a power of two".into(),
            });
        }
        Ok(())
    }
}
