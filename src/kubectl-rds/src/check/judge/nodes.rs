//! Rules for a node's kernel, files and disk.

use super::ok;
use crate::check::facts::{CDI_CRD, Facts, Known};
use crate::check::probe::{self, FABRIC_MODULE};
use crate::check::report::Status::{Failed, Unknown, Warning};
use crate::check::report::{Status, Verdict};
use crate::check::runtime::{self, Runtime, SETTING, TABLES};
use crate::objects::Node;

const NEW_MACHINE_ID: &str = "While the node has no volumes: `rm -f /etc/machine-id /var/lib/dbus/machine-id; \
    systemd-machine-id-setup`, and reboot.";

pub(super) fn modules(facts: &Facts, node: &Node) -> Known<Verdict> {
    let (answer, modprobe) = (facts.on_host(node.name())?, facts.settings.modprobe);
    let (in_kernel, indexed) = (answer.all("in-kernel"), answer.all("indexed"));
    let wanted = probe::modules(&facts.settings);
    let missing = Vec::from_iter(
        wanted.iter().copied().filter(|name| !in_kernel.contains(name) && !indexed.contains(name)),
    );
    let lacks = |status: Status| {
        status.with(
            format!("the kernel {} has no {}", node.status.node_info.kernel_version, missing.join(", ")),
            "Install the kernel's modules; on Ubuntu, the meta package of linux-modules-extra. A file system that no class \
             uses can be removed from node.modules.",
        )
    };
    let loads_fabric =
        modprobe && facts.settings.modules.iter().any(|name| name.replace('_', "-") == FABRIC_MODULE);
    let is_locked = answer.first("modules-disabled").is_some() || runtime::is_talos(node);
    Ok(if is_locked && !in_kernel.contains(&FABRIC_MODULE) {
        Failed.with(
            format!("{FABRIC_MODULE} is not loaded, and the node lets no container load modules"),
            "Load it at the node's boot; on Talos, in the machine configuration.",
        )
    } else if modprobe && !missing.is_empty() && answer.first("module-index") == Some("none") {
        Unknown.with(
            format!(
                "the kernel's modules are in no known directory, and {} is not loaded",
                missing.join(", ")
            ),
            "The plugin will ask the node's own modprobe. Run the check again after the installation.",
        )
    } else if missing.contains(&FABRIC_MODULE) || modprobe && !missing.is_empty() {
        lacks(Failed)
    } else if !loads_fabric && !in_kernel.contains(&FABRIC_MODULE) {
        // The kernel loads a file system by itself, but not this.
        Failed.with(
            format!("{FABRIC_MODULE} is not loaded, and the driver is set not to load it"),
            format!("Run `modprobe {FABRIC_MODULE}` and add it to /etc/modules-load.d, or set node.modprobe: true with it in node.modules."),
        )
    } else if !missing.is_empty() {
        lacks(Warning)
    } else {
        ok(wanted.join(", "))
    })
}

pub(super) fn machine_id(facts: &Facts, node: &Node) -> Known<Verdict> {
    let Some(id) = facts.on_host(node.name())?.first("machine-id") else {
        return Ok(Failed.with("/etc/machine-id is missing or empty", NEW_MACHINE_ID));
    };
    let sharing = facts.on_hosts.values().flatten().filter(|other| other.first("machine-id") == Some(id));
    // Only a warning, as the host NQN also depends on the node's name.
    Ok(if sharing.count() > 1 {
        Warning.with("another node has the same /etc/machine-id", NEW_MACHINE_ID)
    } else {
        ok("present and unique")
    })
}

pub(super) fn kubelet_directory(facts: &Facts, node: &Node) -> Known<Verdict> {
    let expected = &facts.settings.kubelet_directory;
    Ok(match facts.on_host(node.name())?.first("kubelet") {
        Some(found) if found.trim_end_matches('/') == expected.trim_end_matches('/') => ok(expected),
        Some(found) => Failed
            .with(
                format!("kubelet uses {found}, not {expected}"),
                format!("Set node.kubeletDirectory: {found}."),
            )
            .setting("node.kubeletDirectory", found),
        None => Failed.with(
            format!("kubelet does not use {expected}"),
            "Set node.kubeletDirectory to kubelet's --root-dir.",
        ),
    })
}

pub(super) fn device_ownership(facts: &Facts, node: &Node) -> Known<Verdict> {
    if !facts.has_crd(CDI_CRD)? {
        return Ok(ok("not needed: CDI is not installed"));
    }
    let Some(runtime) = Runtime::of(node) else {
        let name = &node.status.node_info.container_runtime_version;
        let remedy = "Check that a pod that does not run as root can open a block volume.";
        return Ok(Unknown.with(format!("the settings of the runtime {name} are not known"), remedy));
    };
    let answer = facts.on_host(node.name())?;
    if answer.first("runtime-file").is_none() {
        let message = format!(
            "the runtime has no {}; by default, CDI cannot open block volumes",
            runtime.files.join(" or ")
        );
        return Ok(Unknown.with(message, runtime.remedy));
    }
    let settings = answer.all("ownership");
    let last =
        settings.iter().filter_map(|line| line.split_once(' ')).rfind(|(_, table)| TABLES.contains(table));
    Ok(match last {
        Some(("true", _)) => ok(format!("{SETTING} is on")),
        Some(_) | None => {
            Failed.with(format!("CDI's pods cannot open block volumes: {SETTING} is off"), runtime.remedy)
        }
    })
}

pub(super) fn guest_disks(facts: &Facts, node: &Node) -> Known<Verdict> {
    let answer = facts.on_host(node.name())?;
    let mut activated = answer.all("udev-activates");
    activated.sort_unstable();
    activated.dedup();
    Ok(if answer.first("udev-rule").is_some() {
        ok("udev has the rule 59-rds-csi.rules")
    } else if activated.is_empty() {
        ok("not needed: udev has no rules of LVM or md")
    } else if facts.settings.udev_rule && facts.installation.is_none() {
        ok("the chart will install the rule 59-rds-csi.rules")
    } else {
        Warning.with(
            format!("udev can activate a guest's {}, which keeps its volume in use", activated.join(" or ")),
            "Use this version's chart with node.udevRule: true. If /run/udev/rules.d/59-rds-csi.rules is still missing, read the \
             log of the node plugin's container udev-rule.",
        )
    })
}

pub(super) fn no_ledgers(facts: &Facts) -> Known<Verdict> {
    let class = &facts.settings.ledger_class;
    if class.is_empty() {
        return Ok(Unknown.with(
            "the ledger's nodes are not known",
            "Add --set 'raftData.nodes={A,B,C}', or the file that has them.",
        ));
    }
    facts.persistent_volumes.as_ref().map_err(Clone::clone)?;
    Ok(Unknown.with(
        format!("the class {class} has no volumes that name a node and a directory"),
        "Run the check after the installation, or name the disks: --set 'raftData.nodes={A,B,C},raftData.directory=PATH'.",
    ))
}

pub(super) fn ledger_disk(facts: &Facts, node: &str, directory: &str) -> Known<Verdict> {
    facts.node(node).ok_or("the node is not in the cluster")?;
    let answer = facts.in_pod(node)?;
    if let Some(error) = answer.first("disk-error") {
        let cause = error.rsplit(": ").next().unwrap_or_default();
        let remedy = "Choose a writable directory on a local disk with free space: raftData.directory.";
        return Ok(Failed.with(format!("cannot write to {directory}: {cause}"), remedy));
    }
    let mut times_ms =
        Vec::from_iter(answer.all("sync-ms").iter().filter_map(|time| time.parse::<u64>().ok()));
    times_ms.sort_unstable();
    // The times include the start of a process, so one outlier says nothing about the disk.
    let time_ms = *times_ms.iter().nth_back(1).or(times_ms.first()).ok_or("the probe measured nothing")?;
    let limit_ms = facts.settings.election_min_ms;
    // The probe's clock has steps of 10 ms.
    let time = if time_ms == 0 { "less than 10".to_owned() } else { format!("up to {time_ms}") };
    let message = format!("fdatasync in {directory} takes {time} ms; the limit is {limit_ms} ms");
    let remedy = "Use a faster disk, or raise controller.raft.electionMinMs and electionMaxMs.";
    Ok(if time_ms >= limit_ms { Failed.with(message, remedy) } else { ok(message) })
}

/// `None` if the kernel has it, or if the probe cannot tell.
pub(super) fn lacks_authentication(facts: &Facts, node: &Node) -> Option<Verdict> {
    let has_linux = facts.settings.appliances.iter().any(|one| one.is_linux && one.serves(node));
    (has_linux && facts.on_host(node.name()).ok()?.first("nvme-authentication") == Some("no")).then(|| {
        Warning.with(
            "the kernel has no NVMe authentication, so a pool that requires it, as a new one does, attaches no volume here",
            "Use a kernel with CONFIG_NVME_HOST_AUTH, or set `require_authentication = false` in the server's settings. \
             For a new pool, `setup --allow-nodes-without-authentication` does that.",
        )
    })
}

/// `None` if the ledger is on a local disk, as far as the probe can tell.
pub(super) fn unfit_medium(facts: &Facts, node: &str, directory: &str) -> Option<Verdict> {
    let risk = match facts.in_pod(node).ok()?.first("disk-medium")? {
        kind @ ("tmpfs" | "ramfs") => format!("is in memory ({kind}), so a power cut loses this ledger"),
        "overlay" => "is on an overlay, which may keep its changes only in memory".to_owned(),
        "nvme-tcp" => "is on NVMe/TCP, so the ledgers may fail together with the storage server".to_owned(),
        kind if kind.starts_with("nfs") => {
            "is on NFS, so the ledgers may fail together with that server".to_owned()
        }
        _ => return None,
    };
    Some(
        Warning
            .with(format!("{directory} {risk}"), "Choose a local disk in raftData.directory, or in its hostPath or class. For an installed ledger, see docs/recover.md."),
    )
}
