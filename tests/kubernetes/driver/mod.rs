//! The driver in the cluster: installed by Helm, operated with `rds-csi ctl`, disrupted by signals.

pub(crate) mod attachments;
pub(crate) mod objects;
pub(crate) mod pages;
pub(crate) mod progress;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::tools;

use crate::cluster::images;
use crate::cluster::machine::Machine;
use crate::cluster::network;
use crate::cluster::program::{run, tree};
use crate::cluster::{Cluster, NODES, SSH_PORT, VOLUME_PATH, WAIT};

/// The names of the release and of its namespace.
pub(crate) const RELEASE: &str = "rds-csi";
/// The name of the CSI driver.
pub(crate) const NAME: &str = "rds.csi.srvlab.io";
pub(crate) const CONTROLLERS: &str = "statefulset/rds-csi-controller";
/// The driver's container in a controller pod.
pub(crate) const CONTROLLER: &str = "controller";
const NODE_PLUGINS: &str = "daemonset/rds-csi-node";

/// The StorageClass of the ledgers' volumes.
const LEDGER_CLASS: &str = "local-raft";
const SECRET: &str = "rds-csi-appliance";

/// The values for this cluster, with the chart's default classes, one for XFS, and one whose free space is
/// published if there is a topology. The values of the appliance are under `section`.
pub(crate) fn chart_values(section: &str) -> Value {
    let class = |name: &str, mode: &str, parameters: Value| json!({"name": name, "volumeBindingMode": mode, "parameters": parameters});
    json!({
        (section): {"managementIP": network::GATEWAY, "storageIP": network::GATEWAY, "sshPort": SSH_PORT,
                "basePath": VOLUME_PATH},
        "image": {"repository": images::DRIVER, "tag": images::CURRENT},
        "raftData": {"storageClassName": LEDGER_CLASS},
        // The kernel has no NVMe/TCP.
        "node": {"modprobe": false},
        "storageClasses": [
            class("rds-ext4", "Immediate", json!({"fsType": "ext4"})),
            class("rds-xfs", "Immediate", json!({"fsType": "xfs"})),
            class("rds-vm", "Immediate", json!({"migrationTimeoutSeconds": "900"})),
            class("rds-late", "WaitForFirstConsumer", json!({"fsType": "xfs"})),
        ],
    })
}

/// The chart of this tree.
pub(crate) fn chart() -> PathBuf {
    tree().join("deploy/chart")
}

/// The files of a real run of `deploy/build`, if `tests/kubernetes/run` was given some.
fn real_build() -> Option<PathBuf> {
    std::env::var_os("BUILT").filter(|directory| !directory.is_empty()).map(PathBuf::from)
}

impl Cluster {
    /// Gives the shell what `deploy/build` leaves: the files of [`real_build`], or else those of the debug programs.
    pub(crate) fn provide_build(&self, needs_static: bool) -> Result<()> {
        let output = self.directory.join("target/install");
        if let Some(built) = real_build() {
            fs::create_dir_all(&output)?;
            return run(Command::new("cp").arg("-aT").arg(built).arg(output)).map(drop);
        }
        let programs = self.directory.join("programs");
        fs::create_dir_all(&programs)?;
        symlink(tools::rds_csi_of_image()?, programs.join("rds-csi"))?;
        symlink(tools::kubectl_rds()?, programs.join("kubectl-rds"))?;
        if needs_static {
            symlink(tools::static_rds_csi()?, programs.join("rds-csi-static"))?;
        }
        let mut build = Command::new(tree().join("deploy/build"));
        build.arg("--programs").arg(programs).arg("--output").arg(output);
        run(build.arg("localhost").env("DPKG_DEB_COMPRESSOR_TYPE", "none")).map(drop)
    }

    /// Creates what an installation with a local class and a Secret of the user's own needs: the ledgers'
    /// volumes, the namespace, and the appliance's Secret.
    pub(crate) fn prepare_installation(&self) -> Result<()> {
        self.create_ledgers()?;
        self.kubectl(&["create", "namespace", RELEASE])?;
        self.kubectl(&["label", "namespace", RELEASE, "pod-security.kubernetes.io/enforce=privileged"])?;
        let key =
            |name: &str, file: &str| format!("--from-file={name}={}", self.directory.join(file).display());
        let keys = [key("rds-private-key", "appliance-user"), key("rds-host-key", "appliance-host.pub")];
        self.in_release(&["create", "secret", "generic", SECRET, &keys[0], &keys[1]]).map(drop)
    }

    /// Runs `helm install` or `helm upgrade` with [`chart_values`] and these settings, with loop devices instead
    /// of NVMe/TCP, and waits until all pods of the driver are current and ready.
    pub(crate) fn helm_apply(&self, action: &str, chart: &Path, settings: &[&str]) -> Result<()> {
        self.apply_chart(self.helm(action)?, chart, "appliance", settings)
    }

    /// The same with the values of the appliance under `rds`, where a released chart has them.
    pub(crate) fn helm_apply_as_released(&self, action: &str, chart: &Path, settings: &[&str]) -> Result<()> {
        self.apply_chart(self.helm(action)?, chart, "rds", settings)
    }

    /// Installs the chart's archive with the values in `examples/EXAMPLE`, whose addresses are replaced.
    pub(crate) fn install_example(&self, example: &str, settings: &[&str]) -> Result<()> {
        run(Command::new(tools::helm()?).arg("package").arg(chart()).current_dir(&self.directory))?;
        let archive = self.directory.join(concat!("rds-csi-", env!("CARGO_PKG_VERSION"), ".tgz"));
        if let Some(built) = real_build() {
            fs::copy(built.join("rds-csi.tgz"), &archive)?;
        }
        let mut helm = self.helm("install")?;
        helm.arg("--values").arg(tree().join(format!("examples/{example}/values.yaml")));
        // The ledgers are on the volumes of `create_ledgers`, where a released chart finds them too.
        helm.arg("--set-json=raftData.nodes=[]");
        self.apply_chart(helm, &archive, "appliance", settings)
    }

    fn apply_chart(&self, mut helm: Command, chart: &Path, section: &str, settings: &[&str]) -> Result<()> {
        let values = self.directory.join("values.yaml");
        fs::write(&values, chart_values(section).to_string())?;
        let renderer = tree().join("tests/kubernetes/use-loop-devices");

        helm.arg(chart).arg("--values").arg(values).arg("--post-renderer").arg(renderer);
        run(helm.args(settings.iter().flat_map(|setting| ["--set", setting])))?;
        let sets = self.in_release(&["get", "statefulsets,daemonsets", "--output=name"])?;
        sets.lines().try_for_each(|set| self.rollout(set))
    }

    /// Upgrades as docs/install.md does, so that the chart looks at the cluster again.
    pub(crate) fn upgrade_with_same_values(&self, chart: &Path) -> Result<()> {
        let mut helm = self.helm("upgrade")?;
        helm.arg("--reset-then-reuse-values");
        self.apply_chart(helm, chart, "appliance", &[])
    }

    /// Removes the release, even if it has volumes, and waits for the end of its pods.
    pub(crate) fn helm_uninstall(&self) -> Result<()> {
        run(self.helm("uninstall")?.args(["--no-hooks", "--wait", WAIT]))?;
        self.in_release(&["wait", "--for=delete", "pods", "--all", WAIT]).map(drop)
    }

    /// A Helm command for the release.
    fn helm(&self, action: &str) -> Result<Command> {
        let mut command = Command::new(tools::helm()?);
        command.arg("--kubeconfig").arg(self.control_plane.administrator());
        command.args(["--namespace", RELEASE, action, RELEASE]);
        Ok(command)
    }

    /// Waits until all pods of a part of the driver are current and ready.
    pub(crate) fn rollout(&self, set: &str) -> Result<()> {
        self.in_release(&["rollout", "status", set, WAIT]).map(drop)
    }

    /// Waits until all parts of the driver are current and ready.
    pub(crate) fn all_ready(&self) -> Result<()> {
        [CONTROLLERS, NODE_PLUGINS].into_iter().try_for_each(|set| self.rollout(set))
    }

    /// Runs kubectl in the driver's namespace.
    pub(crate) fn in_release(&self, arguments: &[&str]) -> Result<String> {
        self.kubectl(&[&["--namespace", RELEASE], arguments].concat())
    }

    /// Creates the class and the volumes of the ledgers: a directory on each node.
    fn create_ledgers(&self) -> Result<()> {
        let mut objects = vec![json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": LEDGER_CLASS},
            "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer",
        })];
        for node in NODES {
            let path = self.directory.join("ledgers").join(node);
            fs::create_dir_all(&path)?;
            let here = json!([{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]);
            objects.push(json!({
                "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": ledger_of(node)},
                "spec": {"storageClassName": LEDGER_CLASS, "capacity": {"storage": "8Gi"},
                         "accessModes": ["ReadWriteOnce"], "persistentVolumeReclaimPolicy": "Retain",
                         "local": {"path": path},
                         "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": here}]}}},
            }));
        }
        self.apply(&objects)
    }

    /// Replaces the ledgers' volumes by empty ones. The driver must not be installed, and the next installation needs
    /// another fence.
    pub(crate) fn empty_ledgers(&self) -> Result<()> {
        self.in_release(&["delete", "pvc", "--all", "--timeout=60s"])?;
        let volumes = NODES.map(ledger_of);
        let names: Vec<_> = volumes.iter().map(String::as_str).collect();
        self.kubectl(&[&["delete", "pv", "--timeout=60s"], &names[..]].concat())?;
        fs::remove_dir_all(self.directory.join("ledgers")).context("cannot remove the ledgers")?;
        self.create_ledgers()
    }

    /// Runs `rds-csi ctl` as an operator does, and returns its JSON output. `input` is its standard input.
    pub(crate) fn ctl(&self, words: &[&str], input: Option<&str>) -> Result<Value> {
        let mut command = self.kubectl_command()?;
        command.args(["--namespace", RELEASE, "exec", "--stdin", CONTROLLERS, "--container", CONTROLLER]);
        command.args(["--", "rds-csi", "ctl", "-o", "json"]).args(words);
        let file = self.directory.join("input");
        fs::write(&file, input.unwrap_or_default())?;
        let text = run(command.stdin(fs::File::open(file)?))?;
        serde_json::from_str(&text).with_context(|| format!("{words:?} printed {text}"))
    }

    /// Finds a running container of the driver's pods.
    pub(crate) async fn container(&self, pod: &str, container: &str) -> Result<Container<'_>> {
        let found = self.api.get(&format!("/api/v1/namespaces/{RELEASE}/pods/{pod}")).await?;
        let statuses = found["status"]["containerStatuses"].as_array().context("no containers")?;
        let status = statuses.iter().find(|one| one["name"] == container).context("no such container")?;
        let id = status["containerID"].as_str().and_then(|id| id.strip_prefix("containerd://"));
        let machine = self.machines.iter().find(|machine| found["spec"]["nodeName"] == machine.name);
        let machine = machine.context("the pod has no node")?;
        let id = id.context("the container is not running")?.to_owned();
        Ok(Container { pod: pod.to_owned(), machine, id })
    }

    pub(crate) async fn node_plugin(&self, node: &str) -> Result<Container<'_>> {
        self.container(&self.plugin_pod(node)?, "node").await
    }

    pub(crate) fn plugin_pod(&self, node: &str) -> Result<String> {
        let on_node = format!("--field-selector=spec.nodeName={node}");
        let name = "--output=jsonpath={.items[*].metadata.name}";
        self.in_release(&["get", "pods", name, "--selector=app.kubernetes.io/component=node", &on_node])
    }

    /// Finds the leader, so that it can be killed without delay.
    pub(crate) async fn leader(&self) -> Result<Container<'_>> {
        self.eventually("there is a leader", async || {
            let status = self.ctl(&["status"], None)?;
            let replicas = status["replicas"].as_array().context("no replicas")?;
            let leader = replicas.iter().find(|replica| replica["role"] == "leader").context("no leader")?;
            self.container(leader["name"].as_str().context("a leader without a name")?, CONTROLLER).await
        })
        .await
    }

    /// Fails if a container of the driver's pods logged that the API server refused a request.
    pub(crate) fn expect_permitted(&self) -> Result<()> {
        for pod in self.in_release(&["get", "pods", "--output=name"])?.lines() {
            let log = self.in_release(&["logs", pod, "--all-containers", "--prefix"])?;
            let refused = log.lines().find(|line| line.to_lowercase().contains("forbidden"));
            ensure!(refused.is_none(), "RBAC: {}", refused.unwrap_or_default());
        }
        Ok(())
    }

    /// The state of the cluster after a failure: objects, events and the ends of the driver's logs.
    pub(crate) fn report(&self) -> String {
        let text = |result: Result<String>| result.unwrap_or_else(|error| format!("{error:#}"));
        let log = |namespace: &str, pod: &str| {
            text(self.kubectl(&[
                "--namespace",
                namespace,
                "logs",
                pod,
                "--all-containers",
                "--ignore-errors",
                "--prefix",
                "--tail=8",
            ]))
        };
        let mut parts = vec![
            text(self.kubectl(&["get", "pods,pvc,volumeattachments", "--all-namespaces", "--output=wide"])),
            text(self.kubectl(&["get", "events", "--all-namespaces", "--field-selector=type!=Normal"])),
        ];
        for namespace in [RELEASE, "rds-csi-trial"] {
            let pods = text(self.kubectl(&["--namespace", namespace, "get", "pods", "--output=name"]));
            parts.extend(pods.lines().map(|pod| log(namespace, pod)));
        }
        parts.join("\n")
    }
}

/// A running container of the driver's pods.
pub(crate) struct Container<'a> {
    pub(crate) pod: String,
    machine: &'a Machine,
    id: String,
}

impl Container<'_> {
    /// Sends SIGKILL, and returns the name of the pod. kubelet starts the container again.
    pub(crate) fn kill(self) -> Result<String> {
        self.machine.signal_container(&["kill", "--signal", "SIGKILL", &self.id])?;
        Ok(self.pod)
    }

    /// Stops all processes until [`Self::thaw`].
    pub(crate) fn freeze(&self) -> Result<()> {
        self.machine.signal_container(&["pause", &self.id])
    }

    /// So that it does nothing more.
    pub(crate) fn kill_frozen(self) -> Result<()> {
        self.machine.signal_container(&["kill", "--signal", "SIGKILL", &self.id])?;
        // It may have ended already.
        let _ = self.thaw();
        Ok(())
    }

    pub(crate) fn thaw(&self) -> Result<()> {
        self.machine.signal_container(&["resume", &self.id])
    }
}

/// The PersistentVolume of the node's ledger.
fn ledger_of(node: &str) -> String {
    format!("{LEDGER_CLASS}-{node}")
}
