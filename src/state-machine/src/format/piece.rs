//! The pieces of a backup: each is a state with one node, volume or snapshot, in the oldest layout that holds it.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::frozen::Frozen;
use super::state::{COPY_PIECE_VERSION, Released, does_not_fit, has_v6_part, unsupported};
use super::{v2, v6};
use crate::history::Fact;
use crate::state::State;
use crate::version::NAMED_VERSION;
use crate::volume::Volume;

impl State {
    /// Gives a piece of the backup of a ledger with `ledger_version` the oldest version that loses nothing of it.
    pub(crate) fn into_oldest_layout(mut self, ledger_version: u32) -> Self {
        let has_copies =
            !self.snapshots().is_empty() || self.volumes.values().any(|volume| volume.source.is_some());
        self.cluster_version = if has_copies { COPY_PIECE_VERSION } else { 1 };
        match Released::freeze(&self).map(Released::thaw) {
            Some(released) if ledger_version < NAMED_VERSION || released.restores_like(&self) => released,
            // Later versions have the same layout, with more fields.
            Some(_) | None => Self { cluster_version: ledger_version.min(NAMED_VERSION), ..self },
        }
    }

    /// Whether two pieces differ only in what a restore overwrites.
    fn restores_like(&self, other: &Self) -> bool {
        let restored = |piece: &Self| {
            let mut restored = Self { restore: Default::default(), ..piece.clone() };
            for (id, volume) in &piece.volumes {
                let mut volume = Volume { is_pristine: false, ..volume.clone() };
                volume.departures.note(&Fact::Imported { from: String::new() });
                restored.volumes.insert(id.clone(), volume);
            }
            restored
        };
        restored(self) == restored(other)
    }
}

/// A line of a backup of format 1 or 2, as JSON.
#[derive(Debug)]
pub struct ReleasedPiece(pub State);

#[derive(Serialize, Deserialize)]
struct ReleasedFields<V6> {
    cluster_version: u32,
    #[serde(flatten)]
    v2: v2::State,
    #[serde(flatten)]
    v6: V6,
}

impl Serialize for ReleasedPiece {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Released { cluster_version, v2, v6 } =
            Released::for_writing(&self.0).ok_or_else(|| does_not_fit::<S::Error>("a piece"))?;
        ReleasedFields { cluster_version, v2, v6 }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ReleasedPiece {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let ReleasedFields::<v6::State> { cluster_version, v2, v6 } = Deserialize::deserialize(deserializer)?;
        let has_v6 = has_v6_part(cluster_version).ok_or_else(|| unsupported::<D::Error>(cluster_version))?;
        Ok(Self(Released { cluster_version, v2, v6: has_v6.then_some(v6) }.thaw()))
    }
}

/// A line of a backup of format 3, as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub struct NamedPiece(#[serde(with = "self")] pub State);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct NamedFields {
    #[serde(with = "State")]
    ledger: State,
    volumes: Vec<Volume>,
}

/// Writes a piece in the named layout.
pub(crate) fn serialize<S: Serializer>(piece: &State, serializer: S) -> Result<S::Ok, S::Error> {
    NamedFields { ledger: piece.clone(), volumes: piece.volumes.values().cloned().collect() }
        .serialize(serializer)
}

/// Reads a piece in the named layout.
pub(crate) fn deserialize<'de, D: Deserializer<'de>, T: From<State>>(deserializer: D) -> Result<T, D::Error> {
    let NamedFields { mut ledger, volumes } = NamedFields::deserialize(deserializer)?;
    if ledger.cluster_version > crate::CLUSTER_VERSION {
        return Err(unsupported(ledger.cluster_version));
    }
    volumes.into_iter().for_each(|volume| ledger.volumes.insert(volume.id.clone(), volume));
    ledger.volumes.reindex();
    Ok(ledger.into())
}
