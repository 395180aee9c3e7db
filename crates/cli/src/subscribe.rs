//! `bbq subscribe`: consumes messages, and prints each or runs a command for it.
//!
//! `--exec` runs the client's worker. Printing reads a Subscribe stream, which prefetches messages. With
//! `--count` it polls with Receive instead, because a stream would take more messages than are needed.
//! `--no-ack`, at-most-once queues and queues with a single active consumer work only with a stream.
//!
//! Invariants: a message is acked only after its line has arrived (see `printer`) or its `--exec` command has
//! exited. `bbq subscribe` exits only after all settlements have completed.

use std::cell::Cell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use bbq_client::proto::{self, DeliveryMode};
use bbq_client::{Client, Delivery, Error, Subscription};
use bbq_types::notation::duration;
use clap::Args;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::argument::{command, integer};
use crate::connection::{cancel_on_signal, cancel_on_signals, lazy_client, with_client};
use crate::exec::{CommandRunner, EXEC_HELP, StdoutUse};
use crate::global_args::GlobalArgs;
use crate::output::{Output, print_stderr};
use crate::poller::Poller;
use crate::printer::{Printer, STOP_GRACE};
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
    /// limits all consumers together [default: 100, or 1 if the queue has a processing timeout; with --exec,
    /// the value of --parallel]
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
    /// Taking a message from this stream deletes it.
    AtMostOnceStream(Box<Subscription>),
    /// With the maximum number of messages per call.
    Poller(Poller, u64),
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
            let client = client.with_consumer_name(&self.name);
            let settings = self.fetch_settings(&client).await?;
            if self.no_ack {
                return self.print_unacked(&client, &settings, &stop, Output::new(global)).await;
            }
            self.print_and_ack(client, &settings, &stop, Printer::start(global)?).await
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
        match client.get_queue(&self.queue).await {
            // Consuming creates a default dead-letter queue, and fails for any other name.
            Err(Error::NotFound(_)) => Ok(proto::QueueSettings::default()),
            queue => Ok(queue?.settings.unwrap_or_default()),
        }
    }

    /// Polls or streams; see the module documentation.
    async fn open_source(&self, client: Client, settings: &proto::QueueSettings) -> Result<DeliverySource> {
        // A message that waited behind others for a slow reader would time out, and use an attempt unread.
        let in_flight = self.max_in_flight.or(settings.processing_timeout.map(|_| 1));
        if settings.delivery() == DeliveryMode::AtMostOnce {
            // Receive removes at-most-once messages, and those that are not printed would be lost.
            return Ok(DeliverySource::AtMostOnceStream(self.open_stream(&client, in_flight).await?));
        }
        if self.count.is_none() || settings.single_active_consumer {
            return Ok(DeliverySource::Stream(self.open_stream(&client, in_flight).await?));
        }
        let batch_size = in_flight.map_or(RECEIVE_MAX, u64::from).min(RECEIVE_MAX);
        Ok(DeliverySource::Poller(Poller::new(client, &self.queue, self.lease_duration), batch_size))
    }

    async fn open_stream(&self, client: &Client, in_flight: Option<u32>) -> Result<Box<Subscription>> {
        // With --no-ack, every message stays in flight, so the in-flight limit must be as large as --count.
        let in_flight_limit_for_count =
            self.count.and_then(|count| u32::try_from(count.min(IN_FLIGHT_MAX)).ok());
        let mut builder = client.subscribe(&self.queue);
        if let Some(in_flight) = in_flight.or(in_flight_limit_for_count) {
            builder = builder.max_in_flight(in_flight);
        }
        if let Some(lease_duration) = self.lease_duration {
            builder = builder.lease_duration(lease_duration);
        }
        Ok(Box::new(builder.start().await?))
    }

    /// Prints messages and keeps them leased, until `--count` is reached or `stop` is cancelled.
    async fn print_unacked(
        &self,
        client: &Client,
        settings: &proto::QueueSettings,
        stop: &CancellationToken,
        mut output: Output,
    ) -> Result<()> {
        if settings.delivery() == DeliveryMode::AtMostOnce {
            bail!(
                "queue {0} delivers at most once, so --no-ack cannot keep its messages; inspect them with \
                 `bbq peek {0}`, or omit --no-ack",
                self.queue
            );
        }
        let mut subscription = self.open_stream(client, self.max_in_flight).await?;
        let print = async {
            let mut unacked = Vec::new();
            while self.count != Some(unacked.len() as u64) {
                let delivery = next_delivery(&mut subscription).await?;
                output.print_message(delivery.body(), || record::delivery_json(&delivery))?;
                unacked.push(delivery);
            }
            Ok(())
        };
        let result = stop.run_until_cancelled(print).await;
        // Closing requeues the messages.
        subscription.close().await;
        result.unwrap_or(Ok(()))
    }

    /// Prints messages until `--count` is reached or `stop` is cancelled, and returns the others to the queue.
    async fn print_and_ack(
        &self,
        client: Client,
        settings: &proto::QueueSettings,
        stop: &CancellationToken,
        mut printer: Printer,
    ) -> Result<()> {
        let mut source = self.open_source(client, settings).await?;
        let result = self.feed(&mut source, &mut printer, stop).await;
        let leftover = printer.finish().await;
        match source {
            DeliverySource::Stream(subscription) | DeliverySource::AtMostOnceStream(subscription) => {
                subscription.close().await;
            }
            DeliverySource::Poller(poller, _) => poller.give_back(&leftover.unprinted).await,
        }
        leftover.check_lost(result)?;
        self.check_settled(leftover.failed_count)
    }

    async fn feed(
        &self,
        source: &mut DeliverySource,
        printer: &mut Printer,
        stop: &CancellationToken,
    ) -> Result<()> {
        let is_at_most_once = matches!(source, DeliverySource::AtMostOnceStream(_));
        let is_poller = matches!(source, DeliverySource::Poller(..));
        // An interrupted poll leaves its messages leased, and an at-most-once message is lost if it is taken in vain.
        let is_cancel_safe = !is_poller && !is_at_most_once;
        loop {
            let remaining = self.count.map_or(u64::MAX, |count| count - printer.accepted_count());
            if remaining == 0 && printer.is_idle() {
                return Ok(());
            }
            if is_at_most_once && printer.is_idle() && printer.accepted_count() > 0 {
                printer.linger().await;
            }
            let may_fetch = remaining > 0 && (is_cancel_safe || printer.is_idle());
            let has_asked = Cell::new(false);
            let mut next = std::pin::pin!(async {
                has_asked.set(true);
                source.next(remaining).await
            });
            let ending = tokio::select! {
                biased;
                () = stop.cancelled() => Ok(()),
                advanced = printer.advance() => match advanced {
                    Ok(()) => continue,
                    Err(error) => Err(error),
                },
                deliveries = &mut next, if may_fetch => {
                    push_bodies(printer, deliveries?);
                    continue;
                }
            };
            // The answer may be on its way. Without a reader, waiting for an at-most-once message would lose it.
            let must_wait = has_asked.get() && (is_poller || is_at_most_once && ending.is_ok());
            if must_wait && let Ok(Ok(deliveries)) = timeout(STOP_GRACE, next).await {
                push_bodies(printer, deliveries);
            }
            return ending;
        }
    }
}

fn push_bodies(printer: &mut Printer, deliveries: Vec<Delivery>) {
    for delivery in deliveries {
        let body = delivery.body().clone();
        printer.push(delivery, &body);
    }
}

impl DeliverySource {
    /// Returns the next deliveries, at most `remaining`. If the future is dropped during a poll, the fetched
    /// messages stay leased until they expire.
    async fn next(&mut self, remaining: u64) -> Result<Vec<Delivery>, Error> {
        match self {
            Self::Stream(subscription) | Self::AtMostOnceStream(subscription) => {
                Ok(vec![next_delivery(subscription).await?])
            }
            Self::Poller(poller, batch_size) => {
                let max = u32::try_from(remaining.min(*batch_size)).unwrap_or(1);
                match poller.receive(max, LONG_POLL_WAIT).await {
                    Err(
                        error @ (Error::Unavailable(_) | Error::Connect { .. } | Error::DeadlineExceeded(_)),
                    ) => {
                        tracing::warn!(%error, "trying again");
                        tokio::time::sleep(RETRY_DELAY).await;
                        Ok(Vec::new())
                    }
                    received => received,
                }
            }
        }
    }
}

async fn next_delivery(subscription: &mut Subscription) -> Result<Delivery, Error> {
    match subscription.next().await {
        Some(delivery) => delivery,
        None => std::future::pending().await,
    }
}
