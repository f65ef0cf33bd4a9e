//! The real storage server, with a simulated NVMe target. The log of its service has the changes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use invariants::history::{ApplianceChange, Connection, ConnectionChange, History, Mutation};
use jiff::{SignedDuration, Timestamp};
use lab::dev::{Cluster, STORAGE_SERVER};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use storage_server::Pool;

use crate::processes::clock::Epoch;

/// What the log has for each change of the pool.
const CHANGE: &str = "change completed";
/// The same for each start of the service.
const START: &str = "listening for logins";

/// The start of the service, and the turn in it.
type Arrival = (u64, u64);

#[derive(Debug)]
pub(in crate::processes) struct Linux {
    log: PathBuf,
    /// The start of the run by the wall clock, which the log uses.
    began: Timestamp,
}

impl Linux {
    pub(super) fn prepare(directory: &Path, epoch: Epoch) -> Result<Self> {
        Ok(Self {
            log: directory.join(format!("{STORAGE_SERVER}.log")),
            began: Timestamp::now() - SignedDuration::from_micros(epoch.now().try_into()?),
        })
    }

    /// Whether the service's `log` has a change after its first `offset_bytes`.
    pub(in crate::processes) fn has_changed(log: &Path, offset_bytes: u64) -> Result<bool> {
        let (mut file, mut rest) = (File::open(log)?, Vec::new());
        file.seek(SeekFrom::Start(offset_bytes))?;
        file.read_to_end(&mut rest)?;
        Ok(String::from_utf8_lossy(&rest).contains(CHANGE))
    }

    /// Kills the login that a controller has started, its only child. Returns whether there was one.
    pub(in crate::processes) fn kill_login_of(controller: u32) -> Result<bool> {
        let mut has_killed = false;
        for entry in fs::read_dir("/proc")? {
            let Ok(stat) = fs::read_to_string(entry?.path().join("stat")) else { continue };
            let parent = stat.rsplit_once(") ").and_then(|(_, rest)| rest.split(' ').nth(1)?.parse().ok());
            let pid = stat.split(' ').next().and_then(|pid| Pid::from_raw(pid.parse().ok()?));
            if let Some(pid) = pid.filter(|_| parent == Some(controller)) {
                has_killed |= kill_process(pid, Signal::KILL).is_ok();
            }
        }
        Ok(has_killed)
    }

    /// A node counts as connected for as long as its export exists, whatever its fake fabric shows: that one does not notice a
    /// cut. So the invariants limit the nodes that could connect, not only those that did.
    pub(super) fn complete(&self, history: &mut History) -> Result<()> {
        history.connections.retain(|seen| {
            seen.machine != 0 || matches!(seen.change, Connection::Opened | Connection::Closed)
        });
        let (mut exports_at_end, mut changes, mut starts) = (BTreeSet::new(), Vec::new(), 0);
        for line in fs::read_to_string(&self.log)?.lines() {
            starts += u64::from(line.contains(START));
            if !line.contains(CHANGE) {
                continue;
            }
            let entry: Value = serde_json::from_str(line).with_context(|| format!("cannot parse {line}"))?;
            let text = |field: &str| entry[field].as_str().unwrap_or_default().to_owned();
            let at =
                text("timestamp").parse::<Timestamp>()?.duration_since(self.began).as_micros().try_into()?;
            let (change, connection) = match text("change").as_str() {
                "create" => (ApplianceChange::Created, None),
                "resize" => (ApplianceChange::Grown, None),
                "remove" => (ApplianceChange::Removed, None),
                "attach" => (ApplianceChange::Exported, Some(Connection::Connected)),
                "cut" => (ApplianceChange::Unexported, Some(Connection::Disconnected)),
                _ => continue,
            };
            let arrival = (starts, entry["turn"].as_u64().context("a change has no turn")?);
            add_by_arrival(
                &mut changes,
                arrival,
                super::mutation(at, entry["fence"].as_u64(), text("volume"), change),
            );
            let Some(change) = connection else { continue };
            let (node, volume) = (text("node"), text("volume"));
            let export = (node.clone(), volume.clone());
            if change == Connection::Connected {
                exports_at_end.insert(export);
            } else {
                exports_at_end.remove(&export);
            }
            history.connections.push(ConnectionChange { at, node, machine: 0, volume, change, vm: None });
        }
        history.appliance.extend(changes.into_iter().map(|(_, mutation)| mutation));
        if let Some(end) = &mut history.end {
            end.connected = exports_at_end;
        }
        Ok(())
    }
}

/// A change passes the fence when it arrives. One of exports and one of data may then complete in either order, if they are of one
/// term and of different volumes. Only those are put back in the order of their arrival, so any other overtaking is a violation.
fn add_by_arrival(changes: &mut Vec<(Arrival, Mutation)>, arrival: Arrival, new: Mutation) {
    let is_of_export =
        |one: &Mutation| matches!(one.change, ApplianceChange::Exported | ApplianceChange::Unexported);
    let has_overtaken = |(later, other): &&(Arrival, Mutation)| {
        *later > arrival
            && other.term == new.term
            && other.volume != new.volume
            && is_of_export(other) != is_of_export(&new)
    };
    let position = changes.len() - changes.iter().rev().take_while(has_overtaken).count();
    changes.insert(position, (arrival, new));
}

pub(super) fn volumes(cluster: &Cluster) -> Result<BTreeMap<String, (u64, bool)>> {
    let disks = Pool::open(cluster.server_config())?.volumes()?.into_iter();
    Ok(disks.map(|disk| (disk.volume.into(), (disk.size_bytes, disk.exported))).collect())
}

#[cfg(test)]
mod tests {
    use ApplianceChange::{Created, Removed, Unexported};

    use super::*;

    #[test]
    fn only_a_later_change_of_the_other_lane_and_another_volume_may_complete_first() {
        for (turn, fence, volume, change, is_moved) in [
            (2, 2, "b", Unexported, true),
            (0, 2, "b", Unexported, false),
            (2, 1 << 32, "b", Unexported, false),
            (2, 2, "a", Unexported, false),
            (2, 2, "b", Created, false),
        ] {
            let mutation = |fence, volume: &str, change| {
                super::super::mutation(0, Some(fence), volume.to_owned(), change)
            };
            let mut changes = vec![((1, turn), mutation(fence, volume, change))];
            add_by_arrival(&mut changes, (1, 1), mutation(1, "a", Removed));
            assert_eq!(changes[0].1.change == Removed, is_moved, "{changes:?}");
        }
    }
}
