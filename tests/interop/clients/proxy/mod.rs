//! A real nginx or Envoy in front of a server, as in an ingress or a service mesh.
//!
//! The proxy terminates TLS with the server's own certificate, so clients need no other root. It passes on
//! `bbq-nodes`, retries nothing, and logs the path of each call that has ended.

mod envoy;
mod nginx;

use std::net::SocketAddr;
use std::path::PathBuf;

use bbq_harness::ports::non_ephemeral_address;
use bbq_harness::{Process, Server, eventually};
use tempfile::TempDir;
use tokio::net::TcpStream;

pub use self::envoy::{IDLE_TIMEOUT, STREAM_KEEP_ALIVE};

const ERROR_PAGE: &str = "<html><body>Back in a moment</body></html>";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Nginx,
    Envoy,
}

/// What the proxy does with calls.
#[derive(Clone, Copy, Debug)]
pub enum Behaviour {
    Forward,
    /// Forwards, and sends GOAWAY after this many calls on a connection.
    GoAwayAfter(u32),
    /// Answers every call itself with this HTTP status. nginx sends an HTML page, and Envoy turns the status
    /// into that of gRPC.
    Answer(u16),
    /// Envoy's RBAC filter denies all but these paths, which are written as in Istio's AuthorizationPolicy.
    Allow(&'static [&'static str]),
    /// Envoy answers this path with 503, and forwards the others.
    Unavailable(&'static str),
}

/// Dropping it kills the proxy. The server behind it may restart.
pub struct Proxy {
    process: Option<Process>,
    kind: Kind,
    setup: Setup,
}

/// What both configurations are made from.
struct Setup {
    listen: SocketAddr,
    upstream: SocketAddr,
    /// The server's data directory, which has its certificates.
    certificates: PathBuf,
    directory: TempDir,
}

impl Setup {
    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn access_log(&self) -> PathBuf {
        self.file("access.log")
    }
}

impl Proxy {
    /// Starts a proxy to `upstream`, with the certificates in the data directory of `server`.
    pub async fn start(kind: Kind, server: &Server, upstream: SocketAddr) -> Self {
        let setup = Setup {
            listen: non_ephemeral_address(),
            upstream,
            certificates: server.data(),
            directory: tempfile::tempdir().unwrap(),
        };
        let mut proxy = Self { process: None, kind, setup };
        proxy.restart(Behaviour::Forward).await;
        proxy
    }

    pub fn address(&self) -> SocketAddr {
        self.setup.listen
    }

    /// Kills the proxy, which closes its connections on both sides.
    pub async fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().await;
        }
    }

    /// Replaces the process with a new one on the same port.
    pub async fn restart(&mut self, behaviour: Behaviour) {
        self.stop().await;
        self.clear_log();
        let process = self.process.insert(Process::spawn(match self.kind {
            Kind::Nginx => nginx::command(&self.setup, behaviour),
            Kind::Envoy => envoy::command(&self.setup, behaviour),
        }));
        eventually("the proxy to listen", async || {
            assert_eq!(process.try_wait(), None, "the proxy has ended");
            TcpStream::connect(self.setup.listen).await.ok()
        })
        .await;
    }

    pub fn clear_log(&self) {
        std::fs::write(self.setup.access_log(), "").unwrap();
    }

    /// How many calls of this method have ended since the log was cleared. An empty name counts all.
    pub fn calls(&self, method: &str) -> usize {
        let log = std::fs::read_to_string(self.setup.access_log()).unwrap();
        log.lines().filter(|path| path.ends_with(method)).count()
    }
}

/// The Envoy that `BBQ_CLIENTS_ENVOY` names. `make test-full` sets it.
pub fn envoy_binary() -> Option<PathBuf> {
    std::env::var_os("BBQ_CLIENTS_ENVOY").map(PathBuf::from)
}
