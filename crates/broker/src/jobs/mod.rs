//! Messages with an id: asking about them, cancelling them, and the disk space of their outcomes.
//!
//! A call that names ids runs once `faults` has looked them up, and has paged their messages in. It gets their records
//! as [`FoundIds`], which are current only until the next command.
//!
//! Invariant: only its publisher, or a caller who may manage the queue, reads, replaces or cancels a message.

pub(crate) mod reports;
pub(crate) mod status;
pub(crate) mod watchers;

use bbq_engine::{Cancelled, Outcome, Queue, TOMBSTONE_BYTES};
use bbq_store::{LogKey, Reader};
use bbq_types::{
    Command, Content, Duration, FoundIds, IdClaim, IdHash, IdKey, IdKind, IdRecord, MessageOutcome,
    OutcomeKind, PublisherId, QueueName, Receipt, Sequence, StoredMessage, TakenIds,
};

use self::status::{JobState, JobStatus};
use self::watchers::{Changed, WaitFor};
use crate::accounts::Pool;
use crate::batch::{Batch, Outgoing, prepare_response};
use crate::dispatch::delivery::StreamEvent;
use crate::error::BrokerError;
use crate::maintenance::attributes::dead_letter_attribute;
use crate::state::State;
use crate::types::{Page, PageRequest, Reply};

/// While disk space is short, each eviction takes this fraction of the time that a queue's outcomes span.
const EVICTION_DIVISOR: u64 = 8;

/// Names a message by its id, and says who asks.
#[derive(Clone, Debug)]
pub struct JobRef {
    pub queue: QueueName,
    pub id: String,
    pub hash: IdHash,
    /// The caller, unless it may manage the queue.
    pub only_if_published_by: Option<PublisherId>,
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
        Ok(record)
    }
}

/// Whether the index still vouches for a record. Each node removes expired ones in its own time.
pub(crate) fn is_retained(queue: &Queue, kind: IdKind, record: &IdRecord, batch: &Batch) -> bool {
    let since = match kind {
        IdKind::Message => record.outcome.as_ref().map(|outcome| outcome.at),
        IdKind::Deduplication => Some(record.published_at),
    };
    record.holder.sequence < queue.next_sequence()
        && since.is_none_or(|since| queue.record().id_expires_at(kind, since) > batch.now)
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

/// The key of the id that `message` would have in `target`.
pub(crate) fn key_after_move(message: &StoredMessage, target: &Queue) -> Option<IdKey> {
    Some(message_key(target, message.content.envelope()?.id?.hash))
}

/// Whether `message` must not move to `target`, because that has an unfinished or a newer message with its id.
pub(crate) fn is_superseded(message: &StoredMessage, target: &Queue, found: &FoundIds) -> bool {
    key_after_move(message, target).and_then(|key| found.get(&key)).is_some_and(|record| {
        // Within one millisecond, the sequence that the dead letter had decides.
        let sequence = dead_letter_attribute(&message.content, "sequence").and_then(|text| text.parse().ok());
        let published = (message.first_published_at(), Sequence(sequence.unwrap_or(u64::MAX)));
        (record.published_at, record.holder.sequence) > published
            || record.outcome.is_none() && target.is_unfinished(record.holder)
    })
}

fn status_of(
    state: &State,
    batch: &Batch,
    job: &JobRef,
    mut record: IdRecord,
) -> Result<JobStatus, BrokerError> {
    let queue = state.queue_by_name(&job.queue)?;
    // An id has not finished while an older message with it is running.
    let has_ended = record.outcome.is_some() || !queue.contains(record.holder);
    if let Some(running) = state.engine().withdrawn_message(queue.record().id, job.hash).filter(|_| has_ended)
    {
        (record.holder.sequence, record.outcome) = (running, None);
    }
    let progress = state.watchers().progress(queue.record().id, record.holder.sequence).cloned();
    Ok(JobStatus { progress: progress.unwrap_or_default(), ..JobStatus::new(queue, record, batch.now) })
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
    let wait_for = wait_for.filter(|_| !status.is_finished());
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
    let queue = state.queue_by_name(&job.queue)?;
    let id = queue.record().id;
    let holder = record.outcome.is_none().then_some(record.holder);
    if holder.is_some() {
        check_room_to_remove(state, queue, &record)?;
    }
    let outcome =
        MessageOutcome::new(OutcomeKind::Cancelled, queue.delivery_state(record.holder.sequence), batch.now);
    let Outcome::Cancelled(Cancelled { was_waiting, leased }) =
        state.apply(batch, Command::Cancel { queue: id, id: job.hash, holder })
    else {
        unreachable!("a cancellation always has a result")
    };
    if was_waiting {
        metrics::counter!("bbq_messages_deleted_total").increment(1);
        record.outcome = Some(outcome);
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
        _ if leased.is_some() => Cancellation::Requested,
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
        Ok(queue) => queue.record().clone(),
        Err(error) => return prepare_response(reply, Err(error)),
    };
    let search = state.store().search_outcomes(queue.id, from, count);
    let now = batch.now;
    let read = move |reader: &Reader| {
        let page = reader.outcomes(search).map_err(|_| BrokerError::ReadFailed).map(|(mut records, next)| {
            let has_expired =
                |outcome: &MessageOutcome| queue.id_expires_at(IdKind::Message, outcome.at) <= now;
            let expired =
                records.extract_if(.., |record| record.outcome.as_ref().is_some_and(has_expired)).count();
            Page {
                items: records.into_iter().map(JobStatus::of_record).collect(),
                next: next.filter(|_| expired == 0),
            }
        });
        // The caller may have gone.
        _ = reply.send(page);
    };
    Outgoing::Read(Box::new(|reader| drop(reader.spawn_blocking(read))))
}

/// Gives up the oldest outcomes of the namespaces that are about to run out of disk space. Deduplication ids stay.
///
/// An eviction is replicated and final. In a cluster it therefore needs a majority of the voters to report a
/// shortage, and `quorum_free_max` decides in place of the leader's own disk.
pub(crate) fn evict_outcomes_if_needed(state: &mut State, batch: &mut Batch, quorum_free_max: Option<u64>) {
    let usages = std::sync::Arc::clone(state.store().id_usages());
    let mut disk = state.disk();
    match quorum_free_max {
        Some(free) => disk.headroom = free.saturating_sub(disk.reserve),
        None if state.check_disk_space().is_err() => disk.headroom = 0,
        None => {}
    }
    for (set, usage) in usages.iter().filter(|(set, _)| set.kind == IdKind::Message) {
        let Some((queue, oldest)) = state.engine().queue(set.queue).zip(usage.oldest) else { continue };
        // Each eviction waits until the checkpoints have carried out the last one.
        let may_evict = oldest >= queue.record().outcomes_from;
        if may_evict && state.accounts().is_short_of_disk(set.queue, disk) {
            let before = oldest.after(Duration(batch.now.since(oldest).0 / EVICTION_DIVISOR + 1));
            metrics::counter!("bbq_outcome_evictions_total").increment(1);
            state.apply(batch, Command::EvictOutcomes { queue: set.queue, before });
        }
    }
}
