//! Runs `bbq serve` with its own ports and data directory.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Arc, LazyLock};

use bbq_client::{Client, Profile, Transport};
use rustix::process::Signal;
use tempfile::{NamedTempFile, TempDir};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Command;

use super::command::{Cli, Output, bbq, binary, to_strings};
use super::ports::non_ephemeral_address;
use super::process::Process;
use super::waiting::{eventually, within};

/// Printed when the server is ready.
pub const READY_BANNER: &str = "next, in another terminal:";

static CLUSTER_SECRET: LazyLock<String> = LazyLock::new(|| format!("{:032x}", rand::random::<u128>()));

/// Waits for [`READY_BANNER`], and returns the output. A node without data first downloads a snapshot.
pub async fn until_ready(process: &Process) -> String {
    process.stdout.contains_after(READY_BANNER, || snapshot_progress(process)).await
}

/// The number of steps of snapshot downloads that a server has logged.
pub fn snapshot_progress(process: &Process) -> usize {
    let steps = ["still receiving the snapshot", "downloaded a snapshot"];
    let log = process.stderr.text();
    steps.iter().map(|step| log.matches(step).count()).sum()
}

/// A builder for [`Server`].
#[derive(Clone)]
pub struct Setup {
    directory: Directory,
    listen: String,
    operations_listen: String,
    advertise: Option<String>,
    args: Vec<String>,
    environment: Vec<(String, String)>,
    wrapper: Vec<String>,
    binary: Option<PathBuf>,
    /// The `cluster.secret_file`. Its content is the same for all servers.
    secret: Option<Arc<NamedTempFile>>,
    /// Whether [`Self::start`] first creates the data, in a run without the secret.
    needs_first_run: bool,
}

#[derive(Clone)]
enum Directory {
    /// Removed when the last server that uses it is dropped.
    Temporary(Arc<TempDir>),
    Given(PathBuf),
}

/// A running server. Dropping it kills the process.
pub struct Server {
    pub process: Process,
    /// HTTP/3 over UDP and HTTP/2 over TCP.
    pub address: SocketAddr,
    /// Health and metrics.
    pub operations: SocketAddr,
    setup: Setup,
}

impl Default for Setup {
    fn default() -> Self {
        Self::new()
    }
}

impl Setup {
    /// An empty data directory and free ports.
    pub fn new() -> Self {
        Self::below(&std::env::temp_dir())
    }

    /// Like [`Self::new`], with the data directory somewhere below `parent`.
    pub fn below(parent: &Path) -> Self {
        let directory =
            tempfile::Builder::new().prefix("bbq-test-").tempdir_in(parent).expect("a temporary directory");
        Self {
            directory: Directory::Temporary(Arc::new(directory)),
            listen: non_ephemeral_address().to_string(),
            operations_listen: "127.0.0.1:0".to_owned(),
            advertise: None,
            args: Vec::new(),
            // The default web port could be one that another test's server needs for its restart.
            environment: vec![("BBQ_WEB__LISTEN".to_owned(), "off".to_owned())],
            wrapper: Vec::new(),
            binary: None,
            secret: None,
            needs_first_run: false,
        }
    }

    /// Uses a data directory that the caller owns.
    pub fn at(directory: &Path) -> Self {
        Self { directory: Directory::Given(directory.to_owned()), ..Self::new() }
    }

    #[must_use]
    pub fn args(mut self, args: &[&str]) -> Self {
        self.args.extend(to_strings(args));
        self
    }

    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    #[must_use]
    pub fn listen(mut self, address: SocketAddr) -> Self {
        self.listen = address.to_string();
        self
    }

    /// Sets the `host:port` at which other nodes reach the server.
    #[must_use]
    pub fn advertise(self, address: &str) -> Self {
        Self { advertise: Some(address.to_owned()), ..self }.args(&["--set", &format!("advertise={address}")])
    }

    /// The server's entry in `cluster.peers`.
    pub fn advertised(&self) -> String {
        self.advertise.clone().unwrap_or_else(|| self.listen.clone())
    }

    /// Sets `cluster.secret_file`.
    #[must_use]
    pub(crate) fn with_secret(self) -> Self {
        let secret = NamedTempFile::with_prefix("bbq-test-").expect("a temporary file");
        std::fs::write(&secret, CLUSTER_SECRET.as_bytes()).expect("a small file");
        Self { secret: Some(Arc::new(secret)), ..self }
    }

    /// A new single server that others can join. It would refuse the secret on an empty directory, so
    /// [`Self::start`] runs it once without.
    #[must_use]
    pub fn admitting(self) -> Self {
        Self { needs_first_run: true, ..self.with_secret() }
    }

    /// Sets `cluster.peers` and the secret. A list of two gets a third node, which never starts.
    #[must_use]
    pub fn peers(self, addresses: &[String]) -> Self {
        let absent = (addresses.len() == 2).then_some("127.0.0.1:1");
        let peers: Vec<_> = addresses.iter().map(String::as_str).chain(absent).collect();
        // An IPv6 address needs quotes, or its brackets would start another list.
        self.with_secret().env("BBQ_CLUSTER__PEERS", &format!("{peers:?}"))
    }

    /// Joins `leader`, which runs alone and is [`Self::admitting`], as a learner. The server's own address must be
    /// set already.
    #[must_use]
    pub fn joining(self, leader: &Server) -> Self {
        assert!(leader.setup.secret.is_some(), "start the leader with `Setup::admitting`");
        let addresses = [leader.advertised(), self.advertised()];
        self.peers(&addresses)
    }

    /// Sets the address for health and metrics.
    #[must_use]
    pub fn operations_listen(mut self, address: SocketAddr) -> Self {
        self.operations_listen = address.to_string();
        self
    }

    /// Runs the server through `wrapper`, which gets the server's command line as arguments.
    #[must_use]
    pub fn wrapper(mut self, wrapper: &[&str]) -> Self {
        self.wrapper = to_strings(wrapper);
        self
    }

    /// Like [`Self::wrapper`], but around the wrapper that is already set.
    #[must_use]
    pub fn wrap(mut self, wrapper: &[&str]) -> Self {
        self.wrapper.splice(0..0, to_strings(wrapper));
        self
    }

    /// Runs another build, if `binary` is set.
    #[must_use]
    pub fn binary(mut self, binary: Option<PathBuf>) -> Self {
        self.binary = binary;
        self
    }

    /// The data directory.
    pub fn data(&self) -> PathBuf {
        match &self.directory {
            Directory::Temporary(directory) => directory.path().join("data"),
            Directory::Given(directory) => directory.clone(),
        }
    }

    fn command(&self) -> Command {
        let serve = self.binary.as_deref().map_or_else(bbq, binary);
        let mut command = match self.wrapper.split_first() {
            None => serve,
            Some((program, args)) => {
                let mut command = Command::new(program);
                for (name, value) in serve.as_std().get_envs() {
                    match value {
                        Some(value) => command.env(name, value),
                        None => command.env_remove(name),
                    };
                }
                command.args(args).arg(serve.as_std().get_program());
                command
            }
        };
        command.args(["serve", "--listen", &self.listen, "--operations-listen", &self.operations_listen]);
        command
            .arg("--data-dir")
            .arg(self.data())
            .args(&self.args)
            .envs(self.secret.iter().map(|secret| ("BBQ_CLUSTER__SECRET_FILE", secret.path())))
            .envs(self.environment.iter().map(|(name, value)| (name, value)));
        // Avoid picking up a `bbq.toml` from the developer's working directory.
        command.current_dir(self.data().parent().expect("a data directory is in a directory"));
        command
    }

    /// Starts the server without waiting for it.
    pub fn spawn(&self) -> Process {
        Process::spawn(self.command())
    }

    /// Starts a server that has fixed addresses, without waiting for it.
    pub fn launch(self) -> Server {
        let address = self.listen.parse().expect("an IP address and a port");
        let operations = self.operations_listen.parse().expect("an IP address and a port");
        Server { process: self.spawn(), address, operations, setup: self }
    }

    /// Starts the server and waits until it is ready.
    pub async fn start(mut self) -> Server {
        if std::mem::take(&mut self.needs_first_run) {
            let mut first = Self { secret: None, ..self.clone() }.spawn();
            until_ready(&first).await;
            first.signal(Signal::TERM);
            assert!(first.wait().await.success(), "the first run failed");
        }
        let process = self.spawn();
        self.wait_until_ready(process).await
    }

    /// Waits until a process from [`Self::spawn`] is ready.
    pub async fn wait_until_ready(self, process: Process) -> Server {
        let banner = until_ready(&process).await;
        let address = |after: &str| -> SocketAddr {
            let from = banner.find(after).map(|at| &banner[at + after.len()..]);
            let word = from.and_then(|text| text.split_whitespace().next());
            word.and_then(|word| word.parse().ok())
                .unwrap_or_else(|| panic!("no address after {after:?}: {banner}"))
        };
        let calls = address("https://");
        let operations = address("http://");
        Server { process, address: calls, operations, setup: self }
    }

    /// Runs a server that is expected to exit by itself.
    pub async fn run(self) -> Output {
        let mut process = Process::spawn(self.command());
        process.close_stdin();
        let status = process.wait().await;
        Output { code: status.code(), stdout: process.stdout.text(), stderr: process.stderr.text() }
    }
}

impl Server {
    /// Starts a server with an empty data directory.
    pub async fn start() -> Self {
        Setup::new().start().await
    }

    /// Like [`Self::start`], with extra arguments.
    pub async fn start_with(args: &[&str]) -> Self {
        Setup::new().args(args).start().await
    }

    pub fn data(&self) -> PathBuf {
        self.setup.data()
    }

    /// The server's address in the status of its cluster.
    pub fn advertised(&self) -> String {
        self.setup.advertise.clone().unwrap_or_else(|| self.address.to_string())
    }

    /// The path of the admin's profile.
    pub fn profile_path(&self) -> PathBuf {
        self.data().join("client.toml")
    }

    /// The admin's profile.
    pub fn profile(&self) -> Profile {
        Profile::load(self.profile_path()).expect("the server wrote a profile")
    }

    /// The admin's profile with the token and transport replaced.
    pub fn profile_of(&self, token: Option<&str>, transport: Transport) -> Profile {
        Profile { token: token.map(ToOwned::to_owned), transport, ..self.profile() }
    }

    /// A client with the admin's token, over HTTP/3.
    pub async fn client(&self) -> Client {
        self.client_over(Transport::Http3).await
    }

    /// A client with the admin's token.
    pub async fn client_over(&self, transport: Transport) -> Client {
        let profile = Profile { transport, ..self.profile() };
        within("connecting", Client::connect(profile)).await.expect("the server accepts connections")
    }

    /// Builds a CLI command with the admin's profile.
    pub fn cli(&self, args: &[&str]) -> Cli {
        Cli::new(args).profile(&self.profile_path())
    }

    /// Runs a CLI command with the admin's profile.
    pub async fn run(&self, args: &[&str]) -> Output {
        self.cli(args).run().await
    }

    /// Waits until the queue has exactly these counts.
    pub async fn until_counts(&self, queue: &str, ready: u64, leased: u64) {
        let client = self.client().await;
        eventually(&format!("{ready} ready, {leased} leased"), async || {
            let queue = client.get_queue(queue).await.expect("the queue exists");
            let stats = queue.stats.expect("a queue has stats");
            (stats.ready == ready && stats.leased == leased).then_some(())
        })
        .await;
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Sends SIGSTOP and waits until every thread has stopped.
    pub async fn pause(&self) {
        self.signal(Signal::STOP);
        let tasks = PathBuf::from(format!("/proc/{}/task", self.process.pid()));
        let stopped = || {
            let mut tasks = std::fs::read_dir(&tasks).expect("the process exists").flatten();
            // The state is the field after the name, which is in parentheses.
            tasks.all(|task| {
                let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
                stat.rsplit_once(')').is_none_or(|(_, rest)| rest.starts_with(" T "))
            })
        };
        eventually("all threads to stop", async || stopped().then_some(())).await;
    }

    /// The log so far. It is complete only after the process has exited; before that, a line can arrive later
    /// than its effect. To wait for a line, use `process.stderr.contains`.
    pub fn log(&self) -> String {
        self.process.stderr.text()
    }

    /// Sends SIGTERM and waits for the exit.
    pub async fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.process.wait().await
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&mut self) {
        self.process.kill().await;
    }

    /// Returns the setup for a restart with the same directory and port.
    pub fn restart_setup(&self) -> Setup {
        self.setup.clone().listen(self.address)
    }

    /// Starts a stopped server again with the same directory and port.
    pub async fn restart(self) -> Self {
        let setup = self.restart_setup();
        drop(self);
        setup.start().await
    }

    /// The sum of a metric's samples, or `None` if it has none. `name` may include the labels.
    pub async fn metric(&self, name: &str) -> Option<f64> {
        let (_, text) = self.get("/metrics").await;
        let samples = text.lines().filter_map(|line| line.strip_prefix(name));
        let values = samples.filter(|rest| rest.starts_with([' ', '{']));
        values
            .filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok())
            .reduce(|sum, value| sum + value)
    }

    /// Waits until this second of two nodes knows its leader and has caught up. It is not ready without a third.
    pub async fn until_following(&self) {
        let is_following =
            async || (self.get("/readyz").await.1 == "waiting to become a voter\n").then_some(());
        eventually("the node follows its leader", is_following).await;
    }

    /// Sends a GET to the operations listener and returns the status and body.
    pub async fn get(&self, path: &str) -> (u16, String) {
        let exchange = async {
            let mut stream = TcpStream::connect(self.operations).await?;
            let request = format!("GET {path} HTTP/1.1\r\nhost: bbq\r\nconnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            std::io::Result::Ok(response)
        };
        let response = within(path, exchange).await.unwrap_or_else(|error| panic!("GET {path}: {error}"));
        let (head, body) = response.split_once("\r\n\r\n").expect("a response has a head");
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok());
        (status.unwrap_or_else(|| panic!("no status: {head}")), body.to_owned())
    }
}
