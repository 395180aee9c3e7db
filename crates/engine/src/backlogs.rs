//! Keeps each queue's [`Ledger`](bbq_types::Ledger), and from those the [`Backlogs`] of all publishers.
//!
//! A message is charged when it is stored, and keeps its publisher when it moves to another queue. Its charge
//! is released at the end of the command that settles it. A message with a tombstone is settled only once the
//! cursor passes it, which is also when its disk space is freed.

use bbq_types::{
    Backlogs, Change, Content, PublisherName, QueueId, Sequence, SubQueue, SubQueueId, disk_cost,
};

use super::outcome::Effects;
use super::{Engine, Queue};

/// A message that has left its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SettledMessage {
    pub(crate) queue: QueueId,
    pub(crate) sub_queue: SubQueue,
    pub(crate) sequence: Sequence,
    pub(crate) size: u32,
}

impl Effects {
    /// Reports the removal of a message to the store, and has its charge released.
    pub(crate) fn settle(&mut self, message: SettledMessage) {
        let SettledMessage { queue, sub_queue, sequence, .. } = message;
        self.changes.push(Change::Settled { queue, sub_queue, sequence });
        self.settled.push(message);
    }

    pub(crate) fn settle_all(&mut self, messages: Vec<SettledMessage>) {
        messages.into_iter().for_each(|message| self.settle(message));
    }
}

impl Engine {
    /// The disk space that each token name's messages take, as estimated by [`disk_cost`].
    #[must_use]
    pub fn backlogs(&self) -> &Backlogs {
        &self.backlogs
    }

    /// Releases the charges of the messages that the current command has settled.
    pub(super) fn release_settled(&mut self, effects: &mut Effects) {
        let settled = std::mem::take(&mut effects.settled);
        let runs_of = |message: &SettledMessage| (message.queue, message.sub_queue.is_delayed());
        for messages in settled.chunk_by(|a, b| runs_of(a) == runs_of(b)) {
            let SettledMessage { queue: id, sub_queue, .. } = messages[0];
            let Some(queue) = self.queues.get_mut(&id) else { continue };
            let costs = messages.iter().map(|message| (message.sequence, disk_cost(1, message.size.into())));
            queue.ledger_mut().runs_mut(sub_queue).release(costs, &mut self.backlogs);
            self.dirty_queues.insert(id);
        }
    }

    /// The publisher of a message, also of one that the current command has settled.
    pub(super) fn publisher_of(&self, id: SubQueueId, sequence: Sequence) -> PublisherName {
        let runs = self.queues.get(&id.queue).map(|queue| queue.record().ledger.runs(id.sub_queue));
        runs.map(|runs| runs.publisher_of(sequence)).unwrap_or_default()
    }

    /// Panics if a ledger does not match its queue, or the backlogs do not match the ledgers.
    pub(super) fn verify_backlogs(&self) {
        let mut backlogs = Backlogs::default();
        for queue in self.queues.values() {
            let ledger = &queue.record().ledger;
            let depth = queue.depth();
            let messages = depth.messages() + queue.deleted_count() as u64;
            assert_eq!(
                ledger.charges().map(|charge| charge.bytes).sum::<u64>(),
                disk_cost(messages, depth.bytes + queue.deleted_bytes()),
                "a ledger does not match the messages of its queue"
            );
            backlogs.add_ledger(ledger);
        }
        assert_eq!(self.backlogs, backlogs, "the backlogs are out of date");
    }
}

impl Queue {
    /// Charges `publisher` for the messages that [`Queue::publish`] has stored from `first` on.
    pub(super) fn charge(
        &mut self,
        publisher: &PublisherName,
        first: Sequence,
        messages: &[Content],
        sub_queues: &[(u32, SubQueue)],
        backlogs: &mut Backlogs,
    ) {
        let cost = |content: &Content| disk_cost(1, content.size().into());
        let delayed = sub_queues.iter().filter(|(_, sub_queue)| sub_queue.is_delayed());
        let delayed = delayed.filter_map(|&(index, _)| messages.get(usize::try_from(index).ok()?));
        let all = messages.iter().map(cost).sum::<u64>();
        let delayed = delayed.map(cost).sum::<u64>();
        let ledger = self.ledger_mut();
        ledger.undelayed.charge(first, publisher, all - delayed, backlogs);
        ledger.delayed.charge(first, publisher, delayed, backlogs);
    }
}
