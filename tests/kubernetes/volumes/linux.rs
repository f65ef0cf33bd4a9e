//! A Linux server as the appliance, behind a real sshd, and the examples of `docs/snapshots.md` with the real csi-snapshotter,
//! snapshot controller and virt-controller. The server's NVMe target is simulated.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use lab::dev::STORAGE_SERVER;
use serde_json::json;
use tests::tools;

use crate::cluster::program::{Program, built, run as run_command, tree};
use crate::cluster::{Cluster, create_appliance_keys};
use crate::cluster::{images, network};
use crate::driver;
use crate::volumes::changed_blocks;

pub(crate) const SSH_PORT: u16 = 2223;
pub(crate) const NVME_PORT: u16 = 4420;

pub(crate) async fn run(cluster: &mut Cluster) -> Result<()> {
    cluster.apply_file(&built("snapshot-metadata-crd.yaml")?)?;
    replace_appliance(cluster, &["snapshots.changedBlocks=true"])?;
    changed_blocks::run(cluster).await?;
    cluster.run_page("docs/snapshots.md")?;
    bench_preallocated(cluster)?;
    cluster.all_deleted().await
}

/// `kubectl rds bench` with the real fio. It waits for the preallocation, and shows its progress.
fn bench_preallocated(cluster: &Cluster) -> Result<()> {
    cluster.import(&[images::fio(&cluster.directory.join("fio"))?])?;
    cluster.apply(&[
        json!({"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "written"},
                           "provisioner": driver::NAME, "parameters": {"preallocated": "true"}}),
    ])?;
    let printed = cluster.shell(&format!(
        "kubectl rds bench written --gibibytes=1 --seconds=1 --node=node-b --timeout=300 --image={} 2>&1",
        images::FIO
    ))?;
    cluster.print(&printed);
    ensure!(printed.contains("% of 1.0 GiB written") && printed.contains("On node node-b, written is"));
    Ok(())
}

/// [`install`] in place of the driver with the simulator.
pub(super) fn replace_appliance(cluster: &mut Cluster, settings: &[&str]) -> Result<()> {
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    install(cluster, settings)
}

/// Stops the server of an earlier scenario, if there is one, and removes its pool.
pub(crate) fn remove_server(cluster: &mut Cluster) -> Result<()> {
    cluster.services.retain(|service| service.name != "sshd" && service.name != STORAGE_SERVER);
    cluster.shell("[ ! -e service.pid ] || kill $(cat service.pid) || true; rm -rf volumes/.rds-csi nvmet nvmet.state").map(drop)
}

/// [`install`] in a cluster that has had no appliance and no driver.
pub(crate) fn install_first(cluster: &mut Cluster, settings: &[&str]) -> Result<()> {
    create_appliance_keys(&cluster.directory)?;
    cluster.prepare_installation()?;
    install(cluster, settings)
}

/// Installs the driver with a Linux server and these settings.
fn install(cluster: &mut Cluster, settings: &[&str]) -> Result<()> {
    Server::first(cluster).start(cluster, &tools::rds_csi()?)?;
    cluster.start_snapshot_controller("snapshot-controller", &[])?;
    let port = format!("appliance.sshPort={SSH_PORT}");
    let ours = ["appliance.sshUser=root", "snapshots.groups=true", &port];
    cluster.install_example("linux-server", &[&ours, settings].concat())?;
    cluster.print("the driver is installed with a Linux server");
    Ok(())
}

pub(crate) struct Server {
    /// Begins the names of its files and logs.
    pub(crate) prefix: String,
    pub(crate) directory: PathBuf,
    pub(crate) capacity_bytes: u64,
    pub(crate) ssh_port: u16,
    pub(crate) nvme_port: u16,
}

impl Server {
    /// The appliance `default`.
    pub(crate) fn first(cluster: &Cluster) -> Self {
        let directory = cluster.directory.join("volumes");
        Self {
            prefix: String::new(),
            directory,
            capacity_bytes: 1 << 40,
            ssh_port: SSH_PORT,
            nvme_port: NVME_PORT,
        }
    }

    pub(crate) fn start(&self, cluster: &mut Cluster, program: &Path) -> Result<()> {
        cluster.services.push(self.start_sshd(cluster, program, "login")?);
        cluster.services.push(self.start_service(cluster, program)?);
        Ok(())
    }

    /// Restarts the pool's service whenever it exits, as its unit does. `service.pid` has its process ID.
    fn start_service(&self, cluster: &Cluster, program: &Path) -> Result<Program> {
        let script = r#"while :; do "$0" --log info storage-server --config "$1"server.toml run & echo $! >"$1"service.pid; wait; sleep 1; done"#;
        let mut service = Command::new("sh");
        service.args(["-c", script]).arg(program).arg(&self.prefix).current_dir(&cluster.directory);
        Program::start(&format!("{}{STORAGE_SERVER}", self.prefix), service, &cluster.logs())
    }

    /// Each login starts `program`, with this command of `storage-server`.
    pub(crate) fn start_sshd(&self, cluster: &Cluster, program: &Path, login: &str) -> Result<Program> {
        let Self { prefix, directory, capacity_bytes, ssh_port, nvme_port } = self;
        let file = |name: &str| format!("{}/{prefix}{name}", cluster.directory.display());
        let settings = format!(
            "directory = {directory:?}\nsimulated_nvmet = {:?}\ncapacity_bytes = {capacity_bytes}\nlisten = '0.0.0.0:{nvme_port}'",
            file("nvmet"),
        );
        fs::write(file("server.toml"), settings)?;
        let server = format!("{} storage-server --config {}", program.display(), file("server.toml"));
        // sshd needs a user and a directory of its own. The mounts exist only in this test's namespace.
        let script = format!(
        "{server} init; mkdir -p /run/sshd; chmod 600 appliance-user appliance-host
            printf 'root:*:0:0::/:/bin/sh\\nsshd:*:1:1::/:/bin/false\\n' >{prefix}passwd; mount --bind {prefix}passwd /etc/passwd
            echo 'restrict,command=\"{server} {login}\"' $(ssh-keygen -yf appliance-user) >{prefix}authorized_keys"
    );
        run_command(Command::new("sh").args(["-ec", &script]).current_dir(&cluster.directory))?;
        let root = tree().join("target/vm/server");
        let mut sshd = Command::new(root.join("usr/sbin/sshd"));
        sshd.env("LD_LIBRARY_PATH", root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH)));
        sshd.args([
            "-Def",
            "/dev/null",
            "-h",
            &cluster.directory.join("appliance-host").display().to_string(),
            "-oStrictModes=no",
            "-oPidFile=none",
            "-oPasswordAuthentication=no",
        ]);
        sshd.args([
            format!("-oListenAddress={}:{ssh_port}", network::GATEWAY),
            format!("-oAuthorizedKeysFile={}", file("authorized_keys")),
        ]);
        Program::start(&format!("{prefix}sshd"), sshd, &cluster.logs())
    }
}
