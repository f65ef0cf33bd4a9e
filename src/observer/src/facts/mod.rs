//! Plain facts about the cluster, without the API's own types. `index` answers from them, `hotplug` decides
//! on them.

mod answer;
mod details;
pub(crate) mod hotplug;
mod snapshots;
mod watched;

pub use answer::{Answer, Kind, NodeSeen, UnknownReason};
pub(crate) use details::{ClaimUse, DetailsJson, Note};
pub(crate) use snapshots::{ContentFact, ScheduleFact, SnapshotFact, VmSnapshotFact};
pub use watched::ClaimRef;
pub(crate) use watched::{
    ClaimFact, Fact, HotplugFact, Key, MigrationFact, MigrationPhase, NamespaceFact, NodeFact, PodFact,
    PodOwner, SettingsFact, VmFact, VmiFact, VmiPhase, VmimFact, VolumeFact,
};
