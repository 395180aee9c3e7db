//! A protobuf codec for tonic that sizes its buffers to the message.
//!
//! tonic's default codec allocates 8 KiB for each direction of a call, and copies a larger message several
//! times while its buffer grows.

use std::marker::PhantomData;

use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

/// The initial size of the encode buffer: enough for a small message, such as an ack or its response.
const INITIAL_CAPACITY: usize = 64;
/// How many bytes of encoded messages a stream collects before it yields them. tonic's default is the same.
const YIELD_THRESHOLD: usize = 32 << 10;

/// Encodes `T` and decodes `U`.
pub struct SizedCodec<T, U>(PhantomData<(T, U)>);

/// An encoder that reserves the message's encoded length before it writes.
pub struct SizedEncoder<T>(PhantomData<T>);

impl<T, U> Default for SizedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SizedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = SizedEncoder<T>;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        SizedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(0, YIELD_THRESHOLD))
    }
}

impl<T: Message> Encoder for SizedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_CAPACITY, YIELD_THRESHOLD)
    }
}
