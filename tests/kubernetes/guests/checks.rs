//! Shows that the checks of the other scenarios can fail: a write hangs, the server loses acknowledged writes, and an I/O error
//! pauses the guest. The VM is of no use afterwards.

use anyhow::{Result, bail, ensure};

use super::site::Site;
use super::vm::{ROOT, STALL, Vm};
use crate::cluster::Cluster;

const OLD_COPY: &str = "/srv/rds-csi/old-copy";

pub(super) async fn run(cluster: &Cluster, site: &mut Site) -> Result<()> {
    let vm = Vm::writing(cluster).await?;
    let server = &site.system.server;
    let seconds = STALL.as_secs() + 5;
    server
        .sh(&format!("fsfreeze --freeze /srv/rds-csi; sleep {seconds}; fsfreeze --unfreeze /srv/rds-csi"))
        .await?;
    vm.progress(&[ROOT]).await?;
    let complaint = expect_failure(vm.expect_no_stall().await, "a write hung")?;
    cluster.print(&format!("a stall is noticed: {complaint}"));

    let file = format!("/srv/rds-csi/volumes/{}.img", cluster.volume_of(&vm.claim().await?)?);
    server.sh(&format!("cp --reflink {file} {OLD_COPY}")).await?;
    let acknowledged = vm.progress(&[ROOT]).await?;
    vm.records("stop", &[ROOT]).await?;
    vm.sh("sync").await?;
    vm.check(&[ROOT], &acknowledged).await?;
    server.sh(&format!("xfs_io -c 'reflink {OLD_COPY}' {file}; rm {OLD_COPY}")).await?;
    let complaint = expect_failure(vm.check(&[ROOT], &acknowledged).await, "vm-agent: record ")?;
    cluster.print(&format!("lost writes are noticed: {complaint}"));

    vm.expect_never_paused()?;
    vm.guest()
        .await?
        .spawn(
            "reader",
            &["sh", "-c", "while sleep 1; do dd if=/dev/vda of=/dev/null count=1 iflag=direct; done"],
        )
        .await?;
    site.node(&vm.node().await?)?.sh("echo 1 | tee /sys/class/nvme/*/delete_controller").await?;
    let is_noticed = async || expect_failure(vm.expect_never_paused(), "the guest was paused");
    let complaint = cluster.eventually("the pause is noticed", is_noticed).await?;
    cluster.print(&format!("a pause is noticed: {complaint}"));
    Ok(())
}

fn expect_failure(check: Result<()>, words: &str) -> Result<String> {
    let Err(error) = check else { bail!("the check has passed") };
    let complaint = error.to_string();
    ensure!(complaint.contains(words), "the check has failed for another reason: {error:#}");
    Ok(complaint.trim_end().to_owned())
}
