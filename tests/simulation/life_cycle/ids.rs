//! The rules for message ids and deduplication ids, and the calls that ask about an id.
//!
//! - Every status, outcome and answer to a cancellation agrees with what the model has seen happen.
//! - An id refers to one message, its *owner*: the newest, or the running one if the newest is removed before it.
//! - An owner is known until its retention ends, and beyond that while its dead letter exists. Only the dead letter
//!   of an owner is redriven.
//! - A message that has expired while it waits is the original of no duplicate, whether or not it has been removed.
//! - Two messages of one id never hold leases at once, which [`Model::deliver`] checks.
//! - A REPLACE is always stored, and removes only older messages. From then on the `ledger` accounts for it, so it is
//!   delivered unless it is replaced in turn, cancelled, expired, dropped, deleted or purged.
//!
//! Times are in milliseconds since the start of the run.

use bbq_broker::{
    BrokerError, Cancellation, Changed, Handle, JobRef, JobState, JobStatus, LogKey, PageRequest, WaitFor,
};
use bbq_types::{
    AckResult, Envelope, IdClaim, IdHash, Millis, Ordering, OutcomeKind, QueueName, QueueSettings, Receipt,
    Sequence, Timestamp,
};
use tokio::sync::oneshot::error::TryRecvError;

use super::model::{Entry, Model};
use super::{Log, START_MS};

pub fn text_of(id: IdHash) -> String {
    format!("id-{}", u128::from_be_bytes(id.0))
}

fn time_of(at: Timestamp) -> u64 {
    at.0 - START_MS
}

/// A message with an id, which may have left its queue.
#[derive(Clone, Copy, Debug)]
pub struct Named {
    id: IdHash,
    /// A redrive keeps it.
    pub published_at: u64,
}

/// How a message has left its queue.
#[derive(Clone, Debug)]
pub struct Ending {
    pub kind: OutcomeKind,
    /// The earliest and the latest time at which it may have left.
    pub at: (u64, u64),
    /// Including one that was running.
    pub attempts: u32,
    /// See [`Entry::started_at`].
    pub started_at: Option<u64>,
    /// Where its dead letter is, as long as that exists.
    pub dead_letter: Option<(QueueName, Sequence)>,
    pub result: AckResult,
    pub was_leased: bool,
    /// It had expired in a DROP_OLDEST queue, so either rule may have removed it.
    pub is_expired_or_dropped: bool,
}

impl Ending {
    /// A purge lists only the messages that the server tracks, which it need not do before their first delivery.
    fn may_be_unlisted(&self) -> bool {
        self.kind == OutcomeKind::Purged && !self.was_leased
    }

    fn keeps_deduplication_id(&self) -> bool {
        use OutcomeKind::{Acked, Cancelled, DeadLettered, Replaced};
        matches!(self.kind, Acked | DeadLettered | Cancelled | Replaced)
    }
}

/// What a call that waits for any change must hear of: the attempts, whether one runs, its withdrawal and its progress.
type Visible = (u32, bool, Option<OutcomeKind>, Option<u64>);

fn visible(entry: &Entry) -> Visible {
    (entry.attempts, entry.lease.is_some(), entry.withdrawn_as, entry.progress)
}

/// A GetMessage call that waits.
pub struct Watch {
    sequence: u64,
    wait_for: WaitFor,
    seen: Visible,
    changed: Changed,
}

impl Model {
    pub fn owner(&self, id: IdHash) -> Option<u64> {
        self.owners.get(&id).copied()
    }

    /// The message that has a lease under `id`.
    pub fn running(&self, id: IdHash) -> Option<u64> {
        let mut entries = self.entries.iter();
        entries.find(|(_, it)| it.id == Some(id) && it.lease.is_some()).map(|(&sequence, _)| sequence)
    }

    pub fn awaits_predecessor(&self, entry: &Entry) -> bool {
        entry.is_waiting() && entry.id.is_some_and(|id| self.running(id).is_some())
    }

    /// The owner of `id`, if it keeps others out.
    pub fn unfinished(&self, id: IdHash) -> Option<u64> {
        let is_unfinished = |it: &Entry| !it.is_dead && it.withdrawn_as.is_none();
        self.owner(id).filter(|sequence| self.entries.get(sequence).is_some_and(is_unfinished))
    }

    /// Whether a publish that names an id of the message expires the message first. The audit then finds that.
    pub fn is_overdue(&self, sequence: u64, now: u64) -> bool {
        self.entries.get(&sequence).is_some_and(|it| it.is_waiting() && it.has_expired(now))
    }

    /// Whether a `period` that began at `since` has not ended, under the current settings or any earlier ones.
    fn is_within(&self, period: fn(&QueueSettings) -> Millis, since: u64, now: u64) -> bool {
        now < since + period(&self.settings).0
            && self.past_settings.iter().all(|(until, settings)| *until < since + period(settings).0)
    }

    /// The message of which one with `envelope` is a duplicate.
    pub fn original_of(&self, envelope: &Envelope, now: u64) -> Option<u64> {
        let kept = envelope.id.filter(|id| id.claim == IdClaim::Keep).and_then(|id| self.unfinished(id.hash));
        kept.filter(|&sequence| !self.is_overdue(sequence, now)).or_else(|| {
            let &(sequence, at) = self.deduplication_ids.get(&envelope.deduplication?)?;
            let is_taken = self.endings.get(&sequence).is_none_or(Ending::keeps_deduplication_id)
                && (self.settings.dead_letter_expired || !self.is_overdue(sequence, now));
            (is_taken && self.is_within(|it| it.deduplication_window, at, now)).then_some(sequence)
        })
    }

    /// Gives `id` to the message that is appended next, and enters what that does to the older ones.
    pub fn take_id(&mut self, id: IdHash, published_at: u64, log: &mut Log) {
        let waiting = self.waiting(id).filter(|&sequence| !self.is_overdue(sequence, log.now));
        let replaced = waiting.map(|sequence| (sequence, self.entries[&sequence].clone()));
        self.waited_before.entry(id).or_insert(replaced);
        if waiting.is_some() && self.remove_if_waiting(id, OutcomeKind::Replaced, log.now) {
            log.count("replaced while waiting");
        }
        if let Some(running) = self.running(id) {
            log.note("replaced while running", format_args!("{} {running}", self.name));
            self.entry(running).withdrawn_as.get_or_insert(OutcomeKind::Replaced);
        }
        self.named.insert(self.next_sequence, Named { id, published_at });
        self.owners.insert(id, self.next_sequence);
    }

    /// Gives a message that has just been published the place of the one that it replaces, if both are ready and
    /// have the same priority and fairness key.
    pub fn inherit_place(&mut self, sequence: u64, log: &mut Log) {
        let now = log.now;
        let new = &self.entries[&sequence];
        let Some((replaced, old)) = new.id.and_then(|id| self.waited_before.get(&id)?.clone()) else {
            return;
        };
        let is_alike = (old.priority, old.fairness_key) == (new.priority, new.fairness_key);
        if self.settings.ordering != Ordering::Unordered || !is_alike || now < old.ready.0.max(new.ready.0) {
            return;
        }
        // The old one's backoff may not be over, its turn may have come too early, or it had no known place.
        let may_go_last = now < old.ready.1 || self.awaits_predecessor(&old) || old.is_suspect();
        let new = self.entry(sequence);
        // The place includes the lane.
        new.is_redriven = old.is_redriven;
        if may_go_last {
            new.kept_place = Some((old.place().0, now));
            return;
        }
        new.kept_place = Some(old.place());
        new.replaced = old.replaced;
        new.replaced.push(replaced);
        log.note("places inherited", format_args!("{} {sequence} from {replaced}", self.name));
    }

    fn waiting(&self, id: IdHash) -> Option<u64> {
        self.owner(id).filter(|it| self.entries.get(it).is_some_and(Entry::is_waiting))
    }

    fn remove_if_waiting(&mut self, id: IdHash, kind: OutcomeKind, now: u64) -> bool {
        self.waiting(id).map(|sequence| self.remove(sequence, kind, (now, now))).is_some()
    }

    /// An audit has found that the message `sequence` is `gone`. If it has expired, and its predecessor has only just
    /// ended, either may have left last and so own the id. Asks the server which.
    pub async fn resolve_owner(&mut self, handle: &Handle, sequence: u64, gone: &Entry, now: u64) {
        let Some((id, predecessor)) = gone.id.zip(gone.predecessor) else { return };
        let has_just_ended = self.endings.get(&predecessor).is_some_and(|it| it.at.1 == now);
        if has_just_ended && gone.has_expired(now) && self.owner(id) == Some(sequence) {
            let (status, _) = handle.job(self.job_ref(id), None).await.unwrap();
            let owner = status.sequence.0;
            assert!(owner == sequence || owner == predecessor, "{} {sequence} has {status:?}", self.name);
            self.owners.insert(id, owner);
        }
    }

    /// Whether an outcome is certainly within its retention, and whether it may be.
    fn is_retained(&self, ending: &Ending, now: u64) -> (bool, bool) {
        let is_within = |since| self.is_within(|it| it.outcome_retention, since, now);
        (is_within(ending.at.0), is_within(ending.at.1))
    }

    /// Where a message or its dead letter is.
    pub fn location(&self, sequence: u64) -> Option<(QueueName, Sequence)> {
        match self.endings.get(&sequence) {
            Some(ending) => ending.dead_letter.clone(),
            None => Some((self.name.clone(), Sequence(sequence))),
        }
    }

    /// Whether the server must know the `owner` of an id, and whether it may.
    fn is_known(&self, owner: u64, log: &mut Log) -> (bool, bool) {
        let Some(ending) = self.endings.get(&owner) else { return (true, true) };
        let (must_know, may_know) = self.is_retained(ending, log.now);
        if ending.dead_letter.is_some() {
            if !may_know {
                log.count("dead letters read after the retention");
            }
            return (true, true);
        }
        if !may_know && log.now < ending.at.0 + self.settings.outcome_retention.0 {
            log.count("outcomes forgotten before a raise");
        }
        (must_know, may_know)
    }

    /// Whether a message has left, and its retention has certainly ended.
    pub fn is_past_retention(&self, sequence: u64, now: u64) -> bool {
        self.endings.get(&sequence).is_some_and(|ending| !self.is_retained(ending, now).1)
    }

    fn job_ref(&self, id: IdHash) -> JobRef {
        JobRef {
            queue: self.name.clone(),
            id: text_of(id),
            hash: id,
            only_if_published_by: None,
            only_if_sequence: None,
        }
    }

    /// Checks whether the server knows `id`, and returns its owner with the answer if it does.
    fn check_known<T>(&self, id: IdHash, answer: Result<T, BrokerError>, log: &mut Log) -> Option<(u64, T)> {
        let which = format!("{} {}", self.name, text_of(id));
        let owner = self.owner(id);
        let (must_know, may_know) = owner.map_or((false, false), |it| self.is_known(it, log));
        match answer {
            Ok(answer) => {
                assert!(may_know, "{which} is known, although its message {owner:?} should be forgotten");
                owner.map(|owner| (owner, answer))
            }
            Err(BrokerError::NoMessageWithId { .. }) => {
                assert!(!must_know, "{which} is unknown, although it has the message {owner:?}");
                log.count(if owner.is_some() { "outcomes forgotten" } else { "unknown ids" });
                None
            }
            Err(error) => panic!("asking for {which} failed: {error:?}"),
        }
    }

    fn check_status(&self, sequence: u64, status: &JobStatus, now: u64) {
        let Named { id, published_at } = self.named[&sequence];
        let which = format!("{} {sequence} has {status:?}", self.name);
        let identity = (status.sequence.0, &status.id, time_of(status.published_at));
        assert_eq!(identity, (sequence, &text_of(id), published_at), "{which}");
        let Some(entry) = self.entries.get(&sequence) else {
            let ending = &self.endings[&sequence];
            let JobState::Finished { kind, at } = status.state else {
                panic!("{which}, but is gone: {ending:?}")
            };
            let is_either = matches!(kind, OutcomeKind::Expired | OutcomeKind::Overflow);
            let agrees = (kind == ending.kind || is_either && ending.is_expired_or_dropped)
                && at.is_some_and(|at| (ending.at.0..=ending.at.1).contains(&time_of(at)))
                && (status.attempts, &status.result) == (ending.attempts, &ending.result)
                && status.started_at.map(time_of) == ending.started_at
                && status.progress.is_empty();
            return assert!(agrees, "{which}, but its outcome is {ending:?}");
        };
        let has_state = match status.state {
            JobState::Finished { kind, .. } => entry.is_dead && kind == OutcomeKind::DeadLettered,
            JobState::Running { is_cancelled } => {
                entry.lease.is_some() && is_cancelled == (entry.withdrawn_as == Some(OutcomeKind::Cancelled))
            }
            JobState::Retrying { .. } if !entry.was_leased() => false,
            JobState::Scheduled { until } | JobState::Retrying { until: Some(until) } => {
                entry.is_waiting() && (entry.ready.0..=entry.ready.1).contains(&time_of(until))
            }
            JobState::Ready | JobState::Retrying { until: None } => {
                entry.is_waiting() && entry.ready.0 <= now
            }
        };
        let agrees = has_state
            && status.attempts == entry.attempts + u32::from(entry.lease.is_some())
            && status.started_at.map(time_of) == entry.started_at()
            && status.progress == entry.progress.map_or(Vec::new(), |it| it.to_be_bytes().to_vec())
            && status.result == AckResult::None;
        assert!(agrees, "{which}, but is {entry:?}");
    }

    /// Checks the status that the server gives for `id`.
    fn check_owner_status(&self, id: IdHash, status: &JobStatus, log: &mut Log) {
        let owner = self.owners[&id];
        self.check_status(owner, status, log.now);
        assert_eq!(status.location, self.location(owner), "the location of {} {owner}", self.name);
        if self.named.range(owner + 1..).any(|(_, named)| named.id == id) {
            log.count("returned ids read");
        }
    }

    /// Asks for the status of `id`.
    pub async fn get(&mut self, handle: &Handle, id: IdHash, wait_for: Option<WaitFor>, log: &mut Log) {
        let answer = handle.job(self.job_ref(id), wait_for).await;
        let Some((sequence, (status, changed))) = self.check_known(id, answer, log) else { return };
        log.note("statuses", format_args!("{} {sequence}: {:?}", self.name, status.state));
        self.check_owner_status(id, &status, log);
        if matches!(status.result, AckResult::Kept(_)) {
            log.count("results read");
        }
        if !status.progress.is_empty() {
            log.count("progress read");
        }
        let Some(wait_for) = wait_for.filter(|_| !status.is_finished()) else { return };
        let changed = changed.expect("a call can wait for an unfinished message");
        self.watches.push(Watch { sequence, wait_for, seen: visible(&self.entries[&sequence]), changed });
    }

    /// Checks that no call still waits for what has happened.
    pub fn check_watches(&mut self, log: &mut Log) {
        let Self { name, entries, watches, .. } = self;
        watches.retain_mut(|Watch { sequence, wait_for, seen, changed }| {
            if changed.try_recv() != Err(TryRecvError::Empty) {
                log.count("waiting calls woken");
                return false;
            }
            let entry = entries.get(sequence).filter(|entry| !entry.is_dead);
            let may_wait = entry.is_some_and(|it| *wait_for == WaitFor::Outcome || visible(it) == *seen);
            assert!(may_wait, "a call still waits for {wait_for:?} of {name} {sequence}: {entry:?}");
            true
        });
    }

    /// Cancels `id`. Returns the message whose consumer must be asked to stop.
    pub async fn cancel(&mut self, handle: &Handle, id: IdHash, log: &mut Log) -> Option<u64> {
        let answer = handle.cancel_job(self.job_ref(id)).await;
        if matches!(answer, Err(BrokerError::TooManyDeleted { .. })) && self.is_short_of_memory {
            log.count("refused for memory");
            return None;
        }
        let (owner, (answer, mut status)) = self.check_known(id, answer, log)?;
        self.remove_if_waiting(id, OutcomeKind::Cancelled, log.now);
        let running = self.running(id);
        let is_cancelled = self.endings.get(&owner).is_some_and(|it| it.kind == OutcomeKind::Cancelled);
        let (what, expected) = match running {
            Some(running) => {
                let deadline = log.now + self.cancel_grace;
                let entry = self.entry(running);
                entry.withdrawn_as = Some(OutcomeKind::Cancelled);
                entry.cancel_deadline.get_or_insert(deadline);
                ("cancelled while running", Cancellation::Requested)
            }
            None if is_cancelled => ("cancelled", Cancellation::Cancelled),
            None => ("cancelled too late", Cancellation::TooLate),
        };
        log.note(what, format_args!("{} {owner}, running: {running:?}", self.name));
        assert_eq!(answer, expected, "the answer to the cancellation of {} {owner}", self.name);
        // If the id has just returned to the running message, this one answer still has the successor's time.
        assert_eq!(time_of(status.published_at), self.named[&owner].published_at, "{status:?}");
        status.published_at = Timestamp(START_MS + self.named[&self.owners[&id]].published_at);
        self.check_owner_status(id, &status, log);
        running
    }

    /// Whether `receipt` is that of a lease whose consumer is asked to stop.
    pub fn is_cancelled(&self, receipt: Receipt) -> bool {
        self.check_receipt(receipt).is_ok()
            && self.entries[&receipt.sequence.0].withdrawn_as == Some(OutcomeKind::Cancelled)
    }

    /// Reports the same progress for all `receipts`, of which some may be stale.
    pub async fn report_progress(&mut self, handle: &Handle, receipts: &[Receipt], progress: u64) {
        let reports = receipts.iter().map(|&it| (it, progress.to_be_bytes().to_vec().into())).collect();
        let listed = receipts.iter().copied().map(Ok).collect();
        let cancelled = handle.report_progress(self.name.clone(), listed, reports).await.unwrap();
        let expected: Vec<_> = receipts.iter().copied().filter(|&it| self.is_cancelled(it)).collect();
        assert_eq!(cancelled, expected, "the cancelled leases of {}", self.name);
        for &receipt in receipts {
            if self.check_receipt(receipt).is_ok() {
                let entry = self.entry(receipt.sequence.0);
                entry.progress = entry.lease.map(|_| progress);
            }
        }
    }

    /// Lists all outcomes in pages of `count`, and compares them with the model's.
    pub async fn list_outcomes(&self, handle: &Handle, count: usize, log: &mut Log) {
        let name = &self.name;
        let mut listed = Vec::new();
        let mut next = Some(LogKey::END);
        while let Some(from) = next {
            let page = handle.outcomes(name.clone(), PageRequest { from, count }).await.unwrap();
            listed.extend(page.items);
            next = page.next;
        }
        let mut keys = Vec::new();
        for mut status in listed {
            let sequence = status.sequence.0;
            let JobState::Finished { at: Some(at), .. } = status.state else {
                panic!("{name} lists {status:?}")
            };
            let ending = self.endings.get(&sequence).filter(|it| self.is_retained(it, log.now).1);
            let Some(ending) = ending else { panic!("{name} lists {status:?}, which has no outcome") };
            // A list leaves the results out.
            if matches!(ending.result, AckResult::Kept(_)) && status.result == AckResult::None {
                status.result = ending.result.clone();
            }
            self.check_status(sequence, &status, log.now);
            log.count("outcomes listed");
            keys.push((at, sequence));
        }
        assert!(keys.is_sorted_by(|a, b| a > b), "{name} lists its outcomes out of order: {keys:?}");
        for (&sequence, ending) in self.endings.iter().filter(|(it, _)| self.named.contains_key(it)) {
            let is_due = self.is_retained(ending, log.now).0 && !ending.may_be_unlisted();
            let is_listed = keys.iter().any(|&(_, listed)| listed == sequence);
            assert!(is_listed || !is_due, "{name} does not list the outcome of {sequence}: {ending:?}");
        }
    }
}
