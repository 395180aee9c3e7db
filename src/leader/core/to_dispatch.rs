//! The queues where a consumer may get a message: now, or once something has happened.

use std::collections::BTreeSet;

use bbq_types::QueueId;

use super::turns::Turns;

#[derive(Debug, Default)]
pub(crate) struct ToDispatch {
    now: Turns,
    /// With a consumer that gets nothing for some time.
    later: BTreeSet<QueueId>,
    /// That get nothing delivered until a checkpoint has made room.
    after_checkpoint: BTreeSet<QueueId>,
}

impl ToDispatch {
    pub(crate) fn insert(&mut self, queue: QueueId) {
        self.now.insert(queue);
    }

    pub(crate) fn wait_for_time(&mut self, queue: QueueId) {
        self.later.insert(queue);
    }

    pub(crate) fn wait_for_checkpoint(&mut self, queue: QueueId) {
        self.after_checkpoint.insert(queue);
    }

    /// Some time has passed. Consumers that got nothing for long enough get messages again.
    pub(crate) fn time_passed(&mut self) {
        self.now.extend(std::mem::take(&mut self.later));
    }

    pub(crate) fn checkpoint_ended(&mut self) {
        self.now.extend(std::mem::take(&mut self.after_checkpoint));
    }

    /// The queue whose turn it is.
    pub(crate) fn next(&mut self) -> Option<QueueId> {
        self.now.next()
    }

    pub(crate) fn len(&self) -> usize {
        self.now.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.now.is_empty()
    }
}

impl Extend<QueueId> for ToDispatch {
    fn extend<Q: IntoIterator<Item = QueueId>>(&mut self, queues: Q) {
        self.now.extend(queues);
    }
}
