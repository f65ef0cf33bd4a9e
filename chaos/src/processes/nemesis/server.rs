//! Faults with a Linux server: its program is killed or hangs, a cut is interrupted, a node has to be cut off.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result};
use invariants::history::Installed;
use rand::Rng;
use tests::server::{self, HungDisk};
use tokio::time::{Instant, sleep};

use super::kinds::ServerFault;
use super::{FaultOutcome, Nemesis, POLL};
use crate::processes::appliance::Linux;

/// How long to wait until a client causes a cut.
const CUT_LIMIT: Duration = Duration::from_secs(4);
/// How long the server hangs, in ms: longer than the invariants tolerate between a cut and its record.
const HANG_MS: Range<u64> = 1_200..1_800;
/// How long a node is silent, in ms: until its volumes are unpublished without its kubelet.
const SILENT_MS: Range<u64> = 7_000..9_000;

impl Nemesis {
    pub(super) async fn disturb_server(&mut self, fault: ServerFault) -> Result<Vec<FaultOutcome>> {
        let Some(leader) = self.leader_in_migration().await else { return Ok(self.skipped("the leader")) };
        let pid = self.lab.cluster().pid(&leader.name).context("the leader is not running")?;
        let at = self.lab.recorder.now();
        let is_installed = match fault {
            ServerFault::LeaderKilledInCut => return self.kill_leader_in_cut(pid).await,
            ServerFault::NodeSilent => return self.kill_plugin_for(SILENT_MS).await,
            ServerFault::Killed => Linux::kill_process_of(pid)?,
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

    /// The cut has removed the port's link and not disabled the namespace. The server's process either dies too, or completes it
    /// late, in the next term.
    async fn kill_leader_in_cut(&mut self, leader: u32) -> Result<Vec<FaultOutcome>> {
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
                Linux::kill_process_of(leader)?;
            }
            self.kill_leader().await
        };
        let outcomes = interrupted.await;
        disk.recover()?;
        outcomes
    }
}
