//! The gRPC codec of all services. It encodes prost messages through a scratch vector.
//!
//! When encoding directly into tonic's buffer, prost writes byte by byte through
//! `BytesMut::put_slice`, which is not inlined and took a tenth of a client's CPU time. Filling a
//! thread-local vector and copying it once is cheaper, and the buffer grows in one step instead of
//! by doubling. Decoding is unchanged: keys and values are zero-copy slices of the received data.

use std::{cell::RefCell, marker::PhantomData};

use prost::{Message, bytes::BufMut};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, EncodeBuf, Encoder},
};
use tonic_prost::{ProstCodec, ProstDecoder};

/// Maximum capacity of the scratch vector that a thread keeps between messages.
const KEPT_BYTES: usize = 256 * 1024;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// A codec that encodes `Out` messages and decodes `In` messages.
pub struct Messages<Out, In>(PhantomData<(Out, In)>);

impl<Out, In> Default for Messages<Out, In> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Out, In> Codec for Messages<Out, In>
where
    Out: Message + Send + 'static,
    In: Message + Default + Send + 'static,
{
    type Encode = Out;
    type Decode = In;
    type Encoder = MessageEncoder<Out>;
    type Decoder = ProstDecoder<In>;

    fn encoder(&mut self) -> Self::Encoder {
        MessageEncoder(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<Out, In>::raw_decoder(BufferSettings::default())
    }
}

/// Encodes one kind of message.
pub struct MessageEncoder<Out>(PhantomData<Out>);

impl<Out: Message> Encoder for MessageEncoder<Out> {
    type Item = Out;
    type Error = Status;

    fn encode(&mut self, item: Out, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        SCRATCH.with_borrow_mut(|scratch| {
            scratch.clear();
            // The vector grows on demand, so the encoded length need not be computed first.
            item.encode_raw(scratch);
            buffer.reserve(scratch.len());
            buffer.put_slice(scratch);
            if scratch.capacity() > KEPT_BYTES {
                *scratch = Vec::new();
            }
        });
        Ok(())
    }
}
