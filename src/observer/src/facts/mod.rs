//! Plain facts about the cluster, without the API's own types. `index` answers from them, `hotplug` decides
//! on them.

mod answer;
pub(crate) mod hotplug;
mod watched;

pub use answer::{Answer, Kind, NodeSeen, UnknownReason};
pub use watched::ClaimRef;
pub(crate) use watched::{
    ClaimFact, Fact, HotplugFact, Key, MigrationFact, MigrationPhase, NamespaceFact, NodeFact, PodFact,
    PodOwner, SettingsFact, VmiFact, VmiPhase, VmimFact, VolumeFact,
};
