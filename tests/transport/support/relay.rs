//! A UDP path between a client and a server that can lose everything the client sends, or all large packets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tokio::net::UdpSocket;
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
    width: AtomicUsize,
    clients: AtomicUsize,
    largest_up: AtomicUsize,
    largest_down: AtomicUsize,
}

impl Relay {
    /// For one client.
    pub async fn to(server: SocketAddr) -> Self {
        let front = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let back = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        back.connect(server).await.unwrap();
        let address = front.local_addr().unwrap();
        let path = Arc::new(Path { width: AtomicUsize::new(usize::MAX), ..Path::default() });
        let task = tokio::spawn(carry(front, back, Arc::clone(&path)));
        Self { address, path, task }
    }

    /// From now on nothing of the client's arrives, not even an acknowledgement.
    pub fn mute_client(&self) {
        self.path.mute.store(true, Ordering::SeqCst);
    }

    /// From now on larger packets get lost, in either direction and without a word.
    pub fn narrow(&self, bytes: usize) {
        self.path.width.store(bytes, Ordering::SeqCst);
    }

    /// The sizes of the largest packets that got through since the last call: of the client's, and of the server's.
    pub fn take_largest(&self) -> (usize, usize) {
        let take = |largest: &AtomicUsize| largest.swap(0, Ordering::SeqCst);
        (take(&self.path.largest_up), take(&self.path.largest_down))
    }

    /// How many sockets clients have used. Each connection of the Rust client has one of its own.
    pub fn clients(&self) -> usize {
        self.path.clients.load(Ordering::SeqCst)
    }
}

impl Path {
    fn takes(&self, length: usize, largest: &AtomicUsize) -> bool {
        let takes = length <= self.width.load(Ordering::SeqCst);
        if takes {
            largest.fetch_max(length, Ordering::SeqCst);
        }
        takes
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn carry(front: UdpSocket, back: UdpSocket, path: Arc<Path>) {
    let mut client = None;
    let (mut up, mut down) = (vec![0; 65_536], vec![0; 65_536]);
    loop {
        tokio::select! {
            Ok((length, from)) = front.recv_from(&mut up) => {
                if client.replace(from) != Some(from) {
                    path.clients.fetch_add(1, Ordering::SeqCst);
                }
                if !path.mute.load(Ordering::SeqCst) && path.takes(length, &path.largest_up) {
                    // Datagrams may be lost.
                    let _ = back.send(&up[..length]).await;
                }
            }
            Ok(length) = back.recv(&mut down) => {
                if let Some(client) = client
                    && path.takes(length, &path.largest_down)
                {
                    let _ = front.send_to(&down[..length], client).await;
                }
            }
        }
    }
}
