//! The requests that manage queues and their holds, and that redrive, delete or promote single messages.

use bbq_store::{IdDetail, IdQuery};
use bbq_types::{Group, Hold, QueueName, QueueSettings, Sequence};

use super::holds::{self, HoldChange, HoldView};
use super::types::{MessageMove, MoveResult, NewQueue, Patch, SelectedMessage, UpdatedQueue};
use crate::batch::{Outgoing, prepare_response};
use crate::call::{Page, PageRequest, RunMode};
use crate::error::BrokerError;
use crate::handle::{Handle, requests};
use crate::paging::Among;
use crate::request::{Context, FeatureRequest};
use crate::state::State;
use crate::stats::queue_view::QueueView;
use crate::waiting::names::{Names, id_queries};
use crate::{admin, jobs};

requests! {
    /// A request about whole queues.
    enum QueueRequest;

    /// Creates a queue, or validates its creation. Safe to retry; fails if it exists with other settings.
    Create => pub fn try_create(queue: QueueName, new: NewQueue, mode: RunMode) -> QueueView;
    /// Changes a queue's settings, or validates the change. Safe to retry; fails if the result is invalid.
    Update => pub fn try_update(queue: QueueName, patch: Patch, mode: RunMode) -> UpdatedQueue;
    /// Deletes a queue and returns the number of messages that it held. Fails if another queue or a topic
    /// refers to it.
    Delete => pub fn delete(queue: QueueName) -> u64;
    /// Returns a queue's settings and depth.
    Show => pub fn show(queue: QueueName) -> QueueView;
    /// Lists the queues whose names start with `prefix`, in name order.
    List => pub fn list(page_request: PageRequest<String>, prefix: String) -> Page<QueueView, QueueName>;
}

impl FeatureRequest for QueueRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, .. } = context;
        let response = match *self {
            Self::Create { queue, new, mode, reply } => {
                prepare_response(reply, admin::create(state, batch, queue, new, mode))
            }
            Self::Update { queue, patch, mode, reply } => {
                prepare_response(reply, admin::update(state, batch, queue, &patch, mode))
            }
            Self::Delete { queue, reply } => {
                // Look the id up first: the name no longer resolves after the deletion.
                let id = state.queue_id(&queue);
                let result = admin::delete(state, batch, queue.clone());
                if let (Ok(id), Ok(_)) = (id, &result) {
                    state.consumers_mut().close_queue(batch, id, &BrokerError::NoQueue(queue));
                }
                prepare_response(reply, result)
            }
            Self::Show { queue, reply } => {
                prepare_response(reply, state.queue_by_name(&queue).map(|queue| state.queue_view(queue)))
            }
            Self::List { page_request, prefix, reply } => {
                batch.count_listing();

                prepare_response(reply, Ok(admin::list(state, &page_request, &prefix)))
            }
        };
        Some(response)
    }
}

impl Handle {
    /// Creates a queue. See [`try_create`](Self::try_create).
    pub async fn create(&self, queue: QueueName, settings: QueueSettings) -> Result<QueueView, BrokerError> {
        self.try_create(queue, settings.into(), RunMode::Real).await
    }

    /// Changes a queue's settings. See [`try_update`](Self::try_update).
    pub async fn update(&self, queue: QueueName, patch: Patch) -> Result<QueueView, BrokerError> {
        Ok(self.try_update(queue, patch, RunMode::Real).await?.view)
    }
}

requests! {
    /// A request that changes the messages that a peek has found.
    enum MessageRequest;

    /// Moves messages to other queues, stopping at the first full target. Safe to retry.
    Move => pub fn move_messages(queue: QueueName, messages: Vec<MessageMove>) -> MoveResult;
    /// Deletes messages in any state, and returns how many still existed. Safe to retry; fails if the queue
    /// has too many tombstones.
    Delete => pub fn delete_messages(queue: QueueName, messages: Vec<SelectedMessage>) -> u64;
    /// Makes delayed messages ready now, and returns how many were delayed. Safe to retry.
    Promote => pub fn promote_messages(queue: QueueName, sequences: Vec<Sequence>) -> u64;
}

impl FeatureRequest for MessageRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, found, .. } = context;
        let response = match *self {
            Self::Move { queue, messages, reply } => {
                prepare_response(reply, admin::move_messages(state, batch, &queue, messages, found))
            }
            Self::Delete { queue, messages, reply } => {
                prepare_response(reply, admin::delete_messages(state, batch, &queue, messages))
            }
            Self::Promote { queue, sequences, reply } => {
                prepare_response(reply, admin::promote_messages(state, batch, &queue, sequences))
            }
        };
        Some(response)
    }

    fn id_queries(&self, state: &State) -> Vec<IdQuery> {
        let Self::Move { messages, .. } = self else { return Vec::new() };
        let keys = messages.iter().filter_map(|moved| jobs::MoveKeys::of(state, moved));
        id_queries(keys.flat_map(|keys| keys.source.into_iter().chain([keys.target])), IdDetail::Summary)
    }

    fn name_messages(&self, state: &State, names: &mut Names) {
        match self {
            Self::Move { queue, messages, .. } => {
                names.add(state, queue, Among::All, messages.iter().map(|moved| moved.message.sequence));
            }
            Self::Delete { queue, messages, .. } => {
                names.add(state, queue, Among::All, messages.iter().map(|selected| selected.sequence));
            }
            Self::Promote { queue, sequences, .. } => {
                names.add(state, queue, Among::All, sequences.iter().copied());
            }
        }
    }
}

requests! {
    /// A request about a queue's holds.
    enum HoldRequest;

    /// Pauses, resumes or throttles a kind or a key, and returns its hold before and after. Safe to retry.
    UpdateHold => pub fn update_hold(queue: QueueName, group: Group, change: HoldChange) -> (Hold, HoldView);
    /// Lists the holds that are in force.
    Holds => pub fn holds(queue: QueueName) -> Vec<HoldView>;
}

impl FeatureRequest for HoldRequest {
    fn run(self: Box<Self>, context: Context<'_>) -> Option<Outgoing> {
        let Context { state, batch, .. } = context;
        let response = match *self {
            Self::UpdateHold { queue, group, change, reply } => {
                prepare_response(reply, holds::update(state, batch, &queue, group, change))
            }
            Self::Holds { queue, reply } => {
                batch.count_listing();
                prepare_response(
                    reply,
                    state.queue_by_name(&queue).map(|queue| holds::list(queue, batch.now)),
                )
            }
        };
        Some(response)
    }
}
