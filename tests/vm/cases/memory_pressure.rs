//! A server that is also a node runs out of memory while it has dirty pages of a volume.
//!
//! These pages are freed only after the target has written them, for which it allocates with `GFP_KERNEL` and without a reserve
//! (`nvmet_tcp_map_data`). A pass shows that the machine survived this load, not that it cannot deadlock.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use tests::ctl::empty_trash;
use tests::requests::MIB;
use tests::vm::{Guest, NODES, VmLab};
use tokio::time::timeout;

use crate::volume::{Kind, Volume};
use crate::writer::Writer;

const NODE: &str = NODES[0];
const ROUND: &str = include_str!("memory_pressure.sh");
/// The kernel's default, and one that lets dirty pages fill the memory.
const DIRTY_RATIOS: [&str; 2] = ["20", "90"];
/// Leaves time for the reboots within the limit of a case.
const LIMIT: Duration = Duration::from_secs(360);

/// Sends the stacks of hung tasks to the console, and leaves 192 MiB available: half of what a round writes.
const PREPARE: &str = r"dmesg -c >/dev/null; dmesg -n 7
    echo 60 >/proc/sys/kernel/hung_task_timeout_secs
    echo 10 >/proc/sys/kernel/hung_task_check_interval_secs
    echo 0 >/proc/sys/vm/oom_dump_tasks
    dd if=/dev/urandom of=/tmp/pattern bs=1M count=8 iflag=fullblock
    mkdir /ballast; mount -t ramfs ballast /ballast
    spare=$(awk '/^MemAvailable/ { print int($2 / 1024) - 192 }' /proc/meminfo)
    [ $spare -le 0 ] || dd if=/dev/zero of=/ballast/file bs=1M count=$spare";

/// Figures of a round that are 0 without pressure.
const PROOFS: [&str; 3] = ["direct_reclaims", "memory_stall_ms", "most_unwritten_kib_at_low_memory"];

/// A name, the kernel's messages, and whether they fail the case.
const SYMPTOMS: [(&str, &[&str], bool); 5] = [
    ("hung tasks", &["blocked for more than"], true),
    ("I/O errors", &["I/O error", "I/O Error", "EXT4-fs error"], true),
    ("allocation failures", &["page allocation failure", "failed to map data"], false),
    ("resets", &["Reconnecting in", "resetting controller"], false),
    ("stack dumps of the target", &["Workqueue: nvmet"], false),
];

pub(super) async fn server_is_a_node(lab: &mut VmLab) -> Result<()> {
    let mut volume = Volume::with_size(lab, "pressure", Kind::Ext4, 640 * MIB).await?;
    let own_machine = lab.guest(NODE)?;
    let outcome = timeout(LIMIT, write_under_pressure(lab, &mut volume)).await.unwrap_or_else(|_| {
        Err(anyhow!("not finished after {LIMIT:?}; target.console has the progress and any hung tasks"))
    });
    let cleaned = async {
        lab.move_node_back(own_machine).await?;
        volume.detach(lab, NODE).await?;
        volume.delete(lab).await?;
        empty_trash(lab.cluster()).await
    };
    outcome.and(cleaned.await)
}

async fn write_under_pressure(lab: &mut VmLab, volume: &mut Volume) -> Result<()> {
    let server = lab.target();
    lab.move_node_to_target(NODE).await?;
    volume.bring(lab, NODE).await?;
    let writer = Writer::start_slowly(lab, NODE, volume).await?;
    server.sh(PREPARE).await?;
    for ratio in DIRTY_RATIOS {
        let outcome = round(&server, volume, &writer, ratio).await;
        outcome.and(report_symptoms(&server).await).with_context(|| format!("with dirty_ratio {ratio}"))?;
    }
    writer.stop().await?;
    writer.check(lab, NODE, writer.acknowledged().await?).await?;
    volume.take(lab, NODE).await
}

async fn round(server: &Guest, volume: &Volume, writer: &Writer, ratio: &str) -> Result<()> {
    let (begun, since) = (Instant::now(), writer.acknowledged().await?);
    let output = server.try_run(&["sh", "-euc", ROUND, "round", &volume.target(), ratio], "", LIMIT).await?;
    ensure!(output.status == Some(0), "the load failed: {output:?}");
    let (took, figures) = (begun.elapsed(), output.stdout.trim().replace('\n', ", "));
    println!("vm: memory pressure: dirty_ratio {ratio}, {took:.0?}: {figures}");
    writer.expect_progress().await?;
    println!("vm: memory pressure: longest durable write {:.1?}", writer.longest_write(since).await?);
    for name in PROOFS {
        let value =
            output.stdout.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok());
        ensure!(value.is_some_and(|value| value > 0), "there was no pressure: {name} is {value:?}");
    }
    Ok(())
}

async fn report_symptoms(server: &Guest) -> Result<()> {
    let log = server.sh("dmesg -c").await?;
    let (mut counts, mut failures) = (Vec::<String>::new(), Vec::<&str>::new());
    for (name, messages, is_failure) in SYMPTOMS {
        let lines: Vec<&str> =
            log.lines().filter(|line| messages.iter().any(|message| line.contains(*message))).collect();
        counts.push(format!("{} {name}", lines.len()));
        if is_failure {
            failures.extend(lines);
        }
    }
    println!("vm: memory pressure: {}", counts.join(", "));
    ensure!(failures.is_empty(), "the kernel reports:\n{}", failures.join("\n"));
    Ok(())
}
