//! The end of a run. After all faults are healed, the replicas must reach the same state within a limit, with
//! no pending work, and the appliance must match the ledger. Then everything is read once more.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use csi_client::with_timeout;
use proto::operator::v1::{ListVolumesRequest, Volume};
use tokio::time::{Instant, sleep};

use super::lab::Lab;
use super::ledger;
use super::nemesis::clone_directory;
use invariants::history::{Connection, ConnectionChange, FinalRead, History, VolumeRead};

/// How long convergence may take after all faults are healed and the clients have stopped.
const CONVERGENCE_LIMIT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(200);
const READ_LIMIT: Duration = Duration::from_secs(5);

/// Waits until the healed cluster has converged, and returns how long that took. If it does not converge, the
/// last difference is recorded as a problem.
pub(super) async fn converge(lab: &Lab) -> Duration {
    let began = Instant::now();
    loop {
        match is_converged(lab).await {
            Ok(()) => return began.elapsed(),
            Err(difference) if began.elapsed() > CONVERGENCE_LIMIT => {
                let limit = CONVERGENCE_LIMIT.as_secs();
                lab.recorder
                    .problem(format!("not converged {limit} s after all faults were healed: {difference:#}"));
                return began.elapsed();
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

async fn is_converged(lab: &Lab) -> Result<()> {
    let statuses = lab.watch.statuses();
    ensure!(statuses.len() == lab.endpoints.controllers().len(), "only {:?} respond", statuses.keys());
    let states: BTreeSet<_> =
        statuses.values().map(|status| (status.applied_index, status.state_hash.clone())).collect();
    ensure!(states.len() == 1, "the replicas have different states: {states:?}");
    let mut views = BTreeMap::new();
    for name in lab.endpoints.controllers() {
        let volumes = volumes(lab, &name).await?;
        for volume in &volumes {
            ensure!(volume.phase == "Ready", "{} is {}: {}", volume.id, volume.phase, volume.problem);
            let unfinished = volume.attachments.iter().find(|one| one.phase != "Granted");
            ensure!(unfinished.is_none(), "{}: {unfinished:?}", volume.id);
        }
        views.insert(name, read_of(volumes));
    }
    let ledger = views.values().next().context("no replica responds")?;
    ensure!(views.values().all(|view| view == ledger), "the replicas return different volumes: {views:?}");
    let sizes: BTreeMap<_, _> =
        ledger.iter().map(|(id, volume)| (id.clone(), (volume.size_bytes, true))).collect();
    let appliance = lab.appliance.volumes(&lab.cluster())?;
    ensure!(sizes == appliance, "the ledger has {sizes:?}, the appliance {appliance:?}");
    Ok(())
}

async fn volumes(lab: &Lab, through: &str) -> Result<Vec<Volume>> {
    let request = with_timeout(READ_LIMIT, ListVolumesRequest::default());
    let reply =
        lab.endpoints.operator(through)?.list_volumes(request).await.context("cannot list the volumes")?;
    Ok(reply.into_inner().volumes)
}

fn read_of(volumes: Vec<Volume>) -> BTreeMap<String, VolumeRead> {
    let one = |volume: Volume| {
        let nodes = volume.attachments.into_iter().map(|attachment| attachment.node_id).collect();
        (volume.id, VolumeRead { size_bytes: volume.size_bytes, nodes })
    };
    volumes.into_iter().map(one).collect()
}

/// Reads everything once more. The reaper may still detach nodes meanwhile, so the read is repeated until
/// every change that it shows is also recorded.
async fn final_read(lab: &Lab) -> Result<FinalRead> {
    loop {
        let recorded = lab.recorder.transitions();
        let leader = lab.watch.leader().context("there is no leader after all faults were healed")?;
        let appliance = lab.appliance.volumes(&lab.cluster())?;
        let read = FinalRead {
            at: lab.recorder.now(),
            ledger: read_of(volumes(lab, &leader.name).await?),
            appliance,
            connected: connected(lab)?,
            clusters: lab.watch.clusters(),
        };
        let mut complete = true;
        for volume in lab.ledger_reader.volume_ids() {
            complete &= ledger::poll_volume(lab, &volume).await;
        }
        if complete && lab.recorder.transitions() == recorded {
            return Ok(read);
        }
    }
}

/// The complete history: everything recorded, the final read, and the logs of the appliance and the nodes. If
/// the final read fails, that is recorded as a problem, and the rest can still be checked.
pub(super) async fn history(lab: &Lab) -> Result<History> {
    let end = final_read(lab).await;
    if let Err(error) = &end {
        lab.recorder.problem(format!("the final read failed: {error:#}"));
    }
    let mut history = lab.recorder.finish(|ledger_ms| lab.watch.applied_by(ledger_ms));
    for vote in &mut history.votes {
        let unknown = || format!("the cluster of replica {} is unknown", vote.replica);
        vote.cluster = lab.watch.cluster_of(vote.replica).with_context(unknown)?;
    }
    for node in lab.endpoints.nodes() {
        let directory = lab.cluster().state_directory(&node);
        history.connections.extend(journal(lab, &directory, &node, 0)?);
    }
    for (node, number) in lab.recorder.clones() {
        let directory = clone_directory(lab, &node, number);
        history.connections.extend(journal(lab, &directory, &node, number)?);
    }
    history.end = end.ok();
    lab.appliance.complete(&mut history)?;
    history.connections.sort_by_key(|change| change.at);
    Ok(history)
}

/// Current connections: (node, volume).
fn connected(lab: &Lab) -> Result<BTreeSet<(String, String)>> {
    let mut found = BTreeSet::new();
    for node in lab.endpoints.nodes() {
        let directory = lab.cluster().state_directory(&node).join("connected");
        for entry in
            fs::read_dir(&directory).with_context(|| format!("cannot read {}", directory.display()))?
        {
            let volume = entry?.file_name().to_string_lossy().into_owned();
            found.insert((node.clone(), volume));
        }
    }
    Ok(found)
}

/// Reads the journal of a machine's fake fabric. A machine that never connected a volume has none.
fn journal(lab: &Lab, directory: &Path, node: &str, machine: u32) -> Result<Vec<ConnectionChange>> {
    let path = directory.join("journal");
    if !path.exists() {
        return Ok(Vec::new());
    }
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let change = |line: &str| {
        let [at_ns, change, volume] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        Some(ConnectionChange {
            at: lab.recorder.epoch.of(at_ns.parse().ok()?),
            node: node.to_owned(),
            machine,
            volume: volume.to_owned(),
            change: match change {
                "connected" => Connection::Connected,
                "disconnected" => Connection::Disconnected,
                _ => return None,
            },
            vm: None,
        })
    };
    let parse = |line: &str| {
        change(line).with_context(|| format!("cannot parse a line of {node}'s journal: {line:?}"))
    };
    text.lines().map(parse).collect()
}
