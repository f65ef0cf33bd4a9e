//! A verification on very slow disks, through a switch-over, and with damage on each server. Two nodes write all the time.

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::vm::{POOL, ServerPair, VmLab};

use crate::mirrored::{Choices, Mirrored};

const BLOCK: u64 = 4096;
/// Blocks of a volume that no writer reaches. A guest writes the second one again before the repair.
const DAMAGED: [u64; 2] = [16_000, 16_001];
const SLOW_KIB_PER_SECOND: u64 = 200;
/// From this on, the primary counts a write as late.
const LATE: Duration = Duration::from_secs(5);

pub(in crate::cases) async fn harms_nothing(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices { class: &[], is_busy: false, ..Choices::AUTOMATIC }).await?;
    let result = async {
        slow_and_resumed(&mut pair).await?;
        damaged_primary(&mut pair).await?;
        bad_sector_of_standby(&mut pair).await
    };
    let result = result.await;
    pair.finish(result).await
}

async fn slow_and_resumed(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    let epoch = pair.state().await?.epoch;
    let records = pair.writers[0].1.acknowledged().await?;
    (0..2).for_each(|index| pair.servers.disk(index).limit_reads(SLOW_KIB_PER_SECOND));
    pair.servers.guest(primary).sh(&format!("touch -t 202001010000 {}", ServerPair::kept("secret"))).await?;
    let has_position = format!(r#"grep '"position":[1-9]' {POOL}/.rds-csi/verification/journal.json"#);
    pair.until_on(primary, &has_position).await?;
    let longest = pair.writers[0].1.longest_write(records).await?;
    ensure!(
        longest < LATE && pair.state().await?.epoch == epoch,
        "the verification has disturbed the pair; a write took {longest:?}"
    );

    // By its own files, the new primary would not be due.
    pair.servers.disk(standby).limit_reads(0);
    pair.ctl(&["switch-over"]).await?;
    pair.until_on(standby, &has_position).await?;
    ensure!(pair.state().await?.verification.is_none(), "an interrupted verification counts as complete");
    pair.servers.disk(primary).limit_reads(0);
    let state = pair.until("the new primary has completed it", |now| now.verification.is_some()).await?;
    ensure!(state.verification.is_some_and(|it| it.differing_bytes == 0), "{state:?}");
    pair.expect_healed("a slow verification, resumed after a switch-over").await
}

async fn damaged_primary(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    let (volume, _, node) = &pair.writers[1];
    let id = volume.id.clone();
    let device = volume.data();
    let node = pair.lab.guest(node)?;
    let write = async |block: u64, text: &str| {
        node.sh(&format!(
            "echo {text} | dd of={device} bs=4k seek={block} count=1 conv=sync oflag=direct status=none"
        ))
        .await
    };
    let read = async |block: u64| {
        node.sh(&format!("dd if={device} bs=4k skip={block} count=1 iflag=direct status=none | head -n 1"))
            .await
    };
    for block in DAMAGED {
        let text = format!("precious-{block}");
        write(block, &text).await?;
        let disk = pair.servers.disk(primary);
        disk.damage_block_before(disk.find_block(text.as_bytes())? + BLOCK)?;
        ensure!(read(block).await? != text, "the block is not damaged");
    }

    let printed = pair.verify().await?;
    ensure!(printed.contains("the copies differ in 8 KiB") && printed.contains(&id), "{printed}");
    // The standby has kept its version, and can serve it.
    for expected in ["precious-16000", "damageus-16000"] {
        pair.until("the volume is named", |now| now.problem.contains(&id) && now.current_copies == 2).await?;
        pair.ctl(&["switch-over"]).await?;
        ensure!(read(DAMAGED[0]).await? == expected, "the guest does not read {expected}");
    }
    pair.until("both copies count", |now| now.current_copies == 2).await?;

    write(DAMAGED[1], "newer").await?;
    let printed = pair.repair(standby).await?;
    println!("{printed}");
    let place = format!("{id}.img at byte {}", DAMAGED[0] * BLOCK);
    ensure!(printed.contains(&place) && printed.contains("repaired blocks: 1"), "{printed}");
    let found = [read(DAMAGED[0]).await?, read(DAMAGED[1]).await?];
    ensure!(found == ["precious-16000", "newer"], "{found:?}");
    pair.expect_equal_copies().await?;
    pair.until("the warning has ended", |now| now.problem.is_empty()).await?;
    pair.expect_healed("a damaged block on the primary, recovered from the standby").await
}

async fn bad_sector_of_standby(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    // XFS reads the last block when it is mounted.
    pair.servers.disk(standby).spoil_block(ServerPair::POOL_BYTES - BLOCK);
    let printed = pair.verify().await?;
    ensure!(printed.contains("the copies differ in 4 KiB"), "{printed}");
    pair.until("the block is reported", |now| now.problem.contains("4 KiB") && now.current_copies == 2)
        .await?;
    pair.expect_refused(&["switch-over"], "cannot read some blocks").await?;

    let printed = pair.repair(primary).await?;
    ensure!(printed.contains("repaired blocks: 1"), "{printed}");
    pair.until("the warning has ended", |now| now.problem.is_empty()).await?;
    pair.ctl(&["switch-over"]).await?;
    pair.expect_healed("a bad sector of the standby, repaired before a switch-over").await
}
