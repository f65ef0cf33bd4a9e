//! `kubectl rds recover-cluster`: only the pools are left. They have the descriptions of their volumes.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use proto::operator::v1::TakeInRow;

use super::facts::{Facts, Leave};
use super::import::{self, Import};
use super::ledger::{first_step, has_ended};
use super::order::Order;
use super::{Consent, REPEAT, UNCHANGED, some};
use crate::kubectl::Kubectl;
use crate::say;
use crate::undelete::described::Claims;

const COMMAND: &str = "recover-cluster";

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Go on although the former cluster still runs: its nodes lose their volumes at once, as in a power cut
    #[arg(long)]
    cut_old_nodes: bool,
    #[command(flatten)]
    leave: Leave,
    #[command(flatten)]
    consent: Consent,
}

pub(crate) fn run(kubectl: &Kubectl, options: &Options) -> Result<()> {
    let mut facts = Facts::gather(kubectl, &[]).context(UNCHANGED)?;
    facts.look_before_order(kubectl).context(UNCHANGED)?;
    if facts.order.is_none() && has_ended(&facts, COMMAND) {
        return import::end(kubectl, &facts.namespace);
    }
    let begun = facts.order.clone().filter(|order| order.is_of(COMMAND));
    let mut steps = vec![first_step(&facts, begun.as_ref())];
    if facts.order.is_none() {
        let claims =
            check_is_new(&facts).and_then(|()| examine(kubectl, &facts, options)).context(UNCHANGED)?;
        steps.extend(claims.plan());
    } else {
        steps.push("create the claims and PersistentVolumes that are still missing".to_owned());
    }
    steps.push(takeover_step(&facts, options));
    steps.push("answer Kubernetes again".to_owned());
    if !options.consent.ask(kubectl, &steps)? {
        return Ok(());
    }
    let order =
        begun.map_or_else(|| Order::give(kubectl, &facts.namespace, COMMAND, ""), Ok).context(REPEAT)?;
    recover(kubectl, &mut facts, order, options).context(REPEAT)
}

fn recover(kubectl: &Kubectl, facts: &mut Facts, order: Order, options: &Options) -> Result<()> {
    facts.status = order.await_new_ledger(kubectl, &facts.namespace)?;
    facts.order = Order::find(kubectl, &facts.namespace)?;
    facts.await_pools(kubectl)?;
    facts.look_at_volumes(kubectl)?;
    let claims = examine(kubectl, facts, options)?;
    claims.create(kubectl)?;
    let import = Import { kubectl, facts, leave: &options.leave, nodes_off: &[], is_new_cluster: true };
    let rows = import.rebuild()?;
    claims.await_binding(kubectl)?;
    import.finish(&rows)?;
    let volumes = BTreeSet::from_iter(facts.volumes().map(|(_, volume)| &volume.id));
    let is_snapshot = |row: &&TakeInRow| row.verdict != "refused" && !volumes.contains(&row.volume_id);
    let snapshots = some(rows.iter().filter(is_snapshot).map(|row| &row.volume_id));
    if !snapshots.is_empty() {
        say(&format!(
            "These snapshots keep their space, but have no objects: {snapshots}. `kubectl rds snapshots` lists all, and docs/snapshots.md \
             shows how to use or delete such orphans."
        ))?;
    }
    say("Now apply the manifests of the VMs and the other workloads.")
}

fn check_is_new(facts: &Facts) -> Result<()> {
    let reply = &facts.status.reply;
    ensure!(
        reply.leader_id.is_some(),
        "the controllers have no leader: {}. For a lost ledger, use `kubectl rds recover-ledger`",
        reply.trouble
    );
    ensure!(
        facts.volumes().all(|(_, volume)| !volume.is_known),
        "this cluster is not new: its ledger has {} volumes; check kubectl's context. If a GitOps tool has just made those volumes, \
         delete their claims. For a pool that was added later, see docs/disasters.md",
        reply.volumes
    );
    ensure!(
        facts.volumes().next().is_some(),
        "the pools have no volume; check their addresses, and that each server has mounted the right disk"
    );
    Ok(())
}

fn check_former_cluster(facts: &Facts, options: &Options) -> Result<()> {
    const REMEDY: &str = "Power the former cluster off, or add --cut-old-nodes";
    if options.cut_old_nodes {
        return Ok(());
    }
    if let Some(pool) =
        facts.pools.iter().find(|pool| !pool.peers.is_empty() && !facts.unattached(pool).is_empty())
    {
        bail!(
            "nodes of the former cluster are connected to pool {} from {}. {REMEDY}",
            pool.name,
            some(&pool.peers)
        );
    }
    if let Some(pool) = facts.in_use_by_stranger() {
        bail!("the controllers of the former cluster {} still use pool {}. {REMEDY}", pool.owner, pool.name);
    }
    Ok(())
}

fn examine(kubectl: &Kubectl, facts: &Facts, options: &Options) -> Result<Claims> {
    if let Some(pool) = facts.pools.iter().find(|pool| pool.kind != "linux") {
        bail!(
            "pool {} is on RouterOS, which knows neither the claims of its volumes nor their nodes; see docs/disasters.md",
            pool.name
        );
    }
    check_former_cluster(facts, options)?;
    let wanted = facts.volumes().filter(|(_, volume)| !options.leave.names(&volume.id));
    let (described, others): (Vec<_>, Vec<_>) = wanted.partition(|(_, volume)| volume.source.is_some());
    let unknown = Vec::from_iter(
        others.iter().map(|(_, volume)| &volume.id).filter(|id| !facts.objects.contains_key(*id)),
    );
    ensure!(
        unknown.is_empty() || options.leave.unclaimed,
        "the pools do not know the claims of {}. Write their PersistentVolumes as in docs/disasters.md, or add --leave-unclaimed",
        some(unknown)
    );
    facts.check_orphans_stay(kubectl, |volume| volume.source.is_none() || options.leave.names(&volume.id))?;
    Claims::examine(kubectl, &described, &facts.objects)
}

fn takeover_step(facts: &Facts, options: &Options) -> String {
    let pools = if facts.pools.is_empty() {
        String::new()
    } else {
        format!(" ({})", some(facts.pools.iter().map(|pool| &pool.name)))
    };
    let peers = Vec::from_iter(facts.pools.iter().flat_map(|pool| &pool.peers));
    let cut = match (options.cut_old_nodes, peers.is_empty()) {
        (true, false) => format!(", which CUTS OFF THE RUNNING NODES at {}", some(peers)),
        (true, true) => ", which CUTS OFF ITS NODES if they run".to_owned(),
        (false, _) => String::new(),
    };
    format!("take over each pool{pools}, import its volumes, and end the exports of the former cluster{cut}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    #[test]
    fn a_former_cluster_that_runs_is_cut_off_only_with_the_flag() {
        let options = |cut_old_nodes| Options {
            cut_old_nodes,
            leave: Leave::default(),
            consent: Consent { yes: true, dry_run: false },
        };
        let export = serde_json::json!([{"volume_id": "a", "node_id": "node-a"}]);
        for (pools, expected) in [
            (typed!([{"owner": "old", "owner_silent_ms": 60_000, "exports": export}]), None),
            (
                typed!([{"owner": "old", "owner_silent_ms": 60_000, "exports": export, "peers": ["192.0.2.7"]}]),
                Some("from 192.0.2.7"),
            ),
            (typed!([{"owner": "old", "owner_silent_ms": 4_000}]), Some("still use pool")),
        ] {
            let facts = Facts { pools, ..Facts::default() };
            let found = check_former_cluster(&facts, &options(false)).err().map(|error| error.to_string());
            assert!(
                found.is_some() == expected.is_some()
                    && found.iter().zip(expected).all(|(found, part)| found.contains(part)),
                "{found:?}"
            );
            check_former_cluster(&facts, &options(true)).unwrap();
        }
    }
}
