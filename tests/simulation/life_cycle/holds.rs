//! The pauses and rates of a queue's kinds and fairness keys, as the model applies them.
//!
//! A restart changes none of them. Times are in milliseconds since the start of the run.

use std::collections::{BTreeMap, BTreeSet};

use bbq_broker::{BrokerError, Handle, HoldChange, PauseChange};
use bbq_types::{Group, Millis, Ordering, RateLimit};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::Log;
use super::flow_control::RateHistory;
use super::model::{Entry, Model};
use super::plan::{draw_rate, pick};

/// The values of `Message.kind` in a plan with holds. The first means no kind.
pub const LABELS: [&str; 3] = ["", "mail", "hook"];

/// A kind or a fairness key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Kind(&'static str),
    Key(u64),
}

const SUBJECTS: [Subject; 5] =
    [Subject::Kind(LABELS[1]), Subject::Kind(LABELS[2]), Subject::Key(1), Subject::Key(2), Subject::Key(3)];

impl Subject {
    fn of(entry: &Entry) -> impl Iterator<Item = Self> + use<> {
        [Self::Kind(entry.job.label)].into_iter().chain(entry.fairness_key.map(Self::Key))
    }

    fn group(self) -> Group {
        match self {
            Self::Kind(kind) => Group::Kind(kind.to_owned()),
            Self::Key(key) => Group::Key { text: key.to_string(), hash: u128::from(key).into() },
        }
    }
}

#[derive(Default)]
pub struct Holds {
    pause_ends: BTreeMap<Subject, u64>,
    own_rates: BTreeMap<Subject, RateLimit>,
    /// The rate that applies to each subject, and its deliveries under that rate.
    rates: BTreeMap<Subject, (RateLimit, RateHistory)>,
    /// The kinds that have ever had a hold.
    held_kinds: BTreeSet<&'static str>,
}

impl Holds {
    /// Starts the history of each rate that has changed. `per_key` is the queue's setting.
    pub fn update_rates(&mut self, per_key: Option<RateLimit>, updated_at: Option<u64>) {
        for subject in SUBJECTS {
            let default = per_key.filter(|_| matches!(subject, Subject::Key(_)));
            match self.own_rates.get(&subject).copied().or(default) {
                None => drop(self.rates.remove(&subject)),
                Some(limit) if self.rates.get(&subject).is_some_and(|(old, _)| *old == limit) => {}
                Some(limit) => drop(self.rates.insert(subject, (limit, RateHistory::new(limit, updated_at)))),
            }
        }
    }

    pub fn has_rates(&self) -> bool {
        !self.rates.is_empty()
    }

    pub fn has_key_rates(&self) -> bool {
        self.rates.keys().any(|subject| matches!(subject, Subject::Key(_)))
    }

    pub fn is_paused(&self, entry: &Entry, now: u64) -> bool {
        Subject::of(entry).any(|subject| self.pause_ends.get(&subject).is_some_and(|&end| now < end))
    }

    /// Whether a rate may still hold the message back.
    pub fn is_throttled(&self, entry: &Entry, now: u64) -> bool {
        Subject::of(entry)
            .any(|subject| self.rates.get(&subject).is_some_and(|(_, it)| now < it.allowed_at()))
    }

    /// Whether a hold on its kind may have taken the message out of the common order.
    pub fn may_have_set_aside(&self, entry: &Entry) -> bool {
        self.held_kinds.contains(entry.job.label)
    }

    /// The times at which a pause ends, or a rate allows a delivery.
    pub fn deadlines(&self) -> impl Iterator<Item = u64> {
        self.pause_ends.values().copied().chain(self.rates.values().map(|(_, history)| history.allowed_at()))
    }

    /// Checks that the holds allow a delivery, and enters it.
    pub fn deliver(&mut self, entry: &Entry, which: &str, log: &mut Log) {
        assert!(!self.is_paused(entry, log.now), "{which} was delivered during {:?}", self.pause_ends);
        for subject in Subject::of(entry) {
            if let Some((_, history)) = self.rates.get_mut(&subject) {
                history.deliver(&format!("{which}, of {subject:?},"), log);
            }
        }
    }
}

impl Model {
    /// Pauses, resumes or throttles a random kind or key.
    pub async fn change_hold(&mut self, handle: &Handle, rng: &mut SmallRng, log: &mut Log) {
        let duration = Millis(rng.random_range(1000..8000));
        let pauses = [PauseChange::UntilResumed, PauseChange::For(duration), PauseChange::Resume];
        let change = if rng.random() {
            HoldChange { pause: Some(pick(rng, &pauses)), rate: None }
        } else {
            HoldChange { pause: None, rate: Some(rng.random_ratio(3, 4).then(|| draw_rate(rng))) }
        };
        self.update_hold(handle, pick(rng, &SUBJECTS), change, log).await;
    }

    /// Ends the pauses and the rates that the operator has set.
    pub async fn release_holds(&mut self, handle: &Handle, log: &mut Log) {
        let held: BTreeSet<_> =
            self.holds.pause_ends.keys().chain(self.holds.own_rates.keys()).copied().collect();
        for subject in held {
            let change = HoldChange { pause: Some(PauseChange::Resume), rate: Some(None) };
            self.update_hold(handle, subject, change, log).await;
        }
    }

    async fn update_hold(&mut self, handle: &Handle, subject: Subject, change: HoldChange, log: &mut Log) {
        log.note("hold updates", format_args!("{} {subject:?}: {change:?}", self.name));
        match handle.update_hold(self.name.clone(), subject.group(), change).await {
            Err(BrokerError::HoldNotSupported(_)) if self.settings.ordering != Ordering::Unordered => return,
            Err(BrokerError::TooManyQueues(_)) if self.is_short_of_memory => return,
            result => drop(result.unwrap()),
        }
        let holds = &mut self.holds;
        if let Subject::Kind(kind) = subject {
            holds.held_kinds.insert(kind);
        }
        match change.pause {
            None => None,
            Some(PauseChange::Resume) => holds.pause_ends.remove(&subject),
            Some(PauseChange::UntilResumed) => holds.pause_ends.insert(subject, u64::MAX),
            Some(PauseChange::For(duration)) => holds.pause_ends.insert(subject, log.now + duration.0),
        };
        match change.rate {
            None => None,
            Some(None) => holds.own_rates.remove(&subject),
            Some(Some(limit)) => holds.own_rates.insert(subject, limit),
        };
        holds.update_rates(self.settings.rate_limit_per_key, Some(log.now));
    }
}
