//! The codec of the server stubs, which counts a request's fields before prost allocates them.
//!
//! An empty item in `messages` or `receipts` takes two bytes on the wire and ten times as much in memory, so
//! the limit on a request's size does not bound its decoded size.

use std::any::type_name;

use bbq_http3::codec::SizedCodec;
use bytes::Buf as _;
use prost::Message;
use tokio::runtime::{Handle, RuntimeFlavor};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};

use crate::proto::{
    AckRequest, ExtendRequest, NackRequest, PublishRequest, SubscribeRequest, TransactRequest,
};
use crate::status;

/// The maximum number of fields in a batch request: the highest allowed `limits.batch_items` (100,000),
/// plus 1,000 for the request's other fields.
const FIELDS_MAX: usize = 101_000;
/// The maximum number of fields in any other request, including nested fields.
pub const SMALL_REQUEST_FIELDS_MAX: usize = 10_000;

/// The request size, in bytes, at which decoding switches to `block_in_place`. Decoding such a request takes
/// long enough to delay other tasks on the same worker thread.
const BLOCKING_DECODE_BYTES: usize = 1 << 20;

/// A prost codec that rejects requests with too many fields. `build.rs` installs it in the server stubs.
pub struct BoundedCodec<T, U>(SizedCodec<T, U>);

/// See [`BoundedCodec`].
pub struct BoundedDecoder<D>(D);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(SizedCodec::default())
    }
}

impl<T, U> Codec for BoundedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <SizedCodec<T, U> as Codec>::Encoder;
    type Decoder = BoundedDecoder<<SizedCodec<T, U> as Codec>::Decoder>;

    fn encoder(&mut self) -> Self::Encoder {
        self.0.encoder()
    }

    fn decoder(&mut self) -> Self::Decoder {
        BoundedDecoder(self.0.decoder())
    }
}

impl<D: Decoder<Error = Status>> Decoder for BoundedDecoder<D> {
    type Item = D::Item;
    type Error = Status;

    fn decode(&mut self, request: &mut DecodeBuf<'_>) -> Result<Option<D::Item>, Status> {
        if request.remaining() >= BLOCKING_DECODE_BYTES && is_multi_threaded() {
            return tokio::task::block_in_place(|| self.check_field_count_and_decode(request));
        }
        self.check_field_count_and_decode(request)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

impl<D: Decoder<Error = Status>> BoundedDecoder<D> {
    fn check_field_count_and_decode(
        &mut self,
        request: &mut DecodeBuf<'_>,
    ) -> Result<Option<D::Item>, Status> {
        let FieldLimit { max, nested } = FieldLimit::of::<D::Item>();
        if count_fields(request.chunk(), nested, max) > max {
            return Err(status::too_many_fields(max));
        }
        self.0.decode(request)
    }
}

/// The maximum number of fields in a request.
struct FieldLimit {
    max: usize,
    /// Whether fields one level down count too. False for a publish, whose messages stay encoded.
    nested: bool,
}

impl FieldLimit {
    fn of<T>() -> Self {
        let flat_batch_requests = [
            type_name::<PublishRequest>(),
            type_name::<SubscribeRequest>(),
            type_name::<AckRequest>(),
            type_name::<NackRequest>(),
            type_name::<ExtendRequest>(),
        ];
        if flat_batch_requests.contains(&type_name::<T>()) {
            return Self { max: FIELDS_MAX, nested: false };
        }
        let has_batches = type_name::<T>() == type_name::<TransactRequest>();
        Self { max: if has_batches { FIELDS_MAX } else { SMALL_REQUEST_FIELDS_MAX }, nested: true }
    }
}

/// Whether the current runtime is multi-threaded. `block_in_place` panics on a current-thread runtime.
fn is_multi_threaded() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Counts the fields of a protobuf message, and those one level down if `nested` is set.
///
/// Stops once the count exceeds `max`, or at malformed input, which prost rejects later.
pub fn count_fields(mut message: &[u8], nested: bool, max: usize) -> usize {
    let mut count = 0;
    while count <= max
        && let Some(tag) = read_varint(&mut message)
    {
        count += 1;
        let payload_length = match tag & 7 {
            0 => read_varint(&mut message).map(|_| 0),
            1 => Some(8),
            2 => read_varint(&mut message),
            // Group markers have no payload. The fields between them are counted individually.
            3 | 4 => Some(0),
            5 => Some(4),
            _ => None,
        };
        let payload = payload_length.and_then(|length| usize::try_from(length).ok());
        let Some((payload, rest)) = payload.and_then(|length| message.split_at_checked(length)) else {
            break;
        };
        if nested && tag & 7 == 2 {
            count += count_fields(payload, false, max);
        }
        message = rest;
    }
    count
}

fn read_varint(input: &mut &[u8]) -> Option<u64> {
    // Fast path: most varints are one byte, and a request can have a million of them.
    if let [byte @ ..0x80, rest @ ..] = *input {
        *input = rest;
        return Some(u64::from(*byte));
    }
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = input.split_first()?;
        *input = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use prost_types::FieldMask;

    use super::*;
    use crate::proto::{GetQueueRequest, UpdateQueueRequest};

    fn count_fields(message: &[u8], nested: bool) -> usize {
        super::count_fields(message, nested, FIELDS_MAX)
    }

    #[test]
    fn fields_are_counted_at_both_levels() {
        let receipts = |count| vec![String::new(); count];
        let ack = |count| AckRequest { queue: "q".to_owned(), receipts: receipts(count) };
        assert_eq!(count_fields(&ack(5).encode_to_vec(), false), 6);
        let publish = PublishRequest { messages: vec![bytes::Bytes::new(); 7], ..PublishRequest::default() };
        let acks = vec![ack(5), ack(0)];
        let transact = TransactRequest { acks, publishes: vec![publish], ..TransactRequest::default() };
        assert_eq!(count_fields(&transact.encode_to_vec(), false), 3);
        assert_eq!(count_fields(&transact.encode_to_vec(), true), 3 + 6 + 1 + 7);
    }

    #[test]
    fn only_requests_with_batches_may_have_many_fields() {
        let is_within_limit = |request: &[u8]| {
            let FieldLimit { max, nested } = FieldLimit::of::<UpdateQueueRequest>();
            super::count_fields(request, nested, max) <= max
        };
        let update = |paths: usize| UpdateQueueRequest {
            update_mask: Some(FieldMask { paths: vec![String::new(); paths] }),
            ..UpdateQueueRequest::default()
        };
        assert!(is_within_limit(&update(14).encode_to_vec()));
        assert!(
            !is_within_limit(&update(SMALL_REQUEST_FIELDS_MAX).encode_to_vec()),
            "nested fields count towards the limit"
        );
        assert_eq!(FieldLimit::of::<GetQueueRequest>().max, SMALL_REQUEST_FIELDS_MAX);
        assert_eq!(FieldLimit::of::<AckRequest>().max, FIELDS_MAX);
    }

    #[test]
    fn counting_stops_at_malformed_input() {
        assert_eq!(count_fields(&[8, 1, 8, 1, 0xff], false), 2);
        assert_eq!(count_fields(&[0x12, 200, 1, 2], false), 1);
        assert_eq!(count_fields(&[0xff; 40], true), 0);
        assert_eq!(count_fields(&[0x12, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1], false), 1);
    }
}
