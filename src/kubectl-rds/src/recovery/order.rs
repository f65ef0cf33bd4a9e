//! The ConfigMap by which the controllers set their ledger aside, and hold Kubernetes' requests back. It belongs to no release of
//! Helm, so no GitOps tool touches it. It is also all that an interrupted command leaves for the next one.

use anyhow::{Result, bail, ensure};
use jiff::Timestamp;
use proto::status::Report;
use serde_json::json;

use super::{eventually, pod_of, refresh_files, status};
use crate::kubectl::{FIELD_MANAGER, Kubectl};
use crate::objects::{ConfigMap, Pod};
use crate::say;

/// The chart mounts its key `order`.
const NAME: &str = "rds-csi-recovery";
const ATTEMPTS: usize = 3;

#[derive(Debug, Clone, Default)]
pub(super) struct Order {
    /// The command, a dot, and the time.
    pub(super) name: String,
    /// The IDs of the ledgers that are set aside, separated by spaces like the UIDs of their pods.
    pub(super) former_clusters: String,
    former_pods: String,
    /// The pool whose backup is restored; empty for none. An interrupted restore needs the same file again.
    pub(super) backup_pool: String,
}

impl Order {
    pub(super) fn find(kubectl: &Kubectl, namespace: &str) -> Result<Option<Self>> {
        let found: Option<ConfigMap> =
            kubectl.get(&[&format!("configmap/{NAME}"), &format!("--namespace={namespace}")])?;
        Ok(found.map(|ConfigMap { mut data }| {
            let [name, former_clusters, former_pods, backup_pool] =
                ["order", "former-clusters", "former-pods", "backup-pool"]
                    .map(|key| data.remove(key).unwrap_or_default());
            Self { name, former_clusters, former_pods, backup_pool }
        }))
    }

    pub(super) fn is_of(&self, command: &str) -> bool {
        is_of(&self.name, command)
    }

    /// Replaces the present order, if there is one, without a moment in which there is none.
    pub(super) fn give(kubectl: &Kubectl, namespace: &str, command: &str, backup_pool: &str) -> Result<Self> {
        let earlier = Self::find(kubectl, namespace)?;
        // No controller may be running.
        let answers = status(kubectl).unwrap_or_default().answers;
        let clusters = answers.iter().map(|answer| answer.cluster_id.as_str());
        let clusters = clusters.chain(earlier.iter().flat_map(|order| order.former_clusters.split(' ')));
        let pods = kubectl.controller_pods(namespace)?;
        let order = Self {
            name: format!("{command}.{}", Timestamp::now().strftime("%Y-%m-%d-%H%M%S.%3f")),
            former_clusters: Vec::from_iter(clusters.filter(|id| !id.is_empty())).join(" "),
            former_pods: Vec::from_iter(pods.iter().map(|pod| pod.metadata.uid.as_str())).join(" "),
            backup_pool: backup_pool.to_owned(),
        };
        let data = json!({"order": order.name, "former-clusters": order.former_clusters, "former-pods": order.former_pods,
                          "backup-pool": order.backup_pool});
        if earlier.is_some() {
            kubectl.patch(
                &[&format!("configmap/{NAME}"), &format!("--namespace={namespace}")],
                &json!({"data": data}),
            )?;
        } else {
            // Elsewhere or later, the order would be wrong.
            let labels = json!({"velero.io/exclude-from-backup": "true"});
            let metadata = json!({"name": NAME, "namespace": namespace, "labels": labels});
            kubectl.create(
                &[json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})],
                &[FIELD_MANAGER],
            )?;
        }
        Ok(order)
    }

    /// Restarts the controllers, and waits until they have a new ledger and a leader.
    pub(super) fn await_new_ledger(mut self, kubectl: &Kubectl, namespace: &str) -> Result<Report> {
        say(
            "Starting the controllers with an empty ledger. They hold Kubernetes' requests back until the end.",
        )?;
        for _ in 0..ATTEMPTS {
            let report = eventually("the controllers", || self.restart(kubectl, namespace))?;
            if !self.has_former_ledger(&report) {
                say(&format!("What their disks had is kept there in set-aside/{}.", self.name))?;
                return Ok(report);
            }
            // One of them was back so soon that it got the former ledger from the others.
            self = Self::give(
                kubectl,
                namespace,
                self.name.split('.').next().unwrap_or_default(),
                &self.backup_pool,
            )?;
        }
        bail!("the controllers have come back with the former ledger {ATTEMPTS} times")
    }

    fn has_former_ledger(&self, report: &Report) -> bool {
        report
            .answers
            .iter()
            .any(|answer| self.former_clusters.split_whitespace().any(|id| id == answer.cluster_id))
    }

    /// Fails until each controller has started with this order, and one leads, or none ever will.
    fn restart(&self, kubectl: &Kubectl, namespace: &str) -> Result<Report> {
        let pods = kubectl.controller_pods(namespace)?;
        let delete = |is_due: &dyn Fn(&Pod) -> bool| {
            let due = Vec::from_iter(pods.iter().filter(|pod| is_due(pod)));
            let running =
                Vec::from_iter(due.iter().filter(|pod| !pod.is_being_deleted()).map(|pod| pod.name()));
            if !running.is_empty() {
                let flags = ["delete", "pod", "--namespace", namespace, "--wait=false", "--ignore-not-found"];
                kubectl.run(&[&flags, &running[..]].concat())?;
            }
            ensure!(due.is_empty(), "{} has not ended", super::some(due.iter().map(|pod| pod.name())));
            Ok(())
        };
        delete(&|pod| self.former_pods.split(' ').any(|uid| uid == pod.metadata.uid))?;
        let report = status(kubectl)?;
        // kubelet may have given a new pod the files from before the order.
        let late = report
            .answers
            .iter()
            .filter(|answer| answer.error.is_none() && answer.started_with_order != self.name);
        let late = Vec::from_iter(late.map(pod_of));
        delete(&|pod| late.contains(&pod.name()))?;
        for answer in &report.answers {
            ensure!(answer.started_with_order == self.name, "{} does not answer", pod_of(answer));
        }
        ensure!(
            report.reply.leader_id.is_some() || self.has_former_ledger(&report),
            "there is no leader: {}",
            report.reply.trouble
        );
        Ok(report)
    }
}

pub(super) fn is_of(order: &str, command: &str) -> bool {
    order.split('.').next() == Some(command)
}

/// Removes the order, and waits until each controller answers Kubernetes again.
pub(super) fn end(kubectl: &Kubectl, namespace: &str) -> Result<Report> {
    kubectl.run(&["delete", "configmap", NAME, "--namespace", namespace, "--ignore-not-found"])?;
    eventually("the controllers to answer Kubernetes again", || {
        let report = status(kubectl)?;
        if let Some(late) = report.answers.iter().find(|answer| !answer.recovery_order.is_empty()) {
            refresh_files(kubectl, namespace)?;
            bail!("kubelet has not updated the files of {}", pod_of(late));
        }
        Ok(report)
    })
}
