//! The plan that a seed draws before a run: the settings of the queues and the server, the workers, the
//! schedules and the jobs.

use std::num::NonZeroU32;

use bbq_broker::{BrokerSettings, MissedPolicy};
use bbq_engine::TRACKED_BYTES;
use bbq_harness::workload::queues::name;
use bbq_store::StoreOptions;
use bbq_types::{
    CircuitBreaker, Content, DeliveryMode, Durability, Envelope, FairnessKey, IdClaim, MessageId, Millis,
    Ordering, Overflow, PublisherId, QueueName, QueueSettings, RateLimit, RetryBackoff, SettingsField,
};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::ids::text_of;
use super::workers::{Style, WorkerOptions};
use crate::paging;

/// The longest delay of a queue or a message, in milliseconds. Every time to live is longer.
pub const DELAY_MAX_MS: u64 = 2000;
/// The longest interval between two checkpoints, in milliseconds.
const CHECKPOINT_INTERVAL_MAX_MS: u64 = 5000;
/// Memory for the queues, their consumers and a few dozen pages. `tracked_bytes_max` still bounds the leases.
pub const STATE_BYTES_MIN: u64 = 72 << 10;

/// The behaviour of a job when a worker runs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Healthy,
    /// Fails half of the time.
    Flaky,
    /// Asks for a snooze half of the time.
    Snoozer,
    /// Always fails.
    Poison,
    /// Asks to be dead-lettered.
    Hopeless,
    /// Crashes its worker.
    Killer,
    /// Never ends.
    Hanger,
}

impl Kind {
    /// The name under which the death of such a job is counted.
    pub fn death(self) -> &'static str {
        match self {
            Self::Healthy => "healthy jobs died",
            Self::Killer => "killers died",
            Self::Flaky | Self::Snoozer | Self::Poison | Self::Hopeless | Self::Hanger => "other jobs died",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    pub id: u64,
    pub kind: Kind,
    /// Its `Message.kind`.
    pub label: &'static str,
}

impl Job {
    pub fn new(id: u64, kind: Kind) -> Self {
        Self { id, kind, label: "" }
    }

    /// A message whose body starts with the job's id.
    pub fn content(self, envelope: &Envelope, padding: usize) -> Content {
        let mut body = self.id.to_be_bytes().to_vec();
        body.resize(body.len() + padding, 0);
        let mut message = bbq_client::proto::Message::from(bbq_client::Message::new(body));
        message.id = envelope.id.map_or_default(|id| text_of(id.hash));
        self.label.clone_into(&mut message.kind);
        Content::new(envelope, &prost::Message::encode_to_vec(&message))
    }

    pub fn is_in(self, content: &Content) -> bool {
        decode(content).body.starts_with(&self.id.to_be_bytes())
    }
}

pub fn decode(content: &Content) -> bbq_client::proto::Message {
    prost::Message::decode(content.message()).expect("a stored message can be decoded")
}

#[derive(Clone, Debug)]
pub struct QueuePlan {
    pub name: QueueName,
    pub settings: QueueSettings,
    /// The settings of the dead-letter queue, if `settings` names one.
    pub dead_letter_settings: QueueSettings,
}

/// Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct SchedulePlan {
    pub queue: QueueName,
    /// Whole seconds that divide a minute.
    pub period: u64,
    pub missed: MissedPolicy,
    pub missed_after: u64,
    pub envelope: Envelope,
}

/// Times are in milliseconds.
#[derive(Clone, Debug)]
pub struct Plan {
    pub queues: Vec<QueuePlan>,
    pub workers: Vec<WorkerOptions>,
    pub schedules: Vec<SchedulePlan>,
    /// A small queue without consumers. Only a schedule publishes to it, and the operator purges and deletes
    /// it.
    pub sink: Option<QueuePlan>,
    pub broker: BrokerSettings,
    pub store: StoreOptions,
    /// The envelope of the jobs of a backlog, which the first queue gets before any others.
    pub flood: Option<Envelope>,
    /// How long jobs are published and faults injected.
    pub storm: u64,
    /// The longest time between two publishes.
    pub publish_gap: u64,
    /// The longest time between two faults or actions of an operator. With `None`, only the jobs cause
    /// trouble.
    pub fault_gap: Option<u64>,
    /// How many jobs in 100 are of each kind. The others are healthy.
    pub mix: Vec<(Kind, u32)>,
    /// How many different message ids the jobs have.
    pub ids: u128,
    /// The time between two replacements of the *hot job*, which has [`first_id`] in the first queue.
    pub replace_gap: Option<u64>,
    /// Whether the jobs have labels, and the operator pauses and throttles kinds and keys.
    pub has_holds: bool,
}

/// The model's calls take no time, so no ack may wait for another call's fsync.
fn store_options() -> StoreOptions {
    StoreOptions { segment_bytes: 64 << 10, unhurried_wait_ms: 0, ..StoreOptions::default() }
}

impl Plan {
    pub fn draw(rng: &mut SmallRng) -> Self {
        let queues: Vec<_> = ["jobs", "more"].map(|queue| draw_queue(rng, queue)).into();
        let mut workers = Vec::new();
        for queue in 0..queues.len() {
            workers.extend((0..rng.random_range(1..=4)).map(|_| draw_worker(rng, queue)));
        }
        let kinds = [Kind::Flaky, Kind::Snoozer, Kind::Poison, Kind::Hopeless, Kind::Killer, Kind::Hanger];
        let sink = rng.random_bool(0.5).then(|| QueuePlan {
            name: name("sink"),
            settings: QueueSettings { max_messages: rng.random_range(2..8), ..QueueSettings::default() },
            dead_letter_settings: QueueSettings::default(),
        });
        let scheduled: Vec<_> = queues.iter().filter(|_| rng.random_ratio(1, 4)).chain(&sink).collect();
        let schedules = scheduled.into_iter().map(|queue| draw_schedule(rng, queue)).collect();
        let plan = Self {
            queues,
            workers,
            schedules,
            sink,
            broker: BrokerSettings {
                read_ahead_bytes: 256 << rng.random_range(0..8),
                session_reconnect_ms: pick(rng, &[500, 3000]),
                session_grace_ms: pick(rng, &[2000, 15_000]),
                ..BrokerSettings::default()
            },
            store: StoreOptions {
                checkpoint_interval_ms: pick(rng, &[1000, CHECKPOINT_INTERVAL_MAX_MS]),
                ..store_options()
            },
            flood: None,
            storm: 40_000,
            publish_gap: pick(rng, &[1000, 2000, 4000]),
            fault_gap: Some(pick(rng, &[1500, 4000, 10_000])),
            mix: kinds.map(|kind| (kind, pick(rng, &[0, 4, 12]))).into(),
            ids: 0,
            replace_gap: None,
            has_holds: false,
        };
        let plan = Self { broker: paging::draw(rng, plan.broker), ..plan };
        if rng.random_ratio(1, 3) { plan.with_tiny_limits(rng) } else { plan }
    }

    /// Gives half of the jobs one of a few ids, and most queues an `outcome_retention` that ends during the run.
    pub fn with_ids(mut self, rng: &mut SmallRng) -> Self {
        for QueuePlan { settings, .. } in &mut self.queues {
            settings.outcome_retention = draw_retention(rng);
        }
        let ids = pick(rng, &[2, 4, 12]);
        self.broker.cancel_grace_ms = pick(rng, &[50, 500, 4000, self.broker.cancel_grace_ms]);
        Self { ids, replace_gap: rng.random_ratio(1, 3).then_some(700), ..self }
    }

    /// Gives a small `max_in_flight` to each queue that can have one.
    pub fn with_max_in_flight(mut self, rng: &mut SmallRng) -> Self {
        for QueuePlan { settings, .. } in &mut self.queues {
            if settings.delivery == DeliveryMode::AtLeastOnce {
                settings.max_in_flight = NonZeroU32::new(rng.random_range(1..=3));
            }
        }
        self
    }

    /// Makes the first queue unordered, and may give each unordered queue a rate for each key.
    pub fn with_holds(mut self, rng: &mut SmallRng) -> Self {
        self.queues[0].settings.ordering = Ordering::Unordered;
        for QueuePlan { settings, .. } in &mut self.queues {
            if settings.ordering == Ordering::Unordered && rng.random() {
                settings.rate_limit_per_key = Some(draw_rate(rng));
            }
        }
        Self { has_holds: true, fault_gap: Some(1500), ..self }
    }

    /// Lowers some of the server's limits so far that a few messages reach them.
    fn with_tiny_limits(mut self, rng: &mut SmallRng) -> Self {
        let Self { broker, store, .. } = &mut self;
        if rng.random_ratio(2, 3) {
            broker.tracked_bytes_max = rng.random_range(2..16) * TRACKED_BYTES;
        }
        broker.read_ahead_total_bytes = pick(rng, &[256, broker.read_ahead_total_bytes]);
        broker.entry_bytes = pick(rng, &[256, broker.entry_bytes]);
        broker.in_flight_bytes = pick(rng, &[1, broker.in_flight_bytes]);
        broker.inbox_calls = pick(rng, &[4, broker.inbox_calls]);
        store.memtable_tracked_max = pick(rng, &[5, store.memtable_tracked_max]);
        if broker.tracked_bytes_max < u64::MAX && rng.random() {
            broker.state_bytes = STATE_BYTES_MIN;
            // The model of a schedule knows no refusal for lack of memory.
            self.schedules.clear();
        }
        self
    }

    /// A random plan whose first queue is unordered and unlimited, and starts with the backlog of a heavy key.
    pub fn with_heavy_key(rng: &mut SmallRng) -> Self {
        let mut plan = Self::draw(rng);
        let max_in_flight_per_key = NonZeroU32::new(pick(rng, &[0, 0, 2]));
        plan.queues[0].settings =
            QueueSettings { max_attempts: 3, max_in_flight_per_key, ..Default::default() };
        let delay = Millis(pick(rng, &[0, 100]));
        let flood = Envelope { fairness_key: Some(FairnessKey::from(4_u128)), delay, ..Envelope::default() };
        Self { flood: Some(flood), publish_gap: 500, storm: 10_000, ..plan }
    }

    /// Steady arrivals in an unordered queue with three attempts, in which `percent` of the jobs are killers.
    pub fn with_killers(percent: u32, storm: u64) -> Self {
        let settings = QueueSettings { max_attempts: 3, ..QueueSettings::default() };
        let worker = WorkerOptions {
            queue: 0,
            style: Style::Session,
            concurrency: 8,
            declares_concurrency: true,
            credit: 8,
            lease: None,
        };
        Self {
            queues: vec![QueuePlan {
                name: name("jobs"),
                settings,
                dead_letter_settings: Default::default(),
            }],
            workers: vec![worker; 8],
            schedules: Vec::new(),
            sink: None,
            broker: BrokerSettings::default(),
            store: store_options(),
            flood: None,
            storm,
            publish_gap: 400,
            fault_gap: None,
            mix: vec![(Kind::Killer, percent)],
            ids: 0,
            replace_gap: None,
            has_holds: false,
        }
    }

    /// Half of the jobs are rejected. Their dead-letter queue has room for one, and the others are paged out.
    pub fn with_full_dead_letter_queue() -> Self {
        let mut plan = Self::with_killers(0, 5000);
        plan.queues[0].settings.dead_letter_queue = Some(name("failed"));
        plan.queues[0].dead_letter_settings.max_messages = 1;
        plan.broker.paging_threshold_bytes = 0;
        Self { mix: vec![(Kind::Hopeless, 50)], ..plan }
    }

    /// Two workers share the backlog of a key that may have one lease, and faults are frequent.
    pub fn with_busy_key() -> Self {
        let mut plan = Self::with_killers(0, 10_000);
        plan.queues[0].settings.max_in_flight_per_key = NonZeroU32::new(1);
        plan.queues[0].settings.lease_duration = Some(Millis(1000));
        plan.workers.truncate(2);
        let flood = Envelope { fairness_key: Some(FairnessKey::from(4_u128)), ..Envelope::default() };
        Self { flood: Some(flood), publish_gap: 4000, fault_gap: Some(1500), ..plan }
    }

    /// Two workers stay about ten seconds behind, while the hot job is replaced ten times a second.
    pub fn with_hot_job(rng: &mut SmallRng, fairness_key: Option<FairnessKey>) -> Self {
        let mut plan = Self::with_killers(0, 18_000);
        plan.workers = vec![WorkerOptions { concurrency: 1, credit: 1, ..plan.workers[0] }; 2];
        plan.broker = paging::draw(rng, plan.broker);
        let flood = Envelope { fairness_key, ..Envelope::default() };
        Self { flood: Some(flood), publish_gap: 4000, replace_gap: Some(100), ..plan }
    }

    /// Most jobs are rejected, and their dead letters outlive their outcomes. Faults and redrives are frequent.
    pub fn with_old_dead_letters() -> Self {
        let mut plan = Self::with_killers(0, 30_000);
        plan.queues[0].settings.outcome_retention = Millis(1000);
        plan.store.checkpoint_interval_ms = 1000;
        Self { mix: vec![(Kind::Hopeless, 70)], publish_gap: 1500, fault_gap: Some(1500), ids: 8, ..plan }
    }

    /// A schedule skips unfinished runs, and the backoff is five times its period.
    pub fn with_skipping_schedule() -> Self {
        let mut plan = Self::with_killers(0, 30_000);
        let backoff = Millis(5000);
        plan.queues[0].settings.retry_backoff =
            Some(RetryBackoff { initial: backoff, multiplier_thousandths: 1000, max: backoff });
        let schedule = SchedulePlan {
            queue: plan.queues[0].name.clone(),
            period: 1000,
            missed: MissedPolicy::FireOnce,
            missed_after: 10_000,
            envelope: Envelope { id: Some(first_id(IdClaim::Keep)), ..Envelope::default() },
        };
        Self { schedules: vec![schedule], publish_gap: 4000, ..plan }
    }

    pub fn draw_kind(&self, rng: &mut SmallRng) -> Kind {
        let drawn = rng.random_range(0..100);
        let mut sum = 0;
        let is_drawn = |(_, share): &&(Kind, u32)| {
            sum += share;
            drawn < sum
        };
        self.mix.iter().find(is_drawn).map_or(Kind::Healthy, |(kind, _)| *kind)
    }
}

pub fn pick<T: Copy>(rng: &mut SmallRng, choices: &[T]) -> T {
    choices[rng.random_range(0..choices.len())]
}

pub fn first_id(claim: IdClaim) -> MessageId {
    MessageId { hash: 0_u128.into(), publisher: PublisherId::default(), claim }
}

/// A time for which ids are kept. Most end during a run.
pub fn draw_retention(rng: &mut SmallRng) -> Millis {
    Millis(pick(rng, &[1000, 4000, 15_000, QueueSettings::default().outcome_retention.0]))
}

pub fn draw_rate(rng: &mut SmallRng) -> RateLimit {
    RateLimit {
        messages: pick(rng, &[2, 3, 7, 30]),
        period: Millis(pick(rng, &[1000, 3000])),
        burst: pick(rng, &[1, 1, 2, 5]),
    }
}

/// One of three keys, or none.
pub fn draw_fairness_key(rng: &mut SmallRng) -> Option<FairnessKey> {
    pick(rng, &[None, Some(1_u128), Some(1), Some(2), Some(3)]).map(FairnessKey::from)
}

fn draw_schedule(rng: &mut SmallRng, queue: &QueuePlan) -> SchedulePlan {
    let fairness_key = draw_fairness_key(rng).filter(|_| queue.settings.ordering == Ordering::Unordered);
    SchedulePlan {
        queue: queue.name.clone(),
        period: pick(rng, &[1000, 2000, 3000, 5000]),
        missed: pick(rng, &[MissedPolicy::FireOnce, MissedPolicy::Skip]),
        missed_after: pick(rng, &[500, 1000, 10_000]),
        envelope: Envelope { fairness_key, ..Envelope::default() },
    }
}

fn draw_worker(rng: &mut SmallRng, queue: usize) -> WorkerOptions {
    let concurrency = rng.random_range(1..=4);
    WorkerOptions {
        queue,
        style: pick(rng, &[Style::Session, Style::Session, Style::Session, Style::Stream, Style::Poller]),
        concurrency,
        declares_concurrency: rng.random(),
        credit: concurrency + pick(rng, &[0, 1, 4]),
        lease: rng.random_ratio(1, 4).then(|| rng.random_range(1000..6000)),
    }
}

fn draw_queue(rng: &mut SmallRng, queue: &str) -> QueuePlan {
    let mut settings = QueueSettings::default();
    for &field in SettingsField::ALL {
        draw_setting(rng, queue, field, &mut settings);
    }
    settings.check().expect("a setting is drawn only if it agrees with the earlier ones");
    let limited = QueueSettings {
        max_messages: rng.random_range(1..5),
        overflow: pick(rng, &[Overflow::Reject, Overflow::DropOldest]),
        ..QueueSettings::default()
    };
    let dead_letter_settings = if rng.random_ratio(2, 3) { limited } else { QueueSettings::default() };
    QueuePlan { name: name(queue), settings, dead_letter_settings }
}

/// Draws one setting, given those before it in [`SettingsField::ALL`]. The match is exhaustive, so that a new
/// setting does not compile until the simulation uses it.
pub fn draw_setting(rng: &mut SmallRng, queue: &str, field: SettingsField, settings: &mut QueueSettings) {
    let retries = settings.delivery == DeliveryMode::AtLeastOnce;
    let sometimes = |rng: &mut SmallRng, one_in: u32, min: u64, max: u64| {
        if rng.random_ratio(1, one_in) { rng.random_range(min..=max) } else { 0 }
    };
    match field {
        SettingsField::Ordering => {
            settings.ordering =
                pick(rng, &[Ordering::Unordered, Ordering::Unordered, Ordering::Fifo, Ordering::ByKey]);
        }
        SettingsField::Delivery => {
            let at_most_once = rng.random_ratio(1, 10);
            let delivery = if at_most_once { DeliveryMode::AtMostOnce } else { DeliveryMode::AtLeastOnce };
            *settings = QueueSettings::defaults_for(settings.ordering, delivery);
        }
        SettingsField::Durability => {
            settings.durability = pick(rng, &[Durability::Synced, Durability::Buffered]);
        }
        SettingsField::LeaseDuration => {
            settings.lease_duration = pick(rng, &[Some(1000), Some(2000), Some(5000), None]).map(Millis);
        }
        SettingsField::MaxAttempts if retries => {
            settings.max_attempts = pick(rng, &[0, 1, 2, 3, 3, settings.max_attempts]);
        }
        SettingsField::RetryBackoff if retries => {
            let initial = Millis(rng.random_range(1..1500));
            let max = Millis(initial.0 * pick(rng, &[1, 2, 8]));
            let drawn = RetryBackoff { initial, multiplier_thousandths: pick(rng, &[1000, 1500, 3000]), max };
            settings.retry_backoff = pick(rng, &[None, Some(drawn), settings.retry_backoff]);
        }
        SettingsField::ProcessingTimeout if retries => {
            settings.processing_timeout = Millis(sometimes(rng, 3, 1000, 8000));
        }
        SettingsField::MaxAttempts | SettingsField::RetryBackoff | SettingsField::ProcessingTimeout => {}
        SettingsField::DeadLetterQueue => {
            settings.dead_letter_queue = rng.random_ratio(1, 3).then(|| name(&format!("{queue}-failed")));
        }
        SettingsField::TimeToLive => {
            settings.time_to_live = Millis(sometimes(rng, 4, DELAY_MAX_MS + 1, 20_000));
        }
        SettingsField::MaxMessages => settings.max_messages = sometimes(rng, 3, 1, 12),
        SettingsField::MaxBytes => settings.max_bytes = sometimes(rng, 4, 400, 2000),
        SettingsField::Overflow => {
            if settings.max_messages + settings.max_bytes > 0 {
                settings.overflow = pick(rng, &[Overflow::Reject, Overflow::DropOldest]);
            }
        }
        SettingsField::DeduplicationWindow => {
            settings.deduplication_window = Millis(sometimes(rng, 3, 1000, 60_000));
        }
        SettingsField::SingleActiveConsumer => settings.single_active_consumer = rng.random_ratio(1, 4),
        SettingsField::Paused => settings.paused = rng.random_ratio(1, 8),
        SettingsField::Description => settings.description = pick(rng, &["", "simulated"]).to_owned(),
        SettingsField::Delay => settings.delay = Millis(sometimes(rng, 4, 1, DELAY_MAX_MS)),
        SettingsField::DiscardDeadLetters => {
            settings.discard_dead_letters = settings.dead_letter_queue.is_none() && rng.random_ratio(1, 4);
        }
        SettingsField::RateLimit => {
            settings.rate_limit = rng.random_ratio(1, 3).then(|| draw_rate(rng));
        }
        SettingsField::MaxInFlightPerKey if retries && settings.ordering == Ordering::Unordered => {
            settings.max_in_flight_per_key = NonZeroU32::new(pick(rng, &[0, 0, 1, 1, 2]));
        }
        SettingsField::CircuitBreaker if retries && settings.ordering != Ordering::Fifo => {
            settings.circuit_breaker = rng.random_bool(0.5).then(|| CircuitBreaker {
                failures: rng.random_range(1..=4),
                max_probe_interval: Millis(pick(rng, &[20, 1000])),
                max_open: Millis(pick(rng, &[2000, 8000, 20_000])),
            });
        }
        SettingsField::MaxInFlightPerKey | SettingsField::CircuitBreaker => {}
        // `Plan::with_ids` draws it.
        SettingsField::OutcomeRetention => {}
        // `Plan::with_max_in_flight` draws it.
        SettingsField::MaxInFlight => {}
        // `Plan::with_holds` draws it.
        SettingsField::RateLimitPerKey => {}
        SettingsField::DeadLetterExpired => {
            settings.dead_letter_expired = !settings.discard_dead_letters && rng.random_ratio(1, 3);
        }
    }
}
