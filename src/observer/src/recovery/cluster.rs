//! The [`Orchestrator`] of a real API server.

use std::collections::BTreeSet;
use std::time::Duration;

use async_trait::async_trait;
use futures::future::{join_all, try_join_all};
use kube::Client;
use kube::api::ListParams;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;
use types::{NodeId, PodRef, VolumeId, Workload};

use super::api::JsonApi;
use super::choice::{PodFacts, Unread, choose, choose_without_pod, groups, leave_unread_alone, without_pods};
use super::leases::Leases;
use super::objects::{Metadata, Pod, VM, VMI, Vm, Vmi};
use super::{Choice, LeaseAges, Orchestrator};
use crate::budget::{Budget, excess_bytes};
use crate::objects::RECOVERY_TAINT;
use crate::reader::{Identity, Item, ReadError};
use crate::watch::Observer;

/// Workloads whose objects are read at the same time.
const CONCURRENT_WORKLOADS: usize = 16;
/// Pods of one workload that are read or deleted at the same time.
const CONCURRENT_PODS: usize = 8;
/// The memory of one workload's objects, beyond that of ordinary ones.
const MAX_WORKLOAD_BYTES: usize = 4 << 20;
/// For all pods of a node. It is the API server's own default limit.
const PODS_TIMEOUT: Duration = Duration::from_secs(60);
const NAMESPACES: &str = "/api/v1/namespaces";

pub struct Cluster {
    api: JsonApi,
    observer: Observer,
    leases: Leases,
    driver: &'static str,
    /// Concurrent edits of one node's status would only conflict.
    status_edit: Mutex<()>,
}

impl Cluster {
    /// Watches the nodes' Leases until `stop`.
    pub fn start(client: Client, observer: Observer, driver: &'static str, stop: &CancellationToken) -> Self {
        let leases = Leases::new();
        tokio::spawn(stop.clone().run_until_cancelled_owned(leases.clone().watch(client.clone())));
        Self { api: JsonApi(client), observer, leases, driver, status_edit: Mutex::default() }
    }

    /// The node's pods that have not ended, and the namespaces of those that are too large.
    async fn pods_on(&self, node: &NodeId) -> Result<(Vec<Pod>, Unread), String> {
        let (mut pods, mut unread, mut budget) = (Vec::new(), Unread::new(), Budget::default());
        let each = |item: Item| -> Result<(), ReadError> {
            match item.parse::<Pod>() {
                Ok(pod) if pod.has_ended() => {}
                Err(ReadError::TooLarge) if Pod::with_only_phase(&item)?.has_ended() => {}
                Ok(pod) if budget.admit(&pod.metadata.namespace, &pod) => pods.push(pod),
                Ok(_) | Err(ReadError::TooLarge) => {
                    let Identity { namespace, name, .. } = item.identity()?;
                    unread.insert(namespace.clone(), too_large(&format!("pod {namespace}/{name}")));
                }
                Err(error) => return Err(error),
            }
            Ok(())
        };
        let on_node = ListParams::default().fields(&format!("spec.nodeName={node}"));
        self.api.list("/api/v1/pods", on_node, PODS_TIMEOUT, each).await?;
        Ok((pods, unread))
    }

    async fn facts_of(&self, pods: &[&Pod]) -> Result<Vec<PodFacts>, ReadError> {
        let (mut facts, mut bytes) = (Vec::new(), 0);
        for &pod in pods {
            let namespace = self.api.get(NAMESPACES, &pod.metadata.namespace).await?;
            let vmi = self.vmi_of(pod).await?;
            let vm = match &vmi {
                Some(vmi) => self.kubevirt_owner(&vmi.metadata, VM, |vm: &Vm| &vm.metadata).await?,
                None => None,
            };
            let of_pod = PodFacts { pod: pod.clone(), namespace, vmi, vm, target_pod: None };
            bytes += excess_bytes(&of_pod);
            if bytes > MAX_WORKLOAD_BYTES {
                return Err(ReadError::TooLarge);
            }
            facts.push(of_pod);
        }
        Ok(facts)
    }

    async fn check_no_successor(&self, meant: &PodRef) -> Result<(), String> {
        let found = self.api.pod(&meant.namespace, &meant.name).await?;
        let Some(pod) = found.filter(|pod| pod.metadata.uid == meant.uid) else { return Ok(()) };
        let vmi = self.vmi_of(&pod).await?;
        let target_pod = match vmi.as_ref().and_then(|vmi| vmi.status.migration_state.target_pod.as_ref()) {
            Some(name) => self.api.pod_with_only_phase(&meant.namespace, name).await?,
            None => None,
        };
        PodFacts { pod, vmi, target_pod, ..PodFacts::default() }.possible_successor().map_or(Ok(()), |target| {
            Err(format!(
                "pod {meant} was migrating its VM to {target}, which may have the guest by now; the pod is deleted once the \
                 migration has ended"
            ))
        })
    }

    async fn vmi_of(&self, pod: &Pod) -> Result<Option<Vmi>, ReadError> {
        self.kubevirt_owner(&pod.metadata, VMI, |vmi: &Vmi| &vmi.metadata).await
    }

    /// The object's controller; `None` if that is of another kind, or gone.
    async fn kubevirt_owner<T: DeserializeOwned>(
        &self,
        object: &Metadata,
        kind: &str,
        metadata_of: fn(&T) -> &Metadata,
    ) -> Result<Option<T>, ReadError> {
        let Some(reference) = object.controller_of_kind(kind) else { return Ok(None) };
        let collection =
            format!("/apis/kubevirt.io/v1/namespaces/{}/{}s", object.namespace, kind.to_lowercase());
        // Anybody may write the reference, and an invalid name must not fail the other pods' recovery.
        let Ok(name) = NodeId::parse(&reference.name) else { return Ok(None) };
        let owner = self.api.get(&collection, name.as_str()).await?;
        Ok(owner.filter(|owner| metadata_of(owner).uid == reference.uid))
    }
}

fn too_large(what: &str) -> String {
    format!("{what} is too large to read")
}

#[async_trait]
impl Orchestrator for Cluster {
    async fn lease_ages(&self) -> Result<LeaseAges, String> {
        self.leases.ages(&self.api).await
    }

    async fn workloads(&self, node: &NodeId, attached: &BTreeSet<VolumeId>) -> Result<Vec<Choice>, String> {
        let (pods, mut unread) = self.pods_on(node).await?;
        let namespaces = pods.iter().map(|pod| pod.metadata.namespace.as_str()).collect();
        let volumes = {
            let index = self.observer.index();
            let volumes = index.volumes_by_claim(&namespaces, attached).map_err(|why| why.to_string())?;
            for (namespace, _) in volumes.keys() {
                unread.extend(index.unread_claim(namespace).map(|why| (namespace.clone(), why.to_string())));
            }
            volumes
        };
        let mut choices = Vec::new();
        for some in groups(node, &pods, &volumes).chunks(CONCURRENT_WORKLOADS) {
            let read = join_all(Vec::from_iter(some.iter().map(|group| self.facts_of(group)))).await;
            for (group, facts) in some.iter().zip(read) {
                match facts {
                    Ok(facts) => choices.push(choose(&facts, &volumes)),
                    Err(ReadError::TooLarge) => {
                        for Metadata { namespace, name, .. } in group.iter().map(|pod| &pod.metadata) {
                            let what = format!("the workload or the namespace of pod {namespace}/{name}");
                            unread.insert(namespace.clone(), too_large(&what));
                        }
                    }
                    Err(error) => return Err(error.to_string()),
                }
            }
        }
        choices.retain(|choice| !choice.workload.volumes.is_empty());
        for (claim, volume) in without_pods(attached, &choices, &volumes) {
            let namespace = match self.api.get(NAMESPACES, &claim.0).await {
                Ok(namespace) => namespace,
                Err(ReadError::TooLarge) => {
                    unread.insert(claim.0.clone(), too_large(&format!("namespace {}", claim.0)));
                    None
                }
                Err(error) => return Err(error.to_string()),
            };
            choices.push(choose_without_pod(volume, claim, namespace));
        }
        leave_unread_alone(&mut choices, &unread, &volumes);
        Ok(choices)
    }

    fn tainted_nodes(&self) -> BTreeSet<NodeId> {
        self.observer.index().nodes_with_recovery_taint()
    }

    async fn set_taint(&self, node: &NodeId, is_tainted: bool) -> Result<(), String> {
        let edit = |taints: &mut Vec<Value>| {
            if !is_tainted {
                taints.retain(|taint| taint["key"] != RECOVERY_TAINT);
            } else if taints.iter().all(|taint| taint["key"] != RECOVERY_TAINT) {
                taints.push(json!({"key": RECOVERY_TAINT, "effect": "NoSchedule"}));
            }
        };
        self.api.edit_node(node, ["spec", "taints"], edit).await
    }

    /// Kubernetes deletes a VolumeAttachment as soon as no pod needs it and the node's status does not have it in use. It would
    /// notice the deletion of that object only at its next check, and the out-of-service taint would free other drivers' volumes.
    async fn release(&self, node: &NodeId, workload: &Workload) -> Result<(), String> {
        let pods = Vec::from_iter(&workload.pods);
        for some in pods.chunks(CONCURRENT_PODS) {
            try_join_all(Vec::from_iter(some.iter().map(|pod| self.check_no_successor(pod)))).await?;
        }
        for some in pods.chunks(CONCURRENT_PODS) {
            try_join_all(Vec::from_iter(some.iter().map(|pod| self.api.delete_pod(pod)))).await?;
        }
        let cut = Vec::from_iter(
            workload.volumes.iter().map(|id| json!(format!("kubernetes.io/csi/{}^{id}", self.driver))),
        );
        let _turn = self.status_edit.lock().await;
        self.api
            .edit_node(node, ["status", "volumesInUse"], |used| used.retain(|one| !cut.contains(one)))
            .await
    }
}
