//! The rules for message ids and deduplication ids, and the calls that ask about an id.
//!
//! - Every status, outcome and answer to a cancellation agrees with what the model has seen happen.
//! - Two messages of one id never hold leases at once, which [`Model::deliver`] checks.
//! - A REPLACE is always stored, and removes only older messages. From then on the `books` account for it, so it is
//!   delivered unless it is replaced in turn, cancelled, expired, dropped, deleted or purged.
//!
//! Times are in milliseconds since the start of the run.

use bbq_broker::{
    BrokerError, Cancellation, Changed, Handle, JobRef, JobState, JobStatus, LogKey, PageRequest, WaitFor,
};
use bbq_types::{AckResult, Envelope, IdClaim, IdHash, OutcomeKind, Receipt, Timestamp};
use tokio::sync::oneshot::error::TryRecvError;

use super::model::{Entry, Model};
use super::plan::Job;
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
    job: Job,
    /// A redrive keeps it.
    published_at: u64,
}

/// How a message has left its queue.
#[derive(Clone, Debug)]
pub struct Ending {
    pub kind: OutcomeKind,
    /// The earliest and the latest time at which it may have left.
    pub at: (u64, u64),
    /// Including one that was running.
    pub attempts: u32,
    pub result: AckResult,
    pub was_leased: bool,
    /// It had expired in a DROP_OLDEST queue, so either rule may have removed it.
    pub is_expired_or_dropped: bool,
}

impl Ending {
    /// A purge does not visit the messages that were never delivered. They get no time and are not listed, and are
    /// forgotten by a checkpoint.
    fn may_lack_time(&self) -> bool {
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
    fn newest(&self, id: IdHash) -> Option<u64> {
        self.named.iter().rev().find(|(_, named)| named.id == id).map(|(&sequence, _)| sequence)
    }

    /// The message that has a lease under `id`.
    pub fn running(&self, id: IdHash) -> Option<u64> {
        let mut entries = self.entries.iter();
        entries.find(|(_, it)| it.id == Some(id) && it.lease.is_some()).map(|(&sequence, _)| sequence)
    }

    pub fn awaits_predecessor(&self, entry: &Entry) -> bool {
        entry.is_waiting() && entry.id.is_some_and(|id| self.running(id).is_some())
    }

    /// The newest message with `id`, if it keeps others out.
    fn unfinished(&self, id: IdHash) -> Option<u64> {
        let is_unfinished = |it: &Entry| !it.is_dead && it.withdrawn_as != Some(OutcomeKind::Cancelled);
        self.newest(id).filter(|sequence| self.entries.get(sequence).is_some_and(is_unfinished))
    }

    /// The message of which one with `envelope` is a duplicate.
    pub fn original_of(&self, envelope: &Envelope, now: u64) -> Option<u64> {
        let kept = envelope.id.filter(|id| id.claim == IdClaim::Keep).and_then(|id| self.unfinished(id.hash));
        kept.or_else(|| {
            let &(sequence, at) = self.deduplication_ids.get(&envelope.deduplication?)?;
            let is_taken = self.endings.get(&sequence).is_none_or(Ending::keeps_deduplication_id);
            (is_taken && now < at + self.settings.deduplication_window.0).then_some(sequence)
        })
    }

    /// Gives `id` to the message that is appended next, and enters what that does to the older ones.
    pub fn take_id(&mut self, id: IdHash, job: Job, log: &mut Log) {
        if self.remove_if_waiting(id, OutcomeKind::Replaced, log.now) {
            log.count("replaced while waiting");
        }
        if let Some(running) = self.running(id) {
            log.note("replaced while running", format_args!("{} {running}", self.name));
            self.entry(running).withdrawn_as.get_or_insert(OutcomeKind::Replaced);
        }
        let published_at = self.first_published_at(job).unwrap_or(log.now);
        self.named.insert(self.next_sequence, Named { id, job, published_at });
    }

    fn first_published_at(&self, job: Job) -> Option<u64> {
        self.named.values().find(|named| named.job == job).map(|named| named.published_at)
    }

    fn remove_if_waiting(&mut self, id: IdHash, kind: OutcomeKind, now: u64) -> bool {
        let waiting = self.newest(id).filter(|it| self.entries.get(it).is_some_and(Entry::is_waiting));
        waiting.map(|sequence| self.remove(sequence, kind, (now, now))).is_some()
    }

    /// Whether the server must know a message, and whether it may.
    fn is_retained(&self, sequence: u64, now: u64) -> (bool, bool) {
        let Some(ending) = self.endings.get(&sequence) else { return (true, true) };
        let retention = self.settings.outcome_retention.0;
        (now < ending.at.0 + retention, now < ending.at.1 + retention || ending.may_lack_time())
    }

    /// Whether a redrive must leave the dead letter of `job` where it is, and whether it may.
    pub fn supersedes(&self, id: IdHash, job: Job, now: u64) -> (bool, bool) {
        let Some(newest) = self.newest(id) else { return (false, false) };
        if self.unfinished(id).is_some() {
            return (true, true);
        }
        let (must_know, may_know) = self.is_retained(newest, now);
        let named = self.named[&newest];
        let published_at = self.first_published_at(job).expect("a dead letter was published");
        (
            must_know && named.published_at > published_at,
            may_know && named.published_at >= published_at && named.job != job,
        )
    }

    fn job_ref(&self, id: IdHash) -> JobRef {
        JobRef { queue: self.name.clone(), id: text_of(id), hash: id, only_if_published_by: None }
    }

    /// Checks whether the server knows `id`, and returns its newest message with the answer if it does.
    fn check_known<T>(&self, id: IdHash, answer: Result<T, BrokerError>, log: &mut Log) -> Option<(u64, T)> {
        let which = format!("{} {}", self.name, text_of(id));
        let newest = self.newest(id);
        let (must_know, may_know) = newest.map_or((false, false), |it| self.is_retained(it, log.now));
        match answer {
            Ok(answer) => {
                assert!(may_know, "{which} is known, although its message {newest:?} should be forgotten");
                newest.map(|newest| (newest, answer))
            }
            Err(BrokerError::NoMessageWithId { .. }) => {
                assert!(!must_know, "{which} is unknown, although it has the message {newest:?}");
                log.count(if newest.is_some() { "outcomes forgotten" } else { "unknown ids" });
                None
            }
            Err(error) => panic!("asking for {which} failed: {error:?}"),
        }
    }

    fn check_status(&self, sequence: u64, status: &JobStatus, now: u64) {
        let id = self.named[&sequence].id;
        // A message that runs in place of its id's newest one shows that one's time.
        let dated = self.newest(id).filter(|_| self.entries.contains_key(&sequence)).unwrap_or(sequence);
        let published_at = self.named[&dated].published_at;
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
                && at.map_or(ending.may_lack_time(), |at| (ending.at.0..=ending.at.1).contains(&time_of(at)))
                && (status.attempts, &status.result) == (ending.attempts, &ending.result)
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
            && status.started_at.map(time_of) == entry.lease.map(|lease| lease.granted)
            && status.progress == entry.progress.map_or(Vec::new(), |it| it.to_be_bytes().to_vec())
            && status.result == AckResult::None;
        assert!(agrees, "{which}, but is {entry:?}");
    }

    /// The message that a status describes: the `newest` with `id`, unless that is gone and an older one runs.
    fn described(&self, id: IdHash, newest: u64) -> u64 {
        self.running(id).filter(|_| !self.entries.contains_key(&newest)).unwrap_or(newest)
    }

    /// Asks for the status of `id`.
    pub async fn get(&mut self, handle: &Handle, id: IdHash, wait_for: Option<WaitFor>, log: &mut Log) {
        let answer = handle.job(self.job_ref(id), wait_for).await;
        let Some((newest, (status, changed))) = self.check_known(id, answer, log) else { return };
        let sequence = self.described(id, newest);
        log.note("statuses", format_args!("{} {sequence}: {:?}", self.name, status.state));
        self.check_status(sequence, &status, log.now);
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
        let (newest, (answer, status)) = self.check_known(id, answer, log)?;
        self.remove_if_waiting(id, OutcomeKind::Cancelled, log.now);
        let running = self.running(id);
        let is_cancelled = self.endings.get(&newest).is_some_and(|it| it.kind == OutcomeKind::Cancelled);
        let (what, expected) = match running {
            Some(running) => {
                self.entry(running).withdrawn_as = Some(OutcomeKind::Cancelled);
                ("cancelled while running", Cancellation::Requested)
            }
            None if is_cancelled => ("cancelled", Cancellation::Cancelled),
            None => ("cancelled too late", Cancellation::TooLate),
        };
        log.note(what, format_args!("{} {newest}, running: {running:?}", self.name));
        assert_eq!(answer, expected, "the answer to the cancellation of {} {newest}", self.name);
        self.check_status(self.described(id, newest), &status, log.now);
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
            let ending = self.endings.get(&sequence).filter(|_| self.is_retained(sequence, log.now).1);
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
            let is_due = self.is_retained(sequence, log.now).0 && !ending.may_lack_time();
            let is_listed = keys.iter().any(|&(_, listed)| listed == sequence);
            assert!(is_listed || !is_due, "{name} does not list the outcome of {sequence}: {ending:?}");
        }
    }
}
