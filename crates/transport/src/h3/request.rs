//! One gRPC call over HTTP/3 (gRPC proposal G2). h3 reads the request and writes the response, and
//! the call's task races that against cancellation.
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
use std::time::Duration;

use bbq_http3::{RequestStream, SendHalf, SendHandle, StreamFailure};
use bbq_limits::TableFull;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::poll_immediate;
use h3::error::{Code, StreamError};
use http::{HeaderMap, HeaderName, Request, Response};
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;
use tower_service::Service;

use super::context::ConnectionContext;
use super::upload::Upload;
use crate::body::ResetSignal;
use crate::early_cancels::OpenCall;
use crate::{BoxError, grpc};

/// About the encoded size of a response's headers and trailers.
const FIELD_BYTES: u64 = 128;

/// After a handler panics, how long sending the INTERNAL status may wait for flow control.
const PANIC_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

const CANCELLED: StreamFailure = StreamFailure::Reset(Code::H3_REQUEST_CANCELLED);

type Resolver = h3::server::RequestResolver<bbq_http3::Connection, Bytes>;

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
    resolver: Box<Resolver>,
    handle: SendHandle,
    table_full: Option<Box<TableFull>>,
) where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Into<BoxError>,
{
    let call = OpenCall::new();
    // The block keeps the request and its stream out of the task's future.
    let (response, mut writer, upload) = {
        let (mut request, stream) = match read_request(resolver, &handle, context.header_timeout).await {
            Ok(resolved) => resolved,
            Err(failure) => {
                handle.reset(failure.code());
                if matches!(failure, StreamFailure::Reset(_)) {
                    context.record_cancel(&call);
                }
                return;
            }
        };
        let (stream, recv) = stream.split();
        let upload = Upload::new(recv, request.headers());
        context.peer.insert_into(request.extensions_mut());
        context.slot.insert_into(request.extensions_mut());
        call.insert_into(request.extensions_mut());
        request.extensions_mut().insert(Arc::clone(&context.flow_control.receive));
        if let Some(table_full) = table_full {
            request.extensions_mut().insert(*table_full);
        }
        let request = request.map(|()| upload.body(context.flow_control.receive.meter()));
        // Boxed, because each enclosing future would otherwise embed it.
        (Box::pin(grpc::call(service, request)), ResponseWriter { stream, context: &context }, upload)
    };
    let stream_guard = context.open_stream_guard();
    let result = respond_unless_cancelled(response, &mut writer, &handle, &upload).await;
    drop(stream_guard);
    match result {
        Ok(()) => {
            context.unacknowledged.push(handle);
            upload.linger_and_close().await;
        }
        Err(Abort::Reset(code)) => {
            handle.reset(code);
            upload.close(code);
        }
        Err(Abort::Cancelled) => {
            if !handle.has_written() {
                context.record_cancel(&call);
            }
            handle.reset(Code::H3_REQUEST_CANCELLED);
            upload.close(Code::H3_REQUEST_CANCELLED);
        }
    }
}

async fn read_request(
    resolver: Box<Resolver>,
    handle: &SendHandle,
    header_timeout: Duration,
) -> Result<(Request<()>, h3::server::RequestStream<RequestStream, Bytes>), StreamFailure> {
    tokio::select! {
        biased;
        // Boxed, so that a long stream does not keep the memory of this large future.
        resolved = Box::pin(resolver.resolve_request()) => Ok(resolved?),
        // The timer is created only if the headers have not arrived yet, which is rare.
        stop_result = async { Box::pin(timeout(header_timeout, handle.stopped())).await } => {
            Err(if stop_result.is_ok() { CANCELLED } else { StreamFailure::HeaderTimeout })
        }
    }
}

/// Writes the response unless the call is cancelled first. A cancel drops `response` or its body.
async fn respond_unless_cancelled(
    response: impl Future<Output = Response<Body>>,
    writer: &mut ResponseWriter<'_>,
    handle: &SendHandle,
    upload: &Upload,
) -> Result<(), Abort> {
    let context = writer.context;
    let race_result = {
        let mut write = pin!(AssertUnwindSafe(writer.write_response(response)).catch_unwind());
        let race_result = tokio::select! {
            biased;
            result = &mut write => Ok(result),
            // STOP_SENDING, or the end of the connection. This is what notices the cancel of an idle stream.
            _ = handle.stopped() => Err(CANCELLED),
            failure = poll_fn(|cx| upload.poll_cancelled(cx)) => Err(failure),
        };
        if race_result.is_err() {
            context.wait_for_cause().await;
        }
        race_result
    };
    match race_result {
        Err(StreamFailure::Reset(_) | StreamFailure::ConnectionLost) => Err(Abort::Cancelled),
        // There is no memory for the trailers. The handler has run, so the request does not count as rejected.
        Err(StreamFailure::NoMemory) => Err(Abort::Reset(Code::H3_EXCESSIVE_LOAD)),
        Err(failure) => Err(Abort::Reset(failure.code())),
        Ok(Ok(result)) => result,
        Ok(Err(_panic)) if handle.has_written() => Err(Abort::Reset(Code::H3_INTERNAL_ERROR)),
        Ok(Err(_panic)) => {
            let write = writer.write_response(async { Status::internal("the handler panicked").into_http() });
            let result = Box::pin(timeout(PANIC_STATUS_TIMEOUT, write)).await;
            result.unwrap_or(Err(Abort::Reset(Code::H3_INTERNAL_ERROR)))
        }
    }
}

/// Writes a response through h3, and reports its bytes to the connection's send window.
struct ResponseWriter<'a> {
    stream: h3::server::RequestStream<SendHalf, Bytes>,
    context: &'a ConnectionContext,
}

impl ResponseWriter<'_> {
    async fn write_response(&mut self, response: impl Future<Output = Response<Body>>) -> Result<(), Abort> {
        let (mut head, mut body) = response.await.into_parts();
        let reset_signal = head.extensions.remove::<ResetSignal>();
        let context = self.context;
        let write = pin!(self.write_frames(Response::from_parts(head, ()), &mut body));
        match ResetSignal::race(reset_signal, write).await {
            Some(Ok(())) => Ok(()),
            None | Some(Err(StreamFailure::Stopped)) => Err(Abort::Reset(Code::H3_REQUEST_CANCELLED)),
            // The headers exceed the client's limit.
            Some(Err(StreamFailure::TooLarge(_))) => Err(Abort::Reset(Code::H3_INTERNAL_ERROR)),
            Some(Err(_)) => {
                context.wait_for_cause().await;
                Err(Abort::Cancelled)
            }
        }
    }

    /// Fails with `Stopped` if `body` fails after the headers were sent.
    async fn write_frames(&mut self, mut head: Response<()>, body: &mut Body) -> Result<(), StreamFailure> {
        let window = &self.context.flow_control.send;
        // The headers do not wait for the first message, but a gRPC body that fails at once becomes a status.
        let mut first_frame = poll_immediate(body.frame()).await;
        if let Some(Some(Err(status))) = &first_frame
            && grpc::is_grpc(head.headers())
        {
            head = status.clone().into_http();
            first_frame = Some(None);
        }
        let mut trailers = take_status(head.headers_mut());
        let write = window.begin_write(FIELD_BYTES);
        // Boxed here and for the trailers, so that a long stream does not keep the memory of these futures.
        Box::pin(self.stream.send_response(head)).await?;
        drop(write);
        loop {
            let frame = match first_frame.take() {
                Some(frame) => frame,
                None => body.frame().await,
            };
            let Some(frame) = frame else { break };
            match frame.map_err(|_| StreamFailure::Stopped)?.into_data() {
                // Clients that use h3 0.0.9 take an empty DATA frame for the end of the body.
                Ok(data) if data.is_empty() => {}
                Ok(data) => {
                    let _write = window.begin_write(data.len() as u64);
                    self.stream.send_data(data).await?;
                }
                Err(frame) => trailers = frame.into_trailers().ok().or(trailers),
            }
        }
        if let Some(trailers) = trailers {
            Box::pin(self.send_trailers(trailers)).await?;
        }
        Ok(self.stream.finish().await?)
    }

    /// Sends the trailers, or only `grpc-status` if they exceed the client's limit.
    async fn send_trailers(&mut self, trailers: HeaderMap) -> Result<(), StreamError> {
        let status = trailers.get(Status::GRPC_STATUS).cloned();
        match (self.stream.send_trailers(trailers).await, status) {
            (Err(StreamError::HeaderTooBig { .. }), Some(status)) => {
                self.stream.send_trailers(HeaderMap::from_iter([(Status::GRPC_STATUS, status)])).await
            }
            (result, _) => result,
        }
    }
}

const STATUS_FIELDS: [HeaderName; 3] = [
    HeaderName::from_static("grpc-status"),
    HeaderName::from_static("grpc-message"),
    HeaderName::from_static("grpc-status-details-bin"),
];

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
