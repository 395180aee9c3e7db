//! A relay in front of the fake server. It forwards TCP, and UDP unless the test blocks it.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;

use crate::{ports::non_ephemeral_address, within};

/// Its tasks end with the test's runtime.
pub struct Relay {
    pub address: SocketAddr,
    gate: Arc<Gate>,
}

#[derive(Default)]
struct Gate {
    is_udp_blocked: AtomicBool,
    /// Whether the packets of new UDP sockets are dropped for good.
    is_full: AtomicBool,
    /// How many packets of such sockets have been dropped.
    turned_away: watch::Sender<usize>,
}

impl Relay {
    pub async fn to(server: SocketAddr) -> Self {
        let (address, udp, tcp) = loop {
            let address = non_ephemeral_address();
            if let (Ok(udp), Ok(tcp)) = (UdpSocket::bind(address).await, TcpListener::bind(address).await) {
                break (address, udp, tcp);
            }
        };
        let gate = Arc::<Gate>::default();
        tokio::spawn(forward_udp(Arc::new(udp), server, Arc::clone(&gate)));
        tokio::spawn(async move {
            while let Ok((mut client, _)) = tcp.accept().await {
                let mut upstream = TcpStream::connect(server).await.unwrap();
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut upstream).await });
            }
        });
        Self { address, gate }
    }

    pub fn block_udp(&self) {
        self.gate.is_udp_blocked.store(true, Ordering::SeqCst);
    }

    pub fn unblock_udp(&self) {
        self.gate.is_udp_blocked.store(false, Ordering::SeqCst);
    }

    /// Lets no new QUIC connection through from now on, and waits until a client tries to make one.
    pub async fn turn_away_a_handshake(&self) {
        let mut turned_away = self.gate.turned_away.subscribe();
        self.gate.is_full.store(true, Ordering::SeqCst);
        within(turned_away.changed()).await.unwrap();
    }
}

async fn forward_udp(front: Arc<UdpSocket>, server: SocketAddr, gate: Arc<Gate>) {
    let mut backs = HashMap::<SocketAddr, Arc<UdpSocket>>::new();
    let mut packet = vec![0; 65_536];
    while let Ok((length, client)) = front.recv_from(&mut packet).await {
        let back = match backs.get(&client) {
            Some(back) => Arc::clone(back),
            None if gate.is_full.load(Ordering::SeqCst) => {
                gate.turned_away.send_modify(|count| *count += 1);
                continue;
            }
            None => {
                let back = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
                tokio::spawn(forward_replies(
                    Arc::clone(&back),
                    Arc::clone(&front),
                    client,
                    Arc::clone(&gate),
                ));
                backs.insert(client, Arc::clone(&back));
                back
            }
        };
        if !gate.is_udp_blocked.load(Ordering::SeqCst) {
            _ = back.send_to(&packet[..length], server).await;
        }
    }
}

async fn forward_replies(back: Arc<UdpSocket>, front: Arc<UdpSocket>, client: SocketAddr, gate: Arc<Gate>) {
    let mut packet = vec![0; 65_536];
    while let Ok((length, _)) = back.recv_from(&mut packet).await {
        // Packets that pass a block are like the server's probes, which are not QUIC and no sign of life.
        let length = if gate.is_udp_blocked.load(Ordering::SeqCst) { length.min(20) } else { length };
        _ = front.send_to(&packet[..length], client).await;
    }
}
