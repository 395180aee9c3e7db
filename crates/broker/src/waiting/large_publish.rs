//! Defers a publish of thousands of message copies, which takes tens of milliseconds and cannot be split.
//!
//! Such a publish lets the other callers and destinations have one turn. It starts only once all earlier entries are
//! durable, so that it does not delay their responses.
//!
//! Invariant: other publishes wait in the inbox behind a deferred publish, which keeps their order.

use crate::batch::Batch;
use crate::inbox::SharedInbox;
use crate::limits::CallerName;
use crate::publish::checks::route;
use crate::publish::types::{PublishCall, Target, TargetRange};
use crate::request::Request;
use crate::state::State;

/// The number of message copies above which a publish counts as large.
const LARGE_PUBLISH_COPIES: u64 = 4096;

/// A large publish that waits for earlier entries to become durable.
struct LargePublish {
    caller: CallerName,
    call: PublishCall,
    /// The log index that must be durable first.
    after_index: u64,
}

/// The large publish that has left the inbox, and must not start yet.
#[derive(Default)]
pub(super) struct DeferredPublish(Option<LargePublish>);

impl DeferredPublish {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Takes the next publish that may go into `batch`, from a caller that `admits` accepts.
    pub(super) fn next_publish(
        &mut self,
        inbox: &SharedInbox<Request>,
        state: &State,
        batch: &Batch,
        admits: impl Fn(&CallerName) -> bool,
    ) -> Option<(CallerName, PublishCall)> {
        let commit_index = state.replica().journal.commit_index();
        if self.0.is_some() {
            let publish = self.0.take_if(|publish| publish.after_index <= commit_index)?;
            return Some((publish.caller, publish.call));
        }
        let (caller, call) = loop {
            let (caller, call) = inbox.next_publish(&admits)?;
            if copies_bound(state, &call) <= LARGE_PUBLISH_COPIES {
                return Some((caller, call));
            }
            if call.has_given_way {
                break (caller, call);
            }
            inbox.put_back_publish(&caller, PublishCall { has_given_way: true, ..call });
        };
        let after_index = state.replica().last_id().index + u64::from(!batch.is_empty());
        if after_index > commit_index && is_large_publish(state, &call) {
            self.0 = Some(LargePublish { caller, call, after_index });
            return None;
        }
        Some((caller, call))
    }
}

/// An upper bound on the number of message copies that a call stores, which needs no routing.
fn copies_bound(state: &State, call: &PublishCall) -> u64 {
    let upper_bound = |TargetRange { target, count, .. }: &TargetRange| match target {
        Target::Queue(_) => u64::from(*count),
        Target::Topic(topic, _) => {
            let bindings = state.engine().topic(topic).map_or(0, |topic| topic.bindings().len());
            bindings as u64 * u64::from(*count)
        }
    };
    call.targets.iter().map(upper_bound).sum()
}

/// Whether a call stores more than `LARGE_PUBLISH_COPIES` message copies.
fn is_large_publish(state: &State, call: &PublishCall) -> bool {
    route(state, call).is_ok_and(|fanouts| {
        fanouts.iter().map(|fanout| u64::from(fanout.count)).sum::<u64>() > LARGE_PUBLISH_COPIES
    })
}
