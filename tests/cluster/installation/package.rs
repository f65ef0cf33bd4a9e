//! The Debian package, unpacked outside the checkout. `installed_package` tests its installation.

use std::process::Command;

use anyhow::{Result, ensure};
use csi_client::create;
use tests::requests::{MIB, retry};
use tests::{Lab, server, tools};

const UNPACK: &str = r#"dpkg-deb --extract "$(../deploy/server/build-package "" "$0" "$1")" "$1""#;

#[tokio::test(flavor = "multi_thread")]
async fn the_packaged_server_exports_a_migrating_volume_across_a_failover() -> Result<()> {
    let root = tempfile::tempdir()?;
    let mut unpack = Command::new("sh");
    unpack.args(["-ec", UNPACK]).arg(tools::rds_csi_of_image()?).arg(root.path());
    ensure!(
        unpack
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .env("DPKG_DEB_COMPRESSOR_TYPE", "none")
            .status()?
            .success()
    );

    ensure!(root.path().join("etc/needrestart/conf.d/rds-csi.conf").is_file());

    Lab::run_on(
        crate::pools::linux::cluster().server_program(root.path().join("usr/bin/rds-csi")),
        async |lab| {
            let leader = lab.leader_name().await?;
            let csi = lab.csi(if leader == "controller-0" { "controller-1" } else { "controller-0" })?;
            let volume = retry("create", || csi.create(create("disk", MIB))).await?.volume_id;
            retry("publish", || csi.publish(&volume, "node-a")).await?;
            lab.kill(&leader)?;
            retry("publish", || csi.publish(&volume, "node-b")).await?;
            ensure!(server::offered(lab)?.len() == 2);
            lab.start_again(&leader).await
        },
    )
    .await
}
