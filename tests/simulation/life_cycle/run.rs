//! One run: a *storm* of publishes and faults, then a calm in which the remaining jobs must get done.
//!
//! The run makes one call at a time, and lets the server finish everything that follows from it. No simulated
//! time passes meanwhile, so the model knows the order and the time of all events. `world` covers concurrent
//! calls.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use bbq_broker::{
    BrokerError, BrokerSettings, ConsumerOptions, Credit, Delivery, Disconnect, FailedReceipt, Handle,
    Heartbeat, NamedBinding, Part, PartResult, Patch, ResponseNumber, Settlement, Submission,
    SubscriptionEvent, Target, WaitFor, WorkerState, WorkerStatus,
};
use bbq_engine::Footprint;
use bbq_harness::state_hashes::StateHashes;
use bbq_types::{
    AckResult, Attributes, Consumer, Content, Envelope, IdClaim, IdHash, MessageId, Millis, Ordering,
    OrderingKey, PackedAttributes, Priority, PublisherId, QueueSettings, Receipt, RoutingKey, SessionId,
    SettingsField, TopicName,
};
use futures_util::FutureExt as _;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::NamedTempFile;
use tokio::time::Instant;

use super::holds::LABELS;
use super::ledger::{Amount, Ledger};
use super::model::{Answer, Entry, Holder, Memory, Share};
use super::order::Order;
use super::plan::{
    DELAY_MAX_MS, Job, Kind, Plan, QueuePlan, draw_fairness_key, draw_retention, draw_setting, first_id, pick,
};
use super::schedules::Schedule;
use super::workers::{Action, Connection, Outcome, Source, Style, Worker, run_job};
use super::{Log, START_MS};
use crate::disk::{Crash, Image, SimDisk};
use crate::incarnation::host;
use crate::scheduler::Scheduler;

/// The longest run of a healthy job, except for the few that outlast their lease.
const WORK_MS: u64 = 400;
/// The time that the calm may take for each healthy job.
const HEALTHY_JOB_MS: u64 = 2000;
/// The time that the calm may take for each job that fails until it dies, and once more for the faults to
/// end.
const BAD_JOB_MS: u64 = 180_000;
/// How many deliveries the calm may take for each job under a rate limit, which poison uses too.
const DELIVERIES_PER_JOB: u64 = 30;
/// The size of [`Plan::flood`]: several times what one key may be served in a row.
const FLOOD_JOBS: usize = 100;
/// After this many replacements in one place, a job counts as replaced for ever.
const MANY_REPLACEMENTS: usize = 20;
/// The longest time between two calls that ask about ids.
const ASK_GAP_MS: u64 = 800;
/// How many rounds of the scheduler the server may take for what follows from one call or timer.
const BUSY_ROUNDS_MAX: u32 = 2000;
/// How many steps of the scheduler may pass without any simulated time.
const BUSY_STEPS_MAX: u32 = 200_000;

/// The state that outlives a restart of the server.
struct Run<'a> {
    plan: &'a Plan,
    log: &'a mut Log,
    rng: SmallRng,
    started: Instant,
    ledgers: Vec<Ledger>,
    /// For each queue, the check of the order of its deliveries.
    orders: Vec<Order>,
    /// The ledger of [`Plan::sink`], while that queue exists.
    sink: Option<Ledger>,
    schedules: Vec<Schedule>,
    workers: Vec<Worker>,
    /// For each queue, the time until which all its jobs fail.
    outages: Vec<u64>,
    /// The events that the workers' connections have taken, and the model has not seen yet.
    arrivals: Vec<(usize, Holder, SubscriptionEvent)>,
    last_id: u64,
    publish_at: u64,
    fault_at: u64,
    ask_at: u64,
    replace_at: u64,
    /// The worker that must have heard of a cancellation by the next observation.
    to_be_told: Option<usize>,
    /// Where the server writes the hash of its state after each entry, which also makes it check the engine's
    /// invariants.
    hashes_file: NamedTempFile,
    hashes: StateHashes,
    /// Set when the storm is over.
    calm: Option<Calm>,
}

struct Calm {
    /// When the last delay or backoff of an unfinished job ends.
    all_ready: u64,
    /// How long the jobs may take from then on.
    allowance: u64,
}

/// An ack of a message of the queue with this index.
struct Ack {
    queue: usize,
    receipt: Receipt,
    result: Option<AckResult>,
}

impl Ack {
    fn results(&self) -> Vec<(Receipt, AckResult)> {
        self.result.iter().map(|result| (self.receipt, result.clone())).collect()
    }

    fn settlement(&self) -> Settlement {
        if self.result.is_some() { Settlement::AckWithResults(self.results()) } else { Settlement::Ack }
    }
}

/// Why the server stops.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    Restart,
    Finished,
}

/// Runs a plan. Panics if the server breaks a rule.
pub fn run(plan: &Plan, seed: u64, log: &mut Log) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(tokio::task::coop::unconstrained(async {
        let mut run = Run {
            plan,
            log,
            rng: SmallRng::seed_from_u64(seed),
            started: Instant::now(),
            ledgers: plan.queues.iter().map(|queue| Ledger::new(queue, &plan.broker)).collect(),
            workers: plan
                .workers
                .iter()
                .zip(1..)
                .map(|(&options, id)| Worker::new(options, id, id))
                .collect(),
            orders: plan.queues.iter().map(|_| Order::default()).collect(),
            sink: None,
            schedules: Vec::new(),
            outages: vec![0; plan.queues.len()],
            arrivals: Vec::new(),
            last_id: plan.workers.len() as u64,
            publish_at: 0,
            fault_at: plan.fault_gap.unwrap_or(u64::MAX),
            ask_at: if plan.ids > 0 { 0 } else { u64::MAX },
            replace_at: plan.replace_gap.unwrap_or(u64::MAX),
            to_be_told: None,
            hashes_file: NamedTempFile::new().unwrap(),
            hashes: StateHashes::default(),
            calm: None,
        };
        let mut image = None;
        while let Some(next) = run.incarnation(image).await {
            image = Some(next);
        }
    }));
}

fn topic() -> TopicName {
    "all".parse().unwrap()
}

fn sleep(ms: u64) -> tokio::time::Sleep {
    tokio::time::sleep(std::time::Duration::from_millis(ms))
}

fn answers(receipts: &[Receipt], failures: &[FailedReceipt]) -> Vec<(Receipt, Answer)> {
    let answer = |index| failures.iter().find(|(failed, _)| *failed == index).map_or(Ok(()), |it| Err(it.1));
    receipts.iter().enumerate().map(|(index, &receipt)| (receipt, answer(index))).collect()
}

/// How a job behaves in the calm. Those that would hold up healthy jobs for ever or for hours are repaired.
fn kind_in_calm(kind: Kind, settings: &QueueSettings) -> Kind {
    let dies_soon = (1..=3).contains(&settings.max_attempts);
    match kind {
        Kind::Poison if dies_soon || settings.ordering == Ordering::Unordered => kind,
        Kind::Killer if dies_soon => kind,
        Kind::Hanger if dies_soon && settings.processing_timeout > Millis(0) => kind,
        _ => Kind::Healthy,
    }
}

/// The time by which a rate limit and a circuit breaker may hold up each job in the calm.
fn throttle_ms(settings: &QueueSettings) -> u64 {
    let rates = settings.rate_limit.iter().chain(&settings.rate_limit_per_key);
    let by_rate: u64 = rates.map(|it| DELIVERIES_PER_JOB * it.period.0 / u64::from(it.messages)).sum();
    by_rate + settings.circuit_breaker.map_or(0, |breaker| breaker.max_open.0)
}

impl Run<'_> {
    /// Runs the server until it stops. Returns its disk, unless the run is finished.
    async fn incarnation(&mut self, image: Option<Image>) -> Option<Image> {
        let is_first = image.is_none();
        let scheduler = Scheduler::new(self.rng.random(), 0);
        let disk = SimDisk::new(self.rng.random(), image.unwrap_or_default(), None);
        let opened = bbq_store::open_with_env(&host(&disk, &scheduler), &self.plan.store).unwrap();
        let started = self.started;
        let wall = Box::new(move || START_MS * 1000 + u64::try_from(started.elapsed().as_micros()).unwrap());
        let replayed = usize::try_from(opened.journal.last_id().index - opened.snapshot.applied.index).ok();
        let state_hashes = Some(self.hashes_file.path().to_owned());
        let settings = BrokerSettings { state_hashes, ..self.plan.broker.clone() };
        let (handle, broker) = bbq_broker::start_with_clock(wall, opened, settings).unwrap();
        scheduler.spawn(async move { broker.run().await.unwrap() });
        let busy = Cell::new((started, 0));
        let is_busy = || {
            let (since, steps) = busy.get();
            let now = Instant::now();
            busy.set((now, if since == now { steps + 1 } else { 0 }));
            steps > BUSY_STEPS_MAX
        };
        let clients = async {
            if is_first {
                self.create_queues(&handle).await;
                self.create_schedules(&handle).await;
                self.flood(&handle).await;
            }
            self.serve(&handle, &scheduler).await
        };
        let stop = tokio::select! {
            biased;
            _ = scheduler.drive(u64::MAX, &is_busy) => panic!("the server is busy without end"),
            stop = clients => stop,
        };
        self.hashes.read_run(self.hashes_file.path(), replayed).unwrap();
        if stop == Stop::Finished {
            return None;
        }
        let image = disk.end(pick(&mut self.rng, &[Crash::Kill, Crash::PowerCut]));
        self.restart().await;
        Some(image)
    }

    async fn create_queues(&self, handle: &Handle) {
        handle.create_topic(topic()).await.unwrap();
        for QueuePlan { name, settings, dead_letter_settings } in &self.plan.queues {
            if let Some(named) = &settings.dead_letter_queue {
                handle.create(named.clone(), dead_letter_settings.clone()).await.unwrap();
            }
            handle.create(name.clone(), settings.clone()).await.unwrap();
            let queue = name.clone();
            let pattern = "#".parse().unwrap();
            handle
                .bind(topic(), NamedBinding { queue, pattern, attributes: Attributes::new() })
                .await
                .unwrap();
        }
    }

    async fn create_schedules(&mut self, handle: &Handle) {
        self.create_sink(handle).await;
        for plan in &self.plan.schedules {
            let drawn = pick(&mut self.rng, &[Kind::Healthy, Kind::Flaky]);
            // Only a run that fails is still unfinished at the next time.
            let kind = if plan.envelope.id.is_some() { Kind::Flaky } else { drawn };
            let job = Job::new(self.new_id(), kind);
            self.schedules.push(Schedule::create(handle, plan.clone(), job, self.log.now).await);
        }
    }

    async fn create_sink(&mut self, handle: &Handle) {
        let Some(plan) = &self.plan.sink else { return };
        match handle.create(plan.name.clone(), plan.settings.clone()).await {
            // Holds have taken the memory that the deleted sink had.
            Err(BrokerError::TooManyQueues(_)) if self.ledgers[0].queue.is_short_of_memory => {
                return self.log.count("refused for memory");
            }
            created => drop(created.unwrap()),
        }
        self.sink = Some(Ledger::new(plan, &self.plan.broker));
    }

    /// Lets the downtime pass. Some workers return only after the server has stopped waiting for them.
    async fn restart(&mut self) {
        let grace = self.plan.broker.session_grace_ms;
        let downtime_max = pick(&mut self.rng, &[300, 3000, 3000]);
        sleep(self.rng.random_range(0..downtime_max)).await;
        let now = self.read_clock();
        self.log.note("restarts", format_args!(""));
        for worker in &mut self.workers {
            worker.connection = None;
            worker.on_break(Disconnect::Server, now, &mut self.rng);
            let longest = pick(&mut self.rng, &[300, 300, 2 * grace]);
            worker.connect_at = now + self.rng.random_range(0..longest);
            if self.rng.random() {
                worker.frozen_until = Some(worker.connect_at);
            }
        }
        self.ledgers.iter_mut().for_each(|ledger| ledger.restart(grace, self.log));
        self.schedules.iter_mut().for_each(|schedule| schedule.restart(self.log));
    }

    fn read_clock(&mut self) -> u64 {
        self.log.now = u64::try_from(self.started.elapsed().as_millis()).unwrap();
        self.log.now
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    async fn serve(&mut self, handle: &Handle, scheduler: &Scheduler) -> Stop {
        loop {
            let now = self.read_clock();
            self.observe(handle, scheduler).await;
            if self.is_finished() {
                for ledger in self.ledgers.iter().filter(|_| self.plan.ids > 0) {
                    ledger.queue.list_outcomes(handle, 100, self.log).await;
                }
                return Stop::Finished;
            }
            self.start_tasks();
            let actions =
                self.workers.iter().enumerate().filter_map(|(index, it)| Some((index, it.next_action()?)));
            let first = actions.min_by_key(|&(_, (at, _))| at);
            if let Some((index, (_, action))) = first.filter(|&(_, (at, _))| at <= now) {
                self.act(handle, index, action).await;
            } else if self.calm.is_none() && now >= self.plan.storm {
                self.begin_calm(handle).await;
            } else if self.publish_at <= now {
                self.publish_at = now + self.rng.random_range(0..self.plan.publish_gap);
                self.publish(handle, None).await;
            } else if let Some(gap) = self.plan.replace_gap.filter(|_| self.replace_at <= now) {
                self.replace_at = now + gap;
                self.replace_hot_job(handle).await;
            } else if self.ask_at <= now {
                self.ask_at = now + self.rng.random_range(0..ASK_GAP_MS);
                self.ask(handle).await;
            } else if let Some(gap) = self.plan.fault_gap.filter(|_| self.fault_at <= now) {
                self.fault_at = now + self.rng.random_range(0..gap);
                if self.rng.random_ratio(1, 12) {
                    self.shut_down(handle, scheduler).await;
                    return Stop::Restart;
                }
                self.inject_fault(handle).await;
            } else {
                let deadlines = self.ledgers.iter().filter_map(|ledger| ledger.queue.next_deadline(now));
                let deadlines = deadlines.chain(self.schedules.iter().filter_map(|it| it.next_deadline(now)));
                let own = [self.publish_at, self.fault_at, self.ask_at, self.replace_at, now + BAD_JOB_MS];
                let next = deadlines.chain(own).chain(first.map(|(_, (at, _))| at)).min().unwrap();
                self.wait(next - now).await;
                continue;
            }
            assert_eq!(self.read_clock(), now, "the server let a call wait");
        }
    }

    fn poll_workers(&mut self, cx: &mut Context<'_>) {
        for (index, worker) in self.workers.iter_mut().enumerate() {
            worker.poll(cx, |holder, event| self.arrivals.push((index, holder, event)));
        }
    }

    /// Waits for `ms`, or until the server sends something.
    async fn wait(&mut self, ms: u64) {
        let mut timer = std::pin::pin!(sleep(ms));
        poll_fn(|cx| {
            self.poll_workers(cx);
            if self.arrivals.is_empty() { timer.as_mut().poll(cx) } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Waits until the server has nothing left to do at this time.
    async fn quiesce(&mut self, scheduler: &Scheduler) {
        for _ in 0..BUSY_ROUNDS_MAX {
            let before = scheduler.progress();
            poll_fn(|cx| {
                self.poll_workers(cx);
                Poll::Ready(())
            })
            .await;
            tokio::task::yield_now().await;
            if scheduler.progress() == before {
                return;
            }
        }
        panic!("the server is busy without end");
    }

    /// Enters what the server has done, and checks it.
    async fn observe(&mut self, handle: &Handle, scheduler: &Scheduler) {
        self.quiesce(scheduler).await;
        let now = self.log.now;
        let mut deliveries: Vec<(usize, Holder, Delivery)> = Vec::new();
        for (index, holder, event) in std::mem::take(&mut self.arrivals) {
            match event {
                SubscriptionEvent::Deliveries(new) => {
                    deliveries.extend(new.into_iter().map(|it| (index, holder, it)));
                }
                SubscriptionEvent::Cancelled(receipt) => {
                    let model = &self.ledgers[self.plan.workers[index].queue].queue;
                    assert!(model.is_cancelled(receipt), "worker {index} was told to stop {receipt:?}");
                    self.log.count("cancellations told");
                    self.to_be_told.take_if(|worker| *worker == index);
                    self.workers[index].cancel(receipt, now, &mut self.rng);
                }
                SubscriptionEvent::Recall => unreachable!("these workers subscribe without a status"),
                SubscriptionEvent::Lost(lost) => {
                    // An extension may be on its way already, so the worker does not always react in time.
                    for (receipt, why) in lost {
                        if self.rng.random_ratio(2, 3) {
                            self.workers[index].lose(receipt, why, now, &mut self.rng);
                        }
                    }
                }
            }
        }
        assert_eq!(self.to_be_told, None, "a worker was not told of a cancellation");
        deliveries.sort_by_key(|(.., delivery)| delivery.message.sequence);
        for schedule in &mut self.schedules {
            let queue = self.plan.queues.iter().position(|queue| queue.name == schedule.plan.queue);
            let own = deliveries.iter().filter(|(index, ..)| Some(self.plan.workers[*index].queue) == queue);
            let delivered: Vec<_> = own.map(|(.., delivery)| &delivery.message).collect();
            let ledger = queue.map_or(self.sink.as_mut(), |queue| Some(&mut self.ledgers[queue]));
            schedule.audit(handle, ledger, &delivered, self.log).await;
        }
        let before = self.footprint();
        for (queue, ledger) in self.ledgers.iter_mut().enumerate() {
            ledger.record_memory(before, &self.plan.broker, now);
            ledger.queue.advance(self.log);
            let own = deliveries.iter().filter(|(index, ..)| self.plan.workers[*index].queue == queue);
            let sequences: BTreeSet<_> = own.clone().map(|(.., it)| it.message.sequence.0).collect();
            let leased = ledger.audit(handle, &sequences, self.log).await;
            let model = &mut ledger.queue;
            let mut delivered = Vec::new();
            for (index, holder, delivery) in own {
                let entry = model.deliver(holder, delivery, self.log);
                if entry.lease.is_some() {
                    self.workers[*index].buffer(delivery.receipt, &entry, now + holder.lease_duration / 3);
                }
                // In the calm, nothing is replaced any more.
                if self.calm.is_none() && entry.replaced.len() >= MANY_REPLACEMENTS {
                    self.log.count("run while replaced for ever");
                }
                delivered.push((delivery.message.sequence.0, entry));
            }
            assert_eq!(ledger.circuit, model.circuit_state(now), "the circuit of {}", model.name);
            model.check_watches(self.log);
            self.orders[queue].check(model, &delivered, self.log);
            let expected = model.entries.iter().filter(|(_, entry)| entry.lease.is_some());
            let expected: Vec<_> = expected.map(|(sequence, _)| sequence).collect();
            assert_eq!(leased, expected.len() as u64, "the leases of {}, of {expected:?}", model.name);
        }
        // Timers can have changed the footprint at any time since the last audit, also that of another queue.
        let after = self.footprint();
        for ledger in &mut self.ledgers {
            ledger.record_memory(after, &self.plan.broker, now);
            ledger.check_expiry(now);
        }
        for (queue, ledger) in self.ledgers.iter().enumerate() {
            let workers = self.workers.iter().filter(|worker| worker.options.queue == queue);
            let consumers: Vec<_> = workers.filter_map(|it| Some(it.connection.as_ref()?.holder)).collect();
            let share = |bytes: fn(Footprint) -> u64| Share {
                limit: self.plan.broker.tracked_bytes_max,
                of_all_queues: bytes(self.footprint()),
                of_queue: bytes(ledger.footprint),
            };
            let memory = Memory { leases: share(|it| it.leased), look_ahead: share(|it| it.look_ahead) };
            ledger.queue.check_consumers(&consumers, memory, self.log);
        }
    }

    /// The limited kinds of memory that the queues with workers had at their last audits.
    fn footprint(&self) -> Footprint {
        let sum =
            |bytes: fn(Footprint) -> u64| self.ledgers.iter().map(|ledger| bytes(ledger.footprint)).sum();
        Footprint {
            leased: sum(|it| it.leased),
            look_ahead: sum(|it| it.look_ahead),
            tombstones: sum(|it| it.tombstones)
                + self.ledgers.iter().map(|ledger| ledger.dead_letter_tombstones).sum::<u64>(),
            pages: sum(|it| it.pages),
            delayed_runs: sum(|it| it.delayed_runs),
            ..Footprint::default()
        }
    }

    /// The jobs that must still end, each with how it behaves in the calm. Poison that would take long to die
    /// is left in an unordered queue, where it must not hold up the others.
    fn unfinished(&self) -> impl Iterator<Item = (Kind, &Entry)> {
        self.ledgers.iter().flat_map(|Ledger { queue, .. }| {
            let jobs = queue.entries.values().filter(|entry| !entry.is_dead);
            let jobs = jobs.map(|entry| (kind_in_calm(entry.job.kind, &queue.settings), entry));
            jobs.filter(|(kind, _)| *kind != Kind::Poison || (1..=3).contains(&queue.settings.max_attempts))
        })
    }

    async fn begin_calm(&mut self, handle: &Handle) {
        let now = self.log.now;
        self.log.note("calms", format_args!(""));
        let times = self
            .unfinished()
            .map(|(kind, _)| if kind == Kind::Healthy { HEALTHY_JOB_MS } else { BAD_JOB_MS });
        let throttles = self
            .ledgers
            .iter()
            .map(|Ledger { queue, .. }| queue.entries.len() as u64 * throttle_ms(&queue.settings));
        let allowance = BAD_JOB_MS + times.chain(throttles).sum::<u64>();
        self.calm = Some(Calm { all_ready: now, allowance });
        (self.publish_at, self.fault_at) = (u64::MAX, u64::MAX);
        (self.ask_at, self.replace_at) = (u64::MAX, u64::MAX);
        self.outages.fill(0);
        self.workers.iter_mut().for_each(|worker| worker.end_hangs(now));
        for schedule in self.schedules.iter_mut().filter(|schedule| !schedule.is_paused()) {
            schedule.toggle(handle, self.log).await;
        }
        for queue in 0..self.ledgers.len() {
            if self.plan.has_holds {
                // The model sees these calls as one, so nothing may be delivered between them.
                self.set_paused(handle, queue, true).await;
                self.ledgers[queue].queue.release_holds(handle, self.log).await;
            }
            self.set_paused(handle, queue, false).await;
        }
    }

    /// Whether the calm has finished all jobs. Panics if that takes too long.
    fn is_finished(&mut self) -> bool {
        let Some(Calm { all_ready, allowance }) = self.calm else { return false };
        let Some(last_ready) = self.unfinished().map(|(_, entry)| entry.ready.1).max() else { return true };
        let is_in_time = self.log.now <= all_ready + allowance;
        assert!(is_in_time, "jobs are stuck: {:?}", self.unfinished().collect::<Vec<_>>());
        // Only a long backoff earns more time, because jobs that fail again and again must not.
        if last_ready > self.log.now + BAD_JOB_MS / 10 {
            self.calm = Some(Calm { all_ready: all_ready.max(last_ready), allowance });
        }
        false
    }

    fn start_tasks(&mut self) {
        let now = self.log.now;
        let is_calm = self.calm.is_some();
        let has_long_jobs = !is_calm && self.plan.fault_gap.is_some();
        for worker in &mut self.workers {
            let settings = &self.ledgers[worker.options.queue].queue.settings;
            let rng = &mut self.rng;
            let has_outage = now < self.outages[worker.options.queue];
            worker.start_tasks(|kind| {
                let kind = if has_outage { Kind::Poison } else { kind };
                let longest = if has_long_jobs && rng.random_ratio(1, 6) { 8000 } else { WORK_MS };
                run_job(if is_calm { kind_in_calm(kind, settings) } else { kind }, now, longest, rng)
            });
        }
    }

    async fn act(&mut self, handle: &Handle, index: usize, action: Action) {
        let now = self.log.now;
        let worker = &mut self.workers[index];
        match action {
            Action::Connect => self.connect(handle, index).await,
            Action::Extend => {
                let duration = worker.lease_duration(&self.ledgers[worker.options.queue].queue.settings);
                worker.extend_at = now + duration / 3;
                let receipts = worker.receipts();
                let extension = Settlement::Extend(worker.options.lease.map(Millis));
                self.settle(handle, index, &receipts, extension).await;
            }
            Action::Finish(task, outcome) => {
                let receipt = worker.tasks.remove(task).receipt;
                self.finish(handle, index, receipt, outcome).await;
            }
            Action::Thaw => {
                (worker.frozen_until, worker.time_out_at) = (None, None);
                // Either a new stream or an extension reaches the server first.
                worker.connect_at = pick(&mut self.rng, &[0, now]);
            }
            Action::TimeOut => self.disconnect(index, Disconnect::Silent),
        }
    }

    async fn finish(&mut self, handle: &Handle, index: usize, receipt: Receipt, outcome: Outcome) {
        let queue = self.plan.workers[index].queue;
        let settlement = match outcome {
            Outcome::Ack => {
                let may_publish = self.calm.is_none() && self.plan.fault_gap.is_some();
                let id =
                    self.ledgers[queue].queue.entries.get(&receipt.sequence.0).and_then(|entry| entry.id);
                let ack = Ack { queue, receipt, result: self.draw_result() };
                let is_done = match id {
                    Some(id) if may_publish && self.rng.random_ratio(1, 4) => {
                        self.publish_again(handle, id, &ack).await
                    }
                    _ => {
                        may_publish && self.rng.random_ratio(1, 10) && self.publish(handle, Some(&ack)).await
                    }
                };
                if is_done {
                    return;
                }
                ack.settlement()
            }
            Outcome::Nack(retry) => Settlement::Nack { retry, reason: "".into() },
            Outcome::Crash => {
                let stream = self.workers[index].connection.as_ref().map(|connection| &connection.holder);
                self.ledgers[queue].queue.record_kill(receipt, stream);
                return self.crash(index, Disconnect::Closed);
            }
        };
        self.settle(handle, index, &[receipt], settlement).await;
    }

    async fn settle(&mut self, handle: &Handle, index: usize, receipts: &[Receipt], settlement: Settlement) {
        let ledger = &mut self.ledgers[self.plan.workers[index].queue];
        let call = handle.settle(
            ledger.queue.name.clone(),
            receipts.iter().copied().map(Ok).collect(),
            settlement.clone(),
        );
        let failures = call.await.unwrap();
        let model = &mut ledger.queue;
        for (receipt, answer) in answers(receipts, &failures) {
            let name = &model.name;
            let sequence = receipt.sequence;
            self.log.note(
                "calls",
                format_args!("{name} {sequence}: {settlement:?} by worker {index}: {answer:?}"),
            );
            model.settle(receipt, &settlement, answer, self.log);
            if let Err(why) = answer {
                self.workers[index].lose(receipt, why, self.log.now, &mut self.rng);
            }
        }
    }

    /// Describes a worker's next stream or call, for the model and for the server.
    fn consumer(&mut self, index: usize) -> (Holder, ConsumerOptions) {
        let id = self.new_id();
        let worker = &self.workers[index];
        let holder = worker.holder(id, &self.ledgers[worker.options.queue].queue.settings, self.log.now);
        let session = holder.session.map(|session| SessionId([0, session]));
        let options = ConsumerOptions {
            status: None,
            credit: Credit { messages: worker.options.credit, bytes: 1 << 20 },
            prefetch_max: 0,
            lease_duration: worker.options.lease.map(Millis),
            consumer: Arc::new(Consumer { session, ..Consumer::default() }),
            concurrency: worker.declared_concurrency(),
            receipts: Vec::new(),
        };
        (holder, options)
    }

    /// Opens a stream or starts a Receive call. A session's previous stream may still be open.
    async fn connect(&mut self, handle: &Handle, index: usize) {
        let (holder, options) = self.consumer(index);
        let worker = &mut self.workers[index];
        let model = &mut self.ledgers[worker.options.queue].queue;
        let name = model.name.clone();
        self.log.note("connections", format_args!("{name}, worker {index}: {holder:?}"));
        let source = if holder.is_stream {
            let receipts = worker.receipts();
            let options = ConsumerOptions { receipts: receipts.iter().copied().map(Ok).collect(), ..options };
            let (stream, failures) = handle.subscribe_or_resume(name, options).await.unwrap();
            if holder.session.is_some() {
                model.resume(&holder, answers(&receipts, &failures), self.log);
            }
            for (failed, why) in failures {
                worker.lose(receipts[failed], why, self.log.now, &mut self.rng);
            }
            Source::Stream(stream)
        } else {
            let handle = handle.clone();
            let timeout = sleep(self.rng.random_range(1..10_000));
            Source::Receive(async move { handle.receive(name, options, timeout).await }.boxed_local())
        };
        worker.connection = Some(Connection { holder, source });
    }

    /// Ends a worker's stream or Receive call, if it has one.
    fn disconnect(&mut self, index: usize, how: Disconnect) {
        let worker = &mut self.workers[index];
        worker.on_break(how, self.log.now, &mut self.rng);
        let Some(Connection { holder, source: Source::Stream(mut stream) }) = worker.connection.take() else {
            return;
        };
        stream.disconnect(how);
        let (what, wait) = match how {
            Disconnect::Closed => ("streams closed", self.plan.broker.session_reconnect_ms),
            Disconnect::Silent => ("streams fell silent", u64::MAX),
            Disconnect::Server => ("streams drained", self.plan.broker.session_grace_ms),
        };
        self.log.note(what, format_args!("worker {index}, stream {}", holder.id));
        self.ledgers[worker.options.queue].queue.disconnect(&holder, how, wait, self.log);
    }

    /// Replaces a worker's process by a new one, with a new session.
    fn crash(&mut self, index: usize, how: Disconnect) {
        self.log.note("workers replaced", format_args!("worker {index}"));
        self.disconnect(index, how);
        let connect_at = self.log.now + self.rng.random_range(100..2000);
        self.workers[index] = Worker::new(self.plan.workers[index], self.new_id(), connect_at);
    }

    /// Ends a session cleanly, whatever its handlers are doing.
    async fn leave(&mut self, handle: &Handle, index: usize) {
        self.log.note("left", format_args!("worker {index}"));
        let (holder, options) = self.consumer(index);
        let model = &mut self.ledgers[self.plan.workers[index].queue].queue;
        let leaving = Heartbeat {
            session: options.consumer.session.unwrap(),
            number: 1,
            status: WorkerStatus { state: WorkerState::Leaving, ..WorkerStatus::default() },
            last_response: ResponseNumber::default(),
            settlements: Vec::new(),
            progress: Vec::new(),
        };
        handle.heartbeat(model.name.clone(), leaving).await.unwrap();
        // Leaving has the effect of a new stream that lists no receipts.
        model.resume(&holder, Vec::new(), self.log);
        self.workers[index].connection = None;
        self.crash(index, Disconnect::Closed);
    }

    /// Half of the restarts are graceful.
    async fn shut_down(&mut self, handle: &Handle, scheduler: &Scheduler) {
        if self.rng.random() {
            handle.drain().await;
            (0..self.workers.len()).for_each(|index| self.disconnect(index, Disconnect::Server));
            self.observe(handle, scheduler).await;
        }
    }

    async fn inject_fault(&mut self, handle: &Handle) {
        if self.plan.has_holds && self.rng.random() {
            let model = &mut self.ledgers[pick(&mut self.rng, &[0, 0, 1])].queue;
            return model.change_hold(handle, &mut self.rng, self.log).await;
        }
        // Queues have pages only now and then, so the operator looks out for that.
        match self
            .ledgers
            .iter()
            .position(|ledger| ledger.queue.has_pages)
            .map(|it| (it, self.rng.random_range(0..6)))
        {
            Some((queue, 0)) => return self.ledgers[queue].purge(handle, self.log).await,
            Some((queue, 1 | 2)) => return self.change_one_message(handle, queue).await,
            _ => {}
        }
        let now = self.log.now;
        let index = self.rng.random_range(0..self.workers.len());
        let worker = &mut self.workers[index];
        let queue = worker.options.queue;
        let settings = &self.ledgers[queue].queue.settings;
        let lease_duration = worker.lease_duration(settings);
        // A worker that thaws just after its leases have expired finds their places taken.
        let limits_leases = settings.max_in_flight_per_key.is_some() || settings.max_in_flight.is_some();
        let holds_places = limits_leases && !worker.tasks.is_empty();
        if holds_places && lease_duration < 10_000 && self.rng.random_bool(0.5) {
            let until = now + lease_duration;
            worker.frozen_until = Some(until);
            return self.log.note("freezes", format_args!("worker {index} until {until}"));
        }
        let is_running_session = worker.options.style == Style::Session && worker.frozen_until.is_none();
        match self.rng.random_range(0..30) {
            0..2 => self.crash(index, Disconnect::Closed),
            // The machine is lost.
            2 => self.crash(index, Disconnect::Silent),
            3..8 => {
                let until = now + self.rng.random_range(100..12_000);
                worker.frozen_until = Some(until);
                worker.time_out_at = self.rng.random_bool(0.5).then(|| self.rng.random_range(now..until));
                self.log.note("freezes", format_args!("worker {index} until {until}"));
            }
            8..12 => {
                let longest = pick(&mut self.rng, &[300, 6000]);
                worker.connect_at = now + self.rng.random_range(0..longest);
                self.disconnect(index, Disconnect::Closed);
            }
            // The worker gives up a connection that the server still takes to be alive.
            12 if is_running_session => self.connect(handle, index).await,
            13 | 14 if is_running_session => self.leave(handle, index).await,
            15 if self.rng.random() => self.ledgers[queue].purge(handle, self.log).await,
            16 => self.set_paused(handle, queue, true).await,
            20 | 21 => self.change_one_message(handle, queue).await,
            17 | 18 if self.plan.queues[queue].settings.max_in_flight.is_some() => {
                self.update_max_in_flight(handle, queue).await;
            }
            22 | 23 => self.update_flow_control(handle, queue).await,
            24 | 25 => {
                self.outages[queue] = now + self.rng.random_range(1000..8000);
                self.log.note("outages", format_args!("queue {queue} until {}", self.outages[queue]));
            }
            26 if !self.schedules.is_empty() => {
                let schedule = self.rng.random_range(0..self.schedules.len());
                self.schedules[schedule].toggle(handle, self.log).await;
            }
            27..30 if self.plan.sink.is_some() => self.change_sink(handle).await,
            _ if self.ledgers[queue].queue.settings.paused => self.set_paused(handle, queue, false).await,
            _ => self.ledgers[queue].redrive(handle, self.log).await,
        }
    }

    /// Deletes or promotes a waiting message.
    async fn change_one_message(&mut self, handle: &Handle, queue: usize) {
        let ledger = &mut self.ledgers[queue];
        match ledger.selectable() {
            none if none.is_empty() => {}
            some if self.rng.random() => ledger.delete(handle, pick(&mut self.rng, &some), self.log).await,
            some => ledger.promote(handle, pick(&mut self.rng, &some), self.log).await,
        }
    }

    async fn set_paused(&mut self, handle: &Handle, queue: usize, paused: bool) {
        let model = &mut self.ledgers[queue].queue;
        model.update(QueueSettings { paused, ..model.settings.clone() }, self.log.now);
        self.log.note("updates", format_args!("{}, paused: {paused}", model.name));
        let patch = Patch::new(vec![SettingsField::Paused], model.settings.clone());
        handle.update(model.name.clone(), patch).await.unwrap();
    }

    /// Raises, lowers or removes the queue's `max_in_flight`.
    async fn update_max_in_flight(&mut self, handle: &Handle, queue: usize) {
        let model = &mut self.ledgers[queue].queue;
        let max_in_flight = self.rng.random_range(0..=3_u32).try_into().ok();
        let settings = QueueSettings { max_in_flight, ..model.settings.clone() };
        self.log.note("updates", format_args!("{}, max_in_flight: {max_in_flight:?}", model.name));
        let patch = Patch::new(vec![SettingsField::MaxInFlight], settings.clone());
        handle.update(model.name.clone(), patch).await.unwrap();
        model.update(settings, self.log.now);
    }

    /// Draws the rate limit, the limit per key or the circuit breaker anew.
    async fn update_flow_control(&mut self, handle: &Handle, queue: usize) {
        let fields =
            [SettingsField::RateLimit, SettingsField::MaxInFlightPerKey, SettingsField::CircuitBreaker];
        let model = &mut self.ledgers[queue].queue;
        let field = pick(&mut self.rng, &fields);
        let mut settings = model.settings.clone();
        draw_setting(&mut self.rng, model.name.as_str(), field, &mut settings);
        let QueueSettings { rate_limit, max_in_flight_per_key, circuit_breaker, .. } = settings;
        self.log.note(
            "flow control updates",
            format_args!("{}: {rate_limit:?}, {max_in_flight_per_key:?}, {circuit_breaker:?}", model.name),
        );
        handle.update(model.name.clone(), Patch::new(vec![field], settings.clone())).await.unwrap();
        model.update(settings, self.log.now);
    }

    /// Draws the `outcome_retention` anew, and the `deduplication_window` if the queue has one.
    async fn update_retention(&mut self, handle: &Handle, queue: usize) {
        let model = &mut self.ledgers[queue].queue;
        let mut settings = model.settings.clone();
        settings.outcome_retention = draw_retention(&mut self.rng);
        if settings.deduplication_window > Millis(0) {
            settings.deduplication_window = Millis(pick(&mut self.rng, &[1000, 60_000]));
        }
        let periods = (settings.outcome_retention, settings.deduplication_window);
        self.log.note("retention updates", format_args!("{}: {periods:?}", model.name));
        let fields = vec![SettingsField::OutcomeRetention, SettingsField::DeduplicationWindow];
        handle.update(model.name.clone(), Patch::new(fields, settings.clone())).await.unwrap();
        model.update(settings, self.log.now);
    }

    /// Purges or deletes [`Plan::sink`], or creates it again.
    async fn change_sink(&mut self, handle: &Handle) {
        let Some(ledger) = &mut self.sink else {
            self.log.note("sinks created", format_args!(""));
            return self.create_sink(handle).await;
        };
        if self.rng.random() {
            return ledger.purge(handle, self.log).await;
        }
        self.log.note("sinks deleted", format_args!(""));
        assert_eq!(handle.delete(ledger.queue.name.clone()).await, Ok(ledger.queue.entries.len() as u64));
        self.sink = None;
    }

    /// An id, preferably that of a waiting or running message of `queue`.
    fn draw_id(&mut self, queue: usize) -> IdHash {
        let entries = self.ledgers[queue].queue.entries.values();
        let wants_running: bool = self.rng.random();
        let ids: Vec<_> =
            entries.filter(|it| !wants_running || it.lease.is_some()).filter_map(|it| it.id).collect();
        if !ids.is_empty() && self.rng.random_ratio(2, 3) {
            return pick(&mut self.rng, &ids);
        }
        self.rng.random_range(0..self.plan.ids).into()
    }

    /// A result that no other ack has, one that was too large, or none.
    fn draw_result(&mut self) -> Option<AckResult> {
        if self.plan.ids == 0 {
            return None;
        }
        match self.rng.random_range(0..6) {
            0 => None,
            1 => Some(AckResult::Dropped),
            _ => Some(AckResult::Kept(self.new_id().to_string().into())),
        }
    }

    /// Makes one of the calls that are about ids.
    async fn ask(&mut self, handle: &Handle) {
        let index = self.rng.random_range(0..self.workers.len());
        let queue = self.plan.workers[index].queue;
        let id = self.draw_id(queue);
        let progress = self.new_id();
        let model = &mut self.ledgers[queue].queue;
        match self.rng.random_range(0..12) {
            0 => model.list_outcomes(handle, pick(&mut self.rng, &[2, 7, 100]), self.log).await,
            1 | 2 => {
                let Some(running) = model.cancel(handle, id, self.log).await else { return };
                let holder =
                    model.entries[&running].lease.map(|lease| lease.holder).filter(|it| it.is_stream);
                let is_holder =
                    |worker: &Worker| worker.connection.as_ref().is_some_and(|it| Some(it.holder) == holder);
                self.to_be_told = self.workers.iter().position(is_holder);
            }
            3 if self.rng.random_ratio(1, 3) => self.update_retention(handle, queue).await,
            _ => {
                let receipts: Vec<_> = self.workers[index].tasks.iter().map(|task| task.receipt).collect();
                if !receipts.is_empty() && self.rng.random() {
                    model.report_progress(handle, &receipts, progress).await;
                }
                let wait_for = pick(&mut self.rng, &[None, Some(WaitFor::Outcome), Some(WaitFor::AnyChange)]);
                model.get(handle, id, wait_for, self.log).await;
            }
        }
    }

    /// A new job for one queue or for the topic, with the options that its queues support. Without
    /// `id`, it may get a random one.
    fn draw_job(&mut self, queue: Option<usize>, id: Option<IdHash>) -> (Job, Content) {
        let mut job = Job::new(self.new_id(), self.plan.draw_kind(&mut self.rng));
        if self.plan.has_holds {
            job.label = pick(&mut self.rng, &LABELS);
        }
        self.log.count(if job.kind == Kind::Healthy { "healthy jobs" } else { "other jobs" });
        if self.plan.fault_gap.is_none() {
            return (job, job.content(&Envelope::default(), 0));
        }
        let id =
            id.or_else(|| (self.plan.ids > 0 && self.rng.random()).then(|| self.draw_id(queue.unwrap_or(0))));
        let settings = queue.map(|queue| &self.ledgers[queue].queue.settings);
        let rng = &mut self.rng;
        let has_ordering = |ordering| settings.is_none_or(|settings| settings.ordering == ordering);
        let has_window = settings.is_none_or(|settings| settings.deduplication_window > Millis(0));
        let is_unordered = has_ordering(Ordering::Unordered);
        let mut envelope = Envelope::default();
        if has_ordering(Ordering::ByKey) && rng.random_ratio(5, 6) {
            envelope.key = Some(OrderingKey([0, rng.random_range(0..3)]));
        }
        // A key's backlog is delivered oldest first, so poison that never dies would starve its key.
        let may_live_for_ever = self.plan.queues.iter().any(|queue| queue.settings.max_attempts == 0);
        if is_unordered && !(job.kind == Kind::Poison && may_live_for_ever) {
            envelope.fairness_key = draw_fairness_key(rng);
        }
        // Poison with a higher priority would be allowed to starve the other jobs.
        if is_unordered && job.kind != Kind::Poison && rng.random_ratio(1, 4) {
            envelope.priority = Priority::new(rng.random_range(1..3)).unwrap();
        }
        if is_unordered && rng.random_ratio(1, 6) {
            envelope.delay = Millis(rng.random_range(1..=DELAY_MAX_MS));
        }
        if rng.random_ratio(1, 8) {
            envelope.time_to_live = Some(Millis(rng.random_range(DELAY_MAX_MS + 1..10_000)));
        }
        if has_window && rng.random_ratio(1, 4) {
            envelope.deduplication = Some(u128::from(rng.random_range(0..4_u64)).into());
        }
        envelope.id = id.map(|hash| {
            let claim = pick(rng, &[IdClaim::Keep, IdClaim::Keep, IdClaim::ReplaceOwn, IdClaim::ReplaceAny]);
            MessageId { hash, publisher: PublisherId::default(), claim }
        });
        if queue.is_none() {
            for settings in self.ledgers.iter().map(|ledger| &ledger.queue.settings) {
                if settings.ordering == Ordering::Unordered {
                    envelope.key = None;
                } else {
                    let Envelope { deduplication, time_to_live, key, id, .. } = envelope;
                    envelope = Envelope { deduplication, time_to_live, key, id, ..Envelope::default() };
                }
                if settings.deduplication_window == Millis(0) {
                    envelope.deduplication = None;
                }
            }
        }
        (job, job.content(&envelope, rng.random_range(0..200)))
    }

    /// Publishes a few jobs to a queue or to the topic. With `ack`, it is a transaction.
    /// Returns whether the call took effect.
    async fn publish(&mut self, handle: &Handle, ack: Option<&Ack>) -> bool {
        let queue = Some(self.rng.random_range(0..=self.ledgers.len())).filter(|&it| it < self.ledgers.len());
        // Only a backlog shows the order of deliveries.
        let is_bulk = self.plan.fault_gap.is_some() && self.rng.random_ratio(1, 30);
        let count = if is_bulk { 14 } else { self.rng.random_range(1..=3) };
        let jobs: Vec<_> = (0..count).map(|_| self.draw_job(queue, None)).collect();
        self.submit(handle, queue, &jobs, ack).await
    }

    /// Acks a message and publishes its `id` again, in one transaction. Returns whether that took effect.
    async fn publish_again(&mut self, handle: &Handle, id: IdHash, ack: &Ack) -> bool {
        let queue = Some(ack.queue);
        let mut jobs = vec![self.draw_job(queue, Some(id))];
        if self.rng.random() {
            jobs.push(self.draw_job(queue, None));
        }
        let is_done = self.submit(handle, queue, &jobs, Some(ack)).await;
        if is_done {
            self.log.count("acked and published again");
        }
        is_done
    }

    /// Publishes [`Plan::flood`] to the first queue.
    async fn flood(&mut self, handle: &Handle) {
        let Some(envelope) = self.plan.flood else { return };
        let jobs = (0..FLOOD_JOBS).map(|_| Job::new(self.new_id(), Kind::Healthy));
        let jobs: Vec<_> = jobs.map(|job| (job, job.content(&envelope, 0))).collect();
        assert!(self.submit(handle, Some(0), &jobs, None).await, "the queue accepts the flood");
    }

    /// Replaces the hot job. With a [`Plan::flood`], it shares that lane, and another job keeps the backlog standing.
    async fn replace_hot_job(&mut self, handle: &Handle) {
        let flood = self.plan.flood;
        let hot = Envelope { id: Some(first_id(IdClaim::ReplaceOwn)), ..flood.unwrap_or_default() };
        let mut jobs = Vec::new();
        for envelope in flood.into_iter().chain([hot]) {
            let job = Job::new(self.new_id(), Kind::Healthy);
            jobs.push((job, job.content(&envelope, 0)));
        }
        self.submit(handle, Some(0), &jobs, None).await;
    }

    /// Publishes `jobs` to a queue or, with `None`, to the topic.
    async fn submit(
        &mut self,
        handle: &Handle,
        queue: Option<usize>,
        jobs: &[(Job, Content)],
        ack: Option<&Ack>,
    ) -> bool {
        let name = |queue: usize| self.plan.queues[queue].name.clone();
        let part = Part {
            target: queue.map_or(Target::Topic(topic(), RoutingKey::default()), |it| Target::Queue(name(it))),
            messages: jobs.iter().map(|(_, content)| content.clone()).collect(),
            attributes: vec![PackedAttributes::default(); jobs.len()],
        };
        let acks = ack.iter().map(|ack| (name(ack.queue), vec![Ok(ack.receipt)])).collect();
        let results = ack.map_or_default(Ack::results);
        let result = handle.submit(Submission { id: None, acks, results, parts: [part].into() }).await;
        let result = result.map(|mut parts| parts.pop().expect("there is a result for the part"));
        match (&result, ack) {
            (Ok(_), Some(ack @ &Ack { queue, receipt, .. })) => {
                let model = &mut self.ledgers[queue].queue;
                self.log.note("transactions", format_args!("{} {}", model.name, receipt.sequence));
                assert_eq!(model.check_receipt(receipt), Ok(()), "a transaction took a stale receipt");
                model.settle(receipt, &ack.settlement(), Ok(()), self.log);
            }
            (Err(BrokerError::Stale { why, .. }), Some(&Ack { queue, receipt, .. })) => {
                assert_eq!(
                    self.ledgers[queue].queue.check_receipt(receipt),
                    Err(*why),
                    "a transaction failed"
                );
                return false;
            }
            _ => {}
        }
        match (result, queue) {
            (Ok(PartResult::Queue(published)), Some(queue)) => {
                for ((job, content), (sequence, _)) in jobs.iter().zip(published.sequences(jobs.len())) {
                    self.ledgers[queue].publish(*job, content, sequence.0, self.log.now, self.log);
                }
            }
            (Ok(PartResult::Topic(results)), None) => {
                self.log.count("topic publishes");
                for ((job, content), result) in jobs.iter().zip(results) {
                    for ledger in &mut self.ledgers {
                        let routed = result.routed.iter().find(|routed| routed.queue == ledger.queue.name);
                        ledger.publish(
                            *job,
                            content,
                            routed.expect("every queue is bound").sequence.0,
                            self.log.now,
                            self.log,
                        );
                    }
                }
            }
            (Err(BrokerError::Full(name, _)), _) => {
                self.log.note("refused", format_args!("{name}"));
                let ledger = self.ledgers.iter().find(|ledger| ledger.queue.name == name).unwrap();
                let amount = Amount::of(jobs.iter().map(|(_, content)| content.size().into()));
                assert!(ledger.refuses(amount), "{name} refused {amount:?} without reason");
                return false;
            }
            (Err(BrokerError::TooManyDelayed { queue, share }), _) => {
                self.log.note("refused for memory", format_args!("{queue}: {share}"));
                let held = self.footprint().pages + self.footprint().delayed_runs;
                assert!(
                    held > self.plan.broker.state_bytes / 32,
                    "{queue} refused with {held} bytes of pages"
                );
                return false;
            }
            (Err(BrokerError::TooManyDeleted { queue, share, .. }), _) => {
                self.log.note("refused for memory", format_args!("{queue}: {share}"));
                let is_short = self.ledgers[0].queue.is_short_of_memory && self.footprint().tombstones > 0;
                assert!(is_short, "{queue} refused a replacement with {:?}", self.footprint());
                return false;
            }
            (result, _) => panic!("the publish of {jobs:?} returned {result:?}"),
        }
        true
    }
}
