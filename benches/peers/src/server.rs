//! A running system of any kind, and one measured run against it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::time::{sleep, timeout};

use crate::bbq::{Bbq, Transport};
use crate::case::Workload;
use crate::drive::drive;
use crate::figures::Figures;
use crate::nats::{Nats, Syncing};
use crate::peer::Peer as _;
use crate::postgres::Postgres;
use crate::rabbitmq::RabbitMq;
use crate::redis::{Encryption, Redis};
use crate::settings::Settings;
use crate::system::{Nodes, System};

/// Time for the server to notice that the last run's consumers are gone.
const PAUSE: Duration = Duration::from_millis(30);
/// A run that has not ended this long after its last publish has lost a message.
const DRAIN_MAX: Duration = Duration::from_secs(120);
/// The slowest rate at which a backlog may be filled, in messages per second.
const FILL_RATE_MIN: u64 = 2_000;

/// All nodes of a system.
pub enum Server {
    Bbq(Box<Bbq>),
    Redis(Box<Redis>),
    Nats(Nats),
    RabbitMq(RabbitMq),
    Postgres(Postgres),
}

impl Server {
    /// Starts `system` in the empty directory `path`.
    pub async fn start(system: System, nodes: Nodes, settings: &Settings, path: &Path) -> Result<Self> {
        let program = &settings.program(system)?;
        let bbq = |transport| Bbq::start(program, path, transport, nodes, settings.node_round_trip);
        let redis = |encryption| Redis::start(program, path, encryption);
        Ok(match system {
            System::BbqPlain => Self::Bbq(Box::new(bbq(Transport::Plaintext).await?)),
            System::BbqHttp2 => Self::Bbq(Box::new(bbq(Transport::Http2).await?)),
            System::BbqHttp3 => Self::Bbq(Box::new(bbq(Transport::Http3).await?)),
            System::Redis => Self::Redis(Box::new(redis(Encryption::Plaintext).await?)),
            System::RedisTls => Self::Redis(Box::new(redis(Encryption::Tls).await?)),
            System::Nats => Self::Nats(Nats::start(program, path, Syncing::Always).await?),
            System::NatsDefault => Self::Nats(Nats::start(program, path, Syncing::Default).await?),
            System::Rabbitmq => {
                Self::RabbitMq(RabbitMq::start(program, &settings.servers, path, nodes).await?)
            }
            System::Postgres => Self::Postgres(Postgres::start(program, path).await?),
        })
    }

    /// Runs `workload`, which leaves only its backlog in the queue.
    pub async fn measure(&self, workload: &Workload) -> Result<Figures> {
        sleep(PAUSE).await;
        let fill = Duration::from_secs(workload.backlog / FILL_RATE_MIN);
        let limit = fill + workload.duration + DRAIN_MAX;
        let ended = timeout(limit, self.run(workload)).await;
        ended.with_context(|| format!("the run did not end in {} s", limit.as_secs()))?
    }

    async fn run(&self, workload: &Workload) -> Result<Figures> {
        match self {
            Self::Bbq(peer) => drive(peer.as_ref(), workload).await,
            Self::Redis(peer) => drive(peer.as_ref(), workload).await,
            Self::Nats(peer) => drive(peer, workload).await,
            Self::RabbitMq(peer) => drive(peer, workload).await,
            Self::Postgres(peer) => drive(peer, workload).await,
        }
    }

    /// Ends all nodes and waits until they are gone.
    pub async fn end(self) -> Result<()> {
        match self {
            Self::Bbq(bbq) => bbq.end().await,
            Self::Redis(peer) => peer.end().await,
            Self::Nats(peer) => peer.end().await,
            Self::RabbitMq(peer) => peer.end().await,
            Self::Postgres(peer) => peer.end().await,
        }
    }
}
