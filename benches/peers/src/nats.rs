//! NATS JetStream: a work-queue stream on disk, acked publishes, one pull consumer that all connections
//! share.
//!
//! The server is measured with its defaults, which confirm before the fsync (every two minutes), and with
//! `sync_interval: always`, which fsyncs first. In a cluster the stream is replicated to every node.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use async_nats::Client;
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::stream::{Config, RetentionPolicy, StorageType, Stream};
use async_nats::jetstream::{self, Context};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use rustix::process::Signal;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::peer::{self, Peer};
use crate::process::{Process, end_all, free_ports};
use crate::run::{Run, Times, times};
use crate::settings::Nodes;

const STREAM: &str = "bench";
const CONSUMER: &str = "consumers";
/// A request without a response for this long counts as lost.
const ANSWER_MAX: Duration = Duration::from_secs(60);
/// The delay before retrying a failed stream creation.
const CREATE_PAUSE: Duration = Duration::from_millis(200);
/// A cluster without a leader may not answer at all.
const CREATE_MAX: Duration = Duration::from_secs(1);

/// When the server fsyncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sync {
    /// The default: every two minutes.
    Default,
    /// Before every confirmation.
    Always,
}

/// Running servers.
pub struct Nats {
    nodes: Vec<Process>,
    /// Identifies the node that clients connect to.
    port: u16,
}

/// A connection that publishes.
pub struct Producer(Context);

/// A connection that pulls.
pub struct Consumer {
    client: Client,
    messages: pull::Stream,
}

impl Nats {
    /// Starts the nodes with their data in `directory`. `unacked_max` limits all consumers together.
    pub async fn start(
        program: &Path,
        directory: &Path,
        sync: Sync,
        nodes: Nodes,
        unacked_max: i64,
    ) -> Result<Self> {
        let ports = free_ports(2 * nodes.count())?;
        let (ports, routes) = ports.split_at(usize::from(nodes.count()));
        let mut nats = Self { nodes: Vec::new(), port: *ports.first().context("NATS has no node")? };
        for (&port, &route) in ports.iter().zip(routes) {
            let own = directory.join(port.to_string());
            std::fs::create_dir(&own)?;
            let config = own.join("nats.conf");
            let cluster = if nodes == Nodes::One { String::new() } else { cluster(route, routes) };
            std::fs::write(&config, configuration(port, &own.join("data"), sync) + &cluster)?;
            let mut command = Command::new(program);
            command.arg("-c").arg(&config);
            nats.nodes.push(Process::start("nats", command, &own, port).await?);
        }
        let stream = Config {
            name: STREAM.to_owned(),
            subjects: vec![STREAM.to_owned()],
            retention: RetentionPolicy::WorkQueue,
            storage: StorageType::File,
            num_replicas: nodes.count().into(),
            ..Config::default()
        };
        let consumer = pull::Config {
            durable_name: Some(CONSUMER.to_owned()),
            ack_policy: AckPolicy::Explicit,
            max_ack_pending: unacked_max,
            ..pull::Config::default()
        };
        let stream = nats.create(stream).await?;
        stream.create_consumer(consumer).await?;
        // Connecting clients to the leader saves a hop.
        if let Some(leader) =
            stream.cached_info().cluster.as_ref().and_then(|cluster| cluster.leader.as_ref())
        {
            nats.port = leader.parse().context("NATS names a leader that was not started here")?;
        }
        Ok(nats)
    }

    /// Creates the stream. A new cluster rejects that until it has elected a leader.
    async fn create(&self, stream: Config) -> Result<Stream> {
        let (_, mut context) = self.connect().await?;
        context.set_timeout(CREATE_MAX);
        let until = Instant::now() + ANSWER_MAX;
        loop {
            match context.create_stream(stream.clone()).await {
                Ok(_) => return Ok(self.connect().await?.1.get_stream(STREAM).await?),
                Err(error) if Instant::now() > until => return Err(error.into()),
                Err(_) => sleep(CREATE_PAUSE).await,
            }
        }
    }

    async fn connect(&self) -> Result<(Client, Context)> {
        let client = async_nats::connect(format!("nats://127.0.0.1:{}", self.port)).await?;
        let context = jetstream::ContextBuilder::new().ack_timeout(ANSWER_MAX).build(client.clone());
        Ok((client, context))
    }
}

/// The configuration of a standalone server, which is named after its port.
fn configuration(port: u16, store: &Path, sync: Sync) -> String {
    let interval = match sync {
        Sync::Default => "",
        Sync::Always => "sync_interval: always",
    };
    format!(
        "listen: 127.0.0.1:{port}\nserver_name: \"{port}\"\njetstream {{\n store_dir: {store:?}\n {interval}\n}}\n"
    )
}

/// The cluster section of the configuration: this node's cluster port and the routes to the others.
fn cluster(own: u16, all: &[u16]) -> String {
    let routes = all.iter().map(|route| format!("nats://127.0.0.1:{route}")).collect::<Vec<_>>();
    format!("cluster {{\n name: bench\n listen: 127.0.0.1:{own}\n routes: {routes:?}\n}}\n")
}

impl Peer for Nats {
    type Producer = Producer;
    type Consumer = Consumer;

    async fn producer(&self) -> Result<Producer> {
        Ok(Producer(self.connect().await?.1))
    }

    async fn consumer(&self, window: u16) -> Result<Consumer> {
        let (client, context) = self.connect().await?;
        let consumer: PullConsumer = context.get_consumer_from_stream(CONSUMER, STREAM).await?;
        let messages = consumer.stream().max_messages_per_batch(usize::from(window)).messages().await?;
        Ok(Consumer { client, messages })
    }

    async fn left(&self) -> Result<u64> {
        let (_, context) = self.connect().await?;
        Ok(context.get_stream(STREAM).await?.cached_info().state.messages)
    }

    async fn end(self) -> Result<()> {
        end_all(self.nodes, Signal::KILL).await
    }
}

impl peer::Producer for Producer {
    const BATCH: u16 = 16;

    async fn publish(&self, bodies: Vec<Vec<u8>>) -> Result<()> {
        let mut confirms = Vec::with_capacity(bodies.len());
        for body in bodies {
            confirms.push(self.0.publish(STREAM, body.into()).await?.into_future());
        }
        try_join_all(confirms).await?;
        Ok(())
    }
}

impl peer::Consumer for Consumer {
    async fn consume(mut self, run: Arc<Run>) -> Result<Times> {
        let mut times = times()?;
        loop {
            let message = tokio::select! {
                biased;
                message = self.messages.next() => message.context("NATS ended the messages")??,
                () = run.done() => break,
            };
            run.received(&message.payload, &mut times).await?;
            message.ack().await.map_err(|error| anyhow!("NATS takes no ack: {error}"))?;
        }
        // Acks have no response, but the server handles requests in order.
        self.client.flush().await?;
        Ok(times)
    }
}
