//! The bodies of responses that can be large: deliveries, peeks and lists.
//!
//! tonic encodes a whole message into one buffer, and a stream keeps its largest buffer until it ends. A
//! transport that has been handed that buffer also keeps it until the client reads. These bodies hand out
//! small copies instead, so that the rest stays here, where it is counted and can be dropped.
//!
//! Invariant: an evicted body frees everything at once, and then fails, which resets the call.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use bbq_api::proto::{Delivery, ReceiveResponse, SubscribeResponse};
use bbq_api::status;
use bbq_broker::{LeaseGuard, UnsentCounters};
use bbq_transport::body::{self, FramePoll};
use bytes::{Buf as _, Bytes};
use futures_util::{Stream, StreamExt as _, stream};
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint};
use tonic::body::Body;
use tonic::{Response, Status};

use super::response::{keep_leases_at_end, with_body};

/// The size of the pieces that a transport gets.
const CHUNK_BYTES: usize = 32 << 10;
/// More than a delivery takes without its message.
const DELIVERY_HEAD_BYTES: usize = 256;
/// The number of `deliveries` in `SubscribeResponse` and in `ReceiveResponse`.
const DELIVERIES_FIELD: u32 = 1;
/// The number of `Delivery.message`.
const MESSAGE_FIELD: u32 = 6;

/// The stream type that tonic's trait asks for. tonic gets an empty one, and the body that it makes of that is
/// replaced with one that encodes the deliveries in chunks.
pub(super) type DeliveryStream = stream::Empty<Result<SubscribeResponse, Status>>;

/// The response that sends `responses`, and reports its progress to `unsent`.
pub(super) fn subscribe_response(
    responses: impl Stream<Item = Result<SubscribeResponse, Status>> + Send + Unpin + 'static,
    unsent: Arc<UnsentCounters>,
) -> Response<DeliveryStream> {
    with_body(stream::empty(), |_| evictable(encode_deliveries(responses), unsent))
}

/// The response that sends `deliveries`. They are requeued unless the transport takes all of it.
pub(super) fn receive_response(
    deliveries: Vec<Delivery>,
    lease_guard: LeaseGuard,
) -> Response<ReceiveResponse> {
    let unsent = lease_guard.counters().cloned().unwrap_or_default();
    let body = encode_deliveries(stream::iter([Ok(SubscribeResponse { deliveries, ..Default::default() })]));
    let body = keep_leases_at_end(body, lease_guard);
    with_body(ReceiveResponse::default(), |_| evictable(body, unsent))
}

/// Encodes `responses` as gRPC messages, followed by the status. It also serves for a `ReceiveResponse`,
/// which has the same encoding as a `SubscribeResponse` with only deliveries.
fn encode_deliveries(
    responses: impl Stream<Item = Result<SubscribeResponse, Status>> + Send + Unpin + 'static,
) -> Body {
    let deliveries = Vec::new().into_iter();
    let message = Bytes::new();
    Body::new(DeliveriesBody { responses: Some(responses), deliveries, message, remaining: 0, status: None })
}

struct DeliveriesBody<S> {
    /// `None` once the stream has ended.
    responses: Option<S>,
    /// The deliveries of the current response that have not been begun.
    deliveries: std::vec::IntoIter<Delivery>,
    /// The rest of the current delivery's message.
    message: Bytes,
    /// How many bytes of the current response are left.
    remaining: usize,
    /// The status to send after the last chunk.
    status: Option<Status>,
}

impl<S> DeliveriesBody<S> {
    fn begin(&mut self, mut response: SubscribeResponse, chunk: &mut Vec<u8>) {
        let length = response.encoded_len();
        self.deliveries = std::mem::take(&mut response.deliveries).into_iter();
        self.remaining = length - response.encoded_len();
        chunk.reserve(5 + length.min(CHUNK_BYTES + DELIVERY_HEAD_BYTES));
        chunk.push(0);
        chunk.extend_from_slice(&u32::try_from(length).expect("a response is far below 4 GiB").to_be_bytes());
        response.encode_raw(chunk);
    }

    /// Continues the current response until it ends or `chunk` is full.
    fn fill(&mut self, chunk: &mut Vec<u8>) {
        let start = chunk.len();
        chunk.reserve(self.remaining.min((CHUNK_BYTES + DELIVERY_HEAD_BYTES).saturating_sub(start)));
        while chunk.len() < CHUNK_BYTES {
            if !self.message.is_empty() {
                let length = self.message.len().min(CHUNK_BYTES - chunk.len());
                chunk.extend_from_slice(&self.message[..length]);
                self.message.advance(length);
                continue;
            }
            let Some(mut delivery) = self.deliveries.next() else { break };
            encode_key(DELIVERIES_FIELD, WireType::LengthDelimited, chunk);
            encode_varint(delivery.encoded_len() as u64, chunk);
            let message = delivery.message.take();
            delivery.encode_raw(chunk);
            if let Some(message) = message {
                self.message = message;
                encode_key(MESSAGE_FIELD, WireType::LengthDelimited, chunk);
                encode_varint(self.message.len() as u64, chunk);
            }
        }
        self.remaining -= chunk.len() - start;
        if self.remaining == 0 {
            // Both would keep their allocations while the stream is idle.
            (self.deliveries, self.message) = (Vec::new().into_iter(), Bytes::new());
        }
    }
}

impl<S: Stream<Item = Result<SubscribeResponse, Status>> + Unpin> HttpBody for DeliveriesBody<S> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll {
        let this = self.get_mut();
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_BYTES {
            if this.remaining > 0 {
                this.fill(&mut chunk);
                continue;
            }
            let Some(responses) = &mut this.responses else { break };
            match responses.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(response))) => this.begin(response, &mut chunk),
                Poll::Ready(end) => {
                    this.status = Some(end.and_then(Result::err).unwrap_or_else(|| Status::ok("")));
                    this.responses = None;
                }
                Poll::Pending if chunk.is_empty() => return Poll::Pending,
                Poll::Pending => break,
            }
        }
        if !chunk.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(chunk.into()))));
        }
        Poll::Ready(this.status.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.responses.is_none() && self.status.is_none()
    }
}

/// Hands out the frames of `inner` in chunks.
pub(super) fn in_chunks(inner: Body) -> Body {
    let mut rest = Bytes::new();
    body::wrap(inner, move |inner, context| {
        if rest.is_empty() {
            match body::poll(inner, context) {
                Poll::Ready(Some(Ok(frame)))
                    if frame.data_ref().is_some_and(|data| data.len() > CHUNK_BYTES) =>
                {
                    rest = frame.into_data().unwrap_or_default();
                }
                other => return other,
            }
        }
        let chunk = rest.split_to(rest.len().min(CHUNK_BYTES));
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(&chunk)))))
    })
}

/// Reports the progress of `inner` to `unsent`, and lets the broker drop it if there is none.
pub(super) fn evictable(inner: Body, unsent: Arc<UnsentCounters>) -> Body {
    let inner = Arc::new(Mutex::new(Some(inner)));
    let weak = Arc::downgrade(&inner);
    // A body that is locked is being polled, so it has not stalled.
    unsent.allow_eviction(move || {
        weak.upgrade().is_some_and(|inner| inner.try_lock().is_ok_and(|mut inner| inner.take().is_some()))
    });
    Body::new(EvictableBody { inner, unsent, has_ended: false })
}

struct EvictableBody {
    /// `None` once evicted.
    inner: Arc<Mutex<Option<Body>>>,
    unsent: Arc<UnsentCounters>,
    has_ended: bool,
}

impl HttpBody for EvictableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll {
        let Self { inner, unsent, has_ended } = self.get_mut();
        let mut inner = inner.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(inner) = inner.as_mut() else {
            return Poll::Ready((!std::mem::replace(has_ended, true)).then(|| Err(status::evicted())));
        };
        let polled = body::poll(inner, context);
        match polled {
            Poll::Ready(_) => unsent.record_progress(),
            Poll::Pending => unsent.record_idle(),
        }
        *has_ended = inner.is_end_stream();
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;

    use super::super::proto::ReceiptFailure;
    use super::*;

    #[tokio::test]
    async fn deliveries_of_any_size_arrive_intact_in_small_chunks() {
        let delivery = |size: usize| Delivery {
            receipt: "1.2.3.4".to_owned(),
            message: Some((0..=u8::MAX).cycle().take(size).collect()),
            last_attempt: true,
            ..Delivery::default()
        };
        let sizes = [0, 1, CHUNK_BYTES - 20, CHUNK_BYTES, 5 * CHUNK_BYTES + 1, 0];
        let responses = [
            SubscribeResponse { deliveries: sizes.map(delivery).into(), number: 7, ..Default::default() },
            SubscribeResponse::default(),
            SubscribeResponse { lost: vec![ReceiptFailure::default()], ..Default::default() },
        ];
        let items = responses.clone().map(Ok).into_iter().chain([Err(Status::aborted("the end"))]);
        let mut body = encode_deliveries(futures_util::stream::iter(items));
        let mut bytes = Vec::new();
        let trailers = loop {
            match body.frame().await.unwrap().unwrap().into_data() {
                Ok(chunk) => {
                    assert!(chunk.len() <= CHUNK_BYTES + DELIVERY_HEAD_BYTES);
                    bytes.extend_from_slice(&chunk);
                }
                Err(frame) => break frame.into_trailers().unwrap(),
            }
        };
        assert_eq!(Status::from_header_map(&trailers).unwrap().message(), "the end");
        let mut bytes = Bytes::from(bytes);
        for response in responses {
            assert_eq!(bytes.get_u8(), 0);
            let length = usize::try_from(bytes.get_u32()).unwrap();
            let message = bytes.split_to(length);
            assert_eq!(ReceiveResponse::decode(message.clone()).unwrap().deliveries, response.deliveries);
            assert_eq!(SubscribeResponse::decode(message).unwrap(), response);
        }
        assert!(bytes.is_empty() && body.is_end_stream());
    }
}
