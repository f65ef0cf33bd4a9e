//! The losses of the cluster and of the server, and the commands by which the pages reach that server.

use anyhow::Result;

use crate::cluster::{Cluster, NAMESPACE};
use crate::driver::{self, RELEASE};

/// `ssh` runs its command here, where `setup` only makes a pool, and `systemctl` runs what the unit would.
pub(super) fn define_ssh(cluster: &Cluster) -> Result<()> {
    cluster.define_command(
        "ssh",
        r#"shift
        server="rds-csi storage-server --config server.toml"
        case "$*" in
        *' setup '*) $server init >&2 && echo '{}' ;;
        'systemctl stop rds-csi-exports') $server stop ;;
        'systemctl start rds-csi-exports') $server restore ;;
        'rds-csi storage-server '*) shift 2 && $server "$@" ;;
        *) exit 127 ;;
        esac"#,
    )
}

/// Removes the pool, the exports, and what the machine remembers.
pub(super) fn server(cluster: &Cluster) -> Result<()> {
    cluster.shell("find volumes nvmet nvmet.state -mindepth 1 -delete; kill -KILL $(cat service.pid)")?;
    cluster.print("the server is lost");
    Ok(())
}

/// Removes the ledger, the driver, Velero, and all objects of the volumes. The server learns nothing of it: without the sidecars, no
/// volume is detached or deleted.
pub(super) fn cluster(cluster: &Cluster) -> Result<()> {
    let name = driver::NAME;
    cluster.shell(&format!(
        r#"helm upgrade {RELEASE} target/install/rds-csi.tgz -n {RELEASE} --reset-then-reuse-values --set sidecars.enabled=false --wait
        kubectl -n {RELEASE} rollout status {controllers}
        velero uninstall --force
        kubectl delete namespace {NAMESPACE}
        until [ -z "$(kubectl get nodes -o jsonpath='{{..volumesInUse}}')" ]; do sleep 1; done
        kubectl get volumeattachments,pv -o json |
            jq -r '.items[] | select((.spec.attacher // .spec.csi.driver) == "{name}") | .kind + "/" + .metadata.name' >lost
        xargs kubectl delete --wait=false <lost
        xargs -n 1 kubectl patch --type merge -p '{{"metadata": {{"finalizers": null}}}}' <lost
        xargs kubectl wait --for=delete <lost"#,
        controllers = driver::CONTROLLERS,
    ))?;
    cluster.helm_uninstall()?;
    cluster.empty_ledgers()?;
    cluster.print("the cluster is lost");
    Ok(())
}
