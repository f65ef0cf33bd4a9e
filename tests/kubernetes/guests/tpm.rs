//! A VM with a TPM migrates, stores a secret there, and is deleted with its namespace. After an undeletion and the same manifest,
//! which names no firmware UUID, the TPM has that secret.

use anyhow::{Result, ensure};

use super::vm::{Changes, ROOT, Vm};
use crate::cluster::{Cluster, NAMESPACE, WAIT};

/// No other scenario leaves an entry with this name in the trash.
const NAME: &str = "sealed";
/// The first index of the TPM's memory that is left to its owner.
const INDEX: &str = "0x1800000";
const TOOLS: &str = "export TPM2TOOLS_TCTI=device:/dev/tpmrm0";

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let create = || Vm::create_as(cluster, NAME, Changes { has_tpm: true, ..Changes::default() });
    let vm = create().await?;
    vm.write(&[ROOT]).await?;
    vm.sh(&format!("{TOOLS}; tpm2_nvdefine {INDEX} -C o -s 8 -a 'ownerread|ownerwrite'")).await?;
    store(&vm, "outdated").await?;
    let first = state_claim(cluster)?;
    vm.migrate().await?;
    // Only then does the trash have two states to choose from.
    cluster.in_namespace(&["wait", "--for=delete", "pvc", &first, WAIT])?;
    store(&vm, "a secret").await?;
    let (last, identity) = (state_claim(cluster)?, firmware(cluster)?);
    let records = vm.progress(&[ROOT]).await?;

    cluster.kubectl(&["delete", "namespace", NAMESPACE, WAIT])?;
    cluster.all_deleted().await?;
    cluster.print(&cluster.shell(&format!("kubectl rds undelete {NAMESPACE}/{NAME} --create-namespace"))?);
    let vm = create().await?;
    let found = (state_claim(cluster)?, firmware(cluster)?);
    ensure!(found == (last, identity), "the VM has another state or firmware: {found:?}");
    let secret = vm.sh(&format!("{TOOLS}; tpm2_nvread {INDEX} -C o -s 8")).await?;
    ensure!(secret == "a secret", "the TPM has `{secret}`");
    vm.check(&[ROOT], &records).await
}

async fn store(vm: &Vm<'_>, eight_bytes: &str) -> Result<()> {
    vm.sh(&format!("{TOOLS}; printf '{eight_bytes}' | tpm2_nvwrite {INDEX} -C o -i -")).await.map(drop)
}

/// Fails unless there is exactly one.
fn state_claim(cluster: &Cluster) -> Result<String> {
    let selector = format!("--selector=persistent-state-for={NAME}");
    let names =
        cluster.in_namespace(&["get", "pvc", &selector, "--output=jsonpath={.items[*].metadata.name}"])?;
    ensure!(names.split_whitespace().count() == 1, "the VM's states are [{names}]");
    Ok(names)
}

fn firmware(cluster: &Cluster) -> Result<String> {
    let both = "--output=jsonpath={.spec.domain.firmware.uuid} {.spec.domain.firmware.serial}";
    cluster.in_namespace(&["get", "vmi", NAME, both])
}
