//! One call over HTTP/3: a race between serving it and the end of it.
//!
//! It never retries and never answers twice.
//!
//! Always true:
//! - whichever wins (served, stopped or reset by the client, connection lost or closed), the handler's future and the
//!   response body are dropped before the task goes on;
//! - an answer is complete or reset, never cut silently;
//! - a panic of the handler ends its call alone.

use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bbq_http3::{Failure, FieldLimit, FrameReader, FrameWriter, close, fields};
use futures_util::FutureExt as _;
use h3::error::Code;
use http::{HeaderMap, Request, Response};
use http_body::Body as _;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use super::HEADER_BYTES_MAX;
use super::incoming::Incoming;
use super::response::{self, take_status};
use super::shared::ConnectionContext;
use crate::transport::{BoxError, grpc};

/// How much of a response is gathered before it is written.
const GATHER_BYTES: usize = 64 * 1024;

/// How long the few bytes of a last answer (a panic's status) may wait for the client's windows.
const LAST_WORDS: Duration = Duration::from_secs(5);

const CANCELLED: Failure = Failure::Reset(Code::H3_REQUEST_CANCELLED);

/// How a call ended without a whole answer.
enum Cut {
    /// By the client, or with the connection.
    Gone,
    /// By us, with this code.
    Reset(Code),
}

/// Serves one request. Ends promptly when the client or the connection is gone.
pub(super) async fn run<S>(
    shared: Arc<ConnectionContext>,
    service: S,
    mut writer: FrameWriter,
    mut frames: FrameReader,
) where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let opened = Instant::now();
    let mut request = match head(&mut frames, &writer, shared.header_timeout).await {
        Ok(request) => request,
        Err(failure) => {
            writer.reset(failure.code());
            frames.stop(failure.code());
            failure.close_if_fatal(&shared.connection);
            if matches!(failure, Failure::Reset(_)) {
                shared.cancelled_early(opened);
            }
            return;
        }
    };
    let incoming = Incoming::new(frames, request.headers());
    shared.peer.insert_into(request.extensions_mut());
    shared.place.insert_into(request.extensions_mut());
    let stream_count = shared.count_stream();
    let request = request.map(|()| incoming.body());
    // Boxed, because each future below would have a copy of it, and the task is copied when it starts and ends.
    let response = Box::pin(grpc::answer(service, request));
    let ended = serve(response, &shared.field_limit, &mut writer, &incoming).await;
    drop(stream_count);
    match ended {
        Ok(stream) => {
            shared.unacknowledged.keep(stream);
            incoming.answered().await;
        }
        Err(Cut::Reset(code)) => {
            writer.reset(code);
            incoming.close(code);
        }
        Err(Cut::Gone) => {
            if !writer.started() {
                shared.cancelled_early(opened);
            }
            writer.reset(Code::H3_REQUEST_CANCELLED);
            incoming.close(Code::H3_REQUEST_CANCELLED);
        }
    }
    if let Some(failure) = incoming.failure() {
        failure.close_if_fatal(&shared.connection);
    }
}

async fn head(
    frames: &mut FrameReader,
    writer: &FrameWriter,
    limit: Duration,
) -> Result<Request<()>, Failure> {
    let section = tokio::select! {
        biased;
        section = frames.first_section(HEADER_BYTES_MAX) => section?,
        // Only made when the headers are not there yet, which is rare.
        waited = async { Box::pin(timeout(limit, writer.stopped())).await } => {
            return Err(if waited.is_ok() { CANCELLED } else { Failure::Late });
        }
    };
    fields::decode_request(section, HEADER_BYTES_MAX)
}

/// The race. On success the answer is complete and its stream finished.
async fn serve(
    response: impl Future<Output = Response<Body>>,
    limit: &FieldLimit,
    writer: &mut FrameWriter,
    incoming: &Incoming,
) -> Result<quinn::SendStream, Cut> {
    let mut stopped = pin!(writer.stopped());
    let raced = {
        let answer = AssertUnwindSafe(answer(response, limit, writer)).catch_unwind();
        tokio::select! {
            biased;
            answered = answer => Ok(answered),
            _ = &mut stopped => Err(CANCELLED),
            failure = poll_fn(|cx| incoming.poll_cancelled(cx)) => Err(failure),
        }
    };
    match raced {
        Err(Failure::Reset(_) | Failure::Lost) => Err(Cut::Gone),
        Err(failure) => Err(Cut::Reset(failure.code())),
        Ok(Ok(answered)) => answered,
        Ok(Err(_panic)) if writer.started() => Err(Cut::Reset(Code::H3_INTERNAL_ERROR)),
        Ok(Err(_panic)) => {
            let words = last_words(Status::internal("the handler panicked"), limit, writer);
            timeout(LAST_WORDS, words).await.unwrap_or(Err(Cut::Reset(Code::H3_INTERNAL_ERROR)))
        }
    }
}

/// Writes the whole response.
async fn answer(
    response: impl Future<Output = Response<Body>>,
    limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<quinn::SendStream, Cut> {
    let (body, mut trailers) = {
        let (mut parts, body) = response.await.into_parts();
        let trailers = take_status(&mut parts.headers);
        response::head(&parts, limit, writer).map_err(|_| Cut::Reset(Code::H3_INTERNAL_ERROR))?;
        (body, trailers)
    };
    let mut body = pin!(body);
    loop {
        let polled = poll_fn(|cx| match body.as_mut().poll_frame(cx) {
            // Send the queued data before waiting for more.
            Poll::Pending if writer.queued() > 0 => Poll::Ready(None),
            polled => polled.map(Some),
        });
        match polled.await {
            None => writer.flush().await.map_err(|_| Cut::Gone)?,
            Some(None) => break,
            Some(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) => {
                    writer.push_data(data);
                    if writer.queued() >= GATHER_BYTES {
                        writer.flush().await.map_err(|_| Cut::Gone)?;
                    }
                }
                Err(frame) => trailers = frame.into_trailers().ok().or(trailers),
            },
            Some(Some(Err(_))) if writer.started() => return Err(Cut::Reset(Code::H3_REQUEST_CANCELLED)),
            Some(Some(Err(status))) => return last_words(status, limit, writer).await,
        }
    }
    finish(trailers, limit, writer).await
}

/// Answers with a status, when nothing has left yet.
async fn last_words(
    status: Status,
    limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<quinn::SendStream, Cut> {
    response::status(status, limit, writer).map_err(|_| Cut::Reset(Code::H3_INTERNAL_ERROR))?;
    writer.finish().await.map_err(|_| Cut::Gone)
}

async fn finish(
    trailers: Option<HeaderMap>,
    limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<quinn::SendStream, Cut> {
    if let Some(trailers) = trailers {
        response::trailers(&trailers, limit, writer).map_err(|_| Cut::Reset(Code::H3_INTERNAL_ERROR))?;
    }
    writer.finish().await.map_err(|_| Cut::Gone)
}

impl ConnectionContext {
    fn cancelled_early(&self, opened: Instant) {
        if self.early_cancels.count(opened, Instant::now()).is_err() {
            close(&self.connection, Code::H3_EXCESSIVE_LOAD, b"calls are cancelled too fast");
        }
    }
}
