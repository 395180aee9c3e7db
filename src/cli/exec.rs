//! `bbq subscribe --exec`: runs a shell command for each message.
//!
//! The body goes to standard input and the metadata into the environment; see [`EXEC_HELP`].
//!
//! Invariant: a message is settled (acked, nacked or dead-lettered) only after its command has exited. The
//! exit code decides which of the three happens.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, anyhow, bail};
use bbq_client::{Delivery, Error, Nack, Settlement};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::output::{Output, print_stderr};
use super::record::{count_with_verb, format_time, json_object};

/// The exit code that dead-letters the message: `EX_DATAERR` in sysexits.h.
pub(super) const EXIT_DEAD_LETTER: i32 = 65;

/// The help text of `--exec`.
pub(super) const EXEC_HELP: &str = "\
Run a command for each message, with `sh -c`. Its exit code settles the message:
  0      ack
  65     dead-letter now, without further attempts
  other  nack: the message is retried after the queue's backoff
A message from an at-most-once queue is never retried.

On SIGTERM or Ctrl-C, no new commands start and running ones get --grace to finish. Then they are killed \
and their messages return to the queue.

The body is on standard input. The environment has
  BBQ_QUEUE         the queue's name
  BBQ_SEQUENCE      the message's sequence number
  BBQ_ATTEMPT       the attempt number, starting at 1
  BBQ_PUBLISHED_AT  such as 2026-11-23T17:00:00.000Z
  BBQ_ORDERING_KEY  empty if it has none
  BBQ_PRIORITY      0 to 9
  BBQ_ATTR_<KEY>    each attribute

<KEY> is the attribute's key in upper case, with _ for everything but ASCII letters and digits. If several \
keys map to one name, such as a-b and a_b, the last in byte order wins: a_b. A value with a NUL byte is \
omitted.";

/// Runs `sh -c command` for a delivery and waits for it to exit. Dropping the future kills the command.
pub(super) async fn run_for_delivery(command: &str, delivery: &Delivery) -> Result<ExitStatus> {
    let mut variables = attribute_variables(delivery.attributes());
    variables.push(("BBQ_QUEUE".to_owned(), delivery.queue().to_owned()));
    variables.push(("BBQ_SEQUENCE".to_owned(), delivery.sequence().to_string()));
    variables.push(("BBQ_ATTEMPT".to_owned(), delivery.attempt().to_string()));
    variables
        .push(("BBQ_PUBLISHED_AT".to_owned(), delivery.published_at().map(format_time).unwrap_or_default()));
    variables.push(("BBQ_ORDERING_KEY".to_owned(), delivery.message().ordering_key.clone()));
    variables.push(("BBQ_PRIORITY".to_owned(), delivery.message().priority.to_string()));
    run_shell(command, variables, delivery.body()).await
}

async fn run_shell(command: &str, variables: Vec<(String, String)>, body: &[u8]) -> Result<ExitStatus> {
    let mut child = Command::new("sh")
        .arg("-c")
        .arg(command)
        .envs(variables)
        .stdin(Stdio::piped())
        // A separate process group shields the command from Ctrl-C, and lets us kill its children too.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .context("cannot run sh")?;
    let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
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
    tokio::select! {
        biased;
        status = child.wait() => {
            group.0 = None;
            status.context("cannot wait for the command")
        }
        error = write_body => Err(error).context("cannot write the body to the command"),
    }
}

/// Kills a command's process group on drop. Killing only `sh` would leave its children working on a message
/// that another consumer now has.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The group may have exited already.
            _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Converts attributes to environment variables, sorted by key so that name collisions resolve
/// deterministically. Skips values with a NUL byte, which the environment cannot hold.
fn attribute_variables(attributes: &HashMap<String, String>) -> Vec<(String, String)> {
    let name = |key: &str| {
        let part = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        format!("BBQ_ATTR_{}", key.chars().map(part).collect::<String>())
    };
    let representable = attributes.iter().filter(|(_, value)| !value.contains('\0'));
    let sorted: BTreeMap<_, _> = representable.collect();
    sorted.into_iter().map(|(key, value)| (name(key), value.clone())).collect()
}

/// Runs the `--exec` command for each message, and settles the message by its exit code.
pub(super) struct CommandRunner {
    command: String,
    /// How many more commands to start; `None` means no limit.
    remaining: Mutex<Option<u64>>,
    /// Cancelling this token stops the fetching of messages. That happens when `--count` commands have
    /// started, or after an error.
    pub(super) stop_fetching: CancellationToken,
    results: Mutex<ResultRecorder>,
}

struct ResultRecorder {
    output: Output,
    tracker: Option<SettlementTracker>,
    first_error: Result<()>,
}

impl CommandRunner {
    pub(super) fn new(command: &str, count: Option<u64>, output: Output) -> Arc<Self> {
        let results =
            ResultRecorder { output, tracker: Some(SettlementTracker::start()), first_error: Ok(()) };
        Arc::new(Self {
            command: command.to_owned(),
            remaining: Mutex::new(count),
            stop_fetching: CancellationToken::new(),
            results: Mutex::new(results),
        })
    }

    /// Counts a message towards `--count`. The returned future runs the command and then settles the message.
    pub(super) fn start(
        self: &Arc<Self>,
        delivery: Delivery,
    ) -> impl Future<Output = Result<(), Error>> + use<> {
        let mut remaining = self.remaining.lock().unwrap_or_else(PoisonError::into_inner);
        *remaining = remaining.map(|remaining| remaining.saturating_sub(1));
        if *remaining == Some(0) {
            self.stop_fetching.cancel();
        }
        drop(remaining);
        let runner = Arc::clone(self);
        async move {
            let status = run_for_delivery(&runner.command, &delivery).await;
            let settled = runner.lock_results().settle(delivery, status);
            if let Err(error) = settled {
                runner.stop_fetching.cancel();
                let mut results = runner.lock_results();
                results.first_error = std::mem::replace(&mut results.first_error, Ok(())).and(Err(error));
            }
            Ok(())
        }
    }

    /// Waits for all settlements, and returns the first error.
    pub(super) async fn finish(&self) -> Result<()> {
        let tracker = self.lock_results().tracker.take();
        let failed_settlements = match tracker {
            Some(tracker) => tracker.finish().await,
            None => 0,
        };
        std::mem::replace(&mut self.lock_results().first_error, Ok(()))?;
        let has_count_limit = self.remaining.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        if has_count_limit && failed_settlements > 0 {
            bail!("{} not settled and will be redelivered", count_with_verb(failed_settlements, "message"));
        }
        Ok(())
    }

    fn lock_results(&self) -> MutexGuard<'_, ResultRecorder> {
        self.results.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ResultRecorder {
    /// Settles a message by its command's exit status, and reports the outcome.
    fn settle(&mut self, delivery: Delivery, status: Result<ExitStatus>) -> Result<()> {
        // A message from an at-most-once queue has no receipt and cannot be redelivered.
        let is_redeliverable = !delivery.receipt().is_empty();
        let (sequence, attempt, queue) =
            (delivery.sequence(), delivery.attempt(), delivery.queue().to_owned());
        let Some(tracker) = &self.tracker else { return Ok(()) };
        let status = match status {
            Ok(status) => status,
            Err(error) => {
                tracker.track(delivery.nack());
                let loss_note =
                    if is_redeliverable { "" } else { "; it was delivered at most once and is lost" };
                return Err(anyhow!("message {sequence}: {error:#}{loss_note}"));
            }
        };
        let (outcome, note) = match (status.code(), is_redeliverable) {
            (Some(0), _) => ("acked", ""),
            (_, false) => ("lost", "delivered at most once and lost"),
            (Some(EXIT_DEAD_LETTER), true) => ("dead-lettered", "dead-lettered"),
            (_, true) => ("nacked", "nacked"),
        };
        tracker.track(match outcome {
            "acked" => delivery.ack(),
            "dead-lettered" => {
                delivery.nack_with(Nack::dead_letter(format!("the command ended with {status}")))
            }
            _ => delivery.nack(),
        });
        if !note.is_empty() {
            print_stderr(format_args!("message {sequence}: the command ended with {status}, {note}"));
        }
        let json = json_object([
            ("queue", queue.into()),
            ("sequence", sequence.into()),
            ("attempt", attempt.into()),
            ("outcome", outcome.into()),
            ("exit_code", status.code().into()),
        ]);
        self.output.print_if_json(&json.into())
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
            let (mut failed, mut last_warning) = (0, String::new());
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

#[cfg(test)]
mod tests {
    use super::*;

    // Only the integration tests spawn commands. Between fork and exec, a child of this process would hold
    // the file locks of other tests' stores.

    fn variables_of(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        let map: HashMap<_, _> =
            pairs.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        attribute_variables(&map)
    }

    #[test]
    fn attributes_become_variables_unless_they_contain_nul() {
        let variables = variables_of(&[("content-type", "a b"), ("nul", "a\0b"), ("größe", "5")]);
        let expected = [("BBQ_ATTR_CONTENT_TYPE", "a b"), ("BBQ_ATTR_GR__E", "5")];
        assert_eq!(variables, expected.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    /// Repeated, because a `HashMap`'s iteration order is random.
    #[test]
    fn the_last_of_colliding_attribute_keys_wins() {
        for _ in 0..20 {
            let variables =
                variables_of(&[("a-b", "1"), ("a.b", "2"), ("a_b", "3"), ("A_B", "0"), ("a b", "4")]);
            assert!(variables.iter().all(|(name, _)| name == "BBQ_ATTR_A_B"), "{variables:?}");
            assert_eq!(variables.last().map(|(_, value)| value.as_str()), Some("3"));
        }
    }
}
