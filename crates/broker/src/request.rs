//! A request to the broker, which is any call other than a publish.
//!
//! Each feature declares its own requests with `requests!`, and implements [`FeatureRequest`] for them. The inbox, the
//! waits and the coordinator know only that trait, so a new request changes only its feature.
//!
//! Invariant: a response is sent only after the entry that was being filled is committed. That holds for reads and
//! errors too, because they may reflect commands that are not yet durable.

use std::any::Any;

use bbq_store::IdQuery;
use bbq_types::FoundIds;

use crate::batch::{Batch, Outgoing};
use crate::call::Precondition;
use crate::cron::CronIndex;
use crate::dispatch::Dispatcher;
use crate::dispatch::streams::Streams;
use crate::error::BrokerError;
use crate::limits::CallerName;
use crate::maintenance::backup::Backups;
use crate::maintenance::dead_letters::DeadLetters;
use crate::maintenance::purge::Purges;
use crate::paging::Pager;
use crate::state::State;
use crate::waiting::names::Names;

/// A request in the inbox.
pub(crate) struct Request {
    /// The request is rejected unless these hold when it runs. Almost always empty.
    pub(crate) preconditions: Vec<Precondition>,
    pub(crate) body: Box<dyn FeatureRequest>,
}

/// The parts of the coordinator that a request may use, lent for the time of [`FeatureRequest::run`].
pub(crate) struct Context<'a> {
    pub(crate) state: &'a mut State,
    pub(crate) batch: &'a mut Batch,
    pub(crate) caller: &'a CallerName,
    /// The records of the ids of [`FeatureRequest::id_queries`].
    pub(crate) found: &'a FoundIds,
    pub(crate) streams: &'a mut Streams,
    pub(crate) dispatcher: &'a mut Dispatcher,
    pub(crate) pager: &'a mut Pager,
    pub(crate) dead_letters: &'a DeadLetters,
    pub(crate) purges: &'a mut Purges,
    pub(crate) backups: &'a mut Backups,
    pub(crate) schedules: &'a mut CronIndex,
}

/// The requests of one feature. The provided methods suit a request that never has to wait.
pub(crate) trait FeatureRequest: Reject + Any + Send {
    /// Handles the request, and returns its response. `None` if the request sends its response by another way.
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing>;

    /// The ids that must be looked up before the request runs.
    fn id_queries(&self, _state: &State) -> Vec<IdQuery> {
        Vec::new()
    }

    /// Adds the messages that must be paged in before the request runs.
    fn name_messages(&self, _state: &State, _names: &mut Names) {}

    /// Whether the request acks messages with results, which need memory until the next checkpoint.
    fn has_results(&self) -> bool {
        false
    }

    /// Whether the request reads messages from disk. Only a few such requests run at once.
    fn reads_messages(&self) -> bool {
        false
    }
}

/// A request that can be answered without being handled. `requests!` implements this trait.
pub(crate) trait Reject {
    /// The response with `error`, if the request has a response.
    fn reject(self: Box<Self>, error: BrokerError) -> Option<Outgoing>;
}

impl Request {
    /// Checks the preconditions, handles the request, and returns the response that must wait for the commit.
    pub(crate) fn run(self, context: Context<'_>) -> Option<Outgoing> {
        match context.state.check_preconditions(&self.preconditions) {
            Ok(()) => self.body.run(context),
            Err(error) => self.body.reject(error),
        }
    }
}
