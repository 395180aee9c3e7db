//! Records how a TCP connection ends, before hyper drops its calls.
//!
//! hyper reports an error only after the calls have been cancelled, and not at all while a write is stalled.
//! So the cause is taken from what hyper itself learns it from: the socket ([`WatchedSocket`]) and the timer
//! of its pings ([`PingTimer`]).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use hyper_util::rt::TokioTimer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::peer::PeerInfo;
use crate::disconnect::Disconnect;

/// Records a disconnect at EOF or on an I/O error.
pub(super) struct WatchedSocket<IO> {
    io: IO,
    peer: PeerInfo,
}

impl<IO> WatchedSocket<IO> {
    pub(super) fn new(io: IO, peer: PeerInfo) -> Self {
        Self { io, peer }
    }

    fn record_error<T>(&self, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if let Poll::Ready(Err(error)) = &polled {
            self.peer.record_disconnect(match error.kind() {
                // When TCP times out, it reports the last ICMP error, if there was one, instead of ETIMEDOUT.
                io::ErrorKind::TimedOut
                | io::ErrorKind::HostUnreachable
                | io::ErrorKind::NetworkUnreachable => Disconnect::Silent,
                _ => Disconnect::Closed,
            });
        }
        polled
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for WatchedSocket<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        let polled = Pin::new(&mut self.io).poll_read(cx, buffer);
        if matches!(polled, Poll::Ready(Ok(()))) && space > 0 && buffer.remaining() == space {
            self.peer.record_disconnect(Disconnect::Closed);
        }
        self.record_error(polled)
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for WatchedSocket<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.record_error(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write_vectored(cx, bytes);
        self.record_error(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_flush(cx);
        self.record_error(polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// hyper's timer for an HTTP/2 connection. Records [`Disconnect::Silent`] when a ping times out.
///
/// hyper uses one timer both between pings and for the reply. To tell the two apart, give it
/// [`Self::TIMEOUT_MARKER`] as its keep-alive timeout; this timer substitutes the real one.
pub(super) struct PingTimer {
    pub(super) timeout: Duration,
    pub(super) peer: PeerInfo,
}

impl PingTimer {
    /// Far longer than any permitted `keep_alive_ms`.
    pub(super) const TIMEOUT_MARKER: Duration = Duration::from_secs(365 * 24 * 3600);
}

impl Timer for PingTimer {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Sleep>> {
        self.sleep_until(self.now() + duration)
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        if deadline.saturating_duration_since(self.now()) < Self::TIMEOUT_MARKER / 2 {
            return TokioTimer::new().sleep_until(deadline);
        }
        Box::pin(PingTimeout { sleep: TokioTimer::new().sleep(self.timeout), peer: self.peer.clone() })
    }

    fn now(&self) -> Instant {
        TokioTimer::new().now()
    }
}

/// The wait for a ping's reply. hyper stops polling it when the reply arrives.
struct PingTimeout {
    sleep: Pin<Box<dyn Sleep>>,
    peer: PeerInfo,
}

impl Future for PingTimeout {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        ready!(self.sleep.as_mut().poll(cx));
        self.peer.record_disconnect(Disconnect::Silent);
        Poll::Ready(())
    }
}

impl Sleep for PingTimeout {}

#[cfg(test)]
mod tests {
    use super::super::peer::Transport;
    use super::*;

    #[test]
    fn only_a_timeout_is_silence_and_a_lost_node_is_never_the_fault_of_its_clients() {
        for (transport, kind, expected) in [
            (Transport::Web, io::ErrorKind::TimedOut, Disconnect::Silent),
            (Transport::H2, io::ErrorKind::HostUnreachable, Disconnect::Silent),
            (Transport::H2, io::ErrorKind::ConnectionReset, Disconnect::Closed),
            (Transport::Node, io::ErrorKind::TimedOut, Disconnect::Server),
            (Transport::Node, io::ErrorKind::ConnectionReset, Disconnect::Server),
        ] {
            let peer = PeerInfo::new(None, transport);
            let socket = WatchedSocket::new((), peer.clone());
            assert!(socket.record_error::<()>(Poll::Ready(Err(kind.into()))).is_ready());
            // The server's reaction to a broken connection does not change the cause.
            peer.record_disconnect(Disconnect::Server);
            assert_eq!(peer.disconnect.get(), expected, "{transport:?}, {kind}");
        }
    }
}
