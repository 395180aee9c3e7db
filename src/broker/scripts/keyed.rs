//! Leasing by ordering key, as the broker does it: the heads and what may go with them, then the lane, where messages whose turn
//! has not come are blocked.

use std::collections::BTreeMap;

use bbq_engine::Eligibility;
use bbq_types::{LeaseCandidate, LeaseOwnerId, Priority, QueueId, Sequence, SubQueue};

use super::{Keep, Script, pick};

impl<K: Keep> Script<K> {
    /// Up to `count` messages that `lease_owner` gets from a BY_KEY queue, plus the blocked messages before the last of them.
    pub(super) fn keyed(&self, id: QueueId, lease_owner: LeaseOwnerId, count: usize) -> Vec<LeaseCandidate> {
        let Some(queue) = self.engine.queue(id).filter(|queue| !queue.settings().paused) else {
            return Vec::new();
        };
        let epoch = self.engine.record().epoch;
        let of = |sequence: Sequence| {
            pick(sequence, self.names.published_as(id, sequence).expect("a line published it"))
        };
        let (mut candidates, mut given, mut dealt) = (Vec::new(), 0, BTreeMap::new());
        for head in queue.heads() {
            if given == count {
                return candidates;
            }
            let (run, more) = queue.followers(head, count - given - 1);
            given += 1 + run.len();
            candidates.extend(std::iter::once(head).chain(run).map(of));
            dealt.extend(queue.key_of(head).map(|key| (key, !more)));
        }
        let sub_queue = SubQueue::default();
        let untracked = self.names.published_from(id, queue.sub_queue(Priority::default()).cursor);
        for (sequence, message) in untracked.filter(|&(at, _)| queue.is_untracked(sub_queue, at)) {
            if given == count {
                break;
            }
            let free = |key| match (dealt.get(&key), queue.key_eligibility(key, sequence)) {
                (Some(&ours), _) => ours,
                (None, Eligibility::Anyone) => true,
                (None, Eligibility::Only(of, by)) => (of, by) == (epoch, lease_owner),
                (None, Eligibility::Nobody) => false,
            };
            let ours = message.key.is_none_or(free);
            if !ours && queue.at_most_once() {
                break;
            }
            dealt.extend(message.key.map(|key| (key, ours)));
            given += usize::from(ours);
            candidates.push(LeaseCandidate { terms_index: ours.then_some(0), ..pick(sequence, message) });
        }
        candidates
    }
}
