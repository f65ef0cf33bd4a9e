//! The disk from which a guest has booted grows while the guest writes, as in `docs/expand.md`.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::vm::{ROOT, Vm};
use crate::cluster::{Cluster, elapsed_since};

const GROWN_GIB: u64 = 12;

pub(super) async fn run(cluster: &Cluster) -> Result<()> {
    let vm = Vm::writing(cluster).await?;
    let size = async || anyhow::Ok(vm.sh("blockdev --getsize64 /dev/vda").await?.parse::<u64>()?);
    ensure!(size().await? < GROWN_GIB << 30, "the disk is large already");
    let begun = Instant::now();
    cluster.expand(&vm.claim().await?, &format!("{GROWN_GIB}Gi")).await?;
    let has_grown = async || {
        let bytes = size().await?;
        ensure!(bytes == GROWN_GIB << 30, "{bytes} bytes");
        Ok(())
    };
    cluster.eventually_slowly("the guest sees a larger disk", has_grown).await?;
    cluster.print(&format!("the guest has {GROWN_GIB} GiB after {}", elapsed_since(begun)));

    let last_block = (GROWN_GIB << 30) / 4_096 - 1;
    vm.sh(&format!(
        "head -c 4096 /dev/urandom >/run/block
        dd if=/run/block of=/dev/vda bs=4k seek={last_block} oflag=direct
        dd if=/dev/vda bs=4k skip={last_block} count=1 iflag=direct | cmp /run/block"
    ))
    .await?;
    vm.verify(&[ROOT]).await
}
