//! The conformance host: builds each language's client and runs its scenarios against a server per transport.
//!
//! `clients/conformance/scenarios.md` defines the protocol between the host and the runners.
//!
//! `BBQ_CLIENTS_ONLY` limits the tests to some clients, as in `go,java`. `BBQ_CLIENTS_CHECKOUT` takes the
//! clients from another checkout, for example to see a scenario fail on an earlier version.

#![allow(clippy::must_use_candidate, reason = "test code")]

mod all_languages;
mod certificates;
pub mod collector;
mod command_line;
mod credentials;
mod environment;
pub mod error_server;
pub mod life_cycle;
mod matrix;
mod mesh;
mod network;
pub mod pair;
mod programs;
mod proxy;
pub mod runner;
pub mod tcp_only;
pub mod work;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use bbq_client::Profile;
use bbq_harness::scaled;
use tokio::process::Command;
use tokio::sync::OnceCell;

/// The timeout for fetching and building a client on a busy machine.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(900);

/// The variables that lead a client to its server.
const PROFILE_VARIABLES: [&str; 8] = [
    "BBQ_PROFILE",
    "BBQ_URL",
    "BBQ_CA_FILE",
    "BBQ_TOKEN",
    "BBQ_TOKEN_FILE",
    "BBQ_TRANSPORT",
    "BBQ_DISCOVERY",
    "BBQ_ALLOW_PLAINTEXT",
];

/// A client, or another worker that has a runner.
pub struct Language {
    pub name: &'static str,
    /// The transports it supports.
    pub transports: &'static [&'static str],
    prepared: OnceCell<()>,
}

impl Language {
    const fn new(name: &'static str, transports: &'static [&'static str]) -> Self {
        Self { name, transports, prepared: OnceCell::const_new() }
    }

    /// The transports on which the scenarios are repeated: in `make test-interop`, only the preferred one.
    fn tested_transports(&self) -> &'static [&'static str] {
        scaled(&self.transports[..1], self.transports)
    }
}

/// All clients, in the column order of the results table.
pub static LANGUAGES: [Language; 5] = [
    Language::new("rust", &["h3", "h2"]),
    Language::new("python", &["h2"]),
    Language::new("go", &["h3", "h2"]),
    Language::new("typescript", &["h2"]),
    Language::new("java", &["h2"]),
];

/// The example in `clients/examples/ruby`. It has only the scripted worker.
static RUBY: Language = Language::new("ruby", &["h2"]);
/// `bbq subscribe --exec`. It has only the scripted worker.
static EXEC: Language = Language::new("exec", &["h3", "h2"]);

/// The scenarios of `scenarios.md`. `true` marks one that disrupts the server and so must run alone.
pub const SCENARIOS: [(&str, bool); 29] = [
    ("publish-consume", false),
    ("publisher-refusal", false),
    ("publisher-full", false),
    ("publisher-outage", true),
    ("cancel", false),
    ("restart", true),
    ("kill", true),
    ("lease-expiry", false),
    ("lease-extension", false),
    ("stale-receipt", false),
    ("handler", false),
    ("no-room", false),
    ("refusals", false),
    ("errors", false),
    ("large-body", false),
    ("binary-bodies", false),
    ("unicode", false),
    ("deadline", true),
    ("outage", true),
    ("node-lost", false),
    ("idle", false),
    ("endings", false),
    ("failure-report", false),
    ("helpers", false),
    ("flow-control", false),
    ("testing", false),
    ("exit", false),
    ("processes", false),
    ("auto", false),
];

/// Why a scenario is not run for a client over a transport, if it is not.
pub fn reason_to_omit(language: &Language, transport: &str, scenario: &str) -> Option<&'static str> {
    match scenario {
        "auto" if !language.transports.contains(&"h3") => Some("no HTTP/3"),
        "processes" if language.name != "python" => Some("Python only"),
        // The transport has no part in these.
        "auto" | "endings" | "failure-report" | "helpers" | "testing"
            if transport != language.transports[0] =>
        {
            Some("as h3")
        }
        _ => None,
    }
}

/// The size of a run.
#[derive(Clone, Copy)]
pub struct Scale {
    pub messages: u32,
    pub subscriptions: u32,
    /// Jobs in the `work` scenario.
    pub jobs: usize,
}

impl Scale {
    /// `BBQ_CLIENTS=full` selects the sizes in `scenarios.md`. The default is for `make test-interop`.
    pub fn chosen() -> Self {
        match std::env::var("BBQ_CLIENTS").as_deref() {
            Ok("full") => Self { messages: 10_000, subscriptions: 1_000, jobs: 2_000 },
            Ok(other) => panic!("BBQ_CLIENTS is {other:?}; it may be full, or not set"),
            Err(_) => Self { messages: 200, subscriptions: 50, jobs: 400 },
        }
    }
}

/// The comma-separated words of an environment variable.
fn words_of(variable: &str) -> Option<Vec<String>> {
    let text = std::env::var(variable).ok().filter(|text| !text.is_empty())?;
    Some(text.split(',').map(ToOwned::to_owned).collect())
}

fn all_workers() -> impl Iterator<Item = &'static Language> {
    LANGUAGES.iter().chain([&RUBY, &EXEC])
}

/// The workers listed in `BBQ_CLIENTS_ONLY`, or else all.
fn chosen_workers() -> Vec<&'static Language> {
    match words_of("BBQ_CLIENTS_ONLY") {
        Some(names) => names.iter().map(|name| named(name)).collect(),
        None => all_workers().collect(),
    }
}

/// The languages in which a test is repeated: the clients among the [`chosen_workers`].
pub fn chosen() -> Vec<&'static Language> {
    let is_client = |worker: &&Language| LANGUAGES.iter().any(|client| client.name == worker.name);
    chosen_workers().into_iter().filter(is_client).collect()
}

/// Panics if there is no such client.
fn named(name: &str) -> &'static Language {
    let language = all_workers().find(|language| language.name == name);
    language.unwrap_or_else(|| panic!("there is no client {name}"))
}

/// Builds and returns the [`chosen`] languages.
pub async fn prepared() -> Vec<&'static Language> {
    let languages = chosen();
    for language in &languages {
        language.prepare().await;
    }
    languages
}

impl Language {
    /// Fetches and builds the runner, once. Panics if that fails, for example without the toolchain.
    pub async fn prepare(&self) {
        let prepare = async || {
            let (code, printed) = self.script("prepare", &[], None, PREPARE_TIMEOUT).await;
            assert_eq!(code, Some(0), "{}/conformance/prepare:\n{printed}", self.directory().display());
        };
        self.prepared.get_or_init(prepare).await;
    }

    /// Runs one of the client's scripts and returns its exit code and combined output.
    pub async fn script(
        &self,
        script: &str,
        args: &[&Path],
        profile: Option<&Path>,
        limit: Duration,
    ) -> (Option<i32>, String) {
        let mut command = self.command(script);
        command.args(args).stdin(Stdio::null()).kill_on_drop(true);
        if let Some(profile) = profile {
            command.env("BBQ_PROFILE", profile);
        }
        let output = tokio::time::timeout(limit, command.output()).await;
        let output = output.unwrap_or_else(|_| panic!("{}: {script}: timed out after {limit:?}", self.name));
        let output = output.unwrap_or_else(|error| panic!("{}: {script}: {error}", self.name));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    }

    /// Whether the client has unit tests besides the scenarios.
    pub fn has_own_tests(&self) -> bool {
        self.directory().join("conformance/unit").exists()
    }

    /// Builds the command for one of the client's scripts.
    pub fn command(&self, script: &str) -> Command {
        script_command(&self.directory().join("conformance").join(script))
    }

    /// Builds the command for the runner's `scripted` scenario. It has no profile yet.
    pub fn scripted(&self, transport: &str, queue: &str, concurrency: u32) -> Command {
        let mut command = self.command("run");
        command
            .args(["--scenario", "scripted", "--transport", transport, "--queue", queue, "--messages", "0"])
            .args(["--subscriptions", &concurrency.to_string()]);
        command
    }

    pub fn directory(&self) -> PathBuf {
        match self.name {
            "ruby" => root().join("clients/examples/ruby"),
            "exec" => bbq_harness::root().join("tests/interop/clients/exec"),
            name => root().join("clients").join(name),
        }
    }
}

/// Builds the command for a script under `clients/`. It gets the binary under test, and none of the variables
/// that could lead it to the developer's own server.
pub fn script_command(script: &Path) -> Command {
    let mut command = Command::new(script);
    for variable in PROFILE_VARIABLES {
        command.env_remove(variable);
    }
    command.current_dir(target()).env("BBQ_CLIENTS_TARGET", target());
    // Maven ends before the optimising compiler pays off.
    command.env("MAVEN_OPTS", std::env::var("MAVEN_OPTS").unwrap_or_default() + " -XX:TieredStopAtLevel=1");
    command.env("BBQ_BINARY", bbq_harness::bbq_path());
    command
}

/// A profile with the credentials of `admin`, and `address` as its only one. It does not ask for discovery.
fn profile_at(address: SocketAddr, admin: &Profile) -> Profile {
    Profile { ca: admin.ca.clone(), token: admin.token.clone(), ..Profile::new(format!("https://{address}")) }
}

/// The checkout whose clients are tested.
fn root() -> PathBuf {
    std::env::var_os("BBQ_CLIENTS_CHECKOUT").map_or_else(|| bbq_harness::root().to_owned(), PathBuf::from)
}

/// The directory for the clients' downloads and build output.
pub fn target() -> PathBuf {
    let cargo = PathBuf::from(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()));
    let target = std::env::var_os("BBQ_CLIENTS_TARGET").map_or_else(|| cargo.join("clients"), PathBuf::from);
    let target = root().join(target);
    std::fs::create_dir_all(&target).expect("the target directory can be written");
    target
}
