//! The progress of unfinished messages with an id, and the calls that wait for them. Only the leader has these.
//!
//! A waiting call is woken by closing its channel, and then asks again. So it is harmless to wake one too often.

use std::collections::BTreeMap;

use bbq_types::{Change, IdChange, QueueId, Sequence};
use bytes::Bytes;
use tokio::sync::oneshot;

/// The memory of a progress besides its content, in bytes.
const PROGRESS_OVERHEAD_BYTES: usize = 96;

/// The event that ends the wait of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitFor {
    Outcome,
    AnyChange,
}

/// Resolves, with an error, when its message may have changed.
pub type Changed = oneshot::Receiver<()>;

type MessageKey = (QueueId, Sequence);

#[derive(Default)]
pub(crate) struct Watchers {
    waiting: BTreeMap<MessageKey, Vec<(WaitFor, oneshot::Sender<()>)>>,
    /// Only of leased messages.
    progress: BTreeMap<MessageKey, Bytes>,
    progress_bytes: usize,
}

fn cost_of(progress: &Bytes) -> usize {
    progress.len() + PROGRESS_OVERHEAD_BYTES
}

impl Watchers {
    pub(crate) fn watch(&mut self, queue: QueueId, sequence: Sequence, wait_for: WaitFor) -> Changed {
        let (sender, receiver) = oneshot::channel();
        let waiting = self.waiting.entry((queue, sequence)).or_default();
        // Before the list grows, so that calls which have ended cannot pile up between two ticks.
        if waiting.len() == waiting.capacity() {
            waiting.retain(|(_, sender)| !sender.is_closed());
        }
        waiting.push((wait_for, sender));
        receiver
    }

    /// Drops the channels of calls that have ended.
    pub(crate) fn remove_closed(&mut self) {
        self.waiting.retain(|_, waiting| {
            waiting.retain(|(_, sender)| !sender.is_closed());
            !waiting.is_empty()
        });
    }

    pub(crate) fn wake_all(&mut self) {
        self.waiting.clear();
    }

    /// Wakes the calls that wait for any change of a message of `queue`.
    pub(crate) fn wake_on_changes_in(&mut self, queue: QueueId) {
        for (_, waiting) in self.waiting.range_mut((queue, Sequence(0))..=(queue, Sequence(u64::MAX))) {
            waiting.retain(|&(wait_for, _)| wait_for == WaitFor::Outcome);
        }
    }

    pub(crate) fn progress(&self, queue: QueueId, sequence: Sequence) -> Option<&Bytes> {
        self.progress.get(&(queue, sequence))
    }

    /// Replaces the progress of a leased message, unless all together would exceed `bytes_max`.
    pub(crate) fn set_progress(
        &mut self,
        queue: QueueId,
        sequence: Sequence,
        progress: Bytes,
        bytes_max: usize,
    ) {
        self.clear_progress((queue, sequence));
        if self.progress_bytes + cost_of(&progress) <= bytes_max {
            self.progress_bytes += cost_of(&progress);
            self.progress.insert((queue, sequence), progress);
        }
        self.wake_on_change((queue, sequence));
    }

    fn clear_progress(&mut self, key: MessageKey) {
        self.progress_bytes -= self.progress.remove(&key).as_ref().map_or(0, cost_of);
    }

    fn wake_on_change(&mut self, key: MessageKey) {
        if let Some(waiting) = self.waiting.get_mut(&key) {
            waiting.retain(|&(wait_for, _)| wait_for == WaitFor::Outcome);
        }
    }

    /// Follows the changes of one command.
    pub(crate) fn on_changes(&mut self, changes: &[Change]) {
        if self.waiting.is_empty() && self.progress.is_empty() {
            return;
        }
        let all_of = |queue| (queue, Sequence(0))..=(queue, Sequence(u64::MAX));
        for change in changes {
            match *change {
                Change::Tracked { queue, sequence, ref delivery_state } => {
                    if delivery_state.lease().is_none() {
                        self.clear_progress((queue, sequence));
                    }
                    if delivery_state.is_dead() {
                        self.waiting.remove(&(queue, sequence));
                    }
                    self.wake_on_change((queue, sequence));
                }
                Change::Ids { queue, change: IdChange::Ended(sequence, _) } => {
                    self.clear_progress((queue, sequence));
                    self.waiting.remove(&(queue, sequence));
                }
                Change::Purged { queue, .. } => {
                    self.waiting.extract_if(all_of(queue), |_, _| true).for_each(drop);
                }
                Change::Deleted { queue } => {
                    self.waiting.extract_if(all_of(queue), |_, _| true).for_each(drop);
                    let cleared = self.progress.extract_if(all_of(queue), |_, _| true);
                    self.progress_bytes -= cleared.map(|(_, progress)| cost_of(&progress)).sum::<usize>();
                }
                _ => {}
            }
        }
    }
}
