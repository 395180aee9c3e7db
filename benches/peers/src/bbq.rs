//! BBQ: servers with default settings, and its own `bbq bench` as the client.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;
use serde_json::Value;
use tokio::process::Command;
use tokio::time::timeout;

use crate::case::{Publishing, Workload};
use crate::figures::Timing;
use crate::process::{Process, end_all, free_ports};
use crate::settings::Nodes;

/// The timeout for `bbq cluster` commands, including the wait for a complete cluster.
const ANSWER_MAX: Duration = Duration::from_secs(60);

/// The transport under gRPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// QUIC.
    Http3,
    /// TCP with TLS.
    Http2,
    /// TCP without TLS. Nodes still use TLS among themselves.
    Plaintext,
}

/// Running servers.
pub struct Bbq {
    nodes: Vec<Process>,
    program: PathBuf,
    profile: PathBuf,
    transport: Transport,
}

impl Bbq {
    /// Starts the servers with their data in `directory`. Waits until a cluster can tolerate one failure.
    pub async fn start(program: &Path, directory: &Path, transport: Transport, nodes: Nodes) -> Result<Self> {
        let mut profile = directory.join("1/data/client.toml");
        let mut servers = Vec::new();
        let mut urls = Vec::new();
        for number in 1..=nodes.count() {
            let own = directory.join(number.to_string());
            std::fs::create_dir(&own)?;
            let mut command = Command::new(program);
            command.current_dir(&own).args(["serve", "--operations-listen", "", "--log-level", "warn"]);
            if number > 1 {
                let invited: Value =
                    serde_json::from_slice(&ask(program, &profile, &["invite", "--json"]).await?)?;
                command.arg("--join").arg(invited["join_token"].as_str().context("bbq invited nobody")?);
            }
            let [port, plaintext] = free_ports(2)?[..] else { bail!("no two ports are free") };
            command.args(["--listen", &format!("127.0.0.1:{port}"), "--data-dir", "data"]);
            if transport == Transport::Plaintext {
                command.args(["--set", &format!("plaintext.listen=127.0.0.1:{plaintext}")]);
                urls.push(format!("http://127.0.0.1:{plaintext}"));
            }
            let mut server = Process::start("bbq", command, &own, port).await?;
            server.says("next, ").await?;
            servers.push(server);
        }
        if nodes == Nodes::Three {
            ask(program, &profile, &["status", "--wait"]).await?;
        }
        // The first node is the leader.
        if let Some(url) = urls.first() {
            let text = std::fs::read_to_string(&profile)?;
            let token =
                text.lines().find(|line| line.starts_with("token =")).context("the profile has no token")?;
            profile.set_file_name("plaintext.toml");
            std::fs::write(&profile, format!("url = \"{url}\"\n{token}\n"))?;
        }
        Ok(Self { nodes: servers, program: program.to_owned(), profile, transport })
    }

    /// Runs `workload`.
    pub async fn bench(&self, workload: &Workload) -> Result<Timing> {
        let mut command = Command::new(&self.program);
        command.args(["bench", "--json", "--profile"]).arg(&self.profile).kill_on_drop(true);
        match self.transport {
            Transport::Http3 => {}
            Transport::Http2 | Transport::Plaintext => _ = command.arg("--http2"),
        }
        let Workload { messages, rate, size, publishing, producers, consumers, window } = *workload;
        let mut flag = |name: &str, value: u64| _ = command.arg(format!("--{name}={value}"));
        flag("messages", messages);
        flag("size", size.into());
        flag("producers", producers.into());
        flag("consumers", consumers.into());
        flag("window", window.into());
        if let Some(rate) = rate {
            flag("rate", rate.into());
        }
        match publishing {
            Publishing::Batches => {}
            Publishing::Awaited(tasks) => flag("tasks", tasks.into()),
            Publishing::SingleRequests(calls) => {
                flag("batch", 1);
                flag("calls", calls.into());
            }
        }
        let output = command.output().await.context("bbq bench can't be run")?;
        if !output.status.success() {
            bail!("bbq bench failed ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
        }
        let measured: Value =
            serde_json::from_slice(&output.stdout).context("bbq bench did not answer in JSON")?;
        let figure =
            |name: &str| measured[name].as_f64().with_context(|| format!("bbq bench measured no {name}"));
        Ok(Timing {
            per_s: figure("end_to_end_per_s")?,
            p50_us: figure("p50_us")?,
            p99_us: figure("p99_us")?,
        })
    }

    /// Kills the servers, whose data is not needed again.
    pub async fn end(self) -> Result<()> {
        end_all(self.nodes, Signal::KILL).await
    }
}

/// Runs `bbq cluster` with `arguments` and returns its standard output.
async fn ask(program: &Path, profile: &Path, arguments: &[&str]) -> Result<Vec<u8>> {
    let mut command = Command::new(program);
    command.arg("cluster").args(arguments).arg("--profile").arg(profile).kill_on_drop(true);
    let answered = timeout(ANSWER_MAX, command.output()).await;
    let output = answered.with_context(|| format!("bbq cluster {} does not end", arguments.join(" ")))??;
    if !output.status.success() {
        bail!(
            "bbq cluster {} failed: {}",
            arguments.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(output.stdout)
}
