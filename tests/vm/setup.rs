//! `rds-csi storage-server setup` on Debian with systemd, over SSH: `tests/long setup setup-pair` runs it. It needs root, for a network
//! namespace in which the machine has the manual's address. `tests/cluster/installation/setup.rs` has the refusals that need no machine.
//! With the argument `pair`, it sets up two such machines as a mirrored pair instead, and with `upgrade` it upgrades two from the
//! last release. `upgrade-0.3.0` starts from that release instead.
//! `encryption`, `encryption-tpm` and `encryption-pair` select the parts about encrypted pools.
//! `bad-days` has `upgrade`, `authorize`, and a new system on the pool's disk.
//! `installation` is the gate's short run: the program as in the manual, a reboot, and the package. `--list` has all names.

mod setup_encryption;
mod setup_pair;
mod setup_udev;
mod setup_upgrade;

use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use backend::{ApplianceConfig, ApplianceKind, Backend, DiskSpec, ExportSpec, Host};
use clap::Parser;
use lab::freshness::file_of_release;
use libtest_mimic::{Arguments, Trial};
use serde_json::Value;
use state_machine::{AppliancePath, ByteSize, Generation, HostAddress, NodeId, Nqn, VolumeId};
use tests::tools;
use tests::vm::{Artifacts, DebianMachine, Port, Role};

const PORT: Port =
    Port { address: Ipv4Addr::new(10, 0, 0, 2), gateway: Ipv4Addr::new(10, 0, 0, 1), bridge: "storage" };
const NAMESPACE: &str = r#"ip link set lo up; ip link add storage up type bridge; ip address add 10.0.0.1/24 dev storage
    exec "$0" --in-namespace "$@""#;
const MANUAL: &str = include_str!("../../docs/linux-server.md");
const POOLS_MANUAL: &str = include_str!("../../docs/pools.md");
const SETUP: &str = "./rds-csi storage-server setup --disk /dev/vdb --key rds-csi.pub";

/// Prints what a run could change, with inodes and times.
const STATE: &str = "ls -ilR --full-time /etc/crypttab /etc/fstab /etc/passwd /etc/rds-csi /usr/bin/rds-csi /usr/lib/rds-csi \
                     /var/lib/rds-csi/.ssh /var/lib/dpkg/status /srv/rds-csi 2>&1 || true; blkid -p /dev/vdb || true";

/// The service runs the installed program, has never failed, and also has its old name.
const SERVICE_IS_CURRENT: &str = "test $(systemctl show --value --property NRestarts rds-csi-pool) = 0
    cmp /usr/bin/rds-csi /proc/$(systemctl show --value --property MainPID rds-csi-space)/exe";

/// Of the machine's files, the service can change only its own.
const SERVICE_IS_CONFINED: &str = r#"root=/proc/$(systemctl show --value --property MainPID rds-csi-pool)/root
    for path in etc run srv usr var/lib; do if touch $root/$path/written; then exit 1; fi; done"#;

/// Makes the machine bare again, but for its tools.
const UNDO: &str = "systemctl disable --now rds-csi-exports rds-csi-pool
    while ! umount /srv/rds-csi; do sleep 1; done; blkdiscard -f /dev/vdb; sed -i /rds-csi/d /etc/fstab; userdel -f rds-csi
    rm -rf /etc/rds-csi /usr/bin/rds-csi /usr/lib/rds-csi /usr/lib/systemd/system/rds-csi* /var/lib/rds-csi*
    systemctl daemon-reload";

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    harness: Arguments,
    #[arg(long, hide = true)]
    in_namespace: bool,
}

fn main() -> Result<ExitCode> {
    let Options { mut harness, in_namespace } = Options::parse();
    let started = Instant::now();
    let pass = move |name: &str| println!("PASS after {:4} s  {name}", started.elapsed().as_secs());
    let trials = vec![
        trial("server", move || single_server(pass)),
        trial("installation", move || installation(pass)),
        trial("bad-days", move || bad_days(pass)),
        trial("pair", move || setup_pair::run(pass)),
        trial("upgrade", move || setup_upgrade::run(setup_upgrade::LAST_RELEASE, pass)),
        trial("upgrade-0.3.0", move || setup_upgrade::run(setup_upgrade::RELEASE_WITH_SUDO, pass)),
        trial("encryption", move || setup_encryption::run(pass)),
        trial("encryption-tpm", move || setup_encryption::with_tpm(pass)),
        trial("encryption-pair", move || setup_encryption::of_pair(pass)),
    ];
    if harness.list {
        return Ok(libtest_mimic::run(&harness, trials).exit_code());
    }
    // Each case needs a network namespace and a directory of its own, so a run has one.
    harness.exact = true;
    harness.test_threads = Some(1);
    let name = harness.filter.get_or_insert_with(|| "server".to_owned()).clone();
    ensure!(
        trials.iter().any(|trial| !harness.is_filtered_out(trial)),
        "{name} selects no case; --list shows all names"
    );
    if !in_namespace {
        let error = Command::new("unshare")
            .args(["--net", "sh", "-ec", NAMESPACE])
            .arg(std::env::current_exe()?)
            .args(std::env::args().skip(1))
            .exec();
        return Err(error).context("cannot run unshare");
    }
    let directory = tempfile::tempdir()?;
    std::env::set_current_dir(&directory)?;
    Ok(libtest_mimic::run(&harness, trials).exit_code())
}

fn trial<F: Future<Output = Result<()>>>(name: &str, case: impl FnOnce() -> F + Send + 'static) -> Trial {
    Trial::test(name, || {
        tokio::runtime::Runtime::new()?.block_on(case()).map_err(|error| format!("{error:#}").into())
    })
}

/// Returns the server, which exports a volume, and its values.
async fn install(pass: &impl Fn(&str)) -> Result<(DebianMachine, String)> {
    let server = DebianMachine::start(&Artifacts::find()?, "setup", Role::Server, PORT).await?;
    pass("boot");
    let values = as_in_the_manual(&server).await?;
    pass("from a bare system, as in the manual");
    attach_a_volume(&values, 4420).await?;
    pass("a controller's login with the printed host keys");
    Ok((server, values))
}

async fn reboot(server: &mut DebianMachine, values: &str) -> Result<()> {
    server.reboot().await?;
    server.sh(SERVICE_IS_CURRENT).await?;
    server
        .sh("rds-csi storage-server check; ls /sys/kernel/config/nvmet/ports/4420/subsystems/*volume")
        .await?;
    ensure!(controller(values, "rds-csi")?.fencing.highest_term().await? == 7);
    Ok(())
}

async fn installation(pass: impl Fn(&str)) -> Result<()> {
    let (mut server, values) = install(&pass).await?;
    reboot(&mut server, &values).await?;
    pass("a reboot");
    server.sh(UNDO).await?;
    from_the_package(&server).await?;
    pass("from the package");
    Ok(())
}

async fn bad_days(pass: impl Fn(&str)) -> Result<()> {
    let (server, values) = install(&pass).await?;
    let is_exported = async |key: &str| {
        let volumes = controller(&values, key)?.volumes.list().await?;
        anyhow::Ok(volumes.iter().map(|disk| disk.exported).eq([true]))
    };
    server.sh("echo >>rds-csi").await?;
    expect_unchanged(&server, "./rds-csi storage-server upgrade --dry-run", 0, &["write /usr/bin/rds-csi"])
        .await?;
    server
        .sh(&format!("./rds-csi storage-server upgrade; cmp rds-csi /usr/bin/rds-csi; {SERVICE_IS_CURRENT}"))
        .await?;
    ensure!(is_exported("rds-csi").await?);
    pass("an upgrade without a disk");

    here(&server, "ssh-keygen -qt ed25519 -N '' -f second; scp second.pub root@10.0.0.2:")?;
    let authorize = "rds-csi storage-server authorize --key second.pub";
    expect_unchanged(&server, &format!("{authorize} --only"), 1, &["not authorized yet"]).await?;
    server.sh(&format!("{authorize}; {authorize} --only")).await?;
    ensure!(is_exported("second").await? && is_exported("rds-csi").await.is_err());
    pass("a new key, and only that one");

    server.sh("echo 'trash_hold_seconds = 77' >>/etc/rds-csi/storage-server.toml").await?;
    controller(&values, "second")?
        .succession
        .context("no such ability")?
        .describe(Default::default())
        .await?;
    let protections = "grep -E '^(listen|only_nodes|require_authentication|trash_hold)' /etc/rds-csi/storage-server.toml | sort";
    let before = server.sh(protections).await?;
    server.sh(&UNDO.replace("blkdiscard -f /dev/vdb;", "")).await?;
    ensure!(expect(&server, SETUP, 0, &["the settings that the pool had"]).await? == values);
    ensure!(server.sh(protections).await? == before && before.contains("only_nodes = true"), "{before}");
    ensure!(controller(&values, "rds-csi")?.volumes.list().await?.len() == 1);
    expect_unchanged(&server, &format!("{SETUP} --dry-run"), 0, &["nothing to change"]).await?;
    pass("a new system gets the pool's settings");
    Ok(())
}

async fn single_server(pass: impl Fn(&str)) -> Result<()> {
    let (mut server, values) = install(&pass).await?;
    setup_udev::hides_a_guests_disks(&server).await?;
    pass("the chart's rule hides a guest's LVM and md from udev");
    second_runs(&server, &values).await?;
    pass("a second run, a second key, an upgrade");
    refusals(&server).await?;
    pass("another disk, an older program, a firewall");
    reboot(&mut server, &values).await?;
    pass("a reboot");
    server.sh(SERVICE_IS_CONFINED).await?;
    remount(&server, &values).await?;
    pass("the pool is unmounted and mounted while the service runs");
    a_further_pool(&mut server, &values).await?;
    pass("a further pool, and a reboot with both");
    server.sh(UNDO).await?;
    disks_in_use(&server).await?;
    pass("disks in use");
    killed_runs(&server).await?;
    pass("killed runs");
    server.sh(UNDO).await?;
    from_the_package(&server).await?;
    pass("from the package");
    Ok(())
}

/// Runs a script on this machine, in which `ssh` and `scp` reach the server.
fn here(server: &DebianMachine, script: &str) -> Result<()> {
    let tools = r#"ssh() { command ssh -F "$0" "$@"; }; scp() { command scp -F "$0" "$@"; }"#;
    let status =
        Command::new("sh").arg("-ec").arg(format!("{tools}\n{script}")).arg(server.ssh_config()).status()?;
    ensure!(status.success(), "failed: {script}");
    Ok(())
}

/// Runs a script that has to end with `status`, and to print all `words` to standard error. Returns its standard output.
async fn expect(server: &DebianMachine, script: &str, status: i32, words: &[&str]) -> Result<String> {
    let output = server.try_sh(script).await?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(status) && words.iter().all(|word| said.contains(word)),
        "{script}\nexpected status {status} and {words:?}, got {}:\n{said}",
        output.status
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// The same for a script that must not change anything.
async fn expect_unchanged(
    server: &DebianMachine,
    script: &str,
    status: i32,
    words: &[&str],
) -> Result<String> {
    let before = server.sh(STATE).await?;
    let printed = expect(server, script, status, words).await?;
    let after = server.sh(STATE).await?;
    ensure!(before == after, "{script} changed\n{before}\nto\n{after}");
    Ok(printed)
}

/// Returns the values.
async fn as_in_the_manual(server: &DebianMachine) -> Result<String> {
    let block = MANUAL.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next());
    let (preparation, setup) =
        block.and_then(|block| block.trim().rsplit_once('\n')).context("the manual has no commands")?;
    std::fs::create_dir_all("target/install")?;
    std::fs::copy(tools::static_rds_csi()?, "target/install/rds-csi")?;
    here(server, preparation)?;
    let plan = ["install xfsprogs, nftables with apt-get", "format /dev/vdb (8 GiB)", "dry run"];
    expect_unchanged(server, &format!("{SETUP} --dry-run"), 0, &plan).await?;
    here(server, setup)?;
    Ok(std::fs::read_to_string("server.yaml")?)
}

fn controller(values: &str, key: &str) -> Result<Backend> {
    let values: Value = serde_saphyr::from_str(values)?;
    let appliance = values.get("appliance").unwrap_or(&values["appliances"]["large"]);
    let field = |name: &str| appliance[name].as_str().with_context(|| format!("no {name}: {values}"));
    ensure!(field("kind")? == "linux");
    let host_keys = field("hostKeys")?.lines().map(str::to_owned).collect();
    let config = ApplianceConfig::new(HostAddress::parse(field("address")?)?, key.into(), host_keys);
    // The machine is emulated, and its host may be busy.
    let patient = ApplianceConfig {
        kind: ApplianceKind::Linux,
        user: field("sshUser").unwrap_or("rds-csi").to_owned(),
        connect_timeout_ms: 200_000,
        read_timeout_ms: 200_000,
        change_timeout_ms: 200_000,
        operation_timeout_ms: 600_000,
        ..config
    };
    Ok(backend::open(patient, |_, _| ())?)
}

async fn attach_a_volume(values: &str, nvme_port: u16) -> Result<()> {
    let nqn = |name: &str| Nqn::parse(&format!("nqn.2000-02.com.example:{nvme_port}:{name}"));
    let spec = DiskSpec {
        has_legacy_name: false,
        is_preallocated: false,
        is_read_only: false,
        requester: Default::default(),
        volume: VolumeId::parse("pvc-1")?,
        directory: AppliancePath::parse("/csi")?,
        // blkid does not look for LVM or md on a device as small as a floppy disk.
        size: ByteSize::exactly(8 << 20).context("a size")?,
        nqn: nqn("pvc-1")?,
        nvme_port,
    };
    let node = NodeId::parse("node-a")?;
    let host = Host { node: node.clone(), nqn: nqn("node-a")? };
    let export = ExportSpec {
        generation: Generation(1),
        nqn: nqn("volume")?,
        host,
        attached: [node].into(),
        io_queues: None,
    };
    let leader = controller(values, "rds-csi")?;
    leader.fencing.begin_term(7).await?;
    leader.volumes.create(&spec).await?;
    Ok(leader.require_attachment_exports()?.attach(&spec, &export).await?)
}

async fn second_runs(server: &DebianMachine, values: &str) -> Result<()> {
    ensure!(expect_unchanged(server, SETUP, 0, &["nothing to change"]).await? == values);

    here(server, "ssh-keygen -qt ecdsa -N '' -f second; scp second.pub root@10.0.0.2:")?;
    let as_on_windows = "sed 's/$/\\r/' second.pub | iconv -t UTF-16";
    let setup = format!("{as_on_windows} | {}", SETUP.replace("rds-csi.pub", "-"));
    expect(server, &setup, 0, &["step 1 of 1: authorize", "stays authorized too"]).await?;
    for key in ["rds-csi", "second"] {
        ensure!(controller(values, key)?.fencing.highest_term().await? == 7);
    }

    // Another build of the program, and the unit of an older one.
    let upgrade = format!(
        "echo >>rds-csi; echo '# old' >>/usr/lib/systemd/system/rds-csi-exports.service; {SETUP}; cmp rds-csi /usr/bin/rds-csi"
    );
    expect(server, &upgrade, 0, &["step 1 of 3: write /usr/bin/rds-csi"]).await?;
    server.sh(SERVICE_IS_CURRENT).await?;
    let leader = controller(values, "rds-csi")?;
    ensure!(leader.volumes.list().await?.iter().map(|disk| disk.exported).eq([true]));
    let ended = server.sh("rds-csi storage-server end-logins").await?;
    ensure!(ended != "ended 0 logins\n", "{ended}");
    // The first call may only find that its login has ended.
    let _ = leader.fencing.highest_term().await;
    ensure!(leader.fencing.highest_term().await? == 7);
    Ok(())
}

/// The service has a mount namespace of its own, which has to follow the machine's.
async fn remount(server: &DebianMachine, values: &str) -> Result<()> {
    let process = "systemctl show --value --property MainPID rds-csi-pool";
    let before = server.sh(process).await?;
    server
        .sh("systemctl stop rds-csi-exports; until umount /srv/rds-csi; do sleep 1; done
        while [ -e /sys/fs/xfs/vdb ]; do sleep 1; done; systemctl start rds-csi-exports")
        .await?;
    controller(values, "rds-csi")?.fencing.begin_term(8).await?;
    ensure!(server.sh(process).await? == before, "the service has restarted");
    Ok(())
}

/// Undoes its changes at the end.
async fn a_further_pool(server: &mut DebianMachine, first: &str) -> Result<()> {
    let setup = POOLS_MANUAL
        .lines()
        .find(|line| line.contains("--pool large setup"))
        .context("the manual has no command")?;
    here(server, &setup.replace("10.0.0.3", &PORT.address.to_string()))?;
    let values = std::fs::read_to_string("large.yaml")?;
    ensure!(values.contains("nvmePort: 4421"), "{values}");
    ensure!(
        controller(&values, "rds-csi")?.volumes.list().await?.is_empty(),
        "the login leads to the first pool"
    );
    attach_a_volume(&values, 4421).await?;
    expect_unchanged(server, SETUP, 0, &["nothing to change"]).await?;
    server.reboot().await?;
    server
        .sh("systemctl is-active rds-csi-pool@large; rds-csi storage-server --pool large check
        cd /sys/kernel/config/nvmet/ports; ls 4420/subsystems/*volume 4421/subsystems/*volume
        systemctl disable --now rds-csi-exports@large; ls 4420/subsystems/*volume; test ! -e 4421
        systemctl is-active rds-csi-pool@large; systemctl disable --now rds-csi-pool@large")
        .await?;
    ensure!(controller(first, "rds-csi")?.volumes.list().await?.iter().map(|disk| disk.exported).eq([true]));
    server
        .sh("while ! umount /srv/rds-csi-large; do sleep 1; done
        userdel -f rds-csi-large")
        .await
        .map(drop)
}

async fn refusals(server: &DebianMachine) -> Result<()> {
    let other = server.sh("truncate -s 400M other; losetup --find --show other").await?;
    let setup = SETUP.replace("/dev/vdb", other.trim());
    expect_unchanged(server, &setup, 2, &["has its pool in /srv/rds-csi on /dev/vdb"]).await?;
    expect(server, &format!("flock /run/rds-csi-setup.lock {SETUP}"), 2, &["another setup is running"])
        .await?;

    let newer = "mv /usr/bin/rds-csi kept; trap 'mv kept /usr/bin/rds-csi' EXIT
        printf '#!/bin/sh\\necho rds-csi 99.0.0' >/usr/bin/rds-csi; chmod +x /usr/bin/rds-csi";
    expect(server, &format!("{newer}; {SETUP}"), 2, &["has version 99.0.0, which is newer"]).await?;

    let firewall = "nft 'add table inet wall; add chain inet wall input { type filter hook input priority 0; policy drop; }; \
                    add rule inet wall input tcp dport 22 accept'";
    expect(server, &format!("{firewall}; {SETUP}"), 0, &["no rule accepts port 4420"]).await?;
    server.sh("nft add rule inet wall input tcp dport 4420 accept; rds-csi storage-server check | grep 'a rule accepts'").await?;
    server.sh("nft delete table inet wall").await.map(drop)
}

async fn disks_in_use(server: &DebianMachine) -> Result<()> {
    for (begin, words, end) in [
        ("mkswap /dev/vdb; swapon /dev/vdb", "/dev/vdb is active swap", "swapoff /dev/vdb"),
        (
            // A table with one partition of 1,048,576 sectors from sector 2,048.
            r"put() { printf $2 | dd of=/dev/vdb bs=1 seek=$1 conv=fsync; }; put 450 '\x83\0\0\0\0\x08\0\0\0\0\x10'
              put 510 '\x55\xaa'; udevadm settle; partx --update /dev/vdb; udevadm settle
              mkfs.xfs -q /dev/vdb1; mount /dev/vdb1 /mnt",
            "/dev/vdb1 is mounted at /mnt",
            "umount /mnt; udevadm settle; partx --delete /dev/vdb",
        ),
        (
            "dmsetup create held --table '0 2048 linear /dev/vdb 0'",
            "(dm) holds it",
            "dmsetup remove --retry held",
        ),
    ] {
        server.sh(begin).await?;
        expect_unchanged(server, SETUP, 2, &[words]).await?;
        server.sh(&format!("{end}; blkdiscard -f /dev/vdb; udevadm settle")).await?;
    }
    Ok(())
}

async fn killed_runs(server: &DebianMachine) -> Result<()> {
    // As an installation that was killed leaves it.
    server.sh("dpkg --unpack /srv/packages/nftables_*.deb").await?;
    // Simulates what `mkfs.xfs` leaves when it is killed with setup: nothing before the mark, an unfinished superblock, or
    // all of it.
    for (damage, next) in [
        ("dd if=/dev/zero of=/dev/vdb bs=1M count=15", "format /dev/vdb"),
        ("printf '\\1' | dd of=/dev/vdb bs=1 seek=126", "format /dev/vdb"),
        ("true", "complete the interrupted formatting"),
    ] {
        let script = format!(
            "mkdir -p bin; cat >bin/mkfs.xfs <<'END'\n#!/bin/sh\n/usr/sbin/mkfs.xfs \"$@\" && {damage} && kill -9 $PPID\nEND
            chmod +x bin/mkfs.xfs; PATH=$PWD/bin:$PATH {SETUP} || exit $?"
        );
        expect(server, &script, 128 + 9, &["format /dev/vdb"]).await?;
        expect(server, &format!("{SETUP} --dry-run"), 0, &[next]).await?;
    }
    // Each run completes one step, and is killed in or after the next one.
    let script = format!(
        r#"mkfifo progress; kills=0
        while :; do
            setsid {SETUP} >/dev/null 2>progress &
            while read -r line; do echo "$line" >&2; case $line in 'step 2 of'*) kill -KILL -- -$! || true ;; esac; done <progress
            wait $! && break || test $? = 137
            kills=$((kills + 1))
        done; test $kills -gt 0"#
    );
    expect(server, &script, 0, &["can run"]).await?;
    expect(server, SETUP, 0, &["nothing to change"]).await?;
    server.sh("dpkg-query --show -f '${Status}' nftables | grep 'ok installed'").await?;
    server.sh("! head -c 16M /dev/vdb | grep -q 'setup is formatting'").await.map(drop)
}

async fn from_the_package(server: &DebianMachine) -> Result<()> {
    let build = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("deploy/server/build-package");
    let (build, program) = (build.display(), tools::rds_csi()?);
    let package = match file_of_release("rds-csi-server.deb") {
        Some(package) => package.display().to_string(),
        None => format!("$(DPKG_DEB_COMPRESSOR_TYPE=none '{build}' '' '{}' .)", program.display()),
    };
    here(server, &format!("scp \"{package}\" root@10.0.0.2:server.deb"))?;
    server.sh("dpkg --install server.deb").await?;
    let values = expect(server, SETUP.trim_start_matches("./"), 0, &["step 2 of 7: format"]).await?;
    controller(&values, "rds-csi")?.fencing.begin_term(1).await?;
    expect_unchanged(server, SETUP, 0, &["nothing to change", "belongs to a package"]).await?;
    server.sh("test -z \"$(dpkg --verify rds-csi-server | grep -v storage-server.toml)\"").await.map(drop)
}
