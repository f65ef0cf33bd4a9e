//! Faults of disks that one server would get over.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::vm::{MEMBER, POOL, ServerPair, VmLab};

use crate::mirrored::{Choices, Mirrored};
use crate::writer::PROGRESS_MS;

/// Blocks of the preallocated volume that no writer reaches.
const BLOCKS: [u64; 2] = [14_000, 15_000];

pub(in crate::cases) async fn small_faults_stay_small(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices { class: &[], ..Choices::MANUAL }).await?;
    let result = async {
        bad_sector_on_each_disk(&mut pair).await?;
        lost_system_disk(&mut pair).await
    };
    let result = result.await;
    pair.finish(result).await
}

/// What `dd` with these operands prints on the node of the preallocated volume, which is `$0`.
async fn dd(pair: &Mirrored<'_>, operands: &str) -> Result<String> {
    let (volume, _, node) = &pair.writers[1];
    let argv = ["sh", "-c", &format!("dd bs=4k count=1 status=none {operands}"), &volume.data()];
    Ok(pair.lab.guest(node)?.try_run(&argv, "", Duration::from_millis(PROGRESS_MS)).await?.stderr)
}

async fn read(pair: &Mirrored<'_>, block: u64) -> Result<String> {
    dd(pair, &format!("if=$0 of=/dev/null iflag=direct skip={block}")).await
}

async fn write(pair: &Mirrored<'_>, block: u64) -> Result<()> {
    let printed = dd(pair, &format!("if=/dev/urandom of=$0 oflag=direct seek={block}")).await?;
    ensure!(printed.is_empty(), "{printed}");
    Ok(())
}

/// The byte of the disks at which that volume has this block.
async fn place_of(pair: &Mirrored<'_>, primary: usize, block: u64) -> Result<u64> {
    let script = format!("xfs_io -r -c bmap {POOL}/volumes/{}.img", pair.writers[1].0.id);
    let (map, sector) = (pair.servers.guest(primary).sh(&script).await?, 8 * block);
    let place = map.lines().skip(1).find_map(|line| {
        let numbers = Vec::from_iter(
            line.split(|it: char| !it.is_ascii_digit()).filter_map(|it| it.parse::<u64>().ok()),
        );
        let [_, first, last, on_disk, _] = numbers[..] else { return None };
        (first..=last).contains(&sector).then(|| 512 * (on_disk + sector - first))
    });
    place.context(map)
}

async fn bad_sector_on_each_disk(pair: &mut Mirrored<'_>) -> Result<()> {
    let (first, second) = pair.roles().await?;
    let mut last_place = 0;
    for (server, block) in [first, second].into_iter().zip(BLOCKS) {
        write(pair, block).await?;
        last_place = place_of(pair, first, block).await?;
        pair.servers.disk(server).spoil_block(last_place);
    }
    let logged = pair.servers.console(first).len();
    let printed = read(pair, BLOCKS[0]).await?;
    ensure!(printed.is_empty(), "the other disk has that block: {printed}");
    let named = format!("cannot read the block at byte {last_place},");
    pair.until("the second bad sector is found", |now| now.problem.contains(&named)).await?;

    for _ in 0..2 {
        let printed = read(pair, BLOCKS[1]).await?;
        ensure!(printed.contains("error"), "a bad sector was read: {printed}");
    }
    pair.expect_records().await?;
    pair.servers.cut_power(second)?;
    pair.servers.boot(pair.lab, second).await?;
    pair.expect_progress().await?;
    ensure!(read(pair, BLOCKS[1]).await?.contains("error"), "a bad sector was read after the reboot");
    pair.expect_progress().await?;
    ensure!(!pair.servers.console(first)[logged..].contains("Forget"), "the failed copy was given up");

    write(pair, BLOCKS[1]).await?;
    pair.expect_healed("a bad sector on each disk, and a power cut").await
}

/// The primary has the only current copy then.
async fn lost_system_disk(pair: &mut Mirrored<'_>) -> Result<()> {
    let (primary, standby) = pair.roles().await?;
    pair.servers.guest(standby).terminate(MEMBER).await?;
    pair.until_alone().await?;
    pair.servers.system_disk(primary).set_broken(true);
    // This empties the activity log, so that the next writes have to update the metadata.
    pair.servers.guest(primary).sh("/lib/drbd/drbdsetup-84 disk-options 4420 --al-extents=67").await?;
    write(pair, BLOCKS[0]).await?;
    pair.expect_progress().await?;

    // The other server must not be refused for its smaller disk.
    pair.servers.enlarge_disk(primary, 8 << 20).await?;
    pair.servers.cut_power(primary)?;
    pair.servers.system_disk(primary).set_broken(false);
    pair.servers.start_member(standby).await?;
    pair.servers.reinstall(pair.lab, primary).await?;
    pair.until("the copy is not trusted", |now| now.problem.contains("has lost its disk")).await?;
    pair.ctl(&["take-over", "--to", &ServerPair::address(primary), "--lose-acknowledged-writes"]).await?;
    pair.expect_healed("a lone primary's pool disk on a new system").await
}
