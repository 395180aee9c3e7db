//! Pins keep messages resident while a feature waits for a read that it needs them for.

use std::collections::BTreeMap;

use bbq_types::{Command, QueueId, Sequence};

use crate::batch::Batch;
use crate::state::State;

/// The messages that must not be paged out, each with its number of pins.
#[derive(Debug, Default)]
pub(crate) struct Pins(BTreeMap<(QueueId, Sequence), usize>);

impl Pins {
    pub(crate) fn pin(&mut self, queue: QueueId, sequences: &[Sequence]) {
        for &sequence in sequences {
            *self.0.entry((queue, sequence)).or_default() += 1;
        }
    }

    pub(crate) fn unpin(&mut self, queue: QueueId, sequences: &[Sequence]) {
        for &sequence in sequences {
            if let Some(count) = self.0.remove(&(queue, sequence)).filter(|&count| count > 1) {
                self.0.insert((queue, sequence), count - 1);
            }
        }
    }

    /// Pages out those of `sequences` that are not pinned.
    pub(super) fn page_out(
        &self,
        state: &mut State,
        batch: &mut Batch,
        queue: QueueId,
        mut sequences: Vec<Sequence>,
    ) {
        sequences.retain(|&sequence| !self.0.contains_key(&(queue, sequence)));
        if !sequences.is_empty() {
            state.apply(batch, Command::PageOut { queue, sequences });
        }
    }
}
