//! Sizes of messages that are next to go from a queue that is full. Those that are on disk only are read when they are needed.

use std::collections::{BTreeMap, HashMap};

use bbq_engine::Engine;
use bbq_types::{Sequence, SubQueueId};

/// The known sizes, by lane.
#[derive(Default)]
pub(crate) struct Sizes(HashMap<SubQueueId, Known>);

/// The sizes of all untracked messages of a lane from one up to, but not including, another.
struct Known {
    from: Sequence,
    until: Sequence,
    sizes: BTreeMap<Sequence, u32>,
}

/// Sizes that were read.
pub(crate) struct SizesRead {
    pub(crate) sub_queue: SubQueueId,
    pub(crate) from: Sequence,
    pub(crate) sizes: Result<Vec<(Sequence, u32)>, String>,
}

impl Sizes {
    /// The first message of a lane from one on, if all from there on to it are known.
    pub(crate) fn next(&self, sub_queue: SubQueueId, from: Sequence) -> Option<(Sequence, u32)> {
        let known = self.0.get(&sub_queue).filter(|known| (known.from..known.until).contains(&from))?;
        known.sizes.range(from..).next().map(|(&sequence, &size)| (sequence, size))
    }

    /// Adds sizes of a lane from `from` on to what is known.
    pub(crate) fn learn(&mut self, sub_queue: SubQueueId, from: Sequence, sizes: Vec<(Sequence, u32)>) {
        let until = sizes.last().map_or(from, |&(last, _)| last.next());
        match self.0.get_mut(&sub_queue) {
            Some(known) if known.until == from => {
                known.until = until;
                known.sizes.extend(sizes);
            }
            Some(_) | None => {
                self.0.insert(sub_queue, Known { from, until, sizes: sizes.into_iter().collect() });
            }
        }
    }

    /// Forgets what has gone.
    pub(crate) fn tidy(&mut self, engine: &Engine) {
        self.0.retain(|sub_queue, known| {
            let Some(queue) = engine.queue(sub_queue.queue) else { return false };
            let cursor = queue.sub_queue(sub_queue.sub_queue.priority()).cursor;
            known.sizes = known.sizes.split_off(&cursor);
            !known.sizes.is_empty()
        });
    }
}
