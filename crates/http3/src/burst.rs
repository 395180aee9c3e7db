//! Joins the batches of packets that a connection sends in a row into a *burst*, which takes one system call.
//!
//! quinn passes at most ten packets to a send (quinn issue 2189), and the kernel takes 64 KiB for nearly the same cost.
//! quinn's pacing and congestion control still decide what is sent.
//!
//! Invariants:
//! - A burst is at most a third of the congestion window, as in Linux's TCP. A shallow queue drops a burst as a whole.
//! - A connection's packets keep their order, and a burst ends before its task yields.
//! - A burst that finds the socket's buffer full is held, and no other packet is accepted until it has been sent. So
//!   each thread holds at most one burst.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;

/// The maximum number of bytes in one `sendmsg`. The kernel rejects a larger write, and quinn ignores that
/// error.
pub(crate) const SEND_BYTES_MAX: usize = 65_507;
/// The packets in a full batch of quinn. A shorter batch is the last for now.
const BATCH_PACKETS: usize = 10;
/// How often a driver is polled in one turn of its task. Each poll sends up to 20 packets, so this fills two bursts.
const POLLS_MAX: usize = 4;

tokio::task_local! {
    static TURN: RefCell<Turn>;
}

/// The state of a driver's sends. No burst is open between two turns of its task.
#[derive(Default)]
struct Turn {
    open: Option<(Arc<Outlet>, Burst)>,
    /// Whether the latest poll has added to a burst.
    has_grown: bool,
    /// See [`fit_to_window`].
    burst_bytes_max: usize,
}

/// Packets of one size for one peer.
#[derive(Debug)]
struct Burst {
    /// Has no contents.
    envelope: Transmit<'static>,
    bytes: Vec<u8>,
}

/// The sending side of a socket.
#[derive(Debug)]
pub(crate) struct Outlet {
    socket: Arc<dyn AsyncUdpSocket>,
    /// The bursts that wait for room in the socket's buffer.
    held: Mutex<VecDeque<Burst>>,
}

/// Runs one of quinn's driver tasks, and joins the batches that it passes to [`Outlet::send`].
pub(crate) async fn in_bursts(mut driver: Pin<Box<dyn Future<Output = ()> + Send>>) {
    TURN.scope(RefCell::default(), poll_fn(|cx| take_turn(driver.as_mut(), cx))).await;
}

/// Limits the bursts of the connection that is being driven. Its congestion controller calls this before each send.
pub(crate) fn fit_to_window(window_bytes: u64) {
    let bytes_max = usize::try_from(window_bytes / 3).unwrap_or(usize::MAX).min(SEND_BYTES_MAX);
    _ = TURN.try_with(|turn| turn.borrow_mut().burst_bytes_max = bytes_max);
}

fn take_turn(mut driver: Pin<&mut (dyn Future<Output = ()> + Send)>, cx: &mut Context<'_>) -> Poll<()> {
    let mut polled = Poll::Pending;
    for _ in 0..POLLS_MAX {
        polled = driver.as_mut().poll(cx);
        if polled.is_ready() || !TURN.with(|turn| turn.borrow_mut().may_grow()) {
            break;
        }
    }
    TURN.with(|turn| turn.borrow_mut().end_burst());
    polled
}

impl Turn {
    fn may_grow(&mut self) -> bool {
        std::mem::take(&mut self.has_grown) && self.open.is_some()
    }

    /// Returns whether `transmit` has become part of a burst. If not, no burst is open any more.
    fn join(&mut self, outlet: &Arc<Outlet>, transmit: &Transmit<'_>) -> bool {
        let length = transmit.contents.len();
        let has_more =
            transmit.segment_size.is_some_and(|packet_bytes| length == BATCH_PACKETS * packet_bytes);
        let segments_bytes = transmit.segment_size.unwrap_or(0) * outlet.socket.max_transmit_segments();
        let bytes_max = self.burst_bytes_max.min(segments_bytes);
        if !self.open.as_ref().is_some_and(|(_, burst)| burst.has_room_for(transmit, bytes_max)) {
            self.end_burst();
            if !has_more || 2 * length > bytes_max || !outlet.held().is_empty() {
                return false;
            }
        }
        let (_, burst) = self.open.get_or_insert_with(|| (Arc::clone(outlet), Burst::like(transmit)));
        burst.bytes.extend_from_slice(transmit.contents);
        self.has_grown = true;
        if !has_more {
            self.end_burst();
        }
        true
    }

    fn end_burst(&mut self) {
        if let Some((outlet, burst)) = self.open.take() {
            outlet.send_or_hold(burst);
        }
    }
}

impl Burst {
    fn like(&Transmit { destination, ecn, segment_size, src_ip, .. }: &Transmit<'_>) -> Self {
        let envelope = Transmit { destination, ecn, contents: &[], segment_size, src_ip };
        Self { envelope, bytes: Vec::with_capacity(SEND_BYTES_MAX) }
    }

    fn has_room_for(&self, transmit: &Transmit<'_>, bytes_max: usize) -> bool {
        let address = |it: &Transmit<'_>| (it.destination, it.ecn, it.segment_size, it.src_ip);
        address(&self.envelope) == address(transmit)
            && self.bytes.len() + transmit.contents.len() <= bytes_max
    }
}

impl Outlet {
    pub(crate) fn new(socket: Arc<dyn AsyncUdpSocket>) -> Arc<Self> {
        Arc::new(Self { socket, held: Mutex::default() })
    }

    /// Sends `transmit` by the end of the task's turn, or fails with `WouldBlock`. A transmit without a `segment_size`
    /// is never joined.
    pub(crate) fn send(self: &Arc<Self>, transmit: &Transmit<'_>) -> io::Result<()> {
        if TURN.try_with(|turn| turn.borrow_mut().join(self, transmit)).unwrap_or(false) {
            return Ok(());
        }
        self.send_held()?;
        self.socket.try_send(transmit)
    }

    fn send_or_hold(self: Arc<Self>, burst: Burst) {
        if self.send_held().and_then(|()| self.send_burst(&burst)).is_ok() {
            return;
        }
        self.held().push_back(burst);
        // quinn takes the packets for sent, so no connection may come back for them.
        tokio::spawn(async move {
            let mut poller = Arc::clone(&self.socket).create_io_poller();
            while poll_fn(|cx| poller.as_mut().poll_writable(cx)).await.is_ok() && self.send_held().is_err() {
            }
        });
    }

    fn send_held(&self) -> io::Result<()> {
        let mut held = self.held();
        while let Some(burst) = held.front() {
            self.send_burst(burst)?;
            held.pop_front();
        }
        Ok(())
    }

    /// Fails only with `WouldBlock`. After another error the packets count as lost, and QUIC resends their data.
    fn send_burst(&self, burst: &Burst) -> io::Result<()> {
        match self.socket.try_send(&Transmit { contents: &burst.bytes, ..burst.envelope.clone() }) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn held(&self) -> MutexGuard<'_, VecDeque<Burst>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSliceMut;
    use std::net::SocketAddr;
    use std::sync::atomic::{AtomicBool, Ordering};

    use quinn::UdpPoller;
    use quinn::udp::RecvMeta;

    use super::*;

    const PACKET: usize = 1_400;
    const BATCH: usize = 10 * PACKET;

    /// Records the port and the contents of each send.
    #[derive(Debug, Default)]
    struct Recorder {
        sent: Mutex<Vec<(u16, Vec<u8>)>>,
        is_full: AtomicBool,
    }

    #[derive(Debug)]
    struct Poller(Arc<Recorder>);

    impl UdpPoller for Poller {
        fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            cx.waker().wake_by_ref();
            if self.0.is_full.load(Ordering::Relaxed) { Poll::Pending } else { Poll::Ready(Ok(())) }
        }
    }

    impl AsyncUdpSocket for Recorder {
        fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
            if self.is_full.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::WouldBlock.into());
            }
            self.sent.lock().unwrap().push((transmit.destination.port(), transmit.contents.to_vec()));
            Ok(())
        }

        fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
            Box::pin(Poller(self))
        }

        fn poll_recv(
            &self,
            _: &mut Context<'_>,
            _: &mut [IoSliceMut<'_>],
            _: &mut [RecvMeta],
        ) -> Poll<io::Result<usize>> {
            Poll::Pending
        }

        fn local_addr(&self) -> io::Result<SocketAddr> {
            Err(io::ErrorKind::Unsupported.into())
        }

        fn max_transmit_segments(&self) -> usize {
            64
        }
    }

    impl Recorder {
        fn sizes(&self) -> Vec<(u16, usize)> {
            self.sent.lock().unwrap().iter().map(|(port, contents)| (*port, contents.len())).collect()
        }
    }

    fn send(outlet: &Arc<Outlet>, port: u16, contents: &[u8], packet_bytes: usize) -> io::Result<()> {
        let destination = SocketAddr::from(([127, 0, 0, 1], port));
        let segment_size = (contents.len() > packet_bytes).then_some(packet_bytes);
        outlet.send(&Transmit { destination, ecn: None, contents, segment_size, src_ip: None })
    }

    /// Drives `batches` of a port, a length and a packet size, two in each poll as quinn does. Returns the sends.
    async fn sends_for(batches: &[(u16, usize, usize)]) -> Vec<(u16, usize)> {
        sends_within(u64::MAX, batches).await
    }

    async fn sends_within(window_bytes: u64, batches: &[(u16, usize, usize)]) -> Vec<(u16, usize)> {
        let recorder = Arc::new(Recorder::default());
        let outlet = Outlet::new(Arc::clone(&recorder) as _);
        let batches: Vec<_> = (0_u8..).zip(batches.iter().copied()).collect();
        let expected: Vec<u8> =
            batches.iter().flat_map(|&(byte, (_, length, _))| vec![byte; length]).collect();
        in_bursts(Box::pin(async move {
            fit_to_window(window_bytes);
            for pair in batches.chunks(2) {
                for &(byte, (port, length, packet_bytes)) in pair {
                    send(&outlet, port, &vec![byte; length], packet_bytes).unwrap();
                }
                tokio::task::yield_now().await;
            }
        }))
        .await;
        let sent: Vec<u8> =
            recorder.sent.lock().unwrap().iter().flat_map(|(_, bytes)| bytes.clone()).collect();
        assert!(sent == expected, "the bytes or their order have changed");
        recorder.sizes()
    }

    #[tokio::test]
    async fn batches_share_sends_within_the_limits_of_the_kernel() {
        assert_eq!(sends_for(&[(1, BATCH, PACKET); 6]).await, [(1, 4 * BATCH), (1, 2 * BATCH)]);
        assert_eq!(sends_for(&[(1, 1000, 100); 7]).await, [(1, 6000), (1, 1000)]);
    }

    #[tokio::test]
    async fn a_burst_is_at_most_a_third_of_the_congestion_window() {
        let batches = [(1, BATCH, PACKET); 4];
        assert_eq!(sends_within(6 * BATCH as u64, &batches).await, [(1, 2 * BATCH); 2]);
        assert_eq!(sends_within(6 * BATCH as u64 - 1, &batches).await, [(1, BATCH); 4]);
    }

    #[tokio::test]
    async fn a_short_packet_another_size_or_another_peer_ends_a_burst() {
        let full = (1, BATCH, PACKET);
        assert_eq!(sends_for(&[full, (1, BATCH - 1, PACKET), full]).await, [(1, 2 * BATCH - 1), (1, BATCH)]);
        assert_eq!(sends_for(&[full, (1, 50, PACKET), full]).await, [(1, BATCH), (1, 50), (1, BATCH)]);
        assert_eq!(sends_for(&[full, (1, 12_000, 1_200)]).await, [(1, BATCH), (1, 12_000)]);
        assert_eq!(sends_for(&[full, (2, BATCH, PACKET)]).await, [(1, BATCH), (2, BATCH)]);
    }

    #[tokio::test]
    async fn a_burst_waits_for_a_full_buffer_and_is_not_overtaken() {
        let recorder = Arc::new(Recorder { is_full: true.into(), ..Recorder::default() });
        let outlet = Outlet::new(Arc::clone(&recorder) as _);
        let drive = async |port, length| {
            let outlet = Arc::clone(&outlet);
            let (result, received) = tokio::sync::oneshot::channel();
            let driver = async move {
                fit_to_window(u64::MAX);
                _ = result.send(send(&outlet, port, &vec![0; length], PACKET).is_ok());
            };
            in_bursts(Box::pin(driver)).await;
            received.await.unwrap()
        };
        assert!(drive(1, BATCH).await);
        assert!(!drive(2, BATCH).await, "only one burst is held");
        recorder.is_full.store(false, Ordering::Relaxed);
        assert!(drive(1, 50).await);
        assert_eq!(recorder.sizes(), [(1, BATCH), (1, 50)]);

        recorder.is_full.store(true, Ordering::Relaxed);
        assert!(drive(3, BATCH).await);
        recorder.is_full.store(false, Ordering::Relaxed);
        for _ in 0..3 {
            tokio::task::yield_now().await;
        }
        assert_eq!(recorder.sizes()[2..], [(3, BATCH)], "no later send is needed");
    }
}
