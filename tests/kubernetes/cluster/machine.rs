//! A node: containerd, kubelet and kube-proxy with their own mounts, network, processes and host name.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tests::requests::eventually_within;

use crate::cluster::control_plane::{ControlPlane, PROXY, node_user};
use crate::cluster::network::{self, Layout, PODS};
use crate::cluster::program::{Program, built, run, tree};
use crate::cluster::{node_settings, overlay};

/// Time limit for the start of containerd.
const READY_MS: u64 = 30_000;

const KUBELET: &str = "kubelet";

pub(crate) struct Machine {
    pub(crate) name: String,
    number: u8,
    layout: Layout,
    address: IpAddr,
    directory: PathBuf,
    logs: PathBuf,
    /// kubelet's credentials.
    kubeconfig: PathBuf,
    /// A process in the machine's namespaces.
    process: u32,
    programs: BTreeMap<&'static str, Program>,
}

impl Machine {
    /// Starts the first machine in this test's namespaces, which is also that of the control plane, and the
    /// others in their own.
    pub(crate) async fn start(
        name: &str,
        number: u8,
        control_plane: &ControlPlane,
        directory: &Path,
        volumes: &Path,
        logs: &Path,
    ) -> Result<Self> {
        let mut machine = Self {
            name: name.to_owned(),
            number,
            layout: control_plane.layout,
            address: if number == 0 { network::GATEWAY } else { network::port(number).address.into() },
            directory: directory.join(name),
            logs: logs.to_owned(),
            kubeconfig: control_plane.kubeconfig(&node_user(name)),
            process: std::process::id(),
            programs: BTreeMap::new(),
        };
        machine.prepare(number, volumes).await?;
        machine.write_settings(number, control_plane)?;
        let file = |name: &str| format!("--config={}", machine.directory.join(name).display());
        let (containerd, proxy) = (file("containerd.toml"), file("kube-proxy.json"));
        machine.run_program("containerd", Path::new("containerd"), &[containerd])?;
        eventually_within(READY_MS, &format!("containerd is ready on {name}"), async || {
            machine.containerd(&["version"]).map(drop)
        })
        .await?;
        machine.run_program("kube-proxy", &built("kube-proxy")?, &[proxy])?;
        machine.start_kubelet()?;
        Ok(machine)
    }

    /// Creates the namespaces, except for the first machine, and prepares the mounts.
    async fn prepare(&mut self, number: u8, volumes: &Path) -> Result<()> {
        fs::create_dir_all(&self.directory)?;
        let script = tree().join("tests/kubernetes/machine");
        if number == 0 {
            run(Command::new(script).arg(&self.name).arg(&self.directory).arg(volumes))?;
        } else {
            network::create_namespace(&self.name, number, self.address)?;
            network::add_default_route(&self.name)?;
            match self.layout {
                Layout::Routed => network::add_route_to_pods(number)?,
                Layout::Overlay => {
                    let namespace = format!("--net={}", network::namespace(&self.name));
                    run(Command::new("nsenter").args([
                        &namespace,
                        "sh",
                        "-ec",
                        &overlay::configure_v6(number, self.device()),
                    ]))?;
                }
            }
            let mut command = Command::new("nsenter");
            command.arg(format!("--net={}", network::namespace(&self.name)));
            // Privileged pods find their node's mounts through its first process.
            command.args(["unshare", "--mount", "--uts", "--pid", "--fork", "--mount-proc"]);
            command.arg(script).arg(&self.name).arg(&self.directory).arg(volumes);
            // The shell reaps orphans.
            command.args(["bash", "-c", "sleep infinity & wait"]);
            let holder = Program::start(&format!("{}.machine", self.name), command, &self.logs)?;
            self.process = holder.pid();
            self.programs.insert("machine", holder);
        }
        eventually_within(READY_MS, &format!("{} is prepared", self.name), async || {
            ensure!(self.directory.join("ready").exists(), "not ready");
            Ok(())
        })
        .await?;
        // `use-loop-devices` mounts it in the driver's containers.
        fs::copy(tree().join("tests/kubernetes/losetup"), self.directory.join("kubelet/losetup"))?;
        Ok(())
    }

    fn device(&self) -> &'static str {
        if self.number == 0 { network::BRIDGE } else { "eth0" }
    }

    /// Once the node has its subnets.
    pub(crate) fn start_flannel(&mut self, kubeconfig: &Path) -> Result<()> {
        let settings = self.directory.join("flannel.json");
        fs::write(&settings, overlay::settings().to_string())?;
        let mut line =
            vec![format!("NODE_NAME={}", self.name), built(overlay::FLANNEL)?.display().to_string()];
        line.extend(overlay::flags(
            &kubeconfig.to_string_lossy(),
            &settings.to_string_lossy(),
            self.device(),
        ));
        self.run_program(overlay::FLANNEL, Path::new("env"), &line)
    }

    /// A command in the machine's namespaces.
    pub(crate) fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        if self.process != std::process::id() {
            command.arg(format!("--pid=/proc/{}/ns/pid_for_children", self.process));
        }
        command.args(["--target", &self.process.to_string(), "--mount", "--uts", "--net", "--"]);
        command
    }

    fn run_program(&mut self, name: &'static str, path: &Path, arguments: &[String]) -> Result<()> {
        let mut command = self.enter();
        command.arg(path).args(arguments);
        let program = Program::start(&format!("{}.{name}", self.name), command, &self.logs)?;
        self.programs.insert(name, program);
        Ok(())
    }

    fn start_kubelet(&mut self) -> Result<()> {
        let arguments = [
            format!("--config={}", self.directory.join("kubelet.json").display()),
            format!("--kubeconfig={}", self.kubeconfig.display()),
            format!("--hostname-override={}", self.name),
            format!("--node-ip={}", node_settings::addresses(self.number, self.address, self.layout)),
            "--v=2".to_owned(),
        ];
        self.run_program(KUBELET, &built(KUBELET)?, &arguments)
    }

    pub(crate) fn kubelet(&self) -> Option<&Program> {
        self.programs.get(KUBELET)
    }

    /// Kills kubelet, and starts it again.
    pub(crate) fn restart_kubelet(&mut self) -> Result<()> {
        self.programs.get_mut(KUBELET).context("kubelet was not started")?.kill()?;
        self.start_kubelet()
    }

    /// Restarts kubelet with its default intervals for the node's status, unless it has them.
    pub(crate) fn use_default_reports(&mut self) -> Result<()> {
        let path = self.directory.join("kubelet.json");
        let mut settings: serde_json::Map<_, _> = serde_json::from_slice(&fs::read(&path)?)?;
        if !settings.contains_key("nodeStatusUpdateFrequency") {
            return Ok(());
        }
        settings.retain(|name, _| !name.starts_with("nodeStatus"));
        fs::write(path, json!(settings).to_string())?;
        self.restart_kubelet()
    }

    /// Runs containerd's client.
    fn containerd(&self, arguments: &[&str]) -> Result<String> {
        run(self.enter().args(["ctr", "--namespace", "k8s.io"]).args(arguments))
    }

    pub(crate) fn import(&self, image: &Path) -> Result<()> {
        self.containerd(&["images", "import", &image.display().to_string()]).map(drop)
    }

    /// Runs a command of containerd's client for the processes of a container: kill, pause or resume.
    pub(crate) fn signal_container(&self, arguments: &[&str]) -> Result<()> {
        self.containerd(&[&["task"], arguments].concat()).map(drop)
    }

    pub(crate) fn programs(&mut self) -> impl Iterator<Item = &mut Program> {
        self.programs.values_mut()
    }

    fn write_settings(&self, number: u8, control_plane: &ControlPlane) -> Result<()> {
        let Self { name, address, directory, .. } = self;
        let networks = directory.join("networks");
        fs::create_dir_all(&networks)?;
        fs::write(networks.join("pods.conflist"), node_settings::network(number, self.layout).to_string())?;
        fs::write(
            directory.join("containerd.toml"),
            node_settings::containerd(&directory.join("containerd"), &networks),
        )?;
        let mut kubelet = node_settings::kubelet(*address, control_plane);
        kubelet["cgroupRoot"] = json!(format!("/rds-csi-{name}"));
        kubelet["volumePluginDir"] = json!(directory.join("volume-plugins"));
        // How soon kubelet sees that a volume has to be expanded.
        kubelet["syncFrequency"] = json!("5s");
        kubelet["volumeStatsAggPeriod"] = json!("5s");
        // How soon Kubernetes learns that a volume is no longer mounted. By default it takes 10 s, and 5 min after a refused
        // attachment.
        kubelet["nodeStatusUpdateFrequency"] = json!("2s");
        kubelet["nodeStatusReportFrequency"] = json!("2s");
        fs::write(directory.join("kubelet.json"), kubelet.to_string())?;
        let pods = if self.layout == Layout::Overlay {
            format!("{},{PODS}", overlay::PODS_V6)
        } else {
            PODS.to_owned()
        };
        let proxy = json!({
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration",
            "mode": "iptables", "hostnameOverride": name, "clusterCIDR": pods,
            "clientConnection": {"kubeconfig": control_plane.kubeconfig(PROXY)},
            "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        });
        fs::write(directory.join("kube-proxy.json"), proxy.to_string()).map_err(Into::into)
    }
}
