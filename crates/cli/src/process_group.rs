//! [`ProcessGroup`]: ties a shell command and its children to bbq, and tells whether a stop has cut them short.
//!
//! The command leads a process group of its own, which shields it from Ctrl-C. Two small processes go with it,
//! and both read a pipe whose write end only bbq holds:
//!
//! - The *guard* is outside the group. It kills the command's processes when the pipe closes, as it does when bbq
//!   is killed.
//! - The *witness* is inside the group, and handles no signal. Whoever signals the group, or every process of a
//!   service, ends it too. That shows a signal which the command itself has trapped.
//!
//! Invariant: the command starts only after both exist.

use std::io::{self, PipeWriter, Write as _};
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{self, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process_group, test_kill_process_group};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Precedes the command, on the same line so that the shell's errors keep their line numbers.
const GATE: &str = "read -r _ || exit; ";
/// The guard's script. `$1` is the group, and `$2` a variable in the command's environment. On Linux, the variable
/// finds the processes that have left the group, as `timeout` and `setsid` do. Some may fork while they are found.
const GUARD: &str = r#"trap '' HUP INT QUIT TERM
read -r _ && exit
kill -s KILL -- "-$1"
[ /proc/self -ef "/proc/$$" ] || exit
for _ in 1 2 3; do
    found=$(grep -lsF "$2=" /proc/[0-9]*/environ)
    [ -n "$found" ] || exit
    for file in $found; do
        process=${file#/proc/}
        kill -s KILL "${process%/environ}"
    done
done"#;
/// How long a supervisor may take from signalling one process of a service to signalling the next.
const SIGNAL_SPREAD: Duration = Duration::from_millis(100);
/// How long after a signal to the group a stop of bbq counts as the same event. Without one, the signal was the
/// command's own affair, as with `kill 0`.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the children of a command get to follow it, such as a `tee` that copies its output.
const CHILDREN_TIMEOUT: Duration = Duration::from_secs(1);
const CHILDREN_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The processes of one command. Dropping it kills them.
pub(super) struct ProcessGroup {
    id: Pid,
    /// A line dismisses the guard.
    lifeline: PipeWriter,
    // These are not tokio's children, which would each take a file descriptor.
    guard: process::Child,
    witness: process::Child,
}

/// Whether a command's exit status is its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Finished,
    /// bbq is stopping, and the command was signalled too, or has left its children unfinished.
    Interrupted,
}

impl ProcessGroup {
    /// Starts `sh -c command` with standard input piped. `configure` sets its environment and its outputs.
    pub(super) async fn spawn(command: &str, configure: impl FnOnce(&mut Command)) -> Result<(Child, Self)> {
        // The name is unique, so the commands of a nested bbq have both variables.
        let marker = format!("_BBQ_COMMAND_{:032X}", rand::random::<u128>());
        let mut shell = Command::new("sh");
        shell.arg("-c").arg(format!("{GATE}{command}"));
        configure(&mut shell);
        shell.env(&marker, "1").stdin(Stdio::piped()).process_group(0).kill_on_drop(true);
        let mut child = shell.spawn().context("cannot run sh")?;
        let id = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).context("sh has no process id")?;

        let (watched, lifeline) = io::pipe().context("cannot create a pipe")?;
        let companion = |program: &str, group: i32| {
            let mut companion = process::Command::new(program);
            companion.stdin(watched.try_clone()?).stdout(Stdio::null()).stderr(Stdio::null());
            companion.process_group(group);
            io::Result::Ok(companion)
        };
        let group = id.as_raw_nonzero().get();
        let witness = companion("cat", group)?.spawn().context("cannot run cat")?;
        let guard = companion("sh", 0)?
            .args(["-c", GUARD, "bbq-guard", &group.to_string(), &marker])
            .spawn()
            .context("cannot run sh")?;
        if let Some(input) = &mut child.stdin {
            // After a syntax error the shell has exited, and its status says so.
            _ = input.write_all(b"\n").await;
        }
        Ok((child, Self { id, lifeline, guard, witness }))
    }

    /// Kills the command and all processes that it has started.
    pub(super) async fn kill(self) {
        // The group may have exited already.
        _ = kill_process_group(self.id, Signal::KILL);
        self.close().await;
    }

    /// Ends the group of a command that has exited with `status`. Its background processes go on only if it has
    /// succeeded and `stop` is not cancelled: otherwise they would work beside a retry, or outlive bbq.
    pub(super) async fn end(mut self, status: ExitStatus, stop: &CancellationToken) -> Ending {
        if stop.is_cancelled() {
            // The command may have exited before the signal has reached the witness.
            sleep(SIGNAL_SPREAD).await;
        }
        let was_signalled = self.end_witness();
        if was_signalled {
            // The signal may have reached the group before bbq.
            _ = timeout(STOP_TIMEOUT, stop.cancelled()).await;
        }
        let is_stopping = stop.is_cancelled();
        let must_kill = is_stopping || !status.success();
        let is_cut_short = (is_stopping && was_signalled)
            || (must_kill && timeout(CHILDREN_TIMEOUT, emptied(self.id)).await.is_err());
        // Even an empty group may have had children that have left it.
        if must_kill {
            self.kill().await;
        } else {
            // Fails only if somebody has killed the guard.
            _ = self.lifeline.write_all(b"\n");
            self.close().await;
        }
        if is_cut_short && is_stopping { Ending::Interrupted } else { Ending::Finished }
    }

    /// Kills the witness, and returns whether another signal had ended it.
    fn end_witness(&mut self) -> bool {
        _ = self.witness.kill();
        // This blocks only while the kernel removes an idle `cat`.
        let status = self.witness.wait();
        status.is_ok_and(|status| status.signal().is_some_and(|signal| signal != Signal::KILL.as_raw()))
    }

    /// Closes the pipe, and waits until the guard has acted.
    async fn close(self) {
        let Self { lifeline, mut guard, mut witness, .. } = self;
        drop(lifeline);
        _ = tokio::task::spawn_blocking(move || (guard.wait(), witness.wait())).await;
    }
}

/// Waits until `group` has no process.
async fn emptied(group: Pid) {
    while test_kill_process_group(group).is_ok() {
        sleep(CHILDREN_CHECK_INTERVAL).await;
    }
}
