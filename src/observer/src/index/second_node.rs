//! What the leader must know of a volume's VM to decide on a publish to a second node.

use types::{NodeId, SecondNode, VmFacts, VmView, VolumeId, second_node};

use super::migration::migrations_of;
use super::table::in_namespace;
use super::{Index, Users};
use crate::facts::{MigrationPhase, PodFact, UnknownReason, VmiFact, VmiPhase};

impl Index {
    /// Whether the volume's VM migrates from `holder`, the node that has the volume, to `target`.
    pub fn second_node(&self, volume: &VolumeId, holder: Option<&NodeId>, target: &NodeId) -> SecondNode {
        let view = match self.find_view(volume, holder, target) {
            Ok(view) => view,
            Err(UnknownReason::NoKubernetes) => VmView::NoKubeVirt,
            Err(why) => VmView::Unknown { why: why.to_string() },
        };
        second_node(&view, holder, target)
    }

    /// Whether the watches do not show yet what must exist when the volume is published to `target`: the pod
    /// there, its VM, or the migration whose target it is. These are separate watches.
    pub fn is_behind(&self, volume: &VolumeId, target: &NodeId) -> bool {
        match self.find_users_where(volume, |node| node == Some(target)) {
            Ok(Some(Users::OneVm { vm, .. })) => match self.find_vmi_if_installed(volume, Some(&vm)) {
                Ok(Some(vmi)) => self.lacks_migration(vmi, target),
                Err(UnknownReason::NotInstalled(_)) => false,
                Ok(None) => true,
                Err(why) => is_transient(&why),
            },
            Ok(None) => true,
            Ok(Some(Users::NotOneVm { .. })) => false,
            Err(why) => is_transient(&why),
        }
    }

    /// What is known of the VM that uses the volume on the two nodes.
    fn find_view(
        &self,
        volume: &VolumeId,
        holder: Option<&NodeId>,
        target: &NodeId,
    ) -> Result<VmView, UnknownReason> {
        let users = self.find_users_on(volume, holder, target)?;
        if let Some(Users::NotOneVm { .. }) = users {
            return Ok(VmView::Shared);
        }
        let vmi = match self.find_vmi_if_installed(volume, users.as_ref().and_then(Users::vm)) {
            Ok(Some(vmi)) => vmi,
            Ok(None) => return Err(UnknownReason::Unclear("no VMI uses the volume's claim".to_owned())),
            Err(UnknownReason::NotInstalled(_)) => return Ok(VmView::NoKubeVirt),
            Err(why) => return Err(why),
        };
        let mut migrations = migrations_of(vmi, self.vmims.current_in(&vmi.namespace)?);
        Ok(VmView::One(VmFacts {
            runs_on: vmi.node.clone().filter(|_| vmi.phase == VmiPhase::Running),
            targets: self.target_pods(vmi)?.iter().filter_map(|pod| pod.node.clone()).collect(),
            has_unfinished_migration: migrations.any(|vmim| vmim.phase == MigrationPhase::Unfinished),
        }))
    }

    /// The pods that have not ended, and have the UIDs of both the VMI and one of its unfinished migrations.
    pub(super) fn target_pods(&self, vmi: &VmiFact) -> Result<Vec<&PodFact>, UnknownReason> {
        let unfinished: Vec<_> = migrations_of(vmi, self.vmims.current_in(&vmi.namespace)?)
            .filter(|vmim| vmim.phase == MigrationPhase::Unfinished)
            .map(|vmim| &vmim.uid)
            .collect();
        let pods = self.pods.current_in(&vmi.namespace)?;
        let launchers: Vec<_> = in_namespace(pods, &vmi.namespace)
            .filter(|pod| pod.vmi_uid.as_ref() == Some(&vmi.uid))
            .map(|pod| &pod.uid)
            .collect();
        let is_target = |pod: &&PodFact| {
            let owner = pod.hotplug.as_ref().and_then(|hotplug| hotplug.owner.as_ref());
            let launcher = owner.map_or(&pod.uid, |(_, uid)| uid);
            !pod.phase.has_ended()
                && launchers.contains(&launcher)
                && pod.migration.as_ref().is_some_and(|uid| unfinished.contains(&uid))
        };
        Ok(in_namespace(pods, &vmi.namespace).filter(is_target).collect())
    }

    /// The VMI that uses the volume. Unlike for [`Index::find_vmi`], a cluster without KubeVirt is an error.
    fn find_vmi_if_installed(
        &self,
        volume: &VolumeId,
        name: Option<&str>,
    ) -> Result<Option<&VmiFact>, UnknownReason> {
        self.vmis.current()?;
        self.find_vmi(volume, name)
    }

    /// Whether a pod on `target` belongs to a migration that the watch of migrations does not show.
    fn lacks_migration(&self, vmi: &VmiFact, target: &NodeId) -> bool {
        let (Ok(vmims), Ok(pods)) = (self.vmims.current(), self.pods.current()) else { return false };
        let is_known = |uid: &String| migrations_of(vmi, vmims).any(|vmim| vmim.uid == *uid);
        in_namespace(pods, &vmi.namespace).any(|pod| {
            let is_on_target = pod.node.as_ref() == Some(target) && !pod.phase.has_ended();
            is_on_target
                && pod.vmi_uid.as_ref() == Some(&vmi.uid)
                && pod.migration.as_ref().is_some_and(|uid| !is_known(uid))
        })
    }
}

/// Whether the answer is likely to be known in a moment.
fn is_transient(why: &UnknownReason) -> bool {
    match why {
        UnknownReason::NotListed(_) | UnknownReason::Unclear(_) => true,
        UnknownReason::NoKubernetes
        | UnknownReason::Broken { .. }
        | UnknownReason::NotInstalled(_)
        | UnknownReason::TooLarge(..)
        | UnknownReason::TooOld(_) => false,
    }
}
