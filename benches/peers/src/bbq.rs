//! BBQ: servers with default settings, and the Rust client.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bbq_client::{Client, Message, Profile, Subscription};
use bytes::Bytes;
use rustix::process::Signal;
use tokio::process::Command;
use tokio::time::timeout;

use crate::delay::DelayProxy;
use crate::peer::{self, Peer};
use crate::process::{Process, end_all, free_ports};
use crate::run::{Run, Times, times};
use crate::system::Nodes;

const QUEUE: &str = "bench";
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
    profile: Profile,
    _proxies: Vec<DelayProxy>,
}

/// A producer's connection.
pub struct Producer(Client);

/// A consumer's subscription, on a connection of its own.
pub struct Consumer {
    subscription: Subscription,
    client: Client,
}

impl Bbq {
    /// Starts the servers with their data in `directory`. Waits until a cluster can tolerate one failure.
    /// `round_trip` is added between the nodes, but not for the clients.
    pub async fn start(
        program: &Path,
        directory: &Path,
        transport: Transport,
        nodes: Nodes,
        round_trip: Option<Duration>,
    ) -> Result<Self> {
        let profile = directory.join("1/data/client.toml");
        let mut servers = Vec::new();
        let all_ports = free_ports(3 * nodes.count())?;
        let (ports, other_ports) = all_ports.split_at(nodes.count().into());
        let (plaintext_ports, proxy_ports) = other_ports.split_at(nodes.count().into());
        let mut proxies = Vec::new();
        if let Some(round_trip) = round_trip {
            for (&proxy_port, &port) in proxy_ports.iter().zip(ports) {
                proxies.push(DelayProxy::start(proxy_port, port, round_trip)?);
            }
        }
        let advertised_ports = if round_trip.is_some() { proxy_ports } else { ports };
        let peers: Vec<_> = advertised_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let secret = directory.join("cluster.secret");
        std::fs::write(&secret, "the secret of a benchmark on loopback")?;
        std::fs::set_permissions(&secret, Permissions::from_mode(0o600))?;
        for (index, &port) in ports.iter().enumerate() {
            let number = index + 1;
            let own = directory.join(number.to_string());
            std::fs::create_dir(&own)?;
            let serve = || {
                let mut command = Command::new(program);
                command.current_dir(&own).args(["serve", "--operations-listen", "", "--log-level", "warn"]);
                command.args(["--listen", &format!("127.0.0.1:{port}"), "--data-dir", "data"]);
                command.args(["--set", &format!("advertise={}", peers[index])]);
                command
            };
            let mut command = serve();
            command.args(["--set", "cluster.secret_file=../cluster.secret"]);
            if number == 1 {
                // The first node starts alone and admits the others, so that it is the leader. It takes the
                // secret only once it has data.
                let mut first_run = Process::start("bbq", serve(), &own, port).await?;
                first_run.says("next, ").await?;
                first_run.end(Signal::TERM).await?;
            } else {
                command.args(["--set", &format!("cluster.peers=[{}]", peers.join(","))]);
            }
            if transport == Transport::Plaintext {
                command.args(["--set", &format!("plaintext.listen=127.0.0.1:{}", plaintext_ports[index])]);
            }
            let mut server = Process::start("bbq", command, &own, port).await?;
            server.says("next, ").await?;
            servers.push(server);
        }
        if nodes == Nodes::Three {
            ask(program, &profile, &["status", "--wait", "--http2"]).await?;
        }
        let mut profile = Profile::load(&profile)?;
        profile.transport = match transport {
            Transport::Http3 => bbq_client::Transport::Http3,
            Transport::Http2 | Transport::Plaintext => bbq_client::Transport::Http2,
        };
        // The first node is the leader.
        if transport == Transport::Plaintext {
            profile.url = format!("http://127.0.0.1:{}", plaintext_ports[0]);
            profile.ca = None;
        } else {
            profile.url = format!("https://127.0.0.1:{}", ports[0]);
        }
        let bbq = Self { nodes: servers, profile, _proxies: proxies };
        bbq.connect().await?.create_queue(QUEUE, bbq_client::proto::QueueSettings::default()).await?;
        Ok(bbq)
    }

    async fn connect(&self) -> Result<Client> {
        Ok(Client::connect(self.profile.clone()).await?)
    }
}

impl Peer for Bbq {
    type Producer = Producer;
    type Consumer = Consumer;

    async fn producer(&self) -> Result<Producer> {
        Ok(Producer(self.connect().await?))
    }

    async fn consumer(&self, window: u16) -> Result<Consumer> {
        let client = self.connect().await?;
        let builder = client.subscribe(QUEUE).max_in_flight(window.into()).max_in_flight_bytes(256 << 20);
        Ok(Consumer { subscription: builder.start().await?, client })
    }

    async fn left(&self) -> Result<u64> {
        let stats = self.connect().await?.get_queue(QUEUE).await?.stats.unwrap_or_default();
        Ok(stats.ready + stats.leased)
    }

    async fn end(self) -> Result<()> {
        end_all(self.nodes, Signal::KILL).await
    }
}

impl peer::Producer for Producer {
    const BATCH: u16 = 256;

    async fn publish(&self, bodies: Vec<Vec<u8>>) -> Result<()> {
        let messages = bodies.into_iter().map(|body| Message::new(Bytes::from(body))).collect();
        self.0.publish_all(QUEUE, messages).await?;
        Ok(())
    }

    async fn publish_one(&self, body: Vec<u8>) -> Result<()> {
        self.0.publish(QUEUE, Message::new(Bytes::from(body))).await?;
        Ok(())
    }
}

impl peer::Consumer for Consumer {
    async fn consume(mut self, run: Arc<Run>) -> Result<Times> {
        let mut times = times()?;
        while !run.is_done() {
            let delivery = tokio::select! {
                biased;
                delivery = self.subscription.next() => delivery.context("BBQ ended the subscription")??,
                () = run.done() => break,
            };
            run.received(delivery.body(), &mut times).await?;
            delivery.ack_later();
        }
        // Returns when the server has the last acks.
        self.subscription.close().await;
        self.client.close().await;
        Ok(times)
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
