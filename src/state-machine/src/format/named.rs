//! The named layout: MessagePack, with the names that serde gives to the ledger's own fields and variants.
//!
//! - **A new field** has `#[serde(default, skip_serializing_if = "is_default")]`. Older bytes then open, and the bytes stay
//!   the same until the field is set. Only a rule or a command of a higher cluster version may set it.
//! - **An unknown field or variant is refused** (`deny_unknown_fields`): a replica that dropped it would compute another state.
//! - **A name never changes.** A renamed field or variant keeps its name with `#[serde(rename)]`. The order is free.
//!
//! `State`, `Command` and `Response` derive this layout with `#[serde(remote = "Self")]`, as inherent functions. Their
//! implementations of serde's traits choose the layout.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use rmp_serde::decode::{self, ReadRefReader};
use rmp_serde::encode;
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};

use crate::{Command, Response, State, Volume};

/// Deepest nesting that is decoded. A command with a piece of a backup needs about half of it.
const MAX_DEPTH: usize = 32;
/// Enough for most values, in bytes.
const USUAL_BYTES: usize = 512;

/// A value in the named layout. A positional encoding has it as a string of bytes.
pub(super) struct Named<T>(pub(super) T);

/// The functions are not generic, so that they are compiled once, in this package.
pub(super) trait Message: Sized {
    fn encode(&self) -> Result<Vec<u8>, encode::Error>;
    fn decode(bytes: &[u8]) -> Result<Self, decode::Error>;
}

macro_rules! messages {
    ($($type:ty),*) => {$(
        impl Message for $type {
            fn encode(&self) -> Result<Vec<u8>, encode::Error> {
                let mut bytes = Vec::with_capacity(USUAL_BYTES);
                <$type>::serialize(self, &mut encode::Serializer::new(&mut bytes).with_struct_map())?;
                Ok(bytes)
            }

            fn decode(bytes: &[u8]) -> Result<Self, decode::Error> {
                decode_whole(bytes, |decoder| <$type>::deserialize(decoder))
            }
        }
    )*};
}

messages!(Command, Response, State, Volume, super::v7::Command);

pub(super) fn decode_whole<'a, T>(
    bytes: &'a [u8],
    read: impl FnOnce(&mut decode::Deserializer<ReadRefReader<'a, [u8]>>) -> Result<T, decode::Error>,
) -> Result<T, decode::Error> {
    let mut decoder = decode::Deserializer::from_read_ref(bytes);
    decoder.set_max_depth(MAX_DEPTH);
    let value = read(&mut decoder)?;
    // The decoder shows the end of its input only as this error.
    let has_ended = matches!(bool::deserialize(&mut decoder), Err(decode::Error::InvalidMarkerRead(_)));
    if has_ended { Ok(value) } else { Err(de::Error::custom("bytes follow the value")) }
}

impl<T: Deref<Target: Message>> Serialize for Named<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.encode().map_err(ser::Error::custom)?)
    }
}

impl<'de, T: Message> Deserialize<'de> for Named<Box<T>> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(Bytes(PhantomData)).map(|value| Self(Box::new(value)))
    }
}

struct Bytes<T>(PhantomData<T>);

impl<T: Message> Visitor<'_> for Bytes<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value in MessagePack")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<T, E> {
        T::decode(bytes).map_err(E::custom)
    }
}
