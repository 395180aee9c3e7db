//! The codec of the server stubs, which checks a request's [`bounds`] before prost decodes it.

use bbq_http3::codec::SizedCodec;
use bytes::Buf as _;
use prost::{Message, Name};
use tokio::runtime::{Handle, RuntimeFlavor};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};

use crate::bounds;

/// The request size, in bytes, at which decoding switches to `block_in_place`. Decoding such a request takes
/// long enough to delay other tasks on the same worker thread.
const BLOCKING_DECODE_BYTES: usize = 1 << 20;

/// A prost codec that rejects requests that would take too much memory, and changes with unknown fields.
/// The root's `build.rs` installs it.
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
    U: Name + Default + Send + 'static,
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

impl<D: Decoder<Item: Name, Error = Status>> Decoder for BoundedDecoder<D> {
    type Item = D::Item;
    type Error = Status;

    fn decode(&mut self, request: &mut DecodeBuf<'_>) -> Result<Option<D::Item>, Status> {
        if request.remaining() >= BLOCKING_DECODE_BYTES && is_multi_threaded() {
            return tokio::task::block_in_place(|| self.check_and_decode(request));
        }
        self.check_and_decode(request)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

impl<D: Decoder<Item: Name, Error = Status>> BoundedDecoder<D> {
    fn check_and_decode(&mut self, request: &mut DecodeBuf<'_>) -> Result<Option<D::Item>, Status> {
        bounds::check::<D::Item>(request.chunk())?;
        // tonic would answer INTERNAL, which blames the server.
        self.0.decode(request).map_err(|status| bounds::malformed(status.message()))
    }
}

/// Whether the current runtime is multi-threaded. `block_in_place` panics on a current-thread runtime.
fn is_multi_threaded() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}
