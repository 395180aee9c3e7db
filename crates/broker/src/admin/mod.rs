//! Administrative requests: creating, updating, listing and deleting queues, and redriving, deleting or
//! promoting individual messages.
//!
//! Invariant: a dry run performs the same checks as a real run and changes nothing.

pub(super) mod consumers;
pub(super) mod explain;
pub(super) mod explanation;
pub(super) mod holds;
pub(super) mod peek;
mod redrive_mark;
pub(super) mod requests;
pub(super) mod tokens;
pub(super) mod topics;
pub(super) mod types;

use std::collections::HashMap;
use std::sync::Arc;

use crate::jobs;
use bbq_engine::{CreateCheck, Depth, Outcome, Queue, TOMBSTONE_BYTES, Updated, queue_bytes};
use bbq_store::Pressure;
use bbq_types::{
    ClusterVersion, Command, DeliveryStatus, FoundIds, IdClaim, Labels, MessageRef, MoveEntry, MoveKind,
    MoveTarget, Ordering, QueueId, QueueName, QueueRecord, QueueSettings, RowChange, RowKey, Sequence,
    SettingsField, SubQueue, Timestamp,
};
use std::collections::BTreeSet;

use self::types::{MessageMove, MoveResult, NewQueue, Patch, SelectedMessage, TargetFull, UpdatedQueue};
use super::batch::Batch;
use super::error::BrokerError;
use super::maintenance::attributes::{content_for_move, with_body};
use super::overflow::Incoming;
use super::state::State;
use crate::accounts::{Pool, quota_namespace_for};
use crate::call::{Page, PageRequest, RunMode};
use crate::stats::activity::Activity;
use crate::stats::queue_view::QueueView;

/// Creates a queue. Succeeds without a change if it already exists with the same settings, and has
/// the given labels.
pub(crate) fn create(
    state: &mut State,
    batch: &mut Batch,
    name: QueueName,
    NewQueue { settings, labels, grant_prefix }: NewQueue,
    mode: RunMode,
) -> Result<QueueView, BrokerError> {
    check_version(&settings, state.engine().version())?;
    let quota_namespace = quota_namespace_for(state.engine(), &name, grant_prefix);
    match state.engine().check_create(&name, &settings) {
        CreateCheck::Free => {}
        CreateCheck::Exists(queue) => {
            // The queue may have more labels than the call names.
            return match labels.iter().find(|(key, value)| queue.record().labels.get(key) != Some(value)) {
                Some((key, _)) => Err(BrokerError::LabelConflict(name, key.clone())),
                None => Ok(state.queue_view(queue)),
            };
        }
        CreateCheck::Conflict(queue) => return Err(settings_conflict(name, queue.settings(), &settings)),
        CreateCheck::Cycle(cycle) => return Err(BrokerError::Cycle(cycle)),
    }
    // Only a queue that is really new is subject to the limits.
    check_queue_id(state)?;
    state.check_disk_space()?;
    let record = QueueRecord {
        labels,
        quota_namespace,
        ..QueueRecord::new(QueueId(0), name.clone(), settings.clone(), batch.now)
    };
    let fits = state.accounts().check_new_queue(&record, state.disk());
    fits.map_err(|exceeded| BrokerError::over_limit(exceeded, BrokerError::TooManyQueues))?;
    match mode {
        RunMode::Dry => Ok(QueueView {
            footprint: Default::default(),
            record,
            depth: Depth::default(),
            consumers: 0,
            activity: Activity::default(),
            is_dead_letter_queue: false,
            waiting_keys: 0,
            holds: Default::default(),
            has_damage: false,
        }),
        RunMode::Real => {
            state.apply(batch, Command::CreateQueue { name: name.clone(), settings });
            let id = state.queue_id(&name)?;
            if !record.labels.is_empty() {
                set_labels(state, batch, id, &record.labels);
            }
            set_quota_namespace(state, batch, id, record.quota_namespace);
            state.queue_by_name(&name).map(|queue| state.queue_view(queue))
        }
    }
}

/// Checks that every binary that runs at the `current` version understands `settings`.
fn check_version(settings: &QueueSettings, current: ClusterVersion) -> Result<(), BrokerError> {
    match settings.newest_field() {
        Some(field) if field.since() > current => {
            Err(BrokerError::VersionTooLow { feature: field.name(), required: field.since(), current })
        }
        Some(_) | None => Ok(()),
    }
}

/// Replaces all labels of a queue.
fn set_labels(state: &mut State, batch: &mut Batch, id: QueueId, labels: &Labels) {
    let change = RowChange { key: RowKey::labels(id), value: labels.to_row() };
    state.apply(batch, Command::ChangeRows(vec![change]));
}

/// Charges a new queue to the quota of `namespace`. With `None`, the queue's own namespace is charged.
pub(crate) fn set_quota_namespace(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    namespace: Option<Arc<str>>,
) {
    if let Some(namespace) = namespace {
        state.apply(batch, Command::SetQuotaNamespace { queue: id, namespace });
    }
}

/// Checks that there is an id for a new queue.
pub(crate) fn check_queue_id(state: &State) -> Result<(), BrokerError> {
    if state.engine().record().next_queue == QueueId(u32::MAX) {
        return Err(BrokerError::QueueIdsExhausted);
    }
    Ok(())
}

/// Builds the error that lists the settings in which an existing queue differs from `requested`.
fn settings_conflict(name: QueueName, settings: &QueueSettings, requested: &QueueSettings) -> BrokerError {
    let differs = |field: &SettingsField| settings.clone().with(requested, &[*field]) != *settings;
    BrokerError::SettingsConflict(name, SettingsField::ALL.iter().copied().filter(differs).collect())
}

pub(crate) fn update(
    state: &mut State,
    batch: &mut Batch,
    name: QueueName,
    patch: &Patch,
    mode: RunMode,
) -> Result<UpdatedQueue, BrokerError> {
    let queue = state.queue_by_name(&name)?;
    let id = queue.record().id;
    let previous = queue.settings().clone();
    let settings = patch.apply_to(&previous);
    settings.check().map_err(BrokerError::Settings)?;
    check_version(&settings, state.engine().version())?;
    if settings.ordering != Ordering::Unordered && queue.holds().any(|(_, hold)| hold.is_in_force(batch.now))
    {
        return Err(BrokerError::HasHolds(name));
    }
    let labels = queue.record().labels.changed(&patch.labels).map_err(BrokerError::Labels)?;
    let has_new_labels = labels != queue.record().labels;
    match state.engine().check_update(queue, &settings) {
        None | Some(Updated::Done) => {}
        Some(Updated::NotEmpty(field)) => return Err(BrokerError::NotEmpty(name, field)),
        Some(Updated::Cycle(cycle)) => return Err(BrokerError::Cycle(cycle)),
    }
    let updated = QueueRecord { settings: settings.clone(), labels, ..queue.record().clone() };
    let growth = queue_bytes(&updated).saturating_sub(queue_bytes(queue.record()));
    state.check_memory(name.namespace(), Pool::Stored, growth).map_err(BrokerError::TooManyQueues)?;
    if mode == RunMode::Dry {
        let view = state.queue_view(queue);
        return Ok(UpdatedQueue { previous, view: QueueView { record: updated, ..view } });
    }
    state.apply(batch, Command::UpdateQueue { queue: id, settings });
    if has_new_labels {
        set_labels(state, batch, id, &updated.labels);
    }
    state.queue_by_name(&name).map(|queue| UpdatedQueue { previous, view: state.queue_view(queue) })
}

/// Moves the selected messages that still exist to their targets, stopping at the first full target. A
/// DROP_OLDEST target stops it too, because a redrive must not cost other messages.
pub(crate) fn move_messages(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    messages: Vec<MessageMove>,
    found: &FoundIds,
) -> Result<MoveResult, BrokerError> {
    let source = state.queue_by_name(name)?.record().id;
    if !matches!(state.store().pressure(), Pressure::None) {
        return Err(BrokerError::StoreBehind);
    }
    state.check_disk_space()?;
    if !state.accounts().allows_moves_from(source, state.disk()) {
        return Err(BrokerError::DiskShareOfQueue(name.clone()));
    }
    check_selective_removal(state, name)?;
    let mut entries = Vec::new();
    let mut incoming: HashMap<QueueId, Incoming> = HashMap::new();
    let mut full = None;
    let mut moved_ids = BTreeSet::new();
    let mut superseded = 0;
    let mut would_expire = 0;
    let now = state.engine().record().clock_offset.wall(batch.now);
    for planned in messages {
        let keys = jobs::MoveKeys::of(state, &planned);
        let MessageMove { message, sub_queue, to: target, body, .. } = planned;
        let sequence = message.sequence;
        let size = message.content.size();
        if !state.engine().queue(source).is_some_and(|queue| still_exists(queue, sub_queue, sequence)) {
            // The message was settled or deleted after it had been selected.
            continue;
        }
        let queue = state.queue_by_name(&target)?;
        let id = queue.record().id;
        if expires_before_due(state.queue_by_name(name)?, sequence, queue, batch.now) {
            // The target would never deliver the message, and refuses a publish with such a delay too.
            would_expire += 1;
            continue;
        }
        if keys
            .is_some_and(|keys| !keys.allow(source, sequence, queue, found) || !moved_ids.insert(keys.target))
        {
            // The message's job id has passed to a newer message, is taken in the target, or was claimed by
            // an earlier message of this call.
            superseded += 1;
            continue;
        }
        let content =
            content_for_move(&message, IdClaim::Keep, redrive_mark::attributes(&message, queue, now));
        let content = match body {
            Some(body) => with_body(&content, &body),
            None => content,
        };
        // A pending dead letter already counts towards the limits of its own queue.
        if id != source
            && let Err(limit) = incoming.entry(id).or_default().try_add(queue, content.size())
        {
            // The message would exceed the target's `max_messages` or `max_bytes`.
            let error = if limit.incoming > limit.limit {
                BrokerError::RedriveTargetTooSmall(target, limit)
            } else {
                BrokerError::RedriveTargetFull(target, limit)
            };
            full = Some(TargetFull { stopped_at: sequence, error });
            break;
        }
        let to = Some(MoveTarget { queue: id, content });
        entries.push(MoveEntry { sequence, size, priority: sub_queue.priority(), key: None, target: to });
    }
    if entries.is_empty() {
        return Ok(MoveResult { messages: 0, superseded, would_expire, full });
    }
    let command = Command::Move { queue: source, kind: MoveKind::Selected, messages: entries };
    let Outcome::Moved { messages: moved } = state.apply(batch, command) else {
        return Err(BrokerError::NoQueue(name.clone()));
    };
    metrics::counter!("bbq_messages_redriven_total").increment(moved);
    Ok(MoveResult { messages: moved, superseded, would_expire, full })
}

/// Whether a message that moves to `target` at `now` would expire there before its scheduled time.
fn expires_before_due(source: &Queue, sequence: Sequence, target: &Queue, now: Timestamp) -> bool {
    let Some(state) = source.delivery_state(sequence) else { return false };
    let DeliveryStatus::Delayed { until } = state.status else { return false };
    // A move ends a backoff, and an ordered target ends any delay.
    let keeps_time = !state.is_retry() && !target.is_ordered();
    keeps_time && target.settings().expires_at(now, None).is_some_and(|at| at <= until)
}

/// Deletes a queue, and returns the number of messages that it held.
pub(crate) fn delete(state: &mut State, batch: &mut Batch, name: QueueName) -> Result<u64, BrokerError> {
    let queue = state.queue_id(&name)?;
    let outcome = state.apply(batch, Command::DeleteQueue { queue });
    if let Outcome::DeadLetterQueueOf(by) = outcome {
        return Err(BrokerError::InUse { queue: name, by });
    }
    if let Outcome::QueueBound { topic, binding } = outcome {
        let pattern = binding.pattern;
        let attributes = binding.attributes;
        return Err(BrokerError::QueueBound { queue: name, topic, pattern, attributes });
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
/// reaches that message. Tombstones take memory from the share of the queue's namespace.
fn check_selective_removal(state: &State, name: &QueueName) -> Result<(), BrokerError> {
    let queue = state.queue_by_name(name)?;
    let deleted = queue.deleted_count();
    if deleted > 0
        && let Err(share) = state.check_memory(name.namespace(), Pool::Tombstones, TOMBSTONE_BYTES)
    {
        return Err(BrokerError::TooManyDeleted { queue: name.clone(), deleted, share });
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
    let queue = queue.record().id;
    let candidates = candidates.into_iter().map(to_message_ref).collect();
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
    let queue = state.queue_id(name)?;
    match state.apply(batch, Command::Promote { queue, sequences }) {
        Outcome::Requeued { messages } => Ok(messages),
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_refused_below_its_cluster_version_unless_it_is_unset() {
        let required = SettingsField::Paused.since();
        let current = ClusterVersion(required.0 - 1);
        let paused = QueueSettings { paused: true, ..QueueSettings::default() };
        let refusal = BrokerError::VersionTooLow { feature: "paused", required, current };
        assert_eq!(check_version(&paused, current), Err(refusal));
        assert_eq!(check_version(&paused, required), Ok(()));
        assert_eq!(check_version(&QueueSettings::default(), current), Ok(()));
    }

    #[test]
    fn this_binary_supports_the_version_of_every_setting() {
        assert!(SettingsField::ALL.iter().all(|field| field.since().is_supported()));
    }

    /// The engine creates that queue by itself, without a check.
    #[test]
    fn a_default_dead_letter_queue_needs_only_the_baseline() {
        assert_eq!(QueueSettings::for_dead_letters().required_version(), ClusterVersion::BASELINE);
    }
}
