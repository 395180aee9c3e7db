//! The server under test: either the server that the client profile points to, or a child process with a
//! temporary data directory.
//!
//! The server's process id and metrics are available only if it is such a child process.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_client::{Client, Error, Profile, Transport, proto};
use clap::{Args, ValueEnum};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::argument::choice;
use crate::connection::load_profile;
use crate::deletion::message_count;
use crate::global_args::GlobalArgs;
use crate::record::count_with_noun;

/// The description of a benchmark's queue, which marks the queue as safe to use again.
const QUEUE_DESCRIPTION: &str = "Created by bbq bench";

pub struct BenchServer {
    profile: Profile,
    spawned: Option<SpawnedServer>,
    durability: BenchDurability,
}

/// A spawned server. It is killed on drop.
struct SpawnedServer {
    child: Child,
    directory: TempDir,
    operations_address: String,
}

impl BenchServer {
    /// Finds the server, or with `--spawn` runs `program` with these `key=value` settings.
    pub async fn open(
        program: &Path,
        target_args: &TargetArgs,
        global: &GlobalArgs,
        settings: Vec<String>,
    ) -> Result<Self> {
        let (spawned, mut profile) = if target_args.spawn {
            let spawned = SpawnedServer::start(
                program,
                tempfile::tempdir().context("cannot create a temporary data directory")?,
                settings,
            )
            .await?;
            let profile = Profile::load(spawned.profile_path())?;
            (Some(spawned), profile)
        } else {
            (None, load_profile(global.profile.as_deref())?)
        };
        // Pin the transport: a silent fallback to HTTP/2 would make the results misleading.
        if global.http2 {
            profile.transport = Transport::Http2;
        } else if profile.transport == Transport::Auto && profile.url.to_lowercase().starts_with("https:") {
            profile.transport = Transport::Http3;
        }
        Ok(Self { profile, spawned, durability: target_args.durability })
    }

    /// Opens a new connection.
    pub async fn connect(&self) -> Result<Client> {
        Ok(Client::connect_within(Duration::ZERO, self.profile.clone()).await?)
    }

    /// Creates the benchmark's queue. Fails if it exists, unless an earlier benchmark has left it empty. Even an
    /// empty queue can have workers, which would take the benchmark's messages for jobs.
    pub async fn create_queue(&self, client: &Client, queue: &str) -> Result<()> {
        let existing = match client.get_queue(queue).await {
            Err(Error::NotFound(_)) => None,
            existing => existing?.settings,
        };
        if existing.is_some_and(|settings| settings.description != QUEUE_DESCRIPTION) {
            bail!("queue {queue} exists, and `bbq bench` has not created it; give --queue a new name");
        }
        let durability = match self.durability {
            BenchDurability::Synced => proto::Durability::Synced,
            BenchDurability::Buffered => proto::Durability::Buffered,
        };
        let settings = proto::QueueSettings {
            durability: durability.into(),
            description: QUEUE_DESCRIPTION.to_owned(),
            ..Default::default()
        };
        let created = client.create_queue(queue, settings).await?;
        let held = message_count(&created.stats.unwrap_or_default());
        if held > 0 {
            bail!(
                "queue {queue} holds {}; give --queue a new name or, if an interrupted benchmark has left them, \
                 run `bbq queue purge {queue}`",
                count_with_noun(held, "message")
            );
        }
        Ok(())
    }

    /// The process id of a spawned server.
    pub fn pid(&self) -> Option<u32> {
        self.spawned.as_ref().and_then(|spawned| spawned.child.id())
    }

    /// The address of a spawned server's metrics endpoint.
    pub fn operations_address(&self) -> Option<&str> {
        self.spawned.as_ref().map(|spawned| spawned.operations_address.as_str())
    }

    /// Shuts a spawned server down gracefully.
    pub async fn shut_down(mut self) -> Result<()> {
        match &mut self.spawned {
            Some(spawned) => spawned.stop().await,
            None => Ok(()),
        }
    }
}

impl SpawnedServer {
    async fn start(program: &Path, directory: TempDir, settings: Vec<String>) -> Result<Self> {
        let mut child = Command::new(program)
            .args([
                "serve",
                "--listen",
                "127.0.0.1:0",
                "--operations-listen",
                "127.0.0.1:0",
                "--log-level",
                "warn",
            ])
            .arg("--data-dir")
            .arg(directory.path().join("data"))
            .args(settings.into_iter().map(|setting| format!("--set={setting}")))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let stdout = child.stdout.take().context("cannot read the server's standard output")?;
        let mut lines = BufReader::new(stdout).lines();
        let mut operations_address = None;
        while let Some(line) = lines.next_line().await? {
            if let Some((_, rest)) = line.split_once("operations at http://") {
                operations_address = rest.split_whitespace().next().map(str::to_owned);
            }
            if line.starts_with("next,") {
                break;
            }
        }
        let operations_address = operations_address.context("the server did not start")?;
        Ok(Self { child, directory, operations_address })
    }

    fn profile_path(&self) -> PathBuf {
        self.directory.path().join("data/client.toml")
    }

    async fn stop(&mut self) -> Result<()> {
        let id = self.child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        if let Some(id) = id {
            kill_process(id, Signal::TERM).context("cannot signal the server")?;
        }
        self.child.wait().await?;
        Ok(())
    }
}

/// The server to measure.
#[derive(Clone, Debug, Args)]
pub struct TargetArgs {
    /// Start a temporary server instead of using the one in the profile
    #[arg(long, conflicts_with = "profile")]
    pub spawn: bool,
    /// The durability of the benchmark's queue
    #[arg(long, value_parser = choice::<BenchDurability>(), default_value = "synced")]
    pub durability: BenchDurability,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BenchDurability {
    Synced,
    Buffered,
}
