//! The places where a call waits after it has left the inbox. A call passes them in this order:
//!
//! | step | a publish | any other request | waits for |
//! |--:|---|---|---|
//! | 1 | `large_publish`, if it stores thousands of copies | | earlier entries to be durable |
//! | 1 | | `held_acks`, if it acks with results | a checkpoint to free memory, for 2 s at most |
//! | 2 | `page_faults` | `page_faults` | the ids and the paged messages that it names |
//! | 3 | the call runs | the call runs | |
//! | 4 | `held_responses`, if it overfills a DROP_OLDEST queue | | the trim of that queue |
//!
//! A schedule that is due enters at step 2. Every response then waits for its entry, in the task's outbox.
//!
//! Invariants:
//! - A call never returns to an earlier step.
//! - A waiting call keeps its place in the inbox, which bounds the number and the size of waiting calls.

mod held_acks;
pub(crate) mod held_responses;
mod large_publish;
pub(crate) mod names;
pub(crate) mod page_faults;

use bbq_types::Timestamp;

use self::held_acks::HeldAcks;
use self::held_responses::{HeldResponse, HeldResponses};
use self::large_publish::DeferredPublish;
use self::page_faults::{Call, PageFaults, ReadyCall};
use crate::batch::Batch;
use crate::error::Stopped;
use crate::inbox::SharedInbox;
use crate::limits::{CallerName, Permit};
use crate::maintenance::trim::Trimmer;
use crate::paging::Pins;
use crate::publish::types::PublishCall;
use crate::request::Request;
use crate::state::State;

/// The calls that have left the inbox, and have no response yet.
#[derive(Default)]
pub(crate) struct WaitingCalls {
    large_publish: DeferredPublish,
    held_acks: HeldAcks,
    page_faults: PageFaults,
    held_responses: HeldResponses,
}

impl WaitingCalls {
    pub(crate) fn is_empty(&self) -> bool {
        self.large_publish.is_empty()
            && self.held_acks.is_empty()
            && self.page_faults.is_empty()
            && self.held_responses.is_empty()
    }

    pub(crate) fn has_large_publish(&self) -> bool {
        !self.large_publish.is_empty()
    }

    /// Whether a further publish of `caller` may leave the inbox.
    pub(crate) fn admits_publish(&self, caller: &CallerName) -> bool {
        self.large_publish.is_empty() && !self.page_faults.is_holding_up(caller)
    }

    /// Step 1 of a publish. Takes the next publish that may go into `batch`, from a caller that `admits` accepts.
    pub(crate) fn next_publish(
        &mut self,
        inbox: &SharedInbox<Request>,
        state: &State,
        batch: &Batch,
        admits: impl Fn(&CallerName) -> bool,
    ) -> Option<(CallerName, PublishCall)> {
        let admits = |caller: &CallerName| admits(caller) && !self.page_faults.is_holding_up(caller);
        self.large_publish.next_publish(inbox, state, batch, admits)
    }

    /// Step 1 of a request. Returns the request unless it is held; [`Self::next_held_ack`] then returns it later.
    pub(crate) fn admit_request(
        &mut self,
        state: &State,
        now: Timestamp,
        call: (Permit<CallerName>, Request),
    ) -> Option<(Permit<CallerName>, Request)> {
        self.held_acks.admit(state, now, call)
    }

    pub(crate) fn next_held_ack(
        &mut self,
        state: &State,
        now: Timestamp,
    ) -> Option<(Permit<CallerName>, Request)> {
        self.held_acks.next_call(state, now)
    }

    /// When [`Self::next_held_ack`] returns a request at the latest.
    pub(crate) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        self.held_acks.next_deadline(state)
    }

    /// Step 2. Returns `call` if it can run at once; [`Self::next_faulted_call`] returns any other call later.
    pub(crate) fn load(
        &mut self,
        state: &State,
        batch: &Batch,
        caller: &CallerName,
        call: Call,
    ) -> Option<ReadyCall> {
        self.page_faults.admit(state, batch, caller, call)
    }

    /// See [`PageFaults::next_call`].
    pub(crate) fn next_faulted_call(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &mut Pins,
    ) -> Result<Option<ReadyCall>, Stopped> {
        self.page_faults.next_call(state, batch, pins)
    }

    /// Whether [`Self::next_faulted_call`] has work.
    pub(crate) fn has_work(&self) -> bool {
        self.page_faults.has_work()
    }

    /// Step 4. [`Self::release_responses`] sends the response later.
    pub(crate) fn hold_response(&mut self, response: HeldResponse) {
        self.held_responses.hold(response);
    }

    pub(crate) fn release_responses(&mut self, state: &mut State, batch: &mut Batch, trimmer: &mut Trimmer) {
        self.held_responses.release(state, batch, trimmer);
    }
}
