//! A mirrored pair on two Debian machines with systemd, with the commands of docs/pair.md and real controllers.

use std::net::Ipv4Addr;
use std::path::{Path, absolute};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use csi_client::{CreateOptions, Csi, create};
use lab::dev::{Appliance, Cluster};
use serde_json::Value;
use tests::ctl::ctl_ok;
use tests::requests::{MIB, eventually_within, retry_for};
use tests::tools;
use tests::vm::{Artifacts, DebianMachine, Port, Role};

use crate::{PORT, expect, expect_unchanged, here};

const MANUAL: &str = include_str!("../../docs/pair.md");
const SECOND: Port = Port { address: Ipv4Addr::new(10, 0, 0, 3), ..PORT };
const SETUP: &str = "./rds-csi storage-server setup --disk /dev/vdb --key rds-csi.pub";
const REMOVE_TABLE: &str = "sed -i '/^.pair.$/,$d' /etc/rds-csi/storage-server.toml";
const INTERFACE: &str = "$(ip -o route get 10.0.0.1 | cut -d' ' -f3)";
/// What `hdparm -W0` in a rule of udev is for a SATA disk.
pub(crate) const CACHES_OFF: &str = r#"echo 'ACTION=="add", KERNEL=="vd[bc]", ATTR{cache_type}="write through"' >/etc/udev/rules.d/60-cache.rules
    udevadm control --reload; udevadm trigger --settle --action=add --subsystem-match=block"#;
pub(crate) const PATIENCE_MS: u64 = 600_000;
/// A run of `ctl` takes time that the emulated machines need.
const POLL: Duration = Duration::from_secs(2);
/// For a change of the primary on emulated machines.
const DEADLINE: &str = "--deadline=300";
/// The names of the appliances.
pub(crate) const FIRST_POOL: &str = "pair";
pub(crate) const FURTHER_POOL: &str = "large";

/// The commands of the first block below this heading.
pub(crate) fn commands(heading: &str) -> Result<&'static str> {
    let block = MANUAL.split(heading).nth(1).and_then(|section| section.split("```sh\n").nth(1));
    block
        .and_then(|block| block.split("```").next())
        .with_context(|| format!("the manual has no commands for {heading}"))
}

/// Boots two bare machines, and copies `program` and the controllers' key to them.
pub(crate) async fn start_machines(program: &Path) -> Result<(DebianMachine, DebianMachine)> {
    let artifacts = Artifacts::find()?;
    let first = DebianMachine::start(&artifacts, "pair-0", Role::ServerWith { disk_mib: 320 }, PORT).await?;
    let second =
        DebianMachine::start(&artifacts, "pair-1", Role::ServerWith { disk_mib: 336 }, SECOND).await?;
    // One set of options has to reach both.
    let both = [first.ssh_config(), second.ssh_config()].map(std::fs::read_to_string);
    std::fs::write(first.ssh_config(), both.into_iter().collect::<Result<String, _>>()?)?;
    let copy = format!(
        "for n in 2 3; do scp '{}' root@10.0.0.$n:rds-csi; scp rds-csi.pub root@10.0.0.$n:; done",
        program.display()
    );
    here(&first, &format!("rm -f rds-csi rds-csi.pub; ssh-keygen -qt ed25519 -N '' -f rds-csi; {copy}"))?;
    Ok((first, second))
}

/// The same commands for the further pool.
pub(crate) fn of_further(commands: &str) -> String {
    commands.replace("setup --disk /dev/vdb", "--pool large setup --disk /dev/vdc")
}

pub(crate) async fn run(pass: impl Fn(&str)) -> Result<()> {
    let (mut first, mut second) = start_machines(&tools::static_rds_csi()?).await?;
    let found = format!("{SETUP} --pair-with 10.0.0.3 --floating-address 10.0.0.4");
    expect_unchanged(&first, &found, 2, &["it says `write back`", "power-loss protection"]).await?;
    first.sh(CACHES_OFF).await?;
    second.sh(CACHES_OFF).await?;
    for (flags, words) in [
        ("--pair-with 10.0.0.3 --floating-address 10.9.0.4", "is in no network of this machine"),
        ("--pair-with 10.0.0.3 --floating-address 10.0.0.2", "is in this machine's network settings"),
        ("--pair-with 10.0.0.2 --floating-address 10.0.0.4", "--pair-with: needs another machine's address"),
        ("--join rds-csi.pub", "not an invitation"),
    ] {
        expect_unchanged(&first, &format!("{SETUP} {flags}"), 2, &[words]).await?;
    }
    here(&first, commands("## Make a pair")?)?;
    expect(
        &first,
        &format!("{SETUP} --pair-with 10.0.0.3 --floating-address 10.0.0.4"),
        0,
        &["nothing to change"],
    )
    .await?;
    expect(&second, SETUP, 0, &["nothing to change"]).await?;
    for server in [&first, &second] {
        server.sh("cd /var/lib/rds-csi-server/pair-4420; ls no-cache metadata-on-disk").await?;
    }
    pass("a pair from two bare systems, as in the manual");

    let mut cluster = Cluster::builder().appliance(Appliance::Linux).controllers(1).nodes(0).start().await?;
    apply_values(&mut cluster, FIRST_POOL, true).await?;
    expect_whole(&cluster, FIRST_POOL, "10.0.0.2").await?;
    create_volume(&cluster, FIRST_POOL, "before").await?;
    pass("the printed values, and the first copy");

    first.sh(&upgrade("rds-csi-pair")).await?;
    switch_over(&cluster, FIRST_POOL, "10.0.0.2").await?;
    first.reboot().await?;
    expect_whole(&cluster, FIRST_POOL, "10.0.0.3").await?;
    second.reboot().await?;
    expect_whole(&cluster, FIRST_POOL, "10.0.0.3").await?;
    first.sh("rds-csi storage-server check").await?;
    second.sh("rds-csi storage-server check; ls /srv/rds-csi/volumes/*.img").await?;
    pass("an upgrade, a switch-over, and a reboot of each server");

    first.sh("systemctl stop rds-csi-pair; blkdiscard -f /dev/vdb; udevadm settle; systemctl start rds-csi-pair").await?;
    here(&first, commands("## Replace a disk")?)?;
    switch_over(&cluster, FIRST_POOL, "10.0.0.3").await?;
    first.sh("ls /srv/rds-csi/volumes/*.img; rds-csi storage-server verify").await?;
    pass("a replaced disk that is smaller than the other one");

    repair_and_revival(&first, &second, &cluster).await?;
    pass("a repair, a mount past DRBD beside udev, and the only current copy on a new system");

    let first_values = std::fs::read("server.yaml")?;
    further_pool_in_use(&first, &second, &mut cluster).await?;
    std::fs::write("server.yaml", first_values)?;
    pass("a further pool in use becomes a pair at its old address, as in the manual");

    second.sh("systemctl disable --now rds-csi-pair").await?;
    first.sh(commands("## Go back to one server")?).await?;
    first
        .sh(&format!(
            "{REMOVE_TABLE}; ip addr add 10.0.0.4/24 dev {INTERFACE}; mount /dev/vdb /srv/rds-csi; {SETUP} --address 10.0.0.4"
        ))
        .await?;
    apply_values(&mut cluster, FIRST_POOL, false).await?;
    eventually_within(PATIENCE_MS, "the record is found", async || {
        let status = ctl_ok(&cluster, &["status"]).await?;
        ensure!(status.contains("pair forget"), "{status}");
        Ok(())
    })
    .await?;
    ctl_ok(&cluster, &["pair", "forget", "--appliance", FIRST_POOL]).await?;
    create_volume(&cluster, FIRST_POOL, "after").await?;
    pass("back to one server");

    second.sh(REMOVE_TABLE).await?;
    let found = format!("{SETUP} --pair-with 10.0.0.2 --floating-address 10.0.0.7");
    expect_unchanged(&second, &found, 2, &["has DRBD's metadata"]).await?;
    second.sh("wipefs --all --types drbd /dev/vdb; udevadm settle").await?;
    expect_unchanged(&second, &found, 2, &["may be an older copy"]).await?;
    pass("the former standby founds no pair");
    Ok(())
}

/// The first server is the primary. A mark stands in for its bad sector, and the removal of its files for a new system.
async fn repair_and_revival(first: &DebianMachine, second: &DebianMachine, cluster: &Cluster) -> Result<()> {
    let shows = async |words: &str| {
        eventually_within(PATIENCE_MS, words, async || {
            tokio::time::sleep(POLL).await;
            let shown = ctl_ok(cluster, &["pair"]).await?;
            ensure!(shown.contains(words), "{shown}");
            Ok(())
        })
        .await
    };
    second.sh("systemctl stop rds-csi-pair").await?;
    shows("alone").await?;
    let overwrite =
        format!("{}touch /run/rds-csi/pair-4420/bypassing; xfs_repair", commands("## A bad sector")?);
    first.sh(&commands("## Repair the file system")?.replace("xfs_repair", &overwrite)).await?;
    first
        .sh("udevadm settle; findmnt /srv/rds-csi | grep loop; realpath /dev/disk/by-uuid/* | grep vdb")
        .await?;

    first
        .sh(&format!("systemctl disable --now rds-csi-pair; rm -r /var/lib/rds-csi-server/*; {REMOVE_TABLE}"))
        .await?;
    second.sh("systemctl start rds-csi-pair").await?;
    expect_unchanged(first, SETUP, 2, &["only current copy"]).await?;
    first.sh("rm /etc/udev/rules.d/69-rds-csi-pair.rules; udevadm control --reload; udevadm trigger --settle /dev/vdb").await?;
    let wrong_disk = commands("## Replace a disk")?.replace(
        "vdb --key rds-csi.pub --join - > server.yaml",
        "vdc --key rds-csi.pub --join - >said 2>&1 || true",
    );
    here(first, &format!("{wrong_disk}grep '/dev/vdb has a copy' said"))?;
    here(first, commands("## Replace a disk")?)?;
    shows("has lost its disk").await?;
    ctl_ok(cluster, &["pair", "take-over", "--to", "10.0.0.2", "--lose-acknowledged-writes", DEADLINE])
        .await?;
    expect_whole(cluster, FIRST_POOL, "10.0.0.2").await?;
    first.sh("ls /srv/rds-csi/volumes/*.img").await.map(drop)
}

/// A script that installs another program. The unit then has to run that program.
fn upgrade(unit: &str) -> String {
    format!(
        r#"echo >>rds-csi; {SETUP}; timeout 300 sh -c 'until process=/proc/$(systemctl show --value -p MainPID {unit})
        cmp -s rds-csi $process/exe
        do sleep 2; done'"#
    )
}

/// Its address is 10.0.0.6.
async fn further_pool_in_use(
    first: &DebianMachine,
    second: &DebianMachine,
    cluster: &mut Cluster,
) -> Result<()> {
    let single = of_further(SETUP);
    // Not the port that the other server would choose.
    first.sh("mkdir -p /etc/rds-csi/pools; printf 'directory = \"/srv/rds-csi-large\"\\nlisten = \"10.0.0.6:4425\"\\n' >/etc/rds-csi/pools/large.toml").await?;
    let values =
        first.sh(&format!("ip addr add 10.0.0.6/32 dev {INTERFACE}; {single} --address 10.0.0.6")).await?;
    std::fs::write("server.yaml", values)?;
    apply_values(cluster, FURTHER_POOL, false).await?;
    create_volume(cluster, FURTHER_POOL, "in-use").await?;

    let shared = format!("{single} --pair-with 10.0.0.3 --floating-address 10.0.0.4");
    expect_unchanged(first, &shared, 2, &["has to listen on all addresses"]).await?;
    let listen_on_all = commands("## Add a second server")?
        .replace("rds-csi-exports", "rds-csi-exports@large")
        .replace("storage-server.toml", "pools/large.toml")
        .replace("rds-csi-pool", "rds-csi-pool@large");
    first.sh(&listen_on_all).await?;
    first.sh("grep -xF 0.0.0.0 /sys/kernel/config/nvmet/ports/4425/addr_traddr").await?;
    expect_unchanged(first, &shared, 2, &["each pair needs its own"]).await?;
    let busy =
        format!("exec 3</srv/rds-csi-large; {single} --pair-with 10.0.0.3 --floating-address 10.0.0.6");
    expect_unchanged(first, &busy, 2, &["has to be unmounted, but is in use by"]).await?;
    let convert = of_further(commands("2. Run the commands of a")?)
        .replace("10.0.0.2", "10.0.0.6")
        .replace("10.0.0.5", "10.0.0.2")
        .replace("pair-4420", "pair-4425");
    here(first, &convert)?;
    apply_values(cluster, FURTHER_POOL, true).await?;
    switch_over(cluster, FURTHER_POOL, "10.0.0.2").await?;
    second.sh(&format!("ls /srv/rds-csi-large/volumes/*.img; {}", upgrade("rds-csi-pair@large"))).await?;
    expect_whole(cluster, FURTHER_POOL, "10.0.0.3").await?;
    create_volume(cluster, FURTHER_POOL, "mirrored").await?;
    first.sh("test $(systemctl show --value -p ActiveState rds-csi-pool@large) = inactive").await?;
    expect_whole(cluster, FIRST_POOL, "10.0.0.2").await
}

/// As the chart would, but with the timeouts that emulated machines need.
pub(crate) async fn apply_values(cluster: &mut Cluster, pool: &str, with_pair: bool) -> Result<()> {
    let values: Value = serde_saphyr::from_str(&std::fs::read_to_string("server.yaml")?)?;
    let printed = values.get("appliance").unwrap_or(&values["appliances"][pool]);
    let mut settings = serde_json::json!({
        "login": {
            "kind": printed["kind"], "address": printed["address"], "host_keys": [printed["hostKeys"]],
            "private_key_file": absolute("rds-csi")?, "connect_timeout_ms": 100_000, "read_timeout_ms": 30_000,
        },
        "volumes": { "nvme_address": printed["address"], "volume_path": "/volumes" },
    });
    if pool == FURTHER_POOL {
        settings["login"]["user"] = printed["sshUser"].clone();
        settings["volumes"]["nvme_port"] = printed["nvmePort"].clone();
    }
    if with_pair {
        settings["login"]["pair"] = printed["pair"].clone();
    }
    let (name, settings) = (cluster.controllers().remove(0), toml::Value::try_from(settings)?);
    cluster.terminate(&name).await?;
    cluster.change_appliances(&name, |all| drop(all.insert(pool.to_owned(), settings)))?;
    cluster.start(&name)?;
    cluster.wait_until_ready(&name).await
}

pub(crate) async fn expect_whole(cluster: &Cluster, pool: &str, primary: &str) -> Result<()> {
    eventually_within(PATIENCE_MS, "both copies are current", async || {
        tokio::time::sleep(POLL).await;
        let shown = ctl_ok(cluster, &["pair", "--appliance", pool]).await?;
        let serves = |line: &str| line.starts_with(primary) && line.contains(" yes ");
        ensure!(shown.contains("mirrored; current copies: 2") && shown.lines().any(serves), "{shown}");
        Ok(())
    })
    .await
}

/// Begins once the pair is whole with this primary and has no problem, and ends when it is whole with the other one.
pub(crate) async fn switch_over(cluster: &Cluster, pool: &str, primary: &str) -> Result<()> {
    expect_whole(cluster, pool, primary).await?;
    eventually_within(PATIENCE_MS, "the standby is ready", async || {
        tokio::time::sleep(POLL).await;
        let shown = ctl_ok(cluster, &["pair", "--pool", pool, "--output=json"]).await?;
        let pairs: Value = serde_json::from_str(&shown)?;
        ensure!(pairs[pool]["problem"] == "", "{shown}");
        Ok(())
    })
    .await?;
    ctl_ok(cluster, &["pair", "switch-over", "--pool", pool, DEADLINE]).await?;
    expect_whole(cluster, pool, if primary == "10.0.0.2" { "10.0.0.3" } else { "10.0.0.2" }).await
}

pub(crate) fn csi(cluster: &Cluster) -> Result<Csi> {
    cluster.csi(&cluster.controllers()[0])
}

/// Returns its ID.
pub(crate) async fn create_volume(cluster: &Cluster, pool: &str, name: &str) -> Result<String> {
    let csi = csi(cluster)?;
    let request = create(name, MIB).with_parameters(&[("pools", pool)]);
    Ok(retry_for(PATIENCE_MS, "create", || csi.create(request.clone())).await?.volume_id)
}
