//! The kernel sends in the context of the writing process, which gets SIGPIPE if the server has just closed the connection.

use anyhow::{Result, ensure};
use tests::vm::{Guest, NODES, VmLab};

use super::outage::FAST_RECONNECT;
use crate::volume::{Kind, Volume};
use crate::writer::PROGRESS_MS;

/// Names of the writers on each node. The more there are, the likelier one sends at the wrong moment.
const WRITERS: [&str; 4] = ["dd-0", "dd-1", "dd-2", "dd-3"];
/// Unlike the agent's writer, dd does not ignore the signal.
const WRITE: &str = r#"while [ ! -e /tmp/enough ]; do
    dd if=/dev/zero of="$0" bs=4k count=16 oflag=direct status=none
    echo
done"#;

/// Writers with the default handling of signals only wait while the server stops and restores its exports.
pub(super) async fn stop_and_restore(lab: &mut VmLab, rounds: u32) -> Result<()> {
    let mut volumes = Vec::new();
    for node in NODES {
        let mut volume =
            Volume::create(lab, &format!("signals-{node}"), Kind::Block, &FAST_RECONNECT).await?;
        volume.bring(lab, node).await?;
        volumes.push((volume, lab.guest(node)?));
    }
    for (volume, guest) in &volumes {
        guest.sh("rm -f /tmp/enough").await?;
        for name in WRITERS {
            guest.spawn(name, &["sh", "-euc", WRITE, &volume.data()]).await?;
        }
    }
    for round in 0..=rounds {
        if round > 0 {
            lab.target().sh("rds-csi storage-server stop; rds-csi storage-server restore").await?;
        }
        for (_, guest) in &volumes {
            expect_progress(guest).await?;
        }
    }
    let mut failed = Vec::new();
    for (mut volume, guest) in volumes {
        guest.sh("touch /tmp/enough").await?;
        for name in WRITERS {
            let how = guest.wait_for_end(name).await?;
            failed.extend((how != "exit status: 0").then(|| format!("{name} on {}: {how}", guest.name())));
        }
        volume.take(lab, guest.name()).await?;
        volume.delete(lab).await?;
    }
    ensure!(failed.is_empty(), "writers failed (141 is SIGPIPE): {failed:?}");
    Ok(())
}

/// Waits until the writers have completed more runs of dd than can have been under way.
async fn expect_progress(guest: &Guest) -> Result<()> {
    let runs = async || anyhow::Ok(guest.sh("cat /log/dd-*.log | wc -l").await?.parse::<usize>()?);
    let wanted = runs().await? + WRITERS.len() + 1;
    let has_progressed = async || {
        ensure!(runs().await? >= wanted, "the writers wait, or have all ended");
        Ok(())
    };
    guest.eventually("dd writes", PROGRESS_MS, has_progressed).await
}
