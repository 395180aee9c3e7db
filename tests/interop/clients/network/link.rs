//! Checks the link itself, because a fault that it fails to inject would let every scenario pass.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bbq_harness::{eventually, within};
use tokio::net::UdpSocket;
use tokio::time::Instant;

use crate::namespaces::{Direction, Forger, Network, PORT, Shape, ipv4, ipv6};

#[test]
fn the_link_delays_limits_drops_and_forges() {
    for address in [ipv4(1), ipv6(1)] {
        Network::run(async move |network: &Network| check(network, address).await).unwrap();
    }
}

async fn check(network: &Network, address: IpAddr) {
    let address = SocketAddr::new(address, PORT);
    let server = UdpSocket::bind(address).await.unwrap();
    let client = network.as_client(|| std::net::UdpSocket::bind("[::]:0")).unwrap();
    client.connect(address).unwrap();
    // Sends datagrams of these sizes, and returns the sizes that arrive before a marker that follows them.
    let send = async |shape: Shape, sizes: &[usize]| {
        network.shape_one(Direction::Up, |it| *it = shape);
        let offered = || network.counters(Direction::Up).offered_packets;
        let expected = offered() + u64::try_from(sizes.len()).unwrap();
        for &size in sizes {
            client.send(&vec![0; size]).unwrap();
        }
        eventually("the link to take them", async || (offered() >= expected).then_some(())).await;
        network.shape_one(Direction::Up, |it| *it = Shape::default());
        let error = client.take_error().unwrap().and_then(|error| error.raw_os_error());
        client.send(&[]).unwrap();
        let mut arrived = Vec::new();
        loop {
            match within("a datagram", server.recv(&mut [0; 1500])).await.unwrap() {
                0 => return (arrived, error),
                size => arrived.push(size),
            }
        }
    };
    let open = Shape::default();

    let started = Instant::now();
    let delay = Duration::from_millis(50);
    assert_eq!(send(Shape { delay, ..open }, &[1400]).await, (vec![1400], None));
    assert!(started.elapsed() >= delay);
    let started = Instant::now();
    let slow = Shape { bits_per_second: 320_000, queue_bytes: 10_000, ..open };
    assert_eq!(send(slow, &[1000, 1000]).await, (vec![1000, 1000], None));
    assert!(started.elapsed() >= delay);

    assert_eq!(send(Shape { loss: 1.0, ..open }, &[1]).await, (vec![], None));
    assert_eq!(send(Shape { drops_udp: true, ..open }, &[1]).await, (vec![], None));
    assert_eq!(send(Shape { mtu: 1280, ..open }, &[1300, 1232]).await, (vec![1232], None));
    let forging = Shape { forger: Forger::OffPath, ..open };
    assert_eq!(send(forging, &[1]).await, (vec![1], Some(nix::libc::ECONNREFUSED)));
    let reporting = Shape { mtu: 1280, reports_mtu: true, ..open };
    assert_eq!(send(reporting, &[1300]).await, (vec![], Some(nix::libc::EMSGSIZE)));
}
