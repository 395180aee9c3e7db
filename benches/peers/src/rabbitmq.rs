//! RabbitMQ: a quorum queue, publisher confirms, manual acks, prefetch.
//!
//! The queue is replicated to every node, and a majority fsyncs its write-ahead log before a publish is
//! confirmed. Messages that arrive together are acked together (`multiple`), as the protocol intends.

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use lapin::options::{
    BasicAckOptions, BasicCancelOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions,
    ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties};
use rustix::process::Signal;
use tokio::process::Command;

use crate::peer::{self, Peer};
use crate::process::{Process, end_all, free_port};
use crate::run::{Run, Times, times};
use crate::system::Nodes;

const QUEUE: &str = "bench";
/// AMQP's delivery mode for persistent messages.
const PERSISTENT: u8 = 2;

/// Running nodes and the name service that every Erlang node needs.
pub struct RabbitMq {
    nodes: Vec<Process>,
    names: Process,
    uris: Vec<String>,
}

/// A channel with confirms, on a connection of its own.
pub struct Producer {
    channel: Channel,
    _connection: Connection,
}

/// A channel that consumes, on a connection of its own.
pub struct Consumer {
    channel: Channel,
    deliveries: lapin::Consumer,
    window: u16,
    _connection: Connection,
}

impl RabbitMq {
    /// Starts `epmd` and the nodes, with their data in `directory`. Erlang is installed in `prefix`.
    pub async fn start(program: &Path, prefix: &Path, directory: &Path, nodes: Nodes) -> Result<Self> {
        let programs = std::path::absolute(prefix.join("bin"))?;
        let names_port = free_port()?;
        let mut command = Command::new(programs.join("epmd"));
        command.args(["-port", &names_port.to_string(), "-address", "127.0.0.1"]);
        let names = Process::start("epmd", command, directory, names_port).await?;
        let mut rabbit = Self { nodes: Vec::new(), names, uris: Vec::new() };
        for number in 1..=nodes.count() {
            let port = free_port()?;
            let nodes_port = free_port()?;
            let own = directory.join(number.to_string());
            let mut command = node(program, directory, &own, number)?;
            command.env("PATH", format!("{}:/usr/bin:/bin", programs.display()));
            command.env("ERL_EPMD_PORT", names_port.to_string());
            command.env("RABBITMQ_NODE_PORT", port.to_string());
            command.env("RABBITMQ_DIST_PORT", nodes_port.to_string());
            rabbit.nodes.push(Process::start("rabbitmq", command, &own, port).await?);
            rabbit.uris.push(format!("amqp://guest:guest@{}:{port}/%2f", Ipv4Addr::LOCALHOST));
        }
        rabbit.declare().await?;
        rabbit.check_members().await?;
        Ok(rabbit)
    }

    /// Fails if a node doesn't know the queue: a node that finds no peers starts standalone.
    async fn check_members(&self) -> Result<()> {
        for uri in &self.uris {
            let (connection, channel) = connect(uri).await?;
            let options = QueueDeclareOptions { passive: true, ..QueueDeclareOptions::default() };
            let queue = channel.queue_declare(QUEUE.into(), options, FieldTable::default()).await;
            queue.context("a node of RabbitMQ did not join the others")?;
            connection.close(200, "done".into()).await?;
        }
        Ok(())
    }

    /// A connection to the node that leads the queue: the one where it was declared.
    async fn connect(&self) -> Result<(Connection, Channel)> {
        connect(self.uris.first().context("RabbitMQ has no node")?).await
    }

    /// Declares the queue, which is idempotent, and returns its message count.
    async fn declare(&self) -> Result<u64> {
        let (connection, channel) = self.connect().await?;
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        let members = i64::try_from(self.nodes.len())?;
        arguments.insert("x-quorum-initial-group-size".into(), AMQPValue::LongLongInt(members));
        let options = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
        let queue = channel.queue_declare(QUEUE.into(), options, arguments).await?;
        let left = u64::from(queue.message_count());
        connection.close(200, "done".into()).await?;
        Ok(left)
    }
}

async fn connect(uri: &str) -> Result<(Connection, Channel)> {
    let connection = Connection::connect(uri, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    Ok((connection, channel))
}

/// The command for node `number`, without its ports. The other nodes join the first.
fn node(program: &Path, directory: &Path, own: &Path, number: u16) -> Result<Command> {
    let name = |number| format!("bench{number}@localhost");
    let mut text = "loopback_users.guest = true\n".to_owned();
    if number > 1 {
        text += "cluster_formation.peer_discovery_backend = classic_config\n";
        for (place, member) in [1, number].into_iter().enumerate() {
            text += &format!("cluster_formation.classic_config.nodes.{} = {}\n", place + 1, name(member));
        }
    }
    std::fs::create_dir(own)?;
    std::fs::write(own.join("rabbitmq.conf"), text)?;
    std::fs::write(own.join("enabled_plugins"), "[].\n")?;
    let mut command = Command::new(program);
    // Makes the script exec the node instead of staying its parent.
    command.env("RUNNING_UNDER_SYSTEMD", "true").env_remove("NOTIFY_SOCKET");
    // Nodes trust each other if their home directories have the same Erlang cookie.
    command.env("HOME", directory).current_dir(own);
    command.env("ERL_EPMD_ADDRESS", "127.0.0.1").env("RABBITMQ_NODE_IP_ADDRESS", "127.0.0.1");
    command.env("RABBITMQ_NODENAME", name(number));
    command.env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", "-kernel inet_dist_use_interface {127,0,0,1}");
    command.env("RABBITMQ_CONF_ENV_FILE", "/dev/null");
    command.env("RABBITMQ_CONFIG_FILE", own.join("rabbitmq.conf"));
    command.env("RABBITMQ_ENABLED_PLUGINS_FILE", own.join("enabled_plugins"));
    command.env("RABBITMQ_MNESIA_BASE", own.join("data")).env("RABBITMQ_LOG_BASE", own.join("log"));
    Ok(command)
}

impl Peer for RabbitMq {
    type Producer = Producer;
    type Consumer = Consumer;

    async fn producer(&self) -> Result<Producer> {
        let (connection, channel) = self.connect().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(Producer { channel, _connection: connection })
    }

    async fn consumer(&self, window: u16) -> Result<Consumer> {
        let (connection, channel) = self.connect().await?;
        channel.basic_qos(window, BasicQosOptions::default()).await?;
        let options = BasicConsumeOptions::default();
        let deliveries =
            channel.basic_consume(QUEUE.into(), "".into(), options, FieldTable::default()).await?;
        Ok(Consumer { channel, deliveries, window, _connection: connection })
    }

    async fn left(&self) -> Result<u64> {
        self.declare().await
    }

    async fn end(self) -> Result<()> {
        end_all(self.nodes, Signal::KILL).await?;
        self.names.end(Signal::TERM).await
    }
}

impl peer::Producer for Producer {
    const BATCH: u16 = 16;

    async fn publish(&self, bodies: Vec<Vec<u8>>) -> Result<()> {
        let mut confirms = Vec::with_capacity(bodies.len());
        for body in bodies {
            let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
            let options = BasicPublishOptions::default();
            confirms
                .push(self.channel.basic_publish("".into(), QUEUE.into(), options, &body, properties).await?);
        }
        if try_join_all(confirms).await?.iter().any(|confirmation| !confirmation.is_ack()) {
            bail!("RabbitMQ refused a message");
        }
        Ok(())
    }
}

impl peer::Consumer for Consumer {
    async fn consume(self, run: Arc<Run>) -> Result<Times> {
        let mut times = times()?;
        let tag = self.deliveries.tag();
        let mut deliveries = self.deliveries.ready_chunks(usize::from(self.window));
        while !run.is_done() {
            let chunk = tokio::select! {
                biased;
                chunk = deliveries.next() => chunk.context("RabbitMQ ended the deliveries")?,
                () = run.done() => break,
            };
            let mut last = None;
            for delivery in chunk {
                let delivery = delivery?;
                run.received(&delivery.data, &mut times).await?;
                last = Some(delivery.delivery_tag);
            }
            if let Some(last) = last {
                self.channel.basic_ack(last, BasicAckOptions { multiple: true }).await?;
            }
        }
        // Acks have no response, but a channel is ordered, so this response proves that they were handled.
        self.channel.basic_cancel(tag, BasicCancelOptions::default()).await?;
        Ok(times)
    }
}
