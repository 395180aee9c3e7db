//! Runs the scenarios of one client on one transport, and executes the runners' requests to the host.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bbq_harness::Server;
use bbq_harness::pages::{blocks, page};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::sync::{RwLock, Semaphore};

use super::error_server::ErrorServer;
use super::pair::Pair;
use super::tcp_only::TcpOnly;
use super::{Language, SCENARIOS, Scale, reason_to_omit};

/// The timeout for one scenario.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(300);
/// How many scenarios run at the same time on one server.
const CONCURRENCY: usize = 3;
/// `publisher-full` hands over all remaining messages again after each refusal, so its work grows with their square.
const PUBLISHER_FULL_MESSAGES_MAX: u32 = 500;

/// The result of one scenario.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub client: &'static str,
    pub transport: &'static str,
    pub scenario: &'static str,
    /// Why it failed, if it did.
    pub failure: Option<String>,
}

/// Runs every scenario over one transport. The client must be prepared.
pub async fn run_all(language: &'static Language, transport: &'static str, scale: Scale) -> Vec<Outcome> {
    let server = Arc::new(RwLock::new(Some(Server::start().await)));
    let slots = Arc::new(Semaphore::new(CONCURRENCY));
    let run = |(scenario, exclusive): (&'static str, bool)| {
        let server = Arc::clone(&server);
        let slots = Arc::clone(&slots);
        async move {
            let slot = slots
                .acquire_many(if exclusive { 3 } else { 1 })
                .await
                .expect("the semaphore is never closed");
            let failure = run_scenario(language, transport, scenario, scale, &server).await.err();
            drop(slot);
            Outcome { client: language.name, transport, scenario, failure }
        }
    };
    let scenarios =
        SCENARIOS.into_iter().filter(|(scenario, _)| reason_to_omit(language, transport, scenario).is_none());
    let outcomes = futures_util::future::join_all(scenarios.map(run)).await;
    drop(server);
    outcomes
}

type Shared = Arc<RwLock<Option<Server>>>;

async fn run_scenario(
    language: &Language,
    transport: &str,
    scenario: &str,
    scale: Scale,
    server: &Shared,
) -> Result<(), String> {
    let profile = server.read().await.as_ref().expect("the server is running").profile_path();
    let queue = format!("{}-{transport}-{scenario}", language.name);
    let messages = match scenario {
        "publisher-full" => scale.messages.min(PUBLISHER_FULL_MESSAGES_MAX),
        _ => scale.messages,
    };
    let mut command = language.command("run");
    command
        .args(["--scenario", scenario, "--transport", transport, "--queue", &queue])
        .args(["--messages", &messages.to_string()])
        .args(["--subscriptions", &scale.subscriptions.to_string()])
        .env("BBQ_PROFILE", &profile)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| format!("the runner does not start: {error}"))?;
    let mut stderr = child.stderr.take().expect("the stream is piped");
    let printed = tokio::spawn(async move {
        let mut printed = Vec::new();
        let _ = stderr.read_to_end(&mut printed).await;
        String::from_utf8_lossy(&printed).into_owned()
    });
    let outcome = tokio::time::timeout(SCENARIO_TIMEOUT, serve_runner(&mut child, server)).await;
    let outcome = outcome.unwrap_or_else(|_| Err(format!("no result within {SCENARIO_TIMEOUT:?}")));
    let _ = child.kill().await;
    // A runner that fails may leave the server paused or stopped.
    let ended = server.write().await.as_mut().is_some_and(|server| server.process.try_wait().is_some());
    control_server(if ended { "start" } else { "resume" }, server).await?;
    let printed = printed.await.unwrap_or_default();
    outcome.map_err(|failure| {
        if printed.trim().is_empty() { failure } else { format!("{failure}\n{}", printed.trim_end()) }
    })
}

/// Serves the runner's requests until it reports a result.
async fn serve_runner(child: &mut Child, server: &Shared) -> Result<(), String> {
    let mut stdin = child.stdin.take().expect("the stream is piped");
    let stdout: ChildStdout = child.stdout.take().expect("the stream is piped");
    let mut lines = BufReader::new(stdout).lines();
    let mut error_server = None;
    let mut proxy = None;
    let mut pair = None;
    while let Some(line) = lines.next_line().await.map_err(|error| error.to_string())? {
        let message: Value = serde_json::from_str(&line).map_err(|_| format!("not JSON: {line}"))?;
        match (message["ask"].as_str(), message["result"].as_str()) {
            (Some("errors"), None) => {
                let error_server = error_server.insert(ErrorServer::start());
                let profile = error_server.profile_path();
                let cases = error_server.cases();
                let done = json!({"done": "errors", "profile": profile, "cases": cases});
                reply(&mut stdin, &done).await?;
            }
            (Some("port"), None) => {
                let proxy = proxy.insert(proxy_to(server).await?);
                reply(&mut stdin, &json!({"done": "port", "profile": proxy.profile_path()})).await?;
            }
            (Some("open-port"), None) => {
                proxy.as_mut().ok_or("there is no port to open")?.open();
                reply(&mut stdin, &json!({"done": "open-port"})).await?;
            }
            (Some("cluster"), None) => {
                let pair = pair.insert(Pair::start().await);
                reply(&mut stdin, &json!({"done": "cluster", "profile": pair.profile_path()})).await?;
            }
            (Some("end-node"), None) => {
                pair.as_mut().ok_or("there is no cluster")?.stop_follower().await;
                reply(&mut stdin, &json!({"done": "end-node"})).await?;
            }
            (Some(action), None) => {
                control_server(action, server).await?;
                reply(&mut stdin, &json!({"done": action})).await?;
            }
            (None, Some("passed")) => {
                // The runner must exit, which releases whatever it still holds.
                drop(stdin);
                let status = child.wait().await.map_err(|error| error.to_string())?;
                return if status.success() { Ok(()) } else { Err(format!("passed, and then {status}")) };
            }
            (None, Some("failed")) => {
                return Err(message["why"].as_str().unwrap_or("no reason given").to_owned());
            }
            _ => return Err(format!("unexpected line from the runner: {line}")),
        }
    }
    Err("the runner ended without a result".to_owned())
}

async fn proxy_to(server: &Shared) -> Result<TcpOnly, String> {
    let slot = server.read().await;
    let server = slot.as_ref().ok_or("the server is not running")?;
    Ok(TcpOnly::closed(server.address, &server.profile()).await)
}

async fn control_server(action: &str, shared: &Shared) -> Result<(), String> {
    let mut slot = shared.write().await;
    match action {
        "restart" | "kill" => {
            let mut server = slot.take().ok_or("the server is not running")?;
            if action == "kill" {
                server.kill().await;
            } else {
                let status = server.stop().await;
                assert!(status.success(), "SIGTERM ended the server with {status}");
            }
            *slot = Some(server.restart().await);
        }
        "stop" => slot.as_mut().ok_or("the server is not running")?.kill().await,
        "start" => {
            let server = slot.take().ok_or("the server is not running")?;
            *slot = Some(server.restart().await);
        }
        "pause" => slot.as_ref().ok_or("the server is not running")?.pause().await,
        "resume" => slot.as_ref().ok_or("the server is not running")?.signal(Signal::CONT),
        other => return Err(format!("unknown server action {other:?}")),
    }
    Ok(())
}

async fn reply(stdin: &mut ChildStdin, line: &Value) -> Result<(), String> {
    let line = format!("{line}\n");
    stdin.write_all(line.as_bytes()).await.map_err(|error| format!("cannot write to the runner: {error}"))
}

/// Returns the README's example blocks. Panics if there are none.
pub fn examples(readme: &Path) -> Vec<String> {
    blocks(&page(readme), "example").into_iter().map(|block| block.text).collect()
}
