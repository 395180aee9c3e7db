//! QUIC handshakes that are started and abandoned.
//!
//! They must not lock out other clients, and the server must respect the anti-amplification limit towards
//! addresses that it has not validated.

use std::time::Duration;

use bbq_harness::wire_h3;
use bbq_harness::{Server, within};
use tokio::net::UdpSocket;

use super::{attack, scale};

/// The number of source addresses.
const SOCKETS: usize = 50;
/// Bytes that a server may send per byte received from an unvalidated address (RFC 9000, 8.1).
const AMPLIFICATION_MAX: usize = 3;

/// Captures a client's Initial packet by connecting to `silent`, which never responds.
async fn initial_packet(endpoint: &quinn::Endpoint, silent: &UdpSocket) -> Vec<u8> {
    let connecting = endpoint.connect(silent.local_addr().unwrap(), "localhost").unwrap();
    let mut packet = vec![0; 2048];
    let (length, _) = within("a packet", silent.recv_from(&mut packet)).await.unwrap();
    drop(connecting);
    packet.truncate(length);
    packet
}

/// Discards the packets received so far, and returns their total size.
fn drain(socket: &UdpSocket) -> usize {
    let mut packet = [0; 2048];
    let mut bytes = 0;
    while let Ok(length) = socket.try_recv(&mut packet) {
        bytes += length;
    }
    bytes
}

/// One packet does not validate its source address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_forged_packet_gets_at_most_three_times_its_size() {
    attack("amplification, UDP", &[], async |server: &Server| {
        let endpoint = wire_h3::endpoint(&server.profile());
        for _ in 0..20 {
            let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            let packet = initial_packet(&endpoint, &silent).await;
            let victim = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            victim.connect(server.address).await.unwrap();
            victim.send(&packet).await.unwrap();
            within("a response", victim.readable()).await.unwrap();
            // Include retransmissions.
            tokio::time::sleep(Duration::from_millis(100)).await;
            let received = drain(&victim);
            assert!(received <= packet.len() * AMPLIFICATION_MAX, "{received} bytes for {}", packet.len());
        }
    })
    .await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn half_open_quic_handshakes_neither_lock_out_clients_nor_amplify() {
        attack("half-open handshakes, UDP", &[], async |server: &Server| {
            let endpoint = wire_h3::endpoint(&server.profile());
            let mut sockets = Vec::new();
            for _ in 0..SOCKETS {
                let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
                socket.connect(server.address).await.unwrap();
                sockets.push((socket, 0, 0));
            }
            let mut packets = Vec::new();
            for _ in 0..1000 * scale() {
                // A fresh socket, so that late packets of the previous attempt are not mistaken for this one's.
                let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
                let packet = initial_packet(&endpoint, &silent).await;
                assert!(packet.len() >= 1200, "an Initial packet is padded to 1200 bytes");
                packets.push(packet);
            }
            // Send them in one burst.
            for (n, packet) in packets.into_iter().enumerate() {
                let (socket, sent, received) = &mut sockets[n % SOCKETS];
                socket.send(&packet).await.unwrap();
                *sent += packet.len();
                *received += drain(socket);
            }
            // Give the server time to retransmit.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let mut sent_total = 0;
            let mut received_total = 0;
            for (socket, sent, received) in &mut sockets {
                *received += drain(socket);
                assert!(*received <= *sent * AMPLIFICATION_MAX, "{received} bytes for {sent}");
                (sent_total, received_total) = (sent_total + *sent, received_total + *received);
            }
            assert!(received_total > 0, "the server never responded, so the test proves nothing");
            println!("half-open handshakes, UDP: the server sent {received_total} bytes for {sent_total}");
        })
        .await;
    }
}
