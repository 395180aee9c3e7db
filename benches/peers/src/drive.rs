//! Drives every system with the same producers and consumers.
//!
//! Invariants: no producer has more unconfirmed messages than the window. The clock starts at the first
//! publish, after the backlog is filled and all clients have connected. It stops when the server has the last
//! ack.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::future::try_join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval_at, sleep, sleep_until};

use crate::case::{Publishing, Workload};
use crate::figures::{Figures, Timing};
use crate::peer::{Consumer, Peer, Producer};
use crate::run::{Run, Times, times};
use crate::usage::{Usage, servers_peak_mib};

/// The maximum size of a batch in bytes, as in BBQ's client.
const BATCH_BYTES_MAX: u32 = 1 << 20;
/// How long a server may take to report its count. Some update their counters after they confirm.
const COUNT_MAX: Duration = Duration::from_secs(30);
const COUNT_POLL: Duration = Duration::from_millis(100);
const SECOND: Duration = Duration::from_secs(1);

/// Runs `workload` against `peer`, and checks that exactly the messages that have not arrived are left.
pub async fn drive<P: Peer>(peer: &P, workload: &Workload) -> Result<Figures> {
    let run = Arc::new(Run::new(workload.backlog, usize::try_from(workload.size)?));
    let filling = Instant::now();
    if workload.backlog > 0 {
        let producers = connect_producers(peer, workload).await?;
        let backlog = workload.backlog;
        produce_all(&run, producers, workload, move |run| run.queued() < backlog).await?;
    }
    let fill_time = filling.elapsed();

    let before = Usage::now()?;
    let timing = measure(peer, &run, workload).await?;
    expect_left(peer, run.queued()).await?;
    let after = Usage::now()?;
    #[expect(clippy::cast_precision_loss, reason = "figures for people")]
    let server_cpu_us = after.servers_since(before) * 1e6 / run.received_count() as f64;
    let others = after.others_since(before);
    Ok(Figures { timing, fill_time, server_cpu_us, server_peak_mib: servers_peak_mib(), others })
}

async fn measure<P: Peer>(peer: &P, run: &Arc<Run>, workload: &Workload) -> Result<Timing> {
    let mut consumers = JoinSet::new();
    for _ in 0..workload.consumers {
        let consumer = peer.consumer(workload.window).await?;
        consumers.spawn(consumer.consume(Arc::clone(run)));
    }
    let producers = connect_producers(peer, workload).await?;
    let begun = Instant::now();
    let until = begun + workload.duration;
    let publish = async {
        let confirms = produce_all(run, producers, workload, move |_| Instant::now() < until).await?;
        run.sent_all();
        anyhow::Ok(confirms)
    };
    let consume = async {
        let mut all = times()?;
        while let Some(ended) = consumers.join_next().await {
            all.add(ended.context("a consumer failed")??)?;
        }
        anyhow::Ok(all)
    };
    let count = async { anyhow::Ok(count_each_second(run, begun, until).await) };
    let (confirms, latencies, each_second) = tokio::try_join!(publish, consume, count)?;
    Ok(Timing::new(begun.elapsed(), &latencies, &confirms, each_second))
}

/// The number of messages that arrive in each whole second between `begun` and `until`.
async fn count_each_second(run: &Run, begun: Instant, until: Instant) -> Vec<f64> {
    let mut ticks = interval_at(begun + SECOND, SECOND);
    let mut counts = Vec::new();
    let mut before = 0;
    for _ in 0..(until - begun).as_secs() {
        ticks.tick().await;
        let received = run.received_count();
        #[expect(clippy::cast_precision_loss, reason = "figures for people")]
        counts.push((received - before) as f64);
        before = received;
    }
    counts
}

async fn connect_producers<P: Peer>(peer: &P, workload: &Workload) -> Result<Vec<P::Producer>> {
    try_join_all((0..workload.producers).map(|_| peer.producer())).await
}

/// Runs each producer in a task of its own. Returns the waits for confirmations.
async fn produce_all<P: Producer>(
    run: &Arc<Run>,
    producers: Vec<P>,
    workload: &Workload,
    goes_on: impl Fn(&Run) -> bool + Copy + Send + 'static,
) -> Result<Times> {
    let mut tasks = JoinSet::new();
    for (place, producer) in (0..).zip(producers) {
        tasks.spawn(produce(Arc::clone(run), producer, *workload, place, goes_on));
    }
    let mut waits = times()?;
    while let Some(ended) = tasks.join_next().await {
        waits.add(ended.context("a producer failed")??)?;
    }
    Ok(waits)
}

/// Publishes while `goes_on` holds. Returns the waits for confirmations.
async fn produce<P: Producer>(
    run: Arc<Run>,
    producer: P,
    workload: Workload,
    place: u32,
    goes_on: impl Fn(&Run) -> bool,
) -> Result<Times> {
    let mut pace = Pace::new(workload.rate, place, workload.producers);
    let fitting = u16::try_from(BATCH_BYTES_MAX / workload.size).unwrap_or(u16::MAX);
    let (batch_max, window) = match workload.publishing {
        Publishing::Awaited(calls) | Publishing::SingleRequests(calls) => (1, calls),
        Publishing::Batches => (P::BATCH.min(workload.window).min(fitting), workload.window),
    };
    let mut calls = FuturesUnordered::new();
    let mut unconfirmed = Unconfirmed { messages: 0, waits: times()? };
    while goes_on(&run) {
        let due = loop {
            tokio::select! {
                biased;
                () = async { pace.due().await; run.room().await } => break pace.take(batch_max.into()),
                Some(confirmed) = calls.next() => unconfirmed.confirm(confirmed?),
            }
        };
        while unconfirmed.messages + due > u64::from(window) {
            let Some(confirmed) = calls.next().await else { break };
            unconfirmed.confirm(confirmed?);
        }
        calls.push(publish(&producer, workload.publishing, (0..due).map(|_| run.body()).collect()));
        unconfirmed.messages += due;
    }
    while let Some(confirmed) = calls.next().await {
        unconfirmed.confirm(confirmed?);
    }
    Ok(unconfirmed.waits)
}

async fn publish<P: Producer>(producer: &P, how: Publishing, bodies: Vec<Vec<u8>>) -> Result<Confirmed> {
    let messages = bodies.len() as u64;
    let begun = Instant::now();
    match how {
        Publishing::Batches | Publishing::SingleRequests(_) => producer.publish(bodies).await?,
        Publishing::Awaited(_) => {
            for body in bodies {
                producer.publish_one(body).await?;
            }
        }
    }
    Ok(Confirmed { messages, wait: begun.elapsed() })
}

/// A publish that has been confirmed.
#[derive(Clone, Copy)]
struct Confirmed {
    messages: u64,
    wait: Duration,
}

/// A producer's use of its window.
struct Unconfirmed {
    messages: u64,
    waits: Times,
}

impl Unconfirmed {
    fn confirm(&mut self, confirmed: Confirmed) {
        self.messages -= confirmed.messages;
        self.waits.saturating_record(u64::try_from(confirmed.wait.as_micros()).unwrap_or(u64::MAX));
    }
}

/// The send schedule of one producer. A producer that falls behind catches up.
struct Pace {
    started: Instant,
    interval: Option<Duration>,
    sent: u32,
}

impl Pace {
    /// Staggers the producers by `place`, so that they don't all send at the same moment.
    fn new(rate: Option<u32>, place: u32, producers: u32) -> Self {
        let time_of = |messages: u32| rate.map(|rate| Duration::from_secs(1) * messages / rate);
        Self {
            started: Instant::now() + time_of(place).unwrap_or_default(),
            interval: time_of(producers),
            sent: 0,
        }
    }

    /// Waits until a message is due. Cancel safe.
    async fn due(&self) {
        if let Some(interval) = self.interval {
            sleep_until(self.started + interval * self.sent).await;
        }
    }

    /// Takes the messages that are due: at least one and at most `most`.
    fn take(&mut self, most: u64) -> u64 {
        let Some(interval) = self.interval else { return most };
        let due = self.started.elapsed().as_nanos() / interval.as_nanos().max(1) + 1;
        let taken = due.saturating_sub(u128::from(self.sent)).clamp(1, u128::from(most.max(1)));
        let taken = u32::try_from(taken).unwrap_or(1);
        self.sent += taken;
        u64::from(taken)
    }
}

async fn expect_left<P: Peer>(peer: &P, expected: u64) -> Result<()> {
    let until = Instant::now() + COUNT_MAX;
    loop {
        let left = peer.left().await?;
        if left == expected {
            return Ok(());
        }
        if Instant::now() > until {
            bail!(
                "{left} messages are left in the queue, although all but {expected} were received and acked"
            );
        }
        sleep(COUNT_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A producer that falls behind sends its overdue messages at once, but never more than the limit.
    #[tokio::test(start_paused = true)]
    async fn pace_catches_up() {
        let mut pace = Pace::new(Some(1000), 3, 4);
        let began = Instant::now();
        pace.due().await;
        assert_eq!(began.elapsed(), Duration::from_millis(3));
        assert_eq!(pace.take(256), 1);
        tokio::time::advance(Duration::from_millis(40)).await;
        assert_eq!(pace.take(6), 6);
        assert_eq!(pace.take(256), 4);
        let before = Instant::now();
        pace.due().await;
        assert_eq!(Instant::now() - before, Duration::from_millis(4));
    }
}
