//! The script, run by busybox against directories and loopback ports.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::check::probe::{Answer, Port, SCRIPT};

/// From tests/vm/prepare. Its shell runs its own applets.
const BUSYBOX: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/vm/programs/bin/busybox");

fn run_with(command: &mut Command, variables: &[(&str, &str)]) -> Answer {
    let command =
        command.args(["sh", "-c", SCRIPT]).env("CONNECT_SECONDS", "60").envs(variables.iter().copied());
    let output = command.output().expect("busybox is missing: run tests/vm/prepare");
    Answer::parse(&String::from_utf8_lossy(&output.stdout))
        .unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

fn run(variables: &[(&str, &str)]) -> Answer {
    run_with(Command::new(BUSYBOX).env_clear(), variables)
}

fn write(root: &Path, path: &str, content: &str) {
    fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
    fs::write(root.join(path), content).unwrap();
}

#[test]
#[ignore = "needs busybox: tests/all runs it"]
fn it_reads_the_files_of_a_node_through_absolute_links() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let modules =
        format!("usr/lib/modules/{}", fs::read_to_string("/proc/sys/kernel/osrelease").unwrap().trim());
    let index = "k/nvme-tcp.ko.zst: k/needed.ko\nk/removed.ko:\nk/not-absent.ko:\n";
    write(root, &format!("{modules}/modules.dep"), index);
    write(root, &format!("{modules}/modules.builtin"), "k/built_in.ko\n");
    for file in ["k/nvme-tcp.ko.zst", "k/not-absent.ko"] {
        write(root, &format!("{modules}/{file}"), "");
    }
    write(root, "sys/module/is_loaded/refcnt", "");
    write(root, "proc/filesystems", "nodev\tsysfs\n\txfs\n");
    write(root, "data/id", "0123\n");
    write(root, "data/my kubelet/pods/uid/etc-hosts", "");
    let setting = "device_ownership_from_security_context";
    let main = format!(
        "imports = [\n 'conf.d/*.toml', # \"/no\"\n]\n[plugins.'a.b']\n  {setting} = false\n# {setting} = true\n"
    );
    write(root, "etc/c/config.toml", &main);
    write(root, "etc/c/conf.d/1.toml", &format!(" [plugins.\"c\"]\r\n{setting}=true # for CDI\r\n"));
    for (link, target) in
        [("lib", "/usr/lib"), ("etc/machine-id", "/etc/../data/id"), ("kubelet", "data/my kubelet")]
    {
        symlink(target, root.join(link)).unwrap();
    }
    let variables = [
        ("ROOT", root.to_str().unwrap()),
        ("MODULES", "nvme_tcp\nbuilt-in\nis-loaded\nxfs\nremoved\nneeded\nabsent"),
        ("KUBELET", "/var/lib/kubelet\n/kubelet\n/data/my kubelet"),
        ("POD_UID", "uid"),
        ("RUNTIME", "/etc/c/config.toml\n/etc/missing/*"),
        ("LEDGER", "/lib/not/yet"),
    ];
    let answer = run(&variables);
    assert_eq!(answer.all("indexed"), ["nvme_tcp", "built-in"]);
    assert_eq!(answer.all("in-kernel"), ["built-in", "is-loaded", "xfs"]);
    assert_eq!(answer.all("kubelet"), ["/kubelet", "/data/my kubelet"]);
    assert_eq!(answer.all("runtime-file"), ["/etc/c/config.toml"]);
    assert_eq!(answer.all("ownership"), ["false [plugins.a.b]", "true [plugins.c]"]);
    assert_eq!(answer.all("ledger"), ["/usr/lib"]);
    assert!(answer.first("machine-id").is_some_and(|digest| digest.len() == 32));
    for (id, is_present) in [("4567\n", true), ("uninitialized\n", false), ("", false)] {
        write(root, "data/id", id);
        let other = run(&variables[..1]);
        assert!(
            other.first("machine-id").is_some() == is_present
                && other.first("machine-id") != answer.first("machine-id")
        );
    }
}

#[test]
#[ignore = "needs busybox: tests/all runs it"]
fn it_finds_the_rules_of_lvm_and_md_and_the_one_against_them() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let variables = [("ROOT", root.to_str().unwrap())];
    write(root, "lib/udev/rules.d/69-lvm.rules", "ENV{ID_FS_TYPE}!=\"LVM2_member\"\n");
    write(root, "usr/lib/udev/rules.d/64-md-raid-assembly.rules", "ENV{ID_FS_TYPE}==\"linux_raid_member\"\n");
    write(root, "etc/udev/rules.d/59-rds-csi.rules", "");
    let answer = run(&variables);
    assert_eq!(answer.all("udev-activates"), ["LVM", "md"]);
    assert_eq!(answer.first("udev-rule"), None);
    let rule = include_str!("../../../../../deploy/chart/59-rds-csi.rules");
    write(root, "run/udev/rules.d/59-rds-csi.rules", rule);
    assert_eq!(run(&variables).first("udev-rule"), None, "the empty file in /etc masks it");
    std::fs::remove_file(root.join("etc/udev/rules.d/59-rds-csi.rules")).unwrap();
    assert_eq!(run(&variables).first("udev-rule"), Some("/run"));
}

#[test]
#[ignore = "needs busybox: tests/all runs it"]
fn it_finds_how_the_node_runs_kubelet() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let variables = [("ROOT", root.to_str().unwrap()), ("MODULES", "nvme-tcp")];
    write(root, "proc/1/comm", "systemd\n");
    let mounts = "1 0 0:1 / / ro - erofs a ro\n2 1 0:2 / /sys rw shared:1 - sysfs a rw\n3 2 0:3 / /sys ro - sysfs a ro\n\
        4 1 0:4 / /dev rw - tmpfs a rw\n5 1 0:5 / /run rw - tmpfs a rw\n6 5 0:6 / /run/ud ro - tmpfs a ro\n";
    write(root, "proc/1/mountinfo", mounts);
    let answer = run(&variables);
    let found = ["init", "pid-namespace", "dev-type", "module-index"]
        .map(|key| answer.first(key).unwrap_or_default());
    assert_eq!((found, answer.all("read-only")), (["systemd", "nested", "tmpfs", "none"], vec!["/sys"]));

    write(root, "proc/2/comm", "kthreadd\n");
    let modules =
        format!("store/m/lib/modules/{}", fs::read_to_string("/proc/sys/kernel/osrelease").unwrap().trim());
    write(root, &format!("{modules}/modules.dep"), "k/nvme-tcp.ko.xz:\n");
    write(root, &format!("{modules}/k/nvme-tcp.ko.xz"), "");
    fs::create_dir_all(root.join("run/booted-system")).unwrap();
    symlink("/store/m", root.join("run/booted-system/kernel-modules")).unwrap();
    let answer = run(&variables);
    assert_eq!((answer.first("pid-namespace"), answer.all("indexed")), (None, vec!["nvme-tcp"]));
}

#[test]
#[ignore = "needs busybox: tests/all runs it"]
fn it_measures_a_disk_and_leaves_no_file() {
    let directory = tempfile::tempdir().unwrap();
    let answer = run(&[("DISK", directory.path().to_str().unwrap())]);
    let times = answer.all("sync-ms");
    assert!(!times.is_empty() && times.iter().all(|time| time.parse::<u64>().is_ok()), "{answer:?}");
    assert_eq!((answer.first("disk-error"), fs::read_dir(directory.path()).unwrap().count()), (None, 0));
    let missing = run(&[("DISK", directory.path().join("missing").to_str().unwrap())]);
    assert!(missing.first("disk-error").is_some() && missing.all("sync-ms").is_empty(), "{missing:?}");
}

#[test]
#[ignore = "needs busybox: tests/all runs it"]
fn it_finds_an_open_port_and_sends_nothing() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let answer = run(&[("PORTS", &format!("open 127.0.0.1 {}\n", listener.local_addr().unwrap().port()))]);
    assert_eq!(answer.port("open"), Port::Open);
    let (connection, _): (TcpStream, _) = listener.accept().unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    assert_eq!(std::io::read_to_string(connection).unwrap(), "");
}

#[test]
#[ignore = "needs root, nft and busybox: tests/all runs it"]
fn it_tells_a_firewall_from_a_port_on_which_nothing_listens() {
    let in_own_network = |variables: &[(&str, &str)]| {
        let prepare = "ip link set lo up; nft 'add table inet t; add chain inet t c { type filter hook input priority 0; };
            add rule inet t c tcp dport 2 drop; add rule inet t c tcp dport 3 reject;
            add rule inet t c tcp dport 4 reject with icmpx admin-prohibited'; exec \"$@\"";
        run_with(Command::new("unshare").args(["--net", "sh", "-ec", prepare, "sh", BUSYBOX]), variables)
    };
    let answer =
        in_own_network(&[("PORTS", "closed 127.0.0.1 1\nrejected 127.0.0.1 3\nprohibited 127.0.0.1 4")]);
    let is_blocked = |port, how| matches!(port, Port::Blocked(text) if text.contains(how));
    assert_eq!(answer.port("closed"), Port::Refused);
    assert!(
        is_blocked(answer.port("rejected"), "rejects") && is_blocked(answer.port("prohibited"), "rejects"),
        "{answer:?}"
    );
    let answer = in_own_network(&[("PORTS", "dropped 127.0.0.1 2"), ("CONNECT_SECONDS", "1")]);
    assert!(is_blocked(answer.port("dropped"), "drops"), "{answer:?}");
}

#[test]
#[ignore = "needs root and busybox: tests/all runs it"]
fn it_finds_a_ledger_in_memory_or_on_another_machine() {
    let directory = tempfile::tempdir().unwrap();
    // A logical volume on a partition of a namespace, whose device is a subsystem with one path.
    let remote = r#"mount -t tmpfs none /sys; cd /sys; mkdir -p n1/p1 n1/device/nvme0 dm/slaves class/block
        echo $TRANSPORT >n1/device/nvme0/transport; ln -s ../../n1/p1 dm/slaves; ln -s ../../dm class/block/dm-0"#;
    let script = format!(r#"mount -t tmpfs /dev/dm-0 "$DISK"; {remote}; exec "$@""#);
    for (transport, medium) in [("tcp", "nvme-tcp"), ("pcie", "tmpfs")] {
        let variables = [("DISK", directory.path().to_str().unwrap()), ("TRANSPORT", transport)];
        let answer = run_with(
            Command::new("unshare").args(["--mount", "sh", "-ec", &script, "sh", BUSYBOX]),
            &variables,
        );
        assert_eq!(answer.first("disk-medium"), Some(medium), "{answer:?}");
    }
}

#[test]
#[ignore = "needs busybox: tests/all runs it"]
fn it_finds_whether_the_kernel_can_authenticate() {
    let directory = tempfile::tempdir().unwrap();
    let (root, release) = (directory.path(), fs::read_to_string("/proc/sys/kernel/osrelease").unwrap());
    let configuration = format!("boot/config-{}", release.trim());
    for (file, content, expected) in [
        ("etc/other", "", None),
        (
            &configuration,
            "CONFIG_NVME_TCP=m\nCONFIG_NVME_AUTH=m\n# CONFIG_NVME_HOST_AUTH is not set\n",
            Some("no"),
        ),
        (&configuration, "CONFIG_NVME_TCP=m\nCONFIG_NVME_AUTH=m\nCONFIG_NVME_HOST_AUTH=y\n", Some("yes")),
        ("sys/module/nvme_core/refcnt", "", Some("no")),
        ("sys/bus/workqueue/devices/nvme-auth-wq/nice", "", Some("yes")),
    ] {
        write(root, file, content);
        assert_eq!(
            run(&[("ROOT", root.to_str().unwrap())]).first("nvme-authentication"),
            expected,
            "{file}: {content}"
        );
    }
}
