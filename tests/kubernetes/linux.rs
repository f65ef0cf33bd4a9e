//! A Linux server as the appliance, behind a real sshd, and the examples of `docs/snapshots.md` with the real csi-snapshotter,
//! snapshot controller and virt-controller. The server's NVMe target is simulated.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use lab::dev::STORAGE_SERVER;
use serde_json::json;
use tests::tools;

use crate::cluster::{Cluster, create_appliance_keys};
use crate::program::{Program, built, run as run_command, tree};
use crate::{changed_blocks, driver, images, network};

pub(crate) const SSH_PORT: u16 = 2223;

pub(crate) async fn run(cluster: &mut Cluster) -> Result<()> {
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    cluster.apply_file(&built("snapshot-metadata-crd.yaml")?)?;
    install(cluster, &["snapshots.changedBlocks=true"])?;
    changed_blocks::run(cluster).await?;
    cluster.run_page("docs/snapshots.md")?;
    bench_preallocated(cluster)?;
    cluster.all_deleted().await
}

/// `kubectl rds bench` with the real fio. It shows the events of its claim, which have the progress of the preallocation.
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

/// [`install`] in a cluster that has had no appliance and no driver.
pub(crate) fn install_first(cluster: &mut Cluster, settings: &[&str]) -> Result<()> {
    create_appliance_keys(&cluster.directory)?;
    cluster.prepare_installation()?;
    install(cluster, settings)
}

/// Installs the driver with a Linux server and these settings.
fn install(cluster: &mut Cluster, settings: &[&str]) -> Result<()> {
    let program = tools::rds_csi()?;
    cluster.services.push(start_server(cluster, &program, "login")?);
    cluster.services.push(start_service(cluster, &program)?);
    cluster.start_snapshot_controller("snapshot-controller", &[])?;
    let port = format!("appliance.sshPort={SSH_PORT}");
    let ours = ["appliance.sshUser=root", "snapshots.groups=true", &port];
    cluster.install_example("linux-server", &[&ours, settings].concat())?;
    cluster.print("the driver is installed with a Linux server");
    Ok(())
}

/// Restarts the pool's service whenever it exits, as its unit does. `service.pid` has its process ID.
fn start_service(cluster: &Cluster, program: &Path) -> Result<Program> {
    let script = r#"while :; do "$0" --log info storage-server --config server.toml run & echo $! >service.pid; wait; sleep 1; done"#;
    let mut service = Command::new("sh");
    service.args(["-c", script]).arg(program).current_dir(&cluster.directory);
    Program::start(STORAGE_SERVER, service, &cluster.logs())
}

/// Each login starts `program`, with this command of `storage-server`.
pub(crate) fn start_server(cluster: &Cluster, program: &Path, login: &str) -> Result<Program> {
    let file = |name: &str| cluster.directory.join(name).display().to_string();
    let settings = format!(
        "directory = {:?}\nsimulated_nvmet = {:?}\ncapacity_bytes = {}",
        file("volumes"),
        file("nvmet"),
        1_u64 << 40
    );
    fs::write(file("server.toml"), settings)?;
    let server = format!("{} storage-server --config {}", program.display(), file("server.toml"));
    // sshd needs a user and a directory of its own. The mounts exist only in this test's namespace.
    let script = format!(
        "{server} init; mkdir -p /run/sshd; chmod 600 appliance-user appliance-host
        printf 'root:*:0:0::/:/bin/sh\\nsshd:*:1:1::/:/bin/false\\n' >passwd; mount --bind passwd /etc/passwd
        echo 'restrict,command=\"{server} {login}\"' $(ssh-keygen -yf appliance-user) >authorized_keys"
    );
    run_command(Command::new("sh").args(["-ec", &script]).current_dir(&cluster.directory))?;
    let root = tree().join("target/vm/server");
    let mut sshd = Command::new(root.join("usr/sbin/sshd"));
    sshd.env("LD_LIBRARY_PATH", root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH)));
    sshd.args([
        "-Def",
        "/dev/null",
        "-h",
        &file("appliance-host"),
        "-oStrictModes=no",
        "-oPidFile=none",
        "-oPasswordAuthentication=no",
    ]);
    sshd.args([
        format!("-oListenAddress={}:{SSH_PORT}", network::GATEWAY),
        format!("-oAuthorizedKeysFile={}", file("authorized_keys")),
    ]);
    Program::start("sshd", sshd, &cluster.logs())
}
