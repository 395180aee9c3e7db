//! The web applications in `clients/examples/`.
//!
//! Each gets concurrent orders, and SIGTERM in the middle of them. Every order that it answered with 202 must
//! be in the queue exactly once, and it must exit without a warning.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bbq_client::{PageRequest, proto};
use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Process, Server, eventually, within};
use futures_util::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::{PREPARE_TIMEOUT, root, script_command};

/// How many requests are in flight at once.
const CUSTOMERS: usize = 8;
/// The order that sends SIGTERM.
const SIGNAL_AT: u64 = 200;
/// Ends the orders of a program that goes on accepting them.
const ORDERS_MAX: u64 = 100_000;
/// A program's output must have none of these, in upper or lower case.
const ALARMS: [&str; 7] = ["warn", "error", "exception", "traceback", "panic", "severe", "\n\tat "];

/// Programs are prepared and run one at a time, because two tests share a directory.
static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

macro_rules! programs {
    ($($test:ident: $language:literal, $directory:literal, $args:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() {
            check($language, $directory, &$args).await;
        }
    )*};
}

async fn check(language: &str, directory: &str, args: &[&str]) {
    super::named(language).prepare().await;
    let _turn = TURN.lock().await;
    let directory = root().join("clients/examples").join(directory);
    let mut prepare = script_command(&directory.join("prepare"));
    prepare.stdin(Stdio::null()).kill_on_drop(true);
    let prepared = tokio::time::timeout(PREPARE_TIMEOUT, prepare.output()).await.unwrap().unwrap();
    assert!(prepared.status.success(), "prepare: {}", String::from_utf8_lossy(&prepared.stderr));

    let server = Server::start().await;
    let address = non_ephemeral_address();
    server.run(&["queue", "create", "orders"]).await.ok();
    let mut command = script_command(&directory.join("run"));
    command
        .args(args)
        .env("PORT", address.port().to_string())
        .env("BBQ_URL", format!("https://{}", server.address))
        .env("BBQ_CA_FILE", server.data().join("ca.pem"))
        .env("BBQ_TOKEN", server.profile().token.unwrap())
        .process_group(0);
    let mut program = Process::spawn(command);
    let mut group = Group(Some(program.pid()));
    eventually("the program is healthy", async || {
        assert_eq!(program.try_wait(), None, "the program has ended");
        request(address, "GET /healthz", "").await.filter(|&status| status == 200)
    })
    .await;

    let accepted = order_until_stopped(&program, address).await;
    let status = program.wait().await;
    group.0.take();
    let is_clean = matches!(status.code(), Some(0 | 143)) || status.signal() == Some(Signal::TERM.as_raw());
    assert!(is_clean, "it ended with {status}");
    let printed = (program.stdout.text() + &program.stderr.text()).to_lowercase();
    assert_eq!(ALARMS.iter().find(|alarm| printed.contains(**alarm)), None);
    let stored = stored_orders(&server).await;
    assert_eq!(accepted.difference(&stored).next(), None, "an accepted order is lost");
}

/// Kills a program's process group if the test fails early, so that gunicorn leaves no workers behind.
struct Group(Option<rustix::process::Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = rustix::process::kill_process_group(group, Signal::KILL);
        }
    }
}

/// Places orders, sends SIGTERM in between, and returns the ids that were answered with 202.
async fn order_until_stopped(program: &Process, address: SocketAddr) -> BTreeSet<u64> {
    let next_id = AtomicU64::new(1);
    let is_stopping = AtomicBool::new(false);
    let customer = async |_| {
        let mut accepted = Vec::new();
        loop {
            let id = next_id.fetch_add(1, Ordering::SeqCst);
            assert!(id < ORDERS_MAX, "it still accepts orders after SIGTERM");
            if id == SIGNAL_AT {
                is_stopping.store(true, Ordering::SeqCst);
                program.signal(Signal::TERM);
            }
            match request(address, "POST /orders", &json!({ "id": id }).to_string()).await {
                Some(202) => accepted.push(id),
                // It may turn a request away, but must not fail one that it has begun.
                None | Some(503) if is_stopping.load(Ordering::SeqCst) => return accepted,
                status => panic!("order {id} was answered with {status:?}"),
            }
        }
    };
    join_all((0..CUSTOMERS).map(customer)).await.into_iter().flatten().collect()
}

/// Sends a request on a new connection. Returns the status, or `None` if there is no response.
async fn request(address: SocketAddr, line: &str, body: &str) -> Option<u16> {
    let text = format!(
        "{line} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        stream.write_all(text.as_bytes()).await.ok()?;
        let mut response = Vec::new();
        // A status counts even if a reset follows it.
        let _ = stream.read_to_end(&mut response).await;
        String::from_utf8_lossy(&response).split(' ').nth(1)?.parse().ok()
    };
    within(line, exchange).await
}

async fn stored_orders(server: &Server) -> BTreeSet<u64> {
    let client = server.client().await;
    let mut ids = BTreeSet::new();
    let mut token = String::new();
    loop {
        let page = PageRequest { size: 1000, token };
        let page = client.peek("orders", proto::MessageState::Unspecified, page).await.unwrap();
        for message in page.items.into_iter().map(|peeked| peeked.message.unwrap()) {
            assert_eq!(message.attributes["content-type"], "application/json");
            let order: Value = serde_json::from_slice(&message.body).unwrap();
            assert!(ids.insert(order["id"].as_u64().unwrap()), "{order} is stored twice");
        }
        token = page.next_page_token;
        if token.is_empty() {
            return ids;
        }
    }
}

mod slow {
    use super::*;

    programs! {
        flask_under_gunicorn_publishes_and_stops_cleanly: "python", "flask", [];
        flask_under_gevent_publishes_and_stops_cleanly: "python", "flask", ["gevent"];
        fastapi_publishes_and_stops_cleanly: "python", "fastapi", [];
        express_publishes_and_stops_cleanly: "typescript", "express", [];
        net_http_publishes_and_stops_cleanly: "go", "net-http", [];
        spring_boot_publishes_and_stops_cleanly: "java", "spring-boot", [];
    }
}
