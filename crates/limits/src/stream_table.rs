//! Charges a connection for its stream table, which h2 and quinn grow for a burst of calls and never shrink.
//!
//! The charge follows the most streams that the connection has had at once, and goes to the caller that authenticated
//! on the connection. Only closing the connection frees the memory, so a caller that holds much of it is asked to
//! replace the connections that no longer need their tables.
//!
//! Invariant: a table holds at most [`FREE_STREAMS`] and [`SPARE_STREAMS`] more streams than it is charged for.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bbq_types::{FairShare, MemoryBudget, Owner};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::semaphore::ShareExhausted;
use crate::windows::WindowOwner;

/// The streams that are part of every connection's fixed cost.
pub const FREE_STREAMS: u64 = 16;
/// The streams beyond a full table that are kept for calls that finish work.
pub const SPARE_STREAMS: u64 = 32;
/// A table grows by a multiple of this many streams, so that few calls take the pool's lock.
const GROWTH_STREAMS: u64 = 16;
/// A table is oversized once its connection uses no more than this fraction of it.
const OVERSIZED_DIVISOR: u64 = 8;
/// The bounds of the interval at which a grown table is checked. The interval doubles until the table grows again.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(50);
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The memory for the stream tables of all listeners, in bytes. Clones share it. The default has no limit.
#[derive(Clone, Debug, Default)]
pub struct StreamPool(Arc<Mutex<FairShare<Owner>>>);

impl StreamPool {
    #[must_use]
    pub fn new(budget: MemoryBudget) -> Self {
        Self::with_limit(budget.connections() / 2 * 3)
    }

    #[must_use]
    pub fn with_limit(bytes: u64) -> Self {
        Self(Arc::new(Mutex::new(FairShare::new(bytes))))
    }

    /// The size of the pool, in bytes.
    #[must_use]
    pub fn limit(&self) -> u64 {
        lock(&self.0).limit()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A request extension that marks a call for which its connection's stream table could not grow. Such a call must
/// be refused, unless it finishes work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableFull {
    pub owner: Owner,
    /// The bytes of the owner's tables.
    pub usage: ShareExhausted,
    /// The number of streams that the table is charged for, including the free ones.
    pub streams: u64,
}

/// The charge for one connection's stream table. Dropping it returns the bytes.
pub struct StreamTable {
    pool: StreamPool,
    owner: WindowOwner,
    /// The memory of one stream's entry.
    stream_bytes: u64,
    /// The streams that are charged for, including the free ones.
    streams: Mutex<u64>,
    grown: Notify,
}

impl StreamTable {
    #[must_use]
    pub fn new(pool: &StreamPool, owner: WindowOwner, stream_bytes: u64) -> Self {
        Self {
            pool: pool.clone(),
            owner,
            stream_bytes,
            streams: Mutex::new(FREE_STREAMS),
            grown: Notify::new(),
        }
    }

    /// Makes room for `wanted` streams. A connection without a caller has other limits, and is charged later.
    ///
    /// # Errors
    /// If that would exceed the caller's share.
    pub fn grow_to(&self, wanted: u64) -> Result<(), TableFull> {
        let mut streams = lock(&self.streams);
        let Some(owner) = self.owner.get().filter(|_| wanted > *streams) else { return Ok(()) };
        let wanted = wanted.next_multiple_of(GROWTH_STREAMS);
        let mut pool = lock(&self.pool.0);
        if !pool.try_acquire(owner.clone(), (wanted - *streams) * self.stream_bytes) {
            let usage = ShareExhausted { held: pool.held_by(owner), limit: pool.limit() };
            return Err(TableFull { owner: owner.clone(), usage, streams: *streams });
        }
        *streams = wanted;
        self.grown.notify_one();
        Ok(())
    }

    /// Whether [`Self::grow_to`] would succeed for `wanted` streams.
    #[must_use]
    pub fn can_grow_to(&self, wanted: u64) -> bool {
        let bytes = wanted.saturating_sub(*lock(&self.streams)) * self.stream_bytes;
        bytes == 0 || self.owner.get().is_some_and(|owner| lock(&self.pool.0).remaining_for(owner) >= bytes)
    }

    /// Whether the caller holds less than a quarter of its share, so that a table may grow ahead of its need.
    #[must_use]
    pub fn is_share_plentiful(&self) -> bool {
        let (held, remaining) = self.share();
        held < remaining / 3
    }

    /// Resolves when the connection should be replaced, because its table is oversized and its caller is short of
    /// memory. A connection with open calls is kept until seven eighths of the share are used, and an idle one until half
    /// of the share is. Cancel safe.
    pub async fn until_oversized(&self, open_calls: impl Fn() -> usize) {
        if *lock(&self.streams) == FREE_STREAMS {
            self.grown.notified().await;
        }
        let mut interval = CHECK_INTERVAL_MIN;
        loop {
            if timeout(interval, self.grown.notified()).await.is_ok() {
                interval = CHECK_INTERVAL_MIN;
                continue;
            }
            let calls = open_calls() as u64;
            let (held, remaining) = self.share();
            let is_short = if calls == 0 { held > remaining } else { held / 7 > remaining };
            if is_short && calls <= *lock(&self.streams) / OVERSIZED_DIVISOR {
                return;
            }
            interval = (2 * interval).min(CHECK_INTERVAL_MAX);
        }
    }

    /// The bytes that the caller holds, and those that it may still take.
    fn share(&self) -> (u64, u64) {
        let pool = lock(&self.pool.0);
        self.owner.get().map_or((0, 0), |owner| (pool.held_by(owner), pool.remaining_for(owner)))
    }
}

impl Drop for StreamTable {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.get() {
            let bytes = (*lock(&self.streams) - FREE_STREAMS) * self.stream_bytes;
            lock(&self.pool.0).release(owner, bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(pool: &StreamPool, name: &str) -> StreamTable {
        StreamTable::new(pool, Arc::new(Owner::Token(name.into()).into()), 1)
    }

    async fn is_replaced(table: &StreamTable, calls: usize) -> bool {
        timeout(Duration::from_secs(60), table.until_oversized(|| calls)).await.is_ok()
    }

    #[test]
    fn the_tables_of_one_caller_take_half_of_the_pool_until_their_connections_close() {
        let pool = StreamPool::with_limit(2048);
        let [first, second] = ["greedy"; 2].map(|name| table(&pool, name));
        first.grow_to(FREE_STREAMS + 1024).unwrap();
        second.grow_to(FREE_STREAMS).unwrap();
        assert!(!second.can_grow_to(FREE_STREAMS + 1));
        assert_eq!(second.grow_to(FREE_STREAMS + 1).unwrap_err().usage.held, 1024);
        table(&pool, "honest").grow_to(512).unwrap();
        drop(first);
        second.grow_to(1024).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_is_replaced_before_one_with_calls_and_a_busy_one_never() {
        let pool = StreamPool::with_limit(2048);
        let table = table(&pool, "greedy");
        // Whether the connection is replaced without calls, with one, and with many.
        for (streams, expected) in
            [(16, [false; 3]), (512, [false; 3]), (640, [true, false, false]), (1024, [true, true, false])]
        {
            table.grow_to(streams).unwrap();
            for (calls, expected) in [0, 1, 150].into_iter().zip(expected) {
                assert_eq!(is_replaced(&table, calls).await, expected, "{streams} streams, {calls} calls");
            }
        }
    }
}
