//! `kubectl rds recover-ledger`: Kubernetes' objects and the pools are there, and the ledger is not.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use proto::problem::Code;
use text::units;

use super::facts::{Facts, Leave, PairMayWait};
use super::import::{self, Import, is_released};
use super::order::{self, Order};
use super::{Consent, REPEAT, UNCHANGED, is_upgrading, some};
use crate::kubectl::Kubectl;
use crate::objects::{Node, PersistentVolume, Pod};

const COMMAND: &str = "recover-ledger";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The controllers have a ledger, but their disks were restored from older copies
    #[arg(long)]
    outdated: bool,
    /// A controller that fails to start because its disk is damaged
    #[arg(long, value_name = "POD", value_delimiter = ',')]
    damaged: Vec<String>,
    /// Do not restore the backup in the pools. The volumes then lose their histories, and their changed I/O limits
    #[arg(long)]
    without_backup: bool,
    /// A node that has volumes, does not report, and is powered off. Its attachments are not imported
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    node_is_off: Vec<String>,
    /// Both servers of a pair run, but it has no primary, for which it needs a leader. No backup is restored then
    #[arg(long)]
    pair_waits: bool,
    #[command(flatten)]
    leave: Leave,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let mut facts = Facts::gather(kubectl, &options.damaged).context(UNCHANGED)?;
    match facts.look_before_order(kubectl) {
        // The pools are examined again before any of them is changed.
        Err(error) if options.pair_waits && error.is::<PairMayWait>() => {}
        looked => looked.context(UNCHANGED)?,
    }
    if facts.order.is_none() && !options.outdated && has_ended(&facts, COMMAND) {
        return import::end(kubectl, &facts.namespace);
    }
    let begun = facts
        .order
        .clone()
        .filter(|order| order.is_of(COMMAND) && (order.backup_pool.is_empty() || !options.without_backup));
    if let Some(other) = facts.order.as_ref().filter(|order| !order.is_of(COMMAND)) {
        crate::say(&format!("This takes the place of {}, which has not ended.", other.name))?;
    }
    if facts.order.is_none() && !facts.status.answers.is_empty() {
        check_loss(&facts, options).and_then(|()| check_rest(kubectl, &facts, options)).context(UNCHANGED)?;
    }
    let backup = newest_backup(&facts).filter(|_| !options.without_backup);
    if !options.consent.ask(kubectl, &plan(&facts, begun.as_ref(), backup.as_ref(), options))? {
        return Ok(());
    }
    let pool = backup.map(|(pool, _)| pool).unwrap_or_default();
    let order =
        begun.map_or_else(|| Order::give(kubectl, &facts.namespace, COMMAND, &pool), Ok).context(REPEAT)?;
    recover(kubectl, &mut facts, order, options).context(REPEAT)
}

/// Whether an earlier run was interrupted only after it had removed its order, or not at all.
pub(super) fn has_ended(facts: &Facts, command: &str) -> bool {
    let has_leader =
        facts.status.reply.leader_id.is_some() && facts.pools.iter().all(|pool| facts.is_own(pool));
    has_leader && facts.status.answers.iter().any(|answer| order::is_of(&answer.started_with_order, command))
}

fn recover(kubectl: &Kubectl, facts: &mut Facts, order: Order, options: &Options) -> Result<()> {
    let backup_pool = order.backup_pool.clone();
    facts.status = order.await_new_ledger(kubectl, &facts.namespace)?;
    facts.order = Order::find(kubectl, &facts.namespace)?;
    // Again, or for the first time if no controller could be asked. No pool is changed before this.
    facts.await_pools(kubectl)?;
    facts.look_at_volumes(kubectl)?;
    check_rest(kubectl, facts, options)?;
    let import = Import {
        kubectl,
        facts,
        leave: &options.leave,
        nodes_off: &options.node_is_off,
        is_new_cluster: false,
    };
    if !backup_pool.is_empty() {
        import.restore(&backup_pool)?;
    }
    import.finish(&import.rebuild()?)
}

fn check_loss(facts: &Facts, options: &Options) -> Result<()> {
    const OUTDATED: &str = "If the controllers' disks were restored from older copies, add --outdated";
    let status = &facts.status;
    if options.outdated {
        return Ok(());
    }
    if status.reply.leader_id.is_none() {
        ensure!(
            !facts.may_elect(),
            "there is no leader, but most controllers have their ledger, so it is not lost: {}. {OUTDATED}",
            status.reply.trouble
        );
        return Ok(());
    }
    let is_blank = facts.volumes().all(|(_, volume)| !volume.is_known)
        && (facts.volumes().next().is_some() || facts.pools.iter().any(|pool| !facts.is_own(pool)));
    let is_unfinished = status.problems.iter().any(|problem| problem.is(Code::ImportUnfinished));
    ensure!(
        is_blank || is_unfinished,
        "the ledger is not lost: it has a leader and {} volumes. A single controller without a disk joins again by itself. {OUTDATED}",
        status.reply.volumes
    );
    Ok(())
}

fn check_rest(kubectl: &Kubectl, facts: &Facts, options: &Options) -> Result<()> {
    check_pools(facts, options)?;
    facts.check_orphans_stay(kubectl, |_| true)?;
    if options.leave.volumes.is_empty() && options.node_is_off.is_empty() {
        return Ok(());
    }
    let ready = kubectl.list(&["nodes"], Node::is_ready)?;
    let ready = Vec::from_iter(ready.iter().map(Node::name));
    if let Some(node) = options.node_is_off.iter().find(|name| ready.contains(&name.as_str())) {
        bail!("--node-is-off: {node} is ready, so it is not off");
    }
    if options.leave.volumes.is_empty() {
        return Ok(());
    }
    check_left_are_unused(facts, options, &kubectl.list(&["pods", "--all-namespaces"], |_| true)?)?;
    check_left_have_no_silent_node(facts, options, &ready)
}

/// Such a node may write although its pod is deleted. A Linux server would refuse the next node, but RouterOS cannot.
fn check_left_have_no_silent_node(facts: &Facts, options: &Options, ready: &[&str]) -> Result<()> {
    let left =
        facts.volumes().filter(|(pool, volume)| pool.kind != "linux" && options.leave.names(&volume.id));
    for (id, object) in left.filter_map(|(_, volume)| facts.objects.get_key_value(&volume.id)) {
        let attached =
            facts.attachments.iter().filter(|one| one.spec.source.persistent_volume_name == object.name());
        let mut nodes = attached.map(|one| &one.spec.node_name);
        if let Some(node) =
            nodes.find(|node| !ready.contains(&node.as_str()) && !options.node_is_off.contains(node))
        {
            bail!(
                "--leave: {node} has {id}, and is not ready, so it may still write. Power it off, and add --node-is-off {node}"
            );
        }
    }
    Ok(())
}

/// The ledger would report such a volume as detached while its node writes. It goes by the pods, as no detachment ends without a ledger.
fn check_left_are_unused(facts: &Facts, options: &Options, pods: &[Pod]) -> Result<()> {
    let may_write = |pod: &&Pod| {
        !pod.is_being_deleted()
            && !pod.spec.node_name.is_empty()
            && !options.node_is_off.contains(&pod.spec.node_name)
    };
    for (_, volume) in facts.volumes().filter(|(_, volume)| options.leave.names(&volume.id)) {
        let Some((namespace, claim)) = facts.objects.get(&volume.id).map(PersistentVolume::claim) else {
            continue;
        };
        let users =
            pods.iter().filter(may_write).filter(|pod| pod.namespace() == namespace && pod.uses(claim));
        let users = Vec::from_iter(users.map(Pod::name));
        ensure!(
            users.is_empty(),
            "--leave: {} is in use; first stop {} in namespace {namespace}",
            volume.id,
            some(users)
        );
    }
    Ok(())
}

fn check_pools(facts: &Facts, options: &Options) -> Result<()> {
    if let Some(pool) = facts.in_use_by_stranger() {
        bail!(
            "pool {} is in use by the cluster {}, whose controllers run; check kubectl's context and the pool's address",
            pool.name,
            pool.owner
        );
    }
    for pool in facts.pools.iter().filter(|pool| !pool.peers.is_empty()) {
        ensure!(
            facts.unattached(pool).len() < pool.exports.len(),
            "nodes are connected to pool {} from {}, but this cluster has attached none of its volumes; check kubectl's context. In a \
             new cluster, use `kubectl rds recover-cluster`",
            pool.name,
            some(&pool.peers)
        );
    }
    let leave = &options.leave;
    for pool in facts.pools.iter().filter(|_| !leave.unclaimed) {
        let unclaimed = pool
            .volumes
            .iter()
            .map(|one| &one.id)
            .filter(|id| !facts.objects.contains_key(*id) && !leave.names(id));
        let unclaimed = Vec::from_iter(unclaimed);
        ensure!(
            unclaimed.len() < pool.volumes.len() || unclaimed.is_empty(),
            "this cluster has no PersistentVolume for any volume of pool {}; check kubectl's context and the pool's address. In a new \
             cluster, use `kubectl rds recover-cluster`",
            pool.name
        );
        ensure!(
            unclaimed.is_empty(),
            "no PersistentVolume refers to {}; --leave-unclaimed goes on without them",
            some(unclaimed)
        );
    }
    let present = BTreeSet::from_iter(facts.volumes().map(|(_, volume)| &volume.id));
    let missing = facts
        .objects
        .iter()
        .filter(|(id, object)| !present.contains(id) && !is_released(object) && !leave.names(id));
    let missing = Vec::from_iter(missing.map(|(id, _)| id));
    ensure!(
        missing.is_empty(),
        "no pool has {}, to which PersistentVolumes refer; check that each server has mounted the right disk. --leave goes on without a volume",
        some(missing)
    );
    Ok(())
}

/// The pool, and the backup's age in ms. On RouterOS, a rebuild could not correct the attachments of a backup.
fn newest_backup(facts: &Facts) -> Option<(String, u64)> {
    let backups = facts.pools.iter().filter_map(|pool| Some((pool.name.clone(), pool.backup_age_ms?)));
    backups.min_by_key(|(_, age)| *age).filter(|_| facts.pools.iter().all(|pool| pool.kind == "linux"))
}

fn plan(
    facts: &Facts,
    begun: Option<&Order>,
    backup: Option<&(String, u64)>,
    options: &Options,
) -> Vec<String> {
    let mut steps = vec![first_step(facts, begun)];
    match (begun, backup) {
        (Some(order), _) if !order.backup_pool.is_empty() => {
            steps.push(format!("restore the backup in pool {}", order.backup_pool))
        }
        (None, Some((pool, age))) => {
            steps.push(format!("restore the backup in pool {pool}, which is {} old", units::duration(*age)))
        }
        (Some(_) | None, _) => {}
    }
    steps.push(if facts.pools.is_empty() {
        "examine the pools, take them over, and import their volumes".to_owned()
    } else {
        let (pools, volumes) = (some(facts.pools.iter().map(|pool| &pool.name)), facts.volumes().count());
        format!("take over each pool ({pools}), and import its volumes ({volumes}) with their attachments; running pods keep them")
    });
    if let Some(pool) = facts.pools.iter().find(|pool| pool.kind != "linux") {
        steps.push(format!(
            "trust that no other cluster's nodes use pool {}, which RouterOS cannot show",
            pool.name
        ));
    }
    if !options.node_is_off.is_empty() {
        steps.push(format!(
            "give up the attachments of {}: if that node runs, it is cut off, or on RouterOS becomes a second writer",
            some(&options.node_is_off)
        ));
    }
    steps.push("answer Kubernetes again".to_owned());
    steps
}

pub(super) fn first_step(facts: &Facts, begun: Option<&Order>) -> String {
    if let Some(order) = begun {
        return format!("go on with {}, which holds Kubernetes' requests back", order.name);
    }
    let pods = some(facts.pods.iter().map(|pod| pod.name()));
    let upgrade =
        if is_upgrading(&facts.status) { ". This ends the way back to the earlier release" } else { "" };
    format!(
        "restart {pods} with an empty ledger, keep what their disks have, and hold Kubernetes' requests back{upgrade}"
    )
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::json::typed;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn refusal(facts: &Facts, flags: &str) -> String {
        let Line { options } = Line::parse_from(["x"].into_iter().chain(flags.split_whitespace()));
        let checked = check_loss(facts, &options).and_then(|()| check_pools(facts, &options));
        checked.err().map(|error| error.to_string()).unwrap_or_default()
    }

    /// One of three controllers has its ledger, and the pool has the two volumes of the cluster.
    fn lost() -> Facts {
        Facts {
            status: typed!({"answers": [{"is_voter": true, "cluster_id": "own"}, {}, {}]}),
            pools: typed!([{"name": "default", "owner": "own", "owner_silent_ms": 0, "volumes": [{"id": "a"}, {"id": "b"}]}]),
            objects: typed!({"a": {}, "b": {}}),
            ..Facts::default()
        }
    }

    #[test]
    fn only_a_ledger_that_is_known_to_be_lost_is_replaced_and_only_on_its_own_pools() {
        type Change = fn(&mut Facts);
        let cases: [(Change, &str, &str); 8] = [
            (|_| (), "", ""),
            (|facts| facts.status.reply.leader_id = Some(1), "", ""),
            (|facts| facts.status.answers[1].is_voter = true, "so it is not lost", "--outdated"),
            (
                |facts| (facts.status.reply.leader_id, facts.pools[0].volumes[0].is_known) = (Some(1), true),
                "is not lost",
                "--outdated",
            ),
            (|facts| facts.objects.clear(), "recover-cluster", "--leave-unclaimed"),
            (|facts| drop(facts.objects.remove("b")), "no PersistentVolume refers to b", "--leave b"),
            (|facts| drop(facts.pools[0].volumes.pop()), "no pool has b", "--leave b"),
            (|facts| facts.pools[0].volumes.clear(), "no pool has a, b", "--leave a,b"),
        ];
        for (change, expected, flags) in cases {
            let mut facts = lost();
            change(&mut facts);
            let found = refusal(&facts, "");
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{expected}: {found}"
            );
            assert_eq!(refusal(&facts, flags), "");
        }
    }

    #[test]
    fn a_volume_in_use_is_not_left_out() {
        let mut facts = lost();
        facts.objects = typed!({"a": {"spec": {"claimRef": {"namespace": "shop", "name": "data"}}}, "b": {}});
        let mut pods: Vec<Pod> = typed!([{"metadata": {"namespace": "shop", "name": "web"},
            "spec": {"nodeName": "node-a", "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]}}]);
        let is_refused = |flags: &str, pods: &[Pod]| {
            let Line { options } = Line::parse_from(["x"].into_iter().chain(flags.split_whitespace()));
            check_left_are_unused(&facts, &options, pods)
                .is_err_and(|error| error.to_string().contains("first stop web"))
        };
        assert!(is_refused("--leave a", &pods));
        assert!(!is_refused("--leave b", &pods) && !is_refused("--leave a --node-is-off node-a", &pods));
        pods[0].metadata.deletion_timestamp = Some(String::new());
        assert!(!is_refused("--leave a", &pods));
    }

    #[test]
    fn a_silent_nodes_volume_on_routeros_is_not_left_out() {
        let mut facts = lost();
        facts.objects = typed!({"a": {"metadata": {"name": "pv"}}, "b": {}});
        facts.attachments =
            typed!([{"spec": {"nodeName": "node-a", "source": {"persistentVolumeName": "pv"}}}]);
        for (kind, flags, ready, is_refused) in [
            ("routeros", "--leave a", "node-b", true),
            ("routeros", "--leave a", "node-a", false),
            ("routeros", "--leave a --node-is-off node-a", "node-b", false),
            ("routeros", "--leave b", "node-b", false),
            ("linux", "--leave a", "node-b", false),
        ] {
            facts.pools[0].kind = kind.to_owned();
            let Line { options } = Line::parse_from(["x"].into_iter().chain(flags.split_whitespace()));
            let checked = check_left_have_no_silent_node(&facts, &options, &[ready]);
            assert_eq!(checked.is_err(), is_refused, "{kind} {flags} {ready}");
        }
    }

    #[test]
    fn no_flag_takes_a_pool_from_a_cluster_that_runs() {
        let mut facts = lost();
        facts.pools[0].owner = "other".to_owned();
        assert!(refusal(&facts, "--outdated --leave-unclaimed").contains("in use by the cluster other"));
        facts.pools[0].owner_silent_ms = Some(30_000);
        assert_eq!(refusal(&facts, ""), "");
        facts.pools[0].peers = vec!["192.0.2.7".to_owned()];
        facts.pools[0].exports = typed!([{"volume_id": "a", "node_id": "node-a"}]);
        assert!(refusal(&facts, "--outdated --leave-unclaimed").contains("has attached none"));
    }
}
