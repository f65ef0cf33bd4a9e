//! KubeVirt with Linux guests, and CDI: `tests/kubernetes/run --guests`.
//!
//! Their own operators install both, and all their programs are real, with libvirt and QEMU's emulation. `libnbd.go` and
//! `virt-handler.go` in `tests/kubernetes` say what their build changes. The appliance is the Linux server of [`linux`], with loop devices for NVMe/TCP.

pub(crate) mod data_volumes;
mod deleted_namespace;
mod hotplug;
pub(crate) mod installation;
mod migration;
mod snapshot;
mod validation;
pub(crate) mod vm;

use anyhow::{Context, Result};

use crate::cluster::{Cluster, WAIT};
use crate::linux;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Scenario {
    /// First, as the trash would return the claims of earlier scenarios too.
    DeletedNamespace,
    Migration,
    HotplugBlock,
    HotplugFiles,
    Snapshot,
    DataVolumes,
    Validation,
}

impl Scenario {
    pub(crate) const ALL: [Self; 7] = [
        Self::DeletedNamespace,
        Self::Migration,
        Self::HotplugBlock,
        Self::HotplugFiles,
        Self::Snapshot,
        Self::DataVolumes,
        Self::Validation,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::DeletedNamespace => "deleted-namespace",
            Self::Migration => "migration",
            Self::HotplugBlock => "hotplug-block",
            Self::HotplugFiles => "hotplug-files",
            Self::Snapshot => "snapshot",
            Self::DataVolumes => "data-volumes",
            Self::Validation => "validation",
        }
    }
}

pub(crate) async fn run_all(cluster: &mut Cluster, scenarios: &[Scenario]) -> Result<()> {
    installation::run(cluster).await.context("cannot install KubeVirt and CDI")?;
    linux::install_first(cluster, &[]).context("the installation")?;
    for scenario in scenarios {
        cluster.print(&format!("--- {}", scenario.name()));
        let result = match scenario {
            Scenario::DeletedNamespace => deleted_namespace::run(cluster).await,
            Scenario::Migration => migration::run(cluster).await,
            Scenario::HotplugBlock => hotplug::run(cluster, hotplug::Mode::Block).await,
            Scenario::HotplugFiles => hotplug::run(cluster, hotplug::Mode::Filesystem).await,
            Scenario::Snapshot => snapshot::run(cluster).await,
            Scenario::DataVolumes => data_volumes::run(cluster).await,
            Scenario::Validation => validation::run(cluster),
        };
        result.with_context(|| scenario.name())?;
        let is_tidy = async {
            cluster.expect_healthy()?;
            cluster.in_namespace(&["delete", "vm,vmim,vmrestore,vmsnapshot,dv,pvc", "--all", WAIT])?;
            cluster.all_deleted().await
        };
        is_tidy.await.with_context(|| format!("after {}", scenario.name()))?;
    }
    Ok(())
}
