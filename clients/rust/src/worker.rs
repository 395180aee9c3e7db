//! The task of a worker: starts a handler for each message of its queues, in shared slots, and stops in stages.
//!
//! Invariants:
//! - A handler owns its slot until it has ended. A cancelled one has ended when its `Delivery` is dropped.
//! - Every way to stop is the same: drain, wait for the grace period, cancel the rest, and leave.
//! - No handler's failure can end the worker; the `handler` module settles each message.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::task::{self, JoinHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::handler::Next;
use crate::retry::random_id;
use crate::session::{Options, Owner, Session, State, Taken};
use crate::settlement::{AckHandle, Disposition};
use crate::{CallError, Client, Delivery, Error, Nack, proto, warnings};

/// How long cancelled handlers get to end before their messages are requeued anyway.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the server is told about a change in the busy slots, at most.
const SLOTS_CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct Settings {
    /// Without a queue and a session.
    pub(crate) request: proto::SubscribeRequest,
    pub(crate) grace: Duration,
    /// How many handlers to start before stopping; `None` for no limit.
    pub(crate) messages_max: Option<u64>,
}

pub(crate) struct Worker {
    queues: Vec<Queue>,
    concurrency: usize,
    grace: Duration,
    /// How many more handlers to start; `None` for no limit.
    starts_left: Option<u64>,
    tasks: JoinSet<()>,
    running: HashMap<task::Id, Job>,
    /// Notified by the sessions.
    changed: Arc<Notify>,
    check_slots_at: Option<Instant>,
    /// Since when cancelled handlers have held all slots.
    stuck_since: Option<Instant>,
    stuck: Option<Error>,
    stop: CancellationToken,
    /// Cancelled when the grace period is over.
    grace_over: CancellationToken,
    leave: CancellationToken,
}

struct Queue {
    session: Arc<Session>,
    task: JoinHandle<()>,
    handler: Next,
}

struct Job {
    queue_index: usize,
    handle: Arc<AckHandle>,
}

impl Worker {
    /// Opens a session for each queue. A final error of any of them cancels `stop`.
    pub(crate) fn new(
        client: &Client,
        handlers: impl Iterator<Item = (String, Next)>,
        Settings { request, grace, messages_max }: Settings,
        stop: CancellationToken,
    ) -> Self {
        let changed = Arc::new(Notify::new());
        let leave = CancellationToken::new();
        let open = |(queue, handler)| {
            let request = proto::SubscribeRequest { queue, session: random_id(), ..request.clone() };
            let options = Options { request, auto_extend: true };
            let owner = Owner {
                changed: Arc::clone(&changed),
                failed: stop.clone(),
                leave: leave.clone(),
                settlement_deadline: None,
            };
            let (session, task) = Session::spawn(client, options, owner);
            Queue { session, task, handler }
        };
        Self {
            queues: handlers.map(open).collect(),
            concurrency: usize::try_from(request.concurrency).unwrap_or(usize::MAX),
            grace,
            starts_left: messages_max,
            tasks: JoinSet::new(),
            running: HashMap::new(),
            changed,
            check_slots_at: None,
            stuck_since: None,
            stuck: None,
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
            () = self.work_until(|worker| worker.stuck.is_some() || is_finished(worker)) => {}
        }

        self.drain();
        // Stuck handlers have had their grace period.
        if self.stuck.is_none() {
            let _ = interrupt.run_until_cancelled(timeout(self.grace, self.work_until(Self::is_idle))).await;
        }

        self.grace_over.cancel();
        for job in self.running.values() {
            job.handle.lost.cancel();
        }
        if timeout(CLEANUP_TIMEOUT, self.work_until(|worker| worker.running.is_empty())).await.is_err() {
            let running = self.describe_running();
            warnings::warn(&format!("the worker has stopped, but the handlers of {running} still run"));
        }

        self.leave.cancel();
        join_all(self.queues.iter_mut().map(|queue| &mut queue.task)).await;
        let failure = self.queues.iter().find_map(|queue| queue.session.read(|state| state.error().cloned()));
        self.stuck.or(failure).map_or(Ok(()), Err)
    }

    fn drain(&self) {
        for queue in &self.queues {
            queue.session.update(State::drain);
        }
    }

    /// Whether leaving would lose no result.
    fn is_idle(&self) -> bool {
        self.running.is_empty() && !self.queues.iter().any(|it| it.session.read(State::has_pending_results))
    }

    /// Starts handlers and frees their slots until `is_done`. Cancel safe.
    async fn work_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        loop {
            while self.start_next() {}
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
                            job.handle.release();
                        }
                    }
                    self.stuck_since = None;
                }
                () = self.changed.notified() => {}
                () = sleep_until(self.check_slots_at.unwrap_or(now)), if self.check_slots_at.is_some() => {}
            }
        }
    }

    /// Starts the oldest message that may start, if a slot is free. Returns whether it did.
    fn start_next(&mut self) -> bool {
        if self.running.len() >= self.concurrency {
            return false;
        }
        let now = Instant::now();
        let arrivals =
            self.queues.iter().enumerate().filter_map(|(index, queue)| {
                Some((queue.session.read(|state| state.next_arrival(now))?, index))
            });
        let Some((_, queue_index)) = arrivals.min() else { return false };
        let queue = &self.queues[queue_index];
        // The session may have returned the message meanwhile, and then another queue's is next.
        let Some(taken) = queue.session.take() else { return true };
        self.starts_left = self.starts_left.map(|left| left.saturating_sub(1));
        if self.starts_left == Some(0) {
            self.drain();
        }
        let handle = Arc::clone(taken.delivery.handle());
        let task = match taken.ack {
            None => self.tasks.spawn(run_handler(&queue.handler, taken.delivery, &self.grace_over)),
            Some(_) => self.tasks.spawn(run_after_ack(queue.handler.clone(), taken, self.grace_over.clone())),
        };
        self.running.insert(task.id(), Job { queue_index, handle });
        true
    }

    /// Tells each session how many slots are taken by work that it has no lease for, and notices if all are.
    fn check_slots(&mut self, now: Instant) {
        self.check_slots_at = None;
        for (index, queue) in self.queues.iter().enumerate() {
            queue.session.update(|state| {
                let is_held = |job: &Job| job.queue_index == index && state.holds(&job.handle.receipt);
                let busy = self.running.values().filter(|job| !is_held(job)).count();
                state.set_busy_slots(u32::try_from(busy).unwrap_or(u32::MAX));
            });
        }
        // A handler that ignores a cancel request still has its lease, and may finish its work.
        let may_finish = |Job { queue_index, handle }: &Job| {
            handle.is_cancel_requested()
                && self.queues[*queue_index].session.read(|state| state.holds(&handle.receipt))
        };
        let cancelled =
            self.running.values().filter(|job| job.handle.lost.is_cancelled() && !may_finish(job)).count();
        // Even without a grace period, a handler gets time to clean up.
        if cancelled >= self.concurrency
            && now >= *self.stuck_since.get_or_insert(now) + self.grace.max(CLEANUP_TIMEOUT)
            && !self.stop.is_cancelled()
        {
            self.stuck = Some(Error::Aborted(CallError::local(format!(
                "all slots are held by cancelled handlers that do not end: {}; make them watch \
                 `Delivery::lost`, and restart the process",
                self.describe_running()
            ))));
        }
    }

    fn describe_running(&self) -> String {
        let describe =
            |Job { handle, .. }: &Job| format!("message {} of {}", handle.sequence, handle.source.queue());
        self.running.values().map(describe).collect::<Vec<_>>().join(", ")
    }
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

/// Runs the handler of an at-most-once message once its ack has succeeded.
async fn run_after_ack(handler: Next, mut taken: Taken, grace_over: CancellationToken) {
    let permission = std::future::poll_fn(|cx| taken.poll_permission(cx));
    match grace_over.run_until_cancelled(permission).await {
        Some(true) => run_handler(&handler, taken.delivery, &grace_over).await,
        Some(false) => {}
        None => {
            taken
                .delivery
                .handle()
                .warn("the grace period ended during its ack, so it may be lost unstarted");
        }
    }
}
