//! The shared state of one run's producers and consumers: its clock, and how much has arrived.
//!
//! A body starts with the microsecond of the run at which it was sent, eight bytes, big-endian.
//! The rest is random bytes from a pool, so compression helps no system.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use anyhow::{Context as _, Result};
use hdrhistogram::Histogram;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The largest latency that the histogram tracks: one hour, in microseconds.
const LONGEST_US: u64 = 3_600_000_000;
/// The histogram's precision. Runs are not reproducible to three digits anyway.
const DIGITS: u8 = 3;
const POOL_BYTES: usize = 4 << 20;

static POOL: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut pool = vec![0; POOL_BYTES];
    fastrand::Rng::with_seed(1).fill(&mut pool);
    pool
});

/// Times in microseconds. Longer ones count as an hour.
pub type Times = Histogram<u64>;

/// An empty set of times.
pub fn times() -> Result<Times> {
    Histogram::new_with_bounds(1, LONGEST_US, DIGITS).context("the bounds of the histogram make no sense")
}

/// One run.
#[derive(Debug)]
pub struct Run {
    started: Instant,
    total: u64,
    size: usize,
    pool: &'static [u8],
    offset: AtomicUsize,
    received: AtomicU64,
    done: CancellationToken,
}

impl Run {
    /// A run of `total` messages of `size` bytes.
    pub fn new(total: u64, size: usize) -> Self {
        let done = CancellationToken::new();
        Self {
            started: Instant::now(),
            total,
            size,
            pool: &POOL,
            offset: AtomicUsize::new(0),
            received: AtomicU64::new(0),
            done,
        }
    }

    /// Microseconds since it began.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// A new body, stamped with the current time.
    pub fn body(&self) -> Vec<u8> {
        let mut body = Vec::with_capacity(self.size);
        body.extend_from_slice(&self.now_us().to_be_bytes());
        // The odd step gives each pass through the pool other offsets.
        let offset = self.offset.fetch_add(self.size | 1, Ordering::Relaxed) % (POOL_BYTES - self.size);
        body.extend_from_slice(&self.pool[offset..offset + self.size - body.len()]);
        body
    }

    /// Notes that `body` arrived now. The last one ends the run for every consumer.
    pub fn received(&self, body: &[u8], times: &mut Times) -> Result<()> {
        let stamp = body.first_chunk().context("a body came back without the time that it was sent with")?;
        times.saturating_record(self.now_us().saturating_sub(u64::from_be_bytes(*stamp)).max(1));
        if self.received.fetch_add(1, Ordering::Relaxed) + 1 >= self.total {
            self.done.cancel();
        }
        Ok(())
    }

    /// Whether all messages have arrived.
    pub fn is_done(&self) -> bool {
        self.done.is_cancelled()
    }

    /// Waits until all messages have arrived. Cancel safe.
    pub async fn done(&self) {
        self.done.cancelled().await;
    }
}
