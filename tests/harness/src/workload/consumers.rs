//! Consumers ack most messages. They also nack, extend, stop reading, let leases expire and cancel their
//! calls.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::actor::Actor;
use super::link::{CallResult, Link, Received, Settle};
use super::queues::{PAUSED, dead_letter_queue};
use super::{admins, messages};
use crate::history::{CallId, CallKind, Delivered, Event, Lease, Outcome, Queue, Verdict};

/// Longer than the first lease of a message.
pub(super) const PAST_LEASE_MS: u64 = 1800;
const DRAIN_LEASE_MS: u64 = 30_000;

type Leases<L> = Vec<(Lease, <L as Link>::Receipt)>;

/// A consumer's running handlers. `during` polls them while the consumer waits for something else.
#[derive(Default)]
struct Handlers<'a>(FuturesUnordered<BoxFuture<'a, ()>>);

impl<'a> Handlers<'a> {
    fn add<L: Link>(&mut self, actor: &'a Actor<L>, held: Leases<L>) {
        for (lease, receipt) in held {
            self.0.push(Box::pin(handle(actor, lease, receipt)));
        }
    }

    async fn during<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        loop {
            tokio::select! {
                // An unbiased select uses tokio's own RNG, so a seed would not reproduce the run.
                biased;
                Some(()) = self.0.next() => {}
                done = &mut future => return done,
            }
        }
    }
}

pub async fn subscribe<L: Link>(actor: Actor<L>, queue: Queue) {
    if L::HAS_WORKERS {
        actor.record(Event::AtMostOnceLeased);
    }
    let mut handlers = Handlers::default();
    loop {
        handlers.during(actor.pause(20)).await;
        handlers.during(actor.wait_for_backlog(queue)).await;
        read_stream(&actor, queue, &mut handlers).await;
    }
}

async fn read_stream<'a>(actor: &'a Actor<impl Link>, queue: Queue, handlers: &mut Handlers<'a>) {
    let lease = actor.random_in(1000..=1500);
    let batch = actor.workload.pace.batch;
    let call = actor.workload.history.open(queue, CallKind::Stream, lease);
    if actor.workload.epoch.is_some() {
        // The connection between two nodes may break, and the stream with it.
        actor.record(Event::Ended { call });
    }
    let subscribing = actor.link.subscribe(queue, actor.random_in(1..=2 * batch), lease);
    let Ok(mut stream) = handlers.during(subscribing).await else { return };
    for _ in 0..actor.random_in(1..=4 * batch) {
        let max_wait = Duration::from_millis(actor.random_in(1..=300));
        let Ok(Some(received)) = handlers.during(timeout(max_wait, actor.link.next(&mut stream))).await
        else {
            break;
        };
        handlers.add(actor, delivered(actor, queue, call, received));
        if actor.one_in(4 * batch) {
            handlers.during(actor.sleep(PAST_LEASE_MS)).await;
        }
    }
    // Half of the time, let the acks finish instead of racing with the end of the stream.
    if actor.one_in(2) {
        handlers.during(actor.sleep(100)).await;
    }
    actor.record(Event::Ended { call });
}

pub async fn receive(actor: Actor<impl Link>, queue: Queue) {
    let mut handlers = Handlers::default();
    loop {
        handlers.during(actor.pause(30)).await;
        handlers.during(actor.wait_for_backlog(queue)).await;
        let max = actor.random_in(1..=actor.workload.pace.batch);
        let receiving =
            receive_once(&actor, queue, max, actor.random_in(0..=200), actor.random_in(1000..=1500));
        let max_wait = if actor.one_in(4) { actor.random_in(1..=200) } else { 20_000 };
        if let Ok(Ok(held)) = handlers.during(timeout(Duration::from_millis(max_wait), receiving)).await {
            handlers.add(&actor, held);
        }
    }
}

/// Receives and acks all remaining messages. No other actor may be running.
pub async fn drain(actor: &Actor<impl Link>) -> CallResult<()> {
    for queue in actor.workload.queues() {
        let mut depth = actor.link.depth(queue).await?.unwrap_or(0);
        if queue == PAUSED && depth > 0 {
            admins::resume(actor).await?;
        }
        actor.record(Event::Draining { queue, depth });
        while depth > 0 {
            let held = match receive_once(actor, queue, 500, 1000, DRAIN_LEASE_MS).await {
                // The leader may have changed. The messages are redelivered when their leases expire.
                Err(_) if actor.workload.epoch.is_some() => Vec::new(),
                held => held?,
            };
            let mut acks = Vec::new();
            for (lease, receipt) in held {
                acks.push(settle(actor, lease, receipt, Settle::Ack));
            }
            join_all(acks).await.into_iter().collect::<CallResult<()>>()?;
            depth = actor.link.depth(queue).await?.unwrap_or(0);
        }
        actor.record(Event::Drained { queue, at: actor.link.now() });
    }
    Ok(())
}

/// Makes one Receive call and records it.
pub(super) async fn receive_once<L: Link>(
    actor: &Actor<L>,
    queue: Queue,
    max: u32,
    wait: u64,
    lease: u64,
) -> CallResult<Leases<L>> {
    let call = actor.workload.history.open(queue, CallKind::Receive, lease);
    let received = actor.link.receive(queue, max, wait, lease).await?;
    actor.record(Event::Returned { call });
    Ok(delivered(actor, queue, call, received))
}

/// Records deliveries, and returns those that can be settled.
fn delivered<L: Link>(
    actor: &Actor<L>,
    queue: Queue,
    call: CallId,
    received: Vec<Received<L::Receipt>>,
) -> Leases<L> {
    let mut held = Vec::new();
    for Received { message, sequence, attempt, lease: granted } in received {
        let lease = Lease { queue, sequence, attempt };
        let (epoch, until) = granted.as_ref().map_or((0, 0), |granted| (granted.epoch, granted.until));
        if let Some(mut known) = actor.workload.epoch.as_ref().map(|known| known.lock().unwrap())
            && *known < epoch
        {
            *known = epoch;
            actor.record(Event::LeaderChanged);
        }
        // Held until the delivery is recorded, so that it is on the right side of the step.
        let mut skew_ms = actor.workload.skew_ms.lock().unwrap();
        if let Some(granted) = granted.as_ref().filter(|granted| granted.skew_ms != *skew_ms) {
            *skew_ms = granted.skew_ms;
            actor.record(Event::ClockStepped);
        }
        let id = messages::id(&message);
        let content = messages::content(&message);
        let dead_letter = messages::dead_letter(&message);
        let at = actor.link.now();
        actor.record(Event::Delivered(Delivered { lease, dead_letter, epoch, call, id, content, until, at }));
        held.extend(granted.map(|granted| (lease, granted.receipt)));
    }
    held
}

async fn handle<L: Link>(actor: &Actor<L>, lease: Lease, receipt: L::Receipt) {
    if actor.one_in(100) {
        // A late call counts, unless the message was leased again.
        actor.sleep(PAST_LEASE_MS).await;
    }
    if actor.one_in(25) {
        let longer = actor.random_in(1000..=2000);
        let until = actor.link.now() + longer;
        actor.record(Event::Extending { lease, until });
        if let Ok(true) = actor.link.extend(lease.queue, &receipt, longer).await {
            actor.record(Event::Extended { lease, until, at: actor.link.now() });
            actor.sleep(1500).await;
        }
    }
    let has_dead_letters = dead_letter_queue(lease.queue).is_some();
    let action = match actor.random_in(1..=100) {
        1..=5 if has_dead_letters => Settle::DeadLetter,
        6..=35 if has_dead_letters => Settle::Nack,
        1..=84 => Settle::Ack,
        85..=96 => Settle::Nack,
        _ => return,
    };
    _ = settle(actor, lease, receipt, action).await;
}

async fn settle<L: Link>(
    actor: &Actor<L>,
    lease: Lease,
    receipt: L::Receipt,
    action: Settle,
) -> CallResult<()> {
    let verdict = match action {
        Settle::Ack => Verdict::Ack,
        Settle::Nack | Settle::DeadLetter => Verdict::Nack,
    };
    actor.record(Event::Settling { lease, verdict });
    let is_accepted = actor.link.settle(lease.queue, receipt, action).await?;
    let outcome = if is_accepted { Outcome::Ok } else { Outcome::Fail };
    actor.record(Event::Settled { lease, verdict, outcome, at: actor.link.now() });
    Ok(())
}
