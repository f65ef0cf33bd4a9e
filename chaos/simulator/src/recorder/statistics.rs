//! Statistics of one or more runs: simulated time, and how often each fault and situation occurred.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::features::{self, Meeting, all_meetings};
use super::situations::SITUATIONS;
use crate::appliance::ApplianceKind::{self, Linux, Pair, RouterOs, Several};
use crate::nemesis::faults::KINDS;
use crate::run::SeedResult;
use invariants::history::Installed;

/// A consequence of other faults: unsynced writes were lost when a replica ended.
const WRITES_LOST: &str = "writes-lost";

/// From this number of seeds on, a run has to cover everything that their appliances allow.
const FULL_RUN_SEEDS: u64 = 300;

/// How often a fault occurred.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FaultCount {
    /// It took effect.
    pub(crate) installed: u64,
    /// It was not possible, or had no effect.
    pub(crate) skipped: u64,
    /// It took effect during a migration.
    pub(crate) in_migration: u64,
    /// It hit the leader.
    pub(crate) hit_leader: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Statistics {
    pub(crate) seeds: u64,
    /// The same for each kind of appliance.
    #[serde(default)]
    pub(crate) seeds_by_kind: BTreeMap<String, u64>,
    pub(crate) simulated_micros: u64,
    /// Elapsed time of all threads.
    pub(crate) real_micros: u64,
    /// CPU time.
    #[serde(default)]
    pub(crate) cpu_micros: u64,
    /// Number of seeds with a violation.
    pub(crate) violations: u64,
    /// Volumes whose history was too long for the linearizability check.
    #[serde(default)]
    pub(crate) undecided: u64,
    pub(crate) migrations: u64,
    pub(crate) reaped: u64,
    pub(crate) operations: u64,
    pub(crate) leaders_hit_in_migration: u64,
    pub(crate) faults: BTreeMap<String, FaultCount>,
    #[serde(default)]
    pub(crate) situations: BTreeMap<String, u64>,
    /// In how many seeds two features were active at the same moment.
    #[serde(default)]
    pub(crate) meetings: BTreeMap<String, u64>,
}

impl Statistics {
    /// Reads a file; empty if it does not exist.
    pub(crate) fn load(path: &Path) -> Result<Self> {
        if !path.exists() {
            return Ok(Self::default());
        }
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_str(&text).with_context(|| format!("{} has no valid statistics", path.display()))
    }

    pub(crate) fn save(&self, path: &Path) -> Result<()> {
        let text = serde_json::to_string_pretty(self).context("cannot encode the statistics")?;
        let new = path.with_extension("new");
        fs::write(&new, text).with_context(|| format!("cannot write {}", new.display()))?;
        fs::rename(&new, path).with_context(|| format!("cannot replace {}", path.display()))
    }

    pub(crate) fn add(&mut self, result: &SeedResult) {
        use invariants::history::LedgerFact;
        self.seeds += 1;
        *self.seeds_by_kind.entry(result.seed.appliance.to_string()).or_default() += 1;
        for meeting in &result.meetings {
            *self.meetings.entry(name_of(*meeting)).or_default() += 1;
        }
        for (name, count) in &result.situations {
            *self.situations.entry((*name).to_owned()).or_default() += count;
        }
        self.simulated_micros += result.simulated_micros;
        self.reaped += result.reaped;
        self.operations += result.history.operations.len() as u64;
        let started = |fact: &LedgerFact| matches!(fact, LedgerFact::MigrationStarted { .. });
        let migrations = result.history.ledger.iter().filter(|transition| started(&transition.fact));
        self.migrations += migrations.count() as u64;
        for fault in &result.history.faults {
            let count = self.faults.entry(fault.kind.clone()).or_default();
            match fault.installed {
                Installed::Yes => {
                    count.installed += 1;
                    count.in_migration += u64::from(fault.in_migration);
                    count.hit_leader += u64::from(fault.hit_leader);
                    self.leaders_hit_in_migration += u64::from(fault.in_migration && fault.hit_leader);
                }
                Installed::Skipped | Installed::Indeterminate => count.skipped += 1,
            }
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        self.seeds += other.seeds;
        for (counts, more) in [
            (&mut self.seeds_by_kind, &other.seeds_by_kind),
            (&mut self.meetings, &other.meetings),
            (&mut self.situations, &other.situations),
        ] {
            more.iter().for_each(|(name, count)| *counts.entry(name.clone()).or_default() += count);
        }
        self.simulated_micros += other.simulated_micros;
        self.real_micros += other.real_micros;
        self.cpu_micros += other.cpu_micros;
        self.violations += other.violations;
        self.undecided += other.undecided;
        self.migrations += other.migrations;
        self.reaped += other.reaped;
        self.operations += other.operations;
        self.leaders_hit_in_migration += other.leaders_hit_in_migration;
        for (kind, more) in &other.faults {
            let count = self.faults.entry(kind.clone()).or_default();
            count.installed += more.installed;
            count.skipped += more.skipped;
            count.in_migration += more.in_migration;
            count.hit_leader += more.hit_leader;
        }
    }

    /// Simulated time, in hours.
    #[must_use]
    pub(crate) fn cluster_hours(&self) -> f64 {
        self.simulated_micros as f64 / 3.6e9
    }

    /// Simulated time divided by CPU time.
    #[must_use]
    pub(crate) fn speed_of_a_core(&self) -> f64 {
        self.simulated_micros as f64 / (self.cpu_micros.max(1)) as f64
    }

    /// Faults that took effect, for each hour of simulated time.
    #[must_use]
    pub(crate) fn faults_an_hour(&self) -> f64 {
        let faults: u64 = self.faults.values().map(|count| count.installed).sum();
        faults as f64 / self.cluster_hours().max(f64::MIN_POSITIVE)
    }

    fn seeds_with(&self, kinds: &[ApplianceKind]) -> u64 {
        kinds.iter().filter_map(|kind| self.seeds_by_kind.get(&kind.to_string())).sum()
    }

    /// The faults that never occurred during a migration, and the situations and pairs of features that never occurred, although there were
    /// enough seeds.
    #[must_use]
    pub(crate) fn uncovered(&self) -> Vec<String> {
        let is_due = |kinds| self.seeds_with(kinds) >= FULL_RUN_SEEDS;
        let faults =
            KINDS.iter().map(|(kind, name)| (kind.needs_linux(), *name)).chain([(false, WRITES_LOST)]);
        let faults = faults.filter(|(needs_linux, name)| {
            is_due(if *needs_linux { &[Linux, Several] } else { &[RouterOs, Linux, Several] })
                && self.faults.get(*name).is_none_or(|count| count.in_migration == 0)
        });
        let of_servers = SITUATIONS.iter().map(|(_, name)| *name).filter(|_| is_due(&[Several]));
        let situations = of_servers.chain(pair_model::situations().filter(|_| is_due(&[Pair])));
        let situations = situations.filter(|name| !self.situations.contains_key(*name));
        let meetings = all_meetings()
            .map(name_of)
            .filter(|name| is_due(&[Several]) && !self.meetings.contains_key(name));
        faults.map(|(_, name)| name).chain(situations).map(str::to_owned).chain(meetings).collect()
    }

    #[must_use]
    pub(crate) fn table(&self) -> String {
        let mut lines = format!(
            "{:<24}{:>11}{:>9}{:>14}{:>12}\n",
            "fault", "installed", "skipped", "in migration", "hit leader"
        );
        for (kind, count) in &self.faults {
            let FaultCount { installed, skipped, in_migration, hit_leader } = count;
            lines += &format!("{kind:<24}{installed:>11}{skipped:>9}{in_migration:>14}{hit_leader:>12}\n");
        }
        let linux_seeds = self.seeds_with(&[Linux, Several, Pair]);
        if linux_seeds > 0 {
            let line = |name: &str| format!("{name:<59}{:>11}\n", self.situations.get(name).unwrap_or(&0));
            lines += &format!("\nin {linux_seeds} seeds with a Linux server\n");
            lines.extend(SITUATIONS.iter().map(|(_, name)| line(name)));
            lines += "\nin those with a pair\n";
            lines.extend(pair_model::situations().map(line));
            lines += &self.table_of_meetings();
        }
        lines
    }

    /// A column has the feature of the row with its number.
    fn table_of_meetings(&self) -> String {
        let mut lines = format!("\n{:<22}", "seeds with both active");
        lines.extend((1..features::names().count()).map(|number| format!("{number:>5}")));
        for (row, name) in features::names().enumerate() {
            lines += &format!("\n{:>2} {name:<19}", row + 1);
            let seeds = |earlier| self.meetings.get(&name_of((earlier, name))).unwrap_or(&0);
            lines.extend(features::names().take(row).map(|earlier| format!("{:>5}", seeds(earlier))));
        }
        lines + "\n"
    }
}

fn name_of((one, other): Meeting) -> String {
    format!("{one} with {other}")
}
