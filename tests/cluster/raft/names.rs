//! Replicas that find each other by DNS names, as pods do. The names do not resolve yet when the replicas
//! start.
//!
//! Each process has its own `/etc/hosts`, in its own mount namespace. This requires root.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::dev::{Cluster, ProcessEnvironment};
use tests::Lab;
use tests::requests::eventually;

use crate::nodes::sessions::wait_for_metric;

/// Resolves none of the replicas.
const HOSTS: &str = "127.0.0.1 localhost\n";
/// How long the names do not resolve: several rounds of requests to the other replicas.
const UNRESOLVED: Duration = Duration::from_secs(3);
/// Maximum number of warnings and errors that a process may log in that time, so that it does not repeat them
/// forever.
const MOST_WARNINGS: usize = 6;

/// Runs a process with `hosts` as its `/etc/hosts`.
fn with_hosts(hosts: &Path) -> ProcessEnvironment {
    let script = format!("mount --bind '{}' /etc/hosts && exec \"$0\" \"$@\"", hosts.display());
    let launcher = ["unshare", "--mount", "--propagation", "private", "sh", "-c", &script];
    ProcessEnvironment { launcher: launcher.map(Into::into).to_vec(), ..ProcessEnvironment::default() }
}

fn name_of(controller: &str) -> String {
    format!("{controller}.rds-csi.test")
}

/// Replaces the controllers' `addresses` in the settings with names. A controller listens on all interfaces,
/// as in a pod.
fn use_names(lab: &Lab, process: &str, addresses: &[(String, String)]) -> Result<()> {
    let path = lab.config_path(process);
    let mut text = fs::read_to_string(&path)?;
    for (controller, address) in addresses {
        let (_, port) = address.rsplit_once(':').context("the address has no port")?;
        let (listen, everywhere) =
            (format!("listen = \"{address}\""), format!("listen = \"0.0.0.0:{port}\""));
        text = text.replace(&listen, &everywhere);
        text = text.replace(&format!("\"{address}\""), &format!("\"{}:{port}\"", name_of(controller)));
    }
    Ok(fs::write(path, text)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_start_before_their_names_resolve() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let hosts = directory.path().join("hosts");
    fs::write(&hosts, HOSTS)?;
    let processes = ["controller-0", "controller-1", "controller-2", "node-a"];
    let mut builder = Cluster::builder().nodes(1);
    for process in processes {
        builder = builder.process_environment(process, with_hosts(&hosts));
    }
    Lab::run_on(builder, async |lab| {
        for process in processes {
            lab.terminate(process).await?;
            fs::write(lab.log_path(process), "")?;
        }
        let address = |name: String| Ok((name.clone(), lab.address(&name)?));
        let addresses = lab.controllers().into_iter().map(address).collect::<Result<Vec<_>>>()?;
        for process in processes {
            use_names(lab, process, &addresses)?;
        }
        for controller in lab.controllers() {
            lab.wipe(&controller)?;
        }
        for process in processes {
            lab.start(process)?;
        }
        tokio::time::sleep(UNRESOLVED).await;
        for process in processes {
            ensure!(lab.pid(process).is_some(), "{process} exited");
            let log = fs::read_to_string(lab.log_path(process))?;
            let warnings: Vec<_> =
                log.lines().filter(|line| line.contains("WARN") || line.contains("ERROR")).collect();
            // A node retries for longer before it logs that no controller responds.
            let least = usize::from(lab.controllers().iter().any(|name| name == process));
            ensure!(
                (least..=MOST_WARNINGS).contains(&warnings.len()),
                "{process} logged {} warnings: {}",
                warnings.len(),
                warnings.join("\n")
            );
        }
        let names: String =
            lab.controllers().iter().map(|name| format!("127.0.0.1 {}\n", name_of(name))).collect();
        fs::write(&hosts, format!("{HOSTS}{names}"))?;
        for process in processes {
            lab.wait_until_ready(process).await?;
        }
        wait_for_metric(lab, "node-a", "rds_csi_node_session_connected 1").await?;
        eventually("all replicas have the same state", async || lab.expect_equal_replicas().await).await
    })
    .await
}
