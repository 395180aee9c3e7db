//! Lets concurrent callers of an expensive read share its result.
//!
//! Invariant: a caller gets the result of a read that began after its own call, so it is never stale.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// Runs one read at a time for each key `K`. The callers that arrive meanwhile share the next one.
pub(crate) struct Coalescer<K, V>(Mutex<HashMap<K, Weak<Reads<V>>>>);

/// The reads of one key, for as long as it has callers.
struct Reads<V> {
    begun: AtomicU64,
    /// The number and the result of the last read that succeeded. Locked during a read.
    latest: tokio::sync::Mutex<Option<(u64, V)>>,
}

impl<K, V> Default for Coalescer<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V: Clone> Coalescer<K, V> {
    /// Returns the result of `read`, or of another caller's read. Errors are not shared. Cancel safe.
    pub(crate) async fn run<E>(&self, key: K, read: impl Future<Output = Result<V, E>>) -> Result<V, E> {
        let reads = self.reads_of(key);
        let begun_before = reads.begun.load(Ordering::SeqCst);
        let mut latest = reads.latest.lock().await;
        if let Some((_, value)) = latest.as_ref().filter(|(number, _)| *number >= begun_before) {
            return Ok(value.clone());
        }
        let number = reads.begun.fetch_add(1, Ordering::SeqCst);
        let value = read.await?;
        *latest = Some((number, value.clone()));
        Ok(value)
    }

    fn reads_of(&self, key: K) -> Arc<Reads<V>> {
        let mut keys = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        keys.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            keys.retain(|_, reads| reads.strong_count() > 0);
            let reads = Arc::new(Reads { begun: AtomicU64::new(0), latest: tokio::sync::Mutex::new(None) });
            keys.insert(key, Arc::downgrade(&reads));
            reads
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test]
    async fn callers_that_arrive_during_a_read_share_the_next_one() {
        let coalescer = Coalescer::default();
        let count = AtomicU64::new(0);
        let read = async || {
            tokio::task::yield_now().await;
            Ok::<_, ()>(count.fetch_add(1, Ordering::Relaxed))
        };
        let results = join_all((0..4).map(|_| coalescer.run("key", read()))).await;
        assert_eq!(results, [Ok(0), Ok(1), Ok(1), Ok(1)]);
        assert_eq!(coalescer.run("key", read()).await, Ok(2));
    }
}
