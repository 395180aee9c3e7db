//! The model of one queue: what the rules say about each message, given what the consumers have done.
//!
//! The model predicts when each lease ends, whether that counts as an attempt, and the result of every call.
//! It does not predict which consumer gets which message; it checks each delivery instead. It shares no logic
//! with the server. Times are in milliseconds since the start of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use bbq_broker::{Delivery, Disconnect, Dropped, Settlement};
use bbq_types::{
    AckResult, CircuitState, DeliveryMode, IdHash, Ordering, OutcomeKind, Overflow, QueueName, QueueSettings,
    Receipt, ReceiptFailure, Retry, RetryBackoff,
};

use super::flow_control::{Attempt, Circuit, RateHistory};
use super::holds::Holds;
use super::ids::{Ending, Named, Watch};
use super::ledger::Amount;
use super::plan::Job;
use super::{Log, START_MS};

/// How long after its last failure or delivery a throttled worker takes any message again.
const THROTTLE_MS: u64 = 11_000 + 30_000;

/// A stream or a Receive call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    pub id: u64,
    pub is_stream: bool,
    pub session: Option<u64>,
    pub opened: u64,
    /// How many messages it asks for.
    pub credit: usize,
    /// The concurrency that it declares. Without one, it may hold several messages of one ordering group.
    pub concurrency: Option<usize>,
    pub lease_duration: u64,
}

impl Holder {
    fn worker(&self) -> Worker {
        match self.session {
            Some(session) => Worker::Session(session),
            None if self.is_stream => Worker::Stream(self.id),
            None => Worker::Polling,
        }
    }
}

/// The holders that the server throttles together. Receive calls have no name or address to tell them apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Worker {
    Session(u64),
    Stream(u64),
    Polling,
}

/// A worker's failures since its last ack.
#[derive(Clone, Copy, Debug, Default)]
struct Streak {
    /// An expired lease counts as two, which is when the worker may be throttled.
    failures: u32,
    /// The time of its last failure or delivery.
    at: u64,
}

/// The use of a kind of memory that the queues share, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Share {
    pub limit: u64,
    pub of_all_queues: u64,
    pub of_queue: u64,
}

impl Share {
    /// A namespace may use three quarters of the limit, and a queue 15/16 of what the others leave of that. A
    /// queue that holds nothing always gets room for one message.
    fn is_used_up(self) -> bool {
        let left = (self.limit / 4 * 3).saturating_sub(self.of_all_queues);
        self.of_queue > 0 && left <= self.of_queue / 15
    }
}

/// The memory that a queue needs to deliver.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    pub leases: Share,
    pub look_ahead: Share,
}

/// How a lease ends without an ack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Nack(Retry),
    Expired,
    TimedOut,
    /// A consumer that held other messages too ended its stream, and no session returned.
    Crash,
    CrashAlone,
    /// The server ended the stream, or the consumer cannot have started on the message.
    Unclaimed,
    Returned,
    /// An earlier message of the ordering group came back.
    Revoked,
}

impl End {
    /// Whether a circuit breaker sees a failure.
    fn may_be_outage(self) -> bool {
        matches!(self, Self::Nack(Retry::Backoff | Retry::After(_)) | Self::Expired | Self::TimedOut)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub holder: Holder,
    /// The number of restarts before the holder got the lease.
    epoch: u32,
    pub granted: u64,
    deadline: u64,
    at_deadline: End,
    /// The message has crashed the consumer.
    has_killed: bool,
}

/// A lease that a late call can restore, with the message's counts before it ended.
#[derive(Clone, Copy, Debug)]
struct Lapsed {
    lease: Lease,
    attempts: u32,
    uncounted: u32,
    crashes: u32,
}

/// A message in the queue.
#[derive(Clone, Debug)]
pub struct Entry {
    pub job: Job,
    pub id: Option<IdHash>,
    /// If it was cancelled or replaced during its lease: its outcome unless it is acked.
    pub withdrawn_as: Option<OutcomeKind>,
    /// If it was cancelled during its lease: when that ends at the latest.
    pub cancel_deadline: Option<u64>,
    /// The message with its id that was leased when it arrived.
    pub predecessor: Option<u64>,
    /// The messages that have certainly had its place before it, oldest first.
    pub replaced: Vec<u64>,
    /// The latest progress of its running attempt.
    pub progress: Option<u64>,
    pub size: u64,
    pub priority: u8,
    /// The ordering group; `None` if the message is unordered.
    pub group: Option<u64>,
    /// `None` in an ordered queue.
    pub fairness_key: Option<u64>,
    /// The earliest and the latest time at which it becomes ready.
    pub ready: (u64, u64),
    pub expires: Option<u64>,
    /// When its last lease ended.
    pub waits_since: u64,
    /// The attempts that have ended and were counted.
    pub attempts: u32,
    pub lease: Option<Lease>,
    pub is_dead: bool,
    /// Whether its latest lease ended with a nack that named a delay.
    pub has_named_delay: bool,
    /// An operator has retried it, so it may take turns with the other messages.
    pub is_redriven: bool,
    /// It has arrived since the last audit.
    pub is_new: bool,
    /// The leases that have ended and used no attempt.
    uncounted: u32,
    /// Its [`Self::place`] if it was given back, or has replaced a ready message.
    pub kept_place: Option<(u64, u64)>,
    /// When it last failed or its consumer crashed.
    failed_at: Option<u64>,
    /// When the attempt began that ended at `failed_at`.
    failure_started_at: u64,
    receipt: Option<Receipt>,
    lapsed: Option<Lapsed>,
    /// The consumers that crashed while they held it, since one survived it.
    crashes: u32,
    /// The crashes that it caused, and that the server had the chance to see.
    kills: u32,
}

impl Entry {
    /// An unordered message that is ready and never expires.
    pub fn new(job: Job, size: u32) -> Self {
        Self {
            job,
            id: None,
            withdrawn_as: None,
            cancel_deadline: None,
            predecessor: None,
            replaced: Vec::new(),
            progress: None,
            size: size.into(),
            priority: 0,
            group: None,
            fairness_key: None,
            ready: (0, 0),
            expires: None,
            waits_since: 0,
            attempts: 0,
            lease: None,
            is_dead: false,
            has_named_delay: false,
            is_redriven: false,
            is_new: true,
            uncounted: 0,
            kept_place: None,
            failed_at: None,
            failure_started_at: 0,
            receipt: None,
            lapsed: None,
            crashes: 0,
            kills: 0,
        }
    }

    /// The earliest and the latest time that may count for its place among the ready messages.
    pub fn place(&self) -> (u64, u64) {
        self.kept_place.unwrap_or(self.ready)
    }

    /// When its running attempt began or, if it is dead, its last failed one.
    pub fn started_at(&self) -> Option<u64> {
        let failed = (self.is_dead && self.failed_at.is_some()).then_some(self.failure_started_at);
        self.lease.map(|lease| lease.granted).or(failed)
    }

    /// When its lease ends, unless a call comes first.
    fn lease_end(&self) -> Option<u64> {
        self.lease.map(|lease| lease.deadline.min(self.cancel_deadline.unwrap_or(u64::MAX)))
    }

    /// Ends its delay or backoff, if it has one.
    pub fn promote(&mut self, now: u64) {
        self.is_redriven |= self.failed_at.is_some() && now < self.ready.1;
        self.ready = (self.ready.0.min(now), self.ready.1.min(now));
    }

    pub fn was_leased(&self) -> bool {
        self.attempts + self.uncounted > 0
    }

    pub fn is_suspect(&self) -> bool {
        self.crashes >= 2
    }

    fn is_held_by(&self, holder: &Holder) -> bool {
        self.lease.is_some_and(|lease| lease.holder.id == holder.id)
    }

    pub fn is_waiting(&self) -> bool {
        self.lease.is_none() && !self.is_dead
    }

    pub fn has_expired(&self, now: u64) -> bool {
        self.expires.is_some_and(|expires| expires <= now)
    }
}

pub struct Model {
    pub name: QueueName,
    pub settings: QueueSettings,
    /// The earlier settings, each with the time at which it was replaced.
    pub past_settings: Vec<(u64, QueueSettings)>,
    /// By sequence.
    pub entries: BTreeMap<u64, Entry>,
    pub next_sequence: u64,
    /// The messages that left as dead letters.
    pub dead_letters: BTreeSet<u64>,
    /// The expected values of the server's counters.
    pub dropped: Dropped,
    /// The messages published or dead-lettered into the queue since the last audit.
    pub incoming: Amount,
    /// The sequence and the time under which each deduplication id was last stored.
    pub deduplication_ids: BTreeMap<IdHash, (u64, u64)>,
    /// All messages that ever had an id, by sequence.
    pub named: BTreeMap<u64, Named>,
    /// The message that each id refers to, even if the server has forgotten it.
    pub owners: BTreeMap<IdHash, u64>,
    /// For each id of the current publish, the message that waited under it before the call.
    pub waited_before: BTreeMap<IdHash, Option<(u64, Entry)>>,
    /// All messages that have left, by sequence.
    pub endings: BTreeMap<u64, Ending>,
    pub watches: Vec<Watch>,
    /// The time of the last audit.
    pub audited_at: u64,
    /// How long a lease may last after its message was first cancelled.
    pub cancel_grace: u64,
    /// Whether the server may lack the memory to remove a message from the middle of a backlog.
    pub is_short_of_memory: bool,
    /// How late a delay may end, because its message was paged out.
    pub lateness: u64,
    /// Whether the queue had pages at the last audit.
    pub has_pages: bool,
    pub holds: Holds,
    rate: Option<RateHistory>,
    circuit: Option<Circuit>,
    epoch: u32,
    /// Until then, the sessions of earlier epochs keep their leases.
    grace_end: u64,
    /// When each holder last let a lease expire or time out.
    expiries: BTreeMap<u64, u64>,
    streaks: BTreeMap<Worker, Streak>,
}

impl Model {
    pub fn new(name: QueueName, settings: QueueSettings) -> Self {
        let mut holds = Holds::default();
        holds.update_rates(settings.rate_limit_per_key, None);
        Self {
            holds,
            rate: settings.rate_limit.map(|limit| RateHistory::new(limit, None)),
            circuit: settings.circuit_breaker.map(Circuit::new),
            name,
            settings,
            past_settings: Vec::new(),
            entries: BTreeMap::new(),
            next_sequence: 1,
            dead_letters: BTreeSet::new(),
            dropped: Dropped::default(),
            incoming: Amount::default(),
            deduplication_ids: BTreeMap::new(),
            named: BTreeMap::new(),
            owners: BTreeMap::new(),
            waited_before: BTreeMap::new(),
            endings: BTreeMap::new(),
            watches: Vec::new(),
            audited_at: 0,
            cancel_grace: 0,
            is_short_of_memory: false,
            lateness: 0,
            has_pages: false,
            epoch: 0,
            grace_end: 0,
            expiries: BTreeMap::new(),
            streaks: BTreeMap::new(),
        }
    }

    /// Replaces the settings. Only those of flow control and the retention of ids may differ.
    pub fn update(&mut self, settings: QueueSettings, now: u64) {
        if settings.rate_limit != self.settings.rate_limit {
            self.rate = settings.rate_limit.map(|limit| RateHistory::new(limit, Some(now)));
        }
        if settings.circuit_breaker != self.settings.circuit_breaker {
            self.circuit = settings.circuit_breaker.map(Circuit::new);
        }
        if let Some(circuit) = self.circuit.as_mut().filter(|_| self.settings.paused && !settings.paused) {
            circuit.resume(now);
        }
        self.past_settings.push((now, std::mem::replace(&mut self.settings, settings)));
    }

    /// The ordering group of a message with this ordering key.
    pub fn group_of(&self, key: Option<u64>) -> Option<u64> {
        match self.settings.ordering {
            Ordering::Unordered => None,
            Ordering::Fifo => Some(0),
            Ordering::ByKey => key,
        }
    }

    pub fn entry(&mut self, sequence: u64) -> &mut Entry {
        self.entries.get_mut(&sequence).expect("the message is in the queue")
    }

    fn leases(&self) -> impl Iterator<Item = (u64, Lease)> {
        self.entries.iter().filter_map(|(&sequence, entry)| Some((sequence, entry.lease?)))
    }

    /// The other messages of a message's ordering group, without the dead ones.
    fn peers(&self, sequence: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let group = self.entries[&sequence].group;
        let all = group.into_iter().flat_map(|_| self.entries.iter().map(|(&other, entry)| (other, entry)));
        all.filter(move |(other, entry)| *other != sequence && entry.group == group && !entry.is_dead)
    }

    fn held_by(&self, holder: &Holder) -> impl Iterator<Item = &Entry> {
        self.entries.values().filter(move |entry| entry.is_held_by(holder))
    }

    /// How many messages a consumer may hold.
    fn credit(&self, holder: &Holder) -> usize {
        let must_start_at_once = self.settings.processing_timeout.0 > 0
            || self.rate.is_some()
            || self.holds.has_rates()
            || self.settings.max_in_flight.is_some();
        holder.concurrency.filter(|_| must_start_at_once).unwrap_or(holder.credit)
    }

    /// Returns a test of whether a message's fairness key has all the leases that it may have.
    fn key_limit(&self) -> impl Fn(&Entry) -> bool + use<> {
        let limit = self.settings.max_in_flight_per_key.map_or(u32::MAX, NonZeroU32::get);
        let mut leases = BTreeMap::new();
        for key in self.entries.values().filter_map(|entry| entry.lease.and(entry.fairness_key)) {
            *leases.entry(key).or_insert(0) += 1;
        }
        move |entry| entry.fairness_key.and_then(|key| leases.get(&key)).is_some_and(|&count| count >= limit)
    }

    fn is_at_max_in_flight(&self) -> bool {
        self.settings.max_in_flight.is_some_and(|limit| self.leases().count() >= limit.get() as usize)
    }

    fn is_at_rate_limit(&self, now: u64) -> bool {
        self.rate.as_ref().is_some_and(|rate| now < rate.allowed_at())
    }

    pub fn circuit_state(&self, now: u64) -> Option<CircuitState> {
        self.circuit.as_ref().map(|circuit| circuit.state(now))
    }

    fn open_circuit(&self, now: u64) -> Option<&Circuit> {
        self.circuit.as_ref().filter(|circuit| circuit.is_open(now))
    }

    /// When an open circuit allows the next delivery.
    fn probe_due(&self, now: u64) -> Option<u64> {
        let circuit = self.open_circuit(now)?;
        let lease = circuit.probe().and_then(|probe| self.entries.get(&probe)?.lease);
        Some(circuit.probe_due(lease.map(|lease| lease.granted)))
    }

    fn attempt(&self, sequence: u64, lease: &Lease) -> Attempt {
        let Entry { failed_at, attempts, uncounted, .. } = self.entries[&sequence];
        let is_last = self.settings.max_attempts > 0 && attempts + 1 >= self.settings.max_attempts;
        Attempt { sequence, started: lease.granted, failed_at, is_last, has_uncounted: uncounted > 0 }
    }

    /// Tells the circuit breaker that a leased message has failed. If that uses no attempt, returns the
    /// shortest wait before the retry.
    fn excuse(&mut self, sequence: u64, lease: &Lease, log: &mut Log) -> Option<u64> {
        if self.circuit.is_some() && self.peers(sequence).any(|(other, _)| other < sequence) {
            return Some(0);
        }
        let attempt = self.attempt(sequence, lease);
        self.circuit.as_mut()?.fail(&self.name, attempt, log).inspect(|_| log.count("excused"))
    }

    fn timeout(&self, granted: u64) -> u64 {
        match self.settings.processing_timeout.0 {
            0 => u64::MAX,
            timeout => granted + timeout,
        }
    }

    fn is_at_most_once(&self) -> bool {
        self.settings.delivery == DeliveryMode::AtMostOnce
    }

    fn is_of_old_stream(&self, lease: &Lease) -> bool {
        lease.holder.is_stream && lease.epoch < self.epoch
    }

    fn is_of_old_session(&self, lease: &Lease) -> bool {
        self.is_of_old_stream(lease) && lease.holder.session.is_some()
    }

    /// The next time at which a lease or a delay ends, or flow control allows a delivery.
    pub fn next_deadline(&self, now: u64) -> Option<u64> {
        let deadlines = self.entries.values().map(|entry| entry.lease_end().unwrap_or(entry.ready.1));
        let throttles = self
            .rate
            .iter()
            .map(RateHistory::allowed_at)
            .chain(self.holds.deadlines())
            .chain(self.probe_due(now))
            .chain(self.circuit.as_ref().and_then(Circuit::times_out_at));
        let has_waiting = self.entries.values().any(Entry::is_waiting);
        let throttles = throttles.filter(|_| has_waiting);
        deadlines.chain(throttles).chain([self.grace_end]).filter(|&at| at > now).min()
    }

    /// Ends the leases whose time has come.
    pub fn advance(&mut self, log: &mut Log) {
        let now = log.now;
        loop {
            let ends = self.entries.iter().filter_map(|(&sequence, it)| Some((it.lease_end()?, sequence)));
            let Some((_, sequence)) = ends.min().filter(|&(at, _)| at <= now) else { break };
            let entry = &self.entries[&sequence];
            let lease = entry.lease.expect("the message is leased");
            let is_cut_off = entry.cancel_deadline.is_some_and(|at| at <= now);
            if is_cut_off {
                log.count("cancel deadlines reached");
            }
            let end = match lease.at_deadline {
                _ if self.is_of_old_session(&lease) && now < self.grace_end && !is_cut_off => {
                    self.entry(sequence).lease = Some(Lease { deadline: self.grace_end, ..lease });
                    continue;
                }
                _ if self.is_of_old_stream(&lease) => End::Unclaimed,
                End::Expired if is_cut_off || self.timeout(lease.granted) <= now => End::TimedOut,
                end => end,
            };
            self.end(sequence, end, log);
        }
        if self.grace_end <= now {
            let old: Vec<_> = self.leases().filter(|(_, lease)| self.is_of_old_session(lease)).collect();
            for (sequence, _) in old {
                self.end(sequence, End::Unclaimed, log);
            }
        }
    }

    /// The server has started again, and waits `grace` for the workers of its streams.
    pub fn restart(&mut self, grace: u64, log: &mut Log) {
        (self.epoch, self.grace_end) = (self.epoch + 1, log.now + grace);
        self.dropped = Dropped::default();
        self.watches.clear();
        self.entries.values_mut().for_each(|entry| entry.progress = None);
        if self.is_at_rate_limit(log.now) {
            log.count("restarts at the rate limit");
        }
        if self.ready(log.now).any(|(_, entry)| self.is_held(entry, log.now)) {
            log.count("restarts with held messages");
        }
        if self.open_circuit(log.now).is_some() {
            log.count("restarts with an open circuit");
        }
        for (sequence, lease) in self.leases().collect::<Vec<_>>() {
            if lease.holder.is_stream && lease.holder.session.is_none() {
                let deadline = self.timeout(lease.granted).min(self.grace_end);
                self.entry(sequence).lease = Some(Lease { deadline, ..lease });
            }
        }
    }

    /// Ends a message's lease, if it has one.
    fn end(&mut self, sequence: u64, end: End, log: &mut Log) {
        let Some(lease) = self.entries.get(&sequence).and_then(|entry| entry.lease) else { return };
        if end.may_be_outage() || end == End::Nack(Retry::Never) {
            let streak = self.streaks.entry(lease.holder.worker()).or_default();
            streak.failures += if end == End::Expired { 2 } else { 1 };
            streak.at = log.now;
        }
        let ran_out = matches!(end, End::Expired | End::TimedOut);
        let later: Vec<_> =
            self.peers(sequence).map(|(other, _)| other).filter(|&it| it > sequence).collect();
        if ran_out {
            self.expiries.insert(lease.holder.id, log.now);
        }
        if self.is_at_most_once() {
            log.note("ended at most once", format_args!("{} {sequence} by {end:?}", self.name));
            let kind = self.entries[&sequence].withdrawn_as.unwrap_or(OutcomeKind::Acked);
            self.remove(sequence, kind, (log.now, log.now));
            return;
        }
        if let Some(kind) = self.entries[&sequence].withdrawn_as {
            log.note("withdrawn", format_args!("{} {sequence}: {kind:?} by {end:?}", self.name));
            self.remove(sequence, kind, (log.now, log.now));
            if lease.holder.is_stream && ran_out {
                later.into_iter().for_each(|later| self.end(later, End::Revoked, log));
            }
            return;
        }
        let excuse = if end.may_be_outage() { self.excuse(sequence, &lease, log) } else { None };
        let is_excused = excuse.is_some();
        let entry = self.entries.get_mut(&sequence).expect("the message is in the queue");
        entry.lease = None;
        entry.progress = None;
        let settings = &self.settings;
        let now = log.now;
        let was_suspect = entry.is_suspect();
        let (what, is_counted) = match end {
            End::Nack(Retry::Backoff | Retry::After(_) | Retry::Never) => ("failed", true),
            End::Expired => ("lease expired", true),
            End::TimedOut => ("timed out", true),
            End::CrashAlone => ("crashed alone", true),
            End::Crash if was_suspect => ("crashed as a suspect", true),
            End::Crash => ("crashed with others", false),
            End::Nack(Retry::Snooze(_)) => ("snoozed", false),
            End::Nack(Retry::Unstarted) | End::Returned => ("returned", false),
            End::Unclaimed => ("unclaimed", false),
            End::Revoked => ("revoked", false),
        };
        let can_be_restored = match end {
            End::Expired | End::TimedOut => true,
            End::Crash | End::CrashAlone | End::Unclaimed => lease.holder.session.is_some(),
            End::Nack(_) | End::Returned | End::Revoked => false,
        };
        let Entry { attempts, uncounted, crashes, .. } = *entry;
        entry.lapsed = can_be_restored.then_some(Lapsed { lease, attempts, uncounted, crashes });
        if is_counted || end == End::Crash {
            entry.failed_at = Some(now);
            entry.failure_started_at = lease.granted;
        }
        if is_counted && !is_excused {
            entry.attempts += 1;
        } else {
            entry.uncounted += 1;
        }
        entry.kills += u32::from(lease.has_killed && end != End::Unclaimed && !is_excused);
        let (shortest, longest) = match end {
            End::Nack(Retry::After(delay) | Retry::Snooze(delay)) => (delay.0, delay.0),
            End::Nack(Retry::Backoff) | End::Expired | End::TimedOut => backoff(settings, entry.attempts),
            End::Crash | End::CrashAlone if was_suspect => backoff(settings, entry.attempts),
            _ => (0, 0),
        };
        let [shortest, longest] = [shortest, longest].map(|wait| wait.max(excuse.unwrap_or(0)));
        entry.kept_place = match end {
            End::Nack(Retry::After(_) | Retry::Snooze(_) | Retry::Backoff) | End::Expired | End::TimedOut => {
                None
            }
            _ => Some((0, entry.place().1.min(lease.granted))),
        };
        entry.has_named_delay = matches!(end, End::Nack(Retry::After(_) | Retry::Snooze(_)));
        let lateness = if longest > 0 { self.lateness } else { 0 };
        (entry.waits_since, entry.ready) = (now, (now + shortest, now + longest + lateness));
        match end {
            End::Crash | End::CrashAlone => entry.crashes += 1,
            End::Nack(retry) if retry != Retry::Unstarted => {
                // A consumer has survived it, so its uncounted crashes are no longer held against it.
                entry.crashes = 0;
                entry.kills = entry.kills.min(entry.attempts);
            }
            End::Revoked => entry.receipt = None,
            _ => {}
        }
        let max_attempts = if settings.max_attempts == 0 { u32::MAX } else { settings.max_attempts };
        entry.is_dead = end == End::Nack(Retry::Never) || entry.attempts >= max_attempts;
        let name = &self.name;
        let Entry { attempts, ready, is_dead, kills, .. } = &*entry;
        log.note(what, format_args!("{name} {sequence}: {attempts} attempts, {ready:?}, dead: {is_dead}"));
        let kills_max = max_attempts.saturating_add(2);
        assert!(*kills < kills_max || *is_dead, "{name} {sequence} has survived {kills} crashes of its own");

        let is_dead = entry.is_dead;
        let death = entry.job.kind.death();
        let revokes = lease.holder.is_stream && end != End::Revoked && (ran_out || !is_dead);
        if is_dead {
            log.count(death);
            if settings.discard_dead_letters {
                log.count("discarded");
                self.dropped.discarded += 1;
                self.remove(sequence, OutcomeKind::Discarded, (now, now));
            }
        }
        if revokes {
            later.into_iter().for_each(|later| self.end(later, End::Revoked, log));
        }
    }

    /// Enters that a message has left for the reason `kind`, between the two times of `at`.
    pub fn remove(&mut self, sequence: u64, kind: OutcomeKind, at: (u64, u64)) -> Entry {
        let entry = self.entries.remove(&sequence).expect("the message is in the queue");
        if entry.is_dead {
            self.dead_letters.insert(sequence);
        }
        let ending = Ending {
            kind: if entry.is_dead && kind == OutcomeKind::Purged { OutcomeKind::Discarded } else { kind },
            at,
            attempts: entry.attempts + u32::from(entry.lease.is_some()),
            started_at: entry.started_at(),
            dead_letter: None,
            result: AckResult::None,
            was_leased: entry.was_leased(),
            is_expired_or_dropped: matches!(kind, OutcomeKind::Expired | OutcomeKind::Overflow)
                && entry.has_expired(at.1)
                && self.settings.overflow == Overflow::DropOldest,
        };
        self.endings.insert(sequence, ending);
        // A successor whose turn has come meanwhile goes to the end. The model does not know whether it has.
        for successor in self.entries.values_mut().filter(|it| it.predecessor == Some(sequence)) {
            successor.ready.1 = successor.ready.1.max(at.1);
            successor.kept_place = successor.kept_place.map(|(earliest, _)| (earliest, at.1));
        }
        // A successor that leaves first gives the id back, unless it lives on as a dead letter.
        if let Some(id) = entry.id
            && self.owner(id) == Some(sequence)
            && kind != OutcomeKind::DeadLettered
            && let Some(running) = self.running(id)
        {
            self.owners.insert(id, running);
        }
        entry
    }

    /// A stream has ended. `wait` is how long the server waits for its worker after such an end.
    pub fn disconnect(&mut self, holder: &Holder, how: Disconnect, wait: u64, log: &mut Log) {
        let mut groups = BTreeSet::new();
        let held = self.entries.iter().filter(|(_, entry)| entry.is_held_by(holder));
        // Only the first message of an ordering group can have been started.
        let held = held.map(|(&sequence, entry)| (sequence, entry.group.is_none_or(|it| groups.insert(it))));
        let held: Vec<_> = held.collect();
        let started = held.iter().filter(|(_, may_have_started)| *may_have_started).count();
        for (sequence, may_have_started) in held {
            let end = match started {
                _ if how == Disconnect::Server || !may_have_started => End::Unclaimed,
                1 => End::CrashAlone,
                _ => End::Crash,
            };
            if holder.session.is_none() && how != Disconnect::Server {
                self.end(sequence, end, log);
            } else if let Some(lease) = &mut self.entry(sequence).lease {
                (lease.deadline, lease.at_deadline) = (lease.deadline.min(log.now.saturating_add(wait)), end);
            }
        }
    }

    /// The job of `receipt` is about to crash its worker, whose open stream is `stream`.
    pub fn record_kill(&mut self, receipt: Receipt, stream: Option<&Holder>) {
        let entry = self.entries.get_mut(&receipt.sequence.0).filter(|entry| entry.receipt == Some(receipt));
        if let Some(lease) = entry.and_then(|entry| entry.lease.as_mut()) {
            lease.has_killed = !lease.holder.is_stream || stream == Some(&lease.holder);
        }
    }

    /// Whether `receipt` is that of the latest attempt on a message that can still be acked.
    pub fn check_receipt(&self, receipt: Receipt) -> Result<(), ReceiptFailure> {
        match self.entries.get(&receipt.sequence.0) {
            Some(entry) if entry.is_dead => Err(ReceiptFailure::DeadLettered),
            Some(entry) if entry.receipt == Some(receipt) => Ok(()),
            Some(_) => Err(ReceiptFailure::Superseded),
            None if self.dead_letters.contains(&receipt.sequence.0) => Err(ReceiptFailure::DeadLettered),
            None => Err(ReceiptFailure::Gone),
        }
    }

    /// Applies an ack, nack or extension, and compares the server's `answer` with the rules.
    pub fn settle(&mut self, receipt: Receipt, settlement: &Settlement, answer: Answer, log: &mut Log) {
        let sequence = receipt.sequence.0;
        let now = log.now;
        if self.has_pages && self.entries.get(&sequence).is_some_and(Entry::is_waiting) {
            log.count("late calls beside pages");
        }
        let expected = match (self.check_receipt(receipt), settlement) {
            (_, Settlement::AckAnyAttempt) => unreachable!("no simulated worker is an SQS client"),
            (Err(ReceiptFailure::Gone), Settlement::Ack | Settlement::AckWithResults(_))
                if !self.is_at_most_once() =>
            {
                Ok(())
            }
            (Err(failure), _) => Err(failure),
            (Ok(()), Settlement::Ack | Settlement::AckWithResults(_)) => {
                let attempt = self.latest_lease(sequence).map(|lease| self.attempt(sequence, &lease));
                if let (Some(attempt), Some(circuit)) = (attempt, &mut self.circuit) {
                    circuit.ack(&self.name, attempt, log);
                }
                // The server cannot attribute an ack whose stream or epoch has ended.
                let is_attributed =
                    |lease: &Lease| lease.epoch == self.epoch && lease.at_deadline == End::Expired;
                if let Some(lease) = self.entries[&sequence].lease.filter(is_attributed) {
                    self.streaks.remove(&lease.holder.worker());
                }
                let entry = self.remove(sequence, OutcomeKind::Acked, (now, now));
                log.count(if entry.lease.is_some() { "acked" } else { "acked late" });
                if entry
                    .lease
                    .is_some_and(|lease| self.is_of_old_stream(&lease) && lease.holder.session.is_none())
                {
                    log.count("acked in the grace");
                }
                if entry.withdrawn_as.is_some() {
                    log.count("acked while withdrawn");
                }
                if let Settlement::AckWithResults(results) = settlement {
                    self.endings.entry(sequence).and_modify(|ending| ending.result = results[0].1.clone());
                }
                Ok(())
            }
            (Ok(()), Settlement::Nack { retry, .. }) => {
                let in_time =
                    if *retry == Retry::Unstarted { Ok(()) } else { self.check_time(sequence, now) };
                let held = in_time.and_then(|()| self.hold(sequence, answer, log));
                held.map(|_| self.end(sequence, End::Nack(*retry), log))
            }
            (Ok(()), Settlement::Start) => unreachable!("the run has no at-most-once worker"),
            (Ok(()), Settlement::Extend(duration)) => {
                let held = self.check_time(sequence, now).and_then(|()| self.hold(sequence, answer, log));
                held.map(|lease| {
                    let duration = duration.map_or(lease.holder.lease_duration, |duration| duration.0);
                    let deadline = self.timeout(lease.granted).min(now + duration);
                    self.entry(sequence).lease = Some(Lease { deadline, ..lease });
                })
            }
        };
        if expected == Err(ReceiptFailure::DeadLettered) {
            log.count("too late for a dead letter");
        }
        assert_eq!(answer, expected, "the answer to {settlement:?} of {} {sequence}", self.name);
    }

    fn latest_lease(&self, sequence: u64) -> Option<Lease> {
        let entry = &self.entries[&sequence];
        entry.lease.or(entry.lapsed.map(|lapsed| lapsed.lease))
    }

    fn check_time(&self, sequence: u64, now: u64) -> Answer {
        let is_over = self.latest_lease(sequence).is_some_and(|lease| self.timeout(lease.granted) <= now);
        if is_over { Err(ReceiptFailure::TimedOut) } else { Ok(()) }
    }

    /// Returns the message's lease, after restoring it if necessary. The server must refuse that if the
    /// queue or the key is at its limit. It may if another message of the ordering group, or another single
    /// active consumer, is in the way.
    fn hold(&mut self, sequence: u64, answer: Answer, log: &mut Log) -> Result<Lease, ReceiptFailure> {
        let entry = &self.entries[&sequence];
        if let Some(lease) = entry.lease {
            return Ok(lease);
        }
        let Lapsed { mut lease, attempts, uncounted, crashes } =
            entry.lapsed.ok_or(ReceiptFailure::Expired)?;
        if self.key_limit()(entry) {
            log.count("late calls at a key's limit");
            return Err(ReceiptFailure::Expired);
        }
        if self.is_at_max_in_flight() {
            log.count("late calls at max_in_flight");
            return Err(ReceiptFailure::Expired);
        }
        let may_refuse = self.peers(sequence).any(|(other, entry)| other < sequence || entry.lease.is_some())
            || self.settings.single_active_consumer && self.leases().any(|(_, other)| other.holder.is_stream);
        if may_refuse && answer == Err(ReceiptFailure::Expired) {
            return Err(ReceiptFailure::Expired);
        }
        if self.is_of_old_stream(&lease) {
            (lease.epoch, lease.at_deadline) = (self.epoch, End::Unclaimed);
        }
        log.note("restored", format_args!("{} {sequence}", self.name));
        // Only a circuit breaker remembers the failure.
        let has_breaker = self.circuit.is_some();
        let entry = self.entry(sequence);
        entry.failed_at = entry.failed_at.filter(|&at| has_breaker || at <= lease.granted);
        entry.uncounted = uncounted;
        (entry.lease, entry.lapsed, entry.attempts, entry.crashes) = (Some(lease), None, attempts, crashes);
        Ok(lease)
    }

    /// A new stream of a session lists the receipts that it holds. Each comes with the server's answer.
    pub fn resume(&mut self, holder: &Holder, mut listed: Vec<(Receipt, Answer)>, log: &mut Log) {
        let is_listed =
            |sequence: u64| listed.iter().any(|(it, _)| self.entries[&sequence].receipt == Some(*it));
        let of_session = self.leases().filter(|(_, lease)| lease.holder.session == holder.session);
        let unlisted: Vec<_> =
            of_session.map(|(sequence, _)| sequence).filter(|&it| !is_listed(it)).collect();
        for sequence in unlisted.into_iter().rev() {
            self.end(sequence, End::Returned, log);
        }
        listed.sort_by_key(|(receipt, _)| receipt.sequence);
        for (receipt, answer) in listed {
            let expected = self.check_receipt(receipt).and_then(|()| {
                let sequence = receipt.sequence.0;
                if self.entries[&sequence].lease.is_none() {
                    self.check_time(sequence, log.now)?;
                }
                let granted = self.hold(sequence, answer, log)?.granted;
                self.entry(sequence).lease = Some(self.new_lease(holder, granted, log.now));
                log.count("resumed");
                Ok(())
            });
            assert_eq!(
                answer, expected,
                "the answer to the resumption of {} {}",
                self.name, receipt.sequence
            );
        }
    }

    fn new_lease(&self, holder: &Holder, granted: u64, now: u64) -> Lease {
        let deadline = self.timeout(granted).min(now + holder.lease_duration);
        let holder = *holder;
        let epoch = self.epoch;
        Lease { holder, epoch, granted, deadline, at_deadline: End::Expired, has_killed: false }
    }

    /// Checks a delivery, and returns the message.
    pub fn deliver(&mut self, holder: &Holder, delivery: &Delivery, log: &mut Log) -> Entry {
        let sequence = delivery.message.sequence.0;
        let now = log.now;
        let settings = &self.settings;
        let which = format!("{} {sequence}", self.name);
        log.note("delivered", format_args!("{which} to {}, attempt {}", holder.id, delivery.attempt));
        let Some(entry) = self.entries.get(&sequence).filter(|entry| !entry.is_dead).cloned() else {
            panic!("{which} was delivered although it is dead or gone")
        };
        assert!(entry.job.is_in(&delivery.message.content), "{which} has another job's body");
        assert!(entry.lease.is_none(), "{which} was delivered while its lease runs: {:?}", entry.lease);
        let rival = entry.id.and_then(|id| self.running(id));
        assert_eq!(rival, None, "{which} was delivered while another message with its id is leased");
        assert!(!settings.paused, "{which} was delivered from a paused queue");
        assert!(now >= entry.ready.0, "{which} was delivered before its delay ends at {}", entry.ready.0);
        assert!(!entry.has_expired(now), "{which} was delivered after its time to live");
        assert_eq!(delivery.attempt, entry.attempts + 1, "the attempt of {which}");
        assert_eq!(delivery.is_last_attempt, delivery.attempt == settings.max_attempts, "{which}");
        for (other, peer) in self.peers(sequence) {
            let may_follow = holder.concurrency.is_none() && peer.is_held_by(holder) && !peer.is_suspect();
            assert!(other > sequence || may_follow, "{which} overtook {other}");
            assert!(
                other < sequence || peer.lease.is_none(),
                "{which} was delivered while {other} is leased"
            );
        }
        assert!(
            self.held_by(holder).count() < self.credit(holder),
            "{which} exceeds the credit of {holder:?}"
        );
        let is_second_suspect = entry.is_suspect() && self.held_by(holder).any(Entry::is_suspect);
        assert!(!is_second_suspect, "{which} is the second suspect of its consumer");
        if settings.single_active_consumer {
            // A Receive call may have had its turn just before a stream became active.
            let is_earlier = |lease: &Lease| holder.is_stream || lease.granted < now;
            let mut rivals =
                self.leases().filter(|(_, lease)| lease.holder.is_stream && lease.holder != *holder);
            let rival = rivals.find(|(_, lease)| is_earlier(lease));
            assert!(rival.is_none(), "{which} passed the single active consumer: {rival:?}");
        }
        self.check_flow_control(sequence, &which, log);
        self.streaks.entry(holder.worker()).and_modify(|streak| streak.at = now);
        if self.is_at_most_once() && !holder.is_stream {
            log.count("delivered at most once");
            self.entry(sequence).attempts += 1;
            let entry = self.remove(sequence, OutcomeKind::Acked, (now, now));
            self.endings.entry(sequence).and_modify(|ending| ending.started_at = Some(now));
            return entry;
        }
        let lease = self.new_lease(holder, now, now);
        let deadline = delivery.lease_expires_at.map(|at| at.0 - START_MS);
        assert_eq!(deadline, Some(lease.deadline), "the deadline of {which}");
        let leased = Entry { lease: Some(lease), receipt: Some(delivery.receipt), lapsed: None, ..entry };
        self.entries.insert(sequence, leased.clone());
        leased
    }

    /// Checks that the limits on leases, the rate limit and the circuit breaker allow a delivery, and enters it.
    fn check_flow_control(&mut self, sequence: u64, which: &str, log: &mut Log) {
        let entry = &self.entries[&sequence];
        let now = log.now;
        assert!(!self.is_at_max_in_flight(), "{which} exceeds the max_in_flight of its queue");
        assert!(!self.key_limit()(entry), "{which} exceeds the limit of key {:?}", entry.fairness_key);
        self.holds.deliver(entry, which, log);
        if let Some(rate) = &mut self.rate {
            rate.deliver(which, log);
        }
        let Some(due) = self.probe_due(now) else { return };
        assert!(due <= now, "{which} was delivered before the next probe is due at {due}");
        self.circuit.as_mut().expect("the circuit is open").record_probe(sequence, log);
    }

    fn may_be_throttled(&self, holder: &Holder, now: u64) -> bool {
        self.streaks.get(&holder.worker()).is_some_and(|it| it.failures >= 2 && now <= it.at + THROTTLE_MS)
    }

    /// Whether `waiting` is a retry that the worker of `delivered` may have left to the healthy ones.
    pub fn may_have_left(&self, delivered: &Entry, waiting: &Entry, now: u64) -> bool {
        waiting.failed_at.is_some()
            && delivered.lease.is_some_and(|lease| self.may_be_throttled(&lease.holder, now))
    }

    fn is_held(&self, entry: &Entry, now: u64) -> bool {
        self.holds.is_paused(entry, now) || self.holds.is_throttled(entry, now)
    }

    /// The ready messages whose fairness key is not at its limit, and that no hold keeps back.
    pub fn deliverable(&self, now: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let is_at_limit = self.key_limit();
        self.ready(now).filter(move |(_, entry)| !is_at_limit(entry) && !self.is_held(entry, now))
    }

    /// The messages that are certainly ready, and wait for no other message.
    pub fn ready(&self, now: u64) -> impl Iterator<Item = (u64, &Entry)> {
        let entries = self.entries.iter().map(|(&sequence, entry)| (sequence, entry));
        entries.filter(move |&(sequence, entry)| {
            let is_due = entry.is_waiting() && entry.ready.1 <= now && !entry.has_expired(now);
            is_due
                && !self.awaits_predecessor(entry)
                && self.peers(sequence).all(|(other, peer)| other > sequence && peer.lease.is_none())
        })
    }

    /// Checks that no ordering group has two holders, and that no message waits while one of the connected
    /// `consumers` could take it, and flow control and the server's limit on leases allow that.
    pub fn check_consumers(&self, consumers: &[Holder], memory: Memory, log: &mut Log) {
        let name = &self.name;
        let now = log.now;
        for (sequence, lease) in self.leases() {
            let mut peers = self.peers(sequence);
            let rival = peers.find(|(_, peer)| peer.lease.is_some() && !peer.is_held_by(&lease.holder));
            assert!(
                rival.is_none(),
                "{name} {sequence} and {rival:?} are of one group, but have two holders"
            );
        }
        let last_expiry = |holder: &Holder| self.expiries.get(&holder.id).copied();
        let has_room = |holder: &&Holder| {
            self.held_by(holder).count() < self.credit(holder) && !self.may_be_throttled(holder, now)
        };
        let mut free: Vec<_> = consumers.iter().filter(has_room).filter(|_| !self.settings.paused).collect();
        if self.settings.single_active_consumer {
            // A consumer that let a lease run out has moved behind those that were connected at that time.
            let is_behind = |other: &Holder, holder: &Holder| {
                last_expiry(holder).is_none() && last_expiry(other).is_some_and(|at| at > holder.opened)
            };
            let active = self.leases().find(|(_, lease)| lease.holder.is_stream);
            free.retain(|holder| match active {
                Some((_, lease)) => lease.holder == **holder && consumers.len() == 1,
                None => consumers.iter().all(|other| has_room(&other) || is_behind(other, holder)),
            });
        }
        if free.is_empty() {
            return;
        }
        let is_at_limit = self.key_limit();
        if self.ready(now).any(|(_, entry)| is_at_limit(entry)) {
            log.count("held by a key's limit");
        }
        if self.ready(now).any(|(_, entry)| self.holds.is_paused(entry, now)) {
            log.count("held by a pause");
        }
        if self.ready(now).any(|(_, entry)| self.holds.is_throttled(entry, now)) {
            log.count("held by the rate of a kind or key");
        }
        for (sequence, entry) in self.deliverable(now) {
            let may_take =
                |holder: &&&Holder| !entry.is_suspect() || !self.held_by(holder).any(Entry::is_suspect);
            let Some(idle) = free.iter().find(may_take) else { continue };
            if self.is_at_max_in_flight() {
                return log.count("held by max_in_flight");
            }
            if self.is_at_rate_limit(now) {
                return log.count("held by the rate limit");
            }
            if self.probe_due(now).is_some_and(|due| now < due) {
                return log.count("held by a circuit");
            }
            if memory.leases.is_used_up() {
                return log.count("held by the limit on leases");
            }
            // A BY_KEY queue stops looking at new messages while it has no memory to block one.
            if self.settings.ordering == Ordering::ByKey
                && !entry.was_leased()
                && memory.look_ahead.is_used_up()
            {
                log.count("beyond the look-ahead");
                continue;
            }
            // The state of a key's rate needs the same memory. Without it, the key's message holds up its lane.
            if self.holds.has_key_rates() && memory.look_ahead.is_used_up() {
                return log.count("no memory for a rate");
            }
            panic!("{name} {sequence} is ready, but is not delivered to {idle:?}: {memory:?}");
        }
    }
}

/// The server's answer for one receipt.
pub type Answer = Result<(), ReceiptFailure>;

/// The shortest and the longest backoff after `attempts` counted attempts: the exponential delay plus up to
/// 50 %, or down to two thirds of the maximum. A millisecond is added on both sides for rounding.
fn backoff(settings: &QueueSettings, attempts: u32) -> (u64, u64) {
    let Some(RetryBackoff { initial, multiplier_thousandths, max }) = settings.retry_backoff else {
        return (0, 0);
    };
    let grow = |micros: u64, _| (micros * u64::from(multiplier_thousandths) / 1000).min(max.0 * 1000);
    let exponential = (1..attempts).fold(initial.0 * 1000, grow) / 1000;
    let shortest = exponential.min(max.0 * 2 / 3).saturating_sub(1).max(initial.0);
    (shortest, (exponential * 3 / 2 + 1).min(max.0))
}
