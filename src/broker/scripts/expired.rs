//! Messages that expire.

use bbq_engine::Outcome;
use bbq_types::{Command, MessageRef, Priority, QueueId, SubQueue};

use super::{Keep, LeaseCandidate, Reply, Script, fact, list, pick};

impl<K: Keep> Script<K> {
    /// Whether the time of a message is over, as the broker sees it.
    pub(super) fn is_over(&self, queue: QueueId, pick: &LeaseCandidate) -> bool {
        let message = self.names.published_as(queue, pick.sequence).expect("a line published it");
        let settings = self.engine.queue(queue).expect("it has messages").settings();
        // A moved message loses its own time to live.
        let envelope = message.content.envelope().filter(|_| message.source.is_none());
        let own = envelope.and_then(|envelope| envelope.time_to_live);
        settings.expires_at(message.at, own).is_some_and(|at| at <= self.now)
    }

    /// Removes the expired messages at the front of each priority, as the broker does.
    pub(super) fn expire(&mut self, name: &str) -> Reply {
        let id = self.names.queue(name);
        let over: Vec<_> = Priority::descending().flat_map(|priority| self.over(id, priority)).collect();
        over.iter().for_each(|pick| self.read(id, pick.sequence));
        let labels: Vec<_> = over.iter().map(|pick| self.names.label(id, pick.sequence)).collect();
        let candidates = over
            .iter()
            .map(|&LeaseCandidate { sequence, size, priority, .. }| MessageRef { sequence, size, priority })
            .collect();
        match self.apply(Command::Expire { queue: id, candidates }) {
            Outcome::Expired { messages } => {
                assert_eq!(messages, labels.len() as u64, "what is in front can expire");
                fact(list(labels))
            }
            Outcome::NoQueue => fact("no-queue"),
            other => panic!("a expire gave {other:?}"),
        }
    }

    fn over(&self, id: QueueId, priority: Priority) -> Vec<LeaseCandidate> {
        let Some(queue) = self.engine.queue(id) else { return Vec::new() };
        assert!(
            queue.may_expire() || self.ready_of(id).is_empty() || !self.any_over(id),
            "it may not expire"
        );
        let message = |sequence| self.names.published_as(id, sequence).expect("a line published it");
        let returned = queue.tracked_ready_of(priority).map(|sequence| pick(sequence, message(sequence)));
        let sub_queue = SubQueue::of(priority);
        let untracked = self.names.published_from(id, queue.sub_queue(priority).cursor);
        let untracked =
            untracked.filter(|&(at, it)| it.sub_queue == sub_queue && queue.is_untracked(sub_queue, at));
        let untracked = untracked.map(|(sequence, message)| pick(sequence, message));
        let over = |pick: &LeaseCandidate| self.is_over(id, pick);
        returned.take_while(over).chain(untracked.take_while(over)).collect()
    }

    fn any_over(&self, id: QueueId) -> bool {
        self.ready_of(id).into_iter().any(|sequence| {
            let message = self.names.published_as(id, sequence).expect("a line published it");
            self.is_over(id, &pick(sequence, message))
        })
    }
}
