//! A [`Link`] carries frames between two members, and fails when the peer falls silent.
//!
//! TCP cannot detect a lost peer, because a sidecar or another proxy acknowledges segments on the peer's behalf. So
//! each end sends a keepalive twice a second. A frame is a big-endian `u32` length and that many bytes, and a
//! keepalive is the length `0xffffffff` without any bytes.
//!
//! Invariants:
//! - Keepalives do not depend on the link's owner, so a peer that waits for its disk is not silent.
//! - Silence counts only while this end waits for bytes, so a slow reader never blames its peer.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsStream;
use tokio_util::task::AbortOnDropHandle;

/// How long a peer may be silent on a link, or leave a ping unanswered. It is also the timeout for connecting, which
/// starts after the name look-up.
pub(crate) const PEER_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE: [u8; 4] = [0xff; 4];
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum size of a frame. It must be large enough for a log entry that holds the largest request.
const FRAME_BYTES_MAX: usize = 1 << 30;
/// A frame above this size is sent without a copy, and its buffer is not kept after it was received.
const LARGE_FRAME_BYTES: usize = 512 << 10;
/// The initial size of the receive buffer.
const READ_BUFFER_BYTES: usize = 8 << 10;

/// A connection between two members. Dropping both halves closes it.
///
/// Only the reader detects a silent peer. A task that only sends must also poll [`LinkReader::until_lost`].
pub struct Link<IO = TlsStream<TcpStream>> {
    pub reader: LinkReader<IO>,
    pub writer: LinkWriter<IO>,
}

impl<IO: AsyncRead + AsyncWrite + Send + 'static> Link<IO> {
    pub(super) fn new(io: IO) -> Self {
        let (read_half, write_half) = tokio::io::split(io);
        let write_half = Arc::new(Mutex::new(write_half));
        let keepalives = AbortOnDropHandle::new(tokio::spawn(send_keepalives(Arc::clone(&write_half))));
        Self {
            reader: LinkReader {
                stream: read_half,
                buffer: BytesMut::with_capacity(READ_BUFFER_BYTES),
                silence_timeout: PEER_TIMEOUT,
            },
            writer: LinkWriter { stream: write_half, buffer: Vec::new(), _keepalives: keepalives },
        }
    }
}

/// Returns when the connection fails, which the reader reports.
async fn send_keepalives<IO: AsyncWrite>(stream: Arc<Mutex<WriteHalf<IO>>>) -> io::Result<()> {
    loop {
        sleep(KEEPALIVE_INTERVAL).await;
        let mut stream = stream.lock().await;
        stream.write_all(&KEEPALIVE).await?;
        stream.flush().await?;
    }
}

pub(super) fn timed_out(limit: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} s", limit.as_secs()))
}

/// The receiving half of a [`Link`].
pub struct LinkReader<IO = TlsStream<TcpStream>> {
    stream: ReadHalf<IO>,
    buffer: BytesMut,
    silence_timeout: Duration,
}

impl<IO: AsyncRead> LinkReader<IO> {
    /// Sets how long the peer may be silent. The default is 2 s. Raise it where starting over costs more than waiting.
    pub fn set_silence_timeout(&mut self, silence_timeout: Duration) {
        self.silence_timeout = silence_timeout;
    }

    /// Returns the next frame. Cancel safe.
    ///
    /// # Errors
    /// [`io::ErrorKind::TimedOut`] if the peer is silent, and [`io::ErrorKind::UnexpectedEof`] if it has closed the link.
    pub async fn receive(&mut self) -> io::Result<Bytes> {
        loop {
            while self.buffer.starts_with(&KEEPALIVE) {
                self.buffer.advance(KEEPALIVE.len());
            }
            let Some(prefix) = self.buffer.first_chunk::<4>() else {
                self.read_more(1).await?;
                continue;
            };
            let length = u32::from_be_bytes(*prefix) as usize;
            if length > FRAME_BYTES_MAX {
                let problem = format!("a frame has {length} bytes, and the limit is {FRAME_BYTES_MAX}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, problem));
            }
            let end = prefix.len() + length;
            if self.buffer.len() < end {
                self.read_more(end - self.buffer.len()).await?;
                continue;
            }
            let frame = self.buffer.split_to(end).freeze().slice(end - length..);
            if length > LARGE_FRAME_BYTES {
                // Otherwise the link would keep the large buffer, and small frames would be cut from it.
                let mut unread = BytesMut::with_capacity(READ_BUFFER_BYTES);
                unread.extend_from_slice(&self.buffer);
                self.buffer = unread;
            }
            return Ok(frame);
        }
    }

    /// Discards frames until the peer closes the link or falls silent, and returns that error. Cancel safe.
    pub async fn until_lost(&mut self) -> io::Error {
        loop {
            if let Err(error) = self.receive().await {
                return error;
            }
        }
    }

    /// Makes room for `missing_bytes`, and reads at least one byte.
    async fn read_more(&mut self, missing_bytes: usize) -> io::Result<()> {
        self.buffer.reserve(missing_bytes);
        let read = self.stream.read_buf(&mut self.buffer);
        let bytes =
            timeout(self.silence_timeout, read).await.map_err(|_| timed_out(self.silence_timeout))??;
        if bytes == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the peer closed the connection"));
        }
        Ok(())
    }
}

/// The sending half of a [`Link`]. No method is cancel safe: drop the link after a cancelled call.
pub struct LinkWriter<IO = TlsStream<TcpStream>> {
    /// Locked for whole frames, so that no keepalive gets into the middle of a frame.
    stream: Arc<Mutex<WriteHalf<IO>>>,
    buffer: Vec<u8>,
    _keepalives: AbortOnDropHandle<io::Result<()>>,
}

impl<IO: AsyncWrite> LinkWriter<IO> {
    /// Sends one frame.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn send(&mut self, frame: Bytes) -> io::Result<()> {
        self.feed([Bytes::new(), frame]).await?;
        self.flush().await
    }

    /// Adds a frame that consists of `parts`. It may stay in the write buffer until [`Self::flush`].
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn feed(&mut self, parts: [Bytes; 2]) -> io::Result<()> {
        let [head, tail] = parts;
        let length = head.len() + tail.len();
        let prefix = u32::try_from(length).map_err(io::Error::other)?.to_be_bytes();
        if length + self.buffer.len() > LARGE_FRAME_BYTES {
            self.flush().await?;
        }
        self.buffer.extend_from_slice(&prefix);
        self.buffer.extend_from_slice(&head);
        if length > LARGE_FRAME_BYTES {
            return self.write_buffer_and(&tail).await;
        }
        self.buffer.extend_from_slice(&tail);
        Ok(())
    }

    /// Sends the buffered frames.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn flush(&mut self) -> io::Result<()> {
        self.write_buffer_and(&[]).await
    }

    async fn write_buffer_and(&mut self, tail: &[u8]) -> io::Result<()> {
        let mut stream = self.stream.lock().await;
        stream.write_all(&self.buffer).await?;
        self.buffer.clear();
        stream.write_all(tail).await?;
        stream.flush().await
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};
    use tokio::time::Instant;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// Two ends of a connection that buffers 1 KiB in each direction.
    fn pair() -> (Link<DuplexStream>, Link<DuplexStream>) {
        let (near, far) = duplex(1024);
        (Link::new(near), Link::new(far))
    }

    #[tokio::test(start_paused = true)]
    async fn frames_and_keepalives_have_the_documented_bytes() {
        let (near, mut far) = duplex(1024);
        let mut link = Link::new(near);
        link.writer.feed([Bytes::from("a"), Bytes::from("bc")]).await.unwrap();
        link.writer.send(Bytes::new()).await.unwrap();
        let mut sent = [0; 15];
        far.read_exact(&mut sent).await.unwrap();
        assert_eq!(&sent, b"\0\0\0\x03abc\0\0\0\0\xff\xff\xff\xff");

        far.write_all(b"\xff\xff\xff\xff\0\0\0\x04\xff\xff\xff\xff\0\0\0\0\x40\0\0\x01").await.unwrap();
        assert_eq!(link.reader.receive().await.unwrap(), &KEEPALIVE[..]);
        assert_eq!(link.reader.receive().await.unwrap(), "");
        assert_eq!(link.reader.receive().await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_fails_behind_a_proxy_that_accepts_every_byte_for_a_lost_peer() {
        let (near, mut proxy) = duplex(1024);
        let mut link = Link::new(near);
        tokio::spawn(async move { tokio::io::copy(&mut proxy, &mut tokio::io::sink()).await });
        let started = Instant::now();
        let error = timeout(MINUTE, link.reader.until_lost()).await.unwrap();
        assert_eq!((error.kind(), started.elapsed()), (io::ErrorKind::TimedOut, PEER_TIMEOUT));
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_neither_reads_nor_sends_frames_for_a_minute_is_not_silent() {
        let (mut near, mut far) = pair();
        let frame = Bytes::from(vec![7; 2 * LARGE_FRAME_BYTES]);
        let slow_peer = async {
            sleep(MINUTE).await;
            far.reader.receive().await.unwrap()
        };
        tokio::select! {
            error = near.reader.until_lost() => panic!("{error}"),
            (sent, received) = async { tokio::join!(near.writer.send(frame.clone()), slow_peer) } => {
                sent.unwrap();
                assert!(received == frame, "a keepalive got into the frame");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_frame_may_take_longer_than_the_timeout_while_its_bytes_arrive() {
        let (near, mut far) = duplex(1024);
        let mut link = Link::new(near);
        let slow_network = async {
            for byte in b"\0\0\0\x05hello" {
                sleep(PEER_TIMEOUT * 3 / 4).await;
                far.write_u8(*byte).await.unwrap();
            }
        };
        let (received, ()) = tokio::join!(link.reader.receive(), slow_network);
        assert_eq!(received.unwrap(), "hello");
    }

    #[tokio::test(start_paused = true)]
    async fn dropping_a_link_closes_it() {
        let (mut near, far) = pair();
        drop(far);
        assert_eq!(near.reader.until_lost().await.kind(), io::ErrorKind::UnexpectedEof);
    }
}
