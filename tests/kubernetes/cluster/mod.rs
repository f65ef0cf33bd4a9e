//! The cluster: a control plane and three nodes on this machine, and optionally a simulated appliance.

pub(crate) mod api;
pub(crate) mod authority;
pub(crate) mod control_plane;
pub(crate) mod images;
pub(crate) mod kubevirt;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod node_settings;
pub(crate) mod overlay;
pub(crate) mod program;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::slice;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use routeros_simulator::generate_client_key;
use serde_json::{Value, json};
use tests::appliance::Appliance;
use tests::requests::eventually_within;
use tests::tools;

use api::Api;
use control_plane::ControlPlane;
use machine::Machine;
use network::Layout;
use program::{Program, built, run, tree};

/// The namespace of claims, pods and virtual machines.
pub(crate) const NAMESPACE: &str = "vms";
/// The nodes. Each also runs a controller replica.
pub(crate) const NODES: [&str; 3] = ["node-a", "node-b", "node-c"];
/// Two more nodes, with kernels of their own. Only [`System`](crate::whole::System) starts them.
pub(crate) const VIRTUAL_NODES: [&str; 2] = ["node-d", "node-e"];
/// A third one, which joins only for the scenarios that need it.
pub(crate) const SPARE_NODE: &str = "node-f";
/// The label of all nodes that a topology refers to, with its value.
pub(crate) const ZONE: (&str, &str) = ("topology.kubernetes.io/zone", "a");
pub(crate) const SSH_PORT: u16 = 2222;
pub(crate) const VOLUME_PATH: &str = "/storage-pool/kubernetes";
/// Time limit for results that depend on retries of kubelet, the sidecars and controllers.
const RETRY_MS: u64 = 900_000;
/// The same for kubectl. Both only end what hangs: an emulated node needs minutes for a pod.
pub(crate) const WAIT: &str = "--timeout=900s";

/// Between two attempts that keep an emulated node busy.
pub(crate) const PAUSE: Duration = Duration::from_secs(10);

/// Time limit for a command, beyond [`WAIT`].
pub(crate) const COMMAND_S: u64 = 1_200;

/// The simulated pool's size: 8 TiB.
const POOL_BYTES: u64 = 8 << 40;

pub(crate) struct Cluster {
    pub(crate) api: Api,
    pub(crate) control_plane: ControlPlane,
    pub(crate) machines: Vec<Machine>,
    simulator: Option<Program>,
    /// Further programs that have to run until the end.
    pub(crate) services: Vec<Program>,
    pub(crate) directory: PathBuf,
    /// After a failed attempt of [`Self::eventually`], where the attempts would take the processor from guests.
    pub(crate) retry_pause: Duration,
    started: Instant,
}

impl Cluster {
    /// Starts Kubernetes, without an appliance and without the driver.
    pub(crate) async fn start(layout: Layout) -> Result<Self> {
        let started = Instant::now();
        // The nodes' mounts keep it busy until they have ended: `tests/kubernetes/run` removes it.
        let directory = tempfile::Builder::new().prefix("nodes-").tempdir()?.keep();
        // The users of containers need access.
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o755))?;
        let (logs, volumes, archives) =
            (directory.join("logs"), directory.join("volumes"), directory.join("images"));
        for path in [&logs, &volumes, &archives] {
            fs::create_dir_all(path)?;
        }
        // The XFS that `tests/kubernetes/run` has made.
        run(Command::new("mount").arg("--bind").arg(directory.with_file_name("pool")).arg(&volumes))?;
        let images = tokio::task::spawn_blocking(move || images::create(&archives));
        network::create_bridge()?;
        network::add_route_to_services()?;
        if layout == Layout::Overlay {
            run(Command::new("sh").args(["-ec", &overlay::configure_v6(0, network::BRIDGE)]))?;
        }
        let control_plane = ControlPlane::start(&directory, &logs, layout).await?;
        let mut machines = Vec::new();
        for (name, number) in NODES.into_iter().zip(0..) {
            let machine = Machine::start(name, number, &control_plane, &directory, &volumes, &logs).await;
            machines.push(machine.with_context(|| format!("cannot start {name}"))?);
        }
        let images = images.await?.context("cannot create the images")?;
        let api = control_plane.api.clone();
        let mut cluster = Self {
            api,
            control_plane,
            machines,
            simulator: None,
            services: Vec::new(),
            directory,
            retry_pause: Duration::ZERO,
            started,
        };
        cluster.import(&images)?;
        cluster.kubectl(&["wait", "--for=condition=Ready", "node", "--all", "--timeout=60s"])?;
        if layout == Layout::Overlay {
            NODES.into_iter().zip(0..).try_for_each(|(name, number)| cluster.assign_subnets(name, number))?;
            let kubeconfig = cluster.control_plane.administrator();
            cluster.machines.iter_mut().try_for_each(|machine| machine.start_flannel(&kubeconfig))?;
        }
        cluster.kubectl(&["label", "node", "--all", &format!("{}={}", ZONE.0, ZONE.1)])?;
        cluster.apply_file(&tree().join("tests/kubernetes/coredns.yaml"))?;
        cluster.apply_file(&built("snapshot-crds.yaml")?)?;
        cluster.kubectl(&["create", "namespace", NAMESPACE])?;
        cluster.print("3 nodes are ready");
        Ok(cluster)
    }

    /// Gives all nodes these archives of images.
    pub(crate) fn import(&self, images: &[PathBuf]) -> Result<()> {
        thread::scope(|scope| {
            let import =
                |machine| move || images.iter().try_for_each(|image| Machine::import(machine, image));
            let threads: Vec<_> = self.machines.iter().map(|machine| scope.spawn(import(machine))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or_else(|_| Err(anyhow!("an import panicked"))))
        })
    }

    /// A kubectl command of the administrator, with a time limit.
    pub(crate) fn kubectl_command(&self) -> Result<Command> {
        let mut command = Command::new("timeout");
        command.arg(COMMAND_S.to_string()).arg(built("kubectl")?);
        command.arg("--kubeconfig").arg(self.control_plane.administrator());
        Ok(command)
    }

    /// Runs kubectl as the administrator, and returns its output.
    pub(crate) fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        run(self.kubectl_command()?.args(arguments))
    }

    /// Waits until all CRDs are served. `kubectl wait` fails at once for a new one that has no conditions yet.
    pub(crate) fn wait_for_crds(&self) -> Result<()> {
        let give_up = Instant::now() + Duration::from_secs(60);
        loop {
            match self.kubectl(&["wait", "--for=condition=Established", "crd", "--all", WAIT]) {
                Err(_) if Instant::now() < give_up => thread::sleep(Duration::from_secs(1)),
                result => return result.map(drop),
            }
        }
    }

    /// Runs kubectl in the namespace of claims and pods.
    pub(crate) fn in_namespace(&self, arguments: &[&str]) -> Result<String> {
        self.kubectl(&[&["--namespace", NAMESPACE], arguments].concat())
    }

    /// Runs a shell script in a pod, and returns its output.
    pub(crate) fn execute(&self, pod: &str, script: &str) -> Result<String> {
        self.in_namespace(&["exec", pod, "--", "sh", "-c", script])
    }

    /// The same for a script that only reads. It is repeated, as a busy node can fail to start it.
    pub(crate) async fn read_in(&self, pod: &str, script: &str) -> Result<String> {
        self.eventually(&format!("{pod} runs `{script}`"), async || self.execute(pod, script)).await
    }

    /// Writes a file to the volume that the pod mounts at `/data`.
    pub(crate) fn write_data(&self, pod: &str) -> Result<()> {
        self.execute(pod, "echo kept >/data/file && sync").map(drop)
    }

    /// Expects the file of [`Self::write_data`]. As it can come from the cache, also expects that the volume stores
    /// something new.
    pub(crate) fn expect_data(&self, pod: &str) -> Result<()> {
        let script = "cat /data/file && dd if=/dev/zero of=/data/new bs=4096 count=1 conv=fsync 2>/dev/null";
        let found = self.execute(pod, script)?;
        ensure!(found == "kept\n", "{pod} reads {found:?}");
        Ok(())
    }

    /// Creates a pod, and waits until it is ready.
    pub(crate) fn start_pod(&self, pod: &Value) -> Result<()> {
        let begun = Instant::now();
        let name = pod["metadata"]["name"].as_str().context("a pod without a name")?;
        self.apply(slice::from_ref(pod))?;
        self.pod_ready(name)?;
        let volumes = pod["spec"]["volumes"].as_array().map_or(0, Vec::len);
        let node = self.in_namespace(&["get", "pod", name, "--output=jsonpath={.spec.nodeName}"])?;
        self.print(&format!("{name} is ready on {node} after {}; volumes: {volumes}", elapsed_since(begun)));
        Ok(())
    }

    /// Waits until the pod is ready.
    pub(crate) fn pod_ready(&self, name: &str) -> Result<()> {
        let pod = format!("pod/{name}");
        self.in_namespace(&["wait", "--for=condition=Ready", &pod, WAIT]).map(drop)
    }

    /// Deletes a pod, and waits until all volumes are detached.
    pub(crate) async fn stop_pod(&self, name: &str) -> Result<()> {
        let begun = Instant::now();
        self.in_namespace(&["delete", "pod", name, WAIT])?;
        self.all_detached().await?;
        self.print(&format!(
            "the volumes of {name} are detached {} after its deletion",
            elapsed_since(begun)
        ));
        Ok(())
    }

    pub(crate) fn apply_file(&self, path: &Path) -> Result<()> {
        self.kubectl(&["apply", "--server-side", "--filename", &path.display().to_string()]).map(drop)
    }

    /// Applies objects.
    pub(crate) fn apply(&self, objects: &[Value]) -> Result<()> {
        let path = self.directory.join("objects.json");
        fs::write(&path, json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())?;
        self.apply_file(&path)
    }

    /// Retries `check` until it succeeds.
    pub(crate) async fn eventually<T>(
        &self,
        what: &str,
        mut check: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        eventually_within(RETRY_MS, what, async || {
            let result = check().await;
            if result.is_err() {
                tokio::time::sleep(self.retry_pause).await;
            }
            result
        })
        .await
    }

    /// The same for a check that keeps an emulated node busy, which therefore gets a pause before each attempt.
    pub(crate) async fn eventually_slowly<T>(
        &self,
        what: &str,
        mut check: impl AsyncFnMut() -> Result<T>,
    ) -> Result<T> {
        self.eventually(what, async || {
            tokio::time::sleep(PAUSE).await;
            check().await
        })
        .await
    }

    pub(crate) fn start_snapshot_controller(&mut self, program: &str, flags: &[&str]) -> Result<()> {
        let mut command = Command::new(built(program)?);
        command.arg("--kubeconfig").arg(self.control_plane.administrator()).args(flags);
        self.services.push(Program::start(program, command, &self.logs())?);
        Ok(())
    }

    pub(crate) fn simulate_appliance(&mut self) -> Result<()> {
        self.simulator =
            Some(start_simulator(&self.directory, &self.logs(), &self.directory.join("volumes"))?);
        Ok(())
    }

    pub(crate) fn simulator(&self) -> Result<&Program> {
        self.simulator.as_ref().context("no appliance is simulated")
    }

    /// The state of the simulated appliance.
    pub(crate) fn appliance(&self) -> Result<Appliance> {
        Appliance::read(&self.directory.join("appliance.json"))
    }

    pub(crate) fn restart_kubelet(&mut self, node: &str) -> Result<()> {
        let machine = self.machines.iter_mut().find(|machine| machine.name == node);
        machine.with_context(|| format!("no node {node}"))?.restart_kubelet()
    }

    /// Prints a line of the timeline.
    pub(crate) fn print(&self, line: &str) {
        println!("{:9.3} s  {line}", self.started.elapsed().as_secs_f64());
    }

    /// Fails if a program has exited, a part of the driver is not ready, or the driver lacked a permission.
    pub(crate) fn expect_healthy(&mut self) -> Result<()> {
        self.expect_running()?;
        self.all_ready()?;
        self.expect_permitted()
    }

    /// Fails if the control plane, a node's program or the appliance has exited.
    fn expect_running(&mut self) -> Result<()> {
        let machines = self.machines.iter_mut().flat_map(Machine::programs);
        let others = self.services.iter_mut().chain(&mut self.simulator);
        for program in self.control_plane.programs.iter_mut().chain(machines).chain(others) {
            let ended = program.ended()?;
            ensure!(ended.is_none(), "{} exited: {ended:?}\n{}", program.name, program.log_end());
        }
        Ok(())
    }

    pub(crate) fn logs(&self) -> PathBuf {
        self.directory.join("logs")
    }
}

/// The path of a core collection in [`NAMESPACE`].
pub(crate) fn path(collection: &str) -> String {
    format!("/api/v1/namespaces/{NAMESPACE}/{collection}")
}

/// The time since `begun`, formatted.
pub(crate) fn elapsed_since(begun: Instant) -> String {
    format!("{:.2} s", begun.elapsed().as_secs_f64())
}

/// Creates the SSH keys of the appliance and of its user in `directory`, and returns the user's public key.
pub(crate) fn create_appliance_keys(directory: &Path) -> Result<String> {
    let host = directory.join("appliance-host");
    let public = generate_client_key(&host).context("cannot create the host's key")?;
    fs::write(host.with_extension("pub"), format!("{public}\n"))?;
    generate_client_key(&directory.join("appliance-user")).context("cannot create the user's key")
}

/// Starts the simulated appliance, which creates the volumes' files in the directory `volumes`.
fn start_simulator(directory: &Path, logs: &Path, volumes: &Path) -> Result<Program> {
    let (authorized, host) = (create_appliance_keys(directory)?, directory.join("appliance-host"));
    let pool = VOLUME_PATH.trim_start_matches('/').split('/').next().unwrap_or_default();
    let settings = format!(
        "listen = \"{}:{SSH_PORT}\"\nauthorized_keys = [{authorized:?}]\nhost_key_file = {host:?}\n\
         state_file = {:?}\nbacking_directory = {volumes:?}\n\
         [[pools]]\nname = {pool:?}\nsize_bytes = {POOL_BYTES}\n",
        network::GATEWAY,
        directory.join("appliance.json"),
    );
    let config = directory.join("appliance.toml");
    fs::write(&config, settings).context("cannot write the appliance's settings")?;
    let mut command = Command::new(tools::rds_csi()?);
    command.args(["--log-format", "human", "simulator", "--config"]).arg(config);
    Program::start("appliance", command, logs)
}
