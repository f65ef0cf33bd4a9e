//! Faults of RouterOS: it restarts, hangs, loses answers, executes half of a command, or executes commands
//! late.

use std::time::Duration;

use anyhow::Result;
use rand::RngExt;
use routeros_simulator::{Fault, Scope};
use tokio::time::{Instant, sleep};

use super::kinds::ApplianceFault;
use super::{FaultOutcome, Nemesis, POLL};
use crate::processes::appliance::Appliance;
use invariants::history::Installed;

/// How long to wait until a command triggers the fault.
const TRIGGER_LIMIT: Duration = Duration::from_secs(4);
/// Delay of a late command, in ms: often long enough for its volume to be deleted meanwhile.
const LATE_MS: std::ops::Range<u64> = 500..15_000;
const DURATION_MS: std::ops::Range<u64> = 500..2_500;
/// Number of commands that are affected.
const COMMANDS: std::ops::Range<u32> = 1..4;
/// Every modifying command contains this, because it sets the fence.
const CHANGES: &str = "/system script set";
/// A command that creates a disk contains this.
const ADDS: &str = "/disk add";

impl Nemesis {
    pub(super) async fn disturb_appliance(&mut self, fault: ApplianceFault) -> Result<Vec<FaultOutcome>> {
        self.leader_in_migration().await;
        let lab = self.lab.clone();
        let Appliance::RouterOs(simulated) = &lab.appliance else { return Ok(self.skipped("RouterOS")) };
        let simulator = &simulated.simulator;
        let changes = || Scope::Containing(CHANGES.to_owned());
        let count = self.random.random_range(COMMANDS);
        let at = lab.recorder.now();
        let injected = match fault {
            ApplianceFault::Restarts => {
                let before = simulator.connections_seen();
                simulator.restart();
                // A new connection shows that a controller lost the old one.
                let until = Instant::now() + TRIGGER_LIMIT;
                while simulator.connections_seen() == before && Instant::now() < until {
                    sleep(POLL).await;
                }
                let installed = if simulator.connections_seen() > before {
                    Installed::Yes
                } else {
                    Installed::Indeterminate
                };
                return Ok(vec![appliance(at, installed)]);
            }
            ApplianceFault::Hangs => {
                simulator.inject(Fault::Hang, Scope::Any, count);
                count
            }
            ApplianceFault::LosesAnswers => {
                simulator.inject(Fault::DropAfterEffect, changes(), count);
                count
            }
            ApplianceFault::StopsHalfWay => {
                simulator.inject(Fault::HalfDone, Scope::Containing(ADDS.to_owned()), 1);
                1
            }
            ApplianceFault::IsLate => {
                simulator.inject(Fault::DelayDelivery, changes(), 1);
                simulator.inject(Fault::DuplicateLater, changes(), count);
                count + 1
            }
        };
        let until = Instant::now() + TRIGGER_LIMIT;
        while simulator.armed_faults() > 0 && Instant::now() < until {
            sleep(POLL).await;
        }
        let installed = if simulator.armed_faults() < injected { Installed::Yes } else { Installed::Skipped };
        if fault == ApplianceFault::IsLate {
            simulator.clear_faults();
            let late = Duration::from_millis(self.random.random_range(LATE_MS));
            self.delivery_due.get_or_insert(Instant::now() + late);
            return Ok(vec![appliance(at, installed)]);
        }
        self.wait(DURATION_MS).await;
        simulator.clear_faults();
        if fault == ApplianceFault::Hangs {
            // A hanging command ends only with its connection.
            simulator.restart();
        }
        Ok(vec![appliance(at, installed)])
    }
}

impl Nemesis {
    /// Delivers delayed commands when they are due, even during another fault.
    pub(super) fn deliver_late(&mut self) {
        if self.delivery_due.take_if(|due| Instant::now() >= *due).is_some()
            && let Appliance::RouterOs(simulated) = &self.lab.appliance
        {
            simulated.simulator.deliver_held();
        }
    }
}

fn appliance(at: u64, installed: Installed) -> FaultOutcome {
    FaultOutcome { target: "appliance".to_owned(), at, installed, hit_leader: false, healed: true }
}
