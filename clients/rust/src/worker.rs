//! The task of a worker: starts a handler for each message of its queues, and stops in stages.
//!
//! Invariants:
//! - Each queue has its own slots. All use one session ID, which tells the server that they are one worker.
//! - A handler owns its slot until it has ended. A cancelled one has ended when its `Delivery` is dropped.
//! - Every way to stop is the same: drain, wait for the grace period, cancel the rest, and leave.
//! - No handler's failure can end the worker; the `handler` module settles each message.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::task::{self, JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::handler::Next;
use crate::pacing::paced;
use crate::receipts::RECEIPTS_MAX;
use crate::retry::random_id;
use crate::session::{Options, Owner, Session, State, Taken};
use crate::settlement::{AckHandle, Disposition};
use crate::warnings::{self, keep_subscriber};
use crate::{CallError, Client, Delivery, Error, Nack, proto};

/// How long cancelled handlers get to end before their messages are requeued anyway.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the server is told about a rise in the busy slots, at most.
const SLOTS_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The most messages that the server may prefetch, unless `max_in_flight` is set.
const PREFETCH_MAX: u32 = 1000;

pub(crate) struct Settings {
    /// Without a queue and a session.
    pub(crate) request: proto::SubscribeRequest,
    /// Overrides `request.concurrency`.
    pub(crate) concurrency_by_queue: BTreeMap<String, u32>,
    pub(crate) grace: Duration,
    /// How many handlers to start before stopping; `None` for no limit.
    pub(crate) messages_max: Option<u64>,
}

impl Settings {
    fn request_for(&self, queue: String) -> proto::SubscribeRequest {
        let mut concurrency =
            self.concurrency_by_queue.get(&queue).copied().unwrap_or(self.request.concurrency);
        if let Some(messages_max) = self.messages_max.and_then(|max| u32::try_from(max).ok()) {
            concurrency = concurrency.min(messages_max);
        }
        let mut request = proto::SubscribeRequest { queue, concurrency, ..self.request.clone() };
        if request.max_in_flight == 0 {
            request.max_in_flight = concurrency.min(u32::try_from(RECEIPTS_MAX).unwrap_or(u32::MAX));
            request.max_prefetch = PREFETCH_MAX;
        }
        request
    }
}

pub(crate) struct Worker {
    queues: Vec<Queue>,
    grace: Duration,
    /// How many more handlers to start; `None` for no limit.
    starts_left: Option<u64>,
    tasks: JoinSet<()>,
    running: HashMap<task::Id, Job>,
    /// Notified by the sessions.
    changed: Arc<Notify>,
    check_slots_at: Option<Instant>,
    stop: CancellationToken,
    /// Cancelled when the grace period is over.
    grace_over: CancellationToken,
    leave: CancellationToken,
}

struct Queue {
    session: Arc<Session>,
    task: JoinHandle<()>,
    handler: Next,
    free_slots: u32,
    /// Since when cancelled handlers have held all slots.
    stuck_since: Option<Instant>,
    /// Set once they have done so for the grace period.
    stuck: Option<Error>,
}

struct Job {
    queue_index: usize,
    handle: Arc<AckHandle>,
    /// Whether the session counts it in `busy_slots`.
    is_reported_busy: bool,
}

impl Worker {
    /// Opens a session for each queue. A final error of any of them cancels `stop`.
    pub(crate) fn new(
        client: &Client,
        handlers: impl Iterator<Item = (String, Next)>,
        mut settings: Settings,
        stop: CancellationToken,
    ) -> Self {
        let changed = Arc::new(Notify::new());
        let leave = CancellationToken::new();
        settings.request.session = random_id();
        let mut client = client.clone();
        client.rpc.tracing.find_meter_provider();
        let open = |(queue, handler)| {
            let request = settings.request_for(queue);
            let free_slots = request.concurrency;
            let options = Options { request, auto_extend: true };
            let owner = Owner {
                changed: Arc::clone(&changed),
                failed: stop.clone(),
                leave: leave.clone(),
                settlement_deadline: None,
                settles_each: true,
            };
            let (session, task) = Session::spawn(&client, options, owner);
            Queue { session, task, handler, free_slots, stuck_since: None, stuck: None }
        };
        Self {
            queues: handlers.map(open).collect(),
            grace: settings.grace,
            starts_left: settings.messages_max,
            tasks: JoinSet::new(),
            running: HashMap::new(),
            changed,
            check_slots_at: None,
            stop,
            grace_over: CancellationToken::new(),
            leave,
        }
    }

    /// Works until it is stopped. `interrupt` ends the grace period early.
    pub(crate) async fn run(mut self, interrupt: CancellationToken) -> Result<(), Error> {
        let _leave_on_drop = self.leave.clone().drop_guard();
        let stop = self.stop.clone();
        let is_finished = |worker: &Self| worker.starts_left == Some(0) && worker.running.is_empty();
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = self.work_until(|worker| worker.stuck().is_some() || is_finished(worker)) => {}
        }

        self.drain();
        let _ = interrupt.run_until_cancelled(timeout(self.grace, self.work_until(Self::is_idle))).await;

        self.grace_over.cancel();
        for job in self.running.values() {
            job.handle.lost.cancel();
        }
        if timeout(CLEANUP_TIMEOUT, self.work_until(|worker| worker.running.is_empty())).await.is_err() {
            let running = describe(self.running.values());
            warnings::warn(&format!("the worker has stopped, but the handlers of {running} still run"));
        }

        self.leave.cancel();
        join_all(self.queues.iter_mut().map(|queue| &mut queue.task)).await;
        let failure = self.queues.iter().find_map(|queue| queue.session.read(|state| state.error().cloned()));
        self.stuck().cloned().or(failure).map_or(Ok(()), Err)
    }

    fn stuck(&self) -> Option<&Error> {
        self.queues.iter().find_map(|queue| queue.stuck.as_ref())
    }

    fn drain(&self) {
        for queue in &self.queues {
            queue.session.update(State::drain);
        }
    }

    /// Whether leaving would lose no result. Stuck handlers have had their grace period.
    fn is_idle(&self) -> bool {
        self.running.values().all(|job| self.queues[job.queue_index].stuck.is_some())
            && !self.queues.iter().any(|it| it.session.read(State::has_pending_results))
    }

    /// Starts handlers and frees their slots until `is_done`. Cancel safe.
    async fn work_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        loop {
            for queue_index in 0..self.queues.len() {
                while self.start_next(queue_index) {}
            }
            if is_done(self) {
                return;
            }
            let now = Instant::now();
            match self.check_slots_at {
                Some(at) if at <= now => {
                    self.check_slots(now);
                    continue;
                }
                None if !self.running.is_empty() => self.check_slots_at = Some(now + SLOTS_CHECK_INTERVAL),
                Some(_) | None => {}
            }
            tokio::select! {
                biased;
                Some(ended) = self.tasks.join_next_with_id() => {
                    let others = std::iter::from_fn(|| self.tasks.try_join_next_with_id());
                    for ended in std::iter::once(ended).chain(others) {
                        let id = ended.map_or_else(|error| error.id(), |(id, ())| id);
                        if let Some(job) = self.running.remove(&id) {
                            self.queues[job.queue_index].free_slot(&job);
                        }
                    }
                }
                () = self.changed.notified() => {}
                () = sleep_until(self.check_slots_at.unwrap_or(now)), if self.check_slots_at.is_some() => {}
            }
        }
    }

    /// Starts a queue's oldest message, if it may start and a slot is free. Returns whether it did.
    fn start_next(&mut self, queue_index: usize) -> bool {
        let queue = &mut self.queues[queue_index];
        if queue.free_slots == 0 {
            return false;
        }
        let Some(taken) = queue.session.take() else { return false };
        queue.free_slots -= 1;
        self.starts_left = self.starts_left.map(|left| left.saturating_sub(1));
        if self.starts_left == Some(0) {
            self.drain();
        }
        let handle = Arc::clone(taken.delivery.handle());
        let handler = &self.queues[queue_index].handler;
        let task = if taken.ack.is_some() || taken.needs_start {
            self.tasks.spawn(keep_subscriber(paced(run_once_permitted(
                handler.clone(),
                taken,
                self.grace_over.clone(),
            ))))
        } else {
            self.tasks.spawn(keep_subscriber(paced(run_handler(handler, taken.delivery, &self.grace_over))))
        };
        self.running.insert(task.id(), Job { queue_index, handle, is_reported_busy: false });
        true
    }

    /// Tells each session how many of its handlers have no lease, and notices if a queue is stuck.
    fn check_slots(&mut self, now: Instant) {
        self.check_slots_at = None;
        for (index, queue) in self.queues.iter_mut().enumerate() {
            queue.session.update(|state| {
                let mut busy_slots = 0;
                for job in self.running.values_mut().filter(|job| job.queue_index == index) {
                    job.is_reported_busy = !state.holds(&job.handle.receipt);
                    busy_slots += u32::from(job.is_reported_busy);
                }
                state.set_busy_slots(busy_slots);
            });
            let jobs = self.running.values().filter(|job| job.queue_index == index);
            // Even without a grace period, a handler gets time to clean up.
            if queue.free_slots == 0
                && jobs.clone().all(Job::is_abandoned)
                && now >= *queue.stuck_since.get_or_insert(now) + self.grace.max(CLEANUP_TIMEOUT)
                && !self.stop.is_cancelled()
            {
                queue.stuck = Some(Error::Aborted(CallError::local(format!(
                    "all slots of a queue are held by cancelled handlers that do not end: {}; make them \
                     watch `Delivery::lost`, and restart the process",
                    describe(jobs)
                ))));
            }
        }
    }
}

impl Queue {
    fn free_slot(&mut self, job: &Job) {
        job.handle.release();
        self.free_slots += 1;
        self.stuck_since = None;
        // The server sends nothing for this slot until it knows.
        if job.is_reported_busy {
            self.session.update(State::free_busy_slot);
        }
    }
}

impl Job {
    /// Whether the handler was cancelled, and its result no longer counts.
    fn is_abandoned(&self) -> bool {
        // A handler that ignores a cancel request still has its lease, and may finish its work.
        let may_finish = self.handle.is_cancel_requested() && !self.is_reported_busy;
        self.handle.lost.is_cancelled() && !may_finish
    }
}

fn describe<'a>(jobs: impl Iterator<Item = &'a Job>) -> String {
    let name = |Job { handle, .. }: &Job| {
        format!("{} of {}", warnings::label(handle.sequence, &handle.kind), handle.source.queue())
    };
    jobs.map(name).collect::<Vec<_>>().join(", ")
}

/// Starts the handler. The future ends when its slot is free again.
fn run_handler(
    handler: &Next,
    mut delivery: Delivery,
    grace_over: &CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let handle = Arc::clone(delivery.handle());
    let dropped = delivery.dropped();
    let handled = handler.handle(delivery, grace_over);
    async move {
        handled.await;
        if handle.lost.is_cancelled() {
            dropped.await;
            if handle.is_cancel_requested() && !handle.is_settled() {
                handle.settle_later(Disposition::Nack(Nack { reason: "cancelled".into(), ..Nack::new() }));
            }
        }
    }
}

/// Runs the handler of an at-most-once message once its ack or its start has succeeded.
async fn run_once_permitted(handler: Next, mut taken: Taken, grace_over: CancellationToken) {
    let permission = async {
        if taken.needs_start {
            taken.delivery.start().await
        } else {
            std::future::poll_fn(|cx| taken.poll_permission(cx)).await
        }
    };
    match grace_over.run_until_cancelled(permission).await {
        Some(true) => run_handler(&handler, taken.delivery, &grace_over).await,
        Some(false) => {}
        None => {
            taken.delivery.handle().warn("the grace period ended before it could start, so it may be lost");
        }
    }
}
