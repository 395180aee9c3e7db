//! Sizes of messages that are next to go from a queue that is full. Those that are on disk only are read when they are needed.

use std::collections::{BTreeMap, HashMap};

use bbq_engine::Engine;
use bbq_types::{LaneId, Sequence};

/// The known sizes, by lane.
#[derive(Default)]
pub(crate) struct Sizes(HashMap<LaneId, Known>);

/// The sizes of all untracked messages of a lane from one up to, but not including, another.
struct Known {
    from: Sequence,
    until: Sequence,
    sizes: BTreeMap<Sequence, u32>,
}

/// Sizes that were read.
pub(crate) struct SizesRead {
    pub(crate) lane: LaneId,
    pub(crate) from: Sequence,
    pub(crate) sizes: Result<Vec<(Sequence, u32)>, String>,
}

impl Sizes {
    /// The first message of a lane from one on, if all from there on to it are known.
    pub(crate) fn next(&self, lane: LaneId, from: Sequence) -> Option<(Sequence, u32)> {
        let known = self.0.get(&lane).filter(|known| (known.from..known.until).contains(&from))?;
        known.sizes.range(from..).next().map(|(&sequence, &size)| (sequence, size))
    }

    /// Adds sizes of a lane from `from` on to what is known.
    pub(crate) fn learn(&mut self, lane: LaneId, from: Sequence, sizes: Vec<(Sequence, u32)>) {
        let until = sizes.last().map_or(from, |&(last, _)| last.next());
        match self.0.get_mut(&lane) {
            Some(known) if known.until == from => {
                known.until = until;
                known.sizes.extend(sizes);
            }
            Some(_) | None => {
                self.0.insert(lane, Known { from, until, sizes: sizes.into_iter().collect() });
            }
        }
    }

    /// Forgets what has gone.
    pub(crate) fn tidy(&mut self, engine: &Engine) {
        self.0.retain(|lane, known| {
            let Some(queue) = engine.queue(lane.queue) else { return false };
            let frontier = queue.lane(lane.lane.priority()).frontier;
            known.sizes = known.sizes.split_off(&frontier);
            !known.sizes.is_empty()
        });
    }
}
