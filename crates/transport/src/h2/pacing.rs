//! Reads an HTTP/2 connection in small pieces while nobody can be charged for a burst of its calls.
//!
//! h2 decodes all that it can read before it yields the first call, and queues responses without a bound on their
//! size. So the socket of such a connection yields one small piece at a time, and nothing while the peer does not read.
//! That applies before the connection has authenticated, and while its caller's share of the stream tables is used up.
//! In the second case, a peer that keeps its write buffers full is disconnected, because nobody is charged for those.
//! Other connections are read in large pieces, which bound the decoded headers that wait inside h2.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bbq_limits::{StreamTable, WindowOwner};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

/// The size of a piece. HPACK can expand it to fifty calls.
const PIECE_BYTES: usize = 512;
/// The size of a piece on any other connection. HPACK can expand it to about 10 MiB of header maps.
const LARGE_PIECE_BYTES: usize = 64 << 10;
/// The rate at which an unauthenticated connection is read.
const UNAUTHENTICATED_BYTES_PER_SECOND: usize = 256 << 10;

/// How long the peer of a paced, authenticated connection may read nothing.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that a [`PacedSocket`] shares with its connection.
pub(super) struct Pacing {
    owner: WindowOwner,
    table: Arc<StreamTable>,
    /// The most streams that the peer can open.
    pub(super) streams_max: u64,
    /// The bytes that h2 has read, and whose calls may not have been accepted yet.
    unprocessed_bytes: AtomicUsize,
    is_write_blocked: AtomicBool,
}

impl Pacing {
    pub(super) fn new(owner: WindowOwner, table: Arc<StreamTable>, streams_max: u32) -> Arc<Self> {
        Arc::new(Self {
            owner,
            table,
            streams_max: streams_max.into(),
            unprocessed_bytes: 0.into(),
            is_write_blocked: false.into(),
        })
    }

    /// Lets the socket read its next piece. Call this once everything that was read has been processed.
    pub(super) fn finish_piece(&self) {
        self.unprocessed_bytes.store(0, Ordering::Relaxed);
    }

    /// Whether the peer does not read. h2 then keeps the streams of the calls that have finished.
    pub(super) fn is_write_blocked(&self) -> bool {
        self.is_write_blocked.load(Ordering::Relaxed)
    }

    fn is_paced(&self) -> bool {
        self.owner.get().is_none() || !self.table.can_grow_to(self.streams_max)
    }
}

pub(super) struct PacedSocket<IO> {
    io: IO,
    pacing: Arc<Pacing>,
    /// The bytes that have been read since `period_start`, before the connection has authenticated.
    read_bytes: usize,
    period_start: Instant,
    pause: Option<Pin<Box<Sleep>>>,
    write_timeout: Option<Pin<Box<Sleep>>>,
}

impl<IO> PacedSocket<IO> {
    pub(super) fn new(io: IO, pacing: Arc<Pacing>) -> Self {
        Self { io, pacing, read_bytes: 0, period_start: Instant::now(), pause: None, write_timeout: None }
    }

    fn record_write<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let was_blocked = self.pacing.is_write_blocked.swap(polled.is_pending(), Ordering::Relaxed);
        if polled.is_ready() {
            if was_blocked {
                self.write_timeout = None;
                // A read may have been refused meanwhile.
                cx.waker().wake_by_ref();
            }
            return polled;
        }
        if self.pacing.owner.get().is_none() || !self.pacing.is_paced() {
            return Poll::Pending;
        }
        ready!(self.write_timeout.get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT))).as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for PacedSocket<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let is_paced = this.pacing.is_paced();
        if is_paced && this.pacing.is_write_blocked() {
            return Poll::Pending;
        }
        let unprocessed_bytes = this.pacing.unprocessed_bytes.load(Ordering::Relaxed);
        if unprocessed_bytes > if is_paced { 0 } else { LARGE_PIECE_BYTES } {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if !is_paced {
            let remaining = buffer.remaining();
            ready!(Pin::new(&mut this.io).poll_read(cx, buffer))?;
            this.pacing.unprocessed_bytes.fetch_add(remaining - buffer.remaining(), Ordering::Relaxed);
            return Poll::Ready(Ok(()));
        }
        let is_authenticated = this.pacing.owner.get().is_some();
        if !is_authenticated && this.read_bytes >= UNAUTHENTICATED_BYTES_PER_SECOND {
            let period_end = this.period_start + Duration::from_secs(1);
            ready!(this.pause.get_or_insert_with(|| Box::pin(sleep_until(period_end))).as_mut().poll(cx));
            (this.read_bytes, this.period_start, this.pause) = (0, Instant::now(), None);
        }
        let mut bytes = [0; PIECE_BYTES];
        let mut piece = ReadBuf::new(&mut bytes[..PIECE_BYTES.min(buffer.remaining())]);
        ready!(Pin::new(&mut this.io).poll_read(cx, &mut piece))?;
        buffer.put_slice(piece.filled());
        this.read_bytes = this.read_bytes.saturating_add(piece.filled().len());
        this.pacing.unprocessed_bytes.store(piece.filled().len(), Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for PacedSocket<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.record_write(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write_vectored(cx, bytes);
        self.record_write(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.io).poll_flush(cx);
        self.record_write(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use bbq_limits::StreamPool;
    use bbq_types::Owner;
    use futures_util::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_is_read_in_pieces_and_only_while_it_reads_until_its_caller_can_pay_for_a_burst() {
        let (near, mut far) = tokio::io::duplex(8 * PIECE_BYTES);
        let owner = WindowOwner::default();
        let pool = StreamPool::with_limit(2048);
        let table = || StreamTable::new(&pool, Arc::clone(&owner), 1);
        let pacing = Pacing::new(Arc::clone(&owner), Arc::new(table()), 1024);
        let mut socket = PacedSocket::new(near, Arc::clone(&pacing));
        far.write_all(&[0; 8 * PIECE_BYTES]).await.unwrap();
        let read = |socket: &mut PacedSocket<_>| {
            socket.read(&mut [0; 8 * PIECE_BYTES]).now_or_never().map(Result::unwrap)
        };
        assert_eq!([read(&mut socket), read(&mut socket)], [Some(PIECE_BYTES), None]);
        pacing.finish_piece();
        assert!(socket.write_all(&[0; 9 * PIECE_BYTES]).now_or_never().is_none());
        assert_eq!(read(&mut socket), None);

        owner.set(Owner::Token("shop".into())).unwrap();
        let other_connection = table();
        other_connection.grow_to(512).unwrap();
        assert_eq!(read(&mut socket), None);
        assert_eq!(socket.write_all(&[0]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        drop(other_connection);
        assert_eq!(read(&mut socket), Some(7 * PIECE_BYTES));

        let mut total = 0;
        while far.write_all(&[0; PIECE_BYTES]).await.is_ok()
            && let Some(bytes) = read(&mut socket)
        {
            total += bytes;
            assert!(total <= LARGE_PIECE_BYTES);
        }
        pacing.finish_piece();
        assert_eq!(read(&mut socket), Some(PIECE_BYTES));
    }
}
