//! The leader compares the ledger with the appliance (`docs/design.md`, Comparison): `decide` finds the differences, this file
//! makes the repairs, and `shell` says when.

mod decide;
mod shell;
#[cfg(test)]
mod tests;
mod trash;

use std::collections::BTreeMap;

use backend::{BackendError, DiskSpec, Inventory, Remedy, Site};
use state_machine::{ApplianceName, Command, Finding, Severity, State, Topic, VolumeId};

use crate::pools::executor::StepRunner;
use crate::pools::ownership::{Member, Standing};
pub(crate) use decide::{Differences, Repair, compare};
pub(crate) use shell::Shell;

/// The most findings in the ledger; a last one counts the rest.
const MAX_FINDINGS: usize = 1_000;
const MAX_MESSAGE_BYTES: usize = 1_000;
/// The [`Topic::Server`] of a failed comparison with a server that is available. An error under [`Topic::Comparison`] means that
/// the appliance is away: placement, waits and the recovery of dead nodes then go on without it.
const INVENTORY: &str = "inventory";

type Findings = BTreeMap<Topic, Finding>;

fn error(message: impl Into<String>) -> Finding {
    Finding { severity: Severity::Error, message: message.into() }
}

/// Compares once, with a runner whose term has begun, and makes the repairs. `ledger` returns the leader's present state.
/// Returns what the ledger has to learn.
pub(crate) async fn compare_and_repair(
    site: &Site,
    runner: &StepRunner,
    member: &Member,
    ledger: impl Fn() -> State,
) -> Result<Vec<Command>, BackendError> {
    let (before, name) = (ledger(), &member.appliance);
    let (mut commands, mut findings) = (Vec::new(), Findings::new());
    match member.establish(&runner.backend, &before).await? {
        Standing::Owner(pool) => {
            if before.appliance(name).pool.is_none() {
                commands.push(Command::RecordPool { pool, replaces: None, appliance: name.clone() });
            }
        }
        Standing::Unclaimed(reason) => {
            let message = format!("the pool has no owner yet, so a second cluster could take it: {reason}");
            findings.insert(Topic::Identity, Finding { severity: Severity::Warning, message });
        }
    }
    if let Some(inspection) = &runner.backend.inspection {
        match inspection.inventory().await {
            // A server of 0.2.0 has none, and the finding above says so.
            Err(BackendError::Rejected { .. }) if !findings.is_empty() => {}
            read => {
                let inventory = read?;
                trash::rescue(runner, member, &before, &inventory).await;
                findings.extend(
                    repair_all(runner, name, site, &before, &inventory, &ledger, &mut commands).await?,
                );
            }
        }
    }
    commands.extend(record(&ledger(), name, bounded(findings, site)));
    Ok(commands)
}

/// What the ledger has to learn when no comparison was possible. Earlier findings about single objects stay.
/// `is_available`: the server has answered a cheap request since.
fn after_failure(
    ledger: &State,
    name: &ApplianceName,
    failure: &BackendError,
    is_available: bool,
) -> Vec<Command> {
    let inventory = Topic::Server(INVENTORY.to_owned());
    let (topic, message) = if matches!(failure, BackendError::Foreign { .. } | BackendError::StaleTerm { .. })
    {
        (Topic::Identity, failure.to_string())
    } else {
        let topic = if is_available { inventory.clone() } else { Topic::Comparison };
        (topic, format!("the leader cannot compare the ledger with the appliance: {failure}"))
    };
    let mut findings: Findings =
        ledger.appliance(name).findings.iter().map(|(topic, found)| (topic.clone(), found.clone())).collect();
    findings.retain(|topic, found| {
        *topic != inventory && (topic, found.severity) != (&Topic::Comparison, Severity::Error)
    });
    findings.insert(topic, error(message));
    record(ledger, name, findings)
}

/// Returns what is still wrong afterwards.
async fn repair_all(
    runner: &StepRunner,
    name: &ApplianceName,
    site: &Site,
    before: &State,
    inventory: &Inventory,
    ledger: impl Fn() -> State,
    commands: &mut Vec<Command>,
) -> Result<Findings, BackendError> {
    let after = ledger();
    let Differences { repairs, mut findings } = compare(name, site, before, inventory, &after);
    for repair in repairs {
        let topic = repair.topic();
        // An export that should have ended may still be recorded, and must not be offered.
        if matches!(repair, Repair::Export(_)) && findings.contains_key(&topic) {
            continue;
        }
        match make(runner, &after, inventory, &repair).await {
            Ok(command) => {
                tracing::warn!(%repair, "repaired a difference between the ledger and the pool");
                commands.extend(command);
            }
            Err(failure @ (BackendError::Foreign { .. } | BackendError::StaleTerm { .. })) => {
                return Err(failure);
            }
            // A copy or a preallocation is running; the next comparison tries again.
            Err(BackendError::Busy { .. } | BackendError::Unfinished { .. })
                if !matches!(repair, Repair::EndExport(_)) => {}
            Err(_) if repair.is_overtaken(&after, &ledger()) => {}
            Err(failure) => {
                let is_inherited = matches!(&repair, Repair::Export(id) if !inventory.volumes.contains_key(id)
                    && after.volume(id).is_some_and(|volume| after.is_inherited(volume.generation)));
                findings.insert(
                    topic,
                    error(decide::with_advice(format!("cannot {repair}: {failure}"), is_inherited)),
                );
            }
        }
    }
    Ok(findings)
}

async fn make(
    runner: &StepRunner,
    ledger: &State,
    inventory: &Inventory,
    repair: &Repair,
) -> Result<Option<Command>, BackendError> {
    let backend = &runner.backend;
    let disk = |id: &VolumeId| {
        let unknown = || BackendError::Rejected { message: format!("the ledger has no volume {id}") };
        runner.disk_of_volume(ledger.volume(id).ok_or_else(unknown)?)
    };
    match repair {
        Repair::EndExport(export) => {
            let ended = backend.require_inspection()?.end_export(export).await;
            let node = inventory.exports.get(export).and_then(|report| report.node.as_ref());
            let volume = ledger.volume(&export.volume);
            let left = node.filter(|node| volume.is_some_and(|it| it.departures.has_left_since_import(node)));
            match (ended, left) {
                // An earlier owner made it, and this copy of the pool lacks the cut that the ledger has recorded.
                (Err(BackendError::Conflict { .. }), Some(node)) => runner.cut(export, node).await?,
                (ended, _) => ended?,
            }
        }
        Repair::Confirm(counted) => backend.require_inspection()?.confirm_exports(counted).await?,
        Repair::Export(volume) => backend.volumes.export(&disk(volume)?).await?,
        Repair::Grow(volume) => backend.volumes.resize(&disk(volume)?).await?,
        Repair::TakeSize { volume, generation, size } => {
            // The kernel and the server's record learn the size first.
            backend.volumes.resize(&DiskSpec { size: *size, ..disk(volume)? }).await?;
            let (volume, generation) = (volume.clone(), *generation);
            return Ok(Some(Command::UpdateVolume {
                volume,
                generation,
                size: Some(*size),
                nvme_address: None,
            }));
        }
    }
    Ok(None)
}

/// The count of the rest is only a warning, because the appliance is not away.
fn bounded(mut findings: Findings, site: &Site) -> Findings {
    if let Some(first_left_out) = findings.keys().nth(MAX_FINDINGS).cloned() {
        let (more, check) = (findings.split_off(&first_left_out).len(), site.command(Remedy::Check));
        let message = format!("{more} more findings are not listed; run {check} on the server");
        findings.insert(Topic::Comparison, Finding { severity: Severity::Warning, message });
    }
    findings
}

/// The commands after which the ledger has exactly these findings about the appliance.
fn record(ledger: &State, name: &ApplianceName, mut findings: Findings) -> Vec<Command> {
    // The arbiter has that topic.
    findings.remove(&Topic::Pair);
    let known = ledger.appliance(name).findings.remove(&Topic::Pair);
    let set = |topic, finding| Command::SetFinding { topic, finding, appliance: name.clone() };
    let gone = Vec::from_iter(
        known.keys().filter(|topic| !findings.contains_key(topic)).map(|topic| set(topic.clone(), None)),
    );
    let new = findings.into_iter().filter_map(|(topic, mut finding)| {
        finding.message.truncate(finding.message.floor_char_boundary(MAX_MESSAGE_BYTES));
        (known.get(&topic) != Some(&finding)).then(|| set(topic, Some(finding)))
    });
    new.chain(gone).collect()
}
