//! Encrypted pools on Debian with systemd: one server with a node, the TPM, and a pair.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, ensure};
use lab::dev::{Appliance, Cluster};
use tests::tools;
use tests::vm::{Artifacts, DebianMachine, Port, Role};

use crate::setup_pair::{
    CACHES_OFF, FIRST_POOL, apply_values, create_volume, expect_whole, of_further, switch_over,
};
use crate::{PORT, SETUP, attach_a_volume, controller, expect, expect_unchanged, here};

const SECOND: Port = Port { address: Ipv4Addr::new(10, 0, 0, 3), ..PORT };
const KEYS: &str = r"echo 'the key of the pool' >key; printf 'the key of the pool\r\n' >key.windows; echo 'not the key at all' >wrong";
const UNLOCK: &str = "rds-csi storage-server unlock --encryption-key";
const UNINSTALL: &str = "./rds-csi storage-server uninstall";
const LOCKED: &str = "the pool is locked";
/// A locked pool leaves jobs, so systemd does not call itself running.
const HAS_BOOTED: &str = "systemctl is-active multi-user.target";

fn setup(how: &str) -> String {
    format!("{SETUP} --encrypt {how} --encryption-key key")
}

async fn start(name: &str, port: Port) -> Result<DebianMachine> {
    DebianMachine::start(&Artifacts::find()?, name, Role::ServerWith { disk_mib: 352 }, port).await
}

async fn start_server(name: &str, port: Port) -> Result<DebianMachine> {
    let server = start(name, port).await?;
    here(&server, "[ -e rds-csi ] || ssh-keygen -qt ed25519 -N '' -f rds-csi")?;
    server.feed("cat >rds-csi; chmod +x rds-csi", &tools::static_rds_csi()?).await?;
    server.feed(&format!("cat >rds-csi.pub; {KEYS}"), "rds-csi.pub".as_ref()).await?;
    Ok(server)
}

pub(crate) async fn run(pass: impl Fn(&str)) -> Result<()> {
    let (mut server, node) = tokio::try_join!(start_server("luks-0", PORT), start("luks-1", SECOND))?;
    let (first, further) = (setup("passphrase"), of_further(&setup("file")));
    expect_unchanged(&server, &format!("{first} --dry-run"), 0, &["cryptsetup-bin", "encrypt /dev/vdb"])
        .await?;
    let killed = format!(
        "mkdir bin; cat >bin/cryptsetup <<'END'\n#!/bin/sh\n/usr/sbin/cryptsetup \"$@\" || exit
        [ $1 != luksFormat ] || kill -9 $PPID\nEND\nchmod +x bin/*; PATH=$PWD/bin:$PATH {further} || exit $?"
    );
    let values = expect(&server, &first, 0, &["format /dev/mapper/rds_csi_luks", "each boot needs"]).await?;
    expect(&server, &killed, 128 + 9, &["encrypt /dev/vdc"]).await?;
    let of_large = expect(&server, &further, 0, &["as empty", "store the key"]).await?;
    ensure!(!format!("{values}{of_large}").contains("key of the pool"));
    server.sh("fstrim /srv/rds-csi; test $(stat -c %a /etc/rds-csi/keys/*) = 600").await?;
    pass("a pool with a passphrase, and after a killed run a further one with a file");

    expect(&server, SETUP, 0, &["nothing to change"]).await?;
    let wrong = format!("{SETUP} --encrypt file --encryption-key wrong");
    expect_unchanged(&server, &wrong, 2, &["--encryption-key: does not unlock"]).await?;
    pass("a second run, and a wrong key");

    // The header is enough for a clone.
    let clone = server.sh("head -c 17M /dev/vdb >/tmp/clone; losetup --find --show /tmp/clone").await?;
    let clone = clone.trim();
    expect(&server, &format!("{UNINSTALL} --erase-disk {clone}"), 2, &["not on this disk"]).await?;
    expect(&server, &first.replace("/dev/vdb", clone), 2, &["with the same UUID"]).await?;
    server.sh(&format!("losetup --detach {clone}; rm /tmp/clone; sync")).await?;
    pass("a clone is not taken for the pool's disk");

    attach_a_volume(&values, 4420).await?;
    attach_a_volume(&of_large, 4421).await?;
    connect_and_write(&server, &node).await?;
    server.cut_power()?;
    node.sh("systemd-run --unit=reader --same-dir sh -c 'dd if=/dev/nvme0n1 of=read bs=64k count=1 iflag=direct; touch ended'").await?;
    server.boot_until(HAS_BOOTED).await?;
    server.sh("until systemctl is-active rds-csi-exports@large; do sleep 2; done; ls /sys/kernel/config/nvmet/ports/4421/subsystems/*volume").await?;
    expect(&server, "rds-csi storage-server check", 1, &[LOCKED]).await?;
    let refusal =
        controller(&values, "rds-csi")?.fencing.highest_term().await.err().context("the pool answers")?;
    ensure!(refusal.to_string().contains(LOCKED), "{refusal}");
    expect(&server, &format!("{UNLOCK} wrong"), 1, &["--encryption-key: does not unlock"]).await?;
    node.sh("dmesg --clear; until dmesg | grep 'Failed reconnect' || [ -e ended ]; do sleep 1; done; test ! -e ended").await?;
    pass("after a power cut, one pool serves, and a node waits for the locked one");

    server.sh(&format!("{UNLOCK} - <key.windows")).await?;
    node.sh("until [ -e ended ]; do sleep 1; done; cmp written read").await?;
    controller(&values, "rds-csi")?.fencing.begin_term(8).await?;
    server.sh("grep -rq plaintext /srv/rds-csi/csi; ! grep -q plaintext /dev/vdb").await?;
    pass("the node reads its acknowledged write, which the disk does not show");

    drop(node);
    server.try_sh("systemctl reboot").await?;
    server.wait_until_off().await?;
    server.boot_until(HAS_BOOTED).await?;
    server
        .sh(r"until grep -q Socket= /run/systemd/ask-password/ask.*; do sleep 1; done
        /usr/lib/systemd/systemd-reply-password 1 $(sed -n 's/^Socket=//p' /run/systemd/ask-password/ask.*) <key
        for unit in rds-csi-exports rds-csi-exports@large; do until systemctl is-active $unit; do sleep 2; done; done")
        .await?;
    pass("a reboot, and the passphrase at systemd's prompt");

    expect(&server, UNINSTALL, 2, &["nodes are attached", "nothing was changed"]).await?;
    server
        .sh(&format!(
            "for pool in '' --pool=large; do rds-csi storage-server $pool cut-all --nodes-are-off; done
            {UNINSTALL} --pool large; ls /etc/rds-csi/keys/*.key /srv/rds-csi-large/csi/* /usr/bin/rds-csi
            grep large /etc/crypttab; systemctl is-active rds-csi-exports; ! id rds-csi-large"
        ))
        .await?;
    expect(&server, &format!("{UNINSTALL} --erase-disk /dev/vdc"), 2, &["is not the disk"]).await?;
    // As on a new machine.
    server
        .sh(&format!(
            "umount /srv/rds-csi-large; systemctl stop systemd-cryptsetup@rds_csi_luks_large
            sed -i /large/d /etc/crypttab /etc/fstab; rm /etc/rds-csi/keys/*; systemctl daemon-reload
            {further}; ls /srv/rds-csi-large/csi/*"
        ))
        .await?;
    pass("uninstall keeps a pool and its key, and setup takes the disk again");

    server
        .sh(&format!(
            "{UNINSTALL} --pool large --erase-disk /dev/vdc --with-data $(cryptsetup luksUUID /dev/vdc)
            {UNINSTALL}; {UNINSTALL} --erase-disk /dev/vdb --with-data $(cryptsetup luksUUID /dev/vdb)"
        ))
        .await?;
    let left = server
        .sh("find /etc /srv /usr/bin /usr/lib/systemd /var/lib /dev/mapper -name '*rds?csi*'; nft list tables
        grep rds.csi /etc/fstab /etc/crypttab /etc/passwd || true; wipefs /dev/vdb /dev/vdc")
        .await?;
    ensure!(left.is_empty(), "uninstall has left:\n{left}");
    pass("uninstall with --erase-disk leaves nothing");
    Ok(())
}

async fn connect_and_write(server: &DebianMachine, node: &DebianMachine) -> Result<()> {
    let prefix = "nqn.2000-02.com.example:4420";
    let key = server.sh(&format!("cat /sys/kernel/config/nvmet/hosts/{prefix}:node-a/dhchap_key")).await?;
    let secret =
        if key.starts_with("DHHC") { format!(",dhchap_secret={}", key.trim()) } else { String::new() };
    let options = format!(
        "transport=tcp,traddr=10.0.0.2,trsvcid=4420,nqn={prefix}:volume,hostnqn={prefix}:node-a,\
         hostid=11111111-1111-4111-8111-111111111111,ctrl_loss_tmo=-1,reconnect_delay=2{secret}"
    );
    node.sh(&format!(
        "modprobe nvme-tcp; echo '{options}' >/dev/nvme-fabrics; until [ -b /dev/nvme0n1 ]; do sleep 1; done
        yes plaintext | head -c 64k >written; dd if=written of=/dev/nvme0n1 bs=64k oflag=direct"
    ))
    .await
    .map(drop)
}

/// swtpm runs inside the machine, so the unit of the boot is started without a boot.
pub(crate) async fn with_tpm(pass: impl Fn(&str)) -> Result<()> {
    let new_tpm =
        "systemctl stop swtpm || true; while [ -e /dev/tpmrm0 ]; do sleep 1; done; modprobe tpm_vtpm_proxy
        systemd-run --collect --unit=swtpm swtpm chardev --vtpm-proxy --tpm2 --tpmstate dir=$(mktemp -d)
        until [ -e /dev/tpmrm0 ]; do sleep 1; done; udevadm settle";
    let relock = "systemctl stop rds-csi-exports; until umount /srv/rds-csi; do sleep 1; done
        until cryptsetup close rds_csi_luks; do sleep 1; done; systemctl restart systemd-cryptsetup@rds_csi_luks
        systemctl start rds-csi-exports";
    let server = start_server("luks-0", PORT).await?;
    expect_unchanged(&server, &setup("tpm"), 2, &["--encrypt tpm: this machine has no TPM"]).await?;
    server.sh(&format!("{new_tpm}; {}; test ! -e /etc/rds-csi/keys; {relock}", setup("tpm"))).await?;
    expect(&server, &setup("tpm"), 0, &["nothing to change"]).await?;
    pass("the TPM unlocks the pool");
    expect(&server, &format!("{new_tpm}; {relock}"), 1, &["systemd-cryptsetup"]).await?;
    expect(&server, "rds-csi storage-server check", 1, &[LOCKED]).await?;
    server.sh(&format!("{UNLOCK} key; {}; {relock}", setup("tpm"))).await?;
    pass("a lost TPM, the recovery key, and a new TPM");
    Ok(())
}

pub(crate) async fn of_pair(pass: impl Fn(&str)) -> Result<()> {
    let (first, mut second) = tokio::try_join!(start_server("luks-0", PORT), start_server("luks-1", SECOND))?;
    let found = format!("{} --pair-with 10.0.0.3 --floating-address 10.0.0.4", setup("file"));
    let join = format!("{} --join invitation", setup("passphrase"));
    expect_unchanged(&first, &found, 2, &["it says `write back`"]).await?;
    first.sh(&format!("{CACHES_OFF}; {found}")).await?;
    std::fs::write("invitation", first.sh("cat /var/lib/rds-csi-server/pair-4420/invitation").await?)?;
    second.feed(&format!("cat >invitation; {CACHES_OFF}"), "invitation".as_ref()).await?;
    expect_unchanged(&second, &format!("{SETUP} --join invitation"), 2, &["--encrypt: is needed"]).await?;
    std::fs::write("server.yaml", second.sh(&join).await?)?;
    second.sh("cd /var/lib/rds-csi-server/pair-4420; ls no-cache metadata-on-disk").await?;
    let mut cluster = Cluster::builder().appliance(Appliance::Linux).controllers(1).nodes(0).start().await?;
    apply_values(&mut cluster, FIRST_POOL, true).await?;
    expect_whole(&cluster, FIRST_POOL, "10.0.0.2").await?;
    pass("an encrypted pair");

    second.sh("sync").await?;
    second.cut_power()?;
    second.boot_until(HAS_BOOTED).await?;
    expect(&second, "rds-csi storage-server login", 1, &[LOCKED]).await?;
    create_volume(&cluster, FIRST_POOL, "meanwhile").await?;
    second.sh(&format!("{UNLOCK} key")).await?;
    expect_whole(&cluster, FIRST_POOL, "10.0.0.2").await?;
    pass("a locked standby returns");

    let close = "systemctl stop rds-csi-pair; until cryptsetup close rds_csi_luks; do sleep 1; done";
    second.sh(&format!("{close}; blkdiscard -f /dev/vdb; udevadm trigger --settle /dev/vdb; {join}")).await?;
    switch_over(&cluster, FIRST_POOL, "10.0.0.2").await?;
    second.sh("ls /srv/rds-csi/volumes/*.img").await?;
    expect(&second, "fstrim /srv/rds-csi", 1, &["not supported"]).await?;
    pass("a replaced disk, and a switch-over");

    expect(&first, UNINSTALL, 2, &["add --not-in-use"]).await?;
    second
        .sh(&format!("{UNINSTALL}; grep rds_csi_luks /etc/crypttab; ls /var/lib/rds-csi-server/pair-4420"))
        .await?;
    let erase = format!("{UNINSTALL} --not-in-use --erase-disk /dev/vdb");
    expect(&first, &erase, 2, &["may have data"]).await?;
    first.sh(&format!("{erase} --with-data $(cryptsetup luksUUID /dev/vdb); test ! -e /etc/rds-csi")).await?;
    pass("uninstall on both servers");
    Ok(())
}
