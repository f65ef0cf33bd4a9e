//! `rds-csi storage-server setup`: from a bare machine to a storage server.
//!
//! Everything is examined before anything is changed. What is left to do is read from the machine, never remembered, so a run
//! completes one that was killed, and a second run has no steps.
//!
//! - `software`, `settings`, `login`, `pool`: each examines its part, and adds its steps to the [`Plan`]
//! - `disk`, `fstab`: whether the disk may be erased; where it is mounted at boot
//! - `pair`, `invitation`, `network`, `mount_users`: the same for a server of a mirrored pair
//! - `activation`: the last change, for all pools: the running processes become those of the installed program
//! - `step`, `system`: the changes; this machine's tools and files
//! - `values`: what the cluster needs to know

mod activation;
mod disk;
mod fstab;
mod invitation;
mod login;
mod mount_users;
mod network;
mod pair;
mod pair_disk;
mod pool;
mod settings;
mod software;
mod step;
mod system;
mod values;

use std::fs::{File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use rustix::fs::Mode;
use state_machine::{ApplianceName, HostAddress};
use storage_server::ServerConfig;

use super::SETTINGS;
use super::instance::{self, Instance};
use crate::failure::Failure;
use crate::output::print;
pub(super) use activation::{activate, restart_service};
use step::Step;
use values::{Endpoint, Login, Servers, Values};

const LOCK: &str = "/run/rds-csi-setup.lock";

#[derive(Debug, Args)]
pub(super) struct SetupArguments {
    /// The disk, partition or logical volume for the pool. It is formatted only if it is proven to be empty
    #[arg(long, value_name = "DEVICE")]
    disk: PathBuf,
    /// The public half of the controllers' SSH key; - for standard input
    #[arg(long, value_name = "FILE")]
    key: PathBuf,
    /// This machine's address for the cluster [default: the one that this SSH connection came in on]
    #[arg(long, value_parser = values::parse_address)]
    address: Option<HostAddress>,
    /// Print the values of a further appliance with this name [default: that of --pool, or else the first appliance]
    #[arg(long, value_parser = instance::parse_name)]
    name: Option<ApplianceName>,
    #[command(flatten)]
    pair: pair::PairArguments,
    /// Show the plan and the values, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// The result of the examination. A plan with a problem is not carried out.
#[derive(Default)]
struct Plan {
    steps: Vec<Step>,
    warnings: Vec<String>,
    problems: Vec<String>,
}

impl Plan {
    /// Records a problem, so that all are reported together.
    fn accept<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.problems.push(format!("{error:#}"))).ok()
    }

    fn add(&mut self, steps: Result<Vec<Step>>) {
        let steps = self.accept(steps);
        self.steps.extend(steps.into_iter().flatten());
    }
}

impl SetupArguments {
    pub(super) async fn run(self, instance: &Instance, settings: &Path) -> Result<(), Failure> {
        let refuse = |mut problems: Vec<String>| {
            problems.push("nothing was changed".to_owned());
            Failure::Usage(problems)
        };
        let _lock = self.begin(instance, settings).map_err(|error| refuse(vec![format!("{error:#}")]))?;
        let (plan, config, values) = self.examine(instance).await.map_err(refuse)?;
        show(&plan);
        if self.dry_run {
            say("dry run: nothing was changed");
            return Ok(print(&values.to_string())?);
        }
        for (number, step) in (1..).zip(&plan.steps) {
            say(&format!("step {number} of {}: {step}", plan.steps.len()));
            let done = step.apply(&config).await;
            done.with_context(|| format!("step {number} failed; correct the cause, and run setup again"))?;
        }
        // With the table of a pair that the steps have made.
        let config = super::read(instance, settings).map_err(Failure::Usage)?;
        let mut findings = storage_server::check(&config, &instance.authorized_keys());
        findings.push(login::try_out(&instance.user()));
        // Also after a failed check: the values are right, and the shell has already emptied their file.
        print(&values.to_string())?;
        Ok(super::report(findings, |table| {
            say(table.trim_end());
            Ok(())
        })?)
    }

    /// Returns the lock that keeps a second run out.
    fn begin(&self, instance: &Instance, settings: &Path) -> Result<Option<File>> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "only root can set up a server; use sudo, with --address"
        );
        ensure!(
            settings == instance.settings(),
            "--config: the unit and the login read {SETTINGS}; leave the flag out"
        );
        ensure!(
            self.key != Path::new("-") || self.pair.join.as_ref() != Some(&self.key),
            "--join: --key reads standard input already; give one of them a file"
        );
        if self.dry_run {
            return Ok(None);
        }
        // sshd reads the keys as the user, who has to get through the new directories.
        rustix::process::umask(Mode::WGRP | Mode::WOTH);
        let lock = File::create(LOCK).context(LOCK)?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(lock)),
            Err(TryLockError::WouldBlock) => bail!("another setup is running; wait for its end"),
            Err(TryLockError::Error(error)) => Err(anyhow!(error).context(LOCK)),
        }
    }

    async fn examine(&self, instance: &Instance) -> Result<(Plan, ServerConfig, Values), Vec<String>> {
        let mut plan = Plan::default();
        let key = plan.accept(login::read_key(&self.key));
        let endpoint = plan.accept(Endpoint::find(self.address.as_ref()));
        let is_ipv6 = endpoint.as_ref().is_some_and(Endpoint::is_ipv6);
        let invitation = plan.accept(self.pair.invitation()).flatten();
        let port = invitation.as_ref().map(|(invitation, _)| invitation.nvme_port);
        software::examine_system(&mut plan);
        let Some(config) = settings::examine(&mut plan, instance, is_ipv6, port) else {
            return Err(plan.problems);
        };
        let (is_pair, is_paired) = (self.pair.is_wanted(&config), self.pair.is_paired(&config));
        if is_pair {
            software::examine_for_pair(&mut plan, &config);
        }
        software::examine_files(&mut plan, instance, &config, is_pair);
        if !is_paired {
            plan.add(pool::examine(&self.disk, &config).await);
        }
        if let Some(key) = key {
            login::examine(&mut plan, instance, &key);
        }
        if !is_pair {
            software::examine_unit(&mut plan, instance, &config);
        }
        let sshd = login::examine_sshd(&mut plan, &instance.user());
        let Some((endpoint, sshd)) = endpoint.zip(sshd).filter(|_| plan.problems.is_empty()) else {
            return Err(plan.problems);
        };
        let login = Login::new(endpoint, sshd);
        let servers = if is_pair {
            let here = pair::Here { instance, config: &config, disk: &self.disk, login: &login };
            let joined = self
                .pair
                .examine(&mut plan, &here, invitation)
                .await
                .map_err(|error| vec![format!("{error:#}")])?;
            joined.map_or(Servers::HalfOfPair, |(floating, other)| Servers::Pair(floating, other))
        } else {
            Servers::One
        };
        let values = Values::new(self.name.clone(), instance, login, servers, &config);
        plan.warnings.extend(values.doubt(&config));
        Ok((plan, config, values))
    }
}

fn show(plan: &Plan) {
    say(if plan.steps.is_empty() { "this machine is already set up: nothing to change" } else { "plan:" });
    for (number, step) in (1..).zip(&plan.steps) {
        say(&format!("{number:3}. {step}"));
    }
    for warning in &plan.warnings {
        say(&format!("warning: {warning}"));
    }
}

/// Standard output has only the values. The work goes on without a reader.
fn say(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}
