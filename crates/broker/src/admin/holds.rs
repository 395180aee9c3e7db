//! An operator's holds: pausing, resuming and throttling one kind or one fairness key. `dispatch::groups` enforces
//! them.
//!
//! Invariant: an ordered queue has no hold in force, because its other messages could not pass the held ones.

use bbq_engine::{HOLD_BYTES, Queue};
use bbq_types::{
    Command, FairnessKey, Group, HELD_KEYS_MAX, HELD_KINDS_MAX, HOLDS_SINCE, Hold, Millis, Pause, QueueName,
    RateLimit, Timestamp,
};

use crate::accounts::Pool;
use crate::batch::Batch;
use crate::error::BrokerError;
use crate::state::State;

/// A change of a group's hold. A field that is `None` stays as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HoldChange {
    pub pause: Option<PauseChange>,
    /// `Some(None)` removes the rate.
    pub rate: Option<Option<RateLimit>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PauseChange {
    Resume,
    UntilResumed,
    For(Millis),
}

/// A hold as it is now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HoldView {
    pub name: FairnessKey,
    /// Has no pause that has ended.
    pub hold: Hold,
    /// See [`Queue::ready_count_of_group`].
    pub waiting: u64,
}

impl HoldView {
    fn new(queue: &Queue, name: FairnessKey, hold: &Hold, now: Timestamp) -> Self {
        let hold = Hold { pause: hold.pause_at(now), ..hold.clone() };
        Self { name, hold, waiting: queue.ready_count_of_group(name) }
    }
}

/// The holds that are in force, kinds first, in the order of their texts.
pub(crate) fn list(queue: &Queue, now: Timestamp) -> Vec<HoldView> {
    let in_force = queue.holds().filter(|(_, hold)| hold.is_in_force(now));
    let mut views: Vec<_> = in_force.map(|(name, hold)| HoldView::new(queue, name, hold, now)).collect();
    views.sort_by(|a, b| a.hold.group.cmp(&b.hold.group));
    views
}

/// The pause that keeps a message of `kind` and `key` from being leased.
pub(crate) fn pause_of(
    queue: &Queue,
    kind: &str,
    key: Option<FairnessKey>,
    now: Timestamp,
) -> Option<(Group, Pause)> {
    let holds = queue.kind_group(kind).into_iter().chain(key).filter_map(|name| queue.hold(name));
    let pauses = holds.filter_map(|hold| Some((hold.group.clone(), hold.pause_at(now)?)));
    pauses.max_by_key(|(_, pause)| pause.end())
}

/// Changes the hold of a group, and returns it as it was and as it is.
pub(crate) fn update(
    state: &mut State,
    batch: &mut Batch,
    queue_name: &QueueName,
    group: Group,
    change: HoldChange,
) -> Result<(Hold, HoldView), BrokerError> {
    let now = batch.now;
    let queue = state.queue_by_name(queue_name)?;
    let id = queue.record().id;
    let name = name_of(queue, &group);
    let stored = queue.hold(name);
    let old =
        Hold { group, pause: stored.and_then(|it| it.pause_at(now)), rate: stored.and_then(|it| it.rate) };
    // A pause that is only extended keeps its beginning.
    let since = old.pause.map_or(now, |pause| pause.since);
    let pause = match change.pause {
        None => old.pause,
        Some(PauseChange::Resume) => None,
        Some(PauseChange::UntilResumed) => Some(Pause { since, until: None }),
        Some(PauseChange::For(duration)) => Some(Pause { since, until: Some(now.after(duration)) }),
    };
    let hold = Hold { group: old.group.clone(), pause, rate: change.rate.unwrap_or(old.rate) };
    if hold != old {
        if hold.is_in_force(now) {
            check_allowed(state, queue, name, &hold.group)?;
        }
        state.apply(batch, Command::SetHold { queue: id, name, hold: hold.clone() });
        // The status of the group's jobs names the pause.
        state.watchers_mut().wake_on_changes_in(id);
    }
    Ok((old, HoldView::new(state.queue_by_name(queue_name)?, name, &hold, now)))
}

/// The name that a group has, or gets with its hold.
fn name_of(queue: &Queue, group: &Group) -> FairnessKey {
    match group {
        Group::Key { hash, .. } => *hash,
        Group::Kind(kind) => queue.kind_group(kind).unwrap_or_else(|| {
            let free = FairnessKey::kind_groups().find(|&name| queue.hold(name).is_none());
            free.expect("there are more names than HELD_KINDS_MAX")
        }),
    }
}

fn check_allowed(state: &State, queue: &Queue, name: FairnessKey, group: &Group) -> Result<(), BrokerError> {
    let queue_name = &queue.record().name;
    let current = state.engine().version();
    if current < HOLDS_SINCE {
        let feature = "a pause or rate of a kind or key";
        return Err(BrokerError::VersionTooLow { feature, required: HOLDS_SINCE, current });
    }
    if queue.is_ordered() {
        return Err(BrokerError::HoldNotSupported(queue_name.clone()));
    }
    if queue.hold(name).is_some() {
        return Ok(());
    }
    let (held, limit, noun) = match group {
        Group::Kind(_) => (queue.held_kind_count(), HELD_KINDS_MAX, "kinds"),
        Group::Key { .. } => (queue.held_key_count(), HELD_KEYS_MAX, "fairness keys"),
    };
    if held >= limit {
        return Err(BrokerError::TooManyHolds { queue: queue_name.clone(), limit, noun });
    }
    state.check_memory(queue_name.namespace(), Pool::Stored, HOLD_BYTES).map_err(BrokerError::TooManyQueues)
}
