//! The upgrade of a release's servers with systemd, while a node writes. The first machine has a single pool, and shares a further one
//! with the second machine as a pair. The second machine's kernel is also the node.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::dev::{Appliance, Cluster};
use tests::requests::retry_for;
use tests::tools;
use tests::vm::DebianMachine;

use crate::setup_pair::{
    CACHES_OFF, FIRST_POOL, FURTHER_POOL, PATIENCE_MS, apply_values, commands, create_volume, csi,
    expect_whole, of_further, start_machines,
};
use crate::{SERVICE_IS_CURRENT, SETUP, expect, here};

pub(crate) const LAST_RELEASE: &str = "61e204e";
/// 0.3.0, whose logins and units an upgrade has to convert.
pub(crate) const RELEASE_WITH_SUDO: &str = "3d33e8b";
/// Each pool with its address and its port. Its index is that of its NVMe controller on the node.
const POOLS: [(&str, &str, u16); 2] = [(FIRST_POOL, "10.0.0.2", 4420), (FURTHER_POOL, "10.0.0.4", 4421)];

/// Prints the options with which a node connects to the only volume of the port `$port`.
const CONNECT_OPTIONS: &str = r#"cd /sys/kernel/config/nvmet
    for nqn in $(ls ports/$port/subsystems); do
        [ -e subsystems/$nqn/namespaces/1 ] || continue
        host=$(ls subsystems/$nqn/allowed_hosts); key=$(cat hosts/$host/dhchap_key)
        echo "nqn=$nqn,hostnqn=$host,hostid=$(cat /proc/sys/kernel/random/uuid)${key:+,dhchap_secret=$key}"
    done"#;

/// Writes ascending numbers to the device of the NVMe controller `$1`, and reads each back. Its first error ends it.
const WRITER: &str = r#"number=0
    while :; do
        number=$((number + 1)); printf %4096d $number >/run/block-$1
        dd if=/run/block-$1 of=/dev/nvme$1n1 bs=4096 oflag=direct conv=nocreat status=none
        dd if=/dev/nvme$1n1 bs=4096 count=1 iflag=direct status=none | cmp - /run/block-$1
        echo $number >>/run/written-$1; sleep 1
    done"#;

/// Waits until each writer has completed two more writes.
const WRITERS_GO_ON: &str = r#"for index in 0 1; do
        goal=$(($(wc -l </run/written-$index) + 2))
        until [ $(wc -l </run/written-$index) -ge $goal ]; do
            systemctl --quiet is-active writer-$index || { journalctl -u writer-$index; dmesg | tail; exit 1; }
            sleep 1
        done
    done"#;

/// No login uses sudo or serves a pool by itself, and no unit of 0.3.0 is left.
const IS_CONVERTED: &str = r#"test -z "$(find /etc/sudoers.d -name 'rds-csi*')"
    test -z "$(getent passwd | grep ^rds-csi | grep -v ':/usr/lib/rds-csi/serve$')"
    test -z "$(pgrep -af '^rds-csi storage-server serve|^/usr/bin/rds-csi storage-server guard-space')"
    test -z "$(pgrep -u root -af '^rds-csi storage-server login')"
    cmp /usr/bin/rds-csi /proc/$(systemctl show --value -p MainPID rds-csi-pair@large)/exe
    test $(systemctl show --value -p ActiveState rds-csi-pool@large) = inactive"#;

/// The logins work with the forced command that 0.3.0 has written.
const KEEPS_OLD_COMMAND: &str = "grep -q 'sudo -n' /var/lib/rds-csi/pools/large/.ssh/authorized_keys";

pub(crate) async fn run(commit: &str, pass: impl Fn(&str)) -> Result<()> {
    let mut strip = Command::new("strip");
    ensure!(strip.args(["--strip-all", "-o", "released"]).arg(tools::released(commit)?).status()?.success());
    let (first, second) = start_machines(Path::new("released")).await?;
    let mut cluster = Cluster::builder().appliance(Appliance::Linux).controllers(1).nodes(1).start().await?;
    for server in [&first, &second] {
        server.sh(CACHES_OFF).await?;
    }
    std::fs::write("server.yaml", first.sh(SETUP).await?)?;
    apply_values(&mut cluster, FIRST_POOL, false).await?;
    here(&first, &of_further(commands("## Make a pair")?).replace("pair-4420", "pair-4421"))?;
    apply_values(&mut cluster, FURTHER_POOL, true).await?;
    expect_whole(&cluster, FURTHER_POOL, "10.0.0.2").await?;
    start_writers(&cluster, &first, &second).await?;
    pass(&format!("a single server and a pair of {commit}, and a node that writes to both"));

    let program = tools::static_rds_csi()?;
    here(&first, &format!("for n in 2 3; do scp '{}' root@10.0.0.$n:rds-csi; done", program.display()))?;
    // One run converts all pools of its machine.
    for (server, setup) in [(&first, SETUP.to_owned()), (&second, of_further(SETUP))] {
        expect(server, &setup, 0, &["write /usr/bin/rds-csi", "can run"]).await?;
        expect_whole(&cluster, FURTHER_POOL, "10.0.0.2").await?;
        server.sh(IS_CONVERTED).await?;
        if commit == RELEASE_WITH_SUDO {
            server.sh(KEEPS_OLD_COMMAND).await?;
        }
        second.sh(WRITERS_GO_ON).await?;
    }
    first.sh(SERVICE_IS_CURRENT).await?;
    for (pool, ..) in POOLS {
        attach_new_volume(&cluster, pool, "new").await?;
    }
    expect(&first, &of_further(SETUP), 0, &["nothing to change"]).await?;
    second.sh(WRITERS_GO_ON).await?;
    pass("the upgrade of both machines, without a failed write");
    Ok(())
}

async fn attach_new_volume(cluster: &Cluster, pool: &str, name: &str) -> Result<()> {
    let (volume, csi) = (create_volume(cluster, pool, &format!("{name}-{pool}")).await?, csi(cluster)?);
    retry_for(PATIENCE_MS, "publish", || csi.publish(&volume, "node-a")).await.map(drop)
}

/// The machine `node` connects in place of the cluster's simulated node.
async fn start_writers(cluster: &Cluster, server: &DebianMachine, node: &DebianMachine) -> Result<()> {
    node.sh(&format!("modprobe nvme-tcp; cat >/run/writer <<'END'\n{WRITER}\nEND")).await?;
    for (index, (pool, address, port)) in POOLS.into_iter().enumerate() {
        attach_new_volume(cluster, pool, "written").await?;
        let options = server.sh(&format!("port={port}; {CONNECT_OPTIONS}")).await?;
        let options = options.trim();
        node.sh(&format!(
            "echo 'transport=tcp,traddr={address},trsvcid={port},keep_alive_tmo=120,{options}' >/dev/nvme-fabrics
            until [ -b /dev/nvme{index}n1 ]; do sleep 1; done
            : >/run/written-{index}; systemd-run --unit writer-{index} sh -e /run/writer {index}"
        ))
        .await?;
    }
    node.sh(WRITERS_GO_ON).await.map(drop)
}
