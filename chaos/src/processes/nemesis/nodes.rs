//! Node faults: the plugin is killed or suspended, or the node reboots.

use std::fs;

use anyhow::{Context, Result};
use uuid::Uuid;

use super::{FaultOutcome, Nemesis};
use crate::processes::clients::close;
use invariants::history::Installed;

/// How long a plugin stays down, in ms.
const AWAY_MS: std::ops::Range<u64> = 200..2_000;
/// How long a plugin is suspended, in ms.
const STOPPED_MS: std::ops::Range<u64> = 2_000..6_000;
/// The setting that replaces the kernel's boot ID.
const BOOT_ID: &str = "boot_id = ";

impl Nemesis {
    /// Volumes stay connected.
    pub(super) async fn kill_plugin(&mut self) -> Result<Vec<FaultOutcome>> {
        self.kill_plugin_for(AWAY_MS).await
    }

    pub(super) async fn kill_plugin_for(
        &mut self,
        away_ms: std::ops::Range<u64>,
    ) -> Result<Vec<FaultOutcome>> {
        let Some(target) = self.any_node() else { return Ok(self.skipped("a node")) };
        self.lab.kill(&target)?;
        let at = self.lab.recorder.now();
        self.wait(away_ms).await;
        self.lab.ensure_running(&target)?;
        Ok(vec![FaultOutcome { target, at, installed: Installed::Yes, hit_leader: false, healed: true }])
    }

    /// The plugin does not respond, so everything that needs its evidence must wait.
    pub(super) async fn stop_plugin(&mut self) -> Result<Vec<FaultOutcome>> {
        let Some(target) = self.any_node() else { return Ok(self.skipped("a node")) };
        self.lab.cluster().suspend(&target)?;
        let at = self.lab.recorder.now();
        self.wait(STOPPED_MS).await;
        let is_stopped = self.lab.process_state(&target) == Some('T');
        self.lab.cluster().resume(&target)?;
        let installed = if is_stopped { Installed::Yes } else { Installed::Indeterminate };
        Ok(vec![FaultOutcome { target, at, installed, hit_leader: false, healed: true }])
    }

    /// All volumes are closed and disconnected, and the plugin restarts with a new boot ID.
    pub(super) async fn reboot_node(&mut self) -> Result<Vec<FaultOutcome>> {
        let Some(target) = self.any_node() else { return Ok(self.skipped("a node")) };
        let (path, held) = {
            let cluster = self.lab.cluster();
            (cluster.config_path(&target), cluster.state_directory(&target).join("held"))
        };
        let settings =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let kept: Vec<&str> = settings.lines().filter(|line| !line.starts_with(BOOT_ID)).collect();
        let boot = Uuid::new_v4().to_string();
        let settings = format!("{BOOT_ID}\"{boot}\"\n{}\n", kept.join("\n"));
        // Before the kill, which waits for the lock that an opening process holds.
        self.lab.expect_boot(&target, boot);
        self.lab.kill(&target)?;
        let at = self.lab.recorder.now();
        for entry in fs::read_dir(&held).with_context(|| format!("cannot read {}", held.display()))? {
            close(&self.lab, &target, &entry?.file_name().to_string_lossy());
        }
        fs::write(&path, settings).with_context(|| format!("cannot write {}", path.display()))?;
        self.wait(AWAY_MS).await;
        self.lab.ensure_running(&target)?;
        Ok(vec![FaultOutcome { target, at, installed: Installed::Yes, hit_leader: false, healed: true }])
    }
}
