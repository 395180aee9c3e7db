//! A UDP relay between a client and a server that can drop all the client's packets, or those above an MTU.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::net::UdpSocket;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

pub struct Relay {
    /// Where the client connects to.
    pub address: SocketAddr,
    path: Arc<Path>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Path {
    mute: AtomicBool,
    rebind: Notify,
    mtu: AtomicUsize,
    largest_up: AtomicUsize,
    largest_down: AtomicUsize,
}

impl Relay {
    /// Starts a relay to `server` for the first socket that uses it. Each connection of the Rust client has a
    /// socket of its own, so that client cannot reconnect.
    pub async fn to(server: SocketAddr) -> Self {
        let front = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let back = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        back.connect(server).await.unwrap();
        let address = front.local_addr().unwrap();
        let path = Arc::new(Path { mtu: AtomicUsize::new(usize::MAX), ..Path::default() });
        let task = tokio::spawn(forward(front, back, Arc::clone(&path)));
        Self { address, path, task }
    }

    /// Drops all further packets from the client, including acknowledgements.
    pub fn mute_client(&self) {
        self.path.mute.store(true, Ordering::SeqCst);
    }

    /// Moves to another port on the server's side, as a NAT may. The old one swallows packets.
    pub fn rebind(&self) {
        self.path.rebind.notify_one();
    }

    /// Silently drops all further packets larger than `bytes`, in both directions.
    pub fn narrow(&self, bytes: usize) {
        self.path.mtu.store(bytes, Ordering::SeqCst);
    }

    /// The largest packet sizes forwarded since the last call, as (from the client, from the server).
    pub fn take_largest(&self) -> (usize, usize) {
        let take = |largest: &AtomicUsize| largest.swap(0, Ordering::SeqCst);
        (take(&self.path.largest_up), take(&self.path.largest_down))
    }
}

impl Path {
    fn admits(&self, length: usize, largest: &AtomicUsize) -> bool {
        let admits = length <= self.mtu.load(Ordering::SeqCst);
        if admits {
            largest.fetch_max(length, Ordering::SeqCst);
        }
        admits
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(front: UdpSocket, mut back: UdpSocket, path: Arc<Path>) {
    let mut client = None;
    let mut old_ports = Vec::new();
    let mut up = vec![0; 65_536];
    let mut down = vec![0; 65_536];
    loop {
        tokio::select! {
            () = path.rebind.notified() => {
                let server = back.peer_addr().unwrap();
                old_ports.push(std::mem::replace(&mut back, UdpSocket::bind("127.0.0.1:0").await.unwrap()));
                back.connect(server).await.unwrap();
            }
            Ok((length, from)) = front.recv_from(&mut up) => {
                if *client.get_or_insert(from) != from {
                    continue;
                }
                if !path.mute.load(Ordering::SeqCst) && path.admits(length, &path.largest_up) {
                    // Datagrams may be lost.
                    let _ = back.send(&up[..length]).await;
                }
            }
            Ok(length) = back.recv(&mut down) => {
                if let Some(client) = client
                    && path.admits(length, &path.largest_down)
                {
                    let _ = front.send_to(&down[..length], client).await;
                }
            }
        }
    }
}
