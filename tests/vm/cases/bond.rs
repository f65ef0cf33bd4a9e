//! The server's address is on the bond of `docs/sizing.md`. The bond is real. Its cables are veth pairs, and its switch is a bridge
//! in the same machine, with `eth1` as the uplink.

use anyhow::{Context, Result, ensure};
use tests::vm::{Guest, NODES, VmLab};

use crate::volume::{Kind, Volume};
use crate::writer::{PROGRESS_MS, Writer};

const PAGE: &str = include_str!("../../../docs/sizing.md");
const NODE: &str = NODES[0];
/// Less than the records of [`Writer::expect_progress`].
const MIN_CARRIED_BYTES: u64 = 20 * 4096;

/// Takes the mode, the interval and the links. The switch's end of a link is `to-LINK`.
const CREATE: &str = r#"cd /sys/class/net
    # Otherwise the bridge would answer for the bond's address.
    echo 1 >/proc/sys/net/ipv4/conf/all/arp_ignore
    ip addr del 10.0.0.1/24 dev eth1
    brctl addbr switch
    ip link set eth1 master switch
    # QEMU's multicast network returns each frame to its sender.
    echo 0 >eth1/brport/learning
    ip link set switch up
    echo "$0" >bond0/bonding/mode
    echo "$1" >bond0/bonding/miimon
    for link in $2; do
        ip link add type veth
        ip link set veth0 name $link
        ip link set veth1 name to-$link
        ip link set to-$link master switch
        ip link set to-$link up
        echo +$link >bond0/bonding/slaves
    done
    ip addr add 10.0.0.1/24 dev bond0
    ip link set bond0 up"#;

/// The local ends of the established connections to port 4420. A reconnect changes them.
const CONNECTIONS: &str = r#"awk '$3 ~ /:1144$/ && $4 == "01" { print $2 }' /proc/net/tcp | sort | grep ."#;

fn setting(name: &str) -> Result<&'static str> {
    let value = PAGE.lines().find_map(|line| line.trim().strip_prefix(name));
    value.map(str::trim).with_context(|| format!("docs/sizing.md has no {name}"))
}

pub(super) async fn loses_each_link(lab: &mut VmLab) -> Result<()> {
    let mut volume = Volume::create(lab, "bond", Kind::Block, &[]).await?;
    let outcome = write_over_bond(lab, &mut volume).await;
    let cleaned = async {
        lab.restart_target().await?;
        flush_neighbours(lab).await?;
        volume.take(lab, NODE).await?;
        volume.delete(lab).await
    };
    outcome.and(cleaned.await)
}

/// The bond has another MAC address than `eth1`.
async fn flush_neighbours(lab: &VmLab) -> Result<()> {
    for node in NODES {
        lab.guest(node)?.sh("ip link set eth1 down; ip link set eth1 up").await?;
    }
    Ok(())
}

async fn write_over_bond(lab: &VmLab, volume: &mut Volume) -> Result<()> {
    let (server, links) = (lab.target(), setting("bond-slaves")?);
    for module in ["bonding", "bridge", "veth"] {
        server.load_extra_module(module).await?;
    }
    server.run(&["sh", "-euc", CREATE, setting("bond-mode")?, setting("bond-miimon")?, links]).await?;
    let links: Vec<&str> = links.split_whitespace().collect();
    plug(&server, &links).await?;
    flush_neighbours(lab).await?;

    volume.bring(lab, NODE).await?;
    let writer = Writer::start_slowly(lab, NODE, volume).await?;
    let outcome = pull_cables(&server, &lab.guest(NODE)?, &writer, &links).await;
    outcome.and(writer.stop().await)?;
    writer.check(lab, NODE, writer.acknowledged().await?).await?;
    volume.take(lab, NODE).await
}

async fn pull_cables(server: &Guest, node: &Guest, writer: &Writer, links: &[&str]) -> Result<()> {
    let connections = node.sh(CONNECTIONS).await?;
    let mut pulled = Vec::new();
    for _ in links {
        let link = carrying_link(server, writer).await?;
        ensure!(!pulled.contains(&link), "the bond has returned to {link}");
        let since = writer.acknowledged().await?;
        pull(server, &[link.as_str()]).await?;
        writer.expect_progress().await.with_context(|| format!("without {link}"))?;
        let other = carrying_link(server, writer).await?;
        plug(server, links).await?;
        let pause = writer.longest_write(since).await?;
        println!("vm: bond: from {link} to {other}, longest write {pause:.1?} (0 if below 0.5 s)");
        pulled.push(link);
    }
    writer.expect_progress().await?;
    ensure!(node.sh(CONNECTIONS).await? == connections, "the node has reconnected");

    // The control: no path bypasses the bond, and this case detects a reconnect.
    pull(server, links).await?;
    wait_for(node, "grep -x connecting /sys/class/nvme/*/state").await?;
    plug(server, links).await?;
    writer.expect_progress().await.context("after the loss of both links")?;
    ensure!(node.sh(CONNECTIONS).await? != connections, "the reconnect was not detected");
    Ok(())
}

/// The active link. Fails unless the writer's records arrive on it.
async fn carrying_link(server: &Guest, writer: &Writer) -> Result<String> {
    let link = server.sh("cat /sys/class/net/bond0/bonding/active_slave").await?;
    let received = format!("cat /sys/class/net/{link}/statistics/rx_bytes");
    let before: u64 = server.sh(&received).await?.parse()?;
    writer.expect_progress().await?;
    let bytes = server.sh(&received).await?.parse::<u64>()? - before;
    ensure!(bytes >= MIN_CARRIED_BYTES, "{link} is active, but has received only {bytes} bytes");
    Ok(link)
}

/// At the switch's end, so that the bond has to detect the loss of the carrier.
async fn pull(server: &Guest, links: &[&str]) -> Result<()> {
    for link in links {
        server.sh(&format!("ip link set to-{link} down")).await?;
    }
    Ok(())
}

/// Returns when the bond can use the links, and the switch forwards on them.
async fn plug(server: &Guest, links: &[&str]) -> Result<()> {
    for link in links {
        server.sh(&format!("ip link set to-{link} up")).await?;
        wait_for(server, &format!("grep -x up /sys/class/net/{link}/bonding_slave/mii_status")).await?;
        wait_for(server, &format!("grep -x 3 /sys/class/net/to-{link}/brport/state")).await?;
    }
    Ok(())
}

async fn wait_for(guest: &Guest, script: &str) -> Result<()> {
    guest.eventually(script, PROGRESS_MS, async || guest.sh(script).await).await.map(drop)
}
