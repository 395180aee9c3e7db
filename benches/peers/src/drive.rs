//! Drives any system with the same workload that `bbq bench` generates for BBQ.
//!
//! Invariants: no producer has more unconfirmed messages than the window. The clock starts at the first
//! publish, after all clients have connected, and stops when the server has the last ack.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::case::{Publishing, Workload};
use crate::figures::Timing;
use crate::peer::{Consumer, Peer, Producer};
use crate::run::{Run, times};

/// The maximum size of a batch in bytes, as in BBQ's client.
const BATCH_BYTES_MAX: u32 = 1 << 20;
/// How long a server may take to report an empty queue. Some update their counters after they confirm.
const EMPTY_MAX: Duration = Duration::from_secs(10);
const EMPTY_POLL: Duration = Duration::from_millis(100);

/// Runs `workload` against `peer`, and checks that the queue is empty afterwards.
pub async fn drive<P: Peer>(peer: &P, workload: &Workload) -> Result<Timing> {
    let timing = measure(peer, workload).await?;
    empty(peer).await?;
    Ok(timing)
}

async fn measure<P: Peer>(peer: &P, workload: &Workload) -> Result<Timing> {
    let run = Arc::new(Run::new(workload.messages, usize::try_from(workload.size)?));
    let mut consumers = JoinSet::new();
    for _ in 0..workload.consumers {
        let consumer = peer.consumer(workload.window).await?;
        consumers.spawn(consumer.consume(Arc::clone(&run)));
    }
    let mut connected = Vec::new();
    for _ in 0..workload.producers {
        connected.push(peer.producer().await?);
    }
    let begun = Instant::now();
    let mut producers = JoinSet::new();
    for (place, producer) in (0..).zip(connected) {
        producers.spawn(produce(Arc::clone(&run), producer, *workload, place));
    }
    let mut all = times()?;
    let publish = async {
        while let Some(ended) = producers.join_next().await {
            ended.context("a producer failed")??;
        }
        anyhow::Ok(())
    };
    let consume = async {
        while let Some(ended) = consumers.join_next().await {
            all.add(ended.context("a consumer failed")??)?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(publish, consume)?;
    Ok(Timing::new(workload.messages, begun.elapsed(), &all))
}

async fn produce<P: Producer>(run: Arc<Run>, producer: P, workload: Workload, place: u32) -> Result<()> {
    let mut pace = Pace::new(workload.rate, place, workload.producers);
    let fitting = u16::try_from(BATCH_BYTES_MAX / workload.size).unwrap_or(u16::MAX);
    let (batch_max, window) = match workload.publishing {
        // The peers' libraries send one request per call, and pipeline them.
        Publishing::Awaited(calls) | Publishing::SingleRequests(calls) => (1, calls),
        Publishing::Batches => (P::BATCH.min(workload.window).min(fitting), workload.window),
    };
    let mut calls = FuturesUnordered::new();
    let mut unconfirmed = 0;
    let mut left = share(workload.messages, workload.producers.into(), place.into());
    while left > 0 {
        let due = loop {
            tokio::select! {
                biased;
                () = pace.due() => break pace.take(u64::from(batch_max).min(left)),
                Some(confirmed) = calls.next() => unconfirmed -= confirmed?,
            }
        };
        while unconfirmed + due > u64::from(window) {
            let Some(confirmed) = calls.next().await else { break };
            unconfirmed -= confirmed?;
        }
        let bodies: Vec<_> = (0..due).map(|_| run.body()).collect();
        let call = producer.publish(bodies);
        calls.push(async move { call.await.map(|()| due) });
        unconfirmed += due;
        left -= due;
    }
    while let Some(confirmed) = calls.next().await {
        confirmed?;
    }
    Ok(())
}

/// The share of `total` for one of `parts`.
fn share(total: u64, parts: u64, place: u64) -> u64 {
    total / parts + u64::from(place < total % parts)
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

async fn empty<P: Peer>(peer: &P) -> Result<()> {
    let until = Instant::now() + EMPTY_MAX;
    loop {
        let left = peer.left().await?;
        if left == 0 {
            return Ok(());
        }
        if Instant::now() > until {
            bail!("{left} messages are left in the queue although every one was received and acked");
        }
        sleep(EMPTY_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The shares of all producers add up to the whole.
    #[test]
    fn shares_add_up() {
        for total in [0, 1, 7, 200_000] {
            assert_eq!((0..3).map(|place| share(total, 3, place)).sum::<u64>(), total);
        }
    }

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
