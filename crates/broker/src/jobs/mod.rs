//! Messages with an id: asking about them, cancelling them, and which of them may be replaced or redriven.
//!
//! A call that names ids runs once `waiting::page_faults` has looked them up, and has paged their messages in. It gets
//! their records as [`FoundIds`], which are current only until the next command.
//!
//! Invariant: only its publisher, or a caller who may manage the queue, reads, replaces or cancels a message.

pub(crate) mod budget;
pub(crate) mod reports;
pub(crate) mod requests;
pub(crate) mod status;
pub(crate) mod watchers;

use bbq_engine::{Cancelled, Outcome, Queue, TOMBSTONE_BYTES};
use bbq_store::{LogKey, Reader};
use bbq_types::{
    AckResult, Command, Content, ExpiryKey, FoundIds, IdClaim, IdHash, IdKey, IdKind, IdRecord, Location,
    MessageOutcome, Millis, OutcomeKind, PublisherId, QueueId, QueueName, Receipt, Sequence, TakenIds,
    Timestamp,
};

use self::status::{JobState, JobStatus};
use self::watchers::{Changed, WaitFor};
use crate::accounts::Pool;
use crate::admin::types::{IfReplaced, MessageMove};
use crate::batch::{Batch, Outgoing, prepare_response};
use crate::call::{Page, PageRequest, Reply};
use crate::dispatch::delivery::StreamEvent;
use crate::error::BrokerError;
use crate::maintenance::attributes::dead_letter_source;
use crate::state::State;

/// Names a message by its id, and says who asks.
#[derive(Clone, Debug)]
pub struct JobRef {
    pub queue: QueueName,
    pub id: String,
    pub hash: IdHash,
    /// The caller, unless it may manage the queue.
    pub only_if_published_by: Option<PublisherId>,
    /// If set, a cancellation spares a message with another sequence, which has taken the id since.
    pub only_if_sequence: Option<Sequence>,
}

/// The result of a cancellation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cancellation {
    Cancelled,
    /// A message with the id is leased, and its consumer is asked to stop.
    Requested,
    TooLate,
}

fn message_key(queue: &Queue, hash: IdHash) -> IdKey {
    IdKey { queue: queue.record().id, kind: IdKind::Message, hash }
}

impl JobRef {
    /// `None` if the queue does not exist.
    pub(crate) fn key(&self, state: &State) -> Option<IdKey> {
        Some(message_key(state.engine().queue_by_name(&self.queue)?, self.hash))
    }

    fn authorized_record<'a>(&self, state: &State, found: &'a FoundIds) -> Result<&'a IdRecord, BrokerError> {
        let queue = state.queue_by_name(&self.queue)?;
        let Some(record) = found.get(&message_key(queue, self.hash)) else {
            let retention = queue.settings().outcome_retention;
            return Err(BrokerError::NoMessageWithId {
                queue: self.queue.clone(),
                id: self.id.clone(),
                retention,
            });
        };
        if self.only_if_published_by.is_some_and(|caller| caller != record.publisher) {
            return Err(BrokerError::NotPublisher { queue: self.queue.clone(), id: self.id.clone() });
        }
        if record
            .outcome
            .as_ref()
            .is_some_and(|it| it.result_position.is_some() && it.result == AckResult::None)
        {
            // The result is damaged, and has not been repaired yet.
            return Err(BrokerError::ReadFailed);
        }
        Ok(record)
    }
}

/// Where the message of a record in `queue` is now, also as a dead letter. It must not be paged.
fn locate<'a>(state: &'a State, queue: QueueId, record: &IdRecord) -> Option<(&'a Queue, Location)> {
    let location = record.location(queue)?;
    state.engine().queue(location.queue).filter(|queue| queue.contains(location.holder)).zip(Some(location))
}

/// Drops a record, or its error text, if that has expired. Each node removes them from its disk in its own time. The record's
/// message must not be paged.
pub(crate) fn retained(state: &State, batch: &Batch, key: IdKey, mut record: IdRecord) -> Option<IdRecord> {
    let queue = state.engine().queue(key.queue).filter(|it| record.holder.sequence < it.next_sequence())?;
    let sequence = record.holder.sequence;
    let is_recent = |at| queue.record().id_expires_at(key.kind, ExpiryKey { at, sequence }) > batch.now;
    if key.kind == IdKind::Deduplication {
        return is_recent(record.published_at).then_some(record);
    }
    match &mut record.outcome {
        Some(outcome) if is_recent(outcome.at) => return Some(record),
        // Only a dead letter can keep the record now, and that has the error text itself.
        Some(outcome) => outcome.error = None,
        None => {}
    }
    locate(state, key.queue, &record).map(|_| record)
}

/// The ids among `found` that a new message has to reckon with.
pub(crate) fn taken_ids(state: &State, found: &FoundIds) -> TakenIds {
    let is_taken = |&(key, record): &(&IdKey, &IdRecord)| match &record.outcome {
        Some(outcome) => key.kind == IdKind::Deduplication && outcome.kind.keeps_deduplication_id(),
        // Otherwise it was purged.
        None => state.engine().queue(key.queue).is_some_and(|queue| queue.contains(record.holder)),
    };
    found.iter().filter(is_taken).map(|(&key, record)| (key, record.holder)).collect()
}

/// Checks that `message` may replace the message of `queue` with its id, if it would.
pub(crate) fn check_replacement(
    state: &State,
    queue: &Queue,
    message: &Content,
    found: &FoundIds,
) -> Result<(), BrokerError> {
    let Some(id) = message.envelope().and_then(|envelope| envelope.id).filter(|id| id.claim != IdClaim::Keep)
    else {
        return Ok(());
    };
    let record = found.get(&message_key(queue, id.hash));
    let Some(record) = record.filter(|record| record.outcome.is_none() && queue.is_unfinished(record.holder))
    else {
        return Ok(());
    };
    if id.claim == IdClaim::ReplaceOwn && id.publisher != record.publisher {
        return Err(BrokerError::NotPublisher {
            queue: queue.record().name.clone(),
            id: record.text.clone(),
        });
    }
    check_room_to_remove(state, queue, record)
}

/// Removing an untracked message leaves a tombstone, which takes memory until delivery reaches it.
fn check_room_to_remove(state: &State, queue: &Queue, record: &IdRecord) -> Result<(), BrokerError> {
    let name = &queue.record().name;
    let deleted = queue.deleted_count();
    if deleted == 0 || !queue.is_untracked(record.holder.sub_queue, record.holder.sequence) {
        return Ok(());
    }
    let room = state.check_memory(name.namespace(), Pool::Tombstones, TOMBSTONE_BYTES);
    room.map_err(|share| BrokerError::TooManyDeleted { queue: name.clone(), deleted, share })
}

/// The ids that decide whether a message may move.
pub(crate) struct MoveKeys {
    /// Its id in the target.
    pub(crate) target: IdKey,
    /// The id of a dead letter in the queue where it has died, unless that has been deleted since.
    pub(crate) source: Option<IdKey>,
    /// For a message without a `source`, its publish time. It must not follow a newer one in the target.
    published_at: Option<Timestamp>,
}

impl MoveKeys {
    /// `None` if the message has no id.
    pub(crate) fn of(
        state: &State,
        MessageMove { message, to, if_replaced, .. }: &MessageMove,
    ) -> Option<Self> {
        let id = message.content.envelope()?.id?;
        let is_linked = id.claim == IdClaim::DeadLetter && *if_replaced == IfReplaced::Skip;
        let source = if is_linked { dead_letter_source(&message.content) } else { None };
        let source = source.and_then(|name| state.engine().queue_by_name(&name));
        let source = source.filter(|queue| queue.record().created_at <= message.published_at);
        Some(Self {
            target: message_key(state.engine().queue_by_name(to)?, id.hash),
            source: source.map(|queue| message_key(queue, id.hash)),
            published_at: (source.is_none() && *if_replaced == IfReplaced::Skip)
                .then(|| message.first_published_at()),
        })
    }

    /// Whether the message `sequence` of queue `from` may move to `target`: its id must still refer to it, and be free
    /// in the target.
    pub(crate) fn allow(&self, from: QueueId, sequence: Sequence, target: &Queue, found: &FoundIds) -> bool {
        let refers_to_message = |key: IdKey| {
            let location = found.get(&key).and_then(|record| record.location(key.queue));
            location.is_some_and(|it| it.queue == from && it.holder.sequence == sequence)
        };
        let is_taken = |record: &IdRecord| {
            record.outcome.is_none() && target.is_unfinished(record.holder)
                || self.published_at.is_some_and(|at| at < record.published_at)
        };
        // A pending dead letter has died in the queue that it returns to.
        let source = if from == self.target.queue { Some(self.target) } else { self.source };
        source.is_none_or(refers_to_message) && !found.get(&self.target).is_some_and(is_taken)
    }
}

fn status_of(state: &State, batch: &Batch, job: &JobRef, record: IdRecord) -> Result<JobStatus, BrokerError> {
    let queue = state.queue_by_name(&job.queue)?;
    let id = queue.record().id;
    Ok(JobStatus {
        progress: state.watchers().progress(id, record.holder.sequence).cloned().unwrap_or_default(),
        location: locate(state, id, &record)
            .map(|(queue, it)| (queue.record().name.clone(), it.holder.sequence)),
        ..JobStatus::new(queue, record, batch.now)
    })
}

/// Returns the status of a message and, if it is unfinished, a way to wait for what `wait_for` names.
pub(crate) fn get(
    state: &mut State,
    batch: &Batch,
    job: &JobRef,
    found: &FoundIds,
    wait_for: Option<WaitFor>,
) -> Result<(JobStatus, Option<Changed>), BrokerError> {
    let status = status_of(state, batch, job, job.authorized_record(state, found)?.clone())?;
    let queue = state.queue_id(&job.queue)?;
    let wait_for = if status.is_finished() { None } else { wait_for };
    let changed = wait_for.map(|wait_for| state.watchers_mut().watch(queue, status.sequence, wait_for));
    Ok((status, changed))
}

/// Cancels a message. If it is leased to a stream, tells that stream.
pub(crate) fn cancel(
    state: &mut State,
    batch: &mut Batch,
    job: &JobRef,
    found: &FoundIds,
) -> Result<(Cancellation, JobStatus), BrokerError> {
    let mut record = job.authorized_record(state, found)?.clone();
    if job.only_if_sequence.is_some_and(|sequence| sequence != record.holder.sequence) {
        return Ok((Cancellation::TooLate, status_of(state, batch, job, record)?));
    }
    let queue = state.queue_by_name(&job.queue)?;
    let id = queue.record().id;
    // A job that has an outcome has already left the queue, so there is nothing to remove.
    let holder = record.outcome.is_none().then_some(record.holder);
    if holder.is_some() {
        check_room_to_remove(state, queue, &record)?;
    }
    let outcome =
        MessageOutcome::new(OutcomeKind::Cancelled, queue.delivery_state(record.holder.sequence), batch.now);
    let grace = Millis(state.settings().cancel_grace_ms);
    let Outcome::Cancelled(Cancelled { was_waiting, leased }) =
        state.apply(batch, Command::Cancel { queue: id, id: job.hash, holder, grace })
    else {
        unreachable!("a cancellation always has a result")
    };
    if was_waiting {
        // A waiting message is removed at once. It may have been the successor of a running one.
        metrics::counter!("bbq_messages_deleted_total").increment(1);
        match leased {
            // The id has returned to the running message, whose own record has not been read.
            Some(running) => record.holder.sequence = running,
            None => record.outcome = Some(outcome),
        }
    }
    let notice = leased.and_then(|sequence| {
        let delivery_state = state.engine().queue(id)?.delivery_state(sequence)?;
        // The consumer of an earlier epoch learns of it when it renews the lease.
        let lease = delivery_state.lease().filter(|lease| lease.epoch == state.engine().record().epoch)?;
        let receipt =
            Receipt { queue: id, sequence, attempt: delivery_state.attempt, epoch: delivery_state.epoch };
        Some((lease.lease_owner.id(), receipt))
    });
    if let Some((lease_owner, receipt)) = notice {
        state.consumers().notify(batch, lease_owner, StreamEvent::Cancelled(receipt));
    }
    let status = status_of(state, batch, job, record)?;
    let result = match status.state {
        // The handler is still running, and may yet finish the job.
        _ if leased.is_some() => Cancellation::Requested,
        // This call has cancelled the job, or an earlier one had.
        JobState::Finished { kind: OutcomeKind::Cancelled, .. } => Cancellation::Cancelled,
        _ => Cancellation::TooLate,
    };
    Ok((result, status))
}

/// Responds with a page of a queue's outcomes, once that has been read in the background.
pub(crate) fn list_outcomes(
    state: &State,
    batch: &Batch,
    name: &QueueName,
    PageRequest { from, count }: PageRequest<LogKey>,
    reply: Reply<Page<JobStatus, LogKey>>,
) -> Outgoing {
    let queue = match state.queue_by_name(name) {
        Ok(queue) => queue.record(),
        Err(error) => return prepare_response(reply, Err(error)),
    };
    let search = state.store().search_outcomes(queue.id, from, count);
    let kept_since = queue.outcomes_kept_since(batch.now);
    let read = move |reader: &Reader| {
        let page = reader.outcomes(search).map_err(|_| BrokerError::ReadFailed).map(|(mut records, next)| {
            let has_expired = |IdRecord { holder, outcome, .. }: &mut IdRecord| {
                outcome
                    .as_ref()
                    .is_some_and(|it| ExpiryKey { at: it.at, sequence: holder.sequence } < kept_since)
            };
            let expired = records.extract_if(.., has_expired).count();
            Page {
                items: records.into_iter().map(JobStatus::of_record).collect(),
                next: if expired == 0 { next } else { None },
            }
        });
        // The caller may have gone.
        _ = reply.send(page);
    };
    Outgoing::Read(Box::new(|reader| drop(reader.spawn_blocking(read))))
}
