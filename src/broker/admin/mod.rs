//! Administrative requests: creating, updating, listing and deleting queues, and redriving, deleting or
//! promoting individual messages.
//!
//! Invariant: a dry run performs the same checks as a real run and changes nothing.

pub(super) mod explain;
pub(super) mod peek;
pub(super) mod topics;

use std::collections::HashMap;

use bbq_engine::{Created, Depth, Outcome, Queue, Removals, Updated};
use bbq_store::Pressure;
use bbq_types::{
    Attributes, Command, LimitExceeded, LimitUnit, MessageRef, MoveEntry, MoveKind, MoveTarget, Overflow,
    QueueId, QueueName, QueueRecord, QueueSettings, Sequence, SettingsField, SubQueue,
};

use super::batch::Batch;
use super::error::BrokerError;
use super::maintenance::dead_letters::content_for_move;
use super::state::State;
use super::types::{MessageMove, MoveResult, Page, PageRequest, Patch, QueueView, RunMode, SelectedMessage};
use crate::limits::{CallerName, NamespaceChange};

/// The messages and bytes that a redrive (a move of selected messages) has assigned to one target queue.
#[derive(Debug, Default)]
struct TargetLoad {
    messages: u64,
    bytes: u64,
}

impl TargetLoad {
    /// Counts one more message, or returns the queue limit that it would exceed.
    fn add(&mut self, queue: &Queue, size: u64) -> Option<LimitExceeded> {
        let Self { messages, bytes } = *self;
        // A DROP_OLDEST queue accepts the message; its next publish trims the excess.
        let rejects_overflow = queue.settings().overflow == Overflow::Reject;
        let exceeded = queue
            .exceeded_limit(&Removals::default(), messages + 1, bytes + size)
            .filter(|_| rejects_overflow);
        if exceeded.is_none() {
            *self = Self { messages: messages + 1, bytes: bytes + size };
        }
        exceeded.map(|exceeded| match exceeded.unit {
            LimitUnit::Messages => {
                LimitExceeded { current: exceeded.current + messages, incoming: 1, ..exceeded }
            }
            LimitUnit::Bytes => {
                LimitExceeded { current: exceeded.current + bytes, incoming: size, ..exceeded }
            }
        })
    }
}

/// Creates a queue. Succeeds without a change if it already exists with the same settings.
pub(crate) fn create(
    state: &mut State,
    batch: &mut Batch,
    caller: &CallerName,
    name: QueueName,
    settings: QueueSettings,
    mode: RunMode,
) -> Result<QueueView, BrokerError> {
    match state.engine().check_create(&name, &settings) {
        Some(Created::New(_) | Created::Existed(_)) => {
            return state.queue_by_name(&name).map(|queue| state.queue_view(queue));
        }
        Some(Created::Conflict) => return Err(settings_conflict(state, name, &settings)),
        Some(Created::Cycle(cycle)) => return Err(BrokerError::Cycle(cycle)),
        None => state.check_disk_space()?,
    }
    state.usage().check_new_queue(state.engine(), caller)?;
    state.usage().check_quota(&NamespaceChange::new_queue(&name))?;
    match mode {
        RunMode::Dry => {
            let record = QueueRecord::new(QueueId(0), name, settings, batch.now);
            Ok(QueueView { record, depth: Depth::default(), consumers: 0 })
        }
        RunMode::Real => {
            state.apply(batch, Command::CreateQueue { name: name.clone(), settings });
            state.reschedule_dead_lettering(&name);
            let queue = state.queue_by_name(&name)?;
            let (id, view) = (queue.record().id, state.queue_view(queue));
            let (engine, usage) = state.engine_and_usage();
            usage.add_queue(engine, id, &name, caller);

            Ok(view)
        }
    }
}

/// Builds the error that lists the settings in which an existing queue differs from `requested`.
fn settings_conflict(state: &State, name: QueueName, requested: &QueueSettings) -> BrokerError {
    let settings = match state.queue_by_name(&name) {
        Ok(queue) => queue.settings(),
        Err(error) => return error,
    };
    let differs = |field: &SettingsField| settings.clone().with(requested, &[*field]) != *settings;
    BrokerError::SettingsConflict(name, SettingsField::ALL.iter().copied().filter(differs).collect())
}

pub(crate) fn update(
    state: &mut State,
    batch: &mut Batch,
    name: QueueName,
    patch: &Patch,
    mode: RunMode,
) -> Result<QueueView, BrokerError> {
    let queue = state.queue_by_name(&name)?;
    let id = queue.record().id;
    let settings = queue.settings().clone().with(&patch.settings, &patch.fields);
    settings.check().map_err(BrokerError::Settings)?;
    if let Some(waits_for) = &queue.settings().dead_letter_queue
        && settings.dead_letter_queue.is_none()
        && queue.dead().next().is_some()
    {
        let (dead, waits_for) = (queue.depth().dead, waits_for.clone());
        return Err(BrokerError::DeadLettersPending { queue: name, dead, waits_for });
    }
    match state.engine().check_update(queue, &settings) {
        None | Some(Updated::Done) => {}
        Some(Updated::NotEmpty(field)) => return Err(BrokerError::NotEmpty(name, field)),
        Some(Updated::Cycle(cycle)) => return Err(BrokerError::Cycle(cycle)),
    }
    if mode == RunMode::Dry {
        let view = state.queue_view(queue);
        return Ok(QueueView { record: QueueRecord { settings, ..view.record }, ..view });
    }
    state.apply(batch, Command::UpdateQueue { queue: id, settings });
    state.schedule_mut().schedule_dispatch(id);
    state.reschedule_dead_lettering(&name);
    state.queue_by_name(&name).map(|queue| state.queue_view(queue))
}

/// Moves the selected messages that still exist to their targets, stopping at the first full target.
pub(crate) fn move_messages(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    messages: Vec<MessageMove>,
) -> Result<MoveResult, BrokerError> {
    let queue = state.queue_by_name(name)?.record().id;
    if !matches!(state.store().pressure(), Pressure::None) {
        return Err(BrokerError::StoreBehind);
    }
    state.check_disk_space()?;
    check_selective_removal(state, name)?;
    let mut moves = Vec::with_capacity(messages.len());
    let mut incoming: HashMap<QueueId, TargetLoad> = HashMap::new();
    let mut full = None;
    for MessageMove { sequence, size, sub_queue, to: (target, content) } in messages {
        if !state.engine().queue(queue).is_some_and(|queue| still_exists(queue, sub_queue, sequence)) {
            continue;
        }
        let queue = state.queue_by_name(&target)?;
        let (id, content) = (queue.record().id, content_for_move(&content, Attributes::new()));
        if let Some(limit) = incoming.entry(id).or_default().add(queue, u64::from(content.size())) {
            full = Some(BrokerError::Full(target, limit));
            break;
        }
        let to = Some(MoveTarget { queue: id, content });
        moves.push(MoveEntry { sequence, size, priority: sub_queue.priority(), key: None, target: to });
    }
    if moves.is_empty() {
        return Ok(MoveResult { messages: 0, full });
    }
    let outcome = state.apply(batch, Command::Move { queue, kind: MoveKind::Selected, messages: moves });
    // Other messages may now be at the head of the queue.
    state.schedule_mut().schedule_dispatch(queue);
    match outcome {
        Outcome::Moved { messages } => {
            metrics::counter!("bbq_messages_redriven_total").increment(messages);
            Ok(MoveResult { messages, full })
        }
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}

/// Deletes a queue, disconnects its consumers, and returns the number of messages that it held.
pub(crate) fn delete(state: &mut State, batch: &mut Batch, name: QueueName) -> Result<u64, BrokerError> {
    let queue = state.queue_id(&name)?;
    let consumers = state.consumers().ids_of_queue(queue);
    let outcome = state.apply(batch, Command::DeleteQueue { queue });
    if let Outcome::DeadLetterQueueOf(by) = outcome {
        return Err(BrokerError::InUse { queue: name, by });
    }
    if let Outcome::QueueBound { topic, binding } = outcome {
        let (pattern, attributes) = (binding.pattern, binding.attributes);
        return Err(BrokerError::QueueBound { queue: name, topic, pattern, attributes });
    }
    let (_, usage) = state.engine_and_usage();
    usage.remove_queue(queue);

    // Dispatching a deleted queue clears its expiry timer.
    state.schedule_mut().schedule_dispatch(queue);
    for lease_owner in consumers {
        state.consumers_mut().close(batch, lease_owner, BrokerError::NoQueue(name.clone()));
    }
    match outcome {
        Outcome::Deleted { messages } => Ok(messages),
        _ => Err(BrokerError::NoQueue(name)),
    }
}

pub(crate) fn list(
    state: &State,
    page_request: &PageRequest<String>,
    prefix: &str,
) -> Page<QueueView, QueueName> {
    let from = if page_request.from.as_str() < prefix { prefix } else { &page_request.from };
    let mut queues =
        state.engine().queues_from(from).take_while(|queue| queue.record().name.as_str().starts_with(prefix));
    let items = queues.by_ref().take(page_request.count).map(|queue| state.queue_view(queue)).collect();
    Page { items, next: queues.next().map(|queue| queue.record().name.clone()) }
}

/// Checks that individual messages may be removed from the middle of the queue.
///
/// Deleting an untracked message (one that has no delivery state yet) leaves a tombstone until delivery
/// reaches that message. Tombstones count towards `broker.tracked_messages_max`.
fn check_selective_removal(state: &State, name: &QueueName) -> Result<(), BrokerError> {
    let queue = state.queue_by_name(name)?;
    let deleted = queue.deleted_count();
    if deleted > 0 && state.remaining_capacity(queue.record().id).tracked_messages == 0 {
        return Err(BrokerError::TooManyDeleted { queue: name.clone(), deleted });
    }
    Ok(())
}

/// Whether a message that the caller found earlier is still in the queue. The engine cannot check this: it
/// only counts untracked messages, so removing a missing one would remove another message in its place.
fn still_exists(queue: &Queue, sub_queue: SubQueue, sequence: Sequence) -> bool {
    queue.delivery_state(sequence).is_some()
        || queue.is_blocked(sequence)
        || queue.is_untracked(sub_queue, sequence)
}

/// Deletes the selected messages that still exist, and returns how many were deleted.
pub(crate) fn delete_messages(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    mut candidates: Vec<SelectedMessage>,
) -> Result<u64, BrokerError> {
    check_selective_removal(state, name)?;
    let queue = state.queue_by_name(name)?;
    candidates.sort_unstable_by_key(|selected| selected.sequence);
    candidates.dedup_by_key(|selected| selected.sequence);
    candidates.retain(|selected| still_exists(queue, selected.sub_queue, selected.sequence));
    let to_message_ref = |SelectedMessage { sequence, size, sub_queue }| MessageRef {
        sequence,
        size,
        priority: sub_queue.priority(),
    };
    let (queue, candidates) = (queue.record().id, candidates.into_iter().map(to_message_ref).collect());
    match state.apply(batch, Command::DeleteMessages { queue, candidates }) {
        Outcome::Dropped { messages } => {
            metrics::counter!("bbq_messages_deleted_total").increment(messages);
            Ok(messages)
        }
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}

/// Makes the given messages ready if they are delayed, and returns how many were promoted.
pub(crate) fn promote_messages(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    sequences: Vec<Sequence>,
) -> Result<u64, BrokerError> {
    check_selective_removal(state, name)?;
    let queue = state.queue_id(name)?;
    match state.apply(batch, Command::Promote { queue, sequences }) {
        Outcome::Requeued { messages } => Ok(messages),
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}
