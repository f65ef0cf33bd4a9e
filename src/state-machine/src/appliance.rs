//! The appliances that have the ledger's volumes and snapshots. Each is one pool with one login.

use std::collections::{BTreeMap, BTreeSet};

use rpds::RedBlackTreeMapSync as Map;
use serde::{Deserialize, Serialize};
use types::{ApplianceName, Finding, NodeId, Nqn, Pair, PoolId, Source, VolumeId, is_default};

use crate::pool::Topic;
use crate::state::State;

/// The most appliances of one installation. Their longest names fit into one log entry.
pub const MAX_APPLIANCES: usize = 64;

/// What the ledger knows about an appliance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Appliance {
    /// Whether it has one export for each attachment.
    pub has_cuts: bool,
    /// `None` until a leader has claimed its pool.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pool: Option<PoolId>,
    /// Those about the whole appliance come first.
    pub findings: Map<Topic, Finding>,
    /// `None` unless its pool is mirrored on two servers. No backup has it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pair: Option<Pair>,
}

/// By name. The default one always exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Appliances(Map<ApplianceName, Appliance>);

impl Default for Appliances {
    fn default() -> Self {
        Self(Map::new_sync().insert(ApplianceName::default(), Appliance::default()))
    }
}

impl Appliances {
    pub(crate) fn get(&self, name: &ApplianceName) -> Option<&Appliance> {
        self.0.get(name)
    }

    /// Changes an appliance, and adds it first if it is unknown.
    pub(crate) fn update(&mut self, name: &ApplianceName, change: impl FnOnce(&mut Appliance)) {
        let mut appliance = self.get(name).cloned().unwrap_or_default();
        change(&mut appliance);
        self.0.insert_mut(name.clone(), appliance);
    }

    pub(crate) fn add(&mut self, name: &ApplianceName) {
        if self.get(name).is_none() {
            self.update(name, |_| ());
        }
    }

    pub(crate) fn forget(&mut self, name: &ApplianceName) {
        self.0.remove_mut(name);
        self.add(&ApplianceName::default());
    }
}

/// The appliances in each replica's settings, by the replica's name. A replica without an entry has only the default one.
pub(crate) type Lists = BTreeMap<String, BTreeSet<ApplianceName>>;

impl State {
    /// In the order of their names.
    pub fn appliances(&self) -> impl Iterator<Item = (&ApplianceName, &Appliance)> {
        self.appliances.0.iter()
    }

    pub fn has_appliance(&self, name: &ApplianceName) -> bool {
        self.appliances.get(name).is_some()
    }

    /// Nothing is known about one that the ledger does not have.
    pub fn appliance(&self, name: &ApplianceName) -> Appliance {
        self.appliances.get(name).cloned().unwrap_or_default()
    }

    /// The appliance that has this volume or snapshot.
    pub fn appliance_of(&self, source: &Source) -> Option<&ApplianceName> {
        match source {
            Source::Volume(id) => Some(&self.volume(id)?.appliance),
            Source::Snapshot(id) => Some(&self.snapshots().get(&id.whole())?.appliance),
        }
    }

    /// Whether an appliance has a volume or a snapshot. Reads all snapshots if it has no volume.
    pub fn is_in_use(&self, name: &ApplianceName) -> bool {
        self.volumes.totals(name).count > 0 || self.snapshots().values().any(|one| one.appliance == *name)
    }

    /// Whether a replica has said that the appliance is in its settings.
    pub fn is_listed_by(&self, replica: &str, name: &ApplianceName) -> bool {
        self.lists.get(replica).map_or(name.is_default(), |names| names.contains(name))
    }

    /// What a replica has said about its settings.
    pub fn list_of(&self, replica: &str) -> BTreeSet<ApplianceName> {
        self.lists.get(replica).cloned().unwrap_or_else(|| [ApplianceName::default()].into())
    }

    /// Whether each attachment of the volume has its own export. Then only a confirmed cut frees an attachment. An unknown
    /// volume counts as one of the default appliance.
    pub fn is_freed_by_cuts(&self, id: &VolumeId) -> bool {
        let name = self.volume(id).map(|volume| volume.appliance.clone()).unwrap_or_default();
        self.appliances.get(&name).is_some_and(|appliance| appliance.has_cuts)
    }

    /// The host NQN under which a node connects to the exports of single attachments on this appliance.
    pub fn host_on(&self, node: &NodeId, appliance: &ApplianceName) -> Option<Nqn> {
        Some(self.nodes.get(node)?.host_nqn.as_host_on(appliance))
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::*;
    use crate::*;

    fn adopt_on(ledger: &mut Ledger, appliance: &ApplianceName) -> Response {
        let new = Volume::new(volume(V), volume(V).to_name(), size(1), parameters());
        let volume = Box::new(Volume { appliance: appliance.clone(), ..new });
        ledger.apply(Command::AdoptVolume { volume, from: "a test".to_owned() })
    }

    #[test]
    fn a_volume_follows_the_rules_of_its_own_appliance() {
        let (mut ledger, second) = (Ledger::of_new_version(), ApplianceName::parse("second").unwrap());
        ledger.register("a", "boot-1", 0);
        assert!(adopt_on(&mut ledger, &second).refusal().to_string().contains("unknown pool"));

        ledger.state.appliances.update(&second, |appliance| appliance.has_cuts = true);
        adopt_on(&mut ledger, &second).into_result().unwrap();
        ledger.grant("a", EXT4_RWO);
        let moment = ledger.moment("boot-1");
        ledger.report_off("a", moment);
        assert!(!ledger.state.appliance(&ApplianceName::default()).has_cuts);
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] });
        assert_eq!(ledger.steps()[0].kind, StepKind::Cut { node: node("a") });

        let snapshot = bincode::serialize(&ledger.state).unwrap();
        assert_eq!(bincode::deserialize::<State>(&snapshot).unwrap(), ledger.state);
    }

    #[test]
    fn only_the_default_appliance_exists_below_cluster_version_7() {
        let mut ledger = Ledger::default();
        ledger.apply(Command::SetClusterVersion { version: 6 });
        let refusal = adopt_on(&mut ledger, &ApplianceName::parse("second").unwrap()).refusal();
        assert_eq!(refusal, Refusal::VersionTooLow { needed: 7, current: 6 });
        adopt_on(&mut ledger, &ApplianceName::default()).into_result().unwrap();
    }

    const W: &str = "pvc-00000000-0000-4000-8000-000000000002";

    fn name(text: &str) -> ApplianceName {
        ApplianceName::parse(text).unwrap()
    }

    /// Each appliance has another storage address.
    fn create_on(ledger: &mut Ledger, id: &str, on: &str, source: Option<Source>) -> Response {
        let parameters = VolumeParameters { nvme_address: HostAddress::parse(on).unwrap(), ..parameters() };
        let (id, appliance, required, limit_bytes) = (volume(id), name(on), size(1), None);
        let name = id.to_name();
        ledger.apply(Command::CreateVolume {
            id,
            name,
            required,
            limit_bytes,
            parameters,
            source,
            appliance,
            tenant: None,
        })
    }

    #[test]
    fn a_volume_changes_its_appliance_only_while_nothing_of_it_exists() {
        let mut ledger = Ledger::of_new_version();
        let first = create_on(&mut ledger, V, "fast", None).generation();
        let generation = create_on(&mut ledger, V, "large", None).generation();
        let late = ledger.apply(Command::SlotWasFree { volume: volume(V), generation: first });
        std::assert_matches!(late.refusal(), Refusal::StaleOperation { .. });

        ledger.apply(Command::SlotWasFree { volume: volume(V), generation });
        for _ in ["being created", "ready"] {
            let refusal = create_on(&mut ledger, V, "fast", None).refusal().to_string();
            assert!(refusal.contains("another pool, large"), "{refusal}");
            assert_eq!(ledger.volume().parameters.nvme_address.as_str(), "large");
            ledger.apply(Command::VolumeCreated { volume: volume(V), generation });
        }
        let totals = ["fast", "large"].map(|on| ledger.state.volumes().totals(&name(on)));
        assert_eq!(totals, [Totals::default(), Totals { count: 1, bytes: 1 << 30 }]);
    }

    #[test]
    fn copies_stay_in_the_pool_of_their_source() {
        let mut ledger = Ledger::with_volume();
        let source = || Some(Source::Volume(volume(V)));
        let refusal = create_on(&mut ledger, W, "fast", source()).refusal();
        assert!(matches!(refusal, Refusal::SourceElsewhere { .. }), "{refusal}");

        let generation = create_on(&mut ledger, W, "fast", None).generation();
        ledger.created(W, generation);
        let id = SnapshotId::for_group_name(&volume(V).to_name());
        let across = Command::CreateSnapshot {
            id: id.clone(),
            volumes: [volume(V), volume(W)].into(),
            reserved_percent: None,
        };
        std::assert_matches!(ledger.apply(across).refusal(), Refusal::GroupAcrossPools { .. });
        ledger.apply(Command::CreateSnapshot { id, volumes: [volume(W)].into(), reserved_percent: None });
        assert_eq!(plan(&ledger.state)[0].appliance(), &name("fast"));
    }

    #[test]
    fn a_pool_has_one_name_until_that_is_forgotten_without_volumes() {
        let mut ledger = Ledger::of_new_version();
        let record = |on| Command::RecordPool {
            pool: PoolId::parse("p").unwrap(),
            replaces: None,
            appliance: name(on),
        };
        let forget = || Command::ForgetAppliance { appliance: name("fast") };
        ledger.apply(record("fast"));
        std::assert_matches!(ledger.apply(record("twin")).refusal(), Refusal::PoolHasName { .. });

        create_on(&mut ledger, V, "fast", None);
        std::assert_matches!(ledger.apply(forget()).refusal(), Refusal::ApplianceInUse { .. });
        ledger.apply(Command::DeleteVolume { volume: volume(V), claim: None });
        assert_eq!(
            [forget(), record("twin")].map(|command| ledger.apply(command)),
            [const { Response::Done }; 2]
        );
    }
}
