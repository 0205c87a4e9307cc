//! A codec like `tonic_prost`'s that sizes its buffer before encoding.
//!
//! tonic's encoder copies its buffer each time it grows, which dominates CPU time with 1 MiB
//! batches. This codec also starts with small buffers, because tonic's 16 KiB per stream is wasted
//! on thousands of mostly idle group members.

use std::marker::PhantomData;

use bytes::Buf;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Initial size of each of a stream's two buffers. They grow to fit each message.
const INITIAL_BUFFER_BYTES: usize = 256;
/// Encoded messages are coalesced up to this size.
const COALESCE_BYTES: usize = 32 << 10;

pub(crate) fn buffers() -> BufferSettings {
    BufferSettings::new(INITIAL_BUFFER_BYTES, COALESCE_BYTES)
}

/// Encodes `T`, decodes `U`.
#[derive(Debug)]
pub struct SizedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SizedCodec<T, U> {
    fn default() -> Self {
        SizedCodec(PhantomData)
    }
}

impl<T, U> Codec for SizedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = SizedEncoder<T>;
    type Decoder = CountingDecoder<U>;

    fn encoder(&mut self) -> SizedEncoder<T> {
        SizedEncoder(PhantomData)
    }

    fn decoder(&mut self) -> CountingDecoder<U> {
        CountingDecoder(PhantomData)
    }
}

/// An encoder that reserves the message's size first.
#[derive(Debug)]
pub struct SizedEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for SizedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    fn encode(&mut self, item: T, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buf.reserve(item.encoded_len());
        item.encode_raw(buf);
        Ok(())
    }
}

/// A decoder that counts the items of a request first.
#[derive(Debug)]
pub struct CountingDecoder<U>(PhantomData<U>);

impl<U: Message + Default> Decoder for CountingDecoder<U> {
    type Item = U;
    type Error = Status;

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        crate::items::decode(buf.copy_to_bytes(buf.remaining())).map(Some)
    }
}
