//! Rules for mirrored pairs, whose I/O depends on the controllers.

use super::ok;
use crate::check::facts::{Facts, Known};
use crate::check::report::Status::{Failed, Warning};
use crate::check::report::Verdict;
use crate::check::settings::Appliance;
use crate::objects::{Node, PersistentVolume};
use crate::{DRIVER, pair};

const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The names of the ledgers' claims begin with this.
const LEDGER_CLAIM: &str = "raft-";

/// Whether the controllers could start while the driver's volumes wait for them.
pub(super) fn controller_storage(facts: &Facts) -> Known<Verdict> {
    let on_own_volume = |what: String| {
        Failed.with(
            format!("{what}, so the controllers would wait for themselves"),
            "Keep the ledgers on the nodes' own disks: set raftData.nodes, or a class of local volumes. An installation \
             moves there by a backup and a restore: docs/recover.md.",
        )
    };
    if facts.ledger_provisioner.as_deref() == Ok(DRIVER) {
        return Ok(on_own_volume(format!(
            "the ledgers' class {} is one of this driver",
            facts.settings.ledger_class
        )));
    }
    let all = facts.persistent_volumes.as_ref().map_err(Clone::clone)?;
    let is_own = |one: &&PersistentVolume| one.is_of_driver() && one.status.phase != "Released";
    let volumes = Vec::from_iter(all.iter().filter(is_own));
    let mut claims = volumes.iter().map(|volume| volume.claim());
    if let Some((_, name)) =
        claims.find(|(namespace, name)| *namespace == facts.namespace && name.starts_with(LEDGER_CLAIM))
    {
        return Ok(on_own_volume(format!("the ledger's claim {name} is a volume of this driver")));
    }
    if let Some(verdict) = node_on_pair(facts, &volumes)? {
        return Ok(verdict);
    }
    facts.ledger_provisioner.as_ref().map_err(Clone::clone)?;
    Ok(ok(
        "no ledger is on a volume of this driver, and no node of the controllers or the control plane is a VM on a pair",
    ))
}

/// A node that is a VM of its own cluster has the VM's firmware UUID as its system UUID.
fn node_on_pair(facts: &Facts, volumes: &[&PersistentVolume]) -> Known<Option<Verdict>> {
    let is_on_pair = |volume: &PersistentVolume| {
        facts
            .settings
            .appliances
            .iter()
            .any(|one| one.name == volume.appliance() && !one.pair_servers.is_empty())
    };
    let is_needed = |node: &&Node| facts.may_have_controller(node) || node.label(CONTROL_PLANE).is_some();
    for vmi in facts.vmis.as_ref().map_err(Clone::clone)? {
        let uuid = &vmi.spec.domain.firmware.uuid;
        let is_vmi =
            |node: &&Node| !uuid.is_empty() && node.status.node_info.system_uuid.eq_ignore_ascii_case(uuid);
        let Some(node) = facts.nodes.iter().filter(is_needed).find(is_vmi) else { continue };
        for disk in &vmi.status.volume_status {
            let namespace = vmi.namespace();
            let name = disk.persistent_volume_claim_info.claim_name.as_str();
            if volumes.iter().any(|volume| volume.claim() == (namespace, name) && is_on_pair(volume)) {
                return Ok(Some(Failed.with(
                    format!(
                        "node {} can run a controller or the control plane, and is a VM whose claim {namespace}/{name} is on a pair",
                        node.name()
                    ),
                    "Move that disk off the pair, or the controllers and the control plane off that node: docs/pair.md.",
                )));
            }
        }
    }
    Ok(None)
}

/// The values; once the pair is installed, each server and the pool. Empty for an appliance that is no pair.
pub(super) fn state(facts: &Facts, appliance: &Appliance) -> Vec<Verdict> {
    let mut verdicts = Vec::from_iter(wrong_values(appliance));
    let Some(found) = facts.installation.as_ref().and_then(|one| one.pair(&appliance.name)) else {
        return verdicts;
    };
    for server in &found.servers {
        verdicts.push(if pair::answers(server) && server.problem.is_empty() {
            ok(pair::side(server))
        } else {
            let remedy = format!(
                "Check that server's sshd and `journalctl -u 'rds-csi-pair*'`, and that {}.hostKeys has the keys of both servers.",
                appliance.section
            );
            Warning.with(pair::side(server), remedy)
        });
    }
    let status = if pair::is_served(found) { Warning } else { Failed };
    verdicts.push(pair::trouble(found).map_or_else(
        || ok("the pool is served, and both copies are current"),
        |trouble| status.with(trouble, "See `kubectl rds pair` and docs/pair.md."),
    ));
    verdicts
}

fn wrong_values(appliance: &Appliance) -> Option<Verdict> {
    let Appliance { section, pair_servers, management_address, storage_address, .. } = appliance;
    if !pair_servers.is_empty() && !appliance.is_linux {
        return Some(Failed.with("only Linux servers can be a pair", format!("Set {section}.kind: linux.")));
    }
    let own = pair_servers.iter().find(|server| [management_address, storage_address].contains(server))?;
    Some(Failed.with(
        format!("{own} is the pool's address, but stays with one server after a change of the primary"),
        format!("Set {section}.address to the floating address, as `rds-csi storage-server setup --join` prints it."),
    ))
}
