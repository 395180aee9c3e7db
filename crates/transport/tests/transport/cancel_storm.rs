//! Cancelled calls leak no task and no memory.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use bbq_harness::scaled;
use bbq_transport::h3::H3Settings;

use crate::support::client::Raw;
use crate::support::frames;
use crate::support::{Server, Setup, eventually, resident_kib, within};

const CONNECTIONS: usize = 4;
const CONCURRENCY: usize = 64;

/// Opens and cancels `calls` idle streams, some by STOP_SENDING, some by RESET_STREAM, some by both, and some
/// before their headers are whole.
async fn storm(connection: quinn::Connection, calls: usize) {
    let gate = std::sync::Arc::new(tokio::sync::Semaphore::new(CONCURRENCY));
    let mut tasks = tokio::task::JoinSet::new();
    for index in 0..calls {
        let permit = gate.clone().acquire_owned().await.unwrap();
        let connection = connection.clone();
        tasks.spawn(async move {
            let (mut send, mut recv) = connection.open_bi().await.unwrap();
            let call = frames::call("/t/Idle");
            if index % 4 == 3 {
                send.write_all(&call[..10]).await.unwrap();
                send.reset(0_u32.into()).unwrap();
                let _ = recv.read(&mut [0]).await;
                return drop(permit);
            }
            send.write_all(&call).await.unwrap();
            recv.read_exact(&mut [0]).await.unwrap();
            match index % 4 {
                0 => {
                    send.finish().unwrap();
                    recv.stop(0_u32.into()).unwrap();
                }
                1 => {
                    send.reset(0x10c_u32.into()).unwrap();
                }
                _ => {
                    recv.stop(0x10c_u32.into()).unwrap();
                    send.reset(0x10c_u32.into()).unwrap();
                }
            }
            drop(permit);
        });
        while tasks.try_join_next().is_some() {}
    }
    while tasks.join_next().await.is_some() {}
}

async fn storm_all(connections: &[Raw], calls: usize) {
    let each = calls / connections.len();
    let storms = connections.iter().map(|raw| tokio::spawn(storm(raw.connection.clone(), each)));
    for one in storms.collect::<Vec<_>>() {
        one.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_calls_leave_no_task_and_no_memory_behind() {
    // The test measures process memory, so it re-runs itself in a process without other tests.
    if !std::env::args().any(|argument| argument == "--exact") {
        let mut alone = std::process::Command::new(std::env::current_exe().unwrap());
        let output = alone
            .args(["--exact", "cancel_storm::cancelled_calls_leave_no_task_and_no_memory_behind"])
            .output();
        let stdout = String::from_utf8(output.unwrap().stdout).unwrap();
        return assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    }
    // Disable the early-cancel limit, which would otherwise end the storm.
    let h3 = H3Settings { early_cancels_burst: u32::MAX, ..H3Settings::default() };
    let (server, mut events) = Server::with(Setup { h3, ..Setup::default() });
    let swallow = tokio::spawn(async move { while events.recv().await.is_some() {} });
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(Raw::connect(&server).await);
    }
    eventually("all are open", || server.counts.open_connections() == 4).await;
    let metrics = tokio::runtime::Handle::current().metrics();
    let tasks_before = metrics.num_alive_tasks();

    let warm_up = scaled(4000, 10_000);
    let total = scaled(16_000, 100_000);
    storm_all(&connections, warm_up).await;
    eventually("no stream is left", || server.counts.open_streams() == 0).await;
    let warm = resident_kib();

    storm_all(&connections, total - warm_up).await;
    eventually("no stream is left", || server.counts.open_streams() == 0).await;
    let opened = server.counts.streams_opened.load(std::sync::atomic::Ordering::SeqCst);
    assert_eq!(opened, total / 4 * 3, "every complete request reached the service");
    eventually("no task is left", || metrics.num_alive_tasks() <= tasks_before).await;
    let hot = resident_kib();
    assert!(hot * 10 <= warm * 11, "{warm} KiB after {warm_up} calls, {hot} KiB after {total}");

    drop(connections);
    server.drain.begin();
    within("the end", server.served).await.unwrap();
    assert_eq!(server.drain.connections(), 0);
    swallow.abort();
}
