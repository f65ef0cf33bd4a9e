//! The appliances that have the ledger's volumes and snapshots. Every command is about the default one.

use std::fmt;

use rpds::RedBlackTreeMapSync as Map;
use serde::{Deserialize, Serialize};

use crate::ids::{IdError, VolumeId, check_name, string_id};
use crate::is_default;
use crate::pool::{Finding, PoolId, Topic};
use crate::state::State;

/// Longest name of an appliance, in bytes: that of a DNS label.
const MAX_NAME_BYTES: usize = 63;

string_id!(
    /// The name of an appliance in the ledger.
    ApplianceName,
    |text| check_name(text, MAX_NAME_BYTES)
);

/// The appliance of every volume and snapshot whose encoding names none, so this name never changes.
impl Default for ApplianceName {
    fn default() -> Self {
        Self(arcstr::literal!("default"))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Appliance {
    /// Whether it has one export for each attachment.
    pub(crate) has_cuts: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) pool: Option<PoolId>,
    pub(crate) findings: Map<Topic, Finding>,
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
}

impl State {
    pub(crate) fn default_appliance(&self) -> Option<&Appliance> {
        self.appliances.get(&ApplianceName::default())
    }

    /// Whether each attachment on the default appliance has its own export.
    pub fn appliance_cuts(&self) -> bool {
        self.default_appliance().is_some_and(|appliance| appliance.has_cuts)
    }

    /// Whether each attachment of the volume has its own export. Then only a confirmed cut frees an attachment. An unknown
    /// volume counts as one of the default appliance.
    pub(crate) fn is_freed_by_cuts(&self, id: &VolumeId) -> bool {
        let name = self.volume(id).map(|volume| volume.appliance.clone()).unwrap_or_default();
        self.appliances.get(&name).is_some_and(|appliance| appliance.has_cuts)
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
        assert!(adopt_on(&mut ledger, &second).refusal().to_string().contains("unknown appliance"));

        ledger.state.appliances.update(&second, |appliance| appliance.has_cuts = true);
        adopt_on(&mut ledger, &second).into_result().unwrap();
        ledger.grant("a", EXT4_RWO);
        assert!(!ledger.state.appliance_cuts());
        assert_eq!(ledger.unpublish("a"), Response::Revoking { nodes: vec![node("a")] });
        assert_eq!(ledger.steps()[0].kind, StepKind::Cut { node: node("a") });

        let snapshot = bincode::serialize(&ledger.state).unwrap();
        assert_eq!(bincode::deserialize::<State>(&snapshot).unwrap(), ledger.state);
    }

    #[test]
    fn only_the_default_appliance_exists_below_cluster_version_7() {
        let mut ledger = Ledger::default();
        ledger.apply(Command::RaiseClusterVersion { version: 6 });
        let refusal = adopt_on(&mut ledger, &ApplianceName::parse("second").unwrap()).refusal();
        assert_eq!(refusal, Refusal::VersionTooLow { needed: 7, current: 6 });
        adopt_on(&mut ledger, &ApplianceName::default()).into_result().unwrap();
    }
}
