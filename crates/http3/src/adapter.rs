//! h3's transport traits over quinn. h3 gets the unidirectional streams, and never the stream of a call.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h3::error::Code;
use h3::quic::{
    self, ConnectionErrorIncoming as ConnectionError, StreamErrorIncoming as StreamError, StreamId, WriteBuf,
};

use super::close;
use super::control::{ControlRecv, ControlSend, FieldLimit, lost};

type Coming<S> = Pin<Box<dyn Future<Output = Result<S, quinn::ConnectionError>> + Send + Sync>>;

/// A QUIC connection as h3 sees it.
pub struct ControlStreams {
    connection: quinn::Connection,
    limit: FieldLimit,
    opening: Option<Coming<quinn::SendStream>>,
    accepting: Option<Coming<quinn::RecvStream>>,
}

impl ControlStreams {
    /// `limit` is set when the peer's SETTINGS come.
    #[must_use]
    pub fn new(connection: &quinn::Connection, limit: &FieldLimit) -> Self {
        Self { connection: connection.clone(), limit: limit.clone(), opening: None, accepting: None }
    }
}

impl quic::Connection<Bytes> for ControlStreams {
    type RecvStream = ControlRecv;
    type OpenStreams = Self;

    fn poll_accept_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<ControlRecv, ConnectionError>> {
        let accepting = self.accepting.get_or_insert_with(|| {
            let connection = self.connection.clone();
            Box::pin(async move { connection.accept_uni().await })
        });
        let accepted = ready!(accepting.as_mut().poll(cx));
        self.accepting = None;
        Poll::Ready(Ok(ControlRecv::new(
            accepted.map_err(lost)?,
            self.connection.clone(),
            self.limit.clone(),
        )))
    }

    fn poll_accept_bidi(&mut self, _: &mut Context<'_>) -> Poll<Result<NoStream, ConnectionError>> {
        Poll::Pending
    }

    fn opener(&self) -> Self {
        Self::new(&self.connection, &self.limit)
    }
}

impl quic::OpenStreams<Bytes> for ControlStreams {
    type BidiStream = NoStream;
    type SendStream = ControlSend;

    fn poll_open_bidi(&mut self, _: &mut Context<'_>) -> Poll<Result<NoStream, StreamError>> {
        Poll::Ready(Err(StreamError::Unknown("calls open their streams themselves".into())))
    }

    fn poll_open_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<ControlSend, StreamError>> {
        let opening = self.opening.get_or_insert_with(|| {
            let connection = self.connection.clone();
            Box::pin(async move { connection.open_uni().await })
        });
        let opened = ready!(opening.as_mut().poll(cx));
        self.opening = None;
        let lost = |error| StreamError::ConnectionErrorIncoming { connection_error: lost(error) };
        Poll::Ready(opened.map(ControlSend::new).map_err(lost))
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        close(&self.connection, code, reason);
    }
}

/// h3's traits ask for a type of bidirectional streams.
pub enum NoStream {}

impl quic::RecvStream for NoStream {
    type Buf = Bytes;

    fn poll_data(&mut self, _: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamError>> {
        match *self {}
    }

    fn stop_sending(&mut self, _: u64) {}

    fn recv_id(&self) -> StreamId {
        match *self {}
    }
}

impl quic::SendStream<Bytes> for NoStream {
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        match *self {}
    }

    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, _: T) -> Result<(), StreamError> {
        match *self {}
    }

    fn poll_finish(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StreamError>> {
        match *self {}
    }

    fn reset(&mut self, _: u64) {}

    fn send_id(&self) -> StreamId {
        match *self {}
    }
}
