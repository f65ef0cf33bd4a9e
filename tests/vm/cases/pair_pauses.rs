//! The benchmark of the pauses that a writer sees. It prints figures, and judges none.

use std::time::Duration;

use anyhow::Result;
use tests::vm::{NODES, PAIR, VmLab};

use crate::mirrored::{Choices, Mirrored, SHORT_PAUSES};
use crate::volume::{Kind, Volume};
use crate::writer::Writer;

const ROUNDS: usize = 5;

fn print(what: &str, mut pauses: Vec<Duration>) {
    pauses.sort();
    println!("vm: pause of {what}: median {:.1?} of {pauses:.1?}", pauses[pauses.len() / 2]);
}

pub(super) async fn measure(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices { is_busy: false, ..Choices::AUTOMATIC }).await?;
    let result = of_pair(&mut pair).await;
    pair.finish(result).await?;
    of_single_server(lab).await
}

async fn of_pair(pair: &mut Mirrored<'_>) -> Result<()> {
    let mut volume = Volume::create(pair.lab, "usual", Kind::Block, &[("pools", PAIR)]).await?;
    volume.bring(pair.lab, NODES[0]).await?;
    let usual = Writer::start_slowly(pair.lab, NODES[0], &volume).await?;
    for (what, is_killed) in [("a switch-over", false), ("an automatic takeover", true)] {
        let (mut short_pauses, mut usual_pauses) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let (primary, _) = pair.roles().await?;
            let since = (pair.writers[0].1.acknowledged().await?, usual.acknowledged().await?);
            if is_killed {
                pair.servers.cut_power(primary)?;
            } else {
                pair.ctl(&["switch-over"]).await?;
            }
            tokio::try_join!(pair.expect_progress(), usual.expect_progress())?;
            short_pauses.push(pair.writers[0].1.longest_write(since.0).await?);
            usual_pauses.push(usual.longest_write(since.1).await?);
            if is_killed {
                pair.servers.boot(pair.lab, primary).await?;
            }
            pair.until_whole().await?;
        }
        print(what, short_pauses);
        print(&format!("{what} with the default timeouts"), usual_pauses);
    }
    usual.check(pair.lab, NODES[0], usual.acknowledged().await?).await?;
    usual.stop().await?;
    volume.take(pair.lab, NODES[0]).await?;
    volume.delete(pair.lab).await?;
    pair.expect_records().await
}

/// The machine has no firmware and no systemd to wait for.
async fn of_single_server(lab: &mut VmLab) -> Result<()> {
    let mut volume = Volume::create(lab, "single", Kind::Block, &SHORT_PAUSES).await?;
    volume.bring(lab, NODES[0]).await?;
    let (writer, mut pauses) = (Writer::start_slowly(lab, NODES[0], &volume).await?, Vec::new());
    for _ in 0..ROUNDS {
        let since = writer.acknowledged().await?;
        lab.restart_target().await?;
        writer.expect_progress().await?;
        pauses.push(writer.longest_write(since).await?);
    }
    print("a single server's reboot", pauses);
    writer.stop().await?;
    volume.take(lab, NODES[0]).await?;
    volume.delete(lab).await
}
