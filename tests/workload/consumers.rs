//! Consumers ack most messages. They also nack, extend, stop reading, let leases expire and cancel their calls.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;

use super::actor::Actor;
use super::link::{Answer, Link, Settle, Taken};
use super::queues::{PAUSED, dead_letters};
use super::{admins, messages};
use crate::history::{Call, Delivered, Event, Kind, Lease, Outcome, Queue, Verdict};

/// Longer than the first lease of a message.
pub(super) const TOO_LATE_MS: u64 = 1800;
const DRAIN_LEASE_MS: u64 = 30_000;

type Held<L> = Vec<(Lease, <L as Link>::Receipt)>;

/// A consumer's work on its messages. It goes on while the consumer waits for more.
#[derive(Default)]
struct Work<'a>(FuturesUnordered<BoxFuture<'a, ()>>);

impl<'a> Work<'a> {
    fn add<L: Link>(&mut self, actor: &'a Actor<L>, held: Held<L>) {
        for (lease, receipt) in held {
            self.0.push(Box::pin(work_on(actor, lease, receipt)));
        }
    }

    async fn during<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        loop {
            tokio::select! {
                // Otherwise tokio draws a random number, and a seed would not repeat.
                biased;
                Some(()) = self.0.next() => {}
                done = &mut future => return done,
            }
        }
    }
}

pub async fn subscribe(actor: Actor<impl Link>, queue: Queue) {
    let mut work = Work::default();
    loop {
        work.during(actor.pause(20)).await;
        work.during(actor.until_above_the_wave(queue)).await;
        read_stream(&actor, queue, &mut work).await;
    }
}

async fn read_stream<'a>(actor: &'a Actor<impl Link>, queue: Queue, work: &mut Work<'a>) {
    let (lease, batch) = (actor.between(1000..=1500), actor.workload.pace.batch);
    let call = actor.workload.witness.open(queue, Kind::Stream, lease);
    if actor.workload.epoch.is_some() {
        // The connection between two nodes may break, and the stream with it.
        actor.record(Event::Ended { call });
    }
    let subscribing = actor.link.subscribe(queue, actor.between(1..=2 * batch), lease);
    let Ok(mut stream) = work.during(subscribing).await else { return };
    for _ in 0..actor.between(1..=4 * batch) {
        let patience = Duration::from_millis(actor.between(1..=300));
        let Ok(Some(taken)) = work.during(timeout(patience, actor.link.next(&mut stream))).await else {
            break;
        };
        work.add(actor, delivered(actor, queue, call, taken));
        if actor.one_in(4 * batch) {
            work.during(actor.sleep(TOO_LATE_MS)).await;
        }
    }
    // Otherwise acks race with the end of the stream.
    if actor.one_in(2) {
        work.during(actor.sleep(100)).await;
    }
    actor.record(Event::Ended { call });
}

pub async fn receive(actor: Actor<impl Link>, queue: Queue) {
    let mut work = Work::default();
    loop {
        work.during(actor.pause(30)).await;
        work.during(actor.until_above_the_wave(queue)).await;
        let most = actor.between(1..=actor.workload.pace.batch);
        let taking = take(&actor, queue, most, actor.between(0..=200), actor.between(1000..=1500));
        let patience = if actor.one_in(4) { actor.between(1..=200) } else { 20_000 };
        if let Ok(Ok(held)) = work.during(timeout(Duration::from_millis(patience), taking)).await {
            work.add(&actor, held);
        }
    }
}

/// Takes and acks all that is left. No other actor may run.
pub async fn drain(actor: &Actor<impl Link>) -> Answer<()> {
    for queue in actor.workload.queues() {
        let mut depth = actor.link.depth(queue).await?.unwrap_or(0);
        if queue == PAUSED && depth > 0 {
            admins::resume(actor).await?;
        }
        actor.record(Event::Draining { queue, depth });
        while depth > 0 {
            let held = match take(actor, queue, 500, 1000, DRAIN_LEASE_MS).await {
                // The leader may have changed. The messages are redelivered when their leases expire.
                Err(_) if actor.workload.epoch.is_some() => Vec::new(),
                held => held?,
            };
            let mut acks = Vec::new();
            for (lease, receipt) in held {
                acks.push(settle(actor, lease, receipt, Settle::Ack));
            }
            join_all(acks).await.into_iter().collect::<Answer<()>>()?;
            depth = actor.link.depth(queue).await?.unwrap_or(0);
        }
        actor.record(Event::Drained { queue, at: actor.link.now() });
    }
    Ok(())
}

/// One Receive call.
pub(super) async fn take<L: Link>(
    actor: &Actor<L>,
    queue: Queue,
    most: u32,
    wait: u64,
    lease: u64,
) -> Answer<Held<L>> {
    let call = actor.workload.witness.open(queue, Kind::Receive, lease);
    let taken = actor.link.receive(queue, most, wait, lease).await?;
    actor.record(Event::Answered { call });
    Ok(delivered(actor, queue, call, taken))
}

/// Records deliveries, and returns those that can be settled.
fn delivered<L: Link>(actor: &Actor<L>, queue: Queue, call: Call, taken: Vec<Taken<L::Receipt>>) -> Held<L> {
    let mut held = Vec::new();
    for Taken { message, sequence, attempt, lease: granted } in taken {
        let lease = Lease { queue, sequence, attempt };
        let (epoch, until) = granted.as_ref().map_or((0, 0), |granted| (granted.epoch, granted.until));
        if let Some(mut known) = actor.workload.epoch.as_ref().map(|known| known.lock().unwrap())
            && *known < epoch
        {
            *known = epoch;
            actor.record(Event::LeaderChanged);
        }
        let (id, content) = (messages::id(&message), messages::content(&message));
        let (letter, at) = (messages::letter(&message), actor.link.now());
        actor.record(Event::Delivered(Delivered { lease, letter, epoch, call, id, content, until, at }));
        held.extend(granted.map(|granted| (lease, granted.receipt)));
    }
    held
}

async fn work_on<L: Link>(actor: &Actor<L>, lease: Lease, receipt: L::Receipt) {
    if actor.one_in(25) {
        let longer = actor.between(1000..=2000);
        let until = actor.link.now() + longer;
        actor.record(Event::Extending { lease, until });
        if let Ok(true) = actor.link.extend(lease.queue, &receipt, longer).await {
            actor.record(Event::Extended { lease, until });
            actor.sleep(1500).await;
        }
    }
    let has_dead_letters = dead_letters(lease.queue).is_some();
    let how = match actor.between(1..=100) {
        1..=5 if has_dead_letters => Settle::DeadLetter,
        6..=35 if has_dead_letters => Settle::Nack,
        1..=84 => Settle::Ack,
        85..=96 => Settle::Nack,
        _ => return,
    };
    _ = settle(actor, lease, receipt, how).await;
}

async fn settle<L: Link>(actor: &Actor<L>, lease: Lease, receipt: L::Receipt, how: Settle) -> Answer<()> {
    let verdict = match how {
        Settle::Ack => Verdict::Ack,
        Settle::Nack | Settle::DeadLetter => Verdict::Nack,
    };
    actor.record(Event::Settling { lease, verdict });
    let is_accepted = actor.link.settle(lease.queue, receipt, how).await?;
    let outcome = if is_accepted { Outcome::Done } else { Outcome::Refused };
    actor.record(Event::Settled { lease, verdict, outcome, at: actor.link.now() });
    Ok(())
}
