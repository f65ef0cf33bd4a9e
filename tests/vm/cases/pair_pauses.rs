//! The benchmark of the pauses that a writer sees. It prints figures, and judges none.

use std::time::Duration;

use anyhow::Result;
use tests::vm::{NODES, VmLab};

use crate::mirrored::{Choices, Mirrored, SHORT_PAUSES};
use crate::volume::{Kind, Volume};
use crate::writer::Writer;

const ROUNDS: usize = 5;

fn print(what: &str, mut pauses: Vec<Duration>) {
    pauses.sort();
    println!("vm: pause of {what}: median {:.1?} of {pauses:.1?}", pauses[pauses.len() / 2]);
}

pub(super) async fn measure(lab: &mut VmLab) -> Result<()> {
    let mut pair = Mirrored::start(lab, Choices::AUTOMATIC).await?;
    let result = of_pair(&mut pair).await;
    pair.finish(result).await?;
    of_single_server(lab).await
}

async fn of_pair(pair: &mut Mirrored<'_>) -> Result<()> {
    for what in ["a switch-over", "an automatic takeover"] {
        let mut pauses = Vec::new();
        for _ in 0..ROUNDS {
            let (primary, _) = pair.roles().await?;
            let killed = (what == "an automatic takeover").then_some(primary);
            let since = pair.writers[0].1.acknowledged().await?;
            match killed {
                Some(index) => pair.servers.cut_power(index)?,
                None => drop(pair.ctl(&["switch-over"]).await?),
            }
            pair.expect_progress().await?;
            pauses.push(pair.writers[0].1.longest_write(since).await?);
            if let Some(index) = killed {
                pair.servers.boot(pair.lab, index).await?;
            }
            pair.until_whole().await?;
        }
        print(what, pauses);
    }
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
