//! Large requests to write zeros, which many kernels complete only in part.

use anyhow::{Context, Result, ensure};
use tests::requests::MIB;
use tests::vm::{Guest, Kernel, NODES, VmLab};

use crate::volume::{Kind, Volume};

const DOCS: &str = include_str!("../../../docs/limits.md");
/// Where the volume has data, in MiB. One request for 257 MiB covers the first three.
const MARKS: &str = "0 100 256 300 399";

/// A node reports the fault exactly if it has it, and the documented command erases a volume either way.
pub(super) async fn large_request(lab: &mut VmLab) -> Result<()> {
    let erase = DOCS
        .split('`')
        .find(|code| code.starts_with("blkdiscard --zeroout"))
        .context("no command in the docs")?;
    let mut volume = Volume::with_size(lab, "zeroing", Kind::Block, 400 * MIB).await?;
    for node in NODES {
        let (guest, device) = (lab.guest(node)?, volume.data());
        volume.bring(lab, node).await?;
        ensure!(
            guest.run(&["blockdev", "--getss", &device]).await? == "4096",
            "docs/limits.md has another block size"
        );
        let mark = format!(
            "for at in {MARKS}; do dd if=/dev/urandom of={device} bs=4k seek=$((at * 256)) count=1 oflag=direct; done"
        );
        guest.sh(&mark).await?;

        guest.run(&["blkdiscard", "--zeroout", "--length", "257M", &device]).await?;
        let left = marks_left(&guest, &device).await?;
        println!("vm: after zeroing 257 MiB at once, {node} has data at MiB {left}");
        let affected = usize::from(left != "300 399");
        ensure!(
            affected == 0 || Kernel::New.on_server() != Kernel::Newest,
            "the server's limit has not protected {node}"
        );
        let metric = format!("rds_csi_node_incomplete_zeroing_volumes {affected}\n");
        ensure!(lab.metrics(node).await?.contains(&metric), "{node} does not report {metric}");
        let warnings = lab.node_log(node).await?.matches("leaves old data").count();
        // The log has the lines of earlier plugins, too.
        ensure!(
            (affected..=affected * lab.starts(node)? as usize).contains(&warnings),
            "{node} warned {warnings} times"
        );

        guest.sh(&format!("/usr/sbin/{}", erase.replace("DEVICE", &device))).await?;
        let left = marks_left(&guest, &device).await?;
        ensure!(left.is_empty(), "`{erase}` left data at MiB {left} on {node}");
        volume.take(lab, node).await?;
    }
    volume.delete(lab).await
}

async fn marks_left(guest: &Guest, device: &str) -> Result<String> {
    guest
        .sh(&format!(
            r#"for at in {MARKS}; do
                dd if={device} of=/tmp/read bs=4k skip=$((at * 256)) count=1 iflag=direct
                head -c 4096 /dev/zero | cmp -s - /tmp/read || echo -n "$at "
            done"#
        ))
        .await
}
