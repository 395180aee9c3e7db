//! The connection preface of HTTP/2.
//!
//! [`read_preface`] reads the client's connection preface (RFC 9113 §3.4) as part of the handshake, so that
//! no HTTP/2 state is allocated for a peer that never sends it. [`WithPreface`] replays it to h2. A client
//! that sends HTTP/1.1 instead is told where to go.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::timeout;

const PREFACE: [u8; 24] = *b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// How the HTTP/1.1 requests begin that get an answer.
const HTTP1_METHODS: [&[u8]; 6] = [b"GET ", b"POST ", b"PUT ", b"HEAD ", b"DELETE ", b"OPTIONS "];
const HTTP1_ADVICE: &str = "This port does not serve HTTP/1.1. Use HTTP/2 or HTTP/3, as curl does with an https:// \
    URL, or send the same JSON request to the web port (`web.listen`, by default http://127.0.0.1:6791).\n";
/// How long such a client gets to finish its request and read the answer.
const HTTP1_LINGER_TIME: Duration = Duration::from_secs(1);

/// A stream whose preface has been consumed, and is replayed to the reader.
pub(super) struct WithPreface<IO> {
    io: IO,
    /// How many bytes of the preface have been replayed.
    replayed: usize,
}

/// Whether a connection that begins with this byte may be HTTP without TLS.
pub(super) fn is_plaintext_start(first_byte: [u8; 1]) -> bool {
    PREFACE.starts_with(&first_byte) || HTTP1_METHODS.iter().any(|method| method.starts_with(&first_byte))
}

/// Reads the preface, failing at the first byte that does not match.
pub(super) async fn read_preface<IO: AsyncRead + AsyncWrite + Unpin>(
    mut io: IO,
) -> io::Result<WithPreface<IO>> {
    let mut received = [0; PREFACE.len()];
    let mut length = 0;
    while length < received.len() {
        match io.read(&mut received[length..]).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            bytes_read => length += bytes_read,
        }
        if received[..length] != PREFACE[..length] {
            if HTTP1_METHODS.iter().any(|method| received.starts_with(method)) {
                _ = Box::pin(timeout(HTTP1_LINGER_TIME, refuse_http1(&mut io))).await;
            }
            return Err(io::Error::new(io::ErrorKind::InvalidData, "invalid HTTP/2 connection preface"));
        }
    }
    Ok(WithPreface { io, replayed: 0 })
}

async fn refuse_http1(io: &mut (impl AsyncRead + AsyncWrite + Unpin)) -> io::Result<()> {
    let response = format!(
        "HTTP/1.1 505 HTTP Version Not Supported\r\ncontent-type: text/plain\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{HTTP1_ADVICE}",
        HTTP1_ADVICE.len()
    );
    io.write_all(response.as_bytes()).await?;
    io.shutdown().await?;
    // Closing a socket with unread input resets the connection, and the client could lose the answer.
    while io.read(&mut [0; 1024]).await? > 0 {}
    Ok(())
}

impl<IO: AsyncRead + Unpin> AsyncRead for WithPreface<IO> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let remaining = &PREFACE[self.replayed..];
        if remaining.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buffer);
        }
        let length = remaining.len().min(buffer.remaining());
        buffer.put_slice(&remaining[..length]);
        self.replayed += length;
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
    async fn an_invalid_preface_is_rejected_at_its_first_wrong_byte() {
        let (mut client, server) = tokio::io::duplex(64);
        client.write_all(b"PRI * HTTQ").await.unwrap();
        assert!(read_preface(server).await.is_err());
    }
}
