//! Counts per publisher the data that stays in memory: delayed messages until they are settled, deduplication ids until they are forgotten.
//!
//! Several token names may publish to one queue, and each counts for its own messages.
//! Only the leader knows this, so data from before a start counts for nobody.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use bbq_types::{FairShare, QueueId, Sequence};

use super::CallerName;

/// The counts of one kind of data, by publisher.
#[derive(Debug, Default)]
pub(crate) struct PublisherUsage {
    names: FairShare<CallerName>,
    /// Only queues that have some.
    queues: HashMap<QueueId, PublishedToQueue>,
}

/// The data that was published to one queue since the start and is still there.
#[derive(Debug, Default)]
pub(crate) struct PublishedToQueue {
    /// The publisher of each run of messages, and how many of them are left. A run lasts from its key to the next key.
    runs: BTreeMap<Sequence, (CallerName, u64)>,
    names: FairShare<CallerName>,
}

impl PublisherUsage {
    /// How many all of them have.
    pub(crate) fn held(&self) -> u64 {
        self.names.held()
    }

    /// How many a name has.
    pub(crate) fn held_by(&self, name: &CallerName) -> u64 {
        self.names.held_by(name)
    }

    /// How many of a queue's count for somebody.
    pub(crate) fn held_in(&self, queue: QueueId) -> u64 {
        self.queues.get(&queue).map_or(0, |published| published.names.held())
    }

    /// A name has published `count` more, behind all that are there; `first` is the first message of that publish.
    pub(crate) fn add(&mut self, queue: QueueId, name: &CallerName, first: Sequence, count: u64) {
        let PublishedToQueue { runs, names } = self.queues.entry(queue).or_default();
        match runs.values_mut().next_back() {
            Some((last, held)) if last == name => *held += count,
            Some(_) | None => _ = runs.insert(first, (Arc::clone(name), count)),
        }
        names.add(Arc::clone(name), count);
        self.names.add(Arc::clone(name), count);
    }

    /// This message is gone.
    pub(crate) fn remove(&mut self, queue: QueueId, sequence: Sequence) {
        let runs = self.queues.get(&queue).map(|published| &published.runs);
        let first = runs.and_then(|runs| runs.range(..=sequence).next_back()).map(|(&first, _)| first);
        if let Some(first) = first {
            self.take(queue, first, 1);
        }
    }

    /// So many are left in a queue: the first are gone.
    pub(crate) fn keep_last(&mut self, queue: QueueId, left: u64) {
        while let Some(PublishedToQueue { runs, names }) = self.queues.get(&queue)
            && names.held() > left
            && let Some((&first, &(_, held))) = runs.first_key_value()
        {
            let gone = held.min(names.held() - left);
            self.take(queue, first, gone);
        }
    }

    /// A queue is gone. What is left of it may be much, so drop it where nobody waits.
    pub(crate) fn delete(&mut self, queue: QueueId) -> Option<PublishedToQueue> {
        let gone = self.queues.remove(&queue)?;
        gone.names.owners().for_each(|(name, held)| self.names.release(name, held));
        Some(gone)
    }

    /// So many of a run are gone.
    fn take(&mut self, queue: QueueId, first: Sequence, gone: u64) {
        let Some(PublishedToQueue { runs, names }) = self.queues.get_mut(&queue) else { return };
        let Some((name, held)) = runs.get_mut(&first) else { return };
        names.release(name, gone);
        self.names.release(name, gone);
        *held -= gone;
        if *held == 0 {
            runs.remove(&first);
        }
        if runs.is_empty() {
            self.queues.remove(&queue);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUE: QueueId = QueueId(1);

    /// Two names publish in turn, three messages each time, from message 10 on.
    fn published() -> (PublisherUsage, [CallerName; 2]) {
        let (mut shares, names) = (PublisherUsage::default(), ["a", "b"].map(CallerName::from));
        for (turn, name) in names.iter().cycle().take(4).enumerate() {
            shares.add(QUEUE, name, Sequence(10 + 3 * turn as u64), 3);
        }
        (shares, names)
    }

    #[test]
    fn each_name_counts_for_its_own_messages_in_whatever_order_they_go() {
        let (mut shares, [a, b]) = published();
        assert_eq!((shares.held_by(&a), shares.held_by(&b)), (6, 6));
        // Of b, all of a later publish, then one of its first.
        for gone in [20, 19, 21, 13] {
            shares.remove(QUEUE, Sequence(gone));
        }
        assert_eq!((shares.held_by(&a), shares.held_by(&b)), (6, 2));
        shares.remove(QUEUE, Sequence(9));
        assert_eq!(shares.held_by(&a), 6, "it was there before the start");
        for gone in [10, 11, 12, 14, 15, 16, 17, 18] {
            shares.remove(QUEUE, Sequence(gone));
        }
        assert_eq!((shares.held(), shares.queues.len()), (0, 0), "nothing is left behind");
    }

    #[test]
    fn the_first_ids_are_forgotten_first() {
        let (mut shares, [a, b]) = published();
        shares.keep_last(QUEUE, 20);
        assert_eq!(shares.held(), 12, "what is forgotten was there before the start");
        shares.keep_last(QUEUE, 7);
        assert_eq!((shares.held_by(&a), shares.held_by(&b)), (3, 4));
        assert!(shares.delete(QUEUE).is_some() && shares.delete(QUEUE).is_none());
        assert_eq!((shares.held(), shares.queues.len()), (0, 0));
    }
}
