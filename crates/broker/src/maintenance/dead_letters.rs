//! Moves dead messages to their queue's dead-letter queue, adding `bbq-dead-letter-*` attributes.
//!
//! A message *dies* when it runs out of attempts, expires, or is rejected by a consumer. If it is in memory,
//! it normally moves in the same log entry. If it is only on disk, it is read first.
//!
//! Invariants:
//! - At most one read is in flight across all queues.
//! - Dead letters that cannot move stay in their own queue, with a warning; see `stalled`.
//! - A stalled queue reads nothing until the cause may have ended. The messages that it read would be paged
//!   out or dropped, and be read again without end.
//! - A move obeys the limits of the dead-letter queue. Error texts that the namespace's quota has no room for
//!   are cut. A dead letter waits if the quota or the share of the disk is far exceeded.
//! - Dead messages hold disk space that only their move can free. So a move into an empty dead-letter queue
//!   may use half of the disk's reserve, and the dead messages drain as fast as that queue is consumed.

use std::collections::HashMap;

use bbq_engine::{Created, DeadLetterTarget, Outcome, Queue, SHORT_TEXT_BYTES};
use bbq_store::{Lookup, Pressure};
use bbq_types::{
    Attributes, ClockOffset, Command, Content, DeliveryState, DeliveryStatus, Failure, IdClaim, LaneKind,
    LimitExceeded, MessageRef, MoveEntry, MoveKind, MoveTarget, Overflow, QueueId, QueueName, QueueRecord,
    QueueSettings, REASON_DISK_DAMAGE, REASON_TIME_TO_LIVE, Sequence, StoredMessage, SubQueue, SubQueueId,
    Timestamp,
};

use super::attributes::{ATTRIBUTE_PREFIX, content_for_move};
use super::stalled::StallReason;
use crate::accounts::quota_namespace_for;
use crate::admin::{check_queue_id, set_quota_namespace};
use crate::batch::Batch;
use crate::bodies::{Bodies, BodyRequest, WantedBodies, is_on_disk};
use crate::error::{BrokerError, Stopped};
use crate::leases::cut_text;
use crate::overflow::Incoming;
use crate::paging::{Fetch, Fetched, Pins, Selection};
use crate::reads::{Pending, QueueRead, ReadSlot, ReadStatus};
use crate::state::State;
use crate::stats::recent::QueueEvent;
use crate::stats::removals::{RemovalReason, WarningLimiter};
use crate::waits::{Wake, Work};

/// The maximum number of messages that one read fetches.
const READ_MESSAGES_MAX: usize = 256;
/// The maximum number of messages that one command moves.
const MOVE_MESSAGES_MAX: usize = 1024;

/// Moves dead messages.
#[derive(Default)]
pub(crate) struct DeadLetters {
    /// Why the latest move of a queue failed.
    stalls: HashMap<QueueId, Stall>,
    read: ReadSlot<Read>,
    warnings: WarningLimiter,
}

struct Stall {
    reason: StallReason,
    /// The events that may end the stall.
    wakes: Vec<Wake>,
    /// The number of dead messages that it held up.
    dead: u64,
}

impl Stall {
    /// Whether nothing has happened since that could let a dead message of queue `id` move.
    fn stands(&self, state: &State, id: QueueId) -> bool {
        self.wakes.iter().all(|&wake| state.waits().is_blocked(Work::MoveDeadLetters, id, wake))
            && state.engine().queue(id).is_some_and(|queue| queue.depth().dead >= self.dead)
    }
}

enum Read {
    /// The states of dead messages.
    States(Fetch),
    /// The bodies of resident ones, which are pinned meanwhile.
    Bodies { pinned: Vec<Sequence>, pending: Pending<Bodies> },
}

impl QueueRead for Read {
    fn status(&self) -> ReadStatus {
        match self {
            Self::States(fetch) => fetch.status(),
            Self::Bodies { pending, .. } => pending.status(),
        }
    }
}

impl DeadLetters {
    /// Why the dead messages of a queue stay in it. `None` if they are about to move.
    pub(crate) fn stall_reason(&self, state: &State, queue: QueueId) -> Option<StallReason> {
        self.stalls.get(&queue).map(|stall| stall.reason.clone()).or_else(|| disk_shortage(state, queue))
    }

    /// Whether [`Self::run`] has work.
    pub(crate) fn has_work(&self, state: &State) -> bool {
        self.read.has_work(state.waits(), Work::MoveDeadLetters)
            || state.waits().runnable_count(Work::MoveDeadLetters) > 0
    }

    /// Moves dead messages until the batch's budget is used up.
    ///
    /// # Errors
    /// If a dead message is missing from the disk.
    pub(crate) fn run(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &mut Pins,
    ) -> Result<(), Stopped> {
        if !self.has_work(state) {
            return Ok(());
        }
        match self.finish_read(state, batch, pins)? {
            // States that were fetched could be paged out again, so the read of their bodies follows at once.
            // It ignores the pressure on the store, which the fetch itself may have caused.
            Some((id, bodies)) if bodies.is_empty() => {
                self.move_and_read(state, batch, pins, id, Pressure::None)?;
            }
            Some((id, bodies)) => {
                self.move_from(state, batch, id, &bodies);
                state.waits_mut().make_runnable(Work::MoveDeadLetters, id);
            }
            None => {}
        }
        if self.read.is_free() {
            state.waits_mut().wake_one(Work::MoveDeadLetters, Wake::ReadSlot);
        }
        for _ in 0..state.waits().runnable_count(Work::MoveDeadLetters) {
            if !batch.has_budget() || batch.bytes() >= state.settings().entry_bytes {
                break;
            }
            let Some(id) = state.waits_mut().next_runnable(Work::MoveDeadLetters) else { break };
            self.move_and_read(state, batch, pins, id, state.store().pressure())?;
        }
        Ok(())
    }

    /// Returns the queue whose read has finished, with the bodies that it has fetched.
    fn finish_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &mut Pins,
    ) -> Result<Option<(QueueId, Vec<StoredMessage>)>, Stopped> {
        let Some((id, mut read)) = self.read.take_finished() else { return Ok(None) };
        let messages = match &mut read {
            Read::States(fetch) => match fetch.step(state, batch)? {
                Fetched::Waiting => {
                    self.read.insert(id, read);
                    return Ok(None);
                }
                Fetched::Messages(_) | Fetched::Done => Vec::new(),
            },
            Read::Bodies { pinned, pending } => {
                let Some(bodies) = pending.take() else { return Ok(None) };
                pins.unpin(id, pinned);
                state.engine().queue(id).map_or(Ok(()), |queue| bodies.verify(state.store(), queue))?;
                bodies.messages
            }
        };

        Ok(Some((id, messages)))
    }

    fn move_and_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &mut Pins,
        id: QueueId,
        pressure: Pressure,
    ) -> Result<(), Stopped> {
        let earlier = self.stalls.remove(&id);
        self.move_from(state, batch, id, &[]);
        if let Some(stall) = earlier.filter(|stall| stall.stands(state, id)) {
            self.stalls.entry(id).or_insert(stall);
        }
        if self.stalls.contains_key(&id) { Ok(()) } else { self.start_read(state, batch, pins, id, pressure) }
    }

    /// Moves a queue's first dead messages whose bodies are in the memtable or in `read`. A move changes the
    /// queue, which makes it runnable again while dead messages remain.
    fn move_from(&mut self, state: &mut State, batch: &mut Batch, id: QueueId, read: &[StoredMessage]) {
        self.stalls.remove(&id);
        if state.engine().queue(id).is_none_or(|queue| queue.dead_count() == 0) {
            return;
        }
        let moved = match find_or_create_target(state, batch, id) {
            Ok(Some(target)) => move_in_memory(state, batch, id, target, read),
            Ok(None) => return discard(state, batch, id),
            Err(stall_reason) => Err(stall_reason),
        };
        if let Err(stall_reason) = moved {
            self.stall(state, batch.now, id, stall_reason);
        }
    }

    fn stall(&mut self, state: &mut State, now: Timestamp, id: QueueId, stall_reason: StallReason) {
        let Some(queue) = state.engine().queue(id) else { return };
        let name = &queue.record().name;
        let dead = queue.depth().dead;
        if self.warnings.allows(now, "stalled", name.as_str()) {
            let cause = stall_reason.cause();
            let remedy = stall_reason.remedy(name);
            tracing::warn!(queue = %name, dead, "dead letters cannot move: {cause}. {remedy}");
        }
        let target = match state.engine().dead_letter_target(queue) {
            DeadLetterTarget::Queue(target) => Some(Wake::Queue(target)),
            _ => None,
        };
        let causes = match stall_reason {
            StallReason::Missing(_) | StallReason::NameTaken(_) | StallReason::NoDefault => [None, None],
            StallReason::Full(..) => [target, None],
            StallReason::DiskLow | StallReason::DiskShare => [target, Some(Wake::Tick)],
            StallReason::NotCreated(..) | StallReason::Quota => [None, Some(Wake::Tick)],
        };
        let wakes: Vec<_> = causes.into_iter().flatten().chain([Wake::Catalog]).collect();
        for &wake in &wakes {
            state.waits_mut().block(Work::MoveDeadLetters, id, wake);
        }
        self.stalls.insert(id, Stall { reason: stall_reason, wakes, dead });
    }

    /// Reads the bodies of a queue's next dead messages or, if none is resident, their states.
    fn start_read(
        &mut self,
        state: &mut State,
        batch: &mut Batch,
        pins: &mut Pins,
        id: QueueId,
        pressure: Pressure,
    ) -> Result<(), Stopped> {
        let Some(queue) = state.engine().queue(id) else { return Ok(()) };
        let (sub_queue, sequences) = dead_messages_on_disk(state, queue);
        let has_resident = queue.dead().next().is_some();
        let lane = queue.lanes().find(|lane| lane.kind == LaneKind::Dead && !has_resident);
        if sequences.is_empty() && lane.is_none() || has_resident && queue.settings().discard_dead_letters {
            return Ok(());
        }
        if self.read.has_read_of(id) {
            // The end of that read makes the queue runnable.
        } else if !self.read.is_free() {
            state.waits_mut().block(Work::MoveDeadLetters, id, Wake::ReadSlot);
        } else if !matches!(pressure, Pressure::None) {
            state.waits_mut().block(Work::MoveDeadLetters, id, Wake::Checkpoint);
        } else if let Some(lane) = lane {
            let mut fetch = Fetch::new(id, Selection::Next(lane, READ_MESSAGES_MAX));
            fetch.step(state, batch)?;
            self.read.insert(id, Read::States(fetch));
        } else {
            pins.pin(id, &sequences);
            let request = BodyRequest { sub_queue, wanted: WantedBodies::Listed(sequences.clone()) };
            let pending = batch.read(move |reader| request.read(reader, id));
            self.read.insert(id, Read::Bodies { pinned: sequences, pending });
        }
        Ok(())
    }
}

/// Moves the first dead messages of queue `id` whose bodies are in the memtable or in `read`.
fn move_in_memory(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    target_id: QueueId,
    read: &[StoredMessage],
) -> Result<(), StallReason> {
    let engine = state.engine();
    let (Some(queue), Some(target)) = (engine.queue(id), engine.queue(target_id)) else { return Ok(()) };
    let mut builder = MoveBuilder::new(state, queue, target_id);
    let mut moves = Vec::new();
    let mut incoming = Incoming::default();
    let mut unread = 0;
    let mut bytes = 0;
    let mut full: Option<LimitExceeded> = None;
    for sequence in queue.dead() {
        let Some(&DeliveryState { sub_queue, size, .. }) = queue.delivery_state(sequence) else { continue };
        let message = match state.store().lookup(SubQueueId::new(id, sub_queue), sequence) {
            Lookup::Hot(message) => Some(message),
            Lookup::Cold => {
                // The body is on disk. If the last read did not include it, the message waits for a later
                // one.
                read.binary_search_by_key(&sequence, |it| it.sequence).ok().map(|it| read[it].clone())
            }
            Lookup::Gone => unreachable!("a dead message must be in the store"),
        };
        let entry = message.map(|message| builder.build(&message));
        // A message on disk reserves its room, so that later ones do not take it.
        full = admit(&mut incoming, target, entry.as_ref().map_or(size, moved_size)).err();
        if full.is_some() {
            break;
        }
        unread += usize::from(entry.is_none());
        bytes += if entry.is_some() { size as usize } else { 0 };
        moves.extend(entry);
        if bytes >= state.settings().entry_bytes
            || moves.len() >= MOVE_MESSAGES_MAX.min(builder.allowed)
            || unread > READ_MESSAGES_MAX
        {
            // That is enough for one command, or for the next read.
            break;
        }
    }
    // The messages on disk that have found room are still to be read.
    let result = match full {
        Some(full) if unread == 0 => Err(StallReason::Full(target.record().name.clone(), full.unit)),
        Some(_) | None => Ok(()),
    };
    apply_moves(state, batch, id, MoveKind::Dead, moves);
    result
}

/// Why the disk has no room for moves from queue `id`. A move writes a new copy before the old one is reclaimed.
fn disk_shortage(state: &State, id: QueueId) -> Option<StallReason> {
    let engine = state.engine();
    let is_target_empty = match engine.dead_letter_target(engine.queue(id)?) {
        DeadLetterTarget::Queue(target) => engine.queue(target)?.depth().messages() == 0,
        DeadLetterTarget::ToCreate(_) => true,
        // Without a target, no copy is written.
        _ => return None,
    };
    if is_target_empty {
        return check_half_reserve(state).err().map(|_| StallReason::DiskLow);
    }
    if state.check_disk_space().is_err() {
        return Some(StallReason::DiskLow);
    }
    (!state.accounts().allows_moves_from(id, state.disk())).then_some(StallReason::DiskShare)
}

/// Like [`State::check_disk_space`], for a write that may use half of the reserve.
fn check_half_reserve(state: &State) -> Result<(), BrokerError> {
    match state.check_disk_space() {
        Err(BrokerError::DiskLow { free, .. }) if free >= state.store().options().reserve_bytes / 2 => Ok(()),
        result => result,
    }
}

/// The dead-letter queue of queue `id`. `None` if it discards its dead letters.
fn find_or_create_target(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
) -> Result<Option<QueueId>, StallReason> {
    let Some(queue) = state.engine().queue(id) else { return Ok(None) };
    let target = state.engine().dead_letter_target(queue);
    if let Some(shortage) = disk_shortage(state, id) {
        return Err(shortage);
    }
    match target {
        DeadLetterTarget::Discard => Ok(None),
        _ if state.accounts().dead_letters_allowed(id) == 0 => Err(StallReason::Quota),
        DeadLetterTarget::Queue(target) => Ok(Some(target)),
        DeadLetterTarget::ToCreate(name) => create_default(state, batch, id, &name)
            .map_err(|error| StallReason::NotCreated(name, Box::new(error))),
        DeadLetterTarget::Missing(name) => Err(StallReason::Missing(name)),
        DeadLetterTarget::NameTaken(name) => Err(StallReason::NameTaken(name)),
        DeadLetterTarget::NoDefault => Err(StallReason::NoDefault),
    }
}

/// Creates `name` if it is the missing default dead-letter queue of a queue that uses it.
pub(crate) fn ensure_default(
    state: &mut State,
    batch: &mut Batch,
    name: &QueueName,
) -> Result<(), BrokerError> {
    let source = name.without_dead_letter_suffix().and_then(|source| source.parse::<QueueName>().ok());
    let Some(source) = source.and_then(|source| state.engine().queue_by_name(&source)) else { return Ok(()) };
    let id = source.record().id;
    let target = state.engine().dead_letter_target(source);
    if let DeadLetterTarget::ToCreate(name) = target {
        create_default(state, batch, id, &name)?;
    }
    Ok(())
}

/// Creates `name`, the default dead-letter queue of queue `id`.
fn create_default(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    name: &QueueName,
) -> Result<Option<QueueId>, BrokerError> {
    check_queue_id(state)?;
    check_half_reserve(state)?;
    let record = QueueRecord {
        quota_namespace: quota_namespace_for(state.engine(), name, None),
        ..QueueRecord::new(id, name.clone(), QueueSettings::for_dead_letters(), batch.now)
    };
    let fits = state.accounts().check_new_dead_letter_queue(&record, state.disk());
    fits.map_err(|exceeded| BrokerError::over_limit(exceeded, BrokerError::TooManyQueues))?;
    let outcome = state.apply(batch, Command::CreateDeadLetterQueue { queue: id });
    let Outcome::Created(Created::New(target)) = outcome else { return Ok(None) };
    set_quota_namespace(state, batch, target, record.quota_namespace);
    tracing::info!(queue = %name, "created a default dead-letter queue");
    Ok(Some(target))
}

/// Moves the first of the expired `messages` as far as the dead-letter queue and the entry have room. Returns
/// how many moved, and what keeps the next one from moving. They are untracked and stand behind a live
/// message, so they cannot wait as dead messages.
pub(super) fn move_expired(
    state: &mut State,
    batch: &mut Batch,
    id: QueueId,
    messages: &[(MessageRef, &StoredMessage)],
) -> (usize, Option<StallReason>) {
    let target = match find_or_create_target(state, batch, id) {
        Ok(target) => target.and_then(|target| state.engine().queue(target)),
        Err(stall_reason) => return (0, Some(stall_reason)),
    };
    let Some((queue, target)) = state.engine().queue(id).zip(target) else { return (0, None) };
    let mut incoming = Incoming::default();
    let mut moves = Vec::new();
    let mut bytes = batch.bytes();
    let mut builder = MoveBuilder::new(state, queue, target.record().id);
    let mut stall_reason = None;
    for &(MessageRef { priority, .. }, message) in messages {
        if bytes >= state.settings().entry_bytes || moves.len() >= builder.allowed {
            break;
        }
        let entry = MoveEntry { priority, ..builder.build(message) };
        if let Err(full) = admit(&mut incoming, target, moved_size(&entry)) {
            stall_reason = Some(StallReason::Full(target.record().name.clone(), full.unit));
            break;
        }
        bytes += message.content.0.len();
        moves.push(entry);
    }
    let moved = moves.len();
    apply_moves(state, batch, id, MoveKind::Expired, moves);
    (moved, stall_reason)
}

/// Checks that `target` accepts one more dead letter of `size` bytes.
fn admit(incoming: &mut Incoming, target: &Queue, size: u32) -> Result<(), LimitExceeded> {
    match target.settings().overflow {
        Overflow::Reject => incoming.try_add(target, size),
        Overflow::DropOldest => Ok(()),
    }
}

/// The size of a moved message in its target.
fn moved_size(entry: &MoveEntry) -> u32 {
    entry.target.as_ref().map_or(entry.size, |target| target.content.size())
}

fn apply_moves(
    state: &mut State,
    batch: &mut Batch,
    queue: QueueId,
    kind: MoveKind,
    messages: Vec<MoveEntry>,
) {
    if messages.is_empty() {
        return;
    }
    let outcome = state.apply(batch, Command::Move { queue, kind, messages });
    if let Outcome::Moved { messages } = outcome {
        metrics::counter!("bbq_messages_dead_lettered_total").increment(messages);
        state.activity_mut(queue).dead_lettered += messages;
        state.record_event(batch.now, queue, QueueEvent::DeadLettered, messages);
    }
}

/// Deletes dead messages that were already waiting when the queue got `discard_dead_letters`.
fn discard(state: &mut State, batch: &mut Batch, id: QueueId) {
    let Some(queue) = state.engine().queue(id) else { return };
    let message_ref = |sequence| {
        let DeliveryState { size, sub_queue, .. } = queue.delivery_state(sequence)?;
        Some(MessageRef { sequence, size: *size, priority: sub_queue.priority() })
    };
    let candidates: Vec<_> = queue.dead().take(MOVE_MESSAGES_MAX).filter_map(message_ref).collect();
    if !candidates.is_empty()
        && let Outcome::Dropped { messages } =
            state.apply(batch, Command::DeleteMessages { queue: id, candidates })
    {
        state.record_removal(batch.now, id, RemovalReason::Discarded, messages);
    }
}

/// The first dead messages of a queue that are only on disk, all from one sub-queue.
fn dead_messages_on_disk(state: &State, queue: &Queue) -> (SubQueue, Vec<Sequence>) {
    let mut sub_queue = None;
    let mut sequences = Vec::new();
    let mut bytes = 0;
    for sequence in queue.dead().take(MOVE_MESSAGES_MAX) {
        let Some(delivery_state) = queue.delivery_state(sequence) else { continue };
        let id = SubQueueId::new(queue.record().id, delivery_state.sub_queue);
        if !is_on_disk(state.store(), id, sequence) {
            continue;
        }
        bytes += usize::try_from(delivery_state.size).unwrap_or(0);
        let fits = sequences.is_empty()
            || (bytes <= state.settings().read_ahead_bytes && sequences.len() < READ_MESSAGES_MAX);
        if !fits || sub_queue.is_some_and(|sub_queue| sub_queue != delivery_state.sub_queue) {
            break;
        }
        sub_queue = Some(delivery_state.sub_queue);
        sequences.push(sequence);
    }
    (sub_queue.unwrap_or_default(), sequences)
}

/// Builds the moves of one command from a queue to its dead-letter queue.
struct MoveBuilder<'a> {
    queue: &'a Queue,
    target: QueueId,
    clock_offset: ClockOffset,
    /// The bytes that the namespace's quota has left after the moves so far.
    quota_free: u64,
    /// How many moves the command may have, so that the quota is not exceeded without bound.
    allowed: usize,
}

impl<'a> MoveBuilder<'a> {
    fn new(state: &State, queue: &'a Queue, target: QueueId) -> Self {
        let clock_offset = state.engine().record().clock_offset;
        let quota_free = state.accounts().quota_bytes_free(queue.record().id);
        let allowed = state.accounts().dead_letters_allowed(queue.record().id);
        Self { queue, target, clock_offset, quota_free, allowed }
    }

    /// The move of a dead message, with attributes that record why it died.
    fn build(&mut self, message: &StoredMessage) -> MoveEntry {
        let sequence = message.sequence;
        let size = message.content.size();
        let growth = |content: &Content| u64::from(content.size().saturating_sub(size));
        let id = message.content.envelope().and_then(|envelope| envelope.id);
        let claim =
            if id.is_some_and(|id| id.claim.takes_id()) { IdClaim::DeadLetter } else { IdClaim::None };
        let mut content = content_for_move(message, claim, self.attributes(message, usize::MAX));
        if growth(&content) > self.quota_free {
            content = content_for_move(message, claim, self.attributes(message, SHORT_TEXT_BYTES));
        }
        self.quota_free = self.quota_free.saturating_sub(growth(&content));
        let priority = self.queue.delivery_state(sequence).map_or_default(|it| it.sub_queue.priority());
        MoveEntry {
            sequence,
            size,
            priority,
            key: None,
            target: Some(MoveTarget { queue: self.target, content }),
        }
    }

    /// The attributes of a dead letter, with error texts of at most `text_bytes`.
    fn attributes(&self, message: &StoredMessage, text_bytes: usize) -> Attributes {
        let sequence = message.sequence;
        let delivery_state = self.queue.delivery_state(sequence);
        let fit = |text: &str| cut_text(text, "quota", text_bytes);
        let reason = match delivery_state.map(|delivery_state| &delivery_state.status) {
            // Whatever it has died of, this is the reason that keeps it from being redriven without its body.
            _ if message.content.is_lost() => REASON_DISK_DAMAGE.to_owned(),
            Some(DeliveryStatus::Dead { reason }) => fit(reason),
            // A message that moves without having been marked dead has expired; see `move_expired`.
            Some(_) | None => REASON_TIME_TO_LIVE.to_owned(),
        };
        let attributes = [
            ("queue", self.queue.record().name.to_string()),
            ("reason", reason),
            ("attempts", delivery_state.map_or(0, DeliveryState::counted_attempts).to_string()),
            ("sequence", sequence.to_string()),
        ];
        let failure = delivery_state.and_then(DeliveryState::last_failure).map(
            |Failure { error, consumer, at, .. }| {
                [
                    ("error", fit(error)),
                    ("consumer", consumer.name.clone()),
                    ("peer", consumer.peer.clone()),
                    ("failed-at", self.format_time(*at)),
                ]
            },
        );
        let earlier = delivery_state.map_or(&[][..], DeliveryState::earlier_errors).iter();
        let earlier: Vec<_> =
            earlier.map(|it| format!("{} {}", self.format_time(it.at), fit(&it.error))).collect();
        let earlier = ("earlier-errors", earlier.join("\n"));
        let failure = failure.into_iter().flatten().chain([earlier]).filter(|(_, value)| !value.is_empty());
        let attributes = attributes.into_iter().chain(failure);
        attributes.map(|(key, value)| (format!("{ATTRIBUTE_PREFIX}{key}"), value)).collect()
    }

    /// In RFC 3339.
    fn format_time(&self, at: Timestamp) -> String {
        let since_epoch = std::time::Duration::from_millis(self.clock_offset.wall(at).0);
        prost_types::Timestamp::from(std::time::UNIX_EPOCH + since_epoch).to_string()
    }
}
