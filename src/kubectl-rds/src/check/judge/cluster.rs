//! Rules for the cluster as a whole, and for the installed driver.

use std::collections::BTreeSet;

use proto::operator::v1::Finding;

use super::ok;
use crate::check::facts::{CONTROLLER, Facts, Installation, Known, NODE_PLUGIN, of_component};
use crate::check::report::Status::{Failed, Warning};
use crate::check::report::Verdict;
use crate::check::settings;
use crate::objects::Pod;
use crate::{appliance_or_default, pair};

const SNAPSHOT_KINDS: [&str; 3] = ["volumesnapshots", "volumesnapshotcontents", "volumesnapshotclasses"];

pub(super) fn version(facts: &Facts) -> Known<Verdict> {
    let text = facts.version.clone()?;
    let found = settings::version(&text).ok_or_else(|| format!("cannot read the version {text:?}"))?;
    let oldest @ (major, minor) = facts.settings.oldest_kubernetes;
    Ok(if found < oldest {
        Failed.with(format!("{text} is too old"), format!("Upgrade Kubernetes to {major}.{minor} or newer."))
    } else {
        ok(text)
    })
}

pub(super) fn pod_security(facts: &Facts) -> Known<Verdict> {
    let namespace = &facts.namespace;
    let Some(level) = facts.refusal.clone()? else {
        return Ok(ok(format!("namespace {namespace} admits privileged pods")));
    };
    let create =
        if facts.has_namespace { String::new() } else { format!("kubectl create namespace {namespace}; ") };
    Ok(Failed.with(
        format!("the level {level} refuses the node plugin's privileged pods in namespace {namespace}"),
        format!("Run `{create}kubectl label --overwrite namespace {namespace} pod-security.kubernetes.io/enforce=privileged`."),
    ))
}

pub(super) fn controller_nodes(facts: &Facts) -> Known<Verdict> {
    let missing = Vec::from_iter(facts.ledgers().into_keys().filter(|name| facts.node(name).is_none()));
    if !missing.is_empty() {
        return Ok(Failed.with(
            format!("the cluster has no node {}, which is to hold a ledger", missing.join(", ")),
            "Use names from `kubectl get nodes` in raftData.nodes, or in the ledger's PersistentVolumes.",
        ));
    }
    let usable = facts.nodes.iter().filter(|node| node.is_ready() && facts.may_have_controller(node)).count();
    let replicas = facts.settings.replicas;
    let message = format!("{replicas} controllers need a node each; Ready and allowed: {usable}");
    if !facts.settings.ledger_host_path.is_empty() && usable as u64 > replicas {
        return Ok(Warning.with(
            format!(
                "{message}. With raftData.hostPath, a controller that starts on another node has no ledger"
            ),
            format!("Make controller.nodeSelector match exactly {replicas} nodes."),
        ));
    }
    let remedy = "Add or uncordon nodes, or change raftData.nodes, controller.nodeSelector or controller.tolerations. \
        A new installation also works with controller.replicas: 1, which tolerates no failure.";
    Ok(if (usable as u64) < replicas { Failed.with(message, remedy) } else { ok(message) })
}

pub(super) fn snapshot_crds(facts: &Facts) -> Known<Verdict> {
    if !facts.settings.appliances.iter().any(|one| one.is_linux) || facts.settings.snapshots == Some(false) {
        return Ok(ok("not needed: this pool or these values have no snapshots"));
    }
    let mut missing = Vec::new();
    for kind in SNAPSHOT_KINDS {
        if !facts.has_crd(&format!("{kind}.snapshot.storage.k8s.io"))? {
            missing.push(kind);
        }
    }
    if missing.is_empty() {
        return Ok(ok("installed"));
    }
    let status = if facts.settings.snapshots == Some(true) { Failed } else { Warning };
    Ok(status.with(
        format!("there are no snapshots without the CRDs {}", missing.join(", ")),
        "Install the CRDs and the snapshot controller, and then install or upgrade the chart: docs/snapshots.md.",
    ))
}

pub(super) fn kubevirt_namespace(facts: &Facts) -> Known<Verdict> {
    let Some(expected) = &facts.settings.kubevirt_namespace else {
        return Ok(ok("not needed: hotplug.enabled is false"));
    };
    let namespaces = facts.kubevirt_namespaces.clone()?;
    Ok(match namespaces.first() {
        None => ok("not needed: KubeVirt is not installed"),
        Some(_) if namespaces.contains(expected) => ok(expected),
        Some(found) => Failed
            .with(
                format!("KubeVirt runs in {found}, not in {expected}: hotplugged volumes are not protected"),
                format!("Set hotplug.kubevirtNamespace: {found}."),
            )
            .setting("hotplug.kubevirtNamespace", found.as_str()),
    })
}

/// The qemu-img of some releases fails on sectors of 4,096 bytes (CDI's issue 4175).
pub(super) fn cdi_version(facts: &Facts) -> Known<Verdict> {
    if !facts.settings.appliances.iter().any(|one| one.is_linux) {
        return Ok(ok("not needed: there is no Linux server"));
    }
    let versions = facts.cdi_versions.clone()?;
    let fails = |version: &&String| {
        let numbers =
            Vec::from_iter(version.split(|it: char| !it.is_ascii_digit()).filter(|it| !it.is_empty()));
        matches!(numbers[..], ["1", "65", ..] | ["1", "66", "0", ..])
    };
    // An installation that imports nothing works.
    let status = if facts.installation.is_some() { Warning } else { Failed };
    Ok(match versions.iter().find(fails) {
        Some(version) => status.with(
            format!("CDI {version} cannot import into a Linux server's volumes: `Failed to clear the new image's first sector`"),
            "Use CDI 1.66.1 or newer, or 1.64.",
        ),
        None if versions.is_empty() => ok("not needed: CDI is not installed"),
        None => ok(versions.join(", ")),
    })
}

pub(super) fn driver_pods(facts: &Facts, installation: &Installation) -> Verdict {
    let (mut counts, mut is_complete, mut not_ready) = (Vec::new(), true, Vec::new());
    let objects = &installation.objects;
    let controllers: u64 =
        of_component(&objects.stateful_sets, CONTROLLER).map(|set| set.spec.replicas).sum();
    let plugins: u64 =
        of_component(&objects.daemon_sets, NODE_PLUGIN).map(|set| set.status.desired_number_scheduled).sum();
    for (component, wanted, name) in
        [(CONTROLLER, controllers, "controllers"), (NODE_PLUGIN, plugins, "node plugins")]
    {
        let (ready, others): (Vec<&Pod>, _) =
            of_component(&objects.pods, component).partition(|pod| pod.is_ready());
        is_complete &= ready.len() as u64 >= wanted;
        counts.push(format!("{} of {wanted} {name}", ready.len()));
        not_ready.extend(others.into_iter().map(Pod::name));
    }
    let (message, namespace) = (format!("{} are ready", counts.join(" and ")), &facts.namespace);
    match not_ready.first() {
        _ if is_complete => ok(message),
        Some(pod) => Failed.with(
            format!("{message}; not ready: {}", not_ready.join(", ")),
            format!("See `kubectl -n {namespace} describe pod {pod}`, its log, and docs/troubleshooting.md."),
        ),
        None => Failed
            .with(message, format!("See why pods are not created: `kubectl -n {namespace} get events`.")),
    }
}

/// Each verdict with the appliance that it is about.
pub(super) fn driver_status(installation: &Installation) -> Vec<(Option<&str>, Known<Verdict>)> {
    let status = match &installation.status {
        Ok(status) => &status.reply,
        Err(why) => return vec![(None, Err(why.clone()))],
    };
    if status.leader_id.is_none() {
        let verdict = Failed.with(
            format!("there is no leader: {}", status.trouble),
            "Get a majority of the controllers running: docs/troubleshooting.md#rdscsinoleader.",
        );
        return vec![(None, Ok(verdict))];
    }
    let findings = &status.findings;
    // A finding may be about an appliance that is missing from the settings.
    let mut names = BTreeSet::from_iter(findings.iter().map(|one| appliance_or_default(&one.appliance)));
    names.extend(installation.appliances.iter().map(String::as_str));
    let mut all = Vec::new();
    for name in names {
        let verdicts = appliance_status(installation, findings, name);
        all.extend(verdicts.into_iter().map(|verdict| (Some(name), Ok(verdict))));
    }
    all
}

/// `None` if the controllers do not say, as before 0.5.0.
pub(super) fn recovery(installation: &Installation) -> Option<Verdict> {
    match installation.status.as_ref().ok()?.recovery.as_str() {
        "" => None,
        "off" => Some(ok("off, so a dead node's VMs wait for you; recovery.enabled=true turns it on")),
        mode => Some(ok(format!("on, in the mode {mode}"))),
    }
}

fn appliance_status(installation: &Installation, findings: &[Finding], name: &str) -> Vec<Verdict> {
    let of_finding = |finding: &Finding| {
        let status = if finding.severity == "warning" { Warning } else { Failed };
        let message = format!("{}: {}", finding.subject, finding.message);
        status.with(message, "See `kubectl rds status` and docs/troubleshooting.md.")
    };
    let own = findings.iter().filter(|one| appliance_or_default(&one.appliance) == name);
    // The check `pair` has that finding.
    let (of_pair, others): (Vec<&Finding>, Vec<&Finding>) =
        own.partition(|one| one.subject == pair::FINDING && installation.pair(name).is_some());
    let mut verdicts = Vec::from_iter(others.into_iter().map(of_finding));
    if installation.appliances.iter().any(|one| one == name) && !installation.leader_reaches(name) {
        let why = installation.orphans.as_ref().and_then(|reply| reply.problems.get(name));
        let why = why.map(|why| format!(": {why}")).unwrap_or_default();
        verdicts.push(Failed.with(
            format!("the leader cannot list the pool's volumes{why}"),
            "`kubectl rds orphans` shows why; see docs/troubleshooting.md#rdscsiapplianceunreachable.",
        ));
    }
    if verdicts.is_empty() {
        let other = if of_pair.is_empty() { "" } else { " other" };
        verdicts.push(ok(format!("a leader that reaches the pool, and no{other} findings")));
    }
    verdicts
}
