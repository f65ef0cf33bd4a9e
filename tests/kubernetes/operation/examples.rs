//! The examples, `kubectl rds`, the status page, and the commands of all pages that only read.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};

use crate::cluster::Cluster;
use crate::cluster::program::{Program, tree};
use crate::driver::{CONTROLLERS, RELEASE};

const CTL: &str = "kubectl rds ";
/// Commands that change something, need input, a Linux server or a pair, are part of a loop, or do not end, and the plugin's own, which have
/// their own tests.
const NOT_RUN: [&str; 22] = [
    "--from-pool",
    "| grep",
    "finalize-upgrade",
    "page",
    "replace-controller",
    "rotate-key",
    "adopt",
    "detach",
    "recover",
    "drill",
    "pair",
    "purge",
    "rebuild",
    "replicas ",
    "restore",
    "rollback",
    "--watch",
    "bench",
    "bundle",
    "check",
    "explain",
    "undelete",
];

pub(crate) async fn run(cluster: &Cluster) -> Result<()> {
    cluster.run_page("examples/README.md")?;
    cluster.shell(
        "kubectl apply -f examples/filesystem && kubectl wait --for=condition=Ready pod/example --timeout=2m",
    )?;
    cluster.run_page("docs/inspect.md")?;
    check_bundle(cluster).await?;
    run_ctl_commands(cluster)?;
    read_status_page(cluster).await?;
    for drill in ["kubectl rds drill leader", "kubectl rds drill leader --kill"] {
        cluster.print(&format!("{drill}\n{}", cluster.shell(drill)?));
    }
    cluster.shell("kubectl delete -f examples/filesystem")?;
    cluster.delete_claims().await
}

async fn check_bundle(cluster: &Cluster) -> Result<()> {
    let all = cluster.shell("tar -xzOf report.tar.gz")?;
    let contents = cluster.shell("tar -xzOf report.tar.gz rds-csi-bundle/CONTENTS")?;
    ensure!(!contents.contains("MISSING"), "{contents}");
    for part in ["controller.toml", "state_hash", "became leader", "VolumeAttached"] {
        ensure!(all.contains(part), "the bundle lacks {part}");
    }
    let mut keys = 0;
    for secret in cluster.api.list(&format!("/api/v1/namespaces/{RELEASE}/secrets")).await? {
        for (name, encoded) in secret["data"].as_object().into_iter().flatten() {
            let encoded = encoded.as_str().context("not base64")?;
            let text = String::from_utf8(BASE64_STANDARD.decode(encoded)?)?;
            if text.contains("PRIVATE KEY") {
                keys += 1;
                let mut parts = text.lines().filter(|line| line.len() > 20).chain([encoded]);
                ensure!(!parts.any(|part| all.contains(part)), "the bundle has {name}");
            }
        }
    }
    // The beginning of a ServiceAccount's token.
    ensure!(keys >= 3 && !all.contains("eyJhbGci"), "a token in the bundle, or only {keys} keys in Secrets");
    ensure!(cluster.shell("kubectl rds bundle report.tar.gz").is_err(), "a file was overwritten");
    cluster.print(&format!("the bundle has none of the {keys} private keys\n{contents}"));
    Ok(())
}

fn run_ctl_commands(cluster: &Cluster) -> Result<()> {
    let volume = cluster.shell("kubectl get pvc example -o jsonpath={.spec.volumeName}")?;
    let mut commands = BTreeSet::new();
    for page in fs::read_dir(tree().join("docs"))? {
        let text = fs::read_to_string(page?.path()).unwrap_or_default();
        let found = text.split(CTL).skip(1).filter_map(|rest| rest.split(['`', '\n', '#']).next());
        commands.extend(found.map(|words| {
            words.trim().replace("VOLUME", &volume).replace("ID", &volume).replace("CLAIM", "example")
        }));
    }
    // The page about the Go driver has another namespace.
    commands.retain(|words| !words.starts_with("--driver-namespace"));
    commands.retain(|words| !NOT_RUN.iter().any(|word| words.contains(word)));
    ensure!(commands.len() >= 10, "only {commands:?} were found");
    for words in &commands {
        cluster.shell(&format!("{CTL}{words}"))?;
    }
    cluster.print(&format!("{} commands of ctl in the pages ran", commands.len()));
    Ok(())
}

async fn read_status_page(cluster: &Cluster) -> Result<()> {
    let mut forward = cluster.kubectl_command()?;
    forward.args(["-n", RELEASE, "port-forward", CONTROLLERS, "9880"]);
    let _forward = Program::start("port-forward", forward, &cluster.logs())?;
    cluster
        .eventually("the status page is forwarded", async || {
            let text = cluster
                .shell("curl --silent --show-error --noproxy '*' http://127.0.0.1:9880/status.json")?;
            ensure!(text.contains("Granted"), "{text}");
            Ok(())
        })
        .await
}
