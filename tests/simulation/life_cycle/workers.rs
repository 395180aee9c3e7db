//! The model of a worker process: its connection, the jobs that it holds, and what it does next.
//!
//! A worker behaves as the clients do: it extends its leases, starts the messages of an ordering group one
//! after the other, and resumes its session after a break. It makes no calls itself; `run` makes them, one at
//! a time.

use std::task::{Context, Poll};

use bbq_broker::{BrokerError, Delivery, Disconnect, LeaseGuard, Subscription, SubscriptionEvent};
use bbq_types::{Millis, QueueSettings, Receipt, ReceiptFailure, Retry};
use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use rand::RngExt as _;
use rand::rngs::SmallRng;

use super::model::{Entry, Holder};
use super::plan::{Kind, pick};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// Subscribes with a session.
    Session,
    /// Subscribes without one.
    Stream,
    /// Calls Receive whenever it holds nothing.
    Poller,
}

#[derive(Clone, Copy, Debug)]
pub struct WorkerOptions {
    /// The index of its queue in the plan.
    pub queue: usize,
    pub style: Style,
    pub concurrency: u32,
    pub declares_concurrency: bool,
    pub credit: u32,
    /// Replaces the queue's `lease_duration`.
    pub lease: Option<u64>,
}

/// How a job ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Ack,
    Nack(Retry),
    Crash,
}

/// A delivery that a worker holds.
#[derive(Clone, Copy, Debug)]
pub struct Task {
    pub receipt: Receipt,
    kind: Kind,
    group: Option<u64>,
    /// When and how it ends; `None` while it is buffered.
    end: Option<(u64, Outcome)>,
    /// The worker knows that the lease is lost, but will report the outcome anyway.
    is_lost: bool,
}

pub enum Source {
    Stream(Subscription),
    Receive(LocalBoxFuture<'static, Result<(Vec<Delivery>, LeaseGuard), BrokerError>>),
}

/// An open stream or a pending Receive call.
pub struct Connection {
    pub holder: Holder,
    pub source: Source,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Connect,
    Extend,
    /// The task with this index ends.
    Finish(usize, Outcome),
    Thaw,
    /// The server gives up the connection of a frozen worker.
    TimeOut,
}

pub struct Worker {
    pub options: WorkerOptions,
    pub session: u64,
    pub connection: Option<Connection>,
    pub tasks: Vec<Task>,
    pub connect_at: u64,
    pub extend_at: u64,
    pub frozen_until: Option<u64>,
    pub time_out_at: Option<u64>,
}

impl Worker {
    /// A new process, which connects at `connect_at`.
    pub fn new(options: WorkerOptions, session: u64, connect_at: u64) -> Self {
        Self {
            options,
            session,
            connection: None,
            tasks: Vec::new(),
            connect_at,
            extend_at: 0,
            frozen_until: None,
            time_out_at: None,
        }
    }

    pub fn lease_duration(&self, settings: &QueueSettings) -> u64 {
        let default = match (self.options.style, settings.processing_timeout.0) {
            (Style::Stream, 0) => 30 * 60_000,
            (Style::Stream, timeout) => timeout,
            (Style::Session | Style::Poller, _) => 30_000,
        };
        self.options.lease.or(settings.lease_duration.map(|lease| lease.0)).unwrap_or(default)
    }

    /// The `concurrency` that the server is told.
    pub fn declared_concurrency(&self) -> u32 {
        let WorkerOptions { style, concurrency, declares_concurrency, .. } = self.options;
        if declares_concurrency && style != Style::Poller { concurrency } else { 0 }
    }

    /// Describes the worker's next stream or call.
    pub fn holder(&self, id: u64, settings: &QueueSettings, now: u64) -> Holder {
        let WorkerOptions { style, credit, .. } = self.options;
        let concurrency = self.declared_concurrency();
        Holder {
            id,
            is_stream: style != Style::Poller,
            session: (style == Style::Session).then_some(self.session),
            opened: now,
            credit: credit as usize,
            concurrency: (concurrency > 0).then_some(concurrency as usize),
            lease_duration: self.lease_duration(settings),
        }
    }

    /// The receipts whose leases the worker believes to hold.
    pub fn receipts(&self) -> Vec<Receipt> {
        self.tasks.iter().filter(|task| !task.is_lost).map(|task| task.receipt).collect()
    }

    /// The next action and its time.
    pub fn next_action(&self) -> Option<(u64, Action)> {
        let mut actions: Vec<_> = self.time_out_at.map(|at| (at, Action::TimeOut)).into_iter().collect();
        if let Some(at) = self.frozen_until {
            actions.push((at, Action::Thaw));
        } else {
            if self.connection.is_none() && (self.options.style != Style::Poller || self.tasks.is_empty()) {
                actions.push((self.connect_at, Action::Connect));
            }
            if self.tasks.iter().any(|task| !task.is_lost) {
                actions.push((self.extend_at, Action::Extend));
            }
            let ends = self.tasks.iter().enumerate().filter_map(|(index, task)| Some((index, task.end?)));
            actions.extend(ends.map(|(index, (at, outcome))| (at, Action::Finish(index, outcome))));
        }
        actions.into_iter().min_by_key(|&(at, _)| at)
    }

    /// Takes what the server has sent. The connection takes it even if the worker is frozen.
    pub fn poll(&mut self, cx: &mut Context<'_>, mut arrived: impl FnMut(Holder, SubscriptionEvent)) {
        while let Some(Connection { holder, source }) = &mut self.connection {
            match source {
                Source::Stream(stream) => {
                    let Poll::Ready(event) = stream.poll_event(cx) else { return };
                    let may_time_out = holder.session.is_none() && self.options.lease.is_none();
                    match event.expect("the stream stays open") {
                        Err(BrokerError::ConsumerTimeout { .. }) if may_time_out => {
                            // The model is not told, so it fails if the stream still had a lease.
                            self.tasks.retain(|task| task.end.is_some_and(|(at, _)| at != u64::MAX));
                            self.tasks.iter_mut().for_each(|task| task.is_lost = true);
                            self.connection = None;
                        }
                        event => arrived(*holder, event.expect("the stream stays open")),
                    }
                }
                Source::Receive(call) => {
                    let Poll::Ready(response) = call.poll_unpin(cx) else { return };
                    let (deliveries, guard) = response.expect("the call succeeds");
                    guard.keep();
                    arrived(*holder, SubscriptionEvent::Deliveries(deliveries));
                    self.connection = None;
                }
            }
        }
    }

    pub fn buffer(&mut self, receipt: Receipt, entry: &Entry, extend_at: u64) {
        if self.receipts().is_empty() {
            self.extend_at = extend_at;
        }
        self.tasks.push(Task {
            receipt,
            kind: entry.job.kind,
            group: entry.group,
            end: None,
            is_lost: false,
        });
    }

    /// The worker learns that a lease is lost. Some handlers ignore that, and are settled late.
    pub fn lose(&mut self, receipt: Receipt, why: ReceiptFailure, now: u64, rng: &mut SmallRng) {
        self.tasks.retain_mut(|task| {
            if task.receipt != receipt {
                return true;
            }
            task.is_lost = true;
            if let Some((at, _)) = task.end {
                return at != u64::MAX && rng.random();
            }
            task.end = Some((now, Outcome::Nack(Retry::Unstarted)));
            matches!(why, ReceiptFailure::Expired | ReceiptFailure::TimedOut)
        });
    }

    /// The worker is asked to stop. It gives back what it has not started, and half of its handlers fail at once.
    pub fn cancel(&mut self, receipt: Receipt, now: u64, rng: &mut SmallRng) {
        for task in self.tasks.iter_mut().filter(|task| task.receipt == receipt) {
            if task.end.is_none() {
                task.end = Some((now, Outcome::Nack(Retry::Unstarted)));
            } else if rng.random() {
                task.end = Some((now, Outcome::Nack(Retry::Backoff)));
            }
        }
    }

    /// The connection has broken. The last deliveries may not have reached the worker.
    pub fn on_break(&mut self, how: Disconnect, now: u64, rng: &mut SmallRng) {
        self.time_out_at = None;
        match self.options.style {
            Style::Session => while self.tasks.pop_if(|task| task.end.is_none() && rng.random()).is_some() {},
            // Its receipts stay valid for the grace.
            Style::Stream if how == Disconnect::Server => {}
            Style::Stream => {
                self.receipts().into_iter().for_each(|it| self.lose(it, ReceiptFailure::Gone, now, rng));
            }
            Style::Poller => {}
        }
    }

    /// Starts as many buffered tasks as the concurrency and the ordering allow. `run` decides when and how a
    /// job of each kind ends.
    pub fn start_tasks(&mut self, mut run: impl FnMut(Kind) -> (u64, Outcome)) {
        if self.frozen_until.is_some() {
            return;
        }
        for index in 0..self.tasks.len() {
            let Task { kind, group, end, .. } = self.tasks[index];
            let running = self.tasks.iter().filter(|task| task.end.is_some()).count();
            let is_first = group.is_none() || self.tasks[..index].iter().all(|task| task.group != group);
            if end.is_none() && is_first && running < self.options.concurrency as usize {
                self.tasks[index].end = Some(run(kind));
            }
        }
    }

    /// Lets the handlers that hang succeed now.
    pub fn end_hangs(&mut self, now: u64) {
        for (at, _) in self.tasks.iter_mut().filter_map(|task| task.end.as_mut()) {
            if *at == u64::MAX {
                *at = now;
            }
        }
    }
}

/// When and how a job that starts `now` ends. `longest` bounds the run of a healthy one.
pub fn run_job(kind: Kind, now: u64, longest: u64, rng: &mut SmallRng) -> (u64, Outcome) {
    let delay = Millis(rng.random_range(0..2000));
    let outcome = match kind {
        Kind::Healthy => return (now + rng.random_range(1..=longest), Outcome::Ack),
        Kind::Flaky => {
            let failure = Outcome::Nack(pick(rng, &[Retry::Backoff, Retry::After(delay)]));
            pick(rng, &[Outcome::Ack, failure])
        }
        Kind::Snoozer => pick(rng, &[Outcome::Ack, Outcome::Nack(Retry::Snooze(delay))]),
        Kind::Poison => Outcome::Nack(Retry::Backoff),
        Kind::Hopeless => Outcome::Nack(Retry::Never),
        Kind::Killer => Outcome::Crash,
        Kind::Hanger => return (u64::MAX, Outcome::Ack),
    };
    (now + rng.random_range(100..600), outcome)
}
