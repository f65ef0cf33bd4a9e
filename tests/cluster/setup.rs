//! The plan and the refusals of `storage-server setup`, as dry runs on loop devices, and what `check` says about keys and
//! settings. systemd, sshd, modprobe, and a pair's network and a disk's new label are simulated. `tests/vm/setup.rs` carries plans out.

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
        ("capacity_bytes = 2T", 2, "line 2: capacity_bytes: use a whole number of bytes, or one with a unit"),
        ("capacity_bytes = \"2T\"", 2, "such as \"2TiB\""),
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
