//! The codec for long-lived streams of thousands of nodes: prost encoding with small buffers, and a limit on the
//! number of fields in a message. [`LongLists`] is the codec for storage servers.

mod lists;

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::Buf;
use prost::encoding::{WireType, decode_key, decode_varint};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstCodec;

pub use lists::{Field, LimitedEntries, LongLists, Shape, Shaped};

/// Initial buffer sizes in bytes. Buffers grow with their messages and keep that size. tonic's default is 8
/// KiB in each direction, most of which would be unused. A node's report of about twenty volumes fits into
/// the first; orders to a node are short.
const DECODE_BUFFER_BYTES: usize = 2 * 1024;
const ENCODE_BUFFER_BYTES: usize = 128;
/// Amount of encoded data that is sent at once, in bytes.
const SEND_AT_BYTES: usize = 8 * 1024;
/// Fields of a message and of the messages in it. An empty element of a list has 2 bytes, and takes up to 80 in memory.
/// The largest report, of 4,096 volumes, has room for 32 fields in each.
const MAX_FIELDS: usize = 1 << 17;
/// The protocol's deepest messages are the counters of a volume in the I/O sample of a report.
const MESSAGE_LEVELS: usize = 4;

/// The codec of the node protocol, in which the leader has a stream for each node.
#[derive(Debug, Clone)]
pub struct SmallBuffers<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SmallBuffers<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for SmallBuffers<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = LimitedFields<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::new(ENCODE_BUFFER_BYTES, SEND_AT_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        LimitedFields(PhantomData)
    }
}

/// Decodes a message unless it has too many fields.
#[derive(Debug)]
pub struct LimitedFields<U>(PhantomData<U>);

impl<U: Message + Default> Decoder for LimitedFields<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // A field has at least 2 bytes, so usual messages need no count. tonic has a message in one chunk.
        if source.remaining() > 2 * MAX_FIELDS && count_fields(source.chunk(), MESSAGE_LEVELS) > MAX_FIELDS {
            return Err(Status::invalid_argument(format!("the message has more than {MAX_FIELDS} fields")));
        }
        U::decode(source).map(Some).map_err(|error| Status::internal(error.to_string()))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(DECODE_BUFFER_BYTES, SEND_AT_BYTES)
    }
}

/// An upper bound: without the schema, a string counts as a message as far as it looks like one.
fn count_fields(mut message: &[u8], levels: usize) -> usize {
    let mut count = 0;
    while levels > 0
        && count <= MAX_FIELDS
        && let Some((_, content)) = next_field(&mut message)
    {
        count += 1 + count_fields(content, levels - 1);
    }
    count
}

/// Skips a field, and returns its number, and its content if that may be a message.
fn next_field<'a>(message: &mut &'a [u8]) -> Option<(u32, &'a [u8])> {
    let (number, wire_type) = decode_key(message).ok()?;
    let skipped_bytes = match wire_type {
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(message).ok()?).ok()?;
            return message.split_off(..length).map(|content| (number, content));
        }
        WireType::Varint => decode_varint(message).map(|_| 0).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    message.split_off(..skipped_bytes).map(|_| (number, &[][..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::v1::{NodeReport, VolumeReport};

    fn fields(volume: VolumeReport, volumes: usize) -> usize {
        let report = NodeReport { echo: 7, volumes: vec![volume; volumes], ..NodeReport::default() };
        count_fields(&report.encode_to_vec(), MESSAGE_LEVELS)
    }

    #[test]
    fn the_largest_real_report_is_within_the_limit_and_lists_of_empty_elements_are_not() {
        let holders =
            ["process 4711 (qemu-kvm)", "mounted at /data in the mount namespace of process 1 (systemd)"];
        let volume = VolumeReport {
            volume_id: "pvc-3f2a9c1e-77b0-4c1d-9e55-0a1b2c3d4e5f".to_owned(),
            connected: true,
            held_by: holders.map(str::to_owned).to_vec(),
            ..VolumeReport::default()
        };
        assert!(fields(volume, 4_096) <= MAX_FIELDS);
        assert!(fields(VolumeReport::default(), MAX_FIELDS) > MAX_FIELDS);
        let held_by = vec![String::new(); MAX_FIELDS];
        assert!(fields(VolumeReport { held_by, ..VolumeReport::default() }, 1) > MAX_FIELDS);
    }
}
