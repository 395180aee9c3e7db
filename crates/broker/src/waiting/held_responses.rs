//! Holds back the response to a publish that has overfilled DROP_OLDEST queues, until `maintenance::trim` has trimmed
//! them. Publishers therefore cannot outrun the trimming.
//!
//! Invariant: a held response keeps its call's place in the inbox, which bounds the number of held responses.

use bbq_types::{Durability, QueueId};

use crate::batch::{Batch, Outgoing};
use crate::limits::{CallerName, Permit};
use crate::maintenance::trim::Trimmer;
use crate::state::State;

/// The response to a publish that was applied, and that overfilled DROP_OLDEST queues.
pub(crate) struct HeldResponse {
    /// The queues that have yet to be trimmed.
    pub(crate) queues: Vec<QueueId>,
    pub(crate) response: Outgoing,
    pub(crate) durability: Durability,
    /// Keeps the call counted in the inbox.
    pub(crate) _permit: Permit<CallerName>,
}

#[derive(Default)]
pub(super) struct HeldResponses(Vec<HeldResponse>);

impl HeldResponses {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn hold(&mut self, response: HeldResponse) {
        self.0.push(response);
    }

    /// Sends the responses whose queues have been trimmed.
    pub(super) fn release(&mut self, state: &mut State, batch: &mut Batch, trimmer: &mut Trimmer) {
        let released = self.0.extract_if(.., |held| {
            held.queues.retain(|&queue| trimmer.is_pending(state, queue));
            held.queues.is_empty()
        });
        for held in released {
            batch.send_when_durable(held.response, held.durability);
        }
    }
}
