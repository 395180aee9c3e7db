//! PostgreSQL: a table, INSERT of up to 256 rows a statement, DELETE with FOR UPDATE SKIP LOCKED.
//!
//! The row lock of an open transaction is the lease, and its commit is the ack, which is fsynced
//! (`synchronous_commit`). A consumer that finds no rows polls again after two milliseconds.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;
use tokio::process::Command;
use tokio::time::sleep;
use tokio_postgres::{Client, NoTls, Statement};

use crate::peer::{self, Peer};
use crate::process::{Process, free_port};
use crate::run::{Run, Times, times};

const POLL: Duration = Duration::from_millis(2);
const SETTINGS: [&str; 8] = [
    "listen_addresses=127.0.0.1",
    "unix_socket_directories=",
    "fsync=on",
    "synchronous_commit=on",
    "full_page_writes=on",
    // The defaults of 128 MiB and 1 GiB are meant for very small machines.
    "shared_buffers=512MB",
    "max_wal_size=4GB",
    "max_connections=200",
];

/// A running server.
pub struct Postgres {
    process: Process,
    port: u16,
}

/// A connection that inserts.
pub struct Producer {
    client: Client,
    insert: Statement,
}

/// A connection that deletes.
pub struct Consumer {
    client: Client,
    take: Statement,
    window: u16,
}

impl Postgres {
    /// Initializes a database cluster in `directory` and starts `program`.
    pub async fn start(program: &Path, directory: &Path) -> Result<Self> {
        let data = directory.join("data");
        let mut command = unprivileged(&program.with_file_name("initdb"));
        command.args(["--auth=trust", "--username=bench", "--encoding=UTF8", "--locale=C", "-D"]).arg(&data);
        let made = command.output().await.context("initdb can't be run")?;
        if !made.status.success() {
            bail!("initdb failed: {}", String::from_utf8_lossy(&made.stderr).trim());
        }
        let port = free_port()?;
        let mut command = unprivileged(program);
        command.arg("-D").arg(&data).args(["-p", &port.to_string()]);
        for setting in SETTINGS {
            command.args(["-c", setting]);
        }
        let process = Process::start("postgres", command, directory, port).await?;
        let postgres = Self { process, port };
        let made = "CREATE TABLE queue (id bigserial PRIMARY KEY, body bytea NOT NULL)";
        postgres.connect().await?.batch_execute(made).await?;
        Ok(postgres)
    }

    async fn connect(&self) -> Result<Client> {
        let settings = format!("host=127.0.0.1 port={} user=bench dbname=postgres", self.port);
        let mut tries = 0;
        let (client, connection) = loop {
            // The server listens shortly before it accepts sessions.
            match tokio_postgres::connect(&settings, NoTls).await {
                Ok(connected) => break connected,
                Err(_) if tries < 100 => tries += 1,
                Err(error) => return Err(error).context("PostgreSQL takes no connection"),
            }
            sleep(Duration::from_millis(100)).await;
        };
        // The task ends with the client, and an error surfaces in the client's next call.
        tokio::spawn(connection);
        Ok(client)
    }
}

/// PostgreSQL refuses to run as root. In a user namespace it has another id, and can still read root's files.
fn unprivileged(program: &Path) -> Command {
    if !rustix::process::geteuid().is_root() {
        return Command::new(program);
    }
    let mut command = Command::new("unshare");
    command.arg("--map-user=nobody").arg(program);
    command
}

impl Peer for Postgres {
    type Producer = Producer;
    type Consumer = Consumer;

    async fn producer(&self) -> Result<Producer> {
        let client = self.connect().await?;
        let insert = client.prepare("INSERT INTO queue (body) SELECT unnest($1::bytea[])").await?;
        Ok(Producer { client, insert })
    }

    async fn consumer(&self, window: u16) -> Result<Consumer> {
        let client = self.connect().await?;
        let take = "DELETE FROM queue WHERE id = ANY(ARRAY(SELECT id FROM queue ORDER BY id LIMIT $1 \
                    FOR UPDATE SKIP LOCKED)) RETURNING body";
        let take = client.prepare(take).await?;
        Ok(Consumer { client, take, window })
    }

    async fn left(&self) -> Result<u64> {
        let row = self.connect().await?.query_one("SELECT count(*) FROM queue", &[]).await?;
        Ok(u64::try_from(row.get::<_, i64>(0))?)
    }

    async fn end(self) -> Result<()> {
        // PostgreSQL's fast shutdown: it does not wait for connections.
        self.process.end(Signal::INT).await
    }
}

impl peer::Producer for Producer {
    const BATCH: u16 = 256;

    async fn publish(&self, bodies: Vec<Vec<u8>>) -> Result<()> {
        self.client.execute(&self.insert, &[&bodies]).await?;
        Ok(())
    }
}

impl peer::Consumer for Consumer {
    async fn consume(self, run: Arc<Run>) -> Result<Times> {
        let mut times = times()?;
        let most = i64::from(self.window.min(256));
        self.client.batch_execute("BEGIN").await?;
        while !run.is_done() {
            let rows = self.client.query(&self.take, &[&most]).await?;
            if rows.is_empty() {
                sleep(POLL).await;
                continue;
            }
            for row in &rows {
                run.received(row.get(0), &mut times).await?;
            }
            // One round trip commits this lease and begins the next.
            self.client.batch_execute("COMMIT; BEGIN").await?;
        }
        self.client.batch_execute("COMMIT").await?;
        Ok(times)
    }
}
