//! Decides whether the server of an HTTP/2 connection is alive, by pings and by the socket's progress.
//!
//! On a slow link a ping waits behind the data that was written before it, so its reply is not the only sign
//! of life. Any bytes read are one, and so is a write that had to wait: the server's kernel has made room.
//! Neither shows the progress of bytes that have left the socket, so those get extra time.

use std::future::pending;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::established::Traffic;

/// How long the server may be silent after a ping, besides the extra time, before the connection fails.
const PING_TIMEOUT: Duration = Duration::from_secs(8);
/// The extra time for each byte written since the last read, as at 1 Mbit/s, and its limit.
const MICROS_PER_BYTE: u64 = 8;
const TRANSIT_TIME_MAX: Duration = Duration::from_secs(10);
/// A slow ping shows a long queue. The next one may take this many times as long, up to a limit.
const ROUND_TRIPS: u32 = 4;
const SLOW_PING_TIME_MAX: Duration = Duration::from_secs(30);

/// The liveness state of one connection's server. Clones share it.
#[derive(Clone)]
pub(super) struct Liveness(Arc<Mutex<State>>);

struct State {
    traffic: Traffic,
    last_read_at: Instant,
    last_heard_at: Instant,
    bytes_sent_since_read: u64,
    is_ping_pending: bool,
    /// Until when the duration of the last ping explains silence.
    slow_until: Instant,
}

impl Liveness {
    pub(super) fn new() -> Self {
        let now = Instant::now();
        Self(Arc::new(Mutex::new(State {
            traffic: Traffic::default(),
            last_read_at: now,
            last_heard_at: now,
            bytes_sent_since_read: 0,
            is_ping_pending: false,
            slow_until: now,
        })))
    }

    /// Wraps the connection's socket, below TLS.
    pub(super) fn watch<S>(&self, stream: S) -> Watched<S> {
        Watched { stream, liveness: self.clone(), was_blocked: false }
    }

    pub(super) fn traffic(&self) -> Traffic {
        self.state().traffic
    }

    pub(super) fn is_ping_pending(&self) -> bool {
        self.state().is_ping_pending
    }

    /// How much longer than usual a ping may take, because of the data ahead of it.
    pub(super) fn extra_time(&self) -> Duration {
        let state = self.state();
        let transit_time = Duration::from_micros(state.bytes_sent_since_read.saturating_mul(MICROS_PER_BYTE));
        transit_time
            .min(TRANSIT_TIME_MAX)
            .max(state.slow_until.saturating_duration_since(state.last_heard_at))
    }

    /// Pings whenever nothing has been read for `interval`. Returns when the server has stopped responding.
    pub(super) async fn keep_alive(&self, pings: Option<PingPong>, interval: Duration) {
        let Some(mut pings) = pings else { return pending().await };
        loop {
            let last_read_at = self.state().last_read_at;
            sleep_until(last_read_at + interval).await;
            let is_idle = self.state().last_read_at == last_read_at;
            if is_idle && !matches!(self.await_reply(pings.ping(Ping::opaque())).await, Some(Ok(_))) {
                return;
            }
        }
    }

    /// Waits for the reply to a ping for as long as there are other signs of life.
    async fn await_reply<T>(&self, reply: impl Future<Output = T>) -> Option<T> {
        let mut reply = pin!(reply);
        let sent_at = Instant::now();
        self.state().is_ping_pending = true;
        loop {
            let silent_since = self.state().last_heard_at.max(sent_at);
            let deadline = silent_since + PING_TIMEOUT + self.extra_time();
            if deadline <= Instant::now() {
                return None;
            }
            if let Ok(reply) = timeout_at(deadline, &mut reply).await {
                let mut state = self.state();
                state.is_ping_pending = false;
                state.slow_until = Instant::now() + (ROUND_TRIPS * sent_at.elapsed()).min(SLOW_PING_TIME_MAX);
                return Some(reply);
            }
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn record_life(&mut self) {
        self.traffic.heard += 1;
        self.last_heard_at = Instant::now();
    }
}

/// A socket that reports its progress to a [`Liveness`].
pub(super) struct Watched<S> {
    stream: S,
    liveness: Liveness,
    /// Whether the last write had to wait. One that needs no wait says nothing about the server.
    was_blocked: bool,
}

impl<S> Watched<S> {
    fn record_write(&mut self, polled: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        let was_blocked = std::mem::replace(&mut self.was_blocked, polled.is_pending());
        if let Poll::Ready(Ok(bytes)) = polled {
            let mut state = self.liveness.state();
            let bytes = u64::try_from(bytes).unwrap_or_default();
            state.traffic.bytes_sent += bytes;
            state.bytes_sent_since_read += bytes;
            if was_blocked {
                state.record_life();
            }
        }
        polled
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buffer.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if buffer.remaining() < space {
            let mut state = self.liveness.state();
            state.record_life();
            state.last_read_at = state.last_heard_at;
            state.bytes_sent_since_read = 0;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
        self.record_write(polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_ping_does_not_time_out_while_the_server_takes_bytes() {
        let liveness = Liveness::new();
        let (local, mut server) = duplex(100);
        let mut socket = liveness.watch(local);
        let started_at = Instant::now();
        tokio::spawn(async move { socket.write_all(&[0; 100_000]).await });
        let read_for_a_minute = async {
            for _ in 0..60 {
                sleep(Duration::from_secs(1)).await;
                server.read_exact(&mut [0; 100]).await.unwrap();
            }
        };
        let (reply, ()) = tokio::join!(liveness.await_reply(pending::<()>()), read_for_a_minute);
        assert_eq!((reply, started_at.elapsed().as_secs()), (None, 60 + PING_TIMEOUT.as_secs()));
    }

    #[tokio::test(start_paused = true)]
    async fn writes_that_only_fill_a_buffer_are_no_sign_of_life() {
        let liveness = Liveness::new();
        let (local, _server) = duplex(1 << 20);
        liveness.watch(local).write_all(&vec![0; 250_000]).await.unwrap();
        assert_eq!((liveness.traffic().heard, liveness.extra_time()), (0, Duration::from_secs(2)));
    }
}
