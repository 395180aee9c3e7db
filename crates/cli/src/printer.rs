//! [`Printer`]: prints messages, and acks each once it has arrived; see [`bbq_os::sink`] for what that means.
//!
//! A thread does the writing, so leases are renewed and signals are seen while a reader is slow.
//!
//! Invariants:
//! - A pipe or socket holds at most one message. A reader such as `head` takes all that is there, so it would
//!   consume messages that it never looks at.
//! - A message whose lease has ended, or that was cancelled, is not printed afterwards.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, mpsc as std_mpsc};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use bbq_client::{Delivery, Nack};
use bbq_os::sink::Sink;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::exec::SettlementTracker;
use crate::global_args::GlobalArgs;
use crate::output::{Output, OutputClosed, write_error};
use crate::record::{count_with_verb, delivery_json};

/// How long a stop waits for a message that is on its way.
pub(super) const STOP_GRACE: Duration = Duration::from_secs(1);
/// How often an idle printer looks whether its reader has left.
const CLOSED_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The time for a reader to leave after the first at-most-once message. The nth message gets an nth of this time,
/// so `head` is noticed before the next message is lost, and a reader that stays is hardly slowed down.
const LINGER: Duration = Duration::from_millis(200);

pub(super) struct Printer {
    output: Output,
    sink: Arc<Sink>,
    lines: std_mpsc::Sender<Line>,
    /// One report for each of `pending`, in order. An error is the last.
    reports: mpsc::UnboundedReceiver<io::Result<Report>>,
    pending: VecDeque<Delivery>,
    /// The messages that were skipped because of `closing`.
    unprinted: Vec<Delivery>,
    printed_count: u64,
    closing: CancellationToken,
    tracker: SettlementTracker,
    _restore: Restore,
}

/// Restores the sink when the printer is dropped. The thread may keep the sink itself for ever.
struct Restore(Arc<Sink>);

impl Drop for Restore {
    fn drop(&mut self) {
        self.0.restore();
    }
}

/// The unfinished work of a [`Printer`] that has ended.
pub(super) struct Leftover {
    /// The leased messages that have not arrived. The caller returns them to the queue.
    pub(super) unprinted: Vec<Delivery>,
    /// How many acks have failed.
    pub(super) failed_count: u64,
    /// How many at-most-once messages have not arrived.
    lost_count: u64,
}

struct Line {
    bytes: Vec<u8>,
    /// The line is skipped once any of these is cancelled. An at-most-once message has no lease, and is always
    /// printed.
    lease: Option<[CancellationToken; 3]>,
}

#[derive(Clone, Copy)]
enum Report {
    Arrived,
    Skipped,
}

impl Printer {
    /// Fails if nothing tells when standard output is read.
    pub(super) fn start(global: &GlobalArgs) -> Result<Self> {
        let sink = Arc::new(Sink::new(io::stdout()).map_err(|error| {
            anyhow!(
                "cannot tell when standard output is read ({error}), so no message can be acked; write to a \
                 pipe or a file, or use `bbq subscribe --exec`"
            )
        })?);
        let (lines, inbox) = std_mpsc::channel();
        let (outbox, reports) = mpsc::unbounded_channel();
        let written = Arc::clone(&sink);
        // Nobody joins the thread, because a reader can block it for ever.
        let writer = move || {
            if let Err(error) = write_lines(&written, &inbox, &outbox) {
                _ = outbox.send(Err(error));
            }
        };
        std::thread::Builder::new().spawn(writer).context("cannot start a thread")?;
        Ok(Self {
            output: Output::new(global),
            _restore: Restore(Arc::clone(&sink)),
            sink,
            lines,
            reports,
            pending: VecDeque::new(),
            unprinted: Vec::new(),
            printed_count: 0,
            closing: CancellationToken::new(),
            tracker: SettlementTracker::start(),
        })
    }

    /// Queues a message, which is printed as `text` unless the format is JSON.
    pub(super) fn push(&mut self, delivery: Delivery, text: &[u8]) {
        let bytes = self.output.message_line(text, || delivery_json(&delivery));
        let lease = is_leased(&delivery)
            .then(|| [delivery.lost(), delivery.cancel_requested(), self.closing.clone()]);
        // If the thread has ended, `advance` returns its error.
        _ = self.lines.send(Line { bytes, lease });
        self.pending.push_back(delivery);
    }

    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// The number of messages that are printed or queued.
    pub(super) fn accepted_count(&self) -> u64 {
        self.printed_count + self.pending.len() as u64
    }

    /// Waits until the oldest queued message has arrived, and acks it. An idle printer only waits for its reader
    /// to leave, which is [`OutputClosed`]. Cancel safe.
    pub(super) async fn advance(&mut self) -> Result<()> {
        while self.is_idle() {
            if self.sink.is_closed() {
                bail!(OutputClosed);
            }
            sleep(CLOSED_CHECK_INTERVAL).await;
        }
        let report = self.reports.recv().await.ok_or(OutputClosed)?.map_err(|error| write_error(&error))?;
        let Some(delivery) = self.pending.pop_front() else { return Ok(()) };
        match report {
            Report::Arrived => {
                self.printed_count += 1;
                self.tracker.track(delivery.ack());
            }
            // Any nack ends the message as cancelled.
            Report::Skipped if delivery.cancel_requested().is_cancelled() => delivery.nack_later(Nack::new()),
            Report::Skipped if delivery.lost().is_cancelled() => {}
            Report::Skipped => self.unprinted.push(delivery),
        }
        Ok(())
    }

    /// Gives the reader time to leave, before the next at-most-once message is taken from its queue.
    pub(super) async fn linger(&self) {
        let time = LINGER / u32::try_from(self.printed_count.max(1)).unwrap_or(u32::MAX);
        // A timer would round a shorter time up.
        if self.sink.has_reader() && time >= Duration::from_millis(1) {
            sleep(time).await;
        }
    }

    /// Waits until all queued messages have arrived or were skipped. Cancel safe.
    pub(super) async fn drain(&mut self) -> Result<()> {
        while !self.is_idle() {
            self.advance().await?;
        }
        Ok(())
    }

    /// Prints no further leased message, and waits for the message that is on its way and for all acks.
    pub(super) async fn finish(mut self) -> Leftover {
        self.closing.cancel();
        let patience = if self.sink.has_reader() { STOP_GRACE } else { Duration::MAX };
        // After a failure, the messages are left over like any others.
        _ = timeout(patience, self.drain()).await;
        let (leased, lost): (Vec<_>, Vec<_>) = self.pending.into_iter().partition(is_leased);
        self.unprinted.extend(leased);
        let failed_count = self.tracker.finish().await;
        Leftover { unprinted: self.unprinted, failed_count, lost_count: lost.len() as u64 }
    }
}

impl Leftover {
    /// Returns `result`, the outcome of the printing, unless messages were lost.
    pub(super) fn check_lost(&self, result: Result<()>) -> Result<()> {
        if self.lost_count == 0 {
            return result;
        }
        let cause = result.err().map_or_else(|| "interrupted".to_owned(), |error| format!("{error:#}"));
        bail!(
            "{cause}; {} delivered at most once and not read, so take only as many as the reader wants, with \
             `bbq subscribe --count`",
            count_with_verb(self.lost_count, "message")
        )
    }
}

fn is_leased(delivery: &Delivery) -> bool {
    !delivery.receipt().is_empty()
}

/// Writes lines and reports on each, until the printer is gone.
fn write_lines(
    sink: &Sink,
    lines: &std_mpsc::Receiver<Line>,
    reports: &mpsc::UnboundedSender<io::Result<Report>>,
) -> io::Result<()> {
    while let Ok(first) = lines.recv() {
        let mut batch = vec![first];
        if !sink.has_reader() {
            // The lines that are waiting share a sync.
            batch.extend(lines.try_iter());
        }
        let mut written = Vec::new();
        let mut must_confirm = false;
        for Line { bytes, lease } in batch {
            if lease.iter().flatten().any(CancellationToken::is_cancelled) {
                written.push(Report::Skipped);
                continue;
            }
            sink.write(&bytes)?;
            written.push(Report::Arrived);
            // No ack waits for the sync of an at-most-once message.
            must_confirm |= lease.is_some() || sink.has_reader();
        }
        if must_confirm {
            sink.confirm()?;
        }
        for report in written {
            _ = reports.send(Ok(report));
        }
    }
    Ok(())
}
