//! Runs probes as pods, in a namespace that exists only for one run.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::{Value, json};

use super::Options;
use super::facts::{Gap, Known};
use super::probe::{Answer, Place, Probe, SCRIPT};
use crate::kubectl::Kubectl;
use crate::objects::Pod;
use crate::scratch::{ACCOUNT, LABEL, STUCK, Scratch};

const PODS_AT_ONCE: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Pods<'a> {
    kubectl: &'a Kubectl,
    options: &'a Options,
    scratch: Scratch<'a>,
    created: usize,
}

impl<'a> Pods<'a> {
    pub(super) fn start(kubectl: &'a Kubectl, options: &'a Options) -> Result<Self> {
        Ok(Self { kubectl, options, scratch: Scratch::start(kubectl, "privileged")?, created: 0 })
    }

    /// As [`refusal`], for a namespace without labels, as `helm install --create-namespace` creates it.
    pub(super) fn refusal_in_new_namespace(&self) -> Result<Option<String>> {
        let namespace = format!("{}-plain", self.scratch.namespace());
        self.scratch.create_namespace(&namespace, json!({}))?;
        refusal(self.kubectl, &namespace, ACCOUNT, &self.options.image)
    }

    /// The answers, in the order of the probes.
    pub(super) fn run(&mut self, probes: &[Probe]) -> Vec<Known<Answer>> {
        let of_group = |group: &[Probe]| {
            self.run_group(group).unwrap_or_else(|error| {
                let error = format!(
                    "cannot run the probe: {}",
                    format!("{error:#}").lines().next().unwrap_or_default()
                );
                vec![Err(error.into()); group.len()]
            })
        };
        probes.chunks(PODS_AT_ONCE).flat_map(of_group).collect()
    }

    fn run_group(&mut self, probes: &[Probe]) -> Result<Vec<Known<Answer>>> {
        let names = Vec::from_iter((self.created..).take(probes.len()).map(|index| format!("probe-{index}")));
        self.created += probes.len();
        let pods = Vec::from_iter(names.iter().zip(probes).map(|(name, probe)| self.pod(name, probe)));
        let namespace = format!("--namespace={}", self.scratch.namespace());
        let answers = self.kubectl.create(&pods, &[]).and_then(|()| self.wait(&namespace, &names));
        // Keeps the bound on their number. After a failure they go with the namespace.
        self.kubectl.run(&["delete", "pods", &namespace, "--all", "--wait=false"]).unwrap_or_default();
        answers
    }

    fn wait(&self, namespace: &str, names: &[String]) -> Result<Vec<Known<Answer>>> {
        let begun = Instant::now();
        loop {
            let pods: Vec<Pod> = self.kubectl.list(&["pods", namespace], |_| true)?;
            let pod = |name: &String| pods.iter().find(|pod| pod.name() == name);
            let answers = Vec::from_iter(names.iter().map(|name| answer(pod(name)?)));
            let seconds = self.options.timeout;
            if answers.iter().all(Option::is_some) || begun.elapsed().as_secs() >= seconds {
                let late = || Err(Gap::ProbeTimeout { seconds });
                return Ok(answers.into_iter().map(|answer| answer.unwrap_or_else(late)).collect());
            }
            sleep(POLL_INTERVAL);
        }
    }

    fn pod(&self, name: &str, probe: &Probe) -> Value {
        // kubelet expands $(NAME) in commands and variables, and takes $$ for $.
        let literal = |text: &str| text.replace('$', "$$");
        let variable = |name: &str, value: &str| json!({"name": name, "value": literal(value)});
        let mut env = Vec::from_iter(probe.variables.iter().map(|(name, value)| variable(name, value)));
        env.push(json!({"name": "POD_UID", "valueFrom": {"fieldRef": {"fieldPath": "metadata.uid"}}}));
        let (mut mounts, mut volumes, mut capabilities) = (Vec::new(), Vec::new(), Vec::new());
        let mut mount = |name, path: &str, how: Value| {
            env.push(variable(name, "/host"));
            mounts.push(how);
            volumes.push(json!({"name": "host", "hostPath": {"path": path, "type": "Directory"}}));
        };
        match &probe.place {
            // Single paths cannot be mounted: the runtime would create those that are missing.
            Place::Host => mount(
                "ROOT",
                "/",
                json!({"name": "host", "mountPath": "/host", "readOnly": true, "recursiveReadOnly": "IfPossible"}),
            ),
            Place::Pod { disk: Some(directory) } => {
                mount("DISK", directory, json!({"name": "host", "mountPath": "/host"}));
                // The directory may belong to the controllers' user.
                capabilities.push("DAC_OVERRIDE");
            }
            Place::Pod { disk: None } => {}
        }
        let mut security = json!({
            "runAsUser": 65534, "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"], "add": capabilities}, "seccompProfile": {"type": "RuntimeDefault"},
        });
        if !volumes.is_empty() {
            security["runAsUser"] = json!(0);
            security["seLinuxOptions"] = json!({"type": "spc_t"});
        }
        // In the pod's status, one request reads the answers of all pods.
        let script = literal(&format!("exec >/dev/termination-log\n{SCRIPT}"));
        json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": name, "namespace": self.scratch.namespace(), "labels": {LABEL: self.scratch.run}},
            "spec": {
                "nodeName": probe.node, "tolerations": [{"operator": "Exists"}], "restartPolicy": "Never",
                "activeDeadlineSeconds": self.options.timeout, "terminationGracePeriodSeconds": 1,
                "serviceAccountName": ACCOUNT, "automountServiceAccountToken": false, "enableServiceLinks": false,
                "hostNetwork": matches!(probe.place, Place::Host), "dnsPolicy": "ClusterFirstWithHostNet",
                "volumes": volumes,
                "containers": [{
                    "name": "probe", "image": self.options.image, "imagePullPolicy": "IfNotPresent",
                    "command": ["sh", "-c", script], "env": env, "volumeMounts": mounts, "securityContext": security,
                }],
            },
        })
    }
}

/// `None` while the pod may still answer.
fn answer(pod: &Pod) -> Option<Known<Answer>> {
    let state = pod.container_state();
    let failure =
        |reason: &str, message: &str| Err(format!("the probe did not run: {reason}: {message}").into());
    if let Some(end) = &state.terminated {
        Some(Answer::parse(&end.message))
    } else if STUCK.contains(&state.waiting.reason.as_str()) {
        Some(failure(&state.waiting.reason, &state.waiting.message))
    } else {
        (pod.status.phase == "Failed").then(|| failure(&pod.status.reason, &pod.status.message))
    }
}

/// Why admission would refuse a pod with the node plugin's privileges. Nothing is created.
pub(super) fn refusal(
    kubectl: &Kubectl,
    namespace: &str,
    account: &str,
    image: &str,
) -> Result<Option<String>> {
    let resources = json!({"requests": {"cpu": "1m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}});
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "rds-csi-check-", "namespace": namespace},
        "spec": {
            "serviceAccountName": account, "hostNetwork": true, "hostPID": true,
            "containers": [{"name": "node", "image": image, "securityContext": {"privileged": true}, "resources": resources}],
        },
    });
    let Err(error) = kubectl.create(&[pod], &["--dry-run=server"]) else { return Ok(None) };
    // Any other refusal may be about this user or this pod, and says nothing about the driver's.
    let message = error.to_string();
    match message.split_once("violates PodSecurity ") {
        Some((_, rest)) => Ok(Some(rest.split(": ").next().unwrap_or_default().to_owned())),
        None => Err(error),
    }
}
