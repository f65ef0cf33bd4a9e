//! The plan and the refusals of `storage-server setup`, as dry runs on loop devices, and what `check` says about keys and
//! settings; `grow`. systemd, sshd, modprobe, and a pair's network and a disk's new label are simulated. `tests/vm/setup.rs` carries plans out.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use tempfile::TempDir;
use tests::tools;

/// Hides what this machine has of a server. `$DISK` is an empty disk.
const MACHINE: &str = r#"
    mkdir -p etc/rds-csi bin; : >etc/fstab; echo root:x:0:0::/:/bin/sh >etc/passwd; rm -f etc/rds-csi/*
    mount --bind etc /etc; for place in /run /srv /var/lib; do mount -t tmpfs none $place; done; mkdir -p /run/systemd/system
    printf '#!/bin/sh\necho "port 22\nhostkey %s/host\nhostkey /missing\n$SSHD"' "$PWD" >bin/sshd
    echo '#!/bin/sh' | tee bin/systemctl >bin/modprobe; chmod +x bin/*
    export PATH="$PWD/bin:$PATH:/usr/sbin" SSH_CONNECTION='192.0.2.1 50000 192.0.2.2 22' KEY=key.pub
    blkdiscard --force "$DISK" 2>/dev/null
    put() { printf "$2" | dd of="$DISK" bs=1 seek="$1" status=none; }
    setup() { "$0" storage-server setup --dry-run --disk "$DISK" --key "$KEY" "$@"; }
"#;
/// Where `setup` marks a disk that it is formatting, and with what.
const MARK: &str =
    "put 15843328 'rds-csi setup is formatting this disk as 11111111-1111-1111-1111-111111111111'";

struct Machine {
    directory: TempDir,
    disk: PathBuf,
}

impl Machine {
    fn new() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let script = "for name in host key; do ssh-keygen -qt ed25519 -N '' -f $name; done
            truncate -s 320M disk; losetup --find --show --partscan disk";
        let made = Command::new("sh").args(["-ec", script]).current_dir(&directory).output()?;
        ensure!(made.status.success(), "{made:?}");
        Ok(Self { directory, disk: String::from_utf8(made.stdout)?.trim().into() })
    }

    /// The script has to end with `status`, and to print all `words`. Returns its standard output and error.
    fn expect(&self, script: &str, status: i32, words: &[&str]) -> Result<(String, String)> {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-ec", &format!("{MACHINE}{script}")]).arg(tools::rds_csi()?);
        let output = command.env("DISK", &self.disk).current_dir(&self.directory).output()?;
        let (stdout, stderr) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
        ensure!(
            output.status.code() == Some(status)
                && words.iter().all(|word| stderr.contains(word) || stdout.contains(word)),
            "{script}\nexpected status {status} and {words:?}, got {}:\n{stdout}{stderr}",
            output.status
        );
        Ok((stdout, stderr))
    }

    /// After each script, `setup` is refused with these words.
    fn expect_refusals(&self, rows: &[(&str, &str)]) -> Result<()> {
        for (script, words) in rows {
            let (values, said) =
                self.expect(&format!("{script}; setup"), 2, &[words, "nothing was changed"])?;
            ensure!(values.is_empty() && !said.contains("AAAA"), "{script}: {values}{said}");
        }
        Ok(())
    }

    fn fingerprint(&self) -> Result<String> {
        Ok(self.expect("ssh-keygen -lf key.pub | cut -d' ' -f2", 0, &["SHA256:"])?.0.trim().to_owned())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.disk).status();
    }
}

#[test]
fn a_dry_run_shows_the_plan_and_the_values() -> Result<()> {
    let machine = Machine::new()?;
    let plan = [
        "write /etc/rds-csi/storage-server.toml",
        "(320 MiB) with XFS",
        "/srv/rds-csi xfs nofail,x-systemd.device-timeout=0,logbsize=256k 0 0",
        "create the user rds-csi",
        &machine.fingerprint()?,
        "enable and start",
    ];
    let untouched = r#"cmp -n 20000000 "$DISK" /dev/zero; test -z "$(find /etc/rds-csi /srv /var/lib -mindepth 1; cat /etc/fstab)""#;
    let (values, _) = machine.expect(&format!("setup; {untouched}"), 0, &plan)?;
    let host_key = fs::read_to_string(machine.directory.path().join("host.pub"))?;
    let host_key = host_key.split(' ').take(2).collect::<Vec<_>>().join(" ");
    ensure!(
        values
            == format!(
                "appliance:\n  kind: linux\n  address: \"192.0.2.2\"\n  hostKeys: |\n    {host_key}\n"
            )
    );

    let script =
        "echo 'listen = \"192.0.2.3:4421\"' >/etc/rds-csi/storage-server.toml; export SSHD='allowusers admin'
        SSH_CONNECTION='192.0.2.1 50000 192.0.2.2 2222'; setup --address nas.example.com";
    let words =
        ["\"nas.example.com\"\n  sshPort: 2222\n  nvmePort: 4421\n", "connect to 192.0.2.3", "AllowUsers"];
    machine.expect(script, 0, &words)?;
    let script = "echo 'directory = \"/srv/pool\"' >/etc/rds-csi/storage-server.toml; setup";
    machine.expect(script, 0, &["/srv/pool xfs", "rds-csi-exports.service.d/pool.conf"])?;
    machine.expect(&format!("{script} --address 2001:db8::2"), 2, &["listen has only IPv4"]).map(drop)
}

#[test]
fn only_an_empty_and_unused_disk_is_formatted() -> Result<()> {
    let machine = Machine::new()?;
    machine.expect_refusals(&[
        ("mkfs.ext4 -q $DISK", "it has a file system (ext4)"),
        ("mkfs.xfs -q $DISK", "it has a file system (xfs)"),
        ("put 5000000 x", "no known signature, but data at byte 5000000"),
        (r"put 450 '\203\0\0\0\0\10\0\0\0\10'; put 510 '\125\252'", "a partition table (dos)"),
        ("mkswap -q $DISK", "it has swap"),
        ("mkfs.ext4 -q $DISK; mount $DISK /mnt", "is mounted at /mnt"),
        ("DISK=disk", "not a block device"),
        ("DISK=/dev/no-such-disk", "`lsblk` lists the disks"),
        ("echo $DISK /data ext4 >/etc/fstab", "has the disk for /data"),
        // The mark of an interrupted run is no permission for what was made since.
        (&format!("mkfs.ext4 -q $DISK; {MARK}"), "it has a file system (ext4)"),
        (&format!("{MARK}; put 4096 x"), "data at byte 4096"),
        // A pool without its superblock.
        (&format!("mkfs.xfs -q -L rds-csi $DISK; {MARK}; put 0 none"), "no known signature"),
        ("mkfs.xfs -q -L rds-csi $DISK; put 0 none", "no known signature"),
    ])?;
    let exclusive = rustix::fs::OFlags::EXCL | rustix::fs::OFlags::CLOEXEC;
    machine.expect("true", 0, &[])?;
    let _held = rustix::fs::open(&machine.disk, exclusive, rustix::fs::Mode::empty())?;
    machine.expect_refusals(&[("true", "the disk is in use")])
}

#[test]
fn an_empty_partition_is_formatted() -> Result<()> {
    let table = r"put 450 '\203\0\0\0\0\10\0\0\0\260\11\0'; put 510 '\125\252'; partx --update $DISK";
    Machine::new()?
        .expect(&format!("{table}; DISK=${{DISK}}p1; setup"), 0, &["p1 (310 MiB) with XFS"])
        .map(drop)
}

#[test]
fn a_pool_is_never_replaced_or_hidden() -> Result<()> {
    Machine::new()?.expect_refusals(&[
        (
            "mkdir -p /srv/rds-csi/.rds-csi; touch /srv/rds-csi/.rds-csi/format",
            "this machine has its pool in",
        ),
        ("echo LABEL=rds-csi /srv/rds-csi/ xfs >/etc/fstab", "has another disk for /srv/rds-csi"),
        ("echo $DISK /srv/rds-csi xfs >/etc/fstab", "if that pool is lost"),
        ("mkdir /srv/rds-csi; mount -t tmpfs other /srv/rds-csi", "other is mounted at"),
        ("mkdir /srv/rds-csi; touch /srv/rds-csi/file", "the mount would hide"),
    ])
}

#[test]
fn a_formatted_disk_is_kept_unless_its_formatting_was_interrupted() -> Result<()> {
    let machine = Machine::new()?;
    let made = "mkfs.xfs -q -L rds-csi -m uuid=11111111-1111-1111-1111-111111111111 $DISK";
    for (script, formats, words) in [
        (made.to_owned(), false, "UUID=11111111-"),
        (format!("{made}; echo LABEL=rds-csi /srv/rds-csi xfs >/etc/fstab"), false, "mount /dev/"),
        (format!("{made}; put 126 '\\1'"), false, "mount /dev/"),
        (format!("{made}; {MARK}"), false, "complete the interrupted formatting"),
        (format!("{made}; {MARK}; put 126 '\\1'"), true, "mount /dev/"),
        (format!("{made}; {MARK}; put 126 '\\1'; put 0 none"), true, "mount /dev/"),
        (MARK.to_owned(), true, "mount /dev/"),
    ] {
        let (_, plan) = machine.expect(&format!("{script}; setup"), 0, &[words])?;
        ensure!(plan.contains("with XFS") == formats, "{script}: {plan}");
    }
    Ok(())
}

#[test]
fn a_key_is_accepted_in_any_encoding_but_only_if_it_can_work() -> Result<()> {
    let machine = Machine::new()?;
    let fingerprint = machine.fingerprint()?;
    for saved in
        [r"sed 's/$/\r/' key.pub | iconv -t UTF-16", r"{ printf '\357\273\277'; cat key.pub; echo; }"]
    {
        machine.expect(&format!("KEY=-; {saved} | setup"), 0, &[&fingerprint])?;
    }
    machine.expect_refusals(&[
        ("KEY=key", "this is a private key"),
        ("KEY=bad; head -c 60 key.pub >bad", "cut off"),
        ("KEY=bad; head -c 79 key.pub >bad", "cut off"),
        ("KEY=bad; cat key.pub host.pub >bad", "several lines"),
        ("KEY=bad; : >bad", "has no key"),
        ("KEY=bad; ssh-keygen -ef key.pub >bad", "ssh-keygen -i"),
        ("KEY=rsa.pub; ssh-keygen -qt rsa -b 1024 -N '' -f rsa", "does not sign with RSA"),
        ("KEY=missing", "--key missing: No such file"),
    ])
}

#[test]
fn all_problems_are_named_at_once() -> Result<()> {
    let script = "KEY=key; put 0 x; unset SSH_CONNECTION; rmdir /run/systemd/system; rm host; setup";
    let words =
        ["private key", "data at byte 0", "--address", "systemd does not run", "no readable host key"];
    Machine::new()?.expect(script, 2, &words).map(drop)
}

#[test]
fn the_check_shows_fingerprints_and_names_mistakes_in_keys_and_settings() -> Result<()> {
    let machine = Machine::new()?;
    let check = |key: &str, setting: &str, status, words: &str| {
        let script = format!(
            r#"mkdir /srv/rds-csi; printf 'simulated_nvmet = "/run/nvmet"\n' >settings; "$0" storage-server init --config settings
            echo 'restrict,command="{}"' "$({key})" >keys; echo '{setting}' >>settings
            "$0" storage-server check --config settings --authorized-keys keys"#,
            backend::SERVE_COMMAND
        );
        machine.expect(&script, status, &[words]).map(drop)
    };
    let listen = format!("listen = \"127.0.0.1:{}\"", tests::vm::free_port()?);
    check("cat key.pub", &listen, 0, &machine.fingerprint()?)?;
    check("head -c 60 key.pub", &listen, 1, "line 1: the key is cut off")?;
    for (setting, status, words) in [
        ("capacity_bytes = 500", 1, "only 500 bytes"),
        ("capacity_bytes = \"2TiB\"", 0, "of 2048.0 GiB"),
        ("capacity_bytes = \"2 GB\"", 0, "of 1.9 GiB"),
        (
            "capacity_bytes = 2T",
            2,
            "line 2: capacity_bytes: use a whole number of bytes, or a number with a unit",
        ),
        ("capacity_bytes = \"2T\"", 0, "of 1862.6 GiB"),
        ("capacity_bytes = \"2 disks\"", 2, "such as \"2TiB\""),
        ("capacity_bytes = \"99999999PiB\"", 2, "such as \"2TiB\""),
        ("require_authentication = yes", 2, "line 2: require_authentication: use true or false"),
        ("require_authentication = \"yes\"", 2, "use true or false"),
        ("directory\u{a0}= \"/srv\"", 2, "line 2: has a no-break"),
        ("directory = \u{201c}/srv\u{201d}", 2, "typographic quotes"),
    ] {
        check("cat key.pub", &format!("{setting}\n{listen}"), status, words)?;
    }
    check("cat key.pub", "listen = \"192.0.2.2\"", 2, "an IP address and a port")
}

#[test]
fn no_pool_is_made_in_the_mount_point_of_a_missing_disk() -> Result<()> {
    let script = r#"mkdir /srv/rds-csi; echo 'LABEL=pool /srv/rds-csi xfs nofail 0 0' >>/etc/fstab
        echo 'simulated_nvmet = "/run/nvmet"' >settings
        "$0" storage-server init --config settings || { rmdir /srv/rds-csi && exit 9; }"#;
    Machine::new()?.expect(script, 9, &["run `mount /srv/rds-csi`"]).map(drop)
}

/// For 192.0.2.2, with a pool that fits the disk.
const INVITE: &str = r#"cat >invitation <<END
id = 1
side = "second"
file_system = "11111111-1111-1111-1111-111111111111"
link = "127.0.0.2:7789"
peer = "127.0.0.3:7789"
floating_address = "192.0.2.9"
secret = "$(printf %048d 0)"
disk_bytes = 1
sector_bytes = 512
nvme_port = 4420
can_authenticate = true
address = "192.0.2.3"
ssh_port = 22
user = "rds-csi"
host_keys = []
END
printf '#!/bin/sh\necho 2: eth0 inet 192.0.2.2/24' >bin/ip; chmod +x bin/ip"#;
/// The settings of the server that has joined with that invitation.
const JOINED: &str = r#"cat >/etc/rds-csi/storage-server.toml <<END
[pair]
id = 1
side = "second"
disk = "$DISK"
file_system = "11111111-1111-1111-1111-111111111111"
link = "127.0.0.2:7789"
peer = "127.0.0.3:7789"
floating_address = "192.0.2.9"
interface = "eth0"
END
mkdir -p /var/lib/rds-csi-server/pair-4420; printf %048d 0 >/var/lib/rds-csi-server/pair-4420/secret"#;
const POOL_OF_PAIR: &str = "mkfs.xfs -q -L rds-csi -m uuid=11111111-1111-1111-1111-111111111111 $DISK";

/// A loop device has the page cache as its write cache.
#[test]
fn a_pair_gets_no_disk_with_a_cache_and_keeps_the_one_that_it_has() -> Result<()> {
    let machine = Machine::new()?;
    let remedy = ["power-loss protection", "hdparm -W0"];
    let found = "setup --pair-with 127.0.0.3 --link-address 127.0.0.2 --floating-address 192.0.2.9";
    let relabel = "echo write through >label; mount --bind label /sys/block/${DISK#/dev/}/queue/write_cache";
    for (before, why) in [("true", "it says `write back`"), (relabel, "only relabelled")] {
        for script in [
            found.to_owned(),
            format!(
                "setup() {{ \"$0\" storage-server --pool fast setup --dry-run --disk $DISK --key $KEY \"$@\"; }}; {found}"
            ),
            "setup --join invitation".to_owned(),
            format!("{JOINED}; setup --join invitation"),
        ] {
            let words = [&[why, "nothing was changed"], &remedy[..]].concat();
            machine.expect(&format!("{INVITE}; {before}; {script}"), 2, &words)?;
        }
    }
    // An upgrade, and the invitation that the replacement of the other disk needs.
    for command in ["setup", "setup --join invitation", found] {
        let words = [&["warning: loop", "dry run"], &remedy[..]].concat();
        let (_, plan) =
            machine.expect(&format!("{INVITE}; {JOINED}; {POOL_OF_PAIR}; {command}"), 0, &words)?;
        ensure!(!plan.contains("each start has to refuse"), "{plan}");
    }
    Ok(())
}

/// `pool DEVICE KIND` makes the further pool `fast`, and `server` runs a command for it. `enlarge` gives the disk 1 GiB.
const FAST: &str = r#"
    server() { unshare --net "$0" storage-server --pool fast "$@"; }
    mkdir -p /srv/fast; mount -t tmpfs none /etc/rds-csi; mkdir /etc/rds-csi/pools; SETTINGS=/etc/rds-csi/pools/fast.toml
    printf 'directory = "/srv/fast"\nsimulated_nvmet = "/run/nvmet"\nlisten = "0.0.0.0:4421"\n' >$SETTINGS
    pool() { mkfs.$2 -q $1; mount $1 /srv/fast; server init; }
    enlarge() { truncate -s 1G disk; losetup --set-capacity $DISK; }
    mebibytes() { df -m --output=size /srv/fast | tail -n 1; }
"#;

#[test]
fn a_pool_in_use_grows_to_its_enlarged_disk() -> Result<()> {
    for kind in ["xfs", "btrfs"] {
        let script = format!(
            r#"{FAST} pool $DISK {kind}; exec 3>/srv/fast/open; echo 'capacity_bytes = "200MiB"' >>$SETTINGS; enlarge
            server check | grep '^warning *disk size.*320.0 MiB of.*--pool fast grow'
            server grow --dry-run; test $(mebibytes) -le 320
            server grow | grep 'capacity_bytes limits the pool to 200.0 MiB'; test $(mebibytes) -gt 900
            server grow; server check | grep '^ok *disk size'"#
        );
        Machine::new()?.expect(&script, 0, &["would run", "nothing to grow"])?;
    }
    Ok(())
}

#[test]
fn growth_by_a_large_factor_gets_a_warning_first() -> Result<()> {
    let script = format!(
        "{FAST} pool $DISK xfs; truncate -s 100G disk; losetup --set-capacity $DISK
        server check | grep -q '^warning *disk size.*1280 allocation groups'; server grow --dry-run"
    );
    Machine::new()?.expect(&script, 0, &["1280 allocation groups"]).map(drop)
}

#[test]
fn a_pool_on_a_partition_grows_after_the_named_command() -> Result<()> {
    let script = format!(
        r#"{FAST} addpart $DISK 1 2048 634880; pool ${{DISK}}p1 xfs; server grow; enlarge
        if server grow 2>said; then exit 1; fi; grep "growpart $DISK 1" said
        resizepart $DISK 1 2095104; server grow"#
    );
    let words = ["713.0 MiB behind the partition", "from 310.0 MiB to 1023.0 MiB"];
    Machine::new()?.expect(&script, 0, &words).map(drop)
}

#[test]
fn neither_a_standby_nor_another_file_system_is_grown() -> Result<()> {
    let machine = Machine::new()?;
    machine.expect(&format!("{JOINED}; \"$0\" storage-server grow"), 1, &["only the primary"])?;
    let script = format!("{FAST} mkfs.xfs -q $DISK; mount $DISK /srv/fast; enlarge; server grow");
    machine.expect(&script, 1, &["is not a pool"]).map(drop)
}

#[test]
fn only_the_check_of_a_machine_without_a_history_advises_a_new_pool() -> Result<()> {
    let machine = Machine::new()?;
    for (script, advises) in [
        ("server check", true),
        ("server serve", false),
        ("mkdir /run/nvmet.state; : >/run/nvmet.state/last-cut-4421; server check", false),
    ] {
        let (out, said) = machine.expect(&format!("{FAST}{script}"), 1, &["mount the pool's disk there"])?;
        ensure!(format!("{out}{said}").contains("init`") == advises, "{script}: {out}{said}");
    }
    Ok(())
}

#[test]
fn a_disk_that_may_have_a_pool_gets_advice_that_keeps_it() -> Result<()> {
    let machine = Machine::new()?;
    for kind in ["xfs", "btrfs"] {
        let script = format!(
            r#"mkfs.{kind} -q $DISK; mount $DISK /mnt; mkdir /mnt/.rds-csi; : >/mnt/.rds-csi/format; umount /mnt
            advice=$(setup 2>&1 | grep 'If it has a pool, keep it' | cut -d'`' -f2); eval "$advice"; setup"#
        );
        let (_, plan) = machine.expect(&script, 0, &[&format!("/srv/rds-csi {kind} nofail")])?;
        ensure!(!plan.contains("with XFS"), "{plan}");
    }
    let (_, plan) = machine.expect("mkfs.xfs -q -L rds-csi-xfs $DISK; setup", 0, &["mount /dev/"])?;
    ensure!(!plan.contains("with XFS"), "{plan}");
    machine.expect_refusals(&[("put 4096 x", "xfs_repair -n")])
}

#[test]
fn an_address_that_cannot_work_is_refused() -> Result<()> {
    let machine = Machine::new()?;
    for address in ["127.0.0.2:22", "127.0.0.256", "0.0.0.0", "::", "224.0.0.1", "nas..example"] {
        machine.expect(&format!("setup --address {address}"), 2, &["--address"])?;
    }
    Ok(())
}

#[test]
fn a_wrong_address_of_a_pair_is_named_by_its_flag() -> Result<()> {
    let machine = Machine::new()?;
    for (link, peer, floating, words) in [
        ("127.0.0.2", "127.0.0.3", 255, ["--floating-address: ", "broadcast"]),
        ("127.0.0.2", "127.0.0.3", 0, ["--floating-address: ", "broadcast"]),
        ("127.0.0.2", "192.0.2.9", 9, ["--floating-address: ", "either server"]),
        ("127.0.0.2", "::1", 9, ["--pair-with: ", "IP version"]),
        ("0.0.0.0", "127.0.0.3", 9, ["--link-address: ", "this machine"]),
    ] {
        let flags = format!("--link-address {link} --pair-with {peer} --floating-address 192.0.2.{floating}");
        machine.expect(&format!("{INVITE}; setup {flags}"), 2, &words)?;
    }
    Ok(())
}

#[test]
fn the_names_of_the_settings_of_sshd_may_have_capitals() -> Result<()> {
    let script = "sed -i 's/port/Port/; s/hostkey/HostKey/' bin/sshd; export SSHD='AllowUsers admin'; setup";
    Machine::new()?.expect(script, 0, &["ssh-ed25519", "AllowUsers lacks"]).map(drop)
}

#[test]
fn a_further_pool_gets_a_home_that_suits_selinux_and_keeps_an_old_one() -> Result<()> {
    let machine = Machine::new()?;
    machine.expect(&format!("{FAST} server check"), 1, &["/var/lib/rds-csi-pool-fast/.ssh/"])?;
    let old = "echo rds-csi-fast:x:9:9::/var/lib/rds-csi/pools/fast:/bin/sh >>/etc/passwd";
    machine.expect(&format!("{FAST}{old}; server check"), 1, &["/var/lib/rds-csi/pools/fast/.ssh/"])?;
    let selinux = "mount -t tmpfs none /sys/fs; mkdir /sys/fs/selinux; : >/sys/fs/selinux/enforce";
    let remedy = "usermod --home /var/lib/rds-csi-pool-fast rds-csi-fast";
    machine.expect(&format!("{old}; {selinux}; setup --pool fast"), 0, &[remedy]).map(drop)
}

#[test]
fn automatic_updates_restart_no_unit_that_pauses_io() -> Result<()> {
    let script = format!(
        r#"setup >values; cd '{}/../deploy/server'
        perl -e 'do "./needrestart.conf"; %all = %{{$nrconf{{override_rc}}}};
            for $unit (sort @ARGV) {{ print "$unit " unless grep {{ $unit =~ $_ && !$all{{$_}} }} keys %all }}' *.service"#,
        env!("CARGO_MANIFEST_DIR")
    );
    let (restarted, _) =
        Machine::new()?.expect(&script, 0, &["write /etc/needrestart/conf.d/rds-csi.conf"])?;
    ensure!(restarted == "rds-csi-pool.service rds-csi-pool@.service ", "{restarted}");
    Ok(())
}

/// Checks a server of a pair, with a firewall that admits only the nodes.
const CHECK_OF_PAIR: &str = r#"
    printf '#!/bin/sh\necho "hook input; policy drop;\ntcp dport 4420 accept"' >bin/nft; chmod +x bin/nft
    mount -t tmpfs none /sys/kernel; unshare --net "$0" storage-server check"#;

#[test]
fn only_a_new_pool_with_unedited_settings_is_closed() -> Result<()> {
    let (machine, step) = (Machine::new()?, "admit only the cluster's nodes, require authentication");
    machine.expect("setup --address 127.0.0.2", 0, &["listen on 127.0.0.2:4420", step])?;
    machine.expect("setup --address nas.example.com", 0, &["listen on 0.0.0.0:4420", step])?;
    for before in ["mkfs.xfs -q -L rds-csi $DISK", "echo >/etc/rds-csi/storage-server.toml"] {
        let (_, said) = machine.expect(&format!("{before}; setup"), 0, &[])?;
        ensure!(!said.contains(step), "{before}: {said}");
    }
    Ok(())
}

#[test]
fn a_pair_needs_the_arping_of_iputils() -> Result<()> {
    let (machine, remedy) = (Machine::new()?, ["apt-get install iputils-arping"]);
    let other = r"printf '#!/bin/sh\necho ARPing 2.23' >bin/arping; chmod +x bin/arping";
    machine.expect(&format!("{other}; {INVITE}; setup --join invitation"), 2, &remedy)?;
    machine.expect(&format!("{other}; {JOINED}{CHECK_OF_PAIR}"), 1, &remedy)?;
    let script =
        format!("sed -i 's/echo.*/exit 2/' bin/arping; {JOINED}{CHECK_OF_PAIR} | grep '^ok *arping'");
    machine.expect(&script, 0, &[]).map(drop)
}

#[test]
fn the_check_of_a_pair_finds_a_firewall_on_the_link() -> Result<()> {
    let words = ["a rule accepts port 4420", "`ip saddr 127.0.0.3 tcp dport 7789 accept`"];
    Machine::new()?.expect(&format!("{JOINED}{CHECK_OF_PAIR}"), 1, &words).map(drop)
}

#[test]
fn a_capacity_may_have_a_fraction() -> Result<()> {
    let machine = Machine::new()?;
    for (size, words) in [
        ("1.5TiB", "of 1536.0 GiB"),
        ("3.84 TB", "of 3576.3 GiB"),
        ("1,5TiB", "not a size"),
        ("1.2.3TiB", "not a size"),
        (".TiB", "not a size"),
    ] {
        let script =
            format!("{FAST} server init; echo 'capacity_bytes = \"{size}\"' >>$SETTINGS; server check || :");
        machine.expect(&script, 0, &[words])?;
    }
    Ok(())
}

#[test]
fn a_capacity_without_its_unit_is_invalid_but_stops_no_server() -> Result<()> {
    let script = format!(
        r#"{FAST} echo 'capacity_bytes = 500' >>$SETTINGS; server init; server restore
        "$0" validate storage-server --config $SETTINGS"#
    );
    Machine::new()?.expect(&script, 2, &["restored 0 exports", "only 500 bytes"]).map(drop)
}

#[test]
fn only_an_empty_disk_is_encrypted_and_only_with_a_sound_key() -> Result<()> {
    let machine = Machine::new()?;
    let encrypt = |before: &str| {
        format!(
            "rm -f /etc/crypttab; echo 'a secret of some length' >secret; {before}; setup --encrypt file --encryption-key secret"
        )
    };
    let header = |label: &str, key: &str| {
        format!(
            "printf '{key}' | cryptsetup luksFormat -q --pbkdf=pbkdf2 --pbkdf-force-iterations=1000 --label={label} $DISK -"
        )
    };
    let untouched = format!("{}; cmp -n 20000000 $DISK /dev/zero; test ! -e /etc/crypttab", encrypt("true"));
    let (values, said) = machine.expect(&untouched, 0, &["with LUKS2", "luks,discard,nofail", "with XFS"])?;
    ensure!(!format!("{values}{said}").contains("of some length"));
    let own = header("rds-csi-luks", "a secret of some length");
    let (_, said) = machine.expect(&encrypt(&own), 0, &["as /dev/mapper/rds_csi_luks"])?;
    ensure!(["with LUKS2", "as empty", "with XFS"].iter().all(|step| !said.contains(step)), "{said}");
    for (before, words) in [
        ("rm secret", "--encryption-key secret: "),
        ("echo >secret", "must be one line"),
        ("echo more >>secret", "must be one line"),
        ("echo short >secret", "--encryption-key: needs at least 12"),
        ("cp key.pub secret", "is a public SSH key"),
        ("mkfs.xfs -q -L rds-csi $DISK", "--encrypt needs an empty disk"),
        ("put 5000000 x", "data at byte 5000000"),
        (header("other", "another").as_str(), "has a LUKS header already"),
        (header("rds-csi-luks", "another").as_str(), "--encryption-key: does not unlock"),
    ] {
        machine.expect(&encrypt(before), 2, &[words, "nothing was changed"])?;
    }
    machine.expect("setup --encrypt file", 2, &["--encryption-key"])?;
    let listed = format!("{own}; echo rds_csi_luks UUID=$(cryptsetup luksUUID $DISK) none >/etc/crypttab");
    machine.expect_refusals(&[
        (own.as_str(), "add --encrypt and --encryption-key"),
        (listed.as_str(), "the pool is locked"),
        ("true", "this pool is encrypted, and on another disk"),
    ])
}

#[test]
fn uninstall_erases_only_the_named_disk_of_its_pool() -> Result<()> {
    let machine = Machine::new()?;
    let uninstall = r#""$0" storage-server uninstall --dry-run"#;
    machine.expect(uninstall, 2, &["is not set up"])?;
    let script = format!("echo >/etc/rds-csi/storage-server.toml; mkfs.xfs -q -L rds-csi $DISK; {uninstall}");
    machine.expect(&script, 2, &["cannot tell whether nodes are attached"])?;
    let (_, said) = machine.expect(&format!("{script} --not-in-use"), 0, &["the pool stays"])?;
    ensure!(!said.contains("destroy") && !said.contains("storage-server.toml"), "{said}");
    let erase = format!("{script} --not-in-use --erase-disk $DISK");
    machine.expect(&erase, 2, &["--erase-disk", "is not the disk", "nothing was changed"])?;
    let listed = format!("echo $DISK /srv/rds-csi xfs >/etc/fstab; {erase}");
    machine.expect(&listed, 2, &["cannot be read, and may have data"])?;
    let listed = format!("{listed} --with-data $(blkid -p -s UUID -o value $DISK); blkid -p $DISK");
    machine.expect(&listed, 0, &["destroy the pool on", "TYPE=\"xfs\""]).map(drop)
}

/// A pool on the disk, in the usual place, with a simulated target.
const POOL: &str = r#"
    server() { "$0" storage-server "$@"; }
    settings=/etc/rds-csi/storage-server.toml; echo 'simulated_nvmet = "/run/target"' >$settings
    mkfs.xfs -q -L rds-csi $DISK; mount --mkdir $DISK /srv/rds-csi; server init
"#;

#[test]
fn invalid_settings_prevent_neither_the_guards_nor_a_stop() -> Result<()> {
    let machine = Machine::new()?;
    let broken = format!("{POOL} server restore; cp $settings valid; echo 'listen = [' >>$settings");
    let guarded = "timeout 60 sh -c 'until [ -e /srv/rds-csi/.rds-csi/probe ]; do sleep .1; done' | server run --exit-with-parent || true
        test -e /srv/rds-csi/.rds-csi/probe";
    machine.expect(&format!("{broken}; {guarded}"), 0, &["using the last valid settings"])?;
    let stopped = format!("{broken}; server stop || exit 9; test ! -e /run/target/ports/4420");
    machine.expect(&format!("{stopped}; server restore"), 2, &["line 2"])?;
    machine.expect(
        &format!("{stopped}; cp valid $settings; server check"),
        1,
        &["are stopped", "not running"],
    )?;
    Ok(())
}

/// For a real `uninstall`. With these stand-ins, it removes neither this machine's program nor its rules.
const ERASABLE: &str = r#"
    echo '#!/bin/sh' | tee bin/nft >bin/dpkg-query; chmod +x bin/*
    printf '#!/bin/sh\n[ $1 != cat ]' >bin/systemctl
    uuid=$(blkid -p -s UUID -o value $DISK); echo UUID=$uuid /srv/rds-csi xfs >/etc/fstab
    erase() { server uninstall --erase-disk $DISK "$@"; }
    is_erased() { test -z "$(wipefs $DISK; cat /etc/fstab)" && test ! -e /etc/rds-csi; }
"#;

#[test]
fn a_pool_with_data_is_erased_only_with_its_uuid() -> Result<()> {
    let machine = Machine::new()?;
    // Even a volume that has lost its record.
    let with_data = format!("{POOL}{ERASABLE} echo data >/srv/rds-csi/pvc-1.img");
    machine.expect(&format!("{with_data}; erase --not-in-use"), 2, &["volumes: 1", "nothing was changed"])?;
    machine.expect(&format!("{with_data}; erase --with-data 1234"), 2, &["the right server"])?;
    machine.expect(&format!("{with_data}; erase --with-data $uuid; is_erased"), 0, &[]).map(drop)
}

#[test]
fn the_holder_of_a_disk_is_named_before_the_first_change() -> Result<()> {
    let machine = Machine::new()?;
    for (holder, words) in [
        ("mount --bind /srv/rds-csi /mnt; echo >ready", "also mounted at /mnt"),
        ("unshare --mount sh -c 'echo >ready; cat'", "in the namespace of"),
    ] {
        // The holder ends with the output of `erase`.
        let script =
            format!("{POOL}{ERASABLE} rm -f ready; mkfifo ready; (cat ready >&2; erase) | ({holder})");
        machine.expect(&script, 0, &[words, "nothing was changed"])?;
    }
    Ok(())
}

#[test]
fn an_interrupted_erasure_is_completed_by_the_same_command() -> Result<()> {
    let machine = Machine::new()?;
    for tool in ["wipefs", "blkdiscard"] {
        let script = format!(
            r"{POOL}{ERASABLE} printf '#!/bin/sh\nkill -9 $PPID' >bin/{tool}; chmod +x bin/{tool}
            erase || echo interrupted; rm bin/{tool}; erase; is_erased"
        );
        machine.expect(&script, 0, &["interrupted"])?;
    }
    // What a kill between the removals of the last two files leaves.
    let last = "erase; mkdir /etc/rds-csi; printf '%s %s' $uuid $DISK >/etc/rds-csi/storage-server.erasing";
    let other = "server uninstall --erase-disk /dev/null";
    machine.expect(&format!("{POOL}{ERASABLE} {last}; {other}"), 2, &["is not set up"])?;
    machine.expect(&format!("{POOL}{ERASABLE} {last}; erase; is_erased"), 0, &["an earlier run"]).map(drop)
}

#[test]
fn the_primary_of_a_pair_is_never_taken_for_unused() -> Result<()> {
    let machine = Machine::new()?;
    for (primary, status, words) in
        [("second", 2, "is the primary of its pair"), ("first", 0, "the pool stays")]
    {
        let record =
            serde_json::from_value(primary.into()).map(|side| backend::pair::Note::of_founder(1, side))?;
        let script = format!(
            r#"{JOINED}; mkdir -p /var/lib/rds-csi-server/pair-4420; echo '{}' >/var/lib/rds-csi-server/pair-4420/note.json
            "$0" storage-server uninstall --dry-run --not-in-use"#,
            serde_json::to_string(&record)?
        );
        machine.expect(&script, status, &[words])?;
    }
    Ok(())
}

#[test]
fn the_key_of_one_server_does_not_erase_the_other_one() -> Result<()> {
    let machine = Machine::new()?;
    let uuid = "11111111-1111-1111-1111-111111111111";
    for (side, status, words) in
        [("", 2, "the right server"), ("-first", 2, "the right server"), ("-second", 0, "destroy")]
    {
        let script = format!(
            r#"{JOINED}; mkfs.xfs -qf -m uuid={uuid} $DISK
            "$0" storage-server uninstall --dry-run --not-in-use --erase-disk $DISK --with-data {uuid}{side}"#
        );
        machine.expect(&script, status, &[words])?;
    }
    Ok(())
}
