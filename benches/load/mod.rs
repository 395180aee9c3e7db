//! Load generation and process statistics for the benchmarks that run a real server.

use std::ops::AsyncFn;

use bbq_client::{Client, Message, proto};
use bbq_harness::Server;
use futures_util::stream::{self, StreamExt as _};
use tokio::time::Instant;

/// The number of concurrent calls.
const CALLS: usize = 64;
const CONNECTIONS: usize = 8;
const BODY: usize = 256;
/// The number of messages over which a rate is measured.
const MESSAGES: usize = 200_000;
const BATCH: usize = 10;

/// Runs `action` for each number below `count`, concurrently and spread over `clients`.
pub async fn for_each_concurrent(clients: &[Client], count: usize, action: impl AsyncFn(Client, usize)) {
    let action = &action;
    let work = (0..count).map(|number| {
        let client = clients[number % clients.len()].clone();
        async move { action(client, number).await }
    });
    stream::iter(work).buffer_unordered(CALLS).for_each(async |()| {}).await;
}

pub fn body() -> Message {
    Message::new(vec![b'x'; BODY])
}

pub fn name(number: usize) -> String {
    format!("queue-{number}")
}

pub async fn clients(server: &Server) -> Vec<Client> {
    let mut clients = Vec::new();
    for _ in 0..CONNECTIONS {
        clients.push(server.client().await);
    }
    clients
}

pub async fn create(clients: &[Client], count: usize) {
    for_each_concurrent(clients, count, async |client, number| {
        client.create_queue(&name(number), proto::QueueSettings::default()).await.unwrap();
    })
    .await;
}

/// Publishes round-robin to `queues` existing queues, and returns the messages per second.
pub async fn rate(clients: &[Client], queues: usize) -> f64 {
    let started = Instant::now();
    for_each_concurrent(clients, MESSAGES / BATCH, async |client, number| {
        let messages = (0..BATCH).map(|_| body()).collect();
        client.publish_all(&name(number % queues), messages).await.unwrap();
    })
    .await;
    f64::from(u32::try_from(MESSAGES).unwrap()) / started.elapsed().as_secs_f64()
}

/// Reads a file in the server's /proc directory.
pub fn proc_file(server: &Server, file: &str) -> String {
    std::fs::read_to_string(format!("/proc/{}/{file}", server.process.pid().as_raw_nonzero())).unwrap()
}

/// Resident memory, in KiB.
pub fn rss_kib(server: &Server) -> u64 {
    let status = proc_file(server, "status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

/// Resident memory, in MiB.
pub fn rss_mib(server: &Server) -> u64 {
    rss_kib(server) / 1024
}
