//! Cubic, adapted to a path whose MTU shrinks without notice (a black hole, RFC 8899 §4.3).
//!
//! quinn falls back to 1,200-byte packets after four bursts of losses that contain only larger packets. Each
//! burst takes a probe timeout and a round trip. Cubic alone takes those losses for congestion, and would
//! then need many seconds on a long path to regain its window. So this controller:
//! - sends only a few packets after a whole window was lost, until a large one arrives. That makes the
//!   remaining bursts short.
//! - undoes the reductions of the window when quinn finds the black hole.

use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

use quinn::congestion::{Controller, Cubic};
use quinn_proto::RttEstimator;

use crate::udp::PACKET_BYTES_MIN;

/// The window while the path is tested, in packets.
const TEST_WINDOW_PACKETS: u64 = 4;

#[derive(Clone)]
pub(crate) struct BlackHoleCubic {
    cubic: Cubic,
    mtu: u16,
    suspicion: Option<Suspicion>,
    /// When the last black hole was found. The loss of packets sent before then is no sign of congestion.
    found_at: Option<Instant>,
    /// Set when quinn finds a black hole, until it reports the losses that revealed it.
    is_just_found: bool,
}

/// Losses after which no large packet has arrived yet.
#[derive(Clone)]
struct Suspicion {
    since: Instant,
    cubic_before: Cubic,
    has_lost_window: bool,
}

impl BlackHoleCubic {
    pub(crate) fn new(now: Instant, mtu: u16) -> Self {
        let cubic = Cubic::new(Arc::default(), now, mtu);
        Self { cubic, mtu, suspicion: None, found_at: None, is_just_found: false }
    }
}

impl Controller for BlackHoleCubic {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.cubic.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        if self.suspicion.as_ref().is_some_and(|suspicion| sent >= suspicion.since)
            && bytes > PACKET_BYTES_MIN.into()
        {
            self.suspicion = None;
        }
        self.cubic.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest_acked: Option<u64>) {
        self.is_just_found = false;
        self.cubic.on_end_acks(now, in_flight, app_limited, largest_acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost_bytes: u64) {
        if std::mem::take(&mut self.is_just_found) {
            self.found_at = Some(now);
        }
        if self.found_at.is_some_and(|found_at| sent <= found_at) {
            return;
        }
        if self.mtu > PACKET_BYTES_MIN {
            let suspicion = self.suspicion.get_or_insert_with(|| Suspicion {
                since: now,
                cubic_before: self.cubic.clone(),
                has_lost_window: false,
            });
            suspicion.has_lost_window |= lost_bytes >= self.cubic.window() / 2;
        }
        self.cubic.on_congestion_event(now, sent, persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        // The MTU also changes when a probe succeeds, but then it grows.
        self.is_just_found = new_mtu < self.mtu;
        if let Some(suspicion) = self.suspicion.take()
            && self.is_just_found
        {
            self.cubic = suspicion.cubic_before;
        }
        self.mtu = new_mtu;
        self.cubic.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        match &self.suspicion {
            Some(Suspicion { has_lost_window: true, .. }) => {
                self.cubic.window().min(TEST_WINDOW_PACKETS * u64::from(self.mtu))
            }
            _ => self.cubic.window(),
        }
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.cubic.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Two real endpoints on a simulated path, in tokio's virtual time.
#[cfg(test)]
mod tests {
    use std::io::{self, IoSliceMut};
    use std::net::SocketAddr;
    use std::pin::Pin;
    use std::sync::Mutex;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::{Context, Poll, ready};
    use std::time::Duration;

    use quinn::rustls::RootCertStore;
    use quinn::rustls::pki_types::PrivateKeyDer;
    use quinn::udp::{RecvMeta, Transmit};
    use quinn::{AsyncUdpSocket, ClientConfig, Connection, ServerConfig, TransportConfig, UdpPoller};
    use tokio::sync::mpsc;
    use tokio::time::{Instant, sleep, sleep_until};

    use super::Arc;
    use crate::{ClosableCubic, udp};

    const ONE_WAY_DELAY: Duration = Duration::from_millis(50);
    /// The UDP payloads of Ethernet, of jumbo frames, and of paths with an MTU of 1,400 and 1,280 bytes.
    const ETHERNET: usize = 1_472;
    const JUMBO: usize = 8_972;
    const NARROW: [usize; 2] = [1_372, 1_252];
    const COST_MAX: Duration = Duration::from_secs(2);

    /// Takes packets with the time of their arrival.
    type Outbox = mpsc::UnboundedSender<(Instant, Vec<u8>)>;

    /// One end of the path. Like a kernel or a router, it drops a whole batch if its packets are too large.
    #[derive(Debug)]
    struct Socket {
        address: SocketAddr,
        peer: SocketAddr,
        mtu: Arc<AtomicUsize>,
        outbox: Outbox,
        inbox: Mutex<mpsc::UnboundedReceiver<Vec<u8>>>,
    }

    #[derive(Debug)]
    struct AlwaysWritable;

    impl UdpPoller for AlwaysWritable {
        fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    impl AsyncUdpSocket for Socket {
        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            Box::pin(AlwaysWritable)
        }

        fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
            let packet_bytes = transmit.segment_size.unwrap_or(usize::MAX).min(transmit.contents.len());
            if packet_bytes <= self.mtu.load(Ordering::Relaxed) {
                for packet in transmit.contents.chunks(packet_bytes) {
                    _ = self.outbox.send((Instant::now() + ONE_WAY_DELAY, packet.to_vec()));
                }
            }
            Ok(())
        }

        fn poll_recv(
            &self,
            cx: &mut Context<'_>,
            buffers: &mut [IoSliceMut<'_>],
            meta: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            let Some(packet) = ready!(self.inbox.lock().unwrap().poll_recv(cx)) else { return Poll::Pending };
            buffers[0][..packet.len()].copy_from_slice(&packet);
            meta[0] =
                RecvMeta { addr: self.peer, len: packet.len(), stride: packet.len(), ..RecvMeta::default() };
            Poll::Ready(Ok(1))
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Ok(self.address)
        }

        fn max_transmit_segments(&self) -> usize {
            10
        }

        fn may_fragment(&self) -> bool {
            false
        }
    }

    /// One direction of the path.
    fn delay_line() -> (Outbox, mpsc::UnboundedReceiver<Vec<u8>>) {
        let (entrance, mut in_transit) = mpsc::unbounded_channel();
        let (arrivals, exit) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some((arrives_at, packet)) = in_transit.recv().await {
                sleep_until(arrives_at).await;
                _ = arrivals.send(packet);
            }
        });
        (entrance, exit)
    }

    /// Returns the client's and the server's side of a connection.
    async fn connect(mtu: &Arc<AtomicUsize>) -> [Connection; 2] {
        let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).unwrap();
        let mut transport = TransportConfig::default();
        transport.mtu_discovery_config(Some(udp::mtu_discovery()));
        transport.congestion_controller_factory(Arc::new(ClosableCubic));
        let transport = Arc::new(transport);
        let mut server_config =
            ServerConfig::with_single_cert(vec![identity.cert.der().clone()], key).unwrap();
        server_config.transport_config(Arc::clone(&transport));
        let mut client_config = ClientConfig::with_root_certificates(Arc::new(roots)).unwrap();
        client_config.transport_config(transport);

        let [client_address, server_address] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let endpoint = |address, peer, outbox, inbox, config| {
            let socket = Socket { address, peer, mtu: Arc::clone(mtu), outbox, inbox: Mutex::new(inbox) };
            udp::endpoint_on(Arc::new(socket), quinn::EndpointConfig::default(), config, udp::spawn_here)
                .unwrap()
        };
        let (up, server_inbox) = delay_line();
        let (down, client_inbox) = delay_line();
        let client = endpoint(client_address, server_address, up, client_inbox, None);
        let server = endpoint(server_address, client_address, down, server_inbox, Some(server_config));
        let connecting = client.connect_with(client_config, server_address, "localhost").unwrap();
        let (client, server) = tokio::join!(connecting, async { server.accept().await.unwrap().await });
        [client.unwrap(), server.unwrap()]
    }

    /// Returns how long it takes until the receiver has all `bytes`.
    async fn transfer([sender, receiver]: &[Connection; 2], bytes: usize) -> Duration {
        let started_at = Instant::now();
        let mut stream = sender.open_uni().await.unwrap();
        let send = async move { stream.write_all(&vec![0; bytes]).await.unwrap() };
        let receive = async { receiver.accept_uni().await.unwrap().read_to_end(bytes).await.unwrap().len() };
        assert_eq!(tokio::join!(send, receive).1, bytes);
        started_at.elapsed()
    }

    #[derive(Clone, Copy, Debug)]
    struct Case {
        mtu: usize,
        server_sends: bool,
        /// Sent earlier, which opens the congestion window.
        warm_up_bytes: usize,
        bytes: usize,
        /// When the path narrows, from the start of the transfer.
        narrows_after: Duration,
    }

    impl Case {
        async fn duration(self, narrow_mtu: usize) -> Duration {
            let mtu = Arc::new(AtomicUsize::new(self.mtu));
            let mut ends = connect(&mtu).await;
            if self.server_sends {
                ends.reverse();
            }
            transfer(&ends, self.warm_up_bytes).await;
            // Until the MTU discovery has finished.
            sleep(Duration::from_secs(10)).await;
            assert!(usize::from(ends[0].stats().path.current_mtu) > self.mtu - 50, "{self:?}");
            let narrow = async {
                if !self.narrows_after.is_zero() {
                    sleep(self.narrows_after).await;
                }
                mtu.store(narrow_mtu, Ordering::Relaxed);
            };
            tokio::join!(narrow, transfer(&ends, self.bytes)).1
        }

        async fn assert_cheap(self) {
            let usual = self.duration(self.mtu).await;
            for narrow_mtu in NARROW {
                let duration = self.duration(narrow_mtu).await;
                assert!(
                    duration < usual + COST_MAX,
                    "{duration:?}, not {usual:?}, at {narrow_mtu}: {self:?}"
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_single_message_gets_through_a_narrowed_path_within_two_seconds() {
        for (mtu, server_sends) in [(ETHERNET, false), (ETHERNET, true), (JUMBO, true)] {
            for warm_up_bytes in [1, 300_000] {
                for bytes in [1_380, 2_000, 10_000, 100_000] {
                    let narrows_after = Duration::ZERO;
                    Case { mtu, server_sends, warm_up_bytes, bytes, narrows_after }.assert_cheap().await;
                }
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_path_that_narrows_during_a_large_transfer_costs_under_two_seconds() {
        for (server_sends, milliseconds) in [(false, 0), (false, 350), (true, 600)] {
            let narrows_after = Duration::from_millis(milliseconds);
            Case { mtu: ETHERNET, server_sends, warm_up_bytes: 1, bytes: 4 << 20, narrows_after }
                .assert_cheap()
                .await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_path_that_is_narrow_from_the_start_costs_under_two_seconds() {
        let duration = async |mtu| transfer(&connect(&Arc::new(AtomicUsize::new(mtu))).await, 1 << 20).await;
        let usual = duration(JUMBO).await;
        let narrow = duration(NARROW[1]).await;
        assert!(narrow < usual + COST_MAX, "{narrow:?}, not {usual:?}");
    }
}
