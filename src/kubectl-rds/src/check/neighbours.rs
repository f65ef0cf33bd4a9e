//! The settings of Velero and CDI that make a backup or a VM's disk fail long after the installation.

use super::facts::{Known, all_of, known};
use super::report::Status::Warning;
use super::report::Verdict;
use crate::DRIVER;
use crate::json::partial;
use crate::kubectl::Kubectl;
use crate::objects::{Metadata, Object, PodSpec, Unread, Workload};

const SCHEDULES: &str = "schedules.velero.io";
const SNAPSHOT_CLASSES: &str = "volumesnapshotclasses.snapshot.storage.k8s.io";
const PROFILES: &str = "storageprofiles.cdi.kubevirt.io";
const CLASS_OF_VELERO: &str = "velero.io/csi-volumesnapshot-class";

partial! {
    "camelCase";

    struct ScheduleSpec { template: BackupSpec }
    struct BackupSpec { snapshot_move_data: Option<bool>, snapshot_volumes: Option<bool>, default_volumes_to_fs_backup: Option<bool> }
    struct SnapshotClass { metadata: Metadata, driver: String, parameters: SnapshotParameters }
    struct SnapshotParameters { reserved_percent: Option<String> }
    struct ProfileStatus { provisioner: String, claim_property_sets: Vec<Unread> }
}

/// Empty without Velero's schedules, and without CDI.
#[derive(Debug, Clone, Default)]
pub(super) struct Neighbours {
    pub(super) schedules: Vec<Object<ScheduleSpec>>,
    /// The Deployments in the namespaces of the schedules.
    pub(super) deployments: Vec<Workload>,
    pub(super) snapshot_classes: Vec<SnapshotClass>,
    pub(super) profiles: Vec<Object<Unread, ProfileStatus>>,
}

impl Neighbours {
    pub(super) fn find(kubectl: &Kubectl, crds: &Known<Vec<String>>) -> Known<Self> {
        let (schedules, profiles) = (all_of(kubectl, crds, SCHEDULES)?, all_of(kubectl, crds, PROFILES)?);
        let mut found = Self { schedules, profiles, ..Self::default() };
        if !found.schedules.is_empty() {
            let is_beside =
                |one: &Workload| found.schedules.iter().any(|it| it.namespace() == one.namespace());
            found.deployments = known(kubectl.list(&["deployments", "--all-namespaces"], is_beside))?;
            found.snapshot_classes = all_of(kubectl, crds, SNAPSHOT_CLASSES)?;
        }
        Ok(found)
    }

    /// Each with the name of its check.
    pub(super) fn warnings(&self, has_cdi: bool) -> Vec<(&'static str, Verdict)> {
        let of_velero = [self.data_stays_in_pool(), self.lacks_plugin().filter(|_| has_cdi)];
        let of_velero = of_velero.into_iter().flatten().map(|verdict| ("velero", verdict));
        of_velero.chain(self.empty_profiles().map(|verdict| ("storage-profiles", verdict))).collect()
    }

    fn servers(&self) -> impl Iterator<Item = (&str, &PodSpec)> {
        let all = self.deployments.iter().map(|one| (one.namespace(), &one.spec.template.spec));
        all.filter(|(_, pod)| pod.containers.iter().any(|one| one.name == "velero"))
    }

    fn data_stays_in_pool(&self) -> Option<Verdict> {
        let is_expendable = |class: &&SnapshotClass| {
            class.driver == DRIVER
                && class.metadata.labels.contains_key(CLASS_OF_VELERO)
                && class.parameters.reserved_percent.as_ref().is_some_and(|percent| percent != "100")
        };
        let class = &self.snapshot_classes.iter().find(is_expendable)?.metadata.name;
        let has_flag = |namespace: &str, name: &str| {
            let pods = self.servers().filter(|(own, _)| *own == namespace);
            let mut flags = pods.flat_map(|(_, pod)| &pod.containers).flat_map(|one| &one.args);
            flags.any(|flag| flag.trim_end_matches("=true") == name)
        };
        let keeps_snapshots = |schedule: &&Object<ScheduleSpec>| {
            let backup = &schedule.spec.template;
            let is_on = |own: Option<bool>, flag| own.unwrap_or_else(|| has_flag(schedule.namespace(), flag));
            backup.snapshot_volumes != Some(false)
                && !is_on(backup.default_volumes_to_fs_backup, "--default-volumes-to-fs-backup")
                && !is_on(backup.snapshot_move_data, "--default-snapshot-move-data")
        };
        let schedule = self.schedules.iter().find(keeps_snapshots)?.name();
        Some(Warning.with(
            format!("the schedule {schedule} keeps snapshots of the class {class} as its backup, and a full pool gives those up"),
            "Set spec.template.snapshotMoveData of that Schedule to true.",
        ))
    }

    fn lacks_plugin(&self) -> Option<Verdict> {
        let has_plugin = |pod: &PodSpec| pod.init_containers.iter().any(|one| one.image.contains("kubevirt"));
        let (namespace, _) = self.servers().find(|(_, pod)| !has_plugin(pod))?;
        Some(Warning.with(
            format!("Velero in {namespace} lacks KubeVirt's plugin, so CDI may import an image again over a restored disk"),
            "Add the plugin: docs/backups.md#install-velero.",
        ))
    }

    fn empty_profiles(&self) -> Option<Verdict> {
        let empty = self
            .profiles
            .iter()
            .filter(|one| one.status.provisioner == DRIVER && one.status.claim_property_sets.is_empty());
        let names = Vec::from_iter(empty.map(Object::name));
        (!names.is_empty()).then(|| {
            Warning.with(
                format!("CDI knows no access modes for {}, so DataVolumes and VMs' TPM and EFI state cannot use that class", names.join(", ")),
                "If VMs need such a class, delete it, which affects no volume. Then define it in the value `classes`, and run Helm's upgrade.",
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    /// As the manual installs them.
    fn sound() -> Neighbours {
        Neighbours {
            schedules: typed!([{"metadata": {"namespace": "velero", "name": "nightly"}}]),
            deployments: typed!([{"metadata": {"namespace": "velero"}, "spec": {"template": {"spec": {
                "containers": [{"name": "velero", "args": ["server", "--default-snapshot-move-data=true"]}],
                "initContainers": [{"image": "quay.io/kubevirt/kubevirt-velero-plugin:v0.9.0"}]}}}}]),
            snapshot_classes: typed!([{"metadata": {"name": "rds-backup", "labels": {CLASS_OF_VELERO: "true"}}, "driver": DRIVER,
                "parameters": {"reservedPercent": "10"}}]),
            profiles: typed!([{"metadata": {"name": "rds-vm"}, "status": {"provisioner": DRIVER, "claimPropertySets": [{}]}},
                {"metadata": {"name": "other"}, "status": {"provisioner": "other"}}]),
        }
    }

    #[test]
    fn a_setting_that_spoils_a_backup_or_a_disk_is_named() {
        fn without_default(all: &mut Neighbours) -> &mut BackupSpec {
            all.deployments[0].spec.template.spec.containers[0].args.pop();
            &mut all.schedules[0].spec.template
        }
        type Change = fn(&mut Neighbours);
        let cases: [(Change, &str); 9] = [
            (|_| (), ""),
            (
                |all| all.schedules[0].spec.template.snapshot_move_data = Some(false),
                "nightly keeps snapshots",
            ),
            (|all| _ = without_default(all), "nightly keeps snapshots"),
            (|all| without_default(all).snapshot_move_data = Some(true), ""),
            (|all| without_default(all).snapshot_volumes = Some(false), ""),
            (|all| without_default(all).default_volumes_to_fs_backup = Some(true), ""),
            (
                |all| (_, all.snapshot_classes[0].parameters.reserved_percent) = (without_default(all), None),
                "",
            ),
            (|all| all.deployments[0].spec.template.spec.init_containers.clear(), "lacks KubeVirt's plugin"),
            (|all| all.profiles[0].status.claim_property_sets.clear(), "for rds-vm, so"),
        ];
        for (change, expected) in cases {
            let mut neighbours = sound();
            change(&mut neighbours);
            let found =
                String::from_iter(neighbours.warnings(true).into_iter().map(|(_, verdict)| verdict.message));
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{expected}: {found}"
            );
        }
    }
}
