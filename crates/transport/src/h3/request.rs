//! One gRPC call over HTTP/3 (gRPC proposal G2). Its task races the response against cancellation.
//!
//! Invariants:
//! - When the client stops or resets the stream, or the connection ends, the handler's future and the
//!   response body are dropped as soon as the cause is known. That is what ends a consumer's stream.
//! - A response is either complete or reset, never silently truncated.
//! - A panic in the handler ends only its own call.

use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bbq_http3::fields::TooLarge;
use bbq_http3::{FieldLimit, FrameReader, FrameWriter, ReadError, fields};
use bbq_limits::Permit;
use bbq_types::Owner;
use futures_util::FutureExt as _;
use h3::error::Code;
use http::{HeaderMap, HeaderName, Request, Response, response};
use http_body::Body as _;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use super::HEADER_BYTES_MAX;
use super::context::ConnectionContext;
use super::upload::Upload;
use crate::body::ResetSignal;
use crate::{BoxError, grpc};

/// How many bytes of a response are queued before they are flushed.
const FLUSH_THRESHOLD: usize = 64 * 1024;

/// The estimated memory of a stream and its task.
const TASK_BYTES: u64 = 4096;

/// After a handler panics, how long sending the INTERNAL status may wait for flow control.
const PANIC_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

const CANCELLED: ReadError = ReadError::Reset(Code::H3_REQUEST_CANCELLED);

/// Why a call ended without a complete response.
enum Abort {
    /// The client cancelled it, or the connection ended.
    Cancelled,
    /// The server resets the stream with this code.
    Reset(Code),
}

/// Serves one request. Ends promptly when the client or the connection is gone.
pub(super) async fn run<S>(
    context: Arc<ConnectionContext>,
    service: S,
    mut writer: FrameWriter,
    mut frame_reader: FrameReader,
    mut permit: Option<Permit<Owner>>,
) where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let opened_at = Instant::now();
    let reserve =
        |bytes| permit.as_mut().map_or(Ok(()), |permit| permit.grow(bytes).or(Err(ReadError::NoMemory)));
    let mut request = match read_request(&mut frame_reader, &writer, context.header_timeout, reserve).await {
        Ok(request) => request,
        Err(failure) => {
            writer.reset(failure.code());
            frame_reader.stop(failure.code());
            failure.close_if_fatal(&context.connection);
            if matches!(failure, ReadError::Reset(_)) {
                context.record_cancel(opened_at);
            }
            return;
        }
    };
    let upload = Upload::new(frame_reader, request.headers());
    context.peer.insert_into(request.extensions_mut());
    context.slot.insert_into(request.extensions_mut());
    request.extensions_mut().insert(Arc::clone(&context.flow_control.receive));
    let stream_guard = context.open_stream_guard();
    let request = request.map(|()| upload.body(context.flow_control.receive.meter()));
    // Boxed, because each enclosing future would otherwise embed it, and tokio copies the task on spawn and
    // exit.
    let response = Box::pin(grpc::call(service, request));
    let result = respond_unless_cancelled(response, &context, &mut writer, &upload).await;
    drop(stream_guard);
    match result {
        Ok(stream) => {
            context.unacknowledged.push(stream);
            upload.linger_and_close().await;
        }
        Err(Abort::Reset(code)) => {
            writer.reset(code);
            upload.close(code);
        }
        Err(Abort::Cancelled) => {
            if !writer.has_written() {
                context.record_cancel(opened_at);
            }
            writer.reset(Code::H3_REQUEST_CANCELLED);
            upload.close(Code::H3_REQUEST_CANCELLED);
        }
    }
    if let Some(failure) = upload.failure() {
        failure.close_if_fatal(&context.connection);
    }
}

async fn read_request(
    frame_reader: &mut FrameReader,
    writer: &FrameWriter,
    header_timeout: Duration,
    mut reserve: impl FnMut(u64) -> Result<(), ReadError>,
) -> Result<Request<()>, ReadError> {
    reserve(TASK_BYTES)?;
    // The first KiB of the headers is a part of `TASK_BYTES`.
    let admit = |length| if length > 1024 { reserve(length - 1024) } else { Ok(()) };
    let section = tokio::select! {
        biased;
        section = frame_reader.read_admitted_header_section(HEADER_BYTES_MAX, admit) => section?,
        // The timer is created only if the headers have not arrived yet, which is rare.
        stop_result = async { Box::pin(timeout(header_timeout, writer.stopped())).await } => {
            return Err(if stop_result.is_ok() { CANCELLED } else { ReadError::HeaderTimeout });
        }
    };
    fields::decode_request(section, HEADER_BYTES_MAX)
}

/// Writes the response unless the call is cancelled first. On success, returns the finished stream.
async fn respond_unless_cancelled(
    response: impl Future<Output = Response<Body>>,
    context: &ConnectionContext,
    writer: &mut FrameWriter,
    upload: &Upload,
) -> Result<quinn::SendStream, Abort> {
    let field_limit = &context.field_limit;
    let mut stopped = pin!(writer.stopped());
    let race_result = {
        let mut write = pin!(AssertUnwindSafe(write_response(response, context, writer)).catch_unwind());
        let race_result = tokio::select! {
            biased;
            result = &mut write => Ok(result),
            _ = &mut stopped => Err(CANCELLED),
            failure = poll_fn(|cx| upload.poll_cancelled(cx)) => Err(failure),
        };
        if race_result.is_err() {
            context.wait_for_cause().await;
        }
        race_result
    };
    match race_result {
        Err(ReadError::Reset(_) | ReadError::ConnectionLost) => Err(Abort::Cancelled),
        Err(failure) => Err(Abort::Reset(failure.code())),
        Ok(Ok(result)) => result,
        Ok(Err(_panic)) if writer.has_written() => Err(Abort::Reset(Code::H3_INTERNAL_ERROR)),
        Ok(Err(_panic)) => {
            let write = write_status(Status::internal("the handler panicked"), field_limit, writer);
            timeout(PANIC_STATUS_TIMEOUT, write).await.unwrap_or(Err(Abort::Reset(Code::H3_INTERNAL_ERROR)))
        }
    }
}

async fn write_response(
    response: impl Future<Output = Response<Body>>,
    context: &ConnectionContext,
    writer: &mut FrameWriter,
) -> Result<quinn::SendStream, Abort> {
    let field_limit = &context.field_limit;
    let (body, trailers, reset_signal) = {
        let (mut parts, body) = response.await.into_parts();
        let trailers = take_status(&mut parts.headers);
        push_response_headers(&parts, field_limit, writer)
            .map_err(|_| Abort::Reset(Code::H3_INTERNAL_ERROR))?;
        (body, trailers, parts.extensions.remove::<ResetSignal>())
    };
    let write = pin!(write_body(body, trailers, context, writer));
    ResetSignal::race(reset_signal, write).await.unwrap_or(Err(Abort::Reset(Code::H3_REQUEST_CANCELLED)))
}

async fn write_body(
    body: Body,
    mut trailers: Option<HeaderMap>,
    context: &ConnectionContext,
    writer: &mut FrameWriter,
) -> Result<quinn::SendStream, Abort> {
    let field_limit = &context.field_limit;
    let mut body = pin!(body);
    loop {
        let polled = poll_fn(|cx| match body.as_mut().poll_frame(cx) {
            // Send the queued data before waiting for more.
            Poll::Pending if writer.queued_bytes() > 0 => Poll::Ready(None),
            polled => polled.map(Some),
        });
        match polled.await {
            None => flush(writer, context).await?,
            Some(None) => break,
            Some(Some(Ok(frame))) => match frame.into_data() {
                Ok(data) => {
                    writer.push_data(data);
                    if writer.queued_bytes() >= FLUSH_THRESHOLD {
                        flush(writer, context).await?;
                    }
                }
                Err(frame) => trailers = frame.into_trailers().ok().or(trailers),
            },
            Some(Some(Err(_))) if writer.has_written() => {
                return Err(Abort::Reset(Code::H3_REQUEST_CANCELLED));
            }
            Some(Some(Err(status))) => return write_status(status, field_limit, writer).await,
        }
    }
    let _write = context.flow_control.send.begin_write(writer.queued_bytes() as u64);
    finish_response(trailers, field_limit, writer).await
}

async fn flush(writer: &mut FrameWriter, context: &ConnectionContext) -> Result<(), Abort> {
    let _write = context.flow_control.send.begin_write(writer.queued_bytes() as u64);
    if writer.flush().await.is_err() {
        context.wait_for_cause().await;
        return Err(Abort::Cancelled);
    }
    Ok(())
}

/// Replaces anything queued with a response that has only a status. The caller must not have flushed yet.
async fn write_status(
    status: Status,
    field_limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<quinn::SendStream, Abort> {
    writer.clear();
    let (mut parts, ()) = status.into_http::<()>().into_parts();
    let trailers = take_status(&mut parts.headers).unwrap_or_default();
    push_response_headers(&parts, field_limit, writer).map_err(|_| Abort::Reset(Code::H3_INTERNAL_ERROR))?;
    finish_response(Some(trailers), field_limit, writer).await
}

async fn finish_response(
    trailers: Option<HeaderMap>,
    field_limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<quinn::SendStream, Abort> {
    if let Some(trailers) = trailers {
        push_trailers(&trailers, field_limit, writer).map_err(|_| Abort::Reset(Code::H3_INTERNAL_ERROR))?;
    }
    writer.finish().await.map_err(|_| Abort::Cancelled)
}

const STATUS_FIELDS: [HeaderName; 3] = [
    HeaderName::from_static("grpc-status"),
    HeaderName::from_static("grpc-message"),
    HeaderName::from_static("grpc-status-details-bin"),
];

fn push_response_headers(
    parts: &response::Parts,
    field_limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<(), TooLarge> {
    writer.push_headers(&fields::encode_response(parts.status, &parts.headers, field_limit.bytes())?);
    Ok(())
}

/// Queues the trailers, or only `grpc-status` if they exceed the client's limit.
fn push_trailers(
    trailers: &HeaderMap,
    field_limit: &FieldLimit,
    writer: &mut FrameWriter,
) -> Result<(), TooLarge> {
    let section = fields::encode_trailers(trailers, field_limit.bytes()).or_else(|error| {
        let status = trailers.get(&STATUS_FIELDS[0]).ok_or(error)?;
        fields::encode_trailers(
            &HeaderMap::from_iter([(STATUS_FIELDS[0].clone(), status.clone())]),
            field_limit.bytes(),
        )
    });
    writer.push_headers(&section?);
    Ok(())
}

/// Removes the status of a trailers-only response from its headers, so that it can be sent as trailers.
/// This works around Envoy, which with an HTTP/3 upstream turns trailers-only responses into UNKNOWN, or
/// hangs.
fn take_status(headers: &mut HeaderMap) -> Option<HeaderMap> {
    if !headers.contains_key(&STATUS_FIELDS[0]) {
        return None;
    }
    let status_fields =
        STATUS_FIELDS.into_iter().filter_map(|name| headers.remove(&name).map(|value| (name, value)));
    Some(status_fields.collect())
}
