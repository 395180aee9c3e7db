//! `bbq subscribe`: messages as they come, printed or handed to a command.
//!
//! Commands are run by a worker of the client. What is printed comes from a Subscribe stream, or with `--count` by Receive, exactly as many
//! as are missing: a stream would be sent more than it wants, which would have to come back. Of an at-most-once queue that would be
//! lost, so that commands, which are slower than a stream, get it by Receive in any case. Where there is a single active consumer, only
//! a stream is one, and with `--no-ack` only a stream's end gives everything back.
//!
//! Always true: a message is settled after its line was written or its command has ended, never before; the settlements
//! are answered before this command ends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use bbq_client::proto::{self, DeliveryMode};
use bbq_client::{Client, Delivery, Error, Nack, Subscription};
use clap::Args;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Global;
use super::argument::{command, duration, whole};
use super::commands::Commands;
use super::connection::{stop_signal, with_client};
use super::exec::EXEC_HELP;
use super::output::Output;
use super::record::{self, were};
use super::settling::Settling;

/// How long one Receive waits; the next one follows.
const WAIT: Duration = Duration::from_secs(20);
/// The most messages of one Receive.
const RECEIVE_MAX: u64 = 1000;
/// The pause after a lost connection.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The most messages that a stream may hold.
const IN_FLIGHT_MAX: u64 = 10_000;

#[derive(Debug, Args)]
pub(super) struct Subscribe {
    /// The queue
    queue: String,
    /// End after so many messages
    ///
    /// Killed before that, it leaves what it holds to the leases' deadlines; without --count that comes back when the server notices.
    #[arg(long, value_name = "COUNT", value_parser = whole::<u64>(1..=u64::MAX), allow_negative_numbers = true)]
    count: Option<u64>,
    /// Settle nothing: the messages stay leased until the end, which gives them back
    #[arg(long, conflicts_with = "exec")]
    no_ack: bool,
    /// Run a command for each message, its body on standard input; exit code 0 settles it, 65 gives it up, others give it back
    #[arg(long, value_name = "COMMAND", value_parser = command, long_help = EXEC_HELP)]
    exec: Option<String>,
    /// With --exec, how many commands run at once
    #[arg(long, value_name = "COUNT", requires = "exec", default_value_t = 1,
        value_parser = whole::<u32>(1..=1000), allow_negative_numbers = true)]
    parallel: u32,
    /// With --exec, how long commands may take to end after SIGTERM or Ctrl-C
    #[arg(long, value_name = "DURATION", requires = "exec", default_value = "25s", value_parser = duration,
        allow_hyphen_values = true)]
    grace: Duration,
    /// The most messages held unsettled [default: 100; with --exec as many as run at once]
    #[arg(long, value_name = "COUNT", value_parser = whole::<u32>(1..=u32::MAX.into()), allow_negative_numbers = true)]
    max_in_flight: Option<u32>,
    /// How long each lease lasts, 1s to 12h; extended as long as needed [default: the queue's setting]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    lease_duration: Option<Duration>,
    /// The consumer name that `bbq leases` shows
    #[arg(long, value_name = "CONSUMER", default_value = "", hide_default_value = true)]
    name: String,
}

/// Where deliveries come from.
enum DeliverySource {
    Stream(Subscription),
    Polls(Polls),
}

struct Polls {
    client: Client,
    queue: String,
    lease: Option<Duration>,
    /// The most messages of one call.
    batch: u64,
    taken: VecDeque<Delivery>,
}

impl Subscribe {
    pub(super) async fn run(self, global: &Global) -> Result<()> {
        with_client(global, async |client| {
            let stop = stop_signal()?;
            let client = client.with_consumer_name(&self.name);
            let mut output = Output::new(global);
            match &self.exec {
                Some(command) => self.work(client, Commands::new(command, self.count, output), stop).await,
                None => self.take(self.source(client).await?, &stop, &mut output).await,
            }
        })
        .await
    }

    /// Runs commands until there were enough or `stop` is cancelled.
    async fn work(&self, client: Client, commands: Arc<Commands>, stop: CancellationToken) -> Result<()> {
        let enough = commands.enough.clone();
        let until = async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = enough.cancelled() => {}
            }
        };
        let worked = if self.settings(&client).await?.delivery() == DeliveryMode::AtMostOnce {
            self.work_once(client, &commands, until).await
        } else {
            let handler = {
                let commands = Arc::clone(&commands);
                move |delivery| commands.begin(delivery)
            };
            let mut work = client.work(&self.queue, handler).concurrency(self.parallel).grace(self.grace);
            work = work.max_in_flight(self.max_in_flight.unwrap_or(self.parallel)).until(until);
            if let Some(lease) = self.lease_duration {
                work = work.lease_duration(lease);
            }
            work.await
        };
        let finished = commands.finish().await;
        worked?;
        finished
    }

    /// The same where a message is gone once it is taken, so that no more is taken than runs.
    async fn work_once(
        &self,
        client: Client,
        commands: &Arc<Commands>,
        until: impl Future<Output = ()>,
    ) -> Result<(), Error> {
        let mut polls =
            Polls { client, queue: self.queue.clone(), lease: None, batch: 1, taken: VecDeque::new() };
        let most = usize::try_from(self.parallel).unwrap_or(1);
        let mut running = JoinSet::new();
        tokio::pin!(until);
        let taken = 'taking: loop {
            // It must not be dropped while a command ends: what a Receive has taken would be lost.
            let next = polls.next(1);
            tokio::pin!(next);
            let delivery = loop {
                tokio::select! {
                    biased;
                    () = &mut until => break 'taking Ok(()),
                    Some(_) = running.join_next() => {}
                    delivery = &mut next, if running.len() < most => break delivery,
                }
            };
            match delivery {
                Ok(delivery) => running.spawn(commands.begin(delivery)),
                Err(error) => break Err(error),
            };
        };
        let ended = async { while running.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(self.grace, ended).await;
        taken
    }

    async fn settings(&self, client: &Client) -> Result<proto::QueueSettings> {
        Ok(client.get_queue(&self.queue).await?.settings.unwrap_or_default())
    }

    async fn source(&self, client: Client) -> Result<DeliverySource> {
        if self.polls(&client).await? {
            let batch = self.max_in_flight.map_or(RECEIVE_MAX, u64::from).clamp(1, RECEIVE_MAX);
            let (queue, lease) = (self.queue.clone(), self.lease_duration);
            return Ok(DeliverySource::Polls(Polls { client, queue, lease, batch, taken: VecDeque::new() }));
        }
        // With --no-ack nothing is settled, so no more than the credit ever comes.
        let wanted = self.count.and_then(|count| u32::try_from(count.min(IN_FLIGHT_MAX)).ok());
        let mut builder = client.subscribe(&self.queue);
        if let Some(in_flight) = self.max_in_flight.or(wanted) {
            builder = builder.max_in_flight(in_flight);
        }
        if let Some(lease) = self.lease_duration {
            builder = builder.lease_duration(lease);
        }
        Ok(DeliverySource::Stream(builder.start().await?))
    }

    /// Whether to take messages call by call; see above.
    async fn polls(&self, client: &Client) -> Result<bool> {
        if self.count.is_none() && !self.no_ack {
            return Ok(false);
        }
        let settings = self.settings(client).await?;
        let once = settings.delivery() == DeliveryMode::AtMostOnce;
        if once && self.no_ack {
            bail!(
                "queue {0} delivers at most once: what is taken is gone, and --no-ack could leave nothing in it; look at it with \
                 `bbq peek {0}`, or leave --no-ack away",
                self.queue
            );
        }
        Ok(once || self.count.is_some() && !self.no_ack && !settings.single_active_consumer)
    }

    /// Takes messages until there were enough or `stop` is cancelled, then waits for settlements.
    async fn take(
        &self,
        mut source: DeliverySource,
        stop: &CancellationToken,
        output: &mut Output,
    ) -> Result<()> {
        let settling = Settling::start();
        let mut held = Vec::new();
        let mut missing = self.count;
        let mut taken = Ok(());
        while missing != Some(0) && taken.is_ok() {
            taken = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                delivery = source.next(missing) => match delivery {
                    Ok(delivery) => self.print(delivery, &settling, &mut held, output),
                    Err(error) => Err(error.into()),
                },
            };
            missing = missing.map(|missing| missing - 1);
        }
        source.give_back(&settling);
        let failed = settling.finish().await;
        if let DeliverySource::Stream(subscription) = source {
            // This also gives back the held messages that are not settled.
            drop(held);
            subscription.close().await;
        }
        taken?;
        match (failed, self.count) {
            (0, _) | (_, None) => Ok(()),
            (failed, Some(_)) => bail!("{} not settled and will come back", were(failed, "message")),
        }
    }

    fn print(
        &self,
        delivery: Delivery,
        settling: &Settling,
        held: &mut Vec<Delivery>,
        output: &mut Output,
    ) -> Result<()> {
        let printed = output.message(delivery.body(), || record::delivery(&delivery));
        if let Err(error) = printed {
            settling.send(delivery.nack());
            return Err(error);
        }
        if !self.no_ack {
            settling.send(delivery.ack());
        } else if !delivery.receipt().is_empty() {
            held.push(delivery);
        }
        Ok(())
    }
}

impl DeliverySource {
    /// The next delivery; `missing` is how many are wanted. Dropped early, it may leave messages to their leases.
    async fn next(&mut self, missing: Option<u64>) -> Result<Delivery, Error> {
        match self {
            Self::Stream(subscription) => match subscription.next().await {
                Some(delivery) => delivery,
                None => std::future::pending().await,
            },
            Self::Polls(polls) => polls.next(missing.unwrap_or(u64::MAX)).await,
        }
    }

    /// Gives back what was taken and not handled; a stream's end does that by itself.
    fn give_back(&mut self, settling: &Settling) {
        if let Self::Polls(polls) = self {
            for delivery in polls.taken.drain(..) {
                settling.send(delivery.nack_with(Nack::unstarted()));
            }
        }
    }
}

impl Polls {
    async fn next(&mut self, missing: u64) -> Result<Delivery, Error> {
        loop {
            if let Some(delivery) = self.taken.pop_front() {
                return Ok(delivery);
            }
            let max = u32::try_from(missing.min(self.batch)).unwrap_or(1);
            match self.client.receive(&self.queue, max, WAIT, self.lease).await {
                Ok(deliveries) => self.taken.extend(deliveries),
                Err(error @ (Error::Unavailable(_) | Error::Connect { .. } | Error::DeadlineExceeded(_))) => {
                    tracing::warn!(%error, "trying again");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
