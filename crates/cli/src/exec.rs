//! `bbq subscribe --exec`: runs a shell command for each message.
//!
//! The body goes to standard input and the metadata into the environment; see [`EXEC_HELP`].
//!
//! Invariant: a message is settled only after its command has exited, and the exit code decides how. The
//! command is killed when its lease is lost or its message is cancelled, and keeps its slot until it has exited.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bbq_client::{Delivery, Nack, RESULT_BYTES_MAX, Settlement};
use bbq_types::stack_trace::{exception_line, is_ending};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::ChildStdout;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle};
use tokio_util::sync::CancellationToken;

use super::exec_variables::Variables;
use super::output::{Output, OutputClosed, print_stderr};
use super::process_group::{Ending, ProcessGroup};
use super::record::{json_object, message_label, text_json};

/// The exit code that dead-letters the message: `EX_DATAERR` in sysexits.h.
pub(super) const EXIT_DEAD_LETTER: i32 = 65;
/// The exit code that snoozes the message, given `--snooze`: `EX_TEMPFAIL` in sysexits.h.
const EXIT_SNOOZE: i32 = 75;
/// How much of the end of a command's standard error is searched for an exception, in bytes.
const STDERR_TAIL_BYTES: usize = 16 << 10;
/// How much of that end is quoted in the reason of a nack.
const QUOTED_BYTES: usize = 512;
/// How much is repeated in the first line of that reason, which has 1 KiB in all.
const SUMMARY_BYTES: usize = 400;
/// The default capacity of a pipe on Linux, so that one read empties it.
const PIPE_BYTES: usize = 64 << 10;

/// The help text of `--exec`.
pub(super) const EXEC_HELP: &str = "\
Run a command for each message, with `sh -c`. Its exit code settles the message:
  0      ack
  65     dead-letter now, without further attempts
  75     with --snooze: not now; the message comes back later and the attempt does not count
  other  nack: the message is retried after the queue's backoff
The exit status and the last 512 bytes of standard error are kept as the message's last failure. A message \
from an at-most-once queue is never retried.

A command is killed, with its children, if the server reports its lease as lost, after `bbq message cancel`, \
and if bbq itself is killed. The background processes of a command that has failed are killed too. While the \
server is out of reach, commands go on, and their results are sent when it is back.

On SIGTERM or Ctrl-C, no new commands start and running ones get --grace to finish. After that, or on a \
further Ctrl-C, they are killed and their messages return to the queue, which counts no attempt.

During such a stop, a message also returns, whatever the exit code, if its command's process group was \
signalled too, as under systemd, or if the command leaves background processes behind. bbq cannot see a signal \
that goes to the command's process alone, so a trap should not exit with 0.

The body is on standard input. The environment has
  BBQ_QUEUE         the queue's name
  BBQ_KIND          empty if it has none
  BBQ_MESSAGE_ID    empty if it has none
  BBQ_SEQUENCE      the message's sequence number
  BBQ_ATTEMPT       the attempt number, starting at 1
  BBQ_PUBLISHED_AT  such as 2026-11-23T17:00:00.000Z
  BBQ_ORDERING_KEY  empty if it has none
  BBQ_FAIRNESS_KEY  empty if it has none
  BBQ_PRIORITY      0 to 9
  BBQ_ATTR_<KEY>    each attribute

<KEY> is the attribute's key in upper case, with _ for everything but ASCII letters and digits. If two \
values would share a name, as with a-b and a_b, or a value has a NUL byte, the command does not run and the \
message is nacked with that reason. `bbq subscribe --json` can read it.";

/// The destination of a command's standard output.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StdoutUse {
    Print,
    /// It is the result of a message with an id. That of other messages is printed.
    Result,
}

/// How a command ended.
struct Exit {
    status: ExitStatus,
    ending: Ending,
    /// The end of its standard error.
    stderr_tail: Vec<u8>,
    /// The start of its standard output, if that is the result.
    stdout_head: Vec<u8>,
}

impl Exit {
    /// The reason of a nack. Lists show only its first line, so that line has the error. The end of standard
    /// error follows.
    fn reason(&self) -> String {
        let tail = String::from_utf8_lossy(&self.stderr_tail);
        let ended = format!("the command ended with {}", self.status);
        let tail = tail.trim();
        if tail.is_empty() {
            return ended;
        }
        let summary = error_in(tail);
        let summary = &summary[..summary.floor_char_boundary(SUMMARY_BYTES)];
        let quoted = &tail[tail.ceil_char_boundary(tail.len().saturating_sub(QUOTED_BYTES))..];
        if summary == quoted {
            format!("{ended}: {summary}")
        } else {
            format!("{ended}: {summary}\n{quoted}")
        }
    }

    /// Whether SIGTERM ended the command, or a child whose status the shell passed on.
    fn was_terminated(&self) -> bool {
        let signal = Signal::TERM.as_raw();
        self.status.signal() == Some(signal) || self.status.code() == Some(128 + signal)
    }
}

/// The last line, where most programs put their error, and the exception if there is a stack trace.
fn error_in(stderr: &str) -> String {
    let last = stderr.lines().next_back().unwrap_or_default();
    match exception_line(stderr) {
        Some(exception) if exception == last.trim() || is_ending(last) => exception.to_owned(),
        // The program may have logged the exception, and failed later for another reason.
        Some(exception) => format!("{exception} … {}", last.trim()),
        None => last.trim().to_owned(),
    }
}

/// Runs `sh -c command` for a delivery and waits for it to exit. Kills it if the delivery is cancelled.
async fn run_for_delivery(
    command: &str,
    stdout: StdoutUse,
    delivery: &Delivery,
    variables: Variables,
    stop: &CancellationToken,
) -> Result<Exit> {
    let is_result = stdout == StdoutUse::Result && delivery.id().is_some() && !delivery.receipt().is_empty();
    let stdout = if is_result { Stdio::piped() } else { Stdio::inherit() };
    run_shell(command, variables, stdout, delivery.body(), &delivery.lost(), stop).await
}

async fn run_shell(
    command: &str,
    variables: Variables,
    stdout: Stdio,
    body: &[u8],
    kill: &CancellationToken,
    stop: &CancellationToken,
) -> Result<Exit> {
    let (mut child, group) = ProcessGroup::spawn(command, |shell| {
        variables.apply(shell);
        shell.stdout(stdout).stderr(Stdio::piped());
    })
    .await?;
    let input = child.stdin.take();
    let write_body = async move {
        if let Some(mut input) = input
            && let Err(error) = input.write_all(body).await
            && error.kind() != io::ErrorKind::BrokenPipe
        {
            return error;
        }
        // Either the whole body was written, or the command closed its input. In both cases, only the exit
        // status matters now.
        std::future::pending().await
    };
    tokio::pin!(write_body);
    let mut stderr = child.stderr.take().context("cannot read the command's standard error")?;
    let mut buffer = vec![0; PIPE_BYTES];
    let mut stderr_tail = Vec::new();
    let mut is_open = true;
    let mut stdout = child.stdout.take();
    let mut stdout_buffer = vec![0; if stdout.is_some() { PIPE_BYTES } else { 0 }];
    let mut stdout_head = Vec::new();
    let exited = async {
        loop {
            tokio::select! {
                biased;
                status = child.wait() => return status.context("cannot wait for the command"),
                error = &mut write_body => return Err(error).context("cannot write the body to the command"),
                Some(read) = async { Some(stdout.as_mut()?.read(&mut stdout_buffer).await) } => match read {
                    Ok(0) | Err(_) => stdout = None,
                    Ok(length) => keep_head(&stdout_buffer[..length], &mut stdout_head),
                },
                read = stderr.read(&mut buffer), if is_open => match read {
                    Ok(0) | Err(_) => is_open = false,
                    Ok(length) => forward_stderr(&buffer[..length], &mut stderr_tail).await,
                },
            }
        }
    };
    let Some(status) = kill.run_until_cancelled(exited).await else {
        group.kill().await;
        // Even SIGKILL does not end a process that waits for a hung disk.
        let status = child.wait().await.context("cannot wait for the command")?;
        // The command may have exited just before the kill.
        finish_stdout(stdout, &mut stdout_buffer, &mut stdout_head);
        return Ok(Exit { status, ending: Ending::Finished, stderr_tail, stdout_head });
    };
    let status = status?;
    let ending = group.end(status, stop).await;
    if is_open {
        // A background process may keep the pipe open, so take what is there instead of waiting for its end.
        let length = rustix::io::read(&stderr, &mut buffer[..]).unwrap_or(0);
        forward_stderr(&buffer[..length], &mut stderr_tail).await;
        tokio::spawn(async move { tokio::io::copy(&mut stderr, &mut tokio::io::stderr()).await });
    }
    finish_stdout(stdout, &mut stdout_buffer, &mut stdout_head);
    Ok(Exit { status, ending, stderr_tail, stdout_head })
}

/// Appends `output` to `head`, up to one byte more than a result may have, which marks it as too large.
fn keep_head(output: &[u8], head: &mut Vec<u8>) {
    head.extend(output.iter().take(RESULT_BYTES_MAX + 1 - head.len()));
}

/// Takes what an exited command has left in the pipe, and discards what its background processes write later.
fn finish_stdout(stdout: Option<ChildStdout>, buffer: &mut [u8], head: &mut Vec<u8>) {
    let Some(mut stdout) = stdout else { return };
    let length = rustix::io::read(&stdout, &mut *buffer).unwrap_or(0);
    keep_head(&buffer[..length], head);
    tokio::spawn(async move { tokio::io::copy(&mut stdout, &mut tokio::io::sink()).await });
}

/// Copies a command's output to our standard error, and keeps its end in `tail`.
async fn forward_stderr(output: &[u8], tail: &mut Vec<u8>) {
    tail.extend_from_slice(output);
    tail.drain(..tail.len().saturating_sub(STDERR_TAIL_BYTES));
    let mut stderr = tokio::io::stderr();
    // A closed standard error must not fail the message.
    _ = stderr.write_all(output).await;
    _ = stderr.flush().await;
}

/// Runs the `--exec` command for each message, and settles the message by its exit code.
pub(super) struct CommandRunner {
    command: String,
    stdout: StdoutUse,
    /// Cancelled by the first SIGTERM or Ctrl-C.
    stop: CancellationToken,
    /// Cancelling this token stops the worker. That happens on a signal, or after an error.
    pub(super) stop_fetching: CancellationToken,
    results: Mutex<ResultRecorder>,
}

struct ResultRecorder {
    output: Output,
    snooze: Option<Duration>,
    /// Cancelled by the first SIGTERM or Ctrl-C.
    stop: CancellationToken,
    tracker: Option<SettlementTracker>,
    first_error: Result<()>,
}

impl CommandRunner {
    pub(super) fn new(
        command: &str,
        stdout: StdoutUse,
        snooze: Option<Duration>,
        stop: CancellationToken,
        output: Output,
    ) -> Arc<Self> {
        let stop_fetching = stop.child_token();
        let tracker = Some(SettlementTracker::start());
        let results = ResultRecorder { output, snooze, stop: stop.clone(), tracker, first_error: Ok(()) };
        Arc::new(Self {
            command: command.to_owned(),
            stdout,
            stop,
            stop_fetching,
            results: Mutex::new(results),
        })
    }

    /// The worker's handler: runs the command, and then settles the message.
    pub(super) fn start(
        self: &Arc<Self>,
        delivery: Delivery,
    ) -> impl Future<Output = Result<(), JoinError>> + use<> {
        let runner = Arc::clone(self);
        // The worker drops this handler if it cancels it. The task then keeps the delivery, and with it the
        // slot, until the command has exited.
        tokio::spawn(async move {
            let exit = match Variables::of(&delivery) {
                Ok(variables) => {
                    Ok(run_for_delivery(&runner.command, runner.stdout, &delivery, variables, &runner.stop)
                        .await)
                }
                Err(problem) => Err(format!("the command did not run: {problem}")),
            };
            // A cancelled message still has its lease.
            if delivery.lost().is_cancelled() && !delivery.cancel_requested().is_cancelled() {
                return;
            }
            let mut results = runner.lock_results();
            let settled = match exit {
                Ok(exit) => results.settle(delivery, exit),
                Err(reason) => results.refuse(delivery, reason),
            };
            if let Err(error) = settled {
                runner.stop_fetching.cancel();
                results.first_error = std::mem::replace(&mut results.first_error, Ok(())).and(Err(error));
            }
        })
    }

    /// Waits for all settlements. Returns how many failed, or the first other error.
    pub(super) async fn finish(&self) -> Result<u64> {
        let tracker = self.lock_results().tracker.take();
        let failed_settlements = match tracker {
            Some(tracker) => tracker.finish().await,
            None => 0,
        };
        std::mem::replace(&mut self.lock_results().first_error, Ok(()))?;
        Ok(failed_settlements)
    }

    fn lock_results(&self) -> MutexGuard<'_, ResultRecorder> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResultRecorder {
    /// Nacks a message whose command has not run, and reports that. Other messages go on.
    fn refuse(&mut self, delivery: Delivery, reason: String) -> Result<()> {
        let Some(tracker) = &self.tracker else { return Ok(()) };
        let subject = Subject::of(&delivery);
        let outcome = if delivery.is_at_most_once() { "lost" } else { "nacked" };
        print_stderr(format_args!("{}: {reason}; {outcome}", subject.label()));
        tracker.track(delivery.nack_with(Nack { reason, ..Nack::new() }));
        self.output.print_if_json(&subject.into_json(outcome, None))
    }

    /// Settles a message by its command's exit status, and reports the outcome.
    fn settle(&mut self, delivery: Delivery, exit: Result<Exit>) -> Result<()> {
        let is_redeliverable = !delivery.is_at_most_once();
        let subject = Subject::of(&delivery);
        let label = subject.label();
        let Some(tracker) = &self.tracker else { return Ok(()) };
        let exit = match exit {
            Ok(exit) => exit,
            Err(error) => {
                tracker.track(delivery.nack_with(Nack { reason: format!("{error:#}"), ..Nack::new() }));
                let loss_note =
                    if is_redeliverable { "" } else { "; it was delivered at most once and is lost" };
                return Err(anyhow!("{label}: {error:#}{loss_note}"));
            }
        };
        let status = exit.status;
        let is_interrupted = exit.ending == Ending::Interrupted;
        // Every further command that prints would fail too, and use an attempt.
        let has_lost_reader = !status.success() && bbq_os::sink::has_lost_reader(io::stdout());
        let (outcome, nack) = match (status.code(), self.snooze) {
            (Some(0), _) if !is_interrupted => ("acked", None),
            _ if !is_redeliverable => ("lost", Some(Nack { reason: exit.reason(), ..Nack::new() })),
            _ if delivery.cancel_requested().is_cancelled() => {
                ("cancelled", Some(Nack { reason: exit.reason(), ..Nack::new() }))
            }
            _ if is_interrupted || has_lost_reader => ("returned", Some(Nack::unstarted())),
            (Some(EXIT_DEAD_LETTER), _) => ("dead-lettered", Some(Nack::dead_letter(exit.reason()))),
            (Some(EXIT_SNOOZE), Some(delay)) => ("snoozed", Some(Nack::snooze(delay))),
            // A supervisor such as systemd sends SIGTERM to the commands too.
            _ if self.stop.is_cancelled() && exit.was_terminated() => ("returned", Some(Nack::unstarted())),
            _ => ("nacked", Some(Nack { reason: exit.reason(), ..Nack::new() })),
        };
        tracker.track(match nack {
            Some(nack) => delivery.nack_with(nack),
            None => {
                delivery.set_result(exit.stdout_head);
                delivery.ack()
            }
        });
        if !matches!(outcome, "acked" | "snoozed") {
            let note = if is_redeliverable { outcome } else { "delivered at most once and lost" };
            let how = if is_interrupted { "was interrupted and ended" } else { "ended" };
            print_stderr(format_args!("{label}: the command {how} with {status}, {note}"));
        }
        if has_lost_reader {
            return Err(OutputClosed.into());
        }
        self.output.print_if_json(&subject.into_json(outcome, status.code()))
    }
}

/// What a report says of a message, which its settlement consumes.
struct Subject {
    queue: String,
    sequence: u64,
    kind: String,
    id: String,
    attempt: u32,
}

impl Subject {
    fn of(delivery: &Delivery) -> Self {
        Self {
            queue: delivery.queue().to_owned(),
            sequence: delivery.sequence(),
            kind: delivery.message().kind.clone(),
            id: delivery.message().id.clone(),
            attempt: delivery.attempt(),
        }
    }

    fn label(&self) -> String {
        message_label(self.sequence, &self.kind, &self.id)
    }

    fn into_json(self, outcome: &str, exit_code: Option<i32>) -> serde_json::Value {
        let fields = json_object([
            ("queue", self.queue.into()),
            ("sequence", self.sequence.into()),
            ("kind", text_json(&self.kind)),
            ("id", text_json(&self.id)),
            ("attempt", self.attempt.into()),
            ("outcome", outcome.into()),
            ("exit_code", exit_code.into()),
        ]);
        fields.into()
    }
}

/// Awaits settlements in a background task, and prints a warning for those that fail.
pub(super) struct SettlementTracker {
    settlements: mpsc::UnboundedSender<Settlement>,
    task: JoinHandle<u64>,
}

impl SettlementTracker {
    pub(super) fn start() -> Self {
        // The channel cannot grow without bound, because the server limits the deliveries in flight.
        let (settlements, mut inbox) = mpsc::unbounded_channel::<Settlement>();
        let task = tokio::spawn(async move {
            let mut failed = 0;
            let mut last_warning = String::new();
            while let Some(settlement) = inbox.recv().await {
                if let Err(error) = settlement.await {
                    let message = error.to_string();
                    // All settlements of a batch fail with the same error, so skip repeated warnings.
                    if message != last_warning {
                        print_stderr(format_args!("warning: {message}"));
                        last_warning = message;
                    }
                    failed += 1;
                }
            }
            failed
        });
        Self { settlements, task }
    }

    pub(super) fn track(&self, settlement: Settlement) {
        // The task lives until `finish`.
        self.settlements.send(settlement).ok();
    }

    /// Waits for all settlements, and returns how many failed.
    pub(super) async fn finish(self) -> u64 {
        drop(self.settlements);
        self.task.await.unwrap_or_default()
    }
}
