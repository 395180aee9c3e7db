//! Records the history of a test run and checks it for anomalies, in the manner of Jepsen.
//!
//! Producers and consumers, possibly in several processes, record events. The checker reads only those events
//! and never talks to a server.
//!
//! Invariants: an operation is recorded before it is invoked, and its outcome after it is known. The checker
//! infers nothing else from the order of events. An operation without a recorded outcome is indeterminate: it
//! may or may not have taken effect.

#![allow(dead_code, reason = "each test uses only some of the items")]

mod backup;
mod check;
mod log;
mod model;
mod report;

use std::collections::hash_map::DefaultHasher;
use std::collections::{BTreeMap, HashMap};
use std::hash::{Hash as _, Hasher as _};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};

/// Part of every panic message that reports violations, so that tests can recognize one.
pub const VIOLATIONS: &str = " violations, the first of them:";

/// The most that the server's clock may differ from the clients', in milliseconds: it follows the wall clock
/// only gradually. Times from the same clock are compared exactly.
pub const CLOCK_SLACK: u64 = 250;

/// A queue's name.
pub type Queue = &'static str;

pub use backup::RestoredMessage;
use check::Checker;
use log::Log;
pub use model::{Durability, Mode, Order, QueueModel};
use model::{has_downstream_queue, sources};
use report::{assert_no_violations, format_report};

/// The id that a producer gives to a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Id(pub u64);

/// Identifies a Subscribe or Receive call. The upper 32 bits are the number of its process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CallId(pub u64);

/// The first id that `process` uses for its calls and messages.
pub const fn first_id(process: u32) -> u64 {
    (process as u64) << 32
}

/// The RPC of a call, which determines when its leases end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CallKind {
    /// Subscribe: leases can also end with the call or the server, or with an earlier lease of their group.
    Stream,
    /// Receive: leases outlive the call and the server, until their deadline.
    Receive,
}

/// The options with which a message was published.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageOptions {
    /// The ordering key.
    pub key: Option<u64>,
    /// The earliest client time at which the message may expire, in milliseconds.
    pub expires: Option<u64>,
    /// The earliest client time at which it may be delivered, in milliseconds.
    pub not_before: Option<u64>,
    /// Higher first.
    pub priority: u32,
}

/// Identifies one delivery attempt of one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lease {
    #[serde(deserialize_with = "log::queue")]
    pub queue: Queue,
    pub sequence: u64,
    pub attempt: u32,
}

/// The server's explanation of why it dead-lettered a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterInfo {
    pub reason: String,
    /// The attempts that counted against `max_attempts`.
    pub attempts: u32,
}

/// A delivery, as its consumer observed it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivered {
    pub lease: Lease,
    pub dead_letter: Option<DeadLetterInfo>,
    /// The epoch that granted the lease; 0 in an at-most-once queue.
    pub epoch: u32,
    pub call: CallId,
    /// The id in the message's body; `None` if the body is too short.
    pub id: Option<Id>,
    /// See [`content`].
    pub content: u64,
    /// The lease deadline in server time, in milliseconds; 0 in an at-most-once queue.
    pub until: u64,
    /// The client time of the delivery, in milliseconds.
    pub at: u64,
}

/// How a lease is settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Ack,
    Nack,
}

/// The outcome of a settlement. An indeterminate one is not recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// It took effect.
    Ok,
    /// It certainly had no effect.
    Fail,
}

/// A publish within an atomic operation.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Publish {
    #[serde(deserialize_with = "log::queue")]
    pub queue: Queue,
    pub id: Id,
}

/// The invocation or completion of an operation, or a fault. Times are client times in milliseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Event {
    /// A publish is invoked.
    Publishing {
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
        id: Id,
        content: u64,
        options: MessageOptions,
    },
    /// These publishes and acks, which are about to be invoked, take effect together or not at all.
    Atomic {
        publishes: Vec<Publish>,
        acks: Vec<Lease>,
    },
    /// A publish succeeded.
    Confirmed {
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
        id: Id,
        sequence: u64,
    },
    /// A publish certainly had no effect.
    PublishFailed {
        id: Id,
    },
    /// A Subscribe or Receive call is invoked. `lease` is its lease duration in milliseconds.
    Opened {
        call: CallId,
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
        kind: CallKind,
        lease: u64,
    },
    /// The consumer is about to cancel the call.
    Ended {
        call: CallId,
    },
    /// The call returned, and is leased nothing more.
    Returned {
        call: CallId,
    },
    Delivered(Delivered),
    /// An ack or nack is invoked.
    Settling {
        lease: Lease,
        verdict: Verdict,
    },
    /// An ack or nack completed.
    Settled {
        lease: Lease,
        verdict: Verdict,
        outcome: Outcome,
        at: u64,
    },
    /// An extension of the lease to `until` is invoked.
    Extending {
        lease: Lease,
        until: u64,
    },
    /// The extension succeeded. If it came late, it has restored a lease that had expired.
    Extended {
        lease: Lease,
        until: u64,
        at: u64,
    },
    /// The final drain of a queue starts: no more faults are injected. The server reports `depth` messages.
    Draining {
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
        depth: u64,
    },
    /// The server reports that the queue is empty.
    Drained {
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
        at: u64,
    },
    /// A purge is invoked.
    Purging {
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
    },
    /// The purge succeeded.
    Purged {
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
        at: u64,
    },
    /// A pause succeeded.
    Paused {
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
        at: u64,
    },
    /// A resume is invoked.
    Resuming {
        #[serde(deserialize_with = "log::queue")]
        queue: Queue,
        at: u64,
    },
    /// A backup is invoked. It captures some moment between its invocation and its completion.
    BackingUp {
        backup_id: u64,
    },
    /// The backup succeeded.
    BackedUp {
        backup_id: u64,
    },
    /// A client process is about to be killed, which ends all its calls.
    Killing {
        process: u32,
    },
    /// The cluster's leader has changed or is about to. Any stream may have ended, or may continue.
    LeaderChanged,
    /// Until it stops, the server may reach its limit on tracked messages. It then only redelivers messages,
    /// whatever the priority of the new ones.
    TrackingLimited,
    /// A delivery showed that the cluster's wall clock has been stepped. Its size is known only to the delay of a
    /// message between nodes, so server times from before and after are not exactly comparable.
    ClockStepped,
    /// Streams of at-most-once queues lease their messages, and return those that they have not taken.
    AtMostOnceLeased,
    /// Streams have no session, and the server's grace is at least as long as any lease. So a restart ends no lease
    /// before its deadline.
    GraceOutlastsLeases,
    /// The server has stopped, which ends all calls.
    Down,
    /// Like `Down`, but publishes confirmed before their fsync may be lost.
    PowerCut,
}

/// The ways in which a history can break the server's guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Anomaly {
    /// A confirmed or delivered message disappeared without an ack or another valid cause.
    Lost,
    /// An at-most-once queue lost a message that it cannot have sent to a consumer.
    Skipped,
    /// A delivered message was never published.
    Unexpected,
    /// The body or attributes differ from what was published.
    Corrupted,
    /// A message was delivered although its publish certainly failed.
    FailedPublishDelivered,
    /// One publish was stored under two sequences, and the first was neither purged nor expired.
    DuplicatePublish,
    /// Two messages have the same sequence.
    SequenceReused,
    /// A message reappeared after a successful ack.
    DeliveredAfterAck,
    /// An at-most-once queue delivered a message twice.
    DuplicateDelivery,
    /// A message was delivered while an earlier lease was still valid.
    OverlappingLeases,
    /// Two deliveries of a message have the same attempt number.
    DuplicateAttempt,
    /// The attempt number fell, or rose by more than the active calls can explain.
    ImpossibleAttempt,
    /// A predecessor in the ordering group was neither removed nor leased to the same call.
    OutOfOrder,
    /// Only a part of a transaction or topic publish took effect.
    NotAtomic,
    /// A queue delivered a message that had already been dead-lettered or redriven out of it.
    DeliveredAfterMove,
    /// A message became a dead letter although its ack succeeded.
    AckedDeadLetter,
    /// A message was dead-lettered with attempts or time left.
    PrematureDeadLetter,
    /// A settlement succeeded with a superseded receipt.
    StaleReceiptAccepted,
    /// A settlement failed although its lease was valid.
    ValidReceiptRejected,
    /// A message was delivered although a purge must have removed it.
    DeliveredAfterPurge,
    /// A paused queue granted a lease.
    DeliveredWhilePaused,
    /// A queue served another consumer while its single active consumer was keeping its leases.
    ConcurrentConsumers,
    /// A message was delivered before its delay or retry backoff had elapsed.
    DeliveredEarly,
    /// A message was delivered while one with a higher priority was ready.
    PriorityInversion,
    /// A queue held more than `max_messages`.
    CapacityExceeded,
}

/// One occurrence of an anomaly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub anomaly: Anomaly,
    pub queue: Queue,
    /// The message concerned; 0 if there is no particular one.
    pub sequence: u64,
    /// The index of the offending event, or the length of the history if an event is missing.
    pub index: usize,
}

/// Hashes the parts of a message that must be delivered unchanged.
pub fn content(body: &[u8], attributes: &HashMap<String, String>) -> u64 {
    let sorted: BTreeMap<_, _> = attributes.iter().collect();
    let mut hasher = DefaultHasher::new();
    (body, sorted).hash(&mut hasher);
    hasher.finish()
}

/// The events of a run in recording order, with the models of its queues.
pub struct History {
    models: BTreeMap<Queue, QueueModel>,
    log: Log,
    calls: AtomicU64,
}

impl History {
    pub fn new(models: impl IntoIterator<Item = (Queue, QueueModel)>) -> Self {
        Self { models: models.into_iter().collect(), log: Log::default(), calls: AtomicU64::new(0) }
    }

    /// A history in `file`, which `process` shares with other processes.
    pub fn shared(models: impl IntoIterator<Item = (Queue, QueueModel)>, process: u32, file: &Path) -> Self {
        let calls = AtomicU64::new(first_id(process));
        Self { log: Log::file(file), calls, ..Self::new(models) }
    }

    pub fn record(&self, event: Event) {
        self.record_all([event]);
    }

    pub fn record_all(&self, events: impl IntoIterator<Item = Event>) {
        self.log.extend(events);
    }

    pub fn events(&self) -> Vec<Event> {
        self.log.events()
    }

    /// Removes and returns the events, for runs too long to check. Panics if the history is in a file.
    pub fn take_events(&self) -> Vec<Event> {
        let Log::Memory(events) = &self.log else { panic!("other processes write to the file") };
        std::mem::take(&mut events.lock().unwrap())
    }

    /// Records the invocation of a call that leases for `lease` milliseconds, and returns its id.
    pub fn open(&self, queue: Queue, kind: CallKind, lease: u64) -> CallId {
        let call = CallId(self.calls.fetch_add(1, Ordering::Relaxed));
        self.record(Event::Opened { call, queue, kind, lease });
        call
    }

    /// Counts the events that match a predicate.
    pub fn count(&self, predicate: impl Fn(&Event) -> bool) -> usize {
        self.events().iter().filter(|event| predicate(event)).count()
    }

    /// Returns all violations.
    pub fn check(&self) -> Vec<Violation> {
        Checker::run(&self.models, &self.events())
    }

    /// Panics with a report if there are violations.
    pub fn assert_holds(&self) {
        let events = self.events();
        assert_no_violations(&Checker::run(&self.models, &events), &events);
    }

    /// Like `assert_holds`, for runs in which connections break while the server stays up. Ignores failed
    /// nacks, because a retried nack fails if its first try succeeded.
    pub fn assert_holds_with_retries(&self) {
        let mut events = self.events();
        let refused = |event: &Event| {
            matches!(event, Event::Settled { verdict: Verdict::Nack, outcome: Outcome::Fail, .. })
        };
        events.retain(|event| !refused(event));
        assert_no_violations(&Checker::run(&self.models, &events), &events);
    }

    /// Formats violations, with the events that concern the first few.
    pub fn explain(&self, found: &[Violation]) -> String {
        format_report(found, &self.events())
    }

    /// Compares the messages restored from a backup with the history.
    pub fn check_backup(&self, backup_id: u64, found: &[RestoredMessage]) -> Vec<Violation> {
        backup::compare(&self.models, &self.events(), backup_id, found)
    }

    /// Panics with a report if a backup lacks messages or has extra ones.
    pub fn assert_backup_valid(&self, backup_id: u64, found: &[RestoredMessage]) {
        let events = self.events();
        assert_no_violations(&backup::compare(&self.models, &events, backup_id, found), &events);
    }
}

#[cfg(test)]
mod tests;
