//! The real storage server, with a simulated NVMe target. Each controller starts its own process, and all append to one log.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use invariants::history::{ApplianceChange, Connection, ConnectionChange, History};
use jiff::{SignedDuration, Timestamp};
use lab::dev::Cluster;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use storage_server::Pool;

use crate::processes::clock::Epoch;

#[derive(Debug)]
pub(in crate::processes) struct Linux {
    /// The script that controllers start.
    pub(super) wrapper: PathBuf,
    log: PathBuf,
    /// The start of the run by the wall clock, which the log uses.
    began: Timestamp,
}

impl Linux {
    pub(super) fn prepare(program: &Path, directory: &Path, epoch: Epoch) -> Result<Self> {
        let (wrapper, log) = (directory.join("storage-server.sh"), directory.join("storage-server.log"));
        // The server does not share its controller's wrong clock.
        let script = format!(
            "#!/bin/sh\nunset LD_PRELOAD\nexec '{}' --log storage_server=info \"$@\" 2>>'{}'\n",
            program.display(),
            log.display()
        );
        fs::write(&wrapper, script)?;
        fs::set_permissions(&wrapper, Permissions::from_mode(0o755))?;
        Ok(Self {
            wrapper,
            log,
            began: Timestamp::now() - SignedDuration::from_micros(epoch.now().try_into()?),
        })
    }

    /// Kills the server's process that a controller has started, its only child. Returns whether there was one.
    pub(in crate::processes) fn kill_process_of(controller: u32) -> Result<bool> {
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
        let mut exports_at_end = BTreeSet::new();
        for line in fs::read_to_string(&self.log)?.lines().filter(|line| line.contains("change completed")) {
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
            history.appliance.push(super::mutation(at, entry["fence"].as_u64(), text("volume"), change));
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
        if let Some(end) = &mut history.end {
            end.connected = exports_at_end;
        }
        Ok(())
    }
}

pub(super) fn volumes(cluster: &Cluster) -> Result<BTreeMap<String, (u64, bool)>> {
    let disks = Pool::open(cluster.server_config())?.volumes()?.into_iter();
    Ok(disks.map(|disk| (disk.volume.into(), (disk.size_bytes, disk.exported))).collect())
}
