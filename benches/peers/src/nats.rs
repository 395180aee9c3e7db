//! NATS JetStream: a work-queue stream on disk, with one durable pull consumer that all clients share.
//!
//! By default the server confirms a message before it is fsynced, and syncs every two minutes. With
//! `sync_interval: always`, it syncs each message by itself.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::stream::{Config, RetentionPolicy, StorageType, Stream};
use async_nats::jetstream::{self, Context};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use rustix::process::Signal;
use tokio::process::Command;

use crate::peer::{self, Peer};
use crate::process::{Process, free_port};
use crate::run::{Run, Times, times};

/// The name of the stream, and its only subject.
const STREAM: &str = "bench";
const CONSUMER: &str = "consumers";
/// The value of `max_ack_pending` that means no limit. Each client limits its own messages.
const UNLIMITED: i64 = -1;

/// When the server fsyncs.
#[derive(Clone, Copy, Debug)]
pub enum Syncing {
    Always,
    Default,
}

/// A running server.
pub struct Nats {
    process: Process,
    port: u16,
}

/// A producer's connection.
pub struct Producer(Context);

/// A consumer's connection, and its deliveries.
pub struct Consumer {
    client: async_nats::Client,
    messages: pull::Stream,
}

impl Nats {
    /// Starts `program` with its data in `directory`.
    pub async fn start(program: &Path, directory: &Path, syncing: Syncing) -> Result<Self> {
        let port = free_port()?;
        let sync_interval = match syncing {
            Syncing::Always => "sync_interval: always",
            Syncing::Default => "",
        };
        let config =
            format!("listen: 127.0.0.1:{port}\njetstream {{\nstore_dir: data\n{sync_interval}\n}}\n");
        std::fs::write(directory.join("nats.conf"), config)?;
        let mut command = Command::new(program);
        command.args(["--config", "nats.conf"]).current_dir(directory);
        let mut process = Process::start("nats", command, directory, port).await?;
        process.says("Server is ready").await?;
        let nats = Self { process, port };
        let stream = Config {
            name: STREAM.to_owned(),
            retention: RetentionPolicy::WorkQueue,
            storage: StorageType::File,
            ..Config::default()
        };
        let consumer = pull::Config {
            durable_name: Some(CONSUMER.to_owned()),
            ack_policy: AckPolicy::Explicit,
            max_ack_pending: UNLIMITED,
            ..pull::Config::default()
        };
        jetstream::new(nats.connect().await?).create_stream(stream).await?.create_consumer(consumer).await?;
        Ok(nats)
    }

    async fn connect(&self) -> Result<async_nats::Client> {
        Ok(async_nats::connect(format!("127.0.0.1:{}", self.port)).await?)
    }
}

async fn stream_of(client: async_nats::Client) -> Result<Stream> {
    Ok(jetstream::new(client).get_stream(STREAM).await?)
}

impl Peer for Nats {
    type Producer = Producer;
    type Consumer = Consumer;

    async fn producer(&self) -> Result<Producer> {
        Ok(Producer(jetstream::new(self.connect().await?)))
    }

    async fn consumer(&self, window: u16) -> Result<Consumer> {
        let client = self.connect().await?;
        let stream = stream_of(client.clone()).await?;
        let consumer: PullConsumer =
            stream.get_consumer(CONSUMER).await.map_err(anyhow::Error::from_boxed)?;
        let messages = consumer.stream().max_messages_per_batch(window.into()).messages().await?;
        Ok(Consumer { client, messages })
    }

    async fn left(&self) -> Result<u64> {
        Ok(stream_of(self.connect().await?).await?.cached_info().state.messages)
    }

    async fn end(self) -> Result<()> {
        self.process.end(Signal::KILL).await
    }
}

impl peer::Producer for Producer {
    const BATCH: u16 = 64;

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
        while !run.is_done() {
            let message = tokio::select! {
                biased;
                message = self.messages.next() => message.context("NATS ended the deliveries")??,
                () = run.done() => break,
            };
            run.received(&message.payload, &mut times).await?;
            message.ack().await.map_err(anyhow::Error::from_boxed)?;
        }
        // Acks have no response, but a connection is ordered, so this response proves that they have arrived.
        stream_of(self.client).await?;
        Ok(times)
    }
}
