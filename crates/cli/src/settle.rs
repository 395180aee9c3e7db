//! `bbq receive`, and `bbq ack|nack|extend QUEUE RECEIPT..` for the receipts that it prints.
//!
//! `receive` makes one long poll and prints a receipt for each message that it leases. The leases outlive the
//! process, and end only when they expire or their messages are acked or nacked. The other commands process
//! all given receipts, and then fail if the server rejected any of them.

use std::time::Duration;

use anyhow::{Result, bail};
use bbq_client::{Client, Delivery, FailedReceipt, ReceiptFailure};
use bbq_types::notation::{duration, wait};
use clap::Args;
use serde_json::json;

use crate::argument::{integer, lease_extension, nack_delay};
use crate::connection::{cancel_on_signal, with_client};
use crate::global_args::GlobalArgs;
use crate::output::Output;
use crate::poller::Poller;
use crate::printer::Printer;
use crate::record::{self, count_with_verb};

#[derive(Debug, Args)]
struct ReceiptArgs {
    /// The queue
    queue: String,
    /// The receipts, as printed by `bbq receive`
    #[arg(required = true, value_name = "RECEIPT")]
    receipts: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Ack {
    #[command(flatten)]
    receipts: ReceiptArgs,
}

#[derive(Debug, Args)]
pub struct Nack {
    #[command(flatten)]
    receipts: ReceiptArgs,
    /// How long the messages wait before their next attempt [default: the queue's backoff]
    #[arg(long, value_name = "DURATION", value_parser = nack_delay, allow_hyphen_values = true)]
    delay: Option<Duration>,
    /// Dead-letter the messages instead of retrying them
    #[arg(long, conflicts_with = "delay")]
    dead_letter: bool,
    /// Bring the messages back after --delay (1s by default) without counting the attempt
    #[arg(long, conflicts_with_all = ["dead_letter", "reason"])]
    snooze: bool,
    /// Why the attempt failed; shown as the message's last failure, and stored with a dead letter
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    reason: String,
}

#[derive(Debug, Args)]
pub struct Extend {
    #[command(flatten)]
    receipts: ReceiptArgs,
    /// How long each lease lasts from now, 1s to 12h [default: the queue's setting]
    #[arg(long, value_name = "DURATION", value_parser = lease_extension, allow_hyphen_values = true)]
    lease_duration: Option<Duration>,
}

impl Ack {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let ReceiptArgs { queue, receipts } = self.receipts;
        with_client(global, async |client| {
            let failed = client.ack(&queue, &receipts).await?;
            report_outcomes(Output::new(global), "acked", &receipts, &failed)
        })
        .await
    }
}

impl Nack {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let Self { receipts: ReceiptArgs { queue, receipts }, delay, dead_letter, snooze, reason } = self;
        let options = bbq_client::Nack { delay, dead_letter, snooze, reason, unstarted: false };
        with_client(global, async |client| {
            let failed = client.nack(&queue, &receipts, &options).await?;
            report_outcomes(
                Output::new(global),
                if snooze { "snoozed" } else { "nacked" },
                &receipts,
                &failed,
            )
        })
        .await
    }
}

impl Extend {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let ReceiptArgs { queue, receipts } = self.receipts;
        with_client(global, async |client| {
            let failed = client.extend(&queue, &receipts, self.lease_duration).await?;
            report_outcomes(Output::new(global), "extended", &receipts, &failed)
        })
        .await
    }
}

fn report_outcomes(
    mut output: Output,
    success_label: &str,
    receipts: &[String],
    failed: &[FailedReceipt],
) -> Result<()> {
    for receipt in receipts {
        let outcome = failed
            .iter()
            .find(|failed| failed.receipt == *receipt)
            .map_or(success_label, |failed| outcome_name(failed.reason));
        let json = json!({"receipt": receipt, "outcome": outcome});
        output.print_result(format_args!("{receipt} {outcome}"), &json)?;
    }
    match failed {
        [] => Ok(()),
        [failure] => bail!("receipt {}: {}", failure.receipt, failure.reason),
        [first, ..] => bail!(
            "{} of {} receipts were rejected; the first is {}: {}",
            failed.len(),
            receipts.len(),
            first.receipt,
            first.reason
        ),
    }
}

fn outcome_name(reason: ReceiptFailure) -> &'static str {
    match reason {
        ReceiptFailure::Superseded => "superseded",
        ReceiptFailure::Expired => "expired",
        ReceiptFailure::Gone => "gone",
        ReceiptFailure::DeadLettered => "dead_lettered",
        ReceiptFailure::TimedOut => "timed_out",
        ReceiptFailure::Invalid => "invalid",
    }
}

#[derive(Debug, Args)]
pub struct Receive {
    /// The queue
    queue: String,
    /// The maximum number of messages to fetch, up to 1000
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = integer::<u32>(1..=1000),
        allow_negative_numbers = true)]
    max: u32,
    /// How long to wait for the first message, up to 60s
    #[arg(long, value_name = "DURATION", value_parser = wait, allow_hyphen_values = true,
        default_value = "0s")]
    wait: Duration,
    /// How long each lease lasts, 1s to 12h [default: the queue's setting]
    #[arg(long, value_name = "DURATION", value_parser = duration, allow_hyphen_values = true)]
    lease_duration: Option<Duration>,
    /// The consumer name that `bbq leases` shows [default: bbq@HOST:PID]
    #[arg(long, value_name = "CONSUMER", default_value = "", hide_default_value = true)]
    name: String,
    /// Ack each message once a reader or a file has it, as `bbq subscribe` does, and return the others
    #[arg(long)]
    ack: bool,
}

impl Receive {
    pub(super) async fn run(self, global: &GlobalArgs) -> Result<()> {
        let mut output = Output::new(global);
        with_client(global, async |client| {
            let client = client.with_consumer_name(&self.name);
            if self.ack {
                return self.print_and_ack(client, Printer::start(global)?).await;
            }
            for delivery in client.receive(&self.queue, self.max, self.wait, self.lease_duration).await? {
                output.print_message(&received_text(&delivery), || record::delivery_json(&delivery))?;
            }
            Ok(())
        })
        .await
    }

    async fn print_and_ack(&self, client: Client, mut printer: Printer) -> Result<()> {
        let mut poller = Poller::new(client, &self.queue, self.lease_duration);
        let deliveries = poller.receive(self.max, self.wait).await?;
        let stop = cancel_on_signal()?;
        for delivery in deliveries {
            let text = received_text(&delivery);
            printer.push(delivery, &text);
        }
        let result = stop.run_until_cancelled(printer.drain()).await;
        let leftover = printer.finish().await;
        poller.give_back(&leftover.unprinted).await;
        leftover.check_lost(result.unwrap_or(Ok(())))?;
        if leftover.failed_count > 0 {
            bail!("{} printed, but not acked", count_with_verb(leftover.failed_count, "message"));
        }
        Ok(())
    }
}

fn received_text(delivery: &Delivery) -> Vec<u8> {
    [delivery.receipt().as_bytes(), b"\t", delivery.body()].concat()
}
