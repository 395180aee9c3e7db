//! The plan that a seed draws before a run: the settings of the queues and the server, the workers, and the
//! jobs.

use bbq::broker::BrokerSettings;
use bbq_store::StoreOptions;
use bbq_types::{
    Content, DeliveryMode, Durability, Duration, Envelope, Ordering, Overflow, QueueName, QueueSettings,
    RetryBackoff, SettingsField,
};
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::workers::{Style, WorkerOptions};
use crate::simulation::paging;
use crate::workload::queues::name;

/// The longest delay of a queue or a message, in milliseconds. Every time to live is longer.
pub const DELAY_MAX_MS: u64 = 2000;
/// The longest interval between two checkpoints, in milliseconds.
pub const CHECKPOINT_INTERVAL_MAX_MS: u64 = 5000;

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
}

impl Job {
    /// A message whose body starts with the job's id.
    pub fn content(self, envelope: &Envelope, padding: usize) -> Content {
        let mut body = self.id.to_be_bytes().to_vec();
        body.resize(body.len() + padding, 0);
        let message = bbq_client::proto::Message::from(bbq_client::Message::new(body));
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
pub struct Plan {
    pub queues: Vec<QueuePlan>,
    pub workers: Vec<WorkerOptions>,
    pub broker: BrokerSettings,
    pub store: StoreOptions,
    /// How long jobs are published and faults injected.
    pub storm: u64,
    /// The longest time between two publishes.
    pub publish_gap: u64,
    /// The longest time between two faults or actions of an operator. With `None`, only the jobs cause
    /// trouble.
    pub fault_gap: Option<u64>,
    /// How many jobs in 100 are of each kind. The others are healthy.
    pub mix: Vec<(Kind, u32)>,
}

impl Plan {
    pub fn draw(rng: &mut SmallRng) -> Self {
        let queues: Vec<_> = ["jobs", "more"].map(|queue| draw_queue(rng, queue)).into();
        let mut workers = Vec::new();
        for queue in 0..queues.len() {
            workers.extend((0..rng.random_range(1..=4)).map(|_| draw_worker(rng, queue)));
        }
        let kinds = [Kind::Flaky, Kind::Snoozer, Kind::Poison, Kind::Hopeless, Kind::Killer, Kind::Hanger];
        let plan = Self {
            queues,
            workers,
            broker: BrokerSettings {
                read_ahead_bytes: 256 << rng.random_range(0..8),
                session_reconnect_ms: pick(rng, &[500, 3000]),
                session_grace_ms: pick(rng, &[2000, 15_000]),
                ..BrokerSettings::default()
            },
            store: StoreOptions {
                segment_bytes: 64 << 10,
                checkpoint_interval_ms: pick(rng, &[1000, CHECKPOINT_INTERVAL_MAX_MS]),
                ..StoreOptions::default()
            },
            storm: 40_000,
            publish_gap: pick(rng, &[1000, 2000, 4000]),
            fault_gap: Some(pick(rng, &[1500, 4000, 10_000])),
            mix: kinds.map(|kind| (kind, pick(rng, &[0, 4, 12]))).into(),
        };
        Self { broker: paging::draw(rng, plan.broker), ..plan }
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
            broker: BrokerSettings::default(),
            store: StoreOptions { segment_bytes: 64 << 10, ..StoreOptions::default() },
            storm,
            publish_gap: 400,
            fault_gap: None,
            mix: vec![(Kind::Killer, percent)],
        }
    }

    pub fn draw_kind(&self, rng: &mut SmallRng) -> Kind {
        let (drawn, mut sum) = (rng.random_range(0..100), 0);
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
fn draw_setting(rng: &mut SmallRng, queue: &str, field: SettingsField, settings: &mut QueueSettings) {
    let retries = settings.delivery == DeliveryMode::AtLeastOnce;
    let sometimes = |rng: &mut SmallRng, one_in: u32, min: u64, max: u64| {
        if rng.random_ratio(1, one_in) { rng.random_range(min..=max) } else { 0 }
    };
    match field {
        SettingsField::Ordering => {
            settings.ordering = pick(rng, &[Ordering::Unordered, Ordering::Fifo, Ordering::ByKey]);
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
            settings.lease_duration = Duration(pick(rng, &[1000, 2000, 5000, settings.lease_duration.0]));
        }
        SettingsField::MaxAttempts if retries => {
            settings.max_attempts = pick(rng, &[0, 1, 2, 3, 3, settings.max_attempts]);
        }
        SettingsField::RetryBackoff if retries => {
            let initial = Duration(rng.random_range(1..1500));
            let max = Duration(initial.0 * pick(rng, &[1, 2, 8]));
            let drawn = RetryBackoff { initial, multiplier_thousandths: pick(rng, &[1000, 1500, 3000]), max };
            settings.retry_backoff = pick(rng, &[None, Some(drawn), settings.retry_backoff]);
        }
        SettingsField::ProcessingTimeout if retries => {
            settings.processing_timeout = Duration(sometimes(rng, 3, 1000, 8000));
        }
        SettingsField::MaxAttempts | SettingsField::RetryBackoff | SettingsField::ProcessingTimeout => {}
        SettingsField::DeadLetterQueue => {
            settings.dead_letter_queue = rng.random_ratio(1, 3).then(|| name(&format!("{queue}-failed")));
        }
        SettingsField::TimeToLive => {
            settings.time_to_live = Duration(sometimes(rng, 4, DELAY_MAX_MS + 1, 20_000));
        }
        SettingsField::MaxMessages => settings.max_messages = sometimes(rng, 3, 1, 12),
        SettingsField::MaxBytes => settings.max_bytes = sometimes(rng, 4, 400, 2000),
        SettingsField::Overflow => {
            if settings.max_messages + settings.max_bytes > 0 {
                settings.overflow = pick(rng, &[Overflow::Reject, Overflow::DropOldest]);
            }
        }
        SettingsField::DeduplicationWindow => {
            settings.deduplication_window = Duration(sometimes(rng, 3, 1000, 60_000));
        }
        SettingsField::SingleActiveConsumer => settings.single_active_consumer = rng.random_ratio(1, 4),
        SettingsField::Paused => settings.paused = rng.random_ratio(1, 8),
        SettingsField::Description => settings.description = pick(rng, &["", "simulated"]).to_owned(),
        SettingsField::Delay => settings.delay = Duration(sometimes(rng, 4, 1, DELAY_MAX_MS)),
        SettingsField::DiscardDeadLetters => {
            settings.discard_dead_letters = settings.dead_letter_queue.is_none() && rng.random_ratio(1, 4);
        }
        // The model does not know these. `broker::tests::paging::flow_control` draws them at random.
        SettingsField::RateLimit | SettingsField::MaxInFlightPerKey | SettingsField::CircuitBreaker => {}
        SettingsField::DeadLetterExpired => {
            settings.dead_letter_expired = !settings.discard_dead_letters && rng.random_ratio(1, 3);
        }
    }
}
