//! The packed record of a publication's stored copies. A thousand neighbouring copies take no more space than one.

use super::runs::Runs;
use super::{Fanout, Published, QueueId, Sequence};

/// Records which queues got which messages of a publication, and whether each copy was stored or a duplicate.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PublishResult {
    /// Each queue with its range of messages and the first stored sequence.
    copies: Runs<4>,
    /// For each duplicate: its place among the copies, its place there, and the number of what is there.
    duplicates: Runs<3>,
}

impl PublishResult {
    /// Packs it.
    #[must_use]
    pub fn new(copies: &[Fanout], published: &[Published]) -> Self {
        let copy = |(copies, published): (&Fanout, &Published)| {
            [u64::from(copies.queue.0), u64::from(copies.from), u64::from(copies.count), published.first.0]
        };
        let duplicates = (0..).zip(published).flat_map(|(copy, published)| {
            published.duplicates.iter().map(move |&(place, there)| [copy, u64::from(place), there.0])
        });
        Self { copies: copies.iter().zip(published).map(copy).collect(), duplicates: duplicates.collect() }
    }

    /// The same again.
    #[must_use]
    pub fn unpack(&self) -> (Vec<Fanout>, Vec<Published>) {
        // They were numbers of 32 bits when they came.
        let small = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
        let copy = |[queue, from, count, first]: [u64; 4]| {
            let copies = Fanout { queue: QueueId(small(queue)), from: small(from), count: small(count) };
            (copies, Published { first: Sequence(first), duplicates: Vec::new() })
        };
        let (copies, mut published): (Vec<_>, Vec<_>) = self.copies.iter().map(copy).unzip();
        for [copy, place, there] in self.duplicates.iter() {
            if let Some(published) = usize::try_from(copy).ok().and_then(|copy| published.get_mut(copy)) {
                published.duplicates.push((small(place), Sequence(there)));
            }
        }
        (copies, published)
    }

    /// How much memory it takes besides its own size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.copies.bytes() + self.duplicates.bytes()
    }
}
