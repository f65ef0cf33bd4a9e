//! The ledger backs itself up to a Linux server.

use std::fs;

use anyhow::{Context, Result, ensure};
use tests::connected::ConnectedVolume;
use tests::ctl::{ctl_eventually_ok, ctl_ok};
use tests::requests::eventually;
use tests::server;
use tests::{Lab, lose_everything};

use crate::pools::linux::cluster;
use crate::restore::recover::holders;

#[tokio::test(flavor = "multi_thread")]
async fn the_latest_backup_is_verified_and_restored_and_no_stranger_replaces_it() -> Result<()> {
    Lab::run_on(cluster(), async |lab| {
        for name in lab.controllers() {
            lab.kill(&name)?;
            let path = lab.config_path(&name);
            fs::write(
                &path,
                fs::read_to_string(&path)? + "\n[ledger_backups]\ninterval_seconds = 1\nkeep = 2\n",
            )?;
            lab.start_again(&name).await?;
        }
        let volume = ConnectedVolume::create(lab, &lab.csi("controller-0")?, "kept", "node-a").await?;
        let directory = lab.server_config().directory.join(".rds-csi/ledger");
        let latest = directory.join("latest").display().to_string();
        eventually("a backup has the attachment, and the first one is gone", async || {
            ensure!(fs::read_to_string(&latest)?.contains(r#""attachments":{"node-a""#));
            ensure!(!directory.join("000001.backup").exists());
            Ok(())
        })
        .await?;
        ensure!(ctl_ok(lab, &["restore", "--dry-run", &latest]).await?.contains(&volume.id));

        lose_everything(lab).await?;
        let stranger = server::client(lab)?.ledger_backups.context("no such ability")?;
        let refused = stranger.store(b"other".to_vec(), 1).await;
        ensure!(matches!(refused, Err(backend::BackendError::Foreign { .. })), "{refused:?}");
        let restored = fs::read_link(&latest)?;
        ctl_eventually_ok(lab, &["restore", &latest]).await?;
        let holders = holders(lab, &volume.id).await?;
        ensure!(matches!(&holders[..], [(node, ..)] if node == "node-a"), "{holders:?}");
        eventually("the new cluster makes backups", async || {
            ensure!(fs::read_link(&latest)? != restored && fs::read_to_string(&latest)?.contains(&volume.id));
            Ok(())
        })
        .await
    })
    .await
}
