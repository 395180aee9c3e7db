//! The QUIC connection as the `h3` crate sees it: `h3-quinn`, with guarded input and with [`RequestStream`]s.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h3::error::Code;
use h3::quic::{self, ConnectionErrorIncoming, RecvStream as _, StreamErrorIncoming, StreamId};

use crate::close::close;
use crate::failure::StreamFailure;
use crate::guard::FrameGuard;
use crate::stream::RequestStream;

/// The QUIC connection for h3's client or server.
pub struct Connection {
    inner: h3_quinn::Connection,
    opener: Opener,
}

impl Connection {
    /// Wraps `connection`. `header_limit` bounds the encoded headers and trailers of a response, in bytes.
    #[must_use]
    pub fn new(connection: &quinn::Connection, header_limit: u64) -> Self {
        let inner = h3_quinn::Connection::new(connection.clone());
        let unidirectional = quic::Connection::<Bytes>::opener(&inner);
        let opener = Opener { connection: connection.clone(), unidirectional, header_limit, opening: None };
        Self { inner, opener }
    }
}

impl quic::Connection<Bytes> for Connection {
    type RecvStream = GuardedRecvStream;
    type OpenStreams = Opener;

    fn poll_accept_recv(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<GuardedRecvStream, ConnectionErrorIncoming>> {
        let inner = ready!(quic::Connection::<Bytes>::poll_accept_recv(&mut self.inner, cx))?;
        Poll::Ready(Ok(GuardedRecvStream {
            inner,
            connection: self.opener.connection.clone(),
            guard: FrameGuard::for_control(),
        }))
    }

    /// Never ready: the server hands its streams to h3's `create_resolver`, because it decides for each
    /// whether to admit it, and keeps its [`SendHandle`](crate::SendHandle).
    fn poll_accept_bidi(
        &mut self,
        _: &mut Context<'_>,
    ) -> Poll<Result<RequestStream, ConnectionErrorIncoming>> {
        Poll::Pending
    }

    fn opener(&self) -> Opener {
        self.opener.clone()
    }
}

impl quic::OpenStreams<Bytes> for Connection {
    type BidiStream = RequestStream;
    type SendStream = h3_quinn::SendStream<Bytes>;

    fn poll_open_bidi(&mut self, cx: &mut Context<'_>) -> Poll<Result<RequestStream, StreamErrorIncoming>> {
        self.opener.poll_open_bidi(cx)
    }

    fn poll_open_send(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Self::SendStream, StreamErrorIncoming>> {
        self.opener.poll_open_send(cx)
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        self.opener.close(code, reason);
    }
}

type Opened = Result<(quinn::SendStream, quinn::RecvStream), quinn::ConnectionError>;

/// Opens the streams of a [`Connection`]. Each concurrent request needs a clone.
pub struct Opener {
    connection: quinn::Connection,
    unidirectional: h3_quinn::OpenStreams,
    header_limit: u64,
    /// The wait for the peer to allow another stream.
    opening: Option<Pin<Box<dyn Future<Output = Opened> + Send + Sync>>>,
}

impl Clone for Opener {
    fn clone(&self) -> Self {
        Self {
            connection: self.connection.clone(),
            unidirectional: self.unidirectional.clone(),
            header_limit: self.header_limit,
            opening: None,
        }
    }
}

impl quic::OpenStreams<Bytes> for Opener {
    type BidiStream = RequestStream;
    type SendStream = h3_quinn::SendStream<Bytes>;

    fn poll_open_bidi(&mut self, cx: &mut Context<'_>) -> Poll<Result<RequestStream, StreamErrorIncoming>> {
        let opening = self.opening.get_or_insert_with(|| {
            let connection = self.connection.clone();
            Box::pin(async move { connection.open_bi().await })
        });
        let opened = ready!(opening.as_mut().poll(cx));
        self.opening = None;
        let (send, recv) = opened.map_err(|_| StreamFailure::ConnectionLost)?;
        Poll::Ready(Ok(RequestStream::new(send, recv, FrameGuard::for_request(self.header_limit))))
    }

    fn poll_open_send(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Self::SendStream, StreamErrorIncoming>> {
        quic::OpenStreams::<Bytes>::poll_open_send(&mut self.unidirectional, cx)
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        close(&self.connection, code, reason);
    }
}

/// A unidirectional stream of the peer, whose bytes are checked before h3 buffers them.
pub struct GuardedRecvStream {
    inner: h3_quinn::RecvStream,
    connection: quinn::Connection,
    guard: FrameGuard,
}

impl quic::RecvStream for GuardedRecvStream {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        let polled = self.guard.poll_next(|| self.inner.poll_data(cx));
        let Poll::Ready(Err(error)) = &polled else { return polled };
        if let Some(failure) = StreamFailure::within(error) {
            close(&self.connection, failure.code(), b"a control frame is too long");
            let connection_error =
                ConnectionErrorIncoming::Undefined(Arc::new(quinn::ConnectionError::LocallyClosed));
            return Poll::Ready(Err(StreamErrorIncoming::ConnectionErrorIncoming { connection_error }));
        }
        polled
    }

    fn stop_sending(&mut self, code: u64) {
        self.inner.stop_sending(code);
    }

    fn recv_id(&self) -> StreamId {
        self.inner.recv_id()
    }
}

impl Drop for GuardedRecvStream {
    fn drop(&mut self) {
        // h3 discards push streams without stopping them. RFC 9114 §6.2 recommends this code.
        self.stop_sending(Code::H3_STREAM_CREATION_ERROR.value());
    }
}
