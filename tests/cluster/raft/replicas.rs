//! An operator removes a member with `rds-csi ctl replicas`.

use anyhow::{Result, ensure};
use lab::dev::Cluster;
use tests::ctl::{ctl, ctl_eventually_ok, ctl_ok};

#[tokio::test(flavor = "multi_thread")]
async fn only_a_member_is_removed_by_its_id_or_name() -> Result<()> {
    // Not a `Lab`, which expects every process to run at the end.
    let mut cluster = Cluster::builder().nodes(1).start().await?;
    for stranger in ["1", "controller-7"] {
        let refused = ctl(&cluster, &["replicas", "remove", stranger, "--deadline", "60"]).await?;
        let why = format!("{stranger} is not a member; nothing was changed");
        ensure!(!refused.success && refused.stderr.contains(&why), "{refused:?}");
    }
    let id = cluster.status("controller-2").await?.responder_id.to_string();
    cluster.kill("controller-2")?;
    let removed =
        ctl_eventually_ok(&cluster, &["replicas", "remove", "controller-2", "--deadline", "60"]).await?;
    ensure!(removed.contains(&id), "{removed}");
    ctl_eventually_ok(&cluster, &["replicas", "remove", &id]).await?;
    let members = ctl_ok(&cluster, &["replicas"]).await?;
    ensure!(members.contains("controller-1") && !members.contains("controller-2"), "{members}");
    Ok(())
}
