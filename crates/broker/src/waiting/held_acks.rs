//! Holds acks with results back while results arrive faster than checkpoints write them. The limit on leases cannot
//! prevent that, because a small message can have a large result.
//!
//! Invariants:
//! - An ack waits at most [`WAIT_MAX`], so work can finish however slow a checkpoint is. Its results may then be dropped.
//! - A held call keeps its place in the inbox and its request's memory, which bounds their number and size.

use std::collections::VecDeque;

use bbq_types::{Millis, Timestamp};

use crate::limits::{CallerName, Permit};
use crate::request::Request;
use crate::state::State;

const WAIT_MAX: Millis = Millis::seconds(2);

type Call = (Permit<CallerName>, Request);

/// The calls in the order of their arrival, each with the end of its wait.
#[derive(Default)]
pub(crate) struct HeldAcks(VecDeque<(Timestamp, Call)>);

impl HeldAcks {
    /// Returns `call` unless it has to wait. [`Self::next_call`] then returns it later.
    pub(crate) fn admit(&mut self, state: &State, now: Timestamp, call: Call) -> Option<Call> {
        if !call.1.body.has_results() || self.is_empty() && state.store().has_memory_for_results() {
            return Some(call);
        }
        self.0.push_back((now.after(WAIT_MAX), call));
        None
    }

    /// When [`Self::next_call`] returns a call at the latest.
    pub(crate) fn next_deadline(&self, state: &State) -> Option<Timestamp> {
        let &(until, _) = self.0.front()?;
        Some(if state.store().has_memory_for_results() { Timestamp(0) } else { until })
    }

    pub(crate) fn next_call(&mut self, state: &State, now: Timestamp) -> Option<Call> {
        self.next_deadline(state).filter(|&at| at <= now)?;
        self.0.pop_front().map(|(_, call)| call)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
