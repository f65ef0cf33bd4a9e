//! Faults with a Linux server: its service or a login is killed, it hangs, a cut is interrupted, a node has to be cut off.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use invariants::history::Installed;
use lab::dev::STORAGE_SERVER;
use rand::RngExt;
use tests::server::{self, HungDisk};
use tokio::time::{Instant, sleep};

use super::kinds::ServerFault;
use super::{FaultOutcome, Nemesis, POLL};
use crate::processes::appliance::Linux;

/// How long to wait until a client causes a cut.
const CUT_LIMIT: Duration = Duration::from_secs(4);
/// The pause before a kill of the service, and the one before its restart, in ms.
const KILL_PAUSE_MS: Range<u64> = 0..150;
/// How long to wait until a restarted service completes a change. The clients may have none.
const CHANGE_LIMIT: Duration = Duration::from_secs(4);
/// How long the server hangs, in ms: longer than the invariants tolerate between a cut and its record.
const HANG_MS: Range<u64> = 1_200..1_800;
/// How long a node is silent, in ms: until its volumes are unpublished without its kubelet.
const SILENT_MS: Range<u64> = 7_000..9_000;

impl Nemesis {
    pub(super) async fn disturb_server(&mut self, fault: ServerFault) -> Result<Vec<FaultOutcome>> {
        let Some(leader) = self.leader_in_migration().await else { return Ok(self.skipped("the leader")) };
        let pid = self.lab.cluster().pid(&leader.name).context("the leader is not running")?;
        if fault == ServerFault::Killed {
            self.wait(KILL_PAUSE_MS).await;
        }
        let at = self.lab.recorder.now();
        let is_installed = match fault {
            ServerFault::LeaderKilledInCut => return self.kill_leader_in_cut().await,
            ServerFault::NodeSilent => return self.kill_plugin_for(SILENT_MS).await,
            ServerFault::Killed => {
                self.lab.kill(STORAGE_SERVER)?;
                self.wait(KILL_PAUSE_MS).await;
                self.restart_service().await?;
                true
            }
            ServerFault::LoginKilled => Linux::kill_login_of(pid)?,
            ServerFault::Hangs => {
                let _lock = server::lock(&self.lab.cluster().server_config().directory)?;
                self.wait(HANG_MS).await;
                true
            }
        };
        let installed = if is_installed { Installed::Yes } else { Installed::Skipped };
        Ok(vec![FaultOutcome {
            target: "appliance".to_owned(),
            at,
            installed,
            hit_leader: false,
            healed: true,
        }])
    }

    /// Waits for the service's first change, so that the next kill hits one that is at work.
    async fn restart_service(&mut self) -> Result<()> {
        let log = self.lab.cluster().log_path(STORAGE_SERVER);
        let (offset_bytes, until) = (fs::metadata(&log)?.len(), Instant::now() + CHANGE_LIMIT);
        self.lab.ensure_running(STORAGE_SERVER)?;
        while !Linux::has_changed(&log, offset_bytes)? && Instant::now() < until {
            sleep(POLL).await;
        }
        Ok(())
    }

    /// The cut has removed the port's link and not disabled the namespace. The service either dies too, or completes it
    /// late, in the next term.
    async fn kill_leader_in_cut(&mut self) -> Result<Vec<FaultOutcome>> {
        let disk = HungDisk::begin(&self.lab.cluster())?;
        let interrupted = async {
            let until = Instant::now() + CUT_LIMIT;
            while !disk.is_in_mid_cut() {
                if Instant::now() >= until {
                    return Ok(self.skipped("a cut"));
                }
                sleep(POLL).await;
            }
            if self.random.random_bool(0.5) {
                self.lab.kill(STORAGE_SERVER)?;
            }
            self.kill_leader().await
        };
        let outcomes = interrupted.await;
        disk.recover()?;
        self.lab.ensure_running(STORAGE_SERVER)?;
        outcomes
    }
}
