//! The state in a snapshot: its cluster version, and then the layout of that version.
//!
//! | Version | What follows |
//! |---|---|
//! | 1, 2 | [`v2::State`] |
//! | 6 | [`v2::State`], [`v6::State`] |
//! | from 7 on | the state without its volumes, and a list of the volumes; each is [`Named`] |
//!
//! Volumes are converted one at a time, so a large ledger is never in memory twice.

use std::fmt;

use serde::de::{self, SeqAccess, Visitor};
use serde::ser::{self, SerializeSeq};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::frozen::Frozen;
use super::named::Named;
use super::{v2, v6};
use crate::state::State;
use crate::version::{NAMED_VERSION, VERSION_6, check_version};
use crate::volume::Volume;
use crate::volumes::Volumes;

/// What 0.2.0 writes as the version of a piece of a backup with a snapshot or a clone. It has the layout of version 6.
pub(super) const COPY_PIECE_VERSION: u32 = 5;

/// The most parts of an encoded state.
const PARTS: usize = 3;

/// A state, or a piece of a backup, in a released layout.
pub(super) struct Released {
    pub(super) cluster_version: u32,
    pub(super) v2: v2::State,
    pub(super) v6: Option<v6::State>,
}

/// Whether a piece of this version has [`v6::State`]; `None` if no release writes such a piece.
pub(super) fn has_v6_part(version: u32) -> Option<bool> {
    match version {
        1 | 2 => Some(false),
        COPY_PIECE_VERSION | VERSION_6 => Some(true),
        _ => None,
    }
}

impl Frozen for Released {
    type Live = State;

    fn freeze(state: &State) -> Option<Self> {
        let mut released = Self::for_writing(state)?;
        released.v2.convert_volumes()?;
        Some(released)
    }

    fn thaw(self) -> State {
        let mut state = self.v2.thaw(self.cluster_version);
        if let Some(v6) = self.v6 {
            v6.thaw_into(&mut state);
        }
        state.derive_fields();
        state.volumes.reindex();
        state
    }
}

impl Released {
    /// Unlike `freeze`, copies no volume.
    pub(super) fn for_writing(state: &State) -> Option<Self> {
        let cluster_version = state.cluster_version;
        let v6 = if has_v6_part(cluster_version)? { Some(v6::State::freeze(state)?) } else { None };
        Some(Self { cluster_version, v2: v2::State::freeze(state)?, v6 })
    }

    fn read<'de, A: SeqAccess<'de>>(cluster_version: u32, parts: &mut A) -> Result<Self, A::Error> {
        let has_v6 = has_v6_part(cluster_version).ok_or_else(|| unsupported(cluster_version))?;
        Ok(Self { cluster_version, v2: next(parts)?, v6: has_v6.then(|| next(parts)).transpose()? })
    }
}

impl Serialize for Released {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.v6 {
            None => (self.cluster_version, &self.v2).serialize(serializer),
            Some(v6) => (self.cluster_version, &self.v2, v6).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Released {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(PARTS, ReleasedParts)
    }
}

struct ReleasedParts;

impl<'de> Visitor<'de> for ReleasedParts {
    type Value = Released;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a piece of a backup")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<Released, A::Error> {
        Released::read(next(&mut parts)?, &mut parts)
    }
}

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.cluster_version >= NAMED_VERSION {
            return (self.cluster_version, Named(self), NamedVolumes(self.volumes.clone()))
                .serialize(serializer);
        }
        let released = Released::for_writing(self).ok_or_else(|| does_not_fit::<S::Error>("the state"))?;
        released.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(PARTS, StateParts)
    }
}

struct StateParts;

impl<'de> Visitor<'de> for StateParts {
    type Value = State;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a ledger's state")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut parts: A) -> Result<State, A::Error> {
        let cluster_version = next(&mut parts)?;
        check_version(cluster_version).map_err(de::Error::custom)?;
        if cluster_version < NAMED_VERSION {
            return Released::read(cluster_version, &mut parts).map(Released::thaw);
        }
        let Named::<Box<State>>(state) = next(&mut parts)?;
        let NamedVolumes(volumes) = next(&mut parts)?;
        Ok(State { cluster_version, volumes, ..*state })
    }
}

struct NamedVolumes(Volumes);

impl Serialize for NamedVolumes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut list = serializer.serialize_seq(Some(self.0.len()))?;
        self.0.values().try_for_each(|volume| list.serialize_element(&Named(volume)))?;
        list.end()
    }
}

impl<'de> Deserialize<'de> for NamedVolumes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(VolumeList)
    }
}

struct VolumeList;

impl<'de> Visitor<'de> for VolumeList {
    type Value = NamedVolumes;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of volumes")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<NamedVolumes, A::Error> {
        Volumes::read(|| Ok(list.next_element::<Named<Box<Volume>>>()?.map(|named| *named.0)))
            .map(NamedVolumes)
    }
}

fn next<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(parts: &mut A) -> Result<T, A::Error> {
    parts.next_element()?.ok_or_else(|| de::Error::custom("the state is incomplete"))
}

pub(super) fn unsupported<E: de::Error>(version: u32) -> E {
    E::custom(crate::UnsupportedVersion(version))
}

/// A bug: a rule has set something of a later cluster version.
pub(super) fn does_not_fit<E: ser::Error>(what: impl fmt::Display) -> E {
    E::custom(format!("{what} does not fit the layout of its cluster version"))
}
