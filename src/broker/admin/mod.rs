//! Queues come, change and go, and messages go from one to another.
//!
//! Always true: a dry run asks the engine the same question as the real one, and changes nothing.

pub(super) mod explain;
pub(super) mod peek;
pub(super) mod topics;

use std::collections::HashMap;
use std::sync::Arc;

use bbq_engine::{Created, Depth, Outcome, Queue, Removals, Updated};
use bbq_store::Pressure;
use bbq_types::{
    Attributes, Command, LimitExceeded, LimitUnit, MessageRef, MoveEntry, MoveKind, MoveTarget, Overflow,
    QueueId, QueueName, QueueRecord, QueueSettings, Sequence, SettingsField, SubQueue,
};

use super::batch::Batch;
use super::error::BrokerError;
use super::maintenance::dead_letters::anew;
use super::state::State;
use super::types::{Chosen, MoveResult, Page, Patch, QueueView, Relocation, RunMode, Window};
use super::usage::{may_make_queue, room_for};
use crate::limits::{CallerName, NamespaceChange};

/// The amount that a move adds to a queue.
#[derive(Debug, Default)]
struct Coming {
    messages: u64,
    bytes: u64,
}

impl Coming {
    /// Adds a message, or says why it has no room.
    fn add(&mut self, queue: &Queue, size: u64) -> Option<LimitExceeded> {
        let Self { messages, bytes } = *self;
        // A queue that drops its oldest messages makes room with the next publish.
        let rejects = queue.settings().overflow == Overflow::Reject;
        let full = queue.exceeded_limit(&Removals::default(), messages + 1, bytes + size).filter(|_| rejects);
        if full.is_none() {
            *self = Self { messages: messages + 1, bytes: bytes + size };
        }
        full.map(|full| match full.unit {
            LimitUnit::Messages => LimitExceeded { current: full.current + messages, incoming: 1, ..full },
            LimitUnit::Bytes => LimitExceeded { current: full.current + bytes, incoming: size, ..full },
        })
    }
}

pub(crate) fn create(
    core: &mut State,
    batch: &mut Batch,
    caller: &CallerName,
    name: QueueName,
    settings: QueueSettings,
    run: RunMode,
) -> Result<QueueView, BrokerError> {
    match core.replica.engine.check_create(&name, &settings) {
        Some(Created::New(_) | Created::Existed(_)) => return core.named(&name).map(|it| core.view(it)),
        Some(Created::Conflict) => return Err(other_settings(core, name, &settings)),
        Some(Created::Cycle(cycle)) => return Err(BrokerError::Cycle(cycle)),
        None => core.has_disk()?,
    }
    may_make_queue(core, caller)?;
    core.quotas.check(&NamespaceChange::new_queue(&name))?;
    match run {
        RunMode::Dry => {
            let record = QueueRecord::new(QueueId(0), name, settings, batch.now);
            Ok(QueueView { record, depth: Depth::default(), consumers: 0 })
        }
        RunMode::Real => {
            core.act(batch, Command::CreateQueue { name: name.clone(), settings });
            core.dead_letters_may_go(&name);
            let queue = core.named(&name)?;
            let (id, view) = (queue.record().id, core.view(queue));
            core.shares.queues.set(id, 1, || Arc::clone(caller));
            core.quotas.delivery_state(&core.replica.engine, id, &name);
            Ok(view)
        }
    }
}

fn other_settings(core: &State, name: QueueName, wanted: &QueueSettings) -> BrokerError {
    let settings = match core.named(&name) {
        Ok(queue) => queue.settings(),
        Err(error) => return error,
    };
    let differs = |field: &SettingsField| settings.clone().with(wanted, &[*field]) != *settings;
    BrokerError::OtherSettings(name, SettingsField::ALL.iter().copied().filter(differs).collect())
}

pub(crate) fn update(
    core: &mut State,
    batch: &mut Batch,
    name: QueueName,
    patch: &Patch,
    run: RunMode,
) -> Result<QueueView, BrokerError> {
    let queue = core.named(&name)?;
    let id = queue.record().id;
    let settings = queue.settings().clone().with(&patch.settings, &patch.fields);
    settings.check().map_err(BrokerError::Settings)?;
    if let Some(waits_for) = &queue.settings().dead_letter_queue
        && settings.dead_letter_queue.is_none()
        && queue.dead().next().is_some()
    {
        let (dead, waits_for) = (queue.depth().dead, waits_for.clone());
        return Err(BrokerError::DeadWait { queue: name, dead, waits_for });
    }
    match core.replica.engine.check_update(queue, &settings) {
        None | Some(Updated::Done) => {}
        Some(Updated::NotEmpty(field)) => return Err(BrokerError::NotEmpty(name, field)),
        Some(Updated::Cycle(cycle)) => return Err(BrokerError::Cycle(cycle)),
    }
    if run == RunMode::Dry {
        let view = core.view(queue);
        return Ok(QueueView { record: QueueRecord { settings, ..view.record }, ..view });
    }
    core.act(batch, Command::UpdateQueue { queue: id, settings });
    core.to_dispatch.insert(id);
    core.dead_letters_may_go(&name);
    core.named(&name).map(|queue| core.view(queue))
}

/// Moves what is still ready, up to the first for which its new queue has no room, and says how many that were.
pub(crate) fn relocate(
    core: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    messages: Vec<Relocation>,
) -> Result<MoveResult, BrokerError> {
    let queue = core.named(name)?.record().id;
    if !matches!(core.replica.store.pressure(), Pressure::None) {
        return Err(BrokerError::Behind);
    }
    core.has_disk()?;
    may_choose(core, name)?;
    let mut moves = Vec::with_capacity(messages.len());
    let mut coming: HashMap<QueueId, Coming> = HashMap::new();
    let mut full = None;
    for Relocation { sequence, size, sub_queue, to: (target, content) } in messages {
        if !core.replica.engine.queue(queue).is_some_and(|queue| is_there(queue, sub_queue, sequence)) {
            continue;
        }
        let queue = core.named(&target)?;
        let (id, content) = (queue.record().id, anew(&content, Attributes::new()));
        if let Some(why) = coming.entry(id).or_default().add(queue, u64::from(content.size())) {
            full = Some(BrokerError::Full(target, why));
            break;
        }
        let to = Some(MoveTarget { queue: id, content });
        moves.push(MoveEntry { sequence, size, priority: sub_queue.priority(), key: None, target: to });
    }
    if moves.is_empty() {
        return Ok(MoveResult { messages: 0, full });
    }
    let outcome = core.act(batch, Command::Move { queue, kind: MoveKind::Selected, messages: moves });
    // The messages behind the moved ones may be in front now.
    core.to_dispatch.insert(queue);
    match outcome {
        Outcome::Moved { messages } => {
            metrics::counter!("bbq_messages_redriven_total").increment(messages);
            Ok(MoveResult { messages, full })
        }
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}

pub(crate) fn delete(core: &mut State, batch: &mut Batch, name: QueueName) -> Result<u64, BrokerError> {
    let queue = core.id(&name)?;
    let holders = core.consumers.at(queue);
    let outcome = core.act(batch, Command::DeleteQueue { queue });
    if let Outcome::DeadLetterQueueOf(by) = outcome {
        return Err(BrokerError::InUse { queue: name, by });
    }
    if let Outcome::QueueBound { topic, binding } = outcome {
        let (pattern, attributes) = (binding.pattern, binding.attributes);
        return Err(BrokerError::QueueBound { queue: name, topic, pattern, attributes });
    }
    core.stats.remove(queue);
    // Callers that wait for the queue learn that it is gone.
    core.to_dispatch.insert(queue);
    for lease_owner in holders {
        core.end_consumer(batch, lease_owner, BrokerError::NoQueue(name.clone()));
    }
    match outcome {
        Outcome::Deleted { messages } => Ok(messages),
        _ => Err(BrokerError::NoQueue(name)),
    }
}

pub(crate) fn list(core: &State, window: &Window<String>, prefix: &str) -> Page<QueueView, QueueName> {
    let from = if window.from.as_str() < prefix { prefix } else { &window.from };
    let mut queues = core
        .replica
        .engine
        .queues_from(from)
        .take_while(|queue| queue.record().name.as_str().starts_with(prefix));
    let items = queues.by_ref().take(window.count).map(|queue| core.view(queue)).collect();
    Page { items, next: queues.next().map(|queue| queue.record().name.clone()) }
}

/// Since this level nodes know the commands for it.
const SINCE_VERSION: u32 = 2;

/// Whether messages may be taken out of the middle of a queue.
pub(crate) fn may_choose(core: &State, name: &QueueName) -> Result<(), BrokerError> {
    if core.level < SINCE_VERSION {
        return Err(BrokerError::OldNode);
    }
    let queue = core.named(name)?;
    let deleted = queue.deleted_count();
    if deleted > 0 && room_for(core, queue.record().id).known == 0 {
        return Err(BrokerError::TooManyDeleted { queue: name.clone(), deleted });
    }
    Ok(())
}

/// Whether a message that somebody found is still there. The engine can't tell that of one that nobody knows by itself: it would take another one
/// for it.
pub(crate) fn is_there(queue: &Queue, sub_queue: SubQueue, sequence: Sequence) -> bool {
    queue.delivery_state(sequence).is_some()
        || queue.is_blocked(sequence)
        || queue.is_untracked(sub_queue, sequence)
}

/// Deletes those that are still there, and says how many that were.
pub(crate) fn delete_messages(
    core: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    mut candidates: Vec<Chosen>,
) -> Result<u64, BrokerError> {
    may_choose(core, name)?;
    let queue = core.named(name)?;
    candidates.sort_unstable_by_key(|pick| pick.sequence);
    candidates.dedup_by_key(|pick| pick.sequence);
    candidates.retain(|pick| is_there(queue, pick.sub_queue, pick.sequence));
    let pick =
        |Chosen { sequence, size, sub_queue }| MessageRef { sequence, size, priority: sub_queue.priority() };
    let (queue, candidates) = (queue.record().id, candidates.into_iter().map(pick).collect());
    match core.act(batch, Command::DeleteMessages { queue, candidates }) {
        Outcome::Dropped { messages } => {
            metrics::counter!("bbq_messages_deleted_total").increment(messages);
            Ok(messages)
        }
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}

/// Makes those that are delayed ready, and says how many that were.
pub(crate) fn bring_forward(
    core: &mut State,
    batch: &mut Batch,
    name: &QueueName,
    sequences: Vec<Sequence>,
) -> Result<u64, BrokerError> {
    may_choose(core, name)?;
    let queue = core.id(name)?;
    match core.act(batch, Command::Promote { queue, sequences }) {
        Outcome::Requeued { messages } => Ok(messages),
        _ => Err(BrokerError::NoQueue(name.clone())),
    }
}
