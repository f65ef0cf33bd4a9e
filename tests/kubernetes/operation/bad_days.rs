//! The commands for bad days, each once straight and once killed after each of its changes, while a pod writes and the sidecars run.
//!
//! Simulated are the server's NVMe target and the operator's `ssh`. A lost cluster keeps its nodes and its control plane, and a
//! lost node is a label that no node has any more.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tests::tools;

use super::last_release::{WRITER, count_written, start_writer};
use crate::cluster::program::built;
use crate::cluster::{Cluster, NAMESPACE, NODES, WAIT};
use crate::driver::{self, objects};
use crate::volumes::disruption::{CLAIM, pod};
use crate::volumes::linux;

const LEDGERS: &str = "ledgers-on-nodes";
const THIRD: &str = "rds-csi-controller-2";
/// Stands for kubectl and ssh. After each change that it has not seen before, it kills its caller.
const INTERRUPTING: &str = r#"
[ -n "${INTERRUPT-}" ] || exec $REAL "$@"
input=$(mktemp) && cat >"$input"
$REAL "$@" <"$input" || exit
step=$(echo "$* $(grep -ao '"kind":"[A-Za-z]*"' "$input" | head -1)" | sed -E 's/--patch=.*//; s/^exec .* -- //')
rm "$input"
case $step in
*dry-run* | 'patch pod/'*) ;;
create* | patch* | delete* | replace* | *' restore -'* | *--apply* | *authorize*)
    grep -qxF -- "$step" interrupted || { echo "$step" >>interrupted && kill -KILL $PPID; } ;;
esac"#;
/// Ends the logins as the service's restart does.
const SSH: &str = r#"shift 4
rds-csi storage-server --config server.toml "$@" --authorized-keys authorized_keys || exit
case $* in *--only*) kill $(cat service.pid) ;; esac"#;

pub(crate) async fn run(cluster: &mut Cluster) -> Result<()> {
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    linux::remove_server(cluster)?;
    linux::Server::first(cluster).start(cluster, &tools::rds_csi()?)?;
    cluster.define_command("real-ssh", SSH)?;
    cluster.define_command("ssh", &format!("REAL=real-ssh{INTERRUPTING}"))?;
    cluster.define_command("kubectl", &format!("REAL={}{INTERRUPTING}", built("kubectl")?.display()))?;
    name_third_node(cluster, "lost-0")?;
    install(cluster, "install", "lost-0")?;
    create_volumes(cluster).await?;

    read_only(cluster).await?;
    refuse(cluster, "recover-ledger --yes", "is not lost")?;
    refuse(cluster, "recover-cluster --yes", "is not new")?;
    refuse(cluster, &format!("replace-controller {THIRD} --yes"), "runs and answers")?;
    refuse(cluster, "rotate-key unused", "no terminal")?;
    for is_killed in [false, true] {
        let exports = cluster.shell("ls nvmet/subsystems")?;
        lose_ledger(cluster, is_killed).await?;
        lose_node(cluster, is_killed).await?;
        rotate_key(cluster, is_killed)?;
        expect_writing(cluster).await?;
        ensure!(cluster.shell("ls nvmet/subsystems")? == exports, "the writer's export has changed");
        lose_cluster(cluster, is_killed).await?;
    }
    rebind_retained(cluster).await?;
    cluster.stop_pod(WRITER).await?;
    name_third_node(cluster, NODES[2])?;
    cluster.shell("rm bin/kubectl bin/ssh; kubectl -n rds-csi delete secret rds-csi-rotated-keys")?;
    cluster.shell("kubectl get pv -o name | grep /pvc- | xargs -n 1 kubectl patch -p '{\"spec\": {\"persistentVolumeReclaimPolicy\": \"Delete\"}}'")?;
    cluster.shell("cat authorized_keys.first >>authorized_keys")?;
    cluster.delete_claims().await
}

fn install(cluster: &Cluster, action: &str, third_node: &str) -> Result<()> {
    let settings = [
        "appliance.kind=linux,appliance.sshUser=root,raftData.storageClassName=,ledgerBackups.intervalSeconds=5,snapshots.enabled=false",
        "controller.statusPage=true,readers[0].kind=User,readers[0].name=reader",
        &format!("appliance.sshPort={}", linux::SSH_PORT),
        &format!("raftData.nodes={{node-a,node-b,{third_node}}}"),
        &format!("raftData.directory={}", cluster.directory.join(LEDGERS).display()),
    ];
    cluster.helm_apply(action, &driver::chart(), &settings)
}

fn name_third_node(cluster: &Cluster, name: &str) -> Result<()> {
    cluster
        .kubectl(&["label", "--overwrite", "node", NODES[2], &format!("kubernetes.io/hostname={name}")])
        .map(drop)
}

/// A pod's claim, a block claim with a label, and a volume whose claim was deleted.
async fn create_volumes(cluster: &Cluster) -> Result<()> {
    let mut disk = objects::disk("disk");
    disk["metadata"]["labels"] = json!({"app": "web"});
    cluster.claim(&disk).await?;
    let retained = cluster.claim(&objects::disk("retained")).await?;
    cluster.kubectl(&[
        "patch",
        "pv",
        &retained,
        r#"--patch={"spec": {"persistentVolumeReclaimPolicy": "Retain"}}"#,
    ])?;
    cluster.in_namespace(&["delete", "pvc", "retained", WAIT])?;
    cluster.claim(&objects::claim(CLAIM, "rds-xfs", "ReadWriteOnce", "Filesystem")).await?;
    start_writer(cluster)?;
    cluster.shell("cp authorized_keys authorized_keys.first")?;
    cluster
        .eventually("the pool has a backup", async || cluster.shell("test -e volumes/.rds-csi/ledger/latest"))
        .await
        .map(drop)
}

async fn read_only(cluster: &Cluster) -> Result<()> {
    cluster.shell("kubectl config view --raw -o json | jq '.users[0].user.as = \"reader\"' >reader.conf")?;
    let as_reader = |line: &str| cluster.shell(&format!("KUBECONFIG=reader.conf {line} 2>&1"));
    for line in ["status", "volumes -A -o yaml", "pools -o wide", "version"] {
        cluster.print(&format!("kubectl rds {line}\n{}", as_reader(&format!("kubectl rds {line}"))?));
    }
    for line in [
        "rds purge x",
        "rds backup -",
        "rds status --config /etc/rds-csi/operator/tls.key",
        &format!("-n rds-csi exec {THIRD} -- sh -c true"),
    ] {
        let refusal = as_reader(&format!("kubectl {line} 2>&1 || true"))?;
        ensure!(refusal.contains("a reader of rds-csi may run only"), "kubectl {line}: {refusal}");
    }
    let page = "KUBECONFIG=reader.conf setsid kubectl-rds page --no-browser >page.out & trap 'kill -- -$!' EXIT
        until grep -o 'http://[^ ]*' page.out >page.url; do kill -0 $!; sleep 0.2; done; curl -fsS $(cat page.url)";
    ensure!(cluster.shell(page)?.contains("<html"), "that is no page");
    Ok(())
}

fn refuse(cluster: &Cluster, line: &str, why: &str) -> Result<()> {
    let printed = cluster.shell(&format!("! kubectl rds {line} 2>&1 </dev/null"))?;
    ensure!(printed.contains(why) && printed.contains("nothing was changed"), "{line}: {printed}");
    ensure!(!has_order(cluster)?, "{line} has left an order");
    cluster.print(&format!("kubectl rds {line}\n{printed}"));
    Ok(())
}

fn has_order(cluster: &Cluster) -> Result<bool> {
    Ok(!cluster.in_release(&["get", "configmap/rds-csi-recovery", "--ignore-not-found"])?.is_empty())
}

/// Runs the command once. Returns the step after which it was killed, or `None` once it has ended.
fn attempt(cluster: &Cluster, line: &str, is_killed: bool) -> Result<Option<String>> {
    let variable = if is_killed { "INTERRUPT=1" } else { "" };
    let script = format!(
        "touch interrupted; {variable} kubectl-rds {line} --yes 2>&1 </dev/null || echo \"status $?\""
    );
    let printed = cluster.shell(&format!("{{ {script}; }} | tee --append printed"))?;
    if printed.ends_with("status 137\n") {
        let step = cluster.shell("tail -1 interrupted")?;
        cluster.print(&format!("killed after: {}", step.trim()));
        return Ok(Some(step));
    }
    ensure!(!printed.lines().last().unwrap_or_default().starts_with("status "), "{line}: {printed}");
    let steps = cluster.shell("cat interrupted; rm interrupted")?.lines().count();
    ensure!(is_killed == (steps > 1), "{line} was killed {steps} times");
    cluster.print(&format!("kubectl rds {line}\n{printed}"));
    Ok(None)
}

fn complete(cluster: &Cluster, line: &str, is_killed: bool) -> Result<()> {
    while attempt(cluster, line, is_killed)?.is_some() {}
    Ok(())
}

async fn expect_writing(cluster: &Cluster) -> Result<usize> {
    let before = count_written(cluster, WRITER)?;
    let has_more =
        async || Some(count_written(cluster, WRITER)?).filter(|now| *now > before).context("no new line");
    cluster.eventually("the pod writes", has_more).await
}

/// Two disks, which leaves no quorum, or all, which leaves an empty ledger.
async fn lose_ledger(cluster: &Cluster, is_killed: bool) -> Result<()> {
    let (before, lost) = (cluster.ctl(&["status"], None)?, if is_killed { "0 1 2" } else { "1 2" });
    let mut stopped = Vec::new();
    for number in lost.split(' ') {
        stopped.push(cluster.container(&format!("rds-csi-controller-{number}"), driver::CONTROLLER).await?);
        stopped.last().context("no container")?.freeze()?;
    }
    cluster.shell(&format!(
        "for n in {lost}; do find {LEDGERS}/rds-csi-controller-$n -mindepth 1 -delete; done"
    ))?;
    if !is_killed {
        refuse(cluster, "recover-ledger --yes", "where the ledger may be")?;
    }
    for container in stopped {
        container.kill_frozen()?;
    }
    cluster
        .eventually("the loss is known", async || cluster.shell("kubectl rds recover-ledger --dry-run"))
        .await?;
    while let Some(step) = attempt(cluster, "recover-ledger", is_killed)? {
        if step.contains(" restore -") {
            expect_held(cluster).await?;
        }
    }
    let after = cluster.ctl(&["status"], None)?;
    ensure!(
        after["cluster_id"] != before["cluster_id"]
            && after["attachments"] == 1
            && after["verdict"] != "error",
        "{after}"
    );
    cluster.shell(&format!("ls {LEDGERS}/rds-csi-controller-0/set-aside/recover-ledger.*/identity"))?;
    cluster.all_bound()?;
    cluster.in_namespace(&["delete", "pvc", "early", "--ignore-not-found", WAIT]).map(drop)
}

/// The restored ledger works, but may be outdated.
async fn expect_held(cluster: &Cluster) -> Result<()> {
    cluster.apply(&[objects::disk("early")])?;
    let is_refused = async || {
        let events = cluster.in_namespace(&["events", "--for=pvc/early"])?;
        ensure!(events.contains("`kubectl rds recover-ledger` has not ended"), "{events}");
        Ok(())
    };
    cluster.eventually("the provisioner is held back", is_refused).await
}

/// The third controller is installed for a node `lost-0`, which is the third node under another label.
async fn lose_node(cluster: &Cluster, is_killed: bool) -> Result<()> {
    name_third_node(cluster, NODES[2])?;
    cluster.in_release(&["delete", "pod", THIRD, WAIT])?;
    cluster.shell(&format!("mv {LEDGERS}/{THIRD} lost-ledger-{is_killed}"))?;
    cluster.leader().await?;
    refuse(
        cluster,
        &format!("replace-controller {THIRD} --node {} --yes", NODES[0]),
        "has rds-csi-controller-0 already",
    )?;
    complete(cluster, &format!("replace-controller {THIRD} --node {}", NODES[2]), is_killed)?;
    // With the values that still name the lost node.
    install(cluster, "upgrade", "lost-0")?;
    cluster.kubectl(&["get", "pv", "rds-csi-ledger-2-lost-0"]).map(drop)
}

fn rotate_key(cluster: &Cluster, is_killed: bool) -> Result<()> {
    let key = if is_killed { "rds-csi-newer" } else { "rds-csi-new" };
    complete(cluster, &format!("rotate-key {key}"), is_killed)?;
    let (accepted, public) =
        (cluster.shell("cat authorized_keys")?, cluster.shell(&format!("cut -d ' ' -f 2 {key}.pub"))?);
    ensure!(accepted.lines().count() == 1 && accepted.contains(public.trim()), "{accepted}");
    Ok(())
}

/// The controllers are held back first, so the pool learns nothing. The new cluster has the third controller on `lost-0` again.
async fn lose_cluster(cluster: &Cluster, is_killed: bool) -> Result<()> {
    let (before, written) = (objects_of_volumes(cluster)?, expect_writing(cluster).await?);
    let is_described = async || {
        cluster.shell("[ $(grep -l '\"is_bound\":true' volumes/.rds-csi/descriptions/* | wc -l) = 2 ]")
    };
    cluster.eventually("the pool describes its volumes", is_described).await?;
    cluster.in_release(&[
        "create",
        "configmap",
        "rds-csi-recovery",
        "--from-literal=order=recover-cluster.0",
    ])?;
    cluster.in_release(&["annotate", "--overwrite", "pods", "--all", "changed=yes"])?;
    let are_all_held = async || {
        cluster.shell("kubectl rds status -o json | jq -e '[.answers[].recovery_order != \"\"] | all'")
    };
    cluster.eventually("the controllers do nothing more", are_all_held).await?;
    cluster.shell(&format!(
        r#"kubectl delete namespace {NAMESPACE}
        until [ -z "$(kubectl get nodes -o jsonpath='{{..volumesInUse}}')" ]; do sleep 1; done
        kubectl get volumeattachments,pv -o name | grep -E '/(csi|pvc)-' >lost
        xargs kubectl delete --wait=false <lost
        xargs -n 1 kubectl patch --type merge -p '{{"metadata": {{"finalizers": null}}}}' <lost || true
        xargs kubectl wait --for=delete <lost"#
    ))?;
    cluster.helm_uninstall()?;
    cluster.shell(&format!("kubectl -n rds-csi delete pvc --all; kubectl delete pv -l app.kubernetes.io/component=ledger; rm -r {LEDGERS}"))?;
    cluster.in_release(&["delete", "configmap", "rds-csi-recovery"])?;
    name_third_node(cluster, "lost-0")?;
    install(cluster, "install", "lost-0")?;
    if is_killed {
        // As a GitOps tool would.
        cluster.kubectl(&["create", "namespace", NAMESPACE])?;
        cluster.apply(&[objects::claim("disk", "rds-vm", "ReadWriteOnce", "Filesystem")])?;
        refuse(cluster, "recover-cluster --yes", "is taken")?;
        cluster.in_namespace(&["delete", "pvc", "disk", WAIT])?;
        cluster.apply(&[objects::claim(CLAIM, "rds-xfs", "ReadWriteOnce", "Filesystem")])?;
    } else {
        refuse(cluster, "recover-ledger --yes", "recover-cluster")?;
    }
    complete(cluster, "recover-cluster", is_killed)?;
    let after = objects_of_volumes(cluster)?;
    ensure!(
        after == before && cluster.shell("ls nvmet/subsystems")?.is_empty(),
        "before:\n{before}after:\n{after}"
    );

    cluster
        .eventually("the namespace admits pods", async || {
            cluster.in_namespace(&["get", "serviceaccount", "default"])
        })
        .await?;
    cluster.start_pod(&pod("reader", NODES[1]))?;
    ensure!(count_written(cluster, "reader")? >= written, "the volume has lost lines");
    cluster.execute("reader", "rm /data/numbers")?;
    cluster.stop_pod("reader").await?;
    start_writer(cluster)
}

/// With the command that `recover-cluster` has printed.
async fn rebind_retained(cluster: &Cluster) -> Result<()> {
    let patched = cluster.shell("grep '^  kubectl patch pv ' printed | tail -1 | sh")?;
    let volume = cluster.claim(&objects::disk("retained")).await?;
    ensure!(patched.contains(&volume), "the claim has got {volume} after `{patched}`");
    Ok(())
}

fn objects_of_volumes(cluster: &Cluster) -> Result<String> {
    let columns = "a:.metadata.name,b:.spec.claimRef.name,c:.status.phase,d:.spec.persistentVolumeReclaimPolicy,e:.spec.accessModes,\
                   f:.spec.volumeMode,g:.spec.storageClassName,h:.spec.capacity.storage";
    cluster.shell(&format!("kubectl get pv -o custom-columns={columns} | grep ^pvc- | tr -s ' '; kubectl get pvc -A -l app=web -o name"))
}
