//! [`TestServer`]: runs `bbq serve --ephemeral` for the duration of a test.
//!
//! Invariants:
//! - The client is configured only by the profile that this server wrote, never by `BBQ_URL` or the like.
//! - The server cannot outlive the test process, because it exits when its standard input ends.

use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::{Client, Profile};

/// How long the server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// A server that has not exited after this many checks, 5 ms apart, is killed.
const EXIT_CHECKS_MAX: u32 = 4_000;

/// A throw-away server on a free port of 127.0.0.1. Dropping it ends the process, which deletes its data.
pub struct TestServer {
    profile: Profile,
    profile_path: PathBuf,
    client: Client,
    _process: Process,
}

/// The line that the server prints when it is ready.
#[derive(serde::Deserialize)]
struct Ready {
    profile: PathBuf,
}

impl TestServer {
    /// Starts the program that `BBQ_BINARY` names, or else `bbq` from `PATH`, and connects to it.
    ///
    /// # Errors
    /// If there is no such program, or it is not ready within 60 s. Its warnings go to standard error.
    pub async fn start() -> io::Result<Self> {
        let binary = std::env::var_os("BBQ_BINARY").filter(|path| !path.is_empty());
        Self::start_binary(binary.unwrap_or_else(|| "bbq".into())).await
    }

    /// Like [`TestServer::start`], with the program at `binary`.
    ///
    /// # Errors
    /// Those of [`TestServer::start`].
    pub async fn start_binary(binary: impl Into<PathBuf>) -> io::Result<Self> {
        let binary = binary.into();
        let failed = |kind, cause: &str| {
            io::Error::new(kind, format!("cannot start `{} serve --ephemeral`: {cause}", binary.display()))
        };
        let mut command = Command::new(&binary);
        command.args(["serve", "--ephemeral"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Process(command.spawn().map_err(|error| {
            failed(error.kind(), &format!("{error}; put `bbq` on PATH, or set BBQ_BINARY to its path"))
        })?);
        let stdout = process.0.stdout.take();
        let line = tokio::task::spawn_blocking(move || BufReader::new(stdout?).lines().next()?.ok());
        let line = tokio::time::timeout(START_TIMEOUT, line).await;
        let line = line.map_err(|_| failed(io::ErrorKind::TimedOut, "it is not ready after 60 s"))??;
        let Some(Ready { profile: profile_path }) = line.and_then(|line| serde_json::from_str(&line).ok())
        else {
            return Err(failed(
                io::ErrorKind::Other,
                "it did not report its address; see its standard error",
            ));
        };
        let profile = Profile::load(&profile_path).map_err(io::Error::other)?;
        let client = Client::connect(profile.clone()).await.map_err(io::Error::other)?;
        Ok(Self { profile, profile_path, client, _process: process })
    }

    /// A connected client with all permissions.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The server's URL, `https://127.0.0.1:PORT`.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.profile.url
    }

    /// The administrator's profile, for further clients.
    #[must_use]
    pub fn profile(&self) -> &Profile {
        &self.profile
    }

    /// The absolute path of that profile, for `BBQ_PROFILE` of another process.
    #[must_use]
    pub fn profile_path(&self) -> &Path {
        &self.profile_path
    }
}

impl std::fmt::Debug for TestServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TestServer").field("url", &self.url()).finish_non_exhaustive()
    }
}

/// Ends the server on drop, and waits for it, so that a test leaves nothing behind.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        // A forked child may still hold the pipe.
        #[cfg(unix)]
        let _ = rustix::process::kill_process(
            rustix::process::Pid::from_child(&self.0),
            rustix::process::Signal::TERM,
        );
        for _ in 0..EXIT_CHECKS_MAX {
            if !matches!(self.0.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
