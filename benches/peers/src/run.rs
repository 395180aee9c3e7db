//! The shared state of one run's producers and consumers: its clock, and how much was sent and has arrived.
//!
//! The side that is faster waits for the other, so that the queue holds between `backlog` and `backlog` plus
//! [`LEAD_MAX`] messages. Without that, a run would measure a growing queue in one system and an empty one in
//! the next.
//!
//! A body starts with the microsecond of the run at which it was sent, eight bytes, big-endian.
//! The rest is random bytes from a pool, so compression helps no system.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use hdrhistogram::Histogram;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The largest latency that the histogram tracks: one hour, in microseconds.
const LONGEST_US: u64 = 3_600_000_000;
/// The histogram's precision. Runs are not reproducible to three digits anyway.
const DIGITS: u8 = 3;
const POOL_BYTES: usize = 4 << 20;
/// How many messages the producers may be ahead of the consumers.
const LEAD_MAX: u64 = 10_000;
/// How often a producer or consumer looks whether the other side has caught up.
const POLL: Duration = Duration::from_millis(1);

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
    backlog: u64,
    size: usize,
    pool: &'static [u8],
    offset: AtomicUsize,
    sent: AtomicU64,
    received: AtomicU64,
    has_sent_all: AtomicBool,
    done: CancellationToken,
}

impl Run {
    /// A run with messages of `size` bytes, of which `backlog` stay in the queue.
    pub fn new(backlog: u64, size: usize) -> Self {
        Self {
            started: Instant::now(),
            backlog,
            size,
            pool: &POOL,
            offset: AtomicUsize::new(0),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
            has_sent_all: AtomicBool::new(false),
            done: CancellationToken::new(),
        }
    }

    /// Microseconds since it began.
    pub fn now_us(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// A new body, stamped with the current time. It counts as sent.
    pub fn body(&self) -> Vec<u8> {
        self.sent.fetch_add(1, Ordering::SeqCst);
        let mut body = Vec::with_capacity(self.size);
        body.extend_from_slice(&self.now_us().to_be_bytes());
        // The odd step gives each pass through the pool other offsets.
        let offset = self.offset.fetch_add(self.size | 1, Ordering::Relaxed) % (POOL_BYTES - self.size);
        body.extend_from_slice(&self.pool[offset..offset + self.size - body.len()]);
        body
    }

    /// Notes that `body` has arrived, after waiting until the backlog can spare it.
    pub async fn received(&self, body: &[u8], times: &mut Times) -> Result<()> {
        while self.queued() <= self.backlog && !self.is_done() {
            sleep(POLL).await;
        }
        let stamp = body.first_chunk().context("a body came back without the time that it was sent with")?;
        times.saturating_record(self.now_us().saturating_sub(u64::from_be_bytes(*stamp)).max(1));
        self.received.fetch_add(1, Ordering::SeqCst);
        self.end_if_drained();
        Ok(())
    }

    /// Waits until the consumers have caught up enough for another publish. Cancel safe.
    pub async fn room(&self) {
        while self.queued() >= self.backlog + LEAD_MAX {
            sleep(POLL).await;
        }
    }

    /// Notes that the producers have ended. The run is done once only the backlog is left.
    pub fn sent_all(&self) {
        self.has_sent_all.store(true, Ordering::SeqCst);
        self.end_if_drained();
    }

    fn end_if_drained(&self) {
        if self.has_sent_all.load(Ordering::SeqCst) && self.queued() <= self.backlog {
            self.done.cancel();
        }
    }

    /// The number of messages that have arrived.
    pub fn received_count(&self) -> u64 {
        self.received.load(Ordering::SeqCst)
    }

    /// The number of messages that were sent and have not arrived.
    pub fn queued(&self) -> u64 {
        let received = self.received_count();
        self.sent.load(Ordering::SeqCst).saturating_sub(received)
    }

    /// Whether all messages but the backlog have arrived.
    pub fn is_done(&self) -> bool {
        self.done.is_cancelled()
    }

    /// Waits until the run is done. Cancel safe.
    pub async fn done(&self) {
        self.done.cancelled().await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_faster_side_waits_for_the_other() -> Result<()> {
        let run = Run::new(2, 8);
        let mut times = times()?;
        let first = run.body();
        run.body();
        assert!(run.received(&first, &mut times).now_or_never().is_none());

        for _ in 0..LEAD_MAX {
            run.body();
        }
        assert!(run.room().now_or_never().is_none());
        run.received(&first, &mut times).await?;
        assert!(run.room().now_or_never().is_some());
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_run_is_done_when_only_the_backlog_is_left() -> Result<()> {
        let run = Run::new(1, 8);
        let first = run.body();
        run.body();
        run.sent_all();
        assert!(!run.is_done());
        run.received(&first, &mut times()?).await?;
        assert!(run.is_done());
        Ok(())
    }
}
