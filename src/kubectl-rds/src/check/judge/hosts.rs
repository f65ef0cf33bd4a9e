//! Rules for how a node runs kubelet: its namespaces, its mounts, and its shutdown.

use super::ok;
use crate::check::facts::{Facts, Known};
use crate::check::report::Status::{Failed, Unknown, Warning};
use crate::check::report::Verdict;
use crate::objects::Node;

const BY_KUBELET: &str =
    "Make sure that kubelet's shutdownGracePeriod is set, or drain before each shutdown: docs/nodes.md.";

pub(super) fn pid_namespace(facts: &Facts, node: &Node) -> Known<Verdict> {
    let is_nested = facts.on_host(node.name())?.first("pid-namespace") == Some("nested");
    Ok(match (is_nested, facts.settings.nested_pid_namespace) {
        (false, _) => ok("the plugin sees all processes"),
        (true, true) => ok("nested, as node.nestedPidNamespace allows: a process outside it may lose a volume that it has open"),
        (true, false) => Failed
            .with(
                "kubelet runs in a nested PID namespace, so the plugin cannot see all users of a volume, and releases none",
                "If no process outside kubelet's namespace opens volumes, set node.nestedPidNamespace: true.",
            )
            .setting("node.nestedPidNamespace", true),
    })
}

pub(super) fn mounts(facts: &Facts, node: &Node) -> Known<Verdict> {
    let answer = facts.on_host(node.name())?;
    let read_only = answer.all("read-only");
    Ok(if read_only.contains(&"/sys") {
        Failed.with(
            "/sys is read-only, so no volume can be released",
            "Run `mount -o remount,rw /sys` on the node, at each boot.",
        )
    } else if let Some(kind) = answer.first("dev-type").filter(|kind| *kind != "devtmpfs") {
        Failed.with(
            format!("/dev is a {kind}, in which the device of a new volume does not appear"),
            "Give the node the /dev of its machine, which is a devtmpfs.",
        )
    } else if read_only.contains(&"/run/udev/rules.d") && facts.settings.udev_rule {
        Failed
            .with(
                "/run/udev/rules.d is read-only, so the node plugin's pod may not start",
                "Set node.udevRule: false, and keep the node's LVM and md from the volumes yourself: docs/security.md.",
            )
            .setting("node.udevRule", false)
    } else {
        ok("the plugin can write to /sys, and gets new devices")
    })
}

pub(super) fn shutdown(facts: &Facts, node: &Node) -> Known<Verdict> {
    let answer = facts.on_host(node.name())?;
    Ok(match (answer.first("init"), answer.first("system-bus")) {
        _ if facts.settings.shutdown_seconds == 0 => {
            ok("left to kubelet: node.shutdownSeconds is 0, or the release is older than 0.5.0")
        }
        (Some("systemd"), Some(_)) => ok("volumes are released before the network stops"),
        (Some("systemd"), None) => Warning.with(
            "systemd has no system bus, so a shutdown without a drain hangs, and loses unsynced writes",
            "Install and start D-Bus on the node.",
        ),
        _ => Unknown.with(
            "the node's first process is not systemd, so the driver takes no part in its shutdown",
            BY_KUBELET,
        ),
    })
}
