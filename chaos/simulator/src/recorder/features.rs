//! The features that a seed draws, and which of them were active at the same moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use crate::appliance::ApplianceKind;
use crate::runtime::random;
use crate::world::{World, lock};

/// Each variant says when it is active.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    /// The replicas restart because an appliance is added, closed or removed.
    ListOfAppliances,
    /// A pair is not mirrored.
    Pair,
    /// The ledger has the recovery of a dead node.
    DeadNodes,
    /// A server writes a volume's blocks.
    Preallocation,
    /// A client asks for it, or repeats that.
    Growth,
    Snapshots,
    Groups,
    /// Expendable snapshots exist, and the volume below them is written.
    Backups,
    /// From the loss of the ledger until the operator is done.
    RestoredLedger,
    RebuiltLedger,
    /// From the pool's rollback until the leader has had time to compare it.
    RestoredPool,
    /// Some replicas offer only the cluster version of the last release. They run today's code.
    MixedVersions,
    /// An operator undeletes a volume. One pool is small, so its trash has to make room.
    Trash,
    /// From the snapshots of a VM's disks until they have gone back to them.
    Rollbacks,
}

/// Each with its name, and how many of a thousand seeds have it, if their appliances can.
const FEATURES: [(Feature, &str, u64); 14] = [
    (Feature::ListOfAppliances, "list of appliances", 600),
    (Feature::Pair, "pair", 350),
    (Feature::DeadNodes, "dead nodes", 500),
    (Feature::Preallocation, "preallocation", 500),
    (Feature::Growth, "growth", 800),
    (Feature::Snapshots, "snapshots", 800),
    (Feature::Groups, "groups", 700),
    (Feature::Backups, "backups", 400),
    (Feature::RestoredLedger, "restored ledger", 350),
    (Feature::RebuiltLedger, "rebuilt ledger", 150),
    (Feature::RestoredPool, "restored pool", 500),
    (Feature::MixedVersions, "mixed versions", 300),
    (Feature::Trash, "trash", 400),
    (Feature::Rollbacks, "rollbacks", 400),
];

/// The names of two features.
pub(crate) type Meeting = (&'static str, &'static str);

pub(crate) fn names() -> impl Iterator<Item = &'static str> + Clone {
    FEATURES.iter().map(|(_, name, _)| *name)
}

pub(crate) fn all_meetings() -> impl Iterator<Item = Meeting> {
    names().enumerate().flat_map(|(position, one)| names().skip(position + 1).map(move |other| (one, other)))
}

impl Feature {
    fn name(self) -> &'static str {
        FEATURES[self as usize].1
    }

    /// Its name on the command line.
    pub(crate) fn argument(self) -> String {
        self.name().replace(' ', "-")
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let all = FEATURES.map(|(feature, ..)| feature);
        let found = all.into_iter().find(|feature| feature.argument() == text);
        found.ok_or_else(|| format!("the features are {}", all.map(Self::argument).join(", ")))
    }

    pub(crate) fn is_possible_with(self, kind: ApplianceKind) -> bool {
        match self {
            _ if kind == ApplianceKind::Pair => {
                matches!(self, Self::RestoredLedger | Self::RebuiltLedger | Self::MixedVersions)
            }
            Self::ListOfAppliances => kind == ApplianceKind::Several,
            Self::Growth | Self::Snapshots | Self::Groups | Self::RebuiltLedger | Self::MixedVersions => true,
            Self::Pair
            | Self::DeadNodes
            | Self::Preallocation
            | Self::Backups
            | Self::Trash
            | Self::Rollbacks
            | Self::RestoredLedger
            | Self::RestoredPool => kind.has_linux(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Features {
    drawn: BTreeSet<Feature>,
    /// How many reasons each has to be active.
    active: Mutex<BTreeMap<Feature, u32>>,
    met: Mutex<BTreeSet<Meeting>>,
}

impl Features {
    pub(crate) fn draw(kind: ApplianceKind) -> Self {
        let drawn = FEATURES.iter().filter(|(feature, _, per_mille)| {
            feature.is_possible_with(kind) && random(|rng| rng.per_mille(*per_mille))
        });
        Self::of(kind, drawn.map(|(feature, ..)| *feature))
    }

    pub(crate) fn of(kind: ApplianceKind, features: impl IntoIterator<Item = Feature>) -> Self {
        let certain = (kind == ApplianceKind::Pair).then_some(Feature::Pair);
        Self { drawn: features.into_iter().chain(certain).collect(), ..Self::default() }
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.drawn.contains(&feature)
    }

    pub(crate) fn describe(&self) -> String {
        Vec::from_iter(self.drawn.iter().map(|feature| feature.name())).join(", ")
    }

    pub(crate) fn meetings(&self) -> BTreeSet<Meeting> {
        lock(&self.met).clone()
    }
}

/// Keeps a feature active.
pub(crate) struct Active(Arc<World>, Feature);

impl Drop for Active {
    fn drop(&mut self) {
        lock(&self.0.features.active).entry(self.1).and_modify(|reasons| *reasons -= 1);
    }
}

impl World {
    pub(crate) fn during(self: &Arc<Self>, feature: Feature) -> Active {
        let mut active = lock(&self.features.active);
        *active.entry(feature).or_default() += 1;
        let others = active.iter().filter(|(other, reasons)| **other != feature && **reasons > 0);
        lock(&self.features.met)
            .extend(others.map(|(other, _)| (feature.min(*other).name(), feature.max(*other).name())));
        Active(self.clone(), feature)
    }

    /// For the features that are states.
    pub(crate) fn sample_features(self: &Arc<Self>) {
        let states = [
            (Feature::Pair, self.pairs().any(|pair| pair.is_changing())),
            (Feature::Preallocation, self.servers().any(|on| self.is_preallocating(on))),
            (Feature::DeadNodes, { self.records().has_recovery }),
        ];
        drop(Vec::from_iter(
            states.into_iter().filter(|(_, holds)| *holds).map(|(feature, _)| self.during(feature)),
        ));
    }
}
