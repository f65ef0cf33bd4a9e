//! Limits the entries of a message's lists and maps before it is decoded. An empty entry has 2 bytes on the wire, so a
//! limit on the size does not bound the memory.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::Buf;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstCodec;

use super::next_field;

/// Of all lists and maps in a message. The largest answer has about 400,000 snapshots, with three entries for each.
const MAX_ENTRIES: usize = 1_500_000;

/// The fields of a message that are lists or may contain some, by their numbers.
pub type Shape = &'static [(u32, Field)];

#[derive(Debug, Clone, Copy)]
pub enum Field {
    Message(Shape),
    /// Also a map.
    List(Shape),
    /// A list that may be packed. Each byte counts as an entry.
    Numbers,
}

/// `build.rs` implements it from the protocol.
pub trait Shaped {
    const SHAPE: Shape;
}

include!(concat!(env!("OUT_DIR"), "/shapes.rs"));

/// The codec of the storage server's protocol.
#[derive(Debug, Clone)]
pub struct LongLists<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for LongLists<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for LongLists<T, U>
where
    T: Message + Send + 'static,
    U: Message + Shaped + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = LimitedEntries<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(BufferSettings::default())
    }

    fn decoder(&mut self) -> Self::Decoder {
        LimitedEntries(PhantomData)
    }
}

/// Decodes a message unless its lists are too long.
#[derive(Debug)]
pub struct LimitedEntries<U>(PhantomData<U>);

impl<U: Message + Shaped + Default> Decoder for LimitedEntries<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // An entry has at least a byte, so usual messages need no count. tonic has a message in one chunk.
        if source.remaining() > MAX_ENTRIES && count_entries(source.chunk(), U::SHAPE) > MAX_ENTRIES {
            // The code of any undecodable answer: the caller must not take it for the server's refusal.
            return Err(Status::internal(format!("the message has more than {MAX_ENTRIES} entries")));
        }
        U::decode(source).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}

fn count_entries(mut message: &[u8], shape: Shape) -> usize {
    let mut count = 0;
    while !shape.is_empty()
        && count <= MAX_ENTRIES
        && let Some((number, content)) = next_field(&mut message)
    {
        count += match shape.iter().find(|field| field.0 == number).map(|field| field.1) {
            Some(Field::Message(inner)) => count_entries(content, inner),
            Some(Field::List(inner)) => 1 + count_entries(content, inner),
            Some(Field::Numbers) => content.len().max(1),
            None => 0,
        };
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::v1::{Finding, Inventory, ListBlocksReply, ListSnapshotsReply, Snapshot};

    /// Concatenated messages are one message with all their entries.
    fn entries<M: Message + Shaped>(message: &M, times: usize) -> usize {
        count_entries(&message.encode_to_vec().repeat(times), M::SHAPE)
    }

    #[test]
    fn the_largest_real_answer_is_within_the_limit_and_longer_lists_are_not() {
        let sizes = [("pvc-1".to_owned(), 1_u64)];
        let snapshot =
            Snapshot { size_bytes: sizes.clone().into(), data_bytes: sizes.into(), ..Snapshot::default() };
        let real = entries(&ListSnapshotsReply { snapshots: vec![snapshot] }, 400_000);
        assert_eq!(real, 1_200_000);
        assert!(real <= MAX_ENTRIES);
        let findings = Inventory { findings: vec![Finding::default()], ..Inventory::default() };
        assert!(entries(&findings, 8 << 20) > MAX_ENTRIES);
        assert!(entries(&ListBlocksReply { bounds: vec![0; 1_000], next_bytes: None }, 2_000) > MAX_ENTRIES);
    }
}
