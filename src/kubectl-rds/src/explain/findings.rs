//! The rules that turn facts into causes and next steps.

use std::collections::BTreeSet;

use proto::operator::v1::{self, Attachment, Problem};
use proto::problem::Code;
use proto::reason::Reason;
use text::units;

use super::{Facts, user_name, vm_of};
use crate::objects::{Metadata, Pod, VolumeAttachment};
use crate::{DEFAULT_APPLIANCE, DRIVER, appliance_or_default, pair};

#[derive(Debug)]
pub(super) struct Finding {
    pub(super) cause: String,
    pub(super) next: String,
}

fn finding(cause: impl Into<String>, next: impl Into<String>) -> Option<Finding> {
    Some(Finding { cause: cause.into(), next: next.into() })
}

const CHECK_APPLIANCE: &str = "Check that the server runs, and that the controllers reach its SSH port. The driver \
    retries by itself. See docs/troubleshooting.md#rdscsiapplianceunreachable.";

/// For an error that the driver or Kubernetes has reported.
fn reported(what: &str, message: &str, reason: Option<Reason>) -> Option<Finding> {
    if message.is_empty() {
        return None;
    }
    let next = match reason {
        Some(Reason::PoolFull) => {
            "The pool is full. Request a smaller size, or free space: see `kubectl rds trash`, `kubectl rds orphans` and \
             `kubectl rds snapshots`. If the trash has this claim's earlier data, see docs/trash.md#if-the-claim-exists-again."
        }
        Some(Reason::PoolUnavailable) => CHECK_APPLIANCE,
        Some(Reason::InvalidArgument) => {
            "Correct what the message names: create the StorageClass or the claim again. See docs/storage-class.md."
        }
        _ => {
            "It is retried. If the message names no remedy, search docs/troubleshooting.md for a few of its words."
        }
    };
    finding(format!("{what}: {message}"), next)
}

/// For an error in an event or a VolumeAttachment.
fn reported_by_kubernetes(what: &str, message: &str) -> Option<Finding> {
    reported(what, message, Reason::of_csi_error(message))
}

impl Facts {
    /// Root causes first. Empty if nothing is wrong and nothing is in progress.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut found = vec![self.of_driver(), self.of_binding(), self.of_ownership(), self.of_operation()];
        let is_served = self.pair().is_none_or(pair::is_served);
        found.splice(1..1, self.of_appliance());
        found.insert(1, self.of_pair().filter(|_| !is_served));
        found.extend(self.ledger_nodes.iter().map(|node| self.of_recovery(node)));
        found.extend(self.attachments().iter().map(|attachment| self.of_attachment(attachment)));
        found.extend(self.problems.iter().map(|problem| self.of_problem(problem)));
        found.extend([self.of_sharing(), self.of_migration()]);
        // These are consequences if there is another finding about the volume.
        if found.iter().skip(1).all(Option::is_none) {
            found.push(self.of_kubernetes());
        }
        // A missing copy is a risk, and causes none of the above.
        found.push(self.of_pair().filter(|_| is_served));
        found.extend(self.appliance_findings.iter().map(|warning| self.of_next_snapshot(warning)));
        found.into_iter().flatten().collect()
    }

    /// For the problem of the volume or of an attachment. Only the leader's list says whether a retry waits for an outage.
    fn reported_by_ledger(&self, what: &str, message: &str, reason: Option<Reason>) -> Option<Finding> {
        let is_outage =
            |problem: &Problem| problem.is(Code::PoolUnavailable) && self.may_be_on(&problem.subject);
        if reason == Some(Reason::Retrying) && self.problems.iter().any(is_outage) {
            return reported(what, message, Some(Reason::PoolUnavailable));
        }
        reported(what, message, reason)
    }

    /// For the problems that no other rule explains.
    fn of_problem(&self, problem: &Problem) -> Option<Finding> {
        let section = if problem.is(Code::IoStalled) && problem.volume_ids.contains(&self.id) {
            "rdscsiiostalled"
        } else if problem.is(Code::PoolFull) && self.appliance().is_none() && self.may_be_on(&problem.subject)
        {
            "a-pool-is-full"
        } else {
            return None;
        };
        finding(
            format!("The leader reports: {}", problem.cause),
            format!("See docs/troubleshooting.md#{section}."),
        )
    }

    fn of_next_snapshot(&self, warning: &v1::Finding) -> Option<Finding> {
        let (namespace, vm) = warning.subject.strip_prefix("vm ")?.split_once('/')?;
        let is_its = namespace == self.namespace() && self.pods.iter().any(|pod| vm_of(pod) == Some(vm));
        if !(is_its && self.may_be_on(appliance_or_default(&warning.appliance))) {
            return None;
        }
        finding(
            format!("The VM {vm} runs, but {}", warning.message),
            "Do what the message says before the next snapshot or backup: after a refusal, KubeVirt keeps the guest frozen \
             until the snapshot's deadline. See docs/snapshots.md#refused-snapshots.",
        )
    }

    fn of_pair(&self) -> Option<Finding> {
        let found = self.pair()?;
        let next = if pair::is_served(found) && found.current_copies == 2 {
            "I/O goes on. Do what the message says. See docs/pair.md."
        } else if pair::is_served(found) {
            "I/O goes on, but no takeover is possible. `kubectl rds pair` shows the progress. See \
             docs/troubleshooting.md#rdscsipaironecopy."
        } else {
            "Ask again, as a change of the primary takes seconds. Then do what the message says. See \
             docs/troubleshooting.md#rdscsipairnotserved."
        };
        finding(format!("On the mirrored pair, {}", pair::trouble(found)?), next)
    }

    fn of_driver(&self) -> Option<Finding> {
        if let Some(error) = &self.ledger_error {
            if error.contains("Forbidden") {
                return finding(
                    format!("You may not read the ledger: {error}"),
                    "Ask an administrator to run this command.",
                );
            }
            let in_use = if self.pair().is_some() { " until a server of the pair fails" } else { "" };
            return finding(
                format!("The controllers have no quorum, or cannot be reached: {error}"),
                format!(
                    "Get a majority of the controllers running: see `kubectl -n {} get pods -o wide`, `kubectl rds status` \
                     and docs/troubleshooting.md#rdscsinoleader. Volumes in use keep working{in_use}; nothing is attached or detached.",
                    self.driver_namespace
                ),
            );
        }
        finding(
            format!("The leader cannot list the pool's volumes: {}", self.appliance_error.as_ref()?),
            format!("Ask again, as the leader may be new or busy. {CHECK_APPLIANCE}"),
        )
    }

    /// The errors that concern this volume or all on its appliance. Warnings are left to `kubectl rds status`.
    fn appliance_errors(&self) -> impl Iterator<Item = &v1::Finding> {
        let concerns = |found: &&v1::Finding| match found.subject.split_once(' ') {
            Some(("volume" | "snapshot", id)) => id == self.id,
            _ => found.subject != "exports" || !self.attachments().is_empty(),
        };
        let errors = self.appliance_findings.iter().filter(|found| found.severity == "error");
        errors.filter(concerns).filter(|found| self.may_be_on(appliance_or_default(&found.appliance)))
    }

    fn of_appliance(&self) -> impl Iterator<Item = Option<Finding>> {
        let is_repeated = |found: &v1::Finding| found.subject == pair::FINDING && self.pair().is_some();
        self.appliance_errors().filter(move |found| !is_repeated(found)).map(|found| {
            let name = match appliance_or_default(&found.appliance) {
                DEFAULT_APPLIANCE => String::new(),
                name => format!(" {name}"),
            };
            finding(
                format!("The leader reports a problem in the pool{name}: {}", found.message),
                "Do what the message says; the leader looks again within 30 s. See \
                 docs/troubleshooting.md#rdscsiapplianceproblem.",
            )
        })
    }

    fn last_warning(&self, object: &Metadata) -> &str {
        let warning = self.events.iter().rfind(|event| event.is_warning() && event.is_about(object));
        warning.map_or("", |event| &event.message)
    }

    fn of_binding(&self) -> Option<Finding> {
        let claim = self.claim.as_ref()?;
        if self.persistent_volume.is_some() {
            return None;
        }
        let volume = &claim.spec.volume_name;
        if !volume.is_empty() {
            return finding(
                format!("The claim's PersistentVolume {volume} does not exist."),
                "Create it again if `kubectl rds volumes` lists the volume: docs/storage-class.md#keep-the-data.",
            );
        }
        let choose = format!(
            "Create the claim again with a class that `kubectl get storageclasses` lists for {DRIVER}."
        );
        let found = self.class.clone().unwrap_or_default();
        match (claim.spec.storage_class_name.as_str(), found.provisioner.as_str()) {
            ("", _) => finding("The claim has no StorageClass.", choose),
            (class, "") => finding(format!("The StorageClass {class} does not exist."), choose),
            (class, other) if other != DRIVER => {
                finding(format!("The StorageClass {class} belongs to {other}."), choose)
            }
            _ if found.volume_binding_mode == "WaitForFirstConsumer" && self.pods.is_empty() => finding(
                "The class creates a volume only when a pod needs it.",
                "Start a pod or a VM that uses the claim.",
            ),
            _ => reported_by_kubernetes("The volume was not created", self.last_warning(&claim.metadata))
                .or_else(|| {
                    finding(
                        "The claim waits for its volume, and no error was reported.",
                        format!(
                            "If this lasts, check that its pod is scheduled, and read `kubectl -n {} logs \
                         -l app.kubernetes.io/component=controller -c provisioner`.",
                            self.driver_namespace
                        ),
                    )
                }),
        }
    }

    fn of_ownership(&self) -> Option<Finding> {
        let in_kubernetes = self.persistent_volume.is_some();
        let in_ledger = self.volume.is_some();
        if in_kubernetes && !in_ledger && self.ledger_error.is_none() {
            finding(
                "Kubernetes has this volume, but the ledger does not.",
                "Unless it is being deleted, import it: docs/recover.md#rebuild after the loss of the ledger, or \
                 docs/move-from-go-driver.md.",
            )
        } else if self.claim.as_ref().is_some_and(|claim| claim.is_being_deleted()) && !self.pods.is_empty() {
            finding(
                "The claim is being deleted, and waits for its pods.",
                "Stop the pods and VMs that are listed above.",
            )
        } else if self.claim.is_some() {
            None
        } else if in_kubernetes {
            finding(
                "The PersistentVolume has no claim.",
                "To use the data, remove its spec.claimRef and bind a new claim to it. To delete the data, set its \
                 reclaim policy to Delete.",
            )
        } else if in_ledger {
            finding(
                "The volume is an orphan: the ledger has it, but no PersistentVolume does.",
                "Decide through a new PersistentVolume: docs/storage-class.md#keep-the-data, or docs/storage-class.md#delete-the-data.",
            )
        } else {
            finding(
                format!("The volume is an orphan that only the pool has: {}", self.orphan.as_ref()?.reason),
                "Find out whose it is before you remove it: docs/troubleshooting.md#orphaned-volumes-on-the-appliance.",
            )
        }
    }

    fn of_operation(&self) -> Option<Finding> {
        let volume = self.volume.as_ref()?;
        if let Some(source) = &volume.rolling_back_to {
            let why = if volume.problem.is_empty() {
                String::new()
            } else {
                format!(" It waits: {}", volume.problem)
            };
            return finding(
                format!(
                    "The volume is being rolled back to {source}, and cannot be attached until then.{why}"
                ),
                "The leader completes it once all pools of the rollback answer. Repeat the command to wait for that. See \
                 docs/rollback.md#interruptions.",
            );
        }
        let phase = &volume.phase;
        let resizing = self
            .claim
            .as_ref()
            .filter(|claim| claim.status.conditions.iter().any(|one| one.r#type.contains("Resiz")));
        match volume.problem.as_str() {
            "" if phase != "Ready" => {
                finding(format!("The volume is {phase}, and waits for the pool."), "Wait.")
            }
            "" => reported_by_kubernetes(
                "The expansion is not complete",
                self.last_warning(&resizing?.metadata),
            ),
            problem if self.appliance_errors().any(|found| found.message == problem) => None,
            problem => self.reported_by_ledger(
                &format!("The volume stays {phase}"),
                problem,
                volume.problem_reason(),
            ),
        }
    }

    fn of_recovery(&self, node: &v1::Node) -> Option<Finding> {
        let v1::Node { id: name, recovery, .. } = node;
        let has_volume = self.attachments().iter().any(|one| one.node_id == *name);
        if recovery.is_empty() || !has_volume && self.pods_on(name).next().is_none() {
            return None;
        }
        finding(
            format!("Node {name} has fallen silent: {recovery}"),
            format!(
                "`kubectl rds recover {name} --dry-run` shows what happens to each of its pods. See docs/dead-nodes.md."
            ),
        )
    }

    fn of_attachment(&self, attachment: &Attachment) -> Option<Finding> {
        let node = attachment.node_id.as_str();
        let phase = &attachment.phase;
        let usage = attachment.usage();
        let usage_reason = attachment.usage_reason();
        let is_ready = self.nodes.iter().any(|one| one.name() == node && one.is_ready());
        let is_leaving = phase == "Revoking"
            || self.pods_on(node).all(Pod::is_being_deleted)
            || self.volume_attachments.iter().any(|one| one.spec.node_name == node && one.is_being_deleted());
        let is_silent = usage_reason == Some(Reason::Unknown);
        if attachment.connection_reason() == Some(Reason::Contested) {
            finding(
                format!("Two machines with the name {node} may be connected."),
                "Follow docs/troubleshooting.md#two-machines-with-one-identity now.",
            )
        } else if let Some(problem) = self.reported_by_ledger(
            &format!("The attachment to {node} stays {phase}"),
            &attachment.problem,
            attachment.problem_reason(),
        ) {
            Some(problem)
        } else if !is_ready && is_silent && attachment.export.is_some() {
            // Only a server that can cut a node off has an export for each attachment.
            finding(
                format!("Node {node} is not Ready, and keeps the volume until its pods are deleted."),
                format!(
                    "If the node does not recover, run `kubectl taint node {node} \
                     node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`. The server cuts the node off, so this volume is \
                     safe even if the node still runs. If the node has volumes on RouterOS or of other drivers, power it off \
                     first. Remove the taint once the node is repaired."
                ),
            )
        } else if !is_ready && is_silent {
            finding(
                format!("Node {node} is not Ready. It may still write, so it keeps the volume."),
                format!(
                    "If the node does not recover: power {node} off, and check that it is off, as a second writer destroys the \
                     data. Then run `kubectl taint node {node} node.kubernetes.io/out-of-service=nodeshutdown:NoExecute`, and \
                     wait half a minute. Remove the taint once the node is repaired."
                ),
            )
        } else if !is_ready {
            finding(
                format!("Node {node} is not Ready, but it may be running."),
                format!(
                    "See `kubectl describe node {node}`, and ask again. Do not mark it as out of service while it runs."
                ),
            )
        } else if is_silent {
            finding(
                format!("Although node {node} is Ready, its use of the volume is {usage}"),
                format!(
                    "Ask again in a minute: a node that has just died is still Ready. Then check the plugin: `kubectl -n {} \
                     get pods --field-selector spec.nodeName={node}`.",
                    self.driver_namespace
                ),
            )
        } else if is_leaving && usage_reason == Some(Reason::InUse) {
            finding(
                format!(
                    "The volume cannot be detached from {node}: its device is {}",
                    usage.replace("; ", "\n")
                ),
                format!("Stop or unmount that on {node}; the detachment then completes by itself."),
            )
        } else if phase != "Granted" {
            finding(format!("The attachment to {node} is {phase}."), "Wait a few seconds.")
        } else if !self.volume_attachments.iter().any(|one| one.spec.node_name == node) {
            finding(
                format!("The ledger has the volume attached to {node}, but Kubernetes does not."),
                "Ask again. If it stays, as after the restore of an older backup, see docs/recover.md#restore.",
            )
        } else if usage_reason == Some(Reason::NotConnected)
            && self.pods_on(node).any(|pod| pod.status.phase == "Running")
        {
            finding(
                format!("A pod runs on {node}, but the node reports no connection to the volume."),
                "Ask again. If it stays, see docs/troubleshooting.md#io-errors-or-a-hanging-guest.",
            )
        } else {
            None
        }
    }

    fn of_sharing(&self) -> Option<Finding> {
        let vms: BTreeSet<&str> = self.pods.iter().filter_map(vm_of).collect();
        let is_refused = |one: &VolumeAttachment| {
            Reason::of_csi_error(&one.status.attach_error.message) == Some(Reason::SeveralVms)
        };
        if vms.len() < 2 && !self.volume_attachments.iter().any(is_refused) {
            return None;
        }
        finding(
            format!(
                "More than one VM or pod uses the claim: {}.",
                Vec::from_iter(self.pods.iter().map(user_name)).join(", ")
            ),
            "Stop all but one, and give each its own claim. ReadWriteMany is for one VM that migrates; two writers corrupt the data.",
        )
    }

    fn of_migration(&self) -> Option<Finding> {
        let migration = self.volume.as_ref()?.migration.as_ref()?;
        let what = format!("The migration from {} to {}", migration.source_node_id, migration.target_node_id);
        let limit = units::duration(migration.timeout_ms);
        match migration.phase.as_str() {
            "Active" => {
                finding(format!("{what} is running, within its limit of {limit}."), "Wait for its end.")
            }
            "Overdue" => finding(
                format!(
                    "{what} is overdue after {limit}. Both nodes keep the volume until one is proven to be stale."
                ),
                format!(
                    "See `kubectl -n {} get virtualmachineinstancemigrations`. Let a slow one finish, or delete it to cancel \
                     it. If there is none, stop the pod on the node that should not have the volume.",
                    self.namespace()
                ),
            ),
            _ => finding(
                format!(
                    "{what} timed out, and {} found one side stale: {}",
                    migration.decided_by, migration.evidence
                ),
                "Wait until that node has disconnected.",
            ),
        }
    }

    fn of_kubernetes(&self) -> Option<Finding> {
        let refused = self.volume_attachments.iter().find_map(|one| {
            let node = &one.spec.node_name;
            reported_by_kubernetes(
                &format!("The volume is not detached from {node}"),
                &one.status.detach_error.message,
            )
            .or_else(|| {
                // The attacher also repeats the request for a volume that is attached, as while the ledger is lost.
                reported_by_kubernetes(
                    &format!("The volume is not attached to {node}"),
                    &one.status.attach_error.message,
                )
                .filter(|_| !one.status.attached)
            })
        });
        let mut pending = self.pods.iter().filter(|pod| pod.status.phase == "Pending");
        refused.or_else(|| {
            pending.find_map(|pod| {
                reported_by_kubernetes(
                    &format!("The {} has not started", user_name(pod)),
                    self.last_warning(&pod.metadata),
                )
            })
        })
    }
}
