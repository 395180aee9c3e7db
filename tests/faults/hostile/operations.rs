//! Attacks on the operations listener, which has no authentication.
//!
//! No peer may hold a connection indefinitely, or lock out health checks and metrics scrapes.

use bbq_harness::{Server, Setup, within};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{attack, attack_on, scale};

/// Short timeouts keep the test short.
const SHORT_TIMEOUTS: [&str; 2] = ["--set", "limits.handshake_timeout_ms=1000"];

async fn connect(server: &Server) -> TcpStream {
    within("a connection", TcpStream::connect(server.operations)).await.unwrap()
}

/// Reads until the server closes or resets the connection.
async fn read_until_closed(mut tcp: TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    let _ = within("the server closes the connection", tcp.read_to_end(&mut all)).await;
    all
}

async fn assert_endpoints_respond(server: &Server) {
    for (path, expected) in [("/healthz", "ok\n"), ("/readyz", "ready\n")] {
        assert_eq!(server.get(path).await, (200, expected.to_owned()));
    }
    assert_eq!(server.get("/metrics").await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn operations_listener_survives_slow_and_malformed_requests() {
    attack_on(Setup::new().args(&SHORT_TIMEOUTS), "operations listener", async |server: &Server| {
        // More connections than the listener has slots: silent, or trickling their headers.
        let mut slow = Vec::new();
        for n in 0..500 * scale() {
            let mut tcp = connect(server).await;
            if n % 2 == 0 {
                let _ = tcp.write_all(b"GET /metrics HTTP/1.1\r\nhost: b").await;
            }
            slow.push(tcp);
            if n % 50 == 0 {
                assert_endpoints_respond(server).await;
            }
        }
        for _ in 0..10 {
            for tcp in &mut slow {
                let _ = tcp.try_write(b"b");
            }
            assert_endpoints_respond(server).await;
        }
        for tcp in slow {
            read_until_closed(tcp).await;
        }
        garbage(server).await;
        assert_endpoints_respond(server).await;
    })
    .await;
}

async fn garbage(server: &Server) {
    let mut rng = SmallRng::seed_from_u64(1);
    for n in 0..200 * scale() {
        let mut tcp = connect(server).await;
        let bytes: Vec<u8> = match n % 4 {
            0 => (0..rng.random_range(1..20_000)).map(|_| rng.random()).collect(),
            1 => [b"GET /".as_slice(), &vec![b'x'; 100_000]].concat(),
            2 => [b"GET / HTTP/1.1\r\n".as_slice(), &b"name: value\r\n".repeat(10_000)].concat(),
            _ => b"POST /metrics HTTP/1.1\r\nhost: b\r\ncontent-length: 99999999999\r\n\r\nabc".to_vec(),
        };
        let _ = tcp.write_all(&bytes).await;
        let _ = tcp.shutdown().await;
        read_until_closed(tcp).await;
    }
}

/// The peers pipeline requests and never read. Each connection gets one response and is closed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_requests_get_one_response_per_connection() {
    attack("pipelined metrics requests", &[], async |server: &Server| {
        let mut peers = tokio::task::JoinSet::new();
        for _ in 0..16 * scale() {
            let mut tcp = connect(server).await;
            peers.spawn(async move {
                let requests = b"GET /metrics HTTP/1.1\r\nhost: b\r\n\r\n".repeat(100);
                while tcp.write_all(&requests).await.is_ok() {}
            });
        }
        assert_endpoints_respond(server).await;
        within("all connections are closed", async { while peers.join_next().await.is_some() {} }).await;
    })
    .await;
}
