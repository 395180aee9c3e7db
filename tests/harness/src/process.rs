//! A child process with captured output.

use std::fmt;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::watch;

use super::waiting::{TIMEOUT, while_progressing, within};

/// A running process. Dropping it kills the process.
pub struct Process {
    child: Child,
    pub stdin: Option<ChildStdin>,
    pub stdout: Captured,
    pub stderr: Captured,
    /// Whether the test has made replicas differ. Otherwise it fails if the consistency check logs a difference.
    pub may_log_inconsistency: bool,
    label: String,
}

/// One output stream of a process, captured so far.
pub struct Captured {
    label: String,
    output: watch::Receiver<String>,
}

impl Process {
    /// Starts `command` with all three standard streams piped.
    pub fn spawn(mut command: Command) -> Self {
        let label = format!("{:?}", command.as_std());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{label}: {error}"));
        let stdout =
            Captured::read(format!("{label}: stdout"), child.stdout.take().expect("stdout is piped"));
        let stderr =
            Captured::read(format!("{label}: stderr"), child.stderr.take().expect("stderr is piped"));
        Self { stdin: child.stdin.take(), child, stdout, stderr, may_log_inconsistency: false, label }
    }

    /// Panics if the process has been reaped.
    pub fn pid(&self) -> Pid {
        let id = self.child.id().unwrap_or_else(|| panic!("{}: the process has exited", self.label));
        Pid::from_raw(i32::try_from(id).expect("a pid fits")).expect("a pid is not 0")
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).unwrap_or_else(|error| panic!("{}: {error}", self.label));
    }

    /// Returns the exit status if the process has exited.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("wait on a child process")
    }

    /// Waits for the process to exit and for its output to end.
    pub async fn wait(&mut self) -> ExitStatus {
        let Ok(status) = tokio::time::timeout(TIMEOUT, self.child.wait()).await else {
            panic!("{}: still running after {TIMEOUT:?}; {self:?}", self.label)
        };
        self.stdout.wait().await;
        self.stderr.wait().await;
        status.expect("wait on a child process")
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait().await;
    }

    pub async fn write(&mut self, text: &[u8]) {
        let stdin = self.stdin.as_mut().expect("standard input is open");
        within("writing to standard input", stdin.write_all(text)).await.expect("write to standard input");
        stdin.flush().await.expect("flush standard input");
    }

    /// Like [`Self::write`], but does nothing if the process has exited.
    pub async fn try_write(&mut self, text: &[u8]) {
        let stdin = self.stdin.as_mut().expect("standard input is open");
        let _ = within("writing to standard input", stdin.write_all(text)).await;
    }

    pub fn close_stdin(&mut self) {
        self.stdin = None;
    }
}

impl fmt::Debug for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}\n-- stdout --\n{}-- stderr --\n{}", self.label, self.stdout.text(), self.stderr.text())
    }
}

/// Prints the output if the test is failing. Otherwise asserts that the process did not panic, and found no
/// inconsistent replica.
impl Drop for Process {
    fn drop(&mut self) {
        // Wait for the exit, or the process could create files while its directory is being removed.
        if self.child.start_kill().is_ok() {
            for _ in 0..1000 {
                if !matches!(self.child.try_wait(), Ok(None)) {
                    break;
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        if std::thread::panicking() {
            eprintln!("{self:?}");
        } else {
            let log = self.stderr.text();
            assert!(!has_panicked(&log), "{self:?}");
            assert!(self.may_log_inconsistency || !has_logged_inconsistency(&log), "{self:?}");
        }
    }
}

impl Captured {
    fn read(label: String, mut reader: impl AsyncRead + Unpin + Send + 'static) -> Self {
        let (sender, output) = watch::channel(String::new());
        tokio::spawn(async move {
            let mut partial = Vec::new();
            loop {
                let read = reader.read_buf(&mut partial).await.unwrap_or(0);
                // A read may end inside a UTF-8 sequence. Keep the incomplete bytes unless this is EOF.
                let complete = match std::str::from_utf8(&partial) {
                    Err(error) if error.error_len().is_none() && read > 0 => error.valid_up_to(),
                    Ok(_) | Err(_) => partial.len(),
                };
                let text = String::from_utf8_lossy(&partial[..complete]).into_owned();
                partial.drain(..complete);
                sender.send_modify(|output| output.push_str(&text));
                if read == 0 {
                    return;
                }
            }
        });
        Self { label, output }
    }

    pub fn text(&self) -> String {
        self.output.borrow().clone()
    }

    /// Waits until the output satisfies `condition`, and returns it.
    pub async fn until(&self, label: &str, condition: impl Fn(&str) -> bool) -> String {
        let mut output = self.output.clone();
        match tokio::time::timeout(TIMEOUT, output.wait_for(|text| condition(text))).await {
            Ok(Ok(text)) => text.clone(),
            Ok(Err(_)) => panic!("{} ended without {label}:\n{}", self.label, self.text()),
            Err(_) => panic!("{}: no {label} within {TIMEOUT:?}:\n{}", self.label, self.text()),
        }
    }

    /// Like [`Self::until`], but also returns the output if it ends first.
    pub async fn until_or_end(&self, label: &str, condition: impl Fn(&str) -> bool) -> String {
        let mut output = self.output.clone();
        drop(within(&format!("{label} of {}", self.label), output.wait_for(|text| condition(text))).await);
        self.text()
    }

    /// Waits until the output contains `text`, and returns it.
    pub async fn contains(&self, text: &str) -> String {
        self.until(&format!("{text:?}"), |output| output.contains(text)).await
    }

    /// Like [`Self::contains`], but waits as long as `progress` changes.
    pub async fn contains_after(&self, text: &str, progress: impl Fn() -> usize) -> String {
        let mut output = self.output.clone();
        let what = format!("{text:?} of {}", self.label);
        drop(while_progressing(&what, progress, output.wait_for(|output| output.contains(text))).await);
        self.contains(text).await
    }

    /// Like [`Self::contains`], but returns `false` if the output ends first.
    pub async fn prints(&self, text: &str) -> bool {
        let mut output = self.output.clone();
        within(&format!("{text:?} of {}", self.label), output.wait_for(|output| output.contains(text)))
            .await
            .is_ok()
    }

    /// Waits for `count` complete lines and returns them.
    pub async fn lines(&self, count: usize) -> Vec<String> {
        let text = self.until(&format!("line {count}"), |output| output.matches('\n').count() >= count).await;
        text.lines().take(count).map(ToOwned::to_owned).collect()
    }

    async fn wait(&self) {
        let mut output = self.output.clone();
        within(&format!("the end of {}", self.label), async { while output.changed().await.is_ok() {} })
            .await;
    }
}

pub fn has_panicked(log: &str) -> bool {
    log.contains("panicked at")
}

fn has_logged_inconsistency(log: &str) -> bool {
    log.lines().any(|line| line.contains("ERROR") && line.contains("the replicas are inconsistent"))
}
