//! `bbq subscribe`: consumes messages, and prints each or runs a command for it.
//!
//! `--exec` runs the client's worker. Printing reads a Subscribe stream, which prefetches messages. With
//! `--count` it polls with Receive instead, because a stream would take more messages than are needed.
//! `--no-ack`, at-most-once queues and queues with a single active consumer work only with a stream.
//!
//! Invariants: a message is settled (acked or nacked) only after it was printed or its `--exec` command has
//! exited. `bbq subscribe` exits only after all settlements have completed.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use bbq_client::proto::{self, DeliveryMode};
use bbq_client::{Client, Delivery, Error, Nack, Subscription};
use clap::Args;
use tokio_util::sync::CancellationToken;

use crate::argument::{command, duration, integer};
use crate::connection::{cancel_on_signal, cancel_on_signals, lazy_client, with_client};
use crate::exec::{CommandRunner, EXEC_HELP, SettlementTracker, StdoutUse};
use crate::global_args::GlobalArgs;
use crate::output::{Output, print_stderr};
use crate::record::{self, count_with_verb};

/// The long-poll time of one Receive call.
const LONG_POLL_WAIT: Duration = Duration::from_secs(20);
/// The server's limit on messages per Receive call.
const RECEIVE_MAX: u64 = 1000;
/// The delay before retrying after a lost connection.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The server's limit on `max_in_flight`.
const IN_FLIGHT_MAX: u64 = 10_000;

#[derive(Debug, Args)]
pub struct Subscribe {
    /// The queue
    queue: String,
    /// Exit after this many messages
    ///
    /// If the process is killed earlier, its messages may stay leased until their leases expire. Without
    /// --count, they are requeued a few seconds after the server notices the disconnect.
    #[arg(long, value_name = "COUNT", value_parser = integer::<u64>(1..=u64::MAX),
        allow_negative_numbers = true)]
    count: Option<u64>,
    /// Do not ack: messages stay leased until the command exits, and then return to the queue
    #[arg(long, conflicts_with = "exec")]
    no_ack: bool,
    /// Run a command for each message, with the body on standard input; exit code 0 acks, 65 dead-letters,
    /// others nack
    #[arg(long, value_name = "COMMAND", value_parser = command, long_help = EXEC_HELP)]
    exec: Option<String>,
    /// With --exec, how many commands run at once
    #[arg(long, value_name = "COUNT", requires = "exec", default_value_t = 1,
        value_parser = integer::<u32>(1..=1000), allow_negative_numbers = true)]
    parallel: u32,
    /// With --exec, how long running commands may continue after SIGTERM or Ctrl-C
    #[arg(long, value_name = "DURATION", requires = "exec", default_value = "25s", value_parser = duration,
        allow_hyphen_values = true)]
    grace: Duration,
    /// With --exec, exit code 75 brings the message back after this time, without counting the attempt
    #[arg(long, value_name = "DURATION", requires = "exec", value_parser = duration,
        allow_hyphen_values = true)]
    snooze: Option<Duration>,
    /// With --exec, keep the standard output for a message with an id as its result, at most 16 KiB, instead
    /// of printing it
    #[arg(long, requires = "exec")]
    result: bool,
    /// With --exec, a file that is touched every 5s for a liveness probe, also while the server is away
    /// [default: $BBQ_LIVENESS_FILE, else none]
    #[arg(long, value_name = "FILE", requires = "exec")]
    liveness_file: Option<PathBuf>,
    /// The maximum number of messages leased to this consumer at once; `bbq queue update --max-in-flight`
    /// limits all consumers together [default: 100; with --exec, the value of --parallel]
    #[arg(long, value_name = "COUNT", value_parser = integer::<u32>(1..=u32::MAX.into()),
        allow_negative_numbers = true)]
    max_in_flight: Option<u32>,
    /// How long each lease lasts, 1s to 12h; extended as long as needed [default: the queue's setting]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    lease_duration: Option<Duration>,
    /// The consumer name that `bbq leases` shows [default: bbq@HOST:PID]
    #[arg(long, value_name = "CONSUMER", default_value = "", hide_default_value = true)]
    name: String,
}

enum DeliverySource {
    Stream(Box<Subscription>),
    Poller(Poller),
}

struct Poller {
    client: Client,
    queue: String,
    lease_duration: Option<Duration>,
    /// The maximum number of messages per call.
    batch_size: u64,
    buffered_deliveries: VecDeque<Delivery>,
}

impl Subscribe {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        if let Some(command) = &self.exec {
            // Like any worker, it waits for a server that is not up yet.
            let client = lazy_client(global)?.with_consumer_name(&self.name);
            let result = self.run_commands(&client, command, Output::new(global)).await;
            client.close().await;
            return result;
        }
        with_client(global, async |client| {
            let stop = cancel_on_signal()?;
            let source = self.open_source(client.with_consumer_name(&self.name)).await?;
            self.print_messages(source, &stop, &mut Output::new(global)).await
        })
        .await
    }

    /// Runs commands until `--count` is reached or a signal arrives.
    async fn run_commands(&self, client: &Client, command: &str, output: Output) -> Result<()> {
        let [stop, kill] = cancel_on_signals()?;
        let stdout = if self.result { StdoutUse::Result } else { StdoutUse::Print };
        let runner = CommandRunner::new(command, stdout, self.snooze, stop.clone(), output);
        let handler = {
            let runner = Arc::clone(&runner);
            move |delivery| runner.start(delivery)
        };
        let mut work = client
            .work(&self.queue, handler)
            .concurrency(self.parallel)
            .max_in_flight(self.max_in_flight.unwrap_or(self.parallel))
            .until(runner.stop_fetching.clone().cancelled_owned())
            .grace(self.grace)
            .grace_until(kill.clone().cancelled_owned());
        if let Some(lease_duration) = self.lease_duration {
            work = work.lease_duration(lease_duration);
        }
        if let Some(count) = self.count {
            work = work.stop_after(count);
        }
        if let Some(path) = &self.liveness_file {
            work = work.liveness_file(path);
        }
        let mut work = std::pin::pin!(work.into_future());
        let mut worked = stop.run_until_cancelled(&mut work).await;
        if stop.is_cancelled() {
            // The worker learns of the stop when it is polled, and the line must not come before that.
            worked = worked.or_else(|| futures_util::FutureExt::now_or_never(&mut work));
            print_stderr("stopping: no new commands start; interrupt again to kill the running ones");
        }
        let worked = if let Some(worked) = worked { worked } else { work.await };
        let failed_count = runner.finish().await;
        worked?;
        if kill.is_cancelled() {
            bail!("interrupted a second time, so the running commands were killed");
        }
        self.check_settled(failed_count?)
    }

    /// With `--count`, the caller relies on every message being settled.
    fn check_settled(&self, failed_count: u64) -> Result<()> {
        if self.count.is_some() && failed_count > 0 {
            bail!("{} not settled and will be redelivered", count_with_verb(failed_count, "message"));
        }
        Ok(())
    }

    async fn fetch_settings(&self, client: &Client) -> Result<proto::QueueSettings> {
        Ok(client.get_queue(&self.queue).await?.settings.unwrap_or_default())
    }

    async fn open_source(&self, client: Client) -> Result<DeliverySource> {
        if self.should_poll(&client).await? {
            let batch_size = self.max_in_flight.map_or(RECEIVE_MAX, u64::from).clamp(1, RECEIVE_MAX);
            let queue = self.queue.clone();
            let lease_duration = self.lease_duration;
            return Ok(DeliverySource::Poller(Poller {
                client,
                queue,
                lease_duration,
                batch_size,
                buffered_deliveries: VecDeque::new(),
            }));
        }
        // With --no-ack, every message stays in flight, so the in-flight limit must be as large as --count.
        let in_flight_limit_for_count =
            self.count.and_then(|count| u32::try_from(count.min(IN_FLIGHT_MAX)).ok());
        let mut builder = client.subscribe(&self.queue);
        if let Some(in_flight) = self.max_in_flight.or(in_flight_limit_for_count) {
            builder = builder.max_in_flight(in_flight);
        }
        if let Some(lease_duration) = self.lease_duration {
            builder = builder.lease_duration(lease_duration);
        }
        Ok(DeliverySource::Stream(Box::new(builder.start().await?)))
    }

    /// Whether to poll with Receive instead of streaming; see the module documentation.
    async fn should_poll(&self, client: &Client) -> Result<bool> {
        if self.count.is_none() && !self.no_ack {
            return Ok(false);
        }
        let settings = self.fetch_settings(client).await?;
        let is_at_most_once = settings.delivery() == DeliveryMode::AtMostOnce;
        if is_at_most_once && self.no_ack {
            bail!(
                "queue {0} delivers at most once, so --no-ack cannot keep its messages; inspect them with \
                 `bbq peek {0}`, or omit --no-ack",
                self.queue
            );
        }
        // Receive removes at-most-once messages, and those that are not printed would be lost.
        Ok(!is_at_most_once && !self.no_ack && !settings.single_active_consumer)
    }

    /// Prints messages until `--count` is reached or `stop` is cancelled, then waits for the settlements.
    async fn print_messages(
        &self,
        mut source: DeliverySource,
        stop: &CancellationToken,
        output: &mut Output,
    ) -> Result<()> {
        let tracker = SettlementTracker::start();
        let mut unacked = Vec::new();
        let mut remaining = self.count;
        let mut result = Ok(());
        while remaining != Some(0) && result.is_ok() {
            result = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                delivery = source.next(remaining) => match delivery {
                    Ok(delivery) => self.print_and_ack(delivery, &tracker, &mut unacked, output),
                    Err(error) => Err(error.into()),
                },
            };
            remaining = remaining.map(|remaining| remaining - 1);
        }
        source.requeue_buffered(&tracker);
        let failed_count = tracker.finish().await;
        if let DeliverySource::Stream(subscription) = source {
            // Closing also requeues the messages that --no-ack left leased.
            drop(unacked);
            subscription.close().await;
        }
        result?;
        self.check_settled(failed_count)
    }

    fn print_and_ack(
        &self,
        delivery: Delivery,
        tracker: &SettlementTracker,
        unacked: &mut Vec<Delivery>,
        output: &mut Output,
    ) -> Result<()> {
        let printed = output.print_message(delivery.body(), || record::delivery_json(&delivery));
        if let Err(error) = printed {
            // A closed output is not the message's fault.
            tracker.track(delivery.nack_with(Nack::unstarted()));
            return Err(error);
        }
        if !self.no_ack {
            tracker.track(delivery.ack());
        } else {
            unacked.push(delivery);
        }
        Ok(())
    }
}

impl DeliverySource {
    /// Returns the next delivery, fetching at most `remaining`. If the future is dropped during a poll, the
    /// fetched messages stay leased until they expire.
    async fn next(&mut self, remaining: Option<u64>) -> Result<Delivery, Error> {
        match self {
            Self::Stream(subscription) => match subscription.next().await {
                Some(delivery) => delivery,
                None => std::future::pending().await,
            },
            Self::Poller(poller) => poller.next(remaining.unwrap_or(u64::MAX)).await,
        }
    }

    /// Nacks polled messages that were never printed. A stream needs no such step, because closing it
    /// requeues its messages.
    fn requeue_buffered(&mut self, tracker: &SettlementTracker) {
        if let Self::Poller(poller) = self {
            for delivery in poller.buffered_deliveries.drain(..) {
                tracker.track(delivery.nack_with(Nack::unstarted()));
            }
        }
    }
}

impl Poller {
    async fn next(&mut self, remaining: u64) -> Result<Delivery, Error> {
        loop {
            if let Some(delivery) = self.buffered_deliveries.pop_front() {
                return Ok(delivery);
            }
            let max = u32::try_from(remaining.min(self.batch_size)).unwrap_or(1);
            match self.client.receive(&self.queue, max, LONG_POLL_WAIT, self.lease_duration).await {
                Ok(deliveries) => self.buffered_deliveries.extend(deliveries),
                Err(error @ (Error::Unavailable(_) | Error::Connect { .. } | Error::DeadlineExceeded(_))) => {
                    tracing::warn!(%error, "trying again");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
