//! Redis Streams: XADD in pipelines, XREADGROUP and XACKDEL.
//!
//! A confirmed message is fsynced to the append-only file (`appendfsync always`), and an acked one is
//! deleted, as in a queue.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context as _, Result, bail};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Client, ConnectionInfo, TlsCertificates, Value};
use rustix::process::Signal;
use tokio::process::Command;

use crate::peer::{self, Peer};
use crate::process::{Process, free_port};
use crate::run::{Run, Times, times};

const STREAM: &str = "bench";
const GROUP: &str = "consumers";
/// The timeout of a blocking read, in milliseconds.
const BLOCK_MS: u32 = 1000;

/// How clients connect.
#[derive(Clone, Copy, Debug)]
pub enum Encryption {
    Plaintext,
    Tls,
}

/// A running server.
pub struct Redis {
    process: Process,
    client: Client,
    members: AtomicU32,
}

/// A producer's connection.
pub struct Producer(MultiplexedConnection);

/// A consumer's connection, and its name in the consumer group.
pub struct Consumer {
    connection: MultiplexedConnection,
    name: String,
    window: u16,
}

impl Redis {
    /// Starts `program` with its data in `directory`.
    pub async fn start(program: &Path, directory: &Path, encryption: Encryption) -> Result<Self> {
        let port = free_port()?;
        let mut command = Command::new(program);
        command.args(["--bind", "127.0.0.1", "--dir"]).arg(directory);
        command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--daemonize", "no"]);
        let client = match encryption {
            Encryption::Plaintext => {
                command.args(["--port", &port.to_string()]);
                Client::open(address("redis", port)?)?
            }
            Encryption::Tls => {
                let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
                let pem = directory.join("server.pem");
                std::fs::write(&pem, made.cert.pem() + &made.signing_key.serialize_pem())?;
                command.args(["--port", "0", "--tls-port", &port.to_string()]);
                command.args(["--tls-protocols", "TLSv1.3", "--tls-auth-clients", "no"]);
                command.arg("--tls-cert-file").arg(&pem).arg("--tls-key-file").arg(&pem);
                let trusted = TlsCertificates { client_tls: None, root_cert: Some(made.cert.pem().into()) };
                Client::build_with_tls(address("rediss", port)?, trusted)?
            }
        };
        let process = Process::start("redis", command, directory, port).await?;
        let redis = Self { process, client, members: AtomicU32::new(0) };
        let mut connection = redis.connect().await?;
        let make = redis::Cmd::new()
            .arg("XGROUP")
            .arg("CREATE")
            .arg(STREAM)
            .arg(GROUP)
            .arg("0")
            .arg("MKSTREAM")
            .to_owned();
        make.query_async::<()>(&mut connection).await?;
        Ok(redis)
    }

    async fn connect(&self) -> Result<MultiplexedConnection> {
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        Ok(self.client.get_multiplexed_async_connection_with_config(&config).await?)
    }
}

/// Sets `TCP_NODELAY`, which this client leaves off. Small requests would wait without it.
fn address(scheme: &str, port: u16) -> Result<ConnectionInfo> {
    let address: ConnectionInfo = format!("{scheme}://127.0.0.1:{port}/").parse()?;
    Ok(address.set_tcp_settings(TcpSettings::default().set_nodelay(true)))
}

impl Peer for Redis {
    type Producer = Producer;
    type Consumer = Consumer;

    async fn producer(&self) -> Result<Producer> {
        Ok(Producer(self.connect().await?))
    }

    async fn consumer(&self, window: u16) -> Result<Consumer> {
        let connection = self.connect().await?;
        Ok(Consumer {
            connection,
            name: format!("c{}", self.members.fetch_add(1, Ordering::Relaxed)),
            window,
        })
    }

    async fn left(&self) -> Result<u64> {
        Ok(redis::cmd("XLEN").arg(STREAM).query_async(&mut self.connect().await?).await?)
    }

    async fn end(self) -> Result<()> {
        self.process.end(Signal::TERM).await
    }
}

impl peer::Producer for Producer {
    const BATCH: u16 = 64;

    async fn publish(&self, bodies: Vec<Vec<u8>>) -> Result<()> {
        let mut pipeline = redis::Pipeline::with_capacity(bodies.len());
        for body in bodies {
            pipeline.cmd("XADD").arg(STREAM).arg("*").arg("b").arg(body).ignore();
        }
        Ok(pipeline.query_async(&mut self.0.clone()).await?)
    }
}

impl peer::Consumer for Consumer {
    async fn consume(self, run: Arc<Run>) -> Result<Times> {
        let mut times = times()?;
        let mut unacked: Vec<Vec<u8>> = Vec::new();
        loop {
            // Both are sent in this order on one connection, so the acks free the window for the read.
            let acked = self.ack(std::mem::take(&mut unacked));
            if run.is_done() {
                acked.await?;
                return Ok(times);
            }
            let mut acked = Box::pin(acked);
            let mut read = Box::pin(self.read());
            let mut is_acked = false;
            let entries = loop {
                tokio::select! {
                    biased;
                    answered = &mut acked, if !is_acked => {
                        answered?;
                        is_acked = true;
                    }
                    entries = &mut read => break entries?,
                    () = run.done(), if is_acked => return Ok(times),
                }
            };
            if !is_acked {
                acked.await?;
            }
            unacked = Vec::with_capacity(entries.len());
            for (id, body) in entries {
                run.received(&body, &mut times).await?;
                unacked.push(id);
            }
        }
    }
}

impl Consumer {
    async fn ack(&self, ids: Vec<Vec<u8>>) -> Result<()> {
        if ids.is_empty() {
            return Ok(());
        }
        let mut ack = redis::cmd("XACKDEL");
        ack.arg(STREAM).arg(GROUP).arg("IDS").arg(ids.len()).arg(&ids);
        Ok(ack.exec_async(&mut self.connection.clone()).await?)
    }

    /// The ids and bodies of the messages that are available within a second.
    async fn read(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut read = redis::cmd("XREADGROUP");
        read.arg("GROUP").arg(GROUP).arg(&self.name).arg("COUNT").arg(self.window).arg("BLOCK").arg(BLOCK_MS);
        let answer: Value =
            read.arg("STREAMS").arg(STREAM).arg(">").query_async(&mut self.connection.clone()).await?;
        if answer == Value::Nil {
            return Ok(Vec::new());
        }
        let [stream] = array(answer)?;
        let [_name, entries] = array(stream)?;
        let Value::Array(entries) = entries else { bail!("Redis answered without entries") };
        entries.into_iter().map(entry).collect()
    }
}

fn entry(entry: Value) -> Result<(Vec<u8>, Vec<u8>)> {
    let [id, fields] = array(entry)?;
    let [_field, body] = array(fields)?;
    match (id, body) {
        (Value::BulkString(id), Value::BulkString(body)) => Ok((id, body)),
        (id, _) => bail!("the entry {id:?} has no bytes"),
    }
}

fn array<const N: usize>(value: Value) -> Result<[Value; N]> {
    let Value::Array(values) = value else { bail!("Redis answered {value:?} instead of an array") };
    <[Value; N]>::try_from(values)
        .ok()
        .with_context(|| format!("Redis answered an array that has not {N} parts"))
}
