//! The encoding of the state in snapshots and backups.
//!
//! A snapshot has the fields in order, without names. The cluster version in the state says which fields there are: a
//! replica that knows only version 2 reads and writes the same bytes until all replicas know version 3.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::command::{COPY_VERSION, CUT_VERSION, POOL_VERSION};
use crate::conflict::Machines;
use crate::cut::Cuts;
use crate::ids::{NodeId, VolumeId};
use crate::migration::{EndedMigration, MigrationId};
use crate::pool::Pool;
use crate::snapshot::Copies;
use crate::state::{Failure, Node, State};
use crate::volume::{Generation, LedgerTime};
use crate::volumes::Volumes;

/// The fields in their order on disk; `machines` from cluster version 3 on, `cuts` from 4 on, `copies` from 5 on, `pool` from 7 on.
const FIELDS: [&str; 15] = [
    "cluster_version",
    "clock",
    "last_generation",
    "last_migration",
    "volumes",
    "nodes",
    "ended_migrations",
    "failures",
    "deadlines",
    "last_record",
    "migrations_ended",
    "machines",
    "cuts",
    "copies",
    "pool",
];

impl Serialize for State {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let has_cuts = self.cluster_version >= CUT_VERSION;
        let has_copies = self.cluster_version >= COPY_VERSION;
        let has_pool = self.cluster_version >= POOL_VERSION;
        let fields = FIELDS.len()
            - [self.has_version_3_rules(), has_cuts, has_copies, has_pool]
                .iter()
                .filter(|has| !**has)
                .count();
        let mut state = serializer.serialize_struct("State", fields)?;
        state.serialize_field(FIELDS[0], &self.cluster_version)?;
        state.serialize_field(FIELDS[1], &self.clock)?;
        state.serialize_field(FIELDS[2], &self.last_generation)?;
        state.serialize_field(FIELDS[3], &self.last_migration)?;
        state.serialize_field(FIELDS[4], &self.volumes)?;
        state.serialize_field(FIELDS[5], &self.nodes)?;
        state.serialize_field(FIELDS[6], &self.ended_migrations)?;
        state.serialize_field(FIELDS[7], &self.failures)?;
        state.serialize_field(FIELDS[8], &self.deadlines)?;
        state.serialize_field(FIELDS[9], &self.last_record)?;
        state.serialize_field(FIELDS[10], &self.migrations_ended)?;
        if self.has_version_3_rules() {
            state.serialize_field(FIELDS[11], &self.machines)?;
        }
        if has_cuts {
            state.serialize_field(FIELDS[12], &self.cuts)?;
        }
        if has_copies {
            state.serialize_field(FIELDS[13], &self.copies)?;
        }
        if has_pool {
            state.serialize_field(FIELDS[14], &self.pool)?;
        }
        state.end()
    }
}

impl<'de> Deserialize<'de> for State {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_struct("State", &FIELDS, Fields)
    }
}

struct Fields;

impl<'de> Visitor<'de> for Fields {
    type Value = State;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a ledger's state")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<State, A::Error> {
        let mut state = State {
            cluster_version: next(&mut fields, 0)?,
            clock: next(&mut fields, 1)?,
            last_generation: next(&mut fields, 2)?,
            last_migration: next(&mut fields, 3)?,
            volumes: next(&mut fields, 4)?,
            nodes: next(&mut fields, 5)?,
            ended_migrations: next(&mut fields, 6)?,
            failures: next(&mut fields, 7)?,
            deadlines: next(&mut fields, 8)?,
            last_record: next(&mut fields, 9)?,
            migrations_ended: next(&mut fields, 10)?,
            ..State::default()
        };
        if state.has_version_3_rules() {
            state.machines = next(&mut fields, 11)?;
        }
        if state.cluster_version >= CUT_VERSION {
            state.cuts = next(&mut fields, 12)?;
        }
        if state.cluster_version >= COPY_VERSION {
            state.copies = next(&mut fields, 13)?;
        }
        if state.cluster_version >= POOL_VERSION {
            state.pool = next(&mut fields, 14)?;
        }
        Ok(state)
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<State, A::Error> {
        NamedFields::deserialize(MapAccessDeserializer::new(fields))
    }
}

/// The fields with names, as in backups.
#[derive(Deserialize)]
#[serde(remote = "State")]
struct NamedFields {
    cluster_version: u32,
    clock: LedgerTime,
    last_generation: Generation,
    last_migration: MigrationId,
    volumes: Volumes,
    nodes: BTreeMap<NodeId, Node>,
    ended_migrations: VecDeque<EndedMigration>,
    failures: VecDeque<Failure>,
    deadlines: BTreeSet<(LedgerTime, VolumeId)>,
    last_record: u64,
    migrations_ended: [u64; 3],
    #[serde(default)]
    machines: Machines,
    #[serde(default)]
    cuts: Cuts,
    #[serde(default)]
    copies: Copies,
    #[serde(default)]
    pool: Pool,
}

fn next<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(fields: &mut A, index: usize) -> Result<T, A::Error> {
    fields.next_element()?.ok_or_else(|| A::Error::missing_field(FIELDS[index]))
}
