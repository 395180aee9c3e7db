//! Tells HTTP/2 from HTTP/1.1 by the first bytes of a connection, because many clients send no ALPN.
//!
//! [`read_preface`] reads the client's connection preface (RFC 9113 §3.4) as part of the handshake, so that
//! no HTTP/2 state is allocated for a peer that never sends it. [`WithPreface`] replays what was read.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

const PREFACE: [u8; 24] = *b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How a connection of HTTP/1.1 begins.
const HTTP1_METHODS: [&[u8]; 7] = [b"GET ", b"POST ", b"PUT ", b"PATCH ", b"HEAD ", b"DELETE ", b"OPTIONS "];

/// A stream whose first bytes have been consumed, and are replayed to the reader.
pub(super) struct WithPreface<IO> {
    io: IO,
    received: [u8; PREFACE.len()],
    /// The part of `received` that has not been replayed.
    unread: Range<usize>,
}

impl<IO> WithPreface<IO> {
    pub(super) fn is_http1(&self) -> bool {
        self.received != PREFACE
    }

    pub(super) fn get_mut(&mut self) -> &mut IO {
        &mut self.io
    }
}

/// Whether a connection that begins with these bytes may turn out to be HTTP without TLS.
pub(super) fn is_plaintext_start(start: &[u8]) -> bool {
    PREFACE.starts_with(start) || HTTP1_METHODS.iter().any(|method| method.starts_with(start))
}

/// Reads the preface or a method of HTTP/1.1, failing at the first byte that matches neither.
pub(super) async fn read_preface<IO: AsyncRead + Unpin>(mut io: IO) -> io::Result<WithPreface<IO>> {
    let mut received = [0; PREFACE.len()];
    let mut length = 0;
    while received != PREFACE && !HTTP1_METHODS.iter().any(|method| received.starts_with(method)) {
        if !is_plaintext_start(&received[..length]) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "neither HTTP/2 nor HTTP/1.1"));
        }
        match io.read(&mut received[length..]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            bytes_read => length += bytes_read,
        }
    }
    Ok(WithPreface { io, received, unread: 0..length })
}

impl<IO: AsyncRead + Unpin> AsyncRead for WithPreface<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let remaining = &self.received[self.unread.clone()];
        if remaining.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buffer);
        }
        let length = remaining.len().min(buffer.remaining());
        buffer.put_slice(&remaining[..length]);
        self.unread.start += length;
        Poll::Ready(Ok(()))
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for WithPreface<IO> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn the_preface_is_replayed_before_the_rest() {
        let (mut client, server) = tokio::io::duplex(64);
        client.write_all(&[&PREFACE[..], b"and more"].concat()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut all = Vec::new();
        read_preface(server).await.unwrap().read_to_end(&mut all).await.unwrap();
        assert_eq!(all, [&PREFACE[..], b"and more"].concat());
    }

    #[tokio::test]
    async fn http1_is_recognised_even_if_its_method_arrives_in_pieces() {
        let mut stream = read_preface(b"PO".chain(&b"ST /"[..]).chain(&b" HTTP/1.1"[..])).await.unwrap();
        let mut all = String::new();
        stream.read_to_string(&mut all).await.unwrap();
        assert_eq!((stream.is_http1(), all.as_str()), (true, "POST / HTTP/1.1"));
    }

    #[tokio::test]
    async fn an_invalid_preface_is_rejected_at_its_first_wrong_byte() {
        let (mut client, server) = tokio::io::duplex(64);
        client.write_all(b"PRI * HTTQ").await.unwrap();
        assert!(read_preface(server).await.is_err());
    }
}
