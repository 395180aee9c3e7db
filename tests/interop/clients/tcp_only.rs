//! A proxy that first refuses connections and, once opened, forwards only TCP, like a network that blocks
//! UDP.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bbq_client::Profile;
use tempfile::TempDir;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::profile_at;

/// Dropping it stops the proxy.
pub struct TcpOnly {
    directory: TempDir,
    server: SocketAddr,
    /// Bound but not listening, which reserves the port and refuses connections.
    closed: Option<TcpSocket>,
    /// Never read, so datagrams get no reply.
    _silent: UdpSocket,
    forwarding: JoinSet<()>,
    /// A change closes the current connections.
    closes: watch::Sender<()>,
    accepted: Arc<AtomicUsize>,
}

impl TcpOnly {
    /// Creates a closed proxy to `server`, and a profile for it with the credentials of `admin`.
    pub async fn closed(server: SocketAddr, admin: &Profile) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let (tcp, udp) = loop {
            let tcp = TcpSocket::new_v4().expect("a socket");
            tcp.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
            // The same port may be taken for UDP.
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().expect("the socket is bound")).await {
                break (tcp, udp);
            }
        };
        let profile = profile_at(tcp.local_addr().expect("the socket is bound"), admin);
        let proxy = Self {
            directory,
            server,
            closed: Some(tcp),
            _silent: udp,
            forwarding: JoinSet::new(),
            closes: watch::Sender::new(()),
            accepted: Arc::default(),
        };
        profile.save(proxy.profile_path()).expect("the directory can be written");
        proxy
    }

    pub fn profile_path(&self) -> std::path::PathBuf {
        self.directory.path().join("client.toml")
    }

    /// Starts forwarding.
    pub fn open(&mut self) {
        if let Some(socket) = self.closed.take() {
            let listener = socket.listen(128).expect("the socket is bound");
            self.forwarding.spawn(forward(
                listener,
                self.server,
                self.closes.clone(),
                Arc::clone(&self.accepted),
            ));
        }
    }

    /// How many connections it has accepted.
    pub fn accepted(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }

    /// Closes the current connections on both sides. New ones are still forwarded.
    pub fn close_connections(&self) {
        self.closes.send_replace(());
    }
}

async fn forward(
    listener: TcpListener,
    server: SocketAddr,
    closes: watch::Sender<()>,
    accepted: Arc<AtomicUsize>,
) {
    let mut connections = JoinSet::new();
    while let Ok((mut client, _)) = listener.accept().await {
        let mut closed = closes.subscribe();
        accepted.fetch_add(1, Ordering::SeqCst);
        connections.spawn(async move {
            if let Ok(mut server) = TcpStream::connect(server).await {
                // When either side closes, so does the other.
                tokio::select! {
                    _ = copy_bidirectional(&mut client, &mut server) => {}
                    _ = closed.changed() => {}
                }
            }
        });
    }
}
