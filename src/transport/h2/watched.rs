//! A connection that notes when its other end is gone, before HTTP/2 drops the calls that came over it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use pin_project_lite::pin_project;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::transport::peer::Gone;

pin_project! {
    pub(super) struct WatchedSocket<IO> {
        #[pin]
        io: IO,
        gone: Gone,
    }
}

impl<IO> WatchedSocket<IO> {
    pub(super) fn new(io: IO, gone: Gone) -> Self {
        Self { io, gone }
    }
}

impl<IO: AsyncRead> AsyncRead for WatchedSocket<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.project();
        let before = buffer.filled().len();
        let read = ready!(this.io.poll_read(cx, buffer));
        if read.is_err() || buffer.filled().len() == before && buffer.remaining() > 0 {
            this.gone.set();
        }
        Poll::Ready(read)
    }
}

impl<IO: AsyncWrite> AsyncWrite for WatchedSocket<IO> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.project();
        let written = ready!(this.io.poll_write(cx, bytes));
        if written.is_err() {
            this.gone.set();
        }
        Poll::Ready(written)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.project();
        let flushed = ready!(this.io.poll_flush(cx));
        if flushed.is_err() {
            this.gone.set();
        }
        Poll::Ready(flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.project().io.poll_shutdown(cx)
    }
}
